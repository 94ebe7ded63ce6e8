//! Records on their way from the memtables into the tree, and the reads that are deferred meanwhile.

use super::*;
use lsm_tree::{InternalValue, ValueType};
use thrifty_core::mutants::plant;

/// A random write or lock. Most have a stamp near `now`, so that some win and some lose.
fn some_entry(rng: &mut StdRng, now: u64) -> Entry {
    let hlc = now - rng.random_range(0..6);
    let mut entry = entry(rng.random_range(0..2), [rng.random_range(0..24_u8)], hlc, None);
    let lock = Version { hlc: hlc + rng.random_range(0..8), node: 1 };
    match rng.random_range(0..8) {
        0 | 1 => {}
        2 => entry.record = Record::lock(lock),
        3 => entry.record = entry.record.with_lock(Some(lock)),
        _ => entry.record.value = Some(noise(hlc, [1, 50, 1024][rng.random_range(0..3)])),
    }
    entry
}

/// Gives random calls to this engine and to the one in memory. Panics if their results differ.
fn compare_with_memory() {
    for seed in 0..12 {
        let (mut rng, folder) = (StdRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
        let (mut engine, oracle) = (without_threads(folder.path()), MemoryEngine::new());
        for now in 10..130 {
            let entries: Vec<_> = (0..rng.random_range(1..6)).map(|_| some_entry(&mut rng, now)).collect();
            assert_eq!(engine.merge(&entries).unwrap(), oracle.merge(&entries).unwrap(), "{seed} {now}");
            let Entry { slot, token, key, .. } = some_entry(&mut rng, now);
            let records = &engine.data.records;
            match rng.random_range(0..40) {
                0 => [&engine as &dyn Engine, &oracle].iter().for_each(|it| it.drop_slot(slot).unwrap()),
                1 => {
                    drop(engine);
                    engine = without_threads(folder.path());
                }
                2 => assert_eq!(engine.slots(), oracle.slots(), "{seed} {now}"),
                3 => assert_eq!(engine.digests(slot).unwrap(), oracle.stats(slot).parts, "{seed} {now}"),
                4..8 if records.sealed() < 2 && records.tree.shape().new_runs < 6 => seal(&engine),
                4..10 => _ = records.flush().unwrap(),
                10..20 => {
                    let version =
                        oracle.head(slot, &key).unwrap().map_or(Version::ABSENT, |head| head.version);
                    let dead = [Dead { slot, token, key: key.clone(), version }];
                    [&engine as &dyn Engine, &oracle].iter().for_each(|it| it.forget(&dead).unwrap());
                }
                _ => {}
            }
            assert_eq!(engine.get(slot, &key).unwrap(), oracle.get(slot, &key).unwrap(), "{seed} {now}");
            let page_bytes = rng.random_range(0..2000);
            assert_eq!(all(&engine, slot, page_bytes), all(&oracle, slot, page_bytes), "{seed} {now}");
        }
        assert_eq!(engine.slots(), oracle.slots(), "{seed}");
    }
}

#[test]
fn no_result_depends_on_whether_records_are_active_sealed_or_flushed() {
    compare_with_memory();
}

#[test]
fn the_comparison_finds_each_planted_bug() {
    for mutant in Mutant::COMPARED_ENGINES {
        plant(Some(mutant));
        let compared = std::panic::catch_unwind(compare_with_memory);
        plant(None);
        assert!(compared.is_err(), "{mutant:?} was not found");
    }
}

/// An engine without threads that has these records in its tree.
fn flushed(entries: &[Entry]) -> (DiskEngine, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    engine.merge(entries).unwrap();
    seal(&engine);
    engine.data.records.flush().unwrap();
    (engine, folder)
}

fn estimated_keys(engine: &DiskEngine) -> u64 {
    engine.estimates().iter().map(|(_, stats)| stats.keys).sum()
}

#[test]
fn a_deferred_read_is_done_before_stats_or_digests_are_shown() {
    let checks: [fn(&DiskEngine, SlotStats); 3] = [
        |engine, exact| assert_eq!(engine.digests(slot(1)).unwrap(), exact.parts),
        |engine, exact| assert_eq!(engine.stats(slot(1)), exact),
        |engine, exact| assert_eq!(engine.slots(), [(slot(1), exact)]),
    ];
    for check in checks {
        let (engine, _folder) = flushed(&[large(1, 1, 10)]);
        engine.merge(&[large(1, 2, 20)]).unwrap();
        engine.merge(&[large(1, 3, 30)]).unwrap();
        assert_eq!(estimated_keys(&engine), 2);
        check(&engine, counted(&engine, slot(1)));
        assert_eq!(estimated_keys(&engine), 1);
    }
}

#[test]
fn a_write_that_may_lose_reads_the_tree_also_after_a_restart() {
    let stored = large(1, 9, 10);
    let older = Merged::Older(stored.record.version);
    let (mut engine, folder) = flushed(&[stored]);
    for _life in 0..2 {
        assert_eq!(engine.merge(&[large(1, 5, 10), large(1, 8, 10)]).unwrap(), [older; 2]);
        drop(engine);
        engine = without_threads(folder.path());
    }
}

#[test]
fn each_checkpoint_on_the_disk_is_exact_whenever_its_reads_are_done() {
    for (settles_early, flushes) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let (engine, folder) = flushed(&[1, 2, 3].map(|key| large(key, 1, 2000)));
        for key in 1..=3 {
            engine.merge(&[large(key, 1 + key, 10)]).unwrap();
            if key < 3 {
                seal(&engine);
            }
        }
        if settles_early {
            engine.stats(slot(1));
        }
        (0..flushes).for_each(|_| _ = engine.data.records.flush().unwrap());
        drop(engine);
        let engine = without_threads(folder.path());
        assert_eq!(engine.estimates(), [(slot(1), counted(&engine, slot(1)))]);
        assert!(engine.data.records.counts().files.values().all(|file| file.live == 0));
    }
}

