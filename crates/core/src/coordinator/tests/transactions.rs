//! Transactions. The rules that the simulator seldom needs have their schedules here, each with its planted bug.

use super::*;
use crate::record::intent::{AttemptId, aborted, is_decision};
use crate::transaction::{Item, LEASE, LockStep, Number, STEP_TIMEOUT, Step, Transaction};

/// An attempt of another orchestrator.
const OTHER: AttemptId = AttemptId(7);

pub(super) const LOCK: LockStep =
    LockStep { age: Version { hlc: 1, node: 99 }, position: 0, needs_value: true, stamps: 1 };

pub(super) fn step(key: Bytes, step: Step) -> Request {
    Request::new(key, Operation::Step(OTHER, Box::new(step)), Consistency::Quorum)
}

impl Rig {
    fn decisions(&self, node: usize) -> Vec<(Bytes, Record)> {
        self.records(node)
            .into_iter()
            .filter(|(key, record)| is_decision(key) && record.value.is_some())
            .collect()
    }

    /// Carries out a step of another orchestrator for the key "k".
    pub(super) fn step_of_other(&mut self, next: Step) -> Result<Reply, Failure> {
        self.call(A, step("k".into(), next))
    }

    pub(super) fn lock_for_other(&mut self) -> Version {
        self.step_of_other(Step::Lock(LOCK)).unwrap().version
    }

    /// Writes an intent of another orchestrator.
    pub(super) fn propose_for_other(&mut self, key: &'static str, value: &'static str) {
        let version = self.call(A, step(key.into(), Step::Lock(LOCK))).unwrap().version;
        self.call(A, step(key.into(), Step::Propose(Record::value(version, value)))).unwrap();
    }
}

pub(super) fn transaction<K: ToString>(items: impl IntoIterator<Item = (K, Item)>) -> Request {
    let items = items.into_iter().map(|(key, item)| (key.to_string().into(), item)).collect();
    Request { operation: Operation::Transact(Arc::new(Transaction::of(items))), ..get("") }
}

pub(super) fn edit(edit: Edit) -> Item {
    Item::Change(Change { condition: None, edit })
}

pub(super) fn increment(by: i64) -> Item {
    edit(Edit::Increment { by, ttl: None })
}

pub(super) fn transfer() -> Request {
    transaction([("j", increment(-1)), ("k", increment(1))])
}

#[test]
fn a_transfer_takes_three_rounds_and_leaves_nothing_behind() {
    let mut rig = Rig::at(A);
    rig.submit([transfer()]);
    let trips = std::iter::from_fn(|| (rig.results[0].is_none() && rig.deliver()).then_some(())).count();
    assert_eq!(
        trips,
        1 + 3,
        "the locks need no network; then the intents, their confirmation and the commit"
    );
    let replies: Vec<_> = rig.ok(0).replies.into_iter().flatten().collect();
    assert_eq!((replies[0].sum, replies[1].sum), (-1, 1));
    rig.pass(10);
    assert!(rig.records(B).iter().all(|(_, record)| !record.is_intent()));
    assert_eq!(rig.decisions(B), []);
    assert_eq!(rig.run(get("k")).unwrap().version, replies[1].version);
}

#[test]
fn no_owner_shows_the_only_change_of_a_transaction_that_fails_later() {
    let mut rig = Rig::at(A);
    rig.run(put("old")).unwrap();
    rig.submit([transaction([("lock", Item::Require(Condition::Absent)), ("k", edit(value("new", None)))])]);
    while !rig.records(A)[0].1.is_intent() {
        assert!(rig.deliver());
    }
    rig.slow = vec![B, C];
    assert_eq!(rig.run(Request { operation: Operation::GetLocal, ..get("k") }).unwrap().value, "old");
    rig.depose();
    rig.call(B, put_of("lock", 1)).unwrap();
    rig.pass(500);
    std::assert_matches!(rig.failure(1), Failure::UnmetAt(0, ..));
    assert_eq!(rig.text("k").unwrap(), "old");
}

