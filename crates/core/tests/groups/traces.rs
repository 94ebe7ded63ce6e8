//! Records what a [`Worker`] does, in `testdata/worker_traces.txt`. The clients for Python and Node have their own
//! copies of its rules, and their tests must get the same results. The first traces are those of simulated workers.
//! Most others have random inputs, also some that no manager would send.
//!
//! A line has the time in milliseconds and a call, which `advance` follows. After `=>` come the orders of both in
//! alphabetical order, the end of the lease, and when to advance again. A grant is `SHARD:TOKEN:REVOKED`. A renewal
//! ends with the shards that are held, those that have failed, and that of the last error.
//!
//! `testdata/writer_traces.txt` has the same for a [`Writer`]. A line has the time, and the beginning of a transaction
//! or the end of an attempt. After `=>` come what follows, and the sequence of the transaction.

use crate::calls::Call;
use crate::faults;
use crate::world::World;
use check::rng::Rng;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_core::group::{Assignment, Attempted, Grant, Order, Shard, Then, Worker, Writer};
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::{Segment, SegmentCount};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata");

/// The number of traces of each kind, and the most calls of one.
const TRACES: usize = 10;
const CALLS: usize = 40;

/// The lease of a worker, and its calls.
type Trace = (Duration, Vec<(Moment, Call)>);

fn shown_order(order: &Order) -> String {
    let list = |shards: &BTreeSet<Shard>| Vec::from_iter(shards.iter().map(|it| it.0.to_string())).join(" ");
    match order {
        Order::Send(it) => format!(
            "send {} {} {} [{}] [{}] [{}]",
            it.sent.as_millis(),
            it.revision,
            u8::from(it.is_leaving),
            list(&it.holding),
            list(&it.returning),
            list(&it.error.iter().map(|error| error.shard).collect())
        ),
        Order::Reconnect => "reconnect".into(),
        Order::Start(shard, token) => format!("start {} {token}", shard.0),
        Order::HandOver(shard) => format!("hand_over {}", shard.0),
        Order::Abandon(shard) => format!("abandon {}", shard.0),
    }
}

fn shown_call(call: &Call) -> String {
    match call {
        Call::Connected => "connected".into(),
        Call::Assigned(Assignment { answers, is_renewed, revision, grants, .. }) => {
            let grant = |it: &Grant| format!(" {}:{}:{}", it.shard.0, it.fence, u8::from(it.is_revoked));
            let grants = String::from_iter(grants.iter().map(grant));
            format!("assigned {} {} {revision}{grants}", answers.as_millis(), u8::from(*is_renewed))
        }
        Call::Finished(shard) => format!("finished {}", shard.0),
        Call::GiveBack(shard) => format!("give_back {}", shard.0),
        Call::Leave => "leave".into(),
        Call::Wait => "wait".into(),
    }
}

/// What a new worker does with these calls.
fn replayed((lease, calls): &Trace) -> String {
    let (mut worker, mut text) = (Worker::new(*lease), format!("0 new {}\n", lease.as_millis()));
    for (now, call) in calls {
        let (orders, next) = call.make(&mut worker, *now);
        let orders = Vec::from_iter(BTreeSet::from_iter(orders.iter().map(shown_order))).join(", ");
        let next = if next == Duration::MAX { "never".into() } else { next.as_millis().to_string() };
        let (now, call, until) = (now.as_millis(), shown_call(call), worker.until().as_millis());
        text += &format!("{now} {call} => {orders}; {until}; {next}\n");
    }
    text
}

/// The traces of a run whose workers have few shards, and lose or fail some of them.
fn simulated(seed: u64) -> impl Iterator<Item = Trace> {
    let mut world = World::new(seed);
    faults::run_in(&mut world).unwrap();
    let small = world.processes.into_iter().filter(|it| it.shards.get() <= 4);
    let traces = small.map(|it| (it.profile.lease, it.calls.into_iter().take(CALLS).collect()));
    traces.filter(|trace| ["abandon", "give_back"].iter().any(|word| replayed(trace).contains(word)))
}

/// Changes the claims like a manager: grants shards, revokes them, or takes them away.
fn change(grants: &mut Vec<Grant>, revision: u64, rng: &mut Rng) {
    let shard = Segment(rng.below(4) as u16);
    match grants.iter().position(|grant| grant.shard == shard) {
        Some(at) if rng.chance(400) => grants[at].is_revoked = true,
        Some(at) if rng.chance(500) => _ = grants.remove(at),
        Some(at) => grants[at] = Grant { shard, fence: revision, is_revoked: false },
        None => grants.push(Grant { shard, fence: revision, is_revoked: rng.chance(150) }),
    }
}

