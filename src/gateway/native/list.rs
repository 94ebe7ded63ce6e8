//! Lists of keys, in pages: `GET /v1/kv`.
//!
//! ```text
//! {"items":[{"key":"a","version":"199e6a-7c"},
//!           {"key_base64":"/w==","version":"199e6b-7c","expires_at_ms":1795280491168}],
//!  "next":"AQAx"}
//! ```
//!
//! | parameter | meaning |
//! | --- | --- |
//! | `prefix` | only keys with this prefix |
//! | `limit` | the most keys on the page, 1 to 10000; 1000 by default |
//! | `values=true` | also return `value` (or `value_base64`) and, if there is one, `content_type` |
//! | `order` | `ascending` or `descending`. Without it and the next three, the keys come by segment |
//! | `first`, `last` | the lowest and the highest key |
//! | `delimiter` | folds keys into folders, which are items like `{"key":"a/","folder":true}` |
//! | `page_token` | the `next` of the last page, to continue after it with the same prefix |
//!
//! A collection that is too large for one value has an empty `value`, and a `note` that says how to read it.
//!
//! A page may be shorter than `limit`, or even empty, if the values are large or the scan takes long. The list is
//! complete only when a page has no `next`. A key that exists during the whole list appears exactly once.

use super::super::failed::Failed;
use super::query::Query;
use super::{CONSISTENCY, Holds, achieved, held, json, text};
use crate::core::record::{FOLDER_CONTENT_TYPE, Record, Version};
use crate::core::request::ordered::{Order, START};
use crate::core::request::quorum::Consistency;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::requests::scan::{ScanPart, ScanRequest};
use crate::wire::status;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Serialize;
use std::borrow::Cow;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::Status;

/// The number of keys on a page without `limit`.
const DEFAULT_LIMIT: u64 = 1_000;

/// The most keys on a page.
const MAX_LIMIT: u64 = 10_000;

/// A page ends when it has reached this length in bytes. The last part may exceed it.
const ENOUGH_BYTES: usize = 1 << 20;

/// How long a page may take. After this time it ends with the keys found so far.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A key and its record, as JSON.
#[derive(Serialize)]
pub(super) struct Listed<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// A watch may report the delete of a key that the ring has forgotten already.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    folder: bool,
}

pub(super) fn listed<'a>(key: &'a Bytes, record: &'a Record, values: bool) -> Listed<'a> {
    let note = status::left_out(key, &record.content_type);
    let (key, key_base64) = crate::text::bytes::told(key);
    let folder = record.content_type == FOLDER_CONTENT_TYPE;
    let values = values && !folder;
    let (value, value_base64) = match &record.value {
        Some(value) if values && note.is_none() => text::told_value(value, &record.content_type),
        _ => (None, None),
    };
    let is_forgotten = record.value.is_none() && record.version == Version::ABSENT;
    Listed {
        key,
        key_base64,
        version: (!is_forgotten && !folder).then(|| record.shown_version().to_string()),
        expires_at_ms: record.expires_at_ms,
        value,
        value_base64,
        content_type: if values { &record.content_type } else { "" },
        note,
        folder,
    }
}

/// A page that is being built.
struct Page {
    text: Vec<u8>,
    values: bool,
    /// The least consistency of the parts so far; `None` before the first one.
    consistency: Option<Consistency>,
    /// The token of the next page; empty at the end of the list.
    next: Bytes,
}

impl Page {
    fn add(&mut self, part: &ScanPart) -> Result<(), Status> {
        for (key, record) in &part.items {
            if !self.text.ends_with(b"[") {
                self.text.push(b',');
            }
            let written = serde_json::to_writer(&mut self.text, &listed(key, record, self.values));
            written.map_err(|error| Status::internal(error.to_string()))?;
        }
        self.consistency = Some(self.consistency.unwrap_or(part.consistency).min(part.consistency));
        self.next = part.next.clone();
        Ok(())
    }

    fn has_begun(&self) -> bool {
        self.consistency.is_some()
    }

    fn is_enough(&self) -> bool {
        self.has_begun() && (self.next.is_empty() || self.text.len() >= ENOUGH_BYTES)
    }

    fn end(mut self) -> Response {
        self.text.push(b']');
        if !self.next.is_empty() {
            let next = format!(",\"next\":\"{}\"", URL_SAFE_NO_PAD.encode(&self.next));
            self.text.extend_from_slice(next.as_bytes());
        }
        self.text.push(b'}');
        let mut response = json(self.text);
        response.headers_mut().insert(CONSISTENCY, achieved(self.consistency.unwrap_or(Consistency::One)));
        response
    }
}

