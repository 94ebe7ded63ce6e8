//! Links: how nodes send questions to each other.
//!
//! A question asks another node to read or write a record on its replica, to read a page of a scan, or to coordinate a
//! client's request. Each node keeps a [pair of pipes](PipePair) to every other node that it asks. The asking node
//! can't know how large an answer will be; [`crate::wire::answers`] handles that.

use super::messages;
use crate::core::coordinator::{
    Failure, Frame, Input, Operation, Reply, Request, RequestId, RequestKind, Ticket, TraceId,
};
use crate::core::request::question::{self, Answer};
use crate::core::ring::node::{Address, Liveness, NodeId, RingId};
use crate::core::ring::token::Epoch;
use crate::location::Location;
use crate::store::Store;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::Channel;
use crate::wire::convert::id_bytes;
use crate::wire::pipe::{Frames, Outcomes, PendingAnswer, Pipe, PipePair, Protocol, Unanswered};
use crate::wire::store::question::Ask;
use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
use crate::wire::store::{LinkHello, LinkRequest, LinkResponse, Poll, Question, answer, forwarded_request};
use crate::wire::trace::Trace;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// What the coordinator has sent on a link.
#[derive(Debug)]
pub enum Sent {
    /// A question to a replica.
    Question(Ticket),
    /// A forwarded request.
    Request(RequestId, RequestKind),
    /// A forwarded program, and its deadline. An older node can't run it.
    Program(RequestId, Box<(Request, Instant)>),
}

/// The messages of a link.
#[derive(Debug)]
pub struct Link;

impl Protocol for Link {
    type Ask = Question;
    type Answer = answer::Answer;
    type Questions = LinkRequest;
    type Answers = LinkResponse;
    type Tag = Sent;

    // A coordinator often has a quorum before the last owner answers. Telling that owner would only cost time.
    const CANCELS: bool = false;

    fn size(question: &Question) -> usize {
        match &question.ask {
            Some(Ask::Write(write)) => {
                write.record.as_ref().and_then(|record| record.value.as_ref()).map_or(0, Bytes::len)
            }
            Some(Ask::Forward(forward)) => match &forward.request {
                Some(forwarded_request::Request::Put(put)) => put.value.len(),
                _ => forward.program.as_ref().map_or(0, Bytes::len),
            },
            _ => 0,
        }
    }

    fn times(question: &mut Question) -> Option<(&mut u32, &mut u64)> {
        let Some(Ask::Forward(forward)) = &mut question.ask else { return None };
        Some((&mut forward.timeout_ms, &mut forward.deadline_us))
    }

    fn age_us(frame: &LinkResponse) -> u64 {
        frame.age_us
    }

    fn frame(questions: Vec<(u64, Question)>, _: Vec<u64>) -> LinkRequest {
        let question = |(number, question)| Question { number, ..question };
        LinkRequest { hello: None, questions: questions.into_iter().map(question).collect() }
    }

    fn answers(frame: LinkResponse) -> impl Iterator<Item = (u64, Option<answer::Answer>)> {
        frame.answers.into_iter().map(|answer| (answer.number, answer.answer))
    }
}

/// The links of one node to all others.
#[derive(Debug)]
pub struct Links {
    to: Mutex<HashMap<NodeId, Peer>>,
    /// The turns of programs for [older](super::older) nodes, by the last byte of the key's token.
    pub(super) older: [tokio::sync::Mutex<()>; 256],
}

impl Default for Links {
    fn default() -> Self {
        Links { to: Mutex::default(), older: std::array::from_fn(|_| tokio::sync::Mutex::default()) }
    }
}

/// The links to one node.
#[derive(Debug)]
struct Peer {
    address: Address,
    ring: RingId,
    pipes: PipePair<Link>,
    /// For the polls of watches. A node of version 0.1.0 closes the link on which it gets one.
    polls: PipePair<Link>,
    /// A connection of its own, so that large pages delay neither small questions nor the ring's votes and gossip.
    pages: Option<Channel>,
}

impl Store {
    /// Sends a frame of the coordinator. That gets an answer for each question, and a result for each request.
    pub(in crate::store) fn send(&self, Frame { to, questions, forwards }: Frame, ring: RingId) {
        let (location, mut unsent) = (self.location(), Vec::new());
        let (is_down, mut asks) =
            (location.liveness(to) == Liveness::Down, Vec::with_capacity(questions.len() + forwards.len()));
        for (ticket, question, trace) in questions {
            // Writes to a dead node would only pile up in the queue. It catches up by repair when it is back.
            let list = if is_down && question.ask.writes() { &mut unsent } else { &mut asks };
            list.push((Sent::Question(ticket), traced(messages::question_to(question), trace)));
        }
        for (id, request, left) in forwards {
            let question = traced(messages::forward_to(&request, left), request.trace);
            asks.push(match request.operation {
                Operation::Run(_) => {
                    (Sent::Program(id, Box::new((request, Instant::now() + left))), question)
                }
                _ => (Sent::Request(id, request.kind()), question),
            });
        }
        unsent.append(&mut match location.address_of(to).filter(|_| !asks.is_empty()) {
            Some(address) => {
                let open = || self.open(to, &address, ring);
                self.0.links.with(to, &address, ring, |peer| peer.pipes.ask_all(asks, open))
            }
            None => asks,
        });
        if !unsent.is_empty() {
            self.report(to, unsent.into_iter().map(|(sent, _)| (sent, Err(Unanswered::NeverSent))).collect());
        }
    }