#[test]
fn a_numbered_transaction_takes_effect_once_and_never_after_a_later_one() {
    let mut rig = Rig::at(A);
    let claim = "g".parse::<crate::group::GroupName>().unwrap().claim(Segment(0));
    let grant = |token| transaction([(str::from_utf8(&claim).unwrap(), edit(value(token, None)))]);
    let run = |rig: &mut Rig, fence, sequence| {
        let writes = vec![("j".into(), edit(value("mine", None))), ("k".into(), edit(Edit::Delete))];
        let numbered = crate::group::numbered(claim.clone(), Number { fence, sequence }, writes).unwrap();
        let reply = rig.run(Request { operation: Operation::Transact(Arc::new(numbered)), ..get("") });
        rig.pass(200);
        reply.map(|reply| reply.replies)
    };
    let is_refused = |result| matches!(result, Err(Failure::UnmetAt(0, Unmet::Condition, _)));
    rig.run(grant("7")).unwrap();
    let first = run(&mut rig, 7, 2).unwrap();
    rig.run(put("of another client")).unwrap();
    assert_eq!(run(&mut rig, 7, 2), Ok(first.clone()));
    assert!(is_refused(run(&mut rig, 7, 1)) && is_refused(run(&mut rig, 8, 1)));
    rig.run(grant("8")).unwrap();
    assert_eq!(run(&mut rig, 7, 2), Ok(first), "the receipt outlasts the claim");
    assert!(is_refused(run(&mut rig, 7, 3)));
    assert_eq!(rig.text("k").unwrap(), "of another client");
    run(&mut rig, 8, 1).unwrap();
    assert_eq!(rig.text("k"), None);
}

#[test]
fn an_item_that_fails_is_named_and_nothing_changes() {
    let mut rig = Rig::at(A);
    let at = Some(rig.run(put("x")).unwrap().version);
    for (item, why) in [
        (Item::Require(Condition::Absent), Unmet::Condition),
        (Item::RequireValue("y".into()), Unmet::Condition),
        (increment(1), Unmet::NotANumber),
    ] {
        assert_eq!(
            rig.run(transaction([("j", increment(1)), ("k", item)])),
            Err(Failure::UnmetAt(1, why, at))
        );
        rig.pass(200);
        assert_eq!((rig.text("j"), rig.run(get("k")).ok().map(|reply| reply.version)), (None, at));
    }
    let mut rig = Rig::having_lost(&[A, B, C], None);
    assert_eq!(rig.run(transfer()), Err(Failure::Undone("k".into(), Box::new(Failure::ValueLost))));
}

#[test]
fn an_intent_outlives_both_of_its_values_and_each_keeps_its_expiry() {
    let mut rig = Rig::at(A);
    rig.run(change(None, value("old", Some(50)))).unwrap();
    let (version, expires_at_ms) = (rig.lock_for_other(), Some(START_MS + 60));
    rig.step_of_other(Step::Propose(Record { expires_at_ms, ..Record::value(version, "new") })).unwrap();
    assert!(rig.records(A)[0].1.visible(u64::MAX).is_some());
    rig.step_of_other(Step::Finish).unwrap();
    assert_eq!(rig.run(get("k")).unwrap().expires_at_ms, expires_at_ms);
    rig.pass(60);
    rig.run(transaction([("k", Item::Require(Condition::Absent)), ("j", increment(1))])).unwrap();
    rig.pass(10);
}

#[test]
fn transactions_that_wait_in_a_circle_both_commit_at_their_first_attempts() {
    needs(Mutant::YoungerKeepsKeys, || {
        // Each locks the first half of its keys before it asks for the others.
        let mut rig = Rig::at(A);
        let keys = || (0..1024).map(|key| (key, increment(1)));
        rig.submit([transaction(keys()), transaction(keys().rev())]);
        rig.pass(100);
        let are_done = rig.results.iter().all(|result| matches!(result, Some(Ok(_))));
        let attempts = rig.records(B).iter().filter(|(key, _)| is_decision(key)).count();
        rig.pass(TIMEOUT_MS + 200);
        are_done && attempts == 2 && rig.text("500") == Some("2".into())
    });
}

