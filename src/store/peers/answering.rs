//! Answers the questions that other nodes send over their [links](crate::store::links).

use super::Peers;
use super::inbound_links::InboundLink;
use crate::core::coordinator::{Declined, Operation, Reply};
use crate::core::record::clock::Stamp;
use crate::core::request::question::{Answer, Question};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::store::calls::{Call, Recipient, deadline_of};
use crate::store::error::StoreError;
use crate::store::links::messages::{self, answer_to, result_to};
use crate::store::links::{Forward, flat};
use crate::store::watches::messages::{self as watches, hints_to};
use crate::wire::answers::Answering;
use crate::wire::budget::Held;
use crate::wire::convert::{self, Malformed};
use crate::wire::pipe::FRAME_ITEMS;
use crate::wire::store::{self as pb, question};
use futures_util::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Streaming;

/// How long a new link may take to send its first message, which names the node that opened it. Also how long the link
/// waits then if this node is about to join the ring.
pub(super) const HELLO: Duration = Duration::from_secs(3);

/// A link isn't read while so many of its questions wait for the replica. Pages have a lower limit of their own, so
/// only a flood of pings for an executor that hangs reaches this one.
const MAX_WAITING_QUESTIONS: usize = 4096;

/// Queues the answers of a link. Cheap to clone.
#[derive(Clone)]
struct AnswerSender {
    queue: Answering<pb::LinkResponse>,
    /// See [`MAX_WAITING_QUESTIONS`].
    waiting: Arc<Semaphore>,
}

impl AnswerSender {
    fn new(queue: Answering<pb::LinkResponse>) -> Self {
        AnswerSender { queue, waiting: Arc::new(Semaphore::new(MAX_WAITING_QUESTIONS)) }
    }

    /// Sends an answer of this node's replica.
    fn answer(&self, number: u64, answer: Answer) {
        self.message(number, answer_to(answer));
    }

    /// Sends what came of a forwarded request.
    fn result(&self, number: u64, mut result: Result<Box<Reply>, StoreError>) {
        if let Some(wait_result) = result.as_ref().ok().and_then(|reply| reply.wait_result) {
            result = Err(messages::wait_result_to(wait_result));
        }
        if let Some(write) = flat::result_to(number, &mut result) {
            return self.queue.send_flat(write);
        }
        self.message(number, result_to(result.map(|reply| *reply)));
    }

    fn message(&self, number: u64, answer: pb::answer::Answer) {
        self.queue.send(pb::Answer { number, answer: Some(answer) });
    }
}

/// Takes the results of the requests that one frame has forwarded.
struct Forwarder {
    answers: AnswerSender,
    /// The memory of the requests.
    _held: Held,
}

impl Recipient for Forwarder {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        self.answers.result(number, result);
    }

    fn is_gone(&self, _: u64) -> bool {
        self.answers.queue.is_closed()
    }
}

impl Peers {
    /// Serves one link. Until the first message names a member, the link counts as a stranger's.
    pub(super) async fn serve_link(
        &self,
        mut stranger: InboundLink,
        mut frames: Streaming<pb::LinkRequest>,
        queue: &Answering<pb::LinkResponse>,
    ) -> Result<(), StoreError> {
        let hello = async {
            let first = tokio::time::timeout(HELLO, queue.next(&mut frames)).await;
            let first = first
                .map_err(|_elapsed| StoreError::unavailable("the link's hello did not come in time"))??;
            let hello = first.and_then(|frame| frame.hello).ok_or(Malformed::Missing("the link's hello"))?;
            // Another node may have had this address before.
            if convert::node_id(&hello.to)? == self.ring.me {
                self.ring.location().taken_in(HELLO).await;
            }
            Ok(hello)
        };
        let hello = stranger.keeps(hello).await?;
        let from = self.greeted(&hello.from, &hello.to, &hello.ring_id)?;
        let mut link = match self.ring.layout()?.is_member(from) {
            true => self.inbound_links.take(Some(from)),
            false => stranger,
        };
        let answers = AnswerSender::new(queue.clone());
        let questions = async {
            while let Some(frame) = queue.next(&mut frames).await? {
                // A node that was removed by force may still run. The survivors keep their links.
                let layout = self.ring.layout()?;
                if !layout.is_member(from) {
                    self.greeted_at(&layout, &hello.from, &hello.to, &hello.ring_id)?;
                }
                self.answer_all(from, frame, &answers).await?;
            }
            Ok(())
        };
        link.keeps(questions).await
    }

