//! The trait of all record stores, and the test suite that each of them must pass.
//!
//! An engine holds slots, and each slot is an ordered map from key to record. Writes are *merged*: the engine keeps the
//! winner of the stored and the new record. So writes may arrive twice, late and in any order. Replicas that receive
//! the same writes hold the same records.
//!
//! An engine also keeps the [`SlotStats`] of each slot up to date with every write. Counts, copies and backups compare
//! digests, so this must not need a scan.
//!
//! The `conformance` suite checks these invariants for every engine:
//!
//! - after `merge` has returned `Ok`, `get`, `version`, `scan` and `stats` show its result at once;
//! - a failed `merge` stored nothing, or the engine refuses all further writes and the process is about to end;
//! - after a write has failed with [`StorageError::NoSpace`], the engine still works;
//! - the stats are exactly what a full scan would count;
//! - an empty slot doesn't exist: it is in no list, and its stats are all zero.
//!
//! Left out on purpose: an engine knows neither the time nor who owns a slot. Nor does it decide when a tombstone may
//! be [forgotten](Engine::forget): too early, this would bring deleted values back.

use crate::prefetch::prefetch;
use crate::record::clock::Stamp;
use crate::record::database::is_tree_part;
use crate::record::{MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_STORED_BYTES, Record, Version};
use crate::replica::digest::{Digest, Held, Parts, part_of};
use crate::replica::healing::Lost;
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::ring::token::{Segment, Slot, Token};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::{Bound, Deref, RangeBounds};
use std::sync::Arc;

pub mod batch;
pub mod codec;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod hooked;
pub mod memory;
pub mod simulated;
pub mod table;

pub use error::{Batches, StorageError};

/// Who sent a record. This decides how an engine merges the [locks](Record::promised) of earlier programs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    /// An owner of its key, which may be this node. The newer record and the newer lock win, each by itself.
    Owner,
    /// An [upgrade](crate::ring::upgrade). It replaces the stored record of the same version, and so removes its lock.
    Upgrade,
}

/// One write: `record` under `key` in `slot`.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The slot.
    pub slot: Slot,
    /// [`Token::of`] the key. The caller has computed it already, to find the key's owners.
    pub token: Token,
    /// The key.
    pub key: Bytes,
    /// The record.
    pub record: Record,
    /// Who sent it.
    pub sender: Sender,
}

impl Entry {
    /// Checks that an engine can store the entry. Otherwise returns [`StorageError::TooLarge`].
    #[inline]
    pub fn check(&self) -> Result<(), StorageError> {
        let Entry { token, key, record, .. } = self;
        debug_assert_eq!(*token, Token::of(key), "stats are rebuilt from keys alone");
        let fits = |what, bytes, limit| {
            if bytes > limit { Err(StorageError::TooLarge { what, bytes, limit }) } else { Ok(()) }
        };
        fits("a key", key.len(), MAX_KEY_BYTES)?;
        fits("a value", record.value.as_ref().map_or(0, Bytes::len), MAX_STORED_BYTES)?;
        fits("a content type", record.content_type.len(), MAX_CONTENT_TYPE_BYTES)
    }

    /// Whether the entry is stored as it is, whatever the key holds, if no record or lock has a stamp above `newest`.
    pub fn wins_over_all(&self, newest: Stamp) -> bool {
        self.record.version.hlc > newest
    }
}

/// A record to remove.
#[derive(Clone, Debug)]
pub struct Dead {
    /// The slot.
    pub slot: Slot,
    /// [`Token::of`] the key.
    pub token: Token,
    /// The key.
    pub key: Bytes,
    /// Only this version is removed.
    pub version: Version,
}

impl Dead {
    /// Whether the stored record is the one to remove.
    pub fn is(&self, stored: codec::Head) -> bool {
        stored.version == self.version
    }
}

/// The result of merging one entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Merged {
    /// The entry was stored, because its record or lock wins over the one that was there.
    Newer,
    /// The same record or lock was there already. Its value may have expired since, and may have been freed.
    Equal,
    /// The entry was not stored, because the record that is there wins. Has the version of that record. It is newer, or
    /// the same in a tie, which should never happen.
    Older(Version),
}

impl From<codec::Head> for Held {
    fn from(head: codec::Head) -> Self {
        Held { version: head.version, promised: head.promised }
    }
}

/// Counts and digests of the records in a slot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
// In this order, the first fields share a cache line with the reference counts of an `Arc` around them.
#[repr(C)]
pub struct SlotStats {
    /// Keys with a value. Expired values count. Tombstones don't, nor do [pages and anchors](is_tree_part).
    pub keys: u64,
    /// All records, also those that are no keys.
    pub records: u64,
    /// The size of all keys and values.
    pub bytes: u64,
    /// Digests of all keys and versions.
    pub parts: Parts,
}

