use super::*;
use crate::mutants::plant;
use crate::ring::node::RingId;
use crate::testing::{member, ring_of};

const UP: &dyn Fn(NodeId) -> Liveness = &|_| Liveness::Up;

fn secs(s: f64) -> Moment {
    Duration::from_secs_f64(s)
}

fn report(installed: Epoch, synced: Epoch) -> Report {
    Report { installed, synced, ..Report::default() }
}

#[test]
fn nodes_that_join_together_share_one_transition() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), ring_of(3, 3, 8));
    assert_eq!(planner.next(&ring, secs(0.0), UP), None);
    planner.hear_join(member(8), secs(1.0));
    assert_eq!(planner.next(&ring, secs(1.0), UP), None, "more may come");
    planner.hear_join(member(9), secs(1.1));
    let Some(RingChange::Dual(Wishes { joins, .. })) = planner.next(&ring, secs(1.5), UP) else { panic!() };
    assert_eq!(joins.len(), 2);
    assert_eq!(planner.next(&ring, secs(9.0), UP), None, "a wish that is not repeated expires");
}

#[test]
fn a_dual_ends_when_its_pullers_have_synced_this_epoch() {
    let mut planner = ChangePlanner::new(Patience::default());
    let dual = ring_of(3, 3, 8).dual(&[member(4)], &BTreeSet::new()).unwrap();
    planner.hear_report(NodeId(4), report(dual.epoch, dual.epoch - 2), secs(1.0));
    assert_eq!(planner.next(&dual, secs(1.0), UP), None, "that was another Dual");
    plant(Some(Mutant::SyncedOfAnotherDual));
    assert_eq!(planner.next(&dual, secs(1.0), UP), Some(RingChange::ReadNew));
    plant(None);
    planner.hear_report(NodeId(4), report(dual.epoch, dual.epoch), secs(1.0));
    assert_eq!(planner.next(&dual, secs(1.0), UP), Some(RingChange::ReadNew));
}

#[test]
fn a_puller_that_is_down_failed_or_stuck_aborts_the_change_and_backs_off() {
    let ring = ring_of(3, 3, 8);
    let dual = ring.dual(&[member(4)], &BTreeSet::new()).unwrap();
    let down: &dyn Fn(NodeId) -> Liveness = &|id| if id.0 == 4 { Liveness::Down } else { Liveness::Up };
    let check = |planner: &mut ChangePlanner, at: f64, liveness, expected: bool| {
        let change = planner.next(&dual, secs(at), liveness);
        assert_eq!(
            matches!(change, Some(RingChange::Abort { blame: NodeId(4), .. })),
            expected,
            "{change:?}"
        );
    };
    check(&mut ChangePlanner::new(Patience::default()), 1.0, down, true);
    check(&mut ChangePlanner::new(Patience::default()), 29.0, UP, false);
    check(&mut ChangePlanner::new(Patience::default()), 30.0, UP, true);
    let mut planner = ChangePlanner::new(Patience::default());
    planner.hear_report(
        NodeId(4),
        Report { progress: 7, installed: dual.epoch, ..Report::default() },
        secs(20.0),
    );
    check(&mut planner, 35.0, UP, false);
    planner.hear_report(NodeId(4), Report { failed: dual.epoch, ..Report::default() }, secs(36.0));
    check(&mut planner, 36.0, UP, true);

    planner.hear_join(member(4), secs(36.5));
    planner.hear_join(member(5), secs(36.5));
    planner.next(&dual.aborted(), secs(36.5), UP);
    let Some(RingChange::Dual(Wishes { joins, .. })) = planner.next(&dual.aborted(), secs(37.0), UP) else {
        panic!()
    };
    assert_eq!(joins.iter().map(|m| m.id.0).collect::<Vec<_>>(), [5], "without the one to blame");
}

