//! The failure detector: which other nodes answer this one, and which should get no requests for now.
//!
//! Gossip needs a second or more to suspect a node, and a node that only this one can't reach stays up. So the
//! coordinator judges for itself. If a node has not answered for a moment, it gets a *ping*: a question that needs no
//! disk. So a slow sync or a long queue is not taken for a hang. A node is *silent* while it answers neither, or while
//! its link is broken. The time allowed grows with the node's recent delays, and only counts while this process runs.
//!
//! A ping may wait behind a large value on a narrow link. So any bytes from a node count as a sign of life. A node that
//! receives a large request sends some meanwhile.
//!
//! Nodes that are silent or [stalled](super::stall) count as suspect. A wrong suspicion only costs time.

use crate::coordinator::{Failure, Now};
use crate::mutants::{Mutant, planted};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::round_trips::RoundTrips;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that has not answered for this long gets a ping.
pub(crate) const PING_AFTER: Duration = Duration::from_millis(25);

/// A node that has not answered for this long is silent, unless it has been slow lately.
const SILENCE: Duration = Duration::from_millis(100);

/// A slow node has this many times its longest recent delay.
const DELAYS: u32 = 3;

/// The most time that it has. A longer delay was a fault, and says nothing about the next answer.
pub(crate) const LONGEST_SILENCE: Duration = Duration::from_secs(1);

/// The most that the time between two ticks counts. If it is longer, this process may not have read its sockets.
const LONGEST_TICK: Duration = Duration::from_millis(20);

/// How long a node that is stalled gets no requests. The next ones then find out whether it still is.
const AVOID_STALLED: Duration = Duration::from_millis(500);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    peers: BTreeMap<NodeId, Peer>,
    /// The nodes that count as suspect. Each request looks here, and usually there are none.
    avoided: Vec<NodeId>,
    ticked_at: Moment,
}

/// What this node knows about another one.
#[derive(Debug, Default)]
struct Peer {
    heard_at: Option<Moment>,
    /// Since when this node waits for any answer.
    asked_at: Option<Moment>,
    ping: Option<Ping>,
    /// See [`FailureDetector::cut`].
    is_cut: bool,
    delays: RoundTrips,
    stalled_until: Moment,
}

/// The pings that a node has not answered.
#[derive(Clone, Copy, Debug, Default)]
struct Ping {
    last_sent_at: Moment,
    /// How long the first one has had no answer.
    waited: Duration,
    /// A delay that is to be expected, although the node had none lately.
    expected: Duration,
}

impl Peer {
    fn is_silent(&self) -> bool {
        let allowed =
            |ping: Ping| (DELAYS * ping.expected.max(self.delays.longest())).clamp(SILENCE, LONGEST_SILENCE);
        self.is_cut || self.ping.is_some_and(|ping| PING_AFTER + ping.waited >= allowed(ping))
    }
}

