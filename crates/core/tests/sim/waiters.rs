//! Puts that wait for a lock: in which order [its clients](crate::contenders) get it, and how soon.

use crate::cluster::{Cluster, owners_in_order};
use crate::contenders::{Contender, Contest, KEY, Manner, change};
use crate::coordinator::Caller;
use crate::env::{Event, Index, MS, Micros, SECOND};
use crate::faults::{CALMED, Fault, Plan};
use crate::repeats::Repeats;
use crate::schedule::Schedule;
use crate::setting;
use check::rng::Rng;
use std::rc::Rc;
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::change::{Condition, Edit};
use thrifty_core::ring::layout::Replicas;

/// A time to live that no scene reaches.
const LONG: Micros = 60 * SECOND;

/// The faults that strike while clients wait. One clock goes wrong besides.
const FAULTS: &[Fault] = &[
    Fault::Crash,
    Fault::Crash,
    Fault::CrashAll,
    Fault::Cut,
    Fault::CutOneWay,
    Fault::Pause,
    Fault::Mistake,
    Fault::Doubt,
    Fault::DiskSlow,
    Fault::Join,
    Fault::Leave,
];

type Scene = fn(u64) -> Result<(), String>;

/// A ring without faults, whose first client holds the lock from the start on.
fn calm(seed: u64, ttl: Micros, hold: Micros) -> Result<(Contest, Rng), String> {
    let schedule = Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
    let quick = |plan| Plan {
        nodes: 3 + seed as usize % 3,
        replicas: Replicas::Count(3),
        delay: MS,
        sync_delay: 2 * MS,
        tick: 50 * MS,
        repeats: Repeats { breaks: 0, by_clients: 0 },
        ..plan
    };
    let ring = Cluster::with_plan(&schedule, setting("THRIFTY_SIM_TAIL", 0) > 0, quick);
    let holder = Contender::new(Manner::Library, SECOND, ttl, hold);
    let mut contest = Contest { ring, contenders: vec![holder], grants: Vec::new() };
    contest.run(2 * SECOND, |it| !it.grants.is_empty())?;
    Ok((contest, Rng::new(seed)))
}

impl Contest {
    fn owners(&self) -> Vec<Index> {
        let layout = self.ring.env.checker.newest().expect("the first ring has a layout");
        owners_in_order(layout, KEY)
    }

    /// Adds clients that arrive one after the other.
    fn add(&mut self, count: usize, apart: Micros, mut make: impl FnMut(Micros) -> Contender) {
        let (now, there) = (self.ring.env.now, self.contenders.len());
        self.contenders.extend((there..there + count).map(|at| make(now + at as Micros * apart)));
    }

    fn pass(&mut self, time: Micros) -> Result<(), String> {
        self.run(self.ring.env.now + time, |_| false)
    }

    /// Fails unless this client has got the lock by this time.
    fn is_served_by(&mut self, contender: usize, time: Micros, what: &str) -> Result<(), String> {
        let is_served = |it: &Contest| it.grants.iter().any(|grant| grant.contender == contender);
        self.run(time, is_served)?;
        is_served(self)
            .then_some(())
            .ok_or_else(|| self.failure(format!("{what}: the waiter is still waiting")))
    }

    /// Fails unless the first clients get the lock in their order, within this time.
    fn are_served_in_order(&mut self, count: usize, within: Micros) -> Result<(), String> {
        self.run(self.ring.env.now + within, |it| it.grants.len() >= count)?;
        let order = Vec::from_iter(self.grants.iter().map(|grant| grant.contender).take(count));
        order
            .iter()
            .copied()
            .eq(0..count)
            .then_some(())
            .ok_or_else(|| self.failure(format!("the order is {order:?}")))
    }
}

/// Waiters of both kinds ask any nodes, for longer than one call lasts. An older client tries all the time.
fn order_of_arrival(seed: u64) -> Result<(), String> {
    let (mut contest, mut luck) = calm(seed, LONG, 5 * SECOND)?;
    contest.add(12, 150 * MS, |at| {
        let manner = luck.pick(&[Manner::Library, Manner::Plain]);
        let mut it = Contender::new(manner, at, luck.pick(&[SECOND, 3 * SECOND, LONG]), luck.below(400 * MS));
        it.delay = luck.below(100 * MS);
        it
    });
    contest.add(1, 0, |at| Contender::new(Manner::Older, at, LONG, 0));
    contest.are_served_in_order(14, 15 * SECOND)
}