#[test]
fn a_leave_starts_again_if_the_leaver_could_not_hand_over_its_records() {
    let mut planner = ChangePlanner::new(Patience::default());
    let ring = ring_of(2, 2, 8);
    let dual = ring.dual(&[], &BTreeSet::from([NodeId(2)])).unwrap();
    let leaver = Report { leaving: true, ..report(dual.epoch, 0) };
    planner.hear_report(NodeId(1), report(dual.epoch, dual.epoch), secs(1.0));
    planner.hear_report(NodeId(2), leaver.clone(), secs(1.0));
    assert_eq!(planner.next(&dual, secs(1.0), UP), None, "it still offers them");
    planner.hear_report(NodeId(2), Report { failed: dual.epoch, ..leaver.clone() }, secs(2.0));
    let change = planner.next(&dual, secs(2.0), UP);
    std::assert_matches!(change, Some(RingChange::Abort { blame: NodeId(2), .. }));
    planner.installed(&dual, &dual.aborted(), secs(2.0));
    let mut leaves = |at: f64| {
        planner.hear_report(NodeId(2), leaver.clone(), secs(at));
        planner.next(&dual.aborted(), secs(at), UP).is_some()
    };
    assert_eq!([2.5, 3.9, 4.0, 4.4].map(&mut leaves), [false, false, false, true]);
}

#[test]
fn a_leaver_that_is_up_is_awaited_even_without_a_report() {
    let dual = ring_of(2, 2, 8).dual(&[], &BTreeSet::from([NodeId(2)])).unwrap();
    let mut planner = ChangePlanner::new(Patience::default());
    planner.hear_report(NodeId(1), report(dual.epoch, dual.epoch), secs(1.0));
    assert_eq!(planner.next(&dual, secs(1.0), UP), None);
    assert_eq!(planner.next(&dual, secs(1.0), &down(&[2])), Some(RingChange::ReadNew));
    planner.hear_report(NodeId(2), report(dual.epoch, 0), secs(1.0));
    assert_eq!(planner.next(&dual, secs(1.0), UP), Some(RingChange::ReadNew), "it was restarted");
}

#[test]
fn a_read_new_of_locations_ends_when_no_old_read_can_succeed() {
    let mut planner = ChangePlanner::new(Patience::default());
    let read_new = locations(3, 3).dual(&[member(4)], &BTreeSet::new()).unwrap().read_new();
    planner.hear_report(NodeId(1), report(read_new.epoch, 0), secs(1.0));
    assert_eq!(planner.next(&read_new, secs(1.0), UP), None);
    planner.hear_report(NodeId(3), report(read_new.epoch - 1, 0), secs(1.0));
    assert_eq!(planner.next(&read_new, secs(1.0), UP), None);
    // The nodes that could report may have left, because the end of this ReadNew was chosen already.
    let mut asking = planner.clone();
    assert_eq!(asking.next(&read_new, secs(3.0), UP), Some(RingChange::Learn));
    assert_eq!(asking.next(&read_new, secs(4.9), UP), None);
    assert_eq!(asking.next(&read_new, secs(5.0), UP), Some(RingChange::Learn));
    assert_eq!(RingChange::Learn.apply(&read_new, &BTreeSet::new()), None, "it proposes nothing new");
    planner.hear_report(NodeId(2), report(read_new.epoch, 0), secs(1.0));
    assert_eq!(planner.next(&read_new, secs(1.0), UP), Some(RingChange::Settle));
}

#[test]
fn a_member_that_is_down_for_long_is_removed_if_a_majority_agrees() {
    let mut planner = ChangePlanner::new(Patience::default());
    let ring = ring_of(4, 3, 8);
    let down: &dyn Fn(NodeId) -> Liveness = &|id| if id.0 == 2 { Liveness::Down } else { Liveness::Up };
    for at in 0..=300 {
        planner.observe(&ring, secs(f64::from(at)), down);
        assert_eq!(planner.next(&ring, secs(f64::from(at)), down), None);
    }
    let change = planner.next(&ring, secs(301.0), down).unwrap();
    assert_eq!(change.apply(&ring, &BTreeSet::new()), None);
    let agreed = change.apply(&ring, &BTreeSet::from([NodeId(2)])).unwrap();
    assert!(!agreed.read_new().settled().is_member(NodeId(2)));
}

