//! Queues for the keys on which this client's transaction functions conflict.
//!
//! Of functions that read and write a key at the same time, only one can commit. The others only load the ring, and
//! some lose again and again. So after a conflict, the functions of one client run one after the other, in the order
//! of their arrival. This only saves work: the ring still checks every commit.

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use tokio::sync::watch;

/// For each key that has a queue, a channel that closes when its last function leaves.
#[derive(Default)]
pub(super) struct Contended(Mutex<HashMap<Bytes, watch::Receiver<()>>>);

/// A function's place in the queues of its keys. It leaves them when this is dropped.
pub(super) struct Place<'a> {
    contended: &'a Contended,
    keys: Vec<Bytes>,
    leaves: watch::Sender<()>,
}

impl Contended {
    /// The first of these keys that has a queue.
    pub(super) fn first_of<'k>(&self, mut keys: impl Iterator<Item = &'k Bytes>) -> Option<Bytes> {
        let queues = self.queues();
        keys.find(|key| queues.contains_key(*key)).cloned()
    }

    /// Waits until the caller is first in the queues of these keys. It joins all of them at once, so it waits only for
    /// earlier callers.
    pub(super) async fn wait(&self, keys: Vec<Bytes>) -> Place<'_> {
        let place = Place { contended: self, keys, leaves: watch::Sender::new(()) };
        let earlier: Vec<_> = {
            let mut queues = self.queues();
            place.keys.iter().filter_map(|key| queues.insert(key.clone(), place.leaves.subscribe())).collect()
        };
        for mut function in earlier {
            let _has_left = function.changed().await;
        }
        place
    }

    fn queues(&self) -> MutexGuard<'_, HashMap<Bytes, watch::Receiver<()>>> {
        self.0.lock()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let (mut queues, own) = (self.contended.queues(), self.leaves.subscribe());
        for key in &self.keys {
            if queues.get(key).is_some_and(|last| last.same_channel(&own)) {
                queues.remove(key);
            }
        }
    }
}
