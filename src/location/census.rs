//! Keeps what the members say about their copies, and takes the core's [`Census`] from it.

use super::{Address, Layout, Location, NodeId};
use crate::core::ring::census::{Census, Reroutes, Topology, Vitals};
use crate::core::ring::layout::Kind;
#[cfg(feature = "store")]
use crate::core::ring::probes::LinkReport;
use crate::wire::channel::Channel;
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A topology, with what follows from it for this node.
#[derive(Debug)]
pub(crate) struct KnownTopology {
    pub(crate) topology: Topology,
    /// The members to which this node has a broken link.
    broken: BTreeSet<NodeId>,
}

impl Location {
    /// The state of this node's copies.
    pub(crate) fn vitals(&self) -> Vitals {
        let host = self.shared.holdings.0.upgrade();
        let mut vitals = host.map(|it| Vitals { is_full: it.is_full(), ..it.vitals() }).unwrap_or_default();
        let gathered = self.progress().map_or(0, |progress| progress.steps.load(Ordering::Relaxed));
        vitals.steps = vitals.steps.saturating_add(gathered);
        vitals.unreachable = self.shared.unreachable.load_full();
        vitals.links = self.shared.links.load_full();
        self.gauged(vitals)
    }

    /// Whether this node is full, or gossip says so of another one.
    #[cfg(feature = "store")]
    pub(crate) fn is_any_full(&self) -> bool {
        let is_member = |id| self.layout().is_some_and(|layout| layout.is_member(id));
        self.shared.holdings.0.upgrade().is_some_and(|host| host.is_full())
            || self.heard_vitals().iter().any(|(id, vitals)| vitals.is_full && is_member(*id))
    }

    /// The census by gossip.
    pub(crate) fn census(&self, layout: &Layout) -> Census {
        let mut all = BTreeMap::new();
        self.each_vitals(layout, &self.vitals(), |id, vitals| all.extend(vitals.map(|it| (id, it.clone()))));
        Census::new(layout, |id| self.liveness(id), all)
    }

    /// The census for metrics. It doesn't assume that a member is up before gossip has reached it. Nor does it trust
    /// the last vitals of one that this node can't reach.
    #[cfg(feature = "store")]
    pub(crate) fn confirmed_census(&self, layout: &Layout) -> Census {
        let (members, mut census) = (self.shared.members.load(), self.census(layout));
        let unreachable = self.shared.unreachable.load();
        let is_reached = |id: &NodeId| members.seen.contains_key(id) && !unreachable.contains(id);
        let unreached = layout.ids().filter(|id| *id != self.me() && !is_reached(id));
        census.silent.extend(unreached.filter(|id| !census.down.contains(id)));
        census
    }

    /// What gossip knows of a member. One that it has not reached yet counts as down.
    #[cfg(feature = "store")]
    pub(crate) fn confirmed_liveness(&self, id: NodeId) -> super::Liveness {
        self.shared.members.load().seen.get(&id).map_or(super::Liveness::Down, |seen| seen.liveness)
    }

    /// Sets what this node says about its links.
    #[cfg(feature = "store")]
    pub(crate) fn report_links(&self, links: LinkReport) {
        self.shared.links.store(Some(links.into()));
    }

    /// The ring's topology, while some link is slow or broken.
    pub(crate) fn topology(&self) -> Option<Arc<KnownTopology>> {
        self.shared.topology.load_full()
    }

    /// The round trip for which timeouts have to allow.
    pub(crate) fn round_trip(&self) -> Duration {
        self.topology().map_or(Duration::ZERO, |known| known.topology.round_trip())
    }

    /// The members that are passed over because of their links.
    pub(crate) fn reroutes(&self) -> MutexGuard<'_, Reroutes> {
        self.shared.reroutes.lock()
    }

    /// The connection to a member for a call with a large answer. On a broken link that answer would block the connection
    /// of gossip, so it gets one of its own.
    pub(crate) fn channel_for_answers(&self, id: NodeId, address: &Address) -> Channel {
        let is_broken = self.topology().is_some_and(|known| known.broken.contains(&id));
        if is_broken { self.connect(address) } else { self.peers().channel(address) }
    }

    /// Decides which members get layouts apart from gossip. None does in a ring of the location service, which probes
    /// no links: a claimant with a wrong MTU is not [passed over](Census::isolated), so it has to seem down.
    pub(super) fn separate_layouts(&self, layout: &Layout) {
        let (known, mut apart) = (self.topology(), self.peers().apart());
        apart.extend(known.iter().flat_map(|known| &known.broken).filter_map(|id| self.address_of(*id)));
        if !apart.is_empty() {
            let is_allowed = layout.kind == Kind::Store;
            let members = BTreeSet::from_iter(layout.ids().filter_map(|id| self.address_of(id)));
            apart.retain(|address| is_allowed && members.contains(address));
        }
    }

    /// Takes the topology again.
    pub(super) fn look_at_links(&self, layout: &Layout) {
        let is_reported = !self.shared.unreachable.load().is_empty()
            || self.shared.links.load().as_deref().is_some_and(|own| *own != Default::default())
            || self.heard_vitals().values().any(Vitals::reports_links);
        let topology = is_reported.then(|| self.census(layout)).and_then(Topology::of);
        self.reroutes().follow(topology.as_ref(), layout, self.shared.started.elapsed());
        if self.topology().as_ref().map(|known| &known.topology) != topology.as_ref() {
            let known =
                |topology: Topology| KnownTopology { broken: topology.broken_at(self.me()), topology };
            self.shared.topology.store(topology.map(known).map(Arc::new));
        }
    }

    /// Shows what each member has last said about its copies. `own` is that of this node.
    pub(super) fn each_vitals(
        &self,
        layout: &Layout,
        own: &Vitals,
        mut show: impl FnMut(NodeId, Option<&Vitals>),
    ) {
        let heard = self.heard_vitals();
        layout.ids().for_each(|id| show(id, if id == self.me() { Some(own) } else { heard.get(&id) }));
    }

    /// The census by the answers that the members give now. Those that went down within `lately` count as silent,
    /// because they may be restarting.
    #[cfg(feature = "store")]
    pub(crate) async fn ask_census(&self, layout: &Layout, lately: Duration) -> Census {
        let nodes = super::service::Service::new(self.clone()).ask_all(layout).await;
        let (mut census, members) = (crate::wire::convert::census(&nodes), self.shared.members.load());
        let was_heard = |id: &NodeId| members.last_heard(*id).is_some_and(|at| at.elapsed() < lately);
        census.silent.extend(census.down.iter().copied().filter(was_heard));
        census.down = &census.down - &census.silent;
        census
    }

    /// Keeps what a member has said with its gossip.
    pub(super) fn hear_vitals(&self, layout: &Layout, from: NodeId, vitals: Vitals) {
        let mut heard = self.heard_vitals();
        heard.insert(from, vitals);
        if heard.len() >= layout.members.len() {
            heard.retain(|id, _| layout.is_member(*id));
        }
    }

    fn heard_vitals(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vitals>> {
        self.shared.vitals.lock()
    }
}
