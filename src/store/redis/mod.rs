//! What the nodes do together for their clients of Redis, beside keys.
//!
//! - `driver`: the one task that drives pub/sub, Sentinel and their heartbeat
//! - `pubsub`: takes the messages and subscriptions of this node's clients
//! - `list_permits`: limits how many lists of channels are made at once
//! - `subscribers`: the subscribers of this node, and their unread messages
//! - `sentinel`, `announcements`: tell clients their master, and its switches
//! - `scripts`: the scripts that this node remembers, and finds at the others
//! - `messages`: the questions of these parts as protobuf messages

mod announcements;
mod driver;
mod list_permits;
mod messages;
mod pubsub;
mod scripts;
mod sentinel;
mod subscribers;

pub(crate) use announcements::place;
pub(crate) use pubsub::Subscription;
pub(crate) use scripts::{Remembered, Scripts};
pub(crate) use subscribers::{MatchingTask, Unread};

use super::links::Links;
use super::owner::Owner;
use super::ring::Ring;
use crate::core::ring::node::NodeId;
use crate::wire::budget::Budget;
use crate::wire::convert::Malformed;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use driver::Driver;
use list_permits::ListPermits;
use pubsub::PubSub;
use sentinel::Sentinel;
use std::sync::Arc;
use thrifty_redis::pubsub::subscriptions::Wanted;

/// See the module's documentation.
pub(crate) struct Redis {
    driver: Arc<Driver>,
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) list_permits: ListPermits,
    pub(crate) sentinel: Sentinel,
    pub(crate) scripts: Scripts,
}

impl Redis {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>, budget: Arc<Budget>) -> Self {
        let driver = Arc::new(Driver::new(ring.clone(), owner, links.clone(), budget));
        let pubsub = Arc::new(PubSub::new(ring.clone(), links.clone(), driver.clone()));
        let sentinel = Sentinel::new(ring.clone(), links.clone(), driver.clone());
        Redis {
            driver,
            pubsub,
            list_permits: ListPermits::new(),
            sentinel,
            scripts: Scripts::new(ring, links),
        }
    }

    /// Runs for as long as the node runs.
    pub(super) async fn run(&self) {
        self.driver.run().await;
    }

    /// Answers the question of another node.
    pub(super) fn answer(&self, from: NodeId, ask: Ask) -> Result<Option<Answer>, Malformed> {
        let topics = |wanted| Some(Answer::Topics(self.pubsub.topics(&wanted)));
        Ok(match ask {
            Ask::Push(push) => {
                let response = self.driver.on_request(from, &messages::request(push)?);
                Some(Answer::Ack(messages::response_to(response)))
            }
            Ask::Check(check) => {
                let health = self.driver.on_check(&messages::check(check)?);
                Some(Answer::Fitness(messages::health_to(health)))
            }
            Ask::ChannelsWith(prefix) => topics(Wanted::Channels(prefix)),
            Ask::Channels(named) => {
                topics(Wanted::Named(named.topics.into_iter().map(|it| it.name).collect()))
            }
            Ask::Patterns(_) => topics(Wanted::Patterns),
            Ask::Script(hash) => self.scripts.share(&hash).map(Answer::Script),
            Ask::FlushScripts(_) => {
                self.scripts.forget_all();
                None
            }
        })
    }
}
