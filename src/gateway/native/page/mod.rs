//! The ring on a web page: `GET /`. That page changes nothing.
//!
//! The server renders the page. Once a second it sends the parts that have changed, as [server-sent events][sse]. The
//! page loads nothing from elsewhere.
//!
//! A store also has pages for its keys, `GET /keys`, and for each group, `GET /group?name=N`. These are static, and
//! their scripts are clients of the HTTP API. Only `unlock` and `members` are requests of their own.
//!
//! [sse]: https://html.spec.whatwg.org/multipage/server-sent-events.html

mod draw;
mod files;
mod health;
mod members;
mod sampler;
mod traffic;
mod unlock;

use super::super::failed::Failed;
use super::query::Query;
use crate::core::record::MAX_KEY_BYTES;
use crate::core::ring::layout::Kind;
use crate::core::ring::node::NodeId;
use crate::core::ring::users::Level;
use crate::location::Location;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::traffic::visible;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, Uri, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use futures_util::{Stream, StreamExt};
use health::Health;
use maud::{DOCTYPE, PreEscaped, html};
use sampler::{Sample, Sampler};
use std::time::Duration;
use tokio_stream::wrappers::WatchStream;

/// The page may use only its own files, and no other page may embed it.
const POLICY: (HeaderName, HeaderValue) = (
    header::CONTENT_SECURITY_POLICY,
    HeaderValue::from_static(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
);

/// The parts of the page that are kept up to date, by their ids.
const PARTS: [&str; 10] =
    ["headline", "circle", "mark", "key", "nodes", "history", "changes", "doctor", "traffic", "groups"];

/// An open page gets an event at least this often, so that its script notices a node that hangs.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// The routes of the page.
pub(super) fn routes(location: &Location, store: Option<&Store>) -> Router {
    let ring = Router::new()
        .route("/", get(page))
        .route("/events", get(events))
        .with_state(Sampler::start(location.clone(), store))
        .merge(files::routes(files::OF_RING));
    let Some(store) = store else { return ring };
    ring.route("/keys/unlock", post(unlock::unlock).with_state(store.clone()))
        .route("/keys/members", get(members::members).with_state(store.clone()))
        .merge(files::routes(files::OF_STORE))
}

/// The key to look up.
fn wanted(uri: &Uri) -> Result<Option<Vec<u8>>, Failed> {
    let query = Query::of(uri, &["key"])?;
    let key = query.bytes("key").map(<[u8]>::to_vec).filter(|key| !key.is_empty());
    match key.as_ref().is_some_and(|key| key.len() > MAX_KEY_BYTES) {
        true => Err(Failed::bad(format!("a key has at most {MAX_KEY_BYTES} bytes"))),
        false => Ok(key),
    }
}

/// A part of the page. Before the first sample, there is nothing to show in it.
fn part(
    name: &str,
    location: &Location,
    sample: Option<&Sample>,
    key: Option<&[u8]>,
    access: &Access,
) -> String {
    let Some(sample) = sample else {
        let why = match location.readiness() {
            Ok(()) => "the ring does not answer yet".to_owned(),
            Err(why) => why.to_string(),
        };
        let waits = html! { p class="headline fair" { strong { "Not ready" } span { (why) } } };
        return if name == "headline" { waits.into_string() } else { String::new() };
    };
    let address = |id: NodeId| location.address_of(id).map_or("?".into(), |address| address.to_string());
    let health = sample.health.get_or_init(|| Health::of(sample));
    let traffic = || visible(sample.traffic.clone(), access);
    let groups = || sample.listing.as_ref()?.readable(access);
    match (name, key) {
        ("mark" | "key", None) => return String::new(),
        ("mark", Some(key)) => return draw::mark(key).into_string(),
        ("key", Some(key)) => return draw::key(&sample.layout, key, address).into_string(),
        ("headline", _) => return health.headline(&groups().unwrap_or_default()).into_string(),
        ("doctor", _) => return health.attention(&groups().unwrap_or_default(), traffic()).into_string(),
        ("traffic", _) => return traffic::draw(&traffic()).into_string(),
        ("groups", _) if sample.layout.kind == Kind::Store => {
            return groups().as_deref().map_or_else(draw::unknown_groups, draw::groups).into_string();
        }
        _ => {}
    }
    let draw = || {
        let parts = [
            ("circle", draw::circle(sample)),
            ("nodes", draw::nodes(sample, location.me())),
            ("history", draw::history(sample)),
            ("changes", draw::events(sample)),
        ];
        parts.map(|(name, part)| (name, part.into_string())).into()
    };
    sample.drawn.get_or_init(draw).get(name).cloned().unwrap_or_default()
}

async fn page(
    State(sampler): State<Sampler>,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<Response, Failed> {
    let key = wanted(&uri)?;
    let sample = sampler.open().await.borrow().clone();
    let live =
        |name: &str| PreEscaped(part(name, &sampler.location, sample.as_deref(), key.as_deref(), &access));
    let ring = sampler.location.ring_name();
    let has_keys = sampler.location.layout().is_some_and(|layout| layout.kind == Kind::Store);
    let typed =
        key.as_deref().filter(|key| can_be_typed(key)).map(String::from_utf8_lossy).unwrap_or_default();
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Ring " (ring) }
                link rel="stylesheet" href="page.css";
                script src="scripts/ring.js" type="module" {}
            }
            body { main {
                h1 {
                    "Ring " (ring)
                    @if has_keys { " · " a href="keys" { "Keys" } " · " a href="keys#locks" { "Locks" } }
                }
                p id="connection" role="status" hidden { "This node does not answer. The page shows what it last said." }
                div id="headline" data-live role="status" { (live("headline")) }
                div id="doctor" data-live { (live("doctor")) }
                div class="grid overview" {
                    div class="card" {
                        div class="ring" {
                            div id="circle" data-live { (live("circle")) }
                            div id="mark" data-live { (live("mark")) }
                        }
                        form action="" {
                            label for="search" { "Where does this key live?" }
                            input id="search" name="key" value=(typed);
                            button { "Find" }
                        }
                        div id="key" data-live role="status" { (live("key")) }
                    }
                    section class="card" {
                        h2 { "The last minutes" }
                        div id="history" data-live { (live("history")) }
                    }
                    section class="card" { h2 { "The last events" } div id="changes" data-live { (live("changes")) } }
                }
                div class="card" id="nodes" data-live { (live("nodes")) }
                div id="groups" data-live { (live("groups")) }
                div id="traffic" data-live { (live("traffic")) }
            } }
        }
    };
    let kind = (header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    let fresh = (header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(([kind, fresh, POLICY], page.into_string()).into_response())
}

/// Whether the box for a key can show this one.
fn can_be_typed(key: &[u8]) -> bool {
    std::str::from_utf8(key).is_ok_and(|key| !key.contains(char::is_control))
}

async fn events(
    State(sampler): State<Sampler>,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, Failed> {
    let key = wanted(&uri)?;
    let (samples, location) = (WatchStream::new(sampler.open().await), sampler.location);
    // A page that connects again gets all parts.
    let mut sent = PARTS.map(|_| None);
    // The stream ends with the user's right to see the ring.
    let user = access.clone();
    let samples = samples.take_while(move |_| std::future::ready(user.check_some(Level::Read).is_ok()));
    let events = samples.flat_map(move |sample| {
        let mut events = Vec::new();
        for (name, sent) in PARTS.into_iter().zip(&mut sent) {
            let now = part(name, &location, sample.as_deref(), key.as_deref(), &access);
            if sent.as_ref() != Some(&now) {
                events.push(Ok(event(name, &now)));
                *sent = Some(now);
            }
        }
        futures_util::stream::iter(events)
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(HEARTBEAT).event(event("heartbeat", ""))))
}

/// Browsers drop an event without data, so an empty part becomes a space.
fn event(name: &str, part: &str) -> Event {
    Event::default().event(name).data(if part.is_empty() { " " } else { part })
}
