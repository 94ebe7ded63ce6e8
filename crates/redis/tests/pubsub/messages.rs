//! Publishers and subscribers at all nodes, and what each subscriber must get.

use crate::network::{Fault, Network, STEP, Trouble, ms};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::testing::{member, ring_of};
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{
    Ack, Broadcast, CONTACT, Failure, LATE, Missed, Push, Subscribers, TIMEOUT,
};

/// How long clients publish and subscribe, and how long the run goes on after that.
const BUSY: Duration = ms(30_000);
const REST: Duration = ms(20_000);

/// With one fault at a time, a subscriber that has missed a message is disconnected within this time.
const NOTICED: Duration = TIMEOUT.saturating_add(CONTACT);

/// The longest round trip without faults.
const ROUND_TRIP: Duration = ms(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scene {
    /// Each message counts all its subscribers.
    Calm,
    /// One node at a time dies and starts again. No other one disconnects a subscriber.
    Crashes,
    /// One node or link at a time fails. No other publisher waits for it, and a loss is noticed soon.
    OneFault,
    /// The same, but each node dies soon after one of its links is cut.
    DeathBehindCut,
    /// A node joins, and the others get its layout at different times.
    Join,
    /// All of that at once.
    Chaos,
}

struct Published {
    node: NodeId,
    client: u64,
    at: Moment,
    result: Option<(Moment, Result<u64, Failure>)>,
}

#[derive(Default)]
struct Subscriber {
    confirmed_at: Moment,
    /// The numbers of its messages, with when they came.
    got: Vec<(usize, Moment)>,
    /// When it has ended, and why if its node has disconnected it.
    end: Option<(Moment, Option<Missed>)>,
}

/// The subscribers of a node, also the former ones.
#[derive(Default)]
struct Clients {
    now: Moment,
    all: Vec<Subscriber>,
}

impl Clients {
    fn connected(&mut self) -> impl Iterator<Item = &mut Subscriber> {
        self.all.iter_mut().filter(|it| it.end.is_none())
    }

    fn end(&mut self, why: Option<Missed>) {
        let now = self.now;
        self.connected().for_each(|it| it.end = Some((now, why)));
    }
}

impl Subscribers for Clients {
    fn is_empty(&self) -> bool {
        self.all.iter().all(|it| it.end.is_some())
    }

    fn deliver(&mut self, message: &Message) -> u32 {
        let got = (usize::from_be_bytes(message.channel[..].try_into().unwrap()), self.now);
        self.connected().map(|it| it.got.push(got)).count() as u32
    }

    fn disconnect(&mut self, why: Missed) {
        self.end(Some(why));
    }
}

struct Node {
    /// `None` while it is dead, or not in the ring yet.
    broadcast: Option<Broadcast<usize>>,
    clients: Clients,
    /// When it gets the layout with the new member.
    learns_at: Moment,
    has_learned: bool,
    wants_to_subscribe: bool,
    step_at: Option<Moment>,
}

struct World {
    scene: Scene,
    network: Network<Push, Ack>,
    /// Before and after the join.
    layouts: [Layout; 2],
    nodes: BTreeMap<NodeId, Node>,
    published: Vec<Published>,
    busy_until: Moment,
}

pub(crate) fn run(scene: Scene, seed: u64) -> Result<(), String> {
    let mut world = World::new(scene, seed);
    while world.network.now < world.busy_until + REST {
        world.step();
    }
    let checked = world.check_publishers().and_then(|()| world.check_subscribers());
    checked.map_err(|why| format!("{scene:?}: {why}; {}", world.network.history()))
}

impl World {
    fn new(scene: Scene, seed: u64) -> Self {
        let (mut network, count) = (Network::new(seed, TIMEOUT), 3 + u128::from(seed % 3));
        let (began, mut at) = (network.now, network.now + ms(2_000));
        while at < began + BUSY && !matches!(scene, Scene::Calm | Scene::Join) {
            let node = network.any_of(count);
            let other = NodeId(node.0 % count + 1);
            let slow = Trouble::Slow(network.time(50..1_500));
            let troubles = [
                Trouble::Killed,
                Trouble::Vanished,
                Trouble::Paused,
                Trouble::CutOff,
                Trouble::CutFrom(other),
            ];
            let troubles = [&troubles[..], &[slow, Trouble::Lossy]].concat();
            let trouble = troubles[network.rng.below(if scene == Scene::Crashes { 2 } else { 7 }) as usize];
            let longest = [500, 3_000, 12_000][network.rng.below(3) as usize];
            let during = at..at + network.time(10..longest);
            at = if scene == Scene::Chaos { at + network.time(0..3_000) } else { during.end + NOTICED };
            if scene == Scene::DeathBehindCut {
                let dies = during.start + network.time(0..1_000);
                network.faults.push(Fault {
                    node,
                    trouble: Trouble::CutFrom(other),
                    during: during.start..dies,
                });
                network.faults.push(Fault {
                    node,
                    trouble: Trouble::Vanished,
                    during: dies..during.end + ms(1_000),
                });
                at += ms(1_000);
            } else {
                network.faults.push(Fault { node, trouble, during });
            }
        }
        let (ring, joins) = (ring_of(count, 3, 4), matches!(scene, Scene::Join | Scene::Chaos));
        let joined = ring.dual(&[member(count + 1)], &BTreeSet::new()).unwrap();
        let node = |id| {
            let learns_at = if joins { began + ms(5_000) + network.time(0..1_500) } else { Moment::MAX };
            let (broadcast, clients, has_learned, wants_to_subscribe, step_at) = Default::default();
            (NodeId(id), Node { broadcast, clients, learns_at, has_learned, wants_to_subscribe, step_at })
        };
        let nodes = (1..=count + 1).map(node).collect();
        World {
            scene,
            network,
            layouts: [ring, joined],
            nodes,
            published: Vec::new(),
            busy_until: began + BUSY,
        }
    }

    fn step(&mut self) {
        let World { network, nodes, .. } = self;
        nodes.values_mut().for_each(|node| node.clients.now = network.now + STEP);
        let ended = network.step(|from, to, push, now| {
            let Node { broadcast, clients, step_at, .. } = nodes.get_mut(&to).unwrap();
            *step_at = Some(now);
            Some(broadcast.as_mut()?.receive(from, push, now, clients))
        });
        for (from, to, sent_at, ack) in ended {
            let Node { broadcast, clients, step_at, .. } = nodes.get_mut(&from).unwrap();
            *step_at = Some(network.now);
            broadcast.as_mut().unwrap().answered((to, sent_at), ack, network.now, clients);
        }
        (1..=self.nodes.len() as u128).for_each(|id| self.step_node(NodeId(id)));
    }

    fn step_node(&mut self, id: NodeId) {
        let World { network, layouts, nodes, published, .. } = self;
        let (now, node) = (network.now, nodes.get_mut(&id).unwrap());
        let layout = &layouts[usize::from(now >= node.learns_at)];
        if network.is_dead(id) || !layout.is_member(id) {
            node.broadcast = None;
            return node.clients.end(None);
        }
        if !network.runs(id) {
            return;
        }
        if node.broadcast.is_none() || !node.has_learned && now >= node.learns_at {
            node.broadcast.get_or_insert_with(|| Broadcast::new(id, network.rng.next())).install(layout);
            (node.has_learned, node.wants_to_subscribe, node.step_at) =
                (now >= node.learns_at, true, Some(now));
        }
        let broadcast = node.broadcast.as_mut().unwrap();
        if now < self.busy_until && network.rng.below(40) == 0 {
            let (number, client) = (published.len(), network.rng.below(2));
            let channel = number.to_be_bytes().to_vec().into();
            broadcast.publish(client, vec![Message { channel, payload: "".into() }], number);
            published.push(Published { node: id, client, at: now, result: None });
            node.step_at = Some(now);
        }
        match network.rng.below(4_000) {
            0 if now < self.busy_until => node.clients.end(None),
            1..20 if node.clients.is_empty() => node.wants_to_subscribe = true,
            20 => node.wants_to_subscribe = true,
            _ => {}
        }
        if node.wants_to_subscribe {
            node.step_at = node.step_at.filter(|_| broadcast.polls(now, &node.clients)).or(Some(now));
            if broadcast.may_confirm(now) {
                node.clients.all.push(Subscriber { confirmed_at: now, ..Subscriber::default() });
                node.wants_to_subscribe = false;
            }
        }
        if node.step_at.is_some_and(|at| now >= at) {
            let output = broadcast.step(now, &mut node.clients);
            node.step_at = output.pause.map(|pause| now + pause);
            output.pushes.into_iter().for_each(|(to, push)| network.call(id, to, push));
            output
                .ended
                .into_iter()
                .for_each(|(number, result)| published[number].result = Some((now, result)));
        }
    }

    /// The faults that overlap this time.
    fn faults(&self, from: Moment, to: Moment) -> impl Iterator<Item = &Fault> {
        self.network.faults.iter().filter(move |it| it.during.start <= to && from <= it.during.end)
    }

    fn check_publishers(&self) -> Result<(), String> {
        let mut counts = vec![0; self.published.len()];
        self.nodes
            .values()
            .flat_map(|node| &node.clients.all)
            .flat_map(|it| &it.got)
            .for_each(|it| counts[it.0] += 1);
        for (number, Published { node, at, result, .. }) in self.published.iter().enumerate() {
            let near = || self.faults(at.saturating_sub(2 * TIMEOUT), *at + TIMEOUT);
            let is_hit = near().any(|it| it.node == *node || it.trouble == Trouble::CutFrom(*node));
            let is_sure = !is_hit && !matches!(self.scene, Scene::Join | Scene::Chaos);
            let mut earlier = self.published[..number].iter().rev().filter(|it| it.node == *node);
            let last = earlier.find(|it| it.result.is_some_and(|(ended, _)| ended + ROUND_TRIP < *at));
            let is_known_to_hang = |it: &Fault| {
                it.trouble == Trouble::Paused && last.is_some_and(|last| it.during.start < last.at)
            };
            let is_avoided =
                self.faults(*at, *at).any(|it| is_known_to_hang(it) && *at + LATE < it.during.end);
            let is_wrong = match *result {
                None => !self.faults(*at, Moment::MAX).any(|it| it.node == *node && it.ends_process()),
                Some((_, Err(_))) => is_sure,
                Some((ended, Ok(count))) => {
                    let waited = if is_avoided { ms(20) } else { LATE + ms(20) };
                    let is_slow = is_sure && ended > *at + 2 * ROUND_TRIP + waited;
                    is_slow || count > counts[number] || self.scene == Scene::Calm && count < counts[number]
                }
            };
            if is_wrong {
                return Err(format!(
                    "a message of {node} at {at:?} with {} subscribers got {result:?}",
                    counts[number]
                ));
            }
        }
        Ok(())
    }

    fn check_subscribers(&self) -> Result<(), String> {
        for (id, node) in &self.nodes {
            for subscriber in &node.clients.all {
                let since = subscriber.confirmed_at;
                self.check_subscriber(*id, subscriber)
                    .map_err(|why| format!("at {id} since {since:?}: {why}"))?;
            }
            if node.broadcast.is_some() && node.clients.is_empty() {
                return Err(format!("{id} confirms no subscription in the end"));
            }
        }
        Ok(())
    }

    fn check_subscriber(
        &self,
        id: NodeId,
        Subscriber { confirmed_at, got, end }: &Subscriber,
    ) -> Result<(), String> {
        let is_cut_off = |it: &Fault| it.node == id && it.trouble == Trouble::CutOff;
        if self.faults(*confirmed_at, *confirmed_at).any(|it| {
            is_cut_off(it) && it.during.start + CONTACT < *confirmed_at && *confirmed_at < it.during.end
        }) {
            return Err("it was confirmed while its node was cut off".into());
        }
        let mut last = BTreeMap::new();
        for (number, at) in got {
            let Published { node, client, at: sent_at, .. } = &self.published[*number];
            // A client's connection ends with its node.
            let lives = self
                .faults(Moment::ZERO, *sent_at)
                .filter(|it| it.node == *node && it.ends_process())
                .count();
            if last.insert((node, client, lives), number) >= Some(number) {
                return Err(format!("message {number} comes again or out of order at {at:?}"));
            }
        }
        if let Some((at, Some(why))) = end {
            // After a restart, a push to its former process may still hold up the next one.
            let is_hit = |it: &Fault| it.node == id || !it.ends_process() && it.trouble != Trouble::Paused;
            if self.scene != Scene::Chaos && !self.faults(at.saturating_sub(NOTICED), *at).any(is_hit) {
                return Err(format!("it is disconnected at {at:?} for no reason: {why:?}"));
            }
        }
        let got = BTreeSet::from_iter(got.iter().map(|(number, _)| *number));
        for (_, Published { node, at, result, .. }) in
            self.published.iter().enumerate().filter(|it| !got.contains(&it.0))
        {
            let Some((acknowledged, Ok(_))) = result.filter(|_| at > confirmed_at) else { continue };
            // The majority that knew the gap had two nodes at least.
            let died = |is_own| {
                self.faults(*at, Moment::MAX).any(|it| (it.node == *node) == is_own && it.ends_process())
            };
            let wakes = self
                .faults(*at, acknowledged + NOTICED)
                .filter(|it| it.node == id && it.trouble == Trouble::Paused);
            let due = wakes.map(|it| it.during.end).fold(acknowledged + NOTICED, Moment::max);
            let is_noticed = match self.scene {
                Scene::Chaos => end.is_some() || died(true) && died(false),
                _ => end.is_some_and(|(ended, _)| ended <= due),
            };
            if !is_noticed {
                return Err(format!("it lacks the message of {node} at {at:?}, and has ended {end:?}"));
            }
        }
        Ok(())
    }
}
