//! The rules for changes that leave segments with fewer copies.
//!
//! - The ring doesn't make such a change by itself. A member that is down may come back, and then it restores the quorum
//!   if another one has failed meanwhile. Once it is removed, it can't.
//! - Such a leave waits for members that may recover, because these could take the copies.
//! - The owners that stay check their copies first. The one that goes may have the last good copy of a value.

use super::{BACK_OFF, ChangePlanner, Wishes};
use crate::mutants::{Mutant, planted};
use crate::ring::census::Census;
use crate::ring::layout::{Kind, Layout, Phase, Replicas};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Segment;
use std::collections::BTreeSet;

impl Layout {
    /// The segments of a store that have fewer owners after this Dual.
    fn shrinking(&self) -> impl Iterator<Item = Segment> {
        let applies = self.kind == Kind::Store && self.phase == Phase::Dual;
        let shrinks = |at: &Segment| self.next_owners(*at).count() < self.current_owners(*at).count();
        self.segments.all().take_while(move |_| applies).filter(shrinks)
    }

    /// The owners that keep a segment through this Dual.
    fn keepers(&self, segment: Segment) -> impl Iterator<Item = NodeId> {
        self.current_owners(segment).filter(move |id| self.next_owners(segment).any(|next| next == *id))
    }

    /// Whether an owner that is not down gives a segment up in this Dual. Only then can a check save a value.
    pub fn loses_live_copy(&self, segment: Segment, census: &Census) -> bool {
        let goes = |id: &NodeId| self.next_owners(segment).all(|next| next != *id);
        self.current_owners(segment).filter(goes).any(|id| !census.down.contains(&id))
    }

    /// The segments whose copies a node has to check in this Dual.
    pub fn checks(&self, me: NodeId) -> impl Iterator<Item = Segment> {
        self.shrinking().filter(move |segment| self.keepers(*segment).any(|id| id == me))
    }
}

impl Wishes {
    /// The Dual that also removes these members; `None` if the others can't take over.
    pub fn dual_without(
        &self,
        layout: &Layout,
        census: &Census,
        members: &BTreeSet<NodeId>,
    ) -> Option<Layout> {
        let mut wishes = Wishes { removals: &self.removals | members, ..self.clone() };
        wishes.respect_limits(layout, census);
        wishes.dual(layout, &self.down)
    }

    /// Whether the ring may remove these members by itself in the same change, because they have been down for long.
    pub fn may_remove(&self, layout: &Layout, census: &Census, members: &BTreeSet<NodeId>) -> bool {
        let Some(dual) = self.dual_without(layout, census, members) else { return false };
        let is_replaced = match layout.replicas {
            // The others have all its keys. They must be enough to bear the next failure.
            Replicas::All => Census::default().redundancy(&dual.settled()).may_lose > 0,
            Replicas::Count(count) => dual.shrinking().all(|at| dual.next_owners(at).count() >= count.into()),
        };
        let has_disk = |id: &NodeId| layout.member(*id).is_some_and(|member| member.durable);
        let may_bring_keys_back = layout.kind == Kind::Store && members.iter().any(has_disk);
        is_replaced
            || !may_bring_keys_back
            // Collection waits for every member, and a full node refuses all new values.
            || census.needs_collection()
            || planted(Mutant::RemovedUnreplaced)
    }

    /// Adds the removal of all these members if the ring [may](Wishes::may_remove), or else of one of them.
    pub(super) fn remove_expired(&mut self, layout: &Layout, census: &Census, expired: &BTreeSet<NodeId>) {
        let all = (expired.len() > 1).then(|| expired.clone());
        let mut choices = all.into_iter().chain(expired.iter().map(|id| BTreeSet::from([*id])));
        let chosen = choices.find(|members| self.may_remove(layout, census, members));
        self.removals.extend(chosen.into_iter().flatten());
    }
}

impl ChangePlanner {
    /// Whether the leaves among these wishes have to wait for a member that may recover, or whose check has just failed.
    pub(super) fn delays_leaves(
        &self,
        wishes: &Wishes,
        layout: &Layout,
        census: &Census,
        now: Moment,
    ) -> bool {
        let dual = (!wishes.leaves.is_empty())
            .then(|| wishes.dual_without(layout, census, &BTreeSet::new()))
            .flatten();
        let Some(dual) = dual.filter(|dual| dual.shrinking().next().is_some()) else { return false };
        let back_off = |id| self.back_off.get(&id).filter(|it| now < it.until).map(|it| it.length);
        let mut stay = layout.ids().filter(|id| !wishes.leaves.contains(id));
        stay.any(|id| census.may_recover(id) || back_off(id) == Some(BACK_OFF))
            || checkers(&dual, census).into_iter().any(|id| back_off(id).is_some())
    }
}

