//! An engine for the simulator, which can lose writes that were not synced. A real disk does so by chance. This engine
//! does it on request, and always in the same way.
//!
//! In a crash, a journal loses its end: operations are written to it in order, and the last ones may not have reached
//! the disk. How many are kept is the argument of [`crash`](SimulatedEngine::crash). So the simulator's seed decides
//! it, and can be replayed.
//!
//! The engine holds only the newest state of the records, and an *undo log*. The log has what each operation since the
//! last sync replaced. A sync clears the log, and a crash applies it backwards. Both take time in proportion to the
//! writes since the last sync, not to the size of the store. So the simulator can crash nodes a hundred thousand times.
//!
//! Invariants:
//!
//! - An operation is a `merge` or a `write` that changed something, or a `drop_slot` or `forget` that removed
//!   something. It is kept or lost as a whole.
//! - After a crash, everything is synced.
//! - No result depends on a hash seed.
//!
//! Left out on purpose: writes that fail for another reason than a [full](SimulatedEngine::set_full) disk, because a
//! process ends then. To others, that is a crash which keeps some operations. Nor does a crash interrupt a drop: the
//! caller repeats drops at the next start, as the [trait](Engine::drop_slot) requires.

use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::digest::Digest;
use crate::replica::engine::batch::{Batch, BatchEngine, METADATA_SLOT, metadata_record};
use crate::replica::engine::memory::{SlotRecords, page_of};
use crate::replica::engine::table::Hashed;
use crate::replica::engine::{Dead, Engine, Entry, Merged, SlotStats, Snapshot, check};
use crate::replica::engine::{StorageError, codec};
use crate::replica::healing::Lost;
use crate::request::question::{Direction, ScanPage};
use crate::ring::token::{Segment, Slot, Token};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How to undo one operation.
enum Undo {
    /// Restore the records that were replaced or removed, the last one first.
    Restore(Vec<Replaced>),
    /// Restore a whole slot.
    Drop(Slot, Box<SlotRecords>),
}

/// A key that was written or removed, and its old record.
struct Replaced {
    slot: Slot,
    token: Token,
    key: Bytes,
    old: Option<Vec<u8>>,
}

#[derive(Default)]
struct State {
    slots: BTreeMap<Slot, SlotRecords>,
    unsynced: Vec<Undo>,
    lost: Lost,
    has_damaged_files: bool,
    is_full: bool,
    shared_values: usize,
    /// The keys whose values have rotted, and that no read or scrub has met since then, or since the last crash.
    unnoticed: BTreeSet<(Slot, Bytes)>,
}

impl State {
    fn lost_values(&self) -> Vec<(Slot, Bytes)> {
        let mut lost = Vec::new();
        for (slot, table) in &self.slots {
            let records =
                table.scan(Direction::Forward, Bound::Unbounded, usize::MAX, true).into_iter().flatten();
            lost.extend(records.filter(|(_, record)| record.is_lost()).map(|(key, _)| (*slot, key)));
        }
        lost
    }

    fn merge(&mut self, entries: &[Entry], undo: &mut Vec<Replaced>) -> Result<Vec<Merged>, StorageError> {
        let mut merged = Vec::with_capacity(entries.len());
        for entry in entries {
            let table = self.slots.entry(entry.slot).or_default();
            let old = table.encoded(&entry.key).map(<[u8]>::to_vec);
            let outcome = table.merge(Hashed::new(&entry.key), entry)?;
            if outcome == Merged::Newer {
                // The key is copied, like the value, so that the caller's buffer can be freed.
                let key = Bytes::copy_from_slice(&entry.key);
                undo.push(Replaced { slot: entry.slot, token: entry.token, key, old });
            }
            merged.push(outcome);
        }
        Ok(merged)
    }

    /// Replaces or removes an encoded record.
    fn put(
        &mut self,
        slot: Slot,
        token: Token,
        key: &[u8],
        record: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let table = self.slots.entry(slot).or_default();
        table.put(token, key, record)?;
        if table.stats.records == 0 {
            self.slots.remove(&slot);
        }
        Ok(())
    }

