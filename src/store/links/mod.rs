//! Links: how nodes send questions to each other.
//!
//! A question asks another node to carry out a request, to read a page of a scan, or only to answer a ping. Each node
//! keeps a [pair of pipes](PipePair) to every other node that it asks. The asking node can't know how large an answer
//! will be; [`crate::wire::answers`] handles that.
//!
//! The usual requests and their results travel in [`flat`] buffers. [`messages`] and `steps` convert the others from
//! and to protobuf. [`greeting`] keeps out nodes that are too old. `probes` measures the links, and `contact` finds out
//! whether this node is cut off. `redis` carries messages of pub/sub, and other questions for clients of Redis.
//! [`replication`] has the streams of the replica sets.

mod contact;
pub(crate) mod flat;
pub(super) mod greeting;
pub(crate) mod messages;
mod probes;
mod redis;
pub(super) mod replication;
mod steps;

pub(super) use redis::RedisOutcome;

use super::calls::Inbox;
use super::error::StoreError;
use super::ring::Ring;
use crate::core::coordinator::{
    Declined, Failure, Forwarded, Frame, Input, Operation, Request, RequestId, RequestKind, Ticket,
};
use crate::core::repeat::Window;
use crate::core::replica::count::Count;
use crate::core::request::judge::MOST_SENT;
use crate::core::request::question::{Question, ScanPage, Stretch};
use crate::core::ring::node::{Address, Liveness, NodeId, RingId};
use crate::core::ring::probes::Prober;
use crate::core::ring::segment_set::SegmentSet;
use crate::core::ring::token::{Epoch, Segment};
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::{self, Channel};
use crate::wire::convert::{self, Malformed, id_bytes};
use crate::wire::pipe::{FRAME_BYTES, Frames, Outcomes, Pipe, PipePair, Protocol, Unanswered, is_grpc};
use crate::wire::progress::Received;
use crate::wire::reset::Connections;
use crate::wire::store::question::Ask;
use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
use crate::wire::store::{self as pb, LinkRequest, LinkResponse, answer};
use bytes::Bytes;
use futures_util::TryFutureExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

// A frame that is nearly full still takes the largest program, or its output.
const _: () = assert!(2 * FRAME_BYTES + MOST_SENT <= MAX_MESSAGE_BYTES);

/// How often the links to former members are closed.
const CLOSE_EVERY: Duration = Duration::from_secs(1);

/// What the coordinator has sent on a link.
enum Sent {
    /// A question to a replica.
    Question(Ticket),
    /// A forwarded request.
    Request(RequestId, RequestKind),
    /// A forwarded [`Operation::Wait`].
    Wait(RequestId),
    /// A forwarded program, whether it is a repeat if it has a window, and its deadline. This node may have to
    /// run it after all.
    Program(RequestId, Arc<Request>, Option<bool>, Instant),
}

/// A request for another node.
#[derive(Debug)]
pub(crate) struct Forward {
    pub(crate) request: Arc<Request>,
    /// See [`Forwarded::window`].
    pub(crate) window: Option<Window>,
    /// See [`Forwarded::allowance`].
    pub(crate) allowance: Option<u32>,
    /// See [`Protocol::times`].
    pub(crate) timeout_ms: u32,
    pub(crate) deadline_us: u64,
}

/// The questions in the queue of a link. They are encoded when they are sent.
enum Asking {
    Question(Question),
    /// A ping with this padding.
    Probe(Bytes),
    Forward(Forward),
    Poll(Box<pb::Poll>),
    Redis(Box<pb::RedisQuestion>),
}

impl Asking {
    fn forward(
        request: Arc<Request>,
        window: Option<Window>,
        allowance: Option<u32>,
        timeout: Duration,
    ) -> Self {
        Asking::Forward(Forward {
            request,
            window,
            allowance,
            timeout_ms: timeout.as_millis() as u32,
            deadline_us: 0,
        })
    }
}

