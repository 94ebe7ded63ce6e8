//! The Rust client refuses nodes before version 0.7.0. The nodes are mocks that answer as those did.

use futures_util::{StreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, LockOptions, Order, ScanOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::core::testing::ring_of;
use thrifty::wire::pipe::TAKES_WINDOWS;
use thrifty::wire::store::{self as pb, pipelined_request, pipelined_response};
use thrifty::wire::{convert, location};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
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
    let (client, nodes) = ring(&[Release::WithoutWindows, Release::WithoutQueues]).await;
    for number in 0..20 {
        client.put(number.to_string(), "value").await.unwrap();
    }
    assert_eq!(nodes[0].requests.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn lock_does_not_wait_at_a_node_without_queues() {
    let (client, _nodes) = ring(&[Release::WithoutQueues]).await;
    let ttl = Ttl::from_ms(60_000).unwrap();
    let waited = client.lock_with("a", ttl, LockOptions::default().wait(TIMEOUT)).await;
    assert_asks_for_upgrade(waited.map(|_lock| ()).unwrap_err());
    assert!(client.try_lock("a", ttl).await.unwrap().is_none());
}

#[tokio::test]
async fn scan_is_refused_if_a_node_ignores_its_order() {
    let (client, _nodes) = ring(&[Release::WithoutWindows]).await;
    let mut scan = client.scan(ScanOptions::default()).ordered(Order::ascending());
    assert_asks_for_upgrade(scan.next().await.unwrap().unwrap_err());
}

fn assert_asks_for_upgrade(error: ClientError) {
    let step = "upgrade the ring to 0.7.0 first";
    std::assert_matches!(&error, ClientError::Refused(why) if why.contains(step));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    /// Up to 0.3.0.
    WithoutWindows,
    /// 0.4.0 to 0.6.0.
    WithoutQueues,
}

/// A node on which each key is a lock that another client holds.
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
            "/thrifty.store.v1.StoreService/Scan" => {
                let method = service_fn(|_: Request<pb::ScanRequest>| {
                    std::future::ready(Ok(Response::new(pb::ScanResponse::default())))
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
    let response = match request.request {
        Some(pipelined_request::Request::Put(put)) if put.condition.is_none() => {
            pipelined_response::Response::Put(pb::PutResponse { version, ..Default::default() })
        }
        Some(pipelined_request::Request::Get(_)) => pipelined_response::Response::Get(pb::GetResponse {
            version,
            expires_at_ms: Some(u64::MAX),
            ..Default::default()
        }),
        _ => pipelined_response::Response::Failure(pb::Failure {
            code: Code::FailedPrecondition.into(),
            condition_not_met: true,
            current: version,
            ..Default::default()
        }),
    };
    pb::PipelinedResponse { number: request.number, response: Some(response) }
}
