//! Keeps copies of the records that were flushed or read from the tree lately.
//!
//! A read from the tree costs several times as much as one from a memtable, even if its block is cached. Without these
//! copies, each flush would make the keys that are in use slow to read. They are kept in a memtable that is never
//! flushed. If that is too large, the slot whose copies are oldest loses all of them.
//!
//! Only a flush changes what the tree has for a key. It replaces the copies of its keys before it drops its memtable,
//! which hides them until then. A read that overlaps a flush may have the older record, so it leaves no copy.

use super::memtable::Memtable;
use crate::StorageError;
use crate::engine::table::Hashed;
use crate::memory_limit::shares;
use lsm_tree::Slice;
use parking_lot::RwLock;
use std::collections::VecDeque;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::token::Slot;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct RecordCache(RwLock<Copies>);

#[derive(Default)]
struct Copies {
    records: Memtable,
    /// The slots of the records, in the order in which they got their first copy.
    slots: VecDeque<Slot>,
    /// The number of flushes so far.
    flushes: u64,
}

impl Copies {
    fn put(&mut self, slot: Slot, key: Hashed<'_>, record: &[u8]) {
        if self.records.table(slot).is_none() {
            self.slots.push_back(slot);
        }
        self.records.put(slot, key, record);
        while self.records.bytes() > shares().record_cache
            && let Some(oldest) = self.slots.pop_front()
        {
            self.records.remove(oldest);
        }
    }
}

impl RecordCache {
    /// Gives `parse` the record of a key that no memtable has. `read` gets it from the tree.
    pub(super) fn get<T>(
        &self,
        slot: Slot,
        key: Hashed<'_>,
        read: impl FnOnce() -> Result<Option<Slice>, StorageError>,
        parse: impl FnOnce(&[u8]) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let copies = self.0.read();
        if let Some(copy) = copies.records.get(slot, key) {
            return (!copy.is_empty()).then(|| parse(copy)).transpose();
        }
        let before = copies.flushes;
        drop(copies);
        let Some(record) = read()? else { return Ok(None) };
        let mut copies = self.0.write();
        if copies.flushes == before {
            copies.put(slot, key, &record);
        }
        drop(copies);
        parse(&record).map(Some)
    }

    /// A flush has added this memtable to the tree. Its other records get copies only while these push out none.
    pub(super) fn flushed(&self, memtable: &Memtable) {
        self.0.write().flushes += 1;
        for (slot, key, record) in memtable.records() {
            let (key, mut copies) = (Hashed::new(key), self.0.write());
            let copies_it = match copies.records.get(slot, key) {
                Some(_) => !planted(Mutant::CachedRecordKept),
                None => !record.is_empty() && copies.records.bytes() < shares().record_cache / 16 * 15,
            };
            if copies_it {
                copies.put(slot, key, record);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::ring::token::Segment;

    fn slot(segment: u16) -> Slot {
        Slot { segment: Segment(segment), acquired: 1 }
    }

    /// Reads a key for which the tree has this record.
    fn get(cache: &RecordCache, segment: u16, key: &str, in_tree: &str) -> Option<String> {
        let parse = |record: &[u8]| Ok(String::from_utf8_lossy(record).into());
        cache.get(slot(segment), Hashed::new(key.as_bytes()), || Ok(Some(in_tree.into())), parse).unwrap()
    }

    fn flush(cache: &RecordCache, records: &[(&str, &str)]) {
        let mut memtable = Memtable::default();
        records
            .iter()
            .for_each(|(key, record)| memtable.put(slot(0), Hashed::new(key.as_bytes()), record.as_bytes()));
        cache.flushed(&memtable);
    }

    #[test]
    fn a_flush_replaces_removes_and_adds_copies_and_leaves_the_others() {
        let cache = RecordCache::default();
        _ = ["a", "b", "c"].map(|key| get(&cache, 0, key, "old"));
        flush(&cache, &[("a", "new"), ("b", ""), ("d", "new")]);
        let found = ["a", "b", "c", "d"].map(|key| get(&cache, 0, key, "unread"));
        assert_eq!(found.each_ref().map(Option::as_deref), [Some("new"), None, Some("old"), Some("new")]);
    }

    #[test]
    fn a_read_that_overlaps_a_flush_leaves_no_copy() {
        let cache = RecordCache::default();
        let overtaken = || {
            flush(&cache, &[("a", "")]);
            Ok(Some("old".into()))
        };
        cache.get(slot(0), Hashed::new(b"a"), overtaken, |_| Ok(())).unwrap();
        assert_eq!(get(&cache, 0, "a", "new").unwrap(), "new");
    }

    #[test]
    fn the_slot_with_the_oldest_copies_makes_room() {
        let (cache, large) = (RecordCache::default(), "x".repeat(shares().record_cache as usize / 8));
        for segment in 0..20 {
            get(&cache, segment, "k", &large);
            assert!(cache.0.read().records.bytes() <= shares().record_cache);
        }
        assert_eq!([0, 19].map(|segment| get(&cache, segment, "k", "read").unwrap() == large), [false, true]);
    }
}
