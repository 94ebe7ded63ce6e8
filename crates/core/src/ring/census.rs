//! How many good copies each segment has, and so what the ring can spare.
//!
//! A copy is *good* if it counts in a quorum now: its owner answers, has a working disk with room, and has not lost the
//! segment. A [`Census`] has these facts about all members, and [`Census::copies`] is the one place that counts. The
//! status, the metrics, readiness, leaves, removals and scrubs all use it.
//!
//! The copy of a full owner is *readable*, but not good. It misses new values. It still has all that it has
//! acknowledged, so new owners can copy from it.
//!
//! In a [partial partition](super::reachability), the owners of a segment reach different copies. Requests go to the
//! coordinator that reaches the best ones, so its view says whether the keys work. The worst view says what may fail.
//! A link that [no probe passes](super::probes) counts like such a partition: the copy behind it can be read, but gets
//! no new values.
//!
//! A node takes its census from gossip, which carries the [`Vitals`] of its sender. A status asks each member instead,
//! because gossip is some seconds late.

mod reroutes;
mod topology;

pub use reroutes::Reroutes;
pub use topology::Topology;

use crate::request::quorum::{everyone, majority};
use crate::ring::layout::{Kind, Layout, Replicas};
use crate::ring::node::{Liveness, NodeId};
use crate::ring::probes::{LOAD, LinkReport};
use crate::ring::room::Limit;
use crate::ring::token::Segment;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// What a node says about its own copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Vitals {
    /// The segments that it has to [heal](crate::replica::healing).
    pub lost: Arc<BTreeSet<Segment>>,
    /// Whether that can't finish without help.
    pub is_stuck: bool,
    /// Whether its disk hangs or has failed.
    pub disk_hangs: bool,
    /// Whether garbage that waits for a member [threatens to fill it](crate::upkeep::collection::threatens_to_fill).
    pub needs_collection: bool,
    /// Grows while it copies, sends, checks or heals segments.
    pub steps: u64,
    /// Whether it refuses new values for lack of space.
    pub is_full: bool,
    /// Whether it has less than half of its reserve.
    pub is_exhausted: bool,
    /// Its free space beyond the reserve, or 0 while it is full; `None` if it doesn't say.
    pub room: Option<u64>,
    /// The mean [size](crate::ring::room::size_of) of its segments, if it has measured that.
    pub segment_size: Option<u64>,
    /// How much it can gather, if a change has filled it.
    pub limit: Option<Limit>,
    /// The members that it can't [reach](super::reachability), although they are not down.
    pub unreachable: Arc<BTreeSet<NodeId>>,
    /// Its slow and broken links; `None` if it probes none, as a node of the location service.
    pub links: Option<Arc<LinkReport>>,
}

impl Vitals {
    /// Whether the node heals, and will finish by itself.
    pub fn heals(&self) -> bool {
        !self.lost.is_empty() && !self.is_stuck
    }

    /// Whether the node names any link as slow, broken or cut.
    pub fn reports_links(&self) -> bool {
        self.missed().next().is_some() || self.links.as_ref().is_some_and(|links| !links.slow.is_empty())
    }

    /// The members that get no records from the node, although they are not down.
    pub fn missed(&self) -> impl Iterator<Item = NodeId> {
        self.unreachable.iter().copied().chain(self.broken())
    }

    /// Whether it has [missed](Vitals::missed) this member.
    fn misses(&self, id: NodeId) -> bool {
        self.unreachable.contains(&id) || self.links.as_ref().is_some_and(|links| links.broken.contains(&id))
    }

    /// The members to which the node calls its link broken.
    pub(crate) fn broken(&self) -> impl Iterator<Item = NodeId> {
        self.links.iter().flat_map(|links| &links.broken).copied()
    }
}

