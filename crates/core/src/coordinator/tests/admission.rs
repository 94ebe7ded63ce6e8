//! The queue of a node, rule by rule. The simulator's scenes of overload try its limits.

use super::transactions::{edit, transaction};
use super::*;
use crate::record::database::is_internal;
use crate::record::intent::AttemptId;

/// So many small requests begin on an idle node.
const FIRST: usize = 32;

const BACKPRESSURE: Limit = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));

pub(super) fn from(id: u64, connection: u16) -> impl Fn(&mut Submitted<Caller>) {
    move |it| it.waiter.2 = Some(Client { id, connection })
}

fn with(limit: Limit, client: impl Fn(&mut Submitted<Caller>)) -> impl Fn(&mut Submitted<Caller>) {
    move |it| {
        client(it);
        it.limit = limit;
    }
}

fn at(key: usize, request: &Request) -> Request {
    Request { operation: request.operation.clone(), ..get(&key.to_string()) }
}

fn many(count: usize, request: Request) -> impl Iterator<Item = Request> {
    (0..count).map(move |key| at(key, &request))
}

impl Rig {
    /// A coordinator whose requests hang.
    fn hanging() -> Self {
        let mut rig = Rig::at(A);
        rig.slow = vec![B, C];
        rig
    }

    fn has_begun(&self, number: usize) -> bool {
        self.begun.contains(&number)
    }
}

#[test]
fn a_request_waits_for_half_of_its_time_and_one_under_backpressure_for_as_long_as_it_takes() {
    let mut rig = Rig::hanging();
    rig.submit_as(many(FIRST + 1, put("x")), from(1, 0));
    rig.submit_as([put("x")], with(until(40), from(1, 0)));
    rig.submit_as([put("x")], with(Limit::Backpressure(Duration::from_millis(10)), from(1, 0)));
    rig.pass(15);
    assert_eq!((rig.begun.len(), &rig.results[FIRST + 1]), (FIRST, &None));
    rig.pass(5);
    assert_eq!(rig.failure(FIRST + 1), Failure::Overloaded);
    rig.pass(80);
    rig.recover();
    assert_eq!(rig.ok(FIRST + 2).kind, RequestKind::Put);
    assert_eq!(rig.waits[FIRST].as_ref().unwrap().causes, [(Cause::Queue, Duration::from_millis(100))]);
    assert!(!rig.has_begun(FIRST + 1));
}

#[test]
fn a_request_does_not_begin_late_after_a_pause_of_the_node() {
    let mut rig = Rig::hanging();
    rig.submit_as(gets(FIRST + 1), from(1, 0));
    rig.ms = TIMEOUT_MS / 2;
    rig.recover();
    assert_eq!(rig.failure(FIRST), Failure::Overloaded);
}

#[test]
fn one_large_value_fills_the_limit_but_keeps_no_small_one_out() {
    let mut rig = Rig::hanging();
    rig.submit_as(many(2, put_of("k", 100_000)).chain([put("x")]), from(1, 0));
    assert_eq!(rig.begun, [0, 2]);
    rig.recover();
}

#[test]
fn requests_that_hang_keep_out_neither_other_connections_nor_other_classes() {
    let mut rig = Rig::hanging();
    rig.submit_as(many(500, put("x")), from(1, 0));
    rig.submit_as([at(500, &put("x"))], from(1, 1));
    rig.submit_as([at(501, &add(1))], from(1, 0));
    assert_eq!(rig.begun[FIRST..], [500, 501]);
    rig.recover();
}

#[test]
fn a_client_renews_its_lock_beside_its_own_flood_from_many_connections() {
    let mut rig = Rig::hanging();
    (0..100).for_each(|connection| rig.submit_as([at(connection.into(), &add(1))], from(1, connection)));
    let renewal = change(Some(Condition::Version(version(1))), Edit::Touch(Ttl::from_ms(1_000).ok()));
    rig.submit_as([renewal], from(1, 0));
    assert_eq!((rig.has_begun(99), rig.has_begun(100)), (false, true));
    rig.recover();
}

#[test]
fn internal_keys_never_wait() {
    let mut rig = Rig::hanging();
    let key = AttemptId(1).decision();
    assert!(is_internal(&key));
    let internal = Request::new(key, Operation::Get, Consistency::Quorum);
    rig.submit_as(gets(100).chain([internal]), from(1, 0));
    assert_eq!((rig.has_begun(99), rig.has_begun(100)), (false, true));
    rig.recover();
}