#[test]
fn a_transaction_keeps_its_place_in_the_sequence_of_each_key() {
    let mut rig = Rig::at(A);
    let both = transaction([("j", Item::Get), ("k", Item::Get)]);
    rig.submit_as([put("5"), transfer(), add(10), both, get("j")], |submitted| submitted.sequence = Some(1));
    rig.pass(10);
    let values: Vec<_> = rig.ok(3).replies.into_iter().flatten().map(|reply| reply.value).collect();
    assert_eq!((values, rig.ok(4).value), (vec!["-1".into(), "16".into()], "-1".into()));
}

#[test]
fn a_silent_orchestrator_blocks_a_key_only_for_its_lease() {
    let mut rig = Rig::at(A);
    rig.run(put("old")).unwrap();
    let version = rig.lock_for_other();
    rig.step_of_other(Step::Propose(Record::value(version, "new"))).unwrap();
    rig.submit([get("k")]);
    for _ in 0..10 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    rig.pass(LEASE.as_millis() as u64 - 5);
    assert_eq!(rig.results[1], None);
    rig.pass(5);
    assert_eq!(rig.ok(1).value, "old");
    assert_eq!(rig.step_of_other(Step::Finish), Err(Failure::NotHeld));
}

#[test]
fn a_silent_orchestrator_loses_a_key_for_which_a_write_waits() {
    let mut rig = Rig::at(A);
    let version = rig.lock_for_other();
    rig.submit([put("x")]);
    rig.pass(LEASE.as_millis() as u64 - 5);
    assert_eq!(rig.results[0], None);
    rig.pass(5);
    assert_eq!(rig.ok(0).kind, RequestKind::Put);
    assert_eq!(rig.step_of_other(Step::Release(version)), Err(Failure::NotHeld));
}

#[test]
fn a_lease_lasts_longer_while_writes_are_slow() {
    let mut rig = Rig::at(A);
    let version = rig.lock_for_other();
    rig.hanging_disks = vec![B, C];
    rig.submit_as([step("k".into(), Step::Propose(Record::value(version, "new"))), get("k")], routed);
    rig.pass(100);
    rig.hanging_disks.clear();
    rig.pass(400);
    assert_eq!(rig.results[1], None);
    rig.pass(100);
    assert_eq!(rig.failure(1), Failure::NotFound);
}

#[test]
fn requests_under_backpressure_wait_for_a_transaction_that_outlasts_their_timeout() {
    let mut rig = Rig::at(A);
    let version = rig.lock_for_other();
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([transfer(), add(10)], |submitted| submitted.limit = backpressure);
    for _ in 0..3 * TIMEOUT_MS / 100 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    rig.step_of_other(Step::Commit(Record::value(version, "100"))).unwrap();
    rig.pass(200);
    assert_eq!((rig.ok(0).kind, rig.ok(1).kind), (RequestKind::Transaction, RequestKind::Increment));
    assert_eq!(rig.text("k"), Some("111".into()));
}

#[test]
fn a_read_under_backpressure_has_time_for_its_round_after_a_long_transaction() {
    let mut rig = Rig::at(A);
    rig.propose_for_other("k", "100");
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([get("k")], |submitted| submitted.limit = backpressure);
    for _ in 1..TIMEOUT_MS / 100 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    rig.slow = vec![B, C];
    rig.submit_as([step("k".into(), Step::Finish)], routed);
    rig.pass(200);
    assert_eq!(rig.results[0], None);
    rig.slow.clear();
    rig.pass(10);
    assert_eq!(rig.ok(0).value, "100");
}

#[test]
fn a_transaction_under_backpressure_begins_again_with_a_new_timeout() {
    let mut rig = Rig::at(OUTSIDER);
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([transfer()], |submitted| submitted.limit = backpressure);
    rig.ms += 2 * TIMEOUT_MS;
    rig.tick();
    rig.forwards.clear();
    rig.pass(100);
    let locks = rig.forwards.iter().filter(|(.., request)| request.lock().is_some()).count();
    assert_eq!((&rig.results[0], locks), (&None, 3));
    // Ten attempts, and the pauses between them.
    rig.pass(10 * (TIMEOUT_MS + 250));
    assert!(!rig.failure(0).is_unknown());
}

