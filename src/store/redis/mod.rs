//! What the nodes do together for their clients of Redis, beside keys.
//!
//! - `pubsub`: drives the core's broadcast of messages
//! - `subscribers`: the subscribers of this node, and their unread messages
//! - `sentinel`: drives the core's Sentinel, and announces what that finds
//! - `scripts`: the scripts that this node remembers, and finds at the others
//! - `messages`: the questions of these parts as protobuf messages

mod messages;
mod pubsub;
mod scripts;
mod sentinel;
mod subscribers;

pub(crate) use pubsub::Subscription;
pub(crate) use scripts::{Remembered, Scripts};
pub(crate) use sentinel::place;
pub(crate) use subscribers::Unread;

use super::links::Links;
use super::owner::Owner;
use super::ring::Ring;
use crate::core::ring::node::NodeId;
use crate::wire::budget::Budget;
use crate::wire::convert::Malformed;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use pubsub::PubSub;
use sentinel::Sentinel;
use std::sync::Arc;
use thrifty_redis::pubsub::subscriptions::Wanted;

/// See the module's documentation.
pub(crate) struct Redis {
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) sentinel: Sentinel,
    pub(crate) scripts: Scripts,
}

impl Redis {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>, budget: Arc<Budget>) -> Self {
        let pubsub = Arc::new(PubSub::new(ring.clone(), links.clone(), budget));
        let sentinel = Sentinel::new(ring.clone(), owner, links.clone(), pubsub.clone());
        Redis { pubsub, sentinel, scripts: Scripts::new(ring, links) }
    }

    /// Runs for as long as the node runs.
    pub(super) async fn run(&self) {
        tokio::join!(self.pubsub.run(), self.sentinel.run());
    }

    /// Answers the question of another node.
    pub(super) fn answer(&self, from: NodeId, ask: Ask) -> Result<Option<Answer>, Malformed> {
        let topics = |wanted| Some(Answer::Topics(self.pubsub.topics(&wanted)));
        Ok(match ask {
            Ask::Push(push) => {
                Some(Answer::Ack(messages::ack_to(self.pubsub.receive(from, messages::push(push)?))))
            }
            Ask::Check(check) => {
                let health = self.sentinel.check(&messages::health(check)?.failures);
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
