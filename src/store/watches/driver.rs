//! The task of one state machine: it carries its polls and reads, for all clients that share it.

use super::Watches;
use crate::core::coordinator::Reply;
use crate::core::record::Record;
use crate::core::ring::node::NodeId;
use crate::core::watch::hint::Hints;
use crate::core::watch::{SubscriberId, Watch, WatchAction};
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use crate::wire::convert;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

/// The most keys that a watch reads at the same time.
const MOST_READS: usize = 128;

/// It reads fewer if their values are expected to be larger than this together.
const READ_BYTES: usize = 4 << 20;

/// The expected size of a value before any was read.
const FIRST_VALUE_BYTES: usize = 256 << 10;

const STALLED: &str = "too few owners of the watched keys answer this node: they are down, cut off, overloaded, or of \
                       version 0.1.0. Continue from the last marker, at any node";

/// The number of a read, and what it has found for each key.
type Found = (u64, Vec<(Bytes, Result<Record, StoreError>)>);

/// What the task and its clients share. The task ends after the last client has left.
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Wakes the task after a client has changed the state.
    pub(super) wake: Notify,
    /// Wakes the clients, and tells them why the watch has ended.
    pub(super) news: watch::Receiver<Option<StoreError>>,
}

pub(super) struct State {
    pub(super) watch: Watch,
    pub(super) values: BTreeMap<SubscriberId, Values>,
}

/// The memory for the values in the events of one client.
pub(super) struct Values {
    pub(super) held: Held,
    /// Why the last value did not fit.
    pub(super) refused: Option<StoreError>,
}

impl Values {
    fn reserve(&mut self, bytes: usize) -> bool {
        self.held.grow(bytes).map_err(|why| self.refused = Some(why.into())).is_ok()
    }
}

/// Starts the task for a new state machine.
pub(super) fn start(watches: Arc<Watches>, state: State, keys_only: bool) -> Result<Arc<Shared>, StoreError> {
    let (news, receiver) = watch::channel(None);
    let shared = Arc::new(Shared { state: Mutex::new(state), wake: Notify::new(), news: receiver });
    let mut driver = Driver {
        keys: watches.keys.hold(0)?,
        watches,
        shared: shared.clone(),
        news,
        keys_only,
        polls: BTreeMap::new(),
        reads: FuturesUnordered::new(),
        reading: 0,
        value_bytes: FIRST_VALUE_BYTES,
    };
    tokio::spawn(async move {
        let why = driver.run().await.err();
        driver.news.send_replace(why);
    });
    Ok(shared)
}

struct Driver {
    watches: Arc<Watches>,
    shared: Arc<Shared>,
    news: watch::Sender<Option<StoreError>>,
    keys_only: bool,
    /// The poll that each owner has, with its number.
    polls: BTreeMap<NodeId, (u64, BoxFuture<'static, Option<Hints>>)>,
    reads: FuturesUnordered<BoxFuture<'static, Found>>,
    /// The number of keys in `reads`.
    reading: usize,
    /// The expected size of a value. It grows at once and shrinks slowly.
    value_bytes: usize,
    /// The memory of the state machine.
    keys: Held,
}

impl Driver {
    async fn run(&mut self) -> Result<(), StoreError> {
        let (mut layouts, mut timer) =
            (self.watches.ring.location().watch(), pin!(sleep_until(Instant::now())));
        while let Some(due) = self.advance()? {
            timer.as_mut().reset(due);
            let answered = poll_fn(|context| {
                let mut all = self.polls.iter_mut();
                let first = all.find_map(|(owner, (number, poll))| match poll.poll_unpin(context) {
                    Poll::Ready(hints) => Some((*owner, *number, hints)),
                    Poll::Pending => None,
                });
                first.map_or(Poll::Pending, Poll::Ready)
            });
            tokio::select! {
                biased;
                Some(found) = self.reads.next() => self.take(found)?,
                (owner, number, hints) = answered => {
                    self.polls.remove(&owner);
                    self.shared.state.lock().watch.answered(owner, number, hints, self.watches.ring.now());
                }
                Ok(()) = layouts.changed() => {}
                () = self.shared.wake.notified() => {}
                () = &mut timer => {}
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Starts the polls and reads that are due. Returns when to call this again at the latest; `None` without clients.
    fn advance(&mut self) -> Result<Option<Instant>, StoreError> {
        let (ring, mut actions) = (&self.watches.ring, Vec::new());
        let (now, time) = (ring.now(), ring.location().ring_time());
        let at_once = (READ_BYTES / self.value_bytes).clamp(1, MOST_READS);
        let mut state = self.shared.state.lock();
        if state.values.is_empty() {
            return Ok(None);
        }
        state.watch.installed(ring.layout()?);
        let due = state.watch.advance(now, time, self.reading, at_once, &mut actions);
        if state.watch.has_stalled(now) {
            return Err(StoreError::unavailable(STALLED));
        }
        if !fits(&self.keys, state.watch.bytes()) {
            return Err(StoreError::exhausted(
                "the watches of this node cover as many keys as it can remember: use a longer prefix, or another node",
            ));
        }
        let has_news = state.watch.take_news();
        drop(state);
        self.news.send_if_modified(|_| has_news);
        for action in actions {
            match action {
                WatchAction::Poll(owner, number, poll) => {
                    self.polls.insert(owner, (number, self.watches.clone().poll(owner, poll).boxed()));
                }
                WatchAction::Read { number, keys, optimistic } => {
                    self.reading += keys.len();
                    self.reads.push(read(self.watches.clone(), number, keys, optimistic).boxed());
                }
            }
        }
        Ok(Some(ring.at(due)))
    }

    /// Passes on what a read has found.
    fn take(&mut self, (number, found): Found) -> Result<(), StoreError> {
        self.reading -= found.len();
        let now = self.watches.ring.now();
        let State { watch, values } = &mut *self.shared.state.lock();
        for (key, mut record) in found {
            if let Some(value) = record.as_mut().ok().and_then(|record| record.value.as_mut()) {
                self.value_bytes = value.len().max(self.value_bytes - self.value_bytes / 16);
                if self.keys_only {
                    *value = Bytes::new();
                }
            }
            let failed = record.as_ref().err().map(|why| {
                format!("the key \"{:.200}\" can't be read: {why}", key.escape_ascii().to_string())
            });
            let bytes = record.as_ref().ok().and_then(|record| record.value.as_ref()).map_or(0, Bytes::len);
            watch.read(number, key, record.ok(), now, |id| {
                values.get_mut(&id).is_some_and(|it| it.reserve(bytes))
            });
            if let Some(why) = failed.filter(|_| watch.has_stalled(now)) {
                return Err(StoreError::Unavailable(why));
            }
        }
        Ok(())
    }
}

/// Holds so many bytes from now on, if the budget has them.
pub(super) fn fits(held: &Held, bytes: usize) -> bool {
    held.grow(bytes.saturating_sub(held.bytes())).map(|()| held.resize(bytes)).is_ok()
}

async fn read(watches: Arc<Watches>, number: u64, mut keys: Vec<Bytes>, optimistic: bool) -> Found {
    let _permits = watches.reads.acquire_many(keys.len() as u32).await;
    // No owner has a key that is invalid.
    keys.retain(|key| convert::key(key).is_ok());
    let records = watches.requests.records(&keys, optimistic).await.into_iter().map(|ended| match ended {
        Err(StoreError::NotFound) => Ok(Record::as_read(None, 0)),
        ended => ended.map(Reply::into_record),
    });
    (number, keys.into_iter().zip(records).collect())
}
