//! The node's own HTTP interface, for clients without gRPC. Keys and values are raw bytes; lists and reports are JSON.
//!
//! | request | answer |
//! | --- | --- |
//! | `GET /v1/kv/KEY`, `HEAD` | 200 with the value, its type and its version as ETag; 304; 404; 412 |
//! | `PUT /v1/kv/KEY`, `POST` | 204 with the version as ETag; 412 |
//! | `POST /v1/kv/KEY?increment=N` | 200 with the sum; 409 if the value is not a number |
//! | `POST /v1/kv/KEY?touch=30s` | 204; the value expires after this time from now on, or `never` |
//! | `DELETE /v1/kv/KEY` | 204, whether or not the key existed; 412 |
//! | `GET /v1/kv` | 200 with a page of keys (see `list`) |
//! | `GET /v1/kv/KEY?watch`, `/v1/kv?prefix=P&watch` | 200 with server-sent events (see `watch`) |
//! | `POST /v1/batch` | 200 with the results of many puts, gets and deletes (see `batch`) |
//! | `POST /v1/transaction` | 200 with the results of all its items; 412 (see `transaction`) |
//! | `GET /v1/groups`, `/v1/groups/GROUP` | 200 with all groups, or the workers of one; with `?watch` as events |
//! | `GET /v1/groups/GROUP/owner?key=KEY` | 200 with the worker that has a key; 503 while none has it |
//! | `GET /v1/status`, `/v1/ring` | 200 with the output of `storectl status --json` and `storectl ring --json` |
//! | `GET /v1/locate/KEY` | 200 with the output of `storectl locate KEY --json` |
//! | `GET /metrics` | 200 with the metrics for Prometheus |
//! | `GET /` | a web page about the ring (see `page`) |
//! | `GET /livez`, `/readyz` | 200; `/readyz` 503 unless the node is [ready](crate::core::ring::readiness) |
//!
//! Nodes of the location service serve only the last five rows.
//!
//! The key is the rest of the path after `/v1/kv/`, percent-decoded: any 1 to 4096 bytes. `/`, `//`, `.`, `..` and `+`
//! have no special meaning in it. But many clients shorten a path with `.` or `..` parts before they send it. So the
//! same requests also work with `/v1/kv?key=KEY`.
//!
//! | parameter | where | meaning |
//! | --- | --- | --- |
//! | `consistency=one\|quorum\|all` | keys, list, batch | how many owners must answer; `quorum` by default |
//! | `fallback=one` | keys, list, batch | use one owner if no quorum answers |
//! | `local=true` | `GET` of a key, list | only what this node holds itself; its consistency is `one` |
//! | `wait=30s` | `GET` of a key | wait until the value differs from `If-None-Match`, or else until there is one |
//! | `ttl=30s` | `PUT` of a key | the time after which the value expires (ms, s, m, h, d; or seconds) |
//! | `expires_at_ms=N` | `PUT` of a key, with `ttl` | the exact time at which the value expires |
//! | `hash=true` | `PUT` of a key | the body is a hash of Redis in JSON, as a `GET` returns it |
//! | `ttl=30s` | increment | the same, if the key has no value yet |
//! | `prefix`, `limit`, `page_token`, `values` | list | see `list` |
//!
//! An unknown parameter, or one that is given twice, is 400.
//!
//! The header `Thrifty-Consistency` says how many owners answered. `Thrifty-Expires-At-Ms` says when the value expires,
//! in milliseconds since 1970; without it, the value never expires. `If-Match` and `If-None-Match` make reads and
//! writes conditional. A condition that a write can't have is 501, and nothing is done.
//!
//! These are the other errors:
//!
//! | status | reason |
//! | --- | --- |
//! | 408 | the body took too long to arrive |
//! | 413 | the body is too large |
//! | 429 with Retry-After | the node is overloaded, or the disks are full; nothing was done |
//! | 503 with Retry-After | nothing was done |
//! | 504 | the outcome is unknown |
//!
//! Every response other than 2xx and 304 has a line of text that says why. The exceptions are errors that come before
//! the request is understood: 400 if it is not HTTP, 414 if the path is too long, and 431 if there are too many
//! headers.

