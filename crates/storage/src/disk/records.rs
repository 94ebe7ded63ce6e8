//! The records in the memtables and in the tree, with their counts.
//!
//! A key's record is in the newest memtable that has the key, or else in the tree. Values from [`LARGE`] on stay in the
//! journal, and the record says where.
//!
//! A flush adds the records to the tree before it drops their memtable. So readers look at the memtables first, and
//! then at the tree or its [cache](super::cache). No thread waits for the disk while it has the memtables locked.
//!
//! # Deferred reads
//!
//! A write whose stamp is above all stamps in the tree wins over whatever is there. So the old record is not read, and
//! the counts have both records for a while. *Settling* a slot reads these old records in key order, which is cheaper,
//! and subtracts them. These rules keep the counts exact where that matters:
//!
//! - A read is deferred only if no memtable has the key. So the old record stays in the tree until the flush of the
//!   new one.
//! - A flush settles first, and settling also corrects the checkpoints that wait. So those on the disk are exact.
//! - Digests are settled before they are compared, and the cleaner settles before it calls a file damaged.

use super::cache::RecordCache;
use super::checkpoint::{self, Checkpoint};
use super::counts::{Counts, Known};
use super::journal::{Found, Position, ValuePointer};
use super::memtable::Memtable;
use super::snapshot::Flushed;
use super::tree::Tree;
use crate::StorageError;
use crate::engine::table::{Hashed, Table};
use crate::engine::{SlotStats, codec};
use bytes::Bytes;
use lsm_tree::{InternalValue, Slice, ValueType};
use parking_lot::{MappedRwLockReadGuard, MappedRwLockWriteGuard, Mutex};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::once;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::clock::Stamp;
use thrifty_core::request::question::Direction;
use thrifty_core::ring::token::{Segment, Slot, Token};

/// Values of at least this size stay in the journal. Smaller ones are cheaper to read and to move in the tree.
const LARGE: usize = 1024;

/// The length of the slot at the start of each stored key.
pub(super) const SLOT_BYTES: usize = 10;

/// The start of all stored keys of a slot.
pub(super) fn prefix(slot: Slot) -> [u8; SLOT_BYTES] {
    let mut prefix = [0; SLOT_BYTES];
    prefix[..2].copy_from_slice(&slot.segment.0.to_be_bytes());
    prefix[2..].copy_from_slice(&slot.acquired.to_be_bytes());
    prefix
}

/// The end of a slot's range: the next prefix in byte order, if there is one.
pub(super) fn end_of(slot: Slot) -> Bound<Vec<u8>> {
    let mut end = prefix(slot).to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    match end.last_mut() {
        Some(last) => *last += 1,
        None => return Bound::Unbounded,
    }
    Bound::Excluded(end)
}

/// The key of a record in the tree.
pub fn stored_key(slot: Slot, key: &[u8]) -> Vec<u8> {
    [&prefix(slot), key].concat()
}

/// Reverses [`stored_key`].
pub fn split_stored_key(stored: &[u8]) -> Result<(Slot, &[u8]), StorageError> {
    let short = || StorageError::corrupt("a stored key is too short to name its slot");
    let (segment, rest) = stored.split_first_chunk::<2>().ok_or_else(short)?;
    let (acquired, key) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    let segment = Segment(u16::from_be_bytes(*segment));
    Ok((Slot { segment, acquired: u64::from_be_bytes(*acquired) }, key))
}

/// Adds all records of a tree to a checkpoint that counts none.
pub(super) fn count(tree: &Tree, mut checkpoint: Checkpoint) -> Result<Checkpoint, StorageError> {
    for record in tree.range(vec![0; SLOT_BYTES]..) {
        let (stored, record) = record?;
        let ((slot, key), known) = (split_stored_key(&stored)?, Known::of(&record)?);
        checkpoint.counts.replace(slot, Token::of(key), key, None, Some(known));
        checkpoint.newest = checkpoint.newest.max(known.head.newest_stamp());
    }
    Ok(checkpoint)
}

