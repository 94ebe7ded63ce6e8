//! What requests, copies and moves may cost.

use super::*;
use std::collections::BTreeMap;

scenes! {
    a_node_deletes_the_segments_that_it_has_given_up_bit_by_bit,
    a_node_deletes_no_segment_until_its_layout_is_agreed,
    the_sets_of_a_node_share_one_budget,
    writes_that_arrive_together_share_one_entry_and_one_round,
    reads_need_no_sync,
    large_values_and_receipts_are_written_once,
    large_writes_are_divided_among_entries,
    owners_that_have_missed_much_serve_before_they_have_copied_it,
    a_copy_brings_only_what_is_missing,
    a_move_sends_each_record_once_and_holds_up_writes_only_shortly,
    a_large_idle_ring_sends_nothing_also_when_a_node_dies,
    a_request_fetches_thousands_of_keys_and_reads_a_bounded_amount,
}

fn writes_that_arrive_together_share_one_entry_and_one_round() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 64);
    let (cost, _) = cluster.cost([Event::Entry, Event::Message, Event::Sync], |cluster| {
        // The request, the append, the sync and the acknowledgement take a millisecond each.
        assert_eq!(cluster.cost([], |cluster| cluster.fill(A, 0..64, "x")), ([], 4));
        cluster.become_idle();
    });
    // The followers learn of the commit afterwards.
    assert_eq!(cost, [1, 6, 3]);
}

fn reads_need_no_sync() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    for (node, messages) in [(A, 4), (B, 2)] {
        cluster.become_idle();
        let cost = cluster
            .cost([Event::Message, Event::Sync], |cluster| assert_eq!(cluster.read(node, 0).unwrap(), "x"));
        assert_eq!(cost, ([messages, 0], 3));
    }
}

fn large_values_and_receipts_are_written_once() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 50);
    cluster.fill(A, 0..50, vec![7; 1 << 10]);
    cluster.become_idle();
    assert_eq!([A, B, C].map(|node| cluster.nodes[&node].disk.engine().shared_values()), [51; 3]);
}

fn large_writes_are_divided_among_entries() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 12);
    // The window for large writes has to grow first.
    for _ in 0..3 {
        cluster.fill(A, 0..12, vec![7; MAX_VALUE_BYTES]);
    }
    let ([entries], _) =
        cluster.cost([Event::Entry], |cluster| cluster.fill(A, 0..12, vec![7; MAX_VALUE_BYTES]));
    assert_eq!(entries, 3);
}

fn owners_that_have_missed_much_serve_before_they_have_copied_it() {
    let mut cluster = ring(Config { page_bytes: 1, ..UNBUFFERED }, &[A, B, C], 200);
    cluster.network.dropped.extend([B, C].map(|node| to(node, Kind::Fetched)));
    cluster.without(B, |cluster| cluster.fill(A, 0..100, "first"));
    cluster.without(C, |cluster| cluster.fill(A, 100..200, "second"));
    cluster.pass(5 * RESEND_MS);
    cluster.stop(A);
    cluster.network.heal();
    let ([], ms) = cluster.cost([], |cluster| {
        assert_eq!(cluster.read(B, 99).unwrap(), "first");
        assert_eq!(cluster.read(B, 199).unwrap(), "second");
        cluster.write(C, 98, Edit::Touch(None));
    });
    assert!(ms <= 4 * RESEND_MS && !cluster.is_complete(B) && !cluster.is_complete(C), "{ms} ms");
    cluster.until(3 * LIMIT_MS, "two copies don't complete each other", |cluster| {
        cluster.is_complete(B) && cluster.is_complete(C)
    });
}

fn a_copy_brings_only_what_is_missing() {
    let mut cluster = ring(Config { page_bytes: 1_000, ..UNBUFFERED }, &[A, B, C], 200);
    cluster.fill(A, 0..200, "old");
    cluster.become_idle();
    cluster.without(C, |cluster| cluster.fill(A, 50..55, "new"));
    let ([skips, records], _) = cluster.cost([Event::Skip, Event::FetchedRecord], Cluster::become_idle);
    // One record has the receipts.
    assert_eq!((skips, records, cluster.is_complete(C)), (1, 6, true));
}

fn a_move_sends_each_record_once_and_holds_up_writes_only_shortly() {
    let mut cluster = ring(Config { page_bytes: 1_000, ..GENEROUS }, &[A, B, C], 201);
    cluster.fill(A, 0..200, "x");
    let ([records], _) = cluster.cost([Event::FetchedRecord], |cluster| {
        cluster.choose(reassigned(cluster.placement().layout(), |_| vec![B, C, D]));
        cluster.inform_all();
        cluster.until(LIMIT_MS, "a new owner doesn't copy ahead", Cluster::may_end_phase);
        cluster.choose(cluster.placement().layout().read_new());
        cluster.inform_all();
        let ([], ms) =
            cluster.cost([], |cluster| cluster.write(B, 200, Edit::Increment { by: 1, ttl: None }));
        assert!(ms <= 3 * RESEND_MS, "{ms} ms");
        cluster.finish_transition(LIMIT_MS);
        cluster.become_idle();
    });
    assert!(records == 200 && cluster.is_complete(D), "{records} records");
}

