//! Which subscriptions of one connection get the events of which watch.
//!
//! Topics with the same keys share a watch. An event looks up its topics as a published message does, so its cost doesn't
//! grow with the topics that it doesn't concern.

use super::{NamedBy, Source, message};
use crate::pattern::Pattern;
use crate::pubsub::Message;
use crate::pubsub::subscriptions::{Matching, Route, Standing, Subscriptions, Topic};
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::watch::hint::Scope;

/// The memory of a topic for each of its watches, beside the scope. Most of it is for the index of patterns.
const ROUTE_BYTES: usize = 2 << 10;

/// Names a watch of a connection. No later one has the same id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WatchId(u64);

/// A message for one subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notification {
    /// `None` if the client has subscribed to the channel.
    pub pattern: Option<Pattern>,
    pub message: Message,
}

/// What follows from an event.
#[derive(Debug, Default)]
pub struct Routed {
    pub notifications: Vec<Notification>,
    /// The messages that costly patterns still have to be compared with.
    pub undecided: Vec<(Message, Matching)>,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Routes {
    topics: BTreeMap<Topic, Vec<(WatchId, NamedBy)>>,
    ids: BTreeMap<Scope, WatchId>,
    watches: BTreeMap<WatchId, SharedWatch>,
    last_id: u64,
    /// The topics for each [`NamedBy`]. Their subscribers are the watches.
    subscriptions: [Subscriptions; 2],
    bytes: usize,
}

#[derive(Debug)]
struct SharedWatch {
    scope: Scope,
    /// The number of its routes for each [`NamedBy`].
    routes: [usize; 2],
}

impl Routes {
    pub fn has(&self, topic: &Topic) -> bool {
        self.topics.contains_key(topic)
    }

    /// Adds a topic, unless it is there. Returns the watches that have to start.
    pub fn add(&mut self, topic: &Topic, sources: Vec<Source>) -> Vec<(WatchId, Scope)> {
        let mut new_watches = Vec::new();
        if self.has(topic) {
            return new_watches;
        }
        let mut routes = Vec::new();
        for Source { scope, named_by } in sources {
            self.bytes += ROUTE_BYTES + scope.bytes().len();
            let id = *self.ids.entry(scope.clone()).or_insert_with(|| {
                self.last_id += 1;
                new_watches.push((WatchId(self.last_id), scope.clone()));
                WatchId(self.last_id)
            });
            let watch = self.watches.entry(id).or_insert(SharedWatch { scope, routes: [0; 2] });
            watch.routes[named_by as usize] += 1;
            self.subscriptions[named_by as usize].add(id.0, topic.clone());
            routes.push((id, named_by));
        }
        self.topics.insert(topic.clone(), routes);
        new_watches
    }

    /// Removes a topic, if it is there. Returns the watches that have to end.
    pub fn remove(&mut self, topic: &Topic) -> Vec<WatchId> {
        let mut unused = Vec::new();
        for (id, named_by) in self.topics.remove(topic).unwrap_or_default() {
            self.subscriptions[named_by as usize].remove(id.0, topic);
            let watch = self.watches.get_mut(&id).expect("each route has its watch");
            self.bytes -= ROUTE_BYTES + watch.scope.bytes().len();
            watch.routes[named_by as usize] -= 1;
            if watch.routes == [0; 2] {
                self.ids.remove(&watch.scope);
                self.watches.remove(&id);
                unused.push(id);
            }
        }
        unused
    }

    /// The notifications for an event of a watch: the stored `key` has this record now.
    pub fn notifications(&self, id: WatchId, key: &[u8], record: &Record) -> Routed {
        let mut routed = Routed::default();
        let Some(watch) = self.watches.get(&id) else { return routed };
        // The topics of another watch get the same change from that one.
        let standing = |subscriber: u64| if subscriber == id.0 { Standing::Ready } else { Standing::Denied };
        for named_by in [NamedBy::Key, NamedBy::Event] {
            if watch.routes[named_by as usize] == 0 {
                continue;
            }
            let message = message(named_by, key, record);
            let subscriptions = &self.subscriptions[named_by as usize];
            for (_, route) in subscriptions.receivers(&message.channel, standing) {
                let message = message.clone();
                match route {
                    Route::Channel => routed.notifications.push(Notification { pattern: None, message }),
                    Route::Pattern(pattern) => {
                        routed.notifications.push(Notification { pattern: Some(pattern), message });
                    }
                    Route::Undecided => {
                        let matching = subscriptions.matching(id.0, message.channel.clone(), |_| true);
                        routed.undecided.push((message, matching));
                    }
                }
            }
        }
        routed
    }

    /// Its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