/// What is known about the members of a ring. The default is a ring in which all is well.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Census {
    /// The members that are down.
    pub down: BTreeSet<NodeId>,
    /// The members that don't answer, and are not known to be down.
    pub silent: BTreeSet<NodeId>,
    /// What the members have said last.
    pub vitals: BTreeMap<NodeId, Vitals>,
}

/// The copies of a segment in one owner set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copies {
    /// All owners.
    pub owners: usize,
    /// Those with a good copy.
    pub good: usize,
    /// These, and those whose only trouble is that they are full.
    pub readable: usize,
}

impl Copies {
    /// How many of them may fail before the quorum is lost; `None` if it is lost already.
    pub fn spare(self) -> Option<usize> {
        self.good.checked_sub(majority(self.owners))
    }

    /// Whether they include one of every quorum, so that a new copy of them has every acknowledged write.
    pub fn can_be_copied(self) -> bool {
        self.readable + majority(self.owners) > self.owners
    }

    fn service(self) -> Service {
        match self.spare() {
            Some(_) => Service::Quorum,
            None if self.readable == self.owners && self.owners > 0 => Service::NoRoom,
            None if self.readable >= majority(self.owners) => Service::FullQuorum,
            None => Service::NoQuorum,
        }
    }
}

/// How well a segment is served, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Service {
    NoQuorum,
    /// An owner is missing, and a quorum needs full ones. New values fail.
    FullQuorum,
    /// No owner is missing, but too many are full to take new values.
    NoRoom,
    Quorum,
}

/// The copies of all segments, summed up. What is unknown counts as missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Redundancy {
    /// How many more nodes may fail, in the worst case, before some segment has no quorum.
    pub may_lose: usize,
    /// The segments without a quorum.
    pub without_quorum: usize,
    /// The segments that take no new values, only because too many owners are full. They count as having a quorum.
    pub without_room: usize,
    /// The copies that each segment should have, also if the ring has fewer members.
    pub replicas: usize,
    /// The segments with fewer good copies than that.
    pub lacking: usize,
    /// The members whose state is unknown.
    pub unknown: usize,
}

impl Census {
    /// The census by gossip.
    pub fn new(
        layout: &Layout,
        liveness: impl Fn(NodeId) -> Liveness,
        vitals: BTreeMap<NodeId, Vitals>,
    ) -> Self {
        let those = |state| layout.ids().filter(|id| liveness(*id) == state).collect();
        Census { down: those(Liveness::Down), silent: those(Liveness::Suspect), vitals }
    }

    /// The census after these members have stopped.
    pub fn without(mut self, members: impl IntoIterator<Item = NodeId>) -> Self {
        self.down.extend(members);
        self
    }

    /// Counts the good copies of a segment among these owners.
    pub fn copies(&self, segment: Segment, owners: impl IntoIterator<Item = NodeId>) -> Copies {
        let lacks = |vitals: &Vitals| vitals.disk_hangs || vitals.lost.contains(&segment);
        let mut copies = Copies { owners: 0, good: 0, readable: 0 };
        for id in owners {
            let vitals = self.vitals.get(&id);
            let is_readable = self.answers(id) && !vitals.is_some_and(lacks);
            copies.owners += 1;
            copies.readable += usize::from(is_readable);
            copies.good += usize::from(is_readable && !vitals.is_some_and(|it| it.is_full));
        }
        copies
    }

    /// The service of a segment for a node that reaches these owners, and how many of them may fail. The worse of its
    /// owner sets counts.
    fn view(&self, layout: &Layout, segment: Segment, reaches: impl Fn(NodeId) -> bool) -> (Service, usize) {
        let sets = layout.owner_sets(segment);
        let copies = sets.iter().map(|set| Copies {
            owners: set.owners().len(),
            ..self.copies(segment, set.owners().iter().copied().filter(|id| reaches(*id)))
        });
        copies.map(|it| (it.service(), it.spare().unwrap_or(0))).min().unwrap_or((Service::NoQuorum, 0))
    }

