//! Judging a transaction: what its items and its program make of the records that its keys have.

use super::plan::Next;
use crate::coordinator::{Excess, Failure, Reply, RequestKind};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::request::change::{Change, Edit, Unmet, number};
use crate::request::quorum::Consistency;
use crate::ring::token::Epoch;
use crate::transaction::{Item, MAX_RETURNED_BYTES, Number, Program, Ran, Transaction, Verdict};

/// What a result takes in a message, besides its value and its content type.
const RESULT_BYTES: usize = 64;

/// What the coordinators of a transaction's keys have replied, by the numbers of the keys.
#[derive(Debug, Default)]
pub(super) struct Found {
    records: Vec<Option<Record>>,
    /// The versions for which the keys are locked.
    versions: Vec<Version>,
    bytes: usize,
    most_bytes: usize,
    epoch: Epoch,
}

/// A transaction that was judged, and the changes that it makes if it commits.
///
/// Values can be large, so it empties each as soon as it can: the old ones when the items are applied, and a new one
/// when that is sent.
#[derive(Debug)]
pub(super) struct Draft {
    found: Found,
    /// The new record of each key that changes.
    changes: Vec<Option<Record>>,
    /// The bytes of the values that it or its running program has.
    bytes: usize,
    time: Time,
    /// The result for the client; `None` while the program runs.
    result: Option<Result<Reply, Failure>>,
}

fn size(record: Option<&Record>) -> usize {
    record.map_or(0, Record::value_bytes)
}

/// Empties the value of a record, and returns its size.
fn drop_value(record: &mut Record) -> usize {
    record.value.as_mut().map_or(0, |value| std::mem::take(value).len())
}

