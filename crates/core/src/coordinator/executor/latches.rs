//! Latches: on the coordinator of a key, one round of writes runs at a time, and reads run beside each other.
//!
//! This keeps a coordinator from racing with itself, which would abort one of the two rounds for no reason. A latch is
//! only in this node's memory, so two coordinators may still write the same key at once. The *lock* that a conditional
//! write sets on the owners' replicas decides that race.
//!
//! A write has its latch from before it takes a version until it ends, because garbage collection relies on
//! [`Latches::is_written`].
//!
//! When a round of writes ends, all reads that wait run next, and then the next round of writes. So a read waits for
//! one of these at most, and for the reads before that, however many writes wait.
//!
//! A transaction [holds](super::holds) the latch from its lock to its last write. Writes and transactions wait in one
//! order, by age. So neither starves, even if it has to begin again.
//!
//! A key is known by its token. So two keys with the same MD5 wait for each other.

use crate::coordinator::RequestId;
use crate::coordinator::context::MOST_REQUESTS;
use crate::ring::token::Token;
use foldhash::fast::FixedState;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem::take;

/// The most writes that wait for a key. More would only crowd out the requests for other keys.
const MOST_WRITES: usize = MOST_REQUESTS / 2;

/// What a round does with its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LatchMode {
    Read,
    Write,
}

/// The rounds that run for one key, and the requests that wait.
#[derive(Debug, Default)]
struct Latch {
    reading: u32,
    is_written: bool,
    /// Whether no read has begun since the last write.
    wrote_last: bool,
    /// Few keys have any. The box keeps the table of all latches small.
    queues: Option<Box<Queues>>,
}

#[derive(Debug, Default)]
struct Queues {
    reads: VecDeque<RequestId>,
    writes: VecDeque<RequestId>,
}

impl Latch {
    fn has_waiting(&self) -> bool {
        self.queues.as_ref().is_some_and(|it| !it.reads.is_empty() || !it.writes.is_empty())
    }

    fn is_free_for(&self, mode: LatchMode) -> bool {
        !self.is_written && !self.has_waiting() && (mode == LatchMode::Read || self.reading == 0)
    }

