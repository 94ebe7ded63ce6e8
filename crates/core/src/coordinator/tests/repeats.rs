//! When a write is repeated, and which result counts.

use super::*;
use crate::repeat::Window;

impl Rig {
    /// The window of the last request that was forwarded.
    fn window(&self) -> Window {
        self.forwards.last().and_then(|(.., request)| request.window).unwrap()
    }
}

pub(super) fn window(is_repeat: bool) -> Option<Window> {
    let floor = at_ms(START_MS);
    Some(Window { id: 7, epoch: ring_of(4, 3, 1).epoch, floor, ceiling: floor, is_repeat })
}

#[test]
fn a_write_is_repeated_at_the_next_owner_if_its_coordinator_answers_no_ping() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([add(1)]);
    rig.pass(500);
    assert_eq!(rig.away(), [A], "it is only slow");
    let first = rig.window();
    rig.slow = vec![A];
    rig.pass(105);
    assert_eq!((rig.away(), rig.window()), (vec![A, B], Window { is_repeat: true, ..first }));

    rig.reply(B, Err(Failure::Overloaded));
    rig.reply(C, found(version(1)));
    assert_eq!(rig.ok(0).version, version(1));
}

#[test]
fn the_coordinator_of_a_large_write_may_be_silent_for_its_upload_and_at_most_a_second() {
    for (bytes, ms) in [(70_000, 300), (1_000_000, 1_000)] {
        let mut rig = Rig::at(OUTSIDER);
        rig.slow = vec![A];
        rig.submit([put("x".repeat(bytes).leak())]);
        rig.pass(ms - 100);
        assert_eq!(rig.away(), [A]);
        rig.pass(150);
        assert_eq!(rig.away(), [A, B]);
        rig.reply(B, found(version(1)));
        assert_eq!(rig.ok(0).version, version(1));
    }
}

#[test]
fn after_a_repeat_the_first_attempt_counts_only_with_a_receipt() {
    needs(Mutant::FirstAttemptBelieved, || {
        let mut rig = Rig::at(OUTSIDER);
        rig.slow = vec![A];
        rig.submit([add(1)]);
        rig.pass(105);
        rig.reply(A, Err(Failure::Unmet(Unmet::NotANumber, None)));
        rig.reply(B, found(version(1)));
        rig.results[0].clone().unwrap().is_ok()
    });
}

#[test]
fn a_write_waits_for_the_epoch_of_its_window() {
    let mut rig = Rig::at(A);
    let window = window(false).map(|it| Window { epoch: it.epoch + 1, ..it });
    rig.submit([Request { window, ..put("x") }]);
    rig.pass(20);
    assert_eq!(rig.results[0], None);
    rig.install_next();
    rig.settle();
    assert_eq!(rig.ok(0).epoch, window.unwrap().epoch);
}

#[test]
fn a_forwarded_write_whose_client_has_gone_does_not_begin() {
    let mut origin = Rig::at(OUTSIDER);
    origin.submit([put("late")]);
    origin.are_gone.set(true);
    origin.pass(200);
    assert_eq!(origin.away(), [A, A], "it is cancelled once");
    let forwarded = Vec::from_iter(origin.forwards.iter().map(|(.., request)| request.clone()));
    // The cancellation may overtake the write.
    for (order, write) in [([0, 1], 1), ([1, 0], 2)] {
        let mut rig = keys::latched();
        rig.submit_as(order.map(|at| forwarded[at].clone()), routed);
        rig.settle();
        rig.judge(append);
        rig.settle();
        assert!(!rig.failure(write).is_unknown());
        assert_eq!(rig.text("k").unwrap(), "1");
    }
    // It may also reach the executor in the same step as a write that needs no latch.
    let mut rig = Rig::at(A);
    rig.submit_as(forwarded, routed);
    rig.settle();
    assert!(!rig.failure(0).is_unknown());
    assert_eq!(rig.text("k"), None);
    origin.reply(A, Err(Failure::Late));
}

#[test]
fn a_repeat_under_backpressure_waits_for_a_leader_that_is_overloaded() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as([add(1)], |submitted| submitted.limit = Limit::Backpressure(Duration::from_secs(1)));
    rig.reply(A, Err(Failure::CoordinatorLost(rig.nodes[A])));
    let window = rig.forwards[0].2.window;
    assert!(window.is_some_and(|window| window.is_repeat));
    rig.slow = vec![A];
    for _ in 0..3 {
        rig.pass(900);
        rig.reply(B, Err(Failure::CoordinatorOverloaded));
        assert_eq!((rig.away(), rig.forwards[0].2.window), (vec![B], window));
    }
    rig.reply(B, Ok(Reply::new(RequestKind::Increment, version(1), Consistency::Quorum, 0)));
    assert_eq!(rig.ok(0).version, version(1));
}

#[test]
fn a_node_that_says_that_it_hangs_is_silent_until_it_answers_a_ping() {
    let mut rig = Rig::at(OUTSIDER);
    rig.step(Input::Answers(
        rig.nodes[A],
        vec![(Ticket { scan: RequestId::default(), epoch: 0 }, Answer::Hangs)],
    ));
    assert!(rig.coordinator.silent().eq([rig.nodes[A]]));
    rig.pass(50);
    assert_eq!(rig.coordinator.silent().count(), 0);
}

