//! simplestore: all requests are GET, so that they can be typed into a browser's address bar.
//!
//! ```text
//! $ curl 'localhost:8001/set?test=lol&msg=this_is_a_message'
//! { "stored": ["test","msg"] }
//! $ curl localhost:8001/get/test
//! { "value": "lol" }
//! $ curl localhost:8001/del/test
//! { "deleted": "test" }
//! ```
//!
//! `/set` stores each pair of its query, up to 100. If a key appears twice, its last value counts. If any part of the
//! query is invalid, nothing is stored. Otherwise each pair succeeds or fails on its own. If some fail, the response
//! lists the keys that were `stored`, those that were `not_stored`, and those whose outcome is `unknown`. Its status is
//! 504 if there are any of the last kind.
//!
//! **Use this dialect only on loopback.** Because a GET request can write, a web page could do so with an image whose
//! address is `/set?...`. On loopback, the browser says that such a request comes from a web page, and the gate refuses
//! it. For other addresses over plain HTTP, browsers don't say so.
//!
//! JSON can't contain bytes that are not UTF-8. For such a value the response is 422; the other dialects and the tools
//! can read it. All errors are `{ "error": "..." }`.

use super::super::failed::Failed;
use super::super::gate::Gate;
use super::IsValue;
use super::text::{key, pairs, path_key};
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;

/// The most pairs in one request. Each of them becomes a request to the ring.
const MAX_PAIRS: usize = 100;

/// The most bytes of an error message that [`errors_as_json`] reads. All messages are shorter.
const MAX_ERROR_BYTES: usize = 8 << 10;

pub(super) fn routes() -> Router<Arc<Gate>> {
    Router::new()
        .route("/set", get(set))
        .route("/get/", get(read))
        .route("/get/{*key}", get(read))
        .route("/del/", get(remove))
        .route("/del/{*key}", get(remove))
        .layer(middleware::from_fn(only_specified_hosts))
}

/// Middleware that refuses the hosts `0.0.0.0` and `[::]`. They reach loopback, but browsers don't say for them that a
/// request comes from a web page.
async fn only_specified_hosts(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let address = host.and_then(|host| host.host().trim_matches(['[', ']']).parse::<IpAddr>().ok());
    if address.is_some_and(|address| address.to_canonical().is_unspecified()) {
        let why =
            "a web page may have sent this request, since its host is no address of a machine: use localhost";
        return Failed::new(StatusCode::FORBIDDEN, why).into_response();
    }
    next.run(request).await
}

async fn remove(State(gate): State<Arc<Gate>>, method: Method, uri: Uri) -> Result<Response, Response> {
    if method == Method::HEAD {
        return Err(only_get());
    }
    let deleted = async {
        let key = path_key(&uri, "/del/")?;
        gate.delete(key.clone()).await?;
        Ok::<_, Failed>(object(&[("deleted", String::from_utf8_lossy(&key).into())]).into_response())
    };
    deleted.await.map_err(IntoResponse::into_response)
}

