//! What the sets take for granted in a message, as far as that can be seen without the receiver's state.

use super::{Context, DecodeError};
use crate::log::{self, Entry, History, Index, Position, Promise, Suffix, Term};
use crate::record::clock::Stamp;
use crate::record::{MAX_KEY_BYTES, MAX_STORED_BYTES, Record};
use crate::ring::token::{Epoch, Segment};
use crate::sets::{
    Action, Body, Command, Fetch, Head, Message, Partition, Recover, Recovery, Scope, Set, Writes, receipts,
};
use bytes::Bytes;
use std::sync::Arc;

/// The highest index, and the highest number of a term. No log reaches it, and counting on from it can't overflow.
const MAX_NUMBER: u64 = 1 << 62;

/// The latest time of a set. It is in the year 6429, and a stamp can count on from it.
const MAX_TIME_MS: u64 = 1 << 47;

type Checked = Result<(), DecodeError>;

pub(super) fn check(message: &Message, context: &Context) -> Checked {
    Checks { context, set: &message.set, epoch: message.epoch }.body(&message.body)
}

/// Checks that a term names an owner of this set.
pub(super) fn term_of(set: &Set, term: Term) -> Checked {
    ensure(term.leader < set.nodes().len(), "a term names no owner of its set")?;
    ensure(term.number <= MAX_NUMBER, "a term is out of range")
}

fn ensure(holds: bool, what: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(DecodeError::Invalid(what)) }
}

fn index(index: Index) -> Checked {
    ensure(index <= MAX_NUMBER, "an index is out of range")
}

fn time(time_ms: u64) -> Checked {
    ensure(time_ms <= MAX_TIME_MS, "a time is out of range")
}

/// The checks of one message, which is about this set and has this epoch.
struct Checks<'a> {
    context: &'a Context,
    set: &'a Set,
    epoch: Epoch,
}

