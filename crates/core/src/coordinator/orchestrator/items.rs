//! Judging one transaction: what its items and the edits of its program make of the records that its keys have.

use super::found::{Found, size};
use super::members::Member;
use crate::coordinator::{Excess, Failure, Reply, RequestKind};
use crate::mutants::{Mutant, planted};
use crate::record::structure::Kind;
use crate::record::wall::Time;
use crate::record::{MAX_VALUE_BYTES, Record, Version};
use crate::request::change::{Change, Edit, Unmet, number};
use crate::request::quorum::Consistency;
use crate::transaction::{Item, MAX_RETURNED_BYTES, Number, Verdict};
use crate::tree::Collection;
use bytes::Bytes;

/// What a result takes in a message, besides its value and its content type.
const RESULT_BYTES: usize = 64;

/// The keys as one member of a batch sees them. They have their numbers in its transaction.
pub(super) struct View<'a> {
    pub(super) member: &'a Member,
    /// The number of members after it, each of which has a later stamp.
    pub(super) later: usize,
    pub(super) found: &'a Found,
    /// The changes of the earlier members, by the numbers in the batch.
    pub(super) earlier: &'a [Option<Record>],
    /// Its own changes.
    pub(super) own: &'a mut [Option<Record>],
    pub(super) time: Time,
}

impl View<'_> {
    /// Applies its items, and returns their replies.
    pub(super) fn judge(&mut self) -> Result<Reply, Failure> {
        match self.member.transaction.number() {
            Some(number) => self.apply_once(number),
            None => self.apply_items(),
        }
    }

    /// Applies what its program has done. That may change only keys that it [has named](crate::transaction::Usage) for
    /// that.
    pub(super) fn apply_edits(&mut self, output: Bytes, edits: Vec<Option<Edit>>) -> Result<Reply, Failure> {
        debug_assert!(edits.iter().flatten().all(|edit| matches!(edit, Edit::Put { .. } | Edit::Delete)));
        let keys = self.member.transaction.keys();
        for (at, (edit, key)) in edits.into_iter().zip(keys).enumerate() {
            if let Some(edit) = edit.filter(|_| key.usage.writes) {
                self.apply(at, &Change { condition: None, edit }).map_err(|why| Failure::Unmet(why, None))?;
            }
        }
        let has_undeclared = keys.iter().any(|key| key.undeclared.is_some());
        Ok(Reply { value: output, has_undeclared, ..self.reply(RequestKind::Transaction, Version::ABSENT) })
    }

    /// The record that a key has so far, if it has a value.
    pub(super) fn there(&self, at: usize) -> Option<&Record> {
        self.own[at].as_ref().or(self.before(at)).filter(|record| self.is_visible(record))
    }

    /// The size of the values that its keys have so far.
    pub(super) fn value_bytes(&self) -> usize {
        (0..self.own.len()).map(|at| size(self.there(at))).sum()
    }

    /// The last expiry that only this node has noticed. The sets have committed their times for the values that they
    /// have found expired.
    pub(super) fn expired_at_ms(&self) -> Option<u64> {
        let records = self.member.numbers.iter().filter_map(|number| self.found.records[*number].as_ref());
        let expiries =
            records.filter(|record| record.value.is_some()).filter_map(|record| record.expires_at_ms);
        expiries.filter(|at_ms| *at_ms <= self.time.now_ms).max()
    }

    fn before(&self, at: usize) -> Option<&Record> {
        let number = self.member.numbers[at];
        self.earlier[number].as_ref().or(self.found.records[number].as_ref())
    }

    fn is_visible(&self, record: &Record) -> bool {
        record.visible(self.time.now_ms).is_some()
    }

    /// The version that it gives a key: its own among the stamps of the lock.
    fn version(&self, at: usize) -> Version {
        let lock = self.found.versions[self.member.numbers[at]];
        if planted(Mutant::BatchSharesStamp) {
            return lock;
        }
        Version { hlc: lock.hlc.saturating_sub(self.later as u64), ..lock }
    }

    fn apply(&mut self, at: usize, change: &Change) -> Result<(), Unmet> {
        let record = change.apply(self.there(at), self.version(at), self.time)?;
        if change.edit != Edit::Nothing {
            self.own[at] = Some(record);
        }
        Ok(())
    }

    fn reply(&self, kind: RequestKind, version: Version) -> Reply {
        Reply::new(kind, version, Consistency::Quorum, self.found.epoch)
    }

    /// The version that a key's value had before. A version of this transaction means nothing if it fails.
    fn stored_version(&self, at: usize) -> Option<Version> {
        self.before(at).filter(|record| self.is_visible(record)).map(Record::shown_version)
    }

    /// Applies the items and stores their receipt, unless the stored receipt has this number or a higher one.
    fn apply_once(&mut self, number: Number) -> Result<Reply, Failure> {
        let transaction = &self.member.transaction;
        let at = transaction.keys().len() - 1;
        let kinds = transaction.items().iter().filter_map(|(_, item)| match item {
            Item::Change(change) => Some(RequestKind::of(&change.edit)),
            _ => None,
        });
        match number.judge(self.there(at).and_then(|receipt| receipt.value.as_deref())) {
            Verdict::New => {
                let reply = self.apply_items()?;
                self.own[at] = Some(Record::value(self.version(at), receipt(number, &reply)));
                Ok(reply)
            }
            Verdict::Done(versions) if versions.len() == kinds.clone().count() => {
                let replies = kinds.zip(versions).map(|(kind, it)| Some(self.reply(kind, it))).collect();
                Ok(Reply { replies, ..self.reply(RequestKind::Transaction, Version::ABSENT) })
            }
            _ => Err(Failure::UnmetAt(0, Unmet::Condition, self.stored_version(0))),
        }
    }

    /// The size of the value that a get of this key returns.
    fn returned_bytes(&self, at: usize) -> Result<usize, Failure> {
        let transaction = &self.member.transaction;
        let Some(record) = self.there(at) else { return Ok(0) };
        match Kind::of_tree(&record.content_type).zip(Collection::peek(record)) {
            Some((kind, (_, bytes))) if transaction.hides_roots() && bytes > MAX_VALUE_BYTES => {
                Err(Failure::LargeCollection(transaction.keys()[at].key.clone(), kind))
            }
            Some((_, (_, bytes))) if transaction.hides_roots() => Ok(bytes),
            _ => Ok(record.value_bytes()),
        }
    }

    fn apply_items(&mut self) -> Result<Reply, Failure> {
        let mut replies = Vec::new();
        let mut bytes = 0;
        for (position, &(at, ref item)) in self.member.transaction.items().iter().enumerate() {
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
                    let sum = self.own[at].as_ref().filter(|_| is_sum).and_then(number).unwrap_or_default();
                    Some(Reply { sum, ..self.reply(RequestKind::of(edit), self.version(at)) })
                }
            };
            bytes += RESULT_BYTES + reply.as_ref().map_or(0, |it| it.content_type.len());
            if *item == Item::Get {
                bytes += self.returned_bytes(at)?;
            }
            if bytes > MAX_RETURNED_BYTES {
                return Err(Failure::TooLarge(Excess::Returned));
            }
            replies.push(reply);
        }
        Ok(Reply { replies, ..self.reply(RequestKind::Transaction, Version::ABSENT) })
    }
}

/// The receipt of a numbered transaction with this reply.
pub(super) fn receipt(number: Number, reply: &Reply) -> Bytes {
    number.receipt(reply.replies.iter().flatten().map(|reply| reply.version))
}
