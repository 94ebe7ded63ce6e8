//! Judging a batch: its members are judged in order, each by what the earlier ones have made of its keys.
//!
//! A member that fails changes nothing. Each has a stamp of its own, so two replies never name one version for
//! different values. The last change of a key gets the version for which that is locked.
//!
//! The node runs the programs, and skips those that take long unless the batch has no other member. The later members
//! of their sequences are skipped, too.

use super::found::{Found, drop_value, size};
use super::items::{View, receipt};
use super::members::Member;
use super::plan::{Exit, Next};
use crate::coordinator::{Failure, Reply, RequestId};
use crate::mutants::{Mutant, planted};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::request::change::Edit;
use crate::transaction::{MAX_KEYS, Program, Ran, Transaction};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A batch judges no further member once its changes and results have so many bytes. It also waits for no further locks
/// once their values have as many.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// Whose programs may get further keys after this run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Search {
    /// Those of all members. The later ones see the edits of a program that has missed keys. So one run finds the keys
    /// of a hundred scripts that count them up.
    All,
    /// Only that of the first member.
    First,
    None,
}

/// What came of a member.
#[derive(Debug)]
pub(super) enum Finding {
    Judged(Box<Judged>),
    /// Its program has met further keys. Has its transaction with these.
    Missed(Arc<Transaction>),
    /// Its client may not use one of those.
    Denied(Box<Failure>),
    /// It was not judged.
    Skipped,
    /// Its program was skipped although it was the first one. So it needs a batch of its own.
    Slow,
}

/// What a member hears if its batch commits.
#[derive(Debug)]
pub(super) struct Judged {
    result: Result<Reply, Failure>,
    has_changed: bool,
    expired_at_ms: Option<u64>,
}

/// A batch of transactions while it is judged, and the changes that it makes if it commits.
///
/// Values can be large, so it empties each as soon as it can: the old ones when the last member has them, and a new one
/// when that is sent.
#[derive(Debug)]
pub struct Draft {
    members: Vec<Member>,
    found: Found,
    time: Time,
    shown_time: Time,
    search: Search,
    /// What came of the first members.
    findings: Vec<Finding>,
    /// The new record of each key that these change.
    changes: Vec<Option<Record>>,
    /// The changes of the next member, by the numbers of its own keys.
    own: Vec<Option<Record>>,
    /// Whether that member waits for its program.
    is_waiting: bool,
    /// The number of programs so far, with that one.
    programs: usize,
    /// The size of the values that the next member has found.
    read_bytes: usize,
    skipped_sequences: BTreeSet<u64>,
    /// The size of the values in `changes`.
    bytes: usize,
    /// The bytes of all changes and results so far.
    made: usize,
}

impl Draft {
    /// Judges the members up to the first program. `time` is read after the last lock.
    pub(super) fn start(
        members: Vec<Member>,
        found: Found,
        time: Time,
        shown_time: Time,
        search: Search,
    ) -> Box<Self> {
        let mut draft = Box::new(Draft {
            findings: Vec::with_capacity(members.len()),
            members,
            time: found.time(time),
            shown_time,
            search,
            changes: vec![None; found.records.len()],
            found,
            own: Vec::new(),
            is_waiting: false,
            programs: 0,
            read_bytes: 0,
            skipped_sequences: BTreeSet::new(),
            bytes: 0,
            made: 0,
        });
        draft.judge_items();
        draft
    }

    /// Whether a program is to run next.
    pub fn has_program(&self) -> bool {
        self.is_waiting
    }

    /// Whether it has several members. Otherwise the node must not skip the program.
    pub fn is_shared(&self) -> bool {
        self.members.len() > 1
    }

    /// Whether none of its members may write. Its keys need not be locked then.
    pub fn only_reads(&self) -> bool {
        self.members.iter().all(|member| member.transaction.written().next().is_none())
    }

