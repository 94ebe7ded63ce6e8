//! The HTTP interfaces of three older stores. A [`Gate`] serves one of them.
//!
//! | dialect | write | read | absent | delete |
//! | --- | --- | --- | --- | --- |
//! | `velour` | `POST /KEY`, the body is the value: 200 | `GET /KEY`: 200 | 204 | `DELETE /KEY`: 204 |
//! | `simplestore` | `GET /set?KEY=VALUE&...`: 200, JSON | `GET /get/KEY`: 200, JSON | 404, JSON | `GET /del/KEY`: 200, JSON |
//! | `diststore` | `POST /` of a form, `POST /KEY`: 200 | `GET /get/KEY`: 200 | 404 | `DELETE /KEY`: 204 |
//!
//! `POST /local/KEY` of diststore writes at consistency ONE. The module of each dialect has the details.
//!
//! Keys are percent-encoded UTF-8 text without NUL. Programs between a client and a gate may change a path with empty,
//! `.` or `..` parts, so a key with such parts must have its slashes written as `%2F`. Values are bytes. Every value is
//! returned as `application/octet-stream`, whatever its type was when it was stored. No response may be cached.
//!
//! An error has a line of text that says what went wrong; `simplestore` returns it as JSON.
//!
//! | status | reason |
//! | --- | --- |
//! | 400 | the request is invalid |
//! | 403 | the request comes from a web page of another origin, or the ring's users don't allow it |
//! | 405 with Allow | the path doesn't support this method |
//! | 408 | the body took too long to arrive |
//! | 413 | the value is too large |
//! | 415 | the body is a form that this path doesn't take, or compressed |
//! | 429, 503, both with Retry-After | nothing was done; try again later |
//! | 504 | the outcome of a write is unknown |
//!
//! Some errors have only a status and no text: 400 for a request that is not HTTP, 414 for a path that is too long, 431
//! for too many headers, and 429 for more bytes than there is memory for.

mod diststore;
mod simplestore;
mod text;
mod velour;

use super::body::{ENCODED, IS_FORM};
use super::cross_site::{Hosts, only_local_pages};
use super::failed::Failed;
use super::gate::Gate;
use crate::location::Location;
use crate::wire::REQUEST_BYTES;
use crate::wire::budget::Held;
use axum::body::{Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The older store whose HTTP interface a gate serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    /// The path is the key, and the body is the value.
    Velour,
    /// All requests are GET, and all responses are JSON.
    SimpleStore,
    /// Writes may be HTML forms, and reads may ask for a node's own copies.
    DistStore,
}

impl Dialect {
    /// All dialects.
    pub const ALL: [Dialect; 3] = [Dialect::Velour, Dialect::SimpleStore, Dialect::DistStore];

    /// The name of the dialect.
    pub fn name(self) -> &'static str {
        match self {
            Dialect::Velour => "velour",
            Dialect::SimpleStore => "simplestore",
            Dialect::DistStore => "diststore",
        }
    }

    /// The routes of a gate with this dialect. Requests may use these host names for it.
    pub fn routes(self, gate: Arc<Gate>, hosts: Hosts) -> Router {
        let routes = match self {
            Dialect::Velour => velour::routes(),
            Dialect::SimpleStore => simplestore::routes(),
            Dialect::DistStore => diststore::routes(),
        };
        let routes = routes
            .fallback(async || Failed::new(StatusCode::NOT_FOUND, "this path doesn't exist"))
            .method_not_allowed_fallback(async || {
                Failed::new(
                    StatusCode::METHOD_NOT_ALLOWED,
                    "this path doesn't support this method: see the header Allow",
                )
            })
            .layer(middleware::from_fn(only_plain))
            .layer(middleware::from_fn(answered))
            .layer(middleware::from_fn_with_state(hosts, only_local_pages))
            .with_state(gate);
        match self {
            Dialect::SimpleStore => routes.layer(middleware::map_response(simplestore::errors_as_json)),
            _ => routes,
        }
    }

    /// Makes the routes of a node's gate refuse all requests once the ring has users. Such a gate acts with the node's
    /// certificate, and no dialect has a way to log in.
    pub(crate) fn closed_by_users(self, routes: Router, location: Location) -> Router {
        routes.layer(middleware::from_fn_with_state((self, location), only_without_users))
    }
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A text that is not the name of a dialect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a dialect: choose velour, simplestore or diststore")]
pub struct BadDialect(String);

