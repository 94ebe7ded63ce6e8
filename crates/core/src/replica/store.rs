//! The store that puts the [replica sets](crate::sets) on top of a replica.
//!
//! The sets make all changes. The replica reads the same engine for scans, counts, watches, sweeps and backups. So the
//! store tells it of each change:
//!
//! | change | what the replica does |
//! | --- | --- |
//! | An entry is appended | It adds the records to its tails, takes their segments out of its bitmaps, and logs hints |
//! | An entry is committed | It notes expiries and roots, and removes the records from its tails |
//! | Records are copied | It updates its bitmaps, notes expiries and roots, and logs hints |
//! | A write is deferred | It notes the segment, and takes that out of its bitmaps |
//! | Records are forgotten | It logs them as collected |
//! | A copy is lost or has healed | It stops or begins to answer for the segment |
//!
//! Each of the first three also spoils its segments in a [snapshot](super::snapshots) whose barrier is raised.
//!
//! A hint can't wait for the commit. The leader may reply and die before another owner learns of that.
//!
//! The logs and the receipts are in slots of their own, which the replica never reads.
//!
//! The caller [installs](Replica::install) each layout in the replica before it gives the sets that placement. So a
//! replica that answers at an epoch has acknowledged no entry of a later one.

mod buffer;

pub use buffer::Buffer;

use super::Replica;
use super::change_log::ChangeLog;
use super::digest::Parts;
use super::engine::batch::BatchEngine;
use super::engine::{
    Batches, Dead, Engine, Entry, Merged, SlotStats, Snapshot, StorageError, Within, codec, forward,
};
use super::healing::Lost;
use super::tails::{TailChange, Tails};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::record::database::is_tree_part;
use crate::request::question::{ScanPage, Stretch};
use crate::ring::token::{Segment, Slot};
use crate::sets::{
    Change, Coverage, DurableStore, Partition, SetId, Store, Stored, Written, is_deferred_slot,
    is_segment_slot,
};
use crate::watch::hint::{Hint, HintKind};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// See the module's documentation.
pub struct ReplicaStore<E> {
    engine: Arc<ReplicaEngine<E>>,
    medium: Medium<E>,
}

/// Where a store keeps the logs.
enum Medium<E> {
    Durable(DurableStore<ReplicaEngine<E>>),
    /// A node in memory never returns with its id, so its engine gets only the records.
    Memory(Stored),
}

/// The engine of a replica, as the sets use it. The replica learns of all that it merges or forgets.
pub struct ReplicaEngine<E>(Arc<Replica<E>>);

/// What a replica knows of the sets.
#[derive(Debug, Default)]
pub(super) struct Logs {
    tails: Mutex<Tails>,
    /// The segments that may have [deferred](super::deferred) writes.
    deferred: Mutex<BTreeSet<Segment>>,
    /// The slots of the copies that are [lost](Coverage::Lost).
    lost: Mutex<BTreeMap<Segment, Slot>>,
    /// See [`Replica::copied_keys`].
    copied_keys: AtomicU64,
}

/// What one write changes, apart from the engine.
#[derive(Default)]
struct Effects {
    tails: Vec<(SetId, TailChange)>,
    /// Which of the write's records are copies. The others were in a tail.
    copied: Vec<Range<usize>>,
    coverages: Vec<(Segment, Coverage)>,
}

impl<E: Engine> Replica<E> {
    /// Whether its node may start again with the same id. A test may keep an engine in memory for that.
    pub fn is_durable(&self) -> bool {
        self.engine.needs_sync() || self.layout().member(self.me).is_some_and(|member| member.durable)
    }
}

