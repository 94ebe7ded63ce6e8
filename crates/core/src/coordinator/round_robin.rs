//! A queue in which clients take turns, however much each of them has queued.

use std::collections::{BTreeMap, VecDeque};

/// See the module's documentation.
#[derive(Debug)]
pub struct RoundRobin<T> {
    /// What waits, by the ids of the clients. No queue is empty.
    queues: BTreeMap<u64, VecDeque<T>>,
    /// It is the turn of the first client from this id on.
    next_client: u64,
}

impl<T> Default for RoundRobin<T> {
    fn default() -> Self {
        RoundRobin { queues: BTreeMap::new(), next_client: 0 }
    }
}

impl<T> RoundRobin<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Adds an item behind the others of its client.
    pub fn push_back(&mut self, client: u64, item: T) {
        self.queues.entry(client).or_default().push_back(item);
    }

    /// Adds an item before the others of its client.
    pub(super) fn push_front(&mut self, client: u64, item: T) {
        self.queues.entry(client).or_default().push_front(item);
    }

    /// Takes the next item if it `may_begin`. Otherwise its client keeps its turn.
    pub fn pop_if(&mut self, may_begin: impl FnOnce(&T) -> bool) -> Option<T> {
        self.pop_among(|_| true, may_begin)
    }

    /// The same, but a client that is not eligible loses its turn.
    pub(super) fn pop_among(
        &mut self,
        is_eligible: impl Fn(u64) -> bool,
        may_begin: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        let mut in_turn = self.queues.range(self.next_client..).chain(&self.queues);
        let (&client, queue) = in_turn.find(|(client, _)| is_eligible(**client))?;
        self.next_client = client;
        if !may_begin(queue.front()?) {
            return None;
        }
        self.next_client = client.wrapping_add(1);
        match queue.len() {
            1 => self.queues.remove(&client)?.pop_front(),
            _ => self.queues.get_mut(&client)?.pop_front(),
        }
    }
}