impl Checks<'_> {
    fn body(&self, body: &Body) -> Checked {
        match body {
            Body::Log(message) => self.log(message),
            Body::Fetch(fetch) => self.fetch(fetch),
            Body::Fetched(fetched) => self.records(&fetched.records),
            Body::Recovered(Recovery::Copied { clock, time_ms, .. }) => {
                self.stamp(*clock)?;
                time(*time_ms)
            }
            // The ends of other logs are only compared.
            Body::Recover(Recover::Report | Recover::Apply(_) | Recover::Copy)
            | Body::Recovered(Recovery::Reported(_) | Recovery::Applied) => Ok(()),
            Body::NoCopy(_) | Body::AwaitRelease | Body::AskCoverage | Body::AskLead => Ok(()),
            Body::AskTime(_) | Body::Time(_) => Ok(()),
            Body::Released { head, proof } => {
                self.head(head)?;
                self.history(&proof.history)
            }
            Body::Coverage { segments, .. } => {
                segments.iter().try_for_each(|(segment, since)| self.stay(*segment, *since))
            }
            Body::AskTombstones { segment, .. } => self.segment(*segment),
            Body::Tombstones(page) => {
                self.segment(page.segment)?;
                ensure(
                    page.records.iter().all(|(_, record)| record.value.is_none()),
                    "a tombstone has a value",
                )?;
                self.records(&page.records)
            }
        }
    }

    fn log(&self, log::Message { term, body }: &log::Message<Head>) -> Checked {
        term_of(self.set, *term)?;
        match body {
            log::Body::Append(append) => self.suffix(&append.suffix, *term),
            log::Body::Ack { last, commit } => {
                ensure(commit <= last, "a follower has committed more than it has")?;
                index(*last)
            }
            log::Body::Gap { last, .. } => index(*last),
            log::Body::ReadIndex(answer) => self.position(answer.last, *term),
            log::Body::Disagree(proof) => self.history(&proof.history),
            log::Body::Prepare(prepare) => {
                ensure(prepare.commit <= prepare.last.index, "a candidate has committed more than it has")?;
                self.position(prepare.last, *term)
            }
            log::Body::Promise(promise) => self.promise(promise, *term),
            log::Body::Confirm(_)
            | log::Body::Read(_)
            | log::Body::Behind(_)
            | log::Body::Wake { .. }
            | log::Body::PreVote
            | log::Body::Agree
            | log::Body::Stale => Ok(()),
        }
    }

    /// A better log must reach from the candidate's commit index to its last position.
    fn promise(&self, promise: &Promise<Head>, term: Term) -> Checked {
        let Some((last, suffix)) = &promise.better else { return Ok(()) };
        self.position(*last, term)?;
        self.suffix(suffix, term)?;
        let skipped = suffix.skip.as_ref().map(|skip| skip.position);
        let start = skipped.map_or(promise.prepare.commit, |position| position.index);
        let has_start = suffix.entries.first().is_none_or(|first| first.position.index - 1 == start);
        let has_end = match suffix.entries.last().map(|entry| entry.position).or(skipped) {
            Some(end) => end == *last,
            None => last.index <= start,
        };
        ensure(has_start && has_end, "a promise lacks entries")
    }

    fn suffix(&self, Suffix { history, commit, skip, entries }: &Suffix<Head>, term: Term) -> Checked {
        self.history(history)?;
        if let Some(start) = history.starts().last() {
            self.position(*start, term)?;
        }
        let mut before = None;
        if let Some(skip) = skip {
            self.position(skip.position, term)?;
            ensure(skip.position.index <= *commit, "a skip goes beyond the commit index")?;
            self.head(&skip.head)?;
            before = Some(skip.position);
        }
        for entry in entries {
            self.entry(entry, before, history)?;
            before = Some(entry.position);
        }
        Ok(())
    }

    fn entry(&self, entry: &Entry<Arc<Command>>, before: Option<Position>, history: &History) -> Checked {
        let Entry { position, command } = entry;
        index(position.index)?;
        ensure(position.index > 0 && history.contains(*position), "an entry is not in its history")?;
        let follows = |before: Position| position.index == before.index + 1 && position.term >= before.term;
        ensure(before.is_none_or(follows), "its entries are not consecutive")?;
        command.as_deref().map_or(Ok(()), |command| self.command(command))
    }

    fn history(&self, history: &History) -> Checked {
        let starts = history.starts();
        let is_ordered = starts.is_sorted_by(|one, next| one.index < next.index && one.term < next.term);
        ensure(is_ordered, "a history is out of order")?;
        starts.iter().try_for_each(|start| term_of(self.set, start.term))
    }

    /// A position in the log of a sender that has promised this term.
    fn position(&self, position: Position, promised: Term) -> Checked {
        term_of(self.set, position.term)?;
        ensure(position.term <= promised, "a log is ahead of its sender's term")?;
        index(position.index)
    }

    fn command(&self, command: &Command) -> Checked {
        self.stamp(command.clock)?;
        time(command.time_ms)?;
        match &command.action {
            Action::Write(writes) => self.writes(writes),
            Action::Release(segments) => segments.iter().try_for_each(|segment| self.segment(*segment)),
            // The proof is of another set. The sets only pass it on, and its receiver checks it.
            Action::Adopt { segments, .. } => {
                segments.iter().try_for_each(|adopted| self.stay(adopted.segment, adopted.since))
            }
            Action::Forget(floors) => floors.iter().try_for_each(|(segment, _)| self.segment(*segment)),
        }
    }

    fn writes(&self, writes: &Writes) -> Checked {
        for written in &writes.records {
            self.record(&written.key, &written.record)?;
        }
        // The store finds a record's value in its entry by the key.
        if writes.records.len() > 1 {
            let mut keys =
                Vec::from_iter(writes.records.iter().map(|written| (written.token.0, &written.key)));
            keys.sort_unstable();
            ensure(keys.is_sorted_by(|one, next| one != next), "an entry has a key twice")?;
        }
        ensure(writes.receipts.len() <= MAX_STORED_BYTES, "the receipts of an entry are too large")?;
        ensure(receipts::decode(&writes.receipts).is_some(), "a receipt has a wrong format")
    }

    fn head(&self, head: &Head) -> Checked {
        self.stamp(head.clock)?;
        time(head.time_ms)?;
        head.tenures.iter().try_for_each(|(segment, tenure)| self.stay(*segment, tenure.since))
    }

    fn fetch(&self, fetch: &Fetch) -> Checked {
        if let Some(proof) = &fetch.proof {
            self.history(&proof.history)?;
        }
        if let Scope::Range { fingerprints, .. } = &fetch.scope {
            ensure(fingerprints.is_sorted(), "its fingerprints are out of order")?;
        }
        match fetch.partition {
            Partition::Receipts(set) => ensure(set == self.set.id(), "it wants the receipts of another set"),
            Partition::Segment(segment) => self.segment(segment),
        }
    }

    fn records(&self, records: &[(Bytes, Record)]) -> Checked {
        records.iter().try_for_each(|(key, record)| self.record(key, record))
    }

    /// The encoding itself limits the content type.
    fn record(&self, key: &[u8], record: &Record) -> Checked {
        ensure(key.len() <= MAX_KEY_BYTES, "a key is too long")?;
        ensure(record.value_bytes() <= MAX_STORED_BYTES, "a value is too large")?;
        let mut versions = [Some(record.version), record.renews, record.promised].into_iter().flatten();
        versions.try_for_each(|version| self.stamp(version.hlc))
    }

    fn stay(&self, segment: Segment, since: Epoch) -> Checked {
        ensure(since <= self.epoch, "a stay begins after its sender's layout")?;
        self.segment(segment)
    }

    fn segment(&self, segment: Segment) -> Checked {
        ensure(segment.index() < self.context.segments.get(), "a segment is not in this ring")
    }

    fn stamp(&self, stamp: Stamp) -> Checked {
        if stamp <= self.context.latest { Ok(()) } else { Err(DecodeError::Ahead(stamp)) }
    }
}
