//! Requests, replies and errors as protobuf messages and gRPC statuses. Clients and other nodes send the same ones.

mod transactions;

pub(crate) use transactions::memory_of_items;

use super::calls::checked;
use super::error::StoreError;
use crate::core::coordinator::{Declined, Operation, Reply, Request, RequestKind};
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::wire::budget::Held;
use crate::wire::convert;
use crate::wire::store::Reason;
use crate::wire::store::forwarded_request::Request as Forwarded;
use crate::wire::store::{
    DeleteRequest, DeleteResponse, Failure, GetRequest, GetResponse, IncrementRequest, IncrementResponse,
    Options, PutRequest, PutResponse, TouchRequest, TouchResponse, Version,
};
use crate::wire::trace::Trace;
use crate::wire::{status, texts};
use bytes::Bytes;
use std::pin::Pin;
use std::sync::Arc;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Response, Status};

fn request(key: Bytes, operation: Operation, options: Option<Options>) -> Result<Request, StoreError> {
    let consistency = convert::consistency(options.unwrap_or_default().consistency)?;
    with_options(checked(key, operation, consistency)?, options)
}

fn with_options(request: Request, options: Option<Options>) -> Result<Request, StoreError> {
    let options = options.unwrap_or_default();
    Ok(Request {
        consistency: convert::consistency(options.consistency)?,
        fallback_to_one: options.fallback_to_one,
        coordinate_here: options.coordinate_here,
        trace: Trace::from_halves(options.trace_high, options.trace_low).map(Trace::id),
        ..request
    })
}

impl TryFrom<PutRequest> for Request {
    type Error = StoreError;

    fn try_from(put: PutRequest) -> Result<Self, StoreError> {
        let (ttl, condition) = (convert::ttl_of(&put)?, convert::condition(put.condition)?);
        let edit = Edit::Put { value: put.value, content_type: put.content_type, ttl };
        request(put.key, Operation::Change(Change { condition, edit }), put.options)
    }
}

impl TryFrom<GetRequest> for Request {
    type Error = StoreError;

    fn try_from(get: GetRequest) -> Result<Self, StoreError> {
        let operation = if get.local { Operation::GetLocal } else { Operation::Get };
        request(get.key, operation, get.options)
    }
}

impl TryFrom<DeleteRequest> for Request {
    type Error = StoreError;

    fn try_from(delete: DeleteRequest) -> Result<Self, StoreError> {
        let change = Change { condition: convert::condition(delete.condition)?, edit: Edit::Delete };
        request(delete.key, Operation::Change(change), delete.options)
    }
}

impl TryFrom<IncrementRequest> for Request {
    type Error = StoreError;

    fn try_from(increment: IncrementRequest) -> Result<Self, StoreError> {
        let edit = Edit::Increment { by: increment.by, ttl: convert::ttl(increment.ttl_ms)? };
        request(increment.key, Operation::Change(Change { condition: None, edit }), increment.options)
    }
}

impl TryFrom<TouchRequest> for Request {
    type Error = StoreError;

    fn try_from(touch: TouchRequest) -> Result<Self, StoreError> {
        let condition = convert::condition(touch.condition)?;
        let change = Change { condition, edit: Edit::Touch(convert::ttl(touch.ttl_ms)?) };
        request(touch.key, Operation::Change(change), touch.options)
    }
}

impl TryFrom<Forwarded> for Request {
    type Error = StoreError;

    fn try_from(request: Forwarded) -> Result<Self, StoreError> {
        match request {
            Forwarded::Put(put) => put.try_into(),
            Forwarded::Get(get) => get.try_into(),
            Forwarded::Delete(delete) => delete.try_into(),
            Forwarded::Increment(increment) => increment.try_into(),
            Forwarded::Touch(touch) => touch.try_into(),
        }
    }
}

/// A request as it is sent to another node, which will coordinate it.
pub(crate) fn request_to(request: &Request) -> Forwarded {
    let (trace_high, trace_low) = Trace::halves(request.trace.map(Trace::from));
    let options = Some(Options {
        consistency: convert::consistency_to(request.consistency),
        fallback_to_one: request.fallback_to_one,
        coordinate_here: request.coordinate_here,
        trace_high,
        trace_low,
    });
    let key = request.key.clone();
    let Operation::Change(Change { condition, edit }) = &request.operation else {
        return Forwarded::Get(GetRequest { key, options, local: false });
    };
    let condition = condition.map(convert::condition_to);
    match edit {
        Edit::Put { value, content_type, ttl } => Forwarded::Put(PutRequest {
            key,
            value: value.clone(),
            options,
            content_type: content_type.clone(),
            ttl_ms: ttl.map(|ttl| ttl.as_ms()),
            expires_at_ms: ttl.and_then(|ttl| ttl.ends_at_ms()),
            condition,
        }),
        Edit::Delete => Forwarded::Delete(DeleteRequest { key, options, condition }),
        Edit::Increment { by, ttl } => {
            let ttl_ms = ttl.map(|ttl| ttl.as_ms());
            Forwarded::Increment(IncrementRequest { key, by: *by, ttl_ms, options })
        }
        Edit::Touch(ttl) => {
            let ttl_ms = ttl.map(|ttl| ttl.as_ms());
            Forwarded::Touch(TouchRequest { key, ttl_ms, condition, options })
        }
        Edit::Nothing => Forwarded::Get(GetRequest { key, options, local: false }),
    }
}

