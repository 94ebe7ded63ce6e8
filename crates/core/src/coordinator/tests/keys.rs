//! Several requests for one key.

use super::*;

#[test]
fn writes_that_wait_share_a_round_and_a_read_waits_for_only_one() {
    let mut rig = Rig::at(A);
    rig.submit([put("1"), add(1), put("5"), get("k"), add(2), get("k")]);
    assert!(rig.coordinator.is_written(b"k") && !rig.coordinator.is_written(b"other"));
    rig.deliver();
    assert!(!rig.coordinator.is_written(b"k"), "the reads run");
    rig.submit([get("k")]);
    rig.settle();
    assert_eq!(rig.rounds, [vec![0], vec![3], vec![5], vec![1, 2, 4], vec![6]]);
    assert_eq!((rig.ok(1).sum, rig.ok(4).sum), (2, 7));
    assert_eq!([3, 6].map(|number| rig.ok(number).value), ["1", "7"]);
    assert!([0, 1, 2, 4].map(|number| rig.ok(number).version).is_sorted_by(|a, b| a < b));
    assert_eq!(rig.ok(6).version, rig.ok(4).version);
}

#[test]
fn writes_at_other_levels_and_of_other_keys_with_the_same_token_do_not_share_a_round() {
    let mut rig = Rig::at(A);
    let twin = Request { key: "twin".into(), ..add(10) };
    rig.submit([put("1"), add(1), twin, add(1), Request { consistency: Consistency::All, ..put("x") }]);
    rig.settle();
    assert_eq!(rig.rounds, [[0], [1], [2], [3], [4]]);
    assert_eq!([1, 2, 3].map(|number| rig.ok(number).sum), [2, 10, 3]);
    assert_eq!(rig.ok(4).consistency, Consistency::All);
}

#[test]
fn a_request_waits_for_its_key_until_its_deadline_and_holds_up_no_other() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit([get("k")]);
    rig.submit_as([put("x")], |it| it.limit = until(20));
    rig.submit([get("k")]);
    rig.pass(20);
    assert_eq!((rig.failure(1), &rig.rounds), (Failure::KeyBusy, &vec![vec![0], vec![2]]));
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(2), TIMED_OUT);
}

#[test]
fn only_so_many_writes_wait_for_a_key() {
    let mut rig = Rig::at(A);
    rig.submit(vec![add(1); MOST_REQUESTS / 2 + 2]);
    assert_eq!(rig.failure(MOST_REQUESTS / 2 + 1), Failure::Crowded);
    rig.settle();
    assert_eq!((rig.ok(MOST_REQUESTS / 2).sum as usize, rig.rounds.len()), (MOST_REQUESTS / 2 + 1, 2));
}

#[test]
fn a_shared_round_is_not_judged_after_its_first_deadline_and_the_others_go_on() {
    let mut rig = Rig::at(A);
    rig.submit([put("0"), add(1)]);
    rig.submit_as([add(10)], |it| it.limit = until(50));
    rig.deliver();
    rig.slow = vec![B, C];
    rig.pass(50);
    assert!(!rig.failure(2).is_unknown());
    rig.slow.clear();
    rig.settle();
    assert_eq!(rig.rounds, [vec![0], vec![1, 2], vec![1]]);
    assert_eq!(rig.run(get("k")).unwrap().value, "1");
}

#[test]
fn a_shared_round_that_has_sent_its_record_goes_on_until_its_last_deadline() {
    let mut rig = Rig::at(A);
    rig.submit([put("0")]);
    rig.submit_as([add(10)], |it| it.limit = until(50));
    rig.submit([add(1)]);
    rig.until_judged(1);
    rig.slow = vec![B, C];
    rig.pass(100);
    assert_eq!(rig.failure(1), TIMED_OUT);
    assert!(rig.coordinator.is_written(b"k"));
    rig.slow.clear();
    rig.settle();
    assert_eq!(rig.ok(2).sum, 11);
}