#[test]
fn requests_under_backpressure_outlast_a_pause_of_their_node_but_not_owners_that_hang() {
    let outcomes = |is_paused| {
        let mut rig = Rig::at(A);
        rig.slow = vec![B, C];
        let increment = Request::new("n".into(), add(1).operation, Consistency::Quorum);
        let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
        rig.submit_as([transfer(), get("other")], |submitted| submitted.limit = backpressure);
        rig.settle();
        // The outcome of a write is unknown once it is in an entry. This one is not yet.
        rig.submit_as([increment], |submitted| submitted.limit = backpressure);
        match is_paused {
            true => rig.ms += TIMEOUT_MS,
            // The intents of the first attempt time out, and then the locks of the second one.
            false => rig.pass(2 * TIMEOUT_MS + 100),
        }
        rig.tick();
        rig.slow.clear();
        rig.pass(1_000);
        [0, 1, 2].map(|at| matches!(rig.results[at], Some(Ok(_) | Err(Failure::NotFound))))
    };
    assert_eq!((outcomes(true), outcomes(false)), ([true; 3], [false; 3]));
}

/// The result of a request whose node is paused twice. It makes so many round trips before the first pause, unless it
/// arrives after that, and so many between the pauses.
fn across_two_pauses(
    request: Request,
    limit: Limit,
    before: Option<usize>,
    between: usize,
) -> Result<Reply, Failure> {
    let (mut rig, pause_ms) = (Rig::at(A), 2 * STEP_TIMEOUT.as_millis() as u64);
    rig.tick();
    rig.ms += if before.is_none() { pause_ms } else { 0 };
    rig.submit_as([request], |submitted| submitted.limit = limit);
    for trips in before.into_iter().chain([between]) {
        (0..trips).for_each(|_| _ = rig.deliver());
        rig.ms += pause_ms;
    }
    rig.tick();
    rig.pass(pause_ms);
    rig.results[0].clone().unwrap()
}

#[test]
fn a_request_with_time_left_begins_again_if_pauses_of_its_node_kept_it_from_its_owners() {
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    for (request, limit) in [(transfer(), until(60_000)), (transfer(), backpressure), (add(1), backpressure)]
    {
        for before in [None, Some(0), Some(1), Some(2), Some(3)] {
            for between in 0..3 {
                // A write that was sent before a pause may have an unknown outcome.
                let failure = across_two_pauses(request.clone(), limit, before, between).err();
                assert!(
                    failure.iter().all(Failure::is_unknown),
                    "{limit:?}, {before:?}, {between}: {failure:?}"
                );
            }
        }
    }
}

#[test]
fn a_transaction_under_backpressure_asks_again_for_a_key_whose_coordinator_is_overloaded() {
    let mut rig = Rig::at(OUTSIDER);
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([transfer()], |submitted| submitted.limit = backpressure);
    let asked = rig.forwards.len();
    rig.reply(rig.away()[0], Err(Failure::CoordinatorOverloaded));
    assert_eq!((&rig.results[0], rig.forwards.len()), (&None, asked));
    assert!(rig.forwards.iter().all(|(.., request)| request.lock().is_some()));
    rig.pass(20 * TIMEOUT_MS);
    assert!(!rig.failure(0).is_unknown());
}