/// The holder releases the lock while its leader dies, hangs or leaves. The waiters are at other nodes.
fn lost_queue(seed: u64) -> Result<(), String> {
    let (mut contest, mut luck) = calm(seed, LONG, 1_500 * MS)?;
    let first = contest.owners()[0];
    let others = Vec::from_iter(contest.ring.running().into_iter().filter(|node| *node != first));
    contest.contenders[0].node = Some(others[0]);
    contest.add(8, 30 * MS, |at| {
        let mut it = Contender::new(luck.pick(&[Manner::Library, Manner::Plain]), at, LONG, 10 * MS);
        it.node = Some(others[0]);
        it
    });
    // Their waits end at different times, and not in the order of their arrival.
    contest.contenders[1..].iter_mut().for_each(|it| it.delay = luck.below(100 * MS));
    contest.pass(1_490 * MS)?;
    match luck.below(3) {
        0 => contest.ring.crash(first),
        1 => contest.ring.seats[first].paused_until = Micros::MAX / 2,
        _ if others.len() > 2 => contest.ring.leave(first),
        _ => contest.ring.stop(first),
    }
    contest.are_served_in_order(9, 20 * SECOND)
}

/// Only the release finds that the leader hangs. The waiter of the same node has just begun a wait there.
fn silent_coordinator(seed: u64) -> Result<(), String> {
    let (mut contest, _) = calm(seed, LONG, 200 * MS)?;
    let (first, second) = (contest.owners()[0], contest.owners()[1]);
    contest.add(1, 0, |at| Contender::new(Manner::Plain, at, LONG, 0));
    contest.contenders.iter_mut().for_each(|it| it.node = Some(second));
    contest.pass(100 * MS)?;
    contest.ring.seats[first].paused_until = Micros::MAX / 2;
    contest.is_served_by(1, contest.ring.env.now + 1_500 * MS, "the leader hangs")
}

/// A hundred waiters go away: they close their connections, their machine vanishes, or their node does.
fn dead_waiters(seed: u64) -> Result<(), String> {
    let (ttl, hold) = (SECOND, 900 * MS);
    let (mut contest, mut luck) = calm(seed, LONG, hold)?;
    let (owners, free_at) = (contest.owners(), contest.ring.env.now + hold);
    contest.add(101, 5 * MS, |at| Contender::new(Manner::Plain, at, ttl, 0));
    let (way, node) = (luck.below(3), luck.pick(&owners));
    contest.contenders.iter_mut().for_each(|it| it.node = Some(owners[0]));
    contest.contenders[1..101]
        .iter_mut()
        .for_each(|it| it.node = Some(if way == 2 { owners[1] } else { node }));
    contest.pass(hold - 130 * MS)?;
    contest.contenders[1..101].iter_mut().for_each(|it| it.vanish(way == 0));
    if way == 2 {
        contest.ring.crash(owners[1]);
    }
    match way {
        0 => contest.is_served_by(101, free_at + 80 * MS, "the others have closed their connections"),
        _ => contest.is_served_by(101, free_at + 2 * ttl, "the others have vanished"),
    }
}

/// The lock expires, or its delete arrives at another owner.
fn freed_without_the_queue(seed: u64) -> Result<(), String> {
    let expires = seed.is_multiple_of(2);
    let (mut contest, mut luck) = calm(seed, if expires { SECOND } else { LONG }, LONG)?;
    contest.add(1, 0, |at| Contender::new(Manner::Library, at, LONG, 0));
    contest.contenders[0].vanish(false);
    if expires {
        return contest.is_served_by(1, contest.grants[0].until + 150 * MS, "the lock has expired");
    }
    contest.pass(luck.range(100 * MS, 3 * SECOND))?;
    let delete = change(Condition::Present, Edit::Delete);
    contest.send(Some(contest.owners()[1]), delete, SECOND, Caller::Contender(0, Rc::default()));
    contest.is_served_by(1, contest.ring.env.now + SECOND, "another node has freed the key")
}

/// Clients keep asking for tickets, and never return with them.
fn forgotten_tickets(seed: u64) -> Result<(), String> {
    let (mut contest, _) = calm(seed, LONG, 500 * MS)?;
    contest.add(1, 0, |at| Contender::new(Manner::Forgetful, at, LONG, 0));
    contest.is_served_by(1, contest.ring.env.now + SECOND, "the key is free")
}

/// The disks hang while the put of a waiter is written. Its holder must not count on more time than the record has.
fn slow_turn(seed: u64) -> Result<(), String> {
    let (mut contest, mut luck) = calm(seed, LONG, 500 * MS)?;
    contest.add(1, 0, |at| Contender::new(Manner::Plain, at, 5 * SECOND, LONG));
    contest.pass(500 * MS + luck.below(15 * MS))?;
    contest.ring.running().into_iter().for_each(|node| contest.ring.hang_disk(node, 200 * MS));
    contest.is_served_by(1, contest.ring.env.now + SECOND, "the disks were slow")?;
    let expiry_at = |node: Index| {
        let process = contest.ring.seats[node].process.as_ref()?;
        let slot = process.layout().slot(process.id, process.layout().segment(KEY))?;
        let record = process.disk.engine.get(slot, KEY).ok()??;
        record.expires_at_ms.filter(|_| record.shown_version() == contest.grants[1].version)
    };
    let (env, until) = (&contest.ring.env, contest.grants[1].until);
    let counts_on_ms = env.wall_ms(0) + (until - env.now) / MS;
    match contest.owners().into_iter().find_map(expiry_at) {
        Some(at_ms) if at_ms + 1 >= counts_on_ms => Ok(()),
        at_ms => Err(format!("the holder counts on {counts_on_ms}, and the value expires at {at_ms:?}")),
    }
}

