//! The subscribers of this node, and the messages that their connections have not taken yet.
//!
//! The subscribers of one client share a message, so its account pays for that once. [`Subscriptions`] decides who gets a
//! message, and [`Backlogs`] who is too slow.

mod matching;
mod queue;

pub(crate) use matching::MatchingTask;
pub(crate) use queue::Unread;

use crate::core::accounts::Purpose;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::wire::budget::{Budget, Held};
use queue::{Entry, Queue, Shared};
use std::collections::{BTreeMap, VecDeque, btree_map};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use thrifty_redis::pattern::Pattern;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{self, Missed};
use thrifty_redis::pubsub::channels::Channels;
use thrifty_redis::pubsub::subscriptions::backlog::{Backlog, Backlogs};
use thrifty_redis::pubsub::subscriptions::{Route, Standing, Subscriptions, Topic};
use tokio::time::Instant;
use tonic::Status;

/// What a subscription counts beside its name. A pattern counts more, for the index and for the work of matching.
const CHANNEL_BYTES: usize = 512;
const PATTERN_BYTES: usize = 8 << 10;

/// The log names at most one slow subscriber in this time. A client can cause thousands of them.
const LOG_EVERY: Duration = Duration::from_secs(10);

struct Subscriber {
    access: Access,
    readable: Channels,
    /// Each with the number of the command that has added it.
    topics: BTreeMap<Topic, u64>,
    /// The number of its last command that has subscribed.
    last_command: u64,
    /// How many of its topics are patterns.
    patterns: usize,
    topic_bytes: usize,
    /// The memory of its topics. Removed ones count until the connection has sent the messages that name them.
    for_topics: Held,
    queue: Queue,
    backlog: Backlog,
    /// Decides the first message of the queue.
    matching: Option<MatchingTask>,
    waker: Option<Waker>,
}

/// The client's account has no memory for a message.
struct OutOfMemory;

