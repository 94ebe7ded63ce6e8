//! Which gets an owner answers that is not the first one.

use super::*;

fn plain() -> Record {
    Record::value(version(1), "x")
}

fn write(record: Record) -> Ask {
    Ask::Write(record.into())
}

fn expiring(after_ms: u64) -> Ask {
    write(Record { expires_at_ms: Some(START_MS + after_ms), ..plain() })
}

/// The first owner answers all gets that it has.
fn not_found(rig: &mut Rig) {
    rig.away().into_iter().for_each(|_| rig.reply(A, Err(Failure::NotFound)));
}

#[test]
fn any_owner_answers_a_get_if_a_quorum_has_no_record_or_the_same_value() {
    for ask in [write(plain()), expiring(1_001)] {
        let mut rig = Rig::at(C);
        assert_eq!(rig.run(get("k")), Err(Failure::NotFound));
        rig.ask_owners(&ask);
        assert_eq!(rig.run(get("k")).unwrap().value, "x");
    }
}

#[test]
fn any_other_get_goes_to_the_first_owner_and_nothing_is_written() {
    for (ask, owners) in [
        (write(plain()), &[A, B][..]),
        (write(plain()), &[C]),
        (Ask::Prepare(version(1)), &[A, B]),
        (Ask::Prepare(version(1)), &[C]),
        (write(Record::tombstone(version(1))), &[A, B, C]),
        (write(plain().lost()), &[A, B, C]),
        (expiring(1_000), &[A, B, C]),
    ] {
        let mut rig = Rig::at(C);
        let batch = Batch::from(&Question::new(rig.layout.epoch, "k", ask));
        owners.iter().for_each(|node| drop(rig.ask(*node, &batch)));
        rig.submit([get("k")]);
        rig.deliver();
        assert_eq!(rig.away(), [A]);
        assert!(rig.batches.iter().all(|(_, batch, _)| !batch.writes()));
        not_found(&mut rig);
    }
}

#[test]
fn a_node_that_does_not_know_the_time_leaves_values_that_expire_to_the_first_owner() {
    let mut rig = Rig::at(C);
    rig.knows_time = false;
    rig.ask_owners(&expiring(START_MS));
    rig.submit([get("k")]);
    rig.settle();
    assert_eq!(rig.away(), [A]);
    not_found(&mut rig);
}

#[test]
fn after_a_failure_some_gets_go_without_an_optimistic_read() {
    let mut rig = Rig::at(C);
    rig.ask_owners(&write(Record::tombstone(version(1))));
    rig.submit([get("k")]);
    rig.settle();
    rig.submit(gets(20));
    rig.settle();
    assert_eq!(rig.away().len(), 1 + 16);
    not_found(&mut rig);
}

#[test]
fn an_optimistic_read_without_a_quorum_leaves_most_of_the_time_to_the_first_owner() {
    let mut rig = Rig::at(C);
    rig.slow = vec![A, B];
    rig.submit_as([get("k")], |it| it.limit = until(400));
    rig.pass(400 / 8);
    assert_eq!(rig.away(), [A]);
    not_found(&mut rig);
}

#[test]
fn other_reads_and_those_of_a_node_that_is_no_owner_are_not_optimistic() {
    for (me, request) in [
        (OUTSIDER, get("k")),
        (C, Request { consistency: Consistency::All, ..get("k") }),
        (C, Request { fallback_to_one: true, ..get("k") }),
        (C, Request { operation: Operation::GetRecord { optimistic: false }, ..get("k") }),
    ] {
        let mut rig = Rig::at(me);
        rig.submit([request]);
        assert_eq!((rig.away(), rig.batches.len()), (vec![A], 0));
        not_found(&mut rig);
    }
}