/// An answer that is not decoded yet.
enum Said {
    Flat(flat::Item),
    Message(Box<answer::Answer>),
}

/// The messages of a link.
struct Link;

impl Protocol for Link {
    type Ask = Asking;
    type Answer = Said;
    type Questions = LinkRequest;
    type Answers = LinkResponse;
    type Tag = Sent;

    // A request that is no longer wanted ends at its deadline, or is withdrawn by another one.
    const CANCELS: bool = false;

    fn size(asking: &Asking) -> usize {
        match asking {
            Asking::Question(Question::Page { stretch, .. }) => stretch.prefix.len() + stretch.after.len(),
            Asking::Probe(padding) => padding.len(),
            Asking::Forward(forward) => forward.request.bytes(),
            Asking::Question(Question::Ping) | Asking::Poll(_) => 0,
            Asking::Redis(question) => prost::Message::encoded_len(&**question),
        }
    }

    fn times(asking: &mut Asking) -> Option<(&mut u32, &mut u64)> {
        let Asking::Forward(forward) = asking else { return None };
        Some((&mut forward.timeout_ms, &mut forward.deadline_us))
    }

    fn age_us(frame: &LinkResponse) -> u64 {
        frame.age_us
    }

    fn time_bound_ms(frame: &LinkResponse) -> Option<u64> {
        Some(frame.time_bound_ms).filter(|bound_ms| *bound_ms > 0)
    }

    fn is_supported(headers: &MetadataMap) -> bool {
        greeting::is_supported(headers)
    }

    fn frame(asked: Vec<(u64, Asking)>, _: Vec<u64>) -> LinkRequest {
        let forwards = asked.iter().filter(|(_, asking)| matches!(asking, Asking::Forward(_)));
        let flat_bytes = forwards
            .map(|(_, asking)| flat::REQUEST_BYTES + Self::size(asking).min(flat::MAX_COPIED_BYTES))
            .sum();
        let mut flat = Vec::with_capacity(flat_bytes);
        let mut questions = Vec::new();
        for (number, asking) in asked {
            match asking {
                Asking::Question(question) => {
                    questions.push(numbered(number, messages::question_to(question)))
                }
                Asking::Probe(padding) => questions.push(numbered(number, Ask::Ping(padding))),
                Asking::Forward(forward) => {
                    if !flat::put_request(number, &forward, &mut flat) {
                        let ask = Ask::Forward(Box::new(messages::forward_to(&forward)));
                        questions.push(numbered(number, ask));
                    }
                }
                Asking::Poll(poll) => questions.push(numbered(number, Ask::Poll(*poll))),
                Asking::Redis(question) => questions.push(numbered(number, Ask::Redis(question))),
            }
        }
        LinkRequest { hello: None, questions, flat: flat.into() }
    }

    fn answers(frame: LinkResponse) -> impl Iterator<Item = (u64, Option<Said>)> {
        let whole = |item: Option<_>| {
            if item.is_none() {
                tracing::warn!("another node sent answers that can't be read, so their requests time out");
            }
            item
        };
        let flat =
            flat::items(frame.flat).flat_map(whole).map(|(number, item)| (number, Some(Said::Flat(item))));
        let message = |it: pb::Answer| (it.number, it.answer.map(|answer| Said::Message(Box::new(answer))));
        flat.chain(frame.answers.into_iter().map(message))
    }
}

fn numbered(number: u64, ask: Ask) -> pb::Question {
    pb::Question { number, ask: Some(ask) }
}

/// The links of one node to all others.
pub(super) struct Links {
    ring: Arc<Ring>,
    /// Gets what came of the coordinator's frames.
    inbox: Inbox,
    peers: Mutex<HashMap<NodeId, Peer>>,
    prober: Mutex<Prober>,
    outbound: replication::Outbound,
}