#[test]
fn the_cleaner_takes_no_replaced_value_for_a_damaged_one() {
    // The first file is full, and most of it is garbage.
    let (engine, _folder) = flushed(&[large(1, 1, 900_000), large(2, 1, 2000)]);
    engine.merge(&[large(1, 2, 900_000)]).unwrap();
    seal(&engine);
    assert!(workers::flush(&engine.data).unwrap());
    engine.merge(&[large(2, 3, 10)]).unwrap();
    assert!(cleaner::clean(&engine.data).unwrap());
    assert!(engine.data.writer.lock().damaged.is_empty());
}

#[test]
fn a_deferred_read_that_fails_stops_comparisons_and_flushes() {
    let (engine, _folder) = flushed(&[large(1, 1, 500)]);
    engine.merge(&[large(1, 2, 10)]).unwrap();
    let records = &engine.data.records;
    // A record that can't be parsed.
    let short =
        |seqno| InternalValue::from_components(stored_key(slot(1), b"1"), "short", seqno, ValueType::Value);
    records.tree.add(|seqno| std::iter::once(short(seqno))).unwrap();
    seal(&engine);
    assert!(engine.digests(slot(1)).is_err());
    assert!(records.flush().is_err());
}

#[test]
fn a_read_does_not_wait_while_the_list_of_tables_is_replaced() {
    let (engine, _folder) = flushed(&[large(1, 1, 10)]);
    let _as_during_a_sync = engine.data.records.tree.lock_list();
    assert!(engine.get(slot(1), b"1").unwrap().is_some());
}

#[test]
fn estimates_become_exact_without_a_flush() {
    let (engine, _folder) = fresh();
    engine.merge(&[large(1, 1, 10)]).unwrap();
    flush(&engine);
    engine.merge(&[large(1, 2, 10)]).unwrap();
    until("the key counts once", || estimated_keys(&engine) == 1);
}

#[test]
fn stats_are_exact_while_writes_and_flushes_go_on() {
    let (engine, _folder) = fresh();
    let write = |hlc: u64| engine.merge(&[large(hlc % 100, hlc, 500)]).unwrap();
    (1..=100).for_each(|hlc| _ = write(hlc));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (101..600).for_each(|hlc| _ = write(hlc)));
        while !writer.is_finished() {
            assert_eq!(engine.stats(slot(1)).keys, 100);
            std::thread::yield_now();
        }
    });
    assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
}

#[test]
fn stats_wait_for_the_deferred_reads_of_another_thread() {
    let writes =
        |hlc| -> Vec<_> { (0..2000).map(|key| entry(1, format!("{key}"), hlc, Some("v"))).collect() };
    let (engine, _folder) = flushed(&writes(1));
    // The first batch has sealed a memtable by itself.
    engine.data.records.flush().unwrap();
    engine.merge(&writes(2)).unwrap();
    let start = std::sync::Barrier::new(4);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                start.wait();
                assert_eq!(engine.stats(slot(1)).keys, 2000);
            });
        }
    });
}

#[test]
fn writes_of_one_key_are_flushed_too_so_that_a_start_repeats_few() {
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    for hlc in 1..100 {
        engine.merge(&[large(1, hlc, 900)]).unwrap();
    }
    assert_eq!(engine.data.records.sealed(), 1);
}
