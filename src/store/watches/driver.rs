//! The task of one state machine: it carries its polls and reads, for all clients that share it.

use super::reads::{Found, MOST_READS, READ_BYTES, Reads};
use super::starts::{Start, Turn};
use super::{Topic, Watches};
use crate::core::accounts::{Account, Purpose};
use crate::core::coordinator::Client;
use crate::core::ring::node::NodeId;
use crate::core::watch::hint::Hints;
use crate::core::watch::{SubscriberId, Watch, WatchAction};
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::calls::Form;
use crate::store::error::StoreError;
use crate::store::requests::collections::without_root;
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

const TOO_MANY_KEYS: &str =
    "the watches of this node cover as many keys as it can remember: use a longer prefix, or another node";

const STALLED: &str = "too few owners of the watched keys answer this node: they are down, cut off or overloaded. \
                       Continue from the last marker, at any node";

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
    /// Set until other clients can join.
    pub(super) start: Option<Start>,
    /// Whether large values are read as soon as a client has taken its events.
    pub(super) has_large_values: bool,
}

/// The memory for the values in the events of one client.
pub(super) struct Values {
    pub(super) client: Client,
    pub(super) held: Held,
    /// Why the last value did not fit.
    pub(super) refused: Option<StoreError>,
}

impl Values {
    /// A client that is slower than others misses values, instead of filling the memory of its connection with them.
    fn reserve(&mut self, bytes: usize) -> bool {
        self.held.bytes() <= 2 * READ_BYTES
            && self.held.grow(bytes).map_err(|why| self.refused = Some(why.into())).is_ok()
    }
}

/// Starts the task for a new state machine.
pub(super) fn start(watches: Arc<Watches>, state: State, topic: Topic, access: &Access) -> Arc<Shared> {
    let (news, receiver) = watch::channel(None);
    let shared = Arc::new(Shared { state: Mutex::new(state), wake: Notify::new(), news: receiver });
    let form = if topic.keys_only { Form::Stored } else { Form::Listed };
    let mut driver = Driver {
        keys: watches.requests.budget.charged_to(access.account(Purpose::Watches)),
        reads: Reads::new(watches.requests.clone(), access.client(), form),
        watches,
        shared: shared.clone(),
        news,
        topic,
        polls: BTreeMap::new(),
        turn: None,
    };
    tasks::spawn(async move {
        let why = driver.run().await.err();
        driver.news.send_replace(why);
    });
    shared
}

struct Driver {
    watches: Arc<Watches>,
    shared: Arc<Shared>,
    news: watch::Sender<Option<StoreError>>,
    topic: Topic,
    /// The poll that each owner has, with its number.
    polls: BTreeMap<NodeId, (u64, BoxFuture<'static, Option<Hints>>)>,
    reads: Reads,
    /// Set while it waits to [begin again](super::starts).
    turn: Option<BoxFuture<'static, Turn>>,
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
                found = self.reads.next() => self.take(found)?,
                Some(turn) = OptionFuture::from(self.turn.as_mut()) => {
                    self.turn = None;
                    if let Some(start) = &mut self.shared.state.lock().start { start.resume(turn); }
                }
                (owner, number, hints) = answered => {
                    self.polls.remove(&owner);
                    self.shared.state.lock().watch.answered(owner, number, hints, self.watches.ring.now());
                }
                Ok(()) = layouts.changed() => {}
                () = self.shared.wake.notified() => {}
                () = &mut timer, if self.turn.is_none() => {}
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Starts the polls and reads that are due. Returns when to call this again at the latest; `None` without clients.
    fn advance(&mut self) -> Result<Option<Instant>, StoreError> {
        let (ring, mut actions) = (&self.watches.ring, Vec::new());
        let (now, time) = (ring.now(), ring.location().ring_time());
        let mut state = self.shared.state.lock();
        if state.values.is_empty() {
            return Ok(None);
        }
        if self.turn.is_some() {
            return Ok(Some(Instant::now()));
        }
        state.watch.installed(ring.layout()?);
        let due = state.watch.advance(now, time, self.reads.count(), MOST_READS, &mut actions);
        if state.watch.has_stalled(now) {
            return Err(StoreError::unavailable(STALLED));
        }
        // The first client that has memory for the keys pays for them, and for the reads.
        let payer = state.values.values().map(|values| values.client).find(|client| {
            self.keys.charge_to(Account { client: client.id, purpose: Purpose::Watches });
            fits(&self.keys, state.watch.bytes())
        });
        self.reads.client = payer.unwrap_or(self.reads.client);
        if payer.is_none() {
            let bytes = state.watch.bytes();
            let turn = state.start.as_mut().and_then(|start| start.give_way(&self.keys, bytes));
            self.turn = Some(turn.ok_or_else(|| StoreError::exhausted(TOO_MANY_KEYS))?);
            self.replace_watch(&mut state)?;
            self.polls.clear();
            self.reads.clear();
            return Ok(Some(Instant::now()));
        }
        if state.watch.wants_values() {
            self.reads.begin_large();
        }
        state.has_large_values = self.reads.has_large();
        let has_news = state.watch.take_news();
        drop(state);
        self.news.send_if_modified(|_| has_news);
        for action in actions {
            match action {
                WatchAction::Poll(owner, number, poll) => {
                    let answer = self.watches.clone().poll(owner, poll, self.keys.empty());
                    self.polls.insert(owner, (number, answer.boxed()));
                }
                WatchAction::Read { number, keys } => self.reads.begin(number, keys),
            }
        }
        Ok(Some(ring.at(due)))
    }

    /// Replaces the state machine by a new one, which continues from the marker of its only client.
    fn replace_watch(&self, State { watch, values, .. }: &mut State) -> Result<(), StoreError> {
        for (&id, values) in values {
            let marker = watch.take_events(id, 0, self.watches.ring.now()).1.clone();
            *watch = self.topic.watch(id, marker, self.watches.ring.layout()?);
            values.held.resize(0);
        }
        self.keys.resize(0);
        Ok(())
    }

    /// Passes on what reads have found.
    fn take(&mut self, found: Vec<Found>) -> Result<(), StoreError> {
        let now = self.watches.ring.now();
        let State { watch, values, .. } = &mut *self.shared.state.lock();
        for (number, key, mut record) in found {
            if self.topic.keys_only || record.as_ref().is_ok_and(|record| record.value.is_none()) {
                record = record.map(without_root);
            }
            if let Some(value) = record.as_mut().ok().and_then(|record| record.value.as_mut())
                && self.topic.keys_only
            {
                *value = Bytes::new();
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