/// The links to one node.
struct Peer {
    address: Address,
    ring: RingId,
    pipes: PipePair<Link>,
    /// What these pipes have received.
    received: Received,
    /// Their connections.
    connections: Connections,
    /// For the polls of watches. They wait for long, so their connection is pinged more often.
    polls: PipePair<Link>,
    probes: PipePair<Link>,
    /// A connection of its own, so that large pages delay neither small questions nor the ring's votes and gossip.
    pages: Option<Channel>,
    /// Whether its last link has shown that it is too old.
    is_too_old: bool,
}

impl Links {
    pub(super) fn new(ring: Arc<Ring>, inbox: Inbox) -> Self {
        Links { ring, inbox, peers: Mutex::default(), prober: Mutex::default(), outbound: Default::default() }
    }

    /// Keeps up the links for as long as the node runs.
    pub(super) async fn run(self: &Arc<Self>) {
        tokio::join!(self.probe_all(), self.check_contact(), self.close_former(), self.replicate_all());
    }

    /// When the pipes to a node last brought any part of an answer.
    pub(super) fn received_at(&self, from: NodeId) -> Option<Instant> {
        self.peers.lock().get(&from)?.received.last().map(|part| part.at)
    }

    /// Closes the links to former members.
    async fn close_former(&self) {
        loop {
            self.ring.location().pause(CLOSE_EVERY).await;
            if let Ok(layout) = self.ring.layout() {
                self.peers.lock().retain(|id, _| layout.is_member(*id));
            }
        }
    }

    /// Sends a frame of the coordinator. That gets an answer for each question, and a result for each request.
    pub(super) fn send(self: &Arc<Self>, Frame { to, questions, forwards }: Frame) {
        let mut unsent = Vec::new();
        let mut questions = questions
            .into_iter()
            .map(|(ticket, question)| (Sent::Question(ticket), Asking::Question(question)));
        let mut forwards =
            forwards.into_iter().filter_map(|Forwarded { id, request, window, allowance, left }| {
                let sent = match &request.operation {
                    Operation::Run(program) if program.len() > MOST_SENT => {
                        self.inbox.run_here(to, id, request, Instant::now() + left);
                        return None;
                    }
                    Operation::Run(_) => Sent::Program(
                        id,
                        request.clone(),
                        window.map(|it| it.is_repeat),
                        Instant::now() + left,
                    ),
                    Operation::Wait => Sent::Wait(id),
                    _ => Sent::Request(id, request.kind()),
                };
                Some((sent, Asking::forward(request, window, allowance, left)))
            });
        self.with(to, |peer, open| {
            unsent.append(&mut peer.pipes.ask_all(&mut questions, open));
            unsent.append(&mut peer.pipes.ask_all(&mut forwards, open));
        });
        unsent.extend(questions.chain(forwards).map(|(sent, _)| sent));
        if !unsent.is_empty() {
            self.report(to, unsent.into_iter().map(|sent| (sent, Err(Unanswered::NeverSent))).collect());
        }
    }

    /// Gives the coordinator what came of the things that it has sent to a node.
    fn report(self: &Arc<Self>, from: NodeId, outcomes: Outcomes<Link>) {
        let latest = self.ring.location().clocks().latest_accepted();
        self.note_losses(from, &outcomes);
        let questions = outcomes.iter().filter(|(sent, _)| matches!(sent, Sent::Question(_))).count();
        let (mut answers, mut results) =
            (Vec::with_capacity(questions), Vec::with_capacity(outcomes.len() - questions));
        for (sent, outcome) in outcomes {
            match sent {
                Sent::Question(ticket) => answers.push((ticket, messages::answer_or_none(outcome, latest))),
                Sent::Request(id, kind) => results.push((id, messages::result(outcome, from, kind))),
                Sent::Wait(id) => results.push((id, messages::wait_result(outcome, from))),
                Sent::Program(id, program, is_repeat, deadline) => {
                    match (messages::ran(outcome, from), is_repeat) {
                        (Some(result), _) => results.push((id, result)),
                        // What runs here leaves no receipt, so it must not be repeated, nor be a repeat.
                        (None, Some(false)) => results.push((id, Err(Failure::Declined(Declined::Window)))),
                        (None, Some(true)) => results.push((id, Err(Failure::InDoubt(None)))),
                        (None, None) => self.inbox.run_here(from, id, program, deadline),
                    }
                }
            }
        }
        if !answers.is_empty() {
            self.inbox.send(Input::Answers(from, answers));
        }
        if !results.is_empty() {
            self.inbox.send(Input::Results(from, results));
        }
    }

