//! The data of a running engine, which its threads share.

use super::TREE;
use super::folder::Locked;
use super::full::Shortage;
use super::journal::{self, Frame, Journal, Position, ValuePointer};
use super::records::{Before, Records, Writer};
use super::snapshot::DiskSnapshot;
use super::values::MOST_DAMAGED;
use crate::StorageError;
use crate::engine::NewRecord;
use crate::engine::table::{Hashed, WARMED};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{OnceLock, Weak};
use std::thread::{panicking, sleep};
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::token::{Slot, Token};

/// A memtable is at least this many times as large as the checkpoint that is added to it.
const CHECKPOINTS_PER_MEMTABLE: u64 = 8;

/// The memtable is also flushed when the journal has grown by this many files, because a start reads them all.
const FILES_TO_REPLAY: u32 = 4;

/// With more runs than this in level 0 of the tree, compactions are late, and writes are delayed.
pub(super) const FEW_RUNS: usize = 8;

/// With so many runs, writes wait.
const MOST_RUNS: usize = 20;

/// With so many sealed memtables, writes wait.
const MOST_SEALED: usize = 3;

/// The delay of a batch of writes for each run above [`FEW_RUNS`]. Writes that wait look again after the same time.
const DELAY: Duration = Duration::from_millis(2);

/// The start of the error of a write to the journal.
const WRITING: &str = "writing to the journal in";

/// A change of one key.
pub(super) struct KeyChange<'a> {
    pub(super) slot: Slot,
    pub(super) token: Token,
    pub(super) key: Hashed<'a>,
    pub(super) before: Before,
    /// The new record; `None` removes the key.
    pub(super) record: Option<NewRecord<'a>>,
}

/// The values of a batch that are in the last file of the journal already, by the indexes of their changes.
pub(super) type SharedValues = BTreeMap<usize, ValuePointer>;

/// See the module's documentation.
pub(super) struct Data {
    pub(super) folder: PathBuf,
    /// The size of the disk.
    pub(super) disk_bytes: u64,
    pub(super) records: Records,
    pub(super) journal: Journal,
    /// Locked while a merge reads, decides and writes, so that no two merges decide on the same state. Reads, syncs and
    /// checks don't lock it.
    ///
    /// After about a millisecond, this lock goes to the thread that has waited longest. Otherwise a thread that copies
    /// a segment page by page could hold up all others.
    pub(super) writer: Mutex<Writer>,
    /// The number of the last batch.
    pub(super) batches: AtomicU64,
    /// The number of the file where the journal ended in the last checkpoint that is in a table. The files before it
    /// are only needed for their values.
    pub(super) flushed: AtomicU32,
    /// The space that the node keeps free.
    pub(super) reserve: AtomicU64,
    /// Whether the disk is nearly full, so that even a little garbage is cleaned.
    pub(super) short_of_space: AtomicBool,
    /// The stored keys whose values can't be read.
    pub(super) damaged: Mutex<BTreeSet<Vec<u8>>>,
    /// The last place in the journal at which a read has found damage, until a checkpoint follows it.
    pub(super) damaged_at: Mutex<Option<Position>>,
    pub(super) snapshots: Mutex<Vec<Weak<DiskSnapshot>>>,
    pub(super) shortage: Shortage,
    /// Set by the first failure after which nothing may be written.
    poison: OnceLock<Poison>,
    pub(super) stopped: AtomicBool,
    /// Mutants are planted per thread, so the thread that opens the engine reads these for the others.
    pub(super) deletes_unsynced: bool,
    pub(super) flushes_unsynced: bool,
    /// Wakes the engine's own threads.
    changed: (Mutex<()>, Condvar),
    /// Whether these [rest](Data::rest).
    rests: AtomicBool,
    /// Dropped last.
    _lock: Locked,
}

/// Why an engine is poisoned.
enum Poison {
    /// The disk was full. A new start may succeed.
    NoSpace,
    Other,
}

/// The right to write.
pub(super) struct Turn<'a> {
    data: &'a Data,
    writer: MutexGuard<'a, Writer>,
}

impl Deref for Turn<'_> {
    type Target = Writer;

    fn deref(&self) -> &Writer {
        &self.writer
    }
}

impl DerefMut for Turn<'_> {
    fn deref_mut(&mut self) -> &mut Writer {
        &mut self.writer
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        // The panic may have left a change half done.
        if panicking() {
            _ = self.data.poison.set(Poison::Other);
        }
    }
}

impl Data {
    pub(super) fn new(
        folder: &Path,
        disk_bytes: u64,
        lock: Locked,
        (records, writer): (Records, Writer),
        journal: Journal,
    ) -> Self {
        Data {
            folder: folder.to_owned(),
            disk_bytes,
            records,
            journal,
            batches: writer.batches.into(),
            flushed: writer.sealed.file.into(),
            writer: Mutex::new(writer),
            reserve: AtomicU64::new(u64::MAX),
            short_of_space: AtomicBool::new(false),
            damaged: Mutex::default(),
            damaged_at: Mutex::default(),
            snapshots: Mutex::default(),
            shortage: Shortage::new(&folder.join(TREE)),
            poison: OnceLock::new(),
            stopped: AtomicBool::new(false),
            deletes_unsynced: planted(Mutant::EngineDeletedUnsynced),
            flushes_unsynced: planted(Mutant::EngineSealedUnsynced),
            changed: Default::default(),
            rests: AtomicBool::new(false),
            _lock: lock,
        }
    }

