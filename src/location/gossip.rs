//! The failure detector: SWIM (Das et al. 2002), by the `foca` crate.
//!
//! `foca` does no I/O. Its packets travel in the location service's `Gossip` call, and the agent's event loop runs its
//! timers.
//!
//! **Identity.** A node is known here by its id, its generation and its address. The generation grows with each
//! restart, and when a node finds out that it was wrongly declared down. Of two identities with one id, the higher
//! generation wins, so old news about a node can't override its return.
//!
//! **Untrusted packets.** Anyone who reaches the port can send a packet. A packet is passed on to `foca` only if its
//! source is the member that made the call. Updates about nodes outside the installed layout are removed from it. So
//! `foca` never stores or probes more nodes than the ring has.
//!
//! A node may not have installed the layout in which the sender became a member. Then it drops the sender's packets at
//! first. But each call also carries the sender's epoch, so the node soon fetches that layout.

use crate::core::ring::node::{Address, Generation, Liveness, NodeId};
use bytes::{Buf, Bytes};
use foca::{
    AccumulatingRuntime, Codec, Foca, Header, Identity as FocaIdentity, Member, Message, NoCustomBroadcast,
    OwnedNotification, PeriodicParams, PostcardCodec, State, Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;
use tokio::time::Instant;

/// One generation of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    id: u128,
    generation: Generation,
    address: String,
}

impl Identity {
    /// The identity of a node in one generation.
    pub fn new(id: NodeId, generation: Generation, address: &Address) -> Self {
        Identity { id: id.0, generation, address: address.to_string() }
    }
}

impl FocaIdentity for Identity {
    type Addr = u128;

    fn renew(&self) -> Option<Self> {
        Some(Identity { generation: self.generation + 1, ..self.clone() })
    }

    fn addr(&self) -> u128 {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

/// How often each node probes another one. A dead node is suspected after one or two such periods.
const PROBE_PERIOD: Duration = Duration::from_secs(1);

/// How long a node waits for the answer to a probe before it asks others to probe as well. That is twice the longest
/// round trip that a ring should have, and about what a process on an overloaded machine needs.
pub(super) const PROBE_RTT: Duration = Duration::from_millis(400);

/// How long a suspect has time to refute the suspicion before it counts as down.
const SUSPECT_TO_DOWN: Duration = Duration::from_secs(3);

/// How long a member of which gossip knows nothing counts as up. Gossip needs about this long to notice a dead one.
const GRACE: Duration = Duration::from_secs(4);

/// Packets travel in gRPC messages, so they may be larger than a UDP datagram.
const MAX_PACKET_BYTES: usize = 64 << 10;

/// How far the generation of a node that is not down may jump. Gossip notices within seconds that a node has ended, and
/// a node can't restart more often than this in that time.
const MAX_GENERATION_JUMP: Generation = 8;

/// How often each node passes a piece of news on. With `k` times, each of the others misses it with a chance of about
/// e^-k. So it grows with the ring, or some member would miss a death until it probes that node itself.
fn transmissions(members: usize) -> NonZeroU8 {
    NonZeroU8::new((2 * members.max(1).ilog2()).max(10) as u8).unwrap_or(NonZeroU8::MIN)
}

fn config(members: usize) -> foca::Config {
    let every = |frequency, members| {
        let num_members = NonZeroUsize::new(members).unwrap_or(NonZeroUsize::MIN);
        Some(PeriodicParams { frequency, num_members })
    };
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        suspect_to_down_after: SUSPECT_TO_DOWN,
        max_packet_size: NonZeroUsize::new(MAX_PACKET_BYTES).unwrap_or(NonZeroUsize::MIN),
        max_transmissions: transmissions(members),
        notify_down_members: true,
        periodic_gossip: every(Duration::from_millis(200), 3),
        periodic_announce_to_down_members: every(Duration::from_secs(2), 2),
        ..foca::Config::simple()
    }
}

/// What the failure detector asks the agent to do.
#[derive(Debug, Default)]
pub struct Errands {
    /// Packets to send.
    pub packets: Vec<Packet>,
    /// Timers to start. When one runs out, it goes to [`Gossip::timer`].
    pub timers: Vec<(Duration, Timer<Identity>)>,
    /// The node's new generation, after it was wrongly declared down. It must be durable before the packets are sent.
    pub renewed: Option<Generation>,
}

/// A packet from one failure detector to another.
#[derive(Debug)]
pub struct Packet {
    /// The receiver.
    pub to: NodeId,
    /// The receiver's address.
    pub address: Address,
    /// The content, encoded by `foca`.
    pub bytes: Bytes,
    /// If this node suspects the receiver: the receiver's incarnation in the suspicion.
    pub suspected: Option<u16>,
}

/// The address that the sender of a packet gives as its own.
pub(super) fn sender_of(packet: &[u8]) -> Option<Address> {
    let header: Header<Identity> = PostcardCodec.decode_header(packet).ok()?;
    header.src.address.parse().ok()
}

/// When a member is believed that a node is suspect or down. One behind a slow link misses the answers of all. Its
/// verdicts would take the quorum from those that reach each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Believed {
    Always,
    /// Only if it is this node, which has to take a new generation before that member listens to it again.
    AboutMe,
    Never,
}

