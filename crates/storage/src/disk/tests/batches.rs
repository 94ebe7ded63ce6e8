//! Batches with metadata, and values that are shared with it.

use super::damage::change;
use super::*;
use crate::disk::cleaner::clean;
use crate::engine::batch::{Batch, BatchEngine, METADATA_SLOT, SharedValue};
use thrifty_core::log::{Entry as LogEntry, Position, Write};
use thrifty_core::ring::node::NodeId;
use thrifty_core::sets::{Action, Change, Command, DurableStore, Placement, Store, founding};
use thrifty_core::testing::ring_of;

const VALUE_BYTES: usize = 10_000;

fn set_metadata(engine: &DiskEngine, key: &'static str, value: Option<Bytes>) {
    engine.write(&Batch { metadata: [(key.into(), value)].into(), ..Batch::default() }).unwrap();
}

fn metadata(engine: &DiskEngine, key: &str) -> Option<Bytes> {
    engine.get(METADATA_SLOT, key.as_bytes()).unwrap().and_then(|record| record.value)
}

/// Stores the values of these entries as one value of the metadata. Returns the batch that merges them, and removes
/// that.
fn append(engine: &DiskEngine, entries: &[Entry]) -> Batch {
    let values = entries.iter().flat_map(|entry| entry.record.value.clone().unwrap());
    set_metadata(engine, "entry", Some(b"start".iter().copied().chain(values).collect()));
    let shared =
        |at| SharedValue { key: "entry".into(), bytes_after: (entries.len() - 1 - at) * VALUE_BYTES };
    Batch {
        entries: entries.to_vec(),
        shared: (0..entries.len()).map(|at| (at, shared(at))).collect(),
        metadata: [("entry".into(), None)].into(),
    }
}

fn values(keys: std::ops::Range<u64>, first_hlc: u64) -> Vec<Entry> {
    keys.map(|key| large(key, first_hlc + key, VALUE_BYTES)).collect()
}

#[track_caller]
fn check_values(engine: &DiskEngine, entries: &[Entry]) {
    for entry in entries {
        assert!(
            engine.get(entry.slot, &entry.key).unwrap().as_ref() == Some(&entry.record),
            "{:?}",
            entry.key
        );
    }
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
}

/// Begins a new file of the journal, and flushes all that is in the earlier ones.
fn end_file(engine: &DiskEngine) {
    engine.data.seal_with_journal().unwrap();
    while let Some(end) = engine.data.records.flush().unwrap() {
        engine.data.flushed.store(end.file, Ordering::Release);
    }
}

#[test]
fn metadata_is_replaced_and_removed_whatever_its_size() {
    let (engine, folder) = fresh();
    let huge = noise(1, 5 << 20);
    for (key, value) in [("a", "z".into()), ("a", "a".into()), ("b", "b".into()), ("c", huge.clone())] {
        set_metadata(&engine, key, Some(value));
    }
    set_metadata(&engine, "b", None);
    drop(engine);
    let engine = open(folder.path()).unwrap();
    assert!(["a", "b", "c"].map(|key| metadata(&engine, key)) == [Some("a".into()), None, Some(huge)]);
}

#[test]
fn a_shared_value_is_written_once_and_survives_a_start_and_a_flush() {
    let (engine, folder) = fresh();
    let entries = values(0..20, 1);
    engine.write(&append(&engine, &entries)).unwrap();
    assert!((engine.data.journal.end().at as usize) < 21 * VALUE_BYTES);
    check_values(&engine, &entries);
    drop(engine);
    let engine = open(folder.path()).unwrap();
    check_values(&engine, &entries);
    flush(&engine);
    drop(engine);
    let engine = open(folder.path()).unwrap();
    check_values(&engine, &entries);
    assert_eq!(metadata(&engine, "entry"), None);
}

#[test]
fn a_record_that_loses_in_its_batch_leaves_no_pointer() {
    let (engine, _folder) = fresh();
    let mut batch = append(&engine, &values(0..2, 1));
    batch.entries.push(large(0, 100, VALUE_BYTES));
    engine.write(&batch).unwrap();
    check_values(&engine, &batch.entries[1..]);
}

#[test]
fn the_cleaner_moves_shared_values_and_those_whose_entry_is_in_an_earlier_file() {
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    let shared = values(0..20, 1);
    engine.write(&append(&engine, &shared)).unwrap();
    let late = values(2..20, 100);
    let batch = append(&engine, &late);
    end_file(&engine);
    engine.write(&batch).unwrap();
    while clean(&engine.data).unwrap() {}
    assert!(!folder.path().join(FIRST).exists());
    drop(engine);
    check_values(&open(folder.path()).unwrap(), &[&shared[..2], &late].concat());
}

