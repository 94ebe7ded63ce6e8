//! Removes the segments of damaged blocks from an engine, so that the node has to copy only these again.
//!
//! It works on a second folder, whose whole tables and old journal files are hard links. So the damaged engine stays as
//! it is, whenever a crash comes, and this takes little space.

mod table;

use super::checkpoint::{self, Checkpoint};
use super::counts::{Counts, Known};
use super::folder::unreadable;
use super::journal::{self, Journal};
use super::records::count;
use super::synced::{self, Synced};
use super::tree::list::List;
use super::tree::{self, TABLES, Tree, segment_of};
use super::{JOURNAL, TREE};
use crate::StorageError;
use crate::vault::sync_folder;
use lsm_tree::{InternalValue, Slice, ValueType};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::iter::once;
use std::ops::{Bound, RangeInclusive};
use std::path::Path;
use thrifty_core::ring::token::Segment;

/// Makes an engine in `new` that has all records of the one in `folder`, except those of the segments that it returns.
/// It mends only tables, so the new engine doesn't open if the recent journal is damaged.
pub(super) fn excise(folder: &Path, new: &Path) -> Result<BTreeSet<Segment>, StorageError> {
    let gaps = clone_tree(&folder.join(TREE), &new.join(TREE))?;
    let of_records = gaps.iter().filter(|gap| **gap.end() != checkpoint::KEY);
    let segments = of_records.flat_map(|gap| segment_of(gap.start()).0..=segment_of(gap.end()).0);
    let segments: BTreeSet<_> = segments.map(Segment).collect();

    let tree = Tree::open(&new.join(TREE))?;
    remove(&tree, &segments)?;
    let checkpoint = if gaps.iter().any(|gap| **gap.start() == checkpoint::KEY) {
        count(&tree, Checkpoint::load_spare(&folder.join(TREE))?)?
    } else {
        let found = tree.get(&checkpoint::KEY)?;
        let mut checkpoint = found.map_or(Ok(Checkpoint::first()), |found| Checkpoint::parse(&found))?;
        checkpoint.counts.stats.retain(|slot, _| !segments.contains(&slot.segment));
        count_values(&tree, &mut checkpoint.counts)?;
        checkpoint
    };
    tree.add(|seqno| {
        once(InternalValue::from_components(checkpoint::KEY, checkpoint.encode(), seqno, ValueType::Value))
    })?;
    checkpoint.save_spare(tree.folder());
    clone_journal(folder, new, checkpoint.end.file)?;
    Ok(segments)
}

/// Links the whole tables into a new tree, and writes the others again. Returns the ranges of keys that these have
/// lost. It checks all tables, because damage seldom comes alone.
fn clone_tree(from: &Path, to: &Path) -> Result<Vec<RangeInclusive<Slice>>, StorageError> {
    let (mut list, mut gaps) = (List::read(from, |path| fs::read(path))?, Vec::new());
    fs::create_dir_all(to.join(TABLES)).map_err(|error| unreadable(to, error))?;
    for listed in list.tables()? {
        let [old, new] = [from, to].map(|tree| tree.join(TABLES).join(listed.id.to_string()));
        match tree::check_table(&old, listed.checksum, &mut |_| true) {
            Ok(_) => fs::hard_link(&old, &new).map_err(|error| unreadable(&old, error))?,
            Err(StorageError::Corrupt { .. }) => {
                let rewritten = table::rewrite(listed.id, &old, &new);
                let rewritten = rewritten.map_err(|error| tree::failed("rewriting", from, error))?;
                list.set_checksum(&listed, rewritten.checksum);
                gaps.extend(rewritten.gaps);
            }
            Err(error) => return Err(error),
        }
    }
    list.write(to).map_err(|error| unreadable(to, error))?;
    sync_folder(&to.join(TABLES))?;
    sync_folder(to).map(|()| gaps)
}

/// Removes all records of these segments. That includes those in other tables: without the damaged blocks, they may be
/// older values whose tombstones were collected.
fn remove(tree: &Tree, segments: &BTreeSet<Segment>) -> Result<(), StorageError> {
    let numbers: Vec<u16> = segments.iter().map(|segment| segment.0).collect();
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|adjacent| {
        let first_key = |segment: u16| segment.to_be_bytes().to_vec();
        let end = adjacent[adjacent.len() - 1].checked_add(1).map(first_key);
        (Bound::Included(first_key(adjacent[0])), end.map_or(Bound::Unbounded, Bound::Excluded))
    });
    ranges.clone().try_for_each(|range| tree.drop_tables(range))?;
    let mut failed = Ok(());
    tree.add(|seqno| {
        let found = ranges.flat_map(|range| tree.range(range));
        let keys = found.map_while(|found| found.map_err(|error| failed = Err(error)).ok());
        keys.map(move |(key, _)| InternalValue::new_tombstone(key, seqno))
    })?;
    failed
}

/// Counts again how much of each journal file is needed, because the values of the removed records are unknown.
fn count_values(tree: &Tree, Counts { files, .. }: &mut Counts) -> Result<(), StorageError> {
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

/// Links the files of the journal into a new engine. Copies those from `recent` on, because it writes to them.
fn clone_journal(folder: &Path, new: &Path, recent: u32) -> Result<(), StorageError> {
    let (from, to) = (folder.join(JOURNAL), new.join(JOURNAL));
    fs::create_dir(&to).map_err(|error| unreadable(&to, error))?;
    for file in Journal::files(&from)? {
        let (from, to) = (journal::path(&from, file), journal::path(&to, file));
        let cloned = if file < recent { fs::hard_link(&from, &to) } else { copy(&from, &to) };
        cloned.map_err(|error| unreadable(&from, error))?;
    }
    if Synced::read(folder)?.is_some() {
        copy(&folder.join(synced::NAME), &new.join(synced::NAME)).map_err(|error| unreadable(new, error))?;
    }
    sync_folder(&to)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}
