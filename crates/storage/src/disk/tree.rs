//! The tree: sorted files of records, the *tables*, which the crate `lsm-tree` writes and compacts.
//!
//! That crate holds one lock while it syncs a new list of tables, and takes the same lock for each read. So reads of a
//! key use a copy of the list, the [`Tables`], which is replaced after each change.
//!
//! The crate checks each block that it reads, but neither its list of tables nor whole files. This module does that.
//! When a read finds damage, it leaves the file `suspect`, with the number of the table if that is known. The next
//! start then checks that table, or all of them.

pub(super) mod list;
mod orphans;

use super::records::split_stored_key;
use crate::memory_limit::shares;
use crate::{StorageError, medium, open_files};
use list::List;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::compaction::Leveled;
use lsm_tree::config::{PartitioningPolicy, PinningPolicy};
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as Filter;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, DescriptorTable, Guard, SequenceNumberCounter};
use lsm_tree::{InternalValue, SeqNo, Slice, Table, TableId};
use orphans::{Changes, Outcome};
use parking_lot::{Mutex, RwLock};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use thrifty_core::ring::token::Segment;

/// The engine needs no old versions, so reads and compactions always use the newest.
const NEWEST: SeqNo = SeqNo::MAX;

/// A file is checked in pieces of this size.
const CHECKED_BYTES: usize = 1 << 20;

/// The file that names the list of tables, with its checksum.
pub(super) const CURRENT: &str = "current";

/// See the module's documentation.
pub(super) const SUSPECT: &str = "suspect";

/// The folder of the tables.
pub(super) const TABLES: &str = "tables";

/// The tables of a tree at one moment.
#[derive(Clone, Default)]
pub(super) struct Tables {
    /// The newest first. The tables of a run are in key order, and don't overlap.
    runs: Vec<Vec<Table>>,
    shape: Shape,
}

impl Tables {
    /// Whether a compaction has replaced any of them.
    pub(super) fn has_replaced(&self) -> bool {
        self.runs.iter().flatten().any(|table| table.is_deleted.load(Ordering::Acquire))
    }
}

/// How large a tree is.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Shape {
    /// The size of all tables.
    pub(super) bytes: u64,
    /// The records in them, with those that were replaced or removed.
    pub(super) items: u64,
    /// The runs in level 0. Each flush adds one.
    pub(super) new_runs: usize,
    /// The size of level 0 and of the level into which it is merged. One compaction writes all of that again.
    pub(super) next_merge_bytes: u64,
}

/// See the module's documentation.
pub(super) struct Tree {
    lsm: AnyTree,
    seqno: SequenceNumberCounter,
    tables: RwLock<Arc<Tables>>,
    /// Keeps an older list from replacing a newer one.
    publishing: Mutex<()>,
    changes: Mutex<Changes>,
    folder: PathBuf,
}