    /// The [view](Census::view) of a coordinator; `None` if it can't coordinate.
    fn view_of(&self, coordinator: NodeId, layout: &Layout, segment: Segment) -> Option<(Service, usize)> {
        self.can_coordinate(coordinator).then(|| self.view(layout, segment, |id| self.joins(coordinator, id)))
    }

    fn can_coordinate(&self, id: NodeId) -> bool {
        self.answers(id) && self.vitals.get(&id).is_none_or(|it| !it.disk_hangs)
    }

    /// Whether a working link joins two members. Both directions count, because a node hears no vitals from a member
    /// that it is cut off from.
    fn joins(&self, one: NodeId, other: NodeId) -> bool {
        let misses = |from, to| self.vitals.get(&from).is_some_and(|it| it.misses(to));
        !misses(one, other) && !misses(other, one)
    }

    /// See [`Topology::distance`].
    fn distance(&self, one: NodeId, other: NodeId) -> Duration {
        let links = |id| self.vitals.get(&id)?.links.as_deref();
        let measured = |from, to| {
            let may_be_load = |took| took < LOAD && links(to).is_some_and(|it| it.is_loaded);
            links(from)?.slow.get(&to).copied().filter(|took| !may_be_load(*took))
        };
        measured(one, other).max(measured(other, one)).unwrap_or_default()
    }

    /// The service of a segment, and how many of its owners may fail.
    fn state(&self, layout: &Layout, segment: Segment) -> (Service, usize) {
        if !self.is_partitioned(layout, segment) {
            return self.view(layout, segment, |_| true);
        }
        let views =
            layout.coordinators(segment).into_iter().filter_map(|id| self.view_of(id, layout, segment));
        views.reduce(|a, b| (a.0.max(b.0), a.1.min(b.1))).unwrap_or((Service::NoQuorum, 0))
    }

    /// Whether an owner of a segment can't reach another one.
    fn is_partitioned(&self, layout: &Layout, segment: Segment) -> bool {
        let owners = everyone(&layout.owner_sets(segment));
        let misses_one = |vitals: &Vitals| owners.iter().any(|id| vitals.misses(*id) && self.answers(*id));
        owners.iter().any(|id| self.vitals.get(id).is_some_and(misses_one) && self.answers(*id))
    }

    /// Whether some member can't reach another one, and both answer.
    pub fn has_partial_partition(&self) -> bool {
        self.vitals
            .iter()
            .any(|(id, vitals)| self.answers(*id) && vitals.missed().any(|other| self.answers(other)))
    }

    /// The links that only probes show to be broken, by the member at fault: the end that has more of them, or else
    /// more slow ones. A partial partition is not among them.
    pub fn broken_links(&self) -> BTreeMap<NodeId, Vec<NodeId>> {
        let is_cut = |from, to| self.vitals.get(&from).is_some_and(|it| it.unreachable.contains(&to));
        let mut links = BTreeSet::new();
        for (&from, vitals) in self.vitals.iter().filter(|(id, _)| self.answers(**id)) {
            let broken =
                vitals.broken().filter(|to| !is_cut(from, *to) && self.answers(*to) && !is_cut(*to, from));
            links.extend(broken.map(|to| [from.min(to), from.max(to)]));
        }
        let slow = |id| self.vitals.keys().filter(|other| !self.distance(id, **other).is_zero()).count();
        let mut counts = BTreeMap::new();
        for &id in links.iter().flatten() {
            counts.entry(id).or_insert_with(|| (0, slow(id))).0 += 1;
        }
        let mut by_fault = BTreeMap::<_, Vec<_>>::new();
        for [one, other] in &links {
            let (at_fault, other) = if counts[one] >= counts[other] { (one, other) } else { (other, one) };
            by_fault.entry(*at_fault).or_default().push(*other);
        }
        by_fault
    }

