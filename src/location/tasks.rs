//! Starts tasks whose types are erased. The compiler generates tokio's code for tasks once for each type of future or
//! closure, which would make a tenth of this crate. Only the path of requests calls tokio itself, to save an allocation.

use futures_util::FutureExt;
use std::any::Any;
use tokio::task::{JoinError, JoinHandle};

/// As [`tokio::spawn`].
pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Runs work on one of the runtime's blocking threads, and waits for its result.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = tokio::task::spawn_blocking(work).await?;
    Ok(*result.downcast().expect("the box has what the work returned"))
}
