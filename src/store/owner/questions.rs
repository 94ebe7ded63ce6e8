//! Answers the questions of coordinators: those of this node, and those that come over a link.

use super::Owner;
use crate::core::replica::batch::Batch;
use crate::core::request::question::Answer;
use crate::core::ring::node::NodeId;
use crate::store::commit::committer::Group;
use std::mem::take;
use std::sync::Arc;

/// The most memory, in KiB, for questions that wait until this node has installed the layout of their epoch. It is
/// enough for 4096 small ones, which is more than arrive in that short time. The others get no answer, and their
/// senders retry.
pub(super) const MAX_AHEAD: usize = 65_536;

/// What each question counts towards [`MAX_AHEAD`], besides its bytes.
const QUESTION_KIB: usize = 16;

/// Gives each answer its tag. Missing answers count as silence.
pub(in crate::store) fn paired<T>(tags: Vec<T>, answers: Vec<Answer>) -> impl Iterator<Item = (T, Answer)> {
    tags.into_iter().zip(answers.into_iter().chain(std::iter::repeat(Answer::Silence)))
}

/// Questions whose answers come later. If this is dropped before, they get silence, and their coordinator asks again.
struct Unanswered<T, F: Fn(Vec<(T, Answer)>)> {
    tags: Vec<T>,
    deliver: F,
}

impl<T, F: Fn(Vec<(T, Answer)>)> Unanswered<T, F> {
    fn answer(&mut self, answers: Vec<Answer>) {
        if !self.tags.is_empty() {
            (self.deliver)(paired(take(&mut self.tags), answers).collect());
        }
    }
}

impl<T, F: Fn(Vec<(T, Answer)>)> Drop for Unanswered<T, F> {
    fn drop(&mut self) {
        self.answer(Vec::new());
    }
}

impl Owner {
    /// Asks the replica the questions of the node `from`. Each has a tag, and gets exactly one answer. Those that are
    /// ready are returned, and the others go to `later`.
    pub(in crate::store) fn ask<T: Send + 'static>(
        self: &Arc<Self>,
        from: NodeId,
        (batch, tags): (Batch, Vec<T>),
        later: &(impl Fn(Vec<(T, Answer)>) + Clone + Send + 'static),
    ) -> Vec<(T, Answer)> {
        if self.replica().is_ok_and(|replica| batch.epoch() <= replica.layout().epoch) {
            return self.ask_now(batch, tags, later);
        }
        let weight = batch.count() * QUESTION_KIB + (batch.bytes() >> 10);
        let Ok(permit) = self.ahead.clone().try_acquire_many_owned(weight as u32) else {
            return paired(tags, Vec::new()).collect();
        };
        let (owner, later) = (self.clone(), later.clone());
        tokio::spawn(async move {
            // Without the layout, the replica gives no answer.
            let _reached_or_not = owner.ring.reach(from, batch.epoch()).await;
            later(owner.ask_now(batch, tags, &later));
            drop(permit);
        });
        Vec::new()
    }

    fn ask_now<T: Send + 'static>(
        self: &Arc<Self>,
        batch: Batch,
        tags: Vec<T>,
        later: &(impl Fn(Vec<(T, Answer)>) + Clone + Send + 'static),
    ) -> Vec<(T, Answer)> {
        let Ok(committer) = self.committer() else { return paired(tags, Vec::new()).collect() };
        let mut ready = Vec::new();
        for (group, batch, mut tags) in committer.groups(batch, tags) {
            let mut unanswered = || Unanswered { tags: take(&mut tags), deliver: later.clone() };
            if let Group::Page(_) = group {
                let (owner, mut unanswered) = (self.clone(), unanswered());
                tokio::spawn(async move { unanswered.answer(owner.page(batch).await) });
            } else if let Some(answers) = committer.ask(batch, || {
                let mut unanswered = unanswered();
                Box::new(move |answers| unanswered.answer(answers))
            }) {
                ready.extend(paired(tags, answers));
            }
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::question::{Ask, Question};
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test]
    async fn questions_of_a_newer_epoch_wait_up_to_a_limit() {
        let layout = ring_of(1, 3, 4);
        let store = member_of(layout.clone()).await;
        let batch = Batch::from(&Question { epoch: layout.epoch + 1, key: "k".into(), ask: Ask::Version });
        let ask = |number| store.owner.ask(NodeId(2), (batch.clone(), vec![number]), &drop);
        let waiting = MAX_AHEAD / QUESTION_KIB;
        assert_eq!((0..=waiting).flat_map(ask).collect::<Vec<_>>(), [(waiting, Answer::Silence)]);
    }

    #[test]
    fn questions_that_are_dropped_get_silence() {
        let (deliver, delivered) = std::sync::mpsc::channel();
        drop(Unanswered { tags: vec![7], deliver: move |answers| deliver.send(answers).unwrap() });
        assert_eq!(delivered.iter().collect::<Vec<_>>(), [[(7, Answer::Silence)]]);
    }
}
