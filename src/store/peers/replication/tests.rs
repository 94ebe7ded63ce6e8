//! Two stores that send to each other over the loopback interface.

use super::*;
use crate::core::record::{Record, Version};
use crate::core::sets::codec::samples;
use crate::core::testing::ring_of;
use crate::location::service::peer_service;
use crate::location::state::NodeState;
use crate::location::{LocationConfig, Sources, agent};
use crate::storage::engine::memory::MemoryEngine;
use crate::storage::vault::MemoryVault;
use crate::store::links::{Links, client};
use crate::store::tests::new_store;
use crate::wire::channel;
use crate::wire::convert::id_bytes;
use crate::wire::store::LinkHello;
use futures_util::{StreamExt, stream};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tower::Service;

const SENDER: NodeId = NodeId(1);
const RECEIVER: NodeId = NodeId(2);

/// Only a test that fails waits so long.
const LIMIT: Duration = Duration::from_secs(60);

struct Pair {
    layout: Layout,
    sender: Arc<Links>,
    inbound: Inbound,
    delivered: mpsc::UnboundedReceiver<(NodeId, Vec<Message>, Held)>,
}

impl Pair {
    async fn start() -> Pair {
        let mut layout = ring_of(2, 2, 4);
        let mut listeners = Vec::new();
        for member in &mut layout.members {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            member.address = listener.local_addr().unwrap().to_string().parse().unwrap();
            listeners.push(listener);
        }
        let (deliver, delivered) = mpsc::unbounded_channel();
        let inbound =
            Inbound::new(Arc::new(move |from, messages, held| _ = deliver.send((from, messages, held))));
        start_node(RECEIVER, &layout, listeners.remove(1), inbound.clone()).await;
        let sender =
            start_node(SENDER, &layout, listeners.remove(0), Inbound::new(Arc::new(|_, _, _| ()))).await;
        Pair { layout, sender, inbound, delivered }
    }

    /// An append with so many values, each of this size.
    fn append(&self, values: u8, value_bytes: usize) -> Message {
        samples::append(&self.layout, records(values, value_bytes))
    }

    fn send(&self, messages: Vec<Message>) {
        self.sender.replicate(RECEIVER, messages, Vec::new());
    }

    async fn next_batch(&mut self) -> (NodeId, Vec<Message>, Held) {
        timeout(LIMIT, self.delivered.recv()).await.unwrap().unwrap()
    }

    /// Checks that exactly these messages arrive next.
    async fn expect(&mut self, from: NodeId, expected: &[Message]) {
        let mut arrived = Vec::new();
        while arrived.len() < expected.len() {
            let (sender, messages, _) = self.next_batch().await;
            assert_eq!(sender, from);
            arrived.extend(messages);
        }
        assert!(batch_of(&arrived) == batch_of(expected), "other messages have arrived");
    }

    fn hello(&self, from: NodeId) -> LinkHello {
        let ring_id = id_bytes(self.layout.ring.0);
        LinkHello { from: id_bytes(from.0), to: id_bytes(RECEIVER.0), ring_id }
    }

    /// Opens a stream with these frames, which then stays open.
    async fn open(
        &self,
        hello: LinkHello,
        frames: Vec<ReplicateRequest>,
    ) -> Result<Streaming<ReplicateResponse>, tonic::Status> {
        let hello = ReplicateRequest { hello: Some(hello), ..ReplicateRequest::default() };
        let frames = stream::iter([hello]).chain(stream::iter(frames)).chain(stream::pending());
        let channel = channel::lazy(&self.layout.member(RECEIVER).unwrap().address, None);
        Ok(client(channel).replicate(frames).await?.into_inner())
    }

    /// The status with which the receiver ends such a stream.
    async fn refusal(&self, hello: LinkHello, frames: Vec<ReplicateRequest>) -> tonic::Status {
        let ended = async {
            let mut answers = self.open(hello, frames).await?;
            while answers.message().await?.is_some() {}
            Ok(())
        };
        timeout(LIMIT, ended).await.unwrap().unwrap_err()
    }
}

async fn start_node(id: NodeId, layout: &Layout, listener: TcpListener, replication: Inbound) -> Arc<Links> {
    let mut state = NodeState::open_as(Arc::new(MemoryVault::new()), id).unwrap();
    state.layout = Some(Arc::new(layout.clone()));
    let store = new_store(&state, Arc::new(MemoryEngine::new()), None);
    let config = LocationConfig { kind: layout.kind, ..LocationConfig::default() };
    let address = layout.member(id).unwrap().address.clone();
    let (location, agent) =
        agent::start(address, config, state, false, Arc::new(store.clone()), Sources::default());
    store.attach(location.clone());
    let peers = Peers { replication, ..Peers::clone(&store.peers) };
    tokio::spawn(serve(listener, Routes::new(peers.service()).add_service(peer_service(location.clone()))));
    tokio::spawn(agent);
    let links = store.links.clone();
    tokio::spawn(async move { links.replicate_all().await });
    location.watch().wait_for(Option::is_some).await.unwrap();
    store.links.clone()
}

async fn serve(listener: TcpListener, routes: Routes) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let routes = routes.clone();
        let service = hyper::service::service_fn(move |request| routes.clone().call(request));
        connections.spawn(async move {
            _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service).await;
        });
    }
}

fn records(count: u8, value_bytes: usize) -> Vec<(Bytes, Record)> {
    let record = |number| Record::value(Version { hlc: 1, node: 1 }, vec![number; value_bytes]);
    (0..count).map(|number| (vec![number].into(), record(number))).collect()
}

