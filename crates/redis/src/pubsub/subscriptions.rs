//! Which subscribers of a node get a message.

use super::channels::is_of_sentinel;
use super::keyspace;
use crate::pattern::Pattern;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The most steps to match one channel with all patterns. They hold up all messages of the node, for about a millisecond.
const MATCHING_STEPS: usize = 500_000;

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

/// The topics of a node, each with the ids of its subscribers.
#[derive(Debug, Default)]
pub struct Subscriptions {
    channels: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Each with its [prefix](Pattern::prefix).
    patterns: BTreeMap<Pattern, (Bytes, BTreeSet<u64>)>,
}

impl Subscriptions {
    pub fn add(&mut self, subscriber: u64, topic: Topic) {
        let subscribers = match topic {
            Topic::Channel(name) => self.channels.entry(name).or_default(),
            Topic::Pattern(it) => {
                &mut self.patterns.entry(it).or_insert_with_key(|it| (it.prefix(), [].into())).1
            }
        };
        subscribers.insert(subscriber);
    }

    pub fn remove(&mut self, subscriber: u64, topic: &Topic) {
        let was_last = |all: &mut BTreeSet<u64>| all.remove(&subscriber) && all.is_empty();
        match topic {
            Topic::Channel(name) if self.channels.get_mut(name).is_some_and(was_last) => {
                self.channels.remove(name);
            }
            Topic::Pattern(it) if self.patterns.get_mut(it).is_some_and(|(_, all)| was_last(all)) => {
                self.patterns.remove(it);
            }
            _ => {}
        }
    }

    /// The subscribers of a channel, each with its pattern. Once the patterns have taken too many steps, the rest
    /// count if their prefix matches. So a subscriber has to match its pattern again.
    pub fn receivers<'a>(&'a self, channel: &'a [u8]) -> impl Iterator<Item = (u64, Option<&'a Pattern>)> {
        let mut steps = 0..MATCHING_STEPS;
        let matching = self.patterns.iter().filter(move |(pattern, (prefix, _))| {
            channel.starts_with(prefix) && {
                // A step in brackets reads all of them.
                let more = if pattern.text().contains(&b'[') { pattern.text().len() } else { 0 };
                pattern.matches_while(channel, || steps.nth(more).is_some()) != Some(false)
            }
        });
        let by_pattern =
            matching.flat_map(|(pattern, (_, all))| all.iter().map(move |id| (*id, Some(pattern))));
        self.channels.get(channel).into_iter().flatten().map(|id| (*id, None)).chain(by_pattern)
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
            Wanted::Patterns => Box::new(self.patterns.iter().map(|(it, (_, all))| (it.text(), all.len()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Topic {
        Topic::Pattern(Pattern::new(text.to_owned().into(), usize::MAX).unwrap())
    }

    #[test]
    fn a_subscriber_gets_a_message_once_for_each_of_its_topics() {
        let mut all = Subscriptions::default();
        let topics =
            [(1, Topic::Channel("ab".into())), (1, pattern("a*")), (2, pattern("a*")), (3, pattern("a?c"))];
        topics.iter().for_each(|(id, topic)| all.add(*id, topic.clone()));
        assert_eq!(Vec::from_iter(all.receivers(b"ab").map(|(id, _)| id)), [1, 1, 2]);
        assert_eq!(Vec::from_iter(all.count(&Wanted::Patterns).map(|(_, count)| count)), [2, 1]);
        topics.iter().for_each(|(id, topic)| all.remove(*id, topic));
        assert!(all.channels.is_empty() && all.patterns.is_empty());
    }

    #[test]
    fn costly_patterns_are_left_to_their_subscribers() {
        let mut all = Subscriptions::default();
        all.add(1, pattern(&format!("*{}b", "a".repeat(2000))));
        assert_eq!([10, 4000].map(|bytes| all.receivers(&b"a".repeat(bytes)).count()), [0, 1]);
        (2..1000).for_each(|id| all.add(id, pattern(&format!("*:tenant:{id}:events:*"))));
        assert_eq!(all.receivers(&b"other:".repeat(10)).count(), 0, "usual ones are not");
    }
}
