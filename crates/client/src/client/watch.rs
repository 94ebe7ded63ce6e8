//! Watches: the current values of a key or a prefix, and then each change.

mod call;

use super::{Client, ClientError, Found, Scope};
use bytes::Bytes;
use call::{Call, Received};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use thrifty_core::record::Version;
use thrifty_core::record::structure::Kind;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::convert;
use thrifty_wire::store::{KeyChange, WatchRequest, WatchResponse, watch_request};

/// Options of a watch. By default it begins with the current values.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// Leave the values out.
    pub keys_only: bool,
    /// Continue an earlier watch of the same keys ([`Watch::marker`]).
    pub marker: String,
}

/// What a watch reports.
#[derive(Clone, Debug)]
pub enum Event {
    /// A key has this value.
    Put(Bytes, Found),
    /// A key has a collection above 1 MiB, such as a hash or a list. That is no value, so forget the key's last one. A
    /// client of Redis can read it. With [`WatchOptions::keys_only`], this is a [`Event::Put`].
    Large {
        /// The key.
        key: Bytes,
        /// The version of the collection.
        version: Version,
        /// It ends with the kind of the collection.
        content_type: String,
        /// When it expires, in milliseconds since 1970; `None` = never.
        expires_at_ms: Option<u64>,
    },
    /// A key has no value any more.
    Delete {
        /// The key.
        key: Bytes,
        /// The version of the delete, or of the value that has expired. `None` if the ring has forgotten the key.
        version: Option<Version>,
        /// When the value has expired, in milliseconds since 1970, if the ring still knows that it has.
        expired_at_ms: Option<u64>,
    },
    /// The current values follow, because the watch is new or was away for too long. At the next [`Event::Synced`],
    /// drop the keys that were not among them. [`Client::follow`] does that for you.
    Reset,
    /// The watch has caught up, after its start or a new connection.
    Synced,
    /// No node can serve the watch now, for this reason. It keeps trying, and [`Event::Synced`] follows.
    Interrupted(String),
}

/// A watch, which is also a [`Stream`]. If its node fails, it continues at another one. Dropping it ends the watch.
pub struct Watch {
    receiving: BoxFuture<'static, (Box<Call>, Result<Received, ClientError>)>,
    events: VecDeque<Event>,
    /// The markers before and after `events`.
    markers: (String, String),
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("marker", &self.marker()).finish_non_exhaustive()
    }
}

impl Client {
    /// Watches a key: reports its current value, and then the newest one after each change, at least once. Values in
    /// between may be skipped. Deletion and expiry are changes. Versions never go back.
    ///
    /// ```no_run
    /// # async fn example(client: thrifty::Client) -> Result<(), thrifty::ClientError> {
    /// let mut watch = client.watch("motd");
    /// loop {
    ///     if let thrifty::client::Event::Put(_, found) = watch.next().await? {
    ///         println!("{:?}", found.value);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, key: impl Into<Bytes>) -> Watch {
        self.watch_with(Scope::Key(key.into()), WatchOptions::default())
    }

    /// Watches all keys with a prefix. Changes of different keys may come in any order.
    pub fn watch_prefix(&self, prefix: impl Into<Bytes>) -> Watch {
        self.watch_with(Scope::Prefix(prefix.into()), WatchOptions::default())
    }

    /// Watches a key or a prefix, with options.
    pub fn watch_with(&self, scope: Scope, options: WatchOptions) -> Watch {
        let scope = Some(match scope {
            Scope::Key(key) => watch_request::Scope::Key(key),
            Scope::Prefix(prefix) => watch_request::Scope::Prefix(prefix),
        });
        let WatchOptions { keys_only, marker } = options;
        let request = WatchRequest { scope, marker: marker.clone(), keys_only, knows_large: true };
        let call = Box::new(Call::new(self, request));
        Watch { receiving: receive(call).boxed(), events: VecDeque::new(), markers: (String::new(), marker) }
    }
}

async fn receive(mut call: Box<Call>) -> (Box<Call>, Result<Received, ClientError>) {
    let received = call.receive().await;
    (call, received)
}

impl Watch {
    /// The next event. It fails only if waiting would not help: the request is invalid, the user lacks the right, or
    /// all nodes are at their limits. The next call then tries again. Cancelling it loses no event.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        poll_fn(|context| self.poll_event(context)).await
    }

    /// With this as [`WatchOptions::marker`], another watch reports all that this one has not reported yet. It may
    /// repeat the last changes.
    pub fn marker(&self) -> &str {
        if self.events.is_empty() { &self.markers.1 } else { &self.markers.0 }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, ClientError>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Poll::Ready(Ok(event));
            }
            let (call, received) = ready!(self.receiving.poll_unpin(context));
            self.receiving = receive(call).boxed();
            match received? {
                Received::Interruption(why) => return Poll::Ready(Ok(Event::Interrupted(why))),
                Received::Message(WatchResponse { reset, changes, synced, marker, .. }) => {
                    self.events.extend(reset.then_some(Event::Reset));
                    self.events.extend(changes.into_iter().map(event));
                    self.events.extend(synced.then_some(Event::Synced));
                    self.markers.0 = std::mem::replace(&mut self.markers.1, marker);
                }
            }
        }
    }
}

impl Stream for Watch {
    type Item = Result<Event, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(context).map(Some)
    }
}

fn event(KeyChange { key, value, version, content_type, expires_at_ms, deleted }: KeyChange) -> Event {
    // Callers keep these for long, and the originals would keep their whole message in memory.
    let (key, value) = (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value));
    let (is_known, version) = (version.is_some(), convert::version(version));
    if deleted {
        return Event::Delete { key, version: is_known.then_some(version), expired_at_ms: expires_at_ms };
    }
    if Kind::of_tree(&content_type).is_some() {
        return Event::Large { key, version, content_type, expires_at_ms };
    }
    Event::Put(key, Found { value, version, content_type, expires_at_ms, consistency: Consistency::Quorum })
}
