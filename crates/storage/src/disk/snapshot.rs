//! Snapshots: the tables and the digests of one checkpoint.
//!
//! A snapshot seals the active memtable, which is quick. Right after the flush of that memtable, the tree has exactly
//! the records of the snapshot, and the checkpoint has their digests. The snapshot keeps these tables, also when
//! compactions replace them. The cleaner leaves the files of the journal alone that have its values.
//!
//! Nothing of it is saved, so a start frees its space.

use super::counts::Counts;
use super::data::Data;
use super::records::{end_of, prefix, split_stored_key, stored_key};
use super::tree::Tables;
use super::values::{decode, size};
use crate::StorageError;
use crate::engine::Snapshot;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use thrifty_core::quick::QuickMap;
use thrifty_core::record::Record;
use thrifty_core::replica::digest::Digest;
use thrifty_core::request::question::ScanPage;
use thrifty_core::ring::token::Slot;

/// How long a read waits for the flush. That may wait for room on the disk.
const FLUSH_WITHIN: Duration = Duration::from_secs(30);

/// How often it looks meanwhile, unless it is woken.
const LOOK: Duration = Duration::from_millis(10);

/// What a snapshot gets when its memtable is flushed.
pub(super) struct Flushed {
    tables: Tables,
    digests: QuickMap<Slot, Digest>,
}

impl Flushed {
    pub(super) fn new(tables: Tables, counts: &Counts) -> Self {
        Flushed { tables, digests: counts.stats.iter().map(|(slot, it)| (*slot, it.parts.total())).collect() }
    }
}

/// See the module's documentation.
pub(super) struct DiskSnapshot {
    data: Arc<Data>,
    flushed: Arc<OnceLock<Flushed>>,
    /// The files of the journal that have its values, and how many bytes of each were needed.
    files: BTreeMap<u32, u64>,
}

impl DiskSnapshot {
    /// Waits only for a write that is in progress.
    pub(super) fn take(data: &Arc<Data>) -> Result<Arc<Self>, StorageError> {
        let mut writer =
            data.turn_at_once()?.ok_or(StorageError::NoSnapshot { why: "its disk is too busy" })?;
        data.seal_changes(&mut writer);
        let flushed = Arc::default();
        data.records.after_flushes(&flushed);
        let counts = data.records.counts();
        let files =
            counts.files.iter().map(|(file, usage)| (*file, usage.live)).filter(|it| it.1 > 0).collect();
        drop(counts);
        let snapshot = Arc::new(DiskSnapshot { data: data.clone(), flushed, files });
        let mut all = data.snapshots.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&snapshot));
        Ok(snapshot)
    }

    fn flushed(&self) -> Result<&Flushed, StorageError> {
        let begun = Instant::now();
        loop {
            match self.flushed.get() {
                Some(flushed) => return Ok(flushed),
                None if begun.elapsed() < FLUSH_WITHIN && !self.data.is_stopped() => self.data.wait(LOOK),
                None => return Err(StorageError::NoSnapshot { why: "its disk is too slow, or full" }),
            }
        }
    }
}

impl Data {
    /// The files of the journal that snapshots need.
    pub(super) fn files_of_snapshots(&self) -> BTreeSet<u32> {
        let all = Vec::from_iter(self.snapshots.lock().iter().filter_map(|snapshot| snapshot.upgrade()));
        all.iter().flat_map(|snapshot| snapshot.files.keys().copied()).collect()
    }
}

impl Snapshot for DiskSnapshot {
    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max_bytes: usize) -> Result<ScanPage, StorageError> {
        self.page(slot, &[], from, max_bytes)
    }

    fn page(
        &self,
        slot: Slot,
        key_prefix: &[u8],
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let Data { records, journal, .. } = &*self.data;
        let start = match from {
            Bound::Unbounded => Bound::Included(prefix(slot).to_vec()),
            from => from.map(|key| stored_key(slot, key)),
        };
        let (mut found, mut left, mut last) = (Vec::new(), max_bytes, true);
        for next in records.tree.range_of(&self.flushed()?.tables, (start, end_of(slot))) {
            let (stored_key, stored) = next?;
            let key = split_stored_key(&stored_key)?.1;
            if !key.starts_with(key_prefix) {
                break;
            }
            let size = size(key, &stored);
            if size > left && !found.is_empty() {
                last = false;
                break;
            }
            left = left.saturating_sub(size);
            let (record, pointer) = decode(&stored)?;
            pointer.into_iter().for_each(|pointer| journal.will_read(pointer));
            found.push((stored_key, record, pointer));
        }
        let mut page = ScanPage { records: Vec::with_capacity(found.len()), last };
        for (stored_key, record, pointer) in found {
            let record = match pointer.map(|pointer| journal.read(&stored_key, pointer)) {
                None => record,
                Some(Ok(value)) => Record { value: Some(value.into()), ..record },
                Some(Err(StorageError::DamagedValue { .. })) => record.lost(),
                Some(Err(error)) => return Err(error),
            };
            page.records.push((Bytes::copy_from_slice(split_stored_key(&stored_key)?.1), record));
        }
        Ok(page)
    }

    fn digest(&self, slot: Slot) -> Result<Digest, StorageError> {
        Ok(self.flushed()?.digests.get(&slot).copied().unwrap_or_default())
    }

    fn takes_space(&self) -> bool {
        let counts = self.data.records.counts();
        let has_garbage =
            |(file, live): (&u32, &u64)| counts.files.get(file).is_some_and(|it| it.live < *live);
        self.files.iter().any(has_garbage) || self.flushed.get().is_some_and(|it| it.tables.has_replaced())
    }
}
