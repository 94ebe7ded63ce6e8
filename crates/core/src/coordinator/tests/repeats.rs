//! When a write is repeated, and which result counts.

use super::*;
use crate::mutants::plant;
use crate::repeat::Window;
use crate::repeat::label::Label;
use crate::ring::census::{Census, Vitals};
use crate::ring::probes::LinkReport;

impl Rig {
    /// The window of the last request that was forwarded.
    fn window(&self) -> Window {
        self.forwards.last().and_then(|(.., request)| request.window).unwrap()
    }

    /// Stores plain writes. Each is a node, the milliseconds of its version, and its id.
    fn store_plain(&self, writes: &[(usize, u64, u64)]) {
        for &(node, ms, id) in writes {
            let write = Ask::Write(Record::value(version(START_MS + ms), "x").into());
            let annex = Bytes::copy_from_slice(Label::after(Version::ABSENT).with_change(id).as_bytes());
            self.ask(node, &Batch::from(&Question { annex, ..Question::new(self.layout.epoch, "k", write) }));
        }
    }
}

fn window(is_repeat: bool) -> Option<Window> {
    let (floor, ceiling) = (at_ms(START_MS), at_ms(START_MS + 50));
    Some(Window { id: 7, epoch: ring_of(4, 3, 1).epoch, floor, ceiling, is_repeat })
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
    let result = || {
        let mut rig = Rig::at(OUTSIDER);
        rig.slow = vec![A];
        rig.submit([add(1)]);
        rig.pass(105);
        rig.reply(A, Err(Failure::Unmet(Unmet::NotANumber, None)));
        rig.reply(B, found(version(1)));
        rig.results[0].clone().unwrap()
    };
    assert!(result().is_ok());
    plant(Some(Mutant::FirstAttemptBelieved));
    assert!(result().is_err(), "although the repeat was done");
}

#[test]
fn a_write_waits_for_the_epoch_of_its_window() {
    let epoch = || {
        let mut rig = Rig::at(A);
        rig.submit([Request {
            window: window(false).map(|it| Window { epoch: it.epoch + 1, ..it }),
            ..put("x")
        }]);
        rig.pass(20);
        rig.install_next();
        rig.settle();
        rig.ok(0).epoch - window(false).unwrap().epoch
    };
    assert_eq!(epoch(), 1);
    plant(Some(Mutant::WindowsEpochIgnored));
    assert_eq!(epoch(), 0, "a repeat would not look at the owners of that epoch");
}

#[test]
fn a_forwarded_write_whose_client_has_gone_does_not_begin() {
    let (mut origin, mut rig) = (Rig::at(OUTSIDER), Rig::at(A));
    origin.submit([add(1)]);
    origin.are_gone.set(true);
    origin.pass(200);
    assert_eq!(origin.away(), [A, A], "it is cancelled once");
    rig.submit([get("k")]);
    rig.submit_as(origin.forwards.iter().map(|(.., request)| request.clone()), |it| it.is_routed = true);
    rig.settle();
    assert_eq!((rig.failure(1), rig.run(get("k"))), (Failure::Late, Err(Failure::NotFound)));
    [1, 2].into_iter().for_each(|number| origin.reply(A, rig.results[number].clone().unwrap()));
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
fn a_repeat_gets_the_result_of_the_first_attempt_and_fences_a_late_one() {
    let mut rig = Rig::at(A);
    let mut run = |id, is_repeat| {
        rig.run(Request { window: window(is_repeat).map(|it| Window { id, ..it }), ..add(1) })
    };
    let first = run(1, false).unwrap();
    assert_eq!([run(1, true), run(1, true)], [Ok(first.clone()), Ok(first)]);
    assert_eq!(run(2, true).unwrap().sum, 2);
    std::assert_matches!(run(2, false), Err(Failure::Declined(Declined::AboveCeiling(_))));
    assert_eq!(rig.run(get("k")).unwrap().value, "2");
}

#[test]
fn a_window_that_is_too_narrow_moves_and_an_older_coordinator_gets_none() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    let (first, ahead) = (rig.window(), at_ms(START_MS + 10_000));
    rig.reply(A, Err(Failure::Declined(Declined::AboveCeiling(ahead))));
    assert!(rig.window().ceiling > ahead && rig.window().floor == first.floor);
    rig.reply(A, Err(Failure::Declined(Declined::Window)));
    assert_eq!(rig.forwards[0].2.window, None);
    rig.reply(A, Err(Failure::CoordinatorLost(rig.nodes[A])));
    assert_eq!(rig.failure(0), Failure::CoordinatorLost(rig.nodes[A]));
}