impl<E: BatchEngine> ReplicaStore<E> {
    /// Reads the logs of the replica's engine. The replica must answer nothing before that, because it doesn't know its
    /// tails. If the logs are damaged, this fails with [`StorageError::Corrupt`].
    pub fn open(replica: Arc<Replica<E>>) -> Result<Self, StorageError> {
        let is_durable = replica.is_durable();
        let engine = Arc::new(ReplicaEngine(replica));
        let medium = if is_durable {
            Medium::Durable(DurableStore::open(engine.clone())?)
        } else {
            Medium::Memory(Stored::default())
        };
        let store = ReplicaStore { engine, medium };
        store.engine.0.open_logs(store.stored());
        Ok(store)
    }

    /// The result of all its changes.
    pub fn stored(&self) -> &Stored {
        match &self.medium {
            Medium::Durable(store) => store.stored(),
            Medium::Memory(stored) => stored,
        }
    }
}

impl<E: BatchEngine> Store for ReplicaStore<E> {
    type Engine = ReplicaEngine<E>;

    fn engine(&self) -> &ReplicaEngine<E> {
        &self.engine
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        let effects = Effects::of(&changes);
        let replica = &self.engine.0;
        let _writing = replica.writing.read().unwrap_or_else(PoisonError::into_inner);
        match &mut self.medium {
            Medium::Durable(store) => store.write_with(changes, |_, batch| {
                replica.note_write(effects, &batch.entries, || replica.engine.write(batch)).map(drop)
            }),
            Medium::Memory(stored) => {
                let mut entries = Vec::new();
                for change in changes {
                    match change {
                        Change::Apply(more) | Change::Merge(more) if entries.is_empty() => entries = more,
                        Change::Apply(more) | Change::Merge(more) => entries.extend(more),
                        change => stored.apply(&change),
                    }
                }
                replica.note_write(effects, &entries, || replica.engine.merge(&entries)).map(drop)
            }
        }
    }
}

impl Effects {
    fn of(changes: &[Change]) -> Self {
        let mut effects = Effects::default();
        let mut records = 0;
        for change in changes {
            match change {
                Change::Apply(entries) => records += entries.len(),
                Change::Merge(entries) => {
                    effects.copied.push(records..records + entries.len());
                    records += entries.len();
                }
                Change::Hold(Partition::Segment(segment), holding) => {
                    effects.coverages.push((*segment, holding.coverage));
                }
                Change::Hold(Partition::Receipts(_), _) => {}
                Change::Log(..) | Change::Close(_) => effects.tails.extend(TailChange::of(change)),
            }
        }
        effects
    }

    fn appended(&self) -> impl Iterator<Item = &Written> {
        self.tails.iter().flat_map(|(_, change)| change.records())
    }
}

impl Logs {
    pub(super) fn tails(&self) -> MutexGuard<'_, Tails> {
        self.tails.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn deferred(&self) -> MutexGuard<'_, BTreeSet<Segment>> {
        self.deferred.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lost(&self) -> MutexGuard<'_, BTreeMap<Segment, Slot>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a copy has become lost, or has healed.
    fn note_coverage(&self, segment: Segment, coverage: Coverage) -> bool {
        if planted(Mutant::LostCopyScanned) {
            return false;
        }
        match coverage {
            Coverage::Lost(slot) => self.lost().insert(segment, slot) != Some(slot),
            Coverage::Complete | Coverage::Incomplete | Coverage::Salvaged => {
                self.lost().remove(&segment).is_some()
            }
        }
    }
}

impl<E: Engine> Replica<E> {
    /// How many keys it has lacked and got from other owners since its start. Deletes don't count.
    pub fn copied_keys(&self) -> u64 {
        self.logs.copied_keys.load(Ordering::Relaxed)
    }

    /// Finds out which slots are lost: those that the engine names, and those that the sets have yet to heal.
    pub(super) fn update_lost(&self) {
        // The lock keeps an older result from replacing a newer one.
        let of_sets = self.logs.lost();
        let layout = self.layout();
        let mut lost = self.engine.lost();
        lost.slots.extend(of_sets.values());
        lost.slots.retain(|slot| layout.slot(self.me, slot.segment) == Some(*slot));
        self.lost.store(Arc::new(lost));
    }

