//! Scripted races and costs in a calm ring. Each scene then ends like any other run.

use super::node::{Hold, Node, Phase};
use super::{LISTS, STREAMS, scripted_seeds};
use crate::cluster::Cluster;
use crate::counts::Kind;
use crate::env::{Index, MS, Micros, SECOND};
use crate::faults::Plan;
use crate::schedule::Schedule;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_redis::blocking::LINGER;

/// The node of the consumers, and that of the producers.
const HERE: Index = 1;
const THERE: Index = 2;

const LIST: usize = LISTS.start;
const STREAM: usize = STREAMS.start;

/// In a calm ring, all consequences of a push or an arrival are over after this time.
const QUIET: Micros = 100 * MS;

type Scene = fn(&mut Cluster) -> Result<(), String>;

/// Each scene, with the planted bugs that it finds.
const SCENES: [(Scene, &[Mutant]); 13] = [
    (push_comes_during_a_try, &[Mutant::ChangeDuringTryForgotten]),
    (entry_comes_during_a_read, &[Mutant::ChangeDuringTryForgotten]),
    (entry_wakes_all_readers, &[Mutant::OneReaderWoken]),
    (woken_consumer_disconnects, &[Mutant::TurnNotPassedOn]),
    (woken_consumer_pops_another_key, &[Mutant::TurnNotPassedOn]),
    (consumer_arrives_after_the_push, &[Mutant::NewcomerSleeps]),
    (consumer_arrives_while_an_older_one_is_woken, &[Mutant::NewcomerOvertakes]),
    (workers_take_turns, &[Mutant::YoungestWoken]),
    (watch_cannot_start, &[Mutant::FailedWatchIgnored]),
    (consumer_outlasts_an_idle_watch, &[Mutant::UsedWatchEnds]),
    (idle_workers_make_no_requests, &[Mutant::NewcomerAlwaysTries]),
    (idle_workers_make_no_job_dearer, &[Mutant::PushWakesAll]),
    (burst_wakes_about_as_many_as_it_has_elements, &[Mutant::PushWakesAll, Mutant::SuccessWakesOne]),
];

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}

impl Cluster {
    /// A ring in which only a script acts.
    pub(super) fn for_queues(seed: u64, nodes: usize, change: impl FnOnce(Plan) -> Plan) -> Self {
        // The lowest bits of a seed choose unusual limits.
        let mut ring = Cluster::calm_with_plan(Schedule::with_queues(16 * seed), nodes, change);
        ring.env.ledger().is_scripted = true;
        ring
    }

    pub(super) fn end_scene(&mut self) -> Result<(), String> {
        self.env.plan.duration = self.env.now;
        self.end()
    }

    fn here(&self) -> &Node {
        &self.queues[&HERE]
    }

    fn hold(&mut self, hold: Option<Hold>) {
        self.with_queues(HERE, |node, _, _| node.hold = hold);
    }

    /// Lets a consumer without a timeout arrive, and returns its name.
    fn block(&mut self, keys: &[usize]) -> Result<u64, String> {
        let name = self.consume(HERE, keys, None, false);
        self.pass(QUIET)?;
        Ok(name)
    }

    /// Pushes one element, and returns it.
    fn push_one(&mut self, at: usize) -> Result<u64, String> {
        let pushed = self.push(THERE, at, 1);
        self.pass(QUIET)?;
        Ok(pushed[0])
    }

    /// Leaves a watch of the list, and no consumer.
    fn leave_idle_watch(&mut self) -> Result<(), String> {
        self.consume(HERE, &[LIST], Some(QUIET), false);
        self.pass(2 * QUIET)?;
        self.expect_phases(&[])
    }

    /// Fails unless the consumers are in these phases, the oldest first.
    fn expect_phases(&self, expected: &[Phase]) -> Result<(), String> {
        let phases = Vec::from_iter(self.here().consumers.values().map(|consumer| consumer.phase));
        ensure(phases == expected, || format!("the consumers are {phases:?} instead of {expected:?}"))
    }

    /// Fails unless this consumer has the element, or gets it at once.
    fn expect_receiver(&mut self, element: u64, name: u64) -> Result<(), String> {
        self.pass(QUIET)?;
        let receiver = self.env.ledger().received.get(&element).copied();
        ensure(receiver == Some(name), || format!("element {element} goes to {receiver:?} instead of {name}"))
    }

    /// Connects so many workers, which return after each job and timeout, in turn to each of these nodes.
    fn start_workers(&mut self, count: usize, nodes: &[Index]) -> Result<Vec<u64>, String> {
        let mut names = Vec::new();
        for (number, index) in nodes.iter().cycle().take(count).enumerate() {
            names.push(self.consume(*index, &Vec::from_iter(LISTS), Some(5 * SECOND), true));
            if number < nodes.len() {
                self.pass(QUIET)?;
            }
        }
        Ok(names)
    }

