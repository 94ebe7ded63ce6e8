//! The gRPC service `StoreService`, for clients.

pub(crate) mod groups;
mod pipeline;

use crate::core::coordinator::{Reply, RequestKind};
use crate::core::record::FOLDER_CONTENT_TYPE;
use crate::core::record::Record;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::time_limit;
use crate::store::error::StoreError;
use crate::store::messages::{IntoRequest, Streamed, held, memory_of_items, streamed};
use crate::store::owner::{Owner, segments};
use crate::store::requests::scan::{ScanPart, ScanRequest};
use crate::store::upkeep::{repair, scrub};
use crate::store::watches;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::parse_timeout;
use crate::wire::convert;
use crate::wire::pipe::TAKES_WINDOWS;
use crate::wire::store as pb;
use crate::wire::store::batch_item::Item;
use crate::wire::store::batch_result::Result as BatchAnswer;
use crate::wire::store::store_service_server::{StoreService, StoreServiceServer};
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

/// The service for clients.
pub(crate) fn service(store: Store) -> StoreServiceServer<Service> {
    StoreServiceServer::new(Service { store })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    store: Store,
}

/// The time that a request may take.
fn timeout<T>(request: &Request<T>) -> Duration {
    time_limit(asked_timeout(request))
}

/// The timeout in the request's `grpc-timeout` header.
fn asked_timeout<T>(request: &Request<T>) -> Option<Duration> {
    let header = request.metadata().get("grpc-timeout").and_then(|value| value.to_str().ok());
    header.and_then(parse_timeout)
}

/// Checks the options of a scan. The scan itself checks its prefix and token.
fn scan_request(scan: pb::ScanRequest) -> Result<ScanRequest, StoreError> {
    let options = scan.options.unwrap_or_default();
    Ok(ScanRequest {
        prefix: scan.prefix,
        page_token: scan.page_token,
        order: scan.order.map(convert::order),
        limit: scan.limit,
        keys_only: scan.keys_only,
        include_lost: scan.include_lost,
        knows_large: scan.knows_large,
        all_databases: scan.all_databases,
        local: scan.local,
        consistency: convert::consistency(options.consistency)?,
        fallback_to_one: options.fallback_to_one,
    })
}

fn scan_response(part: ScanPart, ordered: bool) -> pb::ScanResponse {
    let item = |(key, record): (Bytes, Record)| match record.content_type == FOLDER_CONTENT_TYPE {
        true => pb::ScanItem { key, folder: true, ..pb::ScanItem::default() },
        false => pb::ScanItem {
            key,
            folder: false,
            version: Some(convert::version_to(record.shown_version())),
            lost: record.is_lost(),
            content_type: if record.is_lost() { String::new() } else { record.content_type },
            value: record.value.unwrap_or_default(),
            expires_at_ms: record.expires_at_ms,
        },
    };
    pb::ScanResponse {
        ordered,
        items: part.items.into_iter().map(item).collect(),
        page_token: part.next,
        consistency: convert::consistency_to(part.consistency),
        epoch: part.epoch,
    }
}

/// The answer to one item of a batch.
fn batched(result: Result<Reply, StoreError>) -> BatchAnswer {
    match result {
        Ok(reply) => match reply.kind {
            RequestKind::Get => BatchAnswer::Get(reply.into()),
            RequestKind::Delete => BatchAnswer::Delete(reply.into()),
            // A batch has no other kinds.
            _ => BatchAnswer::Put(reply.into()),
        },
        Err(error) => BatchAnswer::Failure(error.into()),
    }
}

/// The [work](offload) of translating a transaction.
fn work_of(transact: &pb::TransactRequest) -> usize {
    (transact.conditions.len() + transact.operations.len()) * offload::KEY_WORK
}

impl Service {
    /// Carries out a request for one key.
    async fn carry_out<T, R>(&self, request: Request<T>) -> Result<Response<R>, Status>
    where
        T: IntoRequest,
        R: From<Reply>,
    {
        let (timeout, access) = (timeout(&request), Access::of(request.extensions())?);
        let reply =
            self.store.requests.carry_out(request.into_inner().into_request()?, timeout, &access).await?;
        Ok(Response::new(reply.into()))
    }
}

