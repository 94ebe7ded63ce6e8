//! Counts the keys of a ring without listing them.
//!
//! Each owner tells the digest of a segment, and how many of its keys have a value. If a quorum tells the same digest,
//! each of these owners has every acknowledged write. Otherwise the segment has to be scanned.
//!
//! An engine counts its values as it stores them, but it doesn't know the time. So the replica remembers when the first
//! value of each slot expires, and reads the slot only after that. The engine leaves the pages and anchors of trees
//! out, and no count reads them. Other reserved keys are read and subtracted. An [intent](crate::record::intent) counts
//! as expiring at once, because only a scan can tell whether its key has a value.

use super::digest::Digest;
use super::engine::{Engine, Entry};
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::record::database::{is_tree_part, tree_part_prefix};
use crate::record::{RESERVED_KEY, Record, is_reserved};
use crate::request::quorum::{Consistency, all_meet};
use crate::request::sources;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::segment_set::SegmentSet;
use crate::ring::token::{Epoch, Segment, Slot};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The size of the pages in which a slot is read.
const PAGE_BYTES: usize = 256 << 10;

/// What an owner tells of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Count {
    /// Its digest.
    pub digest: Digest,
    /// Its keys that have a value, a moment later.
    pub keys: u64,
}

/// The number of keys in a segment, if enough of these owners agree.
pub fn agreed(layout: &Layout, segment: Segment, told: &BTreeMap<NodeId, Count>) -> Option<u64> {
    let (sets, readers) = (sources::sets(layout, segment), layout.read_owners(segment));
    let has_quorum = |count: &&Count| {
        all_meet(&sets, Consistency::Quorum, |id| told.get(&id).is_some_and(|it| it.digest == count.digest))
    };
    readers.iter().filter_map(|id| told.get(id)).find(has_quorum).map(|count| count.keys)
}

/// When the first values of a replica expire.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// For each slot that was counted, a time in milliseconds before which no value expires.
    first_ms: Mutex<HashMap<Slot, u64>>,
    /// Locked while a slot is counted, because its time is too late meanwhile.
    counting: Mutex<()>,
}

/// From when on a record doesn't count as one key any more.
fn expiry(key: &[u8], record: &Record) -> Option<u64> {
    if record.is_intent() && !is_reserved(key) { Some(0) } else { record.expires_at_ms }
}

/// Where a count reads on after this key. After a page or an anchor, that is behind all others of them.
fn resume_after(key: Bytes) -> Bytes {
    match tree_part_prefix(&key) {
        Some(prefix) => [prefix, &[u8::MAX]].concat().into(),
        None => key,
    }
}

impl Expiries {
    fn first_ms(&self) -> MutexGuard<'_, HashMap<Slot, u64>> {
        self.first_ms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a value of this slot may have expired.
    fn may_be_due(&self, slot: Slot, now_ms: u64) -> bool {
        self.first_ms().get(&slot).is_none_or(|first_ms| now_ms >= *first_ms)
    }

    /// Notes entries that were merged already.
    pub(super) fn note<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) {
        let mut first_ms = None;
        for (slot, at_ms) in
            entries.into_iter().filter_map(|entry| Some((entry.slot, expiry(&entry.key, &entry.record)?)))
        {
            first_ms
                .get_or_insert_with(|| self.first_ms())
                .entry(slot)
                .and_modify(|first| *first = at_ms.min(*first));
        }
    }
}

impl<E: Engine> Replica<E> {
    /// Counts the keys of these segments that have a value at the time `now_ms`. Leaves out those that it has lost,
    /// those with intents, and those with a record in the tail of a log. A digest lacks such a record.
    pub fn count(
        &self,
        epoch: Epoch,
        segments: &[Segment],
        now_ms: u64,
    ) -> Result<Vec<(Segment, Count)>, Refusal> {
        let mut in_tails = self.segments_in_tails(&[]);
        if planted(Mutant::CountIgnoresTail) {
            in_tails = SegmentSet::default();
        }
        // All owners take their digests at about the same moment, so that few writes come between.
        let mut digests = Vec::with_capacity(segments.len());
        for &segment in
            segments.iter().filter(|segment| !in_tails.contains(**segment) && !self.has_deferred(**segment))
        {
            match self.digest(epoch, segment) {
                Err(Refusal::Lost(_)) => {}
                digest => digests.push((segment, digest?)),
            }
        }
        let count = |(segment, digest)| {
            let keys =
                self.read_at_one_layout(|layout| self.keys(self.slot_at(layout, epoch, segment)?, now_ms))?;
            Ok(keys.map(|keys| (segment, Count { digest, keys })))
        };
        digests.into_iter().map(count).filter_map(Result::transpose).collect()
    }