/// The failure detector of one node.
pub struct Gossip {
    foca: Foca<Identity, PostcardCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    /// The members that have answered a probe of this node through a third one.
    answered_indirectly: BTreeSet<NodeId>,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("identity", self.foca.identity()).finish_non_exhaustive()
    }
}

impl Gossip {
    /// A failure detector that knows no other node yet.
    pub fn new(identity: Identity, seed: u64) -> Self {
        let foca = Foca::new(identity, config(1), StdRng::seed_from_u64(seed), PostcardCodec);
        Gossip { foca, runtime: AccumulatingRuntime::new(), answered_indirectly: BTreeSet::new() }
    }

    /// Handles a packet from a call of `from`. Updates about nodes that aren't members, or with an impossible
    /// generation, are ignored. So is the whole packet if it is malformed or its source isn't the member `from`.
    pub fn receive(&mut self, from: NodeId, packet: &[u8], is_member: impl Fn(NodeId) -> bool) {
        self.hear(from, packet, is_member, Believed::Always);
    }

    /// The same for a sender whose verdicts may be wrong.
    pub(super) fn hear(
        &mut self,
        from: NodeId,
        packet: &[u8],
        is_member: impl Fn(NodeId) -> bool,
        verdicts: Believed,
    ) {
        let Some((message, packet)) = self.sifted(from, packet, is_member, verdicts) else {
            return tracing::debug!(%from, "ignored a gossip packet that is malformed or not from a member");
        };
        if let Message::ForwardedAck { origin, .. } = message {
            self.answered_indirectly.insert(NodeId(origin.id));
        }
        if let Err(error) = self.foca.handle_data(&packet, &mut self.runtime) {
            tracing::debug!(%error, "ignored a gossip packet");
        }
    }

    /// Whether a member has ever answered this node through a third one. That it is up says less: gossip may not have
    /// noticed its death yet.
    pub(super) fn has_answered_indirectly(&self, id: NodeId) -> bool {
        self.answered_indirectly.contains(&id)
    }