    /// Checks that a request is meant for this node in this ring, and returns its sender.
    pub(super) fn greeted(&self, from: &[u8], to: &[u8], ring_id: &[u8]) -> Result<NodeId, StoreError> {
        self.greeted_at(&*self.ring.layout()?, from, to, ring_id)
    }

    /// The same at this layout.
    pub(super) fn greeted_at(
        &self,
        layout: &Layout,
        from: &[u8],
        to: &[u8],
        ring_id: &[u8],
    ) -> Result<NodeId, StoreError> {
        if convert::node_id(to)? != self.ring.me {
            return Err(StoreError::Impossible("this address now belongs to another node".into()));
        }
        if convert::ring_id(ring_id)? != layout.ring {
            return Err(StoreError::Impossible(format!("this node is in another ring, {:.8}", layout.ring)));
        }
        Ok(convert::node_id(from)?)
    }

    /// Begins to answer the questions of one frame.
    async fn answer_all(
        &self,
        from: NodeId,
        frame: pb::LinkRequest,
        answers: &AnswerSender,
    ) -> Result<(), StoreError> {
        let arrived = Instant::now();
        let mut questions = Vec::new();
        let mut calls = Vec::with_capacity(FRAME_ITEMS.min(frame.flat.len() / flat::REQUEST_BYTES));
        let latest = self.ring.location().clocks().latest_accepted();
        let mut take = |number, forward: Result<_, _>| match forward
            .and_then(|forward| self.call(number, forward, answers, (arrived, latest)))
        {
            Ok(call) => calls.push(call),
            Err(error) => answers.result(number, Err(error)),
        };
        for (at, item) in flat::items(frame.flat).enumerate() {
            let (number, item) =
                item.filter(|_| at < FRAME_ITEMS).ok_or(Malformed::Range("a flat buffer"))?;
            take(number, item.request());
        }
        for pb::Question { number, ask } in frame.questions {
            let Some(ask) = ask else {
                // A later version has added its kind.
                answers.answer(number, Answer::Silence);
                continue;
            };
            match ask {
                question::Ask::Ping(_) => questions.push((number, Question::Ping)),
                question::Ask::ReadPage(page) => questions.push((number, messages::page_question(page)?)),
                question::Ask::Forward(forward) => take(number, messages::forward(*forward)),
                question::Ask::Poll(poll) => {
                    let (poll, watches, answers) =
                        (watches::poll(poll)?, self.watches.clone(), answers.clone());
                    tokio::spawn(async move {
                        let hints =
                            watches.answer_poll(poll).await.map(|it| pb::answer::Answer::Hints(hints_to(it)));
                        answers.message(number, hints.unwrap_or(answer_to(Answer::Silence)));
                    });
                }
                question::Ask::Redis(question) => {
                    let answer = question.ask.map(|ask| self.redis.answer(from, ask)).transpose()?.flatten();
                    answers.message(number, pb::answer::Answer::Redis(Box::new(pb::RedisAnswer { answer })));
                }
            }
        }
        // A wait would keep the memory of the other requests for seconds.
        let waits = calls.extract_if(.., |call| call.request.operation == Operation::Wait).collect();
        self.begin(waits, answers);
        self.begin(calls, answers);
        for (number, question) in questions {
            self.ask_replica(from, number, question, answers).await;
        }
        Ok(())
    }

    fn begin(&self, calls: Vec<Call>, answers: &AnswerSender) {
        if calls.is_empty() {
            return;
        }
        match self.requests.budget.hold(calls.iter().map(|call| call.request.expected_bytes()).sum()) {
            Ok(_held) => self
                .requests
                .begin_forwarded(calls, &(Arc::new(Forwarder { answers: answers.clone(), _held }) as _)),
            Err(full) => calls.iter().for_each(|call| answers.result(call.number, Err(full.clone().into()))),
        }
    }