    fn keys(&self, slot: Slot, now_ms: u64) -> Result<Option<u64>, Refusal> {
        let _one_at_a_time = self.expiries.counting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(keys) = self.keys_by_stats(slot, now_ms)? {
            return Ok(Some(keys));
        }
        // Writes from now on lower it.
        self.expiries.first_ms().insert(slot, u64::MAX);
        let read = self.read_keys(slot, now_ms);
        let found_ms = read.as_ref().map_or(0, |(_, first_ms)| *first_ms);
        self.expiries.first_ms().entry(slot).and_modify(|first_ms| *first_ms = found_ms.min(*first_ms));
        Ok(read?.0)
    }

    /// The engine's count without the reserved keys; `None` if the slot has to be read instead.
    fn keys_by_stats(&self, slot: Slot, now_ms: u64) -> Result<Option<u64>, Refusal> {
        if self.expiries.may_be_due(slot, now_ms) {
            return Ok(None);
        }
        let stats = self.engine.stats(slot);
        let reserved = self.reserved_keys(slot)?;
        // A reserved key may have come or gone meanwhile: a transaction deletes its decision after its reply.
        if self.engine.stats(slot) != stats {
            return Ok(None);
        }
        // The stats may have an intent whose merge has not ended yet.
        let _all_are_noted = self.noting.write().unwrap_or_else(PoisonError::into_inner);
        if self.expiries.may_be_due(slot, now_ms) {
            return Ok(None);
        }
        Ok(Some(stats.keys.saturating_sub(reserved)))
    }

    /// How many reserved keys the engine counts in a slot.
    fn reserved_keys(&self, slot: Slot) -> Result<u64, Refusal> {
        let (mut keys, mut after) = (0, Bytes::from(RESERVED_KEY));
        loop {
            // Each page has one record, so that no other keys are read.
            match self.engine.outline(slot, Bound::Excluded(&after), 1)?.pop() {
                Some((key, record)) if is_reserved(&key) => {
                    keys += u64::from(record.value.is_some() && !is_tree_part(&key));
                    after = resume_after(key);
                }
                _ => return Ok(keys),
            }
        }
    }

