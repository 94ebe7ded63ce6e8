//! Collection: when nodes may drop a tombstone, and how they do it.
//!
//! A tombstone protects against older values of its key, which may still be in a message or on some node. It may be
//! dropped once no older value can appear any more. This is what a *collecting* layout is for. It is Stable and has the
//! same table as the layout before it. Replicas refuse messages of earlier epochs there, as at every new layout.
//!
//! A coordinator sends a write again at each new layout, which could bring an older value past this fence. Two rules
//! prevent that, and neither delays or fails a write on a ring that doesn't change:
//!
//! - An owner confirms no tombstone of a key while it coordinates a write of that key ([`unless_written`]). A write
//!   that it begins later is newer than the tombstone.
//! - A coordinator that has lost the key is not asked to confirm. So it doesn't send a write again that began before a
//!   collecting layout ([`Outcome::Collected`](crate::request::machine::Outcome::Collected)).
//!
//! A tombstone is dropped only under two conditions:
//!
//! - Every owner of the segment held it durably at an earlier layout. An owner never replaces a version with an older
//!   one, so no owner has an older value any more.
//! - All members have installed the collecting layout. So none of them serves an earlier epoch, now or after a restart.
//!
//! It does not matter if some owners keep the tombstone. It still reads as absent, and the owners copy it to each other
//! again until the next collection.
//!
//! Expired records are collected in the same way, once they have expired according to all owners.
//!
//! A [locked](Record::is_locked) record is not collected, because its lock must not be lost. The search unlocks it.
//! It also settles the [intents](crate::record::intent) and sweeps the decisions that dead nodes have left.
//!
//! [`Collector`] is the state machine of one node for this: requests go out, answers come in.

mod forget;

use crate::mutants::{Mutant, planted};
use crate::record::intent::is_decision;
use crate::record::{Record, Version};
use crate::replica::engine::SlotStats;
use crate::ring::layout::{Cell, Layout, Phase};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::sync::Arc;

/// The most bytes of records in one request.
const CALL_BYTES: usize = 256 << 10;

/// The size of a record in a list, in addition to its key.
const DEAD_BYTES: usize = 64;

/// More garbage than this is worth collecting on a node of any size.
const LITTLE_GARBAGE: u64 = 64 << 20;

/// The most records in one request.
pub const MAX_LISTED: usize = CALL_BYTES / DEAD_BYTES;

/// The collector gives up after this many failed rounds in a row. The driver pauses between them.
const TRIES: usize = 10;

/// Records of one segment that are deleted or have expired, by key and version.
pub type DeadKeys = Vec<(Bytes, Version)>;

/// Withdraws what a replica has just [confirmed](crate::replica::Replica::confirm) for the keys of which its node
/// coordinates a write now. That write may be older than the record, and may be sent again.
pub fn unless_written(dead: &DeadKeys, held: Vec<bool>, is_written: impl Fn(&Bytes) -> bool) -> Vec<bool> {
    let is_free = |key| !is_written(key) || planted(Mutant::LateAfterCollection);
    dead.iter().zip(held).map(|((key, _), held)| held && is_free(key)).collect()
}

/// The most space that garbage can take among these records. Only a search tells which values have expired.
pub fn most_garbage(held: &SlotStats) -> u64 {
    held.bytes + held.records * DEAD_BYTES as u64
}

/// The space that the tombstones among these records take.
pub fn tombstone_bytes(records: &[(Bytes, Record)]) -> u64 {
    let tombstones = records.iter().filter(|(_, record)| record.value.is_none());
    tombstones.map(|(key, _)| (key.len() + DEAD_BYTES) as u64).sum()
}

/// Whether garbage threatens to fill a node that has `held` bytes, and `room` until it refuses values. It does when it
/// has taken a third of the room. A little garbage beside much data doesn't count, since collecting it would not help.
pub fn threatens_to_fill(garbage: u64, held: u64, room: u64) -> bool {
    garbage >= room / 2 && garbage >= (held / 16).clamp(1 << 20, LITTLE_GARBAGE)
}

impl Layout {
    /// The collecting layout that may follow this Stable one.
    pub fn collecting(&self) -> Layout {
        assert_eq!(self.phase, Phase::Stable, "a collecting layout follows a Stable one");
        Layout { epoch: self.epoch + 1, collected: self.epoch + 1, ..self.clone() }
    }

