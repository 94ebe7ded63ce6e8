//! Sentinels that are asked for one name, while one node or link at a time fails.

use crate::network::{Fault, Network, Trouble, ms};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::testing::ring_of;
use thrifty_redis::sentinel::{
    Action, CHECK_TIMEOUT, Failures, Fitness, Health, Now, RETURN_AFTER_MS, Sentinel, TICK,
};

const NAME: Bytes = Bytes::from_static(b"mymaster");

const RETURN_AFTER: Duration = ms(RETURN_AFTER_MS);

/// All nodes have left a master that fails within this time.
const SWITCHED: Duration = ms(3_000);

/// The longest time for which nodes without a fault name different masters.
const DISAGREEMENT: Duration = ms(1_500);

/// Gossip reports a dead node after this time.
const GOSSIP: Duration = ms(3_000);

/// Stands for a node whose links work, and that isn't ready.
const UNFIT: Trouble = Trouble::Slow(Duration::ZERO);

struct Node {
    sentinel: Sentinel,
    /// When a client asks it first.
    asked_at: Moment,
    /// What that client believes, by the answer and the announcements.
    master: Option<NodeId>,
}

struct World {
    network: Network<Failures, Health>,
    layout: Layout,
    nodes: BTreeMap<NodeId, Node>,
    /// When the nodes have last agreed, and on whom.
    agreed: (Moment, NodeId),
    /// The nodes that have closed their connections in the last step.
    closed: Vec<NodeId>,
}

fn now(steady: Moment) -> Now {
    Now { steady, ring_ms: 1_000_000 + steady.as_millis() as u64 }
}

pub(crate) fn run(seed: u64) -> Result<(), String> {
    let (mut network, count) = (Network::new(seed, CHECK_TIMEOUT), 3 + u128::from(seed % 4));
    let (layout, mut at) = (ring_of(count, 3, 4), network.now + ms(2_000));
    let first = layout.primary(layout.segment(&NAME)).unwrap();
    for _ in 0..2 {
        let node = if network.rng.below(2) == 0 { first } else { network.any_of(count) };
        let other = Trouble::CutFrom(NodeId(node.0 % count + 1));
        let troubles = [Trouble::Killed, Trouble::Vanished, Trouble::Paused, Trouble::CutOff, UNFIT, other];
        let (trouble, during) = (troubles[network.rng.below(6) as usize], at..at + network.time(100..8_000));
        at = during.end + network.time(4_000..10_000);
        network.faults.push(Fault { node, trouble, during });
    }
    let node = |id| {
        // Two nodes have clients from the start, so one of them sees each fault.
        let asked_at = network.now + if id > 2 { network.time(0..30_000) } else { Duration::ZERO };
        (NodeId(id), Node { sentinel: Sentinel::new(NodeId(id)), asked_at, master: None })
    };
    let nodes = (1..=count).map(node).collect();
    let mut world = World { agreed: (network.now, first), network, layout, nodes, closed: Vec::new() };
    while world.network.now < at + RETURN_AFTER {
        world.step();
        world
            .check()
            .map_err(|why| format!("{why} at {:?}; {}", world.network.now, world.network.history()))?;
    }
    match world.nodes.values().all(|node| node.master == Some(first)) {
        true => Ok(()),
        false => Err(format!("the first owner is not the master in the end; {}", world.network.history())),
    }
}

impl World {
    fn step(&mut self) {
        let World { network, layout, nodes, closed, .. } = self;
        let unfit = Vec::from_iter(layout.ids().filter(|id| network.troubles(*id).any(|it| it == UNFIT)));
        let fitness = |id| if unfit.contains(&id) { Fitness::Unfit } else { Fitness::Fit };
        let ended = network.step(|_, to, failures, at| {
            Some(nodes.get_mut(&to)?.sentinel.check(&failures, fitness(to), now(at)))
        });
        let (at, mut woken) = (network.now, BTreeSet::new());
        for (from, to, _, health) in ended {
            nodes.get_mut(&from).unwrap().sentinel.answered(to, health, now(at));
            woken.insert(from);
        }
        let is_reported =
            |it: &&Fault| it.ends_process() && (it.during.start + GOSSIP..it.during.end).contains(&at);
        let dead = Vec::from_iter(network.faults.iter().filter(is_reported).map(|it| it.node));
        for (id, node) in nodes {
            if network.is_dead(*id) {
                (node.sentinel, node.master) = (Sentinel::new(*id), None);
            }
            if !network.runs(*id) || !woken.contains(id) && at.as_millis() % TICK.as_millis() != 0 {
                continue;
            }
            if at >= node.asked_at && node.master.is_none() {
                node.master = node.sentinel.ask(&NAME, at);
            }
            for action in node.sentinel.step(layout, fitness(*id), |id| dead.contains(&id), now(at)) {
                match action {
                    Action::Check(to) => network.call(*id, to, node.sentinel.failures().clone()),
                    Action::Switch { to, .. } => node.master = Some(to),
                    Action::Close => closed.push(*id),
                    Action::Down(..) => {}
                }
            }
        }
    }

    fn check(&mut self) -> Result<(), String> {
        let (network, at) = (&self.network, self.network.now);
        let is_working = |id: &NodeId| {
            let may_fail =
                |it: &Fault| it.node == *id && !it.ends_process() || it.trouble == Trouble::CutFrom(*id);
            !network
                .faults
                .iter()
                .any(|it| may_fail(it) && (it.during.start..it.during.end + DISAGREEMENT).contains(&at))
        };
        if let Some(id) = self.closed.drain(..).find(is_working) {
            return Err(format!("{id} closes its connections although it works"));
        }
        let is_well = |id: NodeId| network.troubles(id).all(|it| matches!(it, Trouble::CutFrom(_)));
        let named = self.nodes.iter().filter(|(id, _)| is_well(**id)).filter_map(|(_, node)| node.master);
        let (named, (agreed_at, before)) = (Vec::from_iter(BTreeSet::from_iter(named)), self.agreed);
        let [master] = named[..] else {
            let is_late = !named.is_empty() && at > agreed_at + DISAGREEMENT;
            return if is_late { Err(format!("the nodes name {} masters", named.len())) } else { Ok(()) };
        };
        self.agreed = (at, master);
        let is_whole = |it: &Fault| !matches!(it.trouble, Trouble::CutFrom(_));
        let long = |it: &&Fault| it.node == master && it.during.start + SWITCHED < it.during.end.min(at);
        let has_failed =
            network.faults.iter().filter(long).any(|it| at + SWITCHED < it.during.end + RETURN_AFTER);
        // A broken link counts against both its ends, and then all nodes may have had a failure.
        if has_failed && network.faults.iter().all(is_whole) {
            return Err(format!("{master} is the master although it has failed"));
        }
        let is_near = |it: &&Fault| it.during.start < at && at < it.during.end + RETURN_AFTER + SWITCHED;
        let concerns = |it: &Fault| [before, master].contains(&it.node) || !is_whole(it);
        match master == before || network.faults.iter().filter(is_near).any(concerns) {
            true => Ok(()),
            false => Err(format!("{master} replaces {before} for no reason")),
        }
    }
}
