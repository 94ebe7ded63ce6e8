//! Clients: how a call is sent and repeated, and which replies its client believes.

use crate::checker::{Checker, Start};
use crate::cluster::{Cluster, Event};
use crate::network::Packet;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::record::clock::{Stamp, at_ms};
use thrifty_core::repeat::WriteId;
use thrifty_core::request::change::Change;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::sets::*;

/// A client sends its call again when it has had no reply for this long.
const CLIENT_TIMEOUT_MS: u64 = 30;

/// Each request gets its own attempt instead.
const UNNAMED: Attempt = Attempt { id: 0, floor: 0, is_repeat: false };

pub(crate) type CallId = u64;

pub(crate) fn write(changes: Vec<Change>) -> Operation {
    Operation::Write { changes, attempt: UNNAMED }
}

/// Which write and which attempt a request is. A replacement has at most one here.
fn attempt_of(operation: &mut Operation) -> Option<&mut Attempt> {
    match operation {
        Operation::Write { attempt, .. } | Operation::Offer(_, attempt) => Some(attempt),
        Operation::Replace(replacement) => replacement.writes.first_mut().map(|(attempt, _)| attempt),
        _ => None,
    }
}

/// Names one attempt at one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Ticket {
    number: u64,
    call: CallId,
    /// The call gets a new id with each new request.
    id: WriteId,
    is_repeat: bool,
    start: Start,
}

impl Ticket {
    /// For a request whose reply no scene checks.
    pub(crate) fn unchecked(checker: &Checker) -> Self {
        Ticket { number: 0, call: 0, id: 0, is_repeat: false, start: checker.start(0) }
    }
}

#[derive(Default)]
pub(crate) struct Clients {
    /// How many clients of a thousand give up when their first attempt is unknown.
    pub(crate) resignation: u64,
    /// The clients of a scene send nothing again by themselves, but they follow redirects.
    pub(crate) are_scripted: bool,
    pub(crate) calls: BTreeMap<CallId, Call>,
    /// The last outcome of each call that has ended.
    pub(crate) ended: BTreeMap<CallId, Outcome>,
    /// The calls that are offers, with their nodes.
    offers: BTreeMap<CallId, (NodeId, Deferred)>,
    next_number: u64,
}

pub(crate) struct Call {
    pub(crate) request: Request,
    id: WriteId,
    has_repeated: bool,
    resend_at_ms: u64,
}

impl Clients {
    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }
}

impl Cluster {
    /// Begins a call by this node's placement, and sends it there if that is an owner. It keeps only its first key if
    /// the keys are in several sets.
    pub(crate) fn call(&mut self, node: NodeId, keys: Vec<Bytes>, operation: Operation) -> CallId {
        let call = self.prepare(node, keys, operation);
        self.send(call, Some(node), false);
        call
    }

    /// Begins a call, and sends nothing yet.
    pub(crate) fn prepare(&mut self, node: NodeId, keys: Vec<Bytes>, operation: Operation) -> CallId {
        let call = self.clients.number();
        self.make_request(call, node, keys, operation, 0);
        call
    }

    /// Begins the call with which a node offers a deferred write.
    pub(crate) fn offer(&mut self, node: NodeId, write: Deferred) {
        let call = self.call(node, vec![write.key.clone()], Operation::Offer(write.clone(), UNNAMED));
        self.clients.offers.insert(call, (node, write));
    }

    /// Sends an attempt to this node, or else to any owner that runs.
    pub(crate) fn send(&mut self, call: CallId, to: Option<NodeId>, is_repeat: bool) {
        let number = self.clients.number();
        let state = self.clients.calls.get_mut(&call).unwrap();
        let mut request = state.request.clone();
        if let Some(attempt) = attempt_of(&mut request.operation) {
            attempt.is_repeat = is_repeat;
            state.has_repeated |= is_repeat;
        }
        state.resend_at_ms = self.ms + CLIENT_TIMEOUT_MS;
        let running =
            Vec::from_iter(request.set.nodes().iter().copied().filter(|node| self.nodes[node].is_up()));
        let to = match to.filter(|to| request.set.owner(*to).is_some()) {
            Some(to) => to,
            None if running.is_empty() => return,
            None => self.rng.pick(&running),
        };
        let ticket = Ticket {
            number,
            call,
            id: state.id,
            is_repeat,
            start: self.checker.start(self.earliest_time_ms()),
        };
        self.network.send(Packet::Request { to, ticket, request }, self.ms, &mut self.rng);
    }

    pub(crate) fn resend_overdue(&mut self) {
        let overdue = self
            .clients
            .calls
            .iter()
            .filter(|(_, call)| self.ms >= call.resend_at_ms && !self.clients.are_scripted);
        for call in Vec::from_iter(overdue.map(|(id, _)| *id)) {
            // A node offers a write again by itself.
            if self.placement().is_possible(&self.clients.calls[&call].request.set)
                && !self.clients.offers.contains_key(&call)
            {
                self.send(call, None, true);
            } else {
                self.end(call, Outcome::Forgotten);
            }
        }
    }