    /// Tells the engine which of its lost slots the sets have healed, or no longer need. It keeps its damaged files until
    /// that holds for all. The caller does this after each sync of the sets. Blocks.
    pub fn note_healed(&self) -> Result<(), StorageError> {
        let mut slots = Vec::from_iter(self.engine.lost().slots);
        let layout = self.layout();
        let is_lost = |slot: &Slot| {
            self.logs.lost().get(&slot.segment) == Some(slot)
                && layout.slot(self.me, slot.segment) == Some(*slot)
        };
        if !planted(Mutant::HealedAtFirstSync) {
            slots.retain(|slot| !is_lost(slot));
        }
        if slots.is_empty() { Ok(()) } else { self.healed(&slots) }
    }

    fn open_logs(&self, stored: &Stored) {
        let _no_writes = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let logs = &self.logs;
        *logs.tails() = Tails::of(stored);
        let slots = self.engine.estimates().into_iter().map(|(slot, _)| slot);
        *logs.deferred() = slots.filter(|slot| is_deferred_slot(*slot)).map(|slot| slot.segment).collect();
        for (partition, holding) in &stored.holdings {
            if let Partition::Segment(segment) = partition {
                logs.note_coverage(*segment, holding.coverage);
            }
        }
        self.update_lost();
        // An earlier store may have failed in the middle of a write.
        self.shelf.count_change();
        self.bitmaps().clear();
        self.change_log().iter_mut().for_each(ChangeLog::skip);
    }

    /// Merges records that are in no log. The caller holds the lock of writes.
    pub(super) fn merge_copies(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        let mut effects = Effects::default();
        effects.copied.push(0..entries.len());
        self.note_write(effects, entries, || self.engine.merge(entries))
    }

    /// Notes one write. `write` gives its `entries` to the engine. The caller holds the lock of writes.
    fn note_write(
        &self,
        effects: Effects,
        entries: &[Entry],
        write: impl FnOnce() -> Result<Vec<Merged>, StorageError>,
    ) -> Result<Vec<Merged>, StorageError> {
        let logs = &self.logs;
        let of_segments = || entries.iter().filter(|entry| is_segment_slot(entry.slot));
        self.note_before_write(&effects, entries);

        let noting = self.noting.read().unwrap_or_else(PoisonError::into_inner);
        let merged = write();
        self.expiries.note(of_segments());
        drop(noting);
        let merged = merged?;

        self.note_roots(entries.iter().zip(&merged).filter(|(entry, _)| is_segment_slot(entry.slot)));
        let mut tails = logs.tails();
        for (set, change) in &effects.tails {
            tails.apply(*set, change.clone());
        }
        drop(tails);
        self.log_write(&effects, entries, &merged);
        for (segment, coverage) in effects.coverages {
            if logs.note_coverage(segment, coverage) {
                self.update_lost();
                self.bitmaps().clear();
            }
        }
        Ok(merged)
    }

    /// Does what has to be done before a reader can see the records of a write.
    fn note_before_write(&self, effects: &Effects, entries: &[Entry]) {
        let segments = self.installed.load().segments;
        let stored = entries.iter().map(|entry| &entry.record);
        let records = stored.chain(effects.appended().map(|written| &written.record));
        let Some(newest) = records.map(|record| record.version.hlc).max() else { return };
        self.clock().observe(newest);

        let of_segments = entries.iter().filter(|entry| is_segment_slot(entry.slot));
        let appended = effects.appended().map(|written| segments.segment(written.token));
        self.shelf.note_changes(appended.chain(of_segments.clone().map(|entry| entry.slot.segment)));

        let deferred = entries.iter().filter(|entry| is_deferred_slot(entry.slot));
        for entry in deferred.clone() {
            self.logs.deferred().insert(entry.slot.segment);
        }
        let bitmaps = self.bitmaps();
        bitmaps.note(of_segments.chain(deferred));
        if planted(Mutant::BitmapMissesAppends) {
            return;
        }
        for written in effects.appended() {
            bitmaps.note_key(segments.segment(written.token), &written.key);
        }
    }

