//! One trouble with the clocks at a time, in a ring that has no other faults.

use super::TOLERANCE;
use crate::client::{Command, Reply, Wish};
use crate::cluster::{Cluster, owners_in_order};
use crate::env::{Index, MS, Micros, SECOND};
use crate::faults::{CALMED, Plan};
use crate::repeats::Repeats;
use crate::schedule::Schedule;
use crate::transactions::account;
use crate::unconfirmed::check;
use check::rng::Rng;
use thrifty_core::mutants::Mutant;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::wall::JUMP_MS;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Replicas;

const KEY: usize = 0;

/// A ring whose members know each other's clocks.
fn ring(seed: u64, nodes: usize, replicas: u16) -> Result<Cluster, String> {
    let schedule =
        Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::repeating(8 * seed) };
    let mut ring = Cluster::with_plan(&schedule, false, |plan| Plan {
        nodes,
        replicas: Replicas::Count(replicas),
        keys: vec!["lock".into()],
        lasting: 0,
        delay: 300,
        sync_delay: MS,
        detect: 2 * SECOND,
        patience: Default::default(),
        repeats: Repeats { breaks: 0, by_clients: 0 },
        ..plan
    });
    ring.env.replies_have_time = true;
    ring.pass(2 * SECOND)?;
    Ok(ring)
}

impl Cluster {
    fn leader(&self) -> Index {
        let layout = self.env.checker.newest().expect("a ring has a layout");
        owners_in_order(layout, &self.env.plan.keys[KEY])[0]
    }

    fn begin_write(&mut self, node: Index, wish: Wish, ttl: Micros) -> u64 {
        let number = self.env.fresh();
        let ttl = Ttl::from_ms(ttl / MS).ok();
        let consistency = Consistency::Quorum;
        self.submit(
            node,
            Command { number, key: KEY, wish, ttl, consistency, fallback: false, patience: 2 * SECOND },
        );
        number
    }

    fn is_acknowledged(&mut self, number: u64) -> Result<bool, String> {
        let until = self.env.now + 3 * SECOND;
        self.run_until_checking(1, |ring| ring.ended.contains_key(&number) || ring.env.now >= until)?;
        Ok(self.ended.get(&number) == Some(&Reply::Done))
    }

    fn writes(&mut self, node: Index, wish: Wish, ttl: Micros) -> Result<bool, String> {
        let number = self.begin_write(node, wish, ttl);
        self.is_acknowledged(number)
    }

    /// Tries to take the lock until that succeeds, and returns when it did.
    fn take_when_free(&mut self, ttl: Micros, within: Micros) -> Result<Micros, String> {
        let until = self.env.now + within;
        while !self.writes(0, Wish::Lock, ttl)? {
            if self.env.now >= until {
                return Err("a lock outlasts its time to live".into());
            }
            self.pass(100 * MS)?;
        }
        Ok(self.env.now)
    }

    /// Fails if the value that was written at the right time `sent_ms` expires more than `tolerance_ms` too early.
    fn check_expiry(&self, sent_ms: u64, ttl: Micros, tolerance_ms: u64) -> Result<(), String> {
        let records = self.running().into_iter().filter_map(|node| self.record_at(node, KEY));
        let expires_at_ms =
            records.max_by_key(|record| record.version).and_then(|record| record.expires_at_ms);
        match (sent_ms + ttl / MS).saturating_sub(expires_at_ms.unwrap_or(0)) {
            early_ms if early_ms > tolerance_ms => Err(format!("a value expires {early_ms} ms too early")),
            _ => Ok(()),
        }
    }
}

/// All clocks step while a lock is held. It lasts for its time to live, and so does the next one.
fn step_of_all_clocks(seed: u64, nodes: usize, steps_ms: &[i64]) -> Result<(), String> {
    const TTL: Micros = 3 * SECOND;
    let mut ring = ring(seed, nodes, 3)?;
    let mut luck = Rng::new(seed);
    let mut taken_at = ring.take_when_free(TTL, 0)?;
    ring.pass(luck.below(SECOND))?;
    let step_ms = luck.pick(steps_ms);
    for node in 0..nodes {
        ring.set_clock(node, step_ms);
    }
    for _ in 0..2 {
        let next_at = ring.take_when_free(TTL, TTL + SECOND)?;
        if next_at + TOLERANCE < taken_at + TTL {
            return Err(format!("a step of {step_ms} ms gives a lock a second holder"));
        }
        taken_at = next_at;
    }
    Ok(())
}

/// The clocks are corrected one after the other while a long lock is held, and then each node restarts.
fn correction_of_all_clocks(seed: u64) -> Result<(), String> {
    const TTL: Micros = 90 * SECOND;
    let mut ring = ring(seed, 3, 3)?;
    let taken_at = ring.take_when_free(TTL, 0)?;
    // This node has saved no step.
    ring.crash(2);
    for node in 0..3 {
        ring.set_clock(node, 600_000);
        ring.pass(2 * SECOND)?;
    }
    for node in [2, 1, 0] {
        if node != 2 {
            ring.crash(node);
        }
        ring.restart_later(node, 10 * MS);
        ring.pass(3 * SECOND)?;
    }
    if ring.take_when_free(TTL, TTL)? + TOLERANCE < taken_at + TTL {
        return Err("a lock gets a second holder".into());
    }
    Ok(())
}