#[test]
fn a_node_that_has_been_slow_gets_more_time_and_a_pause_of_this_one_does_not_count() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit([add(1), add(1)]);
    rig.pass(90);
    rig.reply(A, found(version(1)));
    rig.pass(250);
    rig.ms += 1_000;
    assert_eq!(rig.away(), [A]);
    rig.pass(30);
    assert_eq!(rig.away(), [A, B]);
    rig.reply(B, found(version(2)));

    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit([add(1)]);
    rig.pass(30);
    rig.ms += 1_000;
    rig.pass(5);
    assert_eq!(rig.away(), [A]);
    rig.reply(A, found(version(1)));
}

#[test]
fn after_a_repeat_in_doubt_the_first_attempt_may_still_answer() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit([add(1), add(1)]);
    rig.pass(105);
    (0..2).for_each(|_| rig.reply(B, Err(Failure::InDoubt(None))));
    rig.reply(A, found(version(1)));
    rig.reply(A, Err(Failure::Overloaded));
    assert_eq!((rig.ok(0).version, rig.failure(1)), (version(1), Failure::InDoubt(None)));
}

#[test]
fn a_repeat_gets_the_result_of_the_first_attempt_and_a_late_one_that_of_the_repeat() {
    let mut rig = Rig::at(A);
    let mut run = |id, is_repeat| {
        rig.run(Request { window: window(is_repeat).map(|it| Window { id, ..it }), ..add(1) })
    };
    let first = run(1, false).unwrap();
    assert_eq!([run(1, true), run(1, true)], [Ok(first.clone()), Ok(first)]);
    let repeat = run(2, true).unwrap();
    assert_eq!(repeat.sum, 2);
    assert_eq!(run(2, false), Ok(repeat));
    assert_eq!(rig.run(get("k")).unwrap().value, "2");
}

#[test]
fn a_write_whose_window_is_refused_goes_without_one_and_is_not_repeated() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.reply(A, Err(Failure::Declined(Declined::Window)));
    assert_eq!(rig.forwards[0].2.window, None);
    rig.reply(A, Err(Failure::CoordinatorLost(rig.nodes[A])));
    assert_eq!(rig.failure(0), Failure::CoordinatorLost(rig.nodes[A]));
}

#[test]
fn a_write_that_is_passed_back_after_its_deadline_fails() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.ms += 60_000;
    rig.reply(A, Err(Failure::PassedBack(rig.layout.epoch)));
    assert!(!rig.failure(0).is_unknown() && rig.away().is_empty());
}

#[test]
fn the_window_of_a_client_can_not_put_the_clock_far_ahead() {
    let mut rig = Rig::at(A);
    let far = at_ms(START_MS + 61_000);
    let mut run = |window, request| rig.run(Request { window: Some(window), ..request });
    let [first, repeat] = [false, true].map(|is_repeat| window(is_repeat).unwrap());
    assert_eq!(run(Window { floor: far, ..first }, put("x")), Err(Failure::Declined(Declined::Window)));
    assert_eq!(run(first, get("k")), Err(Failure::Declined(Declined::Window)));
    assert_eq!(run(Window { floor: far, ..repeat }, put("x")), Err(Failure::Declined(Declined::Unfinished)));
    assert!(run(Window { ceiling: u64::MAX, ..first }, put("x")).unwrap().version.hlc < far);
}

#[test]
fn a_clock_that_is_far_ahead_still_takes_windows_but_moves_only_slowly() {
    let (mut rig, ahead_ms) = (Rig::at(A), START_MS + 600_000);
    rig.hosts[A].replica.clock().observe(at_ms(ahead_ms));
    let mut repeat = |id| {
        let floor = at_ms(ahead_ms + 1_000 * (id + 1));
        let window = window(true).map(|it| Window { id, floor, ..it });
        rig.run(Request { window, ..add(1) }).is_ok()
    };
    assert_eq!([0, 1, 2, 3].map(&mut repeat), [true, true, true, false]);
}

#[test]
fn writes_wait_for_a_key_by_age() {
    let mut rig = keys::latched();
    let aged = |id, ms| {
        let window = window(false).map(|it| Window { id, floor: at_ms(START_MS + ms), ..it });
        Request { window, ..add(1) }
    };
    rig.submit([aged(1, 30), aged(2, 10), aged(3, 20)]);
    rig.settle();
    rig.judge(append);
    rig.settle();
    assert_eq!([1, 2, 3].map(|number| rig.ok(number).sum), [4, 2, 3]);
}

#[test]
fn a_write_of_a_deposed_leader_takes_effect_once_whether_or_not_its_entry_has_arrived() {
    for has_arrived in [false, true] {
        let mut rig = Rig::at(A);
        rig.submit([add(1)]);
        rig.work(A);
        if has_arrived {
            rig.carry_messages();
        }
        rig.depose();
        rig.pass(100);
        assert_eq!((rig.ok(0).sum, rig.text("k").unwrap()), (1, "1".into()));
    }
}
