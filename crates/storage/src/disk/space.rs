//! How much of the disk the engine uses.
//!
//! The sizes of its files follow the size of the disk and the *reserve*, which the node keeps free. Deletes are
//! accepted until half of the reserve is used, so flushes, compactions and the cleaner have to fit into the other
//! half.
//!
//! Space that the engine no longer needs comes back as later writes cause flushes and compactions. [`shrink`] does the
//! same for a node that gets few writes.

use super::data::Data;
use super::journal::Position;
use super::{counts::Counts, tree::Shape};
use crate::StorageError;
use crate::memory_limit::shares;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The size of a memtable on the smallest disk. It is flushed when it is full.
const LEAST_MEMTABLE_BYTES: u64 = 16 << 10;

/// The size of a table, on the smallest and on a large disk. It is synced as a whole, and other syncs wait meanwhile.
const TABLE_BYTES: [u64; 2] = [64 << 10, 32 << 20];

/// The size of a journal file.
const JOURNAL_FILE_BYTES: [u64; 2] = [1 << 20, 128 << 20];

/// A disk has space for at least this many of each. So on a small disk, all of them are smaller.
const ON_DISK: u64 = 256;

/// The reserve has space for this many memtables or tables.
const TABLES_IN_RESERVE: u64 = 32;

/// The same for files of the journal. The cleaner writes up to one of them again before it deletes it.
const JOURNAL_FILES_IN_RESERVE: u64 = 8;

/// A compaction below level 0 writes up to about this many tables before it deletes the old ones. It merges one table
/// with those of the next level that have the same keys, and that level is ten times as large.
const TABLES_PER_COMPACTION: u64 = 13;

/// How often the engine looks for wasted space.
const SHRINK_EVERY: Duration = Duration::from_secs(5);

/// An engine is *busy* if its journal grows by more than this between two looks.
const BUSY_BYTES: u32 = 1 << 20;

/// The number of quiet looks after which an engine is no longer busy. They take a minute.
const BUSY_LOOKS: u32 = 12;

/// Less waste than this in the journal or in the tree is not worth freeing.
const LITTLE_WASTE: u64 = 4 << 20;

/// About what a record takes in a table, besides its key and its value.
const RECORD_BYTES: u64 = 40;

/// A larger tree is not rewritten just to shrink it. No other compaction runs meanwhile, so writes would have to wait.
const MOST_REWRITTEN: u64 = 4 << 30;

/// The sizes that depend on the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) memtable: u64,
    pub(super) table: u64,
    pub(super) journal_file: u32,
}

impl Sizes {
    pub(super) fn new(disk_bytes: u64, reserve: u64) -> Self {
        let size = |[least, most]: [u64; 2], in_reserve: u64| {
            (disk_bytes / ON_DISK).min(reserve / in_reserve).clamp(least, most)
        };
        Sizes {
            memtable: size([LEAST_MEMTABLE_BYTES, shares().memtable], TABLES_IN_RESERVE),
            table: size(TABLE_BYTES, TABLES_IN_RESERVE),
            journal_file: size(JOURNAL_FILE_BYTES, JOURNAL_FILES_IN_RESERVE) as u32,
        }
    }
}

impl Data {
    pub(super) fn sizes(&self) -> Sizes {
        Sizes::new(self.disk_bytes, self.reserve.load(Ordering::Relaxed))
    }

    /// The most space that the next compaction needs.
    pub(super) fn compaction_bytes(&self) -> u64 {
        let shape = self.records.tree.shape();
        shape.next_merge_bytes.max(TABLES_PER_COMPACTION * self.sizes().table).min(shape.bytes)
    }

    /// Rewrites the tree. The engine is poisoned if that fails, unless the new tables just didn't fit.
    pub(super) fn rewrite(&self) -> Result<(), StorageError> {
        let (tree, table) = (&self.records.tree, self.sizes().table);
        // After another error, the files may name the new tables while the tree still uses the old ones.
        self.written_or_refused(self.with_spare(tree.shape().bytes, || tree.rewrite(table)))
    }
}

/// What the live records need.
#[derive(Clone, Copy, Debug)]
struct Needed {
    records: u64,
    /// The size of their keys and values.
    data: u64,
    in_tree: u64,
}

