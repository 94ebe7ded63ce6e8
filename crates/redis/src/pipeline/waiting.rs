//! Holds back the requests that must not overtake earlier commands.
//!
//! A request waits for what its [steps](super::steps) and [stages](super::stages) say, and for the waiting requests
//! with one of its keys. Once it has begun, the coordinator keeps the order of its keys. Later requests pass those that
//! wait.
//!
//! A command counts as ended even if it has failed. Redis goes on after an error, too. But after a timeout, the commands
//! that have not begun fail as well. Their client may have given up and written newer values, which they would undo.

use super::group::{Group, State};
use super::limits::REQUESTS_AT_ONCE;
use super::numbered::{IDLE_CAPACITY, Numbered};
use super::order::Slot;
use super::stages::{AWAITED_STAGES, Stage};
use super::steps::Step;
use super::{Node, Pipeline};
use crate::error::{Code, Error};
use bytes::Bytes;
use smallvec::SmallVec;
use std::ops::Range;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::quick::QuickMap;

/// With so many waiting requests, a connection parses no further commands. That is a full set of requests for each
/// stage that waits, and bounds the work of looking at them after each result.
pub(super) const MAX_WAITING: usize = AWAITED_STAGES * REQUESTS_AT_ONCE;

/// A request that fails after this time has timed out. That is half of the timeout, for which it may wait in a queue.
const TIMED_OUT_AFTER: Duration = Duration::from_secs(1);

pub(super) const OUTDATED: Error = Error::fixed(
    Code::TryAgain,
    "this command has waited for an earlier one that timed out; nothing was done: send it again",
);

/// The commands that must have ended before the request of a group begins.
pub(super) struct Wait {
    /// The number of the step of its first command.
    pub(super) step: u64,
    /// The commands in these slots. They end where that step begins.
    slots: Range<u64>,
    /// For each stage, its writes before this slot.
    writes: [u64; AWAITED_STAGES],
}

impl Wait {
    #[inline]
    pub(super) fn of(step: &Step) -> Self {
        Wait { step: step.number, slots: step.follows..step.start, writes: [0; AWAITED_STAGES] }
    }

    /// Waits for what a command of this stage needs, too. `ends` has the slot after the last write of each stage.
    #[inline]
    pub(super) fn extend(&mut self, stage: Stage, ends: &[u64; AWAITED_STAGES]) {
        for lower in stage.waits_for() {
            self.writes[*lower as usize] = ends[*lower as usize];
        }
    }

    /// Waits for no more than a command of this stage needs.
    pub(super) fn lower_to(&mut self, stage: Stage) {
        let ends = std::mem::take(&mut self.writes);
        self.extend(stage, &ends);
    }
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Waiting {
    /// In the order of their groups.
    queue: Vec<Entry>,
    /// The last waiting group for each of their keys.
    last: QuickMap<Bytes, u64>,
    /// The values that they may return.
    pub(super) values: usize,
    /// For each stage, its writes before this slot have ended.
    ended: [u64; AWAITED_STAGES],
    /// The groups from this one on wait for all earlier steps.
    serial_from: u64,
    /// Whether some may be ready that have not begun.
    is_due: bool,
}

struct Entry {
    group: u64,
    /// The waiting groups that come before it for its keys.
    behind: SmallVec<u64, 2>,
}

impl Waiting {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether [`Pipeline::begin_waiting`] may have something to do.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.is_due && !self.is_empty()
    }

    /// Something has happened that a request may have waited for.
    #[inline]
    pub(super) fn look_again(&mut self) {
        self.is_due = true;
    }

    /// The groups before this one no longer wait for all earlier steps.
    pub(super) fn allow_overtaking_before(&mut self, group: u64) {
        self.is_due |= self.queue.last().is_some_and(|entry| entry.group >= self.serial_from);
        self.serial_from = group;
    }

    /// Whether the commands have ended that a group waits for.
    #[inline]
    fn is_over(&mut self, number: u64, group: &Group, slots: &Numbered<Slot>) -> bool {
        let Range { start, end } = group.wait.slots;
        let first = if number >= self.serial_from { slots.start() } else { start.max(slots.start()) };
        let mut earlier = first..end;
        if planted(Mutant::FewStepsUnordered) {
            earlier = end..end;
        }
        earlier.all(|slot| slots[slot].has_ended())
            && (0..AWAITED_STAGES).all(|stage| self.have_writes_ended(stage, group, slots))
    }

