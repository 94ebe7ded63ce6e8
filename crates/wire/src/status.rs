//! Errors as gRPC statuses. They say whether a failed request may have changed anything, because a client has to know
//! that before it retries.
//!
//! - `UNAVAILABLE` with `RetryInfo`: nothing was done. The client can retry.
//! - `RESOURCE_EXHAUSTED` with `RetryInfo`: nothing was done, because the node is overloaded or has no space. An
//!   immediate retry would make that worse. For overload, there is also `ErrorInfo` with the reason `OVERLOADED`.
//! - `FAILED_PRECONDITION` with `ErrorInfo` and the reason `CONDITION_NOT_MET`: the condition of a write did not hold.
//! - `ABORTED` or `DEADLINE_EXCEEDED` with `ErrorInfo` and the reason `OUTCOME_UNKNOWN`: the request may have been
//!   done.
//! - `DATA_LOSS`: nothing was done, because the key's value is lost.
//!
//! The details are in the standard trailer `grpc-status-details-bin`, as a `google.rpc.Status`.

use super::convert;
use super::pipe::Unanswered;
use super::store::{Failure, Reason};
use super::texts::{LOST_VALUE, MAYBE};
use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::time::Duration;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::{MAX_VALUE_BYTES, Version};
use thrifty_core::ring::layout::Layout;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";
const CONDITION_NOT_MET: &str = "CONDITION_NOT_MET";
const OTHER_RING: &str = "OTHER_RING";
const OVERLOADED: &str = "OVERLOADED";
const WINDOW_REFUSED: &str = "WINDOW_REFUSED";

/// The metadata of [`CONDITION_NOT_MET`] that has the version of the current value.
const VERSION: &str = "version";

/// The metadata of [`CONDITION_NOT_MET`] that says which condition or operation of a transaction has failed.
const POSITION: &str = "position";

/// The trailer or header with the ticket of a put that has waited in vain.
pub const TICKET: &str = "thrifty-ticket";

/// The trailer that comes with a ticket if the key's value has no time to live.
const NEVER_EXPIRES: &str = "thrifty-never-expires";

/// How long a client should wait before it retries.
const RETRY_DELAY: Duration = Duration::from_millis(50);

fn nothing(code: Code, message: String) -> Status {
    Status::with_error_details(code, message, ErrorDetails::with_retry_info(Some(RETRY_DELAY)))
}

/// Nothing was done. The client can retry.
pub fn unavailable(message: impl Into<String>) -> Status {
    nothing(Code::Unavailable, message.into())
}

/// Nothing was done, because the node is overloaded or has no space. The client can retry later.
pub fn exhausted(message: impl Into<String>) -> Status {
    nothing(Code::ResourceExhausted, message.into())
}

/// Nothing was done, because the node is overloaded. Unlike a full disk, that passes soon.
pub fn overloaded(message: impl Into<String>) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(RETRY_DELAY));
    details.set_error_info(OVERLOADED, "thrifty", HashMap::new());
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// Nothing was done, because the call is for another ring than that of this layout. The client can try another node.
pub fn other_ring(layout: &Layout) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(RETRY_DELAY));
    details.set_error_info(OTHER_RING, "thrifty", HashMap::new());
    let message = format!("the node belongs to another ring, {:.8}, named {}", layout.ring, layout.name);
    Status::with_error_details(Code::Unavailable, message, details)
}

/// This attempt did nothing, because of its window.
fn window_refused(message: String) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(Duration::ZERO));
    details.set_error_info(WINDOW_REFUSED, "thrifty", HashMap::new());
    Status::with_error_details(Code::Unavailable, message, details)
}

/// The outcome is unknown: the request may have been done or not.
pub fn unknown(code: Code, message: impl Into<String>) -> Status {
    let details = ErrorDetails::with_error_info(OUTCOME_UNKNOWN, "thrifty", HashMap::new());
    Status::with_error_details(code, message, details)
}

/// The condition of a write did not hold, so nothing was done. `current` is the version of the key's value; `None` if
/// it has none.
pub fn condition_not_met(current: Option<Version>) -> Status {
    not_met_at(None, current, current_value(current.as_ref()))
}

/// The same with a text, and for a transaction with the position of what has failed.
pub fn not_met_at(position: Option<u32>, current: Option<Version>, message: String) -> Status {
    let version = current.map(|version| (VERSION.to_owned(), version.to_string()));
    let position = position.map(|position| (POSITION.to_owned(), position.to_string()));
    let metadata: HashMap<_, _> = version.into_iter().chain(position).collect();
    let details = ErrorDetails::with_error_info(CONDITION_NOT_MET, "thrifty", metadata);
    Status::with_error_details(Code::FailedPrecondition, message, details)
}

/// A key as messages show it.
pub fn quoted(key: &[u8]) -> String {
    format!("\"{:.200}\"", key.escape_ascii().to_string())
}

/// The text for a key whose value is lost. `is_local` if only one node was asked for it.
pub fn lost_value(key: &[u8], is_local: bool) -> String {
    let why = match is_local {
        true => "it was damaged on this node's disk; read it from the ring instead",
        false => {
            "it was damaged on a disk, and no owner that is up has a good copy; start all owners, or put the key \
                  again, or delete it"
        }
    };
    format!("{LOST_VALUE} {}: {why}", quoted(key))
}

/// The text for a key whose collection is too large to be returned as one value.
pub fn large_collection(key: &[u8], kind: Kind) -> String {
    let (name, command) = match kind {
        Kind::Hash => ("hash", "HSCAN"),
        Kind::Set => ("set", "SSCAN"),
        Kind::SortedSet => ("sorted set", "ZSCAN"),
        Kind::List => ("list", "LRANGE"),
        Kind::Stream => ("stream", "XRANGE"),
    };
    format!(
        "the {name} {} is too large for one value, which has at most {} MiB: read it with {command} over the Redis \
         protocol, or with `storectl export`",
        quoted(key),
        MAX_VALUE_BYTES >> 20
    )
}