/// The members whose [checks](Layout::checks) a Dual waits for. Members whose vitals are unknown are left out. So
/// are those that are down, hang or are isolated, if the others have a quorum without them.
pub(super) fn checkers(dual: &Layout, census: &Census) -> BTreeSet<NodeId> {
    let keepers = dual
        .shrinking()
        .filter(|at| dual.loses_live_copy(*at, census))
        .flat_map(|segment| dual.keepers(segment));
    let all: BTreeSet<NodeId> = keepers.filter(|id| census.vitals.contains_key(id)).collect();
    let isolated = census.isolated();
    let is_out =
        |id: &NodeId| census.down.contains(id) || census.vitals[id].disk_hangs || isolated.contains(id);
    let out: BTreeSet<NodeId> = all.iter().copied().filter(is_out).collect();
    if !out.is_empty() && dual.can_end(&out, &BTreeSet::new()) { &all - &out } else { all }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::Vitals;
    use crate::ring::node::Liveness;
    use crate::ring::probes::LinkReport;
    use crate::ring::room::Limit;
    use crate::ring::transition::{Patience, Report, RingChange};
    use crate::testing::{member, ring_of};
    use std::sync::Arc;

    /// The members after the first change within ten minutes, while node 1 is in this state.
    fn members_after(ring: &Layout, first: Liveness, hear: impl Fn(&mut ChangePlanner, Moment)) -> Vec<u128> {
        let liveness = |id: NodeId| if id.0 == 1 { first } else { Liveness::Up };
        let down = ring.ids().filter(|id| liveness(*id) == Liveness::Down).collect();
        let mut planner = ChangePlanner::new(Patience::default());
        let dual = (0..600).map(Moment::from_secs).find_map(|now| {
            hear(&mut planner, now);
            planner.observe(ring, now, &liveness);
            planner.next(ring, now, &liveness)?.apply(ring, &down)
        });
        dual.as_ref().unwrap_or(ring).settled().ids().map(|id| id.0).collect()
    }

    fn reports(report: Report) -> impl Fn(&mut ChangePlanner, Moment) {
        move |planner, now| planner.hear_report(NodeId(2), report.clone(), now)
    }

    fn says(vitals: Vitals) -> impl Fn(&mut ChangePlanner, Moment) {
        move |planner, _| planner.hear_vitals(NodeId(3), Some(vitals.clone()))
    }

    fn healing() -> Vitals {
        Vitals { lost: Arc::new([Segment(0)].into()), ..Vitals::default() }
    }

    #[test]
    fn the_timer_removes_a_member_only_if_others_can_take_its_copies() {
        let (three, four) = (ring_of(3, 3, 8), ring_of(4, 3, 8));
        assert_eq!(members_after(&three, Liveness::Down, |_, _| {}), [1, 2, 3]);
        assert_eq!(members_after(&four, Liveness::Down, |_, _| {}), [2, 3, 4]);
        let full = reports(Report { full: true, ..Report::default() });
        assert_eq!(members_after(&four, Liveness::Down, full), [1, 2, 3, 4]);
        assert_eq!(members_after(&four, Liveness::Down, says(healing())), [1, 2, 3, 4]);
        let filled = |room| says(Vitals { limit: Some(Limit { room, cost: 1000 }), ..Vitals::default() });
        assert_eq!(members_after(&four, Liveness::Down, filled(1)), [1, 2, 3, 4]);
        assert_eq!(members_after(&four, Liveness::Down, filled(8)), [2, 3, 4]);
        let joins_late = |planner: &mut ChangePlanner, now: Moment| {
            if now.as_secs() > 400 {
                planner.hear_join(member(4), now);
            }
        };
        assert_eq!(members_after(&three, Liveness::Down, joins_late), [2, 3, 4]);
    }

    #[test]
    fn copies_are_spread_over_zones_only_if_they_fit() {
        let ring = crate::testing::in_zones(&["a", "a", "a", "a", "a", "a", "b", ""]);
        let last = crate::ring::layout::Member { zone: "c".into(), ..member(8) };
        let share_with = |room| {
            let vitals = Vitals { room: Some(room), segment_size: Some(100), ..Vitals::default() };
            let census = Census { vitals: [(last.id, vitals)].into(), ..Census::default() };
            let wishes = Wishes { joins: vec![last.clone()], ..Wishes::default() };
            let after = wishes.dual_without(&ring, &census, &BTreeSet::new()).unwrap().settled();
            assert_eq!((&*after.members[7].zone, after.short()), ("c", 0));
            after.shares()[7]
        };
        assert_eq!([3999, 4000].map(share_with), [24, 64]);
    }

    #[test]
    fn a_ring_with_a_replica_on_every_node_keeps_three_members() {
        let everywhere = |nodes| Layout { replicas: Replicas::All, ..ring_of(nodes, 9, 8) };
        assert_eq!(members_after(&everywhere(4), Liveness::Down, |_, _| {}), [2, 3, 4]);
        assert_eq!(members_after(&everywhere(3), Liveness::Down, |_, _| {}), [1, 2, 3]);
    }

    #[test]
    fn a_member_is_removed_all_the_same_for_an_operator_for_garbage_or_without_a_disk() {
        let mut ring = ring_of(3, 3, 8);
        let operator = reports(Report { removals: [NodeId(1)].into(), ..Report::default() });
        assert_eq!(members_after(&ring, Liveness::Down, operator), [2, 3]);
        let garbage = says(Vitals { needs_collection: true, ..Vitals::default() });
        assert_eq!(members_after(&ring, Liveness::Down, garbage), [2, 3]);
        ring.members[0].durable = false;
        assert_eq!(members_after(&ring, Liveness::Down, |_, _| {}), [2, 3]);
    }

    #[test]
    fn a_leave_that_would_cost_copies_waits_for_a_member_that_may_recover() {
        let leaves = |nodes, first, third: Vitals| {
            let members = members_after(&ring_of(nodes, 3, 8), first, |planner, now| {
                reports(Report { leaving: true, ..Report::default() })(planner, now);
                says(third.clone())(planner, now);
            });
            !members.contains(&2)
        };
        assert!(
            leaves(4, Liveness::Up, Vitals::default()) && leaves(6, Liveness::Suspect, Vitals::default())
        );
        assert!(!leaves(4, Liveness::Suspect, Vitals::default()) && !leaves(4, Liveness::Up, healing()));
    }

    #[test]
    fn a_leave_is_tried_ever_less_often_while_a_check_fails() {
        let (mut planner, mut layout) = (ChangePlanner::new(Patience::default()), ring_of(2, 3, 8));
        planner.hear_vitals(NodeId(1), Some(Vitals::default()));
        let mut attempts = 0;
        for now in (0..300).map(Moment::from_secs) {
            planner.hear_report(NodeId(1), Report { failed: layout.epoch, ..Report::default() }, now);
            planner.hear_report(NodeId(2), Report { leaving: true, ..Report::default() }, now);
            let Some(change) = planner.next(&layout, now, &|_| Liveness::Up) else { continue };
            let next = change.apply(&layout, &BTreeSet::new()).unwrap();
            planner.installed(&layout, &next, now);
            attempts += u32::from(next.phase == Phase::Dual);
            layout = next;
        }
        assert!((5..12).contains(&attempts), "{attempts}");
    }

    #[test]
    fn a_leave_that_costs_copies_waits_for_the_checks_of_those_who_stay() {
        let dual = ring_of(2, 3, 8).dual(&[], &[NodeId(2)].into()).unwrap();
        assert_eq!((dual.checks(NodeId(1)).count(), dual.checks(NodeId(2)).count()), (8, 0));
        let (mut planner, now) = (ChangePlanner::new(Patience::default()), Moment::ZERO);
        let next = |planner: &mut ChangePlanner| planner.next(&dual, now, &|_| Liveness::Up);
        let synced = Report { synced: dual.epoch, ..Report::default() };
        planner.hear_report(NodeId(2), synced.clone(), now);
        planner.hear_vitals(NodeId(1), Some(Vitals::default()));
        assert_eq!(next(&mut planner), None);
        let stopped = planner.next(&dual, now, &|id| if id.0 == 1 { Liveness::Down } else { Liveness::Up });
        std::assert_matches!(
            stopped,
            Some(RingChange::Abort { .. }),
            "it may have found damage: {stopped:?}"
        );
        planner.hear_report(NodeId(1), synced, now);
        assert_eq!(next(&mut planner), Some(RingChange::ReadNew));
        assert_eq!(ring_of(4, 3, 8).dual(&[], &[NodeId(2)].into()).unwrap().checks(NodeId(1)).count(), 0);
    }

    #[test]
    fn a_leave_does_not_wait_for_the_check_of_an_isolated_member() {
        let dual = ring_of(4, 4, 8).dual(&[], &[NodeId(4)].into()).unwrap();
        let vitals = |id| {
            let broken = [NodeId(2), NodeId(3)].into_iter().filter(|_| id == NodeId(1)).collect();
            (
                id,
                Vitals {
                    links: Some(LinkReport { broken, ..LinkReport::default() }.into()),
                    ..Vitals::default()
                },
            )
        };
        let census = Census { vitals: dual.ids().map(vitals).collect(), ..Census::default() };
        assert_eq!(checkers(&dual, &census), [NodeId(2), NodeId(3)].into());
    }
}
