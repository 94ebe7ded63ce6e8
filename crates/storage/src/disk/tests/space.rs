//! How much of the disk the engine takes.

use super::*;
use crate::disk::journal::Position;
use crate::disk::space::{Lull, Sizes, shrink_now};

/// An engine as on a large disk.
fn on_large_disk(folder: &Path) -> DiskEngine {
    DiskEngine::start(folder.to_owned(), false, Some(1 << 40)).unwrap()
}

fn size(folder: &Path) -> u64 {
    below(folder).map_or(u64::MAX, |all| all.values().map(|about| about.bytes).sum())
}

#[test]
fn an_engine_with_one_key_is_small_even_on_a_large_disk() {
    let folder = tempfile::tempdir().unwrap();
    let engine = on_large_disk(folder.path());
    engine.merge(&[large(1, 1, 10)]).unwrap();
    until("the next file is prepared", || files(&engine).len() == 2);
    assert!(size(folder.path()) < 3 << 20);
}

#[test]
fn the_work_of_the_engine_fits_into_half_of_the_reserve() {
    for reserve in [64 << 20, 128 << 20, 1 << 30] {
        let Sizes { memtable, table, journal_file } = Sizes::new(1 << 40, reserve);
        // Level 0 and level 1 have four tables each when they are merged.
        assert!(4 * memtable + 4 * table + u64::from(journal_file) <= reserve / 2, "{reserve}");
    }
}

#[test]
fn space_comes_back_without_further_writes() {
    for value_bytes in [800, 8000] {
        let folder = tempfile::tempdir().unwrap();
        let engine = on_large_disk(folder.path());
        let entries: Vec<_> =
            (1..12_000_000 / value_bytes).map(|key| large(key, key, value_bytes as usize)).collect();
        engine.merge(&entries).unwrap();
        flush(&engine);
        let dead = |it: &Entry| Dead {
            slot: it.slot,
            token: it.token,
            key: it.key.clone(),
            version: it.record.version,
        };
        engine.forget(&entries[10..].iter().map(dead).collect::<Vec<_>>()).unwrap();
        assert!(size(folder.path()) > 12_000_000);
        shrink_now(&engine.data).unwrap();
        until("the space is free", || size(folder.path()) < 3 << 20);
        drop(engine);
        assert_eq!(all(&on_large_disk(folder.path()), slot(1), 1 << 20).len(), 10);
    }
}

#[test]
fn a_busy_engine_shrinks_after_a_quiet_minute_or_when_half_of_its_data_is_deleted() {
    let (end, live) = (|mebibytes: u32| Position { file: 1, at: mebibytes << 20 }, 100 << 20);
    assert!(Lull::new(end(0), live).has_come(end(1), live));
    let busy = || {
        let mut lull = Lull::new(end(0), live);
        assert!(!lull.has_come(end(2), live));
        lull
    };
    let mut lull = busy();
    assert_eq!((1..100).find(|_| lull.has_come(end(2), live)), Some(12));
    assert!(!busy().has_come(end(4), live / 2));
    assert!(busy().has_come(end(4), live / 3));
}

#[test]
fn space_of_deleted_values_comes_back() {
    let (engine, folder) = fresh();
    let write: Vec<_> = (0..8).map(|key| large(key, 1, 1 << 20)).collect();
    engine.merge(&write).unwrap();
    flush(&engine);
    let size = || {
        let names = ["tree/tables", "journal"].map(|name| fs::read_dir(folder.path().join(name)).unwrap());
        let sizes =
            names.into_iter().flatten().map(|file| file.unwrap().metadata().map_or(0, |file| file.len()));
        sizes.sum::<u64>()
    };
    assert!(size() > 8 << 20);
    engine.merge(&(0..8).map(|key| entry(1, format!("{key}"), 2, None)).collect::<Vec<_>>()).unwrap();
    engine.delete_unneeded_files(u64::MAX).unwrap();
    until("the space is free", || size() < 3 << 20);
    assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
    assert_eq!(engine.stats(slot(1)).records, 8);
}

#[test]
fn little_garbage_is_cleaned_only_if_space_is_short() {
    // The cleaner's thread could forget a request that comes just as it finds nothing to do. A node repeats its request.
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    for key in 0..40 {
        engine.merge(&[large(key, 1, 60_000)]).unwrap();
    }
    // One of four values in each file is replaced.
    for key in (0..40).step_by(4) {
        engine.merge(&[large(key, 2, 10)]).unwrap();
    }
    let first_file_after_cleaning = || {
        while workers::flush(&engine.data).unwrap() {}
        while cleaner::clean(&engine.data).unwrap() {}
        files(&engine)[0]
    };
    seal(&engine);
    assert_eq!(first_file_after_cleaning(), 1);
    engine.delete_unneeded_files(u64::MAX).unwrap();
    assert!(first_file_after_cleaning() > 2);
    assert_eq!(all(&engine, slot(1), 1 << 20).len(), 40);
}