/// The only owner of a key writes it just after its machine was paused.
fn pause_of_the_only_owner(seed: u64, wish: Wish) -> Result<(), String> {
    const TTL: Micros = 60 * SECOND;
    let mut ring = ring(seed, 3, 1)?;
    let owner = ring.leader();
    ring.pause_machine(owner, 600_000);
    // It may not be able to ask the first member that it tries.
    if seed % 2 == 1 {
        ring.crash((owner + 1) % 3);
    }
    let sent_ms = ring.env.wall_ms(0);
    if ring.writes(owner, wish, TTL)? {
        return ring.check_expiry(sent_ms, TTL, TOLERANCE / MS);
    }
    if ring.writes(owner, wish, TTL)? { Ok(()) } else { Err("the second attempt fails, too".into()) }
}

/// The same with a transaction. One of a client begins again by itself, and an internal one may end as unknown.
fn transaction_after_a_pause_of_the_only_owner(seed: u64, is_internal: bool) -> Result<(), String> {
    const TTL_MS: u64 = 60_000;
    let mut ring = ring(seed, 3, 1)?;
    let key = account(0);
    let layout = ring.env.checker.newest().expect("a ring has a layout");
    let owner = owners_in_order(layout, &key)[0];
    ring.pause_machine(owner, 600_000);
    let sent_ms = ring.env.wall_ms(0);
    let number = ring.send_expiring_deal(owner, Ttl::from_ms(TTL_MS).expect("it is short"), is_internal);
    if !ring.is_acknowledged(number)? {
        return if is_internal { Ok(()) } else { Err("the transaction fails".into()) };
    }
    // Its intent is replaced after the reply.
    ring.pass(SECOND)?;
    let expires_at_ms = ring.record_of(owner, &key).and_then(|record| record.expires_at_ms);
    match expires_at_ms {
        Some(at_ms) if at_ms + TOLERANCE / MS >= sent_ms + TTL_MS => Ok(()),
        _ => Err(format!("a value of {sent_ms} expires at {expires_at_ms:?}")),
    }
}

/// The only owner of a key starts with a slow clock, while all other members are down.
fn lonely_start_with_a_slow_clock(seed: u64, wish: Wish) -> Result<(), String> {
    const TTL: Micros = 60 * SECOND;
    let mut ring = ring(seed, 3, 1)?;
    let owner = ring.leader();
    for node in 0..3 {
        ring.crash(node);
    }
    ring.set_clock(owner, -300_000);
    ring.restart_later(owner, 10 * MS);
    ring.pass(Rng::new(seed).range(100 * MS, 8 * SECOND))?;
    let sent_ms = ring.env.wall_ms(0);
    if ring.writes(owner, wish, TTL)? { ring.check_expiry(sent_ms, TTL, TOLERANCE / MS) } else { Ok(()) }
}

/// A leader appends a put just after a short pause of its machine, and dies. Another node repeats the put.
fn repeat_after_a_short_pause(seed: u64) -> Result<(), String> {
    const TTL: Micros = 60 * SECOND;
    let mut ring = ring(seed, 3, 3)?;
    let paused = ring.leader();
    let origin = (paused + 1) % 3;
    // A takeover would bring the time.
    ring.writes(paused, Wish::Put, 1000 * TTL)?;
    ring.pass(SECOND)?;
    ring.pause_machine(paused, 1_300);
    let sent_ms = ring.env.wall_ms(0);
    let number = ring.begin_write(origin, Wish::Put, TTL);
    // The engine gets the record only after the reply.
    ring.run_until_checking(1, |ring| {
        ring.seats[paused].process.as_ref().is_some_and(|it| !it.is_at_rest())
    })?;
    let dies_at = ring.env.now + Rng::new(seed).range(1, 2 * MS);
    ring.run_until_checking(1, |ring| ring.env.now >= dies_at)?;
    ring.crash(paused);
    if ring.is_acknowledged(number)? {
        ring.pass(SECOND)?;
        ring.check_expiry(sent_ms, TTL, JUMP_MS.unsigned_abs())
    } else {
        Ok(())
    }
}

#[test]
fn running_time_to_live_follows_the_steady_clock_when_all_clocks_step_ahead() {
    for nodes in [1, 3] {
        check(
            |seed| step_of_all_clocks(seed, nodes, &[2_000, 60_000, 8 * 3_600_000]),
            Mutant::StepEndsTimesToLive,
        );
    }
}

#[test]
#[ignore = "gate"]
fn long_lock_outlasts_a_correction_of_all_clocks_and_restarts() {
    check(correction_of_all_clocks, Mutant::RestartTakesStep);
}

#[test]
fn values_of_a_lone_node_go_on_expiring_after_its_clock_was_set_back() {
    check(|seed| step_of_all_clocks(seed, 1, &[-60_000, -3_000_000]), Mutant::TimeStandsStill);
}

#[test]
fn only_owner_acknowledges_no_early_expiry_after_a_pause() {
    for wish in [Wish::Put, Wish::Lock] {
        check(|seed| pause_of_the_only_owner(seed, wish), Mutant::NoWitness);
    }
}

#[test]
fn transaction_at_the_only_owner_acknowledges_no_early_expiry_after_a_pause() {
    for is_internal in [false, true] {
        check(|seed| transaction_after_a_pause_of_the_only_owner(seed, is_internal), Mutant::NoWitness);
    }
}

#[test]
fn only_owner_acknowledges_no_time_to_live_by_its_own_clock_alone() {
    for wish in [Wish::Put, Wish::Lock] {
        check(|seed| lonely_start_with_a_slow_clock(seed, wish), Mutant::UnknownTimeTrusted);
    }
}

#[test]
fn repeat_acknowledges_no_early_expiry_after_a_short_pause() {
    check(repeat_after_a_short_pause, Mutant::RepeatIgnoresEarlyExpiry);
}
