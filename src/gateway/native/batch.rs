//! Batches: `POST /v1/batch` carries out many requests at once.
//!
//! ```text
//! {"items":[{"put":{"key":"a","value":"apple","ttl":"30s","content_type":"text/plain"}},
//!           {"put":{"key":"b","value":"bean","if_none_match":"*"}},
//!           {"get":{"key":"a"}},
//!           {"delete":{"key_base64":"/w==","if_match":"199e6a-7c"}}]}
//! ```
//!
//! Keys and values that are not UTF-8 are written as `key_base64` and `value_base64` (RFC 4648 section 4, with
//! padding), also in the response. The query parameters `consistency` and `fallback` apply to all items. Items with the
//! same key are carried out in order, others in parallel. Each item succeeds or fails on its own:
//!
//! ```text
//! {"results":[{"status":204,"version":"199e6a-7c","consistency":"quorum"},
//!             {"status":412,"version":"198f02-7c","error":"the key has a value"},
//!             {"status":200,"version":"199e6a-7c","consistency":"quorum","value":"apple"},
//!             {"status":503,"error":"too few owners are up"}]}
//! ```
//!
//! Each item has the status that a separate request would have had. A `get` with status 413 means that its value did
//! not fit into the response. If any part of the batch is invalid, the whole response is 400, and nothing is done.

use super::super::body::{BODY_TIMEOUT, body};
use super::super::failed::Failed;
use super::conditions::{of_item, of_write};
use super::query::Query;
use super::text::{given, told};
use super::{Holds, TIMEOUT, hold, json};
use crate::core::coordinator::{Operation, Reply, Request as StoreRequest, RequestKind};
use crate::core::record::Version;
use crate::core::record::ttl::{BadTtl, Ttl};
use crate::core::request::change::{Change, Edit};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use crate::store::requests::batch::MAX_ITEMS;
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::marker::PhantomData;
use tonic::Status;

/// The largest batch in JSON, in bytes.
const MAX_BYTES: usize = 4 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    items: Items,
}

struct Items(Vec<Item>);

/// A key, and what to do with it.
type Item = (Bytes, Operation);

/// A JSON object. Without this, serde would also accept an array with the values of the fields in order.
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields)).map(Object)
            }
        }

        deserializer.deserialize_map(Fields(PhantomData))
    }
}

/// An item, with exactly one of these fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct One {
    put: Option<Object<Put>>,
    get: Option<Object<Key>>,
    delete: Option<Object<Delete>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<Time>,
    #[serde(default)]
    content_type: String,
    if_match: Option<String>,
    if_none_match: Option<String>,
}

/// A time with its unit, or a number of seconds.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a time is a number of seconds, or a text like \"30s\"")]
enum Time {
    Text(String),
    Seconds(serde_json::Number),
}

impl Time {
    fn text(self) -> String {
        match self {
            Time::Text(text) => text,
            Time::Seconds(seconds) => seconds.to_string(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Delete {
    key: Option<String>,
    key_base64: Option<String>,
    if_match: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    key: Option<String>,
    key_base64: Option<String>,
}

impl One {
    fn item(self) -> Result<Item, String> {
        match self {
            One { put: Some(Object(put)), get: None, delete: None } => {
                let key = given("key", put.key, put.key_base64)?;
                let value = given("value", put.value, put.value_base64)?;
                let ttl = put.ttl.map(|ttl| ttl.text().parse::<Ttl>()).transpose();
                let ttl = ttl.map_err(|bad: BadTtl| bad.to_string())?;
                let condition = of_item(put.if_match.as_deref(), put.if_none_match.as_deref())?;
                let edit = Edit::Put { value, content_type: put.content_type, ttl };
                Ok((key, Operation::Change(Change { condition, edit })))
            }
            One { put: None, get: Some(Object(get)), delete: None } => {
                Ok((given("key", get.key, get.key_base64)?, Operation::Get))
            }
            One { put: None, get: None, delete: Some(Object(delete)) } => {
                let key = given("key", delete.key, delete.key_base64)?;
                let condition = of_item(delete.if_match.as_deref(), None)?;
                Ok((key, Operation::Change(Change { condition, edit: Edit::Delete })))
            }
            _ => Err("it is exactly one of put, get and delete".into()),
        }
    }
}

/// Stops at the limit of a batch, and adds the number of the item to an error.
impl<'de> Deserialize<'de> for Items {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Each;

        impl<'de> Visitor<'de> for Each {
            type Value = Items;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of items")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut given: A) -> Result<Items, A::Error> {
                let mut items = Vec::new();
                loop {
                    let wrong = |why: String| A::Error::custom(format!("item {}: {why}", items.len()));
                    let Some(Object(one)) =
                        given.next_element::<Object<One>>().map_err(|bad| wrong(bad.to_string()))?
                    else {
                        return Ok(Items(items));
                    };
                    let item = one.item().map_err(wrong)?;
                    if items.len() == MAX_ITEMS {
                        return Err(A::Error::custom(format!("a batch has at most {MAX_ITEMS} items")));
                    }
                    items.push(item);
                }
            }
        }

        deserializer.deserialize_seq(Each)
    }
}

/// Reads a batch from JSON.
fn batch_of(text: &[u8]) -> Result<Vec<Item>, Failed> {
    let Object(Batch { items: Items(items) }) = serde_json::from_slice(text)
        .map_err(|bad| Failed::bad(format!("the batch is invalid: {bad}; nothing was done")))?;
    Ok(items)
}

/// The result of an item.
#[derive(Serialize, Default)]
struct Told<'a> {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consistency: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl<'a> Told<'a> {
    fn of(result: &'a Result<Reply, StoreError>) -> Self {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let Failed { code, message, current, .. } = error.clone().into();
                let version = current.as_ref().map(Version::to_string);
                return Told { status: code.as_u16(), version, error: Some(message), ..Told::default() };
            }
        };
        let found = reply.kind == RequestKind::Get;
        let (value, value_base64) = if found { told(&reply.value) } else { (None, None) };
        let status = if found { StatusCode::OK } else { StatusCode::NO_CONTENT };
        Told {
            status: status.as_u16(),
            version: Some(reply.version.to_string()),
            consistency: Some(reply.consistency.name()),
            expires_at_ms: reply.expires_at_ms,
            value,
            value_base64,
            content_type: &reply.content_type,
            error: None,
        }
    }
}

