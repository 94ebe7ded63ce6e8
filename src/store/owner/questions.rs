//! Answers the questions of coordinators: those of this node, and those that come over a link.

use super::Owner;
use crate::core::USES_LOG;
use crate::core::replica::batch::{Batch, MOST_ITEMS};
use crate::core::request::question::Answer;
use crate::core::ring::node::NodeId;
use crate::store::commit::committer::{BYTES_AT_ONCE, Group};
use std::collections::VecDeque;
use std::mem::replace;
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
    /// `None` for those that were answered.
    tags: Vec<Option<T>>,
    deliver: F,
}

impl<T, F: Fn(Vec<(T, Answer)>)> Unanswered<T, F> {
    fn new(tags: Vec<T>, deliver: F) -> Self {
        Unanswered { tags: tags.into_iter().map(Some).collect(), deliver }
    }

    /// Delivers the answers to the questions from the position `first` on.
    fn answer(&mut self, first: usize, answers: impl IntoIterator<Item = Answer>) {
        let paired = self.tags[first..].iter_mut().zip(answers);
        let answered: Vec<_> = paired.filter_map(|(tag, answer)| Some((tag.take()?, answer))).collect();
        if !answered.is_empty() {
            (self.deliver)(answered);
        }
    }
}

impl<T, F: Fn(Vec<(T, Answer)>)> Drop for Unanswered<T, F> {
    fn drop(&mut self) {
        self.answer(0, std::iter::repeat_with(|| Answer::Silence));
    }
}

/// Batches that have not been asked yet, each with the tags of its questions.
pub(in crate::store) type Unasked<T> = VecDeque<(Batch, Vec<T>)>;

impl Owner {
    /// Asks the replica the first questions of the node `from`, until their values have [`BYTES_AT_ONCE`]. The caller
    /// lets other tasks run before it asks the rest. Each question has a tag, and gets exactly one answer. Those that
    /// are ready are returned, and the others go to `later`.
    pub(in crate::store) fn ask<T: Send + 'static>(
        self: &Arc<Self>,
        from: NodeId,
        unasked: &mut Unasked<T>,
        later: &(impl Fn(Vec<(T, Answer)>) + Clone + Send + 'static),
    ) -> Vec<(T, Answer)> {
        let count = unasked.iter().map(|(batch, _)| batch.count()).sum::<usize>().min(MOST_ITEMS);
        let (mut ready, mut bytes) = (Vec::with_capacity(count), 0);
        while bytes < BYTES_AT_ONCE
            && let Some((batch, tags)) = unasked.pop_front()
        {
            let known = ready.len();
            bytes += batch.bytes();
            match self.replica().is_ok_and(|replica| batch.epoch() <= replica.layout().epoch) {
                true if USES_LOG && batch.epoch() == 0 && *self.executor.hangs.borrow() => {
                    self.answer_pings_later(tags, later.clone());
                }
                true => self.ask_now((batch, tags), unasked, &mut ready, later),
                false => ready.extend(self.ask_at_its_epoch(from, (batch, tags), later.clone())),
            }
            bytes += ready[known..].iter().map(|(_, answer)| answer.bytes()).sum::<usize>();
        }
        ready
    }

