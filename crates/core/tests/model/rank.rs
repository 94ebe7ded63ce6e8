//! The few versions, requests and replies of this model, small enough to be compared and hashed.

use thrifty_core::record::{Record, Version};
use thrifty_core::replica::digest;
use thrifty_core::request::question::{Answer, Ask};
use thrifty_core::ring::node::NodeId;

/// The key that is written.
pub(crate) const KEY: &[u8] = b"k";

/// A key that is only read, so it never has a record.
pub(crate) const OTHER_KEY: &[u8] = b"o";

/// A version by its position among all; 0 means that there is no record.
pub(crate) type Rank = u8;

/// The version of the delete.
pub(crate) const DELETE: Rank = 3;

pub(crate) fn version(rank: Rank) -> Version {
    Version { hlc: rank.into(), node: 0 }
}

pub(crate) fn rank(version: Version) -> Rank {
    version.hlc as Rank
}

pub(crate) fn record(rank: Rank) -> Record {
    match rank {
        DELETE => Record::tombstone(version(rank)),
        _ => Record::value(version(rank), vec![rank]),
    }
}

/// What a replica has of the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub(crate) struct Held {
    /// The version of the record.
    pub(crate) rank: Rank,
    /// The version for which the record is locked; 0 if it is not.
    pub(crate) locked_for: Rank,
}

impl Held {
    pub(crate) fn of(found: Option<impl Into<digest::Held>>) -> Self {
        let digest::Held { version, promised: locked_for } = match found {
            Some(found) => found.into(),
            None => return Held::default(),
        };
        Held { rank: rank(version), locked_for: locked_for.map_or(0, rank) }
    }

    pub(crate) fn record(self) -> Option<Record> {
        let locked_for = (self.locked_for > 0).then(|| version(self.locked_for));
        match self.rank {
            0 => locked_for.map(Record::lock),
            rank => Some(record(rank).with_lock(locked_for)),
        }
    }

    pub(crate) fn tell(self) -> String {
        match self.locked_for {
            0 => format!("v{}", self.rank),
            locked_for => format!("v{}, locked for v{locked_for}", self.rank),
        }
    }

    /// Whether a copy with this content would gain nothing from the other one.
    pub(crate) fn covers(self, other: Held) -> bool {
        other.rank <= self.rank && other.locked_for <= self.locked_for.max(self.rank)
    }
}

/// A node's id. The first digits differ between nodes, because only they are printed, and the printed state of a
/// coordinator is what distinguishes it from others. The low half, which versions contain, is 0 for all. So a
/// conditional write takes every lock for one of its own node, and doesn't wait for it. No time passes here.
pub(crate) fn node_id(node: u8) -> NodeId {
    NodeId((u128::from(node) + 1) << 120)
}

pub(crate) fn node_of(id: NodeId) -> u8 {
    (id.0 >> 120) as u8 - 1
}

/// A request to a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Put {
    Write(Rank),
    Prepare(Rank),
    Read,
    Version,
    ReadOther,
    VersionOfOther,
}

impl Put {
    pub(crate) fn of(key: &[u8], ask: &Ask) -> Self {
        assert!(ask.record().is_none_or(|sent| *sent == record(rank(sent.version))), "as the scenario says");
        match ask {
            Ask::Read if key == OTHER_KEY => Put::ReadOther,
            Ask::Version if key == OTHER_KEY => Put::VersionOfOther,
            _ if key != KEY => unreachable!("the other key is only read"),
            // They differ only for a full replica, and here none is full.
            Ask::Write(record) | Ask::WriteBack(record) => Put::Write(rank(record.version)),
            Ask::Prepare(version) => Put::Prepare(rank(*version)),
            Ask::Read => Put::Read,
            Ask::Version => Put::Version,
            Ask::Page(_) => unreachable!("there are no scans here"),
        }
    }

    pub(crate) fn ask(self) -> Ask {
        match self {
            Put::Write(rank) => Ask::Write(record(rank).into()),
            Put::Prepare(rank) => Ask::Prepare(version(rank)),
            Put::Read | Put::ReadOther => Ask::Read,
            Put::Version | Put::VersionOfOther => Ask::Version,
        }
    }

    pub(crate) fn key(self) -> &'static [u8] {
        if matches!(self, Put::ReadOther | Put::VersionOfOther) { OTHER_KEY } else { KEY }
    }

    pub(crate) fn writes(self) -> bool {
        matches!(self, Put::Write(_) | Put::Prepare(_))
    }
}

/// A reply of a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Said {
    Accepted(Rank),
    Superseded(Rank),
    /// The key is locked for the first version. Has the version of the record.
    Granted(Rank, Rank),
    /// The key is locked for this newer version.
    Locked(Rank),
    Record(Held),
    Version(Rank),
}

impl Said {
    pub(crate) fn of(answer: &Answer) -> Option<Self> {
        match answer {
            Answer::Accepted(version) => Some(Said::Accepted(rank(*version))),
            Answer::Superseded(version) => Some(Said::Superseded(rank(*version))),
            Answer::Record(record) => Some(Said::Record(Held::of(record.as_deref()))),
            Answer::Version(version) => Some(Said::Version(rank(*version))),
            Answer::Granted(version, record) => {
                Some(Said::Granted(rank(*version), Held::of(record.as_deref()).rank))
            }
            Answer::Promised(version) => Some(Said::Locked(rank(*version))),
            Answer::GrantedWithNotes(..) | Answer::OverAllowance(_) => {
                unreachable!("no question has an annex")
            }
            Answer::Stale(_) | Answer::NoSpace | Answer::Page(_) | Answer::Silence | Answer::Unsent => None,
        }
    }

    pub(crate) fn answer(self) -> Answer {
        match self {
            Said::Accepted(rank) => Answer::Accepted(version(rank)),
            Said::Superseded(rank) => Answer::Superseded(version(rank)),
            Said::Granted(locked_for, rank) => {
                Answer::Granted(version(locked_for), (rank > 0).then(|| record(rank).into()))
            }
            Said::Locked(rank) => Answer::Promised(version(rank)),
            Said::Record(held) => Answer::Record(held.record().map(Box::new)),
            Said::Version(rank) => Answer::Version(version(rank)),
        }
    }
}