pub(super) async fn batch(
    State(store): State<Store>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    let (consistency, fallback_to_one) =
        Query::of(request.uri(), &["consistency", "fallback"])?.consistency()?;
    if of_write(request.headers())?.is_some() {
        return Err(Failed::bad(
            "each item of a batch has its own condition, in if_match or if_none_match; nothing was done",
        ));
    }
    let access = Access::of(request.extensions())?;
    let text = body(request, MAX_BYTES, BODY_TIMEOUT).await?;
    // Parsing copies the keys and values, so this reserves the same memory again.
    hold(&holds, text.len())?;
    let requests = batch_of(&text)?.into_iter().map(|(key, operation)| {
        Ok(StoreRequest { fallback_to_one, ..checked(key, operation, consistency)? })
    });
    let held = holds.as_ref().map(|Extension(held)| &**held);
    let ended = store.requests.batch(requests.collect(), TIMEOUT, held, &access).await?;
    let mut told = b"{\"results\":[".to_vec();
    for (at, result) in ended.iter().enumerate() {
        if at > 0 {
            told.push(b',');
        }
        let written = serde_json::to_writer(&mut told, &Told::of(result));
        written.map_err(|error| Status::internal(error.to_string()))?;
    }
    told.extend_from_slice(b"]}");
    Ok(json(told))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::change::Condition;
    use crate::core::request::quorum::Consistency;

    fn refused(text: impl AsRef<[u8]>) -> String {
        let failed = batch_of(text.as_ref()).unwrap_err();
        assert_eq!(failed.code, StatusCode::BAD_REQUEST);
        assert!(failed.message.ends_with("nothing was done"), "{}", failed.message);
        failed.message
    }

    #[test]
    fn a_batch_is_read_as_it_was_written() {
        let text = r#"{"items":[
            {"put":{"key":"a","value_base64":"//77","ttl":"30s","content_type":"text/plain"}},
            {"get":{"key_base64":"/w=="}}, {"delete":{"key":"\u0000","if_match":"5-1"}}]}"#;
        let (value, content_type) = (b"\xff\xfe\xfb".to_vec().into(), "text/plain".into());
        let put = Edit::Put { value, content_type, ttl: Some(Ttl::from_ms(30_000).unwrap()) };
        let condition = Some(Condition::Version(Version { hlc: 5, node: 1 }));
        let expected = [
            ("a".into(), Operation::Change(Change { condition: None, edit: put })),
            (b"\xff".to_vec().into(), Operation::Get),
            ("\0".into(), Operation::Change(Change { condition, edit: Edit::Delete })),
        ];
        assert_eq!(batch_of(text.as_bytes()).unwrap(), expected);
        assert!(batch_of(br#"{"items":[]}"#).unwrap().is_empty());
    }

    #[test]
    fn an_invalid_batch_is_refused_with_the_number_of_the_item() {
        let get = r#"{"get":{"key":"a"}}"#;
        for (item, words) in [
            (r#"{"get":{"key":"a","local":true}}"#, "unknown field `local`"),
            (r#"{"take":{"key":"a"}}"#, "unknown field `take`"),
            (r#"{"get":{"key":"a"},"get":{"key":"b"}}"#, "duplicate field `get`"),
            (r#"{"get":{"key":"a","key":"b"}}"#, "duplicate field `key`"),
            (r#"{"get":{"key":"a"},"delete":{"key":"b"}}"#, "exactly one"),
            ("{}", "exactly one"),
            ("7", "integer `7`, expected an object"),
            (r#"{"get":"a"}"#, "expected an object"),
            (r#"{"get":["a",null]}"#, "expected an object"),
            (r#"[null,{"key":"a"},null]"#, "expected an object"),
            (r#"{"get":{}}"#, "neither key nor key_base64"),
            (r#"{"get":{"key":"a","key_base64":"YQ=="}}"#, "both key and key_base64"),
            (r#"{"get":{"key_base64":"YQ"}}"#, "key_base64"),
            (r#"{"get":{"key":1e999}}"#, "number out of range"),
            (r#"{"get":{"key":123456789012345678901234567890}}"#, "invalid type"),
            (r#"{"put":{"key":"a"}}"#, "neither value nor value_base64"),
            (r#"{"put":{"key":"a","value":"b","ttl":"soon"}}"#, "30s"),
            (r#"{"put":{"key":"a","value":"b","ttl":-5}}"#, "30s"),
            (r#"{"put":{"key":"a","value":"b","ttl":[]}}"#, "number of seconds"),
            (r#"{"put":{"key":"a","value":"b","if_match":"5"}}"#, "if_match"),
            (r#"{"put":{"key":"a","value":"b","if_none_match":"5-1"}}"#, "if_none_match"),
            (r#"{"put":{"key":"a","value":"b","if_match":"*","if_none_match":"*"}}"#, "both"),
            (r#"{"get":{"key":"a","if_match":"*"}}"#, "unknown field `if_match`"),
            (r#"{"get":{"key":"\ud800"}}"#, "hex escape"),
        ] {
            let message = refused(format!(r#"{{"items":[{get},{item}]}}"#));
            assert!(message.contains("item 1: ") && message.contains(words), "{item}: {message}");
        }
        let deep = "[".repeat(100_000);
        let many = format!(r#"{{"items":[{}{get}]}}"#, format!("{get},").repeat(MAX_ITEMS));
        for (text, words) in [
            (String::new(), "EOF"),
            (" ".into(), "EOF"),
            ("null".into(), "expected an object"),
            (format!("[[{get}]]"), "expected an object"),
            ("{}".into(), "missing field `items`"),
            (r#"{"items":{}}"#.into(), "a list of items"),
            (r#"{"items":[],"items":[]}"#.into(), "duplicate field `items`"),
            (r#"{"items":[],"more":1}"#.into(), "unknown field `more`"),
            (r#"{"items":[]} {}"#.into(), "trailing"),
            (r#"{"items":[{"get":{"key":"a"}"#.into(), "EOF"),
            (deep.clone(), "line 1"),
            (format!(r#"{{"items":{deep}"#), "line 1"),
            (format!(r#"{{"items":[{{"get":{{"key":{deep}"#), "invalid type"),
            (many, "at most 1000 items"),
        ] {
            let message = refused(&text);
            assert!(message.contains(words) && message.len() < 300, "{text:.60}: {message}");
        }
        assert!(refused(b"{\"items\":[{\"get\":{\"key\":\"\xff\"}}]}").contains("unicode"));
    }

    #[test]
    fn each_item_has_the_status_of_a_separate_request() {
        let told = |ended| serde_json::to_string(&Told::of(&ended)).unwrap();
        let reply = |kind, consistency| Reply::new(kind, Version { hlc: 5, node: 1 }, consistency, 1);
        let put = reply(RequestKind::Put, Consistency::Quorum);
        assert_eq!(told(Ok(put)), r#"{"status":204,"version":"5-1","consistency":"quorum"}"#);
        let value = b"\xff".to_vec().into();
        let got = Reply { value, expires_at_ms: Some(9), ..reply(RequestKind::Get, Consistency::One) };
        let expected =
            r#"{"status":200,"version":"5-1","consistency":"one","expires_at_ms":9,"value_base64":"/w=="}"#;
        assert_eq!(told(Ok(got)), expected);
        assert_eq!(told(Err(StoreError::NotFound)), r#"{"status":404,"error":"no such key"}"#);
        let why = || "why".to_owned();
        for (error, status) in [
            (StoreError::Invalid(why()), 400),
            (StoreError::TooLarge(why()), 413),
            (StoreError::Exhausted(why()), 429),
            (StoreError::Unavailable(why()), 503),
            (StoreError::Aborted(why()), 504),
        ] {
            assert!(told(Err(error.clone())).starts_with(&format!("{{\"status\":{status},")), "{error:?}");
        }
    }
}
