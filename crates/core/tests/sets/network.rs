//! Packets on their way, and the faults that hit them.

use crate::clients::Ticket;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::log;
use thrifty_core::ring::node::NodeId;
use thrifty_core::sets::{Body, Fetch, Message, Request, Scope, SetId};

#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Message { from: NodeId, to: NodeId, message: Message },
    Request { to: NodeId, ticket: Ticket, request: Request },
}

/// The kinds of messages that a fault can tell apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// All messages of a log.
    Log,
    Append,
    KeyFetch,
    PageFetch,
    Fetched,
    Move,
    Coverage,
    Tombstones,
}

/// Some messages. Each field that is set narrows them down.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Filter {
    pub(crate) from: Option<NodeId>,
    pub(crate) to: Option<NodeId>,
    pub(crate) set: Option<SetId>,
    pub(crate) kind: Option<Kind>,
}

#[derive(Default)]
pub(crate) struct Network {
    /// How many packets of a thousand are lost, and how many are late.
    pub(crate) loss: u64,
    pub(crate) delay: u64,
    /// The links that are broken, each in both directions. The failure detectors know of these.
    pub(crate) cuts: BTreeSet<[NodeId; 2]>,
    /// These messages are lost without notice.
    pub(crate) dropped: Vec<Filter>,
    /// These messages wait until their filter is removed.
    pub(crate) held: Vec<Filter>,
    /// By their times of arrival, and their numbers.
    flying: BTreeMap<(u64, u64), Packet>,
    waiting: Vec<Packet>,
    sent: u64,
}

impl Network {
    pub(crate) fn send(&mut self, packet: Packet, ms: u64, rng: &mut Rng) {
        let is_message = matches!(packet, Packet::Message { .. });
        let copies =
            if rng.chance(self.loss) { 0 } else { 1 + u64::from(is_message && rng.chance(self.delay / 4)) };
        for _ in 0..copies {
            let most_ms = if rng.chance(self.delay) { rng.pick(&[3, 3, 20, 150]) } else { 1 };
            self.sent += 1;
            self.flying.insert((ms + 1 + rng.below(most_ms), self.sent), packet.clone());
        }
    }

    pub(crate) fn take_arrived(&mut self, ms: u64) -> Vec<Packet> {
        let mut arrived = std::mem::take(&mut self.waiting);
        arrived.extend(self.flying.extract_if(..=(ms, u64::MAX), |_, _| true).map(|(_, packet)| packet));
        let is_among =
            |filters: &[Filter], packet: &Packet| filters.iter().any(|filter| filter.matches(packet));
        self.waiting = arrived.extract_if(.., |packet| is_among(&self.held, packet)).collect();
        arrived.retain(|packet| {
            let is_cut = matches!(packet, Packet::Message { from, to, .. } if self.is_cut(*from, *to));
            !is_cut && !is_among(&self.dropped, packet)
        });
        arrived
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.flying.is_empty()
    }

    pub(crate) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cuts.contains(&[one, other]) || self.cuts.contains(&[other, one])
    }

    /// Ends all faults. The packets that are late still arrive.
    pub(crate) fn heal(&mut self) {
        *self = Network {
            flying: std::mem::take(&mut self.flying),
            waiting: std::mem::take(&mut self.waiting),
            sent: self.sent,
            ..Network::default()
        };
    }
}

impl Filter {
    fn matches(&self, packet: &Packet) -> bool {
        let Packet::Message { from, to, message } = packet else { return false };
        let kind = match &message.body {
            Body::Log(log::Message { body: log::Body::Append(_), .. }) => Kind::Append,
            Body::Log(_) | Body::AskLead => Kind::Log,
            Body::Fetch(Fetch { scope: Scope::Key(_), .. }) => Kind::KeyFetch,
            Body::Fetch(_) => Kind::PageFetch,
            Body::Fetched(_) | Body::NoCopy(_) => Kind::Fetched,
            Body::AwaitRelease | Body::Released { .. } | Body::Recover(_) | Body::Recovered(_) => Kind::Move,
            Body::AskTombstones { .. } | Body::Tombstones(_) => Kind::Tombstones,
            Body::AskCoverage | Body::Coverage { .. } => Kind::Coverage,
            Body::AskTime(_) | Body::Time(_) => unreachable!("only an executor sends these"),
        };
        self.from.is_none_or(|wanted| wanted == *from)
            && self.to.is_none_or(|wanted| wanted == *to)
            && self.set.is_none_or(|wanted| wanted == message.set.id())
            && self.kind.is_none_or(|wanted| wanted == kind || (wanted, kind) == (Kind::Log, Kind::Append))
    }
}
