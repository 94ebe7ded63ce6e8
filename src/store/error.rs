//! Why the store did not do what it was asked for.
//!
//! Each error of a request says whether anything was done, because a client has to know that before it retries. It
//! keeps this form inside the store. Where it leaves the node, it becomes a gRPC status or a part of an answer (see
//! [`messages`](super::messages)), an HTTP response or a reply of Redis. [`StoreError::class`] is the table for all.

use crate::core::coordinator::Declined;
use crate::core::record::Version;
use crate::core::record::structure::Kind;
use crate::core::ring::token::Epoch;
use crate::wire::convert::Malformed;
use crate::wire::status;
use crate::wire::texts::OVERLOADED;
use axum::http::StatusCode;
use bytes::Bytes;
use thrifty_redis::error::Code as RedisCode;
use tonic::Code;

/// See the module's documentation. The texts are for users.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The request is invalid. Nothing was done.
    #[error("{0}")]
    Invalid(String),
    /// The node doesn't know the sender. Nothing was done.
    #[error("{0}")]
    Unauthenticated(String),
    /// The sender has no right to do this. Nothing was done.
    #[error("{0}")]
    Denied(String),
    /// There is no such key.
    #[error("no such key")]
    NotFound,
    /// There is no such group or worker.
    #[error("{0}")]
    Missing(String),
    /// The key's value was damaged on a disk, and there is no good copy. Nothing was done.
    #[error("{0}")]
    ValueLost(String),
    /// The condition of a write does not hold. Nothing was done. Has the version of the current value, if there is one.
    #[error("{}", status::current_value(.0.as_ref()))]
    ConditionNotMet(Option<Version>),
    /// The same for a transaction.
    #[error("the condition for {} does not hold: {}", status::quoted(.key), status::current_value(.current.as_ref()))]
    ConditionNotMetAt {
        /// The position of its item.
        position: usize,
        /// Its key.
        key: Bytes,
        /// The version of the key's value, if it has one.
        current: Option<Version>,
    },
    /// A put has waited in vain for its key. Nothing was done.
    #[error(
        "{}: ask again with the ticket {ticket}; nothing was done",
        if *.never_expires {
            "the key has a value that never expires, so it is no lock. If something will delete it"
        } else {
            "the key has a value, or earlier puts wait for it"
        }
    )]
    NotYet {
        /// Its place in the queue.
        ticket: u64,
        /// Whether that value has no time to live.
        never_expires: bool,
    },
    /// The ring can't do this. Nothing was done.
    #[error("{0}")]
    Unsupported(String),
    /// The key isn't locked any more for a step of a transaction. Nothing was done, and its orchestrator begins again.
    #[error("other requests have taken a key from the transaction until its deadline; nothing was done")]
    NotHeld,
    /// The key's value, or this node's layout, does not allow it. Nothing was done.
    #[error("{0}")]
    Impossible(String),
    /// An increment has found a structure of Redis. Nothing was done.
    #[error("the value is a hash, a set, a list or a stream, so it can't be incremented; nothing was done")]
    IsStructure,
    /// A get has found a collection under this key that is too large for one value. Nothing was done.
    #[error("{}; nothing was done", status::large_collection(.0, *.1))]
    LargeCollection(Bytes, Kind),
    /// The sum of an increment would overflow. Nothing was done.
    #[error("the sum would be above 2^63-1 or below -2^63; nothing was done")]
    SumOutOfRange,
    /// It is possible later, perhaps at once. Nothing was done.
    #[error("{0}")]
    Unavailable(String),
    /// This node doesn't coordinate a forwarded request at its epoch, which is given here. Nothing was done.
    #[error("this node does not coordinate the key at epoch {0}; nothing was done")]
    PassedBack(Epoch),
    /// This node gives a request back to its sender, which may be a client that repeats writes.
    #[error("{}", why_declined(*.0))]
    Declined(Declined),
    /// Other programs or transactions for the key came first. Nothing was done, and the node that has the client
    /// begins again.
    #[error("too many scripts and transactions wait for this key; nothing was done")]
    PutOff,
    /// The node is overloaded, or has no space. Nothing was done, and an immediate retry would make it worse.
    #[error("{0}")]
    Exhausted(String),
    /// This node has more requests than it can carry out in time. Nothing was done.
    #[error("{OVERLOADED}")]
    Overloaded,
    /// Other requests use the memory that a transaction needs on a node. Nothing was done.
    #[error(
        "a node has too little free memory for the values of this transaction: try again later, with a longer \
         timeout, or with fewer keys; nothing was done"
    )]
    NoMemory,
    /// The request or its answer is too large.
    #[error("{0}")]
    TooLarge(String),
    /// A value or a page has this size, which exceeds the allowance of a read. Only nodes make such reads.
    #[error("a value of {0} bytes exceeds the allowance of its read; nothing was done")]
    OverAllowance(u32),
    /// It may have been done.
    #[error("{0}")]
    Aborted(String),
    /// It took too long, and may have been done.
    #[error("{0}")]
    TimedOut(String),
    /// A fault of this program.
    #[error("{0}")]
    Internal(String),
}

