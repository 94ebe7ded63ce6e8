//! A snapshot of the memory engine. It begins empty, and gets the old record of each key before its first change.

use super::{Shards, SlotRecords, page_of, read, write};
use crate::replica::digest::Digest;
use crate::replica::engine::table::{Hashed, Table};
use crate::replica::engine::{Snapshot, StorageError};
use crate::request::question::{Direction, ScanPage};
use crate::ring::token::Slot;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// See the module's documentation. Its memory is free as soon as it is dropped, even while other threads write.
pub(super) struct MemorySnapshot {
    engine: Arc<Shards>,
    changed: Arc<Changed>,
}

/// The slots that have changed since a snapshot. Locked after the slot's shard.
#[derive(Default)]
pub(super) struct Changed(Mutex<BTreeMap<Slot, Before>>);

/// What a slot had.
struct Before {
    digest: Digest,
    /// The records of the keys that have changed; empty for a key that had none.
    records: Table,
}

impl Changed {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Slot, Before>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shards {
    /// Gives the snapshots the records of keys that are about to change. The caller has locked their slot.
    pub(super) fn keep<'a, K: Iterator<Item = &'a [u8]>>(
        &self,
        slot: Slot,
        now: &SlotRecords,
        keys: impl Fn() -> K,
    ) {
        for changed in read(&self.snapshots).iter() {
            let mut changed = changed.lock();
            let first = || Before { digest: now.stats.parts.total(), records: Table::default() };
            let Before { records, .. } = changed.entry(slot).or_insert_with(first);
            let bytes = records.bytes();
            for key in keys() {
                let place = records.place(Hashed::new(key));
                if place.record().is_none() {
                    place.put(now.encoded(key).unwrap_or_default());
                }
            }
            self.used.fetch_add(records.bytes() - bytes, Relaxed);
        }
    }
}

impl MemorySnapshot {
    pub(super) fn take(engine: Arc<Shards>) -> Self {
        let changed = Arc::<Changed>::default();
        write(&engine.snapshots).push(changed.clone());
        MemorySnapshot { engine, changed }
    }
}

impl Snapshot for MemorySnapshot {
    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max_bytes: usize) -> Result<ScanPage, StorageError> {
        self.page(slot, &[], from, max_bytes)
    }

    fn page(
        &self,
        slot: Slot,
        prefix: &[u8],
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let (shard, changed) = (read(self.engine.of(slot)), self.changed.lock());
        let tables = [changed.get(&slot).map(|it| &it.records), shard.get(&slot).map(|it| &it.table)];
        let records = Table::merged(tables.into_iter().flatten(), Direction::Forward, from);
        page_of(records.take_while(|(key, _)| key.starts_with(prefix)), max_bytes, true)
    }

    fn digest(&self, slot: Slot) -> Result<Digest, StorageError> {
        let (shard, changed) = (read(self.engine.of(slot)), self.changed.lock());
        let now = || shard.get(&slot).map(|records| records.stats.parts.total());
        Ok(changed.get(&slot).map(|before| before.digest).or_else(now).unwrap_or_default())
    }

    fn takes_space(&self) -> bool {
        !self.changed.lock().is_empty()
    }
}

impl Drop for MemorySnapshot {
    fn drop(&mut self) {
        write(&self.engine.snapshots).retain(|other| !Arc::ptr_eq(other, &self.changed));
        let bytes = self.changed.lock().values().map(|before| before.records.bytes()).sum();
        self.engine.used.fetch_sub(bytes, Relaxed);
    }
}