#[test]
fn a_member_without_durable_data_is_removed_when_another_node_has_its_address() {
    for (durable, expected) in [(false, BTreeSet::from([NodeId(2)])), (true, BTreeSet::new())] {
        let (mut planner, mut ring) = (ChangePlanner::new(Patience::default()), ring_of(3, 3, 8));
        ring.members[1].durable = durable;
        let down: &dyn Fn(NodeId) -> Liveness = &|id| if id.0 == 2 { Liveness::Down } else { Liveness::Up };
        for at in [1.0, 1.5] {
            planner.hear_join(Member { address: ring.members[1].address.clone(), ..member(9) }, secs(at));
            planner.next(&ring, secs(at), down);
        }
        let Some(RingChange::Dual(Wishes { removals, .. })) = planner.next(&ring, secs(1.5), down) else {
            panic!()
        };
        assert_eq!(removals, expected);
    }
}

/// A ring of three that had five members before a forced removal, so that some segments have too few owners.
fn short_ring() -> Layout {
    ring_of(5, 3, 16).forced(RingId(2), &BTreeSet::from([NodeId(4), NodeId(5)])).unwrap()
}

/// What a planner without wishes proposes for a ring with this liveness, if anything.
fn balanced(ring: &Layout, liveness: &dyn Fn(NodeId) -> Liveness) -> Option<Layout> {
    let mut planner = ChangePlanner::new(Patience::default());
    assert_eq!(planner.next(ring, secs(1.0), liveness), None, "wishes may come");
    let down = ring.ids().filter(|id| liveness(*id) == Liveness::Down).collect();
    planner.next(ring, secs(1.5), liveness)?.apply(ring, &down)
}

#[test]
fn segments_with_too_few_owners_get_more_even_while_a_member_is_in_trouble() {
    let check = |ring: Layout, state: Liveness| {
        let full = balanced(&ring, UP).unwrap().read_new().settled();
        assert_eq!((full.short(), balanced(&full, UP)), (0, None));
        let liveness: &dyn Fn(NodeId) -> Liveness = &|id| if id.0 == 3 { state } else { Liveness::Up };
        let dual = balanced(&ring, liveness).unwrap();
        assert!(!dual.all_pullers().contains(&NodeId(3)), "{state:?}");
        let around = dual.read_new().settled();
        assert_eq!(balanced(&around, liveness), None, "no more is possible without it");
        let all = balanced(&around, UP).unwrap().read_new().settled();
        assert_eq!((all.short(), balanced(&all, UP)), (0, None));
    };
    let short = |replicas| ring_of(6, replicas, 32).forced(RingId(2), &[NodeId(6)].into()).unwrap();
    check(short(3), Liveness::Suspect);
    check(short(4), Liveness::Down);
    check(Layout { kind: Kind::Location, stays: None, ..short(3) }, Liveness::Down);
    assert_eq!(balanced(&short(3), &down(&[3])), None, "a set of two can't move while one owner is down");
}

fn down(ids: &'static [u128]) -> impl Fn(NodeId) -> Liveness {
    move |id| if ids.contains(&id.0) { Liveness::Down } else { Liveness::Up }
}

/// The Dual that is proposed when `leaver` leaves, and a majority sees the same as the claimant.
fn leave(
    planner: &mut ChangePlanner,
    ring: &Layout,
    leaver: u128,
    liveness: &dyn Fn(NodeId) -> Liveness,
) -> Option<Layout> {
    let down = ring.ids().filter(|id| liveness(*id) == Liveness::Down).collect();
    let leaving = Report { leaving: true, ..report(ring.epoch, 0) };
    [10.0, 10.5].into_iter().find_map(|at| {
        planner.hear_report(NodeId(leaver), leaving.clone(), secs(at));
        planner.next(ring, secs(at), liveness)?.apply(ring, &down)
    })
}