    async fn ask(
        self: &Arc<Self>,
        to: NodeId,
        asking: Asking,
        timeout: Duration,
    ) -> Result<Said, Unanswered> {
        let answer = self.with(to, |peer, open| peer.pipes.ask(asking, open)).ok_or(Unanswered::NeverSent)?;
        tokio::time::timeout(timeout, answer).await.unwrap_or(Err(Unanswered::Lost))
    }

    /// Asks another node for the hints of a watch; `None` if it gives none.
    pub(super) async fn poll(self: &Arc<Self>, to: NodeId, poll: pb::Poll) -> Option<pb::Hints> {
        let ask = |Peer { polls, address, ring, .. }: &mut Peer| {
            let open =
                || self.open(to, *ring, channel::lazy_for_waiting(address, self.ring.location().tls()));
            polls.ask(Asking::Poll(Box::new(poll)), open)
        };
        let answer = (!self.is_down(to)).then(|| self.with(to, |peer, _| ask(peer)))??;
        let Ok(Said::Message(answer)) = answer.await else { return None };
        if let answer::Answer::Hints(hints) = *answer { Some(hints) } else { None }
    }

    /// Reads the first pages of several segments from another node.
    pub(super) async fn pages(
        self: &Arc<Self>,
        to: NodeId,
        epoch: Epoch,
        stretches: Vec<Stretch>,
    ) -> Result<Vec<(Segment, ScanPage)>, StoreError> {
        let (channel, ring_id) = self.for_pages(to)?;
        let questions = stretches.into_iter().map(|stretch| convert::stretch_to(epoch, stretch)).collect();
        let request =
            pb::ReadPagesRequest { ring_id, from: id_bytes(self.ring.me.0), to: id_bytes(to.0), questions };
        let answer = client(channel).read_pages(request).await?.into_inner();
        let latest = self.ring.location().clocks().latest_accepted();
        let page = |page: pb::SegmentPage| -> Result<_, Malformed> {
            let segment = convert::segment(page.segment)?;
            Ok((segment, convert::page(page.page.ok_or(Malformed::Missing("a page"))?, latest)?))
        };
        Ok(answer.pages.into_iter().map(page).collect::<Result<_, _>>()?)
    }

    /// Asks another node which of its segments have no record with a prefix.
    pub(super) async fn empty_segments(
        self: &Arc<Self>,
        to: NodeId,
        epoch: Epoch,
        prefix: Bytes,
    ) -> Result<SegmentSet, StoreError> {
        let (channel, ring_id) = self.for_pages(to)?;
        let (from, to) = (id_bytes(self.ring.me.0), id_bytes(to.0));
        let request = pb::FindEmptySegmentsRequest { ring_id, from, to, epoch, prefix };
        Ok(SegmentSet::from_bytes(&client(channel).find_empty_segments(request).await?.into_inner().bitmap))
    }

    /// Asks another node how many keys these segments have.
    pub(super) async fn count(
        self: &Arc<Self>,
        to: NodeId,
        epoch: Epoch,
        segments: Vec<Segment>,
        now_ms: u64,
    ) -> Result<Vec<(Segment, Count)>, StoreError> {
        let (channel, ring_id) = self.for_pages(to)?;
        let (from, to) = (id_bytes(self.ring.me.0), id_bytes(to.0));
        let segments = segments.into_iter().map(|segment| segment.0.into()).collect();
        let request = pb::CountKeysRequest { ring_id, from, to, epoch, segments, now_ms };
        let count = |pb::SegmentCount { segment, digest, keys }| -> Result<_, Malformed> {
            Ok((convert::segment(segment)?, Count { digest: convert::digest(&digest)?, keys }))
        };
        let answer = client(channel).count_keys(request).await?.into_inner();
        Ok(answer.counts.into_iter().map(count).collect::<Result<_, _>>()?)
    }

