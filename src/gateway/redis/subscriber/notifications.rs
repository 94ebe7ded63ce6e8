//! The keyspace notifications of one connection.
//!
//! Each watch has a task that passes its events to one channel. So the connection never looks at the watches that have
//! nothing new. It reads that channel only as fast as its client reads the messages.

use super::{BATCH_BYTES, Ended, client_error};
use crate::core::accounts::Purpose;
use crate::core::watch::Event;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::redis::{MatchingTask, Unread};
use crate::store::watches::{Watches, Watching};
use crate::wire::budget::Held;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::keyspace::{self, Notification, Routes, Source, WatchId};
use thrifty_redis::pubsub::subscriptions::Topic;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long the watches of a subscription may take to read their keys. Those that are done end if they are unread for
/// much longer.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Other tasks run after the sources for topics of so many bytes were found. That may take a few milliseconds.
const TOPIC_BYTES_AT_ONCE: usize = 4 << 10;

/// Other tasks run after so many events were routed, also if no topic wanted them.
const EVENTS_AT_ONCE: usize = 64;

/// See the module's documentation.
pub(super) struct Notifications {
    watches: Arc<Watches>,
    access: Access,
    routes: Routes,
    /// The memory of the routes. Events and messages are charged to the same account.
    memory: Held,
    forwarders: BTreeMap<WatchId, Forwarder>,
    sender: mpsc::Sender<Batch>,
    receiver: mpsc::Receiver<Batch>,
    /// The batch whose events are being routed.
    current: Option<Batch>,
    /// The messages of the last event that are being compared with costly patterns. Further events wait for them.
    undecided: VecDeque<(Message, MatchingTask)>,
}

/// What a watch has reported.
struct Batch {
    watch: WatchId,
    /// The watch has ended if there are none.
    events: Option<std::vec::IntoIter<Event>>,
    _memory: Held,
}

