//! What the connections of Redis ask of pub/sub: they publish, subscribe, and count subscribers.

use super::driver::{Driver, Publisher, State};
use super::messages;
use super::subscribers::Unread;
use crate::core::request::quorum::majority;
use crate::location::access::Access;
use crate::store::error::StoreError;
use crate::store::links::Links;
use crate::store::ring::Ring;
use crate::wire::budget::Held;
use crate::wire::store as pb;
use crate::wire::store::redis_answer::Answer;
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::MappedMutexGuard;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::TIMEOUT;
use thrifty_redis::pubsub::subscriptions::{Topic, Wanted};
use tokio::time::{Instant, timeout_at};

/// How long `PUBSUB` waits for the members that are not down.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes of the topics that a node lists, and what each counts beside its name.
const MAX_LISTED_BYTES: usize = 1 << 20;
const LISTED_BYTES: usize = 32;

/// The memory of a topic in the result of a count, beside its name.
const COUNTED_BYTES: usize = 128;

/// Other tasks run after so many topics were added to that result. The list of one node may have 30,000.
const COUNTED_AT_ONCE: usize = 256;

/// See the module's documentation.
pub(crate) struct PubSub {
    ring: Arc<Ring>,
    links: Arc<Links>,
    driver: Arc<Driver>,
    /// How many messages the clients of this node have published.
    pub(crate) published: AtomicU64,
}

/// The subscriptions of one connection. They end when this is dropped.
pub(crate) struct Subscription {
    pubsub: Arc<PubSub>,
    id: u64,
}

impl PubSub {
    pub(super) fn new(ring: Arc<Ring>, links: Arc<Links>, driver: Arc<Driver>) -> Self {
        PubSub { ring, links, driver, published: AtomicU64::new(0) }
    }

    fn state(&self) -> MappedMutexGuard<'_, State> {
        self.driver.state()
    }

    /// Sends messages of a client to their subscribers at all nodes.
    pub(crate) fn publish(&self, client: u64, messages: Vec<Message>, publisher: Publisher) {
        self.published.fetch_add(messages.len() as u64, Ordering::Relaxed);
        self.state().peering.publish(client, messages, publisher);
        self.driver.wake();
    }

    /// The number of subscribers, and of those that were disconnected because they may have missed a message.
    pub(crate) fn counts(&self) -> (usize, u64) {
        self.driver.peek(|state| (state.subscribers.count(), state.subscribers.cut_off))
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
        memory: &Held,
    ) -> Result<BTreeMap<Bytes, u64>, StoreError> {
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
            for (position, pb::Topic { name, subscribers }) in topics.into_iter().enumerate() {
                if (position + 1).is_multiple_of(COUNTED_AT_ONCE) {
                    tokio::task::yield_now().await;
                }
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
            let stepped = pubsub.driver.next_step();
            {
                let State { peering, subscribers } = &mut *pubsub.state();
                let may_confirm = !is_of_ring || peering.may_confirm(pubsub.ring.now(), subscribers);
                pubsub.driver.wake_if_needed(peering);
                if may_confirm {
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