/// Why a listing or a watch has left out the value of a key with this content type; `None` if it has not.
pub fn left_out(key: &[u8], content_type: &str) -> Option<String> {
    Kind::of_tree(content_type).map(|kind| large_collection(key, kind))
}

/// The text for a condition that did not hold.
pub fn current_value(version: Option<&Version>) -> String {
    match version {
        Some(version) => format!("the key has a value, of version {version}; nothing was done"),
        None => "the key has no value; nothing was done".into(),
    }
}

/// The version of the current value, if the server said that a condition was not met.
pub fn not_met(status: &Status) -> Option<Option<Version>> {
    let info = status.get_details_error_info().filter(|info| info.reason == CONDITION_NOT_MET)?;
    Some(info.metadata.get(VERSION).and_then(|version| version.parse().ok()))
}

/// The ticket of a put that has waited in vain, and whether the key's value never expires.
pub fn ticket(status: &Status) -> Option<(u64, bool)> {
    let trailers = status.metadata();
    Some((trailers.get(TICKET)?.to_str().ok()?.parse().ok()?, trailers.contains_key(NEVER_EXPIRES)))
}

/// The status of a failure that is part of an answer.
pub fn of_failure(failure: Failure) -> Status {
    let code = Code::from_i32(failure.code);
    match code {
        _ if failure.condition_not_met && failure.ticket > 0 => {
            let never_expires = failure.reason() == Reason::NeverExpires;
            let mut status = not_met_at(None, None, failure.message);
            status.metadata_mut().insert(TICKET, failure.ticket.into());
            if never_expires {
                status.metadata_mut().insert(NEVER_EXPIRES, 1.into());
            }
            status
        }
        _ if failure.condition_not_met => {
            let current = failure.current.map(|version| convert::version(Some(version)));
            not_met_at(failure.position, current, failure.message)
        }
        _ if failure.outcome_unknown => unknown(code, failure.message),
        Code::Unavailable if failure.reason() == Reason::WindowRefused => window_refused(failure.message),
        Code::Unavailable => unavailable(failure.message),
        Code::ResourceExhausted if failure.reason() == Reason::Overloaded => overloaded(failure.message),
        Code::ResourceExhausted => exhausted(failure.message),
        _ => Status::new(code, failure.message),
    }
}

/// What a client may conclude about a write with an unknown outcome. Increments and touches count as conditional.
pub fn after_unknown_outcome(is_conditional: bool) -> String {
    match is_conditional {
        true => {
            format!("{MAYBE}: once its timeout has passed, read the key to see which")
        }
        false => {
            format!("{MAYBE}, and may still take effect later: repeat it to be sure")
        }
    }
}

/// Whether the server said that the outcome is unknown.
pub fn outcome_unknown(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == OUTCOME_UNKNOWN)
}

/// Whether the server said that it belongs to another ring.
pub fn is_other_ring(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == OTHER_RING)
}

/// Whether the server said that it is overloaded.
pub fn is_overloaded(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == OVERLOADED)
}

/// Whether the server refused the window of a write.
pub fn is_window_refused(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == WINDOW_REFUSED)
}

/// Whether the server said that nothing was done.
pub fn nothing_done(status: &Status) -> bool {
    status.get_details_retry_info().is_some()
}

/// Whether one of the errors that caused the status is like this.
fn caused_by(status: &Status, is_it: impl Fn(&(dyn Error + 'static)) -> bool) -> bool {
    std::iter::successors(status.source(), |error: &&(dyn Error + 'static)| (**error).source()).any(is_it)
}

/// Whether the request was never sent: there was no connection, or its pipe did not send it.
pub fn never_sent(status: &Status) -> bool {
    caused_by(status, |error| {
        error.is::<tonic::ConnectError>()
            || matches!(error.downcast_ref(), Some(Unanswered::NeverSent | Unanswered::QueueFull))
    })
}

/// Whether the request was not sent, because the node is too old.
pub fn is_too_old(status: &Status) -> bool {
    caused_by(status, |error| error.downcast_ref() == Some(&Unanswered::TooOld))
}

/// Whether nothing came back in time, neither to the request nor to the attempt to connect.
pub fn is_late(status: &Status) -> bool {
    let late = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    ran_out_of_time(status) || caused_by(status, |error| error.downcast_ref().is_some_and(late))
}

/// Whether the caller's own timeout ended the request.
pub fn ran_out_of_time(status: &Status) -> bool {
    caused_by(status, |error| {
        error.is::<tonic::TimeoutExpired>() || error.is::<tokio::time::error::Elapsed>()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_says_whether_nothing_was_done_or_the_outcome_is_unknown() {
        let nothing = unavailable("no quorum");
        assert!(nothing_done(&nothing) && !outcome_unknown(&nothing));
        let shed = exhausted("too much to do");
        assert!(nothing_done(&shed) && shed.code() == Code::ResourceExhausted);
        let unknown = unknown(Code::Aborted, "lost a race");
        assert!(outcome_unknown(&unknown) && !nothing_done(&unknown));
        let other = Status::unavailable("connection reset");
        assert!(!outcome_unknown(&other) && !nothing_done(&other));
        let version = Version { hlc: 7, node: 8 };
        assert_eq!(not_met(&condition_not_met(Some(version))), Some(Some(version)));
        assert_eq!((not_met(&condition_not_met(None)), not_met(&other)), (Some(None), None));
    }
}
