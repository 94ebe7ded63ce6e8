//! The disk engine against the conformance suite, a restart and damaged folders.

mod batches;
mod blocks;
mod damage;
mod format_1;
mod memtables;
mod paths;
mod snapshots;
mod space;

use super::*;
use crate::engine::conformance::{self, all, counted, entry, slot};
use crate::engine::memory::MemoryEngine;
use fjall::{Database, KeyspaceCreateOptions};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use tempfile::TempDir;
use thrifty_core::record::Version;

/// Opens an engine as on the smallest disk. So files are small, and much happens with little data.
fn open(folder: &Path) -> Result<DiskEngine, StorageError> {
    DiskEngine::start(folder.to_owned(), false, Some(0))
}

/// Opens an engine without its threads. So the test decides when a memtable is flushed.
fn without_threads(folder: &Path) -> DiskEngine {
    DiskEngine::new(open::open(folder, false, Some(0)).unwrap(), |data| Ok(Workers::none(data))).unwrap()
}

fn fresh() -> (DiskEngine, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    (open(folder.path()).unwrap(), folder)
}

fn until(what: &str, mut happened: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !happened() {
        assert!(Instant::now() < end, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn seal(engine: &DiskEngine) {
    engine.data.seal(&mut engine.data.turn().unwrap());
}

/// Writes everything into tables.
fn flush(engine: &DiskEngine) {
    seal(engine);
    until("the flush", || engine.data.records.sealed() == 0);
}

/// Random bytes, which can't be compressed.
fn noise(seed: u64, bytes: usize) -> Bytes {
    let mut noise = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill(&mut noise[..]);
    noise.into()
}

/// A write of a random value.
fn large(key: u64, hlc: u64, bytes: usize) -> Entry {
    let mut entry = entry(1, format!("{key}"), hlc, None);
    entry.record.value = Some(noise(hlc, bytes));
    entry
}

conformance::suite!(fresh());
conformance::suite!(fresh(); a_snapshot_keeps_its_records_whatever_happens_later);

#[test]
fn records_and_stats_are_the_same_after_reopening() {
    let (engine, folder) = fresh();
    engine.merge(&[entry(1, "a", 1, Some("one")), entry(2, "a", 2, Some("two"))]).unwrap();
    engine.merge(&[entry(1, "a", 3, None), entry(3, "a", 1, Some("dropped"))]).unwrap();
    engine.drop_slot(slot(3)).unwrap();
    engine.sync().unwrap();
    let (before, written) = (engine.slots(), engine.batches().written);
    assert_eq!(engine.batches().durable, written);
    drop(engine);
    let engine = open(folder.path()).unwrap();
    // After a kill, the data that it finds may be only in the operating system's cache.
    assert_eq!(engine.batches(), Batches { written, durable: 0 });
    assert_eq!(engine.slots(), before);
    assert_eq!(engine.newest_at_open(), 3);
    assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
    assert_eq!(engine.get(slot(1), b"a").unwrap(), Some(entry(1, "a", 3, None).record));
    assert_eq!(engine.get(slot(2), b"a").unwrap(), Some(entry(2, "a", 2, Some("two")).record));
    assert_eq!(all(&engine, slot(3), 100), []);
}

/// The first file of the journal.
const FIRST: &str = "journal/00000001";

/// Copies the folder of a running engine. That is what a killed process leaves behind, so all files have to be of one
/// moment: if the engine's threads change any meanwhile, the copy begins again.
fn copy(from: &Path, to: &Path) {
    until("nothing changes during the copy", || {
        let Ok(before) = below(from) else { return false };
        fs::remove_dir_all(to).unwrap();
        fs::create_dir(to).unwrap();
        let copied = before.iter().try_for_each(|(path, about)| {
            let to = to.join(path.strip_prefix(from).unwrap());
            if about.is_dir { fs::create_dir(to) } else { fs::copy(path, to).map(drop) }
        });
        copied.is_ok() && below(from).is_ok_and(|after| after == before)
    });
}

#[derive(PartialEq)]
struct About {
    is_dir: bool,
    bytes: u64,
    changed: SystemTime,
}

/// Everything below a folder. Each folder comes before what is in it.
fn below(folder: &Path) -> io::Result<BTreeMap<PathBuf, About>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let about = entry.metadata()?;
        if about.is_dir() {
            all.extend(below(&entry.path())?);
        }
        let about = About { is_dir: about.is_dir(), bytes: about.len(), changed: about.modified()? };
        all.insert(entry.path(), about);
    }
    Ok(all)
}

#[test]
fn synced_writes_survive_a_crash_and_an_incomplete_last_write_is_cut_off() {
    let (engine, folder) = fresh();
    engine.merge(&[entry(1, "a", 1, Some("synced"))]).unwrap();
    engine.sync().unwrap();
    let end = journal_end(folder.path());
    engine.merge(&[entry(1, "b", 1, Some("never synced")), entry(1, "c", 1, Some("nor this"))]).unwrap();
    let killed = tempfile::tempdir().unwrap();
    copy(folder.path(), killed.path());
    let whole = fs::read(folder.path().join(FIRST)).unwrap();
    let whole_end = journal_end(folder.path());
    for torn in [end + 1, (end + whole_end) / 2, whole_end - 1] {
        let crashed = tempfile::tempdir().unwrap();
        copy(killed.path(), crashed.path());
        let mut journal = whole.clone();
        journal[torn..].fill(0);
        fs::write(crashed.path().join(FIRST), journal).unwrap();
        let after = open(crashed.path()).unwrap();
        assert_eq!(after.stats(slot(1)).records, 1, "torn at {torn}");
        // The journal continues after the cut.
        after.merge(&[entry(1, "d", 1, Some("v"))]).unwrap();
        after.sync().unwrap();
        drop(after);
        let after = open(crashed.path()).unwrap();
        assert_eq!(after.slots(), [(slot(1), counted(&after, slot(1)))]);
        assert_eq!(after.stats(slot(1)).records, 2);
    }
}

/// A damaged bit in the journal is detected, or loses nothing. The journal is that of a killed node whose writes were
/// all synced.
#[test]
fn a_damaged_bit_in_the_journal_never_loses_a_synced_write_silently() {
    let (engine, folder) = fresh();
    let writes = 30;
    for n in 0..writes {
        engine.merge(&[entry(1, format!("{n}"), 1 + n, Some("some value"))]).unwrap();
        engine.sync().unwrap();
    }
    let whole = fs::read(folder.path().join(FIRST)).unwrap();
    let mut missed = Vec::new();
    let end = journal_end(folder.path());
    for at in (0..end).step_by(29) {
        let crashed = tempfile::tempdir().unwrap();
        copy(folder.path(), crashed.path());
        let mut journal = whole[..end].to_vec();
        journal[at] ^= 1 << (at % 8);
        fs::write(crashed.path().join(FIRST), &journal).unwrap();
        match open(crashed.path()) {
            Ok(engine) => missed.extend((engine.stats(slot(1)).records != writes).then_some(at)),
            Err(error) => {
                std::assert_matches!(error, StorageError::Corrupt { .. }, "{error}");
                let left = fs::read(crashed.path().join(FIRST)).unwrap();
                assert!(left == journal, "the journal is no longer as it was found");
            }
        }
    }
    assert_eq!(missed, [0; 0], "of {end}");
}

#[test]
fn an_old_short_or_missing_synced_file_is_accepted() {
    let (engine, folder) = fresh();
    let note = folder.path().join(synced::NAME);
    let write = |engine: &DiskEngine, key: &str| {
        engine.merge(&[entry(1, key, 1, None)]).unwrap();
        engine.sync().unwrap();
    };
    write(&engine, "a");
    let older = fs::read(&note).unwrap();
    write(&engine, "b");
    drop(engine);
    for (bytes, key) in [(Some(&older[..]), "c"), (Some(&older[..7]), "d"), (Some(&[][..]), "e"), (None, "f")]
    {
        match bytes {
            Some(bytes) => fs::write(&note, bytes).unwrap(),
            None => fs::remove_file(&note).unwrap(),
        }
        let engine = open(folder.path()).unwrap();
        write(&engine, key);
        assert_eq!(fs::read(&note).unwrap().len(), 16);
    }
    assert_eq!(open(folder.path()).unwrap().stats(slot(1)).records, 6);
}

fn journal_end(folder: &Path) -> usize {
    let journal = fs::read(folder.join(FIRST)).unwrap();
    journal.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn a_folder_that_is_open_already_is_in_use() {
    let (_engine, folder) = fresh();
    let error = open(folder.path()).err().unwrap();
    std::assert_matches!(error, StorageError::InUse { .. }, "{error}");
}

#[test]
fn a_folder_with_other_files_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("thesis.tex"), "").unwrap();
    let error = open(folder.path()).err().unwrap();
    std::assert_matches!(error, StorageError::Foreign { .. }, "{error}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    let other = tempfile::tempdir().unwrap();
    let database = Database::builder(other.path()).open().unwrap();
    database.keyspace("theirs", KeyspaceCreateOptions::default).unwrap();
    drop(database);
    let error = open(other.path()).err().unwrap();
    std::assert_matches!(error, StorageError::Foreign { .. }, "{error}");
}

#[test]
fn an_interrupted_creation_is_finished() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("keyspaces")).unwrap();
    for name in ["lock", "0.jnl", "version"] {
        fs::write(folder.path().join(name), "").unwrap();
        open(folder.path()).unwrap().merge(&[entry(1, "a", 1, None)]).unwrap();
        fs::remove_dir_all(folder.path()).unwrap();
        fs::create_dir(folder.path()).unwrap();
    }
}