    /// The packet's message, and the packet without the updates to ignore; `None` if all of it is to be ignored. A
    /// packet is a header, the number of updates in two bytes, and the updates.
    fn sifted(
        &self,
        from: NodeId,
        packet: &[u8],
        is_member: impl Fn(NodeId) -> bool,
        verdicts: Believed,
    ) -> Option<(Message<Identity>, Vec<u8>)> {
        let believed = |identity: &Identity| is_member(NodeId(identity.id)) && self.is_possible(identity);
        let mut rest = packet;
        let header: Header<Identity> = PostcardCodec.decode_header(&mut rest).ok()?;
        let third = match &header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => Some(origin),
            _ => None,
        };
        if header.src.id != from.0 || !believed(&header.src) || !third.is_none_or(believed) {
            return None;
        }
        if header.message == Message::TurnUndead && verdicts == Believed::Never {
            return None;
        }
        let mut sifted = packet[..packet.len() - rest.len()].to_vec();
        if rest.len() < 2 {
            sifted.extend_from_slice(rest);
            return Some((header.message, sifted));
        }
        let (mut kept, mut updates) = (0u16, Vec::new());
        for _ in 0..rest.get_u16() {
            let before = rest;
            let update: Member<Identity> = PostcardCodec.decode_member(&mut rest).ok()?;
            let is_about_me = update.id().id == self.foca.identity().id;
            let counts = match update.state() {
                _ if update.id().id == from.0 => true,
                State::Alive => true,
                // A suspicion is refuted at no cost.
                State::Suspect if is_about_me => true,
                State::Down if is_about_me => verdicts != Believed::Never,
                State::Suspect | State::Down => verdicts == Believed::Always,
            };
            if believed(update.id()) && counts {
                kept += 1;
                updates.extend_from_slice(&before[..before.len() - rest.len()]);
            }
        }
        sifted.extend_from_slice(&kept.to_be_bytes());
        sifted.extend_from_slice(&updates);
        sifted.extend_from_slice(rest);
        Some((header.message, sifted))
    }

    /// Whether a node can be at this generation. A forged packet with a huge generation would otherwise override all
    /// real news about that node.
    ///
    /// The generation rises by one with each restart. So a node that answers probes can't be far ahead of the
    /// generation that is known here. Only a node that was down may be, because it may have restarted often in the
    /// meantime.
    fn is_possible(&self, identity: &Identity) -> bool {
        let me = self.foca.identity();
        let known = match identity.id == me.id {
            true => Some(me),
            false => self.foca.iter_members().map(Member::id).find(|known| known.id == identity.id),
        };
        known.is_none_or(|known| identity.generation <= known.generation.saturating_add(MAX_GENERATION_JUMP))
    }

    /// Removes all nodes that are no longer members.
    pub fn forget_strangers(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.answered_indirectly.retain(|id| is_member(*id));
        let known = self.foca.iter_membership_state().map(Member::id);
        let strangers: Vec<Identity> = known.filter(|id| !is_member(NodeId(id.id))).cloned().collect();
        for stranger in strangers {
            // `foca` only removes nodes that are down. This isn't gossiped to others.
            let down = std::iter::once(Member::down(stranger.clone()));
            if let Err(error) = self.foca.apply_many(down, false, &mut self.runtime) {
                tracing::debug!(%error, "could not remove a former member from gossip");
            }
            self.timer(Timer::RemoveDown(stranger));
        }
    }

    /// Refutes the suspicion of another node, which suspects this node at this incarnation.
    ///
    /// `foca` gossips a suspicion only a few times. It also drops the timer that would turn a suspicion into "down" if
    /// the suspecting node is itself declared down. Then the suspicion would stay for ever. So each packet to a suspect
    /// also carries the suspicion, and the suspect refutes it here.
    pub fn refute(&mut self, incarnation: u16) {
        let suspect = Member::new(self.foca.identity().clone(), incarnation, State::Suspect);
        if let Err(error) = self.foca.apply_many(std::iter::once(suspect), true, &mut self.runtime) {
            tracing::debug!(%error, "could not refute a suspicion");
        }
    }

    /// Starts the timers again after this node has got a new generation. `foca` drops them then, and starts them only
    /// when an update arrives. If this happened to all nodes at once, none would ever send a probe again.
    fn probe_again(&mut self) {
        if let Err(error) = self.foca.apply_many(std::iter::empty(), true, &mut self.runtime) {
            tracing::debug!(%error, "could not restart the failure detector");
        }
    }

    /// The incarnation at which this node suspects another one.
    fn suspected(&self, identity: &Identity) -> Option<u16> {
        let mut members = self.foca.iter_membership_state();
        let suspect = members.find(|m| m.id() == identity && m.state() == State::Suspect)?;
        Some(suspect.incarnation())
    }

    /// Handles a timer that ran out.
    pub fn timer(&mut self, timer: Timer<Identity>) {
        let resized = self.foca.set_config(config(self.foca.num_members()));
        if let Err(error) = resized.and(self.foca.handle_timer(timer, &mut self.runtime)) {
            tracing::debug!(%error, "ignored a gossip timer");
        }
    }

    /// Announces this node to another one. Its id and address are enough for that.
    pub fn greet(&mut self, id: NodeId, address: &Address) {
        if let Err(error) = self.foca.announce(Identity::new(id, 0, address), &mut self.runtime) {
            tracing::debug!(%error, "could not greet a node");
        }
    }

    /// Tells the others that this node stops, so that they needn't find out by themselves.
    pub fn farewell(&mut self) {
        if let Err(error) = self.foca.leave_cluster(&mut self.runtime) {
            tracing::debug!(%error, "could not tell the others that this node stops");
        }
    }

    /// Takes what the agent has to do now.
    pub fn errands(&mut self) -> Errands {
        let mut errands = Errands::default();
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::Rejoin(identity) => {
                    errands.renewed = Some(identity.generation);
                    self.probe_again();
                }
                notification => tracing::debug!(?notification, "gossip"),
            }
        }
        while let Some((to, packet)) = self.runtime.to_send() {
            if let Ok(address) = to.address.parse() {
                let suspected = self.suspected(&to);
                errands.packets.push(Packet { to: NodeId(to.id), address, bytes: packet, suspected });
            }
        }
        while let Some(timer) = self.runtime.to_schedule() {
            errands.timers.push(timer);
        }
        errands
    }

    /// All nodes that gossip knows.
    pub fn seen(&self) -> HashMap<NodeId, Seen> {
        let seen = |member: &Member<Identity>| {
            let (identity, liveness) = (member.id(), liveness_of(member));
            let address = identity.address.parse().ok()?;
            Some((NodeId(identity.id), Seen { liveness, address, generation: identity.generation }))
        };
        self.foca.iter_membership_state().filter_map(seen).collect()
    }

    /// Whether this is what [`Gossip::seen`] would return.
    pub(super) fn has_seen(&self, seen: &HashMap<NodeId, Seen>) -> bool {
        let is_seen = |member: &Member<Identity>| {
            let Identity { id, generation, address } = member.id();
            seen.get(&NodeId(*id)).is_some_and(|it| {
                (it.liveness, it.generation, it.address.as_str())
                    == (liveness_of(member), *generation, address)
            })
        };
        self.foca.iter_membership_state().count() == seen.len()
            && self.foca.iter_membership_state().all(is_seen)
    }
}

