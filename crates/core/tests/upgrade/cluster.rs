//! A run with random faults. Most of them hit a node right after it has sent a record, or has ended its merge.

use crate::checker::{Checker, Event};
use crate::driver::Network;
use crate::node::{Disk, Process};
use crate::past::Past;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::ring::census::Vitals;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::membership::{Message, Output};
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Segment;
use thrifty_core::ring::transition::Report;

const STEP: Duration = Duration::from_millis(50);

/// Then all nodes run this program, and no more faults come.
const FAULTS_END: Moment = Moment::from_secs(20);

/// By then the upgrade must have ended.
const DEADLINE: Moment = Moment::from_secs(120);

/// The most steps of a merge in one step of the run.
const MAX_POLLS: u64 = 40;

struct Cluster {
    rng: Rng,
    network: Network,
    disks: BTreeMap<NodeId, Disk>,
    processes: BTreeMap<NodeId, Process>,
    /// When each node starts, or starts again with this program.
    starts: BTreeMap<NodeId, Moment>,
    /// The nodes that have never run this program.
    old: BTreeSet<NodeId>,
    /// Until when the merge of each node makes no progress.
    stalls: BTreeMap<NodeId, Moment>,
    /// When each message arrives, its sender and its receiver.
    messages: Vec<(Moment, NodeId, NodeId, Message)>,
    /// A second damage could take both copies of an acknowledged write.
    may_damage: bool,
    has_operator: bool,
    /// The average number of pages that a source sends before it has a fault.
    pages_per_fault: u64,
    checker: Checker,
}

/// Runs until all members have logs. Panics if a check fails.
pub(crate) fn run(seed: u64) -> BTreeSet<Event> {
    let mut cluster = Cluster::new(Rng::new(seed));
    while !cluster.is_upgraded() {
        assert!(cluster.now() < DEADLINE, "the upgrade doesn't end");
        cluster.step();
    }
    for id in cluster.members() {
        cluster.disks[&id].engine.crash(0).unwrap();
        cluster.checker.check_node(id, &cluster.disks);
    }
    cluster.checker.events
}

impl Cluster {
    fn new(mut rng: Rng) -> Self {
        let (past, disks) = Past::new(&mut rng);
        let mut cluster = Cluster {
            network: Network::default(),
            old: disks.keys().copied().collect(),
            disks,
            processes: BTreeMap::new(),
            starts: BTreeMap::new(),
            stalls: BTreeMap::new(),
            messages: Vec::new(),
            may_damage: rng.below(2) == 0,
            has_operator: rng.below(2) == 0,
            pages_per_fault: rng.pick(&[3, 12]),
            checker: Checker::new(past),
            rng,
        };
        for id in cluster.old.clone() {
            let start = if cluster.one_in(5) { cluster.soon(FAULTS_END) } else { Moment::ZERO };
            cluster.starts.insert(id, start);
            if cluster.one_in(2) {
                cluster.processes.insert(id, Process::start(id, &cluster.disks[&id], true, &cluster.network));
            }
        }
        cluster
    }

    fn now(&self) -> Moment {
        self.network.state().now
    }

    /// Whether a fault with this chance happens.
    fn one_in(&mut self, count: u64) -> bool {
        self.now() < FAULTS_END && self.rng.below(count) == 0
    }

    /// A moment within this time.
    fn soon(&mut self, within: Duration) -> Moment {
        self.now() + Duration::from_millis(self.rng.below(within.as_millis() as u64))
    }

    /// The members of the newest layout.
    fn members(&self) -> Vec<NodeId> {
        self.disks
            .values()
            .map(|disk| &disk.layout)
            .max_by_key(|layout| layout.epoch)
            .unwrap()
            .ids()
            .collect()
    }

    fn is_upgraded(&self) -> bool {
        self.members().iter().all(|id| self.disks[id].layout.has_logs() && self.processes.contains_key(id))
    }

    fn step(&mut self) {
        self.network.state().now += STEP;
        let now = self.now();
        let due = self.starts.extract_if(.., |_, at| *at <= now || now >= FAULTS_END);
        for (id, _) in Vec::from_iter(due) {
            self.start(id);
        }
        for (_, from, to, message) in Vec::from_iter(self.messages.extract_if(.., |(at, ..)| *at <= now)) {
            let network = self.network.clone();
            let Some(process) = self.processes.get_mut(&to) else { continue };
            let outputs = process.membership.handle(from, message, now, &|id| network.liveness(id));
            self.carry_out(to, outputs);
        }
        for id in Vec::from_iter(self.disks.keys().copied()) {
            self.tick(id);
            self.merge(id);
            if self.one_in(1000) {
                self.strike(id);
            }
        }
    }

    fn start(&mut self, id: NodeId) {
        self.old.remove(&id);
        self.processes.remove(&id);
        self.processes.insert(id, Process::start(id, &self.disks[&id], false, &self.network));
        if self.disks[&id].layout.has_logs() {
            self.checker.check_node(id, &self.disks);
        }
    }