#[test]
fn after_a_failed_write_all_writes_fail_and_reads_work() {
    let (engine, _folder) = fresh();
    engine.merge(&[entry(1, "a", 1, Some("v"))]).unwrap();
    let error = engine.data.journaled::<()>("writing to", Err(ErrorKind::Other.into())).unwrap_err();
    std::assert_matches!(error, StorageError::Io { .. }, "{error}");
    let write = [entry(1, "b", 1, Some("v"))];
    std::assert_matches!(engine.merge(&write), Err(StorageError::Poisoned { .. }));
    std::assert_matches!(engine.sync(), Err(StorageError::Poisoned { .. }));
    std::assert_matches!(engine.drop_slot(slot(1)), Err(StorageError::Poisoned { .. }));
    assert_eq!(engine.head(slot(1), b"a").unwrap().unwrap().version, Version { hlc: 1, node: 1 });
    assert_eq!(engine.stats(slot(1)).records, 1);
}

#[test]
fn a_check_reports_why_a_thread_has_ended() {
    let (engine, folder) = fresh();
    engine.merge(&[entry(1, "k", 1, None)]).unwrap();
    engine.check().unwrap();
    // From now on, tables can't be written.
    fs::remove_dir_all(folder.path().join("tree/tables")).unwrap();
    engine.data.seal(&mut engine.data.turn().unwrap());
    until("the check fails", || engine.check().is_err());
    until("writes fail", || matches!(engine.check(), Err(StorageError::Poisoned { .. })));
}

