//! Batches of transactions, and further keys. The simulator has the rules that need faults.

use super::admission::from;
use super::transactions::{edit, increment, transaction, transfer};
use super::*;
use crate::transaction::{Item, MAX_MEMBERS, Program, Ran, Step, Transaction, Usage};

const WRITTEN: Usage = Usage { writes: true, needs_value: true };

impl Rig {
    /// Submits transactions of one client. They arrive in one step.
    fn crowd(&mut self, all: impl IntoIterator<Item = Request>) {
        self.submit_as(all, from(1, 0));
    }

    /// Delivers questions and runs programs until all requests have ended. Returns the number of round trips.
    fn finish(&mut self, mut run: impl FnMut(Program) -> Ran) -> usize {
        let mut trips = 0;
        while self.results.contains(&None) {
            if let Some((workflow, mut draft)) = self.drafts.pop() {
                while let Some(program) = draft.program() {
                    draft.ran(run(program));
                }
                self.step(Input::Ran(workflow, draft));
            } else if self.deliver() {
                trips += 1;
            } else {
                self.pass(5);
            }
        }
        self.pass(200);
        trips
    }

    fn last_sum(&self, number: usize) -> i64 {
        self.ok(number).replies.last().unwrap().as_ref().unwrap().sum
    }
}

fn no_program(_: Program) -> Ran {
    unreachable!("these transactions have only items")
}

/// An open transaction that names the key "counter".
fn open(text: &'static str) -> Request {
    let transaction = Transaction::with_program(Vec::new(), text.into(), [("counter".into(), WRITTEN)]);
    Request { operation: Operation::Transact(Arc::new(transaction.opened())), ..get("") }
}

/// Counts the first key up, and writes the key whose name is the text and the count.
fn count_up(Program { text, keys, .. }: Program) -> Ran {
    let count = keys[0].1.as_ref().and_then(crate::request::change::number).unwrap_or(0) + 1;
    let name = Bytes::from(str::from_utf8(&text).unwrap().replace('#', &count.to_string()));
    let put = Edit::Put { value: count.to_string().into(), content_type: String::new(), ttl: None };
    let edits = keys.iter().map(|(key, _)| (key == "counter" || *key == name).then(|| put.clone())).collect();
    let missed = keys.iter().all(|(key, _)| *key != name).then(|| (name.clone(), WRITTEN));
    Ran { output: name, edits, missed: missed.into_iter().collect() }
}

#[test]
fn transactions_for_one_key_take_the_rounds_of_one() {
    let mut rig = Rig::at(A);
    rig.crowd((0..100).map(|_| transfer()));
    assert_eq!(rig.finish(no_program), 1 + 3);
    assert!((0..100).map(|number| rig.last_sum(number)).eq(1..=100));
    let versions = Vec::from_iter((0..100).map(|number| rig.ok(number).replies[1].as_ref().unwrap().version));
    assert!(versions.is_sorted_by(|earlier, later| earlier < later));
    assert_eq!(rig.run(get("k")).unwrap().version, versions[99]);
}

#[test]
fn a_batch_has_a_limit() {
    let mut rig = Rig::at(A);
    rig.crowd((0..=MAX_MEMBERS).map(|_| transfer()));
    while rig.results[0].is_none() {
        assert!(rig.deliver());
    }
    assert!(rig.results[MAX_MEMBERS].is_none());
    rig.finish(no_program);
    assert_eq!(rig.last_sum(MAX_MEMBERS), MAX_MEMBERS as i64 + 1);
}

#[test]
fn a_condition_that_fails_concerns_only_its_transaction() {
    let mut rig = Rig::at(A);
    rig.run(put("1")).unwrap();
    rig.crowd([transaction([("k", Item::Require(Condition::Absent)), ("j", increment(5))]), transfer()]);
    rig.finish(no_program);
    std::assert_matches!(rig.failure(1), Failure::UnmetAt(0, ..));
    assert_eq!(rig.last_sum(2), 2);
}

#[test]
fn a_key_that_fails_concerns_only_the_transactions_that_use_it() {
    needs(Mutant::FailedKeyFailsBatch, || {
        let mut rig = Rig::having_lost(&[A, B, C], None);
        rig.crowd([transfer(), transaction([("j", increment(1))])]);
        rig.finish(no_program);
        assert_eq!(rig.failure(0), Failure::Undone("k".into(), Box::new(Failure::ValueLost)));
        rig.results[1].as_ref().is_some_and(Result::is_ok)
    });
}

#[test]
fn a_key_that_is_held_for_long_delays_only_the_transactions_that_use_it() {
    needs(Mutant::SlowKeyHoldsBatch, || {
        let mut rig = Rig::at(A);
        rig.lock_for_other();
        rig.crowd([transfer(), transaction([("j", increment(1))])]);
        while rig.ms < 600 {
            rig.step_of_other(Step::Keep { yields: false }).unwrap();
            rig.pass(50);
        }
        let has_passed = rig.results[0].is_none() && rig.results[1].is_some();
        rig.step_of_other(Step::Abort).unwrap();
        rig.finish(no_program);
        assert_eq!(rig.last_sum(0), 1);
        has_passed
    });
}

