//! What a damaged block of a table costs.

use super::damage::change;
use super::*;
use std::collections::BTreeSet;

fn slots() -> impl Iterator<Item = Slot> {
    (0..8).map(|segment| Slot { segment: Segment(segment), acquired: 1 })
}

/// The stamp of the records that are only in the journal.
const RECENT: u64 = 3;

/// An engine that is closed. Both of its tables have more than a block of each segment.
struct Stored {
    folder: TempDir,
    /// The older one is compressed, and its index has two levels.
    tables: [PathBuf; 2],
    records: Vec<Vec<(Bytes, Record)>>,
    /// The spare of the checkpoint before the last one.
    old_spare: Vec<u8>,
}

impl Stored {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let engine = without_threads(folder.path());
        let write = |keys: std::ops::Range<u64>, hlc| {
            let entry = |slot, key| Entry { slot, ..large(key, hlc, if key % 8 == 0 { 2000 } else { 700 }) };
            let entries = slots().flat_map(|slot| keys.clone().map(move |key| entry(slot, key)));
            engine.merge(&entries.collect::<Vec<_>>()).unwrap();
        };
        let flush = || while engine.data.records.flush().unwrap().is_some() {};
        write(0..16, 1);
        engine.data.seal_with_journal().unwrap();
        flush();
        engine.data.records.tree.rewrite(u64::MAX).unwrap();
        let old_spare = fs::read(folder.path().join("tree/checkpoint")).unwrap();
        let Entry { token, key, record, .. } = large(1, 1, 0);
        let dead = slots().map(|slot| Dead { slot, token, key: key.clone(), version: record.version });
        engine.forget(&dead.collect::<Vec<_>>()).unwrap();
        write(8..20, 2);
        seal(&engine);
        flush();
        write(15..17, RECENT);
        engine.sync().unwrap();
        let records = slots().map(|slot| all(&engine, slot, 1 << 20)).collect();
        let mut names = folder::names(&folder.path().join("tree/tables")).unwrap();
        names.sort();
        let tables = <[_; 2]>::try_from(names).unwrap().map(|name| Path::new("tree/tables").join(name));
        Stored { folder, tables, records, old_spare }
    }

    fn length(&self, table: &Path) -> usize {
        fs::metadata(self.folder.path().join(table)).unwrap().len() as usize
    }

    /// Damages a copy, and gives it up. Checks all its records and counts, and returns the slots that it has lost.
    fn cost(&self, damage: impl FnOnce(&Path)) -> BTreeSet<Slot> {
        let folder = tempfile::tempdir().unwrap();
        copy(self.folder.path(), folder.path());
        damage(folder.path());
        let of_the_node = Lost { epoch: 7, slots: slots().collect() };
        let engine = DiskEngine::give_up(folder.path(), Some(&of_the_node)).unwrap().unwrap();
        let lost = engine.lost().slots;
        for (slot, mut records) in slots().zip(self.records.clone()) {
            records.retain(|(_, record)| !lost.contains(&slot) || record.version.hlc == RECENT);
            assert!(all(&engine, slot, 1 << 20) == records, "{slot:?} of {lost:?}");
            assert_eq!(engine.stats(slot), counted(&engine, slot));
            engine.scrub(slot.segment, &mut |_| true).unwrap();
            engine.drop_slot(slot).unwrap();
        }
        assert!(engine.data.records.counts().files.values().all(|usage| usage.live == 0));
        lost
    }
}

fn flip(path: &Path, at: usize) {
    change(path, |bytes| bytes[at] ^= 1);
}

#[test]
fn a_damaged_block_costs_only_its_segments_but_these_wholly() {
    let stored = Stored::new();
    for table in &stored.tables {
        for at in [1, 2, 3].map(|quarter| stored.length(table) * quarter / 4) {
            let lost = stored.cost(|folder| flip(&folder.join(table), at));
            assert!((1..=2).contains(&lost.len()), "{table:?} at {at}: {lost:?}");
        }
    }
}

#[test]
fn all_damaged_tables_are_mended_at_once() {
    let stored = Stored::new();
    let [old, new] = &stored.tables;
    let lost = stored.cost(|folder| {
        flip(&folder.join(old), stored.length(old) / 5);
        flip(&folder.join(new), stored.length(new) * 4 / 5);
    });
    assert!((2..=4).contains(&lost.len()), "{lost:?}");
}

#[test]
fn a_damaged_checkpoint_index_or_end_of_a_table_costs_nothing() {
    let stored = Stored::new();
    for table in &stored.tables {
        let length = stored.length(table);
        for at in [0, 100, length - 1500, length - 600, length - 20] {
            assert_eq!(stored.cost(|folder| flip(&folder.join(table), at)), [].into(), "{table:?} at {at}");
        }
    }
}

#[test]
fn an_older_spare_of_the_checkpoint_gives_the_same_records() {
    let stored = Stored::new();
    let lost = stored.cost(|folder| {
        fs::write(folder.join("tree/checkpoint"), &stored.old_spare).unwrap();
        flip(&folder.join(&stored.tables[1]), 100);
    });
    assert_eq!(lost, [].into());
}

#[test]
fn a_table_that_ends_early_costs_the_segments_from_there_on() {
    let stored = Stored::new();
    let cut = |bytes: &mut Vec<u8>| bytes.truncate(bytes.len() * 5 / 8);
    let lost = stored.cost(|folder| change(&folder.join(&stored.tables[1]), cut));
    assert_eq!(lost, slots().skip(4).collect());
}

#[test]
fn an_engine_without_other_owners_goes_on_only_if_it_loses_nothing() {
    let stored = Stored::new();
    let (folder, [old, new]) = (stored.folder.path(), &stored.tables);
    fs::create_dir(folder.join("salvaged")).unwrap();
    flip(&folder.join(new), stored.length(new) / 2);
    let before = below(folder).unwrap();
    assert!(DiskEngine::give_up(folder, None).unwrap().is_none());
    assert!(below(folder).unwrap() == before && !folder.with_extension("new").exists());
    flip(&folder.join(new), stored.length(new) / 2);
    flip(&folder.join(old), 100);
    assert_eq!(DiskEngine::give_up(folder, None).unwrap().unwrap().lost(), Lost::default());
    assert!(folder.join("salvaged").exists() && !folder.join("damaged").exists());
}

#[test]
fn a_salvage_finds_the_other_records_of_a_lost_segment_in_the_damaged_files() {
    let stored = Stored::new();
    let (folder, table) = (stored.folder.path(), &stored.tables[0]);
    flip(&folder.join(table), stored.length(table) / 2);
    drop(DiskEngine::give_up(folder, Some(&Lost { epoch: 7, slots: slots().collect() })).unwrap());
    let (all, in_a_block) = (stored.records.concat().len() as u64, 8);
    assert!(DiskEngine::salvage(folder, None).unwrap().keys >= all - in_a_block);
}