    /// The next program. It is followed by [`Draft::ran`] or [`Draft::skip`].
    pub fn program(&mut self) -> Option<Program> {
        let transaction =
            self.members.get(self.findings.len()).filter(|_| self.is_waiting)?.transaction.clone();
        let shown_time = self.shown_time;
        let keys = transaction.keys();
        let view = self.view();
        let program = Program {
            text: transaction.program()?.clone(),
            keys: keys
                .iter()
                .enumerate()
                .map(|(at, key)| (key.key.clone(), view.there(at).cloned()))
                .collect(),
            undeclared: keys.iter().filter_map(|key| Some((key.key.clone(), key.undeclared?))).collect(),
            time: view.time,
            shown_time,
            seed: view.member.seed,
        };
        if view.later == 0 {
            self.found.drop_values();
        }
        Some(program)
    }

    /// Takes what that program has done, and goes on to the next one.
    pub fn ran(&mut self, Ran { output, mut edits, mut missed }: Ran) {
        if planted(Mutant::FurtherKeysUnlocked) {
            missed.clear();
        }
        let is_first = self.findings.is_empty();
        let transaction = &self.members[self.findings.len()].transaction;
        let may_search = match self.search {
            Search::All => true,
            Search::First => is_first,
            Search::None => false,
        };
        if !missed.is_empty() && transaction.is_open() && !is_first && !may_search {
            return self.skip();
        }
        if !missed.is_empty() {
            let mut extended = Transaction::clone(transaction);
            let grows = transaction.is_open() && may_search && extended.allow(missed);
            if grows && extended.keys().len() <= MAX_KEYS {
                return self.missed(extended, output, edits);
            }
            // Its output tells its client of these keys.
            edits.clear();
        }
        let result = self.view().apply_edits(output, edits);
        self.conclude(result);
        self.judge_items();
    }

    /// Leaves the member of that program for another batch, and goes on to the next one.
    pub fn skip(&mut self) {
        self.note_skipped(if self.programs == 1 { Finding::Slow } else { Finding::Skipped });
        self.judge_items();
    }

    /// Asks for each member that has missed keys whether its client may use them.
    pub(super) fn check_missed(
        &mut self,
        check: impl Fn(RequestId, &Arc<Transaction>) -> Result<(), Failure>,
    ) {
        for (member, finding) in self.members.iter().zip(&mut self.findings) {
            if let Finding::Missed(transaction) = finding
                && let Err(why) = check(member.id, transaction)
            {
                *finding = Finding::Denied(Box::new(why));
            }
        }
    }

    /// Its members, each with what came of it.
    pub(super) fn findings(&self) -> impl Iterator<Item = (RequestId, &Finding)> {
        let findings = self.findings.iter().chain(std::iter::repeat(&Finding::Skipped));
        self.members.iter().map(|member| member.id).zip(findings)
    }

    /// Gives the last change of each key the version of its lock, also in the replies and receipts that name it.
    pub(super) fn finish(&mut self) {
        self.found.drop_values();
        let mut renamed = BTreeMap::new();
        for (change, lock) in self.changes.iter_mut().zip(&self.found.versions) {
            if let Some(record) = change.as_mut().filter(|record| record.version != *lock) {
                renamed.insert(std::mem::replace(&mut record.version, *lock), *lock);
            }
        }
        if renamed.is_empty() || planted(Mutant::BatchNamesUnstoredVersion) {
            return;
        }
        let rename = |version: &mut Version| *version = renamed.get(version).copied().unwrap_or(*version);
        for (member, finding) in self.members.iter().zip(&mut self.findings) {
            let Finding::Judged(judged) = finding else { continue };
            match &mut judged.result {
                Ok(reply) => reply.replies.iter_mut().flatten().for_each(|reply| rename(&mut reply.version)),
                Err(Failure::UnmetAt(_, _, Some(version))) => rename(version),
                Err(_) => {}
            }
            if let (Some(number), Ok(reply), true) =
                (member.transaction.number(), &judged.result, judged.has_changed)
                && let Some(record) = member.numbers.last().and_then(|number| self.changes[*number].as_mut())
            {
                self.bytes -= record.value_bytes();
                record.value = Some(receipt(number, reply));
                self.bytes += record.value_bytes();
            }
        }
    }

    /// The size of the new values that it has.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The change of this key, if there is any, was sent to its leader. Returns the size of its value.
    pub(super) fn sent(&mut self, at: usize) -> usize {
        let bytes = self.changes.get_mut(at).and_then(Option::as_mut).map_or(0, drop_value);
        self.bytes -= bytes;
        bytes
    }

