//! Keys as locks, while one clock shows anything.
//!
//! A client that takes a lock holds it from the reply until its time to live has passed since the request. No other
//! client may get it in that time, whatever else goes wrong.
//!
//! The same holds when all machines are suspended, and for the locks that are taken after one was suspended or paused.
//!
//! In the other runs several clocks are wrong at the same time, so a lock may have two holders there.

mod scenes;

use crate::client::{Command, Reply, Wish, choose};
use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND};
use crate::faults::Fault;
use crate::schedule::Schedule;
use crate::setting;
use check::rng::Rng;
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::wall::Sent;
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::Moment;

/// How many clients want locks.
const TAKERS: usize = 4;

/// The other clocks are right, but it takes messages some time to say so.
const TOLERANCE: Micros = 150 * MS;

/// The faults that strike meanwhile.
const FAULTS: &[Fault] = &[
    Fault::Crash,
    Fault::Crash,
    Fault::CrashAll,
    Fault::Pause,
    Fault::Pause,
    Fault::Cut,
    Fault::Mistake,
    Fault::Doubt,
    Fault::Join,
];

/// How long the machines are suspended. A node doubts its clock only after a jump of more than an hour.
const SUSPENSIONS_MS: [u64; 3] = [5_000, 1_800_000, 8 * 3_600_000];

/// What happens while clients take locks.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    /// The wrong clock is set again and again, and [`FAULTS`] strike.
    Faults,
    /// The wrong clock is set once, and all machines are suspended again and again.
    Suspensions,
    /// One machine is paused again and again, and none of its clocks counts that time.
    Pauses,
}

/// A request for a lock.
#[derive(Clone, Copy)]
struct Wanted {
    number: u64,
    key: usize,
    begun: Micros,
    ttl_ms: u64,
}

/// By how many milliseconds the wrong clock is off: none, some seconds, up to an hour, or 150 years.
fn off_ms(luck: &mut Rng) -> i64 {
    match luck.below(4) {
        0 => 0,
        1 => luck.below(40_000).cast_signed() - 20_000,
        2 => luck.below(6_600_000).cast_signed() - 3_300_000,
        _ => luck.pick(&[-150, 150]) * 366 * 86_400_000,
    }
}

impl Cluster {
    /// A member that starts asks the others for their clocks, and greets them with its own.
    pub(crate) fn exchange_clocks(&mut self, index: Index) {
        for other in self.answering(index) {
            self.tell_clock(index, other, None);
            self.tell_clock(other, index, Some(self.env.moment()));
        }
    }

    /// A node asks the others for their clocks, until it knows the time.
    pub(crate) fn ask_clocks(&mut self, index: Index) {
        for other in self.answering(index) {
            if self.seats[index].process.as_ref().is_some_and(|process| !process.wall.knows_time()) {
                self.tell_clock(other, index, Some(self.env.moment()));
            }
        }
    }

    /// The other nodes that would answer this one now.
    fn answering(&self, index: Index) -> Vec<Index> {
        let hears = |from, to| self.env.gossip.cut_between(from, to).is_none();
        let is_awake = |other: Index| self.seats[other].paused_until <= self.env.now;
        let answers = |other: &Index| {
            *other != index && is_awake(*other) && hears(index, *other) && hears(*other, index)
        };
        self.running().into_iter().filter(answers).collect()
    }

    fn tell_clock(&mut self, from: Index, to: Index, asked: Option<Moment>) {
        let sender = self.seats[from].member.id;
        let clock = self.seats[from].process.as_mut().map(|process| process.clock(&self.env));
        if let (Some(clock), Some(process)) = (clock, &mut self.seats[to].process) {
            let asked = asked.map(|at| at + process.gained);
            process.hear_clock(sender, Sent { asked, ..clock }, &self.env);
        }
    }

