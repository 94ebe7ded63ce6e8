//! Forced removals: what the survivors recover.

use super::*;
use crate::scans::whole;
use thrifty_core::request::quorum::Consistency;

scenes! {
    the_only_survivor_keeps_an_acknowledged_write_of_its_tail,
    the_entry_of_a_deposed_leader_stays_lost,
    a_record_of_one_survivor_gets_to_all_others,
    a_recovery_begins_again_if_damage_takes_a_record_that_only_some_have_copied,
    a_read_new_without_a_majority_of_the_new_set_loses_nothing,
    a_new_write_replaces_one_whose_clock_was_ahead,
    a_recovery_ends_without_an_owner_that_the_ring_removes,
    a_set_of_two_recovers_without_an_owner_that_the_ring_removes,
}

impl Cluster {
    fn force_and_recover(&mut self, gone: &[NodeId]) {
        self.force(gone);
        self.inform_all();
        self.until(LIMIT_MS, "a recovery doesn't end", Cluster::has_recovered);
    }
}

fn the_only_survivor_keeps_an_acknowledged_write_of_its_tail() {
    let mut cluster = ring(GENEROUS, &[A, B], 1);
    cluster.write(A, 0, put("x"));
    cluster.network.dropped.push(to(B, Kind::Append));
    cluster.force_and_recover(&[A]);
    assert_eq!(cluster.read(B, 0).unwrap(), "x");
}

fn the_entry_of_a_deposed_leader_stays_lost() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.isolate(A);
    cluster.call(A, cluster.key(0), always(put("x")));
    cluster.write(B, 1, put("y"));
    assert_eq!(cluster.read(B, 0), None);
    cluster.force(&[E]);
    cluster.inform_all();
    cluster.network.heal();
    assert_eq!(cluster.read(A, 0), None);
    assert_eq!(cluster.read(A, 1).unwrap(), "y");
}

fn a_record_of_one_survivor_gets_to_all_others() {
    let mut cluster = ring(GENEROUS, &[A, B, C, D, E], 1);
    cluster.network.dropped.extend([D, E].map(|node| to(node, Kind::Append)));
    cluster.write(A, 0, put("x"));
    cluster.force(&[A, B]);
    cluster.inform_all();
    cluster.network.dropped.clear();
    cluster.network.held.push(to(C, Kind::PageFetch));
    cluster.pass(10 * RESEND_MS);
    assert!(cluster.scan(&[D, E], whole(Segment(0)), Consistency::Quorum).is_none());
    cluster.network.heal();
    cluster.until(LIMIT_MS, "a recovery doesn't end", Cluster::has_recovered);
    cluster.stop(C);
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}

fn a_recovery_begins_again_if_damage_takes_a_record_that_only_some_have_copied() {
    let mut cluster = ring(GENEROUS, &[A, B, C, D, E], 1);
    cluster.network.dropped.extend([D, E].map(|node| to(node, Kind::Append)));
    cluster.write(A, 0, put("x"));
    cluster.force(&[A, B]);
    cluster.inform_all();
    // E hears from D that it lacks the record. Then D copies it from C, which loses it.
    let between = |from, node, kind| Filter { from: Some(from), ..to(node, kind) };
    cluster.network.dropped = vec![between(E, C, Kind::PageFetch)];
    cluster.network.held = vec![between(D, C, Kind::PageFetch)];
    cluster.pass(10 * RESEND_MS);
    cluster.network.held.clear();
    cluster.until(LIMIT_MS, "a record isn't copied", |cluster| cluster.has_record(D, 0));
    cluster.without(C, |cluster| cluster.damage_journal(C, 100_000));
    cluster.network.dropped.push(between(C, D, Kind::PageFetch));
    cluster.pass(10 * RESEND_MS);
    cluster.network.dropped = vec![between(C, D, Kind::PageFetch)];
    cluster.pass(20 * RESEND_MS);
    cluster.network.heal();
    cluster.until(LIMIT_MS, "a recovery doesn't end", Cluster::has_recovered);
    assert!([C, D, E].into_iter().all(|node| cluster.has_record(node, 0)));
}

fn a_read_new_without_a_majority_of_the_new_set_loses_nothing() {
    let mut cluster = ring(GENEROUS, &[A, B], 1);
    cluster.begin_dual(&[C, D], &[]);
    cluster.become_idle();
    cluster.write(A, 0, put("x"));
    cluster.stop(D);
    cluster.begin_read_new();
    cluster.pass(10 * RESEND_MS);
    assert!(
        !cluster.placement().layout().can_be_gathered(|node| node != D),
        "the ring doesn't ask for force"
    );
    cluster.force_and_recover(&[D]);
    cluster.move_to(&[C, E]);
    assert_eq!(cluster.read(E, 0).unwrap(), "x");
}

fn a_new_write_replaces_one_whose_clock_was_ahead() {
    // D has the record although it has been in no set.
    for gone in [&[A, B][..], &[A, B, C]] {
        let mut cluster = ring(GENEROUS, &[A, B, C], 1);
        cluster.faults.skews_ms.insert(A, 60_000);
        cluster.write(A, 0, put("x"));
        cluster.become_idle();
        cluster.begin_dual(&[A, B, D], &[]);
        cluster.become_idle();
        cluster.force_and_recover(gone);
        let owner = cluster.placement().home(Segment(0)).set.nodes()[0];
        assert_eq!(cluster.read(owner, 0).unwrap(), "x");
        cluster.write(owner, 0, put("y"));
        assert_eq!(cluster.read(owner, 0).unwrap(), "y");
    }
}

fn a_recovery_ends_without_an_owner_that_the_ring_removes() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.force(&[E]);
    cluster.kill(C);
    cluster.begin_dual(&[A, B, D], &[C]);
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}

fn a_set_of_two_recovers_without_an_owner_that_the_ring_removes() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.force(&[C]);
    cluster.kill(B);
    cluster.begin_dual(&[A, D, E], &[B]);
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}