fn asked(query: &Query) -> Result<ScanRequest, Failed> {
    let page_token = URL_SAFE_NO_PAD.decode(query.bytes("page_token").unwrap_or_default());
    let page_token =
        page_token.map_err(|_error| Failed::bad("page_token must be the `next` of an earlier page"))?;
    if page_token.is_empty() && query.bytes("page_token").is_some() {
        return Err(Failed::bad("page_token is empty: leave it out to get the first page"));
    }
    let (consistency, fallback_to_one) = query.consistency()?;
    Ok(ScanRequest {
        prefix: query.bytes("prefix").unwrap_or_default().to_vec().into(),
        page_token: page_token.into(),
        order: order(query)?,
        limit: query.number("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT),
        keys_only: !query.flag("values")?,
        include_lost: false,
        knows_large: true,
        all_databases: false,
        local: query.flag("local")?,
        consistency,
        fallback_to_one,
    })
}

fn order(query: &Query) -> Result<Option<Order>, Failed> {
    let texts = ["first", "last", "delimiter"].map(|name| query.bytes(name));
    let order = match query.bytes("order") {
        None if texts == [None; 3] => return Ok(None),
        None | Some(b"ascending") => Order::ascending(),
        Some(b"descending") => Order::descending(),
        Some(_) => return Err(Failed::bad("order must be ascending or descending")),
    };
    let [first, last, delimiter] = texts.map(|text| text.unwrap_or_default().to_vec());
    Ok(Some(order.first(first).last(last).delimiter(delimiter)))
}

pub(super) async fn list(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    let known = [
        "prefix",
        "limit",
        "page_token",
        "values",
        "local",
        "consistency",
        "fallback",
        "watch",
        "order",
        "first",
        "last",
        "delimiter",
    ];
    let asked = asked(&Query::of(&uri, &known)?)?;
    let text = b"{\"items\":[".to_vec();
    let (values, next) = (!asked.keys_only, Bytes::new());
    let mut page = Page { text, values, consistency: None, next };
    let deadline = Instant::now() + PAGE_TIMEOUT;
    // A page without progress would hide an error that follows.
    let page_token = if asked.page_token.is_empty() { START.into() } else { asked.page_token.clone() };
    let mut parts = store.requests.scan(asked, Some(deadline), &access).await?;
    while !page.is_enough() {
        let before = page.text.len();
        match parts.next().await {
            Some(Ok(part)) if part.next == page_token => {}
            Some(Ok(part)) => {
                let work =
                    part.items.iter().map(|(_, it)| text::work(it.value.as_ref(), &it.content_type)).sum();
                page = offload::run(work, move || page.add(&part).map(|()| page)).await?;
            }
            // The keys so far are correct. If the client asks for the next page, it gets the error then.
            Some(Err(_)) if page.has_begun() => break,
            Some(Err(error)) => return Err(error.into()),
            None => break,
        }
        // The text exists already. Refusing it would only make the client ask for the same again.
        held(&holds).inspect(|held| held.grow_beyond(page.text.len() - before));
    }
    Ok(page.end())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::Version;

    #[test]
    fn the_parameters_of_a_list_are_read_strictly() {
        let known = ["prefix", "limit", "page_token", "values", "local", "consistency", "fallback"];
        let asked = |text: &str| {
            let uri: Uri = format!("/v1/kv?{text}").parse().unwrap();
            asked(&Query::of(&uri, &known).unwrap()).map_err(|failed| failed.message)
        };
        let plain = asked("").unwrap();
        assert_eq!((plain.limit, plain.keys_only, plain.local), (1000, true, false));
        let all = asked("prefix=%ff&limit=10000&page_token=AQA_&values=true&local=true").unwrap();
        assert_eq!((&all.prefix[..], &all.page_token[..]), (&b"\xff"[..], &b"\x01\0\x3f"[..]));
        assert_eq!((all.limit, all.keys_only, all.local), (10_000, false, true));
        for bad in ["page_token=", "page_token=AQA%2F", "page_token=A", "page_token=AQA=", "limit=10001"] {
            asked(bad).unwrap_err();
        }
    }

    #[test]
    fn a_page_has_the_keys_and_the_token_of_the_next_page() {
        let item = |key: &'static [u8], expires_at_ms| {
            let record = Record::value(Version::ABSENT, "v\"");
            (Bytes::from(key), Record { content_type: "t".into(), expires_at_ms, ..record })
        };
        let told = |parts: &[ScanPart], values| {
            let (text, next) = (b"{\"items\":[".to_vec(), Bytes::new());
            let mut page = Page { text, values, consistency: None, next };
            parts.iter().for_each(|part| page.add(part).unwrap());
            let least = page.consistency.unwrap();
            let response = page.end();
            assert_eq!(response.headers()[CONSISTENCY], achieved(least));
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let body = runtime.block_on(axum::body::to_bytes(response.into_body(), 1000)).unwrap();
            (least, String::from_utf8(body.to_vec()).unwrap())
        };
        let part = |items, next: &'static [u8], consistency| {
            let next = next.into();
            ScanPart { items, next, consistency, epoch: 1 }
        };
        let first = part(vec![item(b"a", None), item(b"\xff", Some(7))], b"\x01\0\x3f", Consistency::Quorum);
        let last = part(Vec::new(), b"", Consistency::One);
        assert_eq!(told(std::slice::from_ref(&last), false), (Consistency::One, "{\"items\":[]}\n".into()));
        let keys = "{\"items\":[{\"key\":\"a\",\"version\":\"0-0\"},{\"key_base64\":\"/w==\",\"version\":\"0-0\",\
                    \"expires_at_ms\":7}]";
        assert_eq!(
            told(std::slice::from_ref(&first), false),
            (Consistency::Quorum, format!("{keys},\"next\":\"AQA_\"}}\n"))
        );
        assert_eq!(told(&[first, last], false), (Consistency::One, format!("{keys}}}\n")));
        let valued =
            "{\"items\":[{\"key\":\"a\",\"version\":\"0-0\",\"value\":\"v\\\"\",\"content_type\":\"t\"}]}\n";
        assert_eq!(
            told(&[part(vec![item(b"a", None)], b"", Consistency::All)], true),
            (Consistency::All, valued.into())
        );
    }
}