    /// Gives the coordinator what came of the things that it has sent to a node.
    fn report(&self, from: NodeId, outcomes: Outcomes<Link>) {
        let latest = self.location().clocks().latest_accepted();
        let (mut answers, mut results) = (Vec::with_capacity(outcomes.len()), Vec::new());
        for (sent, outcome) in outcomes {
            match sent {
                Sent::Question(ticket) => answers.push((ticket, messages::answer_or_none(outcome, latest))),
                Sent::Request(id, kind) => results.push((id, messages::result(outcome, from, kind))),
                Sent::Program(id, program) if messages::was_only_read(&outcome) => {
                    let store = self.clone();
                    tokio::spawn(async move {
                        let result = store.run_for_older(from, &program.0, program.1).await;
                        store.0.coordinator.inbox.send(Input::Results(from, vec![(id, result)]));
                    });
                }
                Sent::Program(id, _) => results.push((id, messages::result(outcome, from, RequestKind::Put))),
            }
        }
        if !answers.is_empty() {
            self.0.coordinator.inbox.send(Input::Answers(from, answers));
        }
        if !results.is_empty() {
            self.0.coordinator.inbox.send(Input::Results(from, results));
        }
    }

    /// Asks the replica of another node a single question.
    pub(in crate::store) async fn ask_replica(
        &self,
        to: NodeId,
        epoch: Epoch,
        key: Bytes,
        ask: question::Ask,
        timeout: Duration,
    ) -> Answer {
        if ask.writes() && self.location().liveness(to) == Liveness::Down {
            return Answer::Unsent;
        }
        let outcome =
            self.ask(to, messages::question_to(question::Question { epoch, key, ask }), timeout).await;
        messages::answer_or_none(outcome, self.location().clocks().latest_accepted())
    }

    /// Asks another node to coordinate a single request.
    pub(super) async fn forward(
        &self,
        to: NodeId,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Failure::Unsent);
        }
        messages::result(self.ask(to, messages::forward_to(request, left), left).await, to, request.kind())
    }

    async fn ask(&self, to: NodeId, ask: Ask, timeout: Duration) -> Result<answer::Answer, Unanswered> {
        let (Some(address), Ok(layout)) = (self.location().address_of(to), self.layout()) else {
            return Err(Unanswered::NeverSent);
        };
        let open = || self.open(to, &address, layout.ring);
        let answer =
            self.0.links.with(to, &address, layout.ring, |peer| peer.pipes.ask(traced(ask, None), open));
        tokio::time::timeout(timeout, answer).await.unwrap_or(Err(Unanswered::Lost))
    }

    fn open(&self, to: NodeId, address: &Address, ring: RingId) -> Pipe<Link> {
        // The store owns its links, so they must not keep it alive.
        let store = Arc::downgrade(&self.0);
        let report = move |outcomes| _ = store.upgrade().map(|store| Store(store).report(to, outcomes));
        let location = self.location();
        Pipe::reporting_to(report, hello(location, to, ring), |frames| {
            call(location.connect(address), frames)
        })
    }
}

impl Links {
    /// Asks another node for the hints of a watch. Returns at once.
    pub fn poll(
        &self,
        location: &Location,
        to: NodeId,
        address: &Address,
        ring: RingId,
        poll: Poll,
    ) -> PendingAnswer<Link> {
        let question = Question { ask: Some(Ask::Poll(poll)), ..Question::default() };
        let open = || Pipe::open(hello(location, to, ring), |frames| call(location.connect(address), frames));
        self.with(to, address, ring, |peer| peer.polls.ask(question, open))
    }

    /// The connection on which another node sends pages of a scan.
    pub fn pages(&self, location: &Location, to: NodeId, address: &Address, ring: RingId) -> Channel {
        let open = || location.connect(address);
        self.with(to, address, ring, |peer| peer.pages.get_or_insert_with(open).clone())
    }

    fn with<T>(
        &self,
        to: NodeId,
        address: &Address,
        ring: RingId,
        use_peer: impl FnOnce(&mut Peer) -> T,
    ) -> T {
        let mut peers = self.to.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Peer {
            address: address.clone(),
            ring,
            pipes: PipePair::default(),
            polls: PipePair::default(),
            pages: None,
        };
        let peer = peers.entry(to).or_insert_with(new);
        if peer.address != *address || peer.ring != ring {
            *peer = new();
        }
        use_peer(peer)
    }

    /// Closes the links to all nodes that are not `wanted`.
    pub fn retain(&self, wanted: impl Fn(NodeId) -> bool) {
        self.to.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| wanted(*id));
    }
}

fn traced(ask: Ask, trace: Option<TraceId>) -> Question {
    let (trace_high, trace_low) = Trace::halves(trace.map(Trace::from));
    Question { number: 0, ask: Some(ask), trace_high, trace_low }
}

/// The first message of a link.
fn hello(location: &Location, to: NodeId, ring: RingId) -> Option<LinkRequest> {
    let hello = LinkHello { from: id_bytes(location.me().0), to: id_bytes(to.0), ring_id: id_bytes(ring.0) };
    Some(LinkRequest { hello: Some(hello), questions: Vec::new() })
}

async fn call(
    channel: Channel,
    frames: Frames<Link>,
) -> Result<tonic::Response<tonic::Streaming<LinkResponse>>, tonic::Status> {
    StorePeerServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).link(frames).await
}
