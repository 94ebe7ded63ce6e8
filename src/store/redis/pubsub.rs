//! Drives the core's [`Broadcast`]: sends its pushes, and gives publishers their results.

use super::messages;
use super::subscribers::{Subscribers, Unread};
use crate::core::request::quorum::majority;
use crate::core::ring::node::{Moment, NodeId};
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::store::links::{Links, RedisOutcome};
use crate::store::ring::Ring;
use crate::wire::budget::Budget;
use crate::wire::store as pb;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{Ack, Broadcast, Failure, Push, Subscribers as _, TIMEOUT};
use thrifty_redis::pubsub::subscriptions::{Topic, Wanted};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// How long `PUBSUB` waits for the members that are not down.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes of the topics that a node lists, and what each counts beside its name.
const MAX_LISTED_BYTES: usize = 1 << 20;
const LISTED_BYTES: usize = 32;

/// Takes the result of a publisher's messages.
type Publisher = Box<dyn FnOnce(Result<u64, Failure>) + Send>;

/// See the module's documentation.
pub(crate) struct PubSub {
    ring: Arc<Ring>,
    links: Arc<Links>,
    budget: Arc<Budget>,
    /// It is made when it is first used, because it needs a random number of the location service.
    state: Mutex<Option<State>>,
    /// Asks for a step.
    wake: Notify,
    /// Tells those who wait to subscribe that a step was made.
    stepped: Notify,
    /// How many messages the clients of this node have published.
    pub(crate) published: AtomicU64,
}

struct State {
    broadcast: Broadcast<Publisher>,
    subscribers: Subscribers,
}

/// The subscriptions of one connection. They end when this is dropped.
pub(crate) struct Subscription {
    pubsub: Arc<PubSub>,
    id: u64,
}

impl PubSub {
    pub(super) fn new(ring: Arc<Ring>, links: Arc<Links>, budget: Arc<Budget>) -> Self {
        let (state, wake, stepped, published) = Default::default();
        PubSub { ring, links, budget, state, wake, stepped, published }
    }

    fn state(&self) -> MappedMutexGuard<'_, State> {
        let new = || {
            let mut broadcast = Broadcast::new(self.ring.me, self.ring.location().sources().random());
            self.ring.location().layout().inspect(|layout| broadcast.install(layout));
            State { broadcast, subscribers: Subscribers::new(self.budget.clone()) }
        };
        MutexGuard::map(self.state.lock(), |state| state.get_or_insert_with(new))
    }

    /// Sends messages of a client to their subscribers at all nodes.
    pub(crate) fn publish(&self, client: u64, messages: Vec<Message>, publisher: Publisher) {
        self.published.fetch_add(messages.len() as u64, Ordering::Relaxed);
        self.state().broadcast.publish(client, messages, publisher);
        self.wake.notify_one();
    }

    /// Sends a message to the subscribers of this node only.
    pub(super) fn announce(&self, channel: &'static str, payload: Vec<u8>) {
        self.state().subscribers.deliver(&Message { channel: channel.into(), payload: payload.into() });
    }

    pub(super) fn receive(&self, from: NodeId, push: Push) -> Ack {
        let State { broadcast, subscribers } = &mut *self.state();
        self.wake.notify_one();
        broadcast.receive(from, push, self.ring.now(), subscribers)
    }

    /// The number of subscribers, and of those that were disconnected because they may have missed a message.
    pub(crate) fn counts(&self) -> (usize, u64) {
        self.state.lock().as_ref().map_or((0, 0), |it| (it.subscribers.count(), it.subscribers.cut_off))
    }

    pub(super) async fn run(&self) {
        let (mut layouts, mut answers, mut pause) =
            (self.ring.location().watch(), FuturesUnordered::new(), None);
        loop {
            tokio::select! {
                biased;
                Ok(()) = layouts.changed() => {
                    let (layout, state) = (layouts.borrow_and_update().clone(), &mut *self.state.lock());
                    let Some((layout, State { broadcast, subscribers })) = layout.zip(state.as_mut()) else { continue };
                    broadcast.install(&layout);
                    subscribers.check_permissions();
                }
                Some((push, ack)) = answers.next() => {
                    let State { broadcast, subscribers } = &mut *self.state();
                    broadcast.answered(push, ack, self.ring.now(), subscribers);
                }
                () = self.wake.notified() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            let now = self.ring.now();
            let output = {
                let State { broadcast, subscribers } = &mut *self.state();
                broadcast.step(now, subscribers)
            };
            answers.extend(output.pushes.into_iter().map(|(to, push)| self.push((to, now), push)));
            output.ended.into_iter().for_each(|(publisher, result)| publisher(result));
            pause = output.pause;
            self.stepped.notify_waiters();
            // The subscribers take their messages before the next ones come.
            if pause == Some(Duration::ZERO) {
                self.wake.notify_one();
                tokio::task::yield_now().await;
            }
        }
    }

    async fn push(&self, (to, at): (NodeId, Moment), push: Push) -> ((NodeId, Moment), Option<Ack>) {
        let ack = match self.links.ask_redis(to, Ask::Push(messages::push_to(push)), TIMEOUT).await {
            RedisOutcome::Answer(Some(Answer::Ack(ack))) => messages::ack(ack).ok(),
            RedisOutcome::Answer(_) | RedisOutcome::Silence => None,
        };
        let is_newer = |epoch: &u64| self.ring.layout().is_ok_and(|layout| layout.epoch < *epoch);
        if let Some(epoch) = ack.as_ref().map(|ack| ack.epoch).filter(is_newer) {
            let ring = self.ring.clone();
            tasks::spawn(async move { ring.reach(to, epoch).await });
        }
        ((to, at), ack)
    }

    /// The wanted topics of this node.
    pub(super) fn topics(&self, wanted: &Wanted) -> pb::Topics {
        let (state, mut bytes) = (self.state(), 0);
        let fitting = state.subscribers.subscriptions.count(wanted).take_while(|(name, _)| {
            bytes += LISTED_BYTES + name.len();
            bytes <= MAX_LISTED_BYTES
        });
        let topics = fitting
            .map(|(name, count)| pb::Topic { name: name.clone(), subscribers: count as u64 })
            .collect();
        pb::Topics { topics, is_cut: bytes > MAX_LISTED_BYTES }
    }

    /// The wanted topics of all nodes that answer in time, each with the number of its subscribers. Fails without
    /// a majority, because the missing nodes may then be those that still have subscribers. `memory` grows with the result.
    pub(crate) async fn count(
        &self,
        wanted: Wanted,
        memory: &crate::wire::budget::Held,
    ) -> Result<BTreeMap<Bytes, u64>, StoreError> {
        /// The memory of a topic in the result, beside its name.
        const COUNTED_BYTES: usize = 128;
        let mut bytes = 0;
        let (mut all, mut next) = (BTreeMap::new(), Some(self.topics(&wanted)));
        let mut answers = self.links.ask_others(messages::wanted_to(wanted), COUNT_TIMEOUT);
        let mut answered = 1;
        while let Some(pb::Topics { topics, is_cut }) = next {
            if is_cut {
                let most = MAX_LISTED_BYTES >> 20;
                return Err(StoreError::TooLarge(format!(
                    "these channels or patterns of a node have more than {most} MiB: ask for fewer, such as those with \
                     a longer prefix"
                )));
            }
            for pb::Topic { name, subscribers } in topics {
                // The name is a part of a link's buffer, and would keep all of that.
                let sum = all.entry(Bytes::copy_from_slice(&name)).or_insert_with(|| {
                    bytes += COUNTED_BYTES + name.len();
                    0
                });
                *sum = subscribers.saturating_add(*sum);
            }
            memory.grow(bytes.saturating_sub(memory.bytes()))?;
            next = answers.next().await.map(|answer| match answer {
                Some(Answer::Topics(topics)) => {
                    answered += 1;
                    topics
                }
                _ => pb::Topics::default(),
            });
        }
        if answered < majority(self.ring.layout()?.members.len()) {
            return Err(StoreError::unavailable(
                "no majority of the ring's members answers this node, so it can't count their subscribers",
            ));
        }
        Ok(all)
    }

    /// Begins the subscriptions of a connection.
    pub(crate) fn open(self: &Arc<Self>, access: Access) -> Result<Subscription, StoreError> {
        Ok(Subscription { pubsub: self.clone(), id: self.state().subscribers.open(access)? })
    }
}