    /// Gives a node the time and what gossip says. An operator may ask it to go on without those that are down.
    fn tick(&mut self, me: NodeId) {
        let (now, network) = (self.now(), self.network.clone());
        let is_asked = self.has_operator && self.one_in(40);
        let replicas = network.state().replicas.clone();
        let Some(Process { membership, is_old, .. }) = self.processes.get_mut(&me) else { return };
        let mut outputs = Vec::new();
        for (id, replica) in replicas {
            let lost = Arc::new(replica.lost_segments());
            membership.hear_vitals(id, Some(Vitals { lost, ..Vitals::default() }));
            if replica.layout().epoch < membership.layout().epoch {
                membership.meet(id, replica.layout().epoch, &mut outputs);
            }
        }
        if is_asked {
            let down = membership.layout().ids().filter(|id| network.liveness(*id) == Liveness::Down);
            let down = BTreeSet::from_iter(down);
            self.checker.named.extend(&down);
            membership.ask_upgrade_without(down);
        }
        if *is_old {
            let report =
                Message::Report(Report { installed: membership.layout().epoch, ..Report::default() });
            let claimant = membership.claimant(&|id| network.liveness(id)).filter(|id| *id != me);
            outputs.extend(claimant.map(|id| Output::Send(id, report)));
        } else if !membership.layout().has_logs() {
            // With logs, the ring would go on to remove members and to move segments.
            outputs.extend(membership.tick(now, &|id| network.liveness(id)));
        }
        self.carry_out(me, outputs);
    }

    fn merge(&mut self, id: NodeId) {
        if self.stalls.get(&id).is_some_and(|until| self.now() < *until) {
            return;
        }
        if self.one_in(4) {
            return self.stall(id, Duration::from_millis(500));
        }
        for _ in 0..self.rng.below(MAX_POLLS) {
            let has_ended = self.processes.get_mut(&id).and_then(Process::poll).is_some();
            if has_ended && self.one_in(3) {
                self.tick(id);
                self.strike(id);
            }
            let source = self.network.state().last_source.take();
            if let Some(source) = source.filter(|_| self.one_in(self.pages_per_fault)) {
                self.strike(source);
            }
        }
    }

    /// Lets the merge of a node wait. The node still serves the others.
    fn stall(&mut self, id: NodeId, within: Duration) {
        let until = self.soon(within);
        self.stalls.insert(id, until);
    }

    /// Ends a process. The power may go, too, and the disk may be damaged.
    fn strike(&mut self, id: NodeId) {
        if self.processes.remove(&id).is_none() {
            return;
        }
        let engine = self.disks[&id].engine.clone();
        if self.rng.below(4) > 0 {
            engine.crash(self.rng.below(engine.unsynced() as u64 + 1) as usize).unwrap();
        }
        if self.may_damage && self.one_in(2) {
            self.may_damage = !self.disks[&id].damage(id, Segment(self.rng.below(4) as u16));
        }
        let outage = if self.one_in(4) { FAULTS_END } else { 4 * STEP };
        let start = self.soon(outage);
        self.starts.insert(id, start);
    }

    fn carry_out(&mut self, me: NodeId, outputs: Vec<Output>) {
        for output in outputs {
            let Some(process) = self.processes.get(&me) else { return };
            match output {
                Output::Persist => self.disks.get_mut(&me).unwrap().vote = process.membership.vote().clone(),
                Output::Send(to, message) => self.send(me, to, message),
                Output::Install(layout) => self.install(me, layout),
                // Gossip brings the layouts, and the rest is for the log.
                Output::Pull(_)
                | Output::Join(..)
                | Output::AllStop
                | Output::GaveUp(..)
                | Output::NoMajority => {}
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if self.one_in(10) {
            let late = self.soon(Duration::from_secs(2));
            self.messages.push((late, from, to, message.clone()));
        }
        if !self.one_in(10) {
            self.messages.push((self.now(), from, to, message));
        }
    }

    fn install(&mut self, me: NodeId, layout: Arc<Layout>) {
        self.checker.check_layout(&layout, &self.old);
        let now = self.now();
        let process = self.processes.get_mut(&me).unwrap();
        // The earlier program refuses the layout, and the end of a transition takes some nodes out.
        if process.is_old || !layout.is_member(me) {
            self.processes.remove(&me);
            return;
        }
        let disk = self.disks.get_mut(&me).unwrap();
        (disk.layout, disk.vote) = (layout.clone(), Default::default());
        process.apply(&layout);
        process.membership.installed(layout.clone(), now);
        if layout.has_logs() {
            self.checker.check_node(me, &self.disks);
        } else if self.one_in(3) {
            self.stall(me, Duration::from_secs(3));
        }
    }
}
