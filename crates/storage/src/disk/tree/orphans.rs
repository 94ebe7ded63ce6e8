//! Deletes the tables of a flush or a compaction that didn't fit on the disk.
//!
//! `lsm-tree` leaves these files until the next start. They would keep the space that the next attempt needs. The crate
//! doesn't say which tables are whose, so they are deleted when no change of the tree is running.

use lsm_tree::TableId;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

/// The changes of a tree since the last moment at which none was running.
#[derive(Default)]
pub(super) struct Changes {
    running: usize,
    /// The id of the first table that they have written.
    first: TableId,
    /// Those of their tables that were in the tree at some time. A snapshot may need them even if they no longer are.
    used: BTreeSet<TableId>,
    worst: Outcome,
}

/// How a change has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) enum Outcome {
    #[default]
    Done,
    /// The list of tables is as before.
    NoSpace,
    /// The list on the disk may name the new tables. Nothing is deleted any more.
    Failed,
}

impl Changes {
    /// A change begins. `next` is the id that the next table gets.
    pub(super) fn begin(&mut self, next: TableId) {
        if self.running == 0 {
            (self.first, self.used) = (next, BTreeSet::new());
        }
        self.running += 1;
    }

    /// A change has ended. `in_tree` are the present tables, which are in `folder`.
    pub(super) fn end(
        &mut self,
        outcome: Outcome,
        next: TableId,
        in_tree: impl Iterator<Item = TableId>,
        folder: &Path,
    ) {
        self.used.extend(in_tree.filter(|id| *id >= self.first));
        (self.running, self.worst) = (self.running - 1, self.worst.max(outcome));
        if self.running > 0 || self.worst != Outcome::NoSpace {
            return;
        }
        self.worst = Outcome::Done;
        for id in (self.first..next).filter(|id| !self.used.contains(id)) {
            let path = folder.join(id.to_string());
            // The crate may keep the file open, and with it its space.
            let emptied = File::options().write(true).open(&path).and_then(|file| file.set_len(0));
            let _or_at_the_next_start = emptied.and_then(|()| fs::remove_file(&path));
        }
    }
}