fn liveness_of(member: &Member<Identity>) -> Liveness {
    match member.state() {
        State::Alive => Liveness::Up,
        State::Suspect => Liveness::Suspect,
        State::Down => Liveness::Down,
    }
}

/// What gossip knows of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    /// Whether it is up, suspect or down.
    pub liveness: Liveness,
    /// Its address, as it last announced it.
    pub address: Address,
    /// Its generation.
    pub generation: Generation,
}

/// What this node knows of the other members. The agent publishes a new copy after each change.
#[derive(Debug, Default, Clone)]
pub struct Members {
    /// What gossip knows.
    pub seen: HashMap<NodeId, Seen>,
    /// The last known addresses, from gossip or from a search.
    pub addresses: BTreeMap<NodeId, Address>,
    /// When each member was first in a layout here. Gossip should know it soon after.
    pub expected: HashMap<NodeId, Instant>,
    /// When each member last sent a request or an answer to this node.
    pub heard: HashMap<NodeId, Instant>,
}

impl Members {
    /// Whether a node is up, suspect or down. A new member counts as up until gossip has had time to reach it.
    pub fn liveness(&self, id: NodeId) -> Liveness {
        match (self.seen.get(&id), self.expected.get(&id)) {
            (Some(seen), _) => seen.liveness,
            (None, Some(since)) if since.elapsed() >= GRACE => Liveness::Down,
            (None, _) => Liveness::Up,
        }
    }

