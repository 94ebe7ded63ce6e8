//! Watches as server-sent events: `GET /v1/kv/KEY?watch` and `GET /v1/kv?prefix=P&watch`.
//!
//! ```text
//! event: put
//! data: {"key":"a","version":"199e6a-7c","value":"apple"}
//! id: AcS3…
//! ```
//!
//! The events are `reset`, `put`, `large`, `delete`, `synced` and `end`. The marker is the id of the last event of each
//! message, so a browser continues from it by itself.

use super::super::failed::Failed;
use super::list::listed;
use super::query::{Query, has, key};
use super::{Holds, held, text};
use crate::core::record::structure::Kind;
use crate::core::watch::Event;
use crate::core::watch::hint::Scope;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::watches::{Message, WatchRequest};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;
use std::io::{self, Write};

const EVENT_STREAM: &str = "text/event-stream";

/// The last one keeps nginx from holding events back.
const HEADERS: [(HeaderName, &str); 3] = [
    (header::CONTENT_TYPE, EVENT_STREAM),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];

/// The comment that a stream sends while nothing changes.
pub(super) const HEARTBEAT: &[u8] = b":\n";

/// The text of a stream of events, in parts.
type Parts = BoxStream<'static, Result<Vec<u8>, StoreError>>;

pub(super) fn watch(store: &Store, holds: &Holds, request: &Request) -> Result<Response, Failed> {
    let asked = asked(request)?;
    let is_folder = matches!(&asked.scope, Scope::Key(key) if key.ends_with(b"/") || key.ends_with(b"*"));
    let advice = is_folder
        .then(|| Ok(b": this watches one key; for all with a prefix, use /v1/kv?prefix=P&watch\n".to_vec()));
    let (values, mut last_marker) = (!asked.keys_only, String::new());
    let text = move |message: Message| {
        let is_idle = message.events.is_empty() && message.marker == last_marker;
        last_marker.clone_from(&message.marker);
        offload::run(message.events.iter().map(work).sum(), move || match is_idle {
            true => Ok(HEARTBEAT.to_vec()),
            false => events(&message, values).map_err(|error| StoreError::Internal(error.to_string())),
        })
    };
    let messages = store.watches.start(asked, held(holds), Access::of(request.extensions())?);
    respond(request, messages.map(|messages| stream::iter(advice).chain(messages.and_then(text)).boxed()))
}

/// Responds with events. An error becomes the event `end`.
pub(super) fn respond(request: &Request, started: Result<Parts, StoreError>) -> Result<Response, Failed> {
    let is_browser = request.headers().get(header::ACCEPT).is_some_and(|kind| kind == EVENT_STREAM);
    let parts = match started {
        // After any status but 200, an `EventSource` never tries again.
        Err(error @ (StoreError::Unavailable(_) | StoreError::Exhausted(_) | StoreError::Overloaded))
            if is_browser =>
        {
            stream::iter([Err(error)]).boxed()
        }
        started => started?,
    };
    let end = |why: StoreError| {
        format!("event: end\ndata: {}\n\n", json!({ "error": why.to_string() })).into_bytes()
    };
    let parts = parts.map(move |part| Ok::<_, !>(part.unwrap_or_else(end)));
    Ok((HEADERS, Body::from_stream(parts)).into_response())
}

/// Whether a request has the parameter `watch`.
pub(super) fn is_asked(query: &Query) -> Result<bool, Failed> {
    match query.bytes("watch") {
        None => Ok(false),
        Some(b"" | b"true" | b"1") => Ok(true),
        Some(_) => Err(Failed::bad("watch needs no value: write ?watch, or leave it out to read once")),
    }
}

fn asked(request: &Request) -> Result<WatchRequest, Failed> {
    let uri = request.uri();
    let is_prefix = uri.path() == "/v1/kv" && !has(uri, "key");
    let query = Query::of(uri, &["watch", "from", "values", if is_prefix { "prefix" } else { "key" }])?;
    is_asked(&query)?;
    let scope = match is_prefix {
        true => Scope::Prefix(Bytes::copy_from_slice(query.bytes("prefix").unwrap_or_default())),
        false => Scope::Key(key(uri, &query)?),
    };
    // A browser that reconnects repeats its first URL, so the header is the newer of the two.
    let marker = request.headers().get("last-event-id").map(|id| id.as_bytes()).or(query.bytes("from"));
    let marker = String::from_utf8_lossy(marker.unwrap_or_default()).into_owned();
    Ok(WatchRequest { scope, marker, keys_only: query.bytes("values").is_some() && !query.flag("values")? })
}

fn work(event: &Event) -> usize {
    match event {
        Event::Changed(_, record) => text::work(record.value.as_ref(), &record.content_type),
        Event::Reset | Event::Synced => 0,
    }
}

/// The text of a message. JSON has no line breaks, so no value can begin an event of its own.
fn events(message: &Message, values: bool) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for event in &message.events {
        let (name, data) = match event {
            Event::Reset => ("reset", "{}".into()),
            Event::Synced => ("synced", "{}".into()),
            Event::Changed(key, record) if record.value.is_some() => {
                let name = if Kind::of_tree(&record.content_type).is_some() { "large" } else { "put" };
                (name, serde_json::to_string(&listed(key, record, values))?)
            }
            Event::Changed(key, record) => ("delete", serde_json::to_string(&listed(key, record, false))?),
        };
        let end_of_previous = if text.is_empty() { "" } else { "\n" };
        writeln!(text, "{end_of_previous}event: {name}\ndata: {data}")?;
    }
    writeln!(text, "id: {}\n", message.marker)?;
    Ok(text)
}
