//! Pipelines, as a client in any language uses them.

use crate::rig::{Node, Rig, Signal};
use futures_util::future;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use thrifty::client::ClientError;
use thrifty::wire::channel;
use thrifty::wire::store::pipelined_request::Request;
use thrifty::wire::store::pipelined_response::Response;
use thrifty::wire::store::store_service_client::StoreServiceClient;
use thrifty::wire::store::{
    GetRequest, IncrementRequest, PipelineRequest, PipelineResponse, PipelinedRequest, PutRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

/// A pause that the node must notice.
const PAUSE: Duration = Duration::from_secs(1);

/// The client's end of a pipeline.
struct Pipeline {
    requests: mpsc::UnboundedSender<PipelineRequest>,
    responses: Streaming<PipelineResponse>,
}

impl Pipeline {
    async fn open(node: &Node<'_>) -> Self {
        Pipeline::at(&node.address()).await
    }

    async fn at(address: &str) -> Self {
        let mut client = StoreServiceClient::new(channel::lazy(&address.parse().unwrap(), None));
        let (requests, stream) = mpsc::unbounded_channel();
        let responses = client.pipeline(UnboundedReceiverStream::new(stream)).await.unwrap().into_inner();
        Pipeline { requests, responses }
    }

    fn send(&self, requests: impl IntoIterator<Item = (u64, Request)>) {
        self.send_with_timeout(requests, 0);
    }

    /// A timeout of 0 means the node's default.
    fn send_with_timeout(&self, requests: impl IntoIterator<Item = (u64, Request)>, timeout_ms: u32) {
        let numbered = |(number, request)| PipelinedRequest {
            number,
            request: Some(request),
            timeout_ms,
            ..Default::default()
        };
        let requests = requests.into_iter().map(numbered).collect();
        self.requests.send(PipelineRequest { requests, cancelled: Vec::new() }).unwrap();
    }

    /// The next answers, at least so many.
    async fn receive(&mut self, count: usize) -> Result<BTreeMap<u64, Response>, Status> {
        let mut all = BTreeMap::new();
        while all.len() < count {
            let frame = self.responses.message().await?.expect("the stream ended early");
            all.extend(frame.responses.into_iter().map(|one| (one.number, one.response.unwrap())));
        }
        Ok(all)
    }
}

fn put(key: &str, value: &str) -> Request {
    Request::Put(PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    })
}

fn get(key: &str) -> Request {
    Request::Get(GetRequest { key: key.to_owned().into(), ..GetRequest::default() })
}

#[test]
#[ignore = "gate"]
fn write_that_arrives_after_its_deadline_does_nothing() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    rig.wait(async {
        let mut pipeline = Pipeline::open(&nodes[0]).await;
        let mut ask = async |number, request, deadline_us| {
            let requests = vec![PipelinedRequest {
                number,
                timeout_ms: 60_000,
                deadline_us,
                request: Some(request),
                window: None,
            }];
            pipeline.requests.send(PipelineRequest { requests, cancelled: Vec::new() }).unwrap();
            let mut frame = pipeline.responses.message().await.unwrap().unwrap();
            (frame.responses.remove(0).response.unwrap(), frame.age_us)
        };
        let (refused, age_us) = ask(1, put("a", "late"), 1).await;
        std::assert_matches!(&refused, Response::Failure(it) if it.code == Code::Unavailable as i32);
        let (read, _) = ask(2, get("a"), 1).await;
        std::assert_matches!(&read, Response::Failure(it) if it.code == Code::NotFound as i32);
        std::assert_matches!(ask(3, put("a", "apple"), age_us + 60_000_000).await.0, Response::Put(_));
    });
}

/// Passes one connection on to a node, with less than a megabyte a second towards it.
async fn narrow_link(listener: TcpListener, node: &Node<'_>) {
    let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node.address()).await.unwrap().into_split();
    let upload = async {
        let (mut part, mut pace) = ([0; 8 << 10], tokio::time::interval(Duration::from_millis(10)));
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while let Ok(bytes @ 1..) = from_client.read(&mut part).await {
            to_node.write_all(&part[..bytes]).await.unwrap();
            pace.tick().await;
        }
    };
    drop(future::join(upload, tokio::io::copy(&mut from_node, &mut to_client)).await);
}

#[test]
#[ignore = "gate"]
fn a_node_sends_empty_frames_while_a_large_request_arrives() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    rig.wait(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let empty_frames = async {
            let (mut pipeline, mut count) = (Pipeline::at(&address).await, 0);
            pipeline.send_with_timeout([(1, put("a", &"x".repeat(1_000_000)))], 60_000);
            while pipeline.responses.message().await.unwrap().unwrap().responses.is_empty() {
                count += 1;
            }
            count
        };
        tokio::select! {
            count = empty_frames => assert!(count > 0),
            () = narrow_link(listener, &nodes[0]) => panic!("the connection has ended"),
        }
    });
}

