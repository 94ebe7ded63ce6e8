//! Answers the questions of coordinators: those of this node, and those that come over a link.

use super::Owner;
use crate::core::request::question::{Answer, Question};
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Epoch;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a ping waits for a step that hangs. A node that sends nothing has as long.
const PATIENCE: Duration = Duration::from_millis(100);

impl Owner {
    /// Answers a question of the node `from`. A ping never waits for the disk, or for a page.
    pub(in crate::store) async fn answer(self: Arc<Self>, from: NodeId, question: Question) -> Answer {
        match question {
            Question::Ping => self.answer_ping().await,
            Question::Page { epoch, .. } if self.reaches(from, epoch).await => self.page(question).await,
            Question::Page { .. } => Answer::Silence,
        }
    }

    /// While a step of the executor hangs, the other nodes should take its sets over. Silence would not show that,
    /// because this node goes on answering messages of Redis.
    async fn answer_ping(&self) -> Answer {
        if !*self.executor.hangs.borrow() {
            return Answer::Pong;
        }
        let mut hangs = self.executor.hangs.subscribe();
        if timeout(PATIENCE, hangs.wait_for(|hangs| !hangs)).await.is_ok() {
            Answer::Pong
        } else {
            Answer::Hangs
        }
    }

    /// Whether this node has the layout of an epoch or a newer one, or can fetch it from the node `from`. A question
    /// that waits for that counts as a page that is being read.
    async fn reaches(&self, from: NodeId, epoch: Epoch) -> bool {
        if self.replica().is_ok_and(|replica| epoch <= replica.layout().epoch) {
            return true;
        }
        let Ok(_waiting) = self.pages.try_acquire() else { return false };
        self.ring.reach(from, epoch).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::question::{Direction, Stretch};
    use crate::core::ring::token::Segment;
    use crate::core::testing::ring_of;
    use crate::store::owner::scans::MAX_PAGES;
    use crate::store::tests::member_of;
    use bytes::Bytes;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn pages_of_a_newer_epoch_wait_up_to_a_limit_and_delay_no_ping() {
        let layout = ring_of(3, 3, 4);
        let store = member_of(layout.clone()).await;
        let stretch = Stretch {
            segment: Segment(0),
            prefix: Bytes::new(),
            after: Bytes::new(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: 100,
        };
        let page = Question::Page { epoch: layout.epoch + 1, stretch, allowance: None };
        let ask = |question| Box::pin(store.owner.clone().answer(NodeId(2), question));
        let mut waiting = Vec::from_iter((0..MAX_PAGES).map(|_| ask(page.clone())));
        assert!(waiting.iter_mut().all(|answer| answer.now_or_never().is_none()));
        assert_eq!(ask(page).now_or_never(), Some(Answer::Silence));
        assert_eq!(ask(Question::Ping).now_or_never(), Some(Answer::Pong));
    }

    #[tokio::test]
    async fn a_ping_shows_that_the_executor_hangs_unless_that_ends_soon() {
        let store = member_of(ring_of(1, 1, 4)).await;
        store.owner.executor.hangs.send_replace(true);
        assert_eq!(store.owner.clone().answer(NodeId(2), Question::Ping).await, Answer::Hangs);
        let mut answer = Box::pin(store.owner.clone().answer(NodeId(2), Question::Ping));
        assert_eq!((&mut answer).now_or_never(), None);
        store.owner.executor.hangs.send_replace(false);
        assert_eq!(answer.now_or_never(), Some(Answer::Pong));
    }
}
