//! Moves that meet damaged values. They wait for an owner that may have the last good copy, and for no other.

use super::*;

scenes! {
    the_owners_that_stay_mend_their_values_before_a_leaver_goes,
    a_check_ends_although_no_owner_has_a_good_copy,
    a_dual_waits_for_the_owner_that_it_takes_a_damaged_value_from,
    a_move_with_damaged_values_ends_without_a_dead_owner,
    a_move_with_damaged_values_ends_without_a_lost_copy,
}

/// A, B and C have a value, which is damaged at these owners.
fn damaged_at(owners: &[NodeId]) -> Cluster {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.fill(A, 0..2, "x");
    cluster.become_idle();
    for owner in owners {
        cluster.rot_value(*owner, 0);
    }
    for node in cluster.nodes.values_mut() {
        node.may_rot = true;
    }
    cluster
}

impl Cluster {
    fn begin_check(&mut self, node: NodeId) {
        let epoch = self.placement().epoch();
        self.nodes[&node].disk.engine().scrub(Segment(0), &mut |_| true).unwrap();
        self.node(node).inbox.push(Input::Check(epoch));
    }
}

fn the_owners_that_stay_mend_their_values_before_a_leaver_goes() {
    let mut cluster = damaged_at(&[A, B]);
    cluster.begin_dual(&[A, B], &[C]);
    cluster.network.held.push(to(C, Kind::KeyFetch));
    cluster.begin_check(B);
    cluster.pass(LIMIT_MS);
    assert!(!cluster.sets(B).has_checked(), "a check ends before the leaver has answered");
    cluster.network.heal();
    cluster.until(LIMIT_MS, "a check doesn't end", |cluster| cluster.sets(B).has_checked());
    cluster.without(B, |_| {});
    assert_eq!(cluster.record(B, 0).unwrap().value.unwrap(), "x");
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(A, 0).unwrap(), "x");
}

fn a_check_ends_although_no_owner_has_a_good_copy() {
    let mut cluster = damaged_at(&[A, B, C]);
    cluster.begin_dual(&[A, B], &[C]);
    cluster.begin_check(B);
    cluster.pass(1);
    cluster.until(LIMIT_MS, "a check doesn't end", |cluster| cluster.sets(B).has_checked());
}

fn a_dual_waits_for_the_owner_that_it_takes_a_damaged_value_from() {
    let mut cluster = damaged_at(&[A, B]);
    cluster.kill(C);
    cluster.begin_dual(&[A, B, D], &[]);
    cluster.pass(LIMIT_MS);
    assert!(!cluster.may_end_phase(), "a Dual ends without the last good copy");
    cluster.node(C).start();
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(A, 0).unwrap(), "x");
}

fn a_move_with_damaged_values_ends_without_a_dead_owner() {
    let mut cluster = damaged_at(&[A, B]);
    cluster.kill(C);
    cluster.begin_dual(&[A, D, E], &[C]);
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 1).unwrap(), "x");
}

fn a_move_with_damaged_values_ends_without_a_lost_copy() {
    let mut cluster = damaged_at(&[A, B]);
    cluster.begin_dual(&[D, E], &[]);
    cluster.begin_read_new();
    // C heals no segment that it gives away.
    cluster.without(C, |cluster| cluster.damage_slots(C, 1_000));
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 1).unwrap(), "x");
}