fn batch_of(messages: &[Message]) -> Bytes {
    let mut batch = Vec::new();
    for message in messages {
        let mut encoded = Vec::new();
        codec::encode(message, &mut encoded);
        batch.extend((encoded.len() as u32).to_be_bytes());
        batch.extend(encoded);
    }
    batch.into()
}

fn frame(part: impl Into<Bytes>, following_bytes: u32) -> ReplicateRequest {
    ReplicateRequest { part: part.into(), following_bytes, ..ReplicateRequest::default() }
}

#[tokio::test]
async fn messages_of_any_size_arrive_in_order_from_a_thread_without_a_runtime() {
    let mut pair = Pair::start().await;
    let mut messages = samples::all(&pair.layout);
    messages.push(pair.append(9, 1 << 20));
    messages.extend((0..2 * FRAME_ITEMS).map(|value_bytes| pair.append(1, value_bytes)));
    let links = pair.sender.clone();
    let chunks = Vec::from_iter(messages.chunks(100).map(<[_]>::to_vec));
    std::thread::spawn(move || {
        for chunk in chunks {
            links.replicate(RECEIVER, chunk, Vec::new());
        }
    });
    pair.expect(SENDER, &messages).await;
    assert!(pair.inbound.budget.is_free());
}

#[tokio::test]
async fn a_page_that_waits_for_memory_delays_no_append() {
    let mut pair = Pair::start().await;
    let others = pair.inbound.budget.hold(BUDGET_BYTES - (1 << 20)).unwrap();
    let page = samples::fetched(&pair.layout, records(3, 1 << 20));
    let append = pair.append(1, 10);
    pair.send(vec![page.clone(), append.clone()]);
    pair.expect(SENDER, &[append]).await;
    drop(others);
    pair.expect(SENDER, &[page]).await;
}

#[tokio::test]
async fn a_receiver_without_memory_reads_no_further_and_goes_on_acknowledging() {
    let mut pair = Pair::start().await;
    let all = pair.inbound.budget.hold(BUDGET_BYTES).unwrap();
    let messages = [pair.append(1, 1), pair.append(1, 2)];
    let frames = messages.chunks(1).map(|message| frame(batch_of(message), 0)).collect();
    let mut answers = pair.open(pair.hello(SENDER), frames).await.unwrap();
    let mut acknowledged = async || timeout(LIMIT, answers.message()).await.unwrap().unwrap().unwrap().frames;
    while acknowledged().await < 2 {}
    assert_eq!([acknowledged().await, acknowledged().await], [2, 2]);
    assert!(pair.delivered.is_empty());
    drop(all);
    pair.expect(SENDER, &messages).await;
    while acknowledged().await < 3 {}
}

#[tokio::test]
async fn a_stream_that_the_receiver_has_ended_is_replaced() {
    let mut pair = Pair::start().await;
    let message = pair.append(1, 1);
    pair.send(vec![message.clone()]);
    pair.next_batch().await;
    pair.inbound.close();
    // As the sets do, it sends again until the message has arrived.
    let links = pair.sender.clone();
    tokio::spawn(async move {
        let mut resends = tokio::time::interval(Duration::from_millis(20));
        loop {
            resends.tick().await;
            links.replicate(RECEIVER, vec![message.clone()], Vec::new());
        }
    });
    for _ in 0..3 {
        pair.next_batch().await;
    }
}

#[tokio::test]
async fn an_invalid_message_or_a_stamp_too_far_ahead_is_dropped_alone() {
    let mut pair = Pair::start().await;
    let ahead = Record::tombstone(Version { hlc: u64::MAX, node: 1 });
    let ahead = samples::append(&pair.layout, vec![("k".into(), ahead)]);
    let invalid = samples::append(&pair.layout, [records(1, 1), records(1, 1)].concat());
    let good = [pair.append(1, 1), pair.append(1, 2)];
    pair.send(vec![good[0].clone(), ahead, invalid, good[1].clone()]);
    pair.expect(SENDER, &good).await;
}

#[tokio::test]
async fn a_node_that_is_no_member_gets_through_only_with_a_newer_layout() {
    let mut pair = Pair::start().await;
    let joiner = NodeId(3);
    let newer = Message { epoch: pair.layout.epoch + 1, ..pair.append(1, 2) };
    let batch = batch_of(&[pair.append(1, 1), newer.clone()]);
    let _open = pair.open(pair.hello(joiner), vec![frame(batch, 0)]).await.unwrap();
    pair.expect(joiner, &[newer]).await;
    let large = pair.refusal(pair.hello(joiner), vec![frame("part", 1)]).await;
    assert!(large.message().contains("only a member"), "{large}");
}

#[tokio::test]
async fn streams_for_another_node_or_ring_and_malformed_batches_are_refused() {
    let pair = Pair::start().await;
    let hello = || pair.hello(SENDER);
    let too_many = vec![0; (FRAME_ITEMS + 1) * size_of::<u32>()];
    for (hello, frames, reason) in [
        (LinkHello { to: id_bytes(9), ..hello() }, vec![], "another node"),
        (LinkHello { ring_id: id_bytes(9), ..hello() }, vec![], "another ring"),
        (pair.hello(RECEIVER), vec![], "sender"),
        (hello(), vec![frame("", u32::MAX)], "the size of a batch"),
        (hello(), vec![frame("a", 1), frame("bc", 0)], "a part of a batch"),
        (hello(), vec![frame(vec![0, 0, 0, 2, 7], 0)], "the length of a message"),
        (hello(), vec![frame(vec![0], 0)], "the messages of a batch"),
        (hello(), vec![frame(too_many, 0)], "the messages of a batch"),
    ] {
        let refusal = pair.refusal(hello, frames).await;
        assert!(refusal.message().contains(reason), "{refusal}");
    }
    assert!(pair.delivered.is_empty() && pair.inbound.budget.is_free());
}
