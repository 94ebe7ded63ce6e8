//! What a group remembers of its past: work that has failed, drained workers without a lease, and its last removal.
//!
//! It has a key of its own, because the stored format of the table has no space for further fields.
//! Nothing in it protects a claim, so a history that is out of date only costs time.
//!
//! **Failed work.** After its first failure, a shard stays with its worker. From the second one on it is *failing*, and
//! goes to the next worker each time. Once it has failed at all of them, it rests before each further round. The shares
//! are balanced again when no shard has been failing for [`FORGOTTEN_AFTER`].

use super::{Shard, WorkerId};
use crate::mutants::{Mutant, planted};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A shard's failures are forgotten after this time without another one.
pub const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// The longest rest of a shard that fails everywhere. The first one takes two seconds, and each further one doubles.
pub const LONGEST_REST: Duration = Duration::from_secs(30);

/// The most characters of an error that are kept.
const MAX_ERROR_CHARS: usize = 500;

/// The most drained workers without a lease that are remembered. Most of them are dead.
const MAX_DRAINED: usize = 1024;

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// The revision at which a group of this name was last removed; 0 if never.
    pub(super) removed: u64,
    /// The workers that have lost their lease while they were drained, the earliest first.
    pub(super) drained: VecDeque<WorkerId>,
    pub(super) failures: BTreeMap<Shard, Failures>,
    /// The last error that a worker has reported, with the name of that worker. It is forgotten with the failures.
    pub last_error: Option<(String, WorkError)>,
}

/// Why the work on a shard has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkError {
    /// The shard.
    pub shard: Shard,
    /// One line of bounded length.
    pub(super) text: String,
}

/// The recent failures of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Failures {
    pub(super) count: u32,
    /// The token of the last one.
    pub(super) fence: u64,
}

impl WorkError {
    /// Keeps the beginning of a text, with spaces for its control characters.
    pub fn new(shard: Shard, text: &str) -> Self {
        let kept = text.chars().take(MAX_ERROR_CHARS);
        WorkError { shard, text: kept.map(|it| if it.is_control() { ' ' } else { it }).collect() }
    }

    /// What the worker has said.
    pub fn text(&self) -> &str {
        &self.text
    }
}

impl History {
    /// The shards that have failed more than once lately.
    pub fn failing(&self) -> impl Iterator<Item = Shard> {
        self.failures.iter().filter(|(_, it)| it.is_failing()).map(|(shard, _)| *shard)
    }

    /// Remembers that a worker is drained when it joins again, or forgets that. Returns whether it was remembered.
    pub(super) fn set_drained(&mut self, id: WorkerId, is_drained: bool) -> bool {
        let was_drained = self.drained.contains(&id);
        if !is_drained {
            self.drained.retain(|other| *other != id);
        } else if !was_drained && !planted(Mutant::DrainForgotten) {
            self.drained.drain(..self.drained.len().saturating_sub(MAX_DRAINED - 1));
            self.drained.push_back(id);
        }
        was_drained
    }
}

impl Failures {
    pub(super) fn is_failing(self) -> bool {
        self.count > 1
    }

    /// How long the shard has no holder after its last failure, in a group with so many active workers.
    pub(super) fn rest(self, workers: usize) -> Option<Duration> {
        let (moves, workers) = (self.count.saturating_sub(1), workers.max(1) as u32);
        let rest = Duration::from_secs(2u64.saturating_pow(moves / workers)).min(LONGEST_REST);
        (self.is_failing() && moves.is_multiple_of(workers)).then_some(rest)
    }
}

/// The worker that gets a failing shard after this one. Each shard visits all workers in an order of its own, so the
/// shards of a broken worker spread over the others.
pub(super) fn successor(shard: Shard, last: WorkerId, workers: &[WorkerId]) -> Option<WorkerId> {
    // The factor is odd, so no two workers have the same rank.
    let rank =
        |id: WorkerId| id.0.wrapping_mul((2 * u64::from(shard.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    workers.iter().copied().min_by_key(|id| rank(*id).wrapping_sub(rank(last)).wrapping_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::token::Segment;
    use std::collections::BTreeSet;

    #[test]
    fn a_shard_rests_only_when_it_has_failed_everywhere() {
        let rests = |workers| {
            let rest = |count| Failures { count, fence: 0 }.rest(workers).map_or(0, |rest| rest.as_secs());
            Vec::from_iter((1..=8).map(rest))
        };
        assert_eq!(rests(1), [0, 2, 4, 8, 16, 30, 30, 30]);
        assert_eq!(rests(3), [0, 0, 0, 2, 0, 0, 4, 0]);
        assert_eq!(Failures { count: u32::MAX, fence: 0 }.rest(0), Some(LONGEST_REST));
    }

    #[test]
    fn each_shard_visits_all_workers_and_the_shards_of_one_worker_spread() {
        let workers = Vec::from_iter((0..5).map(WorkerId));
        let next = |shard, last| successor(Segment(shard), last, &workers);
        for shard in 0..64 {
            let visited = std::iter::successors(Some(workers[0]), |last| next(shard, *last)).take(5);
            assert_eq!(BTreeSet::from_iter(visited).len(), 5);
        }
        assert_eq!(BTreeSet::from_iter((0..64).map(|shard| next(shard, workers[0]))).len(), 4);
    }

    #[test]
    fn errors_and_drained_workers_are_bounded() {
        assert_eq!(WorkError::new(Segment(0), "a\nb\x1b").text(), "a b ");
        assert_eq!(WorkError::new(Segment(0), &"€".repeat(600)).text(), "€".repeat(500));
        let mut history = History::default();
        (0..2000).for_each(|id| _ = history.set_drained(WorkerId(id), true));
        assert_eq!((history.drained.len(), history.drained.back()), (MAX_DRAINED, Some(&WorkerId(1999))));
    }
}
