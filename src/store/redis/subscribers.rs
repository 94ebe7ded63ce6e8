//! The subscribers of this node, and the messages that their connections have not taken yet.
//!
//! The subscribers of one client share a message, so its account pays for that once. If the account has no memory
//! left, the subscriber that is furthest behind is disconnected.

use crate::core::accounts::Purpose;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::wire::MAX_CONNECTION_BYTES;
use crate::wire::budget::{Budget, Held};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use thrifty_redis::pattern::Pattern;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{self, Missed};
use thrifty_redis::pubsub::channels::Channels;
use thrifty_redis::pubsub::subscriptions::{Subscriptions, Topic};
use tokio::time::Instant;
use tonic::Status;

/// The most bytes of the unread messages of one subscriber.
const MAX_UNREAD_BYTES: usize = MAX_CONNECTION_BYTES;

/// The memory of an unread message beside its own.
const UNREAD_BYTES: usize = 128;

/// What a subscription counts beside its name. A pattern counts more, because each message is compared with it.
const CHANNEL_BYTES: usize = 512;
const PATTERN_BYTES: usize = 8 << 10;

/// The capacity that the queue of a subscriber keeps while it is empty.
const IDLE_QUEUE: usize = 16;

/// The log names at most one slow subscriber in this time. A client can cause thousands of them.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// A message for a subscriber.
pub(crate) struct Unread {
    /// The pattern that it has to match, unless the client has subscribed to its channel.
    pub(crate) pattern: Option<Pattern>,
    shared: Arc<(Message, Held)>,
}

impl Unread {
    /// A message that `held` pays for.
    pub(crate) fn new(pattern: Option<Pattern>, message: Message, held: Held) -> Self {
        Unread { pattern, shared: Arc::new((message, held)) }
    }

    pub(crate) fn message(&self) -> &Message {
        &self.shared.0
    }

    /// Its memory, with that of its pattern when it is sent.
    pub(crate) fn bytes(&self) -> usize {
        UNREAD_BYTES + self.message().bytes() + self.pattern.as_ref().map_or(0, |it| it.text().len())
    }
}

struct Subscriber {
    access: Access,
    client: u64,
    readable: Channels,
    topics: BTreeSet<Topic>,
    /// How many of them are patterns.
    patterns: usize,
    /// The memory of its topics, and that of its queue without the messages.
    for_topics: Held,
    for_queue: Held,
    queue: VecDeque<Unread>,
    unread_bytes: usize,
    waker: Option<Waker>,
}

/// See the module's documentation. One that is missing has been disconnected.
pub(super) struct Subscribers {
    budget: Arc<Budget>,
    all: BTreeMap<u64, Subscriber>,
    last_id: u64,
    pub(super) subscriptions: Subscriptions,
    /// The subscribers that have [topics of the ring](Topic::is_of_ring), each with their number.
    of_ring: BTreeMap<u64, usize>,
    /// How many were disconnected because they may have missed a message.
    pub(super) cut_off: u64,
    /// When the log last named a slow one.
    logged: Option<Instant>,
}

fn bytes(topic: &Topic) -> usize {
    2 * topic.name().len() + if topic.is_pattern() { PATTERN_BYTES } else { CHANNEL_BYTES }
}

impl Subscribers {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        let (all, last_id, subscriptions, of_ring, cut_off, logged) = Default::default();
        Subscribers { budget, all, last_id, subscriptions, of_ring, cut_off, logged }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Adds a subscriber without topics, and returns its id.
    pub(super) fn open(&mut self, access: Access) -> Result<u64, Status> {
        let for_topics = self.budget.charged_to(access.account(Purpose::Watches));
        let subscriber = Subscriber {
            client: access.client().id,
            readable: access.channels(Level::Read)?,
            access,
            topics: BTreeSet::new(),
            patterns: 0,
            for_queue: for_topics.empty(),
            for_topics,
            queue: VecDeque::new(),
            unread_bytes: 0,
            waker: None,
        };
        self.last_id += 1;
        self.all.insert(self.last_id, subscriber);
        Ok(self.last_id)
    }

    /// Removes a subscriber. Its connection ends, if it still has one.
    pub(super) fn close(&mut self, id: u64) {
        let Some(subscriber) = self.all.remove(&id) else { return };
        subscriber.topics.iter().for_each(|topic| self.subscriptions.remove(id, topic));
        self.of_ring.remove(&id);
        subscriber.waker.into_iter().for_each(Waker::wake);
    }

