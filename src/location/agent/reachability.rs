//! Finds out which members this node can't [reach](crate::core::ring::reachability). Tells the census, the log and the
//! other members of that, and of its slow and broken links.

use super::Agent;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::probes::LinkReport;
use crate::location::gossip::{Believed, PROBE_RTT, Packet};
use bytes::Bytes;
use std::sync::Arc;

impl Agent {
    pub(super) fn answered(&mut self, id: NodeId) {
        self.unanswered.remove(&id);
        self.reachability.answered(id);
    }

    pub(super) fn unanswered(&mut self, id: NodeId) {
        self.unanswered.insert(id);
        // `Members::liveness` would count a stopped member as up for a while after this node's start.
        if let Some(seen) = self.members.seen.get(&id) {
            self.reachability.failed(id, seen.liveness, self.now());
        }
    }

    /// Sends gossip without news to the members whose last call has failed.
    pub(super) fn call_failing(&self) {
        self.call(self.reachability.failing());
    }

    fn call(&self, members: impl Iterator<Item = NodeId>) {
        let packets = members.filter_map(|to| {
            Some(Packet { to, address: self.location.address_of(to)?, bytes: Bytes::new(), suspected: None })
        });
        self.send_packets(packets);
    }

    /// How far the verdicts of a member count, by its link.
    pub(super) fn believed(&self, member: NodeId) -> Believed {
        match self.links.slow.get(&member) {
            _ if self.unanswered.contains(&member) => Believed::Never,
            Some(round_trip) if *round_trip >= PROBE_RTT => Believed::AboutMe,
            _ => Believed::Always,
        }
    }

    /// Calls all members if this node's links have changed, so that they soon know the same topology.
    pub(super) fn publish_links(&mut self, layout: &Layout, links: Arc<LinkReport>) {
        if links == self.links {
            return;
        }
        let before = std::mem::replace(&mut self.links, links);
        let is_there = |id: &NodeId| layout.is_member(*id) && self.members.liveness(*id) != Liveness::Down;
        let is_reached = |id: &&NodeId| is_there(id) && !self.unanswered.contains(id);
        for name in
            self.links.broken.difference(&before.broken).filter(is_reached).map(|id| self.name_of(*id))
        {
            tracing::warn!(
                target: "thrifty::news",
                "{name} answers gossip, but this node's records don't reach it: check the MTU and the bandwidth of the link"
            );
        }
        for id in before.broken.difference(&self.links.broken).filter(is_reached) {
            news!("this node's records reach {} again", self.name_of(*id));
        }
        self.call(layout.ids().filter(|id| *id != self.state.id && is_there(id)));
    }

    pub(super) fn publish_reachability(&mut self, layout: &Layout) {
        let is_gone = |id| !layout.is_member(id) || self.members.liveness(id) == Liveness::Down;
        self.reachability.forget(is_gone);
        self.unanswered.retain(|id| layout.is_member(*id));
        let now = Arc::new(self.reachability.unreachable());
        let before = self.location.shared.unreachable.swap(now.clone());
        for name in now.difference(&before).map(|id| self.name_of(*id)) {
            tracing::warn!(target: "thrifty::news", "{name} seems to be up, but this node can't reach it: check the network");
        }
        for id in before.difference(&now).filter(|id| !is_gone(**id)) {
            news!("this node reaches {} again", self.name_of(*id));
        }
        self.location.look_at_links(layout);
    }
}
