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
fn the_next_put_begins_before_the_release_is_committed() {
    let mut rig = held();
    rig.submit([take("first", 500), take("second", 500)]);
    rig.pass(100);
    let counted = rig.run(Request { operation: Operation::GetWithWaiters, ..get("k") });
    assert_eq!(counted.unwrap().waiters, Some(2));
    assert_eq!(rig.coordinator.tick_every(), router::BEAT);
    for waiter in [1, 2] {
        rig.slow = vec![B, C];
        rig.submit([release()]);
        rig.settle();
        rig.slow.clear();
        rig.deliver();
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
fn a_ticket_from_another_key_keeps_its_rank_and_opens_a_new_queue_at_once() {
    let borrowing = |ticket, text| {
        let wait = Wait { time: Duration::from_millis(900), ticket, wants_ticket: true, ..Wait::default() };
        Request { wait: Some(Box::new(wait)), ..take(text, 0) }
    };
    let mut rig = held();
    rig.submit([borrowing(9, "later")]);
    rig.pass(20);
    rig.submit([borrowing(7, "earlier")]);
    rig.pass(20);
    for expected in ["earlier", "later"] {
        rig.run(release()).unwrap();
        assert_eq!(rig.run(get("k")).unwrap().value, expected);
    }
}

/// A coordinator whose request 1 has waited for ten times its time to live, and the calls that keep it alive.
fn kept_alive() -> (Rig, Rc<Cell<usize>>) {
    let mut rig = held();
    let calls = Rc::new(Cell::new(0));
    let wait = Wait { time: LONGEST_WAIT, is_kept_alive: true, ..Wait::default() };
    let put = change(Some(Condition::Absent), value("x", Some(1_000)));
    rig.submit_as([Request { wait: Some(Box::new(wait)), ..put }], |submitted| {
        submitted.limit = until(130_000);
        submitted.waiter.3 = Some(calls.clone());
    });
    keep_alive(&mut rig, &calls, 10);
    assert_eq!(rig.results[1], None);
    (rig, calls)
}

fn keep_alive(rig: &mut Rig, calls: &Cell<usize>, seconds: u64) {
    for _ in 0..seconds {
        calls.set(calls.get() + 1);
        rig.pass(1_000);
    }
}

#[test]
fn a_call_that_is_kept_alive_outlasts_its_time_to_live() {
    let (mut rig, _) = kept_alive();
    rig.run(release()).unwrap();
    assert!(rig.ok(1).waited_ms > 9_900);
}

#[test]
fn a_call_ends_with_its_ticket_when_its_client_falls_silent() {
    let (mut rig, _) = kept_alive();
    rig.pass(6_000);
    assert_eq!(ticket(&rig, 1), START_MS * 1000);
    rig.pass(300);
}

#[test]
fn a_call_that_is_kept_alive_ends_when_its_node_is_cut_off() {
    let (mut rig, calls) = kept_alive();
    rig.down = vec![B];
    keep_alive(&mut rig, &calls, 6);
    assert_eq!(rig.results[1], None);
    rig.down = vec![B, C];
    keep_alive(&mut rig, &calls, 6);
    assert_eq!(ticket(&rig, 1), START_MS * 1000);
    rig.pass(3_000);
}

fn of_client(id: u64) -> impl Fn(&mut Submitted<Caller>) {
    move |submitted| submitted.waiter.2 = Some(Client { id, connection: 0 })
}

#[test]
fn a_client_leaves_as_many_waits_free_as_it_holds_and_leaves_room_for_requests() {
    let mut rig = held();
    for (client, share) in [(1, MAX_WAITS / 2), (2, MAX_WAITS / 4)] {
        let first = rig.results.len();
        let waiters = (first..=first + share).map(|ticket| with_ticket(ticket as u64, take("x", 10)));
        rig.submit_as(waiters, of_client(client));
        assert_eq!(rig.results[first + share - 1], None);
        assert_eq!(rig.failure(first + share), Failure::TooManyWaiters);
    }
    assert!(rig.run(change(None, Edit::Touch(Some(Ttl::from_ms(TTL_MS).unwrap())))).is_ok());
    rig.pass(10);
}

#[test]
fn a_forwarded_wait_counts_for_its_client() {
    let mut origin = Rig::at(OUTSIDER);
    origin.submit_as([with_ticket(1, take("x", 10))], of_client(7));
    let (_, _, forwarded) = origin.forwards[0].clone();
    assert_eq!(forwarded.wait.as_ref().unwrap().client, 7);
    origin.reply(A, Ok(*Reply::of_wait(WaitResult::Superseded)));

    let mut rig = held();
    let wait_of = |client, ticket| {
        let wait = Wait { time: Duration::from_millis(10), ticket, client, ..Wait::default() };
        Request { wait: Some(Box::new(wait)), ..forwarded.clone() }
    };
    let share = MAX_WAITS / 2;
    let greedy = (1..=share as u64 + 1).map(|ticket| wait_of(7, ticket));
    rig.submit_as(greedy.chain([wait_of(8, 0)]), routed);
    assert_eq!(rig.failure(share + 1), Failure::TooManyWaiters);
    assert_eq!(rig.results[share + 2], None);
    rig.pass(300);
}
