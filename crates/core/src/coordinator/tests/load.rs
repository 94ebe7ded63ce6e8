//! A node that has too many requests, or was suspended.

use super::*;
use crate::mutants::plant;

const TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS);

fn patient(submitted: &mut Submitted<Client>) {
    submitted.limit = Limit::Patient(Duration::from_millis(50));
}

#[test]
fn a_full_node_refuses_a_request_but_lets_a_patient_one_wait_beyond_its_timeout() {
    let mut rig = Rig::at(A);
    rig.submit(gets(MOST + 1));
    assert_eq!(rig.failure(MOST), Failure::Overloaded);
    rig.submit_as([put("x")], patient);
    rig.ms = 90;
    rig.step(Input::Tick);
    assert_eq!((rig.coordinator.in_flight(), rig.rounds.len()), (MOST + 1, MOST));
    rig.settle();
    assert_eq!(rig.ok(MOST + 1).kind, RequestKind::Put);
}

#[test]
fn a_node_forwards_only_as_many_patient_requests_as_a_slow_coordinator_ends_in_time() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as(gets(2_000), |it| it.limit = Limit::Patient(TIMEOUT));
    // It ends 200 in a second.
    while rig.coordinator.in_flight() > 0 {
        rig.pass(5);
        rig.reply(A, found(version(1)));
    }
    assert!(rig.results.iter().all(|result| matches!(result, Some(Ok(_)))));
}

#[test]
fn a_sequence_does_not_wait_for_the_slow_requests_of_another() {
    let mut rig = Rig::at(OUTSIDER);
    for (sequence, count) in [(1, 500), (2, 1)] {
        rig.submit_as(gets(count), |it| (it.limit, it.sequence) = (Limit::Patient(TIMEOUT), Some(sequence)));
    }
    assert!(rig.forwards.len() < 500);
    assert_eq!(rig.forwards.last().unwrap().2.trace, TraceId::new(501));
    while rig.coordinator.in_flight() > 0 {
        rig.reply(A, found(version(1)));
    }
}

/// Submits 100 patient programs for one key. The last one is in the sequence 1.
fn submit_programs(rig: &mut Rig) {
    let run = Request { operation: Operation::Run(Bytes::new()), ..get("k") };
    rig.submit_as(vec![run.clone(); 99], |it| it.limit = Limit::Patient(TIMEOUT));
    rig.submit_as([run], in_sequence);
}

fn in_sequence(submitted: &mut Submitted<Client>) {
    (submitted.limit, submitted.sequence) = (Limit::Patient(TIMEOUT), Some(1));
}

/// Runs rounds until the request with this number has ended. Each takes 100 ms, and runs one program.
fn run_programs_until(rig: &mut Rig, number: usize) {
    rig.settle();
    while rig.results[number].is_none() {
        let (round, judging) = rig.judgings.pop().unwrap();
        rig.pass(100);
        let mut first = Some(("said".into(), None));
        rig.step(Input::Judged(round, judging.judge(|_, _| first.take())));
        rig.settle();
    }
}

#[test]
fn patient_programs_do_not_run_out_of_time_while_others_for_their_key_succeed() {
    let mut rig = Rig::at(A);
    submit_programs(&mut rig);
    for number in 0..100 {
        run_programs_until(&mut rig, number);
        assert_eq!(rig.ok(number).value, "said");
    }
}

#[test]
fn a_program_that_is_put_off_keeps_its_place_in_its_sequence() {
    let is_overtaken = || {
        let mut rig = Rig::at(A);
        submit_programs(&mut rig);
        rig.submit_as([get("k")], in_sequence);
        run_programs_until(&mut rig, 100);
        let is_overtaken = rig.results[99].is_none();
        (0..100).for_each(|number| run_programs_until(&mut rig, number));
        is_overtaken
    };
    assert!(!is_overtaken());
    plant(Some(Mutant::PutOffLosesItsPlace));
    assert!(is_overtaken(), "this test would not notice the mistake");
    plant(None);
}

#[test]
fn the_time_of_a_patient_request_begins_when_the_one_before_it_has_ended() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit_as([put("x"), put("y")], |it| {
        patient(it);
        it.sequence = Some(1);
    });
    rig.pass(95);
    rig.slow.clear();
    rig.settle();
    assert_eq!((rig.failure(0), rig.ok(1).kind), (TIMED_OUT, RequestKind::Put));
}

#[test]
fn on_a_slow_node_a_request_waits_for_a_permit_for_half_of_its_time() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit_as([get("k")], |it| it.limit = until(100));
    rig.pass(100);
    rig.submit(gets(300));
    let running = rig.rounds.len() - 1;
    assert!(running < 300);
    rig.submit_as([put("x")], |it| it.limit = until(140));
    rig.pass(15);
    assert_eq!(rig.results[301], None);
    rig.pass(5);
    assert_eq!(rig.failure(301), Failure::Overloaded);
    rig.slow.clear();
    rig.settle();
    assert_eq!(rig.rounds.concat(), (0..=300).collect::<Vec<_>>(), "in order");
}

#[test]
fn a_patient_request_begins_again_if_its_coordinator_is_overloaded() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as([put("x")], patient);
    rig.submit([put("y")]);
    (0..2).for_each(|_| rig.reply(A, Err(Failure::CoordinatorOverloaded)));
    assert_eq!(
        (&rig.results[0], rig.failure(1), rig.away()),
        (&None, Failure::CoordinatorOverloaded, vec![A])
    );
    rig.reply(A, found(version(1)));
    assert_eq!(rig.ok(0).version, version(1));
}

#[test]
fn a_patient_request_waits_for_a_permit_as_long_as_it_takes() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit_as([get("k")], |it| it.limit = until(100));
    rig.pass(100);
    rig.submit(gets(300));
    rig.submit_as([put("x")], patient);
    rig.pass(30);
    rig.pass(30);
    rig.slow.clear();
    rig.settle();
    assert_eq!(rig.ok(301).kind, RequestKind::Put);
}

#[test]
fn after_a_suspension_a_write_begins_only_if_its_client_still_waits() {
    for is_gone in [false, true] {
        let mut rig = Rig::at(A);
        rig.step(Input::Tick);
        rig.ms = 5_000;
        rig.submit([put("x"), get("k")]);
        rig.submit_as([put("y")], |it| it.is_routed = true);
        rig.pass(45);
        assert_eq!(rig.rounds, [[1]]);
        rig.are_gone.set(is_gone);
        rig.pass(5);
        assert_eq!(rig.results[0].clone().unwrap().err(), is_gone.then_some(Failure::Late));
        assert_eq!(rig.failure(2), Failure::PassedBack(rig.layout.epoch));
    }
}

#[test]
fn a_request_whose_client_has_gone_does_not_take_its_turn() {
    let mut rig = Rig::at(A);
    rig.submit([put("x"), get("k"), put("y")]);
    rig.are_gone.set(true);
    rig.settle();
    assert_eq!((rig.failure(1), rig.failure(2), rig.rounds.len()), (Failure::Late, Failure::Late, 1));
}
