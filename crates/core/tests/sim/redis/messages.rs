//! Publishers and subscribers at all nodes, and what each of them must get.

use super::clients::{Clients, Published, Reply, Subscriber};
use super::script::{Fault, ROUND_TRIP, Script, Trouble};
use super::{CLIENT_TICK, Redis, first_failure, micros, sentinels};
use crate::cluster::Cluster;
use crate::env::{MS, Micros, SECOND};
use crate::faults::Fault as RandomFault;
use crate::schedule::Schedule;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_redis::heartbeat::CONTACT_TIMEOUT;
use thrifty_redis::pubsub::broadcast::{LATE, Subscribers, TIMEOUT};

/// How long clients publish and subscribe in a scripted run.
const BUSY_TIME: Micros = 25 * SECOND;

/// With one fault at a time, a subscriber that has missed a message is disconnected within this time. Its node
/// hears of the gap before it is cut off, and looks at its deadline with each tick.
const NOTICE_TIME: Micros = micros(CONTACT_TIMEOUT) + micros(TIMEOUT) + 200 * MS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scene {
    /// Each message counts all its subscribers.
    Calm,
    /// One node at a time dies and starts again. No other one disconnects a subscriber.
    Crashes,
    /// One node or link at a time fails. No other publisher waits for it, and a loss is noticed soon.
    OneFault,
    /// The same, but each node dies soon after one of its links is cut.
    DeathBehindCut,
    /// A node joins and another one leaves, while a third one gets the layouts late.
    Join,
    /// The random faults of the other runs: all of that at once, with lost packets, failing disks and wrong clocks.
    Chaos,
}

const SCENES: [Scene; 8] = [
    Scene::Calm,
    Scene::OneFault,
    Scene::Chaos,
    Scene::DeathBehindCut,
    Scene::Join,
    Scene::OneFault,
    Scene::Chaos,
    Scene::Crashes,
];

pub(super) fn run(seed: u64) -> Result<(), String> {
    let scene = SCENES[seed as usize % SCENES.len()];
    let mut script = Script::default();
    let ran = if scene == Scene::Chaos { run_chaos(seed) } else { run_script(scene, seed, &mut script) };
    let checked = ran.and_then(|cluster| History { scene, script: &script, redis: cluster.redis() }.check());
    checked.map_err(|why| format!("{scene:?}: {why}; {:?}", script.faults))
}

fn run_script(scene: Scene, seed: u64, script: &mut Script) -> Result<Cluster, String> {
    let nodes = 3 + (seed % 3) as usize;
    let mut cluster = Cluster::for_script(seed, nodes);
    if scene == Scene::OneFault {
        cluster.env.plan.doubled = 20;
    }
    cluster.start_redis(Clients { busy_until: BUSY_TIME, subscribe_at: u32::MAX, ..Clients::default() });
    write_script(scene, nodes, &mut Rng::new(seed), script);
    let last = script.faults.iter().map(|fault| fault.during.end).fold(BUSY_TIME, Micros::max);
    script.run_to(&mut cluster, last + NOTICE_TIME + SECOND)?;
    Ok(cluster)
}

fn write_script(scene: Scene, nodes: usize, rng: &mut Rng, script: &mut Script) {
    let mut at = 2 * SECOND;
    while at < BUSY_TIME {
        let node = rng.below(nodes as u64) as usize;
        let other = (node + 1) % nodes;
        let longest = rng.pick(&[500 * MS, 3 * SECOND, 12 * SECOND]);
        let mut end = at + rng.range(10 * MS, longest);
        match scene {
            Scene::Calm | Scene::Chaos => return,
            Scene::Crashes => script.add(node, Trouble::Dead, at..end),
            Scene::OneFault => {
                let distant = Trouble::Distant(rng.range(100 * MS, 3 * SECOND));
                let clock = Trouble::WrongClock(rng.pick(&[-10_000, 10_000, 7_200_000]));
                let cut = Trouble::CutFrom(other);
                let troubles =
                    [Trouble::Dead, Trouble::Paused, Trouble::CutOff, Trouble::Mute, cut, distant, clock];
                script.add(node, rng.pick(&troubles), at..end);
            }
            Scene::DeathBehindCut => {
                let dies = at + rng.range(MS, SECOND);
                end += SECOND;
                script.add(node, Trouble::CutFrom(other), at..dies);
                script.add(node, Trouble::Dead, dies..end);
            }
            Scene::Join => {
                script.add(node, Trouble::Deaf, at..at + rng.range(SECOND, 4 * SECOND));
                script.add(node, Trouble::SeesJoin, at..BUSY_TIME);
                return script.add(other, Trouble::Leaves, BUSY_TIME / 2..BUSY_TIME);
            }
        }
        at = end + NOTICE_TIME;
    }
}

