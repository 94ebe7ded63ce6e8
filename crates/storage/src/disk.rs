//! The disk engine: an ordered tree for the records, and a journal that also keeps the large values.
//!
//! | in the folder | content |
//! |---|---|
//! | `journal/` | every change, in order, see `disk/journal.rs` |
//! | `tree/` | the records: a log-structured merge tree of the crate `lsm-tree` |
//! | `synced` | the number of the last batch that was synced, see `disk/synced.rs` |
//! | `lock` | locked by the process that uses the folder |
//! | `lost/`, `damaged/` | only while the node heals: the slots that it lacks, and the old files, see `disk/lost.rs` |
//! | `salvaged/` | the old files after a salvage, see `disk/salvage.rs` |
//!
//! A stored key is the slot's segment (2 bytes) and epoch (8 bytes), big-endian, followed by the record's key. So each
//! slot is one contiguous range in key order. The stored value is the record in the codec's encoding. A value of a
//! kilobyte or more is written once, into the journal, and the record says where it is. So a compaction moves only the
//! places of large values.
//!
//! The logs of the replica sets are values in a slot of their own. A large value is written once with its entry, and
//! its record then points into that, see `disk/batches.rs`.
//!
//! The latest records are in a *memtable*, a hash table for each slot. When it is full, it is *sealed*, and a thread
//! sorts it and *flushes* it into the tree. A snapshot keeps the tables after such a flush, see `disk/snapshot.rs`.
//!
//! # What is durable when
//!
//! A `merge` appends one frame to the journal. A frame has a checksum, so after a crash it is there completely or not
//! at all. It is *not* synced: `sync` does that, so that one `fsync` serves all waiting requests.
//!
//! Three rules keep the tree and the journal together:
//!
//! - The journal is synced before a memtable is flushed. So no table has the pointer to a value that isn't durable.
//! - Each memtable is sealed with a checkpoint. So the tables always say from where on the journal is still needed.
//! - A file of the journal is deleted only if no value in it is needed, and the changes that made it so are durable.
//!
//! `sync` uses `fdatasync`, which is enough: it also syncs the length of a file.
//!
//! # Costs
//!
//! - Opening reads the last checkpoint and up to four files of the journal, however much data there is.
//! - Merging needs the stored record, but its value only if versions tie. Keys that were written lately are in a
//!   memtable. A write that is newer than all in the tree defers the read, see `disk/records.rs`.
//! - Deleting is a write, too. The cleaner frees the space of large values. That of small ones is free when a
//!   compaction merges the tombstone with the old record, which may be some levels below. So when space is short,
//!   `reclaim` rewrites the whole tree, if it fits into the free space. `disk/space.rs` does so if much of it is waste.
//! - Dropping a slot writes a tombstone for each record, in batches.
//!
//! # Failures
//!
//! A write that finds the disk full has changed nothing, and the engine goes on, unless it is a batch of the logs: see
//! `disk/full.rs`.
//!
//! After any other failed write, and after every failed sync, the engine is poisoned: each later `merge`, `sync` and
//! `drop_slot` fails at once. The engine's own threads can fail as well, which poisons it, too. Reads still work, since
//! they only show what was merged. The node is about to stop anyway.
//!
//! A start trusts nothing that the last process may have left unsynced. It writes the frames after the last synced
//! batch again, and syncs the folders before it deletes anything.
//!
//! After a crash, the journal ends at the first frame that isn't whole. That is right for an incomplete last write. But
//! if a bit is damaged in the middle, all changes after it are missing. Opening then fails, because the numbers of the
//! batches have a gap, or because `synced` has a higher one.

#![expect(
    clippy::disallowed_methods,
    reason = "its threads work in real time, and a real disk has no simulation"
)]

mod batches;
mod cache;
mod checkpoint;
mod cleaner;
mod counts;
mod data;
mod excise;
mod folder;
mod full;
mod journal;
mod lost;
mod memtable;
mod open;
mod records;
mod salvage;
mod scrub;
mod snapshot;
mod space;
mod synced;
#[cfg(test)]
mod tests;
mod tree;
mod upgrade;
mod values;
mod workers;