#[test]
fn a_flood_leaves_room_for_other_clients_and_for_requests_under_backpressure() {
    let mut rig = Rig::hanging();
    rig.submit_as(gets(MOST_REQUESTS), from(1, 0));
    rig.submit_as(gets(100), from(2, 0));
    rig.submit_as(gets(1), with(BACKPRESSURE, from(1, 0)));
    let refused = Vec::from_iter((0..rig.results.len()).filter(|number| rig.results[*number].is_some()));
    assert_eq!(refused, Vec::from_iter(MOST_REQUESTS - RESERVED..MOST_REQUESTS));
    assert_eq!(rig.failure(MOST_REQUESTS - 1), Failure::Overloaded);
    rig.recover();
}

#[test]
fn a_sequence_keeps_its_order_across_classes() {
    needs(Mutant::QueueReorders, || {
        let mut rig = Rig::hanging();
        rig.submit_as(many(100, put("x")).chain([put("last"), get("k")]), |it| {
            with(BACKPRESSURE, from(1, 0))(it);
            it.sequence = Some(1);
        });
        rig.recover();
        rig.results[101].clone().unwrap().is_ok_and(|reply| reply.value == "last")
    });
}

#[test]
fn a_write_that_rewrites_a_large_value_costs_as_much_as_that_value() {
    let mut rig = Rig::at(A);
    rig.submit(many(20, put_of("k", 100_000)));
    rig.settle();
    let touch = change(None, Edit::Touch(None));
    rig.submit_as(many(10, touch.clone()), from(1, 0));
    rig.settle();
    // The limit falls again, and the estimate stays, also for a new connection.
    rig.pass(1_000);
    rig.begun.clear();
    rig.submit_as(many(20, touch), from(1, 1));
    assert_eq!(rig.begun.len(), 1);
    rig.settle();
}

#[test]
fn writes_that_carry_their_large_values_count_for_the_estimate() {
    let mut rig = Rig::at(A);
    let Operation::Change(put) = put_of("k", 100_000).operation else { unreachable!() };
    rig.submit_as(many(20, change(Some(Condition::Absent), put.edit)), from(1, 0));
    rig.settle();
    rig.pass(1_000);
    rig.begun.clear();
    rig.submit_as(many(20, change(None, Edit::Touch(None))), from(1, 0));
    assert_eq!(rig.begun.len(), 1);
    rig.settle();
}

#[test]
fn with_little_memory_few_requests_without_an_allowance_read_at_once_but_another_client_gets_a_share() {
    for (request, first, both) in [(get("k"), 10, 20), (add(1), 4, 5), (put("x"), 10, 20)] {
        let mut rig = Rig::hanging();
        rig.coordinator.limit_memory(MemoryLimits { reads: 8, ..MemoryLimits::default() });
        let mut requests = many(20, request);
        rig.submit_as(requests.by_ref().take(10), from(1, 0));
        assert_eq!(rig.begun.len(), first);
        rig.submit_as(requests, from(2, 0));
        assert_eq!(rig.begun.len(), both);
        rig.recover();
        assert!(rig.results.iter().all(Option::is_some));
    }
}

#[test]
fn only_request_of_a_client_begins_beside_others_that_hang_up_to_a_limit() {
    let mut rig = Rig::hanging();
    (0..2 * MOST_EXTRA).for_each(|id| rig.submit_as([at(id, &put("x"))], from(id as u64, 0)));
    assert_eq!(rig.begun.len(), FIRST + MOST_EXTRA);
    rig.recover();
}

#[test]
fn requests_under_backpressure_leave_the_queue_at_the_tick_after_their_caller_has_gone() {
    let mut rig = Rig::hanging();
    rig.submit_as(many(FIRST + 100, put("x")), with(BACKPRESSURE, from(1, 0)));
    rig.are_gone.set(true);
    rig.pass(5);
    (FIRST..FIRST + 100).for_each(|number| assert_eq!(rig.failure(number), Failure::Late));
    assert_eq!(rig.begun.len(), FIRST);
    rig.recover();
}

#[test]
fn gets_of_unexpectedly_large_values_take_turns_to_ask_again() {
    let mut rig = Rig::at(A);
    rig.submit(many(FIRST, put_of("k", 1_000_000)));
    rig.settle();
    rig.submit_as(gets(FIRST), from(1, 0));
    while rig.coordinator.bytes() < 1_000_000 {
        assert!(rig.deliver());
    }
    assert!(rig.coordinator.bytes() < 2_000_000);
    rig.settle();
    (FIRST..2 * FIRST).for_each(|number| assert_eq!(rig.ok(number).value.len(), 1_000_000));
}