    /// The members that are at fault for several [broken links](Census::broken_links). Neither layouts nor segments may
    /// reach them.
    pub fn isolated(&self) -> BTreeSet<NodeId> {
        let several = self.broken_links().into_iter().filter(|(_, others)| others.len() > 1);
        several.map(|(id, _)| id).collect()
    }

    /// Sums up all segments. During a transition, both owner sets need a quorum. But a new owner counts as a copy only
    /// when it answers reads.
    pub fn redundancy(&self, layout: &Layout) -> Redundancy {
        let replicas = match layout.replicas {
            Replicas::Count(count) if layout.keeps_data => usize::from(count),
            replicas => replicas.of(layout.voters().len()),
        };
        // A minority can't tell whether the others are down, or serve on the other side of a partition.
        let is_cut_off = !layout.has_majority(|id| self.answers(id));
        let unknown = if is_cut_off { self.silent.union(&self.down).count() } else { self.silent.len() };
        let mut all = Redundancy { may_lose: usize::MAX, replicas, unknown, ..Redundancy::default() };
        for segment in layout.segments.all() {
            let (service, spare) = self.state(layout, segment);
            all.may_lose = all.may_lose.min(spare);
            all.without_quorum += usize::from(service < Service::NoRoom);
            all.without_room += usize::from(service == Service::NoRoom);
            all.lacking += usize::from(self.copies(segment, layout.read_owners(segment)).good < replicas);
        }
        all
    }

    /// Whether no segment is [without a quorum](Redundancy::without_quorum). It stops at the first that is.
    pub(super) fn has_all_quorums(&self, layout: &Layout) -> bool {
        layout.segments.all().all(|segment| self.state(layout, segment).0 >= Service::NoRoom)
    }

    /// Whether some keys lose their quorum if this member stops.
    pub fn needs(&self, layout: &Layout, id: NodeId) -> bool {
        let suffers = |census: &Census| {
            let without = census.clone().without([id]);
            layout.segments.all().any(|at| without.state(layout, at).0 < census.state(layout, at).0)
        };
        // If this is the member's own census, those that it can't reach are silent. But others may still use them.
        let mut of_others = self.clone();
        of_others.silent.retain(|other| self.vitals.get(&id).is_none_or(|it| !it.misses(*other)));
        layout.kind == Kind::Store && (suffers(self) || suffers(&of_others))
    }

    /// The zones that the ring can't spare now, each with the number of segments that have no quorum without it. `None`
    /// if it has no zones, or no keys. Members without a zone may all be in the same one, so they count as that.
    pub fn needed_zones(&self, layout: &Layout) -> Option<BTreeMap<String, usize>> {
        if layout.kind != Kind::Store || layout.members.iter().all(|member| member.zone.is_empty()) {
            return None;
        }
        let zones: BTreeMap<_, _> = layout.members.iter().map(|it| (it.id, it.zone.to_lowercase())).collect();
        let mut without = BTreeMap::new();
        for (id, zone) in &zones {
            without.entry(zone).or_insert_with(|| self.clone()).down.insert(*id);
        }
        let mut needed = BTreeMap::new();
        for segment in layout.segments.all() {
            let sets = layout.owner_sets(segment);
            let own = BTreeSet::from_iter(sets.iter().flat_map(|set| set.owners()).map(|id| &zones[id]));
            for zone in
                own.into_iter().filter(|zone| without[zone].state(layout, segment).0 < Service::Quorum)
            {
                *needed.entry(zone.clone()).or_default() += 1;
            }
        }
        Some(needed)
    }

    /// Whether every segment keeps a quorum after the loss of any one zone; `None` if the ring has no zones.
    pub fn may_lose_zone(&self, layout: &Layout) -> Option<bool> {
        self.needed_zones(layout).map(|needed| needed.is_empty())
    }

