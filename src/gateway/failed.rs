//! Failures of requests over plain HTTP.

use crate::client::ClientError;
use crate::core::record::Version;
use crate::store::error::{Class, Retry, StoreError};
use crate::wire::status::TICKET;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tonic::Status;

/// The failure of a request.
#[derive(Debug)]
pub(super) struct Failed {
    /// The HTTP status.
    pub(super) code: StatusCode,
    /// One line that says what went wrong and what to do about it.
    pub(super) message: String,
    /// Whether nothing was done, and the client may retry later.
    pub(super) again: bool,
    /// If a condition was not met: the version of the current value.
    pub(super) current: Option<Version>,
    /// The ticket of a put that has waited in vain.
    pub(super) ticket: Option<u64>,
}

impl Failed {
    /// A failure that a retry would not solve.
    pub(super) fn new(code: StatusCode, message: impl Into<String>) -> Self {
        Failed { code, message: message.into(), again: false, current: None, ticket: None }
    }

    /// The request is invalid.
    pub(super) fn bad(message: impl Into<String>) -> Self {
        Failed::new(StatusCode::BAD_REQUEST, message)
    }

    /// Nothing was done, and the client may retry later.
    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Failed { again: true, ..Failed::new(StatusCode::SERVICE_UNAVAILABLE, message) }
    }

    /// The response for this failure, with the given body.
    pub(super) fn answer(&self, body: impl IntoResponse) -> Response {
        let mut response = (self.code, body).into_response();
        if self.again {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        let etag = self.current.and_then(|version| HeaderValue::try_from(format!("\"{version}\"")).ok());
        if let Some(etag) = etag {
            response.headers_mut().insert(header::ETAG, etag);
        }
        if let Some(ticket) = self.ticket {
            response.headers_mut().insert(TICKET, ticket.into());
        }
        response
    }
}

impl From<StoreError> for Failed {
    fn from(error: StoreError) -> Self {
        let Class { http: code, retry, .. } = error.class();
        let current = if let StoreError::ConditionNotMet(current) = error { current } else { None };
        let ticket = if let StoreError::NotYet { ticket, .. } = error { Some(ticket) } else { None };
        Failed { code, message: error.to_string(), again: retry == Retry::Safe, current, ticket }
    }
}

/// The layers below the store answer with a status.
impl From<Status> for Failed {
    fn from(status: Status) -> Self {
        StoreError::from(status).into()
    }
}

impl From<ClientError> for Failed {
    fn from(error: ClientError) -> Self {
        let (code, again) = match &error {
            ClientError::Invalid(_) => (StatusCode::BAD_REQUEST, false),
            ClientError::NoNode(_) | ClientError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, true),
            ClientError::Exhausted(_) => (StatusCode::TOO_MANY_REQUESTS, true),
            ClientError::OutcomeUnknown(_) => (StatusCode::GATEWAY_TIMEOUT, false),
            ClientError::ConditionNotMet(_) => (StatusCode::PRECONDITION_FAILED, false),
            ClientError::Denied(_) => (StatusCode::FORBIDDEN, false),
            ClientError::Refused(_) => (StatusCode::INTERNAL_SERVER_ERROR, false),
        };
        Failed { again, ..Failed::new(code, error.to_string()) }
    }
}

impl IntoResponse for Failed {
    fn into_response(self) -> Response {
        self.answer(format!("{}\n", self.message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_told_to_retry_only_if_nothing_was_done() {
        let code = |error: StoreError| {
            let failed = Failed::from(error);
            (failed.code.as_u16(), failed.again)
        };
        assert_eq!(code(StoreError::unavailable("no quorum")), (503, true));
        assert_eq!(code(Status::unavailable("a broken connection").into()), (504, false));
        assert_eq!(code(StoreError::exhausted("too much")), (429, true));
        assert_eq!(code(StoreError::Aborted("a race".into())), (504, false));
        assert_eq!(code(StoreError::TimedOut("late".into())), (504, false));
        assert_eq!(code(StoreError::PutOff), (503, true));
        assert_eq!(code(StoreError::NotFound), (404, false));
        let code = |error: ClientError| {
            let failed = Failed::from(error);
            (failed.code.as_u16(), failed.again)
        };
        let message = String::new;
        assert_eq!(code(ClientError::NoNode(message())), (503, true));
        assert_eq!(code(ClientError::Unavailable(message())), (503, true));
        assert_eq!(code(ClientError::Exhausted(message())), (429, true));
        assert_eq!(code(ClientError::OutcomeUnknown(message())), (504, false));
        assert_eq!(code(ClientError::Invalid(message())), (400, false));
        let response = Failed::from(StoreError::unavailable("no quorum")).into_response();
        assert_eq!(response.headers()[header::RETRY_AFTER], "1");
    }
}