#[test]
fn gets_of_a_known_moderate_size_ask_again_together_on_an_idle_node() {
    let mut rig = Rig::at(A);
    rig.submit(many(30, put_of("k", 20_000)));
    rig.settle();
    rig.submit_as(gets(30), from(1, 0));
    let mut most = 0;
    while rig.deliver() {
        most = most.max(rig.coordinator.router.cost_in_progress());
    }
    assert!(most >= 30 * 20_000, "{most}");
}

#[test]
fn gets_that_are_queued_when_values_turn_out_larger_do_not_wait_for_the_cold_start() {
    let mut rig = Rig::at(A);
    rig.run(put_of("k", 4_000)).unwrap();
    rig.submit_as([get("k")], from(1, 0));
    rig.submit(many(30, put_of("k", 20_000)));
    rig.settle();
    let before = rig.results.len();
    rig.submit_as(gets(30), from(1, 0));
    assert!(rig.coordinator.router.queued() > 0);
    while rig.coordinator.router.queued() > 0 {
        assert!(rig.deliver());
    }
    assert!(rig.results[before..].iter().all(Option::is_none));
    rig.settle();
}

#[test]
fn get_that_asks_again_keeps_its_place_in_its_sequence() {
    let mut rig = Rig::at(A);
    rig.run(put_of("k", 100_000)).unwrap();
    rig.submit_as([get("k"), put("later"), get("k")], |it| {
        with(BACKPRESSURE, from(1, 0))(it);
        it.sequence = Some(1);
    });
    rig.settle();
    assert_eq!((rig.ok(1).value.len(), rig.ok(3).value), (100_000, "later".into()));
}

#[test]
fn small_older_copy_does_not_win_over_a_value_beyond_the_allowance() {
    let mut rig = Rig::at(C);
    rig.call(A, put("old")).unwrap();
    rig.slow = vec![C];
    rig.call(A, put_of("k", 100_000)).unwrap();
    rig.messages.clear();
    rig.slow.clear();
    rig.serves_forwards = true;
    rig.submit_as([get("k")], from(1, 0));
    rig.pass(100);
    assert_eq!(rig.ok(0).value.len(), 100_000);
}

#[test]
fn get_with_its_own_allowance_fails_with_the_size() {
    let mut rig = Rig::at(A);
    rig.run(put_of("k", 1_001)).unwrap();
    assert_eq!(rig.run(Request { allowance: Some(1_000), ..get("k") }), Err(Failure::OverAllowance(1_001)));
    assert_eq!(rig.run(Request { allowance: Some(1_001), ..get("k") }).unwrap().value.len(), 1_001);
}

#[test]
fn transactions_for_a_busy_key_wait_at_no_cost_and_take_turns_by_client() {
    let increment = |key: &str| transaction([(key, edit(Edit::Increment { by: 1, ttl: None }))]);
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit_as([increment("busy")], from(1, 0));
    let cost = rig.coordinator.router.cost_in_progress();
    rig.submit_as((1..100).map(|_| increment("busy")), from(1, 0));
    rig.submit_as([increment("busy")], from(2, 0));
    assert_eq!(rig.coordinator.router.cost_in_progress(), cost);
    rig.slow.clear();
    rig.pass(500);
    let sum = |number: usize| rig.ok(number).replies[0].as_ref().unwrap().sum as usize;
    assert!(sum(100) <= 3, "{}", sum(100));
    assert_eq!((0..=100).map(sum).max(), Some(101));
}

#[test]
fn transactions_that_have_waited_for_another_key_do_not_starve_one_that_waits_for_theirs() {
    let increments =
        |keys: &[&str]| transaction(keys.iter().map(|key| (key, edit(Edit::Increment { by: 1, ttl: None }))));
    let mut rig = Rig::at(A);
    for _ in 0..100 {
        rig.submit_as([increments(&["b", "a"])], from(1, 0));
    }
    rig.submit_as([increments(&["a"])], from(2, 0));
    rig.pass(1_000);
    let sum = rig.ok(100).replies[0].as_ref().unwrap().sum;
    assert!(sum <= 4, "{sum}");
}
