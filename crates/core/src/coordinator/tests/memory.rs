//! The limits for the values of transactions.

use super::transactions::{edit, transaction, transfer};
use super::*;
use crate::transaction::{Item, Step};

/// The keys of each transaction.
const KEYS: usize = 100;

const VALUE_BYTES: usize = 1000;

/// The values of one transaction.
const BYTES: usize = KEYS * VALUE_BYTES;

impl Rig {
    /// A node that coordinates the keys of the first `transactions`. Each value has `bytes`.
    fn with_values(transactions: usize, bytes: usize, limits: MemoryLimits) -> Self {
        let mut rig = Rig::at(A);
        rig.coordinator.limit_memory(limits);
        let puts = (0..transactions).flat_map(keys).map(|key| put_of(&key, bytes));
        assert!(rig.call_all(A, puts.collect()).iter().all(Result::is_ok));
        rig
    }

    /// How many reads of transactions the executor has.
    fn looks(&self) -> usize {
        self.running.iter().filter(|(_, request)| matches!(request.operation, Operation::Look(_))).count()
    }

    /// How many intents it is writing.
    fn proposals(&self) -> usize {
        let proposes = |request: &Request| match &request.operation {
            Operation::Step(_, step) => matches!(**step, Step::Propose(_)),
            _ => false,
        };
        self.running.iter().filter(|(_, request)| proposes(request)).count()
    }

    /// Lets all work end. Returns the highest measure between two round trips.
    fn peak(&mut self, measure: impl Fn(&Rig) -> usize) -> usize {
        let mut peak = 0;
        while !self.coordinator.is_at_rest() {
            peak = peak.max(measure(self));
            if !self.deliver() {
                self.ms += 5;
                self.tick();
            }
        }
        peak
    }
}

fn with_budget(budget: usize) -> MemoryLimits {
    MemoryLimits { budget, ..MemoryLimits::default() }
}

fn keys(number: usize) -> impl Iterator<Item = String> {
    (0..KEYS).map(move |key| format!("{number}/{key}"))
}

fn for_each_key(number: usize, item: &Item) -> Request {
    transaction(keys(number).map(|key| (key, item.clone())))
}

#[test]
fn transactions_beyond_the_budget_take_turns() {
    for item in [Item::Get, edit(Edit::Touch(None))] {
        let peak = |budget| {
            let mut rig = Rig::with_values(8, VALUE_BYTES, with_budget(budget));
            rig.submit((0..8).map(|number| for_each_key(number, &item)));
            let peak = rig.peak(|rig| rig.coordinator.context.workflow_bytes);
            (0..8).for_each(|number| assert_eq!(rig.ok(number).replies.len(), KEYS));
            assert_eq!(rig.run(get("7/0")).unwrap().value.len(), VALUE_BYTES);
            peak
        };
        assert!(peak(BYTES / 2) <= BYTES + BYTES / 2);
        assert!(peak(usize::MAX / 4) > 4 * BYTES);
    }
}

#[test]
fn a_transaction_with_few_bytes_does_not_wait_for_memory() {
    let mut rig = Rig::with_values(4, VALUE_BYTES, with_budget(BYTES / 10));
    rig.submit((0..4).map(|number| for_each_key(number, &edit(Edit::Touch(None)))).chain([transfer()]));
    while rig.results[4].is_none() {
        assert!(rig.deliver());
    }
    assert!(rig.results[..4].iter().all(Option::is_none));
    rig.pass(500);
    (0..5).for_each(|number| _ = rig.ok(number));
}

#[test]
fn a_coordinator_counts_what_it_orchestrates_and_holds_but_refuses_no_few_bytes() {
    let result = |total, request| {
        let mut rig = Rig::with_values(1, VALUE_BYTES, MemoryLimits { total, ..with_budget(BYTES) });
        rig.submit([transfer(), request]);
        rig.pass(2_000);
        rig.results[1].clone().unwrap().map(drop)
    };
    let [delete, touch] = [Edit::Delete, Edit::Touch(None)].map(|it| for_each_key(0, &edit(it)));
    assert_eq!(result(BYTES + BYTES / 2, delete), Ok(()));
    assert_eq!(result(BYTES + BYTES / 2, touch), Err(Failure::TooLarge(Excess::Held)));
    let put = Edit::Put { value: vec![0; VALUE_BYTES].into(), content_type: String::new(), ttl: None };
    assert_eq!(result(BYTES + BYTES / 2, for_each_key(0, &edit(put))), Err(Failure::TooLarge(Excess::Held)));
    assert_eq!(result(0, transfer()), Ok(()));
}

#[test]
fn a_transaction_waits_for_memory_without_locks() {
    for limit in [Limit::Deadline(Duration::from_secs(60)), Limit::Backpressure(Duration::from_secs(2))] {
        let mut rig =
            Rig::with_values(1, VALUE_BYTES, MemoryLimits { total: BYTES / 2, ..with_budget(BYTES) });
        rig.submit_as([for_each_key(0, &edit(Edit::Touch(None)))], |it| it.limit = limit);
        rig.pass(100);
        let steps = rig.begun.len();
        rig.pass(20_000);
        assert_eq!((&rig.results[0], rig.begun.len()), (&None, steps), "it makes no further attempt");
        assert_eq!((rig.coordinator.context.workflow_bytes, rig.hosts[A].executor.held_bytes()), (0, 0));
        assert!(rig.run(get("0/0")).is_ok());
        rig.coordinator.context.memory.total = 4 * BYTES;
        rig.pass(100);
        assert_eq!(rig.ok(0).replies.len(), KEYS);
    }
}