#[test]
fn an_attempt_goes_on_after_a_node_has_passed_back_a_renewal_until_its_deadline() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([transfer()]);
    let locks = take(&mut rig.forwards);
    for _ in 0..100 {
        rig.pass(5);
        while !rig.forwards.is_empty() {
            rig.reply(A, Err(Failure::PassedBack(rig.layout.epoch)));
        }
    }
    rig.forwards = locks;
    let mut has_proposed = false;
    while rig.results[0].is_none() {
        if let Some((_, _, Request { operation: Operation::Step(_, step), .. })) = rig.forwards.first() {
            has_proposed |= matches!(**step, Step::Propose(_));
            let value = if matches!(**step, Step::Lock(_)) { "0".into() } else { Bytes::new() };
            rig.reply(
                A,
                Ok(Reply { value, ..Reply::new(RequestKind::Step, version(1), Consistency::Quorum, 1) }),
            );
        }
        rig.pass(5);
    }
    assert!(has_proposed && matches!(rig.results[0], Some(Ok(_))), "{:?}", rig.results);
    rig.pass(5 * TIMEOUT_MS);
}

#[test]
fn an_orchestrator_that_was_silent_for_a_while_hears_which_keys_it_has_lost() {
    let mut rig = Rig::at(A);
    rig.lock_for_other();
    rig.submit([put("x")]);
    rig.pass(500);
    assert_eq!(rig.step_of_other(Step::Keep { yields: true }).unwrap().value, [0; 4][..]);
    rig.pass(200);
}

#[test]
fn large_transactions_lock_few_large_values_at_once_and_keep_no_small_one_waiting() {
    let mut rig = Rig::at(A);
    rig.call_all(A, (0..64).map(|key| put_of(&format!("0/{key}"), 1 << 20)).collect());
    let delete = |at: usize| transaction((0..300).map(|key| (format!("{at}/{key}"), edit(Edit::Delete))));
    rig.submit([delete(0)]);
    assert!(rig.deliver());
    assert_eq!(rig.begun.len(), 32 + 8);
    rig.submit((1..8).map(delete).chain([transfer()]));
    (0..4).for_each(|_| assert!(rig.deliver()));
    assert_eq!(rig.results.iter().flatten().count(), 1);
    rig.pass(200);
    assert!(rig.results.iter().all(|result| matches!(result, Some(Ok(_)))));
}

#[test]
#[ignore = "gate"]
fn a_read_and_a_scan_do_not_wait_until_a_large_transaction_has_cleaned_up() {
    const KEYS: usize = 5000;
    let mut rig = Rig::at(A);
    rig.submit([transaction((0..KEYS).map(|key| (key, increment(1))))]);
    // Each round trip takes 20 ms.
    let until_ended = |rig: &mut Rig, request: usize| {
        while rig.results[request].is_none() {
            rig.deliver();
            rig.ms += 20;
            rig.tick();
        }
    };
    until_ended(&mut rig, 0);
    rig.submit([get(&(KEYS - 1).to_string()), scan(false)]);
    (1..=2).for_each(|request| until_ended(&mut rig, request));
    assert!(rig.records(B).iter().any(|(_, record)| record.is_intent()));
    let values = rig.ok(2).page.unwrap().records.into_iter().filter_map(|(_, record)| record.value);
    assert_eq!((rig.ok(1).value, values.collect()), ("1".into(), vec![Bytes::from("1"); KEYS]));
}

#[test]
fn an_orchestrator_whose_decision_was_taken_over_begins_again() {
    let mut rig = Rig::at(A);
    rig.submit([transfer()]);
    (0..3).for_each(|_| assert!(rig.deliver()));
    // The commit is next. Its lock ends with the leader's term.
    rig.depose();
    rig.pass(500);
    assert_eq!((rig.ok(0).kind, rig.text("k")), (RequestKind::Transaction, Some("1".into())));
}

/// The result of a transfer whose first commit has an unknown outcome. The leader then shows this decision, at this
/// epoch and this floor. All locks are of the epoch 1, and above the floor 0.
fn after_unknown_commit(decision: Record, epoch: Epoch, floor: Version) -> Result<Reply, Failure> {
    let mut rig = Rig::at(OUTSIDER);
    let stepped = |version, epoch| Reply::new(RequestKind::Step, version, Consistency::Quorum, epoch);
    let mut is_first_commit = true;
    rig.submit([transfer()]);
    while rig.results[0].is_none() {
        let Some((.., request)) = rig.forwards.first() else {
            rig.pass(5);
            continue;
        };
        let result = match &request.operation {
            Operation::Step(_, step) if matches!(**step, Step::Commit(_)) && take(&mut is_first_commit) => {
                Err(Failure::TimedOut)
            }
            Operation::Look(_) => {
                Ok(Reply { record: Some(Box::new(decision.clone())), ..stepped(floor, epoch) })
            }
            _ => Ok(stepped(version(START_MS), 1)),
        };
        rig.reply(A, result);
    }
    rig.results[0].clone().unwrap()
}

