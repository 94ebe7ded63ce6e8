//! Folders of data format 1 are converted.

use super::*;
use fjall::compaction::Leveled;
use lsm_tree::AbstractTree;

/// Writes records with fjall, as data format 1 did.
fn format_1(folder: &Path, options: KeyspaceCreateOptions, records: &[Entry]) -> (Database, fjall::Keyspace) {
    let database = Database::builder(folder).open().unwrap();
    let keyspace = database.keyspace("records", || options).unwrap();
    for entry in records {
        let mut encoded = Vec::new();
        codec::encode(&entry.record, &mut encoded);
        keyspace.insert(stored_key(entry.slot, &entry.key), encoded).unwrap();
    }
    keyspace.insert(checkpoint::KEY, 7_u64.to_be_bytes()).unwrap();
    (database, keyspace)
}

#[test]
fn data_of_format_1_is_taken_over_even_if_that_is_interrupted() {
    let old = tempfile::tempdir().unwrap();
    let records = [entry(1, "a", 1, Some("one")), large(2, 5, 50_000), entry(2, "a", 3, None)];
    drop(format_1(old.path(), KeyspaceCreateOptions::default(), &records));
    let interrupted: [&dyn Fn(&Path); 4] = [
        &|_| {},
        // After the records were written into the tree.
        &|folder| _ = upgrade::flush(folder).unwrap(),
        // After the tree has its new name.
        &|folder| {
            let tree = upgrade::flush(folder).unwrap();
            journal::Journal::create(&folder.join(JOURNAL)).unwrap();
            fs::rename(tree, folder.join(TREE)).unwrap();
        },
        // After the old files are gone.
        &|folder| upgrade::convert(folder).unwrap(),
    ];
    for (at, interrupt) in interrupted.into_iter().enumerate() {
        let folder = tempfile::tempdir().unwrap();
        copy(old.path(), folder.path());
        interrupt(folder.path());
        for batches in 7..10 {
            let engine = DiskEngine::start(folder.path().to_owned(), true, Some(0)).unwrap();
            assert_eq!(engine.batches().written, batches, "{at}");
            for entry in &records {
                assert_eq!(engine.get(entry.slot, &entry.key).unwrap().as_ref(), Some(&entry.record));
            }
            assert_eq!(engine.newest_at_open(), 5);
            assert_eq!(engine.stats(slot(1)), counted(&engine, slot(1)));
            engine.merge(&[entry(3, format!("{batches}"), 1, Some("new"))]).unwrap();
        }
        let names = folder::names(folder.path()).unwrap();
        assert!(!names.iter().any(|name| upgrade::is_old(name)), "{names:?}");
    }
}

#[test]
fn an_empty_folder_of_format_1_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let database = Database::builder(folder.path()).open().unwrap();
    let interrupted = tempfile::tempdir().unwrap();
    copy(folder.path(), interrupted.path());
    assert_eq!(open(interrupted.path()).unwrap().slots(), []);
    let nameless = tempfile::tempdir().unwrap();
    copy(folder.path(), nameless.path());
    fs::create_dir(nameless.path().join("keyspaces/1")).unwrap();
    std::assert_matches!(open(nameless.path()).err().unwrap(), StorageError::Foreign { .. });
    drop((database.keyspace("records", KeyspaceCreateOptions::default).unwrap(), database));
    for _ in 0..2 {
        let engine = DiskEngine::start(folder.path().to_owned(), true, Some(0)).unwrap();
        assert_eq!(engine.slots(), []);
    }
}

#[test]
fn a_folder_where_fjall_blocked_writes_takes_them_again() {
    let folder = tempfile::tempdir().unwrap();
    // Fjall's own threads compact only with more runs than those at which it blocks writes.
    let never = Arc::new(Leveled::default().with_l0_threshold(u8::MAX));
    let options = KeyspaceCreateOptions::default().compaction_strategy(never);
    let (database, records) = format_1(folder.path(), options, &[]);
    while records.tree.l0_run_count() < 30 {
        // Tables with the same key can't be in one run.
        records.insert(checkpoint::KEY, 0_u64.to_be_bytes()).unwrap();
        records.rotate_memtable_and_wait().unwrap();
    }
    drop((records, database));
    let engine = open(folder.path()).unwrap();
    engine.merge(&[entry(1, "a", 1, Some("v"))]).unwrap();
}
