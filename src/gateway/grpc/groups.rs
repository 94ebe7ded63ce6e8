//! The gRPC service `GroupService`.

use super::asked_timeout;
use crate::core::group::{GroupName, Table};
use crate::location::access::Access;
use crate::store::calls::time_limit;
use crate::store::error::StoreError;
use crate::store::groups::Groups;
use crate::store::groups::messages::{assignment_to, changes, renewal};
use crate::store::messages::{Streamed, held, streamed};
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::within;
use crate::wire::convert::{Joining, Malformed};
use crate::wire::group as pb;
use crate::wire::group::group_service_server::{GroupService, GroupServiceServer};
use futures_util::{StreamExt, TryStreamExt};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

/// How long a worker may take to send its first request.
const FIRST_REQUEST: Duration = Duration::from_secs(10);

/// The memory of a worker's stream: its profile, its last renewal and its last assignment.
const WORKER_BYTES: usize = 16 << 10;

pub(crate) fn service(groups: Arc<Groups>) -> GroupServiceServer<Service> {
    GroupServiceServer::new(Service(groups))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// See the module's documentation.
pub(crate) struct Service(Arc<Groups>);

fn name(group: &str) -> Result<GroupName, StoreError> {
    Ok(group.parse()?)
}

#[tonic::async_trait]
impl GroupService for Service {
    type WorkStream = Streamed<pb::WorkResponse>;

    async fn work(
        &self,
        request: Request<Streaming<pb::WorkRequest>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        held(&request).map_or(Ok(()), |held| held.grow(WORKER_BYTES))?;
        let (access, mut requests) = (Access::of(request.extensions())?, request.into_inner());
        let mut first = within(FIRST_REQUEST, requests.message()).await?.unwrap_or_default();
        let join = first.join.take().ok_or(Malformed::Missing("`join` in the first request"))?;
        let joining = Joining::try_from(join).map_err(StoreError::from)?;
        let (group, renewals) = (joining.group.clone(), requests.map(|request| renewal(request?)));
        let assignments = self.0.work(joining, renewal(first)?, renewals, access)?;
        Ok(streamed(assignments.map_ok(move |assignment| assignment_to(&group, assignment))))
    }

    async fn get_group(
        &self,
        request: Request<pb::GetGroupRequest>,
    ) -> Result<Response<pb::GetGroupResponse>, Status> {
        let table =
            self.0.table(&name(&request.get_ref().group)?, &Access::of(request.extensions())?).await?;
        let group = changes(&Table::default(), &table);
        held(&request).map_or(Ok(()), |held| held.grow(group.encoded_len()))?;
        Ok(Response::new(pb::GetGroupResponse { group: Some(group) }))
    }

    type WatchGroupStream = Streamed<pb::WatchGroupResponse>;

    async fn watch_group(
        &self,
        request: Request<pb::WatchGroupRequest>,
    ) -> Result<Response<Self::WatchGroupStream>, Status> {
        let tables = self.0.watch(name(&request.get_ref().group)?, Access::of(request.extensions())?)?;
        let mut sent = None;
        Ok(streamed(tables.map_ok(move |table| {
            let changes = match sent.replace(table.clone()) {
                None => Some(changes(&Table::default(), &table)),
                Some(before) => (!Arc::ptr_eq(&before, &table)).then(|| changes(&before, &table)),
            };
            pb::WatchGroupResponse { changes }
        })))
    }

    async fn list_groups(
        &self,
        request: Request<pb::ListGroupsRequest>,
    ) -> Result<Response<pb::ListGroupsResponse>, Status> {
        Ok(Response::new(pb::ListGroupsResponse {
            groups: self.0.list(&Access::of(request.extensions())?).await?,
        }))
    }

    async fn drain_worker(
        &self,
        request: Request<pb::DrainWorkerRequest>,
    ) -> Result<Response<pb::DrainWorkerResponse>, Status> {
        let pb::DrainWorkerRequest { group, worker, undo } = request.get_ref();
        self.0.drain(&name(group)?, worker, !undo, &Access::of(request.extensions())?).await?;
        Ok(Response::new(pb::DrainWorkerResponse {}))
    }

    async fn remove_group(
        &self,
        request: Request<pb::RemoveGroupRequest>,
    ) -> Result<Response<pb::RemoveGroupResponse>, Status> {
        let pb::RemoveGroupRequest { group, force } = request.get_ref();
        // The time grows with the shards. So a call without a timeout gets the longest one.
        let timeout = time_limit(asked_timeout(&request).or(Some(Duration::MAX)));
        self.0.remove(&name(group)?, *force, timeout, &Access::of(request.extensions())?).await?;
        Ok(Response::new(pb::RemoveGroupResponse {}))
    }
}