impl From<Reply> for PutResponse {
    fn from(reply: Reply) -> Self {
        let (version, consistency) =
            (Some(convert::version_to(reply.version)), convert::consistency_to(reply.consistency));
        PutResponse { version, consistency, epoch: reply.epoch }
    }
}

impl From<Reply> for DeleteResponse {
    fn from(reply: Reply) -> Self {
        let PutResponse { version, consistency, epoch } = reply.into();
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
        let GetResponse { value, version, content_type, consistency, epoch, expires_at_ms } = get;
        Reply { value, content_type, expires_at_ms, ..reply(RequestKind::Get, version, consistency, epoch) }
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

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        status::of_failure(error.into())
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let (condition_not_met, current, position) = match error {
            StoreError::ConditionNotMet(current) => (true, current, None),
            StoreError::ConditionNotMetAt { position, current, .. } => (true, current, Some(position as u32)),
            _ => (false, None, None),
        };
        let reason = match error {
            StoreError::Overloaded => Reason::Overloaded,
            StoreError::NoMemory => Reason::NoMemory,
            StoreError::IsStructure => Reason::IsStructure,
            StoreError::SumOutOfRange => Reason::SumOutOfRange,
            StoreError::Declined(Declined::AboveCeiling(_) | Declined::Window) => Reason::WindowRefused,
            _ => Reason::Unspecified,
        };
        Failure {
            reason: reason.into(),
            code: error.class().grpc.into(),
            message: error.to_string(),
            outcome_unknown: error.outcome_unknown(),
            condition_not_met,
            current: current.map(convert::version_to),
            node_stops: false,
            position,
        }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        match texts::reason(&failure) {
            Reason::Overloaded => return StoreError::Overloaded,
            Reason::NoMemory => return StoreError::NoMemory,
            Reason::IsStructure => return StoreError::IsStructure,
            Reason::SumOutOfRange => return StoreError::SumOutOfRange,
            Reason::Unspecified | Reason::WindowRefused => {}
        }
        let Failure { message, outcome_unknown, condition_not_met, current, .. } = failure;
        match Code::from_i32(failure.code) {
            _ if condition_not_met => {
                StoreError::ConditionNotMet(current.map(|version| convert::version(Some(version))))
            }
            Code::DeadlineExceeded => StoreError::TimedOut(message),
            _ if outcome_unknown => StoreError::Aborted(message),
            Code::InvalidArgument => StoreError::Invalid(message),
            Code::Unauthenticated => StoreError::Unauthenticated(message),
            Code::PermissionDenied => StoreError::Denied(message),
            Code::NotFound => StoreError::NotFound,
            Code::DataLoss => StoreError::ValueLost(message),
            Code::FailedPrecondition => StoreError::Impossible(message),
            Code::Unimplemented => StoreError::Unsupported(message),
            Code::Unavailable => StoreError::Unavailable(message),
            Code::ResourceExhausted => StoreError::Exhausted(message),
            Code::OutOfRange => StoreError::TooLarge(message),
            Code::Aborted => StoreError::Aborted(message),
            _ => StoreError::Internal(message),
        }
    }
}

/// The error of a call to another node, or of the layers below the store.
impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        if status.code() == Code::Unavailable && !status::nothing_done(&status) {
            return StoreError::Aborted(status.message().to_owned());
        }
        let not_met = status::not_met(&status);
        Failure {
            code: status.code().into(),
            message: status.message().to_owned(),
            outcome_unknown: status::outcome_unknown(&status),
            condition_not_met: not_met.is_some(),
            current: not_met.flatten().map(convert::version_to),
            ..Failure::default()
        }
        .into()
    }
}

/// The memory that was reserved for a request when it arrived, if the server counts it.
pub(crate) fn held<T>(request: &tonic::Request<T>) -> Option<Arc<Held>> {
    request.extensions().get::<Arc<Held>>().cloned()
}

/// A stream of responses.
pub(crate) type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Responds with a stream.
pub(crate) fn streamed<T>(
    stream: impl Stream<Item = Result<T, StoreError>> + Send + 'static,
) -> Response<Streamed<T>> {
    Response::new(Box::pin(stream.map(|part| part.map_err(Status::from))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_keeps_its_class_when_another_node_reports_it() {
        use StoreError::*;
        let with_text = [
            Invalid,
            Unauthenticated,
            Denied,
            Missing,
            ValueLost,
            Unsupported,
            Impossible,
            Unavailable,
            Exhausted,
            TooLarge,
            Aborted,
            TimedOut,
            Internal,
        ];
        let at = ConditionNotMetAt { position: 1, key: "k".into(), current: None };
        let others = [NotFound, ConditionNotMet(None), at, NotHeld, NoMemory, PassedBack(7), PutOff];
        for error in with_text.map(|error| error("why".into())).into_iter().chain(others) {
            assert_eq!(StoreError::from(Failure::from(error.clone())).class(), error.class(), "{error:?}");
            assert_eq!(StoreError::from(Status::from(error.clone())).class(), error.class(), "{error:?}");
        }
    }

    #[test]
    fn a_reason_crosses_a_link_with_any_text_and_its_text_alone_does_too() {
        for error in [StoreError::Overloaded, StoreError::IsStructure, StoreError::SumOutOfRange] {
            let sent = Failure::from(error.clone());
            assert_eq!(StoreError::from(Failure { message: "reworded".into(), ..sent.clone() }), error);
            assert_eq!(StoreError::from(Failure { reason: 0, ..sent }), error);
        }
    }
}
