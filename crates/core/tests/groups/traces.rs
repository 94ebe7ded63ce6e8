//! Records what a [`Worker`] does with random inputs, in `testdata/worker_traces.txt`. The clients for Python and Node
//! have their own copies of its rules, and their tests must get the same results.
//!
//! A line has the time in milliseconds and a call, which `advance` follows. After `=>` come the orders of both in
//! alphabetical order, the end of the lease, and when to advance again. A grant is `SHARD:TOKEN:REVOKED`.

use check::rng::Rng;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_core::group::{Assignment, Grant, Order, Shard, Worker};
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::ring::token::{Segment, SegmentCount};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/worker_traces.txt");
const LEASE_MS: u64 = 1_000;
const TRACES: u64 = 12;
const STEPS: u64 = 40;

fn shown(order: &Order) -> String {
    let list = |shards: &BTreeSet<Shard>| Vec::from_iter(shards.iter().map(|it| it.0.to_string())).join(" ");
    match order {
        Order::Send(it) => format!(
            "send {} {} {} [{}] [{}]",
            it.sent.as_millis(),
            it.revision,
            u8::from(it.is_leaving),
            list(&it.holding.iter().copied().collect()),
            list(&it.returning.iter().copied().collect())
        ),
        Order::Reconnect => "reconnect".into(),
        Order::Start(shard, token) => format!("start {} {token}", shard.0),
        Order::HandOver(shard) => format!("hand_over {}", shard.0),
        Order::Abandon(shard) => format!("abandon {}", shard.0),
    }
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

fn trace(seed: u64) -> String {
    let (mut rng, mut worker) = (Rng::new(seed), Worker::new(Duration::from_millis(LEASE_MS)));
    let (mut text, mut grants, mut running) = (format!("0 new {LEASE_MS}\n"), Vec::new(), BTreeSet::new());
    let (mut now_ms, mut sent_ms, mut revision, mut has_stream) = (0, 0, 1, false);
    for step in 0..STEPS {
        now_ms += if rng.chance(60) { rng.pick(&[800, 1_000, 2_000]) } else { rng.pick(&[0, 10, 50, 100]) };
        let (now, mut orders) = (Duration::from_millis(now_ms), Vec::new());
        let any_running = running.iter().nth(rng.below(running.len().max(1) as u64) as usize).copied();
        let call = match (rng.below(20), any_running) {
            (..12, _) if !has_stream => {
                has_stream = true;
                worker.connected(now);
                "connected".into()
            }
            (..12, _) => {
                revision += 1;
                change(&mut grants, revision, &mut rng);
                let revision = if rng.chance(80) { revision.saturating_sub(3) } else { revision };
                let (answers, is_renewed) = (Duration::from_millis(sent_ms), rng.chance(900));
                let (shards, grants) = (SegmentCount::new(4).unwrap(), grants.clone());
                let shown = |it: &Grant| format!(" {}:{}:{}", it.shard.0, it.fence, u8::from(it.is_revoked));
                let call = format!("assigned {sent_ms} {} {revision}", u8::from(is_renewed));
                let call = call + &String::from_iter(grants.iter().map(shown));
                worker.assigned(
                    &Assignment { answers, is_renewed, revision, shards, grants },
                    now,
                    &mut orders,
                );
                call
            }
            (12..17, Some(shard)) => {
                running.remove(&shard);
                worker.finished(shard);
                format!("finished {}", shard.0)
            }
            (17, Some(shard)) => {
                worker.give_back(shard);
                format!("give_back {}", shard.0)
            }
            (18, _) if step > STEPS / 2 => {
                worker.leave(&mut orders);
                "leave".into()
            }
            _ => "wait".into(),
        };
        let next = worker.advance(now, &mut orders);
        for order in &orders {
            match order {
                Order::Send(_) => sent_ms = now_ms,
                Order::Reconnect => has_stream = false,
                Order::Start(shard, _) => _ = running.insert(*shard),
                Order::HandOver(_) | Order::Abandon(_) => {}
            }
        }
        let orders = Vec::from_iter(BTreeSet::from_iter(orders.iter().map(shown))).join(", ");
        let next = if next == Duration::MAX { "never".into() } else { next.as_millis().to_string() };
        text += &format!("{now_ms} {call} => {orders}; {}; {next}\n", worker.until().as_millis());
    }
    text
}

fn traces() -> String {
    (0..TRACES).map(trace).collect()
}

#[test]
fn the_recorded_traces_are_those_of_this_worker() {
    if std::env::var_os("THRIFTY_RECORD").is_some() {
        std::fs::write(FILE, traces()).unwrap();
    }
    let is_same = std::fs::read_to_string(FILE).unwrap() == traces();
    assert!(
        is_same,
        "the rules have changed: record them with THRIFTY_RECORD=1, and change the other clients"
    );
}

#[test]
fn the_traces_show_each_order_and_each_planted_bug_of_a_worker() {
    use Mutant::{
        LeaseFromAnswer, RefusalTakenAsRenewal, RenewedWhileStuck, StartedWithoutLease, TokenBegunTwice,
    };
    let right = traces();
    assert!(
        ["reconnect", "start", "hand_over", "abandon", "leave", "give_back"]
            .iter()
            .all(|it| right.contains(it))
    );
    for mutant in
        [LeaseFromAnswer, RefusalTakenAsRenewal, RenewedWhileStuck, StartedWithoutLease, TokenBegunTwice]
    {
        plant(Some(mutant));
        assert!(traces() != right, "{mutant:?}");
    }
}