impl FromStr for Dialect {
    type Err = BadDialect;

    fn from_str(text: &str) -> Result<Self, BadDialect> {
        let named = Dialect::ALL.into_iter().find(|dialect| dialect.name() == text);
        named.ok_or_else(|| BadDialect(text.to_owned()))
    }
}

/// Middleware that refuses requests unless the node knows that its ring has no users.
async fn only_without_users(
    State((dialect, location)): State<(Dialect, Location)>,
    request: Request,
    next: Next,
) -> Response {
    let failed = match location.layout() {
        Some(layout) if !layout.users.are_in_force() => return next.run(request).await,
        Some(_) => Failed::new(
            StatusCode::FORBIDDEN,
            "this ring has users, and this gate can't tell who calls it: run `storegate --tls DIR` with a user's \
             directory, or start the node with --gate-all-keys to let everybody use all keys; nothing was done",
        ),
        None => Failed::unavailable("this node is not yet part of a ring; nothing was done"),
    };
    match dialect {
        Dialect::SimpleStore => simplestore::errors_as_json(failed.into_response()).await,
        Dialect::Velour | Dialect::DistStore => failed.into_response(),
    }
}

/// Middleware that refuses bodies which are not the value itself. No dialect can say later how a value was encoded.
async fn only_plain(request: Request, next: Next) -> Response {
    match not_plain(&request) {
        None => next.run(request).await,
        Some(why) => Failed::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why).into_response(),
    }
}

fn not_plain(request: &Request) -> Option<&'static str> {
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    // At this path, diststore takes forms, and says which.
    let takes_forms = request.uri().path() == "/";
    let is_form = header(header::CONTENT_TYPE).is_some_and(|kind| kind.starts_with("multipart/form-data"));
    match header(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        _ if request.method() == Method::GET => None,
        true => Some(ENCODED),
        false => (is_form && !takes_forms).then_some(IS_FORM),
    }
}

/// Middleware that counts the memory of a response until it is sent, and forbids caches to store it.
///
/// If the memory limit is reached, a response with a value is replaced by an error, because the client can read it
/// again. The response to a write is always sent, because the client must learn the outcome.
async fn answered(request: Request, next: Next) -> Response {
    let held = request.extensions().get::<Arc<Held>>().cloned();
    let mut response = next.run(request).await;
    let bytes = response.body().size_hint().exact().unwrap_or_default() as usize;
    if let Some(held) = held
        && let Err(status) = held.grow(bytes)
    {
        match response.extensions().get::<IsValue>() {
            Some(IsValue) if bytes > REQUEST_BYTES => response = Failed::from(status).into_response(),
            _ => held.grow_beyond(bytes),
        }
    }
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Marks a response with a value. Its request changed nothing, so the response may be refused for lack of memory.
#[derive(Clone, Copy)]
struct IsValue;

/// The response with a value.
fn value(value: Bytes) -> Response {
    const NOTHING_ELSE: [(HeaderName, &str); 2] =
        [(header::CONTENT_TYPE, "application/octet-stream"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (Extension(IsValue), NOTHING_ELSE, value).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::budget::Budget;
    use axum::routing::get;
    use tower::Service;

    #[tokio::test]
    async fn the_response_to_a_write_is_sent_even_beyond_the_memory_limit() {
        let large = || vec![b'x'; REQUEST_BYTES + 1];
        let mut routes = Router::new()
            .route("/read", get(async move || value(large().into())))
            .route("/read/small", get(async || value("apple".into())))
            .route("/write", get(async move || large()))
            .layer(middleware::from_fn(answered));
        let mut status = async |path: &str| {
            let held = Arc::new(Budget::new(0).hold(0).unwrap());
            let request = Request::builder().uri(path).extension(held).body(axum::body::Body::empty());
            routes.call(request.unwrap()).await.unwrap().status().as_u16()
        };
        assert_eq!(status("/write").await, 200);
        assert_eq!(status("/read/small").await, 200);
        assert_eq!(status("/read").await, 429);
    }
}