#[test]
fn a_member_that_is_down_delays_no_leave_and_keeps_its_segments() {
    for nodes in 4..8 {
        let ring = ring_of(nodes, 3, 64);
        let dual = leave(&mut ChangePlanner::new(Patience::default()), &ring, 2, &down(&[3])).unwrap();
        assert!(!dual.all_pullers().contains(&NodeId(3)), "{nodes}");
        let left = dual.read_new().settled();
        left.validate().unwrap();
        assert!(left.is_member(NodeId(3)) && !left.is_member(NodeId(2)));
        for segment in left.segments.all() {
            let owned = |layout: &Layout| layout.current_owners(segment).any(|id| id.0 == 3);
            assert_eq!(owned(&left), owned(&ring), "{nodes}");
            let owners: Vec<_> = left.current_owners(segment).collect();
            assert!(owners.iter().filter(|id| id.0 != 3).count() > owners.len() / 2, "{owners:?}");
        }
        // Once it is back, all members have a fair share again.
        let all = balanced(&left, UP).map_or(left, |dual| dual.read_new().settled());
        let shares = all.shares();
        assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{shares:?}");
    }
}

#[test]
fn a_dead_member_that_would_cost_the_quorum_is_removed_with_the_leaver() {
    let ring = ring_of(3, 3, 16);
    let dual = leave(&mut ChangePlanner::new(Patience::default()), &ring, 2, &down(&[3])).unwrap();
    let left = dual.read_new().settled();
    assert_eq!(left.ids().collect::<Vec<_>>(), [NodeId(1)]);
    // A member that only the claimant considers down is not removed, and the leaver has to wait.
    let mut planner = ChangePlanner::new(Patience::default());
    planner.hear_report(NodeId(2), Report { leaving: true, ..report(ring.epoch, 0) }, secs(1.0));
    planner.next(&ring, secs(1.0), &down(&[3]));
    let change = planner.next(&ring, secs(1.5), &down(&[3])).unwrap();
    assert_eq!(change.apply(&ring, &BTreeSet::new()), None);
}

#[test]
fn nothing_changes_while_a_segment_has_too_few_live_owners_to_gather_from() {
    let ring = ring_of(5, 3, 64);
    assert!(
        ring.segments.all().any(|s| ring.current_owners(s).filter(|id| [3, 4].contains(&id.0)).count() == 2)
    );
    assert_eq!(leave(&mut ChangePlanner::new(Patience::default()), &ring, 2, &down(&[3, 4])), None);
    let mut planner = ChangePlanner::new(Patience::default());
    for at in 0..=302 {
        planner.observe(&ring, secs(f64::from(at)), &down(&[3, 4]));
        let change = planner.next(&ring, secs(f64::from(at)), &down(&[3, 4]));
        assert_eq!(change, None, "the dead members can't be replaced");
    }
}

#[test]
fn a_full_member_gains_no_segments_and_delays_no_leave() {
    let ring = ring_of(5, 3, 64);
    let mut planner = ChangePlanner::new(Patience::default());
    for at in [9.9, 10.4] {
        planner.hear_report(NodeId(3), Report { full: true, ..report(ring.epoch, 0) }, secs(at));
    }
    let dual = leave(&mut planner, &ring, 2, UP).unwrap();
    assert!(!dual.all_pullers().contains(&NodeId(3)));
}

#[test]
fn a_full_member_gives_up_segments_that_would_have_no_quorum_without_a_leaver() {
    let ring = ring_of(4, 3, 64);
    let full = |at: f64| {
        let mut planner = ChangePlanner::new(Patience::default());
        planner.hear_report(NodeId(4), Report { full: true, ..report(ring.epoch, 0) }, secs(at));
        planner
    };
    let dual = leave(&mut full(10.4), &ring, 2, &down(&[3])).unwrap();
    dual.validate().unwrap();
    assert_eq!(dual.all_pullers(), BTreeSet::from([NodeId(1)]), "only this one can gather");
    let left = dual.read_new().settled();
    assert_eq!(left.ids().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(4)]);
    for segment in left.segments.all() {
        let owners: Vec<_> = left.current_owners(segment).collect();
        let up = owners.iter().filter(|id| id.0 != 3).count();
        assert!(up > owners.len() / 2, "{owners:?} have no quorum");
        assert!(owners.len() == 3 || ring.current_owners(segment).any(|id| id.0 == 2), "{owners:?}");
    }
    // Node 4 has space again, so the segments get a second owner while node 3 is still down.
    let filled = balanced(&left, &down(&[3])).unwrap();
    assert_eq!(filled.all_pullers(), BTreeSet::from([NodeId(4)]));
    assert!(filled.segments.all().all(|segment| filled.next_owners(segment).count() > 1));

    // A suspected member may be back soon, so it keeps its segments.
    let suspected: &dyn Fn(NodeId) -> Liveness = &|id| match id.0 {
        3 => Liveness::Down,
        4 => Liveness::Suspect,
        _ => Liveness::Up,
    };
    assert_eq!(leave(&mut ChangePlanner::new(Patience::default()), &ring, 2, suspected), None);
}

