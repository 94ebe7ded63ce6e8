//! Owners without free space.

use super::*;

scenes! {
    a_full_owner_gets_no_values_and_frees_the_deleted_ones,
    a_full_owner_counts_at_once_when_the_set_needs_it,
    a_nearly_exhausted_set_deletes_only_large_values,
    a_read_shows_no_delete_without_the_rest_of_its_write,
    full_owners_free_expired_values_while_one_is_down,
    a_move_ends_although_the_owners_that_stay_are_full,
    an_exhausted_owner_may_adopt_before_it_has_applied_the_release,
    an_exhausted_owner_that_stays_compares_its_copy_and_takes_no_values,
    an_exhausted_owner_compares_its_copy_again_after_it_has_stored_a_delete,
    an_exhausted_owner_leaves_the_lead_to_a_full_one,
    an_exhausted_leader_that_has_missed_writes_leaves_the_lead_to_one_that_has_them,
}

fn a_full_owner_gets_no_values_and_frees_the_deleted_ones() {
    let mut cluster = ring(Config { page_bytes: 100, ..GENEROUS }, &[A, B, C], 21);
    cluster.fill(A, 0..20, "x");
    cluster.faults.spaces.insert(A, FreeSpace::Reserve);
    cluster.write(A, 20, put("x"));
    cluster.write(A, 19, Edit::Delete);
    cluster.collect();
    cluster.become_idle();
    assert!(!cluster.has_record(A, 20) && cluster.record(A, 19).unwrap().value.is_none());
    assert_eq!(cluster.read(A, 20).unwrap(), "x");
    cluster.faults.spaces.clear();
    cluster.become_idle();
    assert!(cluster.has_record(A, 20) && cluster.is_complete(A));
}

fn a_full_owner_counts_at_once_when_the_set_needs_it() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    cluster.faults.spaces.insert(C, FreeSpace::Reserve);
    cluster.fill(A, 0..2, "x");
    cluster.stop(A);
    assert_eq!(cluster.read(C, 0).unwrap(), "x");
    assert!(cluster.lacks_space_for(C, 0, put("y")));
    cluster.write(C, 0, Edit::Delete);
    cluster.become_idle();
    assert!(!cluster.has_record(C, 1));
    cluster.faults.spaces.clear();
    cluster.write(C, 0, put("y"));
    cluster.become_idle();
    assert!(cluster.has_record(C, 1) && cluster.is_complete(C));
}

fn a_nearly_exhausted_set_deletes_only_large_values() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.write(A, 0, put("small"));
    cluster.write(A, 1, put(vec![7; 1 << 10]));
    cluster.faults.spaces.extend([(A, FreeSpace::Reserve), (B, FreeSpace::Scarce), (C, FreeSpace::Scarce)]);
    assert_eq!([0, 1].map(|key| cluster.lacks_space_for(A, key, Edit::Delete)), [true, false]);
    assert_eq!([0, 1].map(|key| cluster.read(B, key)), [Some("small".into()), None]);
}

fn a_read_shows_no_delete_without_the_rest_of_its_write() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.fill(A, 0..2, "old");
    cluster.become_idle();
    cluster.faults.spaces.insert(C, FreeSpace::Reserve);
    cluster.network.held.push(to(C, Kind::Log));
    let read = cluster.call(C, cluster.keys.clone(), Operation::Read);
    cluster.pass(3);
    let changes = [Edit::Delete, put("new")].map(|edit| Change { condition: None, edit });
    let both = cluster.call(A, cluster.keys.clone(), write(changes.into()));
    cluster.outcome(both);
    cluster.collect();
    assert!(cluster.record(C, 0).unwrap().value.is_none());
    cluster.network.heal();
    assert!(matches!(cluster.outcome(read), Outcome::Read(_)));
}

