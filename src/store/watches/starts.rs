//! Watches of the same keys that start at the same time, as after a restart of their node.
//!
//! Each has all keys in memory until it joins the shared state machine. Usually they all start at once. One that runs
//! out of memory beside such others drops its keys, and begins again from its client's marker. Those that do so take
//! turns. So a watch ends for lack of memory only if it doesn't fit alone.

use crate::wire::budget::Held;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// The right to begin again.
pub(super) type Turn = OwnedMutexGuard<()>;

/// What the starting watches of the same keys share.
#[derive(Default)]
pub(super) struct Starts {
    turns: Arc<Mutex<()>>,
    /// Each one that doesn't wait for its turn has a receiver.
    running: watch::Sender<()>,
}

/// One watch that is not shared yet.
pub(super) struct Start {
    all: Arc<Starts>,
    running: Option<watch::Receiver<()>>,
    turn: Option<Turn>,
}

impl Start {
    pub(super) fn new(all: Arc<Starts>) -> Self {
        Start { running: Some(all.running.subscribe()), turn: None, all }
    }

    /// Stops it, because `keys` can't grow to `bytes`. Returns the wait for that memory or the end of
    /// the others, and then for its turn. `None` if no other one runs, so that waiting would not help.
    pub(super) fn give_way(&mut self, keys: &Held, bytes: usize) -> Option<BoxFuture<'static, Turn>> {
        self.running = None;
        self.turn = None;
        let (all, keys) = (self.all.clone(), keys.empty());
        let turn = async move {
            tokio::select! {
                biased;
                () = all.running.closed() => {}
                // It has not seen all its keys yet. With twice the memory, it begins again only a few times.
                _free = keys.wait_for(2 * bytes) => {}
            }
            all.turns.clone().lock_owned().await
        };
        (self.all.running.receiver_count() > 0).then(|| turn.boxed())
    }

    pub(super) fn resume(&mut self, turn: Turn) {
        self.running = Some(self.all.running.subscribe());
        self.turn = Some(turn);
    }
}