#[test]
fn an_impossible_leave_delays_no_join() {
    // Node 3 is full, so two nodes can't take over the segments of three.
    let ring = ring_of(3, 3, 16);
    let mut planner = ChangePlanner::new(Patience::default());
    let mut step = |at: f64, join: bool| {
        planner.hear_report(NodeId(2), Report { leaving: true, ..report(ring.epoch, 0) }, secs(at));
        planner.hear_report(NodeId(3), Report { full: true, ..report(ring.epoch, 0) }, secs(at));
        if join {
            planner.hear_join(member(4), secs(at));
        }
        planner.next(&ring, secs(at), UP)
    };
    assert_eq!([1.0, 1.5, 2.0].map(|at| step(at, false)), [None, None, None]);
    let change = [3.0, 3.5, 4.0].into_iter().find_map(|at| step(at, true)).unwrap();
    assert!(change.apply(&ring, &BTreeSet::new()).unwrap().is_member(NodeId(4)));
}

#[test]
fn joins_are_part_of_the_change_that_fills_short_segments() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), short_ring());
    planner.next(&ring, secs(1.0), UP);
    planner.hear_join(member(9), secs(1.2));
    let change = planner.next(&ring, secs(1.5), UP).unwrap();
    std::assert_matches!(&change, RingChange::Dual(wishes) if wishes.joins.len() == 1);
    assert_eq!(change.apply(&ring, &BTreeSet::new()).unwrap().read_new().settled().short(), 0);
}

#[test]
fn a_member_that_fails_to_gather_backs_off_exponentially() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), short_ring());
    let dual = ring.dual(&[], &BTreeSet::new()).unwrap();
    let gains = |change: Option<RingChange>| {
        let dual = change.and_then(|change| change.apply(&dual.aborted(), &BTreeSet::new()));
        dual.is_some_and(|dual| dual.all_pullers().contains(&NodeId(2)))
    };
    for (at, length) in [(10.0, 2.0), (20.0, 4.0), (30.0, 8.0)] {
        planner.installed(&ring, &dual, secs(at));
        planner.hear_report(NodeId(2), Report { failed: dual.epoch, ..report(dual.epoch, 0) }, secs(at));
        let change = planner.next(&dual, secs(at), UP);
        std::assert_matches!(change, Some(RingChange::Abort { blame: NodeId(2), .. }));
        planner.installed(&dual, &dual.aborted(), secs(at));
        for (after, expected) in [(0.1, false), (length - 0.1, false), (length, true), (length + 0.4, true)] {
            assert_eq!(gains(planner.next(&dual.aborted(), secs(at + after), UP)), expected, "{after}");
        }
    }
}

#[test]
fn members_stay_in_the_ring_when_all_of_them_leave() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), ring_of(3, 3, 8));
    let leaving = Report { leaving: true, ..report(ring.epoch, 0) };
    planner.hear_report(NodeId(1), leaving.clone(), secs(1.0));
    planner.hear_report(NodeId(2), leaving.clone(), secs(1.0));
    assert!(!planner.everyone_leaves(&ring, secs(1.0), UP));
    assert_eq!(planner.next(&ring, secs(1.0), UP), None);
    assert!(planner.next(&ring, secs(1.5), UP).is_some());
    planner.hear_report(NodeId(3), leaving, secs(1.6));
    assert!(planner.everyone_leaves(&ring, secs(1.6), UP));
    assert_eq!(planner.next(&ring, secs(2.0), UP), None);
}

