//! The memory engine: keeps records only in memory, so they are lost when the process ends.
//!
//! It is for caches, for tests, and for rings that rely on their replicas instead of disks. It is built to hold many
//! records. Each slot is a [`Table`] that is never flushed. A key of 16 bytes with a value of 100 takes about 200
//! bytes there.
//!
//! Values are copied when they are written and when they are read. Keeping the caller's `Bytes` would avoid the first
//! copy. But a `Bytes` is a part of the network buffer in which it arrived, so a value of 100 bytes would keep the
//! whole buffer in memory, perhaps for years.
//!
//! The slots are divided among several locks, so that requests for different segments seldom wait for each other.
//!
//! The engine counts the memory of its records, with the overhead of the allocator and the tables
//! ([`MemoryEngine::used`]). So a node can refuse writes in time.
//!
//! Left out on purpose: eviction. A full store that forgets acknowledged writes would be a different product.

mod snapshot;

use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::engine::batch::{Batch, BatchEngine, METADATA_SLOT, metadata_record};
use crate::replica::engine::table::{Hashed, Table, WARMED};
use crate::replica::engine::{Dead, Engine, Entry, Merged, SlotStats, Snapshot, check, decide};
use crate::replica::engine::{StorageError, codec};
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::ring::token::{Slot, Token};
use bytes::Bytes;
use snapshot::{Changed, MemorySnapshot};
use std::collections::BTreeMap;
use std::iter::once;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The number of locks. Many more than a node has threads, and few enough that an empty engine is cheap.
const SHARDS: usize = 128;

/// All records of one slot, with their stats.
#[derive(Default)]
pub(super) struct SlotRecords {
    pub(super) table: Table,
    pub(super) stats: SlotStats,
}

impl SlotRecords {
    /// The encoded record of a key.
    pub(super) fn encoded(&self, key: &[u8]) -> Option<&[u8]> {
        self.table.get(Hashed::new(key)).filter(|record| !record.is_empty())
    }

    /// The parsed record of a key.
    pub(super) fn parts(&self, key: &[u8]) -> Result<Option<codec::Parts<'_>>, StorageError> {
        self.encoded(key).map(codec::parse).transpose()
    }

    /// The newest stamp of all records.
    pub(super) fn newest(&self) -> Stamp {
        let records = self
            .table
            .sorted(Direction::Forward, Bound::Unbounded)
            .filter_map(|(_, record)| codec::parse(record).ok());
        records.map(|parts| parts.head().newest_stamp()).max().unwrap_or_default()
    }

    /// Stores an entry if it wins. `key` is its own.
    pub(super) fn merge(&mut self, key: Hashed<'_>, entry: &Entry) -> Result<Merged, StorageError> {
        let place = self.table.place(key);
        let stored = place.record().filter(|record| !record.is_empty()).map(codec::parse).transpose()?;
        let (merged, record) = decide(stored.as_ref(), entry)?;
        if let Some(record) = record {
            stored.into_iter().for_each(|old| self.stats.remove(entry.token, &entry.key, old.head()));
            self.stats.add(entry.token, &entry.key, (&*record).into());
            place.write(codec::encoded_len(&record), |cell| codec::encode(&record, cell));
        }
        Ok(merged)
    }

    /// Stores an encoded record, even if the old one would win. `None` removes the key.
    pub(super) fn put(
        &mut self,
        token: Token,
        key: &[u8],
        record: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let new = record.map(codec::parse).transpose()?;
        let old = self.parts(key)?.map(|old| old.head());
        old.into_iter().for_each(|old| self.stats.remove(token, key, old));
        new.into_iter().for_each(|new| self.stats.add(token, key, new.head()));
        self.table.place(Hashed::new(key)).put(record.unwrap_or_default());
        self.table.purge();
        Ok(())
    }

    /// Removes a record if it still has this version. Returns whether it had.
    pub(super) fn forget(&mut self, dead: &Dead) -> Result<bool, StorageError> {
        let there = self.parts(&dead.key)?.is_some_and(|parts| dead.is(parts.head()));
        if there {
            self.put(dead.token, &dead.key, None)?;
        }
        Ok(there)
    }

    /// See [`Engine::scan`] and [`Engine::outline`].
    pub(super) fn scan(
        &self,
        direction: Direction,
        from: Bound<&[u8]>,
        max_bytes: usize,
        with_values: bool,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        page_of(self.table.sorted(direction, from), max_bytes, with_values).map(|page| page.records)
    }
}

/// The first of these encoded records, without the empty ones: as many as take `max_bytes`, but at least one.
pub(super) fn page_of<'a>(
    sorted: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    max_bytes: usize,
    with_values: bool,
) -> Result<ScanPage, StorageError> {
    let (mut records, mut left) = (Vec::new(), max_bytes);
    for (key, record) in sorted.filter(|(_, record)| !record.is_empty()) {
        let size = codec::paged_len(key, record);
        if size > left && !records.is_empty() {
            return Ok(ScanPage { records, last: false });
        }
        left = left.saturating_sub(size);
        let parts = codec::parse(record)?;
        let parts = if with_values || parts.value.is_none() { parts } else { parts.with_value(&[]) };
        records.push((Bytes::copy_from_slice(key), parts.to_record()?));
    }
    Ok(ScanPage { records, last: true })
}

