//! Peeks and replacements: a lock in the leader's memory is worth no more than its basis.

use super::*;
use thrifty_core::record::Version;
use thrifty_core::record::clock::at_ms;
use thrifty_core::record::intent::{AttemptId, Intent};
use thrifty_core::sets::{Attempt, Basis, Replacement};

scenes![
    peek_sends_nothing_and_replacement_shows_its_own_version,
    replacement_fails_after_another_write,
    replacement_fails_if_the_peeked_entry_was_never_committed,
    replacement_fails_once_the_value_has_expired,
    replacement_fails_if_the_key_came_and_went,
    repeated_replacement_gets_its_receipt,
    peek_waits_for_an_earlier_replacement,
    only_a_blind_write_replaces_an_intent,
];

fn peek(cluster: &mut Cluster, node: NodeId) -> (Option<Bytes>, Basis) {
    let call = cluster.call(node, cluster.key(0), Operation::Peek);
    let Outcome::Peeked(record, basis) = cluster.outcome(call) else { panic!("a peek fails") };
    (record.and_then(|record| record.value), basis)
}

fn shown_version(basis: Basis) -> Version {
    Version { hlc: basis.clock.max(at_ms(basis.time.now_ms)) + 1, node: 7 }
}

/// The replacement by one program, which stores this record if there is one.
fn replacement(basis: Basis, record: Option<Record>) -> Operation {
    let verdict = Verdict::Ran {
        version: record.as_ref().map(|record| record.version),
        output: Some("ok".into()),
        ttl_start_ms: None,
    };
    let writes = vec![(Attempt { id: 0, floor: 0, is_repeat: false }, verdict)];
    Operation::Replace(Replacement { basis, record, space: FreeSpace::Plenty, writes }.into())
}

fn new_value(basis: Basis) -> Operation {
    replacement(basis, Some(Record::value(shown_version(basis), "replaced")))
}

fn replace(cluster: &mut Cluster, node: NodeId, operation: Operation) -> Outcome {
    let call = cluster.call(node, cluster.key(0), operation);
    cluster.outcome(call)
}

fn peek_sends_nothing_and_replacement_shows_its_own_version() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    let ([messages], _) = cluster.cost([Event::Message], |cluster| _ = peek(cluster, A));
    assert_eq!(messages, 0);

    let (_, basis) = peek(&mut cluster, A);
    cluster.write(A, 1, put("another key"));
    assert!(matches!(replace(&mut cluster, A, new_value(basis)), Outcome::Replaced(_)));
    let stored = cluster.record(A, 0).unwrap();
    assert_eq!(stored.shown_version(), shown_version(basis));
    assert!(stored.version > cluster.record(A, 1).unwrap().version, "the stamps of a log go back");
}

fn replacement_fails_after_another_write() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let (_, basis) = peek(&mut cluster, A);
    cluster.write(A, 0, put("later"));
    assert_eq!(replace(&mut cluster, A, new_value(basis)), Outcome::Conflict);
}

fn replacement_fails_if_the_peeked_entry_was_never_committed() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("committed"));
    cluster.isolate(A);
    cluster.call(A, cluster.key(0), always(put("lost")));
    cluster.pass(2);
    let (value, basis) = peek(&mut cluster, A);
    assert_eq!(value.unwrap(), "lost");

    assert_eq!(cluster.read(B, 0).unwrap(), "committed");
    assert_eq!(replace(&mut cluster, B, replacement(basis, None)), Outcome::Conflict);
}

fn replacement_fails_once_the_value_has_expired() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let ttl = Some(Ttl::from_ms(50).unwrap());
    cluster.write(A, 0, Edit::Put { value: "lease".into(), content_type: String::new(), ttl });
    let (_, basis) = peek(&mut cluster, A);
    cluster.pass(50);
    assert_eq!(cluster.read(A, 0), None);
    assert_eq!(replace(&mut cluster, A, new_value(basis)), Outcome::Conflict);
}

fn replacement_fails_if_the_key_came_and_went() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let (_, basis) = peek(&mut cluster, A);
    cluster.write(A, 0, put("came"));
    cluster.write(A, 0, Edit::Delete);
    cluster.become_idle();
    cluster.collect();
    assert!(!cluster.has_record(A, 0), "the tombstone isn't forgotten");
    assert_eq!(replace(&mut cluster, A, replacement(basis, None)), Outcome::Conflict);
}

/// The first attempt has changed the key, so only its receipt keeps a new peek from changing that again.
fn repeated_replacement_gets_its_receipt() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let (_, basis) = peek(&mut cluster, A);
    let call = cluster.call(A, cluster.key(0), new_value(basis));
    cluster.network.held.push(to(A, Kind::Log));
    cluster.pass(5);
    cluster.crash(A);
    cluster.send(call, Some(B), true);
    let verdict =
        Verdict::Ran { version: Some(shown_version(basis)), output: Some("ok".into()), ttl_start_ms: None };
    assert_eq!(cluster.outcome(call), Outcome::Preempted(vec![(0, Outcome::Evaluated(verdict))]));
}

/// The leader has skipped, so a repeat waits until it has copied the receipts.
fn peek_waits_for_an_earlier_replacement() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    cluster.write(A, 0, put("first"));
    cluster.without(B, |cluster| cluster.write(A, 1, put("missed")));
    cluster.network.held.push(Filter { from: Some(B), kind: Some(Kind::PageFetch), ..Filter::default() });
    cluster.prefer(B);
    let (_, basis) = peek(&mut cluster, B);

    let repeat = cluster.prepare(B, cluster.key(0), new_value(basis));
    cluster.send(repeat, Some(B), true);
    cluster.pass(2);
    let next = cluster.call(B, cluster.key(0), Operation::Peek);
    cluster.pass(4);
    cluster.network.heal();
    assert!(matches!(cluster.outcome(repeat), Outcome::Replaced(_)));
    let Outcome::Peeked(Some(record), _) = cluster.outcome(next) else { panic!("a peek fails") };
    assert_eq!(record.value.unwrap(), "replaced");
}

fn only_a_blind_write_replaces_an_intent() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let (_, basis) = peek(&mut cluster, A);
    let version = shown_version(basis);
    let intent =
        Intent { attempt: AttemptId(1), old: Record::placeholder(version), new: Record::value(version, "1") };
    assert!(matches!(
        replace(&mut cluster, A, replacement(basis, Some(intent.to_record()))),
        Outcome::Replaced(_)
    ));
    assert_eq!(cluster.record(A, 0).unwrap().intent(), Some(intent));

    assert_eq!(replace(&mut cluster, A, always(Edit::Increment { by: 1, ttl: None })), Outcome::Unsettled);
    cluster.write(A, 0, put("blind"));
}
