//! The records in the tails of a node's [logs](crate::log). The engine gets them only when they are committed.
//!
//! An acknowledged write may be only in the tails of a majority. But a tail may also have records that are never
//! committed. So a replica marks their keys or segments, and an asker that needs a quorum reads these keys through the
//! log.
//!
//! A record leaves its tail after the engine has got it. So a reader that looks at the tails *first* misses no record.

use super::Replica;
use super::engine::Engine;
use super::pages::{cut_to_size, uncommitted};
use crate::log::{Entry, Index, Write};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::ring::segment_set::SegmentSet;
use crate::sets::{Action, Change, Command, SetId, Stored, Written};
use bytes::Bytes;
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

/// The newest record in a tail for each key of a stretch that has one.
pub(super) struct TailRecords(BTreeMap<Bytes, Record>);

impl<E: Engine> Replica<E> {
    /// The segments in which a tail has a key with this prefix.
    pub(super) fn segments_in_tails(&self, prefix: &[u8]) -> SegmentSet {
        let commands = self.uncommitted();
        let segments = self.installed.load().segments;
        let records = commands.iter().flat_map(|command| records_of(command));
        records
            .filter(|written| written.key.starts_with(prefix))
            .map(|written| segments.segment(written.token))
            .collect()
    }

    pub(super) fn records_in_tails(&self, stretch: &Stretch) -> TailRecords {
        let mut newest: BTreeMap<Bytes, Record> = BTreeMap::new();
        for command in self.uncommitted() {
            let segments = self.installed.load().segments;
            for Written { token, key, record } in records_of(&command) {
                if segments.segment(*token) == stretch.segment
                    && key.starts_with(&stretch.prefix)
                    && stretch.direction.compare(key, &stretch.after).is_gt()
                    && newest.get(key).is_none_or(|other| other.version < record.version)
                {
                    newest.insert(key.clone(), record.clone());
                }
            }
        }
        TailRecords(newest)
    }

    /// The commands of all tails. The caller reads them without the lock, which each write needs.
    fn uncommitted(&self) -> Vec<Arc<Command>> {
        self.logs.tails().0.values().flatten().map(|(_, command)| command.clone()).collect()
    }
}

impl TailRecords {
    /// These records as a page, unless there are none.
    pub(super) fn into_page(self, stretch: &Stretch) -> Option<ScanPage> {
        if self.0.is_empty() || planted(Mutant::PageIgnoresTail) {
            return None;
        }
        let mut records =
            Vec::from_iter(self.0.into_iter().map(|(key, record)| (key, uncommitted(record, stretch))));
        if stretch.direction == Direction::Backward {
            records.reverse();
        }
        Some(ScanPage { records, last: true })
    }

    /// Shows their keys in a page of the engine as [locked](Record::is_locked) for their versions. The page may end
    /// earlier then, so that it stays within the size of its stretch.
    pub(super) fn mark(self, page: ScanPage, stretch: &Stretch) -> ScanPage {
        if self.0.is_empty() {
            return page;
        }
        let end = page.records.last().filter(|_| !page.last).map(|(key, _)| key.clone());
        let mut all = BTreeMap::from_iter(page.records);
        for (key, Record { version, .. }) in self.0 {
            if end.as_ref().is_none_or(|end| stretch.direction.compare(&key, end).is_le()) {
                let record = all.remove(&key).unwrap_or(Record::tombstone(Version::ABSENT));
                all.insert(key, record.with_lock(Some(version)));
            }
        }
        let mut records = Vec::from_iter(all);
        if stretch.direction == Direction::Backward {
            records.reverse();
        }
        cut_to_size(ScanPage { records, last: page.last }, stretch)
    }
}

impl Tails {
    /// The tails that a start finds.
    pub(super) fn of(stored: &Stored) -> Self {
        let mut tails = Tails::default();
        if planted(Mutant::TailsEmptyAtStart) {
            return tails;
        }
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
