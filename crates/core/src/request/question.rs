//! The questions of a coordinator to a replica, and the replica's answers.
//!
//! Every question contains the sender's epoch, and a replica answers only those of its own epoch. So all answers to one
//! request are about the same table.

use crate::record::{RESERVED_KEY, Record, Version, is_reserved};
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::cmp::Ordering;
use std::num::NonZeroU128;
use std::ops::Bound;
use std::sync::Arc;

/// The id of a request that is followed through the logs of all nodes.
pub type TraceId = NonZeroU128;

/// The direction in which keys are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From lower keys to higher ones.
    Forward,
    /// From higher keys to lower ones.
    Backward,
}

impl Direction {
    /// Which of two keys comes first. No key is empty, so the empty text comes before all in either direction.
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Direction::Backward if !a.is_empty() && !b.is_empty() => b.cmp(a),
            _ => a.cmp(b),
        }
    }
}

/// The lowest text above all that begin with a prefix, if there is one.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let at = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..at], &[prefix[at] + 1]].concat())
}

/// A part of a segment, in key order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stretch {
    /// The segment.
    pub segment: Segment,
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Only keys after this one; empty = all. No key is empty.
    pub after: Bytes,
    /// What "after" and "first" mean. A backward stretch has no values.
    pub direction: Direction,
    /// Whether to leave out the values. Each then reads as empty.
    pub keys_only: bool,
    /// The size at which a page ends. It contains at least one record if there is one.
    pub max_bytes: usize,
}

impl Stretch {
    /// Where it begins. It ends before the first key from there on that lacks the prefix.
    pub fn start(&self) -> Bound<Bytes> {
        let Stretch { prefix, after, direction, .. } = self;
        let end = (*direction == Direction::Backward).then(|| prefix_end(prefix)).flatten();
        match (direction, end) {
            (Direction::Forward, _) if after.is_empty() || after < prefix => Bound::Included(prefix.clone()),
            (_, Some(end)) if after.is_empty() || *after > end => Bound::Excluded(end.into()),
            _ if after.is_empty() => Bound::Unbounded,
            _ => Bound::Excluded(after.clone()),
        }
    }
}

/// The first records of a [`Stretch`] on one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanPage {
    /// The records in key order, without gaps. Deleted and expired ones are included. A record that may not be
    /// committed is [locked](Record::is_locked).
    pub records: Vec<(Bytes, Record)>,
    /// Whether the stretch ends after them.
    pub last: bool,
}

impl ScanPage {
    /// Takes out the [reserved](RESERVED_KEY) keys, for a scan of database 0. Its user may have no right to them, so
    /// they must not get into a page token. A page that ended among them now ends with a tombstone beyond them all, so
    /// the scan skips the others.
    pub fn skip_reserved(&mut self, direction: Direction) {
        let end = self.records.pop_if(|(key, _)| is_reserved(key));
        self.records.retain(|(key, _)| !is_reserved(key));
        if let Some((key, _)) = end.filter(|_| !self.last) {
            let beyond = match direction {
                // Only a key that a client stored before the prefix was reserved can be higher.
                Direction::Forward => key.max([RESERVED_KEY.as_bytes(), &[u8::MAX]].concat().into()),
                Direction::Backward => RESERVED_KEY.into(),
            };
            self.records.push((beyond, Record::tombstone(Version::ABSENT)));
        }
    }

    /// The size of all keys and values.
    pub fn bytes(&self) -> usize {
        let value = |record: &Record| record.value.as_ref().map_or(0, Bytes::len);
        self.records.iter().map(|(key, record)| key.len() + value(record)).sum()
    }

    /// The page, or its size if it has more than `most` bytes.
    pub(crate) fn within(self, most: usize) -> Result<Self, usize> {
        let bytes = self.bytes();
        if bytes > most { Err(bytes) } else { Ok(self) }
    }

    /// Whether this is a valid page of the stretch.
    pub fn is_of(&self, stretch: &Stretch) -> bool {
        let begins = |key: &Bytes| {
            key.starts_with(&stretch.prefix) && stretch.direction.compare(key, &stretch.after).is_gt()
        };
        (self.last || !self.records.is_empty())
            && self.records.iter().all(|(key, _)| begins(key))
            && self.records.is_sorted_by(|(a, _), (b, _)| stretch.direction.compare(a, b).is_lt())
    }
}

