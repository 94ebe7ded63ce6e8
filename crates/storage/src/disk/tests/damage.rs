//! Files that are damaged: how the engine finds the damage, and which records it keeps.

use super::*;

/// A change of a file.
type Damage = fn(&Path);

pub(super) fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

const FLIP: Damage = |path| change(path, |bytes| bytes[200] ^= 1);
const SHORTEN: Damage = |path| change(path, |bytes| bytes.truncate(bytes.len() / 2));
const DELETE: Damage = |path| fs::remove_file(path).unwrap();

fn table(folder: &Path) -> PathBuf {
    fs::read_dir(folder.join("tree/tables")).unwrap().next().unwrap().unwrap().path()
}

/// A folder with 2,000 small values in its table, and 20 large ones in the first file of its journal. They are
/// most of that file, so the cleaner leaves them there.
fn stored() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let engine = DiskEngine::start(folder.path().to_owned(), false, Some(1 << 40)).unwrap();
    engine.merge(&(0..20).map(|key| large(key, 1 + key, 50_000)).collect::<Vec<_>>()).unwrap();
    engine.merge(&(20..2020).map(|key| large(key, 1 + key, 50)).collect::<Vec<_>>()).unwrap();
    engine.data.seal_with_journal().unwrap();
    engine.data.wait_for_flushes().unwrap();
    folder
}

fn scrub(engine: &DiskEngine) -> Result<(), StorageError> {
    [Segment(0), slot(1).segment].into_iter().try_for_each(|segment| engine.scrub(segment, &mut |_| true))
}

fn is_corrupt<T>(result: Result<T, StorageError>) -> bool {
    matches!(result, Err(StorageError::Corrupt { .. }))
}

#[test]
fn a_damaged_table_is_found_by_a_scrub_and_again_by_the_next_start() {
    for damage in [FLIP, SHORTEN, DELETE] {
        let folder = stored();
        let engine = DiskEngine::reopen(folder.path()).unwrap();
        scrub(&engine).unwrap();
        damage(&table(folder.path()));
        assert!(is_corrupt(scrub(&engine)));
        drop(engine);
        assert!(is_corrupt(DiskEngine::reopen(folder.path())));
    }
}

#[test]
fn no_bit_of_the_list_of_tables_changes_unnoticed() {
    let folder = stored();
    let names = folder::names(&folder.path().join(TREE)).unwrap();
    let list = folder.path().join(TREE).join(names.iter().find(|name| name.starts_with('v')).unwrap());
    for at in 0..fs::read(&list).unwrap().len() {
        change(&list, |bytes| bytes[at] ^= 1);
        assert!(is_corrupt(DiskEngine::reopen(folder.path())), "{at}");
        change(&list, |bytes| bytes[at] ^= 1);
    }
    assert_eq!(DiskEngine::reopen(folder.path()).unwrap().stats(slot(1)).keys, 2020);
}

#[test]
fn lost_folders_are_noticed() {
    for name in [TREE, JOURNAL] {
        let folder = stored();
        fs::remove_dir_all(folder.path().join(name)).unwrap();
        assert!(is_corrupt(DiskEngine::reopen(folder.path())));
    }
}

#[test]
fn a_damaged_frame_is_noticed_without_the_number_of_the_last_synced_batch() {
    for damage in [SHORTEN, DELETE] {
        let (engine, folder) = fresh();
        (1..4).for_each(|key| _ = engine.merge(&[large(key, key, 500)]).unwrap());
        engine.sync().unwrap();
        drop(engine);
        damage(&folder.path().join("synced"));
        assert_eq!(all(&DiskEngine::reopen(folder.path()).unwrap(), slot(1), 1 << 20).len(), 3);
        damage(&folder.path().join("synced"));
        FLIP(&folder.path().join(FIRST));
        assert!(is_corrupt(DiskEngine::reopen(folder.path())));
    }
}

#[test]
fn an_old_file_of_the_journal_costs_only_its_values() {
    let cut: Damage = |path| change(path, |bytes| bytes.truncate(520_000));
    for (damage, is_noticed, damaged) in [(FLIP, false, 1), (cut, true, 10), (DELETE, true, 20)] {
        let folder = stored();
        damage(&folder.path().join(FIRST));
        let engine = DiskEngine::reopen(folder.path()).unwrap();
        assert_eq!(engine.misses_values(), is_noticed);
        scrub(&engine).unwrap();
        assert_eq!(engine.damaged().len(), damaged);
    }
}

