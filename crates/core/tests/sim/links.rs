//! Links that are slow, narrow or half broken, and the probes with which nodes find that out.
//!
//! Each pair of nodes has a link of its own, which may change during a run. Like a real node, it has [lanes](Lane) that
//! each keep their order. A small message waits behind those of the other lanes for as long as a router's buffer lasts,
//! and a probe behind all.
//! Gossip is not affected: it calls a node up whatever its links are like.

use crate::env::{Env, Event, Index, MS, Micros, Packet, SECOND, Timer, index_of};
use crate::executor;
use crate::node::Process;
use check::rng::Rng;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use thrifty_core::coordinator::Operation;
use thrifty_core::request::question::Answer;
use thrifty_core::ring::membership::Message;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::probes::{LONGEST, LinkReport, PROBE_BYTES, PROBE_TIMEOUT, Probe, Prober};
use thrifty_core::ring::token::Epoch;
use thrifty_core::sets::Body;

/// The size of a message without a value.
const SMALL_BYTES: u64 = 100;

/// A larger message needs several packets.
const PACKET_BYTES: u64 = 1_400;

/// The size of a message with a layout.
const LAYOUT_BYTES: u64 = 8 << 10;

/// A larger message takes the lane for large ones, unless it belongs to a log.
const LARGE_BYTES: u64 = 32 << 10;

/// How long a router's full buffer delays a small message.
const BUFFER: Micros = 200 * MS;

/// A message is dropped if it would wait longer than this to be sent.
const LONGEST_QUEUE: Micros = 5 * SECOND;

/// What a link adds to the usual delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Link {
    pub(crate) round_trip: Micros,
    /// Its bandwidth in Mbit/s, if it is narrow.
    pub(crate) mbit: Option<u64>,
    /// Whether it drops the messages of more than one packet.
    pub(crate) drops_large: bool,
}

impl Link {
    pub(crate) fn of_ms(round_trip_ms: u64) -> Self {
        Link { round_trip: round_trip_ms * MS, ..Link::default() }
    }

    fn random(rng: &mut Rng) -> Self {
        let round_trip_ms = rng.pick(&[0, 0, 0, 15, 30, 100, 200, 700, 3_000]);
        Link {
            mbit: rng.chance(250).then_some(1),
            drops_large: rng.chance(150),
            ..Link::of_ms(round_trip_ms)
        }
    }
}

/// A connection of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Lane {
    Small,
    Large,
    /// All messages of the sets, apart from large pages. No probe of a leader overtakes its entries.
    Sets,
}

impl Lane {
    fn of(packet: &Packet, bytes: u64) -> Self {
        match packet {
            Packet::Sets(message) if bytes <= LARGE_BYTES || !matches!(message.body, Body::Fetched(_)) => {
                Lane::Sets
            }
            _ if bytes > LARGE_BYTES => Lane::Large,
            _ => Lane::Small,
        }
    }
}

/// All links of a run that has them.
#[derive(Debug, Default)]
pub(crate) struct Links {
    /// By sender and receiver.
    all: BTreeMap<(Index, Index), Link>,
    /// Until when each lane is busy, by sender and receiver.
    busy_until: BTreeMap<(Index, Index, Lane), Micros>,
    /// Until when each link carries a large message, in any lane.
    large_until: BTreeMap<(Index, Index), Micros>,
    /// The size that each value counts as.
    value_bytes: u64,
    /// When each message in the lane of the sets was queued, and when its first byte leaves.
    queued: BTreeMap<(Index, Index), VecDeque<(Micros, Micros)>>,
}

impl Links {
    pub(crate) fn for_values_of(value_bytes: u64) -> Self {
        Links { value_bytes, ..Links::default() }
    }

    pub(crate) fn set(&mut self, one: Index, other: Index, link: Link) {
        self.all.extend([((one, other), link), ((other, one), link)]);
    }

    /// Sets all links of a node.
    pub(crate) fn surround(&mut self, node: Index, link: Link) {
        (0..crate::cluster::MOST_NODES).filter(|it| *it != node).for_each(|it| self.set(node, it, link));
    }

    pub(crate) fn heal(&mut self) {
        self.all.clear();
    }

    /// The time that the link adds to a packet; `None` if it drops it.
    pub(crate) fn carry(&mut self, from: Index, to: Index, packet: &Packet, now: Micros) -> Option<Micros> {
        let Some(&Link { round_trip, mbit, drops_large }) = self.all.get(&(from, to)) else { return Some(0) };
        let bytes = self.size(packet);
        if drops_large && bytes > PACKET_BYTES {
            return None;
        }
        let Some(mbit) = mbit else { return Some(round_trip / 2) };
        if matches!(packet, Packet::Probe { .. }) {
            return Some(8 * bytes / mbit + BUFFER.min(self.backlog(from, to, now)) + round_trip / 2);
        }
        let lane = Lane::of(packet, bytes);
        let waits = self.busy(from, to, lane).saturating_sub(now);
        if waits > LONGEST_QUEUE {
            return None;
        }
        if lane == Lane::Sets {
            self.queued.entry((from, to)).or_default().push_back((now, now + waits));
        }
        let sent = waits + 8 * bytes / mbit;
        self.busy_until.insert((from, to, lane), now + sent);
        let large_until = self.large_until.entry((from, to)).or_default();
        if bytes > LARGE_BYTES {
            *large_until = (now + sent).max(*large_until);
        }
        Some(sent.max(BUFFER.min(large_until.saturating_sub(now))) + round_trip / 2)
    }