fn run_chaos(seed: u64) -> Result<Cluster, String> {
    // A ring that lives for days would take too long, and a forced removal may leave two rings.
    let fits = |cluster: &Cluster| {
        let plan = &cluster.env.plan;
        plan.tick < SECOND && plan.weights.iter().all(|(fault, _)| *fault != RandomFault::ForcedRemoval)
    };
    let schedule = |seed| Schedule { clients: Some(Vec::new()), ..Schedule::of(seed) };
    let mut clusters = (seed << 8..).map(|seed| Cluster::new(&schedule(seed), false));
    let mut cluster = clusters.find(fits).expect("there is no last seed");
    cluster.start_redis(Clients {
        busy_until: cluster.env.plan.duration,
        subscribe_at: u32::MAX,
        follow_master: true,
        ask_everywhere: true,
        ..Clients::default()
    });
    cluster.run()?;
    cluster.run_for(NOTICE_TIME + SECOND)?;
    sentinels::await_agreement(&mut cluster)?;
    Ok(cluster)
}

/// What has happened in a run.
struct History<'a> {
    scene: Scene,
    script: &'a Script,
    redis: &'a Redis,
}

impl Redis {
    pub(super) fn subscribers(&self) -> impl Iterator<Item = &Subscriber> {
        self.nodes.values().flat_map(|node| &node.subscribers.all).chain(&self.clients.former)
    }
}

