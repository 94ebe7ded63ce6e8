//! Transactions. The rules that the simulator seldom needs have their schedules here, each with its planted bug.

use super::*;
use crate::mutants::plant;
use crate::record::RESERVED_KEY;
use crate::record::intent::{AttemptId, Intent, aborted, is_decision};
use crate::replica::engine::Engine;
use crate::request::question::{Direction, Stretch};
use crate::ring::protocol::TRANSACTIONS;
use crate::transaction::{Item, LockStep, Number, STEP_TIMEOUT, Step, Transaction};
use std::collections::BTreeSet;

/// An attempt of another orchestrator.
const OTHER: AttemptId = AttemptId(7);

impl Rig {
    pub(super) fn transacting(me: usize) -> Self {
        let mut rig = Rig::at(me);
        let mut layout = Layout::clone(&rig.layout);
        layout.members.iter_mut().for_each(|member| member.protocols.newest = TRANSACTIONS);
        rig.layout = Arc::new(layout);
        rig
    }

    fn install(&mut self, layout: Layout) {
        self.layout = Arc::new(layout);
        self.replicas.iter().for_each(|replica| replica.install(self.layout.clone()));
        self.step(Input::Tick);
    }

    fn records(&self, node: usize) -> Vec<(Bytes, Record)> {
        self.replicas[node].snapshot(self.layout.epoch, Segment(0), None, usize::MAX).unwrap().records
    }

    fn decisions(&self, node: usize) -> Vec<(Bytes, Record)> {
        self.records(node)
            .into_iter()
            .filter(|(key, record)| is_decision(key) && record.value.is_some())
            .collect()
    }

    /// Asks some owners something, as another coordinator would.
    pub(super) fn tell_owners(&self, nodes: &[usize], key: impl Into<Bytes>, ask: Ask) {
        let batch = Batch::from(&Question::new(self.layout.epoch, key, ask));
        nodes.iter().for_each(|node| _ = self.ask(*node, &batch));
    }

    /// Carries out a step of another orchestrator for the key "k".
    pub(super) fn step_of_other(&mut self, step: Step) -> Result<Reply, Failure> {
        let deferred_ms = if step == Step::Finish { 5 } else { 0 };
        let request = Request { operation: Operation::Step(OTHER, Box::new(step)), ..get("k") };
        self.submit_as([request], |submitted| submitted.is_routed = true);
        self.pass(deferred_ms);
        self.results.last().cloned().flatten().unwrap()
    }

    pub(super) fn lock_for_other(&mut self) -> Version {
        let lock = LockStep { age: version(1), position: 0, needs_value: true, condition: None, stamps: 1 };
        self.step_of_other(Step::Lock(lock)).unwrap().version
    }

