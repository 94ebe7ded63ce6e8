//! Drives the core's [Sentinel](thrifty_redis::sentinel): sends its checks, and announces what it finds.

use super::messages;
use super::pubsub::PubSub;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, Liveness, NodeId};
use crate::store::error::StoreError;
use crate::store::links::{Links, RedisOutcome};
use crate::store::owner::Owner;
use crate::store::ring::Ring;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::sentinel::{self, Action, CHECK_TIMEOUT, Failures, Fitness, Health, Now, TICK};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

/// How long a node that stops waits until the others know that.
const FAREWELL: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub(crate) struct Sentinel {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    pubsub: Arc<PubSub>,
    state: Mutex<State>,
    /// Asks for a step.
    wake: Notify,
    /// Tells those who wait for a master that a step was made.
    stepped: Notify,
    /// Changes when the connections of Redis have to close.
    pub(crate) closing: watch::Sender<()>,
}

struct State {
    core: sentinel::Sentinel,
    /// The addresses of the masters, because one that has left is in no layout.
    masters: BTreeMap<NodeId, Address>,
}

/// The host and the port of a node, as a Sentinel names them.
pub(crate) fn place(address: &Address) -> [String; 2] {
    [address.host().trim_matches(['[', ']']).into(), address.port().to_string()]
}

/// The same in an event.
fn words(address: &Address) -> String {
    place(address).join(" ")
}