impl History<'_> {
    fn check(&self) -> Result<(), String> {
        let mut deliveries = vec![0; self.redis.clients.published.len()];
        for subscriber in self.redis.subscribers() {
            let checks = self
                .check_confirmation(subscriber)
                .and_then(|()| self.check_order(subscriber))
                .and_then(|()| self.check_disconnection(subscriber))
                .and_then(|()| self.check_losses(subscriber));
            let Subscriber { node, confirmed_at, epoch, .. } = subscriber;
            checks.map_err(|why| {
                format!("the subscriber at {node} since {confirmed_at} in epoch {epoch}: {why}")
            })?;
            for (number, _) in &subscriber.got {
                deliveries[*number] += 1;
            }
        }
        for (number, count) in deliveries.into_iter().enumerate() {
            let Published { node, at, reply, .. } = &self.redis.clients.published[number];
            if !self.is_reply_right(number, count) {
                return Err(format!("a message of {node} at {at} with {count} subscribers got {reply:?}"));
            }
        }
        match self.redis.nodes.iter().find(|(_, node)| node.subscribers.is_empty()) {
            Some((index, _)) => Err(format!("{index} confirms no subscription in the end")),
            None => Ok(()),
        }
    }

    fn is_reply_right(&self, number: usize, deliveries: u64) -> bool {
        let message = &self.redis.clients.published[number];
        let Some(reply) = message.reply else {
            return self.redis.deaths.iter().any(|(at, node)| *node == message.node && *at >= message.at);
        };
        let Ok(count) = reply.result else { return !self.is_undisturbed(message) };
        if count > deliveries || self.scene == Scene::Calm && count < deliveries {
            return false;
        }
        // A push may wait for the one before it, and so may the one that tells a gap.
        let mut allowed = 4 * ROUND_TRIP;
        if !self.knows_of_pause(number) {
            allowed += micros(LATE) + CLIENT_TICK;
        }
        !self.is_undisturbed(message) || reply.at <= message.at + allowed
    }

    /// Whether no fault has concerned the publisher's own node or links.
    fn is_undisturbed(&self, message: &Published) -> bool {
        if matches!(self.scene, Scene::Join | Scene::Chaos) {
            return false;
        }
        let mut near =
            self.script.between(message.at.saturating_sub(2 * micros(TIMEOUT)), message.at + micros(TIMEOUT));
        !near.any(|fault| match fault.trouble {
            Trouble::WrongClock(_) => false,
            trouble => fault.node == message.node || trouble == Trouble::CutFrom(message.node),
        })
    }

    /// Whether an earlier message has shown the publisher's node that a member hangs.
    fn knows_of_pause(&self, number: usize) -> bool {
        let published = &self.redis.clients.published;
        let message = &published[number];
        let has_ended = |earlier: &&Published| {
            earlier.node == message.node && earlier.reply.is_some_and(|reply| reply.at < message.at)
        };
        let Some(last) = published[..number].iter().rfind(has_ended) else { return false };
        let lasts = |fault: &Fault| {
            fault.during.start + CLIENT_TICK < last.at && message.at + micros(LATE) < fault.during.end
        };
        self.script.faults.iter().any(|fault| fault.trouble == Trouble::Paused && lasts(fault))
    }

    fn check_confirmation(&self, subscriber: &Subscriber) -> Result<(), String> {
        for fault in self.script.faults.iter().filter(|fault| fault.node == subscriber.node) {
            let without_contact = fault.during.start + micros(CONTACT_TIMEOUT)..fault.during.end;
            if fault.trouble == Trouble::CutOff && without_contact.contains(&subscriber.confirmed_at) {
                return Err("it was confirmed while its node was cut off".into());
            }
        }
        Ok(())
    }

    fn check_order(&self, subscriber: &Subscriber) -> Result<(), String> {
        let mut last = BTreeMap::new();
        for (number, at) in &subscriber.got {
            // A client's connection ends with its process.
            let Published { node, life, client, .. } = &self.redis.clients.published[*number];
            if last.insert((node, life, client), number) >= Some(number) {
                return Err(format!("message {number} comes again or out of order at {at}"));
            }
        }
        Ok(())
    }

    fn check_disconnection(&self, subscriber: &Subscriber) -> Result<(), String> {
        let Some((at, Some(why))) = subscriber.end else { return Ok(()) };
        let explains = |fault: &Fault| match fault.trouble {
            Trouble::CutOff | Trouble::Mute | Trouble::CutFrom(_) | Trouble::Distant(_) => true,
            // After a restart, a push to its former process may still hold up the next one.
            Trouble::Dead | Trouble::Paused | Trouble::Leaves => fault.node == subscriber.node,
            Trouble::WrongClock(_) | Trouble::Unfit(_) | Trouble::Deaf | Trouble::SeesJoin => false,
        };
        if self.scene == Scene::Chaos || self.script.between(at.saturating_sub(NOTICE_TIME), at).any(explains)
        {
            return Ok(());
        }
        Err(format!("it is disconnected at {at} for no reason: {why:?}"))
    }

    fn check_losses(&self, subscriber: &Subscriber) -> Result<(), String> {
        let got: BTreeSet<usize> = subscriber.got.iter().map(|(number, _)| *number).collect();
        for (number, message) in self.redis.clients.published.iter().enumerate() {
            let Some(reply) = message.reply.filter(|reply| reply.result.is_ok()) else { continue };
            let is_lost = message.at > subscriber.confirmed_at && !got.contains(&number);
            if is_lost && !self.is_loss_allowed(subscriber, message, reply) {
                let Published { node, at, .. } = message;
                return Err(format!(
                    "it lacks the message of {node} at {at} in epoch {}, and has ended {:?}",
                    reply.epoch, subscriber.end
                ));
            }
        }
        Ok(())
    }

    fn is_loss_allowed(&self, subscriber: &Subscriber, message: &Published, reply: Reply) -> bool {
        if self.scene == Scene::Chaos {
            // The majority that knew the gap had another node, unless the publisher's was the only voter.
            let died = |is_publisher: bool| {
                let mut later = self.redis.deaths.iter().filter(|(at, _)| *at >= message.at);
                later.any(|(_, node)| (*node == message.node) == is_publisher)
            };
            return subscriber.end.is_some() || died(true) && (died(false) || reply.voters == 1);
        }
        let mut due = reply.at + NOTICE_TIME;
        for fault in self.script.between(message.at, reply.at + NOTICE_TIME) {
            if fault.node == subscriber.node && fault.trouble == Trouble::Paused {
                due = due.max(fault.during.end + CLIENT_TICK);
            }
        }
        subscriber.end.is_some_and(|(at, _)| at <= due)
    }
}

#[test]
fn a_subscriber_gets_each_acknowledged_message_or_is_disconnected() {
    assert_eq!(first_failure(run, crate::seeds()), None);
}
