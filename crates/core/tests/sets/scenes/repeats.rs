//! Requests that are sent again, or sent on.

use super::*;

scenes! {
    a_repeat_gets_its_receipt_from_an_incomplete_leader,
    a_repeat_gets_its_receipt_or_moves_on_after_its_segment_has_returned,
    damaged_receipts_make_a_repeat_unknown,
    owners_that_take_each_other_for_the_leader_find_out,
}

/// Adds 1 to a key, and keeps the reply from its client.
fn unanswered_increment(cluster: &mut Cluster, node: NodeId) -> CallId {
    let call = cluster.prepare(node, cluster.key(0), always(Edit::Increment { by: 1, ttl: None }));
    cluster.send(call, Some(node), false);
    let unaware = cluster.clients.calls.remove(&call).unwrap();
    cluster.pass(2 * RESEND_MS);
    cluster.clients.calls.insert(call, unaware);
    call
}

fn sum_after_repeat(cluster: &mut Cluster, call: CallId, node: NodeId) -> i64 {
    cluster.send(call, Some(node), true);
    let Outcome::Evaluated(Verdict::Written { sums, .. }) = cluster.outcome(call) else {
        panic!("a repeat fails")
    };
    sums[0]
}

fn a_repeat_gets_its_receipt_from_an_incomplete_leader() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    let mut call = 0;
    cluster.without(C, |cluster| call = unanswered_increment(cluster, A));
    cluster.stop(A);
    cluster.prefer(C);
    cluster.network.held.push(to(C, Kind::Fetched));
    // A first attempt needs no receipts, and a put no old record.
    cluster.write(C, 1, put("x"));
    cluster.send(call, Some(C), true);
    cluster.pass(2 * RESEND_MS);
    cluster.network.heal();
    assert_eq!(sum_after_repeat(&mut cluster, call, C), 1);
}

fn a_repeat_gets_its_receipt_or_moves_on_after_its_segment_has_returned() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let done = unanswered_increment(&mut cluster, A);
    let lost = cluster.prepare(A, cluster.key(0), always(Edit::Increment { by: 1, ttl: None }));
    cluster.move_to(&[C, D, E]);
    cluster.move_to(&[A, B, C]);
    assert_eq!([done, lost].map(|call| sum_after_repeat(&mut cluster, call, A)), [1, 2]);
    assert_eq!(cluster.counted(Event::MovedAfterRepeat), 1);
}

fn damaged_receipts_make_a_repeat_unknown() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let call = unanswered_increment(&mut cluster, A);
    let (slot, key) = cluster.stored_keys(A).pop().unwrap();
    cluster.rot(A, slot, &key);
    cluster.send(call, Some(A), true);
    assert_eq!(cluster.outcome(call), Outcome::Forgotten);
    assert_eq!(cluster.read(A, 0).unwrap(), "1");
}

fn owners_that_take_each_other_for_the_leader_find_out() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    // A hands over to B, which doesn't hear of that.
    cluster.network.dropped.push(to(B, Kind::Log));
    cluster.faults.beliefs.insert([A, A], Health::Stalled);
    let call = cluster.call(A, cluster.key(0), always(put("x")));
    cluster.pass(3);
    cluster.faults.beliefs.clear();
    cluster.network.heal();
    assert!(matches!(cluster.outcome(call), Outcome::Evaluated(_)));
}
