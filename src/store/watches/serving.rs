//! The task of one client: it sends the events of its subscriber, and checks its permissions.
//!
//! A client begins with a state machine of its own. When that is synced, the client moves to the node's shared one for
//! these keys. If there is none, or if that is far behind, its own becomes the one that later clients join.

use super::driver::{self, Shared, State, Values, fits};
use super::starts::{Start, Starts};
use super::{Message, Topic, Watches, marker_to};
use crate::core::accounts::Purpose;
use crate::core::ring::users::Level;
use crate::core::watch::hint::Scope;
use crate::core::watch::{Marker, SubscriberId};
use crate::location::access::Access;
use crate::store::calls::Stage;
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use futures_util::FutureExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// A client gets a message at least this often. It keeps its marker fresh, and its connection open through proxies.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// A client that takes no message for this long is cut off. It is less than the time after which the node closes the
/// connection, so that the client may still read why.
const UNREAD: Duration = Duration::from_secs(15);

/// A message ends at this size. Its last value may exceed it.
const MESSAGE_BYTES: usize = 256 << 10;

/// See the module's documentation.
pub(super) struct Serving {
    watches: Arc<Watches>,
    id: SubscriberId,
    topic: Topic,
    access: Access,
    shared: Arc<Shared>,
    news: watch::Receiver<Option<StoreError>>,
    /// Whether no other client can join its state machine yet.
    is_private: bool,
    /// The memory for the keys that it has missed.
    missed: Held,
}

impl Serving {
    pub(super) fn new(
        watches: Arc<Watches>,
        topic: Topic,
        marker: Marker,
        access: Access,
        values: Held,
    ) -> Result<Self, StoreError> {
        check(&access, &topic.scope)?;
        let id = SubscriberId(watches.begun.fetch_add(1, Ordering::Relaxed));
        let missed = watches.requests.budget.charged_to(access.account(Purpose::Watches));
        let state = State {
            watch: topic.watch(id, marker, watches.ring.layout()?),
            values: [(id, Values { client: access.client(), held: values, refused: None })].into(),
            start: Some(Start::new(watches.starts.get_or_insert_with(topic.clone(), Starts::default))),
            has_large_values: false,
        };
        let shared = driver::start(watches.clone(), state, topic.clone(), &access);
        Ok(Serving {
            watches,
            id,
            topic,
            access,
            news: shared.news.clone(),
            shared,
            is_private: true,
            missed,
        })
    }

    /// Serves the watch, and returns why it has ended.
    pub(super) async fn run(&mut self, client: &mpsc::Sender<(Message, Held)>) -> Result<!, StoreError> {
        let (mut stage, mut sent) = (self.watches.stage.subscribe(), Instant::now());
        let mut stopping = pin!(stage.wait_for(|stage| *stage != Stage::Open).map(drop));
        let mut timer = pin!(sleep_until(sent));
        loop {
            tokio::task::coop::consume_budget().await;
            if self.is_private {
                self.share();
            }
            let has_message =
                self.has_events().map_err(|why| self.cut_off(why))? || sent.elapsed() >= HEARTBEAT;
            if client.capacity() == 0 && sent.elapsed() >= UNREAD {
                return Err(self.cut_off(StoreError::Unavailable(format!(
                    "the client has read nothing for {UNREAD:?}, so its watch has ended. Continue from the last marker"
                ))));
            }
            timer.as_mut().reset(sent + if has_message { UNREAD } else { HEARTBEAT });
            tokio::select! {
                biased;
                () = &mut stopping => {
                    return Err(StoreError::unavailable("this node is stopping. Continue from the last marker, at another node"));
                }
                Ok(place) = client.reserve(), if has_message => {
                    place.send(self.message()?);
                    sent = Instant::now();
                }
                () = client.closed() => return Err(StoreError::unavailable("the client is gone")),
                news = self.news.changed() => news.map_err(|_panicked| {
                    StoreError::Internal("an internal error on this node has ended the watch".into())
                })?,
                () = &mut timer => {}
            }
        }
    }

    /// Moves to the node's state machine for these keys, or offers its own as that, unless it is too early.
    fn share(&mut self) {
        let own = self.shared.clone();
        let mut state = own.state.lock();
        if !state.watch.may_join() {
            return;
        }
        self.is_private = false;
        state.start = None;
        let other =
            self.watches.shared.lock().entry(self.topic.clone()).or_insert_with(|| own.clone()).clone();
        if Arc::ptr_eq(&own, &other) {
            return;
        }
        // No other client can find a private state, so the order of these locks is safe.
        let mut theirs = other.state.lock();
        let is_running = !theirs.values.is_empty() && other.news.has_changed().is_ok();
        if !is_running || !theirs.watch.adopt(&mut state.watch, self.watches.ring.now()) {
            self.watches.shared.lock().insert(self.topic.clone(), own.clone());
            return;
        }
        theirs.values.extend(std::mem::take(&mut state.values));
        drop((state, theirs));
        own.wake.notify_one();
        other.wake.notify_one();
        (self.news, self.shared) = (other.news.clone(), other);
    }

    /// Whether events wait for the client. Fails if its watch can't go on.
    fn has_events(&mut self) -> Result<bool, StoreError> {
        if let Some(why) = self.news.borrow_and_update().clone() {
            // The error may name a key.
            check(&self.access, &self.topic.scope)?;
            return Err(why);
        }
        let State { watch, values, .. } = &*self.shared.state.lock();
        if let Some(why) = &values[&self.id].refused
            && watch.is_starved(self.id)
        {
            return Err(StoreError::Unavailable(format!("a watched value can't be read: {why}")));
        }
        if !fits(&self.missed, watch.missed_bytes(self.id)) {
            return Err(StoreError::unavailable(
                "the client is further behind than this node can remember. Continue from the last marker",
            ));
        }
        Ok(watch.has_events(self.id))
    }

    /// The next message, with the memory for it.
    fn message(&mut self) -> Result<(Message, Held), StoreError> {
        // The user may have lost the right since the watch began.
        check(&self.access, &self.topic.scope)?;
        let epoch = self.watches.ring.layout()?.epoch;
        let mut state = self.shared.state.lock();
        let (events, marker) = state.watch.take_events(self.id, MESSAGE_BYTES, self.watches.ring.now());
        let (marker, queued) = (marker.clone(), &state.values[&self.id].held);
        // The memory for all events goes with the last of them.
        let held = queued.another_beyond(if state.watch.has_events(self.id) { 0 } else { queued.bytes() });
        queued.resize(queued.bytes() - held.bytes());
        let has_reads = state.watch.has_queued_reads() || state.has_large_values;
        drop(state);
        if has_reads {
            self.shared.wake.notify_one();
        }
        self.watches.events.fetch_add(events.len() as u64, Ordering::Relaxed);
        Ok((Message { events, marker: marker_to(&marker, &self.topic.scope), epoch }, held))
    }

    fn cut_off(&self, why: StoreError) -> StoreError {
        self.watches.cut_off.fetch_add(1, Ordering::Relaxed);
        why
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.watch.unsubscribe(self.id);
        state.values.remove(&self.id);
        if state.values.is_empty() {
            let mut all = self.watches.shared.lock();
            if all.get(&self.topic).is_some_and(|it| Arc::ptr_eq(it, &self.shared)) {
                all.remove(&self.topic);
            }
            self.shared.wake.notify_one();
        }
    }
}

fn check(access: &Access, scope: &Scope) -> Result<(), StoreError> {
    Ok(match scope {
        Scope::Key(key) => access.check(Level::Read, key),
        Scope::Prefix(prefix) => access.check_scan(prefix),
    }?)
}
