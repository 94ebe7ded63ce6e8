//! Watches as server-sent events: `GET /v1/kv/KEY?watch` and `GET /v1/kv?prefix=P&watch`.
//!
//! ```text
//! event: put
//! data: {"key":"a","version":"199e6a-7c","value":"apple"}
//! id: AcS3…
//! ```
//!
//! The events are `reset`, `put`, `delete`, `synced` and `end`. The marker is the id of the last event of each message,
//! so a browser continues from it by itself.

use super::super::failed::Failed;
use super::list::listed;
use super::query::{Query, has, key};
use super::{Holds, held};
use crate::core::watch::Event;
use crate::core::watch::hint::Scope;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::watches::{Message, WatchRequest};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::json;
use std::io::{self, Write};

const EVENT_STREAM: &str = "text/event-stream";

/// The last one keeps nginx from holding events back.
const HEADERS: [(HeaderName, &str); 3] = [
    (header::CONTENT_TYPE, EVENT_STREAM),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];

pub(super) fn watch(store: &Store, holds: &Holds, request: &Request) -> Result<Response, Failed> {
    let asked = asked(request)?;
    let is_folder = matches!(&asked.scope, Scope::Key(key) if key.ends_with(b"/") || key.ends_with(b"*"));
    let advice = is_folder
        .then(|| Ok(b": this watches one key; for all with a prefix, use /v1/kv?prefix=P&watch\n".to_vec()));
    let values = !asked.keys_only;
    let is_browser = request.headers().get(header::ACCEPT).is_some_and(|kind| kind == EVENT_STREAM);
    let messages = match store.watches.start(asked, held(holds), Access::of(request.extensions())?) {
        // After any status but 200, an `EventSource` never tries again.
        Err(error @ (StoreError::Unavailable(_) | StoreError::Exhausted(_))) if is_browser => {
            stream::iter([Err(error)]).boxed()
        }
        started => started?,
    };
    let mut last_marker = String::new();
    let events = messages.map(move |message| match message {
        Ok(message) if message.events.is_empty() && message.marker == last_marker => Ok(b":\n".to_vec()),
        Ok(message) => {
            last_marker.clone_from(&message.marker);
            events(&message, values)
        }
        Err(why) => Ok(format!("event: end\ndata: {}\n\n", json!({ "error": why.to_string() })).into_bytes()),
    });
    Ok((HEADERS, Body::from_stream(stream::iter(advice).chain(events))).into_response())
}

fn asked(request: &Request) -> Result<WatchRequest, Failed> {
    let uri = request.uri();
    let is_prefix = uri.path() == "/v1/kv" && !has(uri, "key");
    let query = Query::of(uri, &["watch", "from", "values", if is_prefix { "prefix" } else { "key" }])?;
    if !matches!(query.bytes("watch"), Some(b"" | b"true" | b"1")) {
        return Err(Failed::bad("watch needs no value: write ?watch, or leave it out to read once"));
    }
    let scope = match is_prefix {
        true => Scope::Prefix(Bytes::copy_from_slice(query.bytes("prefix").unwrap_or_default())),
        false => Scope::Key(key(uri, &query)?),
    };
    // A browser that reconnects repeats its first URL, so the header is the newer of the two.
    let marker = request.headers().get("last-event-id").map(|id| id.as_bytes()).or(query.bytes("from"));
    let marker = String::from_utf8_lossy(marker.unwrap_or_default()).into_owned();
    Ok(WatchRequest { scope, marker, keys_only: query.bytes("values").is_some() && !query.flag("values")? })
}

/// The text of a message. JSON has no line breaks, so no value can begin an event of its own.
fn events(message: &Message, values: bool) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for event in &message.events {
        let (name, data) = match event {
            Event::Reset => ("reset", "{}".into()),
            Event::Synced => ("synced", "{}".into()),
            Event::Changed(key, record) if record.value.is_some() => {
                ("put", serde_json::to_string(&listed(key, record, values))?)
            }
            Event::Changed(key, record) => ("delete", serde_json::to_string(&listed(key, record, false))?),
        };
        let end_of_previous = if text.is_empty() { "" } else { "\n" };
        writeln!(text, "{end_of_previous}event: {name}\ndata: {data}")?;
    }
    writeln!(text, "id: {}\n", message.marker)?;
    Ok(text)
}
