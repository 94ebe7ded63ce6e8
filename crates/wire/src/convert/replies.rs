//! The replies to requests. Clients and other nodes get the same messages.

use crate::convert;
use crate::store::transact_result::Result as Outcome;
use crate::store::{
    DeleteResponse, GetResponse, IncrementResponse, Nothing, PutResponse, TouchResponse, TransactResponse,
    TransactResult, Version,
};
use thrifty_core::coordinator::{Reply, RequestKind};
use thrifty_core::record::structure::Kind;
use thrifty_core::request::quorum::Consistency;

impl From<Reply> for PutResponse {
    fn from(reply: Reply) -> Self {
        let (version, consistency) =
            (Some(convert::version_to(reply.version)), convert::consistency_to(reply.consistency));
        PutResponse { version, consistency, epoch: reply.epoch, waited_ms: reply.waited_ms }
    }
}

impl From<Reply> for DeleteResponse {
    fn from(reply: Reply) -> Self {
        let PutResponse { version, consistency, epoch, .. } = reply.into();
        DeleteResponse { version, consistency, epoch }
    }
}

impl From<Reply> for GetResponse {
    fn from(reply: Reply) -> Self {
        GetResponse {
            value: reply.value,
            version: Some(convert::version_to(reply.version)),
            content_type: reply.content_type,
            consistency: convert::consistency_to(reply.consistency),
            epoch: reply.epoch,
            expires_at_ms: reply.expires_at_ms,
            waiters: reply.waiters.map(u32::from),
        }
    }
}

impl From<Reply> for IncrementResponse {
    fn from(reply: Reply) -> Self {
        let version = Some(convert::version_to(reply.version));
        IncrementResponse { value: reply.sum, version, epoch: reply.epoch }
    }
}

impl From<Reply> for TouchResponse {
    fn from(reply: Reply) -> Self {
        TouchResponse { version: Some(convert::version_to(reply.version)), epoch: reply.epoch }
    }
}

/// The reply of another node. A consistency that this version does not know counts as the lowest.
fn reply(kind: RequestKind, version: Option<Version>, consistency: i32, epoch: u64) -> Reply {
    let consistency = convert::consistency(consistency).unwrap_or(Consistency::One);
    Reply::new(kind, convert::version(version), consistency, epoch)
}

impl From<PutResponse> for Reply {
    fn from(put: PutResponse) -> Self {
        reply(RequestKind::Put, put.version, put.consistency, put.epoch)
    }
}

impl From<DeleteResponse> for Reply {
    fn from(delete: DeleteResponse) -> Self {
        reply(RequestKind::Delete, delete.version, delete.consistency, delete.epoch)
    }
}

impl From<GetResponse> for Reply {
    fn from(get: GetResponse) -> Self {
        let GetResponse { value, version, content_type, consistency, epoch, expires_at_ms, waiters } = get;
        let waiters = waiters.map(|count| count.try_into().unwrap_or(u16::MAX));
        Reply {
            value,
            content_type,
            expires_at_ms,
            waiters,
            ..reply(RequestKind::Get, version, consistency, epoch)
        }
    }
}

impl From<IncrementResponse> for Reply {
    fn from(IncrementResponse { value, version, epoch }: IncrementResponse) -> Self {
        let version = convert::version(version);
        Reply { sum: value, ..Reply::new(RequestKind::Increment, version, Consistency::Quorum, epoch) }
    }
}

impl From<TouchResponse> for Reply {
    fn from(TouchResponse { version, epoch }: TouchResponse) -> Self {
        Reply::new(RequestKind::Touch, convert::version(version), Consistency::Quorum, epoch)
    }
}

impl From<Reply> for TransactResponse {
    fn from(reply: Reply) -> Self {
        let outcome = |reply: Reply| match reply.kind {
            RequestKind::Put => Outcome::Put(reply.into()),
            RequestKind::Delete => Outcome::Delete(reply.into()),
            RequestKind::Increment => Outcome::Increment(reply.into()),
            RequestKind::Touch => Outcome::Touch(reply.into()),
            RequestKind::Get if Kind::of_tree(&reply.content_type).is_some() => Outcome::Unread(Nothing {}),
            RequestKind::Get | RequestKind::Transaction | RequestKind::Step => Outcome::Get(reply.into()),
        };
        let result = |reply: Option<Reply>| TransactResult {
            result: Some(reply.map_or(Outcome::NotFound(Nothing {}), outcome)),
        };
        TransactResponse { results: reply.replies.into_iter().map(result).collect(), epoch: reply.epoch }
    }
}
