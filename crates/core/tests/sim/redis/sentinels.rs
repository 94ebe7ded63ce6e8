//! One Sentinel is asked for a name, and clients listen at all of them, while one node or link at a time fails.

use super::clients::{Clients, NAME};
use super::script::{Fault, Script, Trouble};
use super::{first_failure, micros};
use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_redis::sentinel::{Event, IDLE_TIMEOUT, MasterAnswer, RETURN_AFTER_MS, Reason, SwitchCause};

const RETURN_AFTER: Micros = RETURN_AFTER_MS * MS;

/// All nodes have left a master that fails within this time.
const SWITCH_TIME: Micros = 3 * SECOND;

/// The longest time for which nodes without a fault name different masters, or none.
const MAX_DISAGREEMENT: Micros = 1_500 * MS;

/// A node that can't serve closes its connections first within this time, and then again within the second one.
const FIRST_CLOSE_TIME: Micros = 5_500 * MS;
const NEXT_CLOSE_TIME: Micros = 2_500 * MS;

/// The time between two checks.
const CHECK_INTERVAL: Micros = 100 * MS;

/// The name has spread by then.
const FAULTS_BEGIN: Micros = 3 * SECOND;

impl Fault {
    /// Whether clients are better off at another node.
    fn is_worth_a_switch(&self) -> bool {
        !matches!(self.trouble, Trouble::CutFrom(_) | Trouble::WrongClock(_))
    }
}

impl Cluster {
    /// A ring whose last node has been asked for the name.
    fn with_master(seed: u64, nodes: usize) -> Self {
        let mut cluster = Cluster::for_script(seed, nodes);
        cluster.start_redis(Clients { follow_master: true, ..Clients::default() });
        cluster.ask_master(nodes - 1);
        cluster
    }

    /// `None` if the node is dead or paused.
    fn ask_master(&mut self, index: Index) -> Option<MasterAnswer> {
        let mut answer = None;
        self.with_redis_node(index, |node, _, facts, env| {
            answer = Some(node.peering.ask_master(NAME, env.moment(), facts));
            node.peering.needs_step(env.moment())
        });
        answer
    }

    fn first_owner(&self) -> Index {
        let layout = self.env.checker.newest().expect("the first ring has a layout");
        index_of(layout.primary(layout.segment(NAME)).expect("a segment has owners"))
    }

    /// The master that each node has last named or announced.
    fn masters(&self) -> BTreeMap<Index, Option<Index>> {
        let mut masters = BTreeMap::new();
        for (index, node) in &self.redis().nodes {
            let master = node.peering.sentinel().masters().next();
            masters.insert(*index, master.map(|(_, master)| index_of(master.id)));
        }
        masters
    }

    /// The causes of the switches that a node has announced.
    fn switches_at(&self, index: Index) -> Vec<SwitchCause> {
        let mut causes = Vec::new();
        for (_, node, event) in &self.redis().events {
            if let Event::Switch { cause, .. } = event
                && *node == index
            {
                causes.push(*cause);
            }
        }
        causes
    }

    /// When a node has closed its connections.
    fn closes_at(&self, index: Index) -> impl Iterator<Item = Micros> {
        let events = self.redis().events.iter();
        events
            .filter(move |(_, node, event)| *node == index && matches!(event, Event::Close { .. }))
            .map(|(at, ..)| *at)
    }
}

/// After any faults, all nodes come to name the same running node. If most clocks were wrong, the nodes' times differ,
/// and each of them may pass on a failure for a further minute.
pub(super) fn await_agreement(cluster: &mut Cluster) -> Result<(), String> {
    let agrees = |cluster: &Cluster| {
        let masters = cluster.masters();
        masters.keys().any(|running| masters.values().all(|master| *master == Some(*running)))
    };
    let deadline = cluster.env.now + cluster.running().len() as Micros * RETURN_AFTER;
    cluster.run_until(|cluster| agrees(cluster) || cluster.env.now >= deadline)?;
    if agrees(cluster) { Ok(()) } else { Err(format!("the nodes name {:?} in the end", cluster.masters())) }
}

