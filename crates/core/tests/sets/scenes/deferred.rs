//! Writes that one owner takes alone.

use super::*;

scenes! {
    read_at_one_owner_shows_a_write_that_all_have_acknowledged,
    one_owner_takes_writes_and_the_set_gets_them_later,
    a_deferred_write_replaces_one_that_its_owner_has_in_its_tail,
    a_deferred_write_replaces_no_later_one_whatever_the_clocks_say,
    a_deferred_write_before_an_adopt_replaces_no_later_one,
    a_deferred_write_holds_the_floor_back,
    a_deferred_write_of_a_former_owner_replaces_no_forgotten_delete,
    a_deferred_write_does_not_begin_after_its_deadline,
    a_deferred_write_takes_no_later_one_for_that_in_its_tail,
    the_higher_of_two_deferred_writes_wins_unless_another_write_is_between,
    a_deferred_write_of_a_new_key_outlasts_a_stuck_move,
}

fn one_owner_takes_writes_and_the_set_gets_them_later() {
    let mut cluster = ring(Config { page_bytes: 200, ..GENEROUS }, &[A, B, C], 50);
    cluster.fill(A, 0..2, "old");
    cluster.become_idle();
    cluster.stop(A);
    cluster.stop(B);
    cluster.defer(C, 0, Edit::Delete);
    for key in 1..50 {
        cluster.defer(C, key, put("new"));
    }
    cluster.without(C, |_| {});
    assert_eq!([0, 1].map(|key| cluster.value(C, key, Operation::ReadAlone)), [None, Some("new".into())]);
    cluster.become_idle();
    cluster.without(A, |_| {});
    cluster.become_idle();
    assert_eq!([0, 1, 49].map(|key| cluster.read(A, key)), [None, Some("new".into()), Some("new".into())]);
    assert!(!cluster.nodes[&C].sets.as_ref().unwrap().has_deferred_writes());
}

fn a_deferred_write_replaces_one_that_its_owner_has_in_its_tail() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("old"));
    cluster.isolate(C);
    cluster.defer(C, 0, put("new"));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(A, 0).unwrap(), "new");
}

fn a_deferred_write_replaces_no_later_one_whatever_the_clocks_say() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.isolate(C);
    cluster.faults.skews_ms.insert(C, 1_000);
    cluster.defer(C, 0, put("old"));
    cluster.write(A, 0, put("new"));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0).unwrap(), "new");
}

fn a_deferred_write_before_an_adopt_replaces_no_later_one() {
    let halves = |segment: Segment| if segment.index() == 0 { vec![A, B] } else { vec![C, D, E] };
    let layout = reassigned(&ring_of(5, 3, 2), halves).read_new().settled();
    let mut cluster = Cluster::new(GENEROUS, layout.clone(), 20, Rng::new(0));
    let [moving, staying] =
        [0, 1].map(|at| cluster.keys.iter().position(|key| layout.segment(key).index() == at).unwrap());
    // The clock of the new set is far ahead. The old set doesn't know yet that the segment moves.
    cluster.faults.skews_ms.insert(C, 1_000);
    cluster.write(C, staying, put("x"));
    cluster.network.cuts.extend([A, B].into_iter().flat_map(|old| [C, D, E].map(|new| [old, new])));
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.choose(cluster.placement().layout().read_new());
    for node in [C, D, E] {
        cluster.inform(node);
    }
    cluster.defer(C, moving, put("old"));
    cluster.write(A, moving, put("new"));
    cluster.network.heal();
    cluster.finish_transition(LIMIT_MS);
    cluster.become_idle();
    assert_eq!(cluster.read(C, moving).unwrap(), "new");
}

fn a_deferred_write_holds_the_floor_back() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    // C's first offer gets lost.
    cluster.isolate(C);
    cluster.defer(C, 0, put("x"));
    cluster.write(A, 1, put("x"));
    cluster.network.heal();
    cluster.network.loss = 1_000;
    cluster.pass(2);
    cluster.network.heal();
    cluster.pass(2 * RESEND_MS);
    cluster.collect();
    cluster.become_idle();
    assert_eq!(cluster.read(A, 0).unwrap(), "x");
}

fn a_deferred_write_of_a_former_owner_replaces_no_forgotten_delete() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.isolate(C);
    cluster.defer(C, 0, put("old"));
    cluster.move_to(&[A, B, D]);
    cluster.write(A, 0, Edit::Delete);
    cluster.pass(RESEND_MS);
    cluster.collect();
    assert!(!cluster.has_record(A, 0));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!((cluster.read(A, 0), cluster.counted(Event::OfferRefused)), (None, 1));
}

fn a_deferred_write_does_not_begin_after_its_deadline() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.faults.are_requests_late = true;
    cluster.call(C, cluster.key(0), Operation::Defer(put("x")));
    cluster.pass(RESEND_MS);
    assert!(cluster.counted(Event::Late) > 0 && cluster.stored_keys(C).is_empty());
}

fn a_deferred_write_takes_no_later_one_for_that_in_its_tail() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    // The set's clock gets ahead, so its stamps only count up.
    cluster.faults.skews_ms.insert(A, 1_000);
    cluster.write(A, 1, put("x"));
    cluster.faults.skews_ms.clear();
    cluster.become_idle();
    // Only C gets this put.
    cluster.faults.hanging.insert(A, cluster.ms);
    cluster.network.dropped.push(to(B, Kind::Log));
    cluster.call(A, cluster.key(0), always(put("lost")));
    cluster.pass(2);
    cluster.isolate(C);
    cluster.defer(C, 0, put("old"));
    cluster.without(A, |cluster| cluster.network.dropped.clear());
    cluster.write(A, 0, put("new"));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(A, 0).unwrap(), "new");
}

fn the_higher_of_two_deferred_writes_wins_unless_another_write_is_between() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.isolate(C);
    cluster.faults.skews_ms.insert(C, 1_000);
    for key in [0, 1] {
        cluster.defer(C, key, put("higher"));
    }
    cluster.write(A, 1, Edit::Delete);
    for key in [0, 1] {
        cluster.defer(A, key, put("lower"));
    }
    cluster.become_idle();
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!([0, 1].map(|key| cluster.read(A, key).unwrap()), ["higher", "lower"]);
}

fn a_deferred_write_of_a_new_key_outlasts_a_stuck_move() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.write(A, 1, put("x"));
    cluster.pass(RESEND_MS);
    cluster.collect();
    cluster.isolate(C);
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    cluster.defer(C, 0, put("x"));
    cluster.network.heal();
    cluster.finish_transition(LIMIT_MS);
    cluster.become_idle();
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}

fn read_at_one_owner_shows_a_write_that_all_have_acknowledged() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.faults.hanging.insert(C, u64::MAX / 2);
    let call = cluster.prepare(A, cluster.key(0), always(put("new")));
    cluster.clients.calls.get_mut(&call).unwrap().request.needs_all = true;
    cluster.send(call, Some(A), false);
    cluster.pass(2);
    // The followers get the entry, and never its commit.
    cluster.network.held.extend([B, C].map(|node| to(node, Kind::Append)));
    cluster.pass(2 * RESEND_MS);
    assert!(cluster.has_record(A, 0) && !cluster.clients.ended.contains_key(&call));

    cluster.faults.hanging.clear();
    assert!(matches!(cluster.outcome(call), Outcome::Evaluated(Verdict::Written { .. })));
    assert!(!cluster.has_record(C, 0));
    assert_eq!(cluster.value(C, 0, Operation::ReadAlone).unwrap(), "new");
}