/// The slots under one lock. None of them is empty.
type Shard = BTreeMap<Slot, Box<SlotRecords>>;

/// What an engine shares with its snapshots.
struct Shards {
    all: [RwLock<Shard>; SHARDS],
    /// What each snapshot keeps. Locked after a shard.
    snapshots: RwLock<Vec<Arc<Changed>>>,
    used: AtomicU64,
}

impl Shards {
    fn of(&self, slot: Slot) -> &RwLock<Shard> {
        &self.all[slot.segment.index() % SHARDS]
    }
}

/// An engine that keeps all records in memory.
pub struct MemoryEngine {
    shards: Arc<Shards>,
}

impl Default for MemoryEngine {
    fn default() -> Self {
        let (all, (snapshots, used)) = (std::array::from_fn(|_| RwLock::default()), Default::default());
        MemoryEngine { shards: Arc::new(Shards { all, snapshots, used }) }
    }
}

impl MemoryEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// The memory that all records take, in bytes, also those that only snapshots keep.
    pub fn used(&self) -> u64 {
        self.shards.used.load(Relaxed)
    }

    /// Reads a slot, unless it is empty.
    fn look<T>(&self, slot: Slot, look: impl FnOnce(&SlotRecords) -> T) -> Option<T> {
        read(self.shards.of(slot)).get(&slot).map(|records| look(records))
    }

    /// [Warms](Table::warm) these keys. `also` gets the position of each, and the stats of its slot.
    fn warm_with(&self, keys: &[(Slot, Hashed<'_>)], also: impl Fn(usize, &SlotStats)) {
        // It holds several locks, so it must not wait for any.
        let shards: Vec<_> = keys.iter().map(|(slot, _)| self.shards.of(*slot).try_read().ok()).collect();
        let lookups = shards.iter().zip(keys).enumerate().map(|(at, (shard, (slot, key)))| {
            let records = shard.as_ref().and_then(|shard| shard.get(slot));
            records.into_iter().for_each(|records| also(at, &records.stats));
            (records.map(|records| &records.table), *key)
        });
        Table::warm(lookups);
    }

    /// Changes a slot, and counts its memory.
    fn change<T>(&self, slot: Slot, change: impl FnOnce(&mut SlotRecords) -> T) -> T {
        let mut shard = write(self.shards.of(slot));
        let records = shard.entry(slot).or_default();
        let before = records.table.bytes();
        let changed = change(records);
        let mut after = records.table.bytes();
        if records.stats.records == 0 {
            shard.remove(&slot);
            after = 0;
        }
        if after != before {
            // The sum wraps around, so this subtracts, too.
            self.shards.used.fetch_add(after.wrapping_sub(before), Relaxed);
        }
        changed
    }
}

impl BatchEngine for MemoryEngine {
    fn write(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError> {
        let merged = self.merge(&batch.entries)?;
        for (key, value) in &batch.metadata {
            let encoded = value.clone().map(|value| {
                let mut encoded = Vec::new();
                codec::encode(&metadata_record(value), &mut encoded);
                encoded
            });
            self.change(METADATA_SLOT, |records| {
                self.shards.keep(METADATA_SLOT, records, || once(&**key));
                records.put(Token::of(key), key, encoded.as_deref())
            })?;
        }
        Ok(merged)
    }
}

impl Engine for MemoryEngine {
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.look(slot, |records| records.parts(key)?.map(codec::Parts::to_record).transpose())
            .unwrap_or(Ok(None))
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError> {
        self.look(slot, |records| Ok(records.parts(key)?.map(|parts| parts.head()))).unwrap_or(Ok(None))
    }

    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        check(entries)?;
        let mut merged = Vec::with_capacity(entries.len());
        for entries in entries.chunks(WARMED) {
            let keys = Vec::from_iter(entries.iter().map(|entry| (entry.slot, Hashed::new(&entry.key))));
            if entries.len() > 1 {
                self.warm_with(&keys, |at, stats| stats.warm(entries[at].token));
            }
            let mut keys = keys.into_iter();
            // Locks one slot at a time, for all consecutive entries of that slot. Two locks at once could deadlock with
            // a batch that takes them in the opposite order.
            for run in entries.chunk_by(|a, b| a.slot == b.slot) {
                self.change(run[0].slot, |records| {
                    self.shards.keep(run[0].slot, records, || run.iter().map(|entry| &*entry.key));
                    run.iter()
                        .zip(&mut keys)
                        .try_for_each(|(entry, (_, key))| records.merge(key, entry).map(|it| merged.push(it)))
                })?;
            }
        }
        Ok(merged)
    }

    fn sync(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.look(slot, |records| records.scan(Direction::Forward, from, max_bytes, true))
            .unwrap_or(Ok(Vec::new()))
    }

    fn outline(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.look(slot, |records| records.scan(Direction::Forward, from, max_bytes, false))
            .unwrap_or(Ok(Vec::new()))
    }

    fn outline_backward(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.look(slot, |records| records.scan(Direction::Backward, from, max_bytes, false))
            .unwrap_or(Ok(Vec::new()))
    }

    fn page(&self, slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError> {
        let start = stretch.start();
        self.look(slot, |records| {
            let sorted = records.table.sorted(stretch.direction, start.as_ref().map(|key| &key[..]));
            page_of(
                sorted.take_while(|(key, _)| key.starts_with(&stretch.prefix)),
                stretch.max_bytes,
                !stretch.keys_only,
            )
        })
        .unwrap_or(Ok(ScanPage { records: Vec::new(), last: true }))
    }

    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError> {
        let dropped = self.change(slot, |records| {
            let all = || records.table.sorted(Direction::Forward, Bound::Unbounded).map(|(key, _)| key);
            self.shards.keep(slot, records, all);
            std::mem::take(records)
        });
        // Freeing many records takes a while, so it happens after the lock is released.
        drop(dropped);
        Ok(())
    }

    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        dead.iter().try_for_each(|dead| {
            self.change(dead.slot, |records| {
                self.shards.keep(dead.slot, records, || once(&*dead.key));
                records.forget(dead).map(drop)
            })
        })
    }

    fn slots(&self) -> Vec<(Slot, SlotStats)> {
        let mut slots = Vec::new();
        for shard in &self.shards.all {
            slots.extend(read(shard).iter().map(|(slot, records)| (*slot, records.stats.clone())));
        }
        slots.sort_unstable_by_key(|(slot, _)| *slot);
        slots
    }

    fn stats(&self, slot: Slot) -> SlotStats {
        self.look(slot, |records| records.stats.clone()).unwrap_or_default()
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>, StorageError> {
        Ok(Arc::new(MemorySnapshot::take(self.shards.clone())))
    }

    fn newest_at_open(&self) -> Stamp {
        0
    }

    fn needs_sync(&self) -> bool {
        false
    }
}

// Code under these locks can't panic in the middle of a change. So after another panic (out of memory, for example),
// the data under a poisoned lock is still consistent.
fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::engine::conformance::{self, entry};

    conformance::suite!((MemoryEngine::new(), ()));
    conformance::suite!((MemoryEngine::new(), ()); a_snapshot_keeps_its_records_whatever_happens_later);

    #[test]
    fn a_stored_value_does_not_keep_the_callers_buffer() {
        let engine = MemoryEngine::new();
        let buffer = Bytes::from(vec![7; 4096]);
        let mut write = entry(1, "k", 1, Some(""));
        write.record.value = Some(buffer.slice(10..20));
        engine.merge(std::slice::from_ref(&write)).unwrap();
        drop(write);
        assert!(buffer.is_unique());
    }

    #[test]
    fn the_counted_memory_follows_every_change_and_returns_to_zero() {
        let engine = MemoryEngine::new();
        engine.merge(&[entry(1, "a", 1, Some("v")), entry(2, "b", 1, Some("v"))]).unwrap();
        let small = engine.used();
        engine.merge(&[entry(1, "a", 2, Some(&"v".repeat(1000))), entry(1, "a", 1, None)]).unwrap();
        assert!((small + 980..small + 1100).contains(&engine.used()), "{small} {}", engine.used());
        engine.merge(&[entry(1, "a", 3, None)]).unwrap();
        assert!(engine.used() <= small);
        let snapshot = engine.snapshot().unwrap();
        engine.forget(&[conformance::dead(1, "a", 3)]).unwrap();
        engine.drop_slot(conformance::slot(2)).unwrap();
        assert!(engine.used() > 0);
        drop(snapshot);
        assert_eq!(engine.used(), 0);
    }

    #[test]
    fn writes_from_many_threads_are_all_stored() {
        let engine = MemoryEngine::new();
        std::thread::scope(|scope| {
            for thread in 0..4u64 {
                let engine = &engine;
                scope.spawn(move || {
                    for i in 0..200u64 {
                        let write = entry(1 + i % 3, format!("{i}"), 1 + thread, Some("v"));
                        engine.merge(&[write]).unwrap();
                    }
                });
            }
        });
        assert_eq!(engine.slots().iter().map(|(_, stats)| stats.keys).sum::<u64>(), 200);
        assert!((0..200u64).all(|i| {
            let slot = conformance::slot(1 + i % 3);
            engine.head(slot, i.to_string().as_bytes()).unwrap().unwrap().version.hlc == 4
        }));
    }
}
