//! The task of one watch: it carries the polls and reads of the state machine, and sends its events to the client.
//!
//! It reads keys only while no events wait. So a slow client skips values, and they don't pile up in the node.

use super::{Message, Watches, marker_to};
use crate::core::coordinator::Reply;
use crate::core::record::Record;
use crate::core::ring::node::NodeId;
use crate::core::ring::users::Level;
use crate::core::watch::hint::{Hints, Scope};
use crate::core::watch::{Marker, Watch, WatchAction};
use crate::location::access::Access;
use crate::store::calls::Stage;
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use crate::wire::convert;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// A client gets a message at least this often. It keeps its marker fresh, and its connection open through proxies.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// A client that takes no message for this long is cut off. It is less than the time after which the node closes the
/// connection, so that the client may still read why.
const UNREAD: Duration = Duration::from_secs(15);

/// A message ends at this size. Its last value may exceed it.
const MESSAGE_BYTES: usize = 256 << 10;

/// The most keys that a watch reads at the same time.
const MOST_READS: usize = 128;

/// It reads fewer if their values are expected to be larger than this together.
const READ_BYTES: usize = 4 << 20;

const STALLED: &str = "too few owners of the watched keys answer this node: they are down, cut off, overloaded, or of \
                       version 0.1.0. Continue from the last marker, at any node";

/// The number of a read, and what it has found for each key.
type Found = (u64, Vec<(Bytes, Result<Record, StoreError>)>);

/// See the module's documentation.
pub(super) struct Serving {
    watches: Arc<Watches>,
    scope: Scope,
    keys_only: bool,
    access: Access,
    watch: Watch,
    /// The poll that each owner has, with its number.
    polls: BTreeMap<NodeId, (u64, BoxFuture<'static, Option<Hints>>)>,
    reads: FuturesUnordered<BoxFuture<'static, Found>>,
    /// The number of keys in `reads`.
    reading: usize,
    /// The expected size of a value. It grows at once and shrinks slowly.
    value_bytes: usize,
    /// The memory of the state machine.
    keys: Held,
    /// The memory for the values in its events.
    values: Held,
}

impl Serving {
    pub(super) fn new(
        watches: Arc<Watches>,
        scope: Scope,
        marker: Marker,
        keys_only: bool,
        access: Access,
        values: Held,
    ) -> Result<Self, StoreError> {
        check(&access, &scope)?;
        let (watch, keys) =
            (Watch::start(scope.clone(), marker, watches.ring.layout()?), watches.keys.hold(0)?);
        let (polls, reads, reading, value_bytes) =
            (BTreeMap::new(), FuturesUnordered::new(), 0, MESSAGE_BYTES);
        Ok(Serving {
            watches,
            scope,
            keys_only,
            access,
            watch,
            polls,
            reads,
            reading,
            value_bytes,
            keys,
            values,
        })
    }

    /// Serves the watch, and returns why it has ended.
    pub(super) async fn run(
        &mut self,
        client: &mpsc::Sender<(Message, Held)>,
    ) -> Result<Infallible, StoreError> {
        let (mut layouts, mut stage, mut sent) =
            (self.watches.ring.location().watch(), self.watches.stage.subscribe(), Instant::now());
        let mut stopping = pin!(stage.wait_for(|stage| *stage != Stage::Open).map(drop));
        let mut timer = pin!(sleep_until(sent));
        loop {
            tokio::task::coop::consume_budget().await;
            let due = self.advance()?;
            let has_message = self.watch.has_events() || sent.elapsed() >= HEARTBEAT;
            if client.capacity() == 0 && sent.elapsed() >= UNREAD {
                return Err(self.cut_off(StoreError::Unavailable(format!(
                    "the client has read nothing for {UNREAD:?}, so its watch has ended. Continue from the last marker"
                ))));
            }
            timer.as_mut().reset(due.min(sent + if has_message { UNREAD } else { HEARTBEAT }));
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
                () = &mut stopping => {
                    return Err(StoreError::unavailable("this node is stopping. Continue from the last marker, at another node"));
                }
                Ok(place) = client.reserve(), if has_message => {
                    place.send(self.message()?);
                    sent = Instant::now();
                }
                () = client.closed() => return Err(StoreError::unavailable("the client is gone")),
                Some(found) = self.reads.next() => self.take(found)?,
                (owner, number, hints) = answered => {
                    self.polls.remove(&owner);
                    self.watch.answered(owner, number, hints, self.watches.ring.now());
                }
                Ok(()) = layouts.changed() => {}
                () = &mut timer => {}
            }
        }
    }