    /// The same for the writes of the stage with this index. The group may have some of them itself.
    #[inline]
    fn have_writes_ended(&mut self, stage: usize, group: &Group, slots: &Numbered<Slot>) -> bool {
        let end = group.wait.writes[stage];
        let ended = &mut self.ended[stage];
        if end <= *ended {
            return true;
        }
        let is_open = |slot: u64| slots[slot].stage as usize == stage && !slots[slot].has_ended();
        *ended = slots.start().max(*ended);
        while *ended < end && !is_open(*ended) {
            *ended += 1;
        }
        (*ended..end).all(|slot| !is_open(slot) || group.has_slot(slot))
    }

    /// The waiting groups that come before this one for its keys.
    #[inline]
    fn before(&self, group: &Group) -> SmallVec<u64, 2> {
        let mut before = SmallVec::new();
        if self.is_empty() {
            return before;
        }
        group.for_each_declared_key(|key| before.extend(self.last.get(key).copied()));
        before.sort_unstable();
        before.dedup();
        before
    }

    /// Forgets the keys and the values of a group that has begun.
    fn forget(&mut self, number: u64, group: &Group) {
        self.values -= group.sum.values;
        group.for_each_declared_key(|key| {
            if self.last.get(key) == Some(&number) {
                self.last.remove(key);
            }
        });
    }
}

impl<N: Node> Pipeline<N> {
    /// Whether the commands have ended that this group waits for.
    #[inline]
    pub(super) fn is_wait_over(&mut self, number: u64) -> bool {
        self.waiting.is_over(number, &self.grouping.groups[number], &self.replies.slots)
    }

    /// The request of this group has failed. If it has timed out, so do all that have arrived and not begun.
    pub(super) fn note_failure(&mut self, number: u64) {
        let took = self.node.now().saturating_sub(self.grouping.groups[number].began);
        if took >= TIMED_OUT_AFTER {
            self.outdated = self.hashed;
        }
    }

    /// Lets a new group wait if it has to. Returns whether it does.
    #[inline]
    pub(super) fn holds_back(&mut self, number: u64) -> bool {
        let behind = self.waiting.before(&self.grouping.groups[number]);
        if behind.is_empty() && self.is_wait_over(number) {
            return false;
        }
        let group = &mut self.grouping.groups[number];
        group.state = State::Waiting;
        group.for_each_declared_key(|key| _ = self.waiting.last.insert(key.clone(), number));
        self.waiting.values += group.sum.values;
        self.waiting.queue.push(Entry { group: number, behind });
        true
    }

    /// Begins the waiting requests that are ready. Returns `false` if the limits have stopped one. Sets `frees_memory`
    /// when one begins, because the later replies can leave after it.
    pub(super) fn begin_waiting(&mut self, frees_memory: &mut bool) -> bool {
        self.waiting.is_due = false;
        let mut queue = std::mem::take(&mut self.waiting.queue);
        let mut is_limited = false;
        let mut earlier_values = 0;
        queue.retain(|entry| {
            if is_limited {
                return true;
            }
            if !self.is_ready(entry) {
                earlier_values += self.grouping.groups[entry.group].sum.values;
                return true;
            }
            is_limited = !self.admit(entry.group, earlier_values, *frees_memory);
            if !is_limited {
                self.waiting.forget(entry.group, &self.grouping.groups[entry.group]);
                *frees_memory |= self.limits.running > 0;
            }
            is_limited
        });
        if queue.is_empty() {
            queue.shrink_to(IDLE_CAPACITY);
            self.waiting.last.shrink_to(IDLE_CAPACITY);
        }
        self.waiting.queue = queue;
        self.waiting.is_due |= is_limited;
        !is_limited
    }

    fn is_ready(&mut self, entry: &Entry) -> bool {
        let groups = &self.grouping.groups;
        let has_begun = |other: &u64| *other < groups.start() || !groups[*other].is_waiting();
        entry.behind.iter().all(has_begun) && self.is_wait_over(entry.group)
    }
}