impl Subscription {
    /// Subscribes as soon as this node gets all messages for these topics. Returns how many the connection has after each,
    /// and moves all earlier messages.
    pub(crate) async fn add(
        &self,
        topics: &[Topic],
        into: &mut VecDeque<Unread>,
    ) -> Result<Vec<usize>, StoreError> {
        let (pubsub, deadline) = (&self.pubsub, Instant::now() + TIMEOUT);
        let is_of_ring = topics.iter().any(Topic::is_of_ring);
        loop {
            let stepped = pubsub.stepped.notified();
            {
                let State { broadcast, subscribers } = &mut *pubsub.state();
                let (was_polling, now) = (broadcast.polls(pubsub.ring.now(), subscribers), pubsub.ring.now());
                if !was_polling {
                    pubsub.wake.notify_one();
                }
                if !is_of_ring || broadcast.may_confirm(now) {
                    subscribers.take(self.id, usize::MAX, into);
                    return Ok(subscribers.subscribe(self.id, topics)?);
                }
            }
            if timeout_at(deadline, stepped).await.is_err() {
                return Err(StoreError::unavailable(
                    "no majority of the ring's members answers this node, so it would miss messages: subscribe at \
                     another node",
                ));
            }
        }
    }

    /// The opposite of [`Subscription::add`].
    pub(crate) fn remove(&self, topics: &[Topic], into: &mut VecDeque<Unread>) -> Vec<usize> {
        let subscribers = &mut self.pubsub.state().subscribers;
        subscribers.take(self.id, usize::MAX, into);
        subscribers.unsubscribe(self.id, topics)
    }

    /// Its patterns, or else its channels.
    pub(crate) fn topics(&self, patterns: bool) -> Vec<Topic> {
        self.pubsub
            .state()
            .subscribers
            .topics(self.id)
            .filter(|it| it.is_pattern() == patterns)
            .cloned()
            .collect()
    }

    /// The numbers of its channels and of its patterns; `None` if the connection has to end.
    pub(crate) fn counts(&self) -> Option<(usize, usize)> {
        self.pubsub.state().subscribers.counts(self.id)
    }

    /// Moves unread messages, until they have at least so many bytes.
    pub(crate) fn take(&self, bytes: usize, into: &mut VecDeque<Unread>) {
        self.pubsub.state().subscribers.take(self.id, bytes, into);
    }

    /// Is ready when the connection has to end. Also wakes the task when its first unread message arrives.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> Poll<()> {
        self.pubsub.state().subscribers.poll_closed(self.id, context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.pubsub.state().subscribers.close(self.id);
    }
}