    fn metadata(&self, key: &[u8]) -> Option<&[u8]> {
        self.slots.get(&METADATA_SLOT)?.encoded(key)
    }

    fn undo(&mut self, undo: Undo) -> Result<(), StorageError> {
        match undo {
            Undo::Restore(replaced) => {
                for Replaced { slot, token, key, old } in replaced.into_iter().rev() {
                    self.put(slot, token, &key, old.as_deref())?;
                }
            }
            Undo::Drop(slot, table) => {
                self.slots.insert(slot, *table);
            }
        }
        Ok(())
    }
}

/// A snapshot is a copy, because the simulator has few records. Each slot has its digest and its encoded records.
struct Copied(BTreeMap<Slot, (Digest, Encoded)>);

type Encoded = BTreeMap<Vec<u8>, Vec<u8>>;

impl Snapshot for Copied {
    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max_bytes: usize) -> Result<ScanPage, StorageError> {
        let found = self.0.get(&slot).map(|(_, records)| records.range::<[u8], _>((from, Bound::Unbounded)));
        page_of(found.into_iter().flatten().map(|(key, record)| (&key[..], &record[..])), max_bytes, true)
    }

    fn digest(&self, slot: Slot) -> Result<Digest, StorageError> {
        Ok(self.0.get(&slot).map(|(digest, _)| *digest).unwrap_or_default())
    }

    fn takes_space(&self) -> bool {
        true
    }
}

/// An engine in memory that can lose writes like a disk.
#[derive(Default)]
pub struct SimulatedEngine {
    state: Mutex<State>,
}