fn random(seed: u64) -> Trace {
    let (mut rng, lease) = (Rng::new(seed), Duration::from_secs(1));
    let (mut worker, mut calls, mut grants, mut running) =
        (Worker::new(lease), Vec::new(), Vec::new(), BTreeSet::new());
    let (mut now, mut answers, mut revision, mut has_stream) = (Moment::ZERO, Moment::ZERO, 1, false);
    for step in 0..CALLS {
        let ms = if rng.chance(60) { rng.pick(&[400, 1_000, 5_000]) } else { rng.pick(&[0, 10, 50, 100]) };
        now += Duration::from_millis(ms);
        let any_running = running.iter().nth(rng.below(running.len().max(1) as u64) as usize).copied();
        let call = match (rng.below(20), any_running) {
            (..12, _) if !std::mem::replace(&mut has_stream, true) => Call::Connected,
            (..12, _) => {
                revision += 1;
                change(&mut grants, revision, &mut rng);
                let revision = if rng.chance(80) { revision.saturating_sub(3) } else { revision };
                let (is_renewed, shards) = (rng.chance(900), SegmentCount::new(4).unwrap());
                Call::Assigned(Assignment { answers, is_renewed, revision, shards, grants: grants.clone() })
            }
            (12..17, Some(shard)) => {
                running.remove(&shard);
                Call::Finished(shard)
            }
            (17, Some(shard)) => Call::GiveBack(shard),
            (18, _) if step > CALLS / 2 => Call::Leave,
            _ => Call::Wait,
        };
        for order in call.make(&mut worker, now).0 {
            match order {
                Order::Send(_) => answers = now,
                Order::Reconnect => has_stream = false,
                Order::Start(shard, _) => _ = running.insert(shard),
                Order::HandOver(_) | Order::Abandon(_) => {}
            }
        }
        calls.push((now, call));
    }
    (lease, calls)
}

/// A node answers the first renewal, and only acknowledges the second: at once, and again much later.
fn acknowledged_twice() -> Trace {
    let (answers, shards) = (Moment::ZERO, SegmentCount::new(4).unwrap());
    let assigned =
        || Call::Assigned(Assignment { answers, is_renewed: true, revision: 1, shards, grants: Vec::new() });
    let calls = [
        (0, Call::Connected),
        (10, assigned()),
        (200, Call::Wait),
        (210, assigned()),
        (600, assigned()),
        (700, Call::Wait),
        (800, Call::Wait),
    ];
    (Duration::from_secs(1), calls.map(|(ms, call)| (Moment::from_millis(ms), call)).into())
}

fn traces() -> Vec<Trace> {
    let generated = (0..).flat_map(simulated).take(TRACES).chain((0..).map(random).take(TRACES));
    generated.chain([acknowledged_twice()]).collect()
}

/// What a writer does if its attempts end at random.
fn writer_trace() -> String {
    use Attempted::{Done, Exhausted, Refused, Unavailable, Unknown};
    let mut rng = Rng::new(0);
    let mut writer = Writer::new(1);
    let (mut text, mut now, mut then) = (String::new(), 0, Then::End);
    for _ in 0..TRACES * CALLS {
        now += rng.pick(&[0, 100, 5_000, 10_000]);
        let call = if then == Then::End {
            writer.begin();
            then = Then::Repeat;
            "begin".into()
        } else {
            let attempted = rng.pick(&[Done, Unknown, Unknown, Unavailable, Exhausted, Exhausted, Refused]);
            then = writer.attempted(attempted, Duration::from_millis(now));
            format!("{attempted:?}").to_lowercase()
        };
        let then = format!("{then:?}").to_lowercase();
        text += &format!("{now} {call} => {then}; {}\n", writer.number().sequence);
    }
    text
}

#[test]
fn the_recorded_traces_are_those_of_these_rules() {
    for (name, text) in
        [("worker", String::from_iter(traces().iter().map(replayed))), ("writer", writer_trace())]
    {
        let file = format!("{FOLDER}/{name}_traces.txt");
        if std::env::var_os("THRIFTY_RECORD").is_some() {
            std::fs::write(&file, &text).unwrap();
        }
        assert!(
            std::fs::read_to_string(file).unwrap() == text,
            "the rules or the simulator have changed: record them with THRIFTY_RECORD=1, and test the other clients"
        );
    }
}

#[test]
fn the_traces_show_each_order_and_each_planted_bug_of_a_worker() {
    use Mutant::*;
    let traces = traces();
    let text = || String::from_iter(traces.iter().map(replayed));
    let right = text();
    assert!(
        ["reconnect", "start", "hand_over", "abandon", "leave", "give_back"]
            .iter()
            .all(|it| right.contains(it))
    );
    for mutant in [
        LeaseFromAnswer,
        RefusalTakenAsRenewal,
        RenewedWhileStuck,
        StartedWithoutLease,
        TokenBegunTwice,
        LateAcknowledgementIgnored,
    ] {
        plant(Some(mutant));
        assert!(text() != right, "{mutant:?}");
    }
}