/// What only the writer changes whose turn it is.
pub(super) struct Writer {
    /// The files of the journal that the cleaner could not read to the end.
    pub(super) damaged: BTreeSet<u32>,
    /// The newest stamp of all records so far.
    pub(super) newest: Stamp,
    /// The newest stamp in the last checkpoint. No record or lock outside of the active memtable has a higher one.
    pub(super) newest_sealed: Stamp,
    /// The number of the last batch.
    pub(super) batches: u64,
    /// The end of the journal in the last checkpoint.
    pub(super) sealed: Position,
}

/// A key and its encoded record.
pub(super) type Keyed = (Bytes, Slice);

/// The record that a change replaces.
#[derive(Clone, Copy)]
pub(super) enum Before {
    /// It was read; `None` if there is none.
    Read(Option<Known>),
    /// It is in the tree, if there is one, and its read is deferred.
    Deferred,
}

impl Before {
    pub(super) fn known(self) -> Option<Known> {
        match self {
            Before::Read(known) => known,
            Before::Deferred => None,
        }
    }
}

/// A key whose record in the tree is still counted, although it was replaced.
struct Deferred {
    key: Box<[u8]>,
    token: Token,
    /// The batch that replaced it.
    batch: u64,
}

/// All that is not in the tree yet.
#[derive(Default)]
struct Recent {
    active: Memtable,
    /// The memtables that wait for their flush, the oldest first.
    sealed: VecDeque<(Arc<Memtable>, Checkpoint)>,
    /// The snapshots that wait for a flush, each with the number of memtables up to its own.
    awaiting: Vec<(usize, Weak<OnceLock<Flushed>>)>,
    counts: Counts,
    /// At most one for each key in the memtables. A slot stays listed while it is being settled.
    deferred: BTreeMap<Slot, Vec<Deferred>>,
    /// The number of reads that were deferred since this count was last taken.
    deferred_lately: usize,
}

impl Recent {
    /// The newest first.
    fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        once(&self.active).chain(self.sealed.iter().rev().map(|(memtable, _)| &**memtable))
    }

    /// The record of a key; empty if the key was removed.
    fn get(&self, slot: Slot, key: Hashed<'_>) -> Option<&[u8]> {
        self.memtables().find_map(|memtable| memtable.get(slot, key))
    }
}

/// See the module's documentation.
pub(super) struct Records {
    pub(super) tree: Tree,
    cache: RecordCache,
    recent: RwLock<Recent>,
    /// Locked while a slot is being settled.
    settling: Mutex<()>,
}

impl Records {
    /// Opens or creates the tree in a folder. Returns it with the state of the last checkpoint.
    pub(super) fn open(folder: &Path) -> Result<(Self, Writer), StorageError> {
        let (cache, recent, settling) = Default::default();
        let records = Records { tree: Tree::open(folder)?, cache, recent, settling };
        let Checkpoint { batches, end, newest, counts } = records.last_checkpoint()?;
        *records.counts_mut() = counts;
        Ok((
            records,
            Writer { damaged: BTreeSet::new(), newest, newest_sealed: newest, batches, sealed: end },
        ))
    }

    fn last_checkpoint(&self) -> Result<Checkpoint, StorageError> {
        let start = Checkpoint::first();
        let Some(found) = self.tree.get(&checkpoint::KEY)? else { return Ok(start) };
        let Ok(batches) = <[u8; 8]>::try_from(&*found) else { return Checkpoint::parse(&found) };
        // Data format 1 only has the number of the last batch.
        count(&self.tree, Checkpoint { batches: u64::from_be_bytes(batches), ..start })
    }