impl Found {
    pub(super) fn new(keys: usize, most_bytes: usize) -> Self {
        Found {
            records: vec![None; keys],
            versions: vec![Version::ABSENT; keys],
            bytes: 0,
            most_bytes,
            epoch: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn set(&mut self, at: usize, reply: Reply) -> Result<(), Failure> {
        self.bytes = self.bytes - size(self.records[at].as_ref()) + size(reply.record.as_deref());
        (self.records[at], self.versions[at]) = (reply.record.map(|record| *record), reply.version);
        self.epoch = self.epoch.max(reply.epoch);
        if self.bytes > self.most_bytes { Err(Failure::TooLarge(Excess::Read)) } else { Ok(()) }
    }
}

impl Draft {
    /// Applies the items, and asks to run the program. All keys are judged at one time: `time`, unless a coordinator
    /// has found a value expired that lives longer by that.
    pub(super) fn judge(transaction: &Transaction, found: Found, time: Time, out: &mut Vec<Next>) -> Self {
        let gone = found.records.iter().flatten().filter(|record| record.value.is_none());
        let now_ms = gone.filter_map(|record| record.expires_at_ms).fold(time.now_ms, u64::max);
        let time = Time { now_ms, latest_ms: time.latest_ms.max(now_ms), ..time };
        let changes = vec![None; found.records.len()];
        let mut draft = Draft { changes, bytes: found.bytes, found, time, result: None };
        let applied = match transaction.number() {
            Some(number) => draft.apply_once(transaction, number),
            None => draft.apply_items(transaction),
        };
        match (applied, transaction.program()) {
            (Ok(_), Some(text)) => {
                let keys = transaction.keys().iter().enumerate();
                let keys = keys.map(|(at, key)| (key.key.clone(), draft.there(at).cloned())).collect();
                out.push(Next::Run(Program { text: text.clone(), keys, time }));
            }
            (result, _) => draft.end(result),
        }
        draft.found.records.iter_mut().flatten().for_each(|record| _ = drop_value(record));
        draft
    }

    /// Applies what the program has done. It may change only keys that it [has named](crate::transaction::Usage) for
    /// that.
    pub(super) fn ran(&mut self, transaction: &Transaction, (value, edits): Ran) {
        debug_assert!(edits.iter().flatten().all(|edit| matches!(edit, Edit::Put { .. } | Edit::Delete)));
        let edits = edits.into_iter().zip(transaction.keys()).enumerate();
        let mut edits = edits.filter_map(|(at, (edit, key))| Some((at, edit.filter(|_| key.usage.writes)?)));
        let applied = edits.try_for_each(|(at, edit)| self.apply(at, &Change { condition: None, edit }));
        let reply = Reply { value, ..self.reply(RequestKind::Transaction, Version::ABSENT) };
        self.end(applied.map(|()| reply).map_err(|why| Failure::Unmet(why, None)));
    }

    pub(super) fn is_judged(&self) -> bool {
        self.result.is_some()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The change of this key, if there is any, was sent to its coordinator. Returns the size of its value.
    pub(super) fn sent(&mut self, at: usize) -> usize {
        let bytes = self.changes.get_mut(at).and_then(Option::as_mut).map_or(0, drop_value);
        self.bytes -= bytes;
        bytes
    }

    /// The new record of a key, if it changes.
    pub(super) fn change(&self, at: usize) -> Option<&Record> {
        self.changes.get(at)?.as_ref()
    }

    /// The reply to the client, once it is judged.
    pub(super) fn take_reply(&mut self) -> Option<Next> {
        // The coordinators have saved their times for the values that they have found expired.
        let values = self.found.records.iter().flatten().filter(|record| record.value.is_some());
        let expired = values.filter_map(|record| record.expires_at_ms).filter(|at| *at <= self.time.now_ms);
        let changes_nothing = self.changes.iter().all(Option::is_none);
        Some(Next::Reply {
            result: self.result.take()?,
            expired_at_ms: expired.max().filter(|_| changes_nothing),
        })
    }

    fn end(&mut self, result: Result<Reply, Failure>) {
        if result.is_err() {
            self.changes.fill(None);
        }
        self.bytes = self.changes.iter().flatten().map(Record::value_bytes).sum();
        self.result = Some(result);
    }

    /// The record that a key has so far, if it has a value.
    fn there(&self, at: usize) -> Option<&Record> {
        let record = self.changes[at].as_ref().or(self.found.records[at].as_ref());
        record.filter(|record| record.visible(self.time.now_ms).is_some())
    }

    fn apply(&mut self, at: usize, change: &Change) -> Result<(), Unmet> {
        let record = change.apply(self.there(at), self.found.versions[at], self.time)?;
        if change.edit != Edit::Nothing {
            self.changes[at] = Some(record);
        }
        Ok(())
    }

    fn reply(&self, kind: RequestKind, version: Version) -> Reply {
        Reply::new(kind, version, Consistency::Quorum, self.found.epoch)
    }

    /// The version that a key's value had before. A version of this transaction means nothing if it fails.
    fn stored_version(&self, at: usize) -> Option<Version> {
        let stored = self.found.records[at].as_ref().filter(|it| it.visible(self.time.now_ms).is_some());
        stored.map(Record::shown_version)
    }

    /// Applies the items and stores their receipt, unless the stored receipt has this number or a higher one.
    fn apply_once(&mut self, transaction: &Transaction, number: Number) -> Result<Reply, Failure> {
        let at = transaction.keys().len() - 1;
        let kinds = transaction.items().iter().filter_map(|(_, item)| match item {
            Item::Change(change) => Some(RequestKind::of(&change.edit)),
            _ => None,
        });
        match number.judge(self.there(at).and_then(|receipt| receipt.value.as_deref())) {
            Verdict::New => {
                let reply = self.apply_items(transaction)?;
                let receipt = number.receipt(reply.replies.iter().flatten().map(|it| it.version));
                self.changes[at] = Some(Record::value(self.found.versions[at], receipt));
                Ok(reply)
            }
            Verdict::Done(versions) if versions.len() == kinds.clone().count() => {
                let replies = kinds.zip(versions).map(|(kind, it)| Some(self.reply(kind, it))).collect();
                Ok(Reply { replies, ..self.reply(RequestKind::Transaction, Version::ABSENT) })
            }
            _ => Err(Failure::UnmetAt(0, Unmet::Condition, self.stored_version(0))),
        }
    }

    fn apply_items(&mut self, transaction: &Transaction) -> Result<Reply, Failure> {
        let (mut replies, mut bytes) = (Vec::new(), 0);
        for (position, &(at, ref item)) in transaction.items().iter().enumerate() {
            let applied = match item {
                Item::Require(it) => self.apply(at, &Change { condition: Some(*it), edit: Edit::Nothing }),
                Item::RequireValue(value)
                    if self.there(at).and_then(|it| it.value.as_ref()) != Some(value) =>
                {
                    Err(Unmet::Condition)
                }
                Item::RequireValue(_) | Item::Get => Ok(()),
                Item::Change(change) => self.apply(at, change),
            };
            applied.map_err(|why| Failure::UnmetAt(position, why, self.stored_version(at)))?;
            let reply = match item {
                Item::Require(_) | Item::RequireValue(_) => continue,
                Item::Get => self.there(at).map(|record| Reply::of_value(record.clone(), self.found.epoch)),
                Item::Change(Change { edit, .. }) => {
                    let is_sum = matches!(edit, Edit::Increment { .. });
                    let sum = self.change(at).filter(|_| is_sum).and_then(number).unwrap_or_default();
                    Some(Reply { sum, ..self.reply(RequestKind::of(edit), self.found.versions[at]) })
                }
            };
            bytes += RESULT_BYTES + reply.as_ref().map_or(0, |it| it.value.len() + it.content_type.len());
            if bytes > MAX_RETURNED_BYTES {
                return Err(Failure::TooLarge(Excess::Returned));
            }
            replies.push(reply);
        }
        Ok(Reply { replies, ..self.reply(RequestKind::Transaction, Version::ABSENT) })
    }
}