pub(super) fn run(seed: u64) -> Result<(), String> {
    let nodes = 3 + (seed % 4) as usize;
    let cluster = Cluster::with_master(seed, nodes);
    let first = cluster.first_owner();
    let mut rng = Rng::new(seed);
    let mut script = Script::default();
    let mut end = FAULTS_BEGIN;
    for _ in 0..2 {
        let node = if rng.chance(500) { first } else { rng.below(nodes as u64) as Index };
        let unfit = Trouble::Unfit(rng.pick(&[Reason::NotReady, Reason::DiskHangs]));
        let clock = Trouble::WrongClock(rng.pick(&[-10_000, 10_000, 7_200_000]));
        let cut = Trouble::CutFrom((node + 1) % nodes);
        let troubles = [Trouble::Dead, Trouble::Paused, Trouble::CutOff, Trouble::Mute, unfit, cut, clock];
        let during = end..end + rng.range(100 * MS, 12 * SECOND);
        end = during.end + rng.range(4 * SECOND, 8 * SECOND);
        script.add(node, rng.pick(&troubles), during);
    }
    let waits_for_return = seed.is_multiple_of(5);
    if waits_for_return {
        end += RETURN_AFTER;
    }
    let mut run = Run { cluster, script, agreed_at: 0, master: first };
    while run.cluster.env.now < end {
        run.step().map_err(|why| format!("{why} at {}; {:?}", run.cluster.env.now, run.script.faults))?;
    }
    if waits_for_return && run.master != first {
        return Err(format!("the first owner is not the master in the end; {:?}", run.script.faults));
    }
    Ok(())
}

struct Run {
    cluster: Cluster,
    script: Script,
    /// When the nodes have last agreed, and on whom.
    agreed_at: Micros,
    master: Index,
}

impl Run {
    fn step(&mut self) -> Result<(), String> {
        let next = self.cluster.env.now + CHECK_INTERVAL;
        self.script.run_to(&mut self.cluster, next)?;
        self.check_agreement()?;
        self.check_master()?;
        for index in self.cluster.running() {
            self.check_sending_away(index)?;
            self.check_answer(index)?;
        }
        Ok(())
    }

    /// Whether a node has had no fault that is worth a switch, between these times.
    fn has_worked(&self, index: Index, from: Micros, to: Micros) -> bool {
        !self.script.between(from, to).any(|fault| fault.node == index && fault.is_worth_a_switch())
    }

    /// The present trouble of a node, if it has had that for so long.
    fn trouble_for(&self, index: Index, time: Micros) -> Option<Trouble> {
        let now = self.cluster.env.now;
        let mut own = self.script.faults.iter().filter(|fault| fault.node == index);
        own.find(|fault| (fault.during.start + time..fault.during.end).contains(&now))
            .map(|fault| fault.trouble)
    }

    fn check_agreement(&mut self) -> Result<(), String> {
        let now = self.cluster.env.now;
        let masters = self.cluster.masters();
        let working = masters.iter().filter(|(index, _)| self.has_worked(**index, now, now));
        let named: BTreeSet<Option<Index>> = working.map(|(_, master)| *master).collect();
        let [Some(master)] = Vec::from_iter(named)[..] else {
            let is_late = now > self.agreed_at + MAX_DISAGREEMENT;
            return if is_late { Err(format!("the nodes name {masters:?}")) } else { Ok(()) };
        };
        let before = std::mem::replace(&mut self.master, master);
        self.agreed_at = now;
        let has_worked = |index| self.has_worked(index, now.saturating_sub(RETURN_AFTER + SWITCH_TIME), now);
        if master != before && has_worked(before) && has_worked(master) {
            return Err(format!("{master} replaces {before} for no reason"));
        }
        Ok(())
    }

