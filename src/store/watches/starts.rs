//! Watches of the same keys that start at the same time, as after a restart of their node.
//!
//! Each has all keys in memory until it joins the shared state machine. Usually they all start at once. One that runs
//! out of memory beside such others drops its keys, and begins again from its client's marker. Those that do so take
//! turns. So a watch ends for lack of memory only if it doesn't fit alone.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The pause before a watch begins again. The others that start may be waiting for slow clients.
const PAUSE: Duration = Duration::from_millis(100);

/// The right to begin again.
pub(super) type Turn = OwnedMutexGuard<()>;

/// What the starting watches of the same keys share.
#[derive(Default)]
pub(super) struct Starts {
    turns: Arc<Mutex<()>>,
    /// Each one that doesn't wait for its turn has a clone.
    running: Arc<()>,
}

/// One watch that is not shared yet.
pub(super) struct Start {
    all: Arc<Starts>,
    running: Option<Arc<()>>,
    turn: Option<Turn>,
}

impl Start {
    pub(super) fn new(all: Arc<Starts>) -> Self {
        Start { running: Some(all.running.clone()), turn: None, all }
    }

    /// Stops it, and returns the wait for its turn. `None` if no other one runs, so that waiting would not help.
    pub(super) fn give_way(&mut self) -> Option<BoxFuture<'static, Turn>> {
        self.running = None;
        self.turn = None;
        let turns = self.all.turns.clone();
        let turn = tokio::time::sleep(PAUSE).then(|()| turns.lock_owned());
        (Arc::strong_count(&self.all.running) > 1).then(|| turn.boxed())
    }

    pub(super) fn resume(&mut self, turn: Turn) {
        self.running = Some(self.all.running.clone());
        self.turn = Some(turn);
    }
}