    /// Logs the records that a write has appended or copied, and counts the copies.
    fn log_write(&self, effects: &Effects, entries: &[Entry], merged: &[Merged]) {
        let appended = effects.appended().map(|written| Hint::of(written.key.clone(), &written.record));
        let is_new = |at: &usize| merged[*at] == Merged::Newer && is_segment_slot(entries[*at].slot);
        let copied = effects.copied.iter().cloned().flatten().filter(is_new);
        let copied = copied.map(|at| &entries[at]);
        let keys = copied.clone().filter(|entry| entry.record.value.is_some() && !is_tree_part(&entry.key));
        self.logs.copied_keys.fetch_add(keys.count() as u64, Ordering::Relaxed);
        let copied = copied.map(|entry| Hint::of(entry.key.clone(), &entry.record));
        if planted(Mutant::AppendGivesNoHint) {
            return self.log(copied);
        }
        if planted(Mutant::CopyGivesNoHint) {
            return self.log(appended);
        }
        self.log(appended.chain(copied));
    }
}

impl<E> ReplicaEngine<E> {
    fn inner(&self) -> &E {
        &self.0.engine
    }
}

#[deny(clippy::missing_trait_methods)]
impl<E: Engine> Engine for ReplicaEngine<E> {
    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        let _writing = self.0.writing.read().unwrap_or_else(PoisonError::into_inner);
        self.0.merge_copies(entries)
    }

    /// This spoils no snapshot, so a purge can go on behind a barrier. All owners have stored a tombstone before any
    /// forgets it. So no snapshot that counts has an older value.
    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        let _writing = self.0.writing.read().unwrap_or_else(PoisonError::into_inner);
        self.inner().forget(dead)?;
        for Dead { slot, .. } in dead.iter().filter(|dead| is_deferred_slot(dead.slot)) {
            if self.inner().outline(*slot, Bound::Unbounded, 0)?.is_empty() {
                self.0.logs.deferred().remove(&slot.segment);
            }
        }
        if planted(Mutant::PurgeGivesNoHint) {
            return Ok(());
        }
        let collected =
            |dead: &Dead| Hint { key: dead.key.clone(), version: dead.version, kind: HintKind::Collected };
        self.0.log(dead.iter().filter(|dead| is_segment_slot(dead.slot)).map(collected));
        Ok(())
    }

    fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        self.inner().healed(slots)?;
        self.0.update_lost();
        Ok(())
    }

    // The sets drop only slots that the replica's layout lacks, so no reader needs to know.
    forward! {
        inner:
        drop_slot(slot: Slot) -> Result<(), StorageError>;
        get(slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError>;
        head(slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError>;
        sync() -> Result<(), StorageError>;
        batches() -> Batches;
        scan(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        outline(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        outline_backward(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        page(slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError>;
        page_within(slot: Slot, stretch: &Stretch, most: usize) -> Result<Within<ScanPage>, StorageError>;
        slots() -> Vec<(Slot, SlotStats)>;
        estimates() -> Vec<(Slot, SlotStats)>;
        stats(slot: Slot) -> SlotStats;
        digests(slot: Slot) -> Result<Parts, StorageError>;
        snapshot() -> Result<Arc<dyn Snapshot>, StorageError>;
        newest_at_open() -> Stamp;
        needs_sync() -> bool;
        check() -> Result<(), StorageError>;
        damaged() -> Vec<(Slot, Bytes)>;
        may_recover() -> bool;
        scrub(segment: Segment, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError>;
        mend_files() -> Result<u64, StorageError>;
        misses_values() -> bool;
        lost() -> Lost;
        delete_damaged_files() -> Result<bool, StorageError>;
        delete_unneeded_files(free: u64) -> Result<(), StorageError>;
        reclaim(free: u64) -> Result<(), StorageError>;
    }
}

#[cfg(test)]
mod tests;
