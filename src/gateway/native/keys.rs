//! Requests for a single key: `/v1/kv/KEY`.

use super::super::body::{ENCODED, IS_FORM, body};
use super::super::failed::Failed;
use super::query::{Query, has, key};
use super::{CONSISTENCY, Holds, TIMEOUT, achieved, conditions, held, hold, text, watch};
use crate::core::coordinator::{Operation, Reply, Request as StoreRequest, RequestKind, Wait};
use crate::core::record::structure::Kind;
use crate::core::record::ttl::Ttl;
use crate::core::record::{MAX_VALUE_BYTES, Version};
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::watch::hint::Scope;
use crate::gateway::json::structures::{self, readable};
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::{checked, waiting};
use crate::store::error::StoreError;
use crate::store::watches::WatchRequest;
use crate::wire::convert;
use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The header that says when a value expires, in milliseconds since 1970.
const EXPIRES_AT_MS: HeaderName = HeaderName::from_static("thrifty-expires-at-ms");

/// The header that says how long a put has waited before its time to live began, in milliseconds.
const WAITED_MS: HeaderName = HeaderName::from_static("thrifty-waited-ms");

/// The largest JSON of a hash. It leaves room for quotes, spaces and base64.
const MAX_HASH_JSON_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// Headers of every response with a value. Caches must ask the store each time. And if a value is a web page, a browser
/// must not give that page access to other keys.
const ALWAYS: [(HeaderName, HeaderValue); 3] = [
    (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox")),
];

pub(super) async fn read(
    State(store): State<Store>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    if has(request.uri(), "watch") {
        return watch::watch(&store, &holds, &request);
    }
    let query = Query::of(request.uri(), &["consistency", "fallback", "local", "key", "wait", "watch"])?;
    let options = query.consistency()?;
    let operation = if query.flag("local")? { Operation::GetLocal } else { Operation::Get };
    let get = asked(key(request.uri(), &query)?, operation, options)?;
    let access = Access::of(request.extensions())?;
    let got = match query.wait()? {
        Some(wait) => next_value(&store, get, request.headers(), wait, &holds, access).await?,
        None => store.requests.carry_out(get, TIMEOUT, &access).await?,
    };
    let has_it = conditions::has_it(request.headers(), &etag(got.version))?;
    hold(&holds, got.value.len())?;
    let mut response = offload::run(text::work(Some(&got.value), &got.content_type), || found(got)).await;
    if has_it {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = axum::body::Body::empty();
    }
    Ok(response)
}

/// Reads a key as soon as it differs from what the client has, or after `wait`. Without `If-None-Match`, the client has
/// no value.
async fn next_value(
    store: &Store,
    get: StoreRequest,
    headers: &HeaderMap,
    wait: Duration,
    holds: &Holds,
    access: Access,
) -> Result<Reply, Failed> {
    if get.operation != Operation::Get || get.consistency == Consistency::One {
        return Err(Failed::bad("wait needs a quorum: leave out local and consistency=one"));
    }
    // curl sends an empty tag until it has saved one.
    let has_none = headers.get(header::IF_NONE_MATCH).is_none_or(|tags| tags == "\"\"");
    let deadline = Instant::now() + wait;
    let watch = WatchRequest { scope: Scope::Key(get.key.clone()), marker: String::new(), keys_only: true };
    let mut messages = store.watches.start(watch, held(holds), access.clone())?;
    loop {
        match store.requests.carry_out(get.clone(), TIMEOUT, &access).await {
            got if Instant::now() >= deadline => return Ok(got?),
            Ok(got) if conditions::has_it(headers, &etag(got.version))? => {}
            Err(StoreError::NotFound) if has_none => {}
            got => return Ok(got?),
        }
        while let Ok(Some(message)) = timeout_at(deadline, messages.next()).await
            && message?.events.is_empty()
        {}
    }
}

/// A request with these options.
fn asked(
    key: Bytes,
    operation: Operation,
    (consistency, fallback_to_one): (Consistency, bool),
) -> Result<StoreRequest, StoreError> {
    Ok(StoreRequest { fallback_to_one, ..checked(key, operation, consistency)? })
}

/// The response with a value.
pub(crate) fn found(found: Reply) -> Response {
    let value = readable(&found.value, &found.content_type);
    let kind = Kind::of(&found.content_type).map_or(found.content_type, |_| "application/json".into());
    // A client of gRPC may have stored a content type that is not valid in an HTTP header.
    let kind = HeaderValue::try_from(kind).ok().filter(|kind| !kind.is_empty());
    let kind = kind.unwrap_or(HeaderValue::from_static("application/octet-stream"));
    let about = [(header::CONTENT_TYPE, kind), (CONSISTENCY, achieved(found.consistency))];
    let etag = [(header::ETAG, etag(found.version))];
    let mut response = (ALWAYS, about, etag, value).into_response();
    if let Some(at) = found.expires_at_ms {
        response.headers_mut().insert(EXPIRES_AT_MS, at.into());
    }
    response
}

pub(super) async fn write(State(store): State<Store>, request: Request) -> Result<Response, Failed> {
    let known = [
        "consistency",
        "fallback",
        "ttl",
        "expires_at_ms",
        "increment",
        "touch",
        "hash",
        "key",
        "wait",
        "ticket",
    ];
    let query = Query::of(request.uri(), &known)?;
    let (options, ttl) = (query.consistency()?, query.ttl()?);
    let (key, access) = (key(request.uri(), &query)?, Access::of(request.extensions())?);
    let condition = conditions::of_write(request.headers())?;
    let (by, touch) = (query.signed("increment")?, query.touch()?);
    let wait = match (query.wait()?, query.number("ticket", 1..=u64::MAX)?) {
        (None, Some(_)) => return Err(Failed::bad("ticket needs wait; nothing was done")),
        (time, ticket) => time.map(|time| {
            (Wait { time, ticket: ticket.unwrap_or(0), ..Wait::default() }, request.extensions().clone())
        }),
    };
    let is_bare_post = request.method() == Method::POST && request.body().is_end_stream();
    let edit = match (by, touch) {
        (None, None) if query.flag("hash")? => {
            let _ignored_if_valid = content_type(request.headers())?;
            let content_type = Kind::Hash.content_type();
            let json = body(request, MAX_HASH_JSON_BYTES).await?;
            let value = offload::run(text::work(Some(&json), content_type), move || structures::hash(&json));
            let invalid = |why| Failed::bad(format!("the hash is invalid: {why}; nothing was done"));
            Edit::Put { value: value.await.map_err(invalid)?, content_type: content_type.into(), ttl }
        }
        _ if query.flag("hash")? => {
            return Err(Failed::bad("hash goes with neither increment nor touch; nothing was done"));
        }
        (Some(by), _) => {
            if !is_bare_post || condition.is_some() || touch.is_some() {
                return Err(Failed::bad(
                    "increment needs POST, without a body, touch, If-Match or If-None-Match; nothing was done",
                ));
            }
            if ttl.and_then(Ttl::ends_at_ms).is_some() {
                return Err(Failed::bad("increment takes ttl, but not expires_at_ms; nothing was done"));
            }
            Edit::Increment { by, ttl }
        }
        (None, Some(touch)) => {
            if !is_bare_post || ttl.is_some() {
                return Err(Failed::bad("touch needs POST, without a body or ttl; nothing was done"));
            }
            Edit::Touch(touch)
        }
        (None, None) => {
            let content_type = content_type(request.headers())?;
            Edit::Put { value: body(request, MAX_VALUE_BYTES).await?, content_type, ttl }
        }
    };
    let write = asked(key, Operation::Change(Change { condition, edit }), options)?;
    if let Some((wait, extensions)) = wait {
        let written = Box::pin(store.requests.wait_and_put(waiting(write, wait)?, None, &extensions)).await?;
        return Ok(([(WAITED_MS, written.waited_ms)], changed(written)).into_response());
    }
    match store.requests.carry_out(write, TIMEOUT, &access).await {
        Ok(written) => Ok(changed(written)),
        Err(StoreError::ConditionNotMet(None)) if touch.is_some() && condition.is_none() => {
            Err(Failed::new(StatusCode::NOT_FOUND, "no such key; nothing was done"))
        }
        Err(error) => Err(error.into()),
    }
}

/// The response to a write. After an increment, it has the sum.
fn changed(reply: Reply) -> Response {
    let etag = [(header::ETAG, etag(reply.version))];
    match reply.kind {
        RequestKind::Increment => {
            let kind = [(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"))];
            (kind, etag, format!("{}\n", reply.sum)).into_response()
        }
        RequestKind::Touch => (StatusCode::NO_CONTENT, etag).into_response(),
        _ => (StatusCode::NO_CONTENT, [(CONSISTENCY, achieved(reply.consistency))], etag).into_response(),
    }
}

/// The content type of a value. The store keeps no other header, so this refuses headers whose loss would change the
/// value.
fn content_type(headers: &HeaderMap) -> Result<String, Failed> {
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Failed::bad(
            "the store can't write a part of a value: leave Content-Range out; nothing was done",
        ));
    }
    if headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        return Err(Failed::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, ENCODED));
    }
    let kind = headers.get(header::CONTENT_TYPE).map(|kind| kind.to_str()).transpose();
    let kind = kind.map_err(|_error| Failed::bad("Content-Type is not printable ASCII; nothing was done"))?;
    if kind.is_some_and(|kind| kind.starts_with("multipart/form-data")) {
        return Err(Failed::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, IS_FORM));
    }
    convert::value(&Bytes::new(), kind.unwrap_or_default())
        .map_err(|bad| Failed::bad(format!("{bad}; nothing was done")))?;
    Ok(kind.unwrap_or_default().to_owned())
}

