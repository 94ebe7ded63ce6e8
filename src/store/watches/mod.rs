//! Watches send changes of keys to clients. [`core::watch`](crate::core::watch) decides which ones.
//!
//! - `serving`: the task of one client, on the node that it has called
//! - `driver`: the task of one state machine, which the clients of the same keys share
//! - `reads`: how that task reads keys
//! - `starts`: how watches of the same keys start together with little memory
//! - `polls`: how that node asks the owners for hints, and how they answer
//! - `messages`: both as protobuf messages

mod driver;
pub(crate) mod messages;
mod polls;
mod reads;
mod serving;
mod starts;

use super::calls::Stage;
use super::calls::check_unreserved;
use super::links::Links;
use super::owner::Owner;
use super::requests::Requests;
use super::ring::Ring;
use super::weak_map::WeakMap;
use crate::core::record::wall::Time;
use crate::core::ring::layout::Layout;
use crate::core::ring::token::Epoch;
use crate::core::watch::hint::Scope;
use crate::core::watch::{Event, Marker, SubscriberId, Watch};
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::wire::budget::{Budget, Held};
use crate::wire::status;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use serving::Serving;
use starts::Starts;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

/// The most watches of a node. Each may take a connection, and half of those are left for others.
const MAX_WATCHES: usize = 5000;

/// The most pages of listings that are read at the same time. They must leave the processor to requests.
const LISTINGS: usize = 2;

/// What a client wants to watch.
#[derive(Clone, Debug)]
pub(crate) struct WatchRequest {
    pub(crate) scope: Scope,
    /// Where to continue; empty = with the current values.
    pub(crate) marker: String,
    /// Whether all values are to be empty.
    pub(crate) keys_only: bool,
}

/// What clients have in common if they share a state machine.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Topic {
    scope: Scope,
    keys_only: bool,
    /// See [`Watch::with_all_removals`].
    all_removals: bool,
}

impl Topic {
    /// A new state machine for one client.
    fn watch(&self, subscriber: SubscriberId, marker: Marker, layout: Arc<Layout>) -> Watch {
        let watch = Watch::start(subscriber, self.scope.clone(), marker, layout);
        if self.all_removals { watch.with_all_removals() } else { watch }
    }
}

/// A message to the client. One without events shows that the watch still works.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) events: Vec<Event>,
    pub(crate) marker: String,
    pub(crate) epoch: Epoch,
}

impl Message {
    /// Fails if it has a collection without its members, which a client could take for an empty value.
    pub(crate) fn check_values(&self) -> Result<(), StoreError> {
        for event in &self.events {
            if let Event::Changed(key, record) = event
                && let Some(why) = status::left_out(key, &record.content_type)
            {
                // After any other kind of error, the Rust client would call again and again.
                return Err(StoreError::Invalid(format!(
                    "{why}. To get past it, watch without values, or with a client that expects such collections"
                )));
            }
        }
        Ok(())
    }

    /// Turns its expiries into [dates](Time::date_ms).
    fn show_dates(&mut self, time: Time) {
        for event in &mut self.events {
            if let Event::Changed(_, record) = event {
                record.expires_at_ms = record.expires_at_ms.map(|at_ms| time.date_ms(at_ms));
            }
        }
    }
}

/// The messages of a watch. The last item is always an error. Dropping this ends the watch.
pub(crate) type Watching = BoxStream<'static, Result<Message, StoreError>>;

/// What the watches of a node share.
pub(crate) struct Watches {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    requests: Arc<Requests>,
    stage: watch::Sender<Stage>,
    /// The state machines that clients may join.
    shared: Mutex<HashMap<Topic, Arc<driver::Shared>>>,
    starts: WeakMap<Topic, Starts>,
    /// How many watches have begun.
    begun: AtomicU64,
    /// The number of watches, not bytes.
    pub(super) count: Arc<Budget>,
    /// How many events were sent.
    pub(super) events: AtomicU64,
    /// How many watches this node has ended because they stalled, needed too much memory, or were not read.
    pub(super) cut_off: AtomicU64,
    /// The share of the node's memory for the polls that wait here, of the watches of all nodes.
    polls: Arc<Budget>,
    last_poll: Mutex<Instant>,
    /// The turns to list the keys of a prefix, and those to look up one key.
    listings: Semaphore,
    lookups: Semaphore,
    /// The turn to take in a long answer.
    intake: Semaphore,
}

