//! Reports of a node: the status and the layout of its ring, the owners of a key, and whether the node is ready.

use super::super::failed::Failed;
use super::super::json as told;
use super::query::{self, Query};
use super::{Holds, hold, json};
use crate::core::ring::layout::Layout;
use crate::core::ring::readiness::NotReady;
use crate::location::access::Access;
use crate::location::service::Service;
use crate::location::{Announcement, Location, NodeId};
use crate::store::{Store, metrics};
use crate::wire::convert::{self, Malformed};
use crate::wire::location::location_service_server::LocationService as _;
use crate::wire::location::{GetLayoutRequest, StatusRequest};
use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use std::collections::BTreeMap;
use tonic::{Request, Status};

/// The layout, with the addresses at which its members can be reached now.
async fn layout(service: &Service) -> Result<Layout, Status> {
    let answer = service.get_layout(Request::new(GetLayoutRequest::default())).await?.into_inner();
    Ok(convert::layout(answer.layout.ok_or(Malformed::Missing("the layout"))?)?)
}

/// What these members announce, as far as this node knows.
fn announcements(
    location: &Location,
    ids: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, Announcement> {
    ids.into_iter()
        .filter_map(|id| Some((id, Announcement::clone(&*location.announcement_of(id)?))))
        .collect()
}

pub(super) async fn status(
    State(location): State<Location>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    Query::of(&uri, &[])?;
    let service = Service::new(location);
    let mut status = service.status(Request::new(StatusRequest::default())).await?.into_inner();
    told::from_median(&mut status.nodes);
    answer(&holds, &told::status(&status, &layout(&service).await?))
}

pub(super) async fn ring(
    State(location): State<Location>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    Query::of(&uri, &[])?;
    let layout = layout(&Service::new(location.clone())).await?;
    answer(&holds, &told::ring(&layout, &announcements(&location, layout.ids())))
}

pub(super) async fn locate(
    State(location): State<Location>,
    holds: Holds,
    uri: Uri,
) -> Result<Response, Failed> {
    let key = query::key(&uri, &Query::of(&uri, &["key"])?)?;
    let layout = location.layout().ok_or_else(|| Failed::unavailable(NotReady::NoRing.to_string()))?;
    let announcements = announcements(&location, layout.read_owners(layout.segment(&key)));
    answer(&holds, &told::located(&key, &layout, |id| location.address_of(id), &announcements))
}

pub(super) fn answer(holds: &Holds, told: &serde_json::Value) -> Result<Response, Failed> {
    let text = told.to_string().into_bytes();
    hold(holds, text.len())?;
    Ok(json(text))
}

pub(super) async fn metrics(
    State((location, store)): State<(Location, Option<Store>)>,
    Extension(access): Extension<Access>,
    holds: Holds,
) -> Result<Response, Failed> {
    let text = metrics::text(&location, store.as_ref(), &access);
    let text = text.map_err(|error| Status::internal(format!("the metrics can't be encoded: {error}")))?;
    hold(&holds, text.len())?;
    Ok(([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response())
}

pub(super) async fn ready(State(location): State<Location>) -> Response {
    match location.readiness() {
        Ok(()) => "ok\n".into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}
