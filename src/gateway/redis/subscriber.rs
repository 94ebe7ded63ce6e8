//! The subscriptions of one connection, and the messages on their way to its output.
//!
//! A change of the subscriptions runs alone, after all earlier commands. Its confirmations follow the messages that have
//! arrived before it, and precede the later ones. Keyspace notifications come from watches: see [`notifications`].

mod notifications;

use super::{Client, host, sentinel};
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::store::error::StoreError;
use crate::store::redis::{Subscription, Unread};
use crate::wire::budget::Held;
use notifications::Notifications;
use std::collections::VecDeque;
use std::task::{Context, Poll};
use thrifty_redis::commands::{Change, Direction, TopicKind};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::pubsub::channels::{is_of_sentinel, no_permission};
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::pubsub::subscriptions::Topic;
use thrifty_redis::reply::Reply;

/// A connection takes messages of this size at a time, and only while its output has less.
pub(super) const BATCH_BYTES: usize = 64 << 10;

/// From this size on, a batch waits for its connection's turn. A large message for a thousand subscribers would otherwise
/// take the node's thread for seconds, and its links would time out.
const LARGE_BATCH_BYTES: usize = 2 * BATCH_BYTES;

/// The memory of a topic until it is confirmed, beside its name.
const TOPIC_BYTES: usize = 96;

/// The replies to a change. Each is made when the output has room for it.
type Confirmations = Box<dyn ExactSizeIterator<Item = Reply> + Send>;

/// Why the connection has to end: its client may have missed a message.
pub(super) struct Ended;

/// See the module's documentation.
pub(super) struct Subscriber {
    client: Client,
    access: Access,
    subscription: Subscription,
    /// `None` until it has asked for any.
    notifications: Option<Box<Notifications>>,
    /// What the output gets next, in this order.
    unsent: VecDeque<Unread>,
    confirmations: Confirmations,
    /// The memory of those, and a byte more. Otherwise the connection would count as idle, and could be closed for a new
    /// one.
    in_use: Held,
}

fn client_error(error: impl Into<StoreError>) -> Error {
    host::client_error(&error.into())
}

impl Subscriber {
    pub(super) fn new(client: Client, access: Access) -> Result<Self, Error> {
        let in_use = client.budget.nothing();
        in_use.grow_beyond(1);
        let listener =
            if client.is_at_sentinel_port { access.clone().without_channels() } else { access.clone() };
        Ok(Subscriber {
            subscription: client.store.redis.pubsub.open(listener).map_err(client_error)?,
            notifications: None,
            unsent: VecDeque::new(),
            confirmations: Box::new(std::iter::empty()),
            in_use,
            client,
            access,
        })
    }

    /// Carries out a change, and returns the numbers of its channels and of its patterns then.
    pub(super) async fn change(&mut self, mut change: Change) -> Result<(usize, usize), Error> {
        let counts = if change.direction == Direction::Unsubscribe {
            if change.topics.is_empty() {
                change.topics = self.subscription.topics(change.kind == TopicKind::Pattern);
            }
            self.unwatch(&change.topics);
            self.subscription.remove(&change.topics, &mut self.unsent)
        } else {
            self.subscribe(&change.topics).await?
        };
        let (channels, patterns) = self
            .subscription
            .counts()
            .ok_or(Error::fixed(Code::TryAgain, "this connection may have missed messages: connect again"))?;
        let Change { name, topics, .. } = change;
        self.in_use.resize(1 + topics.iter().map(|it| TOPIC_BYTES + it.name().len()).sum::<usize>());
        let confirm =
            move |topic, count| Reply::Push(vec![Reply::Text(name.into()), topic, Reply::count(count)]);
        self.confirmations = match topics.is_empty() {
            true => Box::new([confirm(Reply::Null, channels + patterns)].into_iter()),
            false => Box::new(
                topics
                    .into_iter()
                    .zip(counts)
                    .map(move |(it, count)| confirm(Reply::Text(it.name().clone()), count)),
            ),
        };
        Ok((channels, patterns))
    }

