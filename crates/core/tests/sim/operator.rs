//! An operator who makes ordinary mistakes. Three rules hold all the time:
//!
//! - Starting a node never makes a key unavailable, whatever is wrong with its address.
//! - Neither does replacing the nodes one by one, if the operator waits each time until all running nodes are ready.
//! - No leave hands the last copy on disk to members in memory.
//!
//! A key is *available* if each member can call one of its owners, and that one can call a quorum.

use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use crate::faults::{CALMED, Plan};
use crate::newcomer::{Mistake, Setup};
use crate::schedule::Schedule;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::request::quorum::{Consistency, all_meet};
use thrifty_core::ring::layout::{Layout, Replicas};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Segment;
use thrifty_core::ring::transition::Patience;

/// Long enough for a node to join, if the ring lets it.
const JOINS_WITHIN: Micros = 5 * SECOND;

/// The ring removes a member by itself after this time. An operator who is not held up is quicker.
const REMOVE_AFTER: Duration = Duration::from_secs(20);

/// A replacement may have to wait for that, and for a transition that was aborted.
const READY_WITHIN: Micros = 90 * SECOND;

type Scene = fn(u64) -> Result<(), String>;

impl Cluster {
    fn with_operator(seed: u64, nodes: usize, replicas: Replicas, setup: Setup) -> Self {
        let schedule =
            Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::repeating(8 * seed) };
        let patience = Patience { remove_after: REMOVE_AFTER, ..Patience::default() };
        let change =
            |plan| Plan { nodes, replicas, patience, segments: 8, clients: 1, think: 300 * MS, ..plan };
        let mut cluster = Cluster::with_plan(&schedule, false, change);
        cluster.env.setup = Some(setup);
        cluster.start_clients();
        cluster
    }

    fn are_keys_available(&self) -> bool {
        let layout = self.env.checker.newest().expect("the first ring has a layout");
        let runs = |id: NodeId| self.seats[index_of(id)].alive;
        let calls = |from: NodeId, to: NodeId| runs(to) && self.env.can_call(index_of(from), index_of(to));
        let has_quorum =
            |owner, at| all_meet(&layout.owner_sets(at), Consistency::Quorum, |to| calls(owner, to));
        let serves = |node, at| {
            layout.coordinators(at).iter().any(|owner| calls(node, *owner) && has_quorum(*owner, at))
        };
        layout.has_majority(runs)
            && layout
                .ids()
                .filter(|id| runs(*id))
                .all(|node| layout.segments.all().all(|at| serves(node, at)))
    }

    /// Runs until `done`, for at most this time, and fails as soon as a key is unavailable.
    fn watch_keys(&mut self, time: Micros, done: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        let end = self.env.now + time;
        self.run_until(|it| it.env.now >= end || done(it) || !it.are_keys_available())?;
        match self.are_keys_available() {
            true => Ok(()),
            false => Err(format!("keys are unavailable:\n{}", self.describe())),
        }
    }

    fn are_all_ready(&self) -> bool {
        let mut running = self.seats.iter().filter(|seat| seat.alive);
        running.all(|seat| seat.process.as_ref().is_some_and(|process| process.is_ready(&self.env)))
    }

    fn wait_until_ready(&mut self) -> Result<(), String> {
        self.watch_keys(READY_WITHIN, Cluster::are_all_ready)?;
        match self.are_all_ready() {
            true => Ok(()),
            false => Err(format!("some nodes don't get ready:\n{}", self.describe())),
        }
    }

    /// Starts a new machine, with the name of another one if that has a name.
    fn start_machine(&mut self, like: Index) -> Index {
        let (new, names) =
            (self.seats.len(), &mut self.env.setup.as_mut().expect("it has an operator").names);
        names.extend(names.get(&like).cloned().map(|name| (new, name)));
        self.join();
        new
    }

    fn destroy_machine(&mut self, index: Index) {
        self.stop(index);
        self.seats[index].dead = true;
    }

    /// Corrects all mistakes, and checks that the ring settles with all its nodes and has lost nothing.
    fn end_with_operator(&mut self) -> Result<(), String> {
        self.env.plan.duration = self.env.now;
        self.end()
    }
}

fn start_a_node_wrongly(seed: u64) -> Result<(), String> {
    let mut luck = Rng::new(seed);
    let nodes = luck.range(1, 6) as usize;
    let replicas = luck.pick(&[1, 2, 3, 3].map(Replicas::Count));
    let mut cluster = Cluster::with_operator(seed, nodes, replicas, Setup::default());
    let other = cluster.seats[luck.below(nodes as u64) as usize].member.id;
    let some = luck.next() as u32;
    let (callers, answers) = luck.pick(&[(u32::MAX, None), (some, None), (u32::MAX, Some(other))]);
    let mistake = Mistake { node: nodes, callers, answers };
    cluster.env.setup = Some(Setup { mistake: Some(mistake), ..Setup::default() });
    cluster.without_clients = Some(nodes);
    cluster.join();
    cluster.watch_keys(JOINS_WITHIN, |_| false).map_err(|why| format!("{mistake:?}: {why}"))?;
    cluster.read_every_key()?;
    cluster.end_with_operator()
}

/// The machines have names, or expect the size of the ring. Some new ones die before they are ready.
fn replace_all_machines(seed: u64) -> Result<(), String> {
    let mut luck = Rng::new(seed);
    let has_names = luck.chance(500);
    let starts_first = luck.chance(300);
    roll_out(seed, luck, has_names, starts_first)
}

