//! Groups: their workers, and the owner of each key.

use super::super::failed::Failed;
use super::super::json::groups as told;
use super::about::answer;
use super::query::Query;
use super::{Holds, watch};
use crate::client::{GroupSummary, GroupTable};
use crate::core::group::{GroupName, Table};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::groups::messages::changes;
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::response::Response;
use futures_util::{StreamExt, TryStreamExt};
use std::sync::Arc;

const GROUPS: &str = "/v1/groups/";

pub(super) async fn list(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    Query::of(&uri, &[])?;
    let groups: Vec<_> = store.groups.list(&access).await?.into_iter().map(GroupSummary::from).collect();
    answer(&holds, &told::list(&groups))
}

pub(super) async fn table(
    State(store): State<Store>,
    holds: Holds,
    request: Request,
) -> Result<Response, Failed> {
    let (group, access) = (name(request.uri())?, Access::of(request.extensions())?);
    if !watch::is_asked(&Query::of(request.uri(), &["watch"])?)? {
        return answer(&holds, &told::table(&shown(&store.groups.table(&group, &access).await?)));
    }
    let mut sent: Option<Arc<Table>> = None;
    let event = move |table: Arc<Table>| match sent.replace(table.clone()) {
        Some(before) if Arc::ptr_eq(&before, &table) => watch::HEARTBEAT.to_vec(),
        _ => format!("event: table\ndata: {}\n\n", told::table(&shown(&table))).into_bytes(),
    };
    watch::respond(&request, store.groups.watch(group, access).map(|tables| tables.map_ok(event).boxed()))
}

pub(super) async fn owner(
    State(store): State<Store>,
    Extension(access): Extension<Access>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    let (group, query) = (name(&uri)?, Query::of(&uri, &["key"])?);
    let key = query
        .bytes("key")
        .ok_or_else(|| Failed::bad(format!("name a key: {GROUPS}{group}/owner?key=KEY")))?;
    let owner = shown(&store.groups.table(&group, &access).await?).owner(key);
    let moves = || {
        Failed::unavailable(
            "no worker has this key at the moment: its shard moves or waits for its worker, or no worker is active",
        )
    };
    answer(&holds, &told::owner(&owner.ok_or_else(moves)?))
}

fn name(uri: &Uri) -> Result<GroupName, StoreError> {
    let rest = uri.path().strip_prefix(GROUPS).unwrap_or_default();
    // Only the colon of a name is ever percent-encoded.
    Ok(rest.split('/').next().unwrap_or_default().replace("%3A", ":").replace("%3a", ":").parse()?)
}

fn shown(table: &Table) -> GroupTable {
    changes(&Table::default(), table).into()
}
