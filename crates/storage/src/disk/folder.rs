//! Checks the engine's folder before it is opened.

use super::lost::{DAMAGED, HEALED, LOST, SALVAGED};
use super::{JOURNAL, LOCK, TREE, synced, upgrade};
use crate::StorageError;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;

/// Creates the folder if it is missing. Refuses one with other files.
pub(super) fn prepare(folder: &Path) -> Result<(), StorageError> {
    fs::create_dir_all(folder).map_err(|error| unreadable(folder, error))?;
    let ours = |name: &String| {
        [LOCK, TREE, JOURNAL, synced::NAME, LOST, HEALED, DAMAGED, SALVAGED].contains(&&**name)
            || upgrade::is_old(name)
    };
    match names(folder)?.iter().all(ours) {
        true => Ok(()),
        false => Err(StorageError::Foreign { what: folder.display().to_string() }),
    }
}

/// The lock on a folder.
pub(super) struct Locked(File);

impl Drop for Locked {
    /// Closing the file is not enough. A process that the program is just starting has a copy of it.
    fn drop(&mut self) {
        let _or_when_all_copies_are_closed = self.0.unlock();
    }
}

/// Locks the folder until the result is dropped.
pub(super) fn lock(folder: &Path) -> Result<Locked, StorageError> {
    let file = File::options().write(true).create(true).truncate(false).open(folder.join(LOCK));
    let file = file.map_err(|error| unreadable(folder, error))?;
    match file.try_lock() {
        Ok(()) => Ok(Locked(file)),
        Err(TryLockError::WouldBlock) => Err(StorageError::InUse { what: folder.display().to_string() }),
        Err(TryLockError::Error(error)) => Err(unreadable(folder, error)),
    }
}

/// The names in a folder; none if it is missing.
pub(super) fn names(folder: &Path) -> Result<Vec<String>, StorageError> {
    let listed = |entries: fs::ReadDir| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    match fs::read_dir(folder).and_then(listed) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| unreadable(folder, error)),
    }
}

pub(super) fn unreadable(path: &Path, error: std::io::Error) -> StorageError {
    StorageError::io(format!("looking into {} failed", path.display()), error)
}
