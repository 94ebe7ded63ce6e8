//! Requests for one key take turns on its coordinator: one round of writes runs at a time, and reads run beside each
//! other.
//!
//! This keeps a coordinator from racing with itself, which would abort one of the two rounds for no reason. Two
//! coordinators may still write the same key at once. The lock that a conditional write sets on the owners' replicas is
//! something else.
//!
//! A write holds its turn from before it takes a version until it ends, because garbage collection relies on
//! [`Turns::is_written`].
//!
//! When a round of writes ends, all reads that wait run next, and then the next round of writes. So a read waits for
//! one of these at most, and for the reads before that, however many writes wait.
//!
//! A transaction [holds](super::holds) the turn from its lock to its last write. Writes and transactions wait
//! in one order, by age. So neither starves, even if it has to begin again.
//!
//! A key is known by its token. So two keys with the same MD5 wait for each other.

use super::RequestId;
use crate::ring::token::Token;
use foldhash::fast::FixedState;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem::take;

/// The most writes that wait for a key. More would only take the places of requests for other keys.
const MOST_WRITES: usize = super::admission::MOST / 2;

/// What a round does with its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Read,
    Write,
}

/// The rounds that run for one key, and the requests that wait.
#[derive(Debug, Default)]
struct Key {
    reading: usize,
    is_written: bool,
    /// Whether no read has begun since the last write.
    wrote_last: bool,
    reads: VecDeque<RequestId>,
    writes: VecDeque<RequestId>,
}

impl Key {
    fn has_waiting(&self) -> bool {
        !self.reads.is_empty() || !self.writes.is_empty()
    }

    fn is_free_for(&self, turn: Turn) -> bool {
        !self.is_written && !self.has_waiting() && (turn == Turn::Read || self.reading == 0)
    }

    fn begin(&mut self, turn: Turn, rounds: usize) {
        self.wrote_last = turn == Turn::Write;
        match turn {
            Turn::Read => self.reading += rounds,
            Turn::Write => self.is_written = true,
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Turns(HashMap<Token, Key, FixedState>);

impl Turns {
    pub(super) fn new(hasher: FixedState) -> Self {
        Turns(HashMap::with_hasher(hasher))
    }

    pub(super) fn is_written(&self, token: Token) -> bool {
        self.0.get(&token).is_some_and(|key| key.is_written)
    }

    /// Whether a round could begin at once.
    pub(super) fn is_free_for(&self, token: Token, turn: Turn) -> bool {
        self.0.get(&token).is_none_or(|key| key.is_free_for(turn))
    }

    /// Begins a round for which the key [is free](Turns::is_free_for).
    pub(super) fn begin(&mut self, token: Token, turn: Turn) {
        self.0.entry(token).or_default().begin(turn, 1);
    }

    /// Adds a request to those that wait. Returns `false` if there are too many.
    pub(super) fn wait(&mut self, token: Token, turn: Turn, id: RequestId) -> bool {
        let key = self.0.entry(token).or_default();
        match turn {
            Turn::Read => key.reads.push_back(id),
            Turn::Write if key.writes.len() < MOST_WRITES => key.writes.push_back(id),
            Turn::Write => return false,
        }
        true
    }

    /// Moves the last write that waits for a key forward, up to one that it may not overtake.
    pub(super) fn overtake(&mut self, token: Token, may_overtake: impl Fn(RequestId) -> bool) {
        let Some(Key { writes, .. }) = self.0.get_mut(&token) else { return };
        if let Some(last) = writes.pop_back() {
            writes.insert(writes.iter().rposition(|id| !may_overtake(*id)).map_or(0, |at| at + 1), last);
        }
    }

    /// The requests that wait for a key: the writes in their order, and then the reads.
    pub(super) fn waiting(&self, token: Token) -> impl Iterator<Item = RequestId> {
        self.0.get(&token).into_iter().flat_map(|key| key.writes.iter().chain(&key.reads)).copied()
    }

    /// Puts writes before all others that wait.
    pub(super) fn wait_again(&mut self, token: Token, mut writes: VecDeque<RequestId>) {
        let key = self.0.entry(token).or_default();
        writes.append(&mut key.writes);
        key.writes = writes;
    }

    /// Takes out a request that waits.
    pub(super) fn leave(&mut self, token: Token, id: RequestId) {
        for queue in self.0.get_mut(&token).into_iter().flat_map(|key| [&mut key.reads, &mut key.writes]) {
            if let Some(at) = queue.iter().position(|waiting| *waiting == id) {
                queue.remove(at);
                return;
            }
        }
    }

    /// A round has ended. Returns whether requests wait for [`Turns::next`].
    pub(super) fn end(&mut self, token: Token, turn: Turn) -> bool {
        let Entry::Occupied(mut entry) = self.0.entry(token) else { return false };
        let key = entry.get_mut();
        match turn {
            Turn::Read => key.reading -= 1,
            Turn::Write => key.is_written = false,
        }
        let has_waiting = key.has_waiting();
        if key.is_free_for(Turn::Write) {
            entry.remove();
        }
        has_waiting
    }

    /// The requests whose turn it is now. Each of the reads is a round. All the writes are one.
    pub(super) fn next(&mut self, token: Token) -> Option<(Turn, VecDeque<RequestId>)> {
        let key = self.0.get_mut(&token).filter(|key| !key.is_written)?;
        if !key.reads.is_empty() && (key.wrote_last || key.writes.is_empty()) {
            key.begin(Turn::Read, key.reads.len());
            return Some((Turn::Read, take(&mut key.reads)));
        }
        if key.reading > 0 {
            return None;
        }
        if key.writes.is_empty() {
            self.0.remove(&token);
            return None;
        }
        key.begin(Turn::Write, 1);
        Some((Turn::Write, take(&mut key.writes)))
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(any(test, feature = "testing"))]
impl Turns {
    /// Compares the turns with the rounds and holds that run, and with the requests that wait for a turn.
    pub(super) fn check(
        &self,
        running: &std::collections::BTreeMap<Token, Vec<Turn>>,
        mut waiting: Vec<(RequestId, Token)>,
    ) -> Result<(), &'static str> {
        use crate::testing::ensure;
        ensure(self.0.len() == running.len(), "just the keys with a round or a hold have turns")?;
        let mut queued = Vec::new();
        for (token, turns) in running {
            let key = self.0.get(token).ok_or("each round and hold has its turn")?;
            let reads = turns.iter().filter(|turn| **turn == Turn::Read).count();
            ensure(reads == turns.len() || turns.len() == 1, "a write has its key alone")?;
            ensure((key.reading, key.is_written) == (reads, reads == 0), "a turn says what runs")?;
            queued.extend(self.waiting(*token).map(|id| (id, *token)));
        }
        waiting.sort_unstable();
        queued.sort_unstable();
        ensure(waiting == queued, "just the requests that wait for a key are in its queue, once each")
    }
}