    /// Whether this is a collecting layout.
    pub fn collects(&self) -> bool {
        self.phase == Phase::Stable && self.collected == self.epoch
    }

    /// Whether a node has owned a segment without a break, from this epoch on. No tombstone was then collected without
    /// its confirmation.
    pub(crate) fn has_owned(&self, node: NodeId, segment: Segment, since: Epoch) -> bool {
        self.slot(node, segment).is_some_and(|slot| slot.acquired <= since)
    }

    /// Whether tombstones that all owners of a segment held at the layout `found` may be dropped at this one, once all
    /// members have installed it.
    pub fn may_drop(&self, found: &Layout, segment: Segment) -> bool {
        let owners = |layout: &Layout| -> Vec<(NodeId, Epoch)> {
            let owner = |cell: &Cell| (layout.members[usize::from(cell.member)].id, cell.acquired);
            let mut owners: Vec<_> = layout.current.row(segment).iter().map(owner).collect();
            owners.sort_unstable();
            owners
        };
        self.collects()
            && found.phase == Phase::Stable
            && found.ring == self.ring
            && found.epoch < self.epoch
            && owners(found) == owners(self)
    }
}

/// A task of a [`Collector`], at the epoch of its [layout](Collector::layout).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CollectionTask {
    /// Read the next records that this node holds of a segment, after a key.
    Page(Segment, Option<Bytes>),
    /// Unlock this key, which has a lock or an intent, by a conditional write that changes nothing. If that fails, the
    /// next collection tries again.
    Unlock(Bytes),
    /// [Sweep](crate::coordinator::Operation::Sweep) this decision. If that fails, the next collection tries again.
    Sweep(Bytes),
    /// Ask an owner which of these records it holds durably, and also considers deleted or expired.
    Confirm(NodeId, Segment, DeadKeys),
    /// Ask a member whether it has installed the collecting layout.
    Installed(NodeId),
    /// Ask an owner to drop these records.
    Forget(NodeId, Segment, DeadKeys),
}

/// The result of a [`CollectionTask`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CollectionResult {
    /// The records, none at the end of the segment, and this node's time in milliseconds since 1970.
    Page(Vec<(Bytes, Record)>, u64),
    /// For each record, whether the owner confirms it.
    Held(Vec<bool>),
    /// The member has installed the layout, or the owner has dropped the records.
    Done,
    /// The request was refused, or timed out.
    Failed,
}

/// Whether a node has found records to drop, for which it needs a collecting layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Found {
    /// It has found none, or is still searching.
    #[default]
    Nothing,
    /// It has found all records that can be dropped.
    All,
    /// It can't wait long: its list is full, and it continues the search after it has dropped these records. Or it has
    /// no room for new values.
    Full,
}

/// Searches the segments of which this node is the first owner, once, and makes all owners drop the records that it
/// finds. If the list of records is full, it drops these first and then continues.
///
/// It works in rounds. The driver carries out all of [`Collector::tasks`], passes the answers to
/// [`Collector::answered`], and repeats this until there are no more requests. If a request fails, the whole round is
/// repeated. After `TRIES` failed rounds in a row the collector gives up and drops its list.
///
/// The collector continues at a later layout with the same table. This may be a collecting layout that comes during the
/// search. Records that were found before it can then be dropped at any later collecting layout. Any other change of
/// the ring ends the collector. Some owners may have dropped records then that others still hold. Anti-entropy copies
/// these back, which does no harm.
#[derive(Debug)]
pub struct Collector {
    /// The layout of its requests. During the search, the listed records were found at this layout or an earlier one.
    /// When they are dropped, all of them were found at an earlier one.
    layout: Arc<Layout>,
    step: CollectorState,
    /// The segments to search. The next one is the last.
    left: Vec<Segment>,
    /// The key in that segment after which the search continues.
    after: Option<Bytes>,
    /// The list of records to drop, in parts that fit a request.
    found: Vec<(Segment, DeadKeys)>,
    found_bytes: usize,
    /// The limit for `found_bytes`.
    list_bytes: usize,
    /// How many rounds have failed in a row.
    failed: usize,
    forgotten: usize,
}

