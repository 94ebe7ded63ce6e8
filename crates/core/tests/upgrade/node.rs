//! A node's disk, and its process. The process does what a server's agent and store do during an upgrade.

use crate::driver::{Network, NodeReplica, Shell};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::clock::Clock;
use thrifty_core::replica::Replica;
use thrifty_core::replica::engine::batch::METADATA_SLOT;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::healing::Lost;
use thrifty_core::ring::ballot::Vote;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::membership::Membership;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Segment;
use thrifty_core::ring::transition::Patience;
use thrifty_core::ring::upgrade::Marks;
use thrifty_core::upkeep::{Progress, upgrade};

/// Most outages of a run are longer.
const REMOVE_AFTER: Duration = Duration::from_secs(1);

/// What survives the end of a process.
pub(crate) struct Disk {
    pub(crate) engine: Arc<SimulatedEngine>,
    pub(crate) layout: Arc<Layout>,
    pub(crate) vote: Vote<Arc<Layout>>,
    pub(crate) marks: Marks,
}

impl Disk {
    pub(crate) fn new(layout: Arc<Layout>) -> Self {
        Disk { engine: Arc::default(), layout, vote: Vote::default(), marks: Marks::default() }
    }

    /// Loses a segment, or all with the logs. Returns `false` if no other copy counts, so that the node couldn't start
    /// or the upgrade would have to refuse.
    pub(crate) fn damage(&self, me: NodeId, segment: Segment) -> bool {
        if self.layout.segments.all().any(|segment| self.layout.read_owners(segment)[..] == [me]) {
            return false;
        }
        let Some(mut lost) = Lost::all(&self.layout, me) else { return false };
        if segment == METADATA_SLOT.segment {
            lost.slots.insert(METADATA_SLOT);
        } else {
            lost.slots.retain(|slot| slot.segment == segment);
        }
        self.engine.lose(lost);
        true
    }
}

/// A running node.
pub(crate) struct Process {
    pub(crate) membership: Membership,
    pub(crate) replica: Arc<NodeReplica>,
    /// Whether it runs the earlier program. It then only votes and reports.
    pub(crate) is_old: bool,
    network: Network,
    merge: Option<LocalBoxFuture<'static, bool>>,
}

impl Process {
    pub(crate) fn start(me: NodeId, disk: &Disk, is_old: bool, network: &Network) -> Self {
        let patience = Patience { remove_after: REMOVE_AFTER, ..Patience::default() };
        let mut membership = Membership::new(me, disk.layout.clone(), disk.vote.clone(), patience);
        if !is_old && !disk.layout.has_logs() {
            membership.await_upgrade(disk.marks);
        }
        let clock = Clock::resume(disk.marks.clock);
        let replica = Arc::new(Replica::new(me, disk.engine.clone(), disk.layout.clone(), clock).unwrap());
        network.state().replicas.insert(me, replica.clone());
        let mut process = Process { membership, replica, is_old, network: network.clone(), merge: None };
        process.apply(&disk.layout);
        process
    }

    /// Switches the replica to a layout that is saved.
    pub(crate) fn apply(&mut self, layout: &Arc<Layout>) {
        self.replica.install(layout.clone());
        self.replica.prepare_for_merge().unwrap();
        self.replica.discard_unmerged().unwrap();
        let shell = Shell { replica: self.replica.clone(), network: self.network.clone() };
        let merging = layout.clone();
        let merge = async move { upgrade::merge(&shell, &merging, &Progress::default()).await };
        self.merge = layout.is_participant(self.replica.id()).then(|| merge.boxed_local());
    }

    /// Takes one step of the merge. Returns its result, if that was the last one.
    pub(crate) fn poll(&mut self) -> Option<bool> {
        let is_complete = self.merge.as_mut()?.now_or_never()?;
        self.merge = None;
        self.membership.pull_ended(self.replica.layout().epoch, is_complete);
        Some(is_complete)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.network.state().replicas.remove(&self.replica.id());
    }
}