/// See the module's documentation. One that is missing has been disconnected.
pub(super) struct Subscribers {
    budget: Arc<Budget>,
    all: BTreeMap<u64, Subscriber>,
    last_id: u64,
    pub(super) subscriptions: Subscriptions,
    backlogs: Backlogs,
    /// The subscribers that have [topics of the ring](Topic::is_of_ring), each with their number. Those at the port of
    /// Sentinel get no messages of the ring, and are left out.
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
        Subscribers {
            budget,
            all: BTreeMap::new(),
            last_id: 0,
            subscriptions: Subscriptions::default(),
            backlogs: Backlogs::default(),
            of_ring: BTreeMap::new(),
            cut_off: 0,
            logged: None,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Adds a subscriber without topics, and returns its id.
    pub(super) fn open(&mut self, access: Access) -> Result<u64, Status> {
        let id = self.last_id + 1;
        let for_topics = self.budget.charged_to(access.account(Purpose::Watches));
        let subscriber = Subscriber {
            readable: access.channels(Level::Read)?,
            topics: BTreeMap::new(),
            last_command: 0,
            patterns: 0,
            topic_bytes: 0,
            queue: Queue::new(for_topics.empty()),
            for_topics,
            backlog: Backlog::new(access.client().id, id),
            matching: None,
            waker: None,
            access,
        };
        self.last_id = id;
        self.all.insert(id, subscriber);
        Ok(id)
    }

    /// Removes a subscriber. Its connection ends, if it still has one.
    pub(super) fn close(&mut self, id: u64) {
        let Some(mut subscriber) = self.all.remove(&id) else { return };
        for topic in subscriber.topics.keys() {
            self.subscriptions.remove(id, topic);
        }
        self.backlogs.update(&mut subscriber.backlog, 0);
        self.of_ring.remove(&id);
        subscriber.wake();
    }

    /// Subscribes to all of these topics, or to none. Returns how many the subscriber has after each.
    pub(super) fn subscribe(&mut self, id: u64, topics: &[Topic]) -> Result<Vec<usize>, Status> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Ok(Vec::new()) };
        drop(subscriber.for_topics.another(topics.iter().map(bytes).sum())?);
        subscriber.last_command += 1;
        let mut counts = Vec::with_capacity(topics.len());
        for topic in topics {
            if !subscriber.topics.contains_key(topic) {
                subscriber.topics.insert(topic.clone(), subscriber.last_command);
                subscriber.patterns += usize::from(topic.is_pattern());
                subscriber.topic_bytes += bytes(topic);
                subscriber.for_topics.grow_beyond(bytes(topic));
                self.subscriptions.add(id, topic.clone());
                if topic.is_of_ring() && !subscriber.access.has_no_channels() {
                    *self.of_ring.entry(id).or_default() += 1;
                }
            }
            counts.push(subscriber.topics.len());
        }
        Ok(counts)
    }

    /// Returns how many topics the subscriber has after each of these is removed. Their messages that
    /// [`Subscribers::take`] has left behind are dropped, because none may follow the confirmation.
    pub(super) fn unsubscribe(&mut self, id: u64, topics: &[Topic]) -> Vec<usize> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Vec::new() };
        let mut counts = Vec::with_capacity(topics.len());
        for topic in topics {
            if subscriber.topics.remove(topic).is_some() {
                subscriber.patterns -= usize::from(topic.is_pattern());
                subscriber.topic_bytes -= bytes(topic);
                if topic.is_pattern() {
                    // It may have this pattern. The next poll starts it again.
                    subscriber.matching = None;
                }
                self.subscriptions.remove(id, topic);
                self.of_ring.entry(id).and_modify(|count| *count -= usize::from(topic.is_of_ring()));
            }
            counts.push(subscriber.topics.len());
        }
        if self.of_ring.get(&id) == Some(&0) {
            self.of_ring.remove(&id);
        }
        subscriber.queue.retain(|entry| match entry {
            Entry::Decided(unread) => subscriber.topics.contains_key(&unread.topic()),
            Entry::Undecided { .. } => subscriber.patterns > 0,
        });
        self.backlogs.update(&mut subscriber.backlog, subscriber.queue.bytes());
        counts
    }

    pub(super) fn topics(&self, id: u64) -> impl Iterator<Item = &Topic> {
        self.all.get(&id).into_iter().flat_map(|subscriber| subscriber.topics.keys())
    }

    /// The numbers of the channels and of the patterns of a subscriber.
    pub(super) fn counts(&self, id: u64) -> Option<(usize, usize)> {
        let subscriber = self.all.get(&id)?;
        Some((subscriber.topics.len() - subscriber.patterns, subscriber.patterns))
    }

    /// Moves unread messages of a subscriber, until they have at least so many bytes or the next one is undecided.
    /// `into` has those that its connection has taken and not sent yet.
    pub(super) fn take(&mut self, id: u64, bytes: usize, into: &mut VecDeque<Unread>) {
        let Some(subscriber) = self.all.get_mut(&id) else { return };
        if into.is_empty() {
            subscriber.for_topics.resize(subscriber.topic_bytes);
        }
        subscriber.queue.take(bytes, into);
        self.backlogs.update(&mut subscriber.backlog, subscriber.queue.bytes());
    }

    /// Is ready when the subscriber is disconnected. Also wakes the task when there is a message to take, and has the
    /// next one decided.
    pub(super) fn poll_closed(&mut self, id: u64, context: &Context<'_>) -> Poll<()> {
        let Some(subscriber) = self.all.get_mut(&id) else { return Poll::Ready(()) };
        subscriber.waker = Some(context.waker().clone());
        while let Some(Entry::Undecided { message, last_command }) = subscriber.queue.first() {
            let had = |pattern: &Pattern| {
                let added_by = subscriber.topics.get(&Topic::Pattern(pattern.clone()));
                added_by.is_some_and(|command| command <= last_command)
            };
            let task = subscriber.matching.get_or_insert_with(|| {
                MatchingTask::start(self.subscriptions.matching(id, message.channel().clone(), had))
            });
            let Poll::Ready(patterns) = task.poll(context.waker()) else { break };
            subscriber.matching = None;
            subscriber.queue.decide_first(patterns);
            self.backlogs.update(&mut subscriber.backlog, subscriber.queue.bytes());
        }
        if subscriber.backlog.is_over_limit() {
            self.cut_off_slow(id);
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Disconnects the subscribers whose users have lost a permission to read channels.
    pub(super) fn check_permissions(&mut self) {
        let mut revoked = Vec::new();
        for (id, subscriber) in &mut self.all {
            match subscriber.access.channels(Level::Read) {
                Ok(readable) if readable.include(&subscriber.readable) => subscriber.readable = readable,
                _ => revoked.push(*id),
            }
        }
        for id in revoked {
            self.close(id);
        }
    }

    fn standing(&self, id: u64, channel: &[u8]) -> Standing {
        let Some(subscriber) = self.all.get(&id) else { return Standing::Denied };
        if !subscriber.readable.show(channel) {
            return Standing::Denied;
        }
        if subscriber.queue.has_undecided() { Standing::Behind } else { Standing::Ready }
    }

    /// Queues a message for a subscriber, and disconnects those that are too slow. `copies` has its copy for each client.
    /// Returns whether the subscriber is still connected.
    fn enqueue(
        &mut self,
        id: u64,
        route: &Route,
        message: &Message,
        copies: &mut BTreeMap<u64, Shared>,
    ) -> bool {
        while let Some(subscriber) = self.all.get_mut(&id) {
            if subscriber.push(route, message, copies).is_err() {
                let slowest = self.backlogs.slowest_beside(&subscriber.backlog);
                self.cut_off_slow(slowest);
                continue;
            }
            self.backlogs.update(&mut subscriber.backlog, subscriber.queue.bytes());
            if !subscriber.backlog.is_over_limit() {
                return true;
            }
            self.cut_off_slow(id);
        }
        false
    }

    fn cut_off_slow(&mut self, id: u64) {
        if let Some(Subscriber { access, queue, .. }) = self.all.get(&id) {
            self.cut_off += 1;
            if self.logged.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
                self.logged = Some(Instant::now());
                let who = access.origin().map_or_else(|| "a client".into(), |origin| origin.to_string());
                let kib = queue.bytes() >> 10;
                let cause = match queue.first() {
                    Some(Entry::Undecided { .. }) => ": its patterns take too long to match",
                    _ => "",
                };
                news!("{who} is disconnected, because it has left {kib} KiB of messages unread{cause}");
            }
        }
        self.close(id);
    }
}