    fn busy(&self, from: Index, to: Index, lane: Lane) -> Micros {
        self.busy_until.get(&(from, to, lane)).copied().unwrap_or(0)
    }

    /// How long the link needs for what waits in its queues.
    fn backlog(&self, from: Index, to: Index, now: Micros) -> Micros {
        let busy = [Lane::Small, Lane::Large, Lane::Sets].map(|lane| self.busy(from, to, lane));
        busy.into_iter().fold(now, Micros::max) - now
    }

    /// Whether a message of the sets has waited for so long that a server takes their queue for full.
    fn overflows(&mut self, from: Index, to: Index, now: Micros) -> bool {
        let Some(queued) = self.queued.get_mut(&(from, to)) else { return false };
        queued.retain(|(_, leaves_at)| *leaves_at > now);
        queued.front().is_some_and(|(since, _)| Duration::from_micros(now - since) >= LONGEST)
    }

    fn size(&self, packet: &Packet) -> u64 {
        let has_value = match packet {
            Packet::Probe { parts, .. } => return (parts * PROBE_BYTES) as u64,
            Packet::Redis(packet) => return SMALL_BYTES + packet.message_bytes(),
            Packet::Layout(_)
            | Packet::Membership(
                Message::Accept { .. } | Message::Install(_) | Message::Promise { accepted: Some(_), .. },
            ) => return LAYOUT_BYTES,
            Packet::Answer { answer, .. } => matches!(answer, Answer::Page(_)),
            Packet::Forward(forward) => matches!(forward.request.operation, Operation::Change(_)),
            Packet::Sets(message) => return SMALL_BYTES + executor::values(message) * self.value_bytes,
            _ => false,
        };
        SMALL_BYTES + if has_value { self.value_bytes } else { 0 }
    }

    /// Whether bytes of a large message move between two nodes. Its receiver sends signs of life meanwhile.
    pub(crate) fn is_moving(&self, one: Index, other: Index, now: Micros) -> bool {
        [(one, other), (other, one)]
            .iter()
            .any(|link| self.large_until.get(link).is_some_and(|until| *until > now))
    }

    /// How much longer than usual a node waits for an answer on this link before it takes that for lost.
    pub(crate) fn round_trip(&self, from: Index, to: Index) -> Micros {
        self.all.get(&(from, to)).map_or(0, |link| link.round_trip + link.mbit.map_or(0, |_| LONGEST_QUEUE))
    }
}

impl Env {
    /// Changes one link or all those of a node by chance, until the faults end.
    pub(crate) fn change_links(&mut self) {
        let (Some(links), false) = (&mut self.links, self.healed) else { return };
        let (link, nodes) = (Link::random(&mut self.rng), self.gossip.known() as u64);
        let [one, other] = [(); 2].map(|()| self.rng.below(nodes) as Index);
        match self.rng.below(4) {
            0 => links.heal(),
            1 if one != other => links.set(one, other, link),
            _ => links.surround(one, link),
        }
        self.note(|| format!("the links of {one} change: {link:?}"));
        let again = self.rng.range(SECOND, 6 * SECOND);
        self.after(again, Event::LinksChange);
    }
}

/// The probes of one node.
#[derive(Default)]
pub(crate) struct Probes {
    prober: Prober,
    /// The epoch of the layout that the prober has.
    epoch: Option<Epoch>,
    /// The probes that have not ended, by their ids.
    open: BTreeMap<u64, NodeId>,
}

impl Process {
    /// Sends the probes that are due, and returns what the node publishes. Only runs with links have probes.
    pub(crate) fn probe(&mut self, env: &mut Env) -> Option<LinkReport> {
        env.links.as_ref()?;
        let (layout, view) = (self.layout(), env.gossip.view(self.index, env.now));
        if self.probes.epoch.replace(layout.epoch) != Some(layout.epoch) {
            self.probes.prober.install(&layout, self.id);
        }
        for to in layout.ids() {
            if env.links.as_mut()?.overflows(self.index, index_of(to), env.now) {
                self.probes.prober.overflowed(to);
            }
        }
        let links = env.links.as_ref()?;
        let records_take = |to| Duration::from_micros(links.backlog(self.index, index_of(to), env.now));
        if let Some(Probe { to, parts }) =
            self.probes.prober.tick(env.moment(), &|id| view.of(id), &records_take)
        {
            let ask_id = env.fresh();
            self.probes.open.insert(ask_id, to);
            env.send(self.index, index_of(to), Packet::Probe { ask_id, parts });
            self.wake_after(PROBE_TIMEOUT.as_micros() as Micros, Timer::Probe(ask_id), env);
        }
        Some(self.probes.prober.report(env.moment()))
    }

    pub(crate) fn probe_ended(&mut self, ask_id: u64, is_answered: bool, env: &Env) {
        let Some(to) = self.probes.open.remove(&ask_id) else { return };
        self.probes.prober.ended(to, is_answered, env.gossip.view(self.index, env.now).of(to), env.moment());
    }
}
