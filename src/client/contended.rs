//! Queues for the keys on which this client's transaction functions conflict.
//!
//! Of functions that read and write a key at the same time, only one can commit. The others only load the ring, and
//! some lose again and again. So after a conflict, the functions of one client run one after the other, in the order
//! of their arrival. This only saves work: the ring still checks every commit.

use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::OwnedMutexGuard;

type Queue = Arc<tokio::sync::Mutex<()>>;

/// The queue of each key that has one, with the number of functions in it.
#[derive(Default)]
pub(super) struct Contended(Mutex<HashMap<Bytes, (Queue, usize)>>);

/// A function's place in the queues of its keys. It leaves them when this is dropped.
pub(super) struct Place<'a> {
    contended: &'a Contended,
    keys: Vec<Bytes>,
    held: Vec<OwnedMutexGuard<()>>,
}

impl Contended {
    /// The first of these keys that has a queue.
    pub(super) fn first_of<'k>(&self, mut keys: impl Iterator<Item = &'k Bytes>) -> Option<Bytes> {
        let queues = self.queues();
        keys.find(|key| queues.contains_key(*key)).cloned()
    }

    /// Waits until the caller is first in the queues of these keys. They must be sorted, so that no callers deadlock.
    pub(super) async fn wait(&self, keys: Vec<Bytes>) -> Place<'_> {
        let join = |key: &Bytes| {
            let mut queues = self.queues();
            let (queue, count) = queues.entry(key.clone()).or_default();
            *count += 1;
            queue.clone()
        };
        let queues: Vec<Queue> = keys.iter().map(join).collect();
        let mut place = Place { contended: self, keys, held: Vec::new() };
        for queue in queues {
            place.held.push(queue.lock_owned().await);
        }
        place
    }

    fn queues(&self) -> MutexGuard<'_, HashMap<Bytes, (Queue, usize)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.contended.queues();
        for key in &self.keys {
            match queues.get_mut(key) {
                Some((_, count @ 2..)) => *count -= 1,
                _ => _ = queues.remove(key),
            }
        }
    }
}