#[test]
fn an_orchestrator_that_finds_its_decision_knows_the_outcome() {
    let later = version(START_MS + 10);
    for decision in [Record::value(later, "keys"), aborted(later)] {
        assert_eq!(
            after_unknown_commit(decision, 1, Version::ABSENT).unwrap().kind,
            RequestKind::Transaction
        );
    }
}

#[test]
fn an_orchestrator_that_finds_no_decision_does_not_say_that_nothing_was_done() {
    needs(Mutant::MissingDecisionTakenAsAbort, || {
        let swept = Record::tombstone(version(START_MS + 10));
        after_unknown_commit(swept, 1, Version::ABSENT).is_err_and(|why| why.is_unknown())
    });
}

#[test]
fn a_decision_that_may_have_been_collected_does_not_count_as_aborted() {
    for (epoch, floor) in [(2, Version::ABSENT), (1, version(START_MS + 5))] {
        needs(Mutant::AbortTrustedPastCollection, || {
            after_unknown_commit(aborted(version(START_MS + 10)), epoch, floor)
                .is_err_and(|why| why.is_unknown())
        });
    }
}

#[test]
fn a_sweep_settles_the_intents_before_it_deletes_their_decision() {
    needs(Mutant::SweptByScanAlone, || {
        let mut rig = Rig::at(A);
        rig.propose_for_other("k", "new");
        let version = rig.call(A, step(OTHER.decision(), Step::Lock(LOCK))).unwrap().version;
        let fingerprint = Token::of(b"k").0.to_be_bytes()[..8].to_vec();
        rig.call(A, step(OTHER.decision(), Step::Commit(Record::value(version, fingerprint)))).unwrap();
        rig.submit([Request::new(OTHER.decision(), Operation::Sweep, Consistency::Quorum)]);
        rig.pass(500);
        assert_eq!((rig.results[0].as_ref().map(Result::is_ok), rig.decisions(B)), (Some(true), Vec::new()));
        rig.submit([get("k")]);
        rig.pass(10);
        rig.results[1].clone().unwrap().is_ok_and(|reply| reply.value == "new")
    });
}

#[test]
fn a_key_that_was_written_and_collected_between_two_passes_counts_as_changed() {
    for (epoch, floor) in [(2, Version::ABSENT), (1, version(1))] {
        needs(Mutant::SnapshotIgnoresCollection, || {
            let mut rig = Rig::at(OUTSIDER);
            rig.submit([transaction([("j", Item::Get), ("k", Item::Get)])]);
            for (epoch, floor) in [(1, Version::ABSENT), (1, Version::ABSENT), (epoch, floor), (epoch, floor)]
            {
                rig.reply(A, Ok(Reply::new(RequestKind::Step, floor, Consistency::Quorum, epoch)));
            }
            let reads_again = rig.results[0].is_none();
            rig.pass(TIMEOUT_MS);
            reads_again
        });
    }
}

#[test]
fn a_former_leader_writes_nothing_under_a_lock_of_its_term() {
    for (has_heard, failure) in [(false, Failure::Uncommitted), (true, Failure::NotHeld)] {
        let mut rig = Rig::at(A);
        let version = rig.lock_for_other();
        rig.depose();
        if has_heard {
            rig.call(B, put_of("other", 1)).unwrap();
        }
        assert_eq!(rig.step_of_other(Step::Commit(Record::value(version, "late"))), Err(failure));
        assert_eq!(rig.call(B, get("k")), Err(Failure::NotFound));
    }
}