/// The task of a watch. Both end when this is dropped.
struct Forwarder(JoinHandle<()>);

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Notifications {
    pub(super) fn new(store: &Store, access: Access) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Notifications {
            watches: store.watches.clone(),
            memory: store.requests.budget.charged_to(access.account(Purpose::Watches)),
            access,
            routes: Routes::default(),
            forwarders: BTreeMap::new(),
            sender,
            receiver,
            current: None,
            undecided: VecDeque::new(),
        }
    }

    /// Adds all of these topics or none. Returns those that are new, as soon as each later change will have an event.
    pub(super) async fn add(&mut self, mut topics: Vec<Topic>) -> Result<Vec<Topic>, Error> {
        topics.retain(|topic| !self.routes.has(topic));
        let result = self.add_new(&topics).await;
        if result.is_err() {
            self.remove(&topics);
        }
        result.map(|()| topics)
    }

    pub(super) fn remove(&mut self, topics: &[Topic]) {
        for topic in topics {
            for watch in self.routes.remove(topic) {
                self.forwarders.remove(&watch);
            }
        }
        self.memory.resize(self.routes.bytes());
    }

    /// Moves the next notifications. Is ready if there were any.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        into: &mut VecDeque<Unread>,
    ) -> Poll<Result<(), Ended>> {
        let mut bytes = 0;
        for _ in 0..EVENTS_AT_ONCE {
            let notifications = match self.poll_notifications(context)? {
                Poll::Ready(next) => next,
                Poll::Pending if bytes == 0 => return Poll::Pending,
                Poll::Pending => break,
            };
            for Notification { pattern, message } in notifications {
                let memory = self.memory.another_beyond(message.bytes());
                let unread = Unread::new(pattern, message, memory);
                bytes += unread.bytes();
                into.push_back(unread);
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        if bytes == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// The notifications of the next event, or those that were missing for the last one.
    fn poll_notifications(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<Notification>, Ended>> {
        if let Some((message, task)) = self.undecided.front_mut() {
            let mut notifications = Vec::new();
            for pattern in ready!(task.poll(context.waker())) {
                // The client may have unsubscribed meanwhile.
                if self.routes.has(&Topic::Pattern(pattern.clone())) {
                    notifications.push(Notification { pattern: Some(pattern), message: message.clone() });
                }
            }
            self.undecided.pop_front();
            return Poll::Ready(Ok(notifications));
        }
        let (watch, event) = ready!(self.poll_event(context));
        // After the end of a watch or a reset, changes may be missing.
        let Some(Event::Changed(key, record)) = event else { return Poll::Ready(Err(Ended)) };
        let routed = self.routes.notifications(watch, &key, &record);
        for (message, matching) in routed.undecided {
            self.undecided.push_back((message, MatchingTask::start(matching)));
        }
        Poll::Ready(Ok(routed.notifications))
    }

    /// The next event of a watch that is still needed; `None` if that has ended.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<(WatchId, Option<Event>)> {
        loop {
            if let Some(batch) = &mut self.current
                && self.forwarders.contains_key(&batch.watch)
            {
                let Some(events) = &mut batch.events else { return Poll::Ready((batch.watch, None)) };
                if let Some(event) = events.next() {
                    return Poll::Ready((batch.watch, Some(event)));
                }
            }
            // Its memory is free while the next one is awaited.
            self.current = None;
            self.current = ready!(self.receiver.poll_recv(context));
        }
    }

    async fn add_new(&mut self, topics: &[Topic]) -> Result<(), Error> {
        let mut started = Vec::new();
        let mut topic_bytes = 0;
        for topic in topics {
            let new_watches = self.routes.add(topic, self.readable_sources(topic)?);
            self.memory.grow(self.routes.bytes() - self.memory.bytes()).map_err(client_error)?;
            for (id, scope) in new_watches {
                let watch = self.watches.start_for_notifications(&scope, &self.memory, self.access.clone());
                started.push((id, watch.map_err(client_error)?));
            }
            topic_bytes += topic.name().len();
            if topic_bytes >= TOPIC_BYTES_AT_ONCE {
                topic_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        let all_synced = try_join_all(started.iter_mut().map(|(_, watch)| sync(watch)));
        let Ok(synced) = timeout(SYNC_TIMEOUT, all_synced).await else {
            let message = format!(
                "these keys were not read within {SYNC_TIMEOUT:?}: try again, or subscribe to fewer keys, as with \
                 __keyspace@0__:PREFIX*"
            );
            return Err(Error::new(Code::TryAgain, message));
        };
        synced.map_err(client_error)?;
        for (id, watch) in started {
            let task = tasks::spawn(forward(id, watch, self.sender.clone(), self.memory.empty()));
            self.forwarders.insert(id, Forwarder(task));
        }
        Ok(())
    }

    /// The sources of a topic that the user may read. If there are none, they all stay, and their watches say why.
    fn readable_sources(&self, topic: &Topic) -> Result<Vec<Source>, Error> {
        let mut sources = keyspace::sources(topic)?;
        let is_readable = |source: &Source| self.access.may_read(source.scope.bytes());
        if sources.iter().any(is_readable) {
            sources.retain(is_readable);
        }
        Ok(sources)
    }
}

/// Reads a watch until it has all that was written before it began.
async fn sync(watch: &mut Watching) -> Result<(), StoreError> {
    while let Some(mut message) = watch.try_next().await? {
        if let Some(at) = message.events.iter().position(|event| *event == Event::Synced) {
            message.events.drain(..=at);
            let rest = std::mem::replace(watch, stream::empty().boxed());
            *watch = stream::iter([Ok(message)]).chain(rest).boxed();
            break;
        }
    }
    Ok(())
}

/// Sends the events of a watch, and then its end. `account` pays for them while they wait.
async fn forward(watch: WatchId, mut messages: Watching, batches: mpsc::Sender<Batch>, account: Held) {
    while let Some(Ok(message)) = messages.next().await {
        if message.events.is_empty() {
            continue;
        }
        let memory = account.another_beyond(message.events.iter().map(Event::bytes).sum());
        let batch = Batch { watch, events: Some(message.events.into_iter()), _memory: memory };
        if batches.send(batch).await.is_err() {
            return;
        }
    }
    drop(batches.send(Batch { watch, events: None, _memory: account }).await);
}
