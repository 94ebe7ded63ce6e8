//! Which owner leads each [replica set](crate::sets), as far as this node has heard. A wrong guess costs a redirect.

use crate::quick::QuickMap;
use crate::repeat::Window;
use crate::request::quorum::Owners;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, NodeId};
use crate::ring::token::Segment;
use crate::sets::{Placement, Set, SetId};
use std::sync::Arc;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Leaders {
    /// `None` while the ring [awaits its upgrade](Layout::awaits_upgrade), and serves no keys.
    placement: Option<Placement>,
    /// For the sets whose owners have redirected a request. The others are led by their first owners.
    by_set: QuickMap<SetId, NodeId>,
}

impl Leaders {
    pub(super) fn new(layout: &Arc<Layout>) -> Self {
        Leaders {
            placement: layout.has_logs().then(|| Placement::new(layout.clone())),
            by_set: QuickMap::default(),
        }
    }

    pub(super) fn install(&mut self, layout: &Arc<Layout>) {
        self.placement = Leaders::new(layout).placement;
        self.by_set.retain(|_, leader| layout.is_member(*leader));
    }

    /// The set that gets the requests for a segment.
    pub(crate) fn home(&self, segment: Segment) -> &Set {
        &self.placement().home(segment).set
    }

    /// The same for a request with this window. A repeat goes to the set of its first attempt, if that is still known.
    pub(crate) fn target(&self, segment: Segment, window: Option<Window>) -> &Set {
        let first =
            window.filter(|it| it.is_repeat).and_then(|it| self.placement().home_at(segment, it.epoch));
        first.map_or_else(|| self.home(segment), |first| &first.set)
    }

    /// Whether a segment has stayed with its set since the epoch of a window.
    pub(crate) fn has_stayed(&self, segment: Segment, window: Window) -> bool {
        let placement = self.placement();
        placement.home_at(segment, window.epoch.min(placement.epoch())) == Some(placement.home(segment))
    }

    pub(crate) fn leader(&self, set: &Set) -> NodeId {
        self.by_set.get(&set.id()).copied().unwrap_or(set.nodes()[0])
    }

    /// Notes where an owner has redirected a request for this set.
    pub(crate) fn redirected(&mut self, set: SetId, to: NodeId) {
        self.by_set.insert(set, to);
    }

    /// The owners to ask: the leader, and then those that follow it in the set. Suspect ones come last, and those that
    /// are down are left out. All nodes use the same order, so only one owner takes over.
    pub(crate) fn candidates(&self, set: &Set, liveness: &dyn Fn(NodeId) -> Liveness) -> Owners {
        let mut candidates = Owners::from(set.nodes());
        candidates.rotate_left(set.owner(self.leader(set)).unwrap_or(0));
        if candidates.iter().any(|id| liveness(*id) != Liveness::Up) {
            candidates.retain(|id| liveness(*id) != Liveness::Down);
            candidates.sort_by_key(|id| liveness(*id) != Liveness::Up);
        }
        candidates
    }

    fn placement(&self) -> &Placement {
        self.placement.as_ref().expect("a node takes no requests before the upgrade")
    }
}