impl Tree {
    /// Opens or creates the tree in a folder.
    pub(super) fn open(folder: &Path) -> Result<Self, StorageError> {
        // The crate deletes all tables that are not in the list.
        let exists = folder.join(CURRENT).exists();
        if exists {
            List::read(folder, |path| fs::read(path))?;
        }
        let seqno = SequenceNumberCounter::default();
        let lsm = Config::new(folder, seqno.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(shares().block_cache)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(open_files::for_tables()))))
            // Otherwise a read of a key that isn't cached brings the whole index and filter of a table into the cache,
            // which are half a megabyte. The tables of level 0 are few, and theirs stay in memory.
            .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
            // Also after such a table has moved to another level as it is. This has no effect on the others.
            .index_block_pinning_policy(PinningPolicy::all(true))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .open()
            .map_err(
                |error| if exists { read_failed(folder, error) } else { failed("creating", folder, error) },
            )?;
        seqno.fetch_max(lsm.get_highest_persisted_seqno().map_or(0, |seqno| seqno + 1));
        let (tables, publishing, changes) = Default::default();
        let tree = Tree { lsm, seqno, tables, publishing, changes, folder: folder.to_owned() };
        tree.publish();
        if folder.join(SUSPECT).exists() {
            let known = suspected(folder);
            let is_suspect = |table: &Table| known.is_none_or(|id| id == table.id());
            tree.check(is_suspect, &mut |_| true)?;
            // The disk is right, so the damage may be in the kernel's cache.
            tree.tables
                .read()
                .runs
                .iter()
                .flatten()
                .filter(|it| is_suspect(it))
                .for_each(|it| medium::evict(&it.path));
            fs::remove_file(folder.join(SUSPECT)).map_err(|error| failed("opening", folder, error.into()))?;
        }
        Ok(tree)
    }

    /// Makes the present tables those that reads use.
    fn publish(&self) {
        let _one_at_a_time = self.publishing.lock();
        let version = self.lsm.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect();
        let next_level = version.iter_levels().skip(1).find(|level| !level.is_empty());
        let shape = Shape {
            bytes: version.iter_levels().map(|level| level.size()).sum(),
            items: version.iter_tables().map(|table| table.metadata.item_count).sum(),
            new_runs: version.l0().run_count(),
            next_merge_bytes: version.l0().size() + next_level.map_or(0, |level| level.size()),
        };
        let mut old = std::mem::replace(&mut *self.tables.write(), Arc::new(Tables { runs, shape }));
        // The last user of a replaced table deletes its file. That must not be a thread that serves requests.
        while let Err(in_use) = Arc::try_unwrap(old) {
            old = in_use;
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn shape(&self) -> Shape {
        self.tables.read().shape
    }

    /// The value of a key. Waits for no flush or compaction.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        let (tables, hash) = (self.tables.read().clone(), Filter::get_hash(key));
        for run in &tables.runs {
            let table = run.get(run.partition_point(|table| **table.metadata.key_range.max() < *key));
            let Some(table) = table.filter(|table| table.metadata.key_range.contains_key(key)) else {
                continue;
            };
            let found = table.get(key, NEWEST, hash);
            if let Some(item) =
                found.map_err(|error| self.suspect(Some(table), read_failed(&self.folder, error)))?
            {
                return Ok((!item.is_tombstone()).then_some(item.value));
            }
        }
        Ok(None)
    }

    /// The keys of a range with their values, in order.
    pub(super) fn range(
        &self,
        range: impl RangeBounds<Vec<u8>>,
    ) -> impl DoubleEndedIterator<Item = Result<(Slice, Slice), StorageError>> {
        let found = self.lsm.range(range, NEWEST, None);
        found.map(|found| {
            found.into_inner().map_err(|error| self.suspect(None, read_failed(&self.folder, error)))
        })
    }

    /// The present tables. Their files stay until the result is dropped.
    pub(super) fn tables(&self) -> Tables {
        Tables::clone(&self.tables.read())
    }

    /// Like [`range`](Tree::range), in [these tables](Tree::tables).
    pub(super) fn range_of<'a>(
        &'a self,
        tables: &'a Tables,
        (start, end): (Bound<Vec<u8>>, Bound<Vec<u8>>),
    ) -> impl Iterator<Item = Result<(Slice, Slice), StorageError>> {
        let range = (start.map(Slice::from), end.map(Slice::from));
        let bounds = (range.0.as_ref().map(|key| &**key), range.1.as_ref().map(|key| &**key));
        let overlaps = |table: &&Table| table.metadata.key_range.overlaps_with_bounds(&bounds);
        let each = tables.runs.iter().flatten().filter(overlaps).map(|table| table.range(range.clone()));
        MvccStream::new(Merger::new(each.collect())).filter_map(|found| match found {
            Ok(item) => (!item.is_tombstone()).then_some(Ok((item.key.user_key, item.value))),
            Err(error) => Some(Err(self.suspect(None, read_failed(&self.folder, error)))),
        })
    }

    /// Adds a run to level 0, durably. `items` gets their sequence number, and returns them in key order.
    pub(super) fn add<I: Iterator<Item = InternalValue>>(
        &self,
        items: impl FnOnce(SeqNo) -> I,
    ) -> Result<(), StorageError> {
        self.change("flushing", || match self.lsm.flush_to_tables(items(self.seqno.next()).map(Ok))? {
            Some((tables, _)) => self.lsm.register_tables(&tables, None, None, &[], NEWEST),
            None => Ok(()),
        })
        .map(drop)
    }

    /// Runs one compaction, if the tree needs one. Returns whether the tree has changed meanwhile.
    pub(super) fn compact(&self, table_bytes: u64) -> Result<bool, StorageError> {
        let strategy = Arc::new(Leveled::default().with_table_target_size(table_bytes));
        self.change("compacting", || self.lsm.compact(strategy, NEWEST))
    }

    /// Writes all tables again, without what was replaced or removed. No other compaction runs meanwhile.
    pub(super) fn rewrite(&self, table_bytes: u64) -> Result<(), StorageError> {
        self.change("rewriting", || self.lsm.major_compact(table_bytes, NEWEST)).map(drop)
    }

    /// Deletes the tables whose keys are all in this range, without reading them.
    pub(super) fn drop_tables(&self, range: impl RangeBounds<Vec<u8>>) -> Result<(), StorageError> {
        self.change("dropping tables of", || self.lsm.drop_range(range)).map(drop)
    }

    /// If this fails with [`StorageError::NoSpace`], the tree is as before, in memory and on the disk.
    fn change(
        &self,
        doing: &str,
        change: impl FnOnce() -> lsm_tree::Result<()>,
    ) -> Result<bool, StorageError> {
        let before = self.lsm.current_version().id();
        self.changes.lock().begin(self.lsm.next_table_id());
        let changed = change().map_err(|error| match failed(doing, &self.folder, error) {
            error @ StorageError::NoSpace { .. } if self.may_be_behind_disk() => error.with_unknown_effect(),
            error => self.suspect(None, error),
        });
        self.end_change(match changed {
            Ok(()) => Outcome::Done,
            Err(StorageError::NoSpace { .. }) => Outcome::NoSpace,
            Err(_) => Outcome::Failed,
        });
        changed?;
        let has_changed = self.lsm.current_version().id() != before;
        if has_changed {
            self.publish();
        }
        Ok(has_changed)
    }

    fn end_change(&self, outcome: Outcome) {
        let mut changes = self.changes.lock();
        let (version, next) = (self.lsm.current_version(), self.lsm.next_table_id());
        changes.end(outcome, next, version.iter_tables().map(Table::id), &self.folder.join(TABLES));
    }

    /// Whether the disk may have a newer list of tables than the one in use.
    fn may_be_behind_disk(&self) -> bool {
        let no_change_meanwhile = self.lock_list();
        let list = List::read(&self.folder, |path| fs::read(path));
        drop(no_change_meanwhile);
        match list {
            Ok(list) => list.number > self.lsm.current_version().id(),
            // A list that was just written would be whole. So this is the old one, which a scrub mends.
            Err(StorageError::Corrupt { .. }) => false,
            Err(_) => true,
        }
    }

    /// Keeps the list of tables as it is, until the result is dropped.
    pub(super) fn lock_list(&self) -> impl Sized {
        self.lsm.get_version_history_lock()
    }

    /// Writes a new list of tables if the one on the disk is damaged. Returns whether it was.
    pub(super) fn mend_list(&self) -> Result<bool, StorageError> {
        let no_change_meanwhile = self.lock_list();
        let list = List::read(&self.folder, medium::read);
        drop(no_change_meanwhile);
        match list {
            Err(StorageError::Corrupt { .. }) => {
                self.change("mending", || self.lsm.register_tables(&[], None, None, &[], NEWEST))
            }
            list => list.map(|_| false),
        }
    }

    /// Reads the tables that begin in a segment, and compares their checksums. Reports the bytes to `goes_on`, and ends
    /// early if that returns `false`.
    pub(super) fn check_tables(
        &self,
        segment: Segment,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        self.check(|table| segment_of(table.metadata.key_range.min()) == segment, goes_on)
    }

    fn check(
        &self,
        is_wanted: impl Fn(&Table) -> bool,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        let all = self.tables.read().clone();
        let wanted: Vec<Table> =
            all.runs.iter().flatten().filter(|table| is_wanted(table)).cloned().collect();
        drop(all);
        for table in wanted {
            let checked = check_table(&table.path, table.checksum().into_u128(), goes_on);
            if !checked.map_err(|error| self.suspect(Some(&table), error))? {
                break;
            }
        }
        Ok(())
    }

    /// Makes the next start check the tables, if this error may mean damage. That of a compaction doesn't say whether a
    /// read or a write has failed.
    fn suspect(&self, table: Option<&Table>, error: StorageError) -> StorageError {
        let is_bad_sector =
            matches!(&error, StorageError::Io { source, .. } if medium::is_bad_sector(source));
        if is_bad_sector || matches!(error, StorageError::Corrupt { .. }) {
            let path = self.folder.join(SUSPECT);
            let _or_found_again = match table {
                Some(table) => fs::write(path, table.id().to_string()),
                None => File::create_new(path).map(drop),
            };
        }
        error
    }
}

