//! Reads the body of a request, with a limit for its size. The node limits [its time](crate::wire::arrival).

use super::failed::Failed;
use crate::core::record::MAX_VALUE_BYTES;
use crate::wire::arrival::Late;
use crate::wire::status;
use axum::body::{Bytes, HttpBody};
use axum::extract::{DefaultBodyLimit, FromRequest, Request};
use axum::http::StatusCode;
use std::error::Error;
use tonic::Status;

/// The refusal of a body that is compressed.
pub(super) const ENCODED: &str =
    "the store doesn't keep Content-Encoding: send the value without it; nothing was done";

/// The refusal of a body that is a form with a value in it.
pub(super) const IS_FORM: &str =
    "send the value itself and not a form, as `curl --data-binary @FILE` does; nothing was done";

/// The complete body of a request. Fails if it has more than `most` bytes.
pub(super) async fn body(mut request: Request, most: usize) -> Result<Bytes, Failed> {
    if request.body().size_hint().lower() > most as u64 {
        return Err(too_large(most));
    }
    DefaultBodyLimit::max(most).apply(&mut request);
    let arrived = Bytes::from_request(request, &()).await;
    arrived.map_err(|rejection| match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => too_large(most),
        code => broken_off(&rejection).unwrap_or_else(|| Failed::new(code, rejection.body_text())),
    })
}

/// The reason why this node stopped reading a body; `None` if the client broke it off.
fn broken_off(error: &(dyn Error + 'static)) -> Option<Failed> {
    let causes = || std::iter::successors(Some(error), |&error| error.source());
    if causes().any(|cause| cause.is::<Late>()) {
        return Some(Failed::new(StatusCode::REQUEST_TIMEOUT, Late.to_string()));
    }
    let status = causes().find_map(|cause| cause.downcast_ref::<Status>());
    status.filter(|status| status::nothing_done(status)).cloned().map(Failed::from)
}

/// The failure of a request whose body is too large.
pub(super) fn too_large(most: usize) -> Failed {
    let values = match most > MAX_VALUE_BYTES {
        true => format!(", and each value in it {MAX_VALUE_BYTES}"),
        false => String::new(),
    };
    let message = format!("the body is too large: it may have {most} bytes{values}; nothing was done");
    Failed::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_that_is_refused_for_lack_of_memory_may_be_retried() {
        let full = futures_util::stream::iter([Err::<Bytes, _>(status::exhausted("full"))]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let request = Request::new(axum::body::Body::from_stream(full));
        let refused = runtime.block_on(body(request, 5)).unwrap_err();
        assert_eq!((refused.code, refused.again), (StatusCode::TOO_MANY_REQUESTS, true));
    }

    #[test]
    fn a_body_whose_announced_length_is_too_large_is_refused_at_once() {
        let arriving = |bytes: &'static str| Request::new(axum::body::Body::from(bytes));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let large = runtime.block_on(body(arriving("apples"), 5)).unwrap_err();
        assert_eq!(large.code, StatusCode::PAYLOAD_TOO_LARGE);
        let whole = runtime.block_on(body(arriving("apple"), 5)).unwrap();
        assert_eq!(whole, "apple");
    }
}
