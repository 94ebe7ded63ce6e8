//! A part of a large collection, for the page of keys: `GET /keys/members?key=KEY&cursor=N`.
//!
//! ```text
//! {"count":100000,"next":"18014398509481","value":"{\"set\":[\"a\",\"b\"]}"}
//! ```
//!
//! `value` has the members as a get would show them, and `count` is the number of all. The cursors are those of `HSCAN`,
//! or ranks in a list or a stream. The last part has no `next`.

use crate::core::coordinator::Operation;
use crate::core::record::structure::{Kind, Member, Structure};
use crate::core::request::quorum::Consistency;
use crate::core::tree::Collection;
use crate::gateway::failed::Failed;
use crate::gateway::json::structures::readable;
use crate::gateway::native::query::{Query, key};
use crate::gateway::native::{Holds, TIMEOUT, hold, json, text};
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use serde_json::json;

/// About so many members make a part, unless they are large.
const PART_MEMBERS: usize = 200;

pub(super) async fn members(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    let query = Query::of(&uri, &["key", "cursor"])?;
    let key = key(&uri, &query)?;
    let cursor = query.number("cursor", 0..=u64::MAX)?.unwrap_or(0);
    let get = checked(key.clone(), Operation::Get, Consistency::Quorum)?;
    let root = store.requests.get_stored(get, TIMEOUT, &access).await?;
    let Some(collection) = Collection::of(&root.content_type, &root.value) else {
        return Err(Failed::new(
            StatusCode::CONFLICT,
            "the key has no large collection: get its value instead",
        ));
    };
    let (members, next) = store
        .trees
        .read(access.client().id, &key, &collection, |pages| collection.scan(pages, cursor, PART_MEMBERS))
        .await?;
    let kind = collection.kind();
    let flat = Structure { kind, entries: members.iter().map(Member::entry).collect() }.encode();
    let headers = usize::from(kind == Kind::Stream);
    let mut object = json!({ "count": collection.len().saturating_sub(headers) });
    if next != 0 {
        object["next"] = next.to_string().into();
    }
    let write = offload::run(text::work(Some(&flat), kind.content_type()), move || {
        // The members after a cursor may all have been removed.
        if !members.is_empty() {
            object["value"] = String::from_utf8_lossy(&readable(&flat, kind.content_type())).into();
        }
        object.to_string().into_bytes()
    });
    let written = write.await;
    hold(&holds, written.len())?;
    Ok(json(written))
}
