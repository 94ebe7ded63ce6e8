//! Several requests for one key.

use super::*;
use crate::transaction::Step;

/// A coordinator whose request 0 is a program that keeps the latch of the key "k" until the test runs it.
pub(super) fn latched() -> Rig {
    let mut rig = Rig::at(A);
    rig.submit([program("1")]);
    rig.settle();
    rig
}

#[test]
fn a_plain_write_takes_one_round_trip() {
    let mut rig = Rig::at(A);
    rig.submit([put("x")]);
    rig.deliver();
    assert_eq!(rig.ok(0).kind, RequestKind::Put);
    assert!(rig.is_at_rest());
}

#[test]
fn requests_that_arrive_together_share_an_entry_and_keep_their_order() {
    let mut rig = Rig::at(A);
    let before = rig.commits();
    rig.submit([put("1"), add(1), put("5"), get("k"), add(2), get("k")]);
    rig.deliver();
    assert_eq!(rig.commits(), before + 1);
    assert_eq!((rig.ok(1).sum, rig.ok(4).sum), (2, 7));
    assert_eq!([3, 5].map(|number| rig.ok(number).value), ["5", "7"]);
    assert!([0, 1, 2, 4].map(|number| rig.ok(number).version).is_sorted_by(|a, b| a < b));
    assert_eq!(rig.ok(5).version, rig.ok(4).version);
}

#[test]
fn only_the_write_at_all_of_an_entry_waits_for_the_last_owner() {
    let mut rig = Rig::at(A);
    rig.slow = vec![C];
    rig.submit([Request { consistency: Consistency::All, ..put("1") }, add(1)]);
    rig.settle();
    assert_eq!((&rig.results[0], rig.ok(1).sum), (&None, 2));
    rig.recover();
    assert_eq!(rig.ok(0).consistency, Consistency::All);
}

#[test]
fn a_write_waits_for_its_key_until_its_deadline_and_holds_up_no_other_request() {
    let mut rig = latched();
    rig.submit_as([put("x")], |it| it.limit = until(20));
    rig.submit([get("k"), add(1)]);
    rig.pass(20);
    assert_eq!([rig.failure(1), rig.failure(2)], [Failure::KeyBusy, Failure::NotFound]);
    rig.judge(append);
    rig.settle();
    assert_eq!(rig.ok(3).sum, 2);
}

#[test]
fn a_read_times_out_without_a_majority() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit([get("k")]);
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(0), Failure::NoQuorum);
}

#[test]
fn only_so_many_writes_wait_for_a_key() {
    let mut rig = latched();
    let before = rig.commits();
    rig.submit(vec![add(1); MOST_REQUESTS / 2 + 1]);
    rig.settle();
    assert_eq!(rig.failure(MOST_REQUESTS / 2 + 1), Failure::Crowded);
    rig.judge(append);
    rig.settle();
    assert_eq!((rig.ok(MOST_REQUESTS / 2).sum as usize, rig.commits()), (MOST_REQUESTS / 2 + 1, before + 1));
}

#[test]
fn a_write_waits_for_a_held_key_until_the_transaction_releases_it() {
    let mut rig = Rig::at(A);
    let version = rig.lock_for_other();
    rig.submit([put("x")]);
    rig.settle();
    assert_eq!(rig.results[0], None);
    rig.step_of_other(Step::Release(version)).unwrap();
    assert_eq!(rig.ok(0).kind, RequestKind::Put);
}

#[test]
fn a_batch_is_not_written_after_its_first_deadline_and_the_others_go_on() {
    let mut rig = Rig::at(A);
    rig.submit([program("a")]);
    rig.submit_as([program("late")], |it| it.limit = until(50));
    rig.pass(50);
    assert_eq!(rig.failure(1), Failure::SlowProgram);
    for _ in 0..2 {
        rig.judge(append);
        rig.settle();
    }
    assert_eq!((rig.ok(0).value, rig.text("k").unwrap()), ("a".into(), "a".into()));
}

#[test]
fn a_batch_that_has_sent_its_record_goes_on_until_its_last_deadline() {
    // No receipt keeps the longer output.
    for text in ["b", "b".repeat(10_000).leak()] {
        let mut rig = Rig::at(A);
        rig.submit_as([program("a")], |it| it.limit = until(50));
        rig.submit([program(text)]);
        rig.settle();
        rig.slow = vec![B, C];
        rig.judge(append);
        rig.pass(80);
        assert!(rig.failure(0).is_unknown());
        rig.recover();
        assert_eq!(rig.ok(1).value, format!("a{text}"));
    }
}