/// What a question asks, about one key or about a part of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Store this record, unless a newer one is there.
    Write(Arc<Record>),
    /// The same, for a read that has to make sure that a quorum holds this record. Another owner holds it already, so a
    /// replica accepts it even when its disk is too full for new values.
    WriteBack(Arc<Record>),
    /// Lock the key for a conditional write of this version, and return the record. From then on the replica refuses
    /// everything older.
    Prepare(Version),
    /// Return the record.
    Read,
    /// Return the version of the record.
    Version,
    /// Return the records in this part of a segment.
    Page(Stretch),
}

impl Ask {
    /// The record to store, if any.
    pub fn record(&self) -> Option<&Record> {
        match self {
            Ask::Write(record) | Ask::WriteBack(record) => Some(record),
            Ask::Prepare(_) | Ask::Read | Ask::Version | Ask::Page(_) => None,
        }
    }

    /// Whether it changes what the replica stores.
    pub fn writes(&self) -> bool {
        matches!(self, Ask::Write(_) | Ask::WriteBack(_) | Ask::Prepare(_))
    }
}

/// A question to a replica.
#[derive(Clone, Debug)]
pub struct Question {
    /// The sender's epoch.
    pub epoch: Epoch,
    /// The key; ignored for [`Ask::Page`].
    pub key: Bytes,
    /// What to do.
    pub ask: Ask,
    /// What older replicas may ignore; may be empty. A record has its [label](crate::repeat::label) here.
    /// [`Ask::Prepare`] has a stamp (8 bytes) if it asks for the [notes](crate::repeat) above that. The other questions
    /// may have an allowance (4 bytes): the size of the largest value or page that the answer may have.
    pub annex: Bytes,
}

impl Question {
    /// A question without an annex.
    pub fn new(epoch: Epoch, key: impl Into<Bytes>, ask: Ask) -> Self {
        Question { epoch, key: key.into(), ask, annex: Bytes::new() }
    }
}

/// The answer to an [`Ask`]. A replica only returns versions and records that are durable there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The record of this version is stored durably.
    Accepted(Version),
    /// A newer version is there. Nothing was changed.
    Superseded(Version),
    /// The key is locked durably for the first version. Has the record of the key.
    Granted(Version, Option<Box<Record>>),
    /// The same, with the [excerpt](crate::repeat::notes::Excerpt) of the notes that the question has asked for.
    GrantedWithNotes(Version, Box<(Option<Box<Record>>, Bytes)>),
    /// The key is locked for this newer version of another request. Nothing was changed. It says nothing about the
    /// record.
    Promised(Version),
    /// The answer to [`Ask::Read`]. If the record is [locked](Record::is_locked), it also answers [`Ask::Version`].
    Record(Option<Box<Record>>),
    /// The answer to [`Ask::Version`]; `ABSENT` if there is no record.
    Version(Version),
    /// The answer to [`Ask::Page`].
    Page(ScanPage),
    /// The value or the page has this size, which exceeds the question's [allowance](Question::annex). The answer has no
    /// part of a record, so nothing can store it, or let an older copy win.
    OverAllowance(u32),
    /// The replica has a newer epoch than the question, which is this one. Nothing was done.
    Stale(Epoch),
    /// The replica's disk is full. Nothing was done.
    NoSpace,
    /// No answer came. The replica may have carried out the question, or not.
    Silence,
    /// The question was never sent. Nothing was done.
    Unsent,
}

impl Answer {
    /// The size of the values or the page in it.
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Answer::Record(Some(record)) | Answer::Granted(_, Some(record)) => {
                record.value.as_ref().map_or(0, Bytes::len)
            }
            Answer::GrantedWithNotes(_, grant) => {
                grant.0.as_deref().map_or(0, Record::value_bytes) + grant.1.len()
            }
            Answer::Page(page) => page.bytes(),
            _ => 0,
        }
    }
}
