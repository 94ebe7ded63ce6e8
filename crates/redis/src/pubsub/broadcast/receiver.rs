//! The receiver: delivers the messages of other nodes once, passes on gaps, and notices its own.

use super::{Ack, Gap, Missed, Push, Subscribers, TIMEOUT};
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::node::{Moment, NodeId};

/// Gaps and streams are forgotten when nothing has mentioned them for this long.
const RETENTION: Duration = Duration::from_secs(3600);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Receiver {
    me: NodeId,
    /// The ends of the gaps in other nodes' streams, by member and stream.
    gaps: Positions<(NodeId, u64)>,
    /// The number of the next message of each other stream.
    received: Positions<u64>,
    /// The streams in which this node lacks messages of a gap.
    missing: BTreeMap<u64, Missing>,
}

#[derive(Debug)]
struct Missing {
    /// The end of the gap when the node first heard of it.
    end: u64,
    /// Further messages of the stream have to arrive by then.
    deadline: Moment,
}

impl Receiver {
    pub(crate) fn new(me: NodeId) -> Self {
        Receiver { me, gaps: Positions::new(), received: Positions::new(), missing: BTreeMap::new() }
    }

    /// Delivers the new messages of a push. Returns the number of subscribers for each of its messages.
    pub(crate) fn receive(
        &mut self,
        push: &Push,
        now: Moment,
        subscribers: &mut impl Subscribers,
    ) -> Vec<u32> {
        self.hear_gaps(&push.gaps, now, subscribers);
        let end = push.first.saturating_add(push.messages.len() as u64);
        let mut next = self.received.get(&push.stream);
        self.received.raise(push.stream, end, now);
        if self.skips_gap(push, next) {
            subscribers.disconnect(Missed::Gap);
        }
        if !push.messages.is_empty() {
            self.extend_deadline(push.stream, now);
        }
        if planted(Mutant::RepeatedPushDelivered) {
            next = 0;
        }
        let mut counts = Vec::with_capacity(push.messages.len());
        for (number, message) in (push.first..end).zip(&push.messages) {
            counts.push(if number >= next { subscribers.deliver(message) } else { 0 });
        }
        counts
    }

    /// Whether the sender has given up acknowledged messages, from the number `next` on.
    fn skips_gap(&self, push: &Push, next: u64) -> bool {
        if planted(Mutant::SkippedMessagesUnnoticed) {
            return false;
        }
        next < push.first && push.gaps.iter().any(|gap| gap.node == self.me && next < gap.end)
    }

    /// A node that is far behind misses nothing for as long as the stream keeps arriving.
    fn extend_deadline(&mut self, stream: u64, now: Moment) {
        if planted(Mutant::ArrivingGapOverdue) {
            return;
        }
        if let Some(missing) = self.missing.get_mut(&stream) {
            missing.deadline = now + TIMEOUT;
        }
    }

    /// Takes what another node says in any answer.
    pub(crate) fn hear(&mut self, ack: &Ack, now: Moment, subscribers: &impl Subscribers) {
        // No later subscriber has a right to what was published so far.
        if subscribers.is_empty() {
            self.received.raise(ack.stream, ack.end, now);
        }
        if planted(Mutant::SkippedBesideSubscribers) {
            self.received.raise(ack.stream, ack.end, now);
        }
        self.hear_gaps(&ack.gaps, now, subscribers);
    }

    fn hear_gaps(&mut self, gaps: &[Gap], now: Moment, subscribers: &impl Subscribers) {
        for &Gap { node, stream, end } in gaps {
            self.gaps.raise((node, stream), end, now);
            if node != self.me {
                continue;
            }
            self.received.raise(stream, if subscribers.is_empty() { end } else { 0 }, now);
            if self.received.get(&stream) < end {
                self.missing.entry(stream).or_insert(Missing { end, deadline: now + TIMEOUT });
            }
        }
    }

    /// The gaps of a member that other nodes have told this one.
    pub(crate) fn gaps_of(&self, node: NodeId) -> Vec<Gap> {
        if planted(Mutant::GapNotPassedOn) {
            return Vec::new();
        }
        let of_node = self.gaps.0.range((node, 0)..=(node, u64::MAX));
        of_node.map(|(&(_, stream), position)| Gap { node, stream, end: position.number }).collect()
    }

    /// Disconnects the subscribers if the messages of a gap are overdue.
    pub(crate) fn check_gaps(&mut self, now: Moment, subscribers: &mut impl Subscribers) {
        if planted(Mutant::GapIgnored) {
            return;
        }
        for (stream, missing) in &self.missing {
            if self.received.get(stream) < missing.end && now >= missing.deadline {
                subscribers.disconnect(Missed::Gap);
                let end = self.gaps.get(&(self.me, *stream)).max(missing.end);
                self.received.raise(*stream, end, now);
            }
        }
        self.missing.retain(|stream, missing| self.received.get(stream) < missing.end);
    }
}

/// Numbers of messages that only grow.
#[derive(Debug)]
struct Positions<K>(BTreeMap<K, Position>);

#[derive(Debug)]
struct Position {
    number: u64,
    mentioned_at: Moment,
}

impl<K: Ord> Positions<K> {
    fn new() -> Self {
        Positions(BTreeMap::new())
    }

    fn get(&self, key: &K) -> u64 {
        self.0.get(key).map_or(0, |position| position.number)
    }

    fn raise(&mut self, key: K, number: u64, now: Moment) {
        if let Some(position) = self.0.get_mut(&key) {
            position.number = position.number.max(number);
            position.mentioned_at = now;
            return;
        }
        self.0.retain(|_, position| now < position.mentioned_at + RETENTION);
        self.0.insert(key, Position { number, mentioned_at: now });
    }
}