    /// Whether a new copy of a segment can be made. A silent owner may be back in a moment, so it counts here.
    pub fn can_copy(&self, layout: &Layout, segment: Segment) -> bool {
        let copies = self.copies(segment, layout.current_owners(segment));
        let silent = layout.current_owners(segment).filter(|id| self.silent.contains(id)).count();
        !layout.keeps_data || Copies { readable: copies.readable + silent, ..copies }.can_be_copied()
    }

    /// Whether the owners that answer have every write that a quorum has acknowledged.
    pub fn has_all_writes(&self, layout: &Layout) -> bool {
        layout.segments.all().all(|segment| self.copies(segment, layout.read_owners(segment)).can_be_copied())
    }

    /// Whether a member answers, and all its copies are readable.
    pub fn is_whole(&self, id: NodeId) -> bool {
        self.answers(id) && self.vitals.get(&id).is_none_or(|it| !it.disk_hangs && it.lost.is_empty())
    }

    /// Whether a member lacks copies that may soon be good again, so that it is worth waiting for.
    pub fn may_recover(&self, id: NodeId) -> bool {
        self.silent.contains(&id) || self.answers(id) && self.vitals.get(&id).is_some_and(Vitals::heals)
    }

    /// Whether that is true of another owner of one of this node's segments.
    pub fn recovers_beside(&self, layout: &Layout, me: NodeId) -> bool {
        let owns = |id, segment| layout.slot(id, segment).is_some();
        let shares = |id| layout.segments.all().any(|segment| owns(me, segment) && owns(id, segment));
        layout.ids().any(|id| id != me && self.may_recover(id) && shares(id))
    }

    /// Whether garbage threatens to fill a member.
    pub fn needs_collection(&self) -> bool {
        self.vitals.iter().any(|(id, vitals)| vitals.needs_collection && self.answers(*id))
    }

