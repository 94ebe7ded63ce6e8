//! The questions of a coordinator to a replica, and the replica's answers.
//!
//! Keys are read and written through the [replica sets](crate::sets). A coordinator only pings a replica, and asks it
//! for the pages of scans. A replica gives pages only at its own epoch, so all pages of a scan are of the same table.

use crate::record::{RESERVED_KEY, Record, Version, is_reserved};
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::cmp::Ordering;
use std::num::NonZeroU128;
use std::ops::Bound;

/// The id of a request that is followed through the logs of all nodes.
pub type TraceId = NonZeroU128;

/// A question to a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Question {
    /// Whether its node can serve requests.
    Ping,
    /// The first records of a stretch.
    Page {
        /// The sender's epoch.
        epoch: Epoch,
        /// What to read.
        stretch: Stretch,
        /// The [size](ScanPage::bytes) of the largest page that the sender has memory for; `None` if it takes any.
        allowance: Option<u32>,
    },
}

/// The answer to a [`Question`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The answer to [`Question::Ping`].
    Pong,
    /// The same while a step of the node's executor hangs.
    Hangs,
    /// The answer to [`Question::Page`].
    Page(ScanPage),
    /// The page has this size, which exceeds the question's allowance.
    OverAllowance(u32),
    /// The replica has this epoch, which is newer than that of the question.
    Stale(Epoch),
    /// No answer came, or the replica can't give one now.
    Silence,
    /// The question was never sent.
    Unsent,
}

impl Answer {
    /// The size of the page in it.
    pub fn bytes(&self) -> usize {
        if let Answer::Page(page) = self { page.bytes() } else { 0 }
    }
}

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