    /// Each of these reads is a round. All the writes are one.
    fn begin(&mut self, mode: LatchMode, requests: usize) {
        self.wrote_last = mode == LatchMode::Write;
        match mode {
            LatchMode::Read => self.reading += requests as u32,
            LatchMode::Write => self.is_written = true,
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Latches(HashMap<Token, Latch, FixedState>);

impl Latches {
    pub(super) fn new(hasher: FixedState) -> Self {
        Latches(HashMap::with_hasher(hasher))
    }

    pub(super) fn is_written(&self, token: Token) -> bool {
        self.0.get(&token).is_some_and(|latch| latch.is_written)
    }

    /// Whether a round could begin at once.
    pub(super) fn is_free_for(&self, token: Token, mode: LatchMode) -> bool {
        self.0.get(&token).is_none_or(|latch| latch.is_free_for(mode))
    }

    /// Gives a round a latch that [is free](Latches::is_free_for) for it.
    pub(super) fn acquire(&mut self, token: Token, mode: LatchMode) {
        self.0.entry(token).or_default().begin(mode, 1);
    }

    fn queues(&mut self, token: Token) -> &mut Queues {
        self.0.entry(token).or_default().queues.get_or_insert_default()
    }

    fn queues_if_any(&mut self, token: Token) -> Option<&mut Queues> {
        self.0.get_mut(&token)?.queues.as_deref_mut()
    }

    /// Adds a request to those that wait. Returns `false` if there are too many.
    pub(super) fn wait(&mut self, token: Token, mode: LatchMode, id: RequestId) -> bool {
        let Queues { reads, writes } = self.queues(token);
        match mode {
            LatchMode::Read => reads.push_back(id),
            LatchMode::Write if writes.len() < MOST_WRITES => writes.push_back(id),
            LatchMode::Write => return false,
        }
        true
    }

    /// Moves the last write that waits for a key forward, up to one that it may not overtake.
    pub(super) fn overtake(&mut self, token: Token, may_overtake: impl Fn(RequestId) -> bool) {
        let Some(Queues { writes, .. }) = self.queues_if_any(token) else { return };
        if let Some(last) = writes.pop_back() {
            writes.insert(writes.iter().rposition(|id| !may_overtake(*id)).map_or(0, |at| at + 1), last);
        }
    }

    /// The requests that wait for a key: the writes in their order, and then the reads.
    pub(super) fn waiting(&self, token: Token) -> impl Iterator<Item = RequestId> {
        let queues = self.0.get(&token).and_then(|latch| latch.queues.as_deref());
        queues.into_iter().flat_map(|it| it.writes.iter().chain(&it.reads)).copied()
    }

    /// Puts writes before all others that wait.
    pub(super) fn wait_again(&mut self, token: Token, mut writes: VecDeque<RequestId>) {
        let queues = self.queues(token);
        writes.append(&mut queues.writes);
        queues.writes = writes;
    }

    /// Takes out a request that waits.
    pub(super) fn leave(&mut self, token: Token, id: RequestId) {
        for queue in self.queues_if_any(token).into_iter().flat_map(|it| [&mut it.reads, &mut it.writes]) {
            if let Some(at) = queue.iter().position(|waiting| *waiting == id) {
                queue.remove(at);
                return;
            }
        }
    }

    /// Takes a latch back. Returns whether requests wait for [`Latches::next`].
    pub(super) fn release(&mut self, token: Token, mode: LatchMode) -> bool {
        let Entry::Occupied(mut entry) = self.0.entry(token) else { return false };
        let latch = entry.get_mut();
        match mode {
            LatchMode::Read => latch.reading -= 1,
            LatchMode::Write => latch.is_written = false,
        }
        let has_waiting = latch.has_waiting();
        if latch.is_free_for(LatchMode::Write) {
            entry.remove();
        }
        has_waiting
    }

    /// Gives a latch to the requests that are next. Each of the reads is a round. All the writes are one.
    pub(super) fn next(&mut self, token: Token) -> Option<(LatchMode, VecDeque<RequestId>)> {
        let latch = self.0.get_mut(&token).filter(|latch| !latch.is_written)?;
        let Queues { reads, writes } = &mut **latch.queues.get_or_insert_default();
        let (mode, next) = if !reads.is_empty() && (latch.wrote_last || writes.is_empty()) {
            (LatchMode::Read, take(reads))
        } else if latch.reading > 0 {
            return None;
        } else if writes.is_empty() {
            self.0.remove(&token);
            return None;
        } else {
            (LatchMode::Write, take(writes))
        };
        latch.begin(mode, next.len());
        Some((mode, next))
    }
}

#[cfg(any(test, feature = "testing"))]
impl Latches {
    /// Compares the latches with the rounds and holds that run, and with the requests that wait.
    pub(super) fn check(
        &self,
        running: &std::collections::BTreeMap<Token, Vec<LatchMode>>,
        mut waiting: Vec<(RequestId, Token)>,
    ) -> Result<(), &'static str> {
        use crate::testing::ensure;
        ensure(self.0.len() == running.len(), "just the keys with a round or a hold have latches")?;
        let mut queued = Vec::new();
        for (token, modes) in running {
            let latch = self.0.get(token).ok_or("each round and hold has its latch")?;
            let reads = modes.iter().filter(|mode| **mode == LatchMode::Read).count();
            ensure(reads == modes.len() || modes.len() == 1, "a write has its key alone")?;
            ensure(
                (latch.reading as usize, latch.is_written) == (reads, reads == 0),
                "a latch says what runs",
            )?;
            queued.extend(self.waiting(*token).map(|id| (id, *token)));
        }
        waiting.sort_unstable();
        queued.sort_unstable();
        ensure(waiting == queued, "just the requests that wait for a key are in its queue, once each")
    }
}
