//! The button "Unlock" of the page of keys: `POST /keys/unlock?key=KEY&id=ID`. It does what `storectl unlock` does.
//!
//! `ID` is the id in the lock's value that the user has seen. If the key has no such lock any more, the answer is 412.
//! `If-Match` could not say that, because each renewal changes the version.

use crate::client::LockMarker;
use crate::core::coordinator::{Operation, Reply};
use crate::core::request::change::{Change, Condition, Edit};
use crate::core::request::quorum::Consistency;
use crate::gateway::failed::Failed;
use crate::gateway::native::TIMEOUT;
use crate::gateway::native::query::{Query, key};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use tokio::time::Instant;

pub(super) async fn unlock(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<StatusCode, Failed> {
    let query = Query::of(&uri, &["key", "id"])?;
    let key = key(&uri, &query)?;
    let Some(id) = query.bytes("id") else {
        return Err(Failed::bad("id is missing: it is the first word of the lock's value; nothing was done"));
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let get = checked(key.clone(), Operation::Get, Consistency::Quorum)?;
        let found = match store.requests.carry_out(get, TIMEOUT, &access).await {
            Err(StoreError::NotFound) => return Err(not_held()),
            found => found?,
        };
        let change = breaking(&found, id).ok_or_else(not_held)?;
        let put = checked(key.clone(), Operation::Change(change), Consistency::Quorum)?;
        match store.requests.carry_out(put, TIMEOUT, &access).await {
            Ok(_) => return Ok(StatusCode::NO_CONTENT),
            // Its holder may only have renewed it.
            Err(StoreError::ConditionNotMet(_)) if Instant::now() < deadline => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// The change that breaks this lock; `None` unless the value is a lock with this id.
fn breaking(found: &Reply, id: &[u8]) -> Option<Change> {
    if found.content_type != LockMarker::CONTENT_TYPE {
        return None;
    }
    if found.value.split(|byte| *byte == b' ').next() != Some(id) {
        return None;
    }
    let marker = LockMarker::of(&found.value, found.expires_at_ms, found.now_ms)?;
    let content_type = LockMarker::CONTENT_TYPE.to_owned();
    Some(Change {
        condition: Some(Condition::Version(found.version)),
        edit: Edit::Put { value: marker.value, content_type, ttl: Some(marker.ttl) },
    })
}

fn not_held() -> Failed {
    let message = "the key has no lock with this id: look at it again; nothing was done";
    Failed::new(StatusCode::PRECONDITION_FAILED, message)
}