/// The table in which a read has found damage, if that is known.
fn suspected(folder: &Path) -> Option<TableId> {
    fs::read_to_string(folder.join(SUSPECT)).ok()?.parse().ok()
}

/// The segment of a key in the tree. The checkpoint belongs to the first one.
pub(super) fn segment_of(key: &[u8]) -> Segment {
    split_stored_key(key).map_or(Segment(0), |(slot, _)| slot.segment)
}

/// Compares a table on the disk with its checksum. Returns `false` if `goes_on` has ended the check.
pub(super) fn check_table(
    path: &Path,
    checksum: u128,
    goes_on: &mut dyn FnMut(u64) -> bool,
) -> Result<bool, StorageError> {
    let mut sum = ChecksummedWriter::new(io::sink());
    for at in (0..).step_by(CHECKED_BYTES) {
        let read = medium::read_at(path, at, CHECKED_BYTES).and_then(|piece| sum.write(&piece));
        match read.map_err(|error| unreadable(path, error))? {
            0 => break,
            bytes if goes_on(bytes as u64) => {}
            _ => return Ok(false),
        }
    }
    if sum.checksum().into_u128() == checksum {
        Ok(true)
    } else {
        Err(damaged(path, "its checksum is wrong"))
    }
}

pub(super) fn damaged(path: &Path, why: impl std::fmt::Display) -> StorageError {
    StorageError::corrupt(format!("{} is damaged: {why}", path.display()))
}

