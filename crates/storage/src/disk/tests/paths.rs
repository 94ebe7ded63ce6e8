//! Folders outside the data that are deleted, such as that of an earlier release.

use super::*;
use crate::data_dir::{DataDir, DataDirError};
use std::env;
use std::process::Command;

#[test]
#[cfg(unix)]
fn tables_are_written_although_a_folder_on_the_way_was_deleted() {
    for path in ["gone/../data", "gone/link"] {
        let root = tempfile::tempdir().unwrap();
        ["gone", "data"].into_iter().for_each(|name| fs::create_dir(root.path().join(name)).unwrap());
        std::os::unix::fs::symlink("../data", root.path().join("gone/link")).unwrap();
        let directory = DataDir::open(root.path().join(path)).unwrap();
        let engine = open(&directory.engine_path()).unwrap();
        fs::remove_dir_all(root.path().join("gone")).unwrap();
        let write = entry(1, "a", 1, Some("one"));
        engine.merge(std::slice::from_ref(&write)).unwrap();
        flush(&engine);
        drop(engine);
        let engine = open(&directory.engine_path()).unwrap();
        assert_eq!(engine.get(slot(1), b"a").unwrap(), Some(write.record), "{path}");
    }
}

#[test]
fn opening_without_a_working_directory_fails_and_changes_nothing() {
    const IS_ALONE: &str = "THRIFTY_TEST_IS_ALONE";
    // All tests of a process share its working directory.
    if env::var_os(IS_ALONE).is_none() {
        let mut again = Command::new(env::current_exe().unwrap());
        let ran = again.args(["--exact", std::thread::current().name().unwrap()]).env(IS_ALONE, "1").output();
        let said = String::from_utf8(ran.unwrap().stdout).unwrap();
        assert!(said.contains("1 passed"), "{said}");
        return;
    }
    let (gone, folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    env::set_current_dir(&gone).unwrap();
    gone.close().unwrap();
    let error = open(folder.path()).err().unwrap();
    assert!(error.to_string().contains("the working directory is gone"), "{error}");
    assert!(below(folder.path()).unwrap().is_empty());
    std::assert_matches!(DataDir::open("../data"), Err(DataDirError::NoWorkingDirectory { .. }));
    env::set_current_dir("/").unwrap();
    open(folder.path()).unwrap();
}