#[test]
fn the_last_member_hands_over_to_a_joiner_before_it_leaves() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), ring_of(1, 3, 8));
    planner.hear_join(member(8), secs(1.0));
    planner.hear_report(NodeId(1), Report { leaving: true, ..report(ring.epoch, 0) }, secs(1.1));
    assert!(!planner.everyone_leaves(&ring, secs(1.1), UP));
    assert_eq!(planner.next(&ring, secs(1.1), UP), None, "more may come");
    let change = planner.next(&ring, secs(1.5), UP).unwrap();
    let dual = change.apply(&ring, &BTreeSet::new()).unwrap();
    assert!(dual.segments.all().all(|segment| dual.next_owners(segment).eq([NodeId(8)])));
    assert!(
        planner.everyone_leaves(&ring, secs(4.0), UP),
        "a joiner that has stopped asking delays no leave"
    );
}

#[test]
fn a_member_gets_the_zone_and_the_weight_that_it_asks_for() {
    let (mut planner, ring) = (ChangePlanner::new(Patience::default()), ring_of(4, 1, 64));
    let heavy = Member { weight: 5, zone: "b".into(), ..member(2) };
    planner.hear_join(heavy.clone(), secs(1.0));
    assert_eq!(planner.next(&ring, secs(1.0), UP), None, "more may come");
    let dual = planner.next(&ring, secs(1.5), UP).unwrap().apply(&ring, &BTreeSet::new()).unwrap();
    dual.validate().unwrap();
    let after = dual.read_new().settled();
    assert_eq!((after.members.len(), after.member(heavy.id).unwrap()), (4, &heavy));
    assert_eq!(after.shares(), [8, 40, 8, 8]);
    planner.hear_join(heavy, secs(2.0));
    assert_eq!(planner.next(&after, secs(2.0), UP), None);
    assert_eq!(planner.next(&after, secs(2.5), UP), None, "it has them");
}

/// A ring of location nodes that has not heard yet whether they keep data.
fn locations(members: u128, replicas: u16) -> Layout {
    Layout { kind: Kind::Location, stays: None, ..ring_of(members, replicas, 16) }
}

fn no_data(layout: &Layout) -> Report {
    Report { progress: KEEPS_NO_DATA, ..report(layout.epoch, layout.epoch) }
}

#[test]
fn a_ring_keeps_no_data_only_if_all_its_members_say_so() {
    let check = |ring: &Layout, third: Option<Report>, expected: Option<bool>| {
        let mut planner = ChangePlanner::new(Patience::default());
        for (id, report) in (1..).zip([no_data(ring), no_data(ring)].into_iter().chain(third)) {
            planner.hear_report(NodeId(id), report, secs(1.0));
        }
        assert_eq!(planner.next(ring, secs(1.0), UP), expected.map(RingChange::KeepsData));
    };
    let (ring, store) = (locations(3, 1), ring_of(3, 1, 16));
    let says_nothing = || Some(report(ring.epoch, 0));
    check(&ring, Some(no_data(&ring)), Some(false));
    check(&ring, says_nothing(), None);
    check(&ring, None, None);
    check(&store, Some(no_data(&store)), None);
    let without = Layout { keeps_data: false, ..ring.clone() };
    check(&without, None, None);
    check(&without, says_nothing(), Some(true));
    assert_eq!(without.digest(), ring.digest(), "the digest covers only members and owners");
}

