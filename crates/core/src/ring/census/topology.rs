//! The topology: what slow and broken links mean for requests.
//!
//! Timeouts allow for the slowest link. Clients and scans avoid a first owner that is far from a quorum. That follows
//! from the [vitals](super::Vitals) alone, so all nodes give the same advice. Wrong advice only costs time, because any
//! owner may coordinate. An owner that is passed over also leaves the lead of its sets to the others.

use super::{Census, Copies};
use crate::mutants::{Mutant, planted};
use crate::request::quorum::{Owners, majority};
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::Segment;
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// An owner is passed over if its quorum takes more than twice as long as the best one's, plus this. It is small,
/// because no link below 10 ms counts anyway.
const MARGIN: Duration = Duration::from_millis(5);

/// Timeouts allow for round trips up to this. Requests avoid a link that is slower, or fail anyway.
const LONGEST_ALLOWED: Duration = Duration::from_millis(300);

/// The census of a ring in which some link is slow or broken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    census: Arc<Census>,
    round_trip: Duration,
}

impl Topology {
    /// `None` if all links are quick and work.
    pub fn of(mut census: Census) -> Option<Self> {
        // These change all the time, and say nothing about routes.
        census.vitals.values_mut().for_each(|it| (it.steps, it.room, it.segment_size) = (0, None, None));
        let reports = census.vitals.iter().filter(|(id, _)| census.answers(**id));
        let slow = reports.filter_map(|(_, vitals)| vitals.links.as_deref()).flat_map(|links| &links.slow);
        let longest = slow.filter(|(to, _)| !census.down.contains(to)).map(|(_, took)| *took).max();
        let mut round_trip = LONGEST_ALLOWED.min(longest.unwrap_or_default());
        if planted(Mutant::TimesAreFixed) {
            round_trip = Duration::ZERO;
        }
        let matters = longest.is_some() || census.has_partial_partition();
        matters.then_some(Topology { census: Arc::new(census), round_trip })
    }

    /// The round trip for which timeouts have to allow: that of the slowest link, up to a limit.
    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// The round trip between two members; zero unless one of them calls the link slow. A short time doesn't count if
    /// the load of the other one may be its cause.
    pub fn distance(&self, one: NodeId, other: NodeId) -> Duration {
        self.census.distance(one, other)
    }

    /// Whether a working link joins two members.
    pub(crate) fn joins(&self, one: NodeId, other: NodeId) -> bool {
        self.census.joins(one, other)
    }

    /// The members to which a node has a broken link, by the report of either end.
    pub fn broken_at(&self, node: NodeId) -> BTreeSet<NodeId> {
        let vitals = self.census.vitals.iter();
        let links = vitals.flat_map(|(from, it)| it.broken().flat_map(move |to| [(*from, to), (to, *from)]));
        links.filter(|(one, _)| *one == node).map(|(_, other)| other).collect()
    }

    /// How long a node needs to hear from a quorum of the good copies of a segment; `None` if it reaches none. Without
    /// such a quorum, reads and deletes still work, so full owners count then.
    pub(crate) fn time_to_quorum(&self, from: NodeId, layout: &Layout, segment: Segment) -> Option<Duration> {
        let among = |count: fn(Copies) -> usize| {
            let counts = |id: &&NodeId| {
                count(self.census.copies(segment, [**id])) > 0 && self.census.joins(from, **id)
            };
            layout.owner_sets(segment).iter().try_fold(Duration::ZERO, |longest, set| {
                let mut times: SmallVec<Duration, 5> =
                    set.owners().iter().filter(counts).map(|id| self.distance(from, *id)).collect();
                times.sort_unstable();
                Some(longest.max(*times.get(majority(set.owners().len()) - 1)?))
            })
        };
        among(|copies| copies.good).or_else(|| among(|copies| copies.readable))
    }

    /// Orders the coordinators of a segment: first by how well they can serve it in a partial partition, then by
    /// liveness, then by speed. One is slow if it takes far longer to reach a quorum than the best one. Equal ones keep
    /// their order.
    pub(super) fn ranked(&self, layout: &Layout, segment: Segment) -> Owners {
        let census = &self.census;
        let is_partitioned = census.is_partitioned(layout, segment);
        let mut owners = layout.coordinators(segment);
        let time = |id: NodeId| self.time_to_quorum(id, layout, segment);
        let mut best =
            owners.iter().filter(|id| census.can_coordinate(**id)).filter_map(|id| time(*id)).min();
        if planted(Mutant::SlowOwnerCoordinates) {
            best = None;
        }
        owners.sort_by_cached_key(|id| {
            let view = is_partitioned.then(|| census.view_of(*id, layout, segment)).flatten();
            let is_slow = best.is_some_and(|best| time(*id).is_none_or(|time| time > 2 * best + MARGIN));
            (Reverse(view.map(|(service, _)| service)), !census.answers(*id), is_slow)
        });
        owners
    }

