//! A disk: a journal, and a vault for the promised term. A crash may lose whatever was not synced, from each by itself.

use crate::checker::Digest;
use std::collections::{BTreeSet, VecDeque};
use thrifty_core::log::{Index, Position, State, SyncPoint, Term, Write};

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    vault: Term,
    journal: Vec<Write<Digest>>,
    /// The result of the journal.
    state: State<Digest>,
    applied: BTreeSet<Position>,
    /// The entries that damage to its journal has taken.
    lost: BTreeSet<Position>,
    /// Whether the log has yet to note that damage durably.
    has_unreported_loss: bool,
    unsynced: VecDeque<Write<Digest>>,
    /// The syncs that have begun, each with the number of writes between the one before and itself.
    syncs: VecDeque<(usize, SyncPoint)>,
    /// The lowest index that the journal has removed from a tail since the last check.
    truncated: Option<Index>,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Disk {
            vault: Term::default(),
            journal: Vec::new(),
            state: State::new(Digest::default()),
            applied: BTreeSet::new(),
            lost: BTreeSet::new(),
            has_unreported_loss: false,
            unsynced: VecDeque::new(),
            syncs: VecDeque::new(),
            truncated: None,
        }
    }

    /// The state that a start would find.
    pub(crate) fn recover(&self) -> State<Digest> {
        let mut state = self.state.clone();
        state.apply(&Write::Promise(self.vault));
        state
    }

    pub(crate) fn has_unreported_loss(&self) -> bool {
        self.has_unreported_loss
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.has_unreported_loss || self.state.is_damaged()
    }

    pub(crate) fn has_lost_entries(&self) -> bool {
        !self.lost.is_empty()
    }

    /// The entries that it has applied, and not skipped.
    pub(crate) fn applied(&self) -> &BTreeSet<Position> {
        &self.applied
    }

    /// Whether it has this entry. One that damage has taken counts, too: to replace that copy is not the log's task.
    pub(crate) fn counts_as_copy(&self, position: Position) -> bool {
        let is_in_tail = self.state.tail().iter().any(|entry| entry.position == position);
        is_in_tail || self.applied.contains(&position) || self.lost.contains(&position)
    }

    pub(crate) fn take_truncated(&mut self) -> Option<Index> {
        self.truncated.take()
    }

    pub(crate) fn write(&mut self, writes: Vec<Write<Digest>>, sync: Option<SyncPoint>) {
        self.unsynced.extend(writes);
        if let Some(point) = sync {
            let covered: usize = self.syncs.iter().map(|(writes, _)| writes).sum();
            self.syncs.push_back((self.unsynced.len() - covered, point));
        }
    }

    pub(crate) fn syncs_in_progress(&self) -> usize {
        self.syncs.len()
    }

    /// Ends the oldest sync.
    pub(crate) fn finish_sync(&mut self) -> Option<SyncPoint> {
        let (writes, point) = self.syncs.pop_front()?;
        for write in Vec::from_iter(self.unsynced.drain(..writes)) {
            self.has_unreported_loss = false;
            self.persist(write);
        }
        Some(point)
    }

    pub(crate) fn unsynced_writes(&self) -> usize {
        self.unsynced.len()
    }

    /// Cuts the power. The journal keeps the first `journaled` unsynced writes, and the vault the first `vaulted` ones.
    pub(crate) fn crash(&mut self, journaled: usize, vaulted: usize) {
        self.syncs.clear();
        for (at, write) in std::mem::take(&mut self.unsynced).into_iter().enumerate() {
            let kept = if matches!(write, Write::Promise(_)) { vaulted } else { journaled };
            if at < kept {
                self.persist(write);
            }
        }
    }

    /// Loses this many writes at the end of the journal, or all.
    pub(crate) fn damage(&mut self, writes: usize) {
        let applied = std::mem::take(&mut self.applied);
        let tail = Vec::from_iter(self.state.tail().iter().map(|entry| entry.position));
        self.has_unreported_loss = true;
        self.state = State::new(Digest::default());
        let mut journal = std::mem::take(&mut self.journal);
        journal.truncate(journal.len().saturating_sub(writes));
        for write in journal {
            self.persist(write);
        }
        // An entry that is back in the tail may be older than all histories, and is then dropped.
        self.lost.extend(applied.difference(&self.applied));
        for position in tail {
            if !self.counts_as_copy(position) {
                self.lost.insert(position);
            }
        }
    }

    fn persist(&mut self, write: Write<Digest>) {
        match &write {
            Write::Promise(term) => return self.vault = *term,
            Write::Commit(entry) => _ = self.applied.insert(entry.position),
            Write::Truncate(last) => {
                self.truncated = Some(self.truncated.unwrap_or(Index::MAX).min(last + 1))
            }
            _ => {}
        }
        self.state.apply(&write);
        self.journal.push(write);
    }
}
