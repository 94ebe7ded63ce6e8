//! Pacing: when a node accepts [patient](super::Limit::Patient) requests.
//!
//! They are never refused for load. They wait here, and their time doesn't run meanwhile. One that then waits in vain for a
//! permit, here or at its coordinator, begins again. Their connections limit the memory that they take.
//!
//! The node accepts about as many at a time as have ended in the last [`WINDOW`]. So each takes about that long, even
//! if it is another node that is slow. The sequences take turns. One that has no request in progress needn't wait for
//! the others, whose requests may hang or be slow for reasons of their own.

use super::{Request, Submitted};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use foldhash::fast::FixedState;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// The most patient requests that a node accepts. Several nodes may forward theirs to one coordinator.
const MOST: usize = super::admission::MOST / 4;

/// The most bytes of keys and values in these requests. A slow disk writes them in a fraction of their timeout.
const MOST_BYTES: usize = 16 << 20;

/// So many are accepted in addition to those that have ended lately. That lets the limit grow.
const FEWEST: usize = 128;

/// See the module's documentation. It is a small part of a timeout.
const WINDOW: Duration = Duration::from_millis(200);

/// See [`Submitted::sequence`]. The requests without one count as one sequence.
type Sequence = Option<u64>;

/// What a request counts towards [`MOST_BYTES`]. A large transaction has only a part of its values on their way.
fn size(request: &Request) -> usize {
    request.bytes().min(MOST_BYTES / 8)
}

/// The requests of a sequence.
#[derive(Debug)]
struct Queue<W> {
    waiting: VecDeque<Submitted<W>>,
    accepted: usize,
    /// Whether it is in [`Pacing::turns`].
    is_listed: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Pacing<W> {
    queues: HashMap<Sequence, Queue<W>, FixedState>,
    /// The sequences that wait and have no request in progress.
    idle: VecDeque<Sequence>,
    /// The others that wait. Some of these may be idle or empty by now.
    turns: VecDeque<Sequence>,
    /// The number and the size of the requests in progress.
    accepted: (usize, usize),
    /// When the present [`WINDOW`] ends.
    window_end: Moment,
    /// How many requests have ended in the window before it, and in this one.
    ended: [usize; 2],
}

impl<W> Pacing<W> {
    pub(super) fn new(hasher: FixedState) -> Self {
        let (idle, turns, accepted, window_end, ended) = Default::default();
        Pacing { queues: HashMap::with_hasher(hasher), idle, turns, accepted, window_end, ended }
    }

    /// Adds a request. So many more of its sequence are expected at once.
    pub(super) fn wait(&mut self, submitted: Submitted<W>, more: usize) {
        let new = || Queue {
            waiting: VecDeque::with_capacity(FEWEST.min(1 + more)),
            accepted: 0,
            is_listed: false,
        };
        let (sequence, queue) =
            (submitted.sequence, self.queues.entry(submitted.sequence).or_insert_with(new));
        if queue.accepted == 0 && queue.waiting.is_empty() {
            self.idle.push_back(sequence);
        } else if queue.accepted > 0 && !std::mem::replace(&mut queue.is_listed, true) {
            self.turns.push_back(sequence);
        }
        queue.waiting.push_back(submitted);
    }

    /// How many requests wait.
    pub(super) fn waiting(&self) -> usize {
        self.queues.values().map(|queue| queue.waiting.len()).sum()
    }

    /// The next request to accept, if there is one. `permits` is the limit of [admission](super::admission).
    pub(super) fn next(&mut self, permits: usize, now: Moment) -> Option<Submitted<W>> {
        if now >= self.window_end {
            self.ended = [if now < self.window_end + WINDOW { self.ended[1] } else { 0 }, 0];
            self.window_end = now + WINDOW;
        }
        let ((count, bytes), paced) = (self.accepted, FEWEST + self.ended[0].max(self.ended[1]));
        if count >= MOST || bytes >= MOST_BYTES {
            return None;
        }
        loop {
            let (sequence, was_idle) = match self.idle.pop_front() {
                Some(sequence) => (sequence, true),
                None if count < paced.min(permits) => (self.turns.pop_front()?, false),
                None => return None,
            };
            let Some(queue) = self.queues.get_mut(&sequence) else { continue };
            let waiting = &mut queue.waiting;
            let next = if planted(Mutant::PacingReorders) { waiting.pop_back() } else { waiting.pop_front() };
            queue.accepted += usize::from(next.is_some());
            queue.is_listed &= was_idle;
            let has_more = !queue.waiting.is_empty() && !planted(Mutant::PacingForgetsSequence);
            if has_more && !std::mem::replace(&mut queue.is_listed, true) {
                self.turns.push_back(sequence);
            }
            if let Some(next) = next {
                self.accepted = (count + 1, bytes + size(&next.request));
                return Some(next);
            }
        }
    }

    /// A request that was accepted has ended.
    pub(super) fn end(&mut self, sequence: Sequence, request: &Request) {
        self.accepted = (self.accepted.0 - 1, self.accepted.1 - size(request));
        self.ended[1] += 1;
        let Some(queue) = self.queues.get_mut(&sequence) else { return };
        queue.accepted -= 1;
        match (queue.accepted, queue.waiting.len()) {
            (0, 0) => _ = self.queues.remove(&sequence),
            (0, _) if !planted(Mutant::PacingForgetsSequence) => self.idle.push_back(sequence),
            _ => {}
        }
    }
}