/// All kinds of clients take turns while faults strike. Afterwards, each that waits gets the lock.
fn faults(seed: u64) -> Result<(), String> {
    let schedule = Schedule { calm: vec!["skew", "late"], strikes: Some(Vec::new()), ..Schedule::of(seed) };
    let (ring, mut luck) = (Cluster::new(&schedule, setting("THRIFTY_SIM_TAIL", 0) > 0), Rng::new(seed));
    let (wrong, end) = (luck.below(ring.env.plan.nodes as u64) as Index, 8 * SECOND);
    let mut contest = Contest { ring, contenders: Vec::new(), grants: Vec::new() };
    contest.add(8, 10 * MS, |at| {
        let manner = luck.pick(&[Manner::Library, Manner::Library, Manner::Plain, Manner::Older]);
        let mut it =
            Contender::new(manner, at, luck.range(SECOND, 2 * SECOND), luck.pick(&[0, 20 * MS, LONG]));
        (it.turns, it.delay) = (usize::MAX, luck.below(50 * MS));
        it
    });
    while contest.ring.env.now < end {
        contest.pass(luck.range(MS, SECOND))?;
        let ring = &mut contest.ring;
        // A single owner serves while all others are down, and then knows no clock but its own.
        if luck.chance(200) && ring.env.plan.nodes > 2 && ring.env.plan.replicas != Replicas::Count(1) {
            ring.set_clock(wrong, luck.below(40_000).cast_signed() - 20_000);
        } else if ring.seats.iter().all(|seat| seat.paused_until <= ring.env.now) {
            // Fewer than three members can't outvote the wrong clock.
            match luck.pick(FAULTS) {
                Fault::Leave if ring.seats.iter().filter(|it| !it.wants_out).count() <= 3 => {}
                Fault::Leave => ring.leave(luck.below(ring.env.plan.nodes as u64) as Index),
                fault => ring.strike(fault, luck.next()),
            }
        }
    }
    contest.ring.env.healed = true;
    contest.ring.env.gossip.heal();
    (0..contest.ring.seats.len()).for_each(|node| contest.ring.env.after(0, Event::Restart(node)));
    let before = contest.grants.len();
    let starves = |it: &Contest| {
        let is_served = |at| it.grants[before..].iter().any(|grant| grant.contender == at && grant.at > end);
        (0..it.contenders.len()).find(|at| it.contenders[*at].manner != Manner::Older && !is_served(*at))
    };
    contest.run(end + 60 * SECOND, |it| starves(it).is_none())?;
    starves(&contest)
        .map_or(Ok(()), |at| Err(contest.failure(format!("the contender {at} never gets the lock"))))
}

const CALM_SCENES: [Scene; 7] = [
    order_of_arrival,
    lost_queue,
    silent_coordinator,
    dead_waiters,
    freed_without_the_queue,
    forgotten_tickets,
    slow_turn,
];

/// The first of these seeds for which one of the scenes fails.
fn first_failure(scenes: &[Scene], first: u64, many: u64) -> Option<(u64, String)> {
    (first..first + many).find_map(|seed| Some((seed, scenes.iter().find_map(|scene| scene(seed).err())?)))
}

#[track_caller]
fn check(scenes: &[Scene]) {
    assert_eq!(first_failure(scenes, setting("THRIFTY_SIM_FIRST_SEED", 0), crate::seeds()), None);
}

#[test]
fn waiters_get_a_lock_in_the_order_of_their_arrival() {
    check(&[order_of_arrival]);
}

#[test]
fn they_keep_their_order_if_their_leader_dies_hangs_or_leaves() {
    check(&[lost_queue, silent_coordinator]);
}

#[test]
fn dead_waiters_do_not_add_up() {
    check(&[dead_waiters, forgotten_tickets]);
}

#[test]
fn a_queue_notices_that_its_key_has_expired_or_was_deleted_elsewhere() {
    check(&[freed_without_the_queue]);
}

#[test]
fn a_holder_that_has_waited_does_not_overestimate_its_time() {
    check(&[slow_turn]);
}

#[test]
fn a_lock_has_one_holder_beside_faults_and_each_waiter_gets_its_turn() {
    check(&[faults]);
}

#[test]
#[ignore = "gate"]
fn every_mutant_of_waiters_is_caught() {
    use thrifty_core::mutants::{Mutant, plant};
    for mutant in Mutant::WAITERS.into_iter().filter(|mutant| crate::is_chosen(*mutant)) {
        plant(Some(mutant));
        let failure = first_failure(&CALM_SCENES, 0, setting("THRIFTY_SIM_MUTANT_SEEDS", 200));
        plant(None);
        let (seed, why) = failure.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        eprintln!("{:<28} {:>6} seeds  {why}", format!("{mutant:?}"), seed + 1);
    }
}