    /// Holds pings back while a step of the executor hangs. They get silence, and are sent again.
    fn answer_pings_later<T: Send + 'static>(
        &self,
        tags: Vec<T>,
        later: impl Fn(Vec<(T, Answer)>) + Send + 'static,
    ) {
        let (mut hangs, unanswered) = (self.executor.hangs.subscribe(), Unanswered::new(tags, later));
        tokio::spawn(async move {
            let _or_stopped = hangs.wait_for(|hangs| !hangs).await.is_ok();
            drop(unanswered);
        });
    }

    /// Asks a batch when this node has its layout. Returns silence if too many wait for that.
    fn ask_at_its_epoch<T: Send + 'static>(
        self: &Arc<Self>,
        from: NodeId,
        (batch, tags): (Batch, Vec<T>),
        later: impl Fn(Vec<(T, Answer)>) + Clone + Send + 'static,
    ) -> Vec<(T, Answer)> {
        let weight = batch.count() * QUESTION_KIB + (batch.bytes() >> 10);
        let Ok(permit) = self.ahead.clone().try_acquire_many_owned(weight as u32) else {
            return paired(tags, Vec::new()).collect();
        };
        let owner = self.clone();
        tokio::spawn(async move {
            // Without the layout, the replica gives no answer.
            let _reached_or_not = owner.ring.reach(from, batch.epoch()).await;
            let mut unasked = Unasked::from([(batch, tags)]);
            while let Some(next) = unasked.pop_front() {
                let mut ready = Vec::new();
                owner.ask_now(next, &mut unasked, &mut ready, &later);
                later(ready);
                tokio::task::yield_now().await;
            }
            drop(permit);
        });
        Vec::new()
    }

    /// Asks the first group of a batch, as far as the committer takes it. The rest returns to `unasked`.
    fn ask_now<T: Send + 'static>(
        self: &Arc<Self>,
        (batch, tags): (Batch, Vec<T>),
        unasked: &mut Unasked<T>,
        ready: &mut Vec<(T, Answer)>,
        later: &(impl Fn(Vec<(T, Answer)>) + Clone + Send + 'static),
    ) {
        let Ok(committer) = self.committer() else { return ready.extend(paired(tags, Vec::new())) };
        let mut groups = committer.groups(batch, tags).into_iter();
        let Some((group, batch, mut tags)) = groups.next() else { return };
        groups.rev().for_each(|(_, batch, tags)| unasked.push_front((batch, tags)));
        if let Group::Page(_) = group {
            let (owner, mut unanswered) = (self.clone(), Unanswered::new(tags, later.clone()));
            tokio::spawn(async move { unanswered.answer(0, owner.page(batch).await) });
            return;
        }
        let answers = committer.ask(batch.clone(), |count| {
            let rest = tags.split_off(count);
            let mut unanswered = Unanswered::new(replace(&mut tags, rest), later.clone());
            Box::new(move |first, answers| unanswered.answer(first, answers))
        });
        if let Some(answers) = answers {
            ready.extend(tags.drain(..answers.len().min(tags.len())).zip(answers));
        }
        if let Some(rest) = batch.last(tags.len()) {
            unasked.push_front((rest, tags));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::replica::batch::Questions;
    use crate::core::request::question::{Ask, Question};
    use crate::core::ring::token::Token;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test]
    async fn questions_of_a_newer_epoch_wait_up_to_a_limit() {
        let layout = ring_of(1, 3, 4);
        let store = member_of(layout.clone()).await;
        let batch = Batch::from(&Question::new(layout.epoch + 1, "k", Ask::Version));
        let ask = |number| store.owner.ask(NodeId(2), &mut [(batch.clone(), vec![number])].into(), &drop);
        let waiting = MAX_AHEAD / QUESTION_KIB;
        assert_eq!((0..=waiting).flat_map(ask).collect::<Vec<_>>(), [(waiting, Answer::Silence)]);
    }

    #[tokio::test]
    async fn large_values_are_read_and_written_a_few_at_a_time() {
        let layout = ring_of(1, 1, 4);
        let store = member_of(layout.clone()).await;
        let value = Record::value(Version { hlc: 1, node: 1 }, vec![7; BYTES_AT_ONCE / 2]);
        for ask in [Ask::Write(value.into()), Ask::Read, Ask::Prepare(Version { hlc: 2, node: 1 })] {
            let mut questions = Questions::default();
            (0..5u8).for_each(|key| {
                questions.push(key, layout.epoch, (&[key], Token::of(&[key])), (&ask, &[]), None)
            });
            let mut unasked = questions.into_batches().into();
            let mut next = || {
                let ready = store.owner.ask(NodeId(1), &mut unasked, &drop);
                assert!(ready.iter().all(|(_, answer)| *answer != Answer::Silence), "{ready:?}");
                ready.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
            };
            assert_eq!([next(), next(), next(), next()], [&[0, 1][..], &[2, 3], &[4], &[]]);
        }
    }

    #[test]
    fn questions_that_are_dropped_get_silence() {
        let (deliver, delivered) = std::sync::mpsc::channel();
        Unanswered::new(vec![7, 8], move |answers| deliver.send(answers).unwrap())
            .answer(1, [Answer::NoSpace]);
        assert_eq!(delivered.iter().collect::<Vec<_>>(), [[(8, Answer::NoSpace)], [(7, Answer::Silence)]]);
    }
}