impl FailureDetector {
    /// What gossip says about each node, unless this node knows worse.
    pub(crate) fn liveness<'a>(&'a self, now: &'a Now<'_>) -> impl Fn(NodeId) -> Liveness + 'a {
        |id| match (now.liveness)(id) {
            Liveness::Up if self.avoided.contains(&id) => Liveness::Suspect,
            liveness => liveness,
        }
    }

    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.avoided.contains(&node) && self.peers.get(&node).is_some_and(Peer::is_silent)
    }

    pub(crate) fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.avoided.iter().copied().filter(|node| self.is_silent(*node))
    }

    /// Whether it has yet to find out if some node is silent.
    pub(crate) fn is_waiting(&self) -> bool {
        self.peers.values().any(|peer| peer.asked_at.is_some() && !peer.is_silent())
    }

    /// Whether a node has not answered its ping.
    pub(crate) fn is_late(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.ping.is_some() || peer.is_cut)
    }

    /// Whether a node has answered anything within this time.
    pub(crate) fn has_heard(&self, node: NodeId, within: Duration, now: Moment) -> bool {
        self.peers.get(&node).and_then(|it| it.heard_at).is_some_and(|at| now < at + within)
    }

    /// Notes that this node waits for an answer to something that it has sent at this moment.
    pub(crate) fn awaits(&mut self, node: NodeId, sent_at: Moment) {
        let peer = self.peers.entry(node).or_default();
        peer.asked_at.get_or_insert(sent_at.max(peer.heard_at.unwrap_or_default()));
    }

    /// Notes that a node has answered something.
    pub(crate) fn heard(&mut self, node: NodeId, now: Moment) {
        let peer = self.peers.entry(node).or_default();
        let delay = peer.asked_at.take().map(|at| now.saturating_sub(at));
        if let Some(delay) = delay.filter(|delay| *delay < LONGEST_SILENCE && !peer.is_cut) {
            peer.delays.measured(delay.min(LONGEST_SILENCE / DELAYS), now);
        }
        (peer.heard_at, peer.ping, peer.is_cut) = (Some(now), None, false);
        if self.avoided.contains(&node) {
            self.review(now);
        }
    }

    /// Notes the results that the link to a node has reported, by their failures. The link makes some of them itself.
    pub(crate) fn reported<'a>(
        &mut self,
        node: NodeId,
        failures: impl Iterator<Item = Option<&'a Failure>>,
        now: Moment,
    ) {
        let mut is_cut = false;
        for failure in failures {
            match failure {
                Some(Failure::CoordinatorLost(_)) => is_cut = true,
                Some(Failure::Unsent) => {}
                _ => return self.heard(node, now),
            }
        }
        if is_cut {
            self.cut(node, now);
        }
    }

    /// Notes that the link to a node has broken, or that its executor hangs. Further bytes are no sign of life then.
    pub(crate) fn cut(&mut self, node: NodeId, now: Moment) {
        self.awaits(node, now);
        self.peers.entry(node).or_default().is_cut = true;
        self.review(now);
    }

    /// Notes that a node is stalled. It may be this one.
    pub(crate) fn stalled(&mut self, node: NodeId, now: Moment) {
        self.peers.entry(node).or_default().stalled_until = now + AVOID_STALLED;
        self.review(now);
    }

    /// Returns the nodes to ping.
    pub(crate) fn tick(&mut self, me: NodeId, now: &Now<'_>) -> Vec<NodeId> {
        let before = std::mem::replace(&mut self.ticked_at, now.moment);
        let passed = now.moment.saturating_sub(before);
        let mut pinged = Vec::new();
        for (node, Peer { asked_at, ping, is_cut, .. }) in &mut self.peers {
            if let Some(ping) = ping {
                ping.waited += passed.min(LONGEST_TICK);
                if (now.received_at)(*node).is_some_and(|at| at > before)
                    && !planted(Mutant::MovingBytesIgnored)
                {
                    // A transfer stands still for a while whenever a queue drops packets.
                    (ping.waited, ping.expected) = (Duration::ZERO, LONGEST_SILENCE);
                }
            }
            // A node whose link has broken is silent until it answers, so it needs a ping when it is back.
            if *is_cut && !planted(Mutant::CutNodeNeverPinged) {
                asked_at.get_or_insert(before);
            }
            let due = ping.map(|ping| ping.last_sent_at + SILENCE).or(asked_at.map(|at| at + PING_AFTER));
            if (now.liveness)(*node) == Liveness::Down {
                // It gets no pings, so it would be awaited for ever.
                asked_at.take_if(|_| ping.is_none());
            }
            if due.is_some_and(|due| now.moment >= due) && (now.liveness)(*node) != Liveness::Down {
                let first = || Ping { expected: now.distance(me, *node), ..Ping::default() };
                ping.get_or_insert_with(first).last_sent_at = now.moment;
                pinged.push(*node);
            }
        }
        self.review(now.moment);
        pinged
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| is_member(*id));
    }

    fn review(&mut self, now: Moment) {
        let avoided = self.peers.iter().filter(|(_, it)| it.is_silent() || now < it.stalled_until);
        self.avoided = avoided.map(|(id, _)| *id).collect();
    }
}