#[test]
fn a_ring_without_data_removes_a_dead_member_after_seconds_unless_a_time_is_set() {
    let check = |ring: &Layout, patience: Patience, expected: Option<u32>| {
        let (mut planner, liveness) = (ChangePlanner::new(patience), down(&[3]));
        let removed = (0..400).find(|at| {
            planner.observe(ring, secs(f64::from(*at)), &liveness);
            planner.next(ring, secs(f64::from(*at)), &liveness).is_some()
        });
        assert_eq!(removed, expected);
    };
    let set = |seconds| Patience { remove_after: Duration::from_secs(seconds), ..Patience::default() };
    for replicas in [1, 3] {
        let ring = Layout { keeps_data: false, ..locations(3, replicas) };
        check(&ring, Patience::default(), Some(6));
        check(&ring, set(20), Some(21));
        check(&ring, set(300), Some(301));
    }
    check(&locations(3, 3), Patience::default(), Some(301));
    check(&locations(3, 1), Patience::default(), None);
}

#[test]
fn a_joiner_with_data_waits_until_a_ring_without_data_has_removed_its_dead_owner() {
    let ring = Layout { keeps_data: false, ..locations(3, 1) };
    let dual = ring.dual(&[member(4)], &BTreeSet::from([NodeId(3)])).unwrap();
    let next = |said: Report, reporting: u128, liveness: &dyn Fn(NodeId) -> Liveness| {
        let mut planner = ChangePlanner::new(Patience::default());
        (1..=reporting).for_each(|id| planner.hear_report(NodeId(id), no_data(&dual), secs(1.0)));
        planner.hear_report(NodeId(4), said, secs(1.0));
        planner.next(&dual, secs(1.0), liveness)
    };
    let with_data = || report(dual.epoch, dual.epoch);
    assert_eq!(next(no_data(&dual), 2, &down(&[3])), Some(RingChange::ReadNew));
    assert_eq!(next(with_data(), 3, UP), Some(RingChange::KeepsData(true)));
    assert_eq!(next(with_data(), 2, UP), None, "gossip may not have noticed a crash yet");
    std::assert_matches!(next(with_data(), 2, &down(&[3])), Some(RingChange::Abort { blame: NodeId(4), .. }));
    assert!(!dual.aborted().keeps_data);
}

#[test]
fn a_restarted_process_joins_a_ring_without_data_only_in_place_of_its_former_self() {
    let mut ring = Layout { keeps_data: false, ..locations(3, 1) };
    ring.members[2].durable = false;
    let members_after = |liveness: &dyn Fn(NodeId) -> Liveness| {
        let mut planner = ChangePlanner::new(Patience::default());
        planner.hear_join(Member { id: NodeId(4), ..member(3) }, secs(1.0));
        let change = [1.0, 1.5].into_iter().find_map(|at| planner.next(&ring, secs(at), liveness))?;
        let dual = change.apply(&ring, &BTreeSet::from([NodeId(3)]))?;
        Some(dual.settled().ids().map(|id| id.0).collect::<Vec<_>>())
    };
    assert_eq!(members_after(UP), None, "gossip has not noticed the crash yet");
    assert_eq!(members_after(&down(&[3])), Some(vec![1, 2, 4]));
}

#[test]
fn a_read_new_of_a_store_ends_when_a_majority_of_each_new_set_has_synced_it() {
    let ring = ring_of(3, 3, 8);
    let read_new = ring.dual(&[member(4)], &[NodeId(1)].into()).unwrap().read_new();
    let settles = |synced: [Epoch; 4]| {
        let mut planner = ChangePlanner::new(Patience::default());
        for (id, synced) in (1..).map(NodeId).zip(synced) {
            planner.hear_report(id, report(read_new.epoch, synced), secs(0.0));
        }
        planner.next(&read_new, secs(0.0), UP) == Some(RingChange::Settle)
    };
    let [dual, now] = [read_new.epoch - 1, read_new.epoch];
    assert!(settles([0, now, 0, now]) && settles([0, now, now, 0]));
    assert!(!settles([dual; 4]), "the Dual's copies may be incomplete");
    assert!(!settles([now, 0, 0, now]), "the node that leaves is in no new set");
    assert_eq!([1, 2, 3, 4].map(|id| read_new.awaits_gathering(NodeId(id))), [false, true, true, true]);
    assert!(!Layout { stays: None, ..read_new }.awaits_gathering(NodeId(4)));
}