use crate::engine::table::{Hashed, WARMED};
use crate::engine::{
    Dead, Engine, Entry, Merged, NewRecord, Sender, SlotStats, Snapshot, check, decide, decide_by_head,
};
use crate::engine::{Within, codec};
use crate::{Batches, StorageError};
use bytes::Bytes;
use counts::Known;
use data::{Data, KeyChange, SharedValues};
use lost::LostSlots;
use records::Before;
pub use records::{split_stored_key, stored_key};
pub use salvage::Salvaged;
use snapshot::DiskSnapshot;
use std::collections::{HashSet, hash_map};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synced::Synced;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::quick::QuickMap;
use thrifty_core::record::Record;
use thrifty_core::record::clock::Stamp;
use thrifty_core::replica::digest::Parts;
use thrifty_core::replica::healing::Lost;
use thrifty_core::request::question::{Direction, ScanPage, Stretch};
use thrifty_core::ring::token::{Segment, Slot, Token};
use workers::Workers;

/// The folder of the tree.
const TREE: &str = "tree";

/// The folder of the journal.
const JOURNAL: &str = "journal";

/// The file that is locked.
const LOCK: &str = "lock";

/// The number of records that `drop_slot` removes in one batch. That is some hundred kilobytes of journal, during which
/// other writes wait.
const DROP_BATCH: usize = 1024;

/// The fewest entries in key order that are taken for a page of a segment.
const PAGE: usize = 16;

/// An engine that stores its records in a folder.
pub struct DiskEngine {
    // Dropped first, because the threads still use the data.
    workers: Workers,
    data: Arc<Data>,
    newest_at_open: Stamp,
    synced: Synced,
    /// Whether the disk may have records that were replaced or removed.
    garbage: AtomicBool,
    lost: LostSlots,
    misses_values: bool,
}

impl DiskEngine {
    /// Opens the engine of a node that was a member of a ring before. Fails if files are missing, because they were
    /// lost.
    pub fn reopen(folder: impl Into<PathBuf>) -> Result<Self, StorageError> {
        DiskEngine::start(folder.into(), true, None)
    }

