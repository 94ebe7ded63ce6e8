//! The records in the tails of a node's [logs](crate::log). The engine gets them only when they are committed.
//!
//! An acknowledged write may be only in the tails of a majority. But a tail may also have records that are never
//! committed. So a replica shows none of them. It only says which keys have one.
//!
//! A record leaves its tail after the engine has got it. So a reader that looks at the tails *first* misses no record.

use crate::log::{Entry, Index, Write};
use crate::sets::{Action, Change, Command, SetId, Stored, Written};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The uncommitted entries that have records, for each set. They are shared with the logs, so a write copies no record.
#[derive(Debug, Default)]
pub(super) struct Tails(BTreeMap<SetId, VecDeque<(Index, Arc<Command>)>>);

/// A change of a set's tail.
#[derive(Clone, Debug)]
pub(super) enum TailChange {
    Append(Index, Arc<Command>),
    /// The entries up to this index are committed.
    Commit(Index),
    /// The entries after this index are dropped.
    Truncate(Index),
}

impl Tails {
    /// The tails that a start finds.
    pub(super) fn of(stored: &Stored) -> Self {
        let mut tails = Tails::default();
        for (set, (_, state)) in &stored.logs {
            for change in state.tail().iter().filter_map(TailChange::append) {
                tails.apply(*set, change);
            }
        }
        tails
    }

    pub(super) fn apply(&mut self, set: SetId, change: TailChange) {
        let tail = self.0.entry(set).or_default();
        match change {
            TailChange::Append(index, command) => tail.push_back((index, command)),
            TailChange::Commit(last) => while tail.pop_front_if(|(index, _)| *index <= last).is_some() {},
            TailChange::Truncate(last) => tail.retain(|(index, _)| *index <= last),
        }
        if tail.is_empty() {
            self.0.remove(&set);
        }
    }
}

impl TailChange {
    /// What a change of the store means for a tail. A skip means nothing, because the tail is committed before it.
    pub(super) fn of(change: &Change) -> Option<(SetId, Self)> {
        match change {
            Change::Log(set, Write::Append(entry)) => Some((set.id(), TailChange::append(entry)?)),
            Change::Log(set, Write::Commit(entry)) => {
                Some((set.id(), TailChange::Commit(entry.position.index)))
            }
            Change::Log(set, Write::Truncate(last)) => Some((set.id(), TailChange::Truncate(*last))),
            Change::Close(set) => Some((*set, TailChange::Truncate(0))),
            Change::Log(..) | Change::Apply(_) | Change::Merge(_) | Change::Hold(..) => None,
        }
    }

    /// The records that it appends.
    pub(super) fn records(&self) -> &[Written] {
        match self {
            TailChange::Append(_, command) => records_of(command),
            TailChange::Commit(_) | TailChange::Truncate(_) => &[],
        }
    }

    fn append(entry: &Entry<Arc<Command>>) -> Option<Self> {
        let command = entry.command.as_ref().filter(|command| !records_of(command).is_empty())?;
        Some(TailChange::Append(entry.position.index, command.clone()))
    }
}

fn records_of(command: &Command) -> &[Written] {
    match &command.action {
        Action::Write(writes) => &writes.records,
        Action::Release(_) | Action::Adopt { .. } | Action::Forget(_) => &[],
    }
}