#[tonic::async_trait]
impl StoreService for Service {
    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        if request.get_ref().wait_ms == 0 {
            return self.carry_out(request).await;
        }
        let timeout = asked_timeout(&request);
        let (_, extensions, put) = request.into_parts();
        // Boxed, because each other put would otherwise have its size.
        let put = Box::pin(self.store.requests.wait_and_put(put.into_request()?, timeout, &extensions));
        Ok(Response::new(put.await?.into()))
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<pb::GetResponse>, Status> {
        let held = held(&request);
        let found: Response<pb::GetResponse> = self.carry_out(request).await?;
        if let Some(held) = held {
            held.grow(found.get_ref().value.len())?;
        }
        Ok(found)
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::DeleteResponse>, Status> {
        self.carry_out(request).await
    }

    async fn increment(
        &self,
        request: Request<pb::IncrementRequest>,
    ) -> Result<Response<pb::IncrementResponse>, Status> {
        self.carry_out(request).await
    }

    async fn touch(&self, request: Request<pb::TouchRequest>) -> Result<Response<pb::TouchResponse>, Status> {
        self.carry_out(request).await
    }

    async fn transact(
        &self,
        request: Request<pb::TransactRequest>,
    ) -> Result<Response<pb::TransactResponse>, Status> {
        let held = held(&request);
        let grow = |bytes| held.as_ref().map_or(Ok(()), |held| held.grow(bytes));
        grow(memory_of_items(request.get_ref())?)?;
        let (timeout, access) = (timeout(&request), Access::of(request.extensions())?);
        let transact = request.into_inner();
        let work = work_of(&transact);
        let request = offload::run(work, || transact.into_request()).await?;
        let reply = self.store.requests.carry_out(request, timeout, &access).await?;
        let response = Response::new(offload::run(work, || pb::TransactResponse::from(reply)).await);
        // The transaction has taken effect, so its response is sent even if the memory is used up.
        let _counted = grow(response.get_ref().encoded_len());
        Ok(response)
    }

    async fn batch(&self, request: Request<pb::BatchRequest>) -> Result<Response<pb::BatchResponse>, Status> {
        let (timeout, held, access) = (timeout(&request), held(&request), Access::of(request.extensions())?);
        let items = request.into_inner().items.into_iter().enumerate().map(|(at, item)| match item.item {
            Some(Item::Put(put)) if put.wait_ms > 0 || put.ticket > 0 || put.wants_ticket => {
                Err(StoreError::Invalid(format!(
                    "item {at} of the batch can't wait: send it alone; nothing was done"
                )))
            }
            Some(Item::Put(put)) => Ok(put.into_request()),
            Some(Item::Get(get)) => Ok(get.into_request()),
            Some(Item::Delete(delete)) => Ok(delete.into_request()),
            None => Err(StoreError::Invalid(format!("item {at} of the batch is empty; nothing was done"))),
        });
        let items = items.collect::<Result<Vec<_>, _>>()?;
        let results = self.store.requests.batch(items, timeout, held.as_deref(), &access).await?;
        let results = results.into_iter().map(|result| pb::BatchResult { result: Some(batched(result)) });
        Ok(Response::new(pb::BatchResponse { results: results.collect() }))
    }

    type PipelineStream = pipeline::Responses;

    async fn pipeline(
        &self,
        request: Request<Streaming<pb::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let (held, access) = (held(&request), Access::of(request.extensions())?);
        let mut accepted = Response::new(pipeline::serve(self.store.clone(), request, held, access));
        accepted.metadata_mut().insert(TAKES_WINDOWS, 1.into());
        Ok(accepted)
    }

    type ScanStream = Streamed<pb::ScanResponse>;

    async fn scan(&self, request: Request<pb::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let deadline = asked_timeout(&request).and_then(|timeout| Instant::now().checked_add(timeout));
        let (held, access) = (held(&request), Access::of(request.extensions())?);
        let scan = scan_request(request.into_inner())?;
        let ordered = scan.order.is_some();
        let parts = self.store.requests.scan(scan, deadline, &access).await?;
        let respond = move |part: ScanPart| {
            // The message that is leaving may outlast the scan.
            held.iter().for_each(|held| held.grow_beyond(part.bytes().saturating_sub(held.bytes())));
            scan_response(part, ordered)
        };
        Ok(streamed(parts.map(move |part| part.map(&respond))))
    }

    type WatchStream = Streamed<pb::WatchResponse>;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (held, access) = (held(&request), Access::of(request.extensions())?);
        let knows_large = request.get_ref().knows_large;
        let messages = self.store.watches.start(request.into_inner().try_into()?, held.as_deref(), access)?;
        let respond = move |message: watches::Message| {
            if !knows_large {
                message.check_values()?;
            }
            Ok(pb::WatchResponse::from(message))
        };
        Ok(streamed(messages.map(move |message| message.and_then(respond))))
    }