    pub(super) fn check_poison(&self) -> Result<(), StorageError> {
        match self.poison.get() {
            None => Ok(()),
            Some(Poison::NoSpace) => Err(self.no_space().with_unknown_effect()),
            Some(Poison::Other) => Err(StorageError::Poisoned { what: self.folder.display().to_string() }),
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Fails if the thread that flushes may have ended.
    fn check_flusher(&self) -> Result<(), StorageError> {
        match self.is_stopped() {
            true => Err(StorageError::Poisoned { what: self.folder.display().to_string() }),
            false => self.check_poison(),
        }
    }

    /// Poisons the engine if a write failed.
    pub(super) fn written<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        result.map_err(|error| {
            _ = self.poison.set(if error.lacks_space() { Poison::NoSpace } else { Poison::Other });
            error.with_unknown_effect()
        })
    }

    /// The same for a write that has changed nothing if it fails with [`StorageError::NoSpace`].
    pub(super) fn written_or_refused<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        match result {
            refused @ Err(StorageError::NoSpace { .. }) => refused,
            result => self.written(result),
        }
    }

    /// Poisons the engine if a write to the journal failed.
    pub(super) fn journaled<T>(&self, doing: &str, result: io::Result<T>) -> Result<T, StorageError> {
        self.written(result.map_err(|error| journal::failed(doing, &self.folder, error)))
    }

