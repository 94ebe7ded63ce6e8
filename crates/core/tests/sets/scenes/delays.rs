//! Messages and syncs that come very late.

use super::*;

scenes! {
    an_answer_to_an_earlier_start_completes_no_copy,
    a_copy_is_complete_only_when_it_is_on_disk,
    a_late_old_log_leaves_no_gap_in_a_complete_copy,
    a_late_old_log_brings_back_no_deleted_value,
    a_tombstone_stays_until_all_owners_have_it_on_disk,
}

fn an_answer_to_an_earlier_start_completes_no_copy() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.without(C, |cluster| cluster.write(A, 0, Edit::Nothing));
    // The answers say that C lacks no key. It loses its skip, so its next start asks the same.
    cluster.faults.hanging.insert(C, cluster.ms);
    cluster.network.held.push(to(C, Kind::Fetched));
    cluster.pass(2 * RESEND_MS);
    cluster.without(C, |cluster| cluster.write(A, 0, put("x")));
    cluster.pass(2 * RESEND_MS);
    cluster.network.heal();
    cluster.become_idle();
    assert!(cluster.is_complete(C) && cluster.has_record(C, 0));
}

fn a_copy_is_complete_only_when_it_is_on_disk() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.without(C, |cluster| cluster.write(A, 0, put("x")));
    cluster.faults.hanging.insert(C, cluster.ms);
    cluster.until(LIMIT_MS, "nothing is copied", |cluster| cluster.has_record(C, 0));
    cluster.pass(RESEND_MS);
    assert!(!cluster.is_complete(C));
    cluster.faults.hanging.clear();
    cluster.become_idle();
    assert!(cluster.is_complete(C));
}

/// Moves the segment from A, B and C to C, D and E, after a put that C has missed. All that the old set sends to C
/// waits.
fn move_behind_the_back_of_c(cluster: &mut Cluster) {
    cluster.network.held.push(Filter { set: Some(cluster.home()), ..to(C, Kind::Log) });
    cluster.write(A, 0, put("x"));
    cluster.prefer(D);
    cluster.move_to(&[C, D, E]);
}

fn a_late_old_log_leaves_no_gap_in_a_complete_copy() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.network.held.push(to(C, Kind::Log));
    move_behind_the_back_of_c(&mut cluster);
    // C gets the end of the old log, and only then the new one.
    cluster.network.held = vec![Filter { set: Some(cluster.home()), ..to(C, Kind::Log) }];
    cluster.pass(3 * RESEND_MS);
    cluster.network.heal();
    cluster.become_idle();
    assert!(cluster.is_complete(C) && cluster.has_record(C, 0));
}

fn a_late_old_log_brings_back_no_deleted_value() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    move_behind_the_back_of_c(&mut cluster);
    cluster.write(D, 0, Edit::Delete);
    cluster.pass(5 * RESEND_MS);
    cluster.collect();
    assert!(!cluster.has_record(C, 0));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0), None);
}

fn a_tombstone_stays_until_all_owners_have_it_on_disk() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.faults.hanging.insert(C, cluster.ms);
    cluster.write(A, 0, Edit::Delete);
    cluster.pass(RESEND_MS);
    cluster.collect();
    cluster.without(C, |_| {});
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0), None);
}