    /// Opens the engine in `folder`, or creates it there if the folder is empty or missing.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self, StorageError> {
        DiskEngine::start(folder.into(), false, None)
    }

    /// `disk_bytes` is the size of the disk, if the caller knows better.
    fn start(folder: PathBuf, existed: bool, disk_bytes: Option<u64>) -> Result<Self, StorageError> {
        let opened = open::open(&folder, existed, disk_bytes)?;
        let converted = opened.converted;
        let engine = DiskEngine::new(opened, Workers::start)
            .map_err(|error| StorageError::io("starting the threads of the engine failed", error))?;
        if converted {
            engine.data.seal(&mut engine.data.turn()?);
        }
        Ok(engine)
    }

    fn new(
        opened: open::Opened,
        start: impl FnOnce(&Arc<Data>) -> std::io::Result<Workers>,
    ) -> std::io::Result<Self> {
        let open::Opened { data, synced, lost, misses_values, .. } = opened;
        let (newest_at_open, garbage) = (data.writer.lock().newest, AtomicBool::new(true));
        let data = Arc::new(data);
        Ok(DiskEngine { workers: start(&data)?, data, newest_at_open, synced, garbage, lost, misses_values })
    }

    /// Whether the engine in a folder has found damage that its next start will look into.
    pub fn is_suspect(folder: &std::path::Path) -> bool {
        folder.join(TREE).join(tree::SUSPECT).exists()
    }

    /// Says how much space the node keeps free on the disk. The engine's own work then fits into it. The
    /// engine also preallocates a small part of it, so that it can free space on a disk that is completely full.
    pub fn keep_free(&self, reserve: u64) {
        self.data.reserve.store(reserve, Ordering::Relaxed);
        self.data.refill_spare();
    }

    /// The size of all memtables. Flushing them takes about as much disk space.
    pub fn unflushed_bytes(&self) -> u64 {
        self.data.records.unflushed_bytes()
    }

    /// The free space on the disk, with the engine's spare. It leaves out what the engine will need for the writes that
    /// it has accepted, as far as the reserve doesn't cover that.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        let (free, reserve) = (self.data.free_bytes()?, self.data.reserve.load(Ordering::Relaxed));
        let promised = self.unflushed_bytes() + self.data.compaction_bytes().saturating_sub(reserve / 2);
        Ok(if self.data.has_refused_lately() { 0 } else { free.saturating_sub(promised) })
    }

    /// The keys that exist already, if these entries are a page of one slot in key order and most of its keys
    /// are new. That is usual while a new owner copies a segment. One look at the tree then replaces one for each key.
    fn existing(&self, entries: &[Entry]) -> Result<Option<HashSet<Bytes>>, StorageError> {
        let is_page = entries.len() >= PAGE && entries.is_sorted_by(|a, b| a.slot == b.slot && a.key < b.key);
        let (true, [first, .., last]) = (is_page, entries) else { return Ok(None) };
        let most = entries.len() / 4;
        let found = self.data.records.page(first.slot, Bound::Included(&first.key), most + 1, |_, _| 1)?;
        let found: HashSet<_> =
            found.into_iter().map(|(key, _)| key).filter(|key| *key <= last.key).collect();
        Ok(Some(found).filter(|found| found.len() <= most))
    }

    /// Decides about an entry if that needs the whole record that is there, with its value. `changed` is that record if
    /// an earlier entry of the batch has written it.
    fn decide_by_value<'a>(
        &self,
        changed: Option<&Record>,
        entry: &'a Entry,
    ) -> Result<(Merged, Option<NewRecord<'a>>), StorageError> {
        let stored = changed.map_or_else(|| self.record(entry.slot, &entry.key), |it| Ok(Some(it.clone())));
        let Some(stored) = stored? else { return decide(None, entry) };
        let mut whole = Vec::new();
        codec::encode(&stored, &mut whole);
        let (merged, record) = decide(Some(&codec::parse(&whole)?), entry)?;
        // A value that was found damaged may read well again, perhaps only from the cache. Its copy gets a new place.
        let mends = record.is_none()
            && entry.sender == Sender::Owner
            && !stored.is_lost()
            && self.data.damaged.lock().contains(&stored_key(entry.slot, &entry.key));
        Ok(if mends { (Merged::Newer, Some(NewRecord::Owned(stored.into()))) } else { (merged, record) })
    }

    /// Decides about entries in their order. Returns the result of each, and the change of each key that has one.
    fn decide_all<'a>(
        &self,
        writer: &data::Turn<'_>,
        entries: &'a [Entry],
    ) -> Result<(Vec<Merged>, Vec<KeyChange<'a>>), StorageError> {
        let existing = self.existing(entries)?;
        // An empty tree costs nothing to read.
        let in_tree = Some(writer.newest_sealed).filter(|newest| *newest > 0);
        let mut merged = Vec::with_capacity(entries.len());
        let mut changes = Vec::<KeyChange<'_>>::with_capacity(entries.len());
        // Where the change of each key is.
        let mut positions = QuickMap::<_, usize>::with_capacity_and_hasher(entries.len(), Default::default());
        let keys = Vec::from_iter(entries.iter().map(|entry| (entry.slot, Hashed::new(&entry.key))));
        for (at, (entry, &(slot, key))) in entries.iter().zip(&keys).enumerate() {
            if at % WARMED == 0 && at + 1 < entries.len() {
                self.data.records.warm_active(keys[at..].iter().take(WARMED).copied());
            }
            let position = positions.entry((slot, key));
            let (before, changed) = match &position {
                hash_map::Entry::Occupied(at) => {
                    (changes[*at.get()].before, changes[*at.get()].record.as_deref())
                }
                _ if existing.as_ref().is_some_and(|existing| !existing.contains(&entry.key)) => {
                    (Before::Read(None), None)
                }
                _ if in_tree
                    .is_some_and(|newest| entry.wins_over_all(newest) || planted(Mutant::LoserDeferred)) =>
                {
                    (self.data.records.before_winner(slot, key)?, None)
                }
                _ => (Before::Read(self.data.records.known(slot, key)?), None),
            };
            let head = changed.map(codec::Head::from).or(before.known().map(|before| before.head));
            let (outcome, record) = match head.map(|head| decide_by_head(head, entry)) {
                None => decide(None, entry)?,
                Some(Some(decided)) => decided,
                Some(None) => self.decide_by_value(changed, entry)?,
            };
            merged.push(outcome);
            if record.is_some() {
                let at = *position.or_insert(changes.len());
                match changes.get_mut(at) {
                    Some(change) => change.record = record,
                    None => changes.push(KeyChange { slot, token: entry.token, key, before, record }),
                }
            }
        }
        Ok((merged, changes))
    }

    /// Writes the changes of a batch.
    fn commit(&self, writer: &mut data::Turn<'_>, changes: &[KeyChange<'_>]) -> Result<(), StorageError> {
        let deletes = |change: &KeyChange<'_>| change.record.as_ref().is_none_or(|it| it.value.is_none());
        self.commit_with(writer, changes, &SharedValues::new(), changes.iter().all(deletes))
    }

    /// See [`Data::commit`].
    fn commit_with(
        &self,
        writer: &mut data::Turn<'_>,
        changes: &[KeyChange<'_>],
        shared: &SharedValues,
        frees: bool,
    ) -> Result<(), StorageError> {
        self.data.commit(writer, changes, shared, frees)?;
        if !changes.is_empty() {
            self.garbage.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Removes up to [`DROP_BATCH`] records of a slot. Returns the last one, if there may be more.
    fn drop_some(&self, slot: Slot, from: Bound<&[u8]>) -> Result<Option<Bytes>, StorageError> {
        let mut writer = self.data.turn()?;
        let page = self.data.records.page(slot, from, DROP_BATCH, |_, _| 1)?;
        let mut changes = Vec::with_capacity(page.len());
        for (key, record) in &page {
            let before = Before::Read(Some(Known::of(record)?));
            changes.push(KeyChange {
                slot,
                token: Token::of(key),
                key: Hashed::new(key),
                before,
                record: None,
            });
        }
        self.commit(&mut writer, &changes)?;
        Ok(page.last().filter(|_| page.len() == DROP_BATCH).map(|(last, _)| last.clone()))
    }
}

impl Engine for DiskEngine {
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.record(slot, key)
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError> {
        Ok(self.data.records.known(slot, Hashed::new(key))?.map(|known| known.head))
    }

    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        check(entries)?;
        let mut writer = self.data.turn()?;
        let (merged, changes) = self.decide_all(&writer, entries)?;
        self.commit(&mut writer, &changes)?;
        Ok(merged)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.data.check_poison()?;
        if planted(Mutant::EngineSyncSkipped) {
            return Ok(());
        }
        let batches = self.data.batches.load(Ordering::Acquire);
        self.data.journaled("syncing the journal in", self.data.journal.sync())?;
        self.data.journaled("saving the number of the last synced batch in", self.synced.note(batches))
    }

    fn batches(&self) -> Batches {
        Batches { written: self.data.batches.load(Ordering::Acquire), durable: self.synced.noted() }
    }

    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.with_values(slot, self.data.records.page(slot, from, max_bytes, values::size)?)
    }

    fn outline(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        values::without_values(self.data.records.page(slot, from, max_bytes, codec::paged_len)?)
    }

    fn outline_backward(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let (page, _) =
            self.data.records.page_in(Direction::Backward, slot, from, &[], max_bytes, codec::paged_len)?;
        values::without_values(page)
    }

    fn page(&self, slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError> {
        Ok(self.page_within(slot, stretch, usize::MAX)?.unwrap_or_default())
    }

    fn page_within(
        &self,
        slot: Slot,
        stretch: &Stretch,
        most: usize,
    ) -> Result<Within<ScanPage>, StorageError> {
        let (&Stretch { ref prefix, direction, keys_only, max_bytes, .. }, start) =
            (stretch, stretch.start());
        let (from, size) =
            (start.as_ref().map(|key| &key[..]), if keys_only { codec::paged_len } else { values::size });
        let (page, last) = self.data.records.page_in(direction, slot, from, prefix, max_bytes, size)?;
        // Only the first record can exceed the size of the page.
        let bytes = page.first().map_or(0, |(key, stored)| size(key, stored));
        if bytes > most {
            return Ok(Err(bytes));
        }
        let records = if keys_only { values::without_values(page) } else { self.with_values(slot, page) }?;
        Ok(Ok(ScanPage { records, last }))
    }

    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError> {
        // The lock is released between batches, so that other slots can be written meanwhile.
        let mut from = Bound::Unbounded;
        while let Some(last) = self.drop_some(slot, from.as_ref().map(|key: &Bytes| &**key))? {
            // The removed records would have to be skipped again and again.
            from = Bound::Excluded(last);
        }
        Ok(())
    }

    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        let mut writer = self.data.turn()?;
        let (mut changes, mut removed) = (Vec::new(), HashSet::new());
        for one @ &Dead { slot, token, ref key, .. } in dead {
            let key = Hashed::new(key);
            let before = self.data.records.known(slot, key)?;
            if before.is_some_and(|before| one.is(before.head)) && removed.insert((slot, key)) {
                changes.push(KeyChange { slot, token, key, before: Before::Read(before), record: None });
            }
        }
        self.commit(&mut writer, &changes)
    }

    fn slots(&self) -> Vec<(Slot, SlotStats)> {
        let exact = self.estimates().into_iter().map(|(slot, _)| (slot, self.stats(slot)));
        exact.filter(|(_, stats)| stats.records > 0).collect()
    }

    fn estimates(&self) -> Vec<(Slot, SlotStats)> {
        let counts = self.data.records.counts();
        let mut slots = Vec::from_iter(&counts.stats);
        slots.sort_unstable_by_key(|(slot, _)| **slot);
        slots.into_iter().map(|(slot, stats)| (*slot, SlotStats::clone(stats))).collect()
    }

    fn stats(&self, slot: Slot) -> SlotStats {
        // If a read fails, it stays deferred. The flusher then repeats it, and reports the error.
        self.data.records.settle(slot).unwrap_or_else(|_| self.data.records.estimate(slot))
    }

    fn digests(&self, slot: Slot) -> Result<Parts, StorageError> {
        if planted(Mutant::DigestsUnsettled) {
            return Ok(self.data.records.estimate(slot).parts);
        }
        Ok(self.data.records.settle(slot)?.parts)
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>, StorageError> {
        Ok(DiskSnapshot::take(&self.data)?)
    }

    fn newest_at_open(&self) -> Stamp {
        self.newest_at_open
    }

    fn needs_sync(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), StorageError> {
        self.workers.check()?;
        self.data.check_poison()
    }

    fn damaged(&self) -> Vec<(Slot, Bytes)> {
        let damaged = self.data.damaged.lock();
        let keys = damaged.iter().filter_map(|stored_key| split_stored_key(stored_key).ok());
        keys.map(|(slot, key)| (slot, Bytes::copy_from_slice(key))).collect()
    }

    fn may_recover(&self) -> bool {
        self.data.journal.may_recover()
    }

    fn scrub(&self, segment: Segment, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError> {
        self.check_segment(segment, goes_on)
    }

    fn mend_files(&self) -> Result<u64, StorageError> {
        self.mend_own_files()
    }

    fn misses_values(&self) -> bool {
        self.misses_values
    }

    fn lost(&self) -> Lost {
        self.lost.get()
    }

    fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        self.lost.remove(slots)
    }

    fn delete_damaged_files(&self) -> Result<bool, StorageError> {
        lost::delete(&self.data.folder.join(lost::DAMAGED))
    }

    fn delete_unneeded_files(&self, free: u64) -> Result<(), StorageError> {
        if self.unflushed_bytes() >= free {
            return Ok(());
        }
        self.data.short_of_space.store(true, Ordering::Release);
        // Garbage in the last files can be cleaned only after a flush. Each one adds a run to level 0 of the tree.
        if self.data.records.tree.shape().new_runs >= data::FEW_RUNS {
            return Ok(());
        }
        self.data.seal_with_journal()
    }

    fn reclaim(&self, free: u64) -> Result<(), StorageError> {
        if self.data.records.tree.shape().bytes > free || !self.garbage.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        self.data.rewrite().inspect_err(|_| self.garbage.store(true, Ordering::Release))
    }
}
