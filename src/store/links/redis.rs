//! The questions that nodes ask each other for their clients of Redis.

use super::{Asking, Links, Peer, Said};
use crate::core::ring::node::NodeId;
use crate::wire::store::redis_question::Ask;
use crate::wire::store::{self as pb, answer, redis_answer};
use futures_util::FutureExt;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// What came of such a question.
pub(in crate::store) enum RedisOutcome {
    Answer(Option<redis_answer::Answer>),
    /// The node has not answered in time, or with something else than was asked for.
    Silence,
}

impl Links {
    pub(in crate::store) async fn ask_redis(
        self: &Arc<Self>,
        to: NodeId,
        ask: Ask,
        within: Duration,
    ) -> RedisOutcome {
        // Behind the node's requests, a heartbeat would measure their load.
        let is_heartbeat = match &ask {
            Ask::Push(push) => push.messages.is_empty() && push.gaps.is_empty(),
            other => matches!(other, Ask::Check(_)),
        };
        let asking = Asking::Redis(Box::new(pb::RedisQuestion { ask: Some(ask) }));
        let send = |peer: &mut Peer, open: &dyn Fn() -> _| match is_heartbeat {
            true => self.ask_like_probe(to, peer, asking),
            false => peer.pipes.ask(asking, open),
        };
        let Some(answer) = self.with(to, send) else { return RedisOutcome::Silence };
        match timeout(within, answer).await {
            Ok(Ok(Said::Message(answer))) => match *answer {
                answer::Answer::Redis(answer) => RedisOutcome::Answer(answer.answer),
                _ => RedisOutcome::Silence,
            },
            Ok(Ok(Said::Flat(_)) | Err(_)) | Err(_) => RedisOutcome::Silence,
        }
    }

    /// Asks all other members that are not down. Their answers come as they arrive.
    pub(in crate::store) fn ask_others(
        self: &Arc<Self>,
        ask: Ask,
        within: Duration,
    ) -> FuturesUnordered<impl Future<Output = Option<redis_answer::Answer>>> {
        let layout = self.ring.location().layout();
        let others = layout
            .iter()
            .flat_map(|layout| layout.ids())
            .filter(|id| *id != self.ring.me && !self.is_down(*id));
        let answer = |outcome| if let RedisOutcome::Answer(answer) = outcome { answer } else { None };
        others.map(|to| self.ask_redis(to, ask.clone(), within).map(answer)).collect()
    }
}