    /// The first owners that don't coordinate because of their links, each with the number of such segments.
    pub fn passed_over(&self, layout: &Layout) -> BTreeMap<NodeId, usize> {
        let mut passed_over = BTreeMap::new();
        for segment in layout.segments.all() {
            let first = layout.coordinators(segment).first().copied();
            let Some(first) = first.filter(|id| self.census.answers(*id)) else { continue };
            if self.ranked(layout, segment)[0] != first {
                *passed_over.entry(first).or_default() += 1;
            }
        }
        passed_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::Vitals;
    use crate::ring::census::tests::ring_in_order;
    use crate::ring::probes::LinkReport;
    use crate::testing::ring_of;

    /// A ring of three. Each of `slow` is a node, another one, and the milliseconds that the first has measured.
    fn census(slow: &[(u128, u128, u64)]) -> Census {
        let vitals = |id| {
            let own = slow.iter().filter(|it| it.0 == id);
            let slow = own.map(|it| (NodeId(it.1), Duration::from_millis(it.2))).collect();
            let links = Some(LinkReport { slow, ..LinkReport::default() }.into());
            (NodeId(id), Vitals { links, ..Vitals::default() })
        };
        Census { vitals: [1, 2, 3].map(vitals).into(), ..Census::default() }
    }

    fn ranked(census: Census) -> Vec<u128> {
        Topology::of(census).unwrap().ranked(&ring_in_order(), Segment(0)).iter().map(|id| id.0).collect()
    }

    #[test]
    fn an_owner_comes_last_if_its_quorum_takes_far_longer() {
        let check = |slow: &[_], expected: [u128; 3]| assert_eq!(ranked(census(slow)), expected, "{slow:?}");
        check(&[(1, 2, 10), (3, 1, 100)], [2, 3, 1]);
        check(&[(1, 2, 100)], [1, 2, 3]);
        check(&[(1, 2, 200), (1, 3, 200), (2, 3, 98)], [1, 2, 3]);
        check(&[(1, 2, 200), (1, 3, 200), (2, 3, 97)], [2, 3, 1]);
    }

    #[test]
    fn a_leader_is_not_passed_over_for_what_its_own_load_adds() {
        let ranked_at = |ms| {
            let mut ring = census(&[(2, 1, ms), (3, 1, ms)]);
            let links = Some(LinkReport { is_loaded: true, ..LinkReport::default() }.into());
            ring.vitals.insert(NodeId(1), Vitals { links, ..Vitals::default() });
            ranked(ring)
        };
        assert_eq!([30, 300].map(ranked_at), [[1, 2, 3], [2, 3, 1]]);
    }

    #[test]
    fn speed_comes_after_liveness() {
        let far = census(&[(2, 1, 100), (3, 1, 100)]);
        assert_eq!(ranked(far.without([NodeId(2)])), [1, 3, 2], "no quorum is quick without node 2");
    }

    #[test]
    fn a_full_ring_passes_over_a_far_node_too() {
        let mut far = census(&[(2, 1, 100), (3, 1, 100)]);
        far.vitals.values_mut().for_each(|it| it.is_full = true);
        assert_eq!(ranked(far), [2, 3, 1]);
    }

    #[test]
    fn the_end_with_more_slow_links_is_at_fault_for_a_single_broken_one() {
        let mut narrow = census(&[(3, 1, 50), (2, 3, 50)]);
        let links = Some(LinkReport { broken: [NodeId(3)].into(), ..LinkReport::default() }.into());
        narrow.vitals.insert(NodeId(1), Vitals { links, ..Vitals::default() });
        assert_eq!(narrow.broken_links(), [(NodeId(3), vec![NodeId(1)])].into());
    }

    #[test]
    fn a_member_with_several_broken_links_is_isolated() {
        let mut ring = census(&[]);
        let mut breaks = |from, to| {
            let links = Some(LinkReport { broken: [NodeId(to)].into(), ..LinkReport::default() }.into());
            ring.vitals.insert(NodeId(from), Vitals { links, ..Vitals::default() });
            ring.clone()
        };
        assert_eq!(breaks(1, 3).isolated(), [].into());
        assert_eq!(breaks(3, 2).isolated(), [NodeId(3)].into());
        assert_eq!(Topology::of(ring).unwrap().broken_at(NodeId(3)), [NodeId(1), NodeId(2)].into());
    }

    #[test]
    fn a_slow_link_to_a_node_that_is_down_changes_nothing() {
        let far = census(&[(2, 1, 1000), (3, 1, 1000), (1, 2, 1000)]);
        assert_eq!(Topology::of(far.clone()).map(|it| it.round_trip()), Some(LONGEST_ALLOWED));
        assert_eq!(Topology::of(far.without([NodeId(1)])), None);
    }

    #[test]
    fn a_far_node_is_passed_over_for_all_segments_of_which_it_is_the_first_owner() {
        let ring = ring_of(3, 3, 8);
        let first = ring.segments.all().filter(|at| ring.coordinators(*at)[0] == NodeId(1)).count();
        let topology = Topology::of(census(&[(2, 1, 100), (3, 1, 100)])).unwrap();
        assert_eq!(topology.passed_over(&ring), [(NodeId(1), first)].into());
    }
}
