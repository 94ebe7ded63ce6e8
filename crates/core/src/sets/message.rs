//! What nodes send each other about a set. Any message may be lost, late or duplicated.

use super::{Action, Head, Partition, Set, SetId, Written};
use crate::log::{self, CommitProof, History, Position};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::repeat::WriteId;
use crate::replica::digest::Digest;
use crate::ring::node::Generation;
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::sync::Arc;

/// A message from one node to another.
#[derive(Clone, Debug)]
pub struct Message {
    /// The epoch of the sender's layout. A receiver that has an older one drops the message, and fetches that.
    pub epoch: Epoch,
    /// The set that it is about.
    pub set: Arc<Set>,
    /// The rest.
    pub body: Body,
}

impl Message {
    /// See [`log::Body::needs_answer`].
    pub fn needs_answer(&self) -> bool {
        if let Body::Log(message) = &self.body { message.body.needs_answer() } else { true }
    }

    /// What a leader sends with it, if it comes from one.
    pub(crate) fn append(&self) -> Option<&log::Append<Head>> {
        match &self.body {
            Body::Log(log::Message { body: log::Body::Append(append), .. }) => Some(append),
            _ => None,
        }
    }

    /// The records of the entries that a leader sends with it.
    pub fn appended(&self) -> impl Iterator<Item = &Written> {
        let entries = self.append().into_iter().flat_map(|append| &append.suffix.entries);
        let commands = entries.filter_map(|entry| entry.command.as_deref());
        commands.flat_map(
            |command| if let Action::Write(writes) = &command.action { &writes.records[..] } else { &[] },
        )
    }
}

/// The kinds of messages.
#[derive(Clone, Debug)]
pub enum Body {
    /// A message of the set's log.
    Log(log::Message<Head>),

    /// A node with an incomplete copy asks an owner for records.
    Fetch(Fetch),
    /// The owner answers.
    Fetched(Fetched),
    /// It answers that damage has taken its copy, or the one value that was wanted.
    NoCopy(FetchId),

    /// The leader of another set waits for segments of this one.
    AwaitRelease,
    /// An owner answers that, when its set has committed their release.
    Released {
        /// Its head.
        head: Head,
        /// The proof for that head.
        proof: CommitProof,
    },

    /// The leader wants to raise the floors.
    AskCoverage,
    /// An owner answers that it has these segments complete on disk.
    Coverage {
        /// Up to this stamp.
        clock: Stamp,
        /// Each with the beginning of its stay.
        segments: Vec<(Segment, Epoch)>,
    },

    /// A full owner wants to free the space of deleted and expired values.
    AskTombstones {
        /// In this segment.
        segment: Segment,
        /// Behind these keys.
        after: Reach,
    },
    /// Another owner answers.
    Tombstones(Tombstones),

    /// The preferred leader asks the present one to hand over.
    AskLead,

    /// After a forced removal, the leader asks an owner for a step of the recovery.
    Recover(Recover),
    /// The owner has taken it.
    Recovered(Recovery),

    /// The [executor](crate::executor) of a set of one asks any member to be the witness of this write.
    AskTime(WriteId),
    /// That member answers. Like any message, this arrives with its sender's bound of the ring's time.
    Time(WriteId),
}

/// See [`Body::Recover`].
#[derive(Clone, Debug)]
pub enum Recover {
    /// Report the ends of the former logs.
    Report,
    /// Store the records of the entries that are in these logs.
    Apply(Vec<LogEnd>),
    /// Copy all records of the other owners.
    Copy,
}

/// See [`Body::Recovered`].
#[derive(Clone, Debug)]
pub enum Recovery {
    /// Its former logs end here.
    Reported(Vec<LogEnd>),
    /// It has the records of their entries on disk.
    Applied,
    /// It has all records of the set on disk.
    Copied {
        /// Their digest.
        digest: Digest,
        /// None of them has a higher stamp.
        clock: Stamp,
        /// The latest time of its former logs.
        time_ms: u64,
    },
}

/// The end of a log from before a forced removal.
#[derive(Clone, Debug)]
pub struct LogEnd {
    /// Its set.
    pub set: SetId,
    /// Its last entry.
    pub last: Position,
    /// Its terms.
    pub history: History,
}

/// See [`Body::Tombstones`].
#[derive(Clone, Debug)]
pub struct Tombstones {
    /// Their segment.
    pub segment: Segment,
    /// The next ones.
    pub records: Vec<(Bytes, Record)>,
    /// How far the owner has looked.
    pub reach: Reach,
}

/// Names a fetch among all that a node ever makes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FetchId {
    /// The start of the node.
    pub generation: Generation,
    /// It counts from 0 at each start.
    pub number: u64,
}

/// See [`Body::Fetch`].
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The answer repeats it.
    pub id: FetchId,
    /// The owner first applies its tail as far as this. A new owner that copies ahead of a move has none.
    pub proof: Option<CommitProof>,
    /// Where the records are.
    pub partition: Partition,
    /// Which of them.
    pub scope: Scope,
    /// The clock of the partition's floor at the asker. An owner that has forgotten more doesn't answer.
    pub floor: Stamp,
}

/// Which records a fetch wants.
#[derive(Clone, Debug)]
pub enum Scope {
    /// That of one key.
    Key(Bytes),
    /// None. The asker only wants to know whether the owner has the same records, by this digest of its own.
    Digest(Digest),
    /// Those in a range of keys that the asker lacks.
    Range {
        /// The range begins behind this.
        after: Reach,
        /// It ends with this.
        until: Reach,
        /// The sorted fingerprints of the records that the asker has there.
        fingerprints: Arc<[u64]>,
    },
}

/// How far something has got through the keys of a partition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reach {
    /// To no key.
    Start,
    /// Up to this key, and including it.
    Key(Bytes),
    /// To all keys.
    End,
}

impl Reach {
    pub(super) fn includes(&self, key: &[u8]) -> bool {
        match self {
            Reach::Start => false,
            Reach::Key(last) => key <= &last[..],
            Reach::End => true,
        }
    }
}

/// See [`Body::Fetched`].
#[derive(Clone, Debug)]
pub struct Fetched {
    /// That of the fetch.
    pub id: FetchId,
    /// Whether the owner has every record that the proof covers.
    pub is_complete: bool,
    /// The records.
    pub records: Vec<(Bytes, Record)>,
    /// Up to here, the asker now has all records of this owner that it wanted.
    pub reach: Reach,
}