impl SlotStats {
    /// Adds a record.
    pub fn add(&mut self, token: Token, key: &[u8], record: codec::Head) {
        self.keys += u64::from(record.value_bytes.is_some() && !is_tree_part(key));
        self.records += 1;
        self.bytes += size(key, record);
        self.parts.add(token, record);
    }

    /// [Prefetches](prefetch) what a write of this key changes.
    #[inline]
    pub fn warm(&self, token: Token) {
        prefetch(&self.records);
        prefetch(&self.parts.0[part_of(token)]);
    }

    /// Subtracts a record.
    pub fn remove(&mut self, token: Token, key: &[u8], record: codec::Head) {
        self.keys -= u64::from(record.value_bytes.is_some() && !is_tree_part(key));
        self.records -= 1;
        self.bytes -= size(key, record);
        self.parts.remove(token, record);
    }
}

fn size(key: &[u8], record: codec::Head) -> u64 {
    (key.len() + record.value_bytes.unwrap_or(0)) as u64
}

/// The records that an engine had at one moment. Later changes don't show in it.
pub trait Snapshot: Send + Sync {
    /// Like [`Engine::scan`], but it also says whether the slot ends there. May wait for the disk.
    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max_bytes: usize) -> Result<ScanPage, StorageError>;

    /// Like [`scan`](Snapshot::scan), but it ends before the first key that lacks the prefix. The default reads beyond
    /// that all the same.
    fn page(
        &self,
        slot: Slot,
        prefix: &[u8],
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let mut page = self.scan(slot, from, max_bytes)?;
        page.last |= page.records.last().is_some_and(|(key, _)| !key.starts_with(prefix));
        page.records.retain(|(key, _)| key.starts_with(prefix));
        Ok(page)
    }

    /// The digest of a slot. May wait for the disk.
    fn digest(&self, slot: Slot) -> Result<Digest, StorageError>;

    /// Whether it keeps space that the engine itself no longer needs.
    fn takes_space(&self) -> bool;
}

/// What was read, or its size if that exceeds a limit.
pub type Within<T> = Result<T, usize>;