fn a_large_idle_ring_sends_nothing_also_when_a_node_dies() {
    let mut cluster = Cluster::new(GENEROUS, ring_of(20, 3, 128), 100, Rng::new(0));
    cluster.fill(A, 0..100, "x");
    assert!(cluster.counted(Event::Takeover) > 40);
    cluster.become_idle();
    cluster.stop(A);
    assert_eq!(cluster.cost([Event::Message, Event::Sync], |cluster| cluster.pass(10 * RESEND_MS)).0, [0, 0]);
}

fn a_request_fetches_thousands_of_keys_and_reads_a_bounded_amount() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 5_000);
    cluster.without(C, |cluster| cluster.fill(A, 0..17, vec![7; MAX_VALUE_BYTES]));
    cluster.network.dropped.push(Filter { from: Some(C), kind: Some(Kind::PageFetch), ..Filter::default() });
    cluster.prefer(C);
    let [fitting, too_large] =
        [1, 0].map(|first| cluster.call(C, cluster.keys[first..].to_vec(), Operation::Read));
    assert!(
        matches!(cluster.outcome(fitting), Outcome::Read(values) if values.iter().flatten().count() == 16)
    );
    assert_eq!(cluster.outcome(too_large), Outcome::TooLarge);
    assert!(!cluster.is_complete(C));
}

fn the_sets_of_a_node_share_one_budget() {
    const BYTES: usize = 10_000;
    const ENTRY_BYTES: usize = 1_300;
    let config = Config { max_tail_bytes: BYTES, max_buffer_bytes: BYTES, ..GENEROUS };
    let mut cluster = Cluster::new(config, ring_of(7, 3, 256), 400, Rng::new(0));
    cluster.clients.are_scripted = true;
    cluster.prefer(A);
    let home = |key: usize| {
        cluster.placement().home(cluster.placement().layout().segment(&cluster.keys[key])).set.clone()
    };
    let keys = BTreeMap::from_iter(
        (0..400).filter(|key| home(*key).owner(A).is_some()).map(|key| (home(key).id(), key)),
    );
    assert!(keys.len() > 10);

    // The sets with B keep their entries for it.
    cluster.stop(B);
    for key in std::iter::repeat_n(keys.values(), 10).flatten() {
        cluster.write(A, *key, put(vec![7; 1_000]));
    }
    assert!(
        (BYTES / 2..=BYTES).contains(&cluster.sets(A).log_bytes().1),
        "the buffers don't fit their budget"
    );

    cluster.network.dropped.push(to(A, Kind::Log));
    for _ in 0..20 {
        for key in keys.values() {
            cluster.call(A, cluster.key(*key), always(put(vec![7; 1_000])));
        }
        cluster.pass(1);
    }
    let budget = 4 * BYTES..=4 * BYTES + keys.len() * ENTRY_BYTES;
    assert!(budget.contains(&cluster.sets(A).log_bytes().0), "the tails don't fit their budget");
}

fn a_node_deletes_the_segments_that_it_has_given_up_bit_by_bit() {
    let layout = reassigned(&ring_of(2, 1, 16), |_| vec![A]).read_new().settled();
    let mut cluster = Cluster::new(Config { page_bytes: 1_000, ..GENEROUS }, layout, 100, Rng::new(0));
    for key in 0..100 {
        cluster.write(A, key, put("x"));
    }
    cluster.begin_dual(&[B], &[A]);
    cluster.finish_transition(LIMIT_MS);
    cluster.pass(1);
    let (keys, receipts): (Vec<_>, Vec<_>) =
        cluster.stored_keys(A).into_iter().partition(|(_, key)| cluster.keys.contains(key));
    assert!(keys.len() > 50 && receipts.len() > 50, "one step deletes all");
    cluster.until(LIMIT_MS, "a segment stays", |cluster| !cluster.sets(A).has_unused_slots());
    assert_eq!(cluster.stored_keys(A), []);
}

fn a_node_deletes_no_segment_until_its_layout_is_agreed() {
    let layout = reassigned(&ring_of(2, 1, 16), |_| vec![A]).read_new().settled();
    let mut cluster = Cluster::new(GENEROUS, layout, 1, Rng::new(0));
    cluster.write(A, 0, put("x"));
    cluster.node(A).hears_agreement = false;
    cluster.begin_dual(&[B], &[A]);
    cluster.finish_transition(LIMIT_MS);
    cluster.pass(100);
    assert_eq!(cluster.stored_keys(A).len(), 1);
    cluster.node(A).hears_agreement = true;
    cluster.node(A).agree();
    cluster.pass(100);
    assert_eq!(cluster.stored_keys(A), []);
}
