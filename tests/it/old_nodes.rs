//! The Rust client refuses nodes whose pipelines take no windows. The nodes are mocks that answer as those did.

use futures_util::{StreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError};
use thrifty::core::testing::ring_of;
use thrifty::wire::pipe::TAKES_WINDOWS;
use thrifty::wire::store::{self as pb, pipelined_response};
use thrifty::wire::{convert, location};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// The timeout of requests, which is enough on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn ring_of_old_nodes_is_refused_and_gets_no_request() {
    let (client, nodes) = ring(&[Release::WithoutWindows; 3]).await;
    assert_asks_for_upgrade(client.put("a", "apple").await.unwrap_err());
    assert_asks_for_upgrade(client.get("a").await.unwrap_err());
    assert!(nodes.iter().all(|node| node.requests.load(Ordering::Relaxed) == 0));
}

#[tokio::test]
async fn other_members_serve_the_keys_of_an_old_node() {
    let (client, nodes) = ring(&[Release::WithoutWindows, Release::Current]).await;
    for number in 0..20 {
        client.put(number.to_string(), "value").await.unwrap();
    }
    assert_eq!(nodes[0].requests.load(Ordering::Relaxed), 0);
}

fn assert_asks_for_upgrade(error: ClientError) {
    let step = "upgrade the ring to 0.7.0 first";
    std::assert_matches!(&error, ClientError::Refused(why) if why.contains(step));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    /// Up to 0.3.0.
    WithoutWindows,
    Current,
}

/// A node that acknowledges each request as a put.
struct Mock {
    release: Release,
    layout: location::GetLayoutResponse,
    /// How many requests its pipelines have got.
    requests: AtomicUsize,
}

/// Starts a mock for each release, and connects to them.
async fn ring(releases: &[Release]) -> (Arc<Client>, Vec<Arc<Mock>>) {
    let mut layout = ring_of(releases.len().try_into().unwrap(), 1, 16);
    let mut listeners = Vec::new();
    for member in &mut layout.members {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        member.address = listener.local_addr().unwrap().into();
        listeners.push(listener);
    }
    let response = location::GetLayoutResponse {
        layout: Some(convert::layout_to(&layout)),
        epoch: layout.epoch,
        ..Default::default()
    };
    let mut nodes = Vec::new();
    for (listener, release) in listeners.into_iter().zip(releases) {
        let node =
            Arc::new(Mock { release: *release, layout: response.clone(), requests: AtomicUsize::new(0) });
        nodes.push(node.clone());
        let service = service_fn(move |call| node.clone().serve(call));
        tokio::spawn(Server::builder().serve_with_incoming(service, TcpIncoming::from(listener)));
    }
    let config = ClientConfig { timeout: TIMEOUT, ..ClientConfig::default() };
    let client = Client::connect(vec![layout.members[0].address.clone()], config).await.unwrap();
    (Arc::new(client), nodes)
}

impl Mock {
    async fn serve(self: Arc<Self>, call: http::Request<Body>) -> Result<http::Response<Body>, !> {
        Ok(match call.uri().path() {
            "/thrifty.location.v1.LocationService/GetLayout" => {
                let method = service_fn(move |_: Request<location::GetLayoutRequest>| {
                    std::future::ready(Ok(Response::new(self.layout.clone())))
                });
                Grpc::new(ProstCodec::default()).unary(method, call).await
            }
            "/thrifty.store.v1.StoreService/Pipeline" => {
                let method = service_fn(move |request: Request<Streaming<pb::PipelineRequest>>| {
                    std::future::ready(Ok(self.clone().pipeline(request.into_inner())))
                });
                Grpc::new(ProstCodec::default()).streaming(method, call).await
            }
            _ => Status::unimplemented("").into_http(),
        })
    }

    fn pipeline(
        self: Arc<Self>,
        frames: Streaming<pb::PipelineRequest>,
    ) -> Response<stream::BoxStream<'static, Result<pb::PipelineResponse, Status>>> {
        let release = self.release;
        let answers = frames.map(move |frame| {
            let requests = frame?.requests;
            self.requests.fetch_add(requests.len(), Ordering::Relaxed);
            Ok(pb::PipelineResponse { responses: requests.into_iter().map(answer).collect(), age_us: 0 })
        });
        let mut accepted = Response::new(answers.boxed());
        if release != Release::WithoutWindows {
            accepted.metadata_mut().insert(TAKES_WINDOWS, 1.into());
        }
        accepted
    }
}

fn answer(request: pb::PipelinedRequest) -> pb::PipelinedResponse {
    let version = Some(pb::Version { hlc: 1, node: 1 });
    let response = pipelined_response::Response::Put(pb::PutResponse { version, ..Default::default() });
    pb::PipelinedResponse { number: request.number, response: Some(response) }
}
