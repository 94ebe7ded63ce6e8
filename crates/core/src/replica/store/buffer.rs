//! A write-behind buffer in front of a [`ReplicaStore`], so that a step of the sets needn't wait for the disk.
//!
//! A write only queues its changes. Another thread [flushes](Buffer::flush) them before each sync.
//!
//! - **The sets see all their changes.** Gets and scans merge the queued records with those of the engine. All other
//!   calls flush first, so they may wait for the disk.
//! - **The replica lags**, as that of a slow follower does. An owner acknowledges an entry only after a sync. So the
//!   replicas of a majority have each acknowledged write, in their tails or in their engines.
//! - **A crash loses the queue**, like any other change that was not synced.

use super::{ReplicaEngine, ReplicaStore};
use crate::log::{Head as _, Write};
use crate::quick::QuickMap;
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::digest::Parts;
use crate::replica::engine::batch::BatchEngine;
use crate::replica::engine::{
    Batches, Dead, Engine, Entry, Merged, SlotStats, Snapshot, StorageError, Within, codec, forward,
};
use crate::replica::healing::Lost;
use crate::request::question::{ScanPage, Stretch};
use crate::ring::token::{Segment, Slot};
use crate::sets::{Change, Head, Store};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::mem::take;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// What a record counts in the size of the queue, beside its key and its value.
const RECORD_BYTES: usize = 256;

/// Writes share a batch of the engine up to this size. Larger ones would save little, and damage takes a whole batch.
const SHARED_BATCH_BYTES: usize = 4 << 10;

/// See the module's documentation. An `Arc` of it is a [`Store`].
pub struct Buffer<E> {
    engine: Arc<ReplicaEngine<E>>,
    /// Locked for the time of a flush, so that the changes keep their order.
    store: Mutex<ReplicaStore<E>>,
    /// Never locked while a thread waits for the disk.
    queue: Mutex<Queue>,
    failure: OnceLock<Arc<StorageError>>,
}

type Records = QuickMap<(Slot, Bytes), Record>;

#[derive(Default)]
struct Queue {
    batches: Vec<Vec<Change>>,
    /// The size of the keys and values in the last one.
    last_batch_bytes: usize,
    /// The newest record of each key in these.
    records: Records,
    bytes: usize,
    /// The records that a flush is writing. They leave after the engine has got them.
    flushing: Records,
}

impl<E: BatchEngine> Buffer<E> {
    /// An empty buffer.
    pub fn new(store: ReplicaStore<E>) -> Arc<Self> {
        let engine = store.engine.clone();
        Arc::new(Buffer {
            engine,
            store: Mutex::new(store),
            queue: Mutex::default(),
            failure: OnceLock::new(),
        })
    }

    /// Gives the store all changes so far. May wait for the disk.
    pub fn flush(&self) -> Result<(), Arc<StorageError>> {
        let mut store = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_flushes()?;
        let mut queue = self.queue();
        let batches = take(&mut queue.batches);
        queue.flushing = take(&mut queue.records);
        queue.bytes = 0;
        drop(queue);
        for batch in batches {
            store.write(batch).map_err(|error| self.failure.get_or_init(|| error.into()).clone())?;
        }
        let _freed_without_the_lock = take(&mut self.queue().flushing);
        Ok(())
    }

    /// Fails if a flush has failed. The caller then drops the outputs of its step, which may have missed changes.
    pub fn check_flushes(&self) -> Result<(), Arc<StorageError>> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Whether no change waits for a flush to begin.
    pub fn is_empty(&self) -> bool {
        self.queue().batches.is_empty()
    }