impl SimulatedEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of operations that a crash could lose.
    pub fn unsynced(&self) -> usize {
        self.state().unsynced.len()
    }

    /// How many values of all batches a disk would not have written again.
    pub fn shared_values(&self) -> usize {
        self.state().shared_values
    }

    /// Simulates a crash and a restart. The first `keep` of the operations that were not synced are kept, as if they
    /// had reached the disk. The others are lost. The state after the crash is durable.
    pub fn crash(&self, keep: usize) -> Result<(), StorageError> {
        let mut state = self.state();
        while state.unsynced.len() > keep {
            if let Some(undo) = state.unsynced.pop() {
                state.undo(undo)?;
            }
        }
        state.unsynced.clear();
        state.unnoticed = state.lost_values().into_iter().collect();
        state.is_full = false;
        Ok(())
    }

    /// Simulates a disk without a free block, until the next crash: every write is refused.
    pub fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// Simulates damage to the disk: all records of these segments are lost, even durable ones. The others are durable
    /// then.
    pub fn lose(&self, mut lost: Lost) {
        let mut state = self.state();
        state.slots.retain(|slot, _| lost.slots.iter().all(|lost| lost.segment != slot.segment));
        state.unsynced.clear();
        lost.slots.append(&mut state.lost.slots);
        (state.lost, state.has_damaged_files) = (lost, true);
    }

    /// Whether the files of such a loss are still there.
    pub fn has_damaged_files(&self) -> bool {
        self.state().has_damaged_files
    }

    /// Replaces a record as it is, for a value that rots.
    pub fn replace(&self, slot: Slot, key: &[u8], record: &Record) -> Result<(), StorageError> {
        let mut encoded = Vec::new();
        codec::encode(record, &mut encoded);
        let mut state = self.state();
        state.unnoticed.insert((slot, Bytes::copy_from_slice(key)));
        state.slots.entry(slot).or_default().put(Token::of(key), key, Some(&encoded))
    }

    /// The state, for a write.
    fn with_room(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let no_space = || StorageError::io("writing failed", std::io::ErrorKind::StorageFull.into());
        Some(self.state()).filter(|state| !state.is_full).ok_or_else(no_space)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Code under this lock can't panic in the middle of a change.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine for SimulatedEngine {
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let mut state = self.state();
        state.unnoticed.retain(|(at, rotten)| (*at, &rotten[..]) != (slot, key));
        let Some(table) = state.slots.get(&slot) else { return Ok(None) };
        table.parts(key)?.map(codec::Parts::to_record).transpose()
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<codec::Head>, StorageError> {
        let state = self.state();
        let Some(table) = state.slots.get(&slot) else { return Ok(None) };
        Ok(table.parts(key)?.map(|parts| parts.head()))
    }

    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        check(entries)?;
        let mut state = self.with_room()?;
        let mut undo = Vec::new();
        let merged = state.merge(entries, &mut undo)?;
        if !undo.is_empty() {
            state.unsynced.push(Undo::Restore(undo));
        }
        Ok(merged)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.state().unsynced.clear();
        Ok(())
    }

    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.state()
            .slots
            .get(&slot)
            .map_or(Ok(Vec::new()), |table| table.scan(Direction::Forward, from, max_bytes, true))
    }

    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError> {
        let mut state = self.with_room()?;
        if let Some(table) = state.slots.remove(&slot) {
            state.unsynced.push(Undo::Drop(slot, Box::new(table)));
        }
        Ok(())
    }

    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        let mut state = self.with_room()?;
        let mut undo = Vec::new();
        for dead in dead {
            let slot = dead.slot;
            let Some(table) = state.slots.get_mut(&slot) else { continue };
            let old = table.encoded(&dead.key).map(<[u8]>::to_vec);
            let removed = table.forget(dead)?;
            if table.stats.records == 0 {
                state.slots.remove(&slot);
            }
            if removed {
                let key = Bytes::copy_from_slice(&dead.key);
                undo.push(Replaced { slot, token: dead.token, key, old });
            }
        }
        if !undo.is_empty() {
            state.unsynced.push(Undo::Restore(undo));
        }
        Ok(())
    }

    fn slots(&self) -> Vec<(Slot, SlotStats)> {
        self.state().slots.iter().map(|(slot, table)| (*slot, table.stats.clone())).collect()
    }

    fn stats(&self, slot: Slot) -> SlotStats {
        self.state().slots.get(&slot).map_or_else(SlotStats::default, |table| table.stats.clone())
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>, StorageError> {
        let copy = |(slot, SlotRecords { table, stats }): (&Slot, &SlotRecords)| {
            let records = table.sorted(Direction::Forward, Bound::Unbounded);
            (*slot, (stats.parts.total(), records.map(|(key, record)| (key.into(), record.into())).collect()))
        };
        Ok(Arc::new(Copied(self.state().slots.iter().map(copy).collect())))
    }

    fn newest_at_open(&self) -> Stamp {
        self.state().slots.values().map(SlotRecords::newest).max().unwrap_or_default()
    }

    fn needs_sync(&self) -> bool {
        true
    }

    fn damaged(&self) -> Vec<(Slot, Bytes)> {
        let state = self.state();
        let mut damaged = state.lost_values();
        damaged.retain(|key| !state.unnoticed.contains(key));
        damaged
    }

    fn scrub(&self, segment: Segment, _: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError> {
        self.state().unnoticed.retain(|(slot, _)| slot.segment != segment);
        Ok(())
    }

    fn lost(&self) -> Lost {
        self.state().lost.clone()
    }

    fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        self.state().lost.slots.retain(|slot| !slots.contains(slot));
        Ok(())
    }

    fn delete_damaged_files(&self) -> Result<bool, StorageError> {
        Ok(std::mem::take(&mut self.state().has_damaged_files))
    }
}