    pub(crate) fn tell_bound(&mut self, from: Index, to: Index) {
        let bound_ms =
            self.seats[from].process.as_mut().and_then(|process| process.clock(&self.env).bound_ms);
        if let (Some(bound_ms), Some(process)) = (bound_ms, &mut self.seats[to].process) {
            process.hear_bound(bound_ms, &self.env);
        }
    }

    /// Time passes at once for all machines but this one.
    fn pause_machine(&mut self, paused: Index, time_ms: u64) {
        self.suspend_machine(paused, time_ms);
        self.set_clock(paused, self.seats[paused].skew_ms - time_ms.cast_signed());
    }

    /// The same, but only its steady clock misses that time.
    fn suspend_machine(&mut self, paused: Index, time_ms: u64) {
        self.env.suspended_ms += time_ms;
        let others =
            self.seats.iter_mut().filter_map(|seat| seat.process.as_mut()).filter(|it| it.index != paused);
        others.for_each(|process| process.gained += Moment::from_millis(time_ms));
    }

    /// A value gets a time to live just after one machine was paused. If that machine `dies` during the put, the client
    /// is at another node. Another client wants the key, during the put if it `races`. Fails if the value was
    /// acknowledged, and is gone early.
    fn put_after_a_pause(&mut self, dies: bool, races: bool, luck: &mut Rng) -> Result<(), String> {
        self.env.replies_have_time = true;
        self.pass(2 * SECOND)?;
        let paused = luck.below(self.env.plan.nodes as u64) as Index;
        self.pause_machine(paused, 600_000);
        let (key, number) = (self.env.plan.lasting, self.env.fresh());
        let (ttl, consistency) = (Ttl::from_ms(60_000).ok(), Consistency::Quorum);
        let command =
            Command { number, key, wish: Wish::Put, ttl, consistency, fallback: false, patience: SECOND };
        self.submit((paused + usize::from(dies)) % self.env.plan.nodes, command);
        self.pass(luck.range(1, 10 * MS))?;
        if dies {
            self.crash(paused);
        }
        self.pass(if races { 1 } else { SECOND })?;
        let taker = self.want_lock(key, 60_000);
        self.pass(SECOND)?;
        let is_done = |number| self.ended.get(&number) == Some(&Reply::Done);
        if !is_done(number) || !is_done(taker.number) {
            return Ok(());
        }
        // Then the taker must have been first, and the put must have replaced its value.
        let holds_value = |index: Index| {
            let record = self.record_at(index, key)?;
            Some((record.version, record.value? == number.to_string()))
        };
        match self.running().into_iter().filter_map(holds_value).max() {
            Some((_, true)) if races => Ok(()),
            _ => Err("a value of 60 s was gone at once".into()),
        }
    }

    /// What a running node has stored under a key.
    pub(crate) fn record_at(&self, index: Index, key: usize) -> Option<Record> {
        self.record_of(index, &self.env.plan.keys[key])
    }

    /// The same for any key.
    fn record_of(&self, index: Index, key: &[u8]) -> Option<Record> {
        let process = self.seats[index].process.as_ref()?;
        let slot = process.layout().slot(process.id, process.layout().segment(key))?;
        process.disk.engine.get(slot, key).ok()?
    }

    /// One clock goes wrong, and a node is down for a while. It returns when only one other node is left, so it hears
    /// no majority of clocks. Fails if values then expire at the wrong time.
    fn return_to_one_node(&mut self, luck: &mut Rng) -> Result<(), String> {
        let (returns, stays) = (0, 1);
        self.pass(SECOND)?;
        self.set_clock(luck.pick(&[returns, stays]), off_ms(luck));
        self.crash(returns);
        self.pass(SECOND)?;
        self.running().into_iter().filter(|index| *index != stays).for_each(|index| self.crash(index));
        self.restart_later(returns, 10 * MS);
        self.pass(SECOND)?;
        for process in self.seats.iter_mut().filter_map(|seat| seat.process.as_mut()) {
            let ahead_ms = process.time(&self.env).now_ms.cast_signed() - self.env.wall_ms(0).cast_signed();
            if ahead_ms.unsigned_abs() > TOLERANCE / MS {
                return Err(format!("values expire by a time that is off by {ahead_ms} ms"));
            }
        }
        Ok(())
    }