    async fn traffic(
        &self,
        request: Request<pb::TrafficRequest>,
    ) -> Result<Response<pb::TrafficResponse>, Status> {
        let (held, access) = (held(&request), Access::of(request.extensions())?);
        let report = self.store.requests.traffic.report(request.into_inner(), &access).await?;
        held.map_or(Ok(()), |held| held.grow(report.encoded_len()))?;
        Ok(Response::new(report))
    }

    async fn digests(
        &self,
        request: Request<pb::DigestsRequest>,
    ) -> Result<Response<pb::DigestsResponse>, Status> {
        let (held, asked) = (held(&request), request.into_inner().segments);
        let told = move |owner: &Owner| segments::tell_digests(owner, asked, held.as_deref());
        Ok(Response::new(self.store.owner.blocking(told).await?))
    }

    type RepairStream = Streamed<pb::RepairResponse>;

    async fn repair(&self, _: Request<pb::RepairRequest>) -> Result<Response<Self::RepairStream>, Status> {
        Ok(streamed(repair::on_demand(self.store.upkeep.clone())))
    }

    type ScrubStream = Streamed<pb::ScrubResponse>;

    async fn scrub(&self, _: Request<pb::ScrubRequest>) -> Result<Response<Self::ScrubStream>, Status> {
        self.store.ring.layout()?;
        Ok(streamed(scrub::on_demand(&self.store.upkeep)))
    }

    async fn take_snapshots(
        &self,
        request: Request<pb::TakeSnapshotsRequest>,
    ) -> Result<Response<pb::TakeSnapshotsResponse>, Status> {
        let access = Access::of(request.extensions())?;
        let snapshots = self.store.backups.take(request.into_inner(), &access).await?;
        Ok(Response::new(convert::snapshots_to(snapshots)))
    }

    async fn ask_snapshot(
        &self,
        request: Request<pb::AskSnapshotRequest>,
    ) -> Result<Response<pb::AskSnapshotResponse>, Status> {
        let timeout = timeout(&request);
        let held = held(&request);
        let access = Access::of(request.extensions())?;
        let response =
            self.store.backups.serve(request.into_inner(), timeout, &access, held.as_deref()).await?;
        Ok(Response::new(response))
    }

    async fn note_backup(
        &self,
        request: Request<pb::NoteBackupRequest>,
    ) -> Result<Response<pb::NoteBackupResponse>, Status> {
        self.store.backups.note(request.into_inner()).await?;
        Ok(Response::new(pb::NoteBackupResponse {}))
    }

    async fn read_members(
        &self,
        request: Request<pb::ReadMembersRequest>,
    ) -> Result<Response<pb::ReadMembersResponse>, Status> {
        let (timeout, held, access) = (timeout(&request), held(&request), Access::of(request.extensions())?);
        let response = self.store.members.read(request.into_inner(), timeout, &access).await?;
        held.map_or(Ok(()), |held| held.grow(response.value.len()))?;
        Ok(Response::new(response))
    }

    async fn stage_members(
        &self,
        request: Request<pb::StageMembersRequest>,
    ) -> Result<Response<pb::StageMembersResponse>, Status> {
        let (timeout, access) = (timeout(&request), Access::of(request.extensions())?);
        self.store.members.stage(request.into_inner(), timeout, &access).await?;
        Ok(Response::new(pb::StageMembersResponse {}))
    }

    async fn commit_members(
        &self,
        request: Request<pb::CommitMembersRequest>,
    ) -> Result<Response<pb::CommitMembersResponse>, Status> {
        let (timeout, access) = (timeout(&request), Access::of(request.extensions())?);
        self.store.members.commit(request.into_inner(), timeout, &access).await?;
        Ok(Response::new(pb::CommitMembersResponse {}))
    }
}