impl Subscriber {
    fn push(
        &mut self,
        route: &Route,
        message: &Message,
        copies: &mut BTreeMap<u64, Shared>,
    ) -> Result<(), OutOfMemory> {
        let message = match copies.entry(self.backlog.client()) {
            btree_map::Entry::Occupied(copy) => copy.get().clone(),
            btree_map::Entry::Vacant(missing) => {
                missing.insert(Shared::copy(message, &self.for_topics)?).clone()
            }
        };
        let was_empty = self.queue.first().is_none();
        self.queue.push(match route {
            Route::Channel => Entry::Decided(message.unread(None)),
            Route::Pattern(pattern) => Entry::Decided(message.unread(Some(pattern.clone()))),
            Route::Undecided => Entry::Undecided { message, last_command: self.last_command },
        })?;
        if was_empty {
            self.wake();
        }
        Ok(())
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl broadcast::Subscribers for Subscribers {
    fn is_empty(&self) -> bool {
        self.of_ring.is_empty()
    }

    fn deliver(&mut self, message: &Message) -> u32 {
        let channel = &message.channel;
        let receivers = self.subscriptions.receivers(channel, |id| self.standing(id, channel));
        let mut copies = BTreeMap::new();
        let mut count = 0;
        for (id, route) in &receivers {
            let is_queued = self.enqueue(*id, route, message, &mut copies);
            if is_queued && *route != Route::Undecided {
                count += 1;
            }
        }
        count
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

#[cfg(test)]
mod tests;
