//! What the topology means for each segment. Working that out takes longer than all the rest of a request.

use crate::quick::QuickMap;
use crate::ring::census::{Ranking, Topology};
use crate::ring::token::Segment;
use std::cell::{RefCell, RefMut};

/// A cache for one topology and one layout.
#[derive(Debug, Default)]
pub(super) struct Rankings {
    topology: Option<Topology>,
    by_segment: RefCell<QuickMap<Segment, Ranking>>,
}

impl Rankings {
    /// Forgets all rankings unless they are those of this topology.
    pub(super) fn follow(&mut self, topology: Option<&Topology>) {
        if self.topology.as_ref().map(Topology::identity) != topology.map(Topology::identity) {
            self.topology = topology.cloned();
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.by_segment.get_mut().clear();
    }

    pub(super) fn get(&self, segment: Segment, compute: impl FnOnce() -> Ranking) -> RefMut<'_, Ranking> {
        RefMut::map(self.by_segment.borrow_mut(), |all| all.entry(segment).or_insert_with(compute))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::{Census, Vitals};
    use crate::ring::node::NodeId;
    use crate::ring::probes::LinkReport;
    use crate::testing::ring_of;
    use std::time::Duration;

    /// A ring of three, in which this node is far from the others.
    fn with_far(far: u128) -> Topology {
        let vitals = |id| {
            let slow = (id != far).then_some((NodeId(far), Duration::from_millis(100))).into_iter().collect();
            (
                NodeId(id),
                Vitals {
                    links: Some(LinkReport { slow, ..LinkReport::default() }.into()),
                    ..Vitals::default()
                },
            )
        };
        Topology::of(Census { vitals: [1, 2, 3].map(vitals).into(), ..Census::default() }).unwrap()
    }

    #[test]
    fn a_ranking_is_kept_until_the_topology_changes() {
        let (mut rankings, layout) = (Rankings::default(), ring_of(3, 3, 8));
        let mut last = |topology: &Topology| {
            let (mut all, mut is_new) = ([1, 2, 3].map(NodeId), false);
            rankings.follow(Some(topology));
            let compute = || {
                is_new = true;
                topology.ranking(&layout, Segment(0))
            };
            rankings.get(Segment(0), compute).sort(&mut all, |_| true);
            (all[2].0, is_new)
        };
        let first = with_far(1);
        assert_eq!([last(&first), last(&first), last(&with_far(2))], [(1, true), (1, false), (2, true)]);
    }
}
