//! Judges what the subscribers of one channel get, by the promises of the manual.
//!
//! - A subscriber gets only messages that were published and not refused, each at most once.
//! - It gets those of one publisher in their order. A publisher is one connection.
//! - It gets each acknowledged message that was published after its confirmation, or it is disconnected.
//!
//! A subscriber proves with pings that it is still connected. So a missing message is lost if a later one of its
//! publisher has arrived, or if the node has answered a ping long after the acknowledgement.
//!
//! The manual allows a loss if a majority restarts at once. So a message may be missing if two nodes ended near its
//! time.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A message. Its text is its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message {
    publisher: usize,
    number: usize,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.publisher, self.number)
    }
}

impl Message {
    fn parse(payload: &str) -> Option<Self> {
        let (publisher, number) = payload.split_once('/')?;
        Some(Message { publisher: publisher.parse().ok()?, number: number.parse().ok()? })
    }
}

/// See the module's documentation. All times count from one start.
pub struct Messages {
    /// How long a node may take to deliver an acknowledged message, or to disconnect its subscriber.
    delivery_timeout: Duration,
    /// The messages of each publisher.
    publishers: Vec<Vec<Published>>,
    subscriptions: Vec<Subscription>,
    /// When a node has ended.
    node_ends: Vec<Duration>,
}

struct Published {
    begun: Duration,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Unknown,
    Refused,
    Acknowledged(Duration),
}

struct Subscription {
    node: String,
    confirmed: Duration,
    /// When the last ping was sent that has got an answer.
    pinged: Duration,
    /// The numbers of each publisher's messages, in ascending order.
    received: BTreeMap<usize, Vec<usize>>,
}

impl Messages {
    pub fn new(delivery_timeout: Duration) -> Self {
        Messages {
            delivery_timeout,
            publishers: Vec::new(),
            subscriptions: Vec::new(),
            node_ends: Vec::new(),
        }
    }

    /// Returns the number of a new publisher.
    pub fn add_publisher(&mut self) -> usize {
        self.publishers.push(Vec::new());
        self.publishers.len() - 1
    }

    /// The message that a publisher is about to send. Its outcome is unknown so far.
    pub fn publish(&mut self, publisher: usize, now: Duration) -> Message {
        let messages = &mut self.publishers[publisher];
        messages.push(Published { begun: now, outcome: Outcome::Unknown });
        Message { publisher, number: messages.len() - 1 }
    }

    pub fn acknowledged(&mut self, message: Message, now: Duration) {
        self.publishers[message.publisher][message.number].outcome = Outcome::Acknowledged(now);
    }

    /// The node has said that nothing was sent.
    pub fn refused(&mut self, message: Message) {
        self.publishers[message.publisher][message.number].outcome = Outcome::Refused;
    }

    /// A node has confirmed a subscription. Returns the number of that.
    pub fn subscribed(&mut self, node: &str, now: Duration) -> usize {
        let subscription =
            Subscription { node: node.into(), confirmed: now, pinged: now, received: BTreeMap::new() };
        self.subscriptions.push(subscription);
        self.subscriptions.len() - 1
    }

    /// Fails if nobody has published this, or if it is out of order.
    pub fn received(&mut self, subscription: usize, payload: &str) -> Result<(), String> {
        let Subscription { node, received, .. } = &mut self.subscriptions[subscription];
        let is_published = |message: &Message| {
            self.publishers.get(message.publisher).is_some_and(|messages| message.number < messages.len())
        };
        let Some(message) = Message::parse(payload).filter(is_published) else {
            return Err(format!("a subscriber at {node} got {payload:?}, which nobody has published"));
        };
        let numbers = received.entry(message.publisher).or_default();
        if let Some(last) = numbers.last().filter(|last| **last >= message.number) {
            return Err(format!("a subscriber at {node} got message {message} after number {last}"));
        }
        numbers.push(message.number);
        Ok(())
    }

    /// A subscriber has read everything up to the answer to a ping that it sent at this time.
    pub fn pinged(&mut self, subscription: usize, sent: Duration) {
        self.subscriptions[subscription].pinged = sent;
    }

    /// So many nodes have ended since the start.
    pub fn nodes_ended(&mut self, total: usize, now: Duration) {
        self.node_ends.resize(total, now);
    }

    /// Whether a subscriber has to go on, because a message may still arrive in time.
    pub fn awaits_any(&self, subscription: usize) -> bool {
        let subscription = &self.subscriptions[subscription];
        self.missing(subscription)
            .iter()
            .any(|(_, acknowledged)| !self.is_overdue(subscription, *acknowledged))
    }

