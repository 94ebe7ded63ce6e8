//! Detects at start that synced writes are missing.
//!
//! After a crash, the journal ends at the first frame that isn't whole. That is right for an incomplete last write, but
//! not for a damaged bit. So after each sync, the number of the last durable batch is saved in a file beside the
//! journal. If the journal ends with a lower number, acknowledged writes are missing.
//!
//! The file is synced only when it is made. If the process is killed, the operating system still writes it. After a
//! power cut it may be old. So its number may be too low, but is never too high. Earlier versions never synced it, so a
//! missing file is no proof of damage.

use super::journal::is_damage;
use crate::{StorageError, medium};
use parking_lot::Mutex;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Seek, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The file's name.
pub(super) const NAME: &str = "synced";

/// The number of the last batch that is durable, kept in a file.
pub(super) struct Synced {
    last: Mutex<(u64, File)>,
    /// The last number that was saved since the file was opened.
    noted: AtomicU64,
}

impl Synced {
    /// Opens or creates the file. `in_tree` is the number of the last batch in the tree. Fails if the file has a higher
    /// one.
    pub(super) fn open(folder: &Path, in_tree: u64) -> Result<Self, StorageError> {
        let path = folder.join(NAME);
        let io = |error| StorageError::io(format!("opening {} failed", path.display()), error);
        let noted = Synced::read(folder)?;
        if let Some(noted) = noted.filter(|noted| *noted > in_tree) {
            return Err(StorageError::corrupt(format!(
                "the journal in {} is damaged: synced batches of writes are missing at its end, {} in all",
                folder.display(),
                noted - in_tree
            )));
        }
        let file =
            if noted.is_some() { OpenOptions::new().write(true).open(&path) } else { create(&path, 0) };
        let file = file.map_err(io)?;
        Ok(Synced { last: Mutex::new((in_tree, file)), noted: AtomicU64::new(0) })
    }

    /// The number in the file; `None` if the file is missing or damaged.
    pub(super) fn read(folder: &Path) -> Result<Option<u64>, StorageError> {
        let path = folder.join(NAME);
        match fs::read(&path) {
            Ok(bytes) => Ok(parse(&bytes)),
            Err(error) if is_damage(&error) => Ok(None),
            Err(error) => Err(StorageError::io(format!("reading {} failed", path.display()), error)),
        }
    }

    /// Replaces the file if it is damaged on the disk. Returns whether it was.
    pub(super) fn mend(&self, folder: &Path) -> std::io::Result<bool> {
        let path = folder.join(NAME);
        let (last, file) = &mut *self.last.lock();
        let is_damaged =
            medium::read(&path).map_or_else(|error| is_damage(&error), |it| parse(&it).is_none());
        if is_damaged {
            *file = create(&path, *last)?;
        }
        Ok(is_damaged)
    }

    /// The last batch that was made durable since the start; 0 if there was none.
    pub(super) fn noted(&self) -> u64 {
        self.noted.load(Ordering::Acquire)
    }

    /// Saves that all batches up to this one are durable.
    pub(super) fn note(&self, number: u64) -> std::io::Result<()> {
        let mut noted = self.last.lock();
        let (last, file) = &mut *noted;
        if number > *last {
            match file.rewind().and_then(|()| file.write_all(&bytes(number))) {
                // The number in the file may be too low, and the batches are durable without it.
                Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {}
                written => written?,
            }
            *last = number;
            self.noted.store(number, Ordering::Release);
        }
        Ok(())
    }
}

/// Makes a new file with this number, in place of a damaged one.
fn create(path: &Path, number: u64) -> std::io::Result<File> {
    let _may_be_missing = fs::remove_file(path);
    let mut file = File::create(path)?;
    let _or_at_the_next_start = file.write_all(&bytes(number)).and_then(|()| file.sync_data());
    Ok(file)
}

/// The number and its complement, so that a damaged file is recognized and ignored.
fn bytes(number: u64) -> [u8; 16] {
    (u128::from(number) << 64 | u128::from(!number)).to_be_bytes()
}

fn parse(found: &[u8]) -> Option<u64> {
    let (number, _) = found.split_first_chunk()?;
    let number = u64::from_be_bytes(*number);
    (found == bytes(number)).then_some(number)
}
