//! Damage to journals, slots and single values.

use super::*;

scenes! {
    a_damaged_journal_brings_back_no_deleted_value,
    a_move_leaves_a_damaged_value_behind,
    a_longer_page_of_damaged_values_hides_no_good_one,
    a_late_answer_brings_back_no_deleted_value,
    answers_from_before_and_after_a_purge_dont_count_together,
    the_old_log_brings_back_no_deleted_value_after_damage,
    a_new_owner_counts_although_it_has_lost_what_it_had_copied_ahead,
    the_only_owner_refuses_to_start_without_its_records,
    a_lost_copy_heals_in_an_idle_set_without_a_leader,
}

fn a_damaged_journal_brings_back_no_deleted_value() {
    for lost_writes in 0..12 {
        let mut cluster = ring(GENEROUS, &[A, B, C], 1);
        for edit in [put("x"), Edit::Delete] {
            cluster.write(A, 0, edit);
            cluster.become_idle();
        }
        cluster.collect();
        assert!(!cluster.has_record(A, 0));
        cluster.without(C, |cluster| cluster.damage_journal(C, lost_writes));
        cluster.become_idle();
        assert!(cluster.is_complete(C));
        assert_eq!(cluster.read(C, 0), None);
    }
}

fn a_move_leaves_a_damaged_value_behind() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.rot_value(A, 0);
    cluster.move_to(&[D]);
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}

fn a_longer_page_of_damaged_values_hides_no_good_one() {
    let mut cluster = ring(Config { page_bytes: 500, ..GENEROUS }, &[A, B, C], 2);
    cluster.fill(A, 0..2, vec![7; 600]);
    cluster.become_idle();
    cluster.rot_value(A, 0);
    cluster.rot_value(A, 1);
    // Otherwise the copy asks only the first complete owner that has answered.
    cluster.network.held.extend([B, C].map(|node| Filter { from: Some(node), ..to(D, Kind::Fetched) }));
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![D]));
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    cluster.pass(4 * RESEND_MS);
    cluster.network.heal();
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 1).unwrap().len(), 600);
}

fn a_late_answer_brings_back_no_deleted_value() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.rot_value(C, 0);
    cluster.network.held.push(to(C, Kind::Fetched));
    assert_eq!(cluster.read(C, 0).unwrap(), "x");
    cluster.write(A, 0, Edit::Delete);
    cluster.pass(RESEND_MS);
    cluster.collect();
    assert!(!cluster.has_record(C, 0));
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0), None);
}

fn answers_from_before_and_after_a_purge_dont_count_together() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    // B misses the delete. A and C report that they have it, and then C loses it.
    cluster.network.dropped.push(to(B, Kind::Append));
    cluster.network.held.push(to(B, Kind::Coverage));
    cluster.write(A, 0, Edit::Delete);
    cluster.pass(RESEND_MS);
    cluster.collect();
    cluster.without(C, |cluster| cluster.damage_journal(C, 0));
    // C heals. Its request for the page gets to B, and not yet to A.
    cluster.until(LIMIT_MS, "no copy begins", |cluster| cluster.counted(Event::PageFetch) > 0);
    cluster.pass(1);
    cluster.network.held.push(to(A, Kind::PageFetch));
    cluster.pass(RESEND_MS);
    // The floor rises, but not at C.
    cluster.network.dropped = vec![to(C, Kind::Append)];
    cluster.pass(3 * RESEND_MS);
    cluster.network.held = vec![to(A, Kind::PageFetch)];
    cluster.until(LIMIT_MS, "the tombstone stays", |cluster| !cluster.has_record(A, 0));
    cluster.network.held.clear();
    cluster.pass(RESEND_MS);
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0), None);
}

fn the_old_log_brings_back_no_deleted_value_after_damage() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    // B will send one entry at a time. It keeps all of them, because C's acknowledgements get lost.
    cluster.without(B, |cluster| cluster.node(B).config.max_in_flight_bytes = 1);
    cluster.network.dropped.push(Filter { from: Some(C), ..to(A, Kind::Log) });
    cluster.write(A, 0, put("x"));
    cluster.write(A, 0, Edit::Delete);
    cluster.pass(RESEND_MS);
    cluster.collect();
    assert!(!cluster.has_record(A, 0));

    cluster.network.dropped = vec![Filter { set: Some(cluster.home()), ..to(C, Kind::Log) }];
    cluster.prefer(B);
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    // Its journal then ends before the put.
    cluster.without(C, |cluster| cluster.damage_journal(C, 6));
    cluster.pass(10 * RESEND_MS);
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.read(C, 0), None);
}

fn a_new_owner_counts_although_it_has_lost_what_it_had_copied_ahead() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.inform_all();
    cluster.without(D, |cluster| cluster.damage_journal(D, 0));
    cluster.pass(RESEND_MS);
    cluster.stop(C);
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(D, 0).unwrap(), "x");
}

fn the_only_owner_refuses_to_start_without_its_records() {
    let mut cluster = ring(GENEROUS, &[A], 1);
    cluster.write(A, 0, put("x"));
    cluster.crash(A);
    cluster.damage_journal(A, 0);
    let disk = cluster.nodes[&A].disk.clone();
    let recovered = disk.recover(cluster.placement().clone());
    let (store, _) = disk.mount(A, cluster.placement());
    let error = Sets::<_, ()>::open(Config { me: A, ..GENEROUS }, store, recovered).err().unwrap();
    assert!(error.to_string().contains("no other node has its keys"), "{error}");
}

fn a_lost_copy_heals_in_an_idle_set_without_a_leader() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    // C reports for a floor, and doesn't get it.
    cluster.network.dropped.push(to(C, Kind::Append));
    cluster.collect();
    cluster.stop(A);
    cluster.network.heal();
    cluster.without(C, |cluster| cluster.damage_slots(C, 1_000));
    cluster.until(LIMIT_MS, "a lost copy doesn't heal", |cluster| cluster.is_complete(C));
}