    pub(crate) fn pass(&mut self, time: Micros) -> Result<(), String> {
        let until = self.env.now + time;
        self.run_until(|cluster| cluster.env.now >= until)
    }

    /// Clients take locks until the time is up. Fails if two hold the same one. Returns how many locks were taken.
    fn take_locks(&mut self, trouble: Trouble, luck: &mut Rng) -> Result<usize, String> {
        let locks: Vec<usize> = (self.env.plan.lasting..self.env.plan.keys.len()).collect();
        let (mut takers, mut held) = ([None::<Wanted>; TAKERS], BTreeMap::new());
        let (mut taken, mut next_fault) = (0, SECOND);
        let wrong = luck.below(self.env.plan.nodes as u64) as Index;
        if trouble == Trouble::Pauses {
            // The members have to know each other's clocks.
            (self.env.replies_have_time, next_fault) = (true, 3 * SECOND);
        }
        if trouble == Trouble::Suspensions {
            self.pass(SECOND / 2)?;
            // A clock before 1970 stands still here. Its node could not notice a suspension.
            self.set_clock(wrong, off_ms(luck).max(-50 * 366 * 86_400_000));
        }
        while self.env.now < self.env.plan.duration {
            self.pass(5 * MS)?;
            if self.env.now >= next_fault {
                next_fault += luck.range(MS, 800 * MS);
                match trouble {
                    Trouble::Faults => self.trouble(wrong, luck),
                    Trouble::Suspensions if luck.chance(500) => {
                        // All machines sleep, so the locks from before go on.
                        self.env.suspended_ms += luck.pick(&SUSPENSIONS_MS);
                        next_fault += SECOND;
                    }
                    Trouble::Suspensions | Trouble::Pauses => {
                        let time_ms = luck.pick(&SUSPENSIONS_MS);
                        if trouble == Trouble::Pauses {
                            self.pause_machine(wrong, time_ms);
                        } else {
                            self.suspend_machine(wrong, time_ms);
                        }
                        // The locks from before it have expired.
                        (takers, held, next_fault) = ([None; TAKERS], BTreeMap::new(), next_fault + SECOND);
                    }
                }
            }
            for taker in &mut takers {
                if let Some(wanted) = taker {
                    let reply = self.ended.get(&wanted.number).copied();
                    if reply.is_none() && self.env.now < wanted.begun + SECOND {
                        continue;
                    }
                    let ends = wanted.begun + wanted.ttl_ms * MS;
                    if reply == Some(Reply::Done) && self.env.now + TOLERANCE < ends {
                        taken += 1;
                        if let Some(before) = held.insert(wanted.key, ends)
                            && self.env.now + TOLERANCE < before
                        {
                            let early_ms = (before - self.env.now) / MS;
                            return Err(format!("a lock got a second holder {early_ms} ms too early"));
                        }
                    }
                }
                *taker = Some(self.want_lock(luck.pick(&locks), luck.range(200, 3_000)));
            }
        }
        Ok(taken)
    }

    /// Sets the wrong clock, or makes another fault strike.
    fn trouble(&mut self, wrong: Index, luck: &mut Rng) {
        if luck.chance(500) {
            return self.set_clock(wrong, off_ms(luck));
        }
        // Messages that wait for a paused process must not reach the next one, which has new connections.
        if self.seats.iter().all(|seat| seat.paused_until <= self.env.now) {
            self.strike(luck.pick(FAULTS), luck.next());
        }
    }

