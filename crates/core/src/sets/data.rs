//! A node's copies of its partitions: which records of the logs go into them, and when they count as complete.

use super::serving::receipts;
use super::store::{is_deferred_slot, is_segment_slot, receipts_slot};
use super::{
    Action, Change, Command, Coverage, Damage, Head, Holding, Partition, Placement, Reach, Set, SetId, Store,
};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickSet;
use crate::record::Record;
use crate::replica::engine::batch::METADATA_SLOT;
use crate::replica::engine::{Dead, Engine, Entry, Sender, SlotStats, StorageError};
use crate::ring::node::NodeId;
use crate::ring::token::{Segment, Slot, Token};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// What the deletion of a record counts beside its size. A mebibyte then takes a few milliseconds.
const RECORD_BYTES: usize = 256;

/// The outline of a record with receipts is about this many times smaller than that.
const RECEIPTS_SHARE: usize = 8;

pub(super) struct Data<S> {
    me: NodeId,
    store: S,
    placement: Arc<Placement>,
    /// This node's slot for each segment, at that placement.
    slots: Vec<Option<Slot>>,
    holdings: BTreeMap<Partition, Holding>,
    /// For incomplete partitions.
    fetched: BTreeMap<Partition, FetchedKeys>,
    /// The keys that are being fetched, and of which no owner that is up has a good copy.
    pub(super) lost_keys: BTreeSet<Bytes>,
    /// The partitions whose holdings have changed since the last look.
    changed: BTreeSet<Partition>,
    /// What the store has yet to get. One write takes the changes of many sets.
    unwritten: Vec<Change>,
    /// The slots that it has yet to delete, with their sizes.
    unused: Vec<(Slot, usize)>,
    /// Those of the segments that it has given up, until the placement is [agreed](super::Input::Agreed).
    given_up: Vec<(Slot, usize)>,
}

/// The keys of an incomplete partition that are exact, because they were fetched since its last skip.
#[derive(Debug)]
struct FetchedKeys {
    /// All up to here.
    reach: Reach,
    single: QuickSet<Bytes>,
}

impl<S: Store> Data<S> {
    pub(super) fn new(
        me: NodeId,
        store: S,
        placement: Arc<Placement>,
        holdings: BTreeMap<Partition, Holding>,
    ) -> Self {
        let slots = slots_of(me, &placement);
        Data {
            me,
            store,
            placement,
            slots,
            holdings,
            fetched: BTreeMap::new(),
            lost_keys: BTreeSet::new(),
            changed: BTreeSet::new(),
            unwritten: Vec::new(),
            unused: Vec::new(),
            given_up: Vec::new(),
        }
    }

    pub(super) fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    /// The engine, with all changes so far.
    pub(super) fn engine(&mut self) -> Result<&S::Engine, StorageError> {
        self.write()?;
        Ok(self.store.engine())
    }

    pub(super) fn change(&mut self, change: Change) {
        self.unwritten.push(change);
    }

    pub(super) fn write(&mut self) -> Result<(), StorageError> {
        if self.unwritten.is_empty() { Ok(()) } else { self.store.write(std::mem::take(&mut self.unwritten)) }
    }

    pub(super) fn slot(&self, partition: Partition) -> Option<Slot> {
        match partition {
            Partition::Receipts(set) => Some(receipts_slot(set)),
            Partition::Segment(segment) => self.slots[segment.index()],
        }
    }

    pub(super) fn holding(&self, partition: Partition) -> Holding {
        // An empty log has no receipts.
        let coverage = if matches!(partition, Partition::Receipts(_)) {
            Coverage::Complete
        } else {
            Coverage::Incomplete
        };
        let holding = self.holdings.get(&partition).copied().unwrap_or(Holding {
            since: 0,
            is_released: false,
            coverage,
        });
        match holding.coverage {
            Coverage::Lost(slot) if self.slot(partition) != Some(slot) => {
                Holding { coverage: Coverage::Incomplete, ..holding }
            }
            _ => holding,
        }
    }

    pub(super) fn is_lost(&self, partition: Partition) -> bool {
        matches!(self.holding(partition).coverage, Coverage::Lost(_))
    }

    /// The segment's home, if this node's copy follows the log of that.
    pub(super) fn serving_set(&self, segment: Segment) -> Option<&Arc<Set>> {
        let home = self.placement.home(segment);
        let is_followed = self.holding(Partition::Segment(segment)).since == home.since;
        (is_followed && home.set.owner(self.me).is_some()).then_some(&home.set)
    }