/// A store of records.
pub trait Engine: Send + Sync + 'static {
    /// The record of a key, even if it is a tombstone or has expired. A damaged value reads as [lost](Record::lost),
    /// also in a [`scan`](Engine::scan).
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError>;

    /// The versions of a key's record, which are cheaper to read.
    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError>;

    /// Stores each record that wins over the one that is there, see [`decide`]. Entries are merged in order, so later
    /// ones see earlier ones for the same key. The result is visible on return, and durable after
    /// [`sync`](Engine::sync). On an error, nothing is stored.
    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError>;

    /// Makes durable everything that was merged or removed before, and everything that earlier reads showed.
    fn sync(&self) -> Result<(), StorageError>;

    /// How many batches the engine has written.
    fn batches(&self) -> Batches {
        Batches::default()
    }

    /// The records of a slot in key order, starting at `from`. Returns as many as take `max_bytes` in a message, but at
    /// least one if there is any. An empty result is the end of the slot.
    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError>;

    /// Like [`scan`](Engine::scan), but all values are empty. An engine that keeps values apart needn't read them, and
    /// returns more records at once.
    fn outline(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let mut records = self.scan(slot, from, max_bytes)?;
        let values = records.iter_mut().filter_map(|(_, record)| record.value.as_mut());
        values.for_each(|value| *value = Bytes::new());
        Ok(records)
    }

    /// Like [`outline`](Engine::outline), but from the key `from` down. The default reads all records up to that key, so
    /// an engine with large slots should have its own.
    fn outline_backward(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let (mut found, mut after) = (Vec::new(), Bound::Unbounded);
        loop {
            let mut page = self.outline(slot, after.as_ref().map(|key: &Bytes| &key[..]), max_bytes)?;
            let within = page.partition_point(|(key, _)| {
                RangeBounds::<[u8]>::contains(&(Bound::Unbounded, from), &key[..])
            });
            let (is_last, last) = (within < page.len(), page.last().map(|(key, _)| key.clone()));
            page.truncate(within);
            if !page.is_empty() {
                found = page;
            }
            match last.filter(|_| !is_last) {
                Some(last) => after = Bound::Excluded(last),
                None => return Ok(found.into_iter().rev().collect()),
            }
        }
    }

    /// The first records of a stretch. The default takes up to three seeks, and may read a page of other keys.
    fn page(&self, slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError> {
        page_by_scans(self, slot, stretch)
    }

    /// Like [`page`](Engine::page), unless the page has more than `most` bytes. The default reads it all the same.
    fn page_within(
        &self,
        slot: Slot,
        stretch: &Stretch,
        most: usize,
    ) -> Result<Within<ScanPage>, StorageError> {
        self.page(slot, stretch).map(|page| page.within(most))
    }

    /// Removes all records of a slot. Records that are merged meanwhile may or may not remain, and a crash may leave
    /// some. That is harmless: a slot is dropped only when it is no longer used, and again at the next start if it
    /// still exists.
    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError>;

    /// Removes each of these records, unless another version has replaced it. The result is visible on return, and
    /// durable after [`sync`](Engine::sync). On an error, nothing is removed.
    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError>;

    /// All slots that are not empty, in order. May wait for the disk.
    fn slots(&self) -> Vec<(Slot, SlotStats)>;

    /// Like [`slots`](Engine::slots), but never waits for the disk. Records that were replaced lately may still count.
    fn estimates(&self) -> Vec<(Slot, SlotStats)> {
        self.slots()
    }

    /// The stats of one slot; all zero if it is empty. May wait for the disk.
    fn stats(&self, slot: Slot) -> SlotStats;

    /// The digests in a slot's [`stats`](Engine::stats), for a comparison. Fails if they can't be made exact.
    fn digests(&self, slot: Slot) -> Result<Parts, StorageError> {
        Ok(self.stats(slot).parts)
    }

    /// Takes a snapshot, also of records that are not durable yet. No merge runs meanwhile, so it must not wait for a
    /// sync. Without snapshots, backups are not of one moment.
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>, StorageError> {
        Err(StorageError::NoSnapshot { why: "its storage engine has no snapshots" })
    }

    /// The newest stamp of all records when the engine was opened. The node's clock continues above it, even if the
    /// clock's own mark was lost.
    fn newest_at_open(&self) -> Stamp;

    /// Whether [`sync`](Engine::sync) does anything. An engine that never makes data durable returns `false`, and its
    /// callers need not call `sync`.
    fn needs_sync(&self) -> bool;

    /// Checks that the engine can still write. Fails if the engine's own threads have died, because a
    /// [`merge`](Engine::merge) may then wait forever. May block, but never waits for such a merge.
    fn check(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// The keys whose values are [lost](Record::lost), as far as reads have found out. A key stays listed until a
    /// copy or a write replaces it, even if it can be read again.
    fn damaged(&self) -> Vec<(Slot, Bytes)> {
        Vec::new()
    }

    /// Whether values may read as lost only because of a recent read error, which may still pass.
    fn may_recover(&self) -> bool {
        false
    }

    /// Reads all that is stored for a segment, to find damage. Lists [damaged](Engine::damaged) values, and fails with
    /// [`StorageError::Corrupt`] if records are lost. Reports the bytes that it reads to `goes_on`, which may block,
    /// and ends early if that returns `false`.
    fn scrub(&self, _segment: Segment, _goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    /// Writes those of its files again that are damaged, and whose content it has in memory. Returns how many.
    fn mend_files(&self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Whether it found at its start that values are missing. A [scrub](Engine::scrub) finds out which.
    fn misses_values(&self) -> bool {
        false
    }

    /// The slots that may lack records, because the engine has replaced a damaged one. Never blocks for long.
    fn lost(&self) -> Lost {
        Lost::default()
    }

    /// Removes slots from those that are [lost](Engine::lost), durably. Their records must be durable already.
    fn healed(&self, _slots: &[Slot]) -> Result<(), StorageError> {
        Ok(())
    }

    /// Deletes the files of the damaged engine that this one has replaced. Returns whether there were any.
    fn delete_damaged_files(&self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Frees the space of large values that were replaced or deleted, in the background. Does nothing if that would
    /// take more than `free` bytes temporarily.
    fn delete_unneeded_files(&self, _free: u64) -> Result<(), StorageError> {
        Ok(())
    }

    /// Frees the disk space of records that were replaced or removed. Does nothing if that would take more than `free`
    /// bytes temporarily. May take long; reads and writes continue meanwhile.
    fn reclaim(&self, _free: u64) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The default of [`Engine::page`].
fn page_by_scans(
    engine: &(impl Engine + ?Sized),
    slot: Slot,
    stretch: &Stretch,
) -> Result<ScanPage, StorageError> {
    let (Stretch { prefix, direction, max_bytes, .. }, start) = (stretch, stretch.start());
    let from = start.as_ref().map(|key| &key[..]);
    let outline = |from: Bound<&[u8]>, max_bytes| match direction {
        Direction::Forward => engine.outline(slot, from, max_bytes),
        Direction::Backward => engine.outline_backward(slot, from, max_bytes),
    };
    let is_next = |from: Bound<&[u8]>| {
        // A size of 0 returns one record.
        Ok::<_, StorageError>(outline(from, 0)?.first().is_some_and(|(key, _)| key.starts_with(prefix)))
    };
    let mut records = match prefix.is_empty() || is_next(from)? {
        true if stretch.keys_only => outline(from, *max_bytes)?,
        true => engine.scan(slot, from, *max_bytes)?,
        false => Vec::new(),
    };
    // Keys with the same prefix follow each other. So if this page contains a key without it, the stretch ends here.
    // Otherwise the key after the page decides.
    let found = records.len();
    records.retain(|(key, _)| key.starts_with(prefix));
    let last = match records.last().filter(|_| records.len() == found) {
        Some((key, _)) => !is_next(Bound::Excluded(key))?,
        None => true,
    };
    Ok(ScanPage { records, last })
}

/// Implements methods by calling those of `self.$inner()`. A method with `=> call` goes through `self.hook`.
macro_rules! forward {
    ($inner:ident: $($name:ident($($arg:ident: $type:ty),*) -> $result:ty $(=> $call:expr)?;)*) => {$(
        fn $name(&self, $($arg: $type),*) -> $result {
            forward!(@call self, self.$inner().$name($($arg),*) $(, $call)?)
        }
    )*};
    (@call $this:ident, $run:expr) => { $run };
    (@call $this:ident, $run:expr, $call:expr) => { $this.hook.around($call, || $run) };
}
pub(super) use forward;

/// Lets the program choose the kind of engine when it starts.
#[deny(clippy::missing_trait_methods)]
impl<E: Engine + ?Sized> Engine for Arc<E> {
    forward! {
        as_ref:
        get(slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError>;
        head(slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError>;
        merge(entries: &[Entry]) -> Result<Vec<Merged>, StorageError>;
        sync() -> Result<(), StorageError>;
        batches() -> Batches;
        scan(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        outline(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        outline_backward(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        page(slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError>;
        page_within(slot: Slot, stretch: &Stretch, most: usize) -> Result<Within<ScanPage>, StorageError>;
        drop_slot(slot: Slot) -> Result<(), StorageError>;
        forget(dead: &[Dead]) -> Result<(), StorageError>;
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
        healed(slots: &[Slot]) -> Result<(), StorageError>;
        delete_damaged_files() -> Result<bool, StorageError>;
        delete_unneeded_files(free: u64) -> Result<(), StorageError>;
        reclaim(free: u64) -> Result<(), StorageError>;
    }
}

/// Checks all entries before any of them is stored.
pub fn check(entries: &[Entry]) -> Result<(), StorageError> {
    entries.iter().try_for_each(Entry::check)
}

/// The record that an engine stores for an entry. A `Cow` would be as large as a record, and each write would copy it.
#[derive(Debug)]
pub enum NewRecord<'a> {
    /// That of the entry.
    Borrowed(&'a Record),
    /// One that also has parts of the stored record.
    Owned(Box<Record>),
}

impl Deref for NewRecord<'_> {
    type Target = Record;

    #[inline]
    fn deref(&self) -> &Record {
        match self {
            NewRecord::Borrowed(record) => record,
            NewRecord::Owned(record) => record,
        }
    }
}

/// Decides between an entry and the stored record, if any. Returns the record to store, if anything changes.
pub fn decide<'a>(
    stored: Option<&codec::Parts<'_>>,
    entry: &'a Entry,
) -> Result<(Merged, Option<NewRecord<'a>>), StorageError> {
    let Some(stored) = stored else { return Ok((Merged::Newer, Some(NewRecord::Borrowed(&entry.record)))) };
    if let Some(decided) = decide_by_head(stored.head(), entry) {
        return Ok(decided);
    }
    // Only locks and ties need the whole record. So its value is copied only in these rare cases.
    let stored = stored.to_record()?;
    let merged = stored.clone().merge(entry.record.clone());
    Ok(match merged == stored {
        false => (Merged::Newer, Some(NewRecord::Owned(merged.into()))),
        true if entry.record == stored => (Merged::Equal, None),
        true => (Merged::Older(stored.version), None),
    })
}

/// Like [`decide`], by the versions alone. Returns `None` if that needs the whole record.
#[inline]
pub fn decide_by_head(stored: codec::Head, entry: &Entry) -> Option<(Merged, Option<NewRecord<'_>>)> {
    if entry.sender == Sender::Upgrade && entry.record.version == stored.version {
        return Some((Merged::Newer, Some(NewRecord::Borrowed(&entry.record))));
    }
    if stored.promised.is_some() || entry.record.promised.is_some() {
        return None;
    }
    match entry.record.version.cmp(&stored.version) {
        Ordering::Greater => Some((Merged::Newer, Some(NewRecord::Borrowed(&entry.record)))),
        Ordering::Equal => match (stored.value_bytes, &entry.record.value) {
            (Some(_), None) => Some((Merged::Newer, Some(NewRecord::Borrowed(&entry.record)))),
            (None, Some(_)) => Some((Merged::Equal, None)),
            _ => None,
        },
        Ordering::Less => Some((Merged::Older(stored.version), None)),
    }
}
