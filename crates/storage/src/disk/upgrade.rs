//! Takes over the folder of data format 1, which fjall wrote.
//!
//! Fjall keeps the records in a tree of the same kind, so its tables stay as they are. Only its journal is written into
//! the tree, and then deleted. The conversion can be interrupted at any point, and goes on at the next start.

use super::folder::{names, unreadable};
use super::journal::Journal;
use super::{JOURNAL, TREE, checkpoint, synced, tree};
use crate::StorageError;
use crate::vault::sync_folder;
use fjall::{Database, KeyspaceCreateOptions};
use lsm_tree::AbstractTree;
use std::fs;
use std::path::{Path, PathBuf};

/// The keyspace with all records.
const KEYSPACE: &str = "records";

/// The folder of all keyspaces.
const KEYSPACES: &str = "keyspaces";

/// The file that marks a folder of fjall.
const VERSION: &str = "version";

/// Whether fjall creates files with this name.
pub(super) fn is_old(name: &str) -> bool {
    [VERSION, KEYSPACES].contains(&name) || is_journal(name)
}

fn is_journal(name: &str) -> bool {
    name.ends_with(".jnl")
}

/// Whether a folder has files of data format 1.
pub(super) fn is_needed(folder: &Path) -> Result<bool, StorageError> {
    Ok(names(folder)?.iter().any(|name| is_old(name)))
}

/// Converts a folder of data format 1. Does nothing in any other folder.
pub(super) fn convert(folder: &Path) -> Result<(), StorageError> {
    let old: Vec<String> = names(folder)?.into_iter().filter(|name| is_old(name)).collect();
    if old.is_empty() {
        return Ok(());
    }
    let done = folder.join(TREE).exists();
    // Fjall keeps the names of keyspaces in one of its own, with the number 0.
    if !done && names(&folder.join(KEYSPACES))?.iter().any(|name| name != "0") {
        if !old.iter().any(|name| name == VERSION) || !old.iter().any(|name| is_journal(name)) {
            return Err(StorageError::corrupt(format!("{} has lost files", folder.display())));
        }
        tracing::info!(target: "thrifty::news", "converting the data in {} to a new format", folder.display());
        let tree = flush(folder)?;
        let journal = folder.join(JOURNAL);
        Journal::create(&journal).map_err(|error| unreadable(&journal, error))?;
        sync_folder(&journal)?;
        fs::rename(&tree, folder.join(TREE)).map_err(|error| unreadable(&tree, error))?;
    } else if !done {
        // Without another keyspace nothing was ever stored. But if the journal has data, the keyspaces were lost.
        for name in old.iter().filter(|name| is_journal(name)) {
            let journal = fs::read(folder.join(name)).map_err(|error| unreadable(folder, error))?;
            if journal.iter().any(|&byte| byte != 0) {
                return Err(StorageError::corrupt(format!("{} has lost its keyspaces", folder.display())));
            }
        }
    }
    // Also if an earlier process has moved the tree: it may have ended before this.
    sync_folder(folder)?;
    for name in old {
        let path = folder.join(name);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| unreadable(&path, error))?;
    }
    Ok(())
}

/// Writes everything in fjall's journal into the tree. Returns the tree's folder.
pub(super) fn flush(folder: &Path) -> Result<PathBuf, StorageError> {
    let database = Database::builder(folder).manual_journal_persist(true).open();
    let database = database.map_err(|error| failed(folder, error))?;
    if !database.keyspace_exists(KEYSPACE) {
        return Err(StorageError::Foreign { what: folder.display().to_string() });
    }
    let records = database.keyspace(KEYSPACE, KeyspaceCreateOptions::default);
    let records = records.map_err(|error| failed(folder, error))?;
    let number = records.get(checkpoint::KEY).map_err(|error| failed(folder, error))?;
    let number = number.and_then(|number| number.as_ref().try_into().ok()).map_or(0, u64::from_be_bytes);
    // Fails if the journal is damaged.
    synced::Synced::open(folder, number)?;
    let tree = &records.tree;
    tree.rotate_memtable();
    tree.flush(&tree.get_flush_lock(), 0).map_err(|error| tree::failed("flushing", folder, error))?;
    Ok(records.path().to_owned())
}

fn failed(folder: &Path, error: fjall::Error) -> StorageError {
    match error {
        fjall::Error::Io(source) => tree::failed("converting", folder, lsm_tree::Error::Io(source)),
        fjall::Error::Storage(error) => tree::failed("converting", folder, error),
        fjall::Error::Locked => StorageError::InUse { what: folder.display().to_string() },
        error => {
            StorageError::corrupt(format!("converting the engine in {} failed: {error}", folder.display()))
        }
    }
}