    fn tries(&self) -> u64 {
        self.env.counts.of(Kind::Tried)
    }

    /// The tries and the reads of watches so far.
    fn queue_requests(&self) -> u64 {
        self.tries() + self.env.counts.of(Kind::QueueWatchRead)
    }

    /// Pushes so many jobs one by one. Returns the tries that they cost.
    fn tries_for_jobs(&mut self, jobs: u64) -> Result<u64, String> {
        let before = self.tries();
        for _ in 0..jobs {
            let element = self.push_one(LIST)?;
            ensure(self.env.ledger().received.contains_key(&element), || "a job is not popped".into())?;
        }
        Ok(self.tries() - before)
    }
}

/// The watch reports a push after a try has found nothing, and before its consumer knows that.
fn push_comes_during_a_try(ring: &mut Cluster) -> Result<(), String> {
    ring.block(&[LIST])?;
    let second = ring.block(&[LIST])?;
    ring.hold(Some(Hold::EmptyReplies));
    ring.push_one(LIST)?;
    ring.expect_phases(&[Phase::Trying])?;
    let element = ring.push_one(LIST)?;
    ring.hold(None);
    ring.expect_receiver(element, second)
}

fn entry_comes_during_a_read(ring: &mut Cluster) -> Result<(), String> {
    ring.block(&[STREAM])?;
    ring.hold(Some(Hold::EmptyReplies));
    ring.block(&[STREAM])?;
    ring.push_one(STREAM)?;
    ring.expect_phases(&[Phase::Trying])?;
    ring.hold(None);
    ring.pass(QUIET)?;
    ring.expect_phases(&[])
}

fn entry_wakes_all_readers(ring: &mut Cluster) -> Result<(), String> {
    ring.block(&[STREAM])?;
    ring.block(&[STREAM + 1, STREAM])?;
    ring.block(&[STREAM + 1])?;
    ring.push_one(STREAM)?;
    ring.expect_phases(&[Phase::Asleep])
}

fn woken_consumer_disconnects(ring: &mut Cluster) -> Result<(), String> {
    let first = ring.block(&[LIST])?;
    let second = ring.block(&[LIST])?;
    ring.hold(Some(Hold::Tries));
    let element = ring.push_one(LIST)?;
    ring.expect_phases(&[Phase::Woken, Phase::Asleep])?;
    ring.with_queues(HERE, |node, process, env| node.close(first, process, env));
    ring.hold(None);
    ring.expect_receiver(element, second)
}

/// One key wakes a consumer, which then finds an element in a key that it prefers.
fn woken_consumer_pops_another_key(ring: &mut Cluster) -> Result<(), String> {
    let first = ring.block(&[LIST + 1, LIST])?;
    let second = ring.block(&[LIST])?;
    ring.hold(Some(Hold::Tries));
    let element = ring.push_one(LIST)?;
    let preferred = ring.push_one(LIST + 1)?;
    ring.hold(None);
    ring.expect_receiver(preferred, first)?;
    ring.expect_receiver(element, second)
}

/// The watch has reported the push while no consumer waited, and won't report it again.
fn consumer_arrives_after_the_push(ring: &mut Cluster) -> Result<(), String> {
    ring.leave_idle_watch()?;
    let element = ring.push_one(LIST)?;
    let name = ring.block(&[LIST])?;
    ring.expect_receiver(element, name)
}

fn consumer_arrives_while_an_older_one_is_woken(ring: &mut Cluster) -> Result<(), String> {
    let first = ring.block(&[LIST])?;
    ring.block(&[LIST])?;
    ring.hold(Some(Hold::Tries));
    let element = ring.push_one(LIST)?;
    ring.block(&[LIST])?;
    ring.hold(None);
    ring.expect_receiver(element, first)
}

/// Each job is pushed when no try runs any more. Of two tries that overlap, either may win.
fn workers_take_turns(ring: &mut Cluster) -> Result<(), String> {
    let names = ring.start_workers(5, &[HERE])?;
    for name in names.iter().cycle().take(12) {
        let element = ring.push(THERE, LIST, 1)[0];
        ring.expect_receiver(element, *name)?;
    }
    Ok(())
}

/// A node that has no memory for a watch still serves its consumers.
fn watch_cannot_start(ring: &mut Cluster) -> Result<(), String> {
    ring.hold(Some(Hold::Watches));
    let name = ring.block(&[LIST])?;
    let element = ring.push_one(LIST)?;
    ring.pass(3 * QUIET)?;
    ring.expect_receiver(element, name)
}

