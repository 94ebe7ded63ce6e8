//! The JSON that batches and transactions have in common: lists of puts, gets and deletes, and their results.

use super::super::body::body;
use super::super::failed::Failed;
use super::conditions::{of_item, of_write};
use super::text::{told_value, work};
use super::{Holds, hold};
use crate::core::coordinator::{Reply, RequestKind};
use crate::core::record::Version;
use crate::core::record::structure::Kind;
use crate::core::record::ttl::{BadTtl, Ttl};
use crate::core::request::change::{Change, Edit};
use crate::gateway::offload;
use crate::store::error::StoreError;
use crate::text::bytes::given;
use crate::text::excerpt;
use axum::extract::Request;
use axum::http::StatusCode;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use tonic::Status;

/// The largest batch or transaction in JSON, in bytes.
const MAX_BYTES: usize = 4 << 20;

/// The error of a get whose transaction has taken effect, but whose collection could not be read after that.
const UNREAD_COLLECTION: &str = "the transaction was done, but the members of this collection could not be read: get \
                                 the key again";

/// The body of a request. `what` is "batch" or "transaction".
pub(super) async fn text_of(what: &str, request: Request, holds: &Holds) -> Result<Bytes, Failed> {
    if of_write(request.headers())?.is_some() {
        return Err(Failed::bad(format!(
            "each item of a {what} has its own condition, in if_match or if_none_match; nothing was done"
        )));
    }
    let text = body(request, MAX_BYTES).await?;
    // Parsing copies the keys and values, so this reserves the same memory again.
    hold(holds, text.len())?;
    Ok(text)
}

/// Reads a batch or a transaction from JSON.
pub(super) fn parse<T: DeserializeOwned>(what: &str, text: &[u8]) -> Result<T, Failed> {
    let Object(parsed) = serde_json::from_slice(text)
        .map_err(|bad| Failed::bad(format!("the {what} is invalid: {}; nothing was done", excerpt(bad))))?;
    Ok(parsed)
}

/// The JSON with the results of all items.
pub(super) async fn results(ended: Vec<Result<Reply, StoreError>>) -> Result<Vec<u8>, Failed> {
    let work: usize = ended.iter().flatten().map(|reply| work(Some(&reply.value), &reply.content_type)).sum();
    offload::run(work + ended.len() * offload::KEY_WORK, move || json_of(&ended)).await
}

fn json_of(ended: &[Result<Reply, StoreError>]) -> Result<Vec<u8>, Failed> {
    let mut text = b"{\"results\":[".to_vec();
    for (at, result) in ended.iter().enumerate() {
        if at > 0 {
            text.push(b',');
        }
        let written = serde_json::to_writer(&mut text, &Told::of(result));
        written.map_err(|error| Status::internal(error.to_string()))?;
    }
    text.extend_from_slice(b"]}");
    Ok(text)
}

/// An object in a [`List`].
pub(super) trait Entry: DeserializeOwned {
    /// What errors call it.
    const NAME: &str;
    /// The most entries of one list.
    const MAX: usize;
    /// What it asks of its key.
    type Asks;

    /// Checks it, and returns its key with what it asks.
    fn read(self) -> Result<(Bytes, Self::Asks), String>;
}

/// A list of entries. Reading it stops at the limit, and adds the number of the entry to an error.
pub(super) struct List<T: Entry>(pub(super) Vec<(Bytes, T::Asks)>);

impl<T: Entry> Default for List<T> {
    fn default() -> Self {
        List(Vec::new())
    }
}

impl<'de, T: Entry> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Each<T>(PhantomData<T>);

        impl<'de, T: Entry> Visitor<'de> for Each<T> {
            type Value = List<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "a list of {}s", T::NAME)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut given: A) -> Result<List<T>, A::Error> {
                let mut list = Vec::new();
                loop {
                    let wrong = |why: String| A::Error::custom(format!("{} {}: {why}", T::NAME, list.len()));
                    let Some(Object(entry)) =
                        given.next_element::<Object<T>>().map_err(|bad| wrong(bad.to_string()))?
                    else {
                        return Ok(List(list));
                    };
                    let entry = entry.read().map_err(wrong)?;
                    if list.len() == T::MAX {
                        return Err(A::Error::custom(format!("it may have at most {} {}s", T::MAX, T::NAME)));
                    }
                    list.push(entry);
                }
            }
        }

        deserializer.deserialize_seq(Each(PhantomData))
    }
}

/// A JSON object. Without this, serde would also accept an array with the values of the fields in order.
pub(super) struct Object<T>(pub(super) T);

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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Put {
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

impl Put {
    pub(super) fn change(self) -> Result<(Bytes, Change), String> {
        let key = given("key", self.key, self.key_base64)?;
        let value = given("value", self.value, self.value_base64)?;
        let ttl = self.ttl.map(Time::ttl).transpose()?;
        let condition = of_item(self.if_match.as_deref(), self.if_none_match.as_deref())?;
        Ok((key, Change { condition, edit: Edit::Put { value, content_type: self.content_type, ttl } }))
    }
}

/// A time with its unit, or a number of seconds.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a time is a number of seconds, or a text like \"30s\"")]
pub(super) enum Time {
    Text(String),
    Seconds(serde_json::Number),
}

impl Time {
    pub(super) fn ttl(self) -> Result<Ttl, String> {
        let text = match self {
            Time::Text(text) => text,
            Time::Seconds(seconds) => seconds.to_string(),
        };
        text.parse().map_err(|bad: BadTtl| bad.to_string())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Delete {
    key: Option<String>,
    key_base64: Option<String>,
    if_match: Option<String>,
}

impl Delete {
    pub(super) fn change(self) -> Result<(Bytes, Change), String> {
        let key = given("key", self.key, self.key_base64)?;
        Ok((key, Change { condition: of_item(self.if_match.as_deref(), None)?, edit: Edit::Delete }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    key: Option<String>,
    key_base64: Option<String>,
}

impl Key {
    pub(super) fn key(self) -> Result<Bytes, String> {
        given("key", self.key, self.key_base64)
    }
}

/// The result of an item.
#[derive(Serialize, Default)]
pub(super) struct Told<'a> {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consistency: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiters: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl<'a> Told<'a> {
    pub(super) fn of(result: &'a Result<Reply, StoreError>) -> Self {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let Failed { code, message, current, .. } = error.clone().into();
                let version = current.as_ref().map(Version::to_string);
                let content_type =
                    if let StoreError::LargeCollection(_, kind) = error { kind.tree_type() } else { "" };
                return Told {
                    status: code.as_u16(),
                    version,
                    content_type,
                    error: Some(message),
                    ..Told::default()
                };
            }
        };
        if Kind::of_tree(&reply.content_type).is_some() {
            let (status, version) = (StatusCode::CONFLICT.as_u16(), Some(reply.version.to_string()));
            let error = Some(UNREAD_COLLECTION.into());
            return Told { status, version, content_type: &reply.content_type, error, ..Told::default() };
        }
        let found = reply.kind == RequestKind::Get;
        let (value, value_base64) =
            if found { told_value(&reply.value, &reply.content_type) } else { (None, None) };
        let sum = (reply.kind == RequestKind::Increment).then_some(reply.sum);
        let status = if found || sum.is_some() { StatusCode::OK } else { StatusCode::NO_CONTENT };
        Told {
            status: status.as_u16(),
            version: Some(reply.version.to_string()),
            consistency: Some(reply.consistency.name()),
            expires_at_ms: reply.expires_at_ms,
            value,
            value_base64,
            content_type: &reply.content_type,
            sum,
            waiters: reply.waiters,
            error: None,
        }
    }
}
