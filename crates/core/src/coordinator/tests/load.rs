//! A node that has too many requests, or was suspended.

use super::*;

const TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS);

fn backpressure(submitted: &mut Submitted<Caller>) {
    submitted.limit = Limit::Backpressure(Duration::from_millis(50));
}

#[test]
fn a_full_node_refuses_what_others_forward() {
    let mut rig = Rig::at(A);
    rig.submit(gets(MOST_REQUESTS + 1));
    assert_eq!((rig.failure(MOST_REQUESTS), rig.begun.len()), (Failure::Overloaded, MOST_REQUESTS));
    rig.settle();
}

/// Submits 100 programs for one key, under backpressure. The last one is in the sequence 1.
fn submit_programs(rig: &mut Rig) {
    rig.submit_as(vec![program(""); 99], |it| it.limit = Limit::Backpressure(TIMEOUT));
    rig.submit_as([program("")], in_sequence);
}

fn in_sequence(submitted: &mut Submitted<Caller>) {
    (submitted.limit, submitted.sequence) = (Limit::Backpressure(TIMEOUT), Some(1));
}

/// Runs batches until the request with this number has ended. Each takes 100 ms, and runs one program.
fn run_programs_until(rig: &mut Rig, number: usize) {
    rig.settle();
    while rig.results[number].is_none() {
        rig.pass(100);
        let mut first = Some(("said".into(), None));
        rig.judge(|_, _| first.take());
        rig.settle();
    }
}

#[test]
fn programs_under_backpressure_do_not_run_out_of_time_while_others_for_their_key_succeed() {
    let mut rig = Rig::at(A);
    submit_programs(&mut rig);
    for number in 0..100 {
        run_programs_until(&mut rig, number);
        assert_eq!(rig.ok(number).value, "said");
    }
}

#[test]
fn a_program_that_is_put_off_keeps_its_place_in_its_sequence() {
    needs(Mutant::PutOffLosesItsPlace, || {
        let mut rig = Rig::at(A);
        submit_programs(&mut rig);
        rig.submit_as([get("k")], in_sequence);
        run_programs_until(&mut rig, 100);
        let is_overtaken = rig.results[99].is_none();
        (0..100).for_each(|number| run_programs_until(&mut rig, number));
        !is_overtaken
    });
}

#[test]
fn the_time_of_a_request_under_backpressure_begins_when_the_one_before_it_has_ended() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit_as([put("x"), put("y")], |it| {
        backpressure(it);
        it.sequence = Some(1);
    });
    rig.pass(95);
    rig.recover();
    assert_eq!((rig.failure(0), rig.ok(1).kind), (Failure::TimedOut, RequestKind::Put));
}

#[test]
fn a_request_under_backpressure_begins_again_if_its_coordinator_is_overloaded() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as([put("x")], backpressure);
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
fn after_a_suspension_a_write_begins_only_if_its_client_still_waits() {
    for is_gone in [false, true] {
        let mut rig = Rig::at(A);
        rig.tick();
        rig.ms = 5_000;
        rig.submit([put("x"), get("k")]);
        rig.submit_as([put("y")], routed);
        rig.pass(45);
        assert_eq!(rig.begun, [1]);
        rig.are_gone.set(is_gone);
        rig.pass(5);
        assert_eq!(rig.results[0].clone().unwrap().err(), is_gone.then_some(Failure::Late));
        assert_eq!(rig.failure(2), Failure::PassedBack(rig.layout.epoch));
    }
}

#[test]
fn a_write_that_begins_again_after_a_second_pause_waits_for_its_client_to_show_as_gone() {
    for is_gone in [false, true] {
        let (mut rig, backpressure) = (Rig::at(A), Limit::Backpressure(Duration::from_millis(TIMEOUT_MS)));
        rig.tick();
        rig.ms += 2 * TIMEOUT_MS;
        rig.submit_as([put("late")], |submitted| submitted.limit = backpressure);
        rig.ms += 2 * TIMEOUT_MS;
        rig.tick();
        rig.are_gone.set(is_gone);
        rig.pass(100);
        assert_eq!(rig.results[0].clone().unwrap().err(), is_gone.then_some(Failure::Late));
    }
}

#[test]
fn a_request_whose_client_has_gone_does_not_take_its_turn() {
    let mut rig = Rig::at(A);
    rig.submit_as([put("x"), get("k"), put("y")], in_sequence);
    rig.are_gone.set(true);
    rig.settle();
    assert_eq!((rig.failure(1), rig.failure(2), rig.begun.len()), (Failure::Late, Failure::Late, 1));
}

#[test]
fn a_write_whose_client_has_gone_stops_waiting_for_its_key() {
    let mut rig = keys::latched();
    rig.submit([put("y")]);
    rig.settle();
    rig.are_gone.set(true);
    rig.pass(100);
    assert!(!rig.failure(1).is_unknown());
    rig.judge(|_, _| Some((Bytes::new(), None)));
    rig.settle();
    assert_eq!(rig.call(A, get("k")), Err(Failure::NotFound));
}