    fn check_master(&self) -> Result<(), String> {
        let now = self.cluster.env.now;
        for fault in self.script.faults.iter().filter(|fault| fault.node == self.master) {
            let is_noticed = fault.during.start + SWITCH_TIME < fault.during.end.min(now);
            if fault.is_worth_a_switch() && is_noticed && now + SWITCH_TIME < fault.during.end + RETURN_AFTER
            {
                return Err(format!("{} is the master although it has failed", self.master));
            }
        }
        Ok(())
    }

    fn check_sending_away(&self, index: Index) -> Result<(), String> {
        let now = self.cluster.env.now;
        let closed_at = self.cluster.closes_at(index).last();
        // A process that has restarted or woken up hears of a failure that is over.
        let explains = |fault: &Fault| {
            fault.node == index && fault.is_worth_a_switch() && !matches!(fault.trouble, Trouble::Dead)
        };
        if closed_at
            .is_some_and(|at| !self.script.between(at.saturating_sub(MAX_DISAGREEMENT), at).any(explains))
        {
            return Err(format!("{index} closes its connections although it works"));
        }
        let Some(node) = self.cluster.redis().nodes.get(&index) else { return Ok(()) };
        let is_failing = node.peering.sentinel().is_failing();
        if is_failing && self.has_worked(index, now.saturating_sub(MAX_DISAGREEMENT), now) {
            return Err(format!("{index} says that it fails although it works"));
        }
        let sends_away = match self.trouble_for(index, FIRST_CLOSE_TIME) {
            Some(Trouble::CutOff | Trouble::Mute | Trouble::Unfit(Reason::DiskHangs)) => {
                is_failing && closed_at.is_some_and(|at| now < at + NEXT_CLOSE_TIME)
            }
            Some(Trouble::Unfit(_)) => is_failing && closed_at.is_some(),
            _ => true,
        };
        if sends_away { Ok(()) } else { Err(format!("{index} keeps its clients although it fails")) }
    }

    /// A node that has learned the name answers at once, unless it is cut off.
    fn check_answer(&mut self, index: Index) -> Result<(), String> {
        let now = self.cluster.env.now;
        if now < FAULTS_BEGIN {
            return Ok(());
        }
        if self.has_worked(index, now - MAX_DISAGREEMENT, now) {
            let answer = self.cluster.ask_master(index);
            if !matches!(answer, Some(MasterAnswer::Known(_))) {
                return Err(format!("{index} answers {answer:?}"));
            }
        }
        let is_cut_off = self.trouble_for(index, SWITCH_TIME + 500 * MS) == Some(Trouble::CutOff);
        if is_cut_off && self.cluster.ask_master(index) != Some(MasterAnswer::CutOff) {
            return Err(format!("{index} doesn't refuse to name a master"));
        }
        Ok(())
    }
}

/// The master's links become a little slower for long, far slower for a moment, and then far slower for long.
pub(super) fn run_with_distance(seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::with_master(seed, 3);
    let first = cluster.first_owner();
    let other = (first + 1) % 3;
    let mut script = Script::default();
    script.add(first, Trouble::Distant(40 * MS), FAULTS_BEGIN..25 * SECOND);
    script.add(first, Trouble::Distant(200 * MS), 25 * SECOND..31 * SECOND);
    script.add(first, Trouble::Distant(200 * MS), 40 * SECOND..70 * SECOND);
    script.run_to(&mut cluster, 40 * SECOND)?;
    if !cluster.redis().events.is_empty() {
        return Err(format!("a switch that is not worth its cost: {:?}", cluster.redis().events));
    }
    script.run_to(&mut cluster, 70 * SECOND)?;
    let switches = cluster.switches_at(other);
    let closes = cluster.closes_at(first).count();
    match switches == [SwitchCause::Failed(Reason::Far)] && closes == 1 {
        true => Ok(()),
        false => Err(format!(
            "a far master has caused {switches:?}, and has closed its connections {closes} times"
        )),
    }
}