    /// The nodes that gossip has not reached, or doesn't call up. All others [are up](Members::liveness).
    pub(super) fn doubtful(&self) -> Vec<NodeId> {
        let unseen = self.expected.keys().filter(|id| !self.seen.contains_key(id));
        let not_up = self.seen.iter().filter(|(_, seen)| seen.liveness != Liveness::Up).map(|(id, _)| id);
        unseen.chain(not_up).copied().collect()
    }

    /// Replaces what gossip knows.
    pub fn see(&mut self, seen: HashMap<NodeId, Seen>) {
        for (id, now) in &seen {
            // Only a changed address is news. An unchanged one may be older than one that a search found.
            if self.seen.get(id).is_none_or(|before| before.address != now.address) {
                self.addresses.insert(*id, now.address.clone());
            }
        }
        self.seen = seen;
    }

    /// The last known address of a node.
    pub fn address(&self, id: NodeId) -> Option<&Address> {
        self.addresses.get(&id)
    }

    /// Whether gossip knows a later generation of a node than this one.
    pub fn outlived(&self, id: NodeId, generation: Generation) -> bool {
        self.seen.get(&id).is_some_and(|seen| seen.generation > generation)
    }

    /// When a node last sent anything to this one.
    pub fn last_heard(&self, id: NodeId) -> Option<Instant> {
        self.heard.get(&id).copied()
    }
}

#[cfg(test)]
mod large_ring;

#[cfg(test)]
mod tests {
    use super::*;

    const ANYBODY: fn(NodeId) -> bool = |_| true;

    fn identity(id: u16) -> Identity {
        Identity::new(NodeId(id.into()), 1, &format!("127.0.0.1:{id}").parse().unwrap())
    }

    /// Lets all timers run out.
    fn time_out(gossip: &mut Gossip, errands: Errands) -> Errands {
        errands.timers.into_iter().for_each(|(_, timer)| gossip.timer(timer));
        gossip.errands()
    }

    fn liveness(gossip: &Gossip, id: u128) -> Liveness {
        gossip.seen()[&NodeId(id)].liveness
    }

    #[test]
    fn a_suspicion_is_refuted_even_if_its_gossip_was_lost_and_its_timer_dropped() {
        let (mut one, mut two) = (Gossip::new(identity(1), 1), Gossip::new(identity(2), 2));
        one.greet(NodeId(2), &"127.0.0.1:2".parse().unwrap());
        one.errands().packets.iter().for_each(|packet| two.receive(NodeId(1), &packet.bytes, ANYBODY));
        two.errands().packets.iter().for_each(|packet| one.receive(NodeId(2), &packet.bytes, ANYBODY));
        // From now on the packets of `one` are lost. It suspects `two`, which doesn't hear of it.
        let mut errands = one.errands();
        while liveness(&one, 2) == Liveness::Up {
            errands = time_out(&mut one, errands);
        }
        // Meanwhile the others declare `one` down, and it comes back with a new generation.
        let down = Member::down(one.foca.identity().clone());
        one.foca.apply_many(std::iter::once(down), true, &mut one.runtime).unwrap();
        errands = time_out(&mut one, errands);
        assert_eq!(liveness(&one, 2), Liveness::Suspect, "the timer of the suspicion was dropped");
        let suspected =
            errands.packets[0].suspected.expect("each packet to the suspect carries the suspicion");
        two.refute(suspected);
        two.greet(NodeId(1), &"127.0.0.1:1".parse().unwrap());
        two.errands().packets.iter().for_each(|packet| one.receive(NodeId(2), &packet.bytes, ANYBODY));
        assert_eq!(liveness(&one, 2), Liveness::Up);
        // A late packet with the same suspicion changes nothing.
        two.refute(suspected);
        assert!(one.errands().packets.iter().all(|packet| packet.suspected.is_none()));
    }