/// The files of the journal.
fn files(engine: &DiskEngine) -> Vec<u32> {
    journal::Journal::files(&engine.data.folder.join(JOURNAL)).unwrap()
}

#[test]
fn large_values_survive_flushes_collections_and_restarts() {
    let (mut engine, folder) = fresh();
    let oracle = MemoryEngine::new();
    let mut rng = StdRng::seed_from_u64(1);
    let mut hlc = 0;
    for life in 0..6 {
        for _ in 0..150 {
            let entries: Vec<_> = (0..rng.random_range(1..4))
                .map(|_| {
                    hlc += 1;
                    let bytes = [10, 900, 1024, 20_000][rng.random_range(0..4)];
                    match rng.random_range(0..8) {
                        0 => entry(1, format!("{}", rng.random_range(0..60)), hlc, None),
                        _ => large(rng.random_range(0..60), hlc, bytes),
                    }
                })
                .collect();
            assert_eq!(engine.merge(&entries).unwrap(), oracle.merge(&entries).unwrap());
        }
        let what_is_there = |engine: &DiskEngine| {
            assert_eq!(all(engine, slot(1), 50_000), all(&oracle, slot(1), 50_000), "{life}");
            assert_eq!(engine.slots(), oracle.slots(), "{life}");
        };
        what_is_there(&engine);
        engine.sync().unwrap();
        // A killed process leaves the same files as one that has ended.
        let killed = tempfile::tempdir().unwrap();
        if life % 2 == 0 {
            drop(engine);
            engine = open(folder.path()).unwrap();
        } else {
            copy(folder.path(), killed.path());
            what_is_there(&open(killed.path()).unwrap());
        }
        what_is_there(&engine);
        assert!(engine.newest_at_open() <= hlc);
    }
    // Up to 60 values of 20 kB are left of some 12 MB.
    flush(&engine);
    until("most files are deleted", || files(&engine).len() < 14);
}

#[test]
fn a_large_slot_is_dropped_batch_by_batch() {
    let (engine, _folder) = fresh();
    let writes: Vec<_> = (0..2 * DROP_BATCH + 1).map(|i| entry(1, format!("{i}"), 1, Some("v"))).collect();
    engine.merge(&writes).unwrap();
    assert!(engine.drop_some(slot(1), Bound::Unbounded).unwrap().is_some());
    assert_eq!(engine.stats(slot(1)).records as usize, DROP_BATCH + 1);
    assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
    engine.drop_slot(slot(1)).unwrap();
    assert_eq!(engine.slots(), []);
}

#[test]
fn pages_are_merged_like_single_entries_whatever_exists_already() {
    let (engine, _folder) = fresh();
    let oracle = MemoryEngine::new();
    // Of each page, between none and all keys exist.
    let writes = proptest::collection::btree_map(0..60u8, 0..4u64, 0..2 * PAGE);
    let batches = proptest::collection::vec(writes, 1..12);
    let mut runner = TestRunner::new(Config { cases: 64, failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&batches, |batches| {
        for batch in batches {
            let entries: Vec<_> = batch.iter().map(|(key, hlc)| entry(1, [*key], *hlc, Some("v"))).collect();
            prop_assert_eq!(engine.merge(&entries).unwrap(), oracle.merge(&entries).unwrap());
            prop_assert_eq!(engine.slots(), oracle.slots());
        }
        engine.drop_slot(slot(1)).unwrap();
        oracle.drop_slot(slot(1)).unwrap();
        Ok(())
    });
    outcome.unwrap();
}