#[test]
fn a_transaction_that_waits_for_such_a_key_gives_up_its_other_keys() {
    needs(Mutant::SlowKeyHoldsBatch, || {
        let mut rig = Rig::at(A);
        rig.lock_for_other();
        rig.crowd([transfer()]);
        rig.pass(5);
        rig.crowd([transaction([("j", increment(1))])]);
        while rig.ms < 600 {
            rig.step_of_other(Step::Keep { yields: false }).unwrap();
            rig.pass(50);
        }
        let has_passed = rig.results[0].is_none() && rig.results[1].is_some();
        rig.step_of_other(Step::Abort).unwrap();
        rig.finish(no_program);
        assert_eq!(rig.last_sum(0), 1);
        has_passed
    });
}

#[test]
fn a_slow_program_runs_alone_after_the_others() {
    let mut rig = Rig::at(A);
    rig.crowd([open("slow"), transaction([("counter", increment(1))])]);
    rig.settle();
    let (workflow, mut draft) = rig.drafts.pop().unwrap();
    draft.skip();
    rig.step(Input::Ran(workflow, draft));
    rig.crowd([transaction([("counter", increment(1))])]);
    rig.pass(10);
    assert_eq!(rig.last_sum(1), 1);
    assert!(!rig.drafts[0].1.is_shared());
    rig.finish(count_up);
}

/// Lets these clients each begin a transaction with a program that doesn't end, on a node whose pools hold four.
/// Returns the number of programs that run after a while, and whether the transactions of another client then pass.
fn beside_endless_programs(clients: impl IntoIterator<Item = u64>) -> (usize, bool) {
    let mut rig = Rig::at(A);
    rig.coordinator.limit_memory(MemoryLimits { reads: 8, ..MemoryLimits::default() });
    for (number, client) in clients.into_iter().enumerate() {
        let key = Bytes::from(number.to_string());
        let transaction = Transaction::with_program(Vec::new(), "endless".into(), [(key, WRITTEN)]);
        let request = Request { operation: Operation::Transact(Arc::new(transaction)), ..get("") };
        rig.submit_as([request], |submitted| {
            from(client, 0)(submitted);
            submitted.limit = Limit::Backpressure(Duration::from_millis(TIMEOUT_MS));
        });
    }
    rig.pass(1_500);
    let running = rig.drafts.len();
    let first = rig.results.len();
    rig.submit_as(["x", "y"].map(|key| transaction([(key, increment(1))])), from(1_000, 0));
    rig.submit_as([transaction([("z", increment(1))])], from(1_001, 0));
    rig.pass(50);
    let have_passed = rig.results[first..].iter().all(|result| matches!(result, Some(Ok(_))));
    rig.finish(|_| Ran { output: Bytes::new(), edits: vec![None], missed: Default::default() });
    (running, have_passed)
}

#[test]
fn long_programs_of_many_clients_keep_no_other_transaction_out() {
    needs(Mutant::LongProgramKeepsRoom, || beside_endless_programs(1..=12) == (12, true));
}

#[test]
fn a_client_has_only_its_share_of_long_programs() {
    let (running, have_others_passed) = beside_endless_programs([1; 30]);
    assert!(running <= 8 && have_others_passed, "{running}");
}

#[test]
fn one_run_of_a_batch_finds_the_keys_of_all_its_programs() {
    let mut rig = Rig::at(A);
    rig.crowd((0..50).map(|_| open("job:#")));
    let mut runs = 0;
    rig.finish(|program| {
        runs += 1;
        count_up(program)
    });
    assert_eq!(runs, 2 * 50);
    for number in 0..50 {
        let (reply, name) = (rig.ok(number), format!("job:{}", number + 1));
        assert!(reply.value == name && reply.has_undeclared);
        assert_eq!(rig.text(&name).unwrap(), (number + 1).to_string());
    }
}

#[test]
fn a_further_key_needs_the_permission_of_its_own_client() {
    needs(Mutant::FurtherKeysUnchecked, || {
        let mut rig = Rig::at(A);
        rig.crowd([open("job:#"), open(REVOKED), open("job:#")]);
        rig.finish(count_up);
        rig.text(REVOKED).is_none() && rig.failure(1) == Failure::Late && rig.ok(2).value == "job:2"
    });
}

#[test]
fn expiries_are_judged_after_the_last_lock_while_scripts_are_told_one_time() {
    needs(Mutant::FurtherKeysJudgedByFirstTime, || {
        let mut rig = Rig::at(A);
        rig.run(transaction([("counter", edit(value("7", Some(30))))])).unwrap();
        rig.pass(10);
        rig.crowd([open("job")]);
        rig.pass(40);
        let mut runs = Vec::new();
        rig.finish(|program| {
            runs.push((program.keys[0].1.is_some(), program.shown_time, program.seed));
            count_up(program)
        });
        let (_, time, seed) = runs[0];
        // No lock outlasts the value that it has found, so another attempt follows.
        assert_eq!(rig.text("counter").unwrap(), "1");
        runs.starts_with(&[(true, time, seed), (false, time, seed)])
    });
}

#[test]
fn a_program_that_meets_new_keys_for_ever_changes_nothing() {
    let mut rig = Rig::at(A);
    rig.crowd([open("endless"), open("job:#")]);
    let mut runs = 0;
    rig.finish(|program| {
        runs += 1;
        let text = if program.text == "endless" { format!("key:{runs}").into() } else { program.text };
        count_up(Program { text, ..program })
    });
    assert_eq!(rig.ok(1).value, "job:1");
}
