//! How the members are, as the sets need to know it.

use crate::core::log::Health;
use crate::core::ring::node::{Liveness, Moment, NodeId};
use crate::core::sets::FreeSpace;
use crate::store::requests::Requests;
use std::collections::BTreeSet;
use std::time::Duration;

/// How often the census is read. Gossip is no quicker.
const REFRESH_EVERY: Duration = Duration::from_millis(250);

/// What the last census has said.
#[derive(Default)]
pub(super) struct Members {
    refresh_at: Moment,
    full: BTreeSet<NodeId>,
    /// Those with less than half of their reserve.
    exhausted: BTreeSet<NodeId>,
    /// Those whose disks hang.
    stalled: BTreeSet<NodeId>,
    /// Those whose links are slow or broken.
    distant: BTreeSet<NodeId>,
}

impl Members {
    /// Reads the census, if that is due.
    pub(super) fn refresh(&mut self, requests: &Requests) {
        let (location, now) = (requests.ring.location(), requests.ring.now());
        let Some(layout) = location.layout().filter(|_| now >= self.refresh_at) else { return };
        let vitals = location.census(&layout).vitals;
        *self = Members {
            refresh_at: now + REFRESH_EVERY,
            full: vitals.iter().filter(|(_, it)| it.is_full).map(|(id, _)| *id).collect(),
            exhausted: vitals.iter().filter(|(_, it)| it.is_exhausted).map(|(id, _)| *id).collect(),
            stalled: vitals.iter().filter(|(_, it)| it.disk_hangs).map(|(id, _)| *id).collect(),
            distant: location.reroutes().passed_over.keys().copied().collect(),
        };
    }

    /// The health of a member that answers.
    pub(super) fn health(&self, node: NodeId) -> Health {
        if self.stalled.contains(&node) {
            Health::Stalled
        } else if self.distant.contains(&node) {
            Health::Distant
        } else {
            Health::Healthy
        }
    }

    /// The health of a node that may be down, or among the `silent` ones.
    pub(super) fn health_of_other(
        &self,
        node: NodeId,
        liveness: &dyn Fn(NodeId) -> Liveness,
        silent: &[NodeId],
    ) -> Health {
        if silent.contains(&node) || liveness(node) == Liveness::Down {
            Health::Unreachable
        } else {
            self.health(node)
        }
    }

    pub(super) fn free_space(&self, node: NodeId) -> FreeSpace {
        if self.exhausted.contains(&node) {
            FreeSpace::Scarce
        } else if self.full.contains(&node) {
            FreeSpace::Reserve
        } else {
            FreeSpace::Plenty
        }
    }
}
