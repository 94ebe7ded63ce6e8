//! `storebench null`: a server of the store's protocol that stores nothing.
//!
//! It answers every request at once with the same bytes from memory. So only gRPC, the network and the client itself
//! limit the rate.

mod location;

use crate::cli::{Exit, Failure, notice};
use crate::storebench::TOOL;
use crate::storebench::load::options::{at_most, threads};
use bytes::Bytes;
use clap::Args;
use location::NullLocation;
use std::net::SocketAddr;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_wire::MAX_MESSAGE_BYTES;
use thrifty_wire::location::location_peer_service_server::LocationPeerServiceServer;
use thrifty_wire::location::location_service_server::LocationServiceServer;
use thrifty_wire::pipe::TAKES_WINDOWS;
use thrifty_wire::store::store_service_server::{StoreService, StoreServiceServer};
use thrifty_wire::store::{
    AskSnapshotRequest, AskSnapshotResponse, BatchRequest, BatchResponse, CommitMembersRequest,
    CommitMembersResponse, Consistency, DeleteRequest, DeleteResponse, DigestsRequest, DigestsResponse,
    GetRequest, GetResponse, IncrementRequest, IncrementResponse, NoteBackupRequest, NoteBackupResponse,
    PipelineRequest, PipelineResponse, PipelinedRequest, PipelinedResponse, PutRequest, PutResponse,
    ReadMembersRequest, ReadMembersResponse, RepairRequest, RepairResponse, ScanRequest, ScanResponse,
    ScrubRequest, ScrubResponse, StageMembersRequest, StageMembersResponse, TakeSnapshotsRequest,
    TakeSnapshotsResponse, TouchRequest, TouchResponse, TrafficRequest, TrafficResponse, TransactRequest,
    TransactResponse, Version, WatchRequest, WatchResponse, pipelined_request, pipelined_response,
};
use tokio::sync::mpsc;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

/// The options of the server that stores nothing.
#[derive(Args, Clone, Debug)]
pub(crate) struct Null {
    /// Address to listen on. Avoid ports 9900 to 9925, where tools look for a ring
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9990")]
    pub(crate) listen: SocketAddr,

    /// Length in bytes of the value that every get returns
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = at_most::<MAX_VALUE_BYTES>)]
    pub(crate) value_bytes: usize,

    /// Threads
    #[arg(long, value_name = "N", default_value = "1", value_parser = threads)]
    pub(crate) threads: usize,
}

/// The version of every value. It must not be 0, which means that there is no value.
const VERSION: Version = Version { hlc: 1, node: 1 };

/// The epoch of the only layout.
const EPOCH: u64 = 1;

/// Serves until the process ends.
pub(crate) async fn serve(null: Null) -> Result<(), Failure> {
    let store = NullStore { value: vec![b'x'; null.value_bytes].into() };
    let location = NullLocation::new(null.listen);
    let store = StoreServiceServer::new(store).max_decoding_message_size(MAX_MESSAGE_BYTES);
    notice(TOOL, &format!("null server on {}: storebench put --peer {}", null.listen, null.listen));
    Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .add_service(store)
        .add_service(LocationServiceServer::new(location.clone()))
        .add_service(LocationPeerServiceServer::new(location))
        .serve(null.listen)
        .await
        .map_err(|error| {
            let cause =
                std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
            Failure::new(Exit::Unavailable, format!("can't serve on {}{cause}", null.listen))
        })
}

struct NullStore {
    value: Bytes,
}

fn put() -> PutResponse {
    PutResponse {
        version: Some(VERSION),
        consistency: Consistency::All.into(),
        epoch: EPOCH,
        ..Default::default()
    }
}

fn found(value: &Bytes) -> GetResponse {
    GetResponse {
        value: value.clone(),
        version: Some(VERSION),
        content_type: String::new(),
        consistency: Consistency::All.into(),
        epoch: EPOCH,
        expires_at_ms: None,
        ..Default::default()
    }
}

fn deleted() -> DeleteResponse {
    DeleteResponse { version: Some(VERSION), consistency: Consistency::All.into(), epoch: EPOCH }
}