    pub(super) fn text(&mut self, key: &str) -> Option<Bytes> {
        self.run(get(key)).ok().map(|reply| reply.value)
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

/// Checks that a schedule ends well, and that it doesn't with the bug.
pub(super) fn needs(mutant: Mutant, ends_well: impl Fn() -> bool) {
    assert!(ends_well());
    plant(Some(mutant));
    assert!(!ends_well(), "this test would not notice the mistake");
}

#[test]
fn a_transfer_takes_three_rounds_and_leaves_nothing_behind() {
    let mut rig = Rig::transacting(A);
    rig.submit([transfer()]);
    let trips = std::iter::from_fn(|| (rig.results[0].is_none() && rig.deliver()).then_some(())).count();
    assert_eq!(trips, 1 + 3, "a look at the own copy, which needs no network, and then the rounds");
    let replies: Vec<_> = rig.ok(0).replies.into_iter().flatten().collect();
    assert_eq!((replies[0].sum, replies[1].sum), (-1, 1));
    rig.pass(10);
    assert!(rig.records(B).iter().all(|(_, record)| !record.is_intent() && !record.is_locked()));
    assert_eq!(rig.decisions(B), []);
    assert_eq!(rig.run(get("k")).unwrap().version, replies[1].version);
}

#[test]
fn intents_are_replaced_with_the_next_write_or_when_a_request_waits() {
    for next in [Request { key: "other".into(), token: Token::of(b"other"), ..put("x") }, get("k")] {
        let mut rig = Rig::transacting(A);
        let intents = |rig: &Rig| rig.records(B).iter().filter(|(_, record)| record.is_intent()).count();
        rig.run(transfer()).unwrap();
        assert_eq!(intents(&rig), 2);
        rig.submit([next]);
        assert!(rig.deliver());
        assert_eq!(intents(&rig), 0);
        rig.pass(5);
        assert_eq!(rig.decisions(B), []);
    }
}

#[test]
fn an_internal_transaction_that_changes_one_key_writes_no_intent() {
    let (mut rig, key) = (Rig::transacting(A), format!("{RESERVED_KEY}k"));
    let items = [Item::Require(Condition::Absent), increment(1), increment(2)];
    rig.run(transaction(items.map(|item| (&key, item)))).unwrap();
    let keys: Vec<_> = rig.records(B).into_iter().map(|(key, record)| (key, record.value)).collect();
    assert_eq!(keys, [(key.into(), Some("3".into()))]);
}

#[test]
fn no_owner_shows_the_only_change_of_a_transaction_that_fails_later() {
    needs(Mutant::OnlyChangeCommitsItself, || {
        let mut rig = Rig::transacting(A);
        let before = rig.run(put("old")).unwrap().version;
        rig.submit([transaction([
            ("lock", Item::Require(Condition::Absent)),
            ("k", edit(value("new", None))),
        ])]);
        // In each round, the own copy comes first. The record with the new value reaches no other one.
        while rig.records(A)[0].1.version == before {
            rig.slow.clear();
            assert!(rig.deliver());
            rig.slow = vec![B, C];
            rig.settle();
        }
        let shown = rig.run(Request { operation: Operation::GetLocal, ..get("k") }).unwrap().value;
        for key in ["k", "lock"] {
            rig.tell_owners(&[B, C], key, Ask::Write(Record::value(version(START_MS + 1), "other").into()));
        }
        rig.slow.clear();
        rig.pass(2 * TIMEOUT_MS);
        shown == "old" && matches!(rig.failure(1), Failure::UnmetAt(0, ..))
    });
}

#[test]
fn a_numbered_transaction_takes_effect_once_and_never_after_a_later_one() {
    let mut rig = Rig::transacting(A);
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
    let mut rig = Rig::transacting(A);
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
    rig.tell_owners(&[A, B, C], "k", Ask::Write(Record::value(version(2 * START_MS - 1), "x").lost().into()));
    assert_eq!(rig.run(transfer()), Err(Failure::Undone("k".into(), Box::new(Failure::ValueLost))));
    rig.pass(200);
}

#[test]
fn an_intent_outlives_both_of_its_values_and_each_keeps_its_expiry() {
    let mut rig = Rig::transacting(A);
    rig.run(change(None, value("old", Some(50)))).unwrap();
    let (version, expires_at_ms) = (rig.lock_for_other(), Some(START_MS + 60));
    rig.step_of_other(Step::Propose(Record { expires_at_ms, ..Record::value(version, "new") })).unwrap();
    assert!(rig.records(B)[0].1.visible(u64::MAX).is_some());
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
        let mut rig = Rig::transacting(A);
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
    let mut rig = Rig::transacting(A);
    let both = transaction([("j", Item::Get), ("k", Item::Get)]);
    rig.submit_as([put("5"), transfer(), add(10), both, get("j")], |submitted| submitted.sequence = Some(1));
    rig.pass(10);
    let values: Vec<_> = rig.ok(3).replies.into_iter().flatten().map(|reply| reply.value).collect();
    assert_eq!((values, rig.ok(4).value), (vec!["-1".into(), "16".into()], "-1".into()));
}

#[test]
fn a_silent_orchestrator_blocks_a_key_only_for_its_lease() {
    let mut rig = Rig::transacting(A);
    rig.run(put("old")).unwrap();
    let version = rig.lock_for_other();
    rig.submit([get("k")]);
    let read = rig.results.len() - 1;
    for _ in 0..10 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    rig.step_of_other(Step::Propose(Record::value(version, "new"))).unwrap();
    rig.pass(crate::transaction::LEASE.as_millis() as u64 - 5);
    assert_eq!(rig.results[read], None);
    rig.pass(5);
    assert_eq!(rig.ok(read).value, "old");
    assert_eq!(rig.step_of_other(Step::Finish), Err(Failure::NotHeld));
    rig.pass(5);
}

#[test]
fn a_lease_lasts_longer_while_writes_are_slow() {
    let mut rig = Rig::transacting(A);
    let version = rig.lock_for_other();
    let propose = Operation::Step(OTHER, Box::new(Step::Propose(Record::value(version, "new"))));
    rig.slow = vec![B, C];
    rig.submit_as([Request { operation: propose, ..get("k") }, get("k")], |it| it.is_routed = true);
    rig.pass(100);
    rig.slow.clear();
    rig.pass(400);
    assert_eq!(rig.results[2], None);
    rig.pass(100);
    assert_eq!(rig.failure(2), Failure::NotFound);
}

#[test]
fn requests_under_backpressure_wait_for_a_transaction_that_outlasts_their_timeout() {
    let mut rig = Rig::transacting(A);
    let version = rig.lock_for_other();
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([transfer(), add(10)], |submitted| submitted.limit = backpressure);
    for _ in 0..3 * TIMEOUT_MS / 100 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    rig.step_of_other(Step::Commit(Record::value(version, "100"))).unwrap();
    rig.pass(200);
    assert_eq!((rig.ok(1).kind, rig.ok(2).kind), (RequestKind::Transaction, RequestKind::Increment));
    assert_eq!(rig.text("k"), Some("111".into()));
}

#[test]
fn a_read_under_backpressure_has_time_for_its_round_after_a_long_transaction() {
    let mut rig = Rig::transacting(A);
    let version = rig.lock_for_other();
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([get("k")], |submitted| submitted.limit = backpressure);
    for _ in 1..TIMEOUT_MS / 100 {
        rig.pass(100);
        rig.step_of_other(Step::Keep { yields: true }).unwrap();
    }
    let commit = Operation::Step(OTHER, Box::new(Step::Commit(Record::value(version, "100"))));
    rig.submit_as([Request { operation: commit, ..get("k") }], |submitted| submitted.is_routed = true);
    while rig.results.last().unwrap().is_none() {
        assert!(rig.deliver());
    }
    rig.slow = vec![B, C];
    rig.pass(200);
    assert_eq!(rig.results[1], None);
    rig.slow.clear();
    rig.settle();
    assert_eq!(rig.ok(1).value, "100");
}

#[test]
fn a_transaction_under_backpressure_begins_again_with_a_new_timeout() {
    let mut rig = Rig::transacting(OUTSIDER);
    let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
    rig.submit_as([transfer()], |submitted| submitted.limit = backpressure);
    rig.ms += 2 * TIMEOUT_MS;
    rig.step(Input::Tick);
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
        let mut rig = Rig::transacting(A);
        rig.slow = vec![B, C];
        let increment = Request::new("n".into(), add(1).operation, Consistency::Quorum);
        let backpressure = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
        rig.submit_as([transfer(), increment, get("other")], |submitted| submitted.limit = backpressure);
        rig.settle();
        match is_paused {
            true => rig.ms += TIMEOUT_MS,
            false => rig.pass(TIMEOUT_MS),
        }
        rig.step(Input::Tick);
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
    let (mut rig, pause_ms) = (Rig::transacting(A), 2 * STEP_TIMEOUT.as_millis() as u64);
    rig.step(Input::Tick);
    rig.ms += if before.is_none() { pause_ms } else { 0 };
    rig.submit_as([request], |submitted| submitted.limit = limit);
    for trips in before.into_iter().chain([between]) {
        (0..trips).for_each(|_| _ = rig.deliver());
        rig.ms += pause_ms;
    }
    rig.step(Input::Tick);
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
    let mut rig = Rig::transacting(OUTSIDER);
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
    let mut rig = Rig::transacting(OUTSIDER);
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
    let mut rig = Rig::transacting(A);
    rig.lock_for_other();
    rig.submit([put("x")]);
    rig.pass(500);
    assert_eq!(rig.step_of_other(Step::Keep { yields: true }).unwrap().value, [0; 4][..]);
    rig.pass(200);
}

#[test]
fn large_transactions_lock_few_large_values_at_once_and_keep_no_small_one_waiting() {
    let mut rig = Rig::transacting(A);
    let large = Bytes::from(vec![0; 1 << 20]);
    for key in 0..64 {
        rig.tell_owners(
            &[A, B, C],
            format!("0/{key}"),
            Ask::Write(Record::value(version(1), large.clone()).into()),
        );
    }
    let delete = |at: usize| transaction((0..300).map(|key| (format!("{at}/{key}"), edit(Edit::Delete))));
    rig.submit([delete(0)]);
    (0..2).for_each(|_| assert!(rig.deliver()));
    assert_eq!(rig.rounds.len(), 32 + 8);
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
    let mut rig = Rig::transacting(A);
    rig.submit([transaction((0..KEYS).map(|key| (key, increment(1))))]);
    // Each round trip takes 20 ms.
    let until_ended = |rig: &mut Rig, request: usize| {
        while rig.results[request].is_none() {
            rig.deliver();
            rig.ms += 20;
            rig.step(Input::Tick);
        }
    };
    until_ended(&mut rig, 0);
    let (prefix, after) = Default::default();
    let stretch = Stretch {
        segment: Segment(0),
        prefix,
        after,
        direction: Direction::Forward,
        keys_only: false,
        max_bytes: 1 << 20,
    };
    let scanning = Scanning::of(stretch);
    let scan = Request { operation: Operation::Scan(Box::new(scanning)), ..get("") };
    rig.submit([get(&(KEYS - 1).to_string()), scan]);
    (1..=2).for_each(|request| until_ended(&mut rig, request));
    assert!(rig.records(B).iter().any(|(_, record)| record.is_intent()));
    let values = rig.ok(2).page.unwrap().records.into_iter().filter_map(|(_, record)| record.value);
    assert_eq!((rig.ok(1).value, values.collect()), ("1".into(), vec![Bytes::from("1"); KEYS]));
    // Its lease has a grace period, because these writes were slow.
    rig.pass(500);
}

#[test]
fn a_read_that_needs_a_write_back_names_the_full_disks() {
    let mut rig = Rig::at(A);
    rig.tell_owners(&[A], "k", Ask::Write(Record::value(version(1), "x").into()));
    [B, C].iter().for_each(|node| _ = rig.replicas[*node].set_exhausted(true));
    rig.submit([get("k")]);
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(0), Failure::Owners(Outcome::TimedOut, vec![rig.nodes[B], rig.nodes[C]]));
}

#[test]
fn a_read_leaves_the_lock_of_a_coordinator_alone_while_that_answers() {
    needs(Mutant::HeldKeyTakenOver, || {
        let mut rig = Rig::transacting(B);
        rig.ask_owners(&Ask::Prepare(version(START_MS)));
        rig.submit_as([get("k")], |submitted| submitted.is_routed = true);
        rig.pass(400);
        let is_left = rig.away().contains(&A) && rig.records(C)[0].1.is_locked();
        rig.slow = vec![A];
        rig.pass(500);
        is_left && rig.failure(0) == Failure::NotFound
    });
}

#[test]
fn an_orchestrator_whose_decision_was_taken_over_begins_again() {
    let mut rig = Rig::transacting(A);
    rig.submit([transfer()]);
    (0..3).for_each(|_| assert!(rig.deliver()));
    // Before the commit arrives, another owner unlocks the decision for a reader.
    let (key, _) = rig.records(B).into_iter().find(|(key, _)| is_decision(key)).unwrap();
    let (version, mutations) = (version(START_MS + 1), Vec::new());
    let unlocked = Judging { key: key.clone(), mutations, base: None, version, time: Time::default() };
    rig.tell_owners(&[B, C], key, Ask::WriteBack(unlocked.judge(|_, _| None).record.into()));
    rig.pass(500);
    assert_eq!((rig.ok(0).kind, rig.text("k")), (RequestKind::Transaction, Some("1".into())));
}

/// Whether the outcome of a transfer is unknown, if a sweep has finished it and its decision is this record by now.
fn is_unknown_after_a_sweep(decision: fn(Version) -> Record) -> bool {
    let mut rig = Rig::transacting(A);
    rig.submit([transfer()]);
    (0..3).for_each(|_| assert!(rig.deliver()));
    // The owners store the commit, and their answers are lost.
    take(&mut rig.batches).iter().for_each(|(node, batch, _)| _ = rig.ask(*node, batch));
    let (key, later) = (rig.decisions(B).remove(0).0, version(START_MS + 10));
    for (key, value) in [("j", "-1"), ("k", "1")] {
        rig.tell_owners(&[A, B, C], key, Ask::Write(Record::value(later, value).into()));
    }
    rig.tell_owners(&[A, B, C], key, Ask::Write(decision(later).into()));
    rig.install_next();
    rig.pass(2 * TIMEOUT_MS);
    matches!(&rig.results[0], Some(Err(failure)) if failure.is_unknown())
}

#[test]
fn an_orchestrator_that_finds_no_decision_does_not_say_that_nothing_was_done() {
    needs(Mutant::MissingDecisionTakenAsAbort, || is_unknown_after_a_sweep(Record::tombstone));
}

#[test]
fn a_decision_that_was_collected_and_unlocked_does_not_count_as_aborted() {
    needs(Mutant::AbortTrustedPastCollection, || is_unknown_after_a_sweep(aborted));
}

#[test]
fn a_sweep_keeps_a_request_that_has_found_an_intent_from_writing() {
    needs(Mutant::SweptByScanAlone, || {
        let mut rig = Rig::transacting(A);
        let [at, locked, newer] = [1, 2, 3].map(|ms| version(START_MS - 10 + ms));
        let intent = Intent { attempt: OTHER, old: Record::tombstone(at), new: Record::value(at, "new") };
        let fingerprint = Token::of(b"k").0.to_be_bytes()[..8].to_vec();
        rig.tell_owners(&[A, B, C], OTHER.decision(), Ask::Write(Record::value(at, fingerprint).into()));
        rig.ask_owners(&Ask::Write(intent.to_record().into()));
        rig.tell_owners(&[B, C], "k", Ask::Prepare(locked));
        // A plain write reaches one owner, and hides the intent from a scan.
        rig.tell_owners(&[A], "k", Ask::Write(Record::value(newer, "plain").into()));
        rig.submit([Request::new(OTHER.decision(), Operation::Sweep, Consistency::Quorum)]);
        rig.pass(500);
        assert_eq!((rig.results[0].as_ref().map(Result::is_ok), rig.decisions(B)), (Some(true), Vec::new()));
        // The request finds no decision now, and takes the intent for its old content.
        rig.tell_owners(&[B, C], "k", Ask::Write(Record::tombstone(locked).into()));
        [B, C].iter().any(|node| rig.records(*node)[0].1.value.is_some())
    });
}

#[test]
fn a_key_that_was_written_and_collected_between_two_passes_counts_as_changed() {
    needs(Mutant::SnapshotIgnoresCollection, || {
        let mut rig = Rig::transacting(OUTSIDER);
        rig.submit([transaction([("j", Item::Get), ("k", Item::Get)])]);
        for epoch in [1, 1, 2, 2] {
            rig.reply(A, Ok(Reply::new(RequestKind::Step, Version::ABSENT, Consistency::Quorum, epoch)));
        }
        let reads_again = rig.results[0].is_none();
        rig.pass(TIMEOUT_MS);
        reads_again
    });
}

#[test]
fn a_former_owner_writes_nothing_under_a_lock_from_before_a_collection() {
    needs(Mutant::HeldPastCollection, || {
        let mut rig = Rig::transacting(A);
        let version = rig.lock_for_other();
        let left = rig.layout.dual(&[], &BTreeSet::from([rig.nodes[A]])).unwrap().read_new().settled();
        rig.install(left.collecting());
        // Another coordinator has taken the lock and deleted the key, and the owners have collected the tombstone.
        for replica in &rig.replicas {
            replica.engine().slots().iter().for_each(|(slot, _)| replica.engine().drop_slot(*slot).unwrap());
        }
        rig.step_of_other(Step::Commit(Record::value(version, "late"))) == Err(Failure::NotHeld)
    });
}

#[test]
fn transaction_is_refused_before_the_vote_that_turns_transactions_on() {
    assert_eq!(Rig::at(A).run(transfer()), Err(Failure::NoTransactions));
}
