//! Repair: how the owners of a segment find out what they lack, and copy it from each other (anti-entropy).
//!
//! In a Stable layout each node compares its segments with every other owner. Where the digests differ, it
//! tells the other owner what it holds of the parts that differ, and the other owner sends the rest. The traffic is
//! proportional to the difference: a few kilobytes where there is none. A write that is still on its way looks like a
//! difference and is copied for nothing. That is harmless, because records are merged by version.
//!
//! A node only copies what it lacks itself. The other owners do the same in their own rounds.
//!
//! [`Schedule`] says when a round is due. [`upkeep::repair`](crate::upkeep::repair) carries it out.

use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use std::collections::BTreeSet;
use std::time::Duration;

/// The most segments that are compared in one request: the answer takes a kilobyte for each that differs.
pub const MAX_COMPARED: usize = 1024;

/// Decides when a node compares its segments.
#[derive(Debug, Default)]
pub struct Schedule {
    /// The usual time between two rounds.
    interval: Duration,
    epoch: Epoch,
    down: BTreeSet<NodeId>,
    last: Option<Moment>,
    next: Moment,
}

impl Schedule {
    /// The schedule of a node that has just started.
    pub fn new(interval: Duration) -> Self {
        Schedule { interval, ..Schedule::default() }
    }

    /// Whether a round is due. `down` are the members that are down now.
    ///
    /// A round is due one interval after the last one, and at once in a new layout. It is also due at once when this node
    /// was cut off from at least half of the members and reaches some of them again.
    ///
    /// If fewer members were down and some are back, this node gives them one interval to catch up. Until then,
    /// everything that they lack would look like a difference. But it never waits longer than two intervals after its
    /// last round.
    pub fn is_due(&mut self, layout: &Layout, down: BTreeSet<NodeId>, now: Moment) -> bool {
        let some_are_back = self.down.iter().any(|id| layout.is_member(*id) && !down.contains(id));
        let was_cut_off = some_are_back && 2 * self.down.len() >= layout.members.len();
        if some_are_back && !was_cut_off {
            self.next = self.last.map_or(now, |last| (now + self.interval).min(last + 2 * self.interval));
        }
        // At a collecting layout the owners forget tombstones one after the other, which looks like a difference.
        let is_new = layout.epoch != self.epoch && !layout.collects();
        self.down = down;
        self.epoch = layout.epoch;
        layout.members.len() > 1 && (is_new || was_cut_off || now >= self.next)
    }

    /// A round has ended.
    pub fn ended(&mut self, now: Moment) {
        self.last = Some(now);
        self.next = now + self.interval;
    }
}

/// How far a round has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    /// Comparisons of one segment with one other owner that were made.
    pub compared: u64,
    /// Comparisons to make in this round.
    pub to_compare: u64,
    /// Comparisons that found a difference.
    pub differing: u64,
    /// Keys whose value on the other owner was newer. Deletes are not counted.
    pub keys: u64,
    /// Bytes sent and received to resolve differences.
    pub bytes: u64,
    /// Owners that could not be compared with.
    pub unreachable: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    fn ids(numbers: &[u128]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_node_that_was_cut_off_catches_up_at_once_and_others_wait_for_it() {
        let layout = ring_of(3, 3, 4);
        let at = Duration::from_secs;
        let mut schedule = Schedule::new(Duration::from_secs(10));
        assert!(schedule.is_due(&layout, ids(&[]), at(0)), "it has just started");
        schedule.ended(at(0));
        assert!(!schedule.is_due(&layout, ids(&[2, 3]), at(1)), "it is alone");
        assert!(schedule.is_due(&layout, ids(&[]), at(2)), "it is back");
        schedule.ended(at(2));
        assert!(!schedule.is_due(&layout, ids(&[3]), at(3)), "another node is down");
        assert!(!schedule.is_due(&layout, ids(&[]), at(12)), "and has time to catch up");
        assert!(!schedule.is_due(&layout, ids(&[]), at(21)));
        assert!(schedule.is_due(&layout, ids(&[]), at(22)));
    }

    #[test]
    fn a_node_that_comes_and_goes_does_not_keep_others_from_comparing() {
        let layout = ring_of(3, 3, 4);
        let mut schedule = Schedule::new(Duration::from_secs(10));
        let mut rounds = Vec::new();
        for second in 0..60 {
            let now = Duration::from_secs(second);
            let down = if second % 2 == 1 { ids(&[3]) } else { ids(&[]) };
            if schedule.is_due(&layout, down, now) {
                schedule.ended(now);
                rounds.push(second);
            }
        }
        assert_eq!(rounds, [0, 20, 40]);
    }
}