    fn answers(&self, id: NodeId) -> bool {
        !self.down.contains(&id) && !self.silent.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::layout::{Cell, Table};
    use crate::testing::{in_zones, member, ring_of};

    /// A ring in which each segment has the owners 1, 2 and 3, in this order.
    pub(super) fn ring_in_order() -> Layout {
        let row = Vec::from_iter((0..3).map(|member| Cell { member, acquired: 1 }));
        Layout { current: Table::new(vec![row; 8]), ..ring_of(3, 3, 8) }
    }

    fn down(ids: &[u128]) -> Census {
        Census::default().without(ids.iter().copied().map(NodeId))
    }

    fn healing(lost: &[(u128, &[u16])]) -> Census {
        let vitals = |(id, lost): &(u128, &[u16])| {
            let lost = Arc::new(lost.iter().copied().map(Segment).collect());
            (NodeId(*id), Vitals { lost, ..Vitals::default() })
        };
        Census { vitals: lost.iter().map(vitals).collect(), ..Census::default() }
    }

    /// `expected` is: may lose, segments without a quorum, segments that lack a copy, unknown members.
    #[track_caller]
    fn check(layout: &Layout, census: Census, expected: [usize; 4]) {
        let Redundancy { may_lose, without_quorum, lacking, unknown, .. } = census.redundancy(layout);
        assert_eq!([may_lose, without_quorum, lacking, unknown], expected);
    }

    #[test]
    fn owners_that_are_missing_down_or_have_a_hanging_disk_count_alike() {
        let ring = ring_of(3, 3, 8);
        check(&ring, down(&[]), [1, 0, 0, 0]);
        check(&ring, down(&[3]), [0, 0, 8, 0]);
        check(&ring_of(2, 3, 8), down(&[]), [0, 0, 8, 0]);
        let vitals = [(NodeId(3), Vitals { disk_hangs: true, ..Vitals::default() })].into();
        check(&ring, Census { vitals, ..Census::default() }, [0, 0, 8, 0]);
    }

    /// The same census while node 1 can't reach node 2.
    fn cut(mut census: Census) -> Census {
        census.vitals.entry(NodeId(1)).or_default().unreachable = Arc::new([NodeId(2)].into());
        census
    }

    #[test]
    fn owners_that_are_cut_off_from_each_other_need_the_third() {
        let ring = ring_of(3, 3, 8);
        check(&ring, cut(down(&[])), [0, 0, 0, 0]);
        assert_eq!([1, 2, 3].map(|id| cut(down(&[])).needs(&ring, NodeId(id))), [false, false, true]);
        let of_first =
            Census { silent: [NodeId(2)].into(), ..cut(healing(&[(3, &[0, 1, 2, 3, 4, 5, 6, 7])])) };
        assert!(of_first.needs(&ring, NodeId(1)), "the third coordinates with the copies of the others");
        let hangs = [(NodeId(3), Vitals { disk_hangs: true, ..Vitals::default() })].into();
        let hangs = Census { vitals: hangs, ..Census::default() };
        let all = [down(&[3]), hangs, down(&[2]), full(&[3]), healing(&[(3, &[0])])];
        assert_eq!(all.map(|it| cut(it).redundancy(&ring).without_quorum), [8, 8, 0, 0, 0]);
    }

    #[test]
    fn a_copy_behind_a_broken_link_can_be_copied_from_but_is_not_good() {
        let links = |ids: &[u128]| {
            let broken = ids.iter().copied().map(NodeId).collect();
            Vitals { links: Some(LinkReport { broken, ..LinkReport::default() }.into()), ..Vitals::default() }
        };
        let vitals = [(NodeId(1), links(&[3])), (NodeId(2), links(&[3])), (NodeId(3), links(&[1, 2]))].into();
        let (ring, census) = (ring_of(3, 3, 8), Census { vitals, ..Census::default() });
        assert_eq!([1, 2, 3].map(|id| census.needs(&ring, NodeId(id))), [true, true, false]);
        assert!(census.clone().without([NodeId(2)]).has_all_writes(&ring));
        assert_eq!(census.broken_links(), [(NodeId(3), vec![NodeId(1), NodeId(2)])].into());
        assert_eq!(cut(down(&[])).broken_links(), [].into());
        check(&ring, census, [0, 0, 0, 0]);
    }

    #[test]
    fn coordinators_that_reach_a_quorum_come_first() {
        let ranked = |census: Census| {
            let ring = ring_in_order();
            let owners =
                Topology::of(census).map_or(ring.coordinators(Segment(0)), |it| it.ranked(&ring, Segment(0)));
            [0, 1, 2].map(|at| owners[at].0)
        };
        assert_eq!([cut(down(&[])), full(&[1]), cut(healing(&[(1, &[5])]))].map(ranked), [[1, 2, 3]; 3]);
        assert_eq!([full(&[1]), healing(&[(1, &[0])])].map(cut).map(ranked), [[2, 3, 1]; 2]);
        assert_eq!([full(&[3]), healing(&[(3, &[0])])].map(cut).map(ranked), [[3, 1, 2]; 2]);
    }

    fn full(ids: &[u128]) -> Census {
        let vitals = ids.iter().map(|id| (NodeId(*id), Vitals { is_full: true, ..Vitals::default() }));
        Census { vitals: vitals.collect(), ..Census::default() }
    }

    #[test]
    fn a_full_owner_counts_in_no_quorum_but_can_be_copied_from() {
        let ring = ring_of(3, 3, 8);
        check(&ring, full(&[3]), [0, 0, 8, 0]);
        let and_one_down = full(&[3]).without([NodeId(2)]);
        assert!(and_one_down.can_copy(&ring, Segment(0)) && and_one_down.has_all_writes(&ring));
        check(&ring, and_one_down, [0, 8, 8, 0]);
        check(&ring, full(&[1, 2, 3]), [0, 0, 8, 0]);
        assert_eq!([&[3][..], &[2, 3]].map(|ids| full(ids).redundancy(&ring).without_room), [0, 8]);
    }

    #[test]
    fn beside_a_full_member_the_others_are_needed() {
        let needs = |census: Census, id| census.needs(&ring_of(3, 3, 8), NodeId(id));
        assert!(needs(full(&[3]), 2) && !needs(full(&[3]), 3) && !needs(full(&[]), 2));
        assert!(needs(full(&[3]).without([NodeId(2)]), 3), "reads may still work");
    }

    #[test]
    fn a_zone_is_needed_if_segments_have_no_quorum_without_it() {
        let check = |zones: &[&str], census: Census, expected: &[&str]| {
            let layout = in_zones(zones);
            let needed = census.needed_zones(&layout).unwrap();
            assert_eq!(Vec::from_iter(needed.keys()), expected);
            for (zone, segments) in needed {
                let lost =
                    layout.members.iter().filter(|it| it.zone.eq_ignore_ascii_case(&zone)).map(|it| it.id);
                assert_eq!(census.clone().without(lost).redundancy(&layout).without_quorum, segments);
            }
        };
        check(&["a", "a", "b", "c"], down(&[]), &[]);
        check(&["a", "A", "b", "b"], down(&[]), &["a", "b"]);
        check(&["a", "a", "b", "c"], down(&[1]), &["b", "c"]);
        check(&["a", "a", "b", "c"], full(&[3]), &["a", "c"]);
        check(&["a", "", ""], down(&[]), &[""]);
        assert_eq!(down(&[]).may_lose_zone(&ring_of(3, 3, 8)), None);
    }

    #[test]
    fn a_healing_owner_lacks_only_its_lost_segments() {
        let ring = ring_of(3, 3, 8);
        check(&ring, healing(&[(1, &[0]), (2, &[5])]), [0, 0, 2, 0]);
        check(&ring, healing(&[(1, &[0, 5]), (2, &[5])]), [0, 1, 2, 0]);
        check(&ring, healing(&[(1, &[0, 5])]).without([NodeId(3)]), [0, 2, 8, 0]);
    }

    #[test]
    fn silent_members_are_unknown_and_so_are_all_that_a_minority_does_not_reach() {
        let ring = ring_of(3, 3, 8);
        check(&ring, Census { silent: [NodeId(3)].into(), ..Census::default() }, [0, 0, 8, 1]);
        check(&ring, down(&[2, 3]), [0, 8, 8, 2]);
    }

    #[test]
    fn a_new_owner_counts_as_a_copy_when_it_answers_reads() {
        let dual = ring_of(2, 3, 8).dual(&[member(3)], &BTreeSet::new()).unwrap();
        check(&dual, down(&[]), [0, 0, 8, 0]);
        check(&dual.read_new(), down(&[]), [0, 0, 0, 0]);
        check(&ring_of(4, 3, 8).dual(&[], &[NodeId(4)].into()).unwrap(), down(&[]), [1, 0, 0, 0]);
    }

    #[test]
    fn a_node_waits_only_for_another_owner_that_can_heal() {
        let waits =
            |census: &Census, replicas, me| census.recovers_beside(&ring_of(3, replicas, 8), NodeId(me));
        let mut census = healing(&[(1, &[0])]);
        assert!(waits(&census, 3, 2) && !waits(&census, 3, 1) && !waits(&census, 1, 2));
        assert!(!waits(&census.clone().without([NodeId(1)]), 3, 2));
        census.vitals.values_mut().for_each(|vitals| vitals.is_stuck = true);
        assert!(!waits(&census, 3, 2));
    }

    #[test]
    fn a_segment_can_be_copied_from_one_of_every_quorum() {
        let can = |nodes, census: Census| census.can_copy(&ring_of(nodes, 3, 8), Segment(0));
        let one = || healing(&[(1, &[0])]);
        assert!(can(3, one()) && can(2, one()) && can(3, Census { silent: [NodeId(2)].into(), ..one() }));
        assert!(!can(3, one().without([NodeId(2)])) && !can(3, healing(&[(1, &[0]), (2, &[0])])));
    }
}