impl Needed {
    fn of(counts: &Counts) -> Self {
        let (records, bytes) = counts
            .stats
            .values()
            .fold((0, 0), |(records, bytes), it| (records + it.records, bytes + it.bytes));
        let in_journal: u64 = counts.files.values().map(|usage| usage.live).sum();
        Needed { records, in_tree: (bytes + records * RECORD_BYTES).saturating_sub(in_journal), data: bytes }
    }

    /// Whether a third of a tree is waste. A tree without replaced records is not, whatever its size.
    fn is_far_below(self, tree: Shape) -> bool {
        tree.bytes > self.in_tree * 3 / 2 + LITTLE_WASTE && tree.items > self.records * 17 / 16 + 1
    }
}

/// Tells when to shrink. The flushes of a busy engine free its space anyway. Further ones would only move the keys that
/// are in use out of the memtable, so they wait unless much was deleted.
pub(super) struct Lull {
    /// The end of the journal at the last look.
    end: Position,
    busy_looks: u32,
    /// The most bytes of keys and values so far.
    most: u64,
}

impl Lull {
    /// `live` is the size of all keys and values.
    pub(super) fn new(end: Position, live: u64) -> Self {
        Lull { end, busy_looks: 0, most: live }
    }

    /// Looks at the engine. Returns whether it should shrink now.
    pub(super) fn has_come(&mut self, end: Position, live: u64) -> bool {
        let grown = if end.file == self.end.file { end.at.saturating_sub(self.end.at) } else { end.at };
        let is_busy = grown > BUSY_BYTES || end.file > self.end.file + 1;
        self.busy_looks = if is_busy { BUSY_LOOKS } else { self.busy_looks.saturating_sub(1) };
        (self.end, self.most) = (end, self.most.max(live));
        self.busy_looks == 0 || live < LITTLE_WASTE.max(self.most / 2)
    }
}

/// Waits for a [`Lull`], and then frees wasted space.
pub(super) fn shrink(data: &Data) -> Result<bool, StorageError> {
    let live = || Needed::of(&data.records.counts()).data;
    let mut lull = Lull::new(data.journal.end(), live());
    loop {
        let again = Instant::now() + SHRINK_EVERY;
        while Instant::now() < again && !data.is_stopped() {
            data.wait(again.saturating_duration_since(Instant::now()));
        }
        if data.is_stopped() || lull.has_come(data.journal.end(), live()) {
            return shrink_now(data).map(|()| true);
        }
    }
}

pub(super) fn shrink_now(data: &Data) -> Result<(), StorageError> {
    let needed = || Needed::of(&data.records.counts());
    let is_worth_rewriting = || {
        let (needed, tree) = (needed(), data.records.tree.shape());
        needed.is_far_below(tree) && tree.bytes <= MOST_REWRITTEN
    };
    if !(is_worth_rewriting() || is_journal_wasteful(data)) || data.is_stopped() {
        return Ok(());
    }
    data.seal_with_journal()?;
    data.wait_for_flushes()?;
    let has_space = |free| data.records.tree.shape().bytes.min(2 * needed().in_tree) < free / 2;
    if is_worth_rewriting() && has_space(data.free_bytes()?) {
        data.rewrite()?;
    }
    Ok(())
}

/// Whether the engine takes more than twice the size of its data, and much of that is in the last files of the journal.
/// The cleaner can free those only after a flush.
fn is_journal_wasteful(data: &Data) -> bool {
    let (end, flushed) = (data.journal.end(), data.flushed.load(Ordering::Acquire));
    let (mut all, mut waste) = (data.records.tree.shape().bytes, 0);
    let (needed, counts) = (data.files_of_snapshots(), data.records.counts());
    for (file, usage) in counts.files.iter().filter(|(file, _)| !needed.contains(file)) {
        let bytes = if *file == end.file { end.at.into() } else { usage.bytes };
        all += bytes;
        waste += if *file >= flushed { bytes.saturating_sub(usage.live) } else { 0 };
    }
    // Each flush also writes a checkpoint, and causes compactions. So it has to free a good part of all.
    all > 2 * (Needed::of(&counts).data + LITTLE_WASTE) && waste > LITTLE_WASTE.max(all / 8)
}