#[test]
fn requests_are_answered_by_their_numbers_and_fail_one_by_one() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    rig.wait(async {
        let mut pipeline = Pipeline::open(&nodes[0]).await;
        // A node admits a burst gradually, and refuses what has waited for half of its timeout.
        let burst = (0..500).map(|number| (number, put(&format!("k{number}"), &format!("v{number}"))));
        pipeline.send_with_timeout(burst, 60_000);
        let written = pipeline.receive(500).await.unwrap();
        assert!(written.values().all(|response| matches!(response, Response::Put(_))));
        let increment = IncrementRequest { key: "n".into(), by: 7, ..IncrementRequest::default() };
        pipeline.send([
            (1, get("k499")),
            (2, get("missing")),
            (3, put("", "no key")),
            (1 << 40, Request::Increment(increment)),
        ]);
        let answers = pipeline.receive(4).await.unwrap();
        std::assert_matches!(&answers[&1], Response::Get(found) if found.value == "v499");
        std::assert_matches!(&answers[&2], Response::Failure(failed) if failed.code == i32::from(Code::NotFound));
        std::assert_matches!(&answers[&3], Response::Failure(failed) if failed.code == i32::from(Code::InvalidArgument));
        std::assert_matches!(&answers[&(1 << 40)], Response::Increment(sum) if sum.value == 7);
        // The node answers what it has received, and then ends the call.
        pipeline.send([(5, get("k1"))]);
        drop(pipeline.requests);
        let last = pipeline.responses.message().await.unwrap().unwrap();
        assert_eq!(last.responses[0].number, 5);
        assert!(pipeline.responses.message().await.unwrap().is_none());
    });
}

#[test]
fn a_number_that_is_in_use_ends_the_pipeline_with_an_error() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    rig.wait(async {
        let mut pipeline = Pipeline::open(&node).await;
        pipeline.send([(7, put("a", "apple")), (7, put("b", "pear"))]);
        let error = loop {
            if let Err(error) = pipeline.receive(1).await {
                break error;
            }
        };
        assert_eq!(error.code(), Code::InvalidArgument, "{error}");
        assert!(error.message().contains("number 7"), "{error}");
    });
}

#[test]
#[ignore = "gate"]
fn a_node_that_was_paused_does_not_begin_writes_that_were_cancelled_or_whose_client_is_gone() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    rig.wait(async {
        let mut pipeline = Pipeline::open(&node).await;
        let gone = Pipeline::open(&node).await;
        node.signal(Signal::STOP);
        pipeline.send([(1, put("cancelled", "old")), (2, put("wanted", "value"))]);
        pipeline.requests.send(PipelineRequest { requests: Vec::new(), cancelled: vec![1] }).unwrap();
        gone.send([(1, put("abandoned", "old"))]);
        // The transport sends the request before it learns that the client has dropped the stream.
        tokio::time::sleep(PAUSE / 2).await;
        drop(gone);
        tokio::time::sleep(PAUSE / 2).await;
        node.signal(Signal::CONT);
        let written = pipeline.receive(1).await.unwrap();
        std::assert_matches!(written[&2], Response::Put(_), "{written:?}");
        pipeline.send([(3, get("wanted")), (4, get("cancelled")), (5, get("abandoned"))]);
        let found = pipeline.receive(3).await.unwrap();
        std::assert_matches!(&found[&3], Response::Get(found) if found.value == "value", "{found:?}");
        for number in [4, 5] {
            std::assert_matches!(&found[&number], Response::Failure(failed) if failed.code == 5, "{found:?}");
        }
    });
}

#[test]
#[ignore = "gate"]
fn a_request_that_is_too_large_harms_no_other() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let client = rig.client(&[node.address()]);
    rig.wait(async {
        for round in 0..20 {
            let others = (0..50).map(|number| client.put(format!("k{number}"), format!("{round}")));
            let (large, others) =
                future::join(client.put("large", vec![0; 5 << 20]), future::try_join_all(others)).await;
            std::assert_matches!(large, Err(ClientError::Invalid(_)));
            others.unwrap();
        }
        let no_such_key = client.get(vec![0; 5 << 20]).await;
        std::assert_matches!(no_such_key, Err(ClientError::Invalid(_)));
    });
}

#[test]
#[ignore = "gate"]
fn the_outcome_of_every_write_is_known_when_a_node_stops() {
    let rig = Rig::new();
    let mut node = rig.ring_of(1).remove(0);
    let client = Arc::new(rig.client(&[node.address()]));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = |number: usize| {
        let (client, stop) = (client.clone(), stop.clone());
        async move {
            while !stop.load(Ordering::Relaxed) {
                match client.put(format!("{number}"), "value").await {
                    Ok(_) | Err(ClientError::Unavailable(_)) => {}
                    Err(error) => panic!("{error:?}"),
                }
            }
        }
    };
    let writers: Vec<_> = (0..300).map(|number| rig.runtime().spawn(writer(number))).collect();
    rig.wait(client.put("a", "apple")).unwrap();
    node.stop();
    stop.store(true, Ordering::Relaxed);
    rig.wait(future::try_join_all(writers)).unwrap();
}
