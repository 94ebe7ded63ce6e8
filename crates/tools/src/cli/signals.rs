//! The signals that end a program.

use futures_util::future::select_all;
use std::io;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals within this time are one. A terminal sends Ctrl-C to a start script and to its child, and the script passes
/// it on. `timeout` does the same.
const ONE_SIGNAL: Duration = Duration::from_millis(250);

/// Signals that no longer end the program by themselves.
#[derive(Debug)]
pub struct Signals {
    caught: Vec<(SignalKind, Signal)>,
    last: Option<Instant>,
}

impl Signals {
    /// Catches these from now on. Of two that arrive together, the earlier one in the list counts.
    pub fn catch(kinds: &[SignalKind]) -> io::Result<Self> {
        let caught = kinds.iter().map(|kind| Ok((*kind, signal(*kind)?))).collect::<io::Result<_>>()?;
        Ok(Signals { caught, last: None })
    }

    /// Waits for a signal that doesn't repeat the last one. Call it again at once, or a repeat seems to be late.
    pub async fn recv(&mut self) -> SignalKind {
        loop {
            let (_, index, _) = select_all(self.caught.iter_mut().map(|(_, it)| Box::pin(it.recv()))).await;
            if self.last.is_none_or(|last| last.elapsed() >= ONE_SIGNAL) {
                self.last = Some(Instant::now());
                return self.caught[index].0;
            }
        }
    }
}
