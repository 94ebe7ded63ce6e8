//! Removes the segments of one damaged table from an engine, so that the node has to copy only these again.
//!
//! It works on a second folder, whose tables and old journal files are hard links. So the damaged engine stays as it
//! is, and this takes little space.

use super::checkpoint::{self, Checkpoint};
use super::counts::Known;
use super::folder::{names, unreadable};
use super::journal::{self, Journal};
use super::tree::{SUSPECT, TABLES, Tree, suspected};
use super::{JOURNAL, TREE, synced};
use crate::core::ring::token::Segment;
use crate::storage::StorageError;
use crate::storage::vault::sync_folder;
use lsm_tree::{InternalValue, ValueType};
use std::fs::{self, File};
use std::io;
use std::iter::once;
use std::ops::{Bound, RangeInclusive};
use std::path::Path;

/// Makes an engine in `new` that has all records of the one in `folder`, except those of the segments that it returns.
/// Fails unless one known table is all that is damaged.
pub(super) fn excise(folder: &Path, new: &Path) -> Result<RangeInclusive<Segment>, StorageError> {
    let unknown = || StorageError::corrupt("no single table is known to be damaged");
    let (tables, table) = (Path::new(TREE).join(TABLES), suspected(&folder.join(TREE)).ok_or_else(unknown)?);
    clone_folder(&folder.join(&tables), &new.join(&tables), |_| true)?;
    clone_folder(&folder.join(TREE), &new.join(TREE), |_| false)?;
    let tree = Tree::open(&new.join(TREE))?;
    let segments = tree.segments_of(table).ok_or_else(unknown)?;
    let mut checkpoint = Checkpoint::parse(&tree.get(&checkpoint::KEY)?.ok_or_else(unknown)?)?;
    remove(&tree, &segments)?;
    checkpoint.counts.stats.retain(|slot, _| !segments.contains(&slot.segment));
    count_values(&tree, &mut checkpoint)?;
    tree.add(|seqno| {
        once(InternalValue::from_components(checkpoint::KEY, checkpoint.encode(), seqno, ValueType::Value))
    })?;

    // The engine still writes to the files from that of the checkpoint on.
    let (from, mut old) = (folder.join(JOURNAL), Journal::files(&folder.join(JOURNAL))?);
    old.retain(|file| *file < checkpoint.end.file);
    let old: Vec<_> = old.into_iter().map(|file| journal::path(&from, file)).collect();
    clone_folder(&from, &new.join(JOURNAL), |path| {
        old.binary_search_by(|it| it.as_path().cmp(path)).is_ok()
    })?;
    copy(&folder.join(synced::NAME), &new.join(synced::NAME)).map_err(|error| unreadable(new, error))?;
    Ok(segments)
}

/// Removes all records of these segments. That includes those in other tables: without the damaged one, they may be
/// older values whose tombstones were collected.
fn remove(tree: &Tree, segments: &RangeInclusive<Segment>) -> Result<(), StorageError> {
    let first_key = |segment: u16| segment.to_be_bytes().to_vec();
    // The first table also has an old checkpoint.
    let start = if *segments.start() == Segment(0) { Vec::new() } else { first_key(segments.start().0) };
    let end =
        segments.end().0.checked_add(1).map_or(Bound::Unbounded, |next| Bound::Excluded(first_key(next)));
    let range = (Bound::Included(start), end);
    tree.drop_tables(range.clone())?;
    let mut failed = Ok(());
    tree.add(|seqno| {
        let keys = tree.range(range).map_while(|found| found.map_err(|error| failed = Err(error)).ok());
        keys.map(move |(key, _)| InternalValue::new_tombstone(key, seqno))
    })?;
    failed
}

/// Counts again how much of each journal file is needed, because the values of the removed records are unknown.
fn count_values(tree: &Tree, checkpoint: &mut Checkpoint) -> Result<(), StorageError> {
    let files = &mut checkpoint.counts.files;
    if files.values_mut().map(|usage| std::mem::take(&mut usage.live)).sum::<u64>() == 0 {
        return Ok(());
    }
    for found in tree.range((Bound::Excluded(checkpoint::KEY.to_vec()), Bound::Unbounded)) {
        if let Some(pointer) = Known::of(&found?.1)?.pointer {
            files.entry(pointer.position.file).or_default().live += u64::from(pointer.change_bytes);
        }
    }
    Ok(())
}

/// Links the files of a folder into another one if they never change, and copies the others.
fn clone_folder(from: &Path, to: &Path, never_changes: impl Fn(&Path) -> bool) -> Result<(), StorageError> {
    fs::create_dir_all(to).map_err(|error| unreadable(to, error))?;
    for name in names(from)?.into_iter().filter(|name| name != SUSPECT && name != TABLES) {
        let (from, to) = (from.join(&name), to.join(&name));
        let cloned = if never_changes(&from) { fs::hard_link(&from, &to) } else { copy(&from, &to) };
        cloned.map_err(|error| unreadable(&from, error))?;
    }
    sync_folder(to)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}
