//! A request of a client, and what it gets back.
//!
//! A request has this form from the moment at which a node has checked it, whatever protocol brought it.

use crate::record::{Record, Version};
use crate::request::change::{Change, Edit, Unmet};
use crate::request::judge::{MOST_SENT, Mutation};
use crate::request::machine::Outcome;
use crate::request::question::{ScanPage, Stretch, TraceId};
use crate::request::quorum::Consistency;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Token};
use crate::ring::users::Level;
use bytes::Bytes;

/// What a client wants to do with a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read it.
    Get,
    /// Read only what this node holds itself, which may be stale.
    GetLocal,
    /// Read its record, also if that is deleted or has expired.
    GetRecord,
    /// Put, delete, increment or touch it.
    Change(Change),
    /// Run a [program](Mutation::Program) on it.
    Run(Bytes),
    /// Remove the locks that a conditional write has left.
    Unlock,
    /// Read a part of a segment. The request has no key.
    Scan(Box<Scanning>),
}

/// One step of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scanning {
    /// What to read.
    pub stretch: Stretch,
    /// Whether to read only this node's own copy.
    pub is_local: bool,
    /// The pages that owners have sent already, with their epochs.
    pub pages: Vec<(NodeId, Epoch, ScanPage)>,
    /// The owners that did not answer lately. They are asked last.
    pub silent: Vec<NodeId>,
}

/// The kind of a request, for answers, counters and logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    /// Reads a value.
    Get,
    /// Writes a value.
    Put,
    /// Deletes a key.
    Delete,
    /// Adds to a number.
    Increment,
    /// Changes when a value expires.
    Touch,
}

impl RequestKind {
    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            RequestKind::Get => "get",
            RequestKind::Put => "put",
            RequestKind::Delete => "delete",
            RequestKind::Increment => "increment",
            RequestKind::Touch => "touch",
        }
    }
}

/// A valid request for one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// The key.
    pub key: Bytes,
    /// [`Token::of`] the key.
    pub token: Token,
    /// What to do with it.
    pub operation: Operation,
    /// How many owners must answer. A conditional write needs `Quorum`.
    pub consistency: Consistency,
    /// Whether one owner is enough if no quorum answers.
    pub fallback_to_one: bool,
    /// Whether this node should coordinate the request if it owns the key, even if another owner would come first.
    pub coordinate_here: bool,
    /// Set if the request is to be followed through the logs.
    pub trace: Option<TraceId>,
}

impl Request {
    /// A request without further options.
    pub fn new(key: Bytes, operation: Operation, consistency: Consistency) -> Self {
        let (token, fallback_to_one, coordinate_here) = (Token::of(&key), false, false);
        Request { key, token, operation, consistency, fallback_to_one, coordinate_here, trace: None }
    }

    /// Its kind. A program counts as a put.
    pub fn kind(&self) -> RequestKind {
        match &self.operation {
            Operation::Change(Change { edit: Edit::Put { .. }, .. }) | Operation::Run(_) => RequestKind::Put,
            Operation::Change(Change { edit: Edit::Delete, .. }) => RequestKind::Delete,
            Operation::Change(Change { edit: Edit::Increment { .. }, .. }) => RequestKind::Increment,
            Operation::Change(Change { edit: Edit::Touch(_), .. }) => RequestKind::Touch,
            _ => RequestKind::Get,
        }
    }

    /// Whether it changes no value.
    pub fn reads(&self) -> bool {
        self.kind() == RequestKind::Get
    }

    /// The right that it needs for its key.
    pub fn level(&self) -> Level {
        if self.reads() { Level::Read } else { Level::Write }
    }

    /// Whether it needs the lock of its key. A plain write replaces any record.
    pub fn is_conditional(&self) -> bool {
        match &self.operation {
            Operation::Change(Change { condition: None, edit: Edit::Put { .. } | Edit::Delete }) => false,
            Operation::Change(_) | Operation::Run(_) | Operation::Unlock => true,
            Operation::Get | Operation::GetLocal | Operation::GetRecord | Operation::Scan(_) => false,
        }
    }

    /// The size of its key and value.
    pub fn bytes(&self) -> usize {
        match &self.operation {
            Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) | Operation::Run(value) => {
                self.key.len() + value.len()
            }
            _ => self.key.len(),
        }
    }

    /// What it does under the lock of its key. A read only unlocks it. The output of a program that [is
    /// routed](super::Submitted::is_routed) has to fit into a message.
    pub fn mutation(&self, is_routed: bool) -> Mutation {
        match &self.operation {
            Operation::Change(change) => Mutation::Change(change.clone()),
            Operation::Run(program) => {
                Mutation::Program(program.clone(), if is_routed { MOST_SENT } else { usize::MAX })
            }
            _ => Mutation::Change(Change { condition: None, edit: Edit::Nothing }),
        }
    }
}

