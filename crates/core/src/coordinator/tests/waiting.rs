//! Puts that wait for their key. The simulator checks their order.

use super::*;

const TTL_MS: u64 = 60_000;

fn take(text: &'static str, wait_ms: u64) -> Request {
    let wait = Wait { time: Duration::from_millis(wait_ms), ..Wait::default() };
    Request { wait: Some(Box::new(wait)), ..change(Some(Condition::Absent), value(text, Some(TTL_MS))) }
}

fn with_ticket(ticket: u64, mut request: Request) -> Request {
    request.wait.iter_mut().for_each(|wait| wait.ticket = ticket);
    request
}

fn release() -> Request {
    change(Some(Condition::Present), Edit::Delete)
}

/// A coordinator whose request 0 has taken the key.
fn held() -> Rig {
    let mut rig = Rig::at(A);
    rig.run(take("holder", 1)).unwrap();
    rig
}

#[track_caller]
fn ticket(rig: &Rig, number: usize) -> u64 {
    let Failure::NotYet { ticket, .. } = rig.failure(number) else { panic!("{:?}", rig.results[number]) };
    ticket
}

#[test]
fn the_next_put_shares_the_round_of_the_release() {
    let mut rig = held();
    rig.submit([take("first", 500), take("second", 500)]);
    rig.pass(100);
    let counted = rig.run(Request { operation: Operation::GetWithWaiters, ..get("k") });
    assert_eq!(counted.unwrap().waiters, Some(2));
    assert_eq!(rig.coordinator.tick_every(), router::BEAT);
    for (release_number, waiter) in [(4, 1), (5, 2)] {
        rig.run(release()).unwrap();
        assert_eq!(rig.rounds.last().unwrap(), &[release_number, waiter]);
        assert_eq!(rig.ok(waiter).waited_ms, 99);
    }
}

#[test]
fn a_call_leaves_its_put_a_second_or_half_of_its_time() {
    for (wait_ms, ends_at_ms) in [(300, 300), (1_000, 1_000), (1_500, 1_000), (30_000, 1_000)] {
        let mut rig = held();
        rig.submit([take("x", wait_ms)]);
        rig.pass(ends_at_ms - 5);
        assert_eq!(rig.results[1], None);
        rig.pass(5);
        assert_eq!(rig.failure(1), Failure::NotYet { ticket: START_MS * 1000, never_expires: false });
        rig.pass(300);
    }
}

#[test]
fn the_permission_is_checked_again_at_its_turn() {
    let mut rig = held();
    rig.submit([take(REVOKED, 500), take("next", 500)]);
    rig.settle();
    rig.run(release()).unwrap();
    assert_eq!(rig.failure(1), Failure::Late);
    assert_eq!(rig.run(get("k")).unwrap().value, "next");
}

#[test]
fn a_node_that_stops_gives_its_waiters_their_tickets() {
    let mut rig = held();
    rig.submit([take("x", 1_000)]);
    rig.settle();
    rig.step(Input::Stopping);
    rig.pass(60);
    assert!(ticket(&rig, 1) > 0);
    rig.pass(300);
}

#[test]
fn a_ticket_has_one_place_and_one_from_the_future_counts_as_none() {
    let mut rig = held();
    rig.submit([
        with_ticket(7, take("a", 100)),
        with_ticket(7, take("b", 100)),
        with_ticket(u64::MAX, take("c", 100)),
    ]);
    rig.pass(100);
    assert_eq!(rig.failure(1), Failure::Unmet(Unmet::Condition, None));
    assert_eq!([ticket(&rig, 2), ticket(&rig, 3)], [7, START_MS * 1000]);
}

#[test]
fn waiters_have_a_limit_of_their_own_and_leave_room_for_requests() {
    let mut rig = held();
    rig.submit((1..=MOST_WAITS as u64 + 1).map(|ticket| with_ticket(ticket, take("x", 10))));
    assert_eq!(rig.failure(MOST_WAITS + 1), Failure::TooManyWaiters);
    assert!(rig.run(change(None, Edit::Touch(Some(Ttl::from_ms(TTL_MS).unwrap())))).is_ok());
    rig.pass(10);
}