    /// The new record of a key, if it changes.
    pub(super) fn change(&self, at: usize) -> Option<&Record> {
        self.changes.get(at)?.as_ref()
    }

    /// Gives the members their results.
    pub(super) fn take_results(&mut self, out: &mut Vec<Next>) {
        for (member, finding) in self.members.iter().zip(std::mem::take(&mut self.findings)) {
            if let Finding::Judged(judged) = finding {
                let Judged { result, expired_at_ms, .. } = *judged;
                out.push(Next::Leave(member.id, Exit::Result { result, expired_at_ms }));
            }
        }
    }

    /// The planted bug [`Mutant::ReaderAnsweredBeforeCommit`].
    pub(super) fn answer_readers(&self, out: &mut Vec<Next>) {
        for (id, finding) in self.findings() {
            if let Finding::Judged(judged) = finding
                && !judged.has_changed
            {
                out.push(Next::Leave(
                    id,
                    Exit::Result { result: judged.result.clone(), expired_at_ms: None },
                ));
            }
        }
    }

    /// The keys as the next member sees them.
    fn view(&mut self) -> View<'_> {
        View {
            member: &self.members[self.findings.len()],
            later: self.members.len() - self.findings.len() - 1,
            found: &self.found,
            earlier: &self.changes,
            own: &mut self.own,
            time: self.time,
        }
    }

    /// Judges the next members, up to one whose items hold and that has a program.
    fn judge_items(&mut self) {
        self.is_waiting = false;
        while let Some(member) = self.members.get(self.findings.len()).filter(|_| self.made < MAX_BYTES) {
            let mut follows =
                member.sequence.is_some_and(|sequence| self.skipped_sequences.contains(&sequence));
            if planted(Mutant::SuccessorStaysInBatch) {
                follows = false;
            }
            if follows {
                self.note_skipped(Finding::Skipped);
                continue;
            }
            let has_program = member.transaction.program().is_some();
            self.own = vec![None; member.numbers.len()];
            self.read_bytes = self.view().value_bytes();
            let result = self.view().judge();
            if has_program && result.is_ok() {
                self.is_waiting = true;
                self.programs += 1;
                return;
            }
            self.conclude(result);
        }
    }

    fn note_skipped(&mut self, finding: Finding) {
        self.skipped_sequences.extend(self.members[self.findings.len()].sequence);
        self.findings.push(finding);
    }

    /// The program of the next member has missed keys. Nothing of this draft will be written.
    fn missed(&mut self, extended: Transaction, output: Bytes, edits: Vec<Option<Edit>>) {
        if self.view().apply_edits(output, edits).is_ok() {
            self.keep_changes();
        }
        self.findings.push(Finding::Missed(Arc::new(extended)));
        self.is_waiting = false;
        if self.search == Search::All {
            self.judge_items();
        }
    }

    /// The next member has this result.
    fn conclude(&mut self, mut result: Result<Reply, Failure>) {
        let view = self.view();
        let expired_at_ms = view.expired_at_ms();
        let value_bytes = view.value_bytes();
        let mut has_changed = false;
        if let Ok(reply) = &mut result {
            reply.value_bytes = value_bytes.max(self.read_bytes);
            self.made +=
                reply.value.len() + reply.replies.iter().flatten().map(|it| it.value.len()).sum::<usize>();
            has_changed = self.keep_changes();
        }
        if planted(Mutant::FailedMemberChanges) {
            self.keep_changes();
        }
        let expired_at_ms = expired_at_ms.filter(|_| !has_changed);
        self.findings.push(Finding::Judged(Box::new(Judged { result, has_changed, expired_at_ms })));
    }

    /// Lets the later members see the changes of the next one. Returns whether it has any.
    fn keep_changes(&mut self) -> bool {
        let mut has_changed = false;
        for (number, own) in
            self.members[self.findings.len()].numbers.iter().zip(std::mem::take(&mut self.own))
        {
            let Some(record) = own else { continue };
            self.made += record.value_bytes();
            self.bytes += record.value_bytes();
            self.bytes -= size(self.changes[*number].replace(record).as_ref());
            has_changed = true;
        }
        has_changed
    }
}