/// The clients stay for longer than the idle timeout without asking again, and then go.
pub(super) fn run_until_idle(seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::with_master(seed, 3);
    cluster.run_for(micros(IDLE_TIMEOUT) + 10 * SECOND)?;
    if cluster.masters().values().any(Option::is_none) {
        return Err("a node has forgotten a name that has clients".into());
    }
    cluster.redis_mut().clients.follow_master = false;
    let quiet_from = cluster.env.now + micros(IDLE_TIMEOUT) + 3 * SECOND;
    cluster.run_to(quiet_from + 3 * SECOND)?;
    match cluster.redis().requested_at < Some(quiet_from) {
        true => Ok(()),
        false => Err("a ring without clients sends heartbeats".into()),
    }
}

#[test]
fn all_sentinels_name_one_master_that_works() {
    assert_eq!(first_failure(run, crate::seeds() / 2), None);
}

#[test]
fn only_a_master_that_is_far_for_long_is_replaced() {
    assert_eq!(first_failure(run_with_distance, crate::seeds().div_ceil(50)), None);
}

#[test]
fn heartbeats_end_a_minute_after_the_last_client() {
    assert_eq!(run_until_idle(0), Ok(()));
}

#[test]
fn a_ring_without_clients_sends_no_heartbeats() {
    let mut cluster = Cluster::for_script(0, 3);
    cluster.start_redis(Clients { follow_master: true, ..Clients::default() });
    cluster.run_for(5 * SECOND).unwrap();
    assert_eq!(cluster.redis().requested_at, None);
}

#[test]
fn a_switch_says_why_it_happens() {
    let mut cluster = Cluster::with_master(0, 4);
    let first = cluster.first_owner();
    let mut script = Script::default();
    script.add(first, Trouble::Paused, FAULTS_BEGIN..8 * SECOND);
    script.add(first, Trouble::Leaves, 75 * SECOND..80 * SECOND);
    script.run_to(&mut cluster, 80 * SECOND).unwrap();
    let failed = SwitchCause::Failed;
    assert_eq!(
        cluster.switches_at((first + 1) % 4)[..3],
        [failed(Reason::Unresponsive), SwitchCause::Recovered, failed(Reason::Going)]
    );
}

#[test]
fn the_first_client_is_not_sent_to_a_node_that_was_dead_before_it_asked() {
    let mut cluster = Cluster::for_script(0, 3);
    cluster.start_redis(Clients::default());
    let first = cluster.first_owner();
    let other = (first + 1) % 3;
    cluster.crash(first);
    cluster.run_for(5 * SECOND).unwrap();
    assert_eq!(cluster.ask_master(other), Some(MasterAnswer::Pending));
    cluster.run_for(400 * MS).unwrap();
    assert!(cluster.masters()[&other].is_some_and(|master| master != first));
    assert_eq!(cluster.switches_at(other), []);
}

/// A ring in which only the first two nodes have run for ten seconds.
fn two_survivors_of(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_master(0, nodes);
    cluster.run_to(FAULTS_BEGIN).expect("the ring starts");
    for index in 2..nodes {
        cluster.crash(index);
    }
    cluster.run_for(10 * SECOND).expect("the survivors break no rule");
    cluster
}

#[test]
fn half_of_a_ring_still_names_a_master() {
    let answer = two_survivors_of(4).ask_master(0);
    std::assert_matches!(&answer, Some(MasterAnswer::Known(master)) if index_of(master.id) < 2);
}

#[test]
fn a_minority_of_several_nodes_closes_its_connections_only_once() {
    let mut cluster = two_survivors_of(6);
    assert_eq!(cluster.ask_master(0), Some(MasterAnswer::CutOff));
    assert_eq!(cluster.closes_at(0).count(), 1);
}