    /// Gives a forwarded request its deadline. Its window must not move the clock beyond `latest`.
    fn call(
        &self,
        number: u64,
        forward: Forward,
        link: &AnswerSender,
        (arrived, latest): (Instant, Stamp),
    ) -> Result<Call, StoreError> {
        let Forward { request, window, timeout_ms, deadline_us, .. } = forward;
        if window.is_some_and(|window| window.floor > latest) {
            return Err(StoreError::Declined(Declined::Window));
        }
        if let Operation::Offer(write) = &request.operation {
            convert::stamp(write.record.version.hlc, latest)?;
        }
        let times = (Duration::from_millis(timeout_ms.into()), deadline_us);
        match deadline_of(&request, &link.queue, times, arrived) {
            Some(deadline) => Ok(self.requests.call(number, request, deadline)),
            None => Err(StoreError::PassedBack(self.ring.layout()?.epoch)),
        }
    }

    /// Begins to answer a question for this node's replica. It waits only if the other node doesn't read its answers,
    /// or has too many questions in progress.
    async fn ask_replica(&self, from: NodeId, number: u64, question: Question, answers: &AnswerSender) {
        if !answers.queue.wait_for_capacity().await {
            return;
        }
        let mut answer = Box::pin(self.owner.clone().answer(from, question));
        if let Some(answer) = (&mut answer).now_or_never() {
            return answers.answer(number, answer);
        }
        let permit = answers.waiting.clone().acquire_owned().await;
        let answers = answers.clone();
        tokio::spawn(async move {
            answers.answer(number, answer.await);
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::request::question::{Direction, ScanPage, Stretch};
    use crate::core::ring::token::Segment;
    use crate::core::testing::ring_of;
    use crate::store::Store;
    use crate::store::tests::member_of;
    use crate::wire::answers::Answers;
    use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
    use futures_util::{StreamExt, stream};
    use tonic::Code;

    /// The answers to the questions of one frame, in the order of the questions.
    async fn answers_to(store: &Store, asks: Vec<Option<question::Ask>>) -> Vec<Answer> {
        let (queue, frames) = Answers::channel(Default::default());
        let questions = (0..).zip(asks).map(|(number, ask)| pb::Question { number, ask }).collect();
        let frame = pb::LinkRequest { questions, ..Default::default() };
        store.peers.answer_all(NodeId(2), frame, &AnswerSender::new(queue)).await.unwrap();
        let mut answers: Vec<_> =
            frames.flat_map(|frame| stream::iter(frame.unwrap().answers)).collect().await;
        answers.sort_by_key(|answer| answer.number);
        answers.into_iter().map(|answer| messages::answer(answer.answer.unwrap(), Stamp::MAX)).collect()
    }

    #[tokio::test]
    async fn pings_and_pages_are_answered_and_an_unknown_question_gets_silence() {
        let layout = ring_of(1, 1, 4);
        let store = member_of(layout.clone()).await;
        let stretch = Stretch {
            segment: Segment(0),
            prefix: "a".into(),
            after: "ab".into(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: 100,
        };
        let page = |epoch| Question::Page { epoch, stretch: stretch.clone(), allowance: Some(100) };
        let known = [Question::Ping, page(layout.epoch), page(layout.epoch - 1)];
        let asks = [None].into_iter().chain(known.map(messages::question_to).map(Some)).collect();
        let empty = Answer::Page(ScanPage { records: Vec::new(), last: true });
        assert_eq!(
            answers_to(&store, asks).await,
            [Answer::Silence, Answer::Pong, empty, Answer::Stale(layout.epoch)]
        );
    }

    #[test]
    fn a_page_with_a_stamp_too_far_ahead_counts_as_silence() {
        let records = vec![("k".into(), Record::tombstone(Version { hlc: 8, node: 2 }))];
        let page = Answer::Page(ScanPage { records, last: true });
        assert_eq!(messages::answer(answer_to(page.clone()), 8), page);
        assert_eq!(messages::answer(answer_to(page), 7), Answer::Silence);
    }

    #[tokio::test]
    async fn a_link_of_an_older_node_is_refused_before_it_is_accepted() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let mut peer = StorePeerServiceClient::new(store.peers.service());
        let refusal = peer.link(stream::pending()).await.unwrap_err();
        assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
    }
}