/// Each machine's successor has its name, and starts before it is deleted.
fn start_namesakes_first(seed: u64) -> Result<(), String> {
    roll_out(seed, Rng::new(seed), true, true)
}

fn roll_out(seed: u64, mut luck: Rng, has_names: bool, starts_first: bool) -> Result<(), String> {
    let nodes = luck.range(3, 6) as usize;
    let name = |index| (index, format!("pod-{index}").parse().expect("a name"));
    let names = (0..nodes).filter(|_| has_names).map(name).collect();
    let setup = Setup { names, expect: nodes, mistake: None };
    let mut cluster = Cluster::with_operator(seed, nodes, Replicas::Count(3), setup);
    for old in 0..nodes {
        if starts_first {
            cluster.start_machine(old);
            cluster.wait_until_ready()?;
            cluster.destroy_machine(old);
            continue;
        }
        cluster.destroy_machine(old);
        cluster.watch_keys(luck.below(3 * SECOND), |_| false)?;
        let new = cluster.start_machine(old);
        if luck.chance(300) {
            let id = cluster.seats[new].member.id;
            let votes = |it: &Cluster| it.env.checker.newest().is_some_and(|it| it.voters().contains(&id));
            cluster.watch_keys(luck.below(JOINS_WITHIN), votes)?;
            cluster.destroy_machine(new);
            cluster.watch_keys(luck.below(3 * SECOND), |_| false)?;
            cluster.start_machine(old);
        }
        cluster.wait_until_ready()?;
    }
    cluster.watch_keys(SECOND, |_| false)?;
    cluster.read_every_key()?;
    cluster.end_with_operator()
}

fn segments_on_disk(layout: &Layout) -> Vec<Segment> {
    let has_disk = |id| layout.member(id).is_some_and(|member| member.durable);
    layout.segments.all().filter(|segment| layout.current_owners(*segment).any(has_disk)).collect()
}

/// The members on disk leave a ring that also has members in memory, at once or one after the other.
///
/// Only here do nodes protect their disks. In other runs, a member that is listed without one still keeps its data.
fn let_the_disks_leave(seed: u64) -> Result<(), String> {
    let mut luck = Rng::new(seed);
    let nodes = luck.range(2, 5) as usize;
    let mut cluster = Cluster::with_operator(seed, nodes, Replicas::Count(3), Setup::default());
    let on_disk =
        |cluster: &Cluster| segments_on_disk(cluster.env.checker.newest().expect("a ring has a layout"));
    let before = on_disk(&cluster);
    let is_lost = |cluster: &Cluster| {
        let now = on_disk(cluster);
        before.iter().any(|segment| !now.contains(segment))
    };
    let pause = luck.pick(&[0, JOINS_WITHIN]);
    let leavers = Vec::from_iter((0..nodes).filter(|index| cluster.seats[*index].member.durable));
    for index in &leavers {
        if let Some(process) = &mut cluster.seats[*index].process {
            process.membership.keep_on_disk();
        }
        cluster.leave(*index);
        let end = cluster.env.now + pause;
        cluster.run_until(|cluster| cluster.env.now >= end)?;
    }
    let end = cluster.env.now + 3 * JOINS_WITHIN;
    cluster.run_until(|cluster| cluster.env.now >= end || is_lost(cluster))?;
    if is_lost(&cluster) {
        return Err(format!("keys are in memory only:\n{}", cluster.describe()));
    }
    // Those that could not leave give up, and are started again.
    for index in leavers {
        cluster.stop(index);
        cluster.seats[index].wants_out = false;
    }
    cluster.end_with_operator()
}

fn first_failure(scene: Scene, seeds: u64) -> Option<String> {
    let first = crate::setting("THRIFTY_SIM_FIRST_SEED", 0);
    (first..first + seeds).find_map(|seed| Some(format!("seed {seed}: {}", scene(seed).err()?)))
}

fn finds(mutant: Mutant, scene: Scene, words: &str) {
    plant(Some(mutant));
    let failure = first_failure(scene, 200);
    plant(None);
    assert!(failure.as_ref().is_some_and(|why| why.contains(words)), "{mutant:?}: {failure:?}");
}

#[test]
fn starting_a_node_makes_no_key_unavailable() {
    assert_eq!(first_failure(start_a_node_wrongly, crate::seeds()), None);
}

#[test]
fn replacing_nodes_one_by_one_makes_no_key_unavailable() {
    assert_eq!(first_failure(replace_all_machines, crate::seeds()), None);
}

#[test]
fn starting_each_namesake_first_makes_no_key_unavailable() {
    assert_eq!(first_failure(start_namesakes_first, crate::seeds()), None);
}

#[test]
fn no_leave_hands_the_last_copy_on_disk_to_memory() {
    assert_eq!(first_failure(let_the_disks_leave, crate::seeds()), None);
}

#[test]
#[ignore = "gate"]
fn the_rules_fail_with_planted_bugs() {
    for mutant in [Mutant::JoinerNotCalled, Mutant::JoinersIdNotChecked, Mutant::MajorityOfCallersSuffices] {
        finds(mutant, start_a_node_wrongly, "keys are unavailable");
    }
    for mutant in [Mutant::MissingMembersIgnored, Mutant::ReplacedInTwoSteps] {
        finds(mutant, replace_all_machines, "keys are unavailable");
    }
    finds(Mutant::MissingMembersIgnored, start_namesakes_first, "keys are unavailable");
    finds(Mutant::LastDiskLeaves, let_the_disks_leave, "keys are in memory only");
}
