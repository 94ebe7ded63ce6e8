//! Snapshots, while the engine replaces their files.

use super::*;
use crate::disk::cleaner::clean;
use crate::engine::Snapshot;

fn records(snapshot: &dyn Snapshot) -> Vec<(Bytes, Record)> {
    snapshot.scan(slot(1), Bound::Unbounded, usize::MAX).unwrap().records
}

#[test]
fn a_snapshot_keeps_its_tables_and_values_until_it_is_dropped() {
    let (engine, folder) = fresh();
    let write = |hlc| {
        for key in 0..60 {
            engine.merge(&[large(key, hlc, [100, 60_000][key as usize % 2])]).unwrap();
        }
        engine.data.seal_with_journal().unwrap();
        engine.data.wait_for_flushes().unwrap();
    };
    write(1);
    let (snapshot, expected) = (engine.snapshot().unwrap(), all(&engine, slot(1), 1 << 20));
    let tables = || fs::read_dir(folder.path().join("tree/tables")).unwrap().count();
    write(2);
    engine.data.rewrite().unwrap();
    while clean(&engine.data).unwrap() {}
    assert!(snapshot.takes_space() && files(&engine).contains(&1));
    assert_eq!(records(&*snapshot), expected);
    let with_snapshot = tables();
    drop(snapshot);
    assert!(tables() < with_snapshot);
    until("the old values are deleted", || !files(&engine).contains(&1));
}

#[test]
fn a_snapshot_gets_the_tables_after_its_own_flush_and_never_makes_writes_wait() {
    let folder = tempfile::tempdir().unwrap();
    let engine = without_threads(folder.path());
    let mut taken = Vec::new();
    for hlc in 1..=2 {
        engine.merge(&[large(1, hlc, 10)]).unwrap();
        taken.push((engine.snapshot().unwrap(), all(&engine, slot(1), 100)));
    }
    engine.merge(&[large(1, 3, 10)]).unwrap();
    assert!(matches!(engine.snapshot(), Err(StorageError::NoSnapshot { .. })));
    seal(&engine);
    while engine.data.records.flush().unwrap().is_some() {}
    taken.iter().for_each(|(snapshot, expected)| assert_eq!(records(&**snapshot), *expected));
}
