//! Requests and errors as protobuf messages and gRPC statuses. Clients and other nodes send the same ones.

mod transactions;

pub(crate) use transactions::memory_of_items;

use super::calls::{checked, get, waiting};
use super::error::StoreError;
use crate::core::coordinator::{Declined, Operation, Request, Wait};
use crate::core::request::change::{Change, Edit};
use crate::wire::budget::Held;
use crate::wire::convert;
use crate::wire::status;
use crate::wire::store::Reason;
use crate::wire::store::forwarded_request::Request as Forwarded;
use crate::wire::store::{
    DeleteRequest, Failure, GetRequest, IncrementRequest, Options, PutRequest, TouchRequest,
};
use crate::wire::trace::Trace;
use bytes::Bytes;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Response, Status};

/// A message that asks for one request.
pub(crate) trait IntoRequest {
    /// Checks the message, and returns its request.
    fn into_request(self) -> Result<Request, StoreError>;
}

fn request(key: Bytes, operation: Operation, options: Option<Options>) -> Result<Request, StoreError> {
    let consistency = convert::consistency(options.unwrap_or_default().consistency)?;
    with_options(checked(key, operation, consistency)?, options)
}

fn with_options(request: Request, options: Option<Options>) -> Result<Request, StoreError> {
    let options = options.unwrap_or_default();
    Ok(Request {
        consistency: convert::consistency(options.consistency)?,
        fallback_to_one: options.fallback_to_one,
        trace: Trace::from_halves(options.trace_high, options.trace_low).map(Trace::id),
        ..request
    })
}

impl IntoRequest for PutRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let (ttl, condition) = (convert::ttl_of(&self)?, convert::condition(self.condition)?);
        let edit = Edit::Put { value: self.value, content_type: self.content_type, ttl };
        let put = request(self.key, Operation::Change(Change { condition, edit }), self.options)?;
        let wait = Wait {
            time: Duration::from_millis(self.wait_ms),
            ticket: self.ticket,
            wants_ticket: self.wants_ticket,
            ..Wait::default()
        };
        if wait == Wait::default() { Ok(put) } else { waiting(put, wait) }
    }
}

impl IntoRequest for GetRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let operation = get(self.local, self.count_waiters)?;
        request(self.key, operation, self.options)
    }
}

impl IntoRequest for DeleteRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let change = Change { condition: convert::condition(self.condition)?, edit: Edit::Delete };
        request(self.key, Operation::Change(change), self.options)
    }
}

impl IntoRequest for IncrementRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let edit = Edit::Increment { by: self.by, ttl: convert::ttl(self.ttl_ms)? };
        request(self.key, Operation::Change(Change { condition: None, edit }), self.options)
    }
}

impl IntoRequest for TouchRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let condition = convert::condition(self.condition)?;
        let change = Change { condition, edit: Edit::Touch(convert::ttl(self.ttl_ms)?) };
        request(self.key, Operation::Change(change), self.options)
    }
}

impl IntoRequest for Forwarded {
    fn into_request(self) -> Result<Request, StoreError> {
        match self {
            Forwarded::Put(put) => put.into_request(),
            Forwarded::Get(get) => get.into_request(),
            Forwarded::Delete(delete) => delete.into_request(),
            Forwarded::Increment(increment) => increment.into_request(),
            Forwarded::Touch(touch) => touch.into_request(),
        }
    }
}

/// A request as it is sent to another node.
pub(crate) fn request_to(request: &Request) -> Forwarded {
    let (trace_high, trace_low) = Trace::halves(request.trace.map(Trace::from));
    let options = Some(Options {
        consistency: convert::consistency_to(request.consistency),
        fallback_to_one: request.fallback_to_one,
        trace_high,
        trace_low,
        ..Options::default()
    });
    let key = request.key.clone();
    let Operation::Change(Change { condition, edit }) = &request.operation else {
        let count_waiters = request.operation == Operation::GetWithWaiters;
        return Forwarded::Get(GetRequest { key, options, local: false, count_waiters });
    };
    let wait = request.wait.as_deref().copied().unwrap_or_default();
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
            wait_ms: wait.time.as_millis() as u64,
            ticket: wait.ticket,
            wants_ticket: wait.wants_ticket,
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
        Edit::Nothing => Forwarded::Get(GetRequest { key, options, ..GetRequest::default() }),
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
            StoreError::NotYet { .. } => (true, None, None),
            _ => (false, None, None),
        };
        let reason = match error {
            StoreError::Overloaded => Reason::Overloaded,
            StoreError::NoMemory => Reason::NoMemory,
            StoreError::IsStructure => Reason::IsStructure,
            StoreError::SumOutOfRange => Reason::SumOutOfRange,
            StoreError::Declined(Declined::Window) => Reason::WindowRefused,
            StoreError::NotYet { never_expires: true, .. } => Reason::NeverExpires,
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
            ticket: if let StoreError::NotYet { ticket, .. } = error { ticket } else { 0 },
        }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        match failure.reason() {
            Reason::Overloaded => return StoreError::Overloaded,
            Reason::NoMemory => return StoreError::NoMemory,
            Reason::IsStructure => return StoreError::IsStructure,
            Reason::SumOutOfRange => return StoreError::SumOutOfRange,
            Reason::Unspecified | Reason::WindowRefused | Reason::NeverExpires => {}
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
        if status::is_overloaded(&status) {
            return StoreError::Overloaded;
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
    fn a_reason_crosses_a_link_with_any_text() {
        for error in [StoreError::Overloaded, StoreError::IsStructure, StoreError::SumOutOfRange] {
            let sent = Failure::from(error.clone());
            assert_eq!(StoreError::from(Failure { message: "reworded".into(), ..sent }), error);
        }
        assert_eq!(StoreError::from(Status::from(StoreError::Overloaded)), StoreError::Overloaded);
    }
}