/// The answer to a request of a pipeline.
fn answer(request: PipelinedRequest, value: &Bytes) -> PipelinedResponse {
    let response = match request.request {
        Some(pipelined_request::Request::Put(_)) => Some(pipelined_response::Response::Put(put())),
        Some(pipelined_request::Request::Get(_)) => Some(pipelined_response::Response::Get(found(value))),
        Some(pipelined_request::Request::Delete(_)) => Some(pipelined_response::Response::Delete(deleted())),
        _ => None,
    };
    PipelinedResponse { number: request.number, response }
}

#[tonic::async_trait]
impl StoreService for NullStore {
    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Ok(Response::new(put()))
    }

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Ok(Response::new(found(&self.value)))
    }

    async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        Ok(Response::new(deleted()))
    }

    async fn increment(&self, _: Request<IncrementRequest>) -> Result<Response<IncrementResponse>, Status> {
        location::nothing()
    }

    async fn touch(&self, _: Request<TouchRequest>) -> Result<Response<TouchResponse>, Status> {
        location::nothing()
    }

    async fn transact(&self, _: Request<TransactRequest>) -> Result<Response<TransactResponse>, Status> {
        location::nothing()
    }

    async fn batch(&self, _: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        location::nothing()
    }

    type PipelineStream = tokio_stream::wrappers::ReceiverStream<Result<PipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        // A client that doesn't read its answers has to wait.
        let (answers, stream) = mpsc::channel(1);
        let (value, mut frames) = (self.value.clone(), request.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                let responses = frame.requests.into_iter().map(|request| answer(request, &value)).collect();
                if answers.send(Ok(PipelineResponse { responses, age_us: 0 })).await.is_err() {
                    return;
                }
            }
        });
        let mut accepted = Response::new(stream.into());
        // Clients refuse a node without this header. A repeat does no harm here.
        accepted.metadata_mut().insert(TAKES_WINDOWS, 1.into());
        Ok(accepted)
    }

    type ScanStream = tokio_stream::Empty<Result<ScanResponse, Status>>;

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        location::nothing()
    }

    type WatchStream = tokio_stream::Empty<Result<WatchResponse, Status>>;

    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        location::nothing()
    }

    async fn digests(&self, _: Request<DigestsRequest>) -> Result<Response<DigestsResponse>, Status> {
        location::nothing()
    }

    type RepairStream = tokio_stream::Empty<Result<RepairResponse, Status>>;

    async fn repair(&self, _: Request<RepairRequest>) -> Result<Response<Self::RepairStream>, Status> {
        location::nothing()
    }

    type ScrubStream = tokio_stream::Empty<Result<ScrubResponse, Status>>;

    async fn scrub(&self, _: Request<ScrubRequest>) -> Result<Response<Self::ScrubStream>, Status> {
        location::nothing()
    }

    async fn take_snapshots(
        &self,
        _: Request<TakeSnapshotsRequest>,
    ) -> Result<Response<TakeSnapshotsResponse>, Status> {
        location::nothing()
    }

    async fn ask_snapshot(
        &self,
        _: Request<AskSnapshotRequest>,
    ) -> Result<Response<AskSnapshotResponse>, Status> {
        location::nothing()
    }

    async fn traffic(&self, _: Request<TrafficRequest>) -> Result<Response<TrafficResponse>, Status> {
        location::nothing()
    }

    async fn note_backup(
        &self,
        _: Request<NoteBackupRequest>,
    ) -> Result<Response<NoteBackupResponse>, Status> {
        location::nothing()
    }

    async fn read_members(
        &self,
        _: Request<ReadMembersRequest>,
    ) -> Result<Response<ReadMembersResponse>, Status> {
        location::nothing()
    }

    async fn stage_members(
        &self,
        _: Request<StageMembersRequest>,
    ) -> Result<Response<StageMembersResponse>, Status> {
        location::nothing()
    }

    async fn commit_members(
        &self,
        _: Request<CommitMembersRequest>,
    ) -> Result<Response<CommitMembersResponse>, Status> {
        location::nothing()
    }
}