    /// The connection to a node for scans and backups, and the id of its ring.
    pub(super) fn for_pages(self: &Arc<Self>, to: NodeId) -> Result<(Channel, Bytes), StoreError> {
        let connect = |Peer { pages, address, ring, .. }: &mut Peer| {
            (pages.get_or_insert_with(|| self.ring.location().connect(address)).clone(), id_bytes(ring.0))
        };
        self.with(to, |peer, _| connect(peer)).ok_or_else(|| StoreError::unavailable("no address"))
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.ring.location().liveness(node) == Liveness::Down
    }

    /// Uses the links to a node, unless it has no address. `use_peer` also gets a way to open a pipe.
    fn with<T>(
        self: &Arc<Self>,
        to: NodeId,
        use_peer: impl FnOnce(&mut Peer, &dyn Fn() -> Pipe<Link>) -> T,
    ) -> Option<T> {
        let location = self.ring.location();
        let (address, ring) = (location.address_of(to)?, location.layout()?.ring);
        let new = || Peer {
            address: address.clone(),
            ring,
            pipes: PipePair::default(),
            received: Received::default(),
            connections: Connections::default(),
            polls: PipePair::default(),
            probes: PipePair::default(),
            pages: None,
            is_too_old: false,
        };
        let mut peers = self.peers.lock();
        let peer = peers.entry(to).or_insert_with(new);
        if peer.address != address || peer.ring != ring {
            *peer = new();
        }
        let received = peer.received.clone();
        let connections = peer.connections.clone();
        let connect =
            || channel::lazy_resettable(&address, location.tls(), connections.clone(), received.clone());
        let open = || self.open(to, ring, connect());
        Some(use_peer(peer, &open))
    }

    fn open(self: &Arc<Self>, to: NodeId, ring: RingId, channel: Channel) -> Pipe<Link> {
        // The pipes belong to the links, so they must not keep these alive.
        let links = Arc::downgrade(self);
        let report = move |outcomes| {
            let Some(links) = links.upgrade() else { return };
            links.report(to, outcomes);
        };
        let links = Arc::downgrade(self);
        let hear_time = move |bound_ms| {
            links.upgrade().inspect(|links| links.ring.location().hear_time_bound(bound_ms));
        };
        let hello = greeting::hello(self.ring.me, to, ring);
        let hello = LinkRequest { hello: Some(hello), ..LinkRequest::default() };
        let links = Arc::downgrade(self);
        let note = move |accepted: &tonic::Response<_>| {
            if let Some(links) = links.upgrade() {
                links.note_version(to, accepted.metadata());
            }
        };
        Pipe::reporting_to(report, hear_time, hello, |frames| call(channel, frames).inspect_ok(note))
    }

    /// Warns once if a node has accepted a link with the headers of a version that is too old.
    fn note_version(&self, node: NodeId, headers: &MetadataMap) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        let was_too_old = peer.is_too_old;
        peer.is_too_old = is_grpc(headers) && !greeting::is_supported(headers);
        if peer.is_too_old && !was_too_old {
            tracing::warn!(
                "node {node:.8} at {} runs thrifty 0.8.0 or older, so this node sends it no requests: upgrade it",
                peer.address
            );
        }
    }
}

/// The client for the calls of one node to another.
pub(super) fn client(channel: Channel) -> StorePeerServiceClient<Channel> {
    StorePeerServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

async fn call(
    channel: Channel,
    frames: Frames<Link>,
) -> Result<tonic::Response<tonic::Streaming<LinkResponse>>, tonic::Status> {
    let mut request = tonic::Request::new(frames);
    greeting::add_header(request.metadata_mut());
    StorePeerServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).link(request).await
}