/// Converts the error of a read. A file that is missing or has a bad sector counts as damaged.
pub(super) fn unreadable(path: &Path, error: io::Error) -> StorageError {
    match error.kind() {
        ErrorKind::NotFound => StorageError::corrupt(format!("{} is missing", path.display())),
        _ if medium::is_bad_sector(&error) => damaged(path, error),
        _ => StorageError::io(format!("reading {} failed", path.display()), error),
    }
}

/// Converts the error of a read by the crate.
fn read_failed(folder: &Path, error: lsm_tree::Error) -> StorageError {
    match error {
        lsm_tree::Error::Io(error) if medium::is_bad_sector(&error) => damaged(folder, error),
        error => failed("reading", folder, error),
    }
}

/// Converts an error of the crate.
pub(super) fn failed(doing: &str, folder: &Path, error: lsm_tree::Error) -> StorageError {
    let why = match error {
        lsm_tree::Error::Io(source) => match source.kind() {
            ErrorKind::NotFound => "a file is missing",
            ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::InvalidInput => {
                "a file ends too early"
            }
            _ => {
                return StorageError::io(
                    format!("{doing} the engine in {} failed", folder.display()),
                    source,
                );
            }
        },
        lsm_tree::Error::Unrecoverable => "a table is missing or incomplete",
        _ => "a table has changed since it was written",
    };
    damaged(folder, why)
}