    /// Starts the polls and reads that are due. Returns when to call this again at the latest.
    fn advance(&mut self) -> Result<Instant, StoreError> {
        let (now, now_ms, mut actions) =
            (self.watches.ring.now(), self.watches.ring.location().ring_time().now_ms, Vec::new());
        let mut reads = 0;
        if !self.watch.has_events() {
            self.values.resize(0);
            reads = (READ_BYTES / self.value_bytes).clamp(1, MOST_READS).saturating_sub(self.reading);
        }
        self.watch.installed(self.watches.ring.layout()?);
        let due = self.watch.advance(now, now_ms, reads, &mut actions);
        if self.watch.has_stalled(now) {
            return Err(self.cut_off(StoreError::unavailable(STALLED)));
        }
        if self.keys.grow(self.watch.bytes().saturating_sub(self.keys.bytes())).is_err() {
            return Err(self.cut_off(StoreError::exhausted(
                "the watches of this node cover as many keys as it can remember: use a longer prefix, or another node",
            )));
        }
        self.keys.resize(self.watch.bytes());
        for action in actions {
            match action {
                WatchAction::Poll(owner, number, poll) => {
                    self.polls.insert(owner, (number, self.watches.clone().poll(owner, poll).boxed()));
                }
                WatchAction::Read(number, keys) => {
                    self.reading += keys.len();
                    self.reads.push(read(self.watches.clone(), number, keys).boxed());
                }
            }
        }
        Ok(self.watches.ring.at(due))
    }

    /// Passes on what a read has found. A value for which there is no memory is read again later.
    fn take(&mut self, (number, found): Found) -> Result<(), StoreError> {
        self.reading -= found.len();
        let now = self.watches.ring.now();
        for (key, mut record) in found {
            if let Some(value) = record.as_mut().ok().and_then(|record| record.value.as_mut()) {
                self.value_bytes = value.len().max(self.value_bytes - self.value_bytes / 16);
                if self.keys_only {
                    *value = Bytes::new();
                } else if let Err(status) = self.values.grow(value.len()) {
                    record = Err(status.into());
                }
            }
            let failed = record.as_ref().err().map(|why| {
                format!("the key \"{:.200}\" can't be read: {why}", key.escape_ascii().to_string())
            });
            self.watch.read(number, key, record.ok(), now);
            if let Some(why) = failed.filter(|_| self.watch.has_stalled(now)) {
                check(&self.access, &self.scope)?;
                return Err(self.cut_off(StoreError::Unavailable(why)));
            }
        }
        Ok(())
    }

    /// The next message, with the memory for it.
    fn message(&mut self) -> Result<(Message, Held), StoreError> {
        // The user may have lost the right since the watch began.
        check(&self.access, &self.scope)?;
        let (events, marker) = self.watch.take_events(MESSAGE_BYTES);
        self.watches.events.fetch_add(events.len() as u64, Ordering::Relaxed);
        let message = Message {
            events,
            marker: marker_to(marker, &self.scope),
            epoch: self.watches.ring.layout()?.epoch,
        };
        // The memory for all events goes with the last of them.
        let bytes = if self.watch.has_events() { 0 } else { self.values.bytes() };
        Ok((message, self.values.another_beyond(bytes)))
    }

    fn cut_off(&self, why: StoreError) -> StoreError {
        self.watches.cut_off.fetch_add(1, Ordering::Relaxed);
        why
    }
}

fn check(access: &Access, scope: &Scope) -> Result<(), StoreError> {
    Ok(match scope {
        Scope::Key(key) => access.check(Level::Read, key),
        Scope::Prefix(prefix) => access.check_scan(prefix),
    }?)
}

/// Reads keys through their coordinators. There, a read waits until the write has ended that caused the hint.
async fn read(watches: Arc<Watches>, number: u64, mut keys: Vec<Bytes>) -> Found {
    let _permits = watches.reads.acquire_many(keys.len() as u32).await;
    // No owner has a key that is invalid.
    keys.retain(|key| convert::key(key).is_ok());
    let records = watches.requests.records(&keys).await.into_iter().map(|ended| match ended {
        Err(StoreError::NotFound) => Ok(Record::as_read(None, 0)),
        ended => ended.map(Reply::into_record),
    });
    (number, keys.into_iter().zip(records).collect())
}
