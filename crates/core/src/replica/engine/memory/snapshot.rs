//! A snapshot of the memory engine. It begins empty, and gets the old record of each key before its first change.

use super::{Shards, SlotRecords, page_of, read};
use crate::replica::digest::Digest;
use crate::replica::engine::table::Table;
use crate::replica::engine::{Snapshot, StorageError};
use crate::request::question::{Direction, ScanPage};
use crate::ring::token::Slot;
use std::collections::BTreeMap;
use std::hash::RandomState;
use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// See the module's documentation.
pub(super) struct MemorySnapshot {
    engine: Arc<Shards>,
    /// The slots that have changed. Locked after the slot's shard.
    changed: Mutex<BTreeMap<Slot, Before>>,
}

/// What a slot had.
struct Before {
    digest: Digest,
    /// The records of the keys that have changed; empty for a key that had none.
    records: Table<RandomState>,
}

impl MemorySnapshot {
    pub(super) fn of(engine: Arc<Shards>) -> Self {
        MemorySnapshot { engine, changed: Mutex::default() }
    }

    /// Keeps the records of keys that are about to change. The caller has locked their slot.
    pub(super) fn keep<'a>(
        &self,
        slot: Slot,
        now: &SlotRecords<RandomState>,
        keys: impl Iterator<Item = &'a [u8]>,
    ) {
        let mut changed = self.changed();
        let first = || Before { digest: now.stats.parts.total(), records: Table::default() };
        let Before { records, .. } = changed.entry(slot).or_insert_with(first);
        let bytes = records.bytes();
        for key in keys {
            let place = records.place(key);
            if place.record().is_none() {
                place.put(now.encoded(key).unwrap_or_default());
            }
        }
        self.engine.used.fetch_add(records.bytes() - bytes, Relaxed);
    }

    fn changed(&self) -> MutexGuard<'_, BTreeMap<Slot, Before>> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Snapshot for MemorySnapshot {
    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max_bytes: usize) -> Result<ScanPage, StorageError> {
        let (shard, changed) = (read(self.engine.of(slot)), self.changed());
        let tables = [changed.get(&slot).map(|it| &it.records), shard.get(&slot).map(|it| &it.table)];
        page_of(Table::merged(tables.into_iter().flatten(), Direction::Forward, from), max_bytes, true)
    }

    fn digest(&self, slot: Slot) -> Result<Digest, StorageError> {
        let (shard, changed) = (read(self.engine.of(slot)), self.changed());
        let now = || shard.get(&slot).map(|records| records.stats.parts.total());
        Ok(changed.get(&slot).map(|before| before.digest).or_else(now).unwrap_or_default())
    }

    fn takes_space(&self) -> bool {
        !self.changed().is_empty()
    }
}

impl Drop for MemorySnapshot {
    fn drop(&mut self) {
        let bytes = self.changed().values().map(|before| before.records.bytes()).sum();
        self.engine.used.fetch_sub(bytes, Relaxed);
    }
}