impl Watches {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        links: Arc<Links>,
        requests: Arc<Requests>,
        stage: watch::Sender<Stage>,
    ) -> Self {
        Watches {
            ring,
            owner,
            links,
            polls: requests.budget.share(usize::MAX),
            requests,
            stage,
            starts: WeakMap::new(),
            shared: Mutex::default(),
            begun: AtomicU64::new(0),
            count: Budget::new(MAX_WATCHES),
            events: AtomicU64::new(0),
            cut_off: AtomicU64::new(0),
            last_poll: Mutex::new(Instant::now()),
            listings: Semaphore::new(LISTINGS),
            lookups: Semaphore::new(LISTINGS),
            intake: Semaphore::new(1),
        }
    }

    /// Starts a watch. `held` is the call's share of the memory budget, if the server counts it.
    pub(crate) fn start(
        self: &Arc<Self>,
        request: WatchRequest,
        held: Option<&Held>,
        access: Access,
    ) -> Result<Watching, StoreError> {
        check_unreserved(request.scope.bytes())?;
        let scope = messages::checked(&request.scope)?;
        let marker = marker(&request.marker, &scope)?;
        self.start_any(
            Topic { scope, keys_only: request.keys_only, all_removals: false },
            marker,
            held,
            access,
        )
    }

    /// Starts a watch for keyspace notifications. It has no values, and also reports a key that has come and gone before
    /// it was read.
    pub(crate) fn start_for_notifications(
        self: &Arc<Self>,
        scope: &Scope,
        held: &Held,
        access: Access,
    ) -> Result<Watching, StoreError> {
        check_unreserved(scope.bytes())?;
        let topic = Topic { scope: messages::checked(scope)?, keys_only: true, all_removals: true };
        self.start_any(topic, Marker::default(), Some(held), access)
    }

    /// Starts a watch of any key without its values, for this node itself.
    pub(crate) fn start_own(self: &Arc<Self>, key: Bytes) -> Result<Watching, StoreError> {
        let topic =
            Topic { scope: messages::checked(&Scope::Key(key))?, keys_only: true, all_removals: false };
        self.start_any(topic, Marker::default(), None, Access::FULL)
    }

    fn start_any(
        self: &Arc<Self>,
        topic: Topic,
        marker: Marker,
        held: Option<&Held>,
        access: Access,
    ) -> Result<Watching, StoreError> {
        let counted = self.count.hold(1).map_err(|_none_left| {
            StoreError::Exhausted(format!(
                "this node already serves {MAX_WATCHES} watches: use another node, or one prefix for many keys"
            ))
        })?;
        let values = held.map_or_else(|| self.requests.budget.hold(0), |held| held.another(0))?;
        let mut serving = Serving::new(self.clone(), topic, marker, access, values)?;
        let (sender, mut receiver) = mpsc::channel(1);
        let task = tasks::spawn(async move {
            let (Err(why), _counted) = (serving.run(&sender).await, counted);
            why
        });
        // A message counts against the budget until the transport asks for the next one.
        let mut leaving: Option<Held> = None;
        let ring = self.ring.clone();
        let messages = stream::poll_fn(move |context| {
            drop(leaving.take());
            receiver.poll_recv(context).map(|next| {
                let (mut message, held): (Message, _) = next?;
                message.show_dates(ring.location().ring_time());
                leaving = Some(held);
                Some(Ok(message))
            })
        });
        let panicked = |panic| StoreError::Internal(format!("an internal error on this node: {panic}"));
        Ok(messages.chain(stream::once(async move { Err(task.await.unwrap_or_else(panicked)) })).boxed())
    }
}

/// Reads the marker that a client has sent.
fn marker(text: &str, scope: &Scope) -> Result<Marker, StoreError> {
    if text.trim().is_empty() {
        return Ok(Marker::default());
    }
    let marker = URL_SAFE_NO_PAD.decode(text.trim()).ok().and_then(|bytes| Marker::decode(&bytes, scope));
    marker.ok_or_else(|| {
        let why =
            "the marker is incomplete, or from a watch of other keys: leave it out to get the current values";
        StoreError::Invalid(why.into())
    })
}

fn marker_to(marker: &Marker, scope: &Scope) -> String {
    URL_SAFE_NO_PAD.encode(marker.encode(scope))
}
