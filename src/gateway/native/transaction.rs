//! Transactions: `POST /v1/transaction` reads and changes several keys at one moment, wholly or not at all.
//!
//! ```text
//! {"conditions":[{"key":"a","version":"199e6a-7c"},{"key":"b","exists":true},{"key":"c","value":"open"}],
//!  "items":[{"increment":{"key":"a","by":-10}},{"increment":{"key":"b","by":10}},
//!           {"touch":{"key":"c","ttl":"30s"}},{"get":{"key":"d"}}]}
//! ```
//!
//! Puts, gets, deletes and the results are those of a [batch](super::batch). If a condition doesn't hold, the response
//! is 412. Its position counts the conditions first, and then the items:
//!
//! ```text
//! {"error":"...; nothing was done","position":0,"key":"a","version":"199f03-7c"}
//! ```

use super::super::failed::Failed;
use super::conditions::of_item;
use super::items::{self, Delete, Entry, Key, List, Object, Put, Time};
use super::query::Query;
use super::{Holds, TIMEOUT, hold, json};
use crate::core::request::change::{Change, Condition, Edit};
use crate::core::transaction::Item;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::error::StoreError;
use crate::store::{Store, calls};
use crate::text::bytes::{given, told};
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

/// The most conditions, and the most items. Parsed, the smallest ones take ten times the memory of their JSON.
const MAX_ENTRIES: usize = 10_000;

pub(super) async fn transaction(
    State(store): State<Store>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    Query::of(request.uri(), &[])?;
    let access = Access::of(request.extensions())?;
    let text = items::text_of("transaction", request, &holds).await?;
    let work = text.len();
    let read = move || Ok::<_, Failed>(calls::transaction(transaction_of(&text)?)?);
    let transaction = offload::run(work, read).await?;
    let reply = match store.requests.carry_out(transaction, TIMEOUT, &access).await {
        Ok(reply) => reply,
        Err(error) => return not_met(error),
    };
    let ended: Vec<_> = reply.replies.into_iter().map(|reply| reply.ok_or(StoreError::NotFound)).collect();
    let results = items::results(ended).await?;
    // An error would say that nothing was done. So the results are sent even if the node's budget has no room for them.
    let _counted = hold(&holds, results.len());
    Ok(json(results))
}

/// The response for a condition that doesn't hold. Other errors stay as they are.
fn not_met(error: StoreError) -> Result<Response, Failed> {
    let StoreError::ConditionNotMetAt { position, key, current } = error.clone() else {
        return Err(error.into());
    };
    let failed = Failed { current, ..error.into() };
    let mut object = json!({ "error": failed.message, "position": position });
    match told(&key) {
        (Some(key), _) => object["key"] = key.into(),
        (None, base64) => object["key_base64"] = base64.into(),
    }
    object["version"] = current.map(|version| version.to_string()).into();
    Ok(failed.answer(json(object.to_string().into_bytes())))
}

/// Reads a transaction from JSON: its conditions, and then its items.
fn transaction_of(text: &[u8]) -> Result<Vec<(Bytes, Item)>, Failed> {
    let Transaction { conditions: List(mut all), items: List(items) } = items::parse("transaction", text)?;
    all.extend(items);
    Ok(all)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transaction {
    #[serde(default)]
    conditions: List<Required>,
    #[serde(default)]
    items: List<One>,
}

/// A condition: a key, and exactly one of `exists`, `version` and the value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Required {
    key: Option<String>,
    key_base64: Option<String>,
    exists: Option<bool>,
    version: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

impl Entry for Required {
    const NAME: &str = "condition";
    const MAX: usize = MAX_ENTRIES;
    type Asks = Item;

    fn read(self) -> Result<(Bytes, Item), String> {
        let key = given("key", self.key, self.key_base64)?;
        let item = match (self.exists, self.version, self.value.is_some() || self.value_base64.is_some()) {
            (Some(true), None, false) => Item::Require(Condition::Present),
            (Some(false), None, false) => Item::Require(Condition::Absent),
            (None, Some(version), false) => {
                let version = version.parse().map_err(|bad| format!("its version is invalid: {bad}"))?;
                Item::Require(Condition::Version(version))
            }
            (None, None, true) => Item::RequireValue(given("value", self.value, self.value_base64)?),
            _ => return Err("it needs exactly one of exists, version and value".into()),
        };
        Ok((key, item))
    }
}

/// An item, with exactly one of these fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct One {
    put: Option<Object<Put>>,
    get: Option<Object<Key>>,
    delete: Option<Object<Delete>>,
    increment: Option<Object<Increment>>,
    touch: Option<Object<Touch>>,
}

