//! Resets connections, so that nothing more arrives of what was written to them.
//!
//! Dropping a channel is not enough. Its tasks first send what they have buffered, and so does the kernel after the
//! socket is closed. During a network partition, it goes on trying for minutes.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::task::AbortHandle;

/// Runs the tasks that own the sockets of [some channels](crate::channel::lazy_resettable). Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Connections(Arc<Mutex<Vec<AbortHandle>>>);

impl Connections {
    /// Closes the sockets at once. All calls on these channels fail, also later ones.
    pub fn reset(&self) {
        for task in self.0.lock().drain(..) {
            task.abort();
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Connections {
    fn execute(&self, future: F) {
        let task = tokio::spawn(future).abort_handle();
        let mut tasks = self.0.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }
}

/// Lets the kernel discard the data that the socket has not delivered when it is closed.
pub(crate) fn discard_on_close(socket: &TcpSocket) {
    let _not_on_all_systems = socket2::SockRef::from(socket).set_linger(Some(Duration::ZERO));
}
