//! Which subscribers of a node get a message.
//!
//! A node compares a channel only with the *candidates* that its `index` finds among the patterns. It does that while it
//! delivers the message, which holds up all other messages. So the subscribers share a fixed number of steps.
//!
//! Costly patterns can need more. The message is then [undecided](Route::Undecided) for their subscriber, and isn't
//! counted for it. A [`Matching`] decides it later, in slices. Only that subscriber waits, and its [`backlog`] grows.

pub mod backlog;
mod index;
mod matching;

pub use matching::{Matching, Progress};

use super::channels::is_of_sentinel;
use super::keyspace;
use crate::pattern::{OutOfSteps, Pattern, Steps};
use bytes::Bytes;
use index::{Candidates, PatternIndex};
use std::collections::{BTreeMap, BTreeSet};

/// The steps that the subscribers share for one message. They take about 0.2 ms, and are enough for a thousand
/// ordinary patterns that the index can't tell apart.
const MESSAGE_STEPS: usize = 100_000;

/// Queueing and sending a message takes as long as so many steps. So each subscriber has these, however many others
/// there are, and gets them back for each pattern that matches.
const DELIVERY_STEPS: usize = 500;

/// The most steps for a subscriber that has an undecided message. Otherwise its costly patterns would waste all steps
/// of each message in a burst.
const BEHIND_STEPS: usize = 5_000;

/// What a client subscribes to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Topic {
    Channel(Bytes),
    Pattern(Pattern),
}

impl Topic {
    /// As the client has named it.
    pub fn name(&self) -> &Bytes {
        match self {
            Topic::Channel(name) => name,
            Topic::Pattern(pattern) => pattern.text(),
        }
    }

    pub fn is_pattern(&self) -> bool {
        matches!(self, Topic::Pattern(_))
    }

    /// Whether its messages may come from other nodes.
    pub fn is_of_ring(&self) -> bool {
        !keyspace::is_topic(self) && (self.is_pattern() || !is_of_sentinel(self.name()))
    }
}

/// What `PUBSUB` asks each node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// The channels that begin with this.
    Channels(Bytes),
    Named(Vec<Bytes>),
    Patterns,
}

/// Why a subscriber gets a message.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Route {
    /// It has subscribed to the channel.
    Channel,
    /// This pattern of it matches.
    Pattern(Pattern),
    /// Its patterns need too many steps. It gets the message once for each that a [`Matching`] finds.
    Undecided,
}

/// The state of a subscriber when a message arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Its user may not read the channel.
    Denied,
    /// It still has an [undecided](Route::Undecided) message.
    Behind,
    Ready,
}

/// The topics of a node, each with the ids of its subscribers.
#[derive(Debug, Default)]
pub struct Subscriptions {
    channels: BTreeMap<Bytes, BTreeSet<u64>>,
    patterns: PatternIndex,
}

impl Subscriptions {
    pub fn add(&mut self, subscriber: u64, topic: Topic) {
        match topic {
            Topic::Channel(name) => _ = self.channels.entry(name).or_default().insert(subscriber),
            Topic::Pattern(pattern) => self.patterns.add(subscriber, pattern),
        }
    }

    pub fn remove(&mut self, subscriber: u64, topic: &Topic) {
        match topic {
            Topic::Channel(name) => {
                let Some(subscribers) = self.channels.get_mut(name) else { return };
                subscribers.remove(&subscriber);
                if subscribers.is_empty() {
                    self.channels.remove(name);
                }
            }
            Topic::Pattern(pattern) => self.patterns.remove(subscriber, pattern),
        }
    }

    /// The subscribers of a channel, each once for each of its routes.
    pub fn receivers(&self, channel: &[u8], standing: impl Fn(u64) -> Standing) -> Vec<(u64, Route)> {
        let mut receivers = Vec::new();
        for &subscriber in self.channels.get(channel).into_iter().flatten() {
            if standing(subscriber) != Standing::Denied {
                receivers.push((subscriber, Route::Channel));
            }
        }

        let candidates = self.patterns.candidates(channel);
        let mut by_subscriber = Vec::from_iter(candidates.chunk_by(|a, b| a.subscriber == b.subscriber));
        // Those with few candidates come first, and leave their unused steps to the others.
        by_subscriber.sort_by_cached_key(|own| own.iter().map(|group| group.patterns.len()).sum::<usize>());
        let mut steps_left = MESSAGE_STEPS;
        for (position, own) in by_subscriber.iter().enumerate() {
            let subscriber = own[0].subscriber;
            let equal_share = (steps_left / (by_subscriber.len() - position)).max(DELIVERY_STEPS);
            let share = match standing(subscriber) {
                Standing::Denied => continue,
                Standing::Behind => equal_share.min(BEHIND_STEPS),
                Standing::Ready => equal_share,
            };
            let mut steps = Steps(share);
            let before = receivers.len();
            if add_matches(own, channel, &mut steps, &mut receivers).is_err() {
                receivers.truncate(before);
                receivers.push((subscriber, Route::Undecided));
            }
            steps_left = steps_left.saturating_sub(share - steps.0);
        }
        receivers
    }

    /// Begins to decide an [undecided](Route::Undecided) message. `had` says whether the subscriber had a pattern already
    /// when the message arrived.
    pub fn matching(&self, subscriber: u64, channel: Bytes, had: impl Fn(&Pattern) -> bool) -> Matching {
        let candidates = self.patterns.candidates(&channel);
        let own = candidates.iter().filter(|group| group.subscriber == subscriber);
        let patterns = own.flat_map(|group| group.patterns).filter(|pattern| had(pattern));
        Matching::new(channel, patterns.cloned().collect())
    }

    /// The wanted topics that have subscribers, each with their number.
    pub fn count<'a>(&'a self, wanted: &'a Wanted) -> Box<dyn Iterator<Item = (&'a Bytes, usize)> + 'a> {
        let counted = |(name, all): (&'a Bytes, &BTreeSet<u64>)| (name, all.len());
        match wanted {
            Wanted::Channels(prefix) => {
                let from = self.channels.range(prefix.clone()..);
                Box::new(from.take_while(|(name, _)| name.starts_with(prefix)).map(counted))
            }
            Wanted::Named(names) => {
                Box::new(names.iter().filter_map(|name| self.channels.get_key_value(name)).map(counted))
            }
            Wanted::Patterns => Box::new(self.patterns.counts()),
        }
    }
}

/// Adds a receiver for each of these candidates that matches.
fn add_matches(
    candidates: &[Candidates<'_>],
    channel: &[u8],
    steps: &mut Steps,
    receivers: &mut Vec<(u64, Route)>,
) -> Result<(), OutOfSteps> {
    for group in candidates {
        for pattern in group.patterns {
            let before = steps.0;
            if pattern.matches_within(channel, steps)? {
                steps.0 = before.min(steps.0 + DELIVERY_STEPS);
                receivers.push((group.subscriber, Route::Pattern(pattern.clone())));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