    fn want_lock(&mut self, key: usize, ttl_ms: u64) -> Wanted {
        let number = self.env.fresh();
        let (ttl, consistency, patience) = (Ttl::from_ms(ttl_ms).ok(), Consistency::Quorum, 300 * MS);
        let command = Command { number, key, wish: Wish::Lock, ttl, consistency, fallback: false, patience };
        let running = self.running();
        if let Some(node) = choose(&mut self.env, &running) {
            self.submit(node, command);
        }
        Wanted { number, key, begun: self.env.now, ttl_ms }
    }
}

/// Runs these seeds, as far as their keys have a time to live. Returns how many locks were taken, and the first seed
/// that fails.
fn run(trouble: Trouble, first: u64, many: u64) -> (usize, Option<(u64, String)>) {
    let mut taken = 0;
    for seed in first..first + many {
        let schedule =
            Schedule { calm: vec!["skew", "late"], strikes: Some(Vec::new()), ..Schedule::of(seed) };
        let mut cluster = Cluster::new(&schedule, false);
        if cluster.env.plan.keys.len() == cluster.env.plan.lasting || cluster.env.plan.nodes == 1 {
            continue;
        }
        let returned = match trouble {
            // A race has to hit a few milliseconds, so it gets several tries.
            Trouble::Pauses => (0..12).try_for_each(|case| {
                let luck = &mut Rng::new(seed << 4 | case);
                Cluster::new(&schedule, false).put_after_a_pause(case % 2 == 1, case >= 2, luck)
            }),
            Trouble::Faults => Cluster::new(&schedule, false).return_to_one_node(&mut Rng::new(seed)),
            Trouble::Suspensions => Ok(()),
        };
        match returned.and_then(|()| cluster.take_locks(trouble, &mut Rng::new(seed))) {
            Ok(locks) => taken += locks,
            Err(why) => return (taken, Some((seed, why))),
        }
    }
    (taken, None)
}

#[track_caller]
fn check(trouble: Trouble) {
    let (first, many) = (setting("THRIFTY_SIM_FIRST_SEED", 0), crate::seeds());
    let (taken, failure) = run(trouble, first, many);
    eprintln!("{taken} locks taken");
    assert_eq!(failure, None);
    assert!(taken > 0);
}

#[test]
fn a_lock_has_one_holder_whatever_one_clock_shows() {
    check(Trouble::Faults);
}

#[test]
fn a_lock_has_one_holder_after_a_suspension_of_the_ring() {
    check(Trouble::Suspensions);
}

#[test]
fn a_lock_has_one_holder_after_a_pause_of_one_machine() {
    check(Trouble::Pauses);
}

#[test]
#[ignore = "gate"]
fn every_mutant_of_clocks_is_caught() {
    use thrifty_core::mutants::{Mutant, plant};
    // Only the model finds these. Here a late message is soon followed by newer ones, and the time of a log hides the
    // other mistakes of a single node.
    let of_model = [
        Mutant::LateClocksBelieved,
        Mutant::TtlFromOwnClock,
        Mutant::ExpiryNotDurable,
        Mutant::UpperBoundSent,
    ];
    let of_clocks = Mutant::CLOCKS.into_iter().filter(|mutant| !of_model.contains(mutant));
    let all = of_clocks.map(|mutant| (mutant, Trouble::Faults));
    let of_pauses = [Mutant::PauseUnnoticed, Mutant::EarlyExpiryAcknowledged].map(|it| (it, Trouble::Pauses));
    let all = all.chain([(Mutant::SuspensionUnnoticed, Trouble::Suspensions)]).chain(of_pauses);
    for (mutant, trouble) in all.filter(|(mutant, _)| crate::is_chosen(*mutant)) {
        plant(Some(mutant));
        let (_, failure) = run(trouble, 0, setting("THRIFTY_SIM_MUTANT_SEEDS", 3_000));
        plant(None);
        let (seed, why) = failure.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        eprintln!("{:<28} {:>6} seeds  {why}", format!("{mutant:?}"), seed + 1);
    }
}