    /// The partitions whose holdings say that they are lost. The node may have given their slots up since.
    pub(super) fn ever_lost(&self) -> impl Iterator<Item = Partition> {
        let lost = self.holdings.iter().filter(|(_, holding)| matches!(holding.coverage, Coverage::Lost(_)));
        lost.map(|(partition, _)| *partition)
    }

    /// Whether this node has yet to see its set [recover](super::recovery) a segment.
    pub(super) fn awaits_recovery(&self, segment: Segment) -> bool {
        let current = self.placement.current(segment);
        self.placement.is_forced(segment)
            && current.set.owner(self.me).is_some()
            && self.holding(Partition::Segment(segment)).since < current.since
    }

    /// Whether the copy has every record that this set has committed here.
    pub(super) fn is_complete(&self, set: SetId, partition: Partition) -> bool {
        let holding = self.holding(partition);
        let is_of_set = match partition {
            Partition::Receipts(own) => own == set,
            Partition::Segment(segment) => self
                .placement
                .assignment(segment, holding.since)
                .is_some_and(|assignment| assignment.set.id() == set),
        };
        is_of_set && holding.coverage == Coverage::Complete
    }

    /// Whether the engine has a key's record as of the commit index of the set that serves it.
    pub(super) fn is_exact(&self, partition: Partition, key: &[u8]) -> bool {
        let is_fetched = |fetched: &FetchedKeys| fetched.reach.includes(key) || fetched.single.contains(key);
        self.holding(partition).coverage == Coverage::Complete
            || self.fetched.get(&partition).is_some_and(is_fetched)
    }

    /// How far the copy of an incomplete partition has got; `None` if it has not begun.
    pub(super) fn copied(&self, partition: Partition) -> Option<&Reach> {
        self.fetched.get(&partition).map(|fetched| &fetched.reach).filter(|reach| **reach != Reach::Start)
    }

