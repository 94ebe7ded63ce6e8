//! Disk space that is set aside for the time when another program has filled the disk.
//!
//! A *spare* is a file of zeros. Its owner shortens it when a write finds the disk full, and lets it grow again later.
//! It may not help on file systems that compress or copy on write.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The name of the file.
const NAME: &str = "spare";

/// See the module's documentation. The owner must not refill it while it releases space.
#[derive(Debug)]
pub(super) struct Spare {
    path: PathBuf,
    bytes: AtomicU64,
}

impl Spare {
    /// The spare in a folder. It is empty if the folder has none yet.
    pub(super) fn of(folder: &Path) -> Self {
        let spare = Spare { path: folder.join(NAME), bytes: AtomicU64::new(0) };
        spare.measure();
        spare
    }

    /// Its size after the last change.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Frees up to this many bytes. Returns whether it has freed any.
    pub(super) fn release(&self, bytes: u64) -> bool {
        let before = self.measure();
        before > 0 && self.change(|file| file.set_len(before.saturating_sub(bytes))) < before
    }

    /// Gives its file another name, for a disk on which no file can be created. Returns whether it had a file.
    pub(super) fn move_to(&self, path: &Path) -> bool {
        let is_moved = std::fs::rename(&self.path, path).is_ok();
        self.measure();
        is_moved
    }

    /// Grows to this size, as far as the disk has space.
    pub(super) fn refill(&self, bytes: u64) {
        // Not every file system can allocate, and some allocate all or nothing.
        let grow = |mut file: &File| {
            allocate(file, bytes)
                .or_else(|_| file.write_all(&vec![0; bytes.saturating_sub(self.measure()) as usize]))
        };
        let before = self.measure();
        if bytes > before && self.change(grow) > before {
            // A start after a power cut may need it.
            for path in self.path.ancestors().take(2) {
                let _or_smaller_then = File::open(path).and_then(|file| file.sync_all());
            }
        }
    }

    /// Returns the new size.
    fn change(&self, change: impl FnOnce(&File) -> io::Result<()>) -> u64 {
        let file = File::options().append(true).create(true).open(&self.path);
        let _as_far_as_it_went = file.and_then(|file| change(&file));
        self.measure()
    }

    fn measure(&self) -> u64 {
        let bytes = self.path.metadata().map_or(0, |file| file.len());
        self.bytes.store(bytes, Ordering::Relaxed);
        bytes
    }
}

#[cfg(feature = "location")]
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    fs4::FileExt::allocate(file, bytes)
}

#[cfg(not(feature = "location"))]
fn allocate(_: &File, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