/// The answer to HEAD. axum routes it to the functions for GET, too, and a HEAD request must not write.
fn only_get() -> Response {
    (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET")]).into_response()
}

async fn read(State(gate): State<Arc<Gate>>, uri: Uri) -> Result<Response, Failed> {
    let found = gate.get(path_key(&uri, "/get/")?).await?;
    let value = found.ok_or_else(|| Failed::new(StatusCode::NOT_FOUND, "no value under this key"))?;
    match std::str::from_utf8(&value) {
        Ok(text) => Ok((Extension(IsValue), object(&[("value", text.into())])).into_response()),
        Err(_) => {
            let why = "the value under this key is not UTF-8, which JSON can't contain";
            Err(Failed::new(StatusCode::UNPROCESSABLE_ENTITY, why))
        }
    }
}

async fn set(State(gate): State<Arc<Gate>>, request: Request) -> Result<Response, Response> {
    if request.method() == Method::HEAD {
        return Err(only_get());
    }
    let wanted = wanted(request.uri().query().unwrap_or_default()).map_err(IntoResponse::into_response)?;
    let stored = wanted.into_iter().map(async |(key, value)| {
        let result = gate.put(key.clone(), value, None).await;
        (String::from_utf8_lossy(&key).into_owned(), result)
    });
    Ok(report(join_all(stored).await))
}

/// The pairs to store, each key once.
fn wanted(query: &str) -> Result<Vec<(Bytes, Bytes)>, Failed> {
    let mut wanted: Vec<(Bytes, Bytes)> = Vec::new();
    for (name, value) in pairs(query.as_bytes())? {
        let (key, value) = (key(name)?, value.into());
        crate::wire::convert::key(&key).map_err(|wrong| Failed::bad(wrong.to_string()))?;
        match wanted.iter().position(|(known, _)| *known == key) {
            Some(at) => wanted[at].1 = value,
            None if wanted.len() == MAX_PAIRS => {
                return Err(Failed::bad(format!("one request stores at most {MAX_PAIRS} pairs")));
            }
            None => wanted.push((key, value)),
        }
    }
    match wanted.is_empty() {
        true => Err(Failed::bad("nothing to store: write /set?KEY=VALUE")),
        false => Ok(wanted),
    }
}

/// The response with the outcome of each pair.
fn report(outcomes: Vec<(String, Result<(), Failed>)>) -> Response {
    let (mut stored, mut not_stored, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    let mut worst: Option<Failed> = None;
    for (key, outcome) in outcomes {
        let Err(failed) = outcome else {
            stored.push(key);
            continue;
        };
        let is_unknown = failed.code == StatusCode::GATEWAY_TIMEOUT;
        if is_unknown {
            unknown.push(key)
        } else {
            not_stored.push(key)
        }
        if is_unknown || worst.is_none() {
            worst = Some(failed);
        }
    }
    let mut members = vec![("stored", Value::from(stored))];
    let Some(failed) = worst else { return object(&members).into_response() };
    members.insert(0, ("error", failed.message.as_str().into()));
    members.extend([("not_stored", not_stored.into()), ("unknown", unknown.into())]);
    failed.answer(object(&members))
}

/// A JSON object, with spaces in the same places as in the older store.
fn object(members: &[(&str, Value)]) -> impl IntoResponse + use<> {
    let members: Vec<_> =
        members.iter().map(|(name, value)| format!("{}: {value}", Value::from(*name))).collect();
    ([(header::CONTENT_TYPE, "application/json")], format!("{{ {} }}", members.join(", ")))
}

/// Middleware that turns the text of an error into JSON.
pub(super) async fn errors_as_json(response: Response) -> Response {
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || !(response.status().is_client_error() || response.status().is_server_error()) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let text = to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let told = match text.trim() {
        "" => parts.status.canonical_reason().unwrap_or("failed"),
        told => told,
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    let (json, body) = object(&[("error", told.into())]).into_response().into_parts();
    parts.headers.extend(json.headers);
    Response::from_parts(parts, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(response: Response) -> (u16, bool, String) {
        let (head, body) = response.into_parts();
        assert_eq!(head.headers[header::CONTENT_TYPE], "application/json");
        let text = to_bytes(body, usize::MAX).await.unwrap().to_vec();
        let again = head.headers.contains_key(header::RETRY_AFTER);
        (head.status.as_u16(), again, String::from_utf8(text).unwrap())
    }

    #[tokio::test]
    async fn the_response_has_the_outcome_of_each_pair() {
        let stored = |key: &str| (key.to_owned(), Ok(()));
        let not = |key: &str| (key.to_owned(), Err(Failed::unavailable("no \"quorum\"")));
        let unknown =
            |key: &str| (key.to_owned(), Err(Failed::new(StatusCode::GATEWAY_TIMEOUT, "outcome unknown")));
        let all = read(report(vec![stored("a"), stored("\n")])).await;
        assert_eq!(all, (200, false, r#"{ "stored": ["a","\n"] }"#.into()));
        let some = read(report(vec![not("a"), stored("b")])).await;
        let text = r#"{ "error": "no \"quorum\"", "stored": ["b"], "not_stored": ["a"], "unknown": [] }"#;
        assert_eq!(some, (503, true, text.into()));
        let text = r#"{ "error": "outcome unknown", "stored": [], "not_stored": ["a"], "unknown": ["b"] }"#;
        for outcomes in [vec![not("a"), unknown("b")], vec![unknown("b"), not("a")]] {
            assert_eq!(read(report(outcomes)).await, (504, false, text.into()));
        }
    }

    #[tokio::test]
    async fn errors_of_all_kinds_are_json() {
        let failed = read(errors_as_json(Failed::unavailable("no ring").into_response()).await).await;
        assert_eq!(failed, (503, true, r#"{ "error": "no ring" }"#.into()));
        let empty = read(errors_as_json(StatusCode::PAYLOAD_TOO_LARGE.into_response()).await).await;
        assert_eq!(empty.2, r#"{ "error": "Payload Too Large" }"#);
    }

    #[test]
    fn a_key_is_stored_once_with_its_last_value() {
        let last = wanted("a=1&b=2&a=3").unwrap();
        assert_eq!(last, [("a".into(), "3".into()), ("b".into(), "2".into())]);
        let most: String = (0..MAX_PAIRS).map(|n| format!("k{n}=v&k{n}=v&")).collect();
        assert_eq!(wanted(&most).unwrap().len(), MAX_PAIRS);
        assert!(wanted(&format!("{most}one=more")).is_err());
    }
}