#[test]
fn a_change_that_is_unmet_in_a_round_that_fails_is_judged_again() {
    let mut rig = Rig::at(A);
    let acquire = |text| change(Some(Condition::Absent), value(text, None));
    rig.submit([get("k"), acquire("first"), acquire("second"), acquire("third")]);
    rig.until_judged(1);
    rig.ask_owners(&Ask::Write(Record::tombstone(version(START_MS + 1)).into()));
    rig.pass(100);
    assert_eq!(rig.rounds, [vec![0], vec![1, 2, 3], vec![1, 2, 3]]);
    assert_eq!(rig.failure(1), Failure::InDoubt(None), "the other record has no label");
    assert_eq!(rig.failure(3), Failure::Unmet(Unmet::Condition, Some(rig.ok(2).version)));
    assert_eq!(rig.run(get("k")).unwrap().value, "second");
}

#[test]
fn a_delete_succeeds_on_full_disks_although_it_shared_a_round() {
    let mut rig = Rig::at(A);
    rig.run(put("x")).unwrap();
    rig.replicas.iter().for_each(|replica| _ = replica.set_full(true));
    rig.submit([get("k"), change(None, Edit::Delete), put("y")]);
    rig.settle();
    assert_eq!(rig.rounds[2..], [vec![2, 3], vec![2], vec![3]]);
    assert_eq!(rig.ok(2).kind, RequestKind::Delete);
    std::assert_matches!(rig.failure(3), Failure::Owners(Outcome::NoSpace, full) if full.len() == 3);
}

#[test]
fn reads_unlock_a_key_that_another_coordinator_has_left_locked() {
    let mut rig = Rig::at(A);
    let written = rig.run(put("x")).unwrap().version;
    rig.ask_owners(&Ask::Prepare(version(START_MS + 1)));
    rig.submit([get("k"), get("k")]);
    rig.pass(500);
    assert_eq!(rig.rounds[3..], [vec![1, 2], vec![1], vec![2]]);
    assert_eq!((rig.ok(1).version, rig.ok(2).value), (written, "x".into()));
}

#[test]
fn a_program_that_is_put_off_waits_for_the_next_round_and_a_late_one_does_nothing() {
    let mut rig = Rig::at(A);
    let run = || Request { operation: Operation::Run(Bytes::new()), ..get("k") };
    rig.submit([get("k"), run(), run()]);
    rig.settle();
    let (round, judging) = rig.judgings.remove(0);
    let mut first = Some(("said".into(), Some(value("first", None))));
    rig.step(Input::Judged(round, judging.judge(|_, _| first.take())));
    rig.pass(TIMEOUT_MS);
    assert_eq!((rig.ok(1).value, rig.failure(2)), ("said".into(), Failure::SlowProgram));
    let (round, judging) = rig.judgings.remove(0);
    rig.step(Input::Judged(round, judging.judge(|_, _| Some((Bytes::new(), Some(Edit::Delete))))));
    rig.submit([get("k")]);
    rig.pass(500);
    assert_eq!(rig.ok(3).value, "first");
}

#[test]
fn a_forwarded_program_whose_output_fits_no_message_changes_nothing() {
    for is_routed in [false, true] {
        let mut rig = Rig::at(A);
        let run = Request { operation: Operation::Run(Bytes::new()), ..get("k") };
        rig.submit_as([run], |it| it.is_routed = is_routed);
        rig.settle();
        let (round, judging) = rig.judgings.remove(0);
        let output = Bytes::from(vec![0; MOST_SENT + 1]);
        rig.step(Input::Judged(
            round,
            judging.judge(|_, _| Some((output.clone(), Some(value("new", None))))),
        ));
        rig.settle();
        assert_eq!((rig.ok(0).value.is_empty(), rig.run(get("k")).is_err()), (is_routed, is_routed));
    }
}

#[test]
fn a_sequence_keeps_its_order_for_each_key() {
    let mut rig = Rig::at(A);
    rig.submit_as([put("1"), add(1), get("k"), get("other"), add(1)], |it| it.sequence = Some(7));
    assert_eq!(rig.rounds, [[0], [3]]);
    rig.settle();
    assert_eq!((rig.ok(2).value, rig.ok(4).sum), ("2".into(), 3));
}
