//! Links: how nodes send questions to each other.
//!
//! A question asks another node to read or write a record on its replica, to read a page of a scan, or to coordinate a
//! client's request. Each node keeps a [pair of pipes](PipePair) to every other node that it asks. The asking node
//! can't know how large an answer will be; [`crate::wire::answers`] handles that.

use super::messages;
use crate::core::request::question;
use crate::core::ring::node::{Address, NodeId, RingId};
use crate::location::Location;
use crate::store::messages::request_to;
use crate::store::requests::request::{Operation, Request};
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::Channel;
use crate::wire::convert::id_bytes;
use crate::wire::pipe::{PendingAnswer, Pipe, PipePair, Protocol};
use crate::wire::store::question::Ask;
use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
use crate::wire::store::{
    ForwardedRequest, LinkHello, LinkRequest, LinkResponse, Poll, Question, answer, forwarded_request,
};
use crate::wire::trace::Trace;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The messages of a link.
#[derive(Debug)]
pub struct Link;

impl Protocol for Link {
    type Ask = Question;
    type Answer = answer::Answer;
    type Questions = LinkRequest;
    type Answers = LinkResponse;

    // A coordinator often has a quorum before the last owner answers. Telling that owner would only cost time.
    const CANCELS: bool = false;

    fn size(question: &Question) -> usize {
        match &question.ask {
            Some(Ask::Write(write)) => {
                write.record.as_ref().and_then(|record| record.value.as_ref()).map_or(0, bytes::Bytes::len)
            }
            Some(Ask::Forward(forward)) => match &forward.request {
                Some(forwarded_request::Request::Put(put)) => put.value.len(),
                _ => 0,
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
#[derive(Debug, Default)]
pub struct Links {
    to: Mutex<HashMap<NodeId, Peer>>,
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

impl Links {
    /// Asks the replica of another node. Returns at once.
    pub fn ask(
        &self,
        location: &Location,
        to: NodeId,
        address: &Address,
        ring: RingId,
        question: question::Question,
    ) -> PendingAnswer<Link> {
        self.send(location, to, address, ring, messages::question_to(question))
    }

    /// Asks another node to coordinate a request. Returns at once.
    pub fn forward(
        &self,
        location: &Location,
        to: NodeId,
        address: &Address,
        ring: RingId,
        request: &Request,
        timeout: Duration,
    ) -> PendingAnswer<Link> {
        let timeout_ms = timeout.as_millis() as u32;
        let whole_record = request.operation == Operation::GetRecord;
        let forward =
            ForwardedRequest { timeout_ms, deadline_us: 0, request: Some(request_to(request)), whole_record };
        self.send(location, to, address, ring, Ask::Forward(forward))
    }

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
        self.with(to, address, ring, |peer| peer.polls.ask(question, || open(location, to, address, ring)))
    }

    /// Sends something from this node to another, and opens a link if there is none.
    fn send(
        &self,
        location: &Location,
        to: NodeId,
        address: &Address,
        ring: RingId,
        ask: Ask,
    ) -> PendingAnswer<Link> {
        let (trace_high, trace_low) = Trace::halves(Trace::current());
        let question = Question { number: 0, ask: Some(ask), trace_high, trace_low };
        self.with(to, address, ring, |peer| peer.pipes.ask(question, || open(location, to, address, ring)))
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

    /// Whether a node has answered no question for this long.
    pub fn is_silent(&self, node: NodeId, long: Duration) -> bool {
        let peers = self.to.lock().unwrap_or_else(PoisonError::into_inner);
        peers.get(&node).is_some_and(|peer| peer.pipes.is_silent(long))
    }

    /// Closes the links to all nodes that are not `wanted`.
    pub fn retain(&self, wanted: impl Fn(NodeId) -> bool) {
        self.to.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| wanted(*id));
    }
}

fn open(location: &Location, to: NodeId, address: &Address, ring: RingId) -> Pipe<Link> {
    let hello = LinkHello { from: id_bytes(location.me().0), to: id_bytes(to.0), ring_id: id_bytes(ring.0) };
    let hello = LinkRequest { hello: Some(hello), questions: Vec::new() };
    let mut client = StorePeerServiceClient::new(location.connect(address));
    client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
    Pipe::open(Some(hello), move |frames| async move { client.link(frames).await })
}
