//! Races that chance doesn't find: a message is held back while a leader restarts, or a disk fills at the worst moment.

use crate::client::{Command, Reply, Wish};
use crate::cluster::{Cluster, owners_in_order};
use crate::env::{Index, MS, SECOND};
use crate::faults::Plan;
use crate::gossip::Broken;
use crate::schedule::Schedule;
use crate::transactions::account;
use thrifty_core::coordinator::{Operation, Request};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Replicas;
use thrifty_core::transaction::Step;

const NODES: usize = 5;

impl Cluster {
    fn leader_of(&self, key: &[u8]) -> Index {
        owners_in_order(self.env.checker.newest().expect("a ring has a layout"), key)[0]
    }

    fn await_end(&mut self, number: u64) -> Result<(), String> {
        let until = self.env.now + 3 * SECOND;
        self.run_until_checking(1, |ring| ring.ended.contains_key(&number) || ring.env.now >= until)
    }
}

fn step_of(request: &Request) -> Option<&Step> {
    if let Operation::Step(_, step) = &request.operation { Some(step) } else { None }
}

/// A transaction reads the first account, and writes it and the second one. While one of its steps is held back, the
/// leader of the first account restarts and so forgets the lock.
fn lost_lock(
    seed: u64,
    is_held: fn(&Request) -> bool,
    meanwhile: fn(&mut Cluster, Index) -> Result<(), String>,
) -> Result<(), String> {
    let single = |plan| Plan { replicas: Replicas::Count(1), segments: 64, ..plan };
    let mut ring = Cluster::calm_with_plan(Schedule::repeating(8 * seed), NODES, single);
    ring.pass(SECOND)?;
    let leaders = [0, 1].map(|at| ring.leader_of(&account(at)));
    let orchestrator = (0..NODES).find(|node| !leaders.contains(node)).expect("there are more nodes");
    ring.env.holds_back = Some(is_held);
    let transaction = ring.send_gets_and_puts(orchestrator, &[0], &[0, 1]);
    ring.pass(20 * MS)?;
    ring.crash(leaders[0]);
    ring.restart_later(leaders[0], MS);
    ring.pass(20 * MS)?;
    meanwhile(&mut ring, leaders[0])?;
    ring.env.release();
    ring.await_end(transaction)?;
    ring.read_accounts_at_last()?;
    ring.env.deals.check()
}

/// A put replaces the first intent, and a later get still finds the second account without one.
pub(super) fn put_between_two_intents(seed: u64) -> Result<(), String> {
    let is_second_intent =
        |request: &Request| request.key == account(1) && matches!(step_of(request), Some(Step::Propose(_)));
    lost_lock(seed, is_second_intent, |ring, node| {
        let put = ring.send_gets_and_puts(node, &[], &[0]);
        ring.await_end(put)?;
        let get = ring.send_gets_and_puts(node, &[1], &[]);
        ring.await_end(get)
    })
}

/// A get meets an intent after the transaction has confirmed that, and before it commits.
pub(super) fn get_before_the_commit(seed: u64) -> Result<(), String> {
    let is_second_confirmation =
        |request: &Request| request.key == account(1) && matches!(step_of(request), Some(Step::Release(_)));
    lost_lock(seed, is_second_confirmation, |ring, node| {
        ring.send_gets_and_puts(node, &[0], &[]);
        ring.pass(50 * MS)
    })
}

/// A put that may fall back is in the log, but gets no acknowledgement. Its leader is then too full to take it alone.
pub(super) fn fallback_at_a_full_leader(seed: u64) -> Result<(), String> {
    let mut ring = Cluster::without_other_faults(seed, 3);
    ring.pass(SECOND)?;
    let leader = ring.leader_of(&ring.env.plan.keys[0]);
    let put = |ring: &mut Cluster| {
        let (number, wish, consistency) = (ring.env.fresh(), Wish::Put, Consistency::Quorum);
        ring.submit(
            leader,
            Command { number, key: 0, wish, ttl: None, consistency, fallback: true, patience: SECOND },
        );
        number
    };
    let set_full =
        |ring: &Cluster, is_full| ring.seats[leader].process.as_ref().map(|it| it.replica.set_full(is_full));
    put(&mut ring);
    ring.pass(SECOND)?;
    ring.env.gossip.cut(Broken::From(0b111 ^ 1 << leader), false, ring.env.now);
    let number = put(&mut ring);
    ring.pass(5 * MS)?;
    set_full(&ring, true);
    ring.await_end(number)?;
    set_full(&ring, false);
    ring.env.gossip.heal();
    ring.pass(SECOND)?;
    let is_stored =
        ring.record_at(leader, 0).and_then(|it| it.value).is_some_and(|it| it == number.to_string());
    match ring.ended.get(&number) {
        Some(Reply::Refused) if is_stored => Err("a put takes effect, although nothing was done".into()),
        _ => Ok(()),
    }
}

/// The origin of a write doesn't reach the leader, so the third owner relays it. The leader crashes around its commit.
pub(super) fn crash_behind_a_relay(seed: u64) -> Result<(), String> {
    let mut ring = Cluster::without_other_faults(seed, 3);
    ring.pass(SECOND)?;
    let owners =
        owners_in_order(ring.env.checker.newest().expect("a ring has a layout"), &ring.env.plan.keys[0]);
    let (leader, origin) = (owners[0], owners[2]);
    let put = |ring: &mut Cluster, node| {
        let (number, wish, consistency) = (ring.env.fresh(), Wish::Put, Consistency::Quorum);
        ring.submit(
            node,
            Command { number, key: 0, wish, ttl: None, consistency, fallback: false, patience: 2 * SECOND },
        );
        number
    };
    let first = put(&mut ring, leader);
    ring.await_end(first)?;
    ring.env.gossip.cut(Broken::Link(leader, origin), false, ring.env.now);
    let second = put(&mut ring, origin);
    ring.await_end(second)?;
    let third = put(&mut ring, origin);
    // Only the relay notices that its call has broken.
    (ring.env.plan.repeats.breaks, ring.env.plan.ask_timeout) = (1000, 10 * MS);
    let crash_at = ring.env.now + MS / 2 + seed % 10 * MS / 5;
    ring.run_until_checking(1, |ring| ring.env.now >= crash_at)?;
    ring.crash(leader);
    ring.await_end(third)
}
