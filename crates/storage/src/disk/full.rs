//! What the engine does on a full disk.
//!
//! Another program can fill the disk at any moment, so no check in advance is enough. A write that doesn't fit is
//! undone, and fails with [`StorageError::NoSpace`]. The engine still serves reads, and takes writes again as soon as
//! they fit. Its own threads wait for space.
//!
//! Freeing space takes some space first: for the frame that removes records, for a flush, and for the values that the
//! cleaner moves. This work may use the engine's [`Spare`]. So may the entries of logs that are on their way when the
//! disk fills up. If one still doesn't fit, that poisons the engine, and the node opens it again.
//!
//! A *sync* that finds the disk full can't be undone, so it poisons the engine like any other failed sync.

use super::data::Data;
use super::journal;
use crate::StorageError;
use crate::spare::Spare;
use parking_lot::{Mutex, RwLock};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The largest spare. That is enough to remove some hundred thousand records.
const MOST_SPARE: u64 = 16 << 20;

/// The reserve has space for this many spares.
const SPARES_IN_RESERVE: u64 = 8;

/// Refilling the spare leaves this much free, so that it doesn't take what a vault on the same disk has just released.
const LEFT_FREE: u64 = 4 << 20;

/// The space that work needs beside its data: the rest of the last blocks, and a new list of tables.
const OVERHEAD: u64 = 64 << 10;

/// The disk counts as full for this long after it has refused a write, whatever it reports. A quota doesn't show in
/// the free space.
const FULL_FOR: Duration = Duration::from_secs(5);

/// See the module's documentation.
pub(super) struct Shortage {
    spare: Spare,
    /// Shared by the work that uses released space, so that no refill takes that away.
    using_spare: RwLock<()>,
    refused_at: Mutex<Option<Instant>>,
    /// Whether flushes wait for space.
    pub(super) stops_flushes: AtomicBool,
    /// Whether compactions wait for space.
    pub(super) stops_compactions: AtomicBool,
}

impl Shortage {
    /// The spare is in the folder of the tree, where earlier versions ignore unknown files.
    pub(super) fn new(tree: &Path) -> Self {
        let (using_spare, refused_at, stops_flushes, stops_compactions) = Default::default();
        Shortage { spare: Spare::of(tree), using_spare, refused_at, stops_flushes, stops_compactions }
    }
}

impl Data {
    /// The free space on the disk, with the spare. Without inodes for new files, that is none.
    pub(super) fn free_bytes(&self) -> Result<u64, StorageError> {
        /// Enough for the journals and tables of what the node has accepted.
        const LEAST_INODES: u64 = 64;
        let disk = rustix::fs::statvfs(&self.folder).map_err(std::io::Error::from);
        let disk = disk.map_err(|error| journal::failed("reading the free space of", &self.folder, error))?;
        // Some file systems have no fixed number of inodes, and report 0.
        if disk.f_files > 0 && disk.f_favail < LEAST_INODES {
            return Ok(0);
        }
        Ok(disk.f_bavail * disk.f_frsize + self.shortage.spare.bytes())
    }

    /// Notes that the disk has refused a write.
    pub(super) fn note_refusal(&self) {
        *self.shortage.refused_at.lock() = Some(Instant::now());
    }

    /// Whether it has done so lately.
    pub(super) fn has_refused_lately(&self) -> bool {
        self.shortage.refused_at.lock().is_some_and(|at| at.elapsed() < FULL_FOR)
    }

    /// Does work that frees space, and writes up to `bytes` for that. If the disk is full, it tries once more with
    /// space from the spare.
    pub(super) fn with_spare<T>(
        &self,
        bytes: u64,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let first = work();
        if !matches!(first, Err(StorageError::NoSpace { .. })) || !self.has_room_for(bytes)? {
            return first;
        }
        self.note_refusal();
        let _no_refill = self.shortage.using_spare.read();
        if self.shortage.spare.release(bytes + OVERHEAD) { work() } else { first }
    }

    /// Whether work of this size fits, with the spare.
    pub(super) fn has_room_for(&self, bytes: u64) -> Result<bool, StorageError> {
        Ok(self.free_bytes()? >= bytes + OVERHEAD)
    }

    /// Lets the spare grow to its size, as far as the disk has space. Only the engine of a node has one.
    pub(super) fn refill_spare(&self) {
        let (reserve, spare) = (self.reserve.load(Ordering::Relaxed), &self.shortage.spare);
        let size = if reserve == u64::MAX { 0 } else { MOST_SPARE.min(reserve / SPARES_IN_RESERVE) };
        if spare.bytes() < size
            && let Some(_unused) = self.shortage.using_spare.try_write()
            && let Ok(free) = self.free_bytes()
        {
            spare.refill(size.min(free.saturating_sub(LEFT_FREE)));
        }
    }

    /// The error of a write that would have to wait for flushes or compactions which wait for space.
    pub(super) fn no_space(&self) -> StorageError {
        journal::failed("writing to", &self.folder, std::io::ErrorKind::StorageFull.into())
    }
}