pub(super) async fn remove(State(store): State<Store>, request: Request) -> Result<Response, Failed> {
    let query = Query::of(request.uri(), &["consistency", "fallback", "key"])?;
    let (key, options) = (key(request.uri(), &query)?, query.consistency()?);
    let change = Change { condition: conditions::of_write(request.headers())?, edit: Edit::Delete };
    let delete = asked(key, Operation::Change(change), options)?;
    let deleted = store.requests.carry_out(delete, TIMEOUT, &Access::of(request.extensions())?).await?;
    Ok((StatusCode::NO_CONTENT, [(CONSISTENCY, achieved(deleted.consistency))]).into_response())
}

fn etag(version: Version) -> String {
    format!("\"{version}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_returned_even_if_its_content_type_is_not_valid_in_http() {
        let kind_of = |content_type: &str| {
            let reply = Reply::new(RequestKind::Get, Version::ABSENT, Consistency::One, 1);
            let response = found(Reply { content_type: content_type.into(), ..reply });
            assert_eq!(response.status(), StatusCode::OK, "{content_type:?}");
            response.headers()[header::CONTENT_TYPE].to_str().unwrap().to_owned()
        };
        assert_eq!(kind_of("text/plain"), "text/plain");
        for none in ["", "text/plain\r\nset-cookie: a=b", "\0"] {
            assert_eq!(kind_of(none), "application/octet-stream", "{none:?}");
        }
    }

    #[test]
    fn headers_that_the_store_would_lose_are_refused() {
        let told = |name: HeaderName, value: &[u8]| {
            let headers = HeaderMap::from_iter([(name, HeaderValue::from_bytes(value).unwrap())]);
            content_type(&headers).map_err(|failed| failed.code.as_u16())
        };
        assert_eq!(told(header::CONTENT_TYPE, b"text/plain"), Ok("text/plain".into()));
        assert_eq!(told(header::CONTENT_TYPE, &[b'x'; 255]), Ok("x".repeat(255)));
        assert_eq!(told(header::CONTENT_TYPE, &[b'x'; 256]), Err(400));
        assert_eq!(told(header::CONTENT_TYPE, b"text/\xff"), Err(400));
        assert_eq!(told(header::CONTENT_RANGE, b"bytes 0-1/2"), Err(400));
        assert_eq!(told(header::CONTENT_ENCODING, b"gzip"), Err(415));
        assert_eq!(told(header::CONTENT_TYPE, b"multipart/form-data; boundary=x"), Err(415));
        assert_eq!(told(header::CONTENT_ENCODING, b"identity"), Ok(String::new()));
    }
}
