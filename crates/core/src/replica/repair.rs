//! Repair: how the owners of a segment find out what they lack, and copy it from each other (anti-entropy).
//!
//! In a Stable layout each node compares its segments with every other owner. Where the digests differ, it
//! tells the other owner what it holds of the parts that differ, and the other owner sends the rest. The traffic is
//! proportional to the difference: a few kilobytes where there is none. A write that is still on its way looks like a
//! difference and is copied for nothing. That is harmless, because records are merged by version.
//!
//! A node only copies what it lacks itself. The other owners do the same in their own rounds.
//!
//! [`Schedule`] says when a round is due. [`Round`] is one round: requests go out, answers come in.

use crate::record::Record;
use crate::replica::digest::{Fingerprints, PartSet};
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The usual time between two rounds. See [`Schedule::is_due`] for the exceptions.
const INTERVAL: Duration = Duration::from_secs(10);

/// The most segments that are compared in one request: the answer takes a kilobyte for each that differs.
pub const MAX_COMPARED: usize = 1024;

/// Decides when a node compares its segments.
#[derive(Debug, Default)]
pub struct Schedule {
    epoch: Epoch,
    down: BTreeSet<NodeId>,
    last: Option<Moment>,
    next: Moment,
}

impl Schedule {
    /// Whether a round is due. `down` are the members that are down now.
    ///
    /// A round is due `INTERVAL` after the last one, and at once in a new layout. It is also due at once when this node
    /// was cut off from at least half of the members and reaches some of them again.
    ///
    /// If fewer members were down and some are back, this node gives them one interval to catch up. Until then,
    /// everything that they lack would look like a difference. But it never waits longer than two intervals after its
    /// last round.
    pub fn is_due(&mut self, layout: &Layout, down: BTreeSet<NodeId>, now: Moment) -> bool {
        let some_are_back = self.down.iter().any(|id| layout.is_member(*id) && !down.contains(id));
        let was_cut_off = some_are_back && 2 * self.down.len() >= layout.members.len();
        if some_are_back && !was_cut_off {
            self.next = self.last.map_or(now, |last| (now + INTERVAL).min(last + 2 * INTERVAL));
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
        self.next = now + INTERVAL;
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

/// What a [`Round`] asks its caller to do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairTask {
    /// Ask an owner which of these segments differ from this node's.
    Compare(NodeId, Vec<Segment>),
    /// Read the next records that this node holds of a segment, after a key.
    Read(Segment, Option<Bytes>),
    /// Copy the records in some parts of a segment from an owner, except those with these fingerprints, which this
    /// node holds.
    Pull(NodeId, Segment, PartSet, Vec<u64>),
}

/// The result of a [`RepairTask`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairResult {
    /// The segments that differ, with the parts in which they do.
    Differing(Vec<(Segment, PartSet)>),
    /// The records that were read; none at the end of the segment.
    Records(Vec<(Bytes, Record)>),
    /// Records were copied.
    Pulled {
        /// Values that were newer than what this node held.
        keys: u64,
        /// Bytes sent and received.
        bytes: u64,
    },
    /// It failed, or took too long.
    Failed,
}

/// One comparison of all segments of a node with all their other owners.
///
/// It asks for one thing at a time. Its caller takes [`Round::next_task`], does that, and passes the outcome to
/// [`Round::answered`], until there is nothing left to ask. An owner that fails is left out for the rest of the round.
#[derive(Debug)]
pub struct Round {
    /// A stack of the comparisons to make, each small enough for one call. The one on top is in progress.
    left: Vec<(NodeId, Vec<Segment>)>,
    /// A stack of the segments in which that owner differs, with the parts that do.
    differing: Vec<(Segment, PartSet)>,
    step: RoundState,
    progress: RepairProgress,
}

#[derive(Debug)]
enum RoundState {
    Compare,
    /// Lists this node's records in each part that differs.
    List(Fingerprints),
    /// Copies what is missing. Each entry is one request: some parts, and the fingerprints that this node holds there.
    Pull(Vec<(PartSet, Vec<u64>)>),
}

impl Round {
    /// A round of the node `me` in a Stable layout.
    pub fn new(layout: &Layout, me: NodeId) -> Self {
        let mut shared: BTreeMap<NodeId, Vec<Segment>> = BTreeMap::new();
        for segment in layout.segments.all() {
            let owners = layout.read_owners(segment);
            if owners.contains(&me) {
                for other in owners.into_iter().filter(|id| *id != me) {
                    shared.entry(other).or_default().push(segment);
                }
            }
        }
        let requests = |(other, segments): (&NodeId, &Vec<Segment>)| {
            let request = |segments: &[Segment]| (*other, segments.to_vec());
            segments.chunks(MAX_COMPARED).map(request).collect::<Vec<_>>()
        };
        let to_compare = shared.values().map(|segments| segments.len() as u64).sum();
        Round {
            left: shared.iter().rev().flat_map(requests).collect(),
            differing: Vec::new(),
            step: RoundState::Compare,
            progress: RepairProgress { to_compare, ..RepairProgress::default() },
        }
    }

