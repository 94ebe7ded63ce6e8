//! One request of a client for one key, and its reply.
//!
//! A request is checked when it is made: where it reaches a node, from a client or from another node. It keeps this
//! form until the node has carried it out, or has sent it to another node.

use crate::core::record::{Record, Version};
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::ring::token::Epoch;
use crate::core::ring::users::Level;
use crate::store::error::StoreError;
use crate::wire::convert;
use crate::wire::trace::Trace;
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
    pub(crate) fn name(self) -> &'static str {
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
    /// What to do with it.
    pub operation: Operation,
    /// How many owners must answer.
    pub consistency: Consistency,
    /// Whether one owner is enough if no quorum answers.
    pub fallback_to_one: bool,
    /// Whether this node should coordinate the request if it owns the key, even if another owner would come first.
    pub coordinate_here: bool,
    /// The id of a request that is to be followed through the logs.
    pub trace: Option<Trace>,
}

impl Request {
    /// Checks a request.
    pub(crate) fn new(
        key: Bytes,
        operation: Operation,
        consistency: Consistency,
    ) -> Result<Self, StoreError> {
        convert::key(&key)?;
        if let Operation::Change(Change { edit: Edit::Put { value, content_type, .. }, .. }) = &operation {
            convert::value(value, content_type)?;
        }
        let (fallback_to_one, coordinate_here, trace) = (false, false, None);
        let request = Request { key, operation, consistency, fallback_to_one, coordinate_here, trace };
        if request.is_conditional() && consistency != Consistency::Quorum {
            return Err(StoreError::Invalid(format!(
                "conditional writes, increments and touches need consistency QUORUM, not {}; nothing was done",
                consistency.name().to_uppercase()
            )));
        }
        Ok(request)
    }

    /// Its kind.
    pub(crate) fn kind(&self) -> RequestKind {
        match &self.operation {
            Operation::Get | Operation::GetLocal | Operation::GetRecord => RequestKind::Get,
            Operation::Change(change) => match change.edit {
                Edit::Put { .. } => RequestKind::Put,
                Edit::Delete => RequestKind::Delete,
                Edit::Increment { .. } => RequestKind::Increment,
                Edit::Touch(_) => RequestKind::Touch,
                // It only unlocks a key for reads.
                Edit::Nothing => RequestKind::Get,
            },
        }
    }

    /// Whether it only reads.
    pub(crate) fn reads(&self) -> bool {
        self.kind() == RequestKind::Get
    }

    /// The right that it needs for its key.
    pub(super) fn level(&self) -> Level {
        if self.reads() { Level::Read } else { Level::Write }
    }

    /// Whether its result depends on the record that the key has. A plain write replaces any record.
    pub(super) fn is_conditional(&self) -> bool {
        let Operation::Change(change) = &self.operation else { return false };
        change.condition.is_some() || matches!(change.edit, Edit::Increment { .. } | Edit::Touch(_))
    }

    /// The size of its key and value.
    pub(super) fn bytes(&self) -> usize {
        let value = match &self.operation {
            Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) => value.len(),
            _ => 0,
        };
        self.key.len() + value
    }

    /// Copies the key and the value, which are parts of the buffer in which a whole message arrived. Otherwise a small
    /// request that waits would keep up to 4 MiB in memory.
    pub(crate) fn detach(&mut self) {
        self.key = Bytes::copy_from_slice(&self.key);
        if let Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) = &mut self.operation {
            *value = Bytes::copy_from_slice(value);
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
    /// The value that a get has found. Other requests have none.
    pub value: Bytes,
    /// Its MIME type; may be empty.
    pub content_type: String,
    /// When it expires, in milliseconds since 1970; `None` = never.
    pub expires_at_ms: Option<u64>,
    /// The number after an increment; otherwise 0.
    pub sum: i64,
    /// What [`Operation::GetRecord`] has found. A coordinator of version 0.1.0 replies as to a get instead.
    pub record: Option<Box<Record>>,
}

impl Reply {
    /// A reply without a value or a sum.
    pub(crate) fn new(kind: RequestKind, version: Version, consistency: Consistency, epoch: Epoch) -> Self {
        let (value, content_type, expires_at_ms, sum) = (Bytes::new(), String::new(), None, 0);
        Reply { kind, version, consistency, epoch, value, content_type, expires_at_ms, sum, record: None }
    }

    /// The reply to [`Operation::GetRecord`].
    pub(crate) fn of_record(record: Record) -> Self {
        let reply = Reply::new(RequestKind::Get, record.shown_version(), Consistency::Quorum, 0);
        Reply { record: Some(Box::new(record)), ..reply }
    }

    /// What a read has found.
    pub(crate) fn into_record(self) -> Record {
        let Reply { record, version, value, content_type, expires_at_ms, .. } = self;
        record.map_or_else(
            || Record { content_type, expires_at_ms, ..Record::value(version, value) },
            |record| *record,
        )
    }
}
