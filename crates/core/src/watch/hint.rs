//! What a watch asks an owner, and what the owner answers.

use crate::record::{Record, Version, is_reserved};
use crate::ring::layout::Layout;
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::time::Duration;

/// How long an owner holds back the answer to a [`Poll`] that waits, if nothing changes.
pub const LONG_POLL: Duration = Duration::from_secs(5);

/// The keys that a watch covers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Scope {
    /// One key.
    Key(Bytes),
    /// All keys that begin with this.
    Prefix(Bytes),
}

impl Scope {
    /// The key or the prefix.
    pub fn bytes(&self) -> &Bytes {
        let (Scope::Key(bytes) | Scope::Prefix(bytes)) = self;
        bytes
    }

    /// Whether it covers a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Scope::Key(only) => only == key,
            Scope::Prefix(prefix) => key.starts_with(prefix) && is_reserved(key) == is_reserved(prefix),
        }
    }

    /// The segments that its keys may be in, in order.
    pub(crate) fn segments(&self, layout: &Layout) -> impl Iterator<Item = Segment> + use<> {
        let range = match self {
            Scope::Key(key) => layout.segment(key).0..=layout.segment(key).0,
            Scope::Prefix(_) => 0..=(layout.segments.get() - 1) as u16,
        };
        range.map(Segment)
    }
}

/// A key with its segment. These have the order of the ring.
pub type RingKey = (Segment, Bytes);

/// It comes before all keys, because no key is empty.
pub const RING_START: RingKey = (Segment(0), Bytes::new());

/// A position in an owner's [change log](crate::replica::change_log).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogPosition {
    /// The random id of the log. So a position from before a restart never looks valid.
    pub log: u64,
    /// The number of changes before this position.
    pub changes: u64,
}

/// Says that one owner has a record. It may never reach a quorum, so no client gets to see a hint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// The key.
    pub key: Bytes,
    /// The version of the record.
    pub version: Version,
    /// What kind of record it is.
    pub kind: HintKind,
}

/// See [`Hint::kind`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HintKind {
    /// A value, and when it expires.
    Value(Option<u64>),
    /// A tombstone.
    Tombstone,
    /// The owner has collected the record, so all owners had it.
    Collected,
}

/// The order of a key's records: the version, and whether the value is gone.
pub(crate) type Rank = (Version, bool);

impl Hint {
    pub(crate) fn of(key: Bytes, record: &Record) -> Self {
        let kind =
            if record.value.is_some() { HintKind::Value(record.expires_at_ms) } else { HintKind::Tombstone };
        Hint { key, version: record.version, kind }
    }

    pub(crate) fn rank(&self) -> Rank {
        (self.version, !matches!(self.kind, HintKind::Value(_)))
    }

    /// The memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Hint>() + self.key.len()
    }
}

/// Asks an owner for hints. It says all that the owner has to know, so it may be lost or repeated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Poll {
    /// The keys.
    pub scope: Scope,
    /// The changes from here on; `None` = from now on.
    pub from: Option<LogPosition>,
    /// Also list the records that the owner has after this key.
    pub list_after: Option<RingKey>,
    /// If nothing has changed, wait for a change, up to [`LONG_POLL`].
    pub waits: bool,
}

/// The answer to a [`Poll`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hints {
    /// The owner's epoch.
    pub epoch: Epoch,
    /// The newest change of each key.
    pub changed: Vec<Hint>,
    /// The position after them.
    pub next: LogPosition,
    /// Which part of the log they are.
    pub extent: Extent,
    /// The listed records. Each was there before [`Hints::next`].
    pub listed: Option<Listed>,
}

/// See [`Hints::extent`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Extent {
    /// All changes until now.
    All,
    /// As many as fit into one answer.
    Part,
    /// None, because the log does not reach back that far.
    Gap,
}

/// A page of an owner's records, in the order of the ring.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The records, with tombstones.
    pub hints: Vec<Hint>,
    /// The next page begins after this key; `None` at the end.
    pub next: Option<RingKey>,
}

impl Poll {
    /// Whether the owner waits for a change instead of sending this answer.
    pub fn holds_back(&self, hints: &Hints) -> bool {
        self.waits && self.list_after.is_none() && hints.extent == Extent::All && hints.changed.is_empty()
    }
}