#[test]
fn the_window_of_a_large_write_has_room_for_its_upload() {
    let ceiling = |bytes| {
        let mut rig = Rig::at(OUTSIDER);
        rig.submit([put("x".repeat(bytes).leak())]);
        let ceiling = rig.window().ceiling;
        rig.reply(A, found(version(1)));
        ceiling
    };
    assert_eq!(ceiling(10_000), ceiling(1));
    assert!(ceiling(100_000) > ceiling(1) + at_ms(500));
}

#[test]
fn a_write_that_is_passed_back_after_its_deadline_fails() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.ms += 60_000;
    rig.reply(A, Err(Failure::Declined(Declined::AboveCeiling(at_ms(START_MS + 60_000)))));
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
    assert_eq!(
        run(Window { ceiling: far, ..repeat }, put("x")),
        Err(Failure::Declined(Declined::Unfinished))
    );
    assert!(run(Window { ceiling: u64::MAX, ..first }, put("x")).unwrap().version.hlc < far);
}

#[test]
fn a_clock_that_is_far_ahead_still_takes_windows_but_moves_only_slowly() {
    let (mut rig, ahead_ms) = (Rig::at(A), START_MS + 600_000);
    rig.replicas[A].clock().observe(at_ms(ahead_ms));
    let mut repeat = |id| {
        let floor = at_ms(ahead_ms + 1_000 * id);
        let window = window(true).map(|it| Window { id, floor, ceiling: floor + at_ms(1_000), ..it });
        rig.run(Request { window, ..add(1) }).is_ok()
    };
    assert_eq!([0, 1, 2, 3].map(&mut repeat), [true, true, true, false]);
}

#[test]
fn an_older_node_that_hangs_is_avoided() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    for _ in 0..5 {
        rig.submit_as([put("x")], |it| it.limit = until(10_000));
        rig.reply(A, Err(Failure::Declined(Declined::Window)));
        rig.reply(A, Err(Failure::Unsent));
        rig.pass(21);
        rig.reply(B, found(version(1)));
    }
    rig.submit([put("y")]);
    rig.reply(B, found(version(1)));
}

#[test]
fn a_later_owner_locks_the_key_for_a_plain_put_until_the_first_is_down() {
    for (down, locks) in [(vec![], true), (vec![A], false)] {
        let mut rig = Rig::at(B);
        rig.down = down;
        rig.submit_as([put("x")], |it| it.is_routed = true);
        rig.deliver();
        assert_eq!(rig.results[0].is_none(), locks);
        rig.settle();
        rig.ok(0);
    }
}

#[test]
fn writes_wait_for_a_key_by_age() {
    let mut rig = Rig::at(A);
    let aged =
        |id, ms| Request { window: window(false).map(|it| Window { id, floor: at_ms(ms), ..it }), ..add(1) };
    rig.submit([get("k"), aged(1, 30), aged(2, 10), aged(3, 20)]);
    rig.settle();
    assert_eq!([1, 2, 3].map(|number| rig.ok(number).sum), [3, 1, 2]);
}

/// While a node stops, the next owner already coordinates plain writes of its keys. That owner stores each of them first.
#[test]
fn a_repeat_in_doubt_locks_again_for_the_notes_of_an_owner_that_has_refused() {
    let result = || {
        let mut rig = Rig::at(A);
        rig.store_plain(&[(A, 10, 7), (B, 20, 8), (C, 20, 8), (B, 100, 9)]);
        rig.run(Request { window: window(true), ..put("x") })
    };
    assert!(result().is_ok_and(|reply| reply.version > version(START_MS + 100)));
    plant(Some(Mutant::RefusedNotesForgone));
    assert_eq!(result(), Err(Failure::InDoubt(None)));
}

#[test]
fn a_repeat_in_doubt_waits_for_the_notes_of_an_owner_beyond_its_quorum() {
    let result = || {
        let mut rig = Rig::at(A);
        let slow = [(rig.nodes[B], Duration::from_millis(200))].into();
        let links = Some(LinkReport { slow, ..LinkReport::default() }.into());
        let vitals = [(rig.nodes[A], Vitals { links, ..Vitals::default() })].into();
        (rig.topology, rig.slow) = (Topology::of(Census { vitals, ..Census::default() }), vec![B]);
        rig.store_plain(&[(A, 10, 7), (B, 20, 8), (C, 20, 8)]);
        rig.submit([Request { window: window(true), ..put("x") }]);
        rig.settle();
        rig.pass(200);
        rig.slow.clear();
        rig.settle();
        rig.results[0].clone().unwrap()
    };
    assert!(result().is_ok());
    plant(Some(Mutant::FarNotesForgone));
    assert_eq!(result(), Err(Failure::InDoubt(None)));
}