#[derive(Debug)]
enum CollectorState {
    Look,
    /// Unlocks and sweeps keys, and then asks the owners about the lists.
    Unlock(Vec<CollectionTask>, Vec<DeadKeys>),
    /// Asks the owners about these lists.
    Confirm(Vec<DeadKeys>),
    /// Waits for a collecting layout.
    Found,
    /// Waits until all members have installed the collecting layout.
    Install,
    Forget,
    Over,
}

impl Collector {
    /// Starts a search as the node `me` at a Stable layout. The list of records takes at most `list_bytes`.
    pub fn look(me: NodeId, layout: Arc<Layout>, list_bytes: usize) -> Self {
        assert_eq!(layout.phase, Phase::Stable, "garbage is collected in a Stable layout");
        let mut left: Vec<Segment> =
            layout.segments.all().filter(|at| layout.current_owners(*at).next() == Some(me)).collect();
        left.reverse();
        let mut collector = Collector {
            layout,
            step: CollectorState::Look,
            left,
            after: None,
            found: Vec::new(),
            found_bytes: 0,
            list_bytes,
            failed: 0,
            forgotten: 0,
        };
        collector.advance();
        collector
    }

    /// The layout of all its requests.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether it waits for a collecting layout. The node reports this to the claimant.
    pub fn found(&self) -> Found {
        match (&self.step, self.left.is_empty()) {
            (CollectorState::Found, true) => Found::All,
            (CollectorState::Found, false) => Found::Full,
            _ => Found::Nothing,
        }
    }

    /// The number of records that all owners have dropped; `None` until the collector has ended.
    pub fn forgotten(&self) -> Option<usize> {
        matches!(self.step, CollectorState::Over).then_some(self.forgotten)
    }

    /// The tasks to carry out now, all at once. Empty while it waits for a layout and after it has ended.
    pub fn tasks(&self) -> Vec<CollectionTask> {
        match &self.step {
            CollectorState::Look => {
                self.left.last().map(|at| CollectionTask::Page(*at, self.after.clone())).into_iter().collect()
            }
            CollectorState::Unlock(tasks, _) => tasks.clone(),
            CollectorState::Confirm(lists) => {
                let (Some(at), Some(dead)) = (self.left.last(), lists.last()) else { return Vec::new() };
                self.layout
                    .current_owners(*at)
                    .map(|owner| CollectionTask::Confirm(owner, *at, dead.clone()))
                    .collect()
            }
            CollectorState::Install => self.layout.ids().map(CollectionTask::Installed).collect(),
            CollectorState::Forget => {
                let Some((at, dead)) = self.found.last() else { return Vec::new() };
                self.layout
                    .current_owners(*at)
                    .map(|owner| CollectionTask::Forget(owner, *at, dead.clone()))
                    .collect()
            }
            CollectorState::Found | CollectorState::Over => Vec::new(),
        }
    }

    /// The results of all [tasks](Collector::tasks), in the same order.
    pub fn answered(&mut self, answers: Vec<CollectionResult>) {
        if answers.contains(&CollectionResult::Failed) {
            self.failed += 1;
            if self.failed == TRIES {
                self.step = CollectorState::Over;
            }
            return;
        }
        self.failed = 0;
        self.step = match std::mem::replace(&mut self.step, CollectorState::Over) {
            CollectorState::Look => self.looked(answers),
            CollectorState::Unlock(_, lists) => to_confirm(lists),
            CollectorState::Confirm(lists) => self.confirmed(lists, &answers),
            CollectorState::Install => CollectorState::Forget,
            CollectorState::Forget => {
                self.forgotten += self.found.pop().map_or(0, |(_, dead)| dead.len());
                CollectorState::Forget
            }
            CollectorState::Found | CollectorState::Over => CollectorState::Over,
        };
        self.advance();
    }

