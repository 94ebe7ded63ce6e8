//! Publishers that go from node to node, and a subscriber at each node. [`Messages`] judges what these get.

use crate::redis::{Connection, Reply, Subscriber, try_ask, try_connect};
use crate::ring::{Ring, name};
use check::messages::Messages;
use check::rng::Rng;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The counters that a long run must raise.
pub(super) const WANTED: [&str; 4] = [ACKNOWLEDGED, UNKNOWN, RECEIVED, DISCONNECTED];
const ACKNOWLEDGED: &str = "pub/sub: messages acknowledged";
const UNKNOWN: &str = "pub/sub: messages with an unknown outcome";
const RECEIVED: &str = "pub/sub: messages received";
const DISCONNECTED: &str = "pub/sub: subscribers disconnected";

const CHANNEL: &str = "news";

const PUBLISHERS: usize = 2;

/// The longest pause of a publisher, in milliseconds.
const PAUSE_MS: u64 = 600;

/// How often a publisher goes to another node without a reason, in a thousand messages.
const MOVES: u64 = 50;

/// The time between two pings of a subscriber, and between two attempts to connect.
const PING_INTERVAL: Duration = Duration::from_millis(300);

/// The manual allows three seconds. The rest is for some round trips on the slowest link.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(7);

struct PubSub {
    ring: Rc<Ring>,
    messages: RefCell<Messages>,
    /// Set when all publishers have ended.
    has_all_messages: Cell<bool>,
}

/// Runs until the faults are over, and all messages have arrived.
pub(super) async fn run(ring: Rc<Ring>, mut rng: Rng) {
    let messages = RefCell::new(Messages::new(DELIVERY_TIMEOUT));
    let pubsub = PubSub { ring: ring.clone(), messages, has_all_messages: Cell::new(false) };
    let publishers = join_all((0..PUBLISHERS).map(|_| pubsub.publish(Rng::new(rng.next()))));
    let publishers = async {
        publishers.await;
        pubsub.has_all_messages.set(true);
    };
    let subscribers = join_all((0..ring.len()).map(|host| pubsub.subscribe(host)));
    tokio::join!(publishers, subscribers, pubsub.count_ended_nodes());
    let verdict = pubsub.messages.borrow().judge();
    match verdict {
        Ok(0) => ring.fail("no subscriber has got any message".into()),
        Ok(_) => {}
        Err(why) => ring.fail(why),
    }
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap()
}

impl PubSub {
    async fn count_ended_nodes(&self) {
        while !self.has_all_messages.get() {
            sleep(PING_INTERVAL).await;
            self.messages.borrow_mut().nodes_ended(self.ring.ended_nodes.get(), now());
        }
    }

    async fn publish(&self, mut rng: Rng) {
        while !self.ring.over.get() {
            let host = rng.below(self.ring.len() as u64) as usize;
            if let Ok(connection) = try_connect(host).await {
                self.publish_at(host, connection, &mut rng).await;
            }
            sleep(PING_INTERVAL).await;
        }
    }

    /// Publishes until the connection fails, or it is time for another node.
    async fn publish_at(&self, host: usize, mut connection: Connection, rng: &mut Rng) {
        let publisher = self.messages.borrow_mut().add_publisher();
        while !self.ring.over.get() && !rng.chance(MOVES) {
            let message = self.messages.borrow_mut().publish(publisher, now());
            let reply = try_ask(&mut connection, &["PUBLISH", CHANNEL, &message.to_string()]).await;
            self.ring.tell(format_args!("message {message} at {}: {reply:?}", name(host)));
            let Ok(reply) = reply else { return };
            match reply {
                Reply::Integer(_) => {
                    self.ring.count(ACKNOWLEDGED);
                    self.messages.borrow_mut().acknowledged(message, now());
                }
                Reply::Error(why) if why.starts_with("UNKNOWN ") => self.ring.count(UNKNOWN),
                Reply::Error(why) if why.starts_with("TRYAGAIN ") || why.starts_with("LOADING ") => {
                    self.messages.borrow_mut().refused(message);
                }
                other => self.ring.fail(format!("PUBLISH got {other:?}")),
            }
            sleep(Duration::from_millis(rng.range(1, PAUSE_MS))).await;
        }
    }

    async fn subscribe(&self, host: usize) {
        while !self.has_all_messages.get() {
            if let Ok(subscriber) = Subscriber::open(host, CHANNEL).await {
                self.listen(host, subscriber).await;
            }
            sleep(PING_INTERVAL).await;
        }
    }

    /// Reads until the connection fails, or no message can arrive any more.
    async fn listen(&self, host: usize, mut subscriber: Subscriber) {
        let subscription = self.messages.borrow_mut().subscribed(&name(host), now());
        self.ring.tell(format_args!("subscribed at {}", name(host)));
        let receive = |payload: &str| match self.messages.borrow_mut().received(subscription, payload) {
            Ok(()) => self.ring.count(RECEIVED),
            Err(why) => self.ring.fail(why),
        };
        while !self.has_all_messages.get() || self.messages.borrow().awaits_any(subscription) {
            sleep(PING_INTERVAL).await;
            let sent = now();
            if let Err(why) = subscriber.catch_up(receive).await {
                self.ring.tell(format_args!("the subscriber at {} is disconnected: {why}", name(host)));
                return self.ring.count(DISCONNECTED);
            }
            self.messages.borrow_mut().pinged(subscription, sent);
        }
    }
}