#[test]
fn a_damaged_value_is_replaced_by_a_copy_of_another_owner() {
    let (engine, folder) = fresh();
    let whole = [large(1, 1, 5000), large(2, 1, 5000)];
    engine.merge(&whole).unwrap();
    // A byte of the last value.
    let path = folder.path().join(FIRST);
    let mut journal = fs::read(&path).unwrap();
    journal[journal_end(folder.path()) - 1] ^= 1;
    fs::write(&path, journal).unwrap();
    let damaged = &whole[1];
    let (read, lost) = (|| engine.get(slot(1), &damaged.key).unwrap(), damaged.record.clone().lost());
    assert_eq!(read().as_ref(), Some(&lost));
    assert_eq!(engine.scan(slot(1), Bound::Unbounded, usize::MAX).unwrap()[1].1, lost);
    // A lock and an older copy don't mend it.
    let locked_for = Version { hlc: 9, node: 1 };
    let lock = Entry { record: Record::lock(locked_for), ..damaged.clone() };
    let older = large(2, 0, 10);
    std::assert_matches!(engine.merge(&[lock, older]).unwrap()[..], [Merged::Newer, Merged::Older(_)]);
    assert_eq!(engine.damaged(), [(slot(1), damaged.key.clone())]);
    // The damaged frame was the last one, so a start needs a checkpoint after it.
    while engine.data.records.tree.shape().items == 0 {
        std::thread::yield_now();
    }
    drop(engine);
    let engine = DiskEngine::reopen(folder.path()).unwrap();
    scrub(&engine).unwrap();
    assert_eq!(engine.damaged(), [(slot(1), damaged.key.clone())]);
    let copy = damaged.clone();
    assert_eq!(engine.merge(&[copy]).unwrap(), [Merged::Newer]);
    assert_eq!(engine.damaged(), []);
    assert_eq!(
        engine.get(slot(1), &damaged.key).unwrap(),
        Some(damaged.record.clone().with_lock(Some(locked_for)))
    );
    assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
}

#[test]
fn a_value_that_was_locked_while_it_could_not_be_read_comes_back_with_its_lock() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, whole) = (without_threads(folder.path()), large(1, 1, 5000));
    engine.merge(&[whole.clone(), large(2, 1, 50_000)]).unwrap();
    FLIP(&folder.path().join(FIRST));
    let [first, second] = [8, 9].map(|hlc| Version { hlc, node: 1 });
    let of_another = whole.record.clone().lost().with_lock(Some(second));
    for record in [Record::lock(first), of_another] {
        assert_eq!(engine.merge(&[Entry { record, ..whole.clone() }]).unwrap(), [Merged::Newer]);
    }
    FLIP(&folder.path().join(FIRST));
    let check = |engine: &DiskEngine| {
        assert_eq!(engine.get(slot(1), b"1").unwrap(), Some(whole.record.clone().with_lock(Some(second))));
        assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
    };
    check(&engine);
    drop(engine);
    let engine = open(folder.path()).unwrap();
    check(&engine);
    engine.merge(&[large(2, 2, 1)]).unwrap();
    engine.data.seal_with_journal().unwrap();
    until("the cleaner moves it", || !folder.path().join(FIRST).exists());
    check(&engine);
}

#[test]
fn files_whose_content_is_in_memory_are_written_again() {
    let (folder, lost) = (stored(), Lost { epoch: 7, slots: [slot(1)].into() });
    drop(given_up(folder.path(), &lost));
    let engine = without_threads(folder.path());
    engine.merge(&[large(1, 1, 10)]).unwrap();
    for file in ["tree/current", "synced", "lost/slots.blob", FIRST] {
        DELETE(&folder.path().join(file));
    }
    assert_eq!([engine.mend_files().unwrap(), engine.mend_files().unwrap()], [4, 0]);
    engine.data.records.flush().unwrap();
    drop(engine);
    let engine = DiskEngine::reopen(folder.path()).unwrap();
    assert_eq!((engine.lost(), engine.stats(slot(1)).keys), (lost, 1));
}

/// Gives up an engine of which nothing can be kept.
fn given_up(folder: &Path, all: &Lost) -> DiskEngine {
    DELETE(&folder.join("tree/current"));
    DiskEngine::give_up(folder, Some(all)).unwrap().unwrap()
}