    pub(super) fn counts(&self) -> MappedRwLockReadGuard<'_, Counts> {
        RwLockReadGuard::map(self.recent.read(), |recent| &recent.counts)
    }

    pub(super) fn counts_mut(&self) -> MappedRwLockWriteGuard<'_, Counts> {
        RwLockWriteGuard::map(self.recent.write(), |recent| &mut recent.counts)
    }

    /// Finds the encoded record of a key, and gives it to `parse`, which must not block.
    pub(super) fn read<T>(
        &self,
        slot: Slot,
        key: Hashed<'_>,
        parse: impl FnOnce(&[u8]) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        if let Some(record) = self.recent.read().get(slot, key) {
            return (!record.is_empty()).then(|| parse(record)).transpose();
        }
        self.cache.get(slot, key, || self.tree.get(&stored_key(slot, key.bytes())), parse)
    }

    /// [Warms](Memtable::warm) keys that are written next.
    pub(super) fn warm_active<'a>(&self, keys: impl Iterator<Item = (Slot, Hashed<'a>)>) {
        self.recent.read().active.warm(keys);
    }

    /// The same for the counts of these keys.
    pub(super) fn warm_counts(&self, keys: impl Iterator<Item = (Slot, Token)>) {
        let counts = self.counts();
        for (slot, token) in keys {
            counts.stats.get(&slot).into_iter().for_each(|stats| stats.warm(token));
        }
    }

    /// What is known of a record.
    pub(super) fn known(&self, slot: Slot, key: Hashed<'_>) -> Result<Option<Known>, StorageError> {
        self.read(slot, key, Known::of)
    }

    /// The record that a write replaces which wins over all in the tree. Only the memtables are read.
    pub(super) fn before_winner(&self, slot: Slot, key: Hashed<'_>) -> Result<Before, StorageError> {
        Ok(match self.recent.read().get(slot, key) {
            None => Before::Deferred,
            Some([]) => Before::Read(None),
            Some(record) => Before::Read(Some(Known::of(record)?)),
        })
    }

    /// The stats of a slot, which still count the records whose reads are deferred.
    pub(super) fn estimate(&self, slot: Slot) -> SlotStats {
        self.counts().of(slot)
    }

    /// Does the deferred reads of a slot. Returns its exact stats at a moment during the call.
    pub(super) fn settle(&self, slot: Slot) -> Result<SlotStats, StorageError> {
        let stats = |recent: &Recent| recent.counts.of(slot);
        let recent = self.recent.read();
        if !recent.deferred.contains_key(&slot) {
            return Ok(stats(&recent));
        }
        drop(recent);
        let _one_at_a_time = self.settling.lock();
        let mut recent = self.recent.write();
        let mut exact = stats(&recent);
        let mut deferred = recent.deferred.get_mut(&slot).map(std::mem::take).unwrap_or_default();
        drop(recent);

        deferred.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        let read = |one: &Deferred| {
            self.tree.get(&stored_key(slot, &one.key))?.map(|old| Known::of(&old)).transpose()
        };
        let found: Result<Vec<Option<Known>>, _> = deferred.iter().map(read).collect();

        let recent = &mut *self.recent.write();
        let found = found.inspect_err(|_| recent.deferred.entry(slot).or_default().append(&mut deferred))?;
        for (Deferred { key, token, batch }, old) in deferred.into_iter().zip(found) {
            let Some(old) = old else { continue };
            exact.remove(token, &key, old.head);
            let sealed = recent.sealed.iter_mut().map(|(_, checkpoint)| checkpoint);
            let later = sealed.filter(|it| it.batches >= batch && !planted(Mutant::CheckpointsUnsettled));
            for counts in later.map(|checkpoint| &mut checkpoint.counts).chain([&mut recent.counts]) {
                counts.replace(slot, token, &key, Some(old), None);
            }
        }
        if recent.deferred.get(&slot).is_some_and(Vec::is_empty) {
            recent.deferred.remove(&slot);
        }
        Ok(exact)
    }

    /// Does all reads that were deferred before the call.
    pub(super) fn settle_all(&self) -> Result<(), StorageError> {
        let slots: Vec<Slot> = self.recent.read().deferred.keys().copied().collect();
        slots.into_iter().try_for_each(|slot| self.settle(slot).map(drop))
    }

    /// The number of reads that were deferred since the last call.
    pub(super) fn deferred_lately(&self) -> usize {
        std::mem::take(&mut self.recent.write().deferred_lately)
    }

    /// The first records of a slot in key order: as many as have a `size` of `most` together, but at least one.
    pub(super) fn page(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        most: usize,
        size: impl Fn(&[u8], &[u8]) -> usize,
    ) -> Result<Vec<Keyed>, StorageError> {
        Ok(self.page_in(Direction::Forward, slot, from, &[], most, size)?.0)
    }

    /// The same in either direction, as far as the keys have `key_prefix`. Also returns whether these are all.
    pub(super) fn page_in(
        &self,
        direction: Direction,
        slot: Slot,
        from: Bound<&[u8]>,
        key_prefix: &[u8],
        most: usize,
        size: impl Fn(&[u8], &[u8]) -> usize,
    ) -> Result<(Vec<Keyed>, bool), StorageError> {
        let is_wanted = |key: &[u8]| key_prefix.is_empty() || key.starts_with(key_prefix);
        // These overfill the page by themselves, unless they are all. So it ends before the first one that is missing.
        let (mut copied, mut total, mut count) = (Vec::new(), 0_usize, 0);
        let recent = self.recent.read();
        let tables = recent.memtables().filter_map(|memtable| memtable.table(slot));
        let mut merged = Table::merged(tables, direction, from);
        // The first record always fits.
        while (total <= most || count < 2)
            && let Some((key, record)) = merged.next().filter(|(key, _)| is_wanted(key))
        {
            count += usize::from(!record.is_empty());
            total = total.saturating_add(if record.is_empty() { 0 } else { size(key, record) });
            copied.push((Bytes::copy_from_slice(key), Slice::from(record)));
        }
        drop(merged);
        drop(recent);

        let (start, from) = (Bound::Included(prefix(slot).to_vec()), from.map(|key| stored_key(slot, key)));
        let mut range = self.tree.range(match (direction, from) {
            (_, Bound::Unbounded) => (start, end_of(slot)),
            (Direction::Forward, from) => (from, end_of(slot)),
            (Direction::Backward, from) => (start, from),
        });
        let next = || if direction == Direction::Forward { range.next() } else { range.next_back() };
        let mut flushed = std::iter::from_fn(next).map(|found| {
            let (stored, record) = found?;
            Ok::<_, StorageError>((Bytes::copy_from_slice(split_stored_key(&stored)?.1), record))
        });
        let (mut copied, mut old) = (copied.into_iter().peekable(), None);
        let (mut page, mut left) = (Vec::new(), most);
        loop {
            if old.is_none() {
                old = flushed.next().transpose()?;
            }
            let new = copied.next_if(|new| {
                old.as_ref().is_none_or(|old: &Keyed| direction.compare(&new.0, &old.0).is_le())
            });
            let not_later = old.take_if(|old| new.as_ref().is_none_or(|new| new.0 == old.0));
            let Some((key, record)) = new.or(not_later).filter(|(key, _)| is_wanted(key)) else {
                return Ok((page, true));
            };
            if record.is_empty() {
                continue;
            }
            let size = size(&key, &record);
            if size > left && !page.is_empty() {
                return Ok((page, false));
            }
            left = left.saturating_sub(size);
            page.push((key, record));
        }
    }

    /// Puts a change into the active memtable that is in the journal already.
    ///
    /// A lost value never replaces the pointer of the same version, and changes only its lock. The read that has failed
    /// may succeed later.
    pub(super) fn apply(
        &self,
        writer: &mut Writer,
        Found { key: stored_key, record, end }: Found<'_>,
        (slot, token, key): (Slot, Token, Hashed<'_>),
        before: Before,
    ) -> Result<(), StorageError> {
        let (mut after, mut without_value) = (None, None);
        if !record.is_empty() {
            let parts = codec::parse(record)?;
            let pointer = parts.value.filter(|value| value.len() >= LARGE).map(|value| {
                let pointer = ValuePointer::new(stored_key, record, value, end);
                without_value = Some(codec::without_value(record, value, &pointer.to_bytes()));
                pointer
            });
            let pointer = parts.apart.map(ValuePointer::parse).transpose()?.or(pointer);
            writer.newest = writer.newest.max(parts.head().newest_stamp());
            after = Some(Known { head: parts.head(), pointer });
            if parts.is_lost()
                && before.known().is_some_and(|it| it.pointer.is_some() && it.head.version == parts.version)
            {
                without_value = self.read(slot, key, |old| codec::with_lock(old, parts.head().promised))?;
                after = without_value.as_deref().map(Known::of).transpose()?;
            }
        }
        let mut recent = self.recent.write();
        recent.active.put(slot, key, without_value.as_deref().unwrap_or(record));
        recent.counts.replace(slot, token, key.bytes(), before.known(), after);
        if let Before::Deferred = before {
            recent.deferred.entry(slot).or_default().push(Deferred {
                key: key.bytes().into(),
                token,
                batch: writer.batches,
            });
            recent.deferred_lately += 1;
        }
        Ok(())
    }

    /// Whether the active memtable has reached this size.
    pub(super) fn is_full(&self, most_bytes: u64) -> bool {
        self.recent.read().active.is_full(most_bytes)
    }

    /// Seals the active memtable with a checkpoint. `end` is the end of the journal.
    pub(super) fn seal(&self, writer: &mut Writer, end: Position) {
        let mut recent = self.recent.write();
        let counts = recent.counts.clone();
        let checkpoint = Checkpoint { batches: writer.batches, end, newest: writer.newest, counts };
        let memtable = Arc::new(std::mem::take(&mut recent.active));
        recent.sealed.push_back((memtable, checkpoint));
        (writer.sealed, writer.newest_sealed) = (end, writer.newest);
    }

    /// Fills `flushed` as soon as the memtables that are sealed now are in the tree. The caller has the writer's turn.
    pub(super) fn after_flushes(&self, flushed: &Arc<OnceLock<Flushed>>) {
        let mut recent = self.recent.write();
        match recent.sealed.len() {
            0 => _ = flushed.set(Flushed::new(self.tree.tables(), &recent.counts)),
            sealed => recent.awaiting.push((sealed, Arc::downgrade(flushed))),
        }
    }

    /// The number of sealed memtables.
    pub(super) fn sealed(&self) -> usize {
        self.recent.read().sealed.len()
    }

    /// The size of all memtables, with their checkpoints.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        let recent = self.recent.read();
        let checkpoints = recent.sealed.iter().map(|(_, checkpoint)| checkpoint.counts.checkpoint_bytes());
        recent.memtables().map(Memtable::bytes).chain(checkpoints).sum()
    }

    /// The most space that the next flush takes. A table also has an index and a filter.
    pub(super) fn next_flush_bytes(&self) -> u64 {
        let recent = self.recent.read();
        let oldest = recent.sealed.front();
        oldest.map_or(0, |(memtable, it)| (memtable.bytes() + it.counts.checkpoint_bytes()) / 4 * 5)
    }

    /// Writes the oldest sealed memtable into the tree, if there is one. Returns where the journal ends in its
    /// checkpoint. Only one thread may call this.
    pub(super) fn flush(&self) -> Result<Option<Position>, StorageError> {
        if self.sealed() == 0 {
            return Ok(None);
        }
        if !planted(Mutant::FlushedUnsettled) {
            self.settle_all()?;
        }
        let (memtable, checkpoint) = self.recent.read().sealed[0].clone();
        self.tree.add(|seqno| {
            let first =
                InternalValue::from_components(checkpoint::KEY, checkpoint.encode(), seqno, ValueType::Value);
            once(first).chain(memtable.sorted(seqno))
        })?;
        self.cache.flushed(&memtable);
        checkpoint.save_spare(self.tree.folder());
        // `memtable` is the last reference, so the records are freed after the lock is released.
        let mut recent = self.recent.write();
        recent.sealed.pop_front();
        recent.awaiting.iter_mut().for_each(|(memtables, _)| *memtables -= 1);
        let ready = Vec::from_iter(recent.awaiting.extract_if(.., |(memtables, _)| *memtables == 0));
        drop(recent);
        for flushed in ready.iter().filter_map(|(_, flushed)| flushed.upgrade()) {
            let _only_once = flushed.set(Flushed::new(self.tree.tables(), &checkpoint.counts));
        }
        Ok(Some(checkpoint.end))
    }
}
