//! A publisher and a subscriber of Redis at each node. [`Messages`] judges what the subscribers get.

use super::through_redis::open;
use check::messages::Messages;
use redis::{Connection, RedisResult};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const CHANNEL: &str = "news";

/// The time between two messages of a publisher, two pings of a subscriber, and two attempts to connect.
const INTERVAL: Duration = Duration::from_millis(200);

/// The manual allows three seconds. The rest is for slow links and an overloaded machine.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The running clients. They end when this is dropped.
pub(super) struct PubSub {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<()>>,
    subscribers: Vec<JoinHandle<()>>,
}

struct Shared {
    started: Instant,
    messages: Mutex<Messages>,
    /// The first message that was out of order, or was never published.
    violation: Mutex<Option<String>>,
    stops_publishing: AtomicBool,
    /// Set when all publishers have ended.
    has_all_messages: AtomicBool,
}

impl PubSub {
    pub(super) fn start(nodes: &[String]) -> Self {
        let shared = Arc::new(Shared {
            started: Instant::now(),
            messages: Mutex::new(Messages::new(DELIVERY_TIMEOUT)),
            violation: Mutex::default(),
            stops_publishing: AtomicBool::new(false),
            has_all_messages: AtomicBool::new(false),
        });
        let at_each_node = |client: fn(&Shared, &str)| {
            let start = |node: String| {
                let shared = shared.clone();
                thread::spawn(move || client(&shared, &node))
            };
            nodes.iter().cloned().map(start).collect()
        };
        PubSub {
            publishers: at_each_node(Shared::publish),
            subscribers: at_each_node(Shared::subscribe),
            shared,
        }
    }

    /// So many nodes have ended since the start.
    pub(super) fn nodes_ended(&self, total: usize) {
        self.shared.messages().nodes_ended(total, self.shared.now());
    }

    /// Waits for the last messages, and panics if a promise was broken. Returns how many messages have arrived.
    pub(super) fn judge(mut self) -> usize {
        self.shared.stops_publishing.store(true, Ordering::Relaxed);
        for publisher in self.publishers.drain(..) {
            publisher.join().unwrap();
        }
        self.shared.has_all_messages.store(true, Ordering::Relaxed);
        for subscriber in self.subscribers.drain(..) {
            subscriber.join().unwrap();
        }
        assert_eq!(*self.shared.violation.lock().unwrap(), None);
        let received = self.shared.messages().judge().unwrap();
        assert!(received > 0, "no subscriber has got any message");
        received
    }
}

impl Drop for PubSub {
    fn drop(&mut self) {
        self.shared.stops_publishing.store(true, Ordering::Relaxed);
        self.shared.has_all_messages.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn messages(&self) -> MutexGuard<'_, Messages> {
        self.messages.lock().unwrap()
    }

    fn publish(&self, node: &str) {
        while !self.stops_publishing.load(Ordering::Relaxed) {
            if let Some(connection) = open(node) {
                self.publish_on(connection);
            }
            thread::sleep(INTERVAL);
        }
    }

    /// Publishes until the connection fails.
    fn publish_on(&self, mut connection: Connection) {
        let publisher = self.messages().add_publisher();
        while !self.stops_publishing.load(Ordering::Relaxed) {
            let message = self.messages().publish(publisher, self.now());
            let reply = redis::cmd("PUBLISH").arg(CHANNEL).arg(message.to_string()).exec(&mut connection);
            match reply.as_ref().map_err(redis::RedisError::code) {
                Ok(()) => self.messages().acknowledged(message, self.now()),
                Err(Some("TRYAGAIN" | "LOADING" | "OOM")) => self.messages().refused(message),
                Err(Some("UNKNOWN")) => {}
                Err(_) => return,
            }
            thread::sleep(INTERVAL);
        }
    }

    fn subscribe(&self, node: &str) {
        while !self.has_all_messages.load(Ordering::Relaxed) {
            if let Some(connection) = open(node) {
                let _disconnected = self.listen(node, connection);
            }
            thread::sleep(INTERVAL);
        }
    }

    /// Reads until the connection fails, or no message can arrive any more.
    fn listen(&self, node: &str, mut connection: Connection) -> RedisResult<()> {
        redis::cmd("SUBSCRIBE").arg(CHANNEL).exec(&mut connection)?;
        let subscription = self.messages().subscribed(node, self.now());
        while !self.has_all_messages.load(Ordering::Relaxed) || self.messages().awaits_any(subscription) {
            thread::sleep(INTERVAL);
            let sent = self.now();
            connection.send_packed_command(&redis::cmd("PING").get_packed_command())?;
            while let Some(payload) = next_payload(&mut connection)? {
                if let Err(why) = self.messages().received(subscription, &payload) {
                    self.violation.lock().unwrap().get_or_insert(why);
                }
            }
            self.messages().pinged(subscription, sent);
        }
        Ok(())
    }
}

/// `None` for the answer to a ping.
fn next_payload(connection: &mut Connection) -> RedisResult<Option<String>> {
    let words: Vec<String> = redis::from_redis_value(connection.recv_response()?.extract_error()?)?;
    match &words[..] {
        [kind, _] if kind == "pong" => Ok(None),
        [kind, _, payload] if kind == "message" => Ok(Some(payload.clone())),
        other => panic!("a subscriber got {other:?}"),
    }
}