#[test]
fn a_value_is_shared_with_an_entry_that_the_cleaner_has_moved() {
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    let entries = values(0..2, 1);
    let batch = append(&engine, &entries);
    set_metadata(&engine, "garbage", Some(noise(1, 10 * VALUE_BYTES)));
    set_metadata(&engine, "garbage", None);
    end_file(&engine);
    while clean(&engine.data).unwrap() {}
    engine.write(&batch).unwrap();
    assert!(!folder.path().join(FIRST).exists() && (engine.data.journal.end().at as usize) < 3 * VALUE_BYTES);
    check_values(&engine, &entries);
}

#[test]
fn a_file_ends_although_each_frame_shares_a_value() {
    let (engine, _folder) = fresh();
    let mut batch = append(&engine, &values(0..1, 1));
    for hlc in 2..300 {
        // One frame commits an entry and appends the next one.
        let next = values(0..1, hlc);
        batch.metadata = [("entry".into(), next[0].record.value.clone())].into();
        engine.write(&batch).unwrap();
        check_values(&engine, &batch.entries);
        batch.entries = next;
    }
    assert_eq!(engine.data.journal.end().file, 3);
}

#[test]
fn a_salvage_copies_shared_values_and_no_metadata() {
    let (engine, folder) = fresh();
    let entries = values(0..4, 1);
    engine.write(&append(&engine, &entries[..2])).unwrap();
    flush(&engine);
    engine.write(&append(&engine, &entries[2..])).unwrap();
    set_metadata(&engine, "tail", Some(noise(1, 5 << 20)));
    drop(engine);
    let salvaged = DiskEngine::salvage(folder.path(), None).unwrap();
    assert_eq!((salvaged.keys, salvaged.lost_keys.len()), (4, 0));
    check_values(&open(folder.path()).unwrap(), &entries);
}

/// Makes an engine with the log of one set and with one record, all flushed. Damages a file, and gives the engine up.
/// Returns the slots that are lost then.
fn lost_after(damage: impl FnOnce(&Path)) -> Vec<Slot> {
    let folder = tempfile::tempdir().unwrap();
    let engine = Arc::new(without_threads(folder.path()));
    let placement = Placement::new(ring_of(3, 3, 256).beginning_logs().into());
    let action = Action::Release((0..1_000).map(Segment).collect());
    let command = Some(Command { clock: 0, time_ms: 0, horizon: 0, action }.into());
    let entry = LogEntry { position: Position { index: 2, ..Position::default() }, command };
    let mut store = DurableStore::open(engine.clone()).unwrap();
    store.write(vec![Change::Merge(values(0..1, 1))]).unwrap();
    store.write(founding(NodeId(1), &placement)).unwrap();
    store.write(vec![Change::Log(placement.home(Segment(0)).set.clone(), Write::Append(entry))]).unwrap();
    end_file(&engine);
    drop((store, engine));

    damage(folder.path());
    let all = Lost { epoch: 1, slots: [METADATA_SLOT, slot(1)].into() };
    let engine = Arc::new(DiskEngine::give_up(folder.path(), Some(&all)).unwrap().unwrap());
    let lost = engine.lost().slots;
    assert_eq!(DurableStore::open(engine).unwrap().stored().logs.is_empty(), lost.contains(&METADATA_SLOT));
    lost.into_iter().collect()
}

#[test]
fn damage_to_the_logs_costs_all_slots_and_other_damage_does_not() {
    let flip = |path: PathBuf, at: fn(usize) -> usize| {
        change(&path, |bytes| {
            let at = at(bytes.len());
            bytes[at] ^= 1;
        });
    };
    let table =
        |folder: &Path| fs::read_dir(folder.join("tree/tables")).unwrap().next().unwrap().unwrap().path();
    let in_value = lost_after(|folder| flip(folder.join(FIRST), |_| VALUE_BYTES / 2));
    let in_entry = lost_after(|folder| flip(folder.join(FIRST), |bytes| bytes - 1));
    let in_block = lost_after(|folder| flip(table(folder), |bytes| bytes / 2));
    assert_eq!(
        [in_value, in_entry, in_block],
        [vec![], vec![METADATA_SLOT, slot(1)], vec![METADATA_SLOT, slot(1)]]
    );
}