fn full_owners_free_expired_values_while_one_is_down() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let ttl = Ttl::from_ms(1).unwrap().ending_at(Some(cluster.earliest_time_ms() + RESEND_MS));
    cluster.write(A, 0, Edit::Put { value: "x".into(), content_type: String::new(), ttl: Some(ttl) });
    cluster.pass(RESEND_MS);
    cluster.stop(C);
    cluster.faults.spaces.extend([A, B].map(|node| (node, FreeSpace::Scarce)));
    // The first one commits the time.
    cluster.collect();
    cluster.collect();
    assert_eq!([A, B].map(|node| cluster.record(node, 0).unwrap().value), [None, None]);
    assert_eq!(cluster.read(B, 0), None);
}

fn a_move_ends_although_the_owners_that_stay_are_full() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.faults.spaces.insert(C, FreeSpace::Reserve);
    cluster.write(A, 0, put("x"));
    cluster.move_to(&[C, D]);
    assert_eq!(cluster.read(C, 0).unwrap(), "x");
}

fn an_exhausted_owner_may_adopt_before_it_has_applied_the_release() {
    for delay_ms in 0..8 {
        let mut cluster = ring(GENEROUS, &[B, A], 1);
        cluster.write(B, 0, put("x"));
        cluster.faults.spaces.insert(A, FreeSpace::Scarce);
        cluster.begin_dual(&[A], &[]);
        cluster.begin_read_new();
        cluster.pass(delay_ms);
        cluster.network.held.push(to(A, Kind::Append));
        cluster.pass(RESEND_MS);
        cluster.network.heal();
        cluster.finish_transition(LIMIT_MS);
        assert_eq!(cluster.read(A, 0).unwrap(), "x");
    }
}

fn an_exhausted_owner_that_stays_compares_its_copy_and_takes_no_values() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.faults.spaces.insert(C, FreeSpace::Scarce);
    cluster.move_to(&[A, C]);
    cluster.faults.spaces.clear();
    cluster.move_to(&[A, B, C]);
    cluster.become_idle();

    cluster.faults.spaces.insert(C, FreeSpace::Scarce);
    cluster.write(A, 1, put("missed"));
    cluster.begin_dual(&[A, C], &[]);
    cluster.begin_read_new();
    cluster.pass(5 * RESEND_MS);
    assert!(!cluster.has_record(C, 1) && !cluster.is_complete(C));
    cluster.faults.spaces.clear();
    cluster.finish_transition(LIMIT_MS);
    assert!(cluster.has_record(C, 1));
}

fn an_exhausted_owner_compares_its_copy_again_after_it_has_stored_a_delete() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.write(A, 0, put(vec![7; 1 << 10]));
    cluster.become_idle();
    cluster.faults.spaces.insert(C, FreeSpace::Scarce);
    cluster.write(A, 0, Edit::Delete);
    cluster.begin_dual(&[A, C], &[]);
    cluster.begin_read_new();
    cluster.pass(5 * RESEND_MS);
    assert!(!cluster.is_complete(C));
    cluster.collect();
    cluster.finish_transition(LIMIT_MS);
}

fn an_exhausted_owner_leaves_the_lead_to_a_full_one() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.faults.spaces.insert(C, FreeSpace::Scarce);
    cluster.write(A, 0, put(vec![7; 1 << 10]));
    cluster.faults.spaces.extend([A, B].map(|node| (node, FreeSpace::Reserve)));
    cluster.stop(A);
    cluster.write(C, 0, Edit::Delete);

    // As the leader, it would delete only large values.
    let mut cluster = ring(GENEROUS, &[C, A, B], 1);
    cluster.write(C, 0, put("small"));
    cluster.faults.spaces.extend([(A, FreeSpace::Reserve), (B, FreeSpace::Reserve), (C, FreeSpace::Scarce)]);
    cluster.write(C, 0, Edit::Delete);
}

fn an_exhausted_leader_that_has_missed_writes_leaves_the_lead_to_one_that_has_them() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    cluster.faults.spaces.insert(C, FreeSpace::Scarce);
    cluster.fill(A, 0..2, vec![7; 1 << 10]);
    cluster.become_idle();
    cluster.faults.spaces.extend([A, B].map(|node| (node, FreeSpace::Scarce)));
    cluster.stop(A);
    cluster.write(C, 0, Edit::Delete);
    assert!(cluster.read(C, 1).is_some() && !cluster.has_record(C, 1));
}