#[test]
fn a_change_that_is_unmet_in_an_entry_that_is_never_committed_is_evaluated_again() {
    let mut rig = Rig::at(A);
    let acquire = |text| change(Some(Condition::Absent), value(text, None));
    rig.slow = vec![B, C];
    rig.submit_as([acquire("first")], routed);
    rig.submit([acquire("second"), acquire("third")]);
    rig.settle();
    rig.depose();
    rig.pass(100);
    assert!(rig.failure(0).is_unknown());
    assert_eq!(rig.failure(2), Failure::Unmet(Unmet::Condition, Some(rig.ok(1).version)));
    assert_eq!(rig.text("k").unwrap(), "second");
}

#[test]
fn a_delete_succeeds_on_full_disks_although_it_arrives_with_a_put() {
    let mut rig = Rig::at(A);
    rig.run(put("x")).unwrap();
    rig.full_disks = vec![A, B, C];
    rig.submit([change(None, Edit::Delete), put("y")]);
    rig.settle();
    assert_eq!(rig.ok(1).kind, RequestKind::Delete);
    assert_eq!(rig.failure(2), Failure::NoSpace(rig.nodes[..3].to_vec()));
}

#[test]
fn a_write_for_all_owners_is_refused_while_a_full_one_gets_no_entries() {
    let mut rig = Rig::at(A);
    let for_all = |request| Request { consistency: Consistency::All, ..request };
    rig.run(for_all(put("x"))).unwrap();
    rig.full_disks = vec![C];
    assert_eq!(rig.run(for_all(put("y"))), Err(Failure::NoSpace(vec![rig.nodes[C]])));
    rig.full_disks = vec![A, B, C];
    rig.run(for_all(change(None, Edit::Delete))).unwrap();
}

#[test]
fn a_program_deletes_on_full_disks_although_it_shared_a_batch() {
    let mut rig = Rig::at(A);
    rig.run(put("x")).unwrap();
    rig.full_disks = vec![A, B, C];
    rig.submit([program("delete"), program("y")]);
    rig.settle();
    while !rig.judgings.is_empty() {
        rig.judge(|text, record| match &text[..] {
            b"delete" => Some((Bytes::new(), Some(Edit::Delete))),
            _ => append(text, record),
        });
        rig.settle();
    }
    rig.ok(1);
    assert_eq!((rig.failure(2), rig.text("k")), (Failure::NoSpace(rig.nodes[..3].to_vec()), None));
}

#[test]
fn a_program_that_is_put_off_waits_for_the_next_batch_and_a_late_one_does_nothing() {
    let mut rig = Rig::at(A);
    rig.submit([program(""), program("")]);
    rig.settle();
    let mut first = Some(("said".into(), Some(value("first", None))));
    rig.judge(|_, _| first.take());
    rig.pass(TIMEOUT_MS);
    assert_eq!((rig.ok(0).value, rig.failure(1)), ("said".into(), Failure::SlowProgram));
    rig.judge(|_, _| Some((Bytes::new(), Some(Edit::Delete))));
    rig.settle();
    assert_eq!(rig.text("k").unwrap(), "first");
}

#[test]
fn a_forwarded_program_whose_output_fits_no_message_changes_nothing() {
    for is_routed in [false, true] {
        let mut rig = Rig::at(A);
        rig.submit_as([program("")], |it| it.is_routed = is_routed);
        rig.settle();
        let output = Bytes::from(vec![0; MOST_SENT + 1]);
        rig.judge(|_, _| Some((output.clone(), Some(value("new", None)))));
        rig.settle();
        assert_eq!((rig.ok(0).value.is_empty(), rig.run(get("k")).is_err()), (is_routed, is_routed));
    }
}

#[test]
fn a_sequence_keeps_its_order_for_each_key() {
    let mut rig = Rig::at(A);
    rig.submit_as([put("1"), add(1), get("k"), get("other"), add(1)], |it| it.sequence = Some(7));
    assert_eq!(rig.begun, [0, 3]);
    rig.settle();
    assert_eq!((rig.ok(2).value, rig.ok(4).sum), ("2".into(), 3));
}