    #[test]
    fn a_node_that_was_wrongly_declared_down_starts_probing_again() {
        let (mut one, mut two) = (Gossip::new(identity(1), 1), Gossip::new(identity(2), 2));
        one.greet(NodeId(2), &"127.0.0.1:2".parse().unwrap());
        one.errands().packets.iter().for_each(|packet| two.receive(NodeId(1), &packet.bytes, ANYBODY));
        two.errands().packets.iter().for_each(|packet| one.receive(NodeId(2), &packet.bytes, ANYBODY));
        let mut errands = one.errands();
        while liveness(&one, 2) != Liveness::Down {
            errands = time_out(&mut one, errands);
        }
        // The first packet that `two` gets after a while says that it is down.
        two.errands();
        let verdict = &errands.packets.last().unwrap().bytes;
        two.hear(NodeId(1), verdict, ANYBODY, Believed::Never);
        assert_eq!(two.errands().renewed, None, "while its calls to that node fail");
        two.receive(NodeId(1), verdict, ANYBODY);
        let errands = two.errands();
        assert_eq!(errands.renewed, Some(2));
        assert!(errands.timers.iter().any(|(_, timer)| matches!(timer, Timer::ProbeRandomMember(_))));
    }

    /// The packet with which a node greets another one.
    fn greeting(id: u128, generation: Generation, to: u128) -> Bytes {
        let me = Identity::new(NodeId(id), generation, &"127.0.0.1:9".parse().unwrap());
        let mut gossip = Gossip::new(me, 9);
        gossip.greet(NodeId(to), &"127.0.0.1:8".parse().unwrap());
        gossip.errands().packets.remove(0).bytes
    }

    #[test]
    fn packets_of_nodes_that_are_not_members_are_ignored() {
        let mut one = Gossip::new(identity(1), 1);
        let members = |id: NodeId| id.0 <= 3;
        for stranger in 100..200 {
            one.receive(NodeId(stranger), &greeting(stranger, 1, 1), members);
            one.receive(NodeId(2), &greeting(stranger, 1, 1), members);
        }
        assert!(one.seen().is_empty() && one.errands().packets.is_empty());
        one.receive(NodeId(2), &greeting(2, 1, 1), members);
        assert_eq!((liveness(&one, 2), one.errands().packets.len()), (Liveness::Up, 1));
    }

    #[test]
    fn updates_about_nodes_that_are_not_members_are_ignored_and_the_others_count() {
        let (mut one, mut two) = (Gossip::new(identity(1), 1), Gossip::new(identity(2), 2));
        for id in [3, 100, 101] {
            two.receive(NodeId(id), &greeting(id, 1, 2), ANYBODY);
        }
        two.errands();
        // `two` answers a greeting with all nodes that it knows.
        one.greet(NodeId(2), &"127.0.0.1:2".parse().unwrap());
        two.receive(NodeId(1), &one.errands().packets[0].bytes, ANYBODY);
        let told = two.errands().packets.remove(0).bytes;
        one.receive(NodeId(2), &told, |id| id.0 <= 3);
        assert_eq!((one.seen().len(), liveness(&one, 3)), (2, Liveness::Up));
        // With a newer layout, in which these nodes are members, the same packet counts.
        one.receive(NodeId(2), &told, ANYBODY);
        assert_eq!(one.seen().len(), 4);
        // When they are no longer members, they are removed.
        one.forget_strangers(|id| id.0 <= 3);
        assert_eq!((one.seen().len(), liveness(&one, 3)), (2, Liveness::Up));
        one.forget_strangers(|id| id.0 == 1);
        assert!(one.seen().is_empty());
        let errands = one.errands();
        assert!(time_out(&mut one, errands).packets.is_empty(), "no node is left to probe");
    }

