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

use super::super::failed::Failed;
use super::items::{self, Delete, Entry, Key, List, Object, Put};
use super::query::Query;
use super::{Holds, TIMEOUT, held, json};
use crate::core::coordinator::{Operation, Request as StoreRequest};
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use crate::store::requests::batch::MAX_ITEMS;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch {
    items: List<One>,
}

/// An item, with exactly one of these fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct One {
    put: Option<Object<Put>>,
    get: Option<Object<Key>>,
    delete: Option<Object<Delete>>,
}

impl Entry for One {
    const NAME: &str = "item";
    const MAX: usize = MAX_ITEMS;
    type Asks = Operation;

    fn read(self) -> Result<(Bytes, Operation), String> {
        let (key, change) = match (self.put, self.get, self.delete) {
            (Some(Object(put)), None, None) => put.change()?,
            (None, Some(Object(get)), None) => return Ok((get.key()?, Operation::Get)),
            (None, None, Some(Object(delete))) => delete.change()?,
            _ => return Err("it is exactly one of put, get and delete".into()),
        };
        Ok((key, Operation::Change(change)))
    }
}

/// Reads a batch from JSON.
fn batch_of(text: &[u8]) -> Result<Vec<(Bytes, Operation)>, Failed> {
    items::parse("batch", text).map(|Batch { items: List(items) }| items)
}

pub(super) async fn batch(
    State(store): State<Store>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    let query = Query::of(request.uri(), &["consistency", "fallback", "waiters"])?;
    let ((consistency, fallback_to_one), counts_waiters) = (query.consistency()?, query.flag("waiters")?);
    let access = Access::of(request.extensions())?;
    let text = items::text_of("batch", request, &holds).await?;
    let items = offload::run(text.len(), move || batch_of(&text)).await?;
    let requests = items.into_iter().map(|(key, operation)| {
        let operation =
            if counts_waiters && operation == Operation::Get { Operation::GetWithWaiters } else { operation };
        Ok(StoreRequest { fallback_to_one, ..checked(key, operation, consistency)? })
    });
    let ended = store.requests.batch(requests.collect(), TIMEOUT, held(&holds), &access).await?;
    Ok(json(items::results(ended).await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::coordinator::{Reply, RequestKind};
    use crate::core::record::Version;
    use crate::core::record::ttl::Ttl;
    use crate::core::request::change::{Change, Condition, Edit};
    use crate::core::request::quorum::Consistency;
    use crate::gateway::native::items::Told;
    use crate::store::error::StoreError;
    use axum::http::StatusCode;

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