    async fn subscribe(&mut self, topics: &[Topic]) -> Result<Vec<usize>, Error> {
        let readable = self.access.channels(Level::Read).map_err(client_error)?;
        let is_denied =
            |topic: &Topic| !topic.is_pattern() && topic.is_of_ring() && !readable.show(topic.name());
        if topics.iter().any(is_denied) {
            return Err(no_permission("read"));
        }
        let watched = self.watch(topics).await?;
        // After a restart of this node, such a client may subscribe again without asking for its master.
        if topics.iter().any(|topic| is_of_sentinel(topic.name())) {
            sentinel::listed_names(&self.client)
                .iter()
                .for_each(|name| drop(self.client.store.redis.sentinel.follow(name)));
        }
        let counts = self.subscription.add(topics, &mut self.unsent).await;
        if counts.is_err() {
            self.unwatch(&watched);
        }
        counts.map_err(client_error)
    }

    /// Starts the keyspace notifications among these topics, and returns those that are new.
    async fn watch(&mut self, topics: &[Topic]) -> Result<Vec<Topic>, Error> {
        let topics = Vec::from_iter(topics.iter().filter(|topic| keyspace::is_topic(topic)).cloned());
        if topics.is_empty() {
            return Ok(topics);
        }
        let new = || Box::new(Notifications::new(&self.client.store, self.access.clone()));
        self.notifications.get_or_insert_with(new).add(topics).await
    }

    fn unwatch(&mut self, topics: &[Topic]) {
        if let Some(notifications) = &mut self.notifications {
            notifications.remove(topics);
        }
    }

    /// Whether something waits for the output.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || self.is_confirming()
    }

    /// Whether the confirmations of the last change wait for the output.
    pub(super) fn is_confirming(&self) -> bool {
        self.confirmations.len() > 0
    }

    /// Is ready when there is something new for the output.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Ended>> {
        if self.subscription.poll_closed(context).is_ready() {
            return Poll::Ready(Err(Ended));
        }
        if self.has_unsent() {
            return Poll::Pending;
        }
        self.subscription.take(BATCH_BYTES, &mut self.unsent);
        if let Some(notifications) = &mut self.notifications
            && let Poll::Ready(result) = notifications.poll(context, &mut self.unsent)
        {
            return Poll::Ready(result);
        }
        if self.unsent.is_empty() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Lets other tasks run before a large batch is sent.
    pub(super) async fn wait_for_turn(&mut self) {
        if self.unsent.iter().map(Unread::bytes).sum::<usize>() >= LARGE_BATCH_BYTES {
            let _turn = self.client.memory.large_batches.lock().await;
            tokio::task::yield_now().await;
        }
    }

    /// Lets this reply follow all messages that have arrived.
    pub(super) fn end_with(&mut self, reply: Reply) {
        self.close();
        self.confirmations = Box::new([reply].into_iter());
    }

    /// Takes the last messages, because the connection closes.
    pub(super) fn close(&mut self) {
        if !self.is_confirming() {
            self.subscription.take(usize::MAX, &mut self.unsent);
        }
    }

    /// The next message or confirmation, unless `fits` refuses the message's size.
    pub(super) fn next(&mut self, fits: impl Fn(usize) -> bool) -> Option<Reply> {
        if let Some(next) = self.unsent.front() {
            if !fits(next.bytes()) {
                return None;
            }
            let unread = self.unsent.pop_front()?;
            let channel = Reply::Text(unread.message().channel.clone());
            let payload = Reply::Text(unread.message().payload.clone());
            return Some(Reply::Push(match &unread.pattern {
                None => vec![Reply::Text("message".into()), channel, payload],
                Some(pattern) => {
                    vec![
                        Reply::Text("pmessage".into()),
                        Reply::Text(pattern.text().clone()),
                        channel,
                        payload,
                    ]
                }
            }));
        }
        self.unsent.shrink_to(BATCH_BYTES >> 10);
        let confirmation = self.confirmations.next()?;
        if !self.is_confirming() {
            self.confirmations = Box::new(std::iter::empty());
            self.in_use.resize(1);
        }
        Some(confirmation)
    }
}