impl BatchEngine for SimulatedEngine {
    fn write(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError> {
        check(&batch.entries)?;
        let mut state = self.with_room()?;
        for (at, shared) in &batch.shared {
            let value = batch.entries[*at].record.value.as_deref().unwrap_or_default();
            let has_value = |stored: &[u8]| stored[..stored.len() - shared.bytes_after].ends_with(value);
            if let Some(is_there) = state.metadata(&shared.key).map(has_value) {
                assert!(is_there, "a value is not where its batch says");
                state.shared_values += 1;
            }
        }
        let mut undo = Vec::new();
        let merged = state.merge(&batch.entries, &mut undo)?;
        for (key, value) in &batch.metadata {
            let token = Token::of(key);
            let old = state.metadata(key).map(<[u8]>::to_vec);
            let encoded = value.clone().map(|value| {
                let mut encoded = Vec::new();
                codec::encode(&metadata_record(value), &mut encoded);
                encoded
            });
            if old != encoded {
                state.put(METADATA_SLOT, token, key, encoded.as_deref())?;
                undo.push(Replaced { slot: METADATA_SLOT, token, key: key.clone(), old });
            }
        }
        if !undo.is_empty() {
            state.unsynced.push(Undo::Restore(undo));
        }
        Ok(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::engine::conformance::{self, all, dead, entry, slot};
    use proptest::prelude::*;

    conformance::suite!((SimulatedEngine::new(), ()));
    conformance::suite!((SimulatedEngine::new(), ()); a_snapshot_keeps_its_records_whatever_happens_later);

    #[test]
    fn a_crash_keeps_synced_operations_and_the_first_of_the_others() {
        let engine = SimulatedEngine::new();
        engine.merge(&[entry(1, "a", 1, Some("synced"))]).unwrap();
        engine.sync().unwrap();
        engine.merge(&[entry(1, "a", 2, Some("kept")), entry(1, "b", 2, Some("kept"))]).unwrap();
        engine.merge(&[entry(1, "a", 1, Some("refused, so no operation"))]).unwrap();
        engine.merge(&[entry(1, "a", 3, None)]).unwrap();
        engine.drop_slot(slot(1)).unwrap();
        assert_eq!(engine.unsynced(), 3);
        engine.crash(1).unwrap();
        assert_eq!(engine.get(slot(1), b"a").unwrap().unwrap().value.unwrap(), "kept");
        assert_eq!((engine.unsynced(), engine.stats(slot(1)).records), (0, 2));
        engine.crash(0).unwrap();
        assert_eq!(engine.stats(slot(1)).records, 2);
        engine.lose(Lost { epoch: 1, slots: [slot(1)].into() });
        assert_eq!(engine.slots(), []);
    }

    #[test]
    fn removed_records_are_back_after_a_crash_unless_synced() {
        let engine = SimulatedEngine::new();
        engine.merge(&[entry(1, "a", 1, None), entry(1, "b", 1, None)]).unwrap();
        engine.sync().unwrap();
        let before = image(&engine);
        engine.forget(&[dead(1, "a", 1), dead(1, "b", 2)]).unwrap();
        let after = image(&engine);
        engine.merge(&[entry(1, "a", 5, Some("v"))]).unwrap();
        engine.crash(1).unwrap();
        assert_eq!(image(&engine), after);
        engine.forget(&[dead(1, "b", 1)]).unwrap();
        assert_eq!((engine.slots(), engine.unsynced()), (vec![], 1));
        engine.crash(0).unwrap();
        assert_eq!(image(&engine), after);
        assert_ne!(after, before);
    }

    type Image = Vec<(Slot, SlotStats, Vec<(Bytes, Record)>)>;

    fn image(engine: &SimulatedEngine) -> Image {
        let slots = engine.slots().into_iter();
        slots.map(|(slot, stats)| (slot, stats, all(engine, slot, 1000))).collect()
    }

    proptest! {
        #[test]
        fn a_crash_restores_the_exact_state_after_the_kept_operations(
            batches in proptest::collection::vec(
                proptest::collection::vec((0..2u64, "[xy]", 0..5u64, proptest::option::of("[ab]")), 0..4),
                1..10,
            ),
            synced in 0..4usize,
            keep in 0..10usize,
        ) {
            let engine = SimulatedEngine::new();
            // The state after each operation since the sync. An empty batch means that a slot is dropped.
            let mut images = vec![image(&engine)];
            for (number, batch) in batches.iter().enumerate() {
                if batch.is_empty() {
                    engine.drop_slot(slot(0)).unwrap();
                } else {
                    let entries: Vec<_> = batch
                        .iter()
                        .map(|(which, key, hlc, value)| entry(*which, key, *hlc, value.as_deref()))
                        .collect();
                    engine.merge(&entries).unwrap();
                }
                if number == synced {
                    engine.sync().unwrap();
                    images = vec![image(&engine)];
                } else if engine.unsynced() == images.len() {
                    images.push(image(&engine));
                }
            }
            engine.crash(keep).unwrap();
            prop_assert_eq!(image(&engine), images[keep.min(images.len() - 1)].clone());
        }
    }
}