impl Sentinel {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>, pubsub: Arc<PubSub>) -> Self {
        let state = Mutex::new(State { core: sentinel::Sentinel::new(ring.me), masters: BTreeMap::new() });
        let (wake, stepped, closing) = Default::default();
        Sentinel { ring, owner, links, pubsub, state, wake, stepped, closing }
    }

    /// Announces the switches of a name from now on. Returns its master if that is known already.
    pub(crate) fn follow(&self, name: &Bytes) -> Option<(NodeId, Address)> {
        let mut state = self.state.lock();
        let was_in_use = state.core.is_in_use(self.ring.now());
        let master =
            state.core.ask(name, self.ring.now()).and_then(|id| Some((id, state.masters.get(&id)?.clone())));
        if !was_in_use {
            self.wake.notify_one();
        }
        master
    }

    /// The master of a name.
    pub(crate) async fn master(&self, name: &Bytes) -> Result<(NodeId, Address), StoreError> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        loop {
            let stepped = self.stepped.notified();
            if let Some(master) = self.follow(name) {
                return Ok(master);
            }
            let alone = "no other member answers this node, so it doesn't know the master: ask another one";
            timeout_at(deadline, stepped).await.map_err(|_elapsed| StoreError::unavailable(alone))?;
        }
    }

    pub(crate) fn is_down(&self, id: NodeId) -> bool {
        self.state.lock().core.is_down(id) || self.ring.location().liveness(id) == Liveness::Down
    }

    /// Answers the check of another node.
    pub(super) fn check(&self, failures: &Failures) -> Health {
        let (fitness, now, mut state) = (self.fitness(), self.now(), self.state.lock());
        if !state.core.is_in_use(now.steady) || !failures.is_empty() {
            self.wake.notify_one();
        }
        state.core.check(failures, fitness, now)
    }

    fn now(&self) -> Now {
        Now { steady: self.ring.now(), ring_ms: self.ring.location().ring_time().now_ms }
    }

    fn fitness(&self) -> Fitness {
        let location = self.ring.location();
        if location.is_going() {
            return Fitness::Going;
        }
        let is_distant = location.reroutes().distant.contains(&self.ring.me);
        if is_distant || self.owner.disk_hangs() || location.readiness().is_err() {
            Fitness::Unfit
        } else {
            Fitness::Fit
        }
    }

    pub(super) async fn run(&self) {
        let (mut ticks, mut answers) = (self.ring.location().every(TICK), FuturesUnordered::new());
        loop {
            let is_in_use = self.state.lock().core.is_in_use(self.ring.now());
            tokio::select! {
                biased;
                Some((from, health)) = answers.next() => {
                    let now = self.now();
                    self.state.lock().core.answered(from, health, now);
                }
                () = self.wake.notified() => {}
                _ = ticks.tick(), if is_in_use => {}
            }
            answers.extend(self.step(self.fitness()).into_iter().map(|to| self.send_check(to)));
            self.stepped.notify_waiters();
        }
    }

    /// Announces that this node stops, to its own clients and to the other nodes.
    pub(in crate::store) async fn stop(&self) {
        if self.state.lock().core.is_in_use(self.ring.now()) {
            self.step(Fitness::Going);
            self.links.ask_others(self.question(), FAREWELL).count().await;
        }
    }

    fn question(&self) -> Ask {
        Ask::Check(messages::health_to(Health {
            is_fit: false,
            failures: self.state.lock().core.failures().clone(),
        }))
    }

    async fn send_check(&self, to: NodeId) -> (NodeId, Option<Health>) {
        let health = match self.links.ask_redis(to, self.question(), CHECK_TIMEOUT).await {
            RedisOutcome::Answer(Some(Answer::Fitness(fitness))) => messages::health(fitness).ok(),
            RedisOutcome::Answer(_) | RedisOutcome::Silence => None,
        };
        (to, health)
    }

    /// Returns the nodes to check.
    fn step(&self, fitness: Fitness) -> Vec<NodeId> {
        let (location, now) = (self.ring.location(), self.now());
        let Some(layout) = location.layout() else { return Vec::new() };
        let (mut state, mut checks) = (self.state.lock(), Vec::new());
        let mut actions =
            state.core.step(&layout, fitness, |id| location.liveness(id) == Liveness::Down, now);
        let addressed = |(_, id)| Some((id, location.redis_address_of(id)?));
        let masters = state.core.masters().filter_map(addressed).collect();
        let before = std::mem::replace(&mut state.masters, masters);
        // To its clients, a master at a new address is another one.
        let has_moved =
            |(_, id): &(_, NodeId)| before.get(id).is_some_and(|old| state.masters.get(id) != Some(old));
        let moved = state.core.masters().filter(has_moved);
        actions.extend(moved.map(|(name, id)| Action::Switch { name: name.clone(), from: id, to: id }));
        for action in actions {
            match action {
                Action::Check(to) => checks.push(to),
                Action::Down(id, is_down) => self.announce_down(&state, &layout, id, is_down),
                Action::Switch { name, from, to } => {
                    let Some((old, new)) = before.get(&from).zip(state.masters.get(&to)) else { continue };
                    news!(
                        "the clients of the master {} are sent to {new} instead of {old}",
                        name.escape_ascii()
                    );
                    let text = |before: &str, after: String| {
                        [before.as_bytes(), &name, b" ", after.as_bytes()].concat()
                    };
                    // node-redis listens only to these.
                    match state.core.is_down(from) {
                        true => self.pubsub.announce("+sdown", text("master ", words(old))),
                        false => self.pubsub.announce("-sdown", text("master ", words(new))),
                    }
                    self.pubsub
                        .announce("+switch-master", text("", format!("{} {}", words(old), words(new))));
                }
                Action::Close => {
                    news!(
                        "this node closes its connections of Redis, so that their clients ask for the master again"
                    );
                    self.closing.send_replace(());
                }
            }
        }
        checks
    }

    /// Each member is a Sentinel of each name.
    fn announce_down(&self, state: &State, layout: &Layout, id: NodeId, is_down: bool) {
        let Some(address) = self.ring.location().sentinel_address_of(id).filter(|_| layout.is_member(id))
        else {
            return;
        };
        for (name, master) in
            state.core.masters().filter_map(|(name, id)| Some((name, state.masters.get(&id)?)))
        {
            let (before, after) =
                (format!("sentinel {id} {} @ ", words(&address)), format!(" {}", words(master)));
            let channel = if is_down { "+sdown" } else { "-sdown" };
            self.pubsub.announce(channel, [before.as_bytes(), name, after.as_bytes()].concat());
        }
    }
}