    /// The size of the records that wait for that. The logs limit their own entries.
    pub fn bytes(&self) -> usize {
        self.queue().bytes
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lagging(&self) -> &ReplicaEngine<E> {
        &self.engine
    }

    fn flushed(&self) -> &ReplicaEngine<E> {
        let _caller_checks_flushes = self.flush();
        &self.engine
    }

    /// The queued record of a key. A reader looks here *before* it asks the engine.
    fn queued(&self, slot: Slot, key: &[u8]) -> Option<Record> {
        let Queue { records, flushing, .. } = &*self.queue();
        if records.is_empty() && flushing.is_empty() {
            return None;
        }
        let key = (slot, Bytes::copy_from_slice(key));
        flushing.get(&key).into_iter().chain(records.get(&key)).cloned().reduce(Record::merge)
    }

    /// Adds the queued records to the page that `read` takes from the engine.
    fn page_with_queued(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        read: impl FnOnce() -> Result<Vec<(Bytes, Record)>, StorageError>,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let queue = self.queue();
        let queued = queue.flushing.iter().chain(&queue.records).filter(|((of, key), _)| {
            *of == slot && RangeBounds::<[u8]>::contains(&(from, Bound::Unbounded), &key[..])
        });
        let queued = Vec::from_iter(queued.map(|((_, key), record)| (key.clone(), record.clone())));
        drop(queue);
        let page = read()?;
        if queued.is_empty() {
            return Ok(page);
        }
        // The engine may have further records behind its page.
        let end = page.last().map(|(key, _)| key.clone());
        let mut all = BTreeMap::from_iter(page);
        for (key, record) in queued {
            if end.as_ref().is_none_or(|end| key <= *end) {
                all.entry(key).and_modify(|stored| merge_into(stored, &record)).or_insert(record);
            }
        }
        Ok(Vec::from_iter(all))
    }
}

impl Queue {
    fn push(&mut self, mut changes: Vec<Change>) {
        let mut bytes = 0;
        for change in &changes {
            match change {
                Change::Log(_, Write::Append(entry)) => {
                    bytes += entry.command.as_ref().map_or(0, Head::bytes)
                }
                Change::Apply(entries) | Change::Merge(entries) => {
                    bytes += entries.iter().map(|entry| self.add_record(entry)).sum::<usize>();
                }
                Change::Log(..) | Change::Hold(..) | Change::Close(_) => {}
            }
        }
        self.last_batch_bytes += bytes;
        match self.batches.last_mut() {
            Some(last) if self.last_batch_bytes <= SHARED_BATCH_BYTES => last.append(&mut changes),
            _ => {
                self.batches.push(changes);
                self.last_batch_bytes = bytes;
            }
        }
    }

    /// Returns the size of its key and its value.
    fn add_record(&mut self, Entry { slot, key, record, .. }: &Entry) -> usize {
        let queued = self.records.entry((*slot, key.clone()));
        queued.and_modify(|earlier| merge_into(earlier, record)).or_insert_with(|| record.clone());
        let bytes = key.len() + record.value_bytes();
        self.bytes += RECORD_BYTES + bytes;
        bytes
    }
}

fn merge_into(stored: &mut Record, record: &Record) {
    *stored = stored.clone().merge(record.clone());
}

impl<E: BatchEngine> Store for Arc<Buffer<E>> {
    type Engine = Buffer<E>;

    fn engine(&self) -> &Buffer<E> {
        self
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        // Such an engine never waits.
        if !self.engine.needs_sync() {
            return self.store.lock().unwrap_or_else(PoisonError::into_inner).write(changes);
        }
        self.queue().push(changes);
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods)]
impl<E: BatchEngine> Engine for Buffer<E> {
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let queued = self.queued(slot, key);
        Ok(self.engine.get(slot, key)?.into_iter().chain(queued).reduce(Record::merge))
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError> {
        if self.queued(slot, key).is_none() {
            return self.engine.head(slot, key);
        }
        Ok(self.get(slot, key)?.as_ref().map(codec::Head::from))
    }

    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.page_with_queued(slot, from, || self.engine.scan(slot, from, bytes))
    }

    fn outline(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let mut page = self.page_with_queued(slot, from, || self.engine.outline(slot, from, bytes))?;
        for value in page.iter_mut().filter_map(|(_, record)| record.value.as_mut()) {
            value.clear();
        }
        Ok(page)
    }

    forward! {
        lagging:
        newest_at_open() -> Stamp;
        needs_sync() -> bool;
        check() -> Result<(), StorageError>;
        may_recover() -> bool;
        misses_values() -> bool;
        lost() -> Lost;
    }

    forward! {
        flushed:
        merge(entries: &[Entry]) -> Result<Vec<Merged>, StorageError>;
        forget(dead: &[Dead]) -> Result<(), StorageError>;
        drop_slot(slot: Slot) -> Result<(), StorageError>;
        sync() -> Result<(), StorageError>;
        batches() -> Batches;
        outline_backward(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Result<Vec<(Bytes, Record)>, StorageError>;
        page(slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError>;
        page_within(slot: Slot, stretch: &Stretch, most: usize) -> Result<Within<ScanPage>, StorageError>;
        slots() -> Vec<(Slot, SlotStats)>;
        estimates() -> Vec<(Slot, SlotStats)>;
        stats(slot: Slot) -> SlotStats;
        digests(slot: Slot) -> Result<Parts, StorageError>;
        snapshot() -> Result<Arc<dyn Snapshot>, StorageError>;
        damaged() -> Vec<(Slot, Bytes)>;
        scrub(segment: Segment, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError>;
        mend_files() -> Result<u64, StorageError>;
        healed(slots: &[Slot]) -> Result<(), StorageError>;
        delete_damaged_files() -> Result<bool, StorageError>;
        delete_unneeded_files(free: u64) -> Result<(), StorageError>;
        reclaim(free: u64) -> Result<(), StorageError>;
    }
}

#[cfg(test)]
mod tests;
