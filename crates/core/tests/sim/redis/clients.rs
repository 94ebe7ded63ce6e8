//! What the clients of Redis do at each node, and what they have seen.

use super::{Node, ProcessFacts};
use crate::env::{Env, Index, Micros, index_of};
use bytes::Bytes;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::token::Epoch;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{self, Failure, Missed};
use thrifty_redis::sentinel::MasterAnswer;

/// The name of the master.
pub(super) const NAME: &[u8] = b"mymaster";

/// The clients of all nodes.
#[derive(Default)]
pub(super) struct Clients {
    /// Until then, they publish at all nodes, and subscribers come and go.
    pub(super) busy_until: Micros,
    /// The nodes that get a subscriber whenever they have none. One bit for each.
    pub(super) subscribe_at: u32,
    /// Whether each node has a client that listens for switches.
    pub(super) follow_master: bool,
    /// Whether they also ask each node for the master, until it has named one.
    pub(super) ask_everywhere: bool,
    /// All messages, by their numbers.
    pub(super) published: Vec<Published>,
    /// The subscribers of processes that have ended.
    pub(super) former: Vec<Subscriber>,
}

pub(super) struct Published {
    pub(super) node: Index,
    pub(super) life: u32,
    pub(super) client: u64,
    pub(super) at: Micros,
    pub(super) reply: Option<Reply>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Reply {
    pub(super) at: Micros,
    pub(super) result: Result<u64, Failure>,
    /// The epoch of the publisher's node then, and the number of its voters.
    pub(super) epoch: Epoch,
    pub(super) voters: usize,
}

impl Published {
    pub(super) fn end(&mut self, result: Result<u64, Failure>, layout: &Layout, now: Micros) {
        self.reply = Some(Reply { at: now, result, epoch: layout.epoch, voters: layout.voters().len() });
    }
}

pub(super) struct Subscriber {
    pub(super) node: Index,
    pub(super) confirmed_at: Micros,
    /// The epoch of its node then.
    pub(super) epoch: Epoch,
    /// The numbers of its messages, with when they came.
    pub(super) got: Vec<(usize, Micros)>,
    /// When it has ended, and why if its node has disconnected it.
    pub(super) end: Option<(Micros, Option<Missed>)>,
}

/// The subscribers of one process, also those that have ended.
pub(super) struct Subscribers {
    node: Index,
    pub(super) now: Micros,
    pub(super) all: Vec<Subscriber>,
    /// Whether a client waits for its confirmation.
    is_wanted: bool,
}

impl Subscribers {
    pub(super) fn at(node: Index) -> Self {
        Subscribers { node, now: 0, all: Vec::new(), is_wanted: false }
    }

    pub(super) fn end_with_process(mut self, now: Micros) -> Vec<Subscriber> {
        self.now = now;
        self.end(None);
        self.all
    }

    fn end(&mut self, why: Option<Missed>) {
        for subscriber in &mut self.all {
            subscriber.end.get_or_insert((self.now, why));
        }
    }
}

impl broadcast::Subscribers for Subscribers {
    fn is_empty(&self) -> bool {
        self.all.iter().all(|subscriber| subscriber.end.is_some())
    }

    fn deliver(&mut self, message: &Message) -> u32 {
        let number = usize::from_be_bytes(message.channel[..].try_into().expect("the channel is a number"));
        let mut count = 0;
        for subscriber in self.all.iter_mut().filter(|subscriber| subscriber.end.is_none()) {
            subscriber.got.push((number, self.now));
            count += 1;
        }
        count
    }

    fn disconnect(&mut self, why: Missed) {
        self.end(Some(why));
    }
}

impl Clients {
    /// Lets the clients of one node act. Returns whether the node needs a step.
    pub(super) fn act(&mut self, node: &mut Node, facts: &ProcessFacts, env: &mut Env) -> bool {
        let publishes = env.now < self.busy_until && env.rng.chance(100);
        if publishes {
            self.publish(node, env.rng.below(2), Bytes::new(), env.now);
        }
        if self.subscribe_at >> node.subscribers.node & 1 != 0 {
            self.subscribe(node, env);
        }
        if self.ask_everywhere && node.peering.sentinel().masters().next().is_none() {
            node.peering.ask_master(NAME, env.moment(), facts);
        }
        if self.ask_everywhere && node.peering.sentinel().is_failing() {
            let answer = node.peering.ask_master(NAME, env.moment(), facts);
            let index = node.subscribers.node;
            if matches!(answer, MasterAnswer::Known(master) if index_of(master.id) == index) {
                env.checker.fail(format!("{index} names itself, but sends its clients away"));
            }
        }
        publishes || node.peering.needs_step(env.moment())
    }

    pub(super) fn publish(&mut self, node: &mut Node, client: u64, payload: Bytes, now: Micros) {
        let number = self.published.len();
        let channel = number.to_be_bytes().to_vec().into();
        node.peering.publish(client, vec![Message { channel, payload }], number);
        self.published.push(Published {
            node: node.subscribers.node,
            life: node.life,
            client,
            at: now,
            reply: None,
        });
    }

    fn subscribe(&self, node: &mut Node, env: &mut Env) {
        let subscribers = &mut node.subscribers;
        let is_busy = env.now < self.busy_until;
        if is_busy && env.rng.chance(1) {
            subscribers.end(None);
        }
        // While they are busy, a node stays without subscribers for a second or so.
        let comes_back = broadcast::Subscribers::is_empty(subscribers) && (!is_busy || env.rng.chance(20));
        subscribers.is_wanted |= subscribers.all.is_empty() || comes_back || is_busy && env.rng.chance(1);
        if subscribers.is_wanted && node.peering.may_confirm(env.moment(), subscribers) {
            subscribers.is_wanted = false;
            subscribers.all.push(Subscriber {
                node: subscribers.node,
                confirmed_at: env.now,
                epoch: node.layout.epoch,
                got: Vec::new(),
                end: None,
            });
        }
    }
}
