//! Runs a computation on one of the runtime's blocking threads.

use crate::location::tasks;

/// Returns its result. A panic in it goes on in the caller.
pub(crate) async fn run<T: Send + 'static>(compute: impl FnOnce() -> T + Send + 'static) -> T {
    match tasks::blocking(compute).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime shuts down, and drops this task, too.
        Err(_) => std::future::pending().await,
    }
}