    /// Notes what damage has taken, from its segments and from the receipts of these sets.
    pub(super) fn lose(&mut self, damage: &Damage, sets: impl Iterator<Item = SetId>) {
        // A node that only copies ahead has acknowledged nothing, so it still counts after the move.
        let has_served = |segment: &Segment| {
            let assignments = [self.placement.current(*segment), self.placement.home(*segment)];
            assignments.iter().any(|assignment| assignment.set.owner(self.me).is_some())
                || planted(Mutant::PlannedCopyLost)
        };
        let segments =
            self.slots.iter().flatten().map(|slot| slot.segment).filter(has_served).map(Partition::Segment);
        for partition in Vec::from_iter(segments.chain(sets.map(Partition::Receipts))) {
            if let Some(slot) = self.slot(partition).filter(|slot| damage.has_taken(*slot)) {
                self.hold(partition, Holding { coverage: Coverage::Lost(slot), ..self.holding(partition) });
            }
        }
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<Partition> {
        std::mem::take(&mut self.changed)
    }

    /// Stores the records that a fetch has got. Only a faulty owner sends one that doesn't belong into the partition.
    pub(super) fn store_fetched(&mut self, partition: Partition, records: Vec<(Bytes, Record)>) {
        let Some(slot) = self.slot(partition).filter(|_| !records.is_empty()) else { return };
        let entries = records.into_iter().map(|(key, record)| entry(slot, Token::of(&key), key, record));
        let belongs = |entry: &Entry| match partition {
            Partition::Receipts(_) => receipts::is_record(&entry.key, &entry.record),
            Partition::Segment(segment) => self.placement.layout().segments.segment(entry.token) == segment,
        };
        self.change(Change::Merge(entries.filter(belongs).collect()));
    }

    pub(super) fn note_fetched_key(&mut self, partition: Partition, key: Bytes) {
        self.fetched_mut(partition).single.insert(key);
    }

    /// Frees the memory for the keys that were fetched by themselves. A request that needs one fetches it again.
    pub(super) fn forget_fetched_keys(&mut self) {
        self.fetched.retain(|_, fetched| {
            fetched.single = QuickSet::default();
            fetched.reach != Reach::Start
        });
    }

    pub(super) fn note_copied(&mut self, partition: Partition, reach: Reach) {
        if reach == Reach::End {
            self.fetched.remove(&partition);
            self.store_holding(
                partition,
                Holding { coverage: Coverage::Complete, ..self.holding(partition) },
            );
        } else {
            self.fetched_mut(partition).reach = reach;
        }
    }

    /// Applies a committed command. `head` is the one after it. An entry that `is_replayed` is from before its replica
    /// has lost its journal.
    pub(super) fn apply(&mut self, set: SetId, command: &Command, head: &Head, is_replayed: bool) {
        match &command.action {
            Action::Write(writes) => {
                let mut entries = Vec::with_capacity(writes.records.len() + 1);
                for written in &writes.records {
                    let segment = self.placement.layout().segments.segment(written.token);
                    // After a Stable layout, the old set's log could only bring back values whose tombstones are gone.
                    if self.is_over(segment, head) && !planted(Mutant::OldLogAfterStable) {
                        continue;
                    }
                    if let Some(slot) = self.slot_to_apply(Partition::Segment(segment), is_replayed) {
                        entries.push(entry(slot, written.token, written.key.clone(), written.record.clone()));
                    }
                }
                if !writes.receipts.is_empty()
                    && let Some(slot) = self.slot_to_apply(Partition::Receipts(set), is_replayed)
                {
                    let (key, record) = receipts::record(command.clock, writes.receipts.clone());
                    entries.push(entry(slot, Token::of(&key), key, record));
                }
                if !entries.is_empty() {
                    self.change(Change::Apply(entries));
                }
            }
            Action::Release(segments) => {
                for segment in segments {
                    let holding = self.holding(Partition::Segment(*segment));
                    let has_ignored_entries =
                        self.is_over(*segment, head) && !planted(Mutant::LateReleaseCounts);
                    let is_of_stay =
                        head.tenures.get(segment).is_some_and(|tenure| tenure.since == holding.since);
                    if is_of_stay && !has_ignored_entries {
                        self.hold(Partition::Segment(*segment), Holding { is_released: true, ..holding });
                    }
                }
            }
            Action::Adopt { segments, .. } => {
                for adopted in segments {
                    let partition = Partition::Segment(adopted.segment);
                    let before = self.holding(partition);
                    // Only a copy that has followed the old log to its end lacks nothing.
                    let has_all = (before.since == adopted.released_since && before.is_released)
                        || planted(Mutant::CompleteWithoutRelease);
                    let coverage = if has_all { before.coverage } else { before.coverage.with_gap() };
                    if adopted.since > before.since {
                        self.hold(partition, Holding { since: adopted.since, is_released: false, coverage });
                    }
                }
            }
            Action::Forget(_) => {}
        }
    }

    /// Notes that a set's replica has jumped to this head. The skipped entries may have moved segments, too.
    pub(super) fn skip(&mut self, set: SetId, head: &Head) {
        let receipts = self.holding(Partition::Receipts(set));
        if !planted(Mutant::SkipKeepsReceiptsComplete) {
            self.hold(
                Partition::Receipts(set),
                Holding { coverage: receipts.coverage.with_gap(), ..receipts },
            );
        }
        for (segment, tenure) in head.tenures.iter() {
            let before = self.holding(Partition::Segment(*segment));
            if tenure.since < before.since {
                continue;
            }
            let coverage =
                if planted(Mutant::SkipStaysComplete) { before.coverage } else { before.coverage.with_gap() };
            let holding = Holding { since: tenure.since, is_released: tenure.is_released, coverage };
            self.hold(Partition::Segment(*segment), holding);
        }
    }

    /// Takes on a newer placement.
    pub(super) fn install(&mut self, placement: Arc<Placement>) {
        self.slots = slots_of(self.me, &placement);
        self.placement = placement;
    }

    /// Forgets a set, and its receipts.
    pub(super) fn close(&mut self, set: SetId) {
        self.holdings.remove(&Partition::Receipts(set));
        self.fetched.remove(&Partition::Receipts(set));
        self.change(Change::Close(set));
    }

    /// Lists the slots of the segments that this node has given up, and the receipts of other sets than these.
    pub(super) fn find_unused(&mut self, sets: impl Iterator<Item = SetId>) -> Result<(), StorageError> {
        let others = Vec::from_iter(sets.map(receipts_slot).chain([METADATA_SLOT]));
        let mut slots = self.engine()?.estimates();
        slots.retain(|(slot, _)| self.slots[slot.segment.index()] != Some(*slot) && !others.contains(slot));
        slots.retain(|(slot, _)| !is_deferred_slot(*slot));
        let size = |stats: &SlotStats| (stats.bytes + stats.records * RECORD_BYTES as u64) as usize;
        let waits = |(slot, _): &(Slot, usize)| is_segment_slot(*slot) && !planted(Mutant::DeletesUnagreed);
        (self.given_up, self.unused) =
            slots.iter().map(|(slot, stats)| (*slot, size(stats))).partition(waits);
        Ok(())
    }

    pub(super) fn has_given_up(&self) -> bool {
        !self.given_up.is_empty()
    }

    /// Lets it delete the segments that it has given up.
    pub(super) fn agreed(&mut self) {
        self.unused.append(&mut self.given_up);
    }

    /// Deletes the receipts of other sets than these at once. After a start, such a set may begin again.
    pub(super) fn drop_receipts_without(
        &mut self,
        sets: impl Iterator<Item = SetId>,
    ) -> Result<(), StorageError> {
        self.find_unused(sets)?;
        for (slot, _) in std::mem::take(&mut self.unused) {
            self.engine()?.drop_slot(slot)?;
        }
        Ok(())
    }

    /// Deletes about so many bytes of the unused slots. All requests of the node wait meanwhile.
    pub(super) fn drop_unused(&mut self, max_bytes: usize) -> Result<(), StorageError> {
        let mut dropped = 0;
        while (dropped < max_bytes || planted(Mutant::UnusedSlotsDroppedAtOnce))
            && let Some((slot, bytes)) = self.unused.pop()
        {
            let engine = self.engine()?;
            if is_segment_slot(slot) {
                engine.drop_slot(slot)?;
                dropped += bytes;
                continue;
            }
            // One slot has a record for each entry of a minute.
            let page = engine.outline(slot, Bound::Unbounded, max_bytes / RECEIPTS_SHARE)?;
            let dead = |(key, record): (Bytes, Record)| Dead {
                slot,
                token: Token::of(&key),
                key,
                version: record.version,
            };
            let dead = Vec::from_iter(page.into_iter().map(dead));
            engine.forget(&dead)?;
            dropped += dead.len() * RECORD_BYTES;
            if !dead.is_empty() {
                self.unused.push((slot, bytes));
            }
        }
        Ok(())
    }

    pub(super) fn has_unused(&self) -> bool {
        !self.unused.is_empty()
    }

    /// Changes a holding. What was fetched for the earlier one no longer counts.
    pub(super) fn hold(&mut self, partition: Partition, holding: Holding) {
        let is_same_stay = self.holding(partition) == holding;
        self.store_holding(partition, holding);
        if !(is_same_stay && planted(Mutant::CopySurvivesSkip)) {
            self.fetched.remove(&partition);
            self.changed.insert(partition);
        }
    }

    fn store_holding(&mut self, partition: Partition, holding: Holding) {
        if self.holdings.insert(partition, holding) != Some(holding) {
            self.change(Change::Hold(partition, holding));
        }
    }

    /// Whether a Stable layout has ended the stay that this head has for a segment.
    fn is_over(&self, segment: Segment, head: &Head) -> bool {
        head.tenures.get(&segment).is_none_or(|tenure| tenure.since < self.placement.current(segment).since)
    }

    pub(super) fn slot_to_apply(&self, partition: Partition, is_replayed: bool) -> Option<Slot> {
        // Its tombstone may be forgotten, because this node has once reported that it has that.
        if is_replayed && self.is_lost(partition) && !planted(Mutant::LostCopyReplays) {
            return None;
        }
        self.slot(partition)
    }

    fn fetched_mut(&mut self, partition: Partition) -> &mut FetchedKeys {
        self.fetched
            .entry(partition)
            .or_insert_with(|| FetchedKeys { reach: Reach::Start, single: QuickSet::default() })
    }
}

impl Coverage {
    /// What remains of it if the copy misses some entries.
    fn with_gap(self) -> Self {
        if self == Coverage::Complete { Coverage::Incomplete } else { self }
    }
}

fn slots_of(me: NodeId, placement: &Placement) -> Vec<Option<Slot>> {
    placement.layout().segments.all().map(placement.layout().slot_finder(me)).collect()
}

fn entry(slot: Slot, token: Token, key: Bytes, record: Record) -> Entry {
    Entry { slot, token, key, record, sender: Sender::Owner }
}