#[test]
fn an_abort_writes_no_large_values_back() {
    let mut rig = Rig::with_values(1, 256 << 10, MemoryLimits::default());
    let unmet = ("absent".to_owned(), Item::Require(Condition::Version(version(1))));
    rig.submit([transaction(keys(0).map(|key| (key, edit(Edit::Delete))).chain([unmet]))]);
    let before = rig.commits();
    rig.pass(100);
    std::assert_matches!(rig.failure(0), Failure::UnmetAt(KEYS, ..));
    assert_eq!(rig.commits(), before);
    assert!(keys(0).all(|key| rig.run(get(&key)).is_ok()));
}

/// More would not fit into the queue of a link, and each attempt would abort.
#[test]
fn even_the_first_intents_on_their_way_have_only_8_mib() {
    let mut rig = Rig::with_values(1, 256 << 10, MemoryLimits::default());
    rig.submit([for_each_key(0, &edit(Edit::Touch(None)))]);
    assert_eq!(rig.peak(Rig::proposals), 16);
    rig.ok(0);
}

#[test]
fn fewer_transactions_ask_for_their_keys_at_once_if_values_are_large() {
    let peak = |bytes| {
        let mut rig = Rig::with_values(1, bytes, with_budget(8 << 20));
        rig.submit((0..100).map(|at| transaction(keys(0).skip(at % 90).take(7).map(|key| (key, Item::Get)))));
        let peak = rig.peak(Rig::looks);
        (0..100).for_each(|number| _ = rig.ok(number));
        peak
    };
    assert_eq!(peak(256 << 10), 4 * 7);
    assert!(peak(10) > 40 * 7);
}

/// Any of these values could have been a large one.
#[test]
fn small_values_do_not_let_more_be_read_at_once_than_fit_into_memory() {
    for (transactions, each) in [(200, 7), (10, KEYS), (1, 10 * KEYS)] {
        let peak = |reads| {
            let mut rig = Rig::with_values(10, 1, MemoryLimits { reads, ..MemoryLimits::default() });
            let read = || transaction((0..10).flat_map(keys).take(each).map(|key| (key, Item::Get)));
            rig.submit((0..transactions).map(|_| read()));
            let peak = rig.peak(Rig::looks);
            (0..transactions).for_each(|number| _ = rig.ok(number));
            peak
        };
        assert!((32..=64).contains(&peak(64)), "{each}");
        assert!(peak(usize::MAX) > 128, "{each}");
    }
}

#[test]
fn a_cancelled_transaction_keeps_its_room_while_its_requests_run() {
    let mut rig = Rig::with_values(3, VALUE_BYTES, with_budget(VALUE_BYTES));
    for key in ["0/0", "1/0"] {
        rig.propose_for_other(key, "new");
    }
    rig.submit((0..3).map(|number| transaction(keys(number).take(5).map(|key| (key, Item::Get)))));
    rig.settle();
    assert_eq!(rig.begun.len(), 2 * 5, "the first is oversized, and the second is cancelled");
    rig.pass(500);
    (0..3).for_each(|number| _ = rig.ok(number));
}

#[test]
fn a_client_does_not_wait_for_all_transactions_of_another() {
    let mut rig = Rig::with_values(1, VALUE_BYTES, with_budget(10 * VALUE_BYTES));
    let read = || transaction(keys(0).take(7).map(|key| (key, Item::Get)));
    rig.submit((0..20).map(|_| read()));
    rig.submit_as([read(), read()], |it| it.waiter.2 = Some(Client { id: 1, connection: 1 }));
    // The first one has a pool of its own.
    while rig.results[21].is_none() {
        assert!(rig.deliver());
    }
    assert_eq!(rig.results[..20].iter().flatten().count(), 2);
    rig.settle();
}

#[test]
fn the_only_transaction_of_a_client_begins_although_others_fill_the_pool() {
    let mut rig = Rig::with_values(0, 0, with_budget(1 << 20));
    rig.slow = vec![B, C];
    let read = |number| transaction(keys(number).take(3).map(|key| (key, Item::Get)));
    rig.submit([read(0), read(1)]);
    assert_eq!(rig.begun.len(), 3);
    rig.submit_as([read(2)], |it| it.waiter.2 = Some(Client { id: 1, connection: 1 }));
    assert_eq!(rig.begun.len(), 6);
    rig.slow.clear();
    rig.pass(10);
}

#[test]
fn transactions_that_get_no_replies_do_not_keep_others_out() {
    let mut rig = Rig::with_values(0, 0, with_budget(1 << 20));
    rig.slow = vec![B, C];
    rig.submit([0, 1].map(|number| transaction(keys(number).take(3).map(|key| (key, Item::Get)))));
    assert_eq!(rig.begun.len(), 3);
    rig.pass(1_000);
    assert_eq!(rig.begun.len(), 6);
    rig.slow.clear();
    rig.pass(10);
}