    pub(crate) fn receive(&mut self, from: NodeId, ticket: Ticket, outcome: Outcome) {
        let Ticket { call, id, is_repeat, start, .. } = ticket;
        let Some(state) = self.clients.calls.get_mut(&call).filter(|call| call.id == id) else { return };
        let is_write = matches!(state.request.operation, Operation::Write { .. });
        let is_superseded = state.has_repeated && !is_repeat;
        match &outcome {
            Outcome::Evaluated(verdict @ Verdict::Written { .. }) => self.checker.check_receipt(id, verdict),
            _ if is_superseded => return,
            Outcome::Evaluated(verdict) if is_repeat => self.checker.check_receipt(id, verdict),
            Outcome::Evaluated(verdict) => self.checker.check_unmet(id, verdict, start),
            Outcome::Deferred(version) => self.checker.note_deferred(*version, self.clients.next_number),
            Outcome::Read(_) | Outcome::Damaged
                if matches!(state.request.operation, Operation::ReadAlone) => {}
            Outcome::Damaged => panic!("a damaged value isn't fetched"),
            Outcome::Expired(_) => std::assert_matches!(state.request.operation, Operation::ReadAlone),
            Outcome::Read(values) => self.checker.check_read(&state.request.keys, values, start),
            Outcome::Redirect(to) => return self.send(call, Some(*to), is_repeat),
            Outcome::Unknown if is_write && !is_repeat && self.rng.chance(self.clients.resignation) => {
                self.checker.note_unknown(id);
            }
            Outcome::Late | Outcome::Unknown if is_repeat || outcome == Outcome::Unknown => {
                state.resend_at_ms = self.ms;
                return;
            }
            Outcome::Forgotten | Outcome::FloorTooLow(_) => {
                let Request { set, operation, .. } = &mut state.request;
                assert_eq!(is_repeat, outcome == Outcome::Forgotten);
                if self.nodes[&from].placement.is_possible(set) && set.nodes().len() > 1 {
                    self.checker.check_horizon(set.id(), attempt_of(operation).unwrap().floor);
                }
                if let Outcome::FloorTooLow(floor) = outcome {
                    return self.begin_again(call, from, floor, &outcome);
                }
            }
            Outcome::NoSpace | Outcome::TooLarge | Outcome::Overloaded if !is_repeat => {
                self.checker.check_void(id)
            }
            Outcome::NoSpace | Outcome::TooLarge | Outcome::Overloaded => {}
            // Only scenes get these, and check them.
            Outcome::Inspected(..)
            | Outcome::OverAllowance(_)
            | Outcome::Peeked(..)
            | Outcome::Replaced(_)
            | Outcome::Conflict
            | Outcome::Preempted(_)
            | Outcome::Unsettled => {}
            Outcome::Moved | Outcome::Late | Outcome::Unknown => {
                return self.begin_again(call, from, 0, &outcome);
            }
        }
        self.end(call, outcome);
    }

    fn end(&mut self, call: CallId, outcome: Outcome) {
        let state = self.clients.calls.remove(&call).unwrap();
        let offer = self.clients.offers.remove(&call).filter(|_| matches!(outcome, Outcome::Evaluated(_)));
        if let Some((node, write)) = offer.as_ref().filter(|(node, _)| self.nodes[node].is_up()) {
            self.node(*node).inbox.push(Input::Settled(write.key.clone(), write.record.version));
        }
        self.count(match &outcome {
            Outcome::Evaluated(Verdict::Written { .. }) if offer.is_some() => Event::OfferTaken,
            Outcome::Evaluated(_) if offer.is_some() => Event::OfferRefused,
            Outcome::Deferred(_) => Event::Deferred,
            Outcome::Read(_) => Event::Read,
            Outcome::Evaluated(_) if state.has_repeated => Event::EvaluatedAfterRepeat,
            Outcome::Evaluated(Verdict::Written { .. }) => Event::Written,
            Outcome::Evaluated(Verdict::Unmet { .. }) => Event::Unmet,
            Outcome::NoSpace => Event::NoSpace,
            Outcome::Forgotten => Event::Forgotten,
            _ => Event::Unknown,
        });
        self.clients.ended.insert(call, outcome);
    }

    /// Makes a new request for a call that has done nothing, by the placement of the node that has said so.
    fn begin_again(&mut self, call: CallId, node: NodeId, floor: Stamp, why: &Outcome) {
        let Call { request, id, has_repeated, .. } = self.clients.calls.remove(&call).unwrap();
        self.checker.check_void(id);
        self.count(match why {
            Outcome::Moved if has_repeated => Event::MovedAfterRepeat,
            Outcome::Moved => Event::Moved,
            Outcome::FloorTooLow(_) => Event::FloorTooLow,
            _ => Event::Late,
        });
        self.make_request(
            call,
            node,
            request.keys.into_iter().map(|key| key.name).collect(),
            request.operation,
            floor,
        );
        self.send(call, None, false);
    }

    fn make_request(
        &mut self,
        call: CallId,
        node: NodeId,
        keys: Vec<Bytes>,
        mut operation: Operation,
        floor: Stamp,
    ) {
        let id = self.clients.number();
        if let Some(attempt) = attempt_of(&mut operation) {
            *attempt = Attempt { id, floor: floor.max(at_ms(self.time(node).now_ms)), is_repeat: false };
        }
        // The node that gets it sets the deadline.
        let placement = &self.nodes[&node].placement;
        let request =
            Request::new(placement, keys.clone(), operation.clone(), Moment::ZERO).unwrap_or_else(|| {
                if let Operation::Write { changes, .. } = &mut operation {
                    changes.truncate(1);
                }
                Request::new(placement, [keys[0].clone()], operation, Moment::ZERO).unwrap()
            });
        self.checker.add_write(id, &request);
        self.clients.calls.insert(call, Call { request, id, has_repeated: false, resend_at_ms: u64::MAX });
    }
}
