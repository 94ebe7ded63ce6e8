//! Answers the questions of coordinators: those of this node, and those that come over a link.

use super::Owner;
use crate::core::request::question::{Answer, Question};
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Epoch;
use std::sync::Arc;

impl Owner {
    /// Answers a question of the node `from`. A ping never waits for the disk, or for a page.
    pub(in crate::store) async fn answer(self: Arc<Self>, from: NodeId, question: Question) -> Answer {
        match question {
            Question::Ping => self.answer_ping().await,
            Question::Page { epoch, .. } if self.reaches(from, epoch).await => self.page(question).await,
            Question::Page { .. } => Answer::Silence,
        }
    }

    /// While a step of the executor hangs, the other nodes should take its sets over. Any answer would be a sign of
    /// life, so the ping waits. It then gets silence, and is sent again.
    async fn answer_ping(&self) -> Answer {
        if !*self.executor.hangs.borrow() {
            return Answer::Pong;
        }
        let _or_stopped = self.executor.hangs.subscribe().wait_for(|hangs| !hangs).await.is_ok();
        Answer::Silence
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
    async fn a_ping_gets_no_answer_while_the_executor_hangs() {
        let store = member_of(ring_of(1, 1, 4)).await;
        store.owner.executor.hangs.send_replace(true);
        let mut answer = Box::pin(store.owner.clone().answer(NodeId(2), Question::Ping));
        assert_eq!((&mut answer).now_or_never(), None);
        store.owner.executor.hangs.send_replace(false);
        assert_eq!(answer.now_or_never(), Some(Answer::Silence));
    }
}