    /// How far it has come.
    pub fn progress(&self) -> RepairProgress {
        self.progress
    }

    /// What to do next; `None` when the round has ended. What was copied must then be made durable.
    pub fn next_task(&mut self) -> Option<RepairTask> {
        let (owner, segments) = self.left.last()?;
        let task = match (&mut self.step, self.differing.last()) {
            (RoundState::List(held), Some((segment, _))) => RepairTask::Read(*segment, held.after()),
            (RoundState::Pull(lists), Some((segment, _))) => {
                let (parts, held) = lists.pop()?;
                RepairTask::Pull(*owner, *segment, parts, held)
            }
            _ => RepairTask::Compare(*owner, segments.clone()),
        };
        Some(task)
    }

    /// The outcome of what [`Round::next_task`] said last.
    pub fn answered(&mut self, answer: RepairResult) {
        match (answer, &mut self.step) {
            (RepairResult::Differing(mut differing), RoundState::Compare) => {
                differing.retain(|(_, parts)| *parts != PartSet(0));
                differing.reverse();
                self.differing = differing;
                self.compare_on();
            }
            (RepairResult::Records(records), RoundState::List(held)) if records.is_empty() => {
                self.step = RoundState::Pull(std::mem::take(held).into_batches());
            }
            (RepairResult::Records(records), RoundState::List(held)) => held.add(&records),
            (RepairResult::Pulled { keys, bytes }, RoundState::Pull(lists)) => {
                self.progress.keys += keys;
                self.progress.bytes += bytes;
                if lists.is_empty() {
                    self.progress.differing += 1;
                    self.differing.pop();
                    self.compare_on();
                }
            }
            _ => self.skip_owner(),
        }
    }

    /// Turns to the next segment that differs, or to the next comparison.
    fn compare_on(&mut self) {
        self.step = match self.differing.last() {
            Some((_, parts)) => RoundState::List(Fingerprints::of(*parts)),
            None => {
                self.progress.compared += self.left.pop().map_or(0, |(_, segments)| segments.len() as u64);
                RoundState::Compare
            }
        };
    }

    /// Skips the remaining comparisons with the current owner.
    fn skip_owner(&mut self) {
        if let Some((owner, _)) = self.left.pop() {
            self.left.retain(|(other, _)| *other != owner);
            self.progress.unreachable += 1;
        }
        self.differing.clear();
        self.step = RoundState::Compare;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;
    use crate::replica::digest::{fingerprint, part_of};
    use crate::ring::token::Token;
    use crate::testing::ring_of;

    const ME: NodeId = NodeId(1);

    fn ids(numbers: &[u128]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_node_that_was_cut_off_catches_up_at_once_and_others_wait_for_it() {
        let layout = ring_of(3, 3, 4);
        let at = Duration::from_secs;
        let mut schedule = Schedule::default();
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
        let mut schedule = Schedule::default();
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

    #[test]
    fn a_round_lists_what_differs_and_copies_the_rest() {
        let layout = ring_of(2, 2, 4);
        let mut round = Round::new(&layout, ME);
        let all: Vec<Segment> = layout.segments.all().collect();
        assert_eq!(round.next_task(), Some(RepairTask::Compare(NodeId(2), all)));

        let key = Bytes::from("a");
        let (token, version) = (Token::of(&key), Version { hlc: 7, node: 1 });
        let (segment, part) = (layout.segment(&key), part_of(token));
        let other_part = (part + 1) % crate::replica::digest::PARTS;
        round.answered(RepairResult::Differing(vec![
            (segment, PartSet(1 << part | 1 << other_part)),
            (Segment(0), PartSet(0)), // it has been repaired meanwhile
        ]));
        assert_eq!(round.next_task(), Some(RepairTask::Read(segment, None)));
        round.answered(RepairResult::Records(vec![(key.clone(), Record::tombstone(version))]));
        assert_eq!(round.next_task(), Some(RepairTask::Read(segment, Some(key))));
        round.answered(RepairResult::Records(Vec::new()));
        let parts = PartSet(1 << part | 1 << other_part);
        let held = vec![fingerprint(token, version)];
        assert_eq!(round.next_task(), Some(RepairTask::Pull(NodeId(2), segment, parts, held)));
        round.answered(RepairResult::Pulled { keys: 3, bytes: 100 });
        assert_eq!(round.next_task(), None);
        let progress =
            RepairProgress { compared: 4, to_compare: 4, differing: 1, keys: 3, bytes: 100, unreachable: 0 };
        assert_eq!(round.progress(), progress);
    }

    #[test]
    fn an_owner_that_fails_is_left_out() {
        let mut round = Round::new(&ring_of(3, 3, 4), ME);
        assert!(matches!(round.next_task(), Some(RepairTask::Compare(NodeId(2), _))));
        round.answered(RepairResult::Failed);
        assert!(matches!(round.next_task(), Some(RepairTask::Compare(NodeId(3), _))));
        round.answered(RepairResult::Differing(Vec::new()));
        assert_eq!(round.next_task(), None);
        assert_eq!((round.progress().unreachable, round.progress().compared), (1, 4));
    }
}