#[test]
fn an_engine_that_was_given_up_is_empty_and_remembers_what_it_has_lost() {
    let folder = stored();
    let written = DiskEngine::reopen(folder.path()).unwrap().batches().written;
    let lost = Lost { epoch: 7, slots: [slot(1), slot(2)].into() };
    let engine = given_up(folder.path(), &lost);
    assert_eq!((engine.lost(), engine.slots()), (lost, vec![]));
    assert!(engine.batches().written > written);
    engine.healed(&[slot(2)]).unwrap();
    drop(engine);
    let engine = DiskEngine::reopen(folder.path()).unwrap();
    assert_eq!(engine.lost(), Lost { epoch: 7, slots: [slot(1)].into() });
    assert!(folder.path().join("damaged/tree").exists());
    engine.healed(&[slot(1)]).unwrap();
    assert!(!folder.path().join("damaged").exists() && !folder.path().join("lost").exists());
}

#[test]
fn an_engine_without_its_list_of_lost_slots_is_damaged() {
    let folder = stored();
    drop(given_up(folder.path(), &Lost { epoch: 7, slots: [slot(1)].into() }));
    DELETE(&folder.path().join("lost/slots.blob"));
    assert!(is_corrupt(DiskEngine::reopen(folder.path())));
    fs::remove_dir_all(folder.path().join("lost")).unwrap();
    assert!(is_corrupt(DiskEngine::reopen(folder.path())));
}

#[test]
fn a_replacement_that_was_interrupted_is_finished() {
    let (folder, lost) = (stored(), Lost { epoch: 7, slots: [slot(1)].into() });
    drop(given_up(folder.path(), &lost));
    fs::rename(folder.path(), folder.path().with_extension("new")).unwrap();
    assert_eq!(DiskEngine::reopen(folder.path()).unwrap().lost(), lost);
}

/// Salvages a folder, and checks that no value has changed.
fn salvaged(folder: &Path) -> Salvaged {
    let said = DiskEngine::salvage(folder, None).unwrap();
    let engine = DiskEngine::reopen(folder).unwrap();
    let records = all(&engine, slot(1), 1 << 20);
    for (_, Record { version, value, .. }) in &records {
        assert_eq!(*value, Some(noise(version.hlc, value.as_ref().unwrap().len())));
    }
    assert_eq!((records.len() as u64, engine.lost()), (said.keys, Lost::default()));
    said
}

#[test]
fn a_salvage_keeps_the_whole_blocks_of_a_table_and_counts_the_others() {
    let middle: Damage = |path| change(path, |bytes| bytes[50_000..50_100].fill(0));
    for is_compressed in [false, true] {
        for (damage, least) in [(middle, 1900), (SHORTEN, 900)] {
            let folder = stored();
            if is_compressed {
                DiskEngine::reopen(folder.path()).unwrap().data.rewrite().unwrap();
            }
            damage(&table(folder.path()));
            let said = salvaged(folder.path());
            assert!((least..2020).contains(&said.keys), "{said:?}");
            assert_eq!((said.keys + said.lost_records, said.gaps), (2020, 1));
        }
    }
}

#[test]
fn a_salvage_names_lost_keys_and_goes_on_after_a_damaged_frame() {
    let folder = stored();
    let engine = DiskEngine::reopen(folder.path()).unwrap();
    for key in 3000..3003 {
        engine.merge(&[large(key, key, 150)]).unwrap();
    }
    let Entry { slot, token, key, record, .. } = large(30, 31, 50);
    engine.forget(&[Dead { slot, token, key, version: record.version }]).unwrap();
    engine.sync().unwrap();
    drop(engine);
    FLIP(&folder.path().join(FIRST));
    change(&folder.path().join("journal/00000002"), |bytes| bytes[100] ^= 1);
    assert!(is_corrupt(DiskEngine::reopen(folder.path())));
    let said = salvaged(folder.path());
    assert_eq!(Vec::from_iter(said.lost_keys), ["0", "3000"]);
    assert_eq!((said.keys, said.lost_batches, said.gaps, said.lost_records), (2020, 1, 0, 0));
}

#[test]
fn a_salvage_of_an_engine_that_heals_reads_the_damaged_one_too() {
    let folder = stored();
    let engine = given_up(folder.path(), &Lost { epoch: 7, slots: [slot(1)].into() });
    engine.merge(&[large(5000, 5000, 10)]).unwrap();
    drop(engine);
    assert_eq!(salvaged(folder.path()).keys, 2021);
}