    /// Reads a slot. Returns how many keys have a value, unless one has an intent, and the first expiry of all values.
    fn read_keys(&self, slot: Slot, now_ms: u64) -> Result<(Option<u64>, u64), Refusal> {
        let (mut keys, mut first_ms, mut after) = (0, u64::MAX, Bytes::new());
        loop {
            let page = self.engine.outline(slot, Bound::Excluded(&after), PAGE_BYTES)?;
            let Some((last, _)) = page.last() else { return Ok((Some(keys), first_ms)) };
            if page.iter().any(|(key, record)| record.is_intent() && !is_reserved(key)) {
                return Ok((None, 0));
            }
            after = resume_after(last.clone());
            keys += page
                .iter()
                .filter(|(key, record)| record.visible(now_ms).is_some() && !is_reserved(key))
                .count() as u64;
            first_ms = page.iter().filter_map(|(key, record)| expiry(key, record)).fold(first_ms, u64::min);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::clock::Clock;
    use crate::record::{Record, Version};
    use crate::replica::SnapshotPage;
    use crate::replica::engine::StorageError;
    use crate::replica::engine::hooked::{Call, Hook, Hooked};
    use crate::replica::engine::memory::MemoryEngine;
    use crate::testing::ring_of;
    use crate::tree::{PageId, TreeId};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn deleted_expired_and_reserved_keys_do_not_count() {
        let (me, layout) = (NodeId(1), Arc::new(ring_of(1, 1, 1)));
        let replica = Replica::new(me, MemoryEngine::new(), layout.clone(), Clock::resume(0)).unwrap();
        let store = |key: &str, record| {
            let page = SnapshotPage { records: vec![(key.to_owned().into(), record)], next: None, clock: 0 };
            replica.absorb(layout.epoch, layout.slots(me)[0], page).unwrap();
        };
        let at = Version { hlc: 1, node: 1 };
        let until = |at_ms| Record { expires_at_ms: Some(at_ms), ..Record::value(at, "v") };
        let keys = |now_ms| replica.count(layout.epoch, &[Segment(0)], now_ms).unwrap()[0].1.keys;
        store("stays", Record::value(at, "v"));
        store("deleted", Record::tombstone(at));
        store("late", until(30));
        store(&format!("{RESERVED_KEY}a"), Record::value(at, "v"));
        store(&format!("{RESERVED_KEY}b"), Record::tombstone(at));
        store(&format!("{RESERVED_KEY}c"), Record::value(at, "v"));
        assert_eq!([0, 10].map(keys), [2, 2]);
        store("early", until(20));
        assert_eq!([19, 20, 29, 30, 40].map(keys), [3, 2, 2, 1, 1]);
    }

    #[derive(Default)]
    struct Scans(AtomicUsize);

    impl Hook for Arc<Scans> {
        fn around<T>(
            &self,
            call: Call<'_>,
            run: impl FnOnce() -> Result<T, StorageError>,
        ) -> Result<T, StorageError> {
            self.0.fetch_add(matches!(call, Call::Scan(_)).into(), Ordering::Relaxed);
            run()
        }
    }

    #[test]
    fn pages_and_anchors_are_neither_counted_nor_read() {
        let layout = Arc::new(ring_of(1, 1, 1));
        let scans = Arc::new(Scans::default());
        let engine = Hooked { engine: MemoryEngine::new(), hook: scans.clone() };
        let replica = Replica::new(NodeId(1), engine, layout.clone(), Clock::resume(0)).unwrap();
        let mut keys = vec![Bytes::from("before"), Bytes::from("~~after")];
        keys.extend(["decision/1", "z"].map(|name| format!("{RESERVED_KEY}{name}").into()));
        for tree in (0..20_000).map(TreeId) {
            keys.extend([tree.anchor(), PageId { tree, serial: 1 }.key()]);
        }
        let value = Record::value(Version { hlc: 1, node: 1 }, "v");
        let records = keys.into_iter().map(|key| (key, value.clone())).collect();
        let slot = layout.slots(NodeId(1))[0];
        replica.absorb(layout.epoch, slot, SnapshotPage { records, next: None, clock: 0 }).unwrap();
        // The first count reads the slot, and the second one uses the stats.
        for _ in 0..2 {
            scans.0.store(0, Ordering::Relaxed);
            assert_eq!(replica.count(layout.epoch, &[Segment(0)], 0).unwrap()[0].1.keys, 2);
            std::assert_matches!(scans.0.load(Ordering::Relaxed), 1..=5);
        }
    }

    /// Runs something once, before the next scan.
    #[derive(Default)]
    struct BeforeScan(Mutex<Option<Box<dyn FnOnce() + Send>>>);

    impl Hook for Arc<BeforeScan> {
        fn around<T>(
            &self,
            call: Call<'_>,
            run: impl FnOnce() -> Result<T, StorageError>,
        ) -> Result<T, StorageError> {
            let due = self.0.lock().unwrap().take_if(|_| matches!(call, Call::Scan(_)));
            if let Some(due) = due {
                due();
            }
            run()
        }
    }

    #[test]
    fn a_reserved_key_that_comes_or_goes_during_a_count_does_not_change_it() {
        let layout = Arc::new(ring_of(1, 1, 1));
        let epoch = layout.epoch;
        let slot = layout.slots(NodeId(1))[0];
        let hook = Arc::new(BeforeScan::default());
        let engine = Hooked { engine: MemoryEngine::new(), hook: hook.clone() };
        let replica = Arc::new(Replica::new(NodeId(1), engine, layout, Clock::resume(0)).unwrap());
        let page = |key: &str, record| SnapshotPage {
            records: vec![(key.to_owned().into(), record)],
            next: None,
            clock: 0,
        };
        let at = |hlc| Version { hlc, node: 1 };
        let keys = || replica.count(epoch, &[Segment(0)], 0).unwrap()[0].1.keys;
        replica.absorb(epoch, slot, page("stays", Record::value(at(1), "v"))).unwrap();
        assert_eq!(keys(), 1);
        for record in [Record::value(at(2), "v"), Record::tombstone(at(3))] {
            let change = page(&format!("{RESERVED_KEY}a"), record);
            let writer = replica.clone();
            *hook.0.lock().unwrap() = Some(Box::new(move || _ = writer.absorb(epoch, slot, change).unwrap()));
            assert_eq!(keys(), 1);
        }
    }

    #[test]
    fn a_count_needs_a_quorum_with_the_same_digest() {
        let check = |told: &[(u128, u128, u64)], expected| {
            let count = |&(id, digest, keys)| (NodeId(id), Count { digest: Digest(digest), keys });
            assert_eq!(agreed(&ring_of(3, 3, 1), Segment(0), &told.iter().map(count).collect()), expected);
        };
        check(&[(1, 7, 5)], None);
        check(&[(1, 7, 5), (2, 8, 5)], None);
        check(&[(1, 7, 4), (2, 8, 5), (3, 8, 5)], Some(5));
    }
}
