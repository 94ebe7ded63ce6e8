//! The leader of a list fails or leaves, or another node joins. The workers of the other nodes lose no job, and
//! none stays behind.

use super::{LISTS, key, scripted_seeds};
use crate::cluster::{Cluster, owners_in_order};
use crate::counts::{Counts, Kind};
use crate::env::{Index, MS, Micros, SECOND};
use crate::faults::Plan;
use crate::unnoticed::Trouble;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::ring::transition::Patience;

/// The longest time in which jobs wait and none reaches a worker. It is shorter than a node's pause. Beside a disk that
/// hangs, all jobs together take longer.
const LONGEST_GAP: Micros = 2_500 * MS;

/// The numbers of nodes and segments. An orchestrator usually coordinates its decisions itself. With one segment it
/// can't, so the faulty node has these, too.
const SHAPES: [(usize, u64); 4] = [(3, 1), (3, 8), (5, 1), (5, 8)];

/// The time between two moments at which a trouble is tried. A packet takes longer, as a rule.
const STEP: Micros = 250;

/// A calm ring, one of whose nodes is about to be in trouble.
struct Stage {
    ring: Cluster,
    faulty: Index,
    others: Vec<Index>,
}

impl Stage {
    fn new(seed: u64) -> Result<Self, String> {
        let (nodes, segments) = SHAPES[seed as usize % SHAPES.len()];
        let mut ring = Cluster::for_queues(seed, nodes, |plan| {
            // A collection sweeps decisions that an orchestrator may still want to read.
            let patience = Patience { collect_every: Duration::from_millis(300), ..plan.patience };
            Plan { segments, collects: seed % 3 == 2, patience, ..plan }
        });
        let layout = ring.env.checker.newest().expect("the first ring has a layout");
        let faulty = owners_in_order(layout, &key(LISTS.start))[0];
        let others = Vec::from_iter((0..nodes).filter(|index| *index != faulty));
        ring.pass(SECOND)?;
        Ok(Stage { ring, faulty, others })
    }

    fn pass_exactly(&mut self, time: Micros) -> Result<(), String> {
        let end = self.ring.env.now + time;
        self.ring.run_until_checking(1, |ring| ring.env.now >= end)
    }

    /// Pushes jobs for this long, at the other nodes.
    fn produce(&mut self, time: Micros, pause: Micros, luck: &mut Rng) -> Result<(), String> {
        let end = self.ring.env.now + time;
        while self.ring.env.now < end {
            self.ring.push(
                luck.pick(&self.others),
                luck.below(LISTS.end as u64) as usize,
                luck.pick(&[1, 3]),
            );
            self.pass_exactly(luck.below(2 * pause))?;
        }
        Ok(())
    }

    /// Waits until all pushes have ended, and each acknowledged job has reached a worker.
    fn drain(&mut self) -> Result<(), String> {
        while self.ring.env.ledger().undelivered().is_some() {
            let received = self.ring.env.ledger().received.len();
            self.ring.settle_within(LONGEST_GAP, |ring| {
                ring.env.queues.as_ref().filter(|ledger| ledger.received.len() == received)?.undelivered()
            })?;
        }
        Ok(())
    }
}

/// The trouble begins while all workers are busy.
fn run_with_load(trouble: Trouble, seed: u64) -> Result<Counts, String> {
    let mut stage = Stage::new(seed)?;
    let mut luck = Rng::new(seed);
    for &index in &stage.others {
        for at in LISTS {
            stage.ring.consume(index, &[at], None, true);
        }
        stage.ring.consume(index, &Vec::from_iter(LISTS), None, true);
    }
    stage.ring.pass(100 * MS)?;
    stage.produce(40 * MS, 4 * MS, &mut luck)?;
    stage.ring.begin_trouble(trouble, stage.faulty);
    let lasts = if matches!(trouble, Trouble::Joins | Trouble::Leaves) { 3 * SECOND } else { 500 * MS };
    stage.produce(lasts, 40 * MS, &mut luck)?;
    stage.drain()?;
    stage.ring.end_scene()?;
    Ok(stage.ring.env.counts)
}

/// Begins the trouble at each moment from the push of one job to its arrival, each time in a new ring. No other push
/// brings a wake-up. The worker is at the node whose link may be cut.
fn run_at_each_moment(trouble: Trouble, seed: u64) -> Result<Counts, String> {
    let mut counts = Counts::default();
    let mut delay = 0;
    loop {
        let mut stage = Stage::new(seed)?;
        stage.ring.consume((stage.faulty + 1) % stage.ring.seats.len(), &[LISTS.start], None, true);
        // The moments of each seed have another distance from the next collection.
        stage.ring.pass(Rng::new(seed).range(100 * MS, 400 * MS))?;
        stage.ring.push(stage.others[0], LISTS.start, 1);
        stage.pass_exactly(delay)?;
        if stage.ring.env.counts.of(Kind::Popped) > 0 {
            return Ok(counts);
        }
        stage.ring.begin_trouble(trouble, stage.faulty);
        stage.drain().map_err(|why| format!("after {delay} µs: {why}"))?;
        counts.merge(&stage.ring.env.counts);
        delay += STEP;
    }
}

fn check(run: fn(Trouble, u64) -> Result<Counts, String>, troubles: &[Trouble]) {
    for &trouble in troubles {
        let mut counts = Counts::default();
        for seed in scripted_seeds() {
            counts.merge(&run(trouble, seed).unwrap_or_else(|why| panic!("{trouble:?}, seed {seed}: {why}")));
        }
        let [popped, unknown] = [Kind::Popped, Kind::PopUnknown].map(|kind| counts.of(kind));
        eprintln!("{trouble:?}: {popped} jobs, and {unknown} pops with an unknown outcome");
    }
}

#[test]
#[ignore = "gate"]
fn busy_workers_lose_no_job_when_another_node_fails() {
    check(run_with_load, &Trouble::ALL);
}

#[test]
fn job_arrives_whenever_its_leader_fails() {
    check(run_at_each_moment, &[Trouble::Killed, Trouble::Hangs, Trouble::DiskHangs, Trouble::LinkCut]);
}

/// This shows that one of those moments is between a commit and its reply.
#[test]
fn job_is_lost_if_an_unanswered_commit_counts_as_aborted() {
    plant(Some(Mutant::UnknownCommitTakenAsAbort));
    let failure = run_at_each_moment(Trouble::Killed, 0).err();
    plant(None);
    assert!(failure.as_ref().is_some_and(|why| why.contains("reaches no worker")), "{failure:?}");
}