    /// Checks the whole history. Returns how many messages the subscribers have got.
    pub fn judge(&self) -> Result<usize, String> {
        let mut count = 0;
        for subscription in &self.subscriptions {
            self.check_losses(subscription)?;
            for (&publisher, numbers) in &subscription.received {
                let is_refused =
                    |number: &&usize| self.publishers[publisher][**number].outcome == Outcome::Refused;
                if let Some(&number) = numbers.iter().find(is_refused) {
                    let message = Message { publisher, number };
                    return Err(format!(
                        "a subscriber at {} got the refused message {message}",
                        subscription.node
                    ));
                }
                count += numbers.len();
            }
        }
        Ok(count)
    }

    fn check_losses(&self, subscription: &Subscription) -> Result<(), String> {
        let Subscription { node, confirmed, pinged, received } = subscription;
        for (message, acknowledged) in self.missing(subscription) {
            let last = received.get(&message.publisher).and_then(|numbers| numbers.last());
            let is_skipped = last.is_some_and(|last| *last > message.number);
            if is_skipped || self.is_overdue(subscription, acknowledged) {
                return Err(format!(
                    "a subscriber at {node} from {confirmed:.3?} to {pinged:.3?} has missed message {message}, which \
                     was acknowledged at {acknowledged:.3?}; its last one of that publisher has the number {last:?}"
                ));
            }
        }
        Ok(())
    }

    fn is_overdue(&self, subscription: &Subscription, acknowledged: Duration) -> bool {
        subscription.pinged > acknowledged + self.delivery_timeout
    }

    /// The messages that were promised to a subscriber and have not arrived, each with the time of its acknowledgement.
    fn missing(&self, subscription: &Subscription) -> Vec<(Message, Duration)> {
        let mut missing = Vec::new();
        for (publisher, messages) in self.publishers.iter().enumerate() {
            let received = subscription.received.get(&publisher).map_or(&[][..], Vec::as_slice);
            for (number, published) in messages.iter().enumerate() {
                let Outcome::Acknowledged(acknowledged) = published.outcome else { continue };
                if published.begun <= subscription.confirmed || received.binary_search(&number).is_ok() {
                    continue;
                }
                let under_way = published.begun..=acknowledged + self.delivery_timeout;
                if self.node_ends.iter().filter(|end| under_way.contains(end)).count() < 2 {
                    missing.push((Message { publisher, number }, acknowledged));
                }
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    /// A subscription from second 2 on, and the messages 0/0 to 0/2, which are acknowledged at the seconds 1, 3 and 5.
    fn history(received: &[&str], pinged: u64) -> Result<Messages, String> {
        let mut messages = Messages::new(at(10));
        let publisher = messages.add_publisher();
        let subscription = messages.subscribed("a node", at(2));
        for second in [1, 3, 5] {
            let message = messages.publish(publisher, at(second));
            messages.acknowledged(message, at(second));
        }
        for payload in received {
            messages.received(subscription, payload)?;
        }
        messages.pinged(subscription, at(pinged));
        Ok(messages)
    }

    fn judge(received: &[&str], pinged: u64) -> Result<usize, String> {
        history(received, pinged)?.judge()
    }

    #[test]
    fn a_subscriber_needs_the_messages_after_its_confirmation_unless_it_is_disconnected_in_time() {
        assert_eq!(judge(&["0/0", "0/1", "0/2"], 100), Ok(3));
        assert_eq!(judge(&["0/1", "0/2"], 100), Ok(2));
        assert_eq!(judge(&["0/1"], 15), Ok(1));
        assert!(judge(&["0/1"], 16).unwrap_err().contains("missed message 0/2"));
        assert!(judge(&["0/2"], 6).unwrap_err().contains("missed message 0/1"));
    }

    #[test]
    fn a_subscriber_waits_until_it_has_all_or_the_rest_is_overdue() {
        let awaits = |received: &[&str], pinged| history(received, pinged).unwrap().awaits_any(0);
        assert_eq!(
            [awaits(&["0/1"], 15), awaits(&["0/1"], 16), awaits(&["0/1", "0/2"], 6)],
            [true, false, false]
        );
    }

    #[test]
    fn repeated_reordered_invented_and_refused_messages_are_found() {
        for received in [&["0/1", "0/1"][..], &["0/2", "0/1"], &["0/3"], &["1/0"], &["x"]] {
            assert!(history(received, 2).is_err(), "{received:?}");
        }
        let mut messages = history(&["0/1", "0/2"], 6).unwrap();
        messages.refused(Message { publisher: 0, number: 2 });
        assert!(messages.judge().unwrap_err().contains("refused message 0/2"));
    }

    #[test]
    fn only_two_nodes_that_end_near_a_message_excuse_its_loss() {
        let is_excused = |total, second| {
            let mut messages = history(&["0/1"], 100).unwrap();
            messages.nodes_ended(total, at(second));
            messages.judge().is_ok()
        };
        assert_eq!(
            [is_excused(2, 6), is_excused(1, 6), is_excused(2, 4), is_excused(2, 16)],
            [true, false, false, false]
        );
    }
}