    /// Waits for flushes and compactions that are late, and for the turn of a write. Fails if the engine is poisoned,
    /// or if they wait for space.
    pub(super) fn turn(&self) -> Result<Turn<'_>, StorageError> {
        loop {
            self.check_flusher()?;
            let runs = self.records.tree.shape().new_runs;
            let lacks_space = if self.records.sealed() >= MOST_SEALED {
                &self.shortage.stops_flushes
            } else if runs >= MOST_RUNS {
                &self.shortage.stops_compactions
            } else {
                sleep(DELAY * runs.saturating_sub(FEW_RUNS) as u32);
                break;
            };
            if lacks_space.load(Ordering::Relaxed) {
                self.note_refusal();
                return Err(self.no_space());
            }
            sleep(DELAY);
        }
        self.lock_writer()
    }

    /// The turn for sealing a memtable; `None` if one more would make writes wait.
    pub(super) fn turn_at_once(&self) -> Result<Option<Turn<'_>>, StorageError> {
        let is_late =
            self.records.sealed() + 1 >= MOST_SEALED || self.records.tree.shape().new_runs > FEW_RUNS;
        (!is_late).then(|| self.lock_writer()).transpose()
    }

    fn lock_writer(&self) -> Result<Turn<'_>, StorageError> {
        let turn = Turn { data: self, writer: self.writer.lock() };
        // Checked under the lock. Otherwise this write could follow one that has just failed.
        self.check_poison().map(|()| turn)
    }

    /// Writes changes of different keys as one batch. They are visible on return. `frees` says that they free space
    /// or belong to a log, so that they may use the spare.
    pub(super) fn commit(
        &self,
        writer: &mut Turn<'_>,
        changes: &[KeyChange<'_>],
        shared: &SharedValues,
        frees: bool,
    ) -> Result<(), StorageError> {
        if changes.is_empty() {
            return Ok(());
        }
        let written = changes.iter().enumerate().map(|(at, change)| journal::Written {
            slot: change.slot,
            key: change.key.bytes(),
            record: change.record.as_deref(),
            pointer: shared.get(&at),
        });
        let frame = Frame::new(writer.batches + 1, written);
        let mut append = || self.append(writer, &frame, shared.is_empty());
        let start = if frees { self.with_spare(frame.bytes().into(), append) } else { append() };
        let start = start.inspect_err(|_| self.note_refusal())?;
        writer.batches += 1;
        let mut counts = self.records.counts_mut();
        counts.files.entry(start.file).or_default();
        let full = self.sizes().memtable.max(CHECKPOINTS_PER_MEMTABLE * counts.checkpoint_bytes());
        drop(counts);
        for (at, (found, change)) in frame.changes(start).zip(changes).enumerate() {
            if at % WARMED == 0 && at + 1 < changes.len() {
                let next = || changes[at..].iter().take(WARMED);
                self.records.warm_counts(next().map(|change| (change.slot, change.token)));
                self.records.warm_active(next().map(|change| (change.slot, change.key)));
            }
            let KeyChange { slot, token, key, before, .. } = *change;
            self.written(
                found.and_then(|found| self.records.apply(writer, found, (slot, token, key), before)),
            )?;
        }
        self.batches.store(writer.batches, Ordering::Release);
        if self.rests.load(Ordering::Relaxed) {
            self.rests.store(false, Ordering::Relaxed);
            self.wake();
        }
        let mut damaged = self.damaged.lock();
        let is_lost = |change: &KeyChange<'_>| change.record.as_ref().is_some_and(|record| record.is_lost());
        if !damaged.is_empty() || changes.iter().any(is_lost) {
            for (found, change) in frame.changes(start).flatten().zip(changes) {
                match is_lost(change) && damaged.len() < MOST_DAMAGED {
                    true => damaged.insert(found.key.to_vec()),
                    false => damaged.remove(found.key),
                };
            }
        }
        drop(damaged);
        if self.records.is_full(full) || start.file - writer.sealed.file >= FILES_TO_REPLAY {
            self.seal(writer);
        }
        Ok(())
    }

    /// Appends a frame to the journal. Returns where it starts.
    fn append(
        &self,
        writer: &mut Turn<'_>,
        frame: &Frame,
        may_begin_file: bool,
    ) -> Result<Position, StorageError> {
        let end = self.journal.end();
        if may_begin_file && end.at > 0 && end.at.saturating_add(frame.bytes()) > self.sizes().journal_file {
            self.begin_journal_file(writer)?;
        }
        let start = self.journal.append(frame).map_err(|error| journal::failed(WRITING, &self.folder, error));
        if matches!(start, Err(StorageError::NoSpace { .. })) {
            // Zeros could complete the part that was written, and a start would then find a write that was refused.
            self.journaled(WRITING, self.journal.cut_off())?;
        }
        self.written_or_refused(start)
    }

    fn begin_journal_file(&self, _writer: &mut Turn<'_>) -> Result<(), StorageError> {
        self.journaled(WRITING, self.journal.cut_off())?;
        let end = self.journal.begin_file().map_err(|error| journal::failed(WRITING, &self.folder, error));
        let end = self.written_or_refused(end)?;
        self.records.counts_mut().files.entry(end.file).or_default().bytes = end.at.into();
        // The next file has to be prepared.
        self.wake();
        Ok(())
    }

    /// Seals the active memtable, and begins a new file of the journal. After the flush, the cleaner can free all
    /// garbage in the earlier ones.
    pub(super) fn seal_with_journal(&self) -> Result<(), StorageError> {
        let mut writer = self.turn()?;
        if self.journal.end().at > 0 {
            self.with_spare(0, || self.begin_journal_file(&mut writer))?;
        }
        self.seal_changes(&mut writer);
        Ok(())
    }

    /// Seals the active memtable, unless the last checkpoint covers the whole journal.
    pub(super) fn seal_changes(&self, writer: &mut Turn<'_>) {
        if writer.sealed != self.journal.end() {
            self.seal(writer);
        }
    }

    /// Seals the active memtable if the journal is damaged after the last checkpoint. The next start would otherwise
    /// lose all changes from there on.
    pub(super) fn seal_after_damage(&self) -> Result<(), StorageError> {
        if self.damaged_at.lock().is_none() {
            return Ok(());
        }
        let mut writer = self.turn()?;
        let at = self.damaged_at.lock().take();
        if at >= Some(writer.sealed) {
            self.seal(&mut writer);
        }
        Ok(())
    }

    /// Goes on with a new file of the journal and a checkpoint, if the last file can't be read at its end. Returns
    /// whether it has done so.
    pub(super) fn mend_journal_end(&self) -> Result<bool, StorageError> {
        if !self.journal.is_end_damaged() {
            return Ok(false);
        }
        let mut writer = self.turn()?;
        self.begin_journal_file(&mut writer)?;
        self.seal(&mut writer);
        Ok(true)
    }

    /// Waits until no memtable is sealed. Fails if the flushes wait for space.
    pub(super) fn wait_for_flushes(&self) -> Result<(), StorageError> {
        while self.records.sealed() > 0 {
            self.check_flusher()?;
            if self.shortage.stops_flushes.load(Ordering::Relaxed) {
                return Err(self.no_space());
            }
            self.wait(DELAY);
        }
        Ok(())
    }

    /// Seals the active memtable with a checkpoint. The engine's threads then flush it.
    pub(super) fn seal(&self, writer: &mut Turn<'_>) {
        self.records.seal(writer, self.journal.end());
        self.wake();
    }

    /// Wakes the engine's threads.
    pub(super) fn wake(&self) {
        let _no_thread_between_its_last_look_and_its_wait = self.changed.0.lock();
        self.changed.1.notify_all();
    }

    /// Waits until there may be something to do, but not longer than this.
    pub(super) fn wait(&self, most: Duration) {
        self.wait_with(self.changed.0.lock(), most);
    }

    /// The same, but the next write ends it, too.
    pub(super) fn rest(&self, most: Duration) {
        // A write that sees the flag gets the lock only when this thread waits.
        let changed = self.changed.0.lock();
        self.rests.store(true, Ordering::Relaxed);
        self.wait_with(changed, most);
    }

    fn wait_with(&self, mut changed: MutexGuard<'_, ()>, most: Duration) {
        if !self.is_stopped() {
            self.changed.1.wait_for(&mut changed, most);
        }
    }
}
