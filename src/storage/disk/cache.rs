//! Keeps copies of the records that were read from the tree lately.
//!
//! A read from the tree costs several times as much as one from a memtable, even if its block is cached. Without these
//! copies, each flush would make the keys that are in use slow to read.
//!
//! Only a flush changes what the tree has for a key. It removes the copies of its keys before it drops its memtable,
//! which hides them until then. A read that overlaps a flush may have the older record, so it leaves no copy.

use crate::core::mutants::{Mutant, planted};
use crate::storage::StorageError;
use lsm_tree::Slice;
use parking_lot::RwLock;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

/// The memory for the copies. It is enough for about 120,000 records of 100 bytes.
const CACHE_BYTES: u64 = 32 << 20;

/// About what a copy takes besides its key and its record.
const OVERHEAD_BYTES: usize = 112;

/// The cache is tuned for copies of this size.
const USUAL_BYTES: u64 = 256;

/// See the module's documentation.
pub(super) struct RecordCache {
    copies: Cache<Box<[u8]>, Slice, Memory>,
    /// The number of flushes so far.
    flushes: RwLock<u64>,
}

#[derive(Clone)]
struct Memory;

impl Weighter<Box<[u8]>, Slice> for Memory {
    fn weight(&self, key: &Box<[u8]>, record: &Slice) -> u64 {
        (key.len() + record.len() + OVERHEAD_BYTES) as u64
    }
}

impl Default for RecordCache {
    fn default() -> Self {
        let copies = Cache::with_weighter((CACHE_BYTES / USUAL_BYTES) as usize, CACHE_BYTES, Memory);
        RecordCache { copies, flushes: RwLock::new(0) }
    }
}

impl RecordCache {
    /// The record of a stored key that no memtable has. `read` gets it from the tree.
    pub(super) fn get(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Slice>, StorageError>,
    ) -> Result<Option<Slice>, StorageError> {
        if let Some(copy) = self.copies.get(key) {
            return Ok(Some(copy));
        }
        let before = *self.flushes.read();
        let Some(record) = read()? else { return Ok(None) };
        let flushes = self.flushes.read();
        if *flushes == before {
            // The record itself would keep its whole block in memory.
            self.copies.insert(key.into(), Slice::from(&*record));
        }
        Ok(Some(record))
    }

    /// A flush has added these stored keys to the tree.
    pub(super) fn flushed(&self, keys: impl Iterator<Item = Vec<u8>>) {
        *self.flushes.write() += 1;
        if !self.copies.is_empty() && !planted(Mutant::CachedRecordKept) {
            keys.for_each(|key| _ = self.copies.remove(&key[..]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a key for which the tree has this record.
    fn get(cache: &RecordCache, key: &str, in_tree: &str) -> Slice {
        cache.get(key.as_bytes(), || Ok(Some(in_tree.into()))).unwrap().unwrap()
    }

    #[test]
    fn a_copy_stays_until_its_own_key_is_flushed() {
        let cache = RecordCache::default();
        _ = (get(&cache, "a", "old"), get(&cache, "b", "old"));
        cache.flushed([b"a".to_vec()].into_iter());
        assert_eq!([get(&cache, "a", "new"), get(&cache, "b", "unread")], ["new", "old"].map(Slice::from));
    }

    #[test]
    fn a_read_that_overlaps_a_flush_leaves_no_copy() {
        let cache = RecordCache::default();
        let overtaken = || {
            cache.flushed([b"a".to_vec()].into_iter());
            Ok(Some("old".into()))
        };
        cache.get(b"a", overtaken).unwrap();
        assert_eq!(get(&cache, "a", "new"), Slice::from("new"));
    }
}