/// The reply to a request that was carried out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The kind of the request.
    pub kind: RequestKind,
    /// The version of what was read or written.
    pub version: Version,
    /// How many owners have agreed.
    pub consistency: Consistency,
    /// The epoch at which they did.
    pub epoch: Epoch,
    /// The value that a get has found, or what a program has returned.
    pub value: Bytes,
    /// The MIME type of the value; may be empty.
    pub content_type: String,
    /// When it expires, in milliseconds since 1970; `None` = never.
    pub expires_at_ms: Option<u64>,
    /// The ring's time of the reply, in milliseconds since 1970. It is before `expires_at_ms`.
    pub now_ms: u64,
    /// The number after an increment; otherwise 0.
    pub sum: i64,
    /// What [`Operation::GetRecord`] has found. A coordinator of version 0.1.0 replies as to a get instead.
    pub record: Option<Box<Record>>,
    /// What [`Operation::Scan`] has found, with deleted and expired records.
    pub page: Option<Box<ScanPage>>,
}

impl Reply {
    /// A reply with nothing but a version.
    pub fn new(kind: RequestKind, version: Version, consistency: Consistency, epoch: Epoch) -> Self {
        Reply {
            kind,
            version,
            consistency,
            epoch,
            value: Bytes::new(),
            content_type: String::new(),
            expires_at_ms: None,
            now_ms: 0,
            sum: 0,
            record: None,
            page: None,
        }
    }

    /// The reply to [`Operation::GetRecord`].
    pub fn of_record(record: Record) -> Self {
        let reply = Reply::new(RequestKind::Get, record.shown_version(), Consistency::Quorum, 0);
        Reply { record: Some(Box::new(record)), ..reply }
    }

    /// What a read has found.
    pub fn into_record(self) -> Record {
        let Reply { record, version, value, content_type, expires_at_ms, .. } = self;
        record.map_or_else(
            || Record { content_type, expires_at_ms, ..Record::value(version, value) },
            |record| *record,
        )
    }
}

/// Why a request has no reply. Nothing was done, unless [the outcome is unknown](Failure::is_unknown).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The key has no value.
    NotFound,
    /// Fewer owners answered than the client asked for, and they have no value. The others may have one.
    PerhapsNotFound,
    /// The key's value is [lost](Record::lost) on all owners that answered.
    ValueLost,
    /// The change can't be made. Has the version of the value, if the key has one.
    Unmet(Unmet, Option<Version>),
    /// The node has too many requests.
    Overloaded,
    /// Too many requests wait for the key.
    Crowded,
    /// The deadline passed while other requests for the key ran.
    KeyBusy,
    /// The deadline passed, or the client went away, before the request could begin.
    Late,
    /// Some members are too old for conditional writes.
    TooOld,
    /// No owner of the key is up.
    NoOwnerUp,
    /// No owner of the key could be reached before the deadline.
    NoOwnerReached,
    /// This node's clock has no stamps left.
    NoStamps,
    /// This node's disk did not answer before the deadline.
    SlowDisk,
    /// The programs for the key had not ended at the deadline.
    SlowProgram,
    /// Other programs for the key came first, and half of the time has passed. A patient request begins again.
    PutOff,
    /// The owners of the key did not carry it out. Has those that refused it because they are full.
    Owners(Outcome<()>, Vec<NodeId>),
    /// The request was never sent to the coordinator.
    Unsent,
    /// The coordinator doesn't own the key at its epoch, or the request may be late. Another owner may get it.
    PassedBack(Epoch),
    /// The connection to the coordinator broke.
    CoordinatorLost(NodeId),
    /// The coordinator did not answer before the deadline.
    CoordinatorSilent(NodeId),
    /// The coordinator has reported this error, which is passed on as it is.
    Reported {
        /// Its gRPC code.
        code: i32,
        /// Its text.
        message: String,
        /// Whether something may have been done.
        is_unknown: bool,
    },
}

impl Failure {
    /// Whether a write may have been done.
    pub fn is_unknown(&self) -> bool {
        matches!(
            self,
            Failure::Owners(Outcome::Aborted | Outcome::Collected | Outcome::TimedOut, _)
                | Failure::CoordinatorLost(_)
                | Failure::CoordinatorSilent(_)
                | Failure::Reported { is_unknown: true, .. }
        )
    }
}