impl Entry for One {
    const NAME: &str = "item";
    const MAX: usize = MAX_ENTRIES;
    type Asks = Item;

    fn read(self) -> Result<(Bytes, Item), String> {
        let (key, change) = match (self.put, self.get, self.delete, self.increment, self.touch) {
            (Some(Object(put)), None, None, None, None) => put.change()?,
            (None, Some(Object(get)), None, None, None) => return Ok((get.key()?, Item::Get)),
            (None, None, Some(Object(delete)), None, None) => delete.change()?,
            (None, None, None, Some(Object(increment)), None) => increment.change()?,
            (None, None, None, None, Some(Object(touch))) => touch.change()?,
            _ => return Err("it is exactly one of put, get, delete, increment and touch".into()),
        };
        Ok((key, Item::Change(change)))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Increment {
    key: Option<String>,
    key_base64: Option<String>,
    by: i64,
    ttl: Option<Time>,
}

impl Increment {
    fn change(self) -> Result<(Bytes, Change), String> {
        let edit = Edit::Increment { by: self.by, ttl: self.ttl.map(Time::ttl).transpose()? };
        Ok((given("key", self.key, self.key_base64)?, Change { condition: None, edit }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Touch {
    key: Option<String>,
    key_base64: Option<String>,
    /// A time, or `never`.
    ttl: Time,
    if_match: Option<String>,
}

impl Touch {
    fn change(self) -> Result<(Bytes, Change), String> {
        let ttl = match self.ttl {
            Time::Text(text) if text == "never" => None,
            time => Some(time.ttl()?),
        };
        let change = Change { condition: of_item(self.if_match.as_deref(), None)?, edit: Edit::Touch(ttl) };
        Ok((given("key", self.key, self.key_base64)?, change))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_transaction_is_refused_with_the_number_of_the_condition_or_item() {
        let check = |text: String, words: &[&str]| {
            let Failed { code, message, .. } = transaction_of(text.as_bytes()).unwrap_err();
            assert!(code == 400 && words.iter().all(|word| message.contains(word)), "{text:.80}: {message}");
        };
        let exists = r#"{"key":"a","exists":true}"#;
        for (condition, words) in [
            (r#"{"key":"a"}"#, "exactly one"),
            (r#"{"key":"a","version":null}"#, "exactly one"),
            (r#"{"key":"a","exists":true,"value":"b"}"#, "exactly one"),
            (r#"{"key":"a","exists":"no"}"#, "expected a boolean"),
            (r#"{"key":"a","version":"*"}"#, "version is invalid"),
            (r#"{"key":"a","value":"b","value_base64":"Yg=="}"#, "both value and value_base64"),
            (r#"{"key":"a","if_match":"*"}"#, "unknown field `if_match`"),
            (r#"{"exists":true}"#, "neither key nor key_base64"),
        ] {
            check(
                format!(r#"{{"conditions":[{exists},{condition}],"items":[]}}"#),
                &["condition 1: ", words],
            );
        }
        for (item, words) in [
            (r#"{"increment":{"key":"a"}}"#, "missing field `by`"),
            (r#"{"increment":{"key":"a","by":1.5}}"#, "expected i64"),
            (r#"{"increment":{"key":"a","by":1,"ttl":"never"}}"#, "30s"),
            (r#"{"touch":{"key":"a"}}"#, "missing field `ttl`"),
            (r#"{"touch":{"key":"a","ttl":"soon"}}"#, "30s"),
            (r#"{"get":{"key":"a"},"touch":{"key":"a","ttl":5}}"#, "exactly one"),
        ] {
            check(format!(r#"{{"items":[{item}]}}"#), &["item 0: ", words]);
        }
        check(format!(r#"{{"condition":[{exists}],"items":[]}}"#), &["unknown field `condition`"]);
        let many = vec![exists; MAX_ENTRIES + 1].join(",");
        check(format!(r#"{{"conditions":[{many}],"items":[]}}"#), &["at most 10000 conditions"]);
    }
}