    #[test]
    fn a_distant_node_is_not_believed_that_a_third_one_is_down() {
        for (verdicts, expected) in [(Believed::Always, Liveness::Down), (Believed::AboutMe, Liveness::Up)] {
            let (mut one, mut far) = (Gossip::new(identity(1), 1), Gossip::new(identity(2), 2));
            one.greet(NodeId(2), &"127.0.0.1:2".parse().unwrap());
            far.receive(NodeId(1), &one.errands().packets[0].bytes, ANYBODY);
            one.receive(NodeId(3), &greeting(3, 1, 1), ANYBODY);
            far.errands();
            let third = Identity::new(NodeId(3), 1, &"127.0.0.1:9".parse().unwrap());
            far.foca.apply_many(std::iter::once(Member::down(third)), true, &mut far.runtime).unwrap();
            far.foca.gossip(&mut far.runtime).unwrap();
            one.hear(NodeId(2), &far.errands().packets[0].bytes, ANYBODY, verdicts);
            assert_eq!(liveness(&one, 3), expected);
        }
    }

    #[test]
    fn only_a_live_member_answers_through_a_third_one() {
        for is_alive in [true, false] {
            let mut nodes = [1, 2, 3].map(|id| Gossip::new(identity(id), id.into()));
            for node in &mut nodes {
                let all = [1, 2, 3].map(|id| Member::alive(identity(id)));
                node.foca.apply_many(all.into_iter(), false, &mut node.runtime).unwrap();
            }
            // The first node never reaches the third one, and only its timers run.
            let arrives = |from: u128, to: u128| (from != 3 && to != 3) || (is_alive && from + to == 5);
            let mut timers = Vec::new();
            for _ in 0..8 {
                for from in [1, 2, 3, 2, 1] {
                    let errands = nodes[from as usize - 1].errands();
                    if from == 1 {
                        timers.extend(errands.timers);
                    }
                    for packet in errands.packets.iter().filter(|packet| arrives(from, packet.to.0)) {
                        nodes[packet.to.0 as usize - 1].receive(NodeId(from), &packet.bytes, ANYBODY);
                    }
                }
                // A probe has two timers, and the shorter one asks the others.
                timers.retain(|(_, timer)| {
                    matches!(timer, Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. })
                });
                timers.sort_by_key(|(delay, _)| *delay);
                nodes[0].timer(timers.remove(0).1);
            }
            assert_eq!(nodes[0].has_answered_indirectly(NodeId(3)), is_alive);
        }
    }

    #[test]
    fn a_large_jump_of_the_generation_is_believed_only_of_a_node_that_was_down() {
        let mut one = Gossip::new(identity(1), 1);
        let generation = |one: &Gossip| one.seen()[&NodeId(2)].generation;
        for (told, believed) in [(70, 70), (72, 72), (1_000_000, 72), (u64::MAX, 72), (73, 73)] {
            one.receive(NodeId(2), &greeting(2, told, 1), ANYBODY);
            assert_eq!(generation(&one), believed);
        }
        let mut errands = one.errands();
        while liveness(&one, 2) != Liveness::Down {
            errands = time_out(&mut one, errands);
        }
        one.receive(NodeId(2), &greeting(2, 1_000_000, 1), ANYBODY);
        assert_eq!((generation(&one), liveness(&one, 2)), (1_000_000, Liveness::Up));
    }

    #[test]
    fn a_member_is_doubtful_unless_gossip_calls_it_up() {
        let expected = [1, 2, 3].map(|id| (NodeId(id), Instant::now())).into();
        let mut members = Members { expected, ..Members::default() };
        let seen = |liveness| Seen { liveness, address: "127.0.0.1:1".parse().unwrap(), generation: 1 };
        members.see([(NodeId(1), seen(Liveness::Up)), (NodeId(2), seen(Liveness::Suspect))].into());
        assert_eq!(members.doubtful(), [NodeId(3), NodeId(2)]);
        members.see([1, 2, 3].map(|id| (NodeId(id), seen(Liveness::Up))).into());
        assert_eq!(members.doubtful(), []);
    }
}