mod about;
mod batch;
mod conditions;
mod groups;
mod items;
mod keys;
mod list;
mod page;
mod query;
mod text;
mod transaction;
mod watch;

use super::cross_site::{Hosts, only_local_pages};
use super::failed::Failed;
use crate::core::request::quorum::Consistency;
use crate::location::Location;
use crate::location::access::Access;
use crate::store::Store;
use crate::wire::budget::Held;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router};
#[cfg(any(feature = "fuzzing", test))]
pub(crate) use keys::found;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The header that says how many owners answered.
const CONSISTENCY: HeaderName = HeaderName::from_static("thrifty-consistency");

/// The memory that a request has reserved from the node's budget; `None` if memory is not counted.
type Holds = Option<Extension<Arc<Held>>>;

/// All routes of a node. `store` is `None` for nodes of the location service.
pub fn routes(location: &Location, store: Option<&Store>, hosts: &Hosts) -> Router {
    let health = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(about::ready))
        .route("/v1/status", get(about::status))
        .route("/v1/ring", get(about::ring))
        .route("/v1/locate/{*key}", get(about::locate))
        .route("/v1/locate/", get(about::locate))
        .route("/v1/locate", get(about::locate))
        .with_state(location.clone())
        .route("/metrics", get(about::metrics))
        .with_state((location.clone(), store.cloned()))
        .merge(page::routes(location, store));
    let routes = store.into_iter().fold(health, |routes, store| routes.merge(of_store(store.clone())));
    let hint = store.map_or("the owners of keys are under /v1/locate/", |_| "keys are under /v1/kv/");
    routes
        .method_not_allowed_fallback(not_allowed)
        .fallback(move || nothing_there(hint))
        .layer(middleware::from_fn_with_state(hosts.clone(), only_local_pages))
}

fn of_store(store: Store) -> Router {
    let with_changes =
        |read: MethodRouter<Store>| read.put(keys::write).post(keys::write).delete(keys::remove);
    Router::new()
        .route("/v1/kv/{*key}", with_changes(get(keys::read)))
        // Without a parameter that names a key, this route gets an error about the key's length.
        .route("/v1/kv/", with_changes(get(keys::read)))
        .route("/v1/kv", with_changes(get(read_or_list)))
        .route("/v1/batch", post(batch::batch))
        .route("/v1/transaction", post(transaction::transaction))
        .route("/v1/groups", get(groups::list))
        .route("/v1/groups/{group}", get(groups::table))
        .route("/v1/groups/{group}/owner", get(groups::owner))
        .with_state(store)
}

/// `GET /v1/kv` is a list, unless a parameter names a key or asks for a watch.
async fn read_or_list(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    match query::has(request.uri(), "key") || query::has(request.uri(), "watch") {
        true => keys::read(State(store), holds, request).await,
        false => list::list(State(store), Extension(access), holds, request.uri().clone()).await,
    }
}

async fn nothing_there(hint: &str) -> Failed {
    let message = format!("nothing is served here over plain HTTP: {hint}, and gRPC needs HTTP/2");
    Failed::new(StatusCode::NOT_FOUND, message)
}

async fn not_allowed(method: Method) -> Failed {
    let message = format!("this path doesn't support {method}; see the header Allow");
    Failed::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

/// Reserves memory for a response until it is sent.
fn hold(holds: &Holds, bytes: usize) -> Result<(), Status> {
    held(holds).map_or(Ok(()), |held| held.grow(bytes))
}

fn held(holds: &Holds) -> Option<&Held> {
    holds.as_ref().map(|Extension(held)| &**held)
}

/// The achieved consistency, as the value of its header.
fn achieved(consistency: Consistency) -> HeaderValue {
    HeaderValue::from_static(consistency.name())
}

/// A response with a JSON text. Caches must check with the node before they use it again.
fn json(mut text: Vec<u8>) -> Response {
    text.push(b'\n');
    let kind = HeaderValue::from_static("application/json");
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, HeaderValue::from_static("no-cache"))], text)
        .into_response()
}