    fn looked(&mut self, mut answers: Vec<CollectionResult>) -> CollectorState {
        let Some(CollectionResult::Page(records, now_ms)) = answers.pop() else {
            return CollectorState::Over;
        };
        self.after = records.last().map(|(key, _)| key.clone());
        if self.after.is_none() {
            self.left.pop();
        }
        let task = |(key, record): &(Bytes, Record)| match is_decision(key) && record.value.is_some() {
            true => Some(CollectionTask::Sweep(key.clone())),
            false => (record.is_locked() || record.is_intent()).then(|| CollectionTask::Unlock(key.clone())),
        };
        let locked: Vec<_> = records.iter().filter_map(task).collect();
        let is_dead = |record: &Record| record.visible(now_ms).is_none() && !record.is_locked();
        let dead = records.into_iter().filter(|(_, record)| is_dead(record));
        let lists = batches(dead.map(|(key, record)| (key, record.version)).collect());
        if locked.is_empty() { to_confirm(lists) } else { CollectorState::Unlock(locked, lists) }
    }

    /// Keeps the records of the current list that every owner holds.
    fn confirmed(&mut self, mut lists: Vec<DeadKeys>, answers: &[CollectionResult]) -> CollectorState {
        let (Some(segment), Some(mut dead)) = (self.left.last(), lists.pop()) else {
            return CollectorState::Over;
        };
        for answer in answers {
            let CollectionResult::Held(held) = answer else { return CollectorState::Over };
            if held.len() != dead.len() {
                // This is no answer to the request.
                return CollectorState::Over;
            }
        }
        let by_all = |at: usize| {
            answers.iter().all(|answer| matches!(answer, CollectionResult::Held(held) if held[at]))
        };
        let mut at = 0..dead.len();
        dead.retain(|_| at.next().is_some_and(by_all));
        self.found_bytes += bytes(&dead);
        match self.found.last_mut() {
            Some((at, list)) if at == segment && bytes(list) + bytes(&dead) <= CALL_BYTES => {
                list.extend(dead)
            }
            _ if dead.is_empty() => {}
            _ => self.found.push((*segment, dead)),
        }
        to_confirm(lists)
    }

    /// Continues the search when all listed records are dropped. When the search has ended or the list is full, waits
    /// for a collecting layout.
    fn advance(&mut self) {
        if matches!(self.step, CollectorState::Forget) && self.found.is_empty() {
            self.step = CollectorState::Look;
            self.found_bytes = 0;
        }
        if matches!(self.step, CollectorState::Look)
            && (self.left.is_empty() || self.found_bytes >= self.list_bytes)
        {
            self.step = if self.found.is_empty() { CollectorState::Over } else { CollectorState::Found };
        }
    }

    /// This node has installed a layout. A search continues at the new layout. If it is a collecting one, the records
    /// found before can be dropped. If the members or the table have changed, the collector ends.
    pub fn installed(&mut self, layout: Arc<Layout>) {
        if (layout.ring, layout.epoch) == (self.layout.ring, self.layout.epoch) {
            return;
        }
        let before = std::mem::replace(&mut self.layout, layout);
        let now = &self.layout;
        let same_table =
            now.phase == Phase::Stable && now.members == before.members && now.current == before.current;
        if now.ring != before.ring || !same_table {
            self.step = CollectorState::Over;
        }
        if !matches!(self.step, CollectorState::Found | CollectorState::Install | CollectorState::Forget) {
            return;
        }
        // All listed records were found at the previous layout, or at an earlier one with the same table.
        self.step = if now.collects() { CollectorState::Install } else { CollectorState::Found };
        if now.collects() {
            self.found.retain(|(at, _)| self.layout.may_drop(&before, *at));
        }
    }
}

fn to_confirm(lists: Vec<DeadKeys>) -> CollectorState {
    if lists.is_empty() { CollectorState::Look } else { CollectorState::Confirm(lists) }
}

fn bytes(dead: &[(Bytes, Version)]) -> usize {
    dead.iter().map(cost).sum()
}

fn cost((key, _): &(Bytes, Version)) -> usize {
    key.len() + DEAD_BYTES
}

/// Splits a list into parts that fit a request.
fn batches(dead: DeadKeys) -> Vec<DeadKeys> {
    let (mut batches, mut room): (Vec<DeadKeys>, usize) = (Vec::new(), 0);
    for one in dead {
        match batches.last_mut() {
            Some(last) if cost(&one) <= room => {
                room -= cost(&one);
                last.push(one);
            }
            _ => {
                room = CALL_BYTES - cost(&one);
                batches.push(vec![one]);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests;