fn why_declined(why: Declined) -> &'static str {
    match why {
        Declined::Stalled => "this node stops, or no longer leads the key's replica set; nothing was done",
        Declined::Window => {
            "the key's leader can't heed the window of this write: send it without one; nothing was done"
        }
        Declined::Redirect(_) => "this node doesn't lead the key's replica set; nothing was done",
        Declined::Moved(_) => "the key has moved to another replica set; nothing was done",
        Declined::Unfinished => "the key's leader could not finish the write",
    }
}

/// How the protocols report an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Class {
    pub(crate) grpc: Code,
    pub(crate) http: StatusCode,
    pub(crate) redis: RedisCode,
    pub(crate) retry: Retry,
}

/// What a client can expect if it sends a request again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Retry {
    /// It fails in the same way.
    Useless,
    /// Nothing was done, and it may work later.
    Safe,
    /// It may have been done, and would then be done twice.
    Unsafe,
}

impl StoreError {
    pub(crate) fn class(&self) -> Class {
        use {Retry::*, StatusCode as Http, StoreError::*};
        let (grpc, http, redis, retry) = match self {
            Invalid(_) => (Code::InvalidArgument, Http::BAD_REQUEST, RedisCode::Err, Useless),
            Unauthenticated(_) => (Code::Unauthenticated, Http::UNAUTHORIZED, RedisCode::NoAuth, Useless),
            Denied(_) => (Code::PermissionDenied, Http::FORBIDDEN, RedisCode::NoPerm, Useless),
            NotFound | Missing(_) => (Code::NotFound, Http::NOT_FOUND, RedisCode::Err, Useless),
            ValueLost(_) => (Code::DataLoss, Http::CONFLICT, RedisCode::Lost, Useless),
            ConditionNotMet(_) | ConditionNotMetAt { .. } | NotYet { .. } => {
                (Code::FailedPrecondition, Http::PRECONDITION_FAILED, RedisCode::Err, Useless)
            }
            Impossible(_) | IsStructure | LargeCollection(..) | SumOutOfRange => {
                (Code::FailedPrecondition, Http::CONFLICT, RedisCode::Err, Useless)
            }
            Unsupported(_) => (Code::Unimplemented, Http::NOT_IMPLEMENTED, RedisCode::Err, Useless),
            TooLarge(_) => (Code::OutOfRange, Http::PAYLOAD_TOO_LARGE, RedisCode::Err, Useless),
            Internal(_) => (Code::Internal, Http::INTERNAL_SERVER_ERROR, RedisCode::Err, Useless),
            // No client of Redis repeats a command by itself after this word.
            Aborted(_) | Declined(self::Declined::Unfinished) => {
                (Code::Aborted, Http::GATEWAY_TIMEOUT, RedisCode::Unknown, Unsafe)
            }
            Unavailable(_) | PassedBack(_) | Declined(_) | PutOff | NotHeld | OverAllowance(_) => {
                (Code::Unavailable, Http::SERVICE_UNAVAILABLE, RedisCode::TryAgain, Safe)
            }
            Exhausted(_) | Overloaded | NoMemory => {
                (Code::ResourceExhausted, Http::TOO_MANY_REQUESTS, RedisCode::Oom, Safe)
            }
            TimedOut(_) => (Code::DeadlineExceeded, Http::GATEWAY_TIMEOUT, RedisCode::Unknown, Unsafe),
        };
        Class { grpc, http, redis, retry }
    }

    /// See [`StoreError::Unavailable`].
    pub(crate) fn unavailable(why: impl Into<String>) -> Self {
        StoreError::Unavailable(why.into())
    }

    /// See [`StoreError::Exhausted`].
    pub(crate) fn exhausted(why: impl Into<String>) -> Self {
        StoreError::Exhausted(why.into())
    }

    /// Whether it is unknown if anything was done.
    pub(crate) fn outcome_unknown(&self) -> bool {
        self.class().retry == Retry::Unsafe
    }

    /// The same error of a write. If it may have been done, the text says what the client may conclude.
    pub(crate) fn of_write(self, is_conditional: bool) -> Self {
        let advise = |why| format!("{why}; {}", status::after_unknown_outcome(is_conditional));
        match self {
            StoreError::Aborted(why) => StoreError::Aborted(advise(why)),
            StoreError::TimedOut(why) => StoreError::TimedOut(advise(why)),
            StoreError::Declined(Declined::Unfinished) => StoreError::Aborted(advise(self.to_string())),
            error => error,
        }
    }
}

impl From<Malformed> for StoreError {
    fn from(malformed: Malformed) -> Self {
        StoreError::Invalid(malformed.to_string())
    }
}
