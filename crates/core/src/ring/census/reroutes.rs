//! Which first owners don't coordinate because of their links. Clients and scans ask those last, and they don't lead.
//!
//! Finding them ranks the owners of all segments, which takes milliseconds. The topology of a large ring may change
//! with each tick, and nodes that are busy with it make further links seem slow. So the result may lag: the larger the
//! ring, the longer. That only delays the choice of a nearer leader.

use super::Topology;
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between two rankings of all segments is this time, multiplied by the number of members.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(100);

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct Reroutes {
    /// See [`Topology::passed_over`].
    pub passed_over: BTreeMap<NodeId, usize>,
    /// The members that are passed over for most of the segments of which they are the first owner.
    pub distant: BTreeSet<NodeId>,
    /// How often `passed_over` has changed.
    pub changes: u64,
    /// What these follow from.
    source: Option<(Topology, Epoch)>,
    paused_until: Moment,
}

impl Reroutes {
    /// Takes the present topology, unless it is too early for that. To be called with each tick.
    pub fn follow(&mut self, topology: Option<&Topology>, layout: &Layout, now: Moment) {
        let source = topology.map(|it| (it.clone(), layout.epoch));
        if source.is_some() && now < self.paused_until || source == self.source {
            return;
        }
        let passed_over = topology.map(|it| it.passed_over(layout)).unwrap_or_default();
        if source.is_some() {
            self.paused_until = now + PAUSE_PER_MEMBER * layout.members.len() as u32;
        }
        self.changes += u64::from(passed_over != self.passed_over);
        (self.distant, self.passed_over, self.source) = (distant(&passed_over, layout), passed_over, source);
    }
}

fn distant(passed_over: &BTreeMap<NodeId, usize>, layout: &Layout) -> BTreeSet<NodeId> {
    let mut segments = BTreeMap::<NodeId, usize>::new();
    for first in layout.segments.all().filter_map(|segment| layout.coordinators(segment).first().copied()) {
        *segments.entry(first).or_default() += 1;
    }
    passed_over.iter().filter(|(id, count)| 2 * **count > segments[id]).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::{Census, Vitals};
    use crate::ring::probes::LinkReport;
    use crate::testing::ring_of;

    /// All other members of the ring need 100 ms to this one.
    fn with_far(far: u128, ring: &Layout) -> Topology {
        let slow = |id| (id != NodeId(far)).then_some((NodeId(far), Duration::from_millis(100)));
        let links = |id| LinkReport { slow: slow(id).into_iter().collect(), ..LinkReport::default() };
        let vitals = ring.ids().map(|id| (id, Vitals { links: Some(links(id).into()), ..Vitals::default() }));
        Topology::of(Census { vitals: vitals.collect(), ..Census::default() }).unwrap()
    }

    #[test]
    fn a_larger_ring_follows_a_changing_topology_less_often() {
        let changes_in_ten_seconds = |members| {
            let (ring, mut reroutes) = (ring_of(members, 3, 256), Reroutes::default());
            for tick in 0..100 {
                let far = 1 + reroutes.changes % 2;
                reroutes.follow(Some(&with_far(far.into(), &ring)), &ring, Moment::from_millis(100 * tick));
            }
            reroutes.changes
        };
        assert_eq!([5, 50].map(changes_in_ten_seconds), [20, 2]);
    }

    #[test]
    fn a_change_is_taken_after_the_pause_and_the_end_of_all_trouble_at_once() {
        let (ring, mut reroutes) = (ring_of(3, 3, 8), Reroutes::default());
        let steps = [(0, Some(1)), (100, Some(2)), (300, Some(2)), (400, None)];
        let distant = steps.map(|(ms, far)| {
            reroutes.follow(far.map(|far| with_far(far, &ring)).as_ref(), &ring, Moment::from_millis(ms));
            Vec::from_iter(reroutes.distant.iter().map(|id| id.0))
        });
        assert_eq!(distant, [&[1][..], &[1], &[2], &[]]);
    }
}