    /// Subscribes to all of these topics, or to none. Returns how many the subscriber has after each.
    pub(super) fn subscribe(&mut self, id: u64, topics: &[Topic]) -> Result<Vec<usize>, Status> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Ok(Vec::new()) };
        drop(subscriber.for_topics.another(topics.iter().map(bytes).sum())?);
        let add = |topic: &Topic| {
            if subscriber.topics.insert(topic.clone()) {
                subscriber.patterns += usize::from(topic.is_pattern());
                subscriber.for_topics.grow_beyond(bytes(topic));
                self.subscriptions.add(id, topic.clone());
                if topic.is_of_ring() {
                    *self.of_ring.entry(id).or_default() += 1;
                }
            }
            subscriber.topics.len()
        };
        Ok(topics.iter().map(add).collect())
    }

    /// Returns how many topics the subscriber has after each of these is removed.
    pub(super) fn unsubscribe(&mut self, id: u64, topics: &[Topic]) -> Vec<usize> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Vec::new() };
        let remove = |topic: &Topic| {
            if subscriber.topics.remove(topic) {
                subscriber.patterns -= usize::from(topic.is_pattern());
                subscriber.for_topics.resize(subscriber.for_topics.bytes() - bytes(topic));
                self.subscriptions.remove(id, topic);
                self.of_ring.entry(id).and_modify(|count| *count -= usize::from(topic.is_of_ring()));
            }
            subscriber.topics.len()
        };
        let counts = topics.iter().map(remove).collect();
        if self.of_ring.get(&id) == Some(&0) {
            self.of_ring.remove(&id);
        }
        counts
    }

    pub(super) fn topics(&self, id: u64) -> impl Iterator<Item = &Topic> {
        self.all.get(&id).into_iter().flat_map(|it| &it.topics)
    }

    /// The numbers of the channels and of the patterns of a subscriber.
    pub(super) fn counts(&self, id: u64) -> Option<(usize, usize)> {
        self.all.get(&id).map(|it| (it.topics.len() - it.patterns, it.patterns))
    }

    /// Moves unread messages of a subscriber, until they have at least so many bytes.
    pub(super) fn take(&mut self, id: u64, bytes: usize, into: &mut VecDeque<Unread>) {
        let Some(subscriber) = self.all.get_mut(&id) else { return };
        let enough = subscriber.unread_bytes.saturating_sub(bytes);
        while subscriber.unread_bytes > enough
            && let Some(unread) = subscriber.queue.pop_front()
        {
            subscriber.unread_bytes -= unread.bytes();
            into.push_back(unread);
        }
        if subscriber.queue.is_empty() && subscriber.queue.capacity() > IDLE_QUEUE {
            subscriber.queue = VecDeque::new();
            subscriber.for_queue.resize(0);
        }
    }

    /// Is ready when the subscriber is disconnected. Also wakes the task when its first unread message arrives.
    pub(super) fn poll_closed(&mut self, id: u64, context: &Context<'_>) -> Poll<()> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Poll::Ready(()) };
        subscriber.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Disconnects the subscribers whose users have lost a permission to read channels.
    pub(super) fn check_permissions(&mut self) {
        let has_lost = |(id, subscriber): (&u64, &mut Subscriber)| {
            let readable = subscriber.access.channels(Level::Read).ok();
            let kept = readable.filter(|it| it.include(&subscriber.readable));
            kept.map(|it| subscriber.readable = it).is_none().then_some(*id)
        };
        Vec::from_iter(self.all.iter_mut().filter_map(has_lost)).into_iter().for_each(|id| self.close(id));
    }

    /// Queues a message for a subscriber. `shared` has its copy for each client. Returns whether there was memory for it.
    fn queue(
        &mut self,
        (id, pattern): (u64, &Option<Pattern>),
        message: &Message,
        shared: &mut BTreeMap<u64, Arc<(Message, Held)>>,
    ) -> bool {
        let Some(Subscriber { client, for_queue, queue, unread_bytes, waker, .. }) = self.all.get_mut(&id)
        else {
            return true;
        };
        if queue.len() == queue.capacity() {
            let more = queue.capacity().max(IDLE_QUEUE);
            if for_queue.grow(more * size_of::<Unread>()).is_err() {
                return false;
            }
            queue.reserve_exact(more);
        }
        if !shared.contains_key(client) {
            let Ok(held) = for_queue.another(UNREAD_BYTES + message.bytes()) else { return false };
            // A part of a larger buffer would keep all of that.
            let [channel, payload] =
                [&message.channel, &message.payload].map(|it| Bytes::copy_from_slice(it));
            shared.insert(*client, Arc::new((Message { channel, payload }, held)));
        }
        let unread = Unread { pattern: pattern.clone(), shared: shared[client].clone() };
        *unread_bytes += unread.bytes();
        queue.push_back(unread);
        if queue.len() == 1 {
            waker.take().into_iter().for_each(Waker::wake);
        }
        true
    }

    fn cut_off_slow(&mut self, id: u64) {
        if let Some(Subscriber { access, unread_bytes, .. }) = self.all.get(&id) {
            self.cut_off += 1;
            if self.logged.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
                self.logged = Some(Instant::now());
                let who = access.origin().map_or_else(|| "a client".into(), |it| it.to_string());
                let kib = unread_bytes >> 10;
                news!("{who} is disconnected, because it has left {kib} KiB of messages unread");
            }
        }
        self.close(id);
    }
}

impl broadcast::Subscribers for Subscribers {
    fn is_empty(&self) -> bool {
        self.of_ring.is_empty()
    }

    fn deliver(&mut self, message: &Message) -> u32 {
        let may_read = |id: &u64| self.all.get(id).is_some_and(|it| it.readable.show(&message.channel));
        let receivers = self.subscriptions.receivers(&message.channel).filter(|(id, _)| may_read(id));
        let receivers = Vec::from_iter(receivers.map(|(id, pattern)| (id, pattern.cloned())));
        let mut shared = BTreeMap::new();
        for (id, pattern) in &receivers {
            while !self.queue((*id, pattern), message, &mut shared) {
                let own =
                    self.all.iter().filter(|(_, it)| it.client == self.all[id].client && it.unread_bytes > 0);
                self.cut_off_slow(
                    own.max_by_key(|(_, it)| it.unread_bytes).map_or(*id, |(slowest, _)| *slowest),
                );
            }
            if self.all.get(id).is_some_and(|it| it.unread_bytes > MAX_UNREAD_BYTES) {
                self.cut_off_slow(*id);
            }
        }
        receivers.len() as u32
    }

    fn disconnect(&mut self, why: Missed) {
        let all = Vec::from_iter(self.of_ring.keys().copied());
        let why = match why {
            Missed::Gap => "messages of another node have not reached it in time",
            Missed::CutOff => "it has lost contact with a majority of the members, or was paused",
        };
        if !all.is_empty() {
            news!("this node disconnects its subscribers ({}), because {why}", all.len());
        }
        self.cut_off += all.len() as u64;
        all.into_iter().for_each(|id| self.close(id));
    }
}