/// A consumer takes over a watch that was about to end. The watch ends once no consumer needs it.
fn consumer_outlasts_an_idle_watch(ring: &mut Cluster) -> Result<(), String> {
    let linger = LINGER.as_micros() as Micros;
    ring.leave_idle_watch()?;
    let name = ring.block(&[LIST])?;
    ring.pass(linger + SECOND)?;
    let element = ring.push_one(LIST)?;
    ring.expect_receiver(element, name)?;
    ring.pass(linger + SECOND)?;
    ensure(ring.here().watched.is_empty(), || "a watch stays without consumers".into())
}

/// They time out and return for longer than a poll waits, and than an unused watch stays.
fn idle_workers_make_no_requests(ring: &mut Cluster) -> Result<(), String> {
    ring.start_workers(30, &[0, HERE, THERE])?;
    ring.tries_for_jobs(1)?;
    let before = ring.queue_requests();
    ring.pass(LINGER.as_micros() as Micros + 6 * SECOND)?;
    let requests = ring.queue_requests() - before;
    ensure(requests == 0, || format!("idle workers make {requests} requests"))?;
    ensure(ring.env.counts.of(Kind::ConsumerTimedOut) >= 100, || "the workers don't time out".into())?;
    ring.tries_for_jobs(1).map(drop)
}

/// A job wakes a worker at each node. So this compares one worker at each node with 1,000 in all.
fn idle_workers_make_no_job_dearer(ring: &mut Cluster) -> Result<(), String> {
    const JOBS: u64 = 10;
    let nodes = [0, HERE, THERE];
    ring.start_workers(nodes.len(), &nodes)?;
    let with_few = ring.tries_for_jobs(JOBS)?;
    ring.start_workers(1_000 - nodes.len(), &nodes)?;
    ring.pass(QUIET)?;
    let with_many = ring.tries_for_jobs(JOBS)?;
    let costs = format!("{JOBS} jobs cost {with_few} tries with 3 workers, and {with_many} with 1,000");
    eprintln!("{costs}");
    ensure(with_many <= with_few + JOBS / 2 && with_many <= JOBS * (nodes.len() as u64 + 1), || costs)
}

/// The consumers don't return, as if their jobs were long. So only wake-ups can hand out the elements.
fn burst_wakes_about_as_many_as_it_has_elements(ring: &mut Cluster) -> Result<(), String> {
    const ELEMENTS: usize = 100;
    ring.block(&[LIST])?;
    for _ in 1..1_000 {
        ring.consume(HERE, &[LIST], None, false);
    }
    let before = ring.tries();
    let began = ring.env.now;
    ring.push(THERE, LIST, ELEMENTS);
    ring.settle_within(3 * QUIET, |ring| {
        let received = ring.env.queues.as_ref()?.received.len();
        (received < ELEMENTS).then(|| format!("only {received} elements of a burst are popped in time"))
    })?;
    let took = ring.env.now - began;
    ring.pass(QUIET)?;
    let tries = ring.tries() - before;
    let costs = format!("a burst of {ELEMENTS} elements costs {tries} tries, and takes {} ms", took / MS);
    eprintln!("{costs}");
    ensure(tries <= 3 * ELEMENTS as u64, || costs)
}

fn play(scene: Scene, seed: u64) -> Result<(), String> {
    let mut ring = Cluster::for_queues(seed, 3, |plan| plan);
    ring.pass(SECOND)?;
    scene(&mut ring)?;
    ring.end_scene()
}

#[test]
fn no_race_loses_a_wake_up_or_wastes_tries() {
    for seed in scripted_seeds() {
        for (at, (scene, _)) in SCENES.into_iter().enumerate() {
            assert_eq!(play(scene, seed), Ok(()), "scene {at}, seed {seed}");
        }
    }
}

#[test]
#[ignore = "gate"]
fn scenes_find_every_mutant_of_blocking() {
    for (at, (scene, mutants)) in SCENES.into_iter().enumerate() {
        for mutant in mutants {
            plant(Some(*mutant));
            let result = play(scene, 0);
            plant(None);
            let why = result.expect_err(&format!("scene {at} finds {mutant:?}"));
            eprintln!("{:<28} scene {at:>2}  {why:.110}", format!("{mutant:?}"));
        }
    }
    for mutant in Mutant::BLOCKING {
        assert!(SCENES.iter().any(|(_, mutants)| mutants.contains(&mutant)), "{mutant:?} has no scene");
    }
}

#[test]
fn end_of_a_run_finds_a_consumer_that_sleeps_beside_an_element() {
    plant(Some(Mutant::NewcomerSleeps));
    let failure = play(|ring| consumer_arrives_after_the_push(ring).or(Ok(())), 0).err();
    plant(None);
    assert!(failure.as_ref().is_some_and(|why| why.contains("a consumer sleeps")), "{failure:?}");
}
