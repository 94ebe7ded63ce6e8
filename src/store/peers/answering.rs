//! Answers the questions that other nodes send over their [links](crate::store::links).

use super::Peers;
use super::inbound_links::InboundLink;
use crate::core::coordinator::{Declined, Operation, Reply};
use crate::core::record::clock::Stamp;
use crate::core::replica::batch::{Batch, Kind};
use crate::core::request::question::Answer;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::store::calls::{Call, Recipient, deadline_of};
use crate::store::error::StoreError;
use crate::store::links::messages::{self, answer_to, result_to};
use crate::store::links::{Forward, flat, greeting};
use crate::store::owner::{Unasked, paired};
use crate::store::watches::messages::{self as watches, hints_to};
use crate::wire::answers::Answering;
use crate::wire::budget::Held;
use crate::wire::convert::{self, Malformed};
use crate::wire::pipe::FRAME_ITEMS;
use crate::wire::store::{self as pb, question};
use crate::wire::trace::Trace;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Streaming;

/// How long a new link may take to send its first message, which names the node that opened it. Also how long the link
/// waits then if this node is about to join the ring.
pub(super) const HELLO: Duration = Duration::from_secs(3);

/// Queues the answers of a link. Cheap to clone.
#[derive(Clone)]
struct AnswerSender {
    queue: Answering<pb::LinkResponse>,
}

impl AnswerSender {
    /// Sends an answer of this node's replica.
    fn answer(&self, number: u64, answer: Answer) {
        if let Some(write) = flat::answer_to(number, &answer) {
            return self.queue.send_flat(write);
        }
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
        greeting::check_hello(&hello)?;
        let from = self.greeted(&hello.from, &hello.to, &hello.ring_id)?;
        let mut link = match self.ring.layout()?.is_member(from) {
            true => self.inbound_links.take(Some(from)),
            false => stranger,
        };
        let answers = AnswerSender { queue: queue.clone() };
        let questions = async {
            while let Some(frame) = queue.next(&mut frames).await? {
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
        let mut batches = Vec::new();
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
            match ask.ok_or(Malformed::Missing("a question"))? {
                question::Ask::Batch(pb::BatchQuestion { epoch, items, large_value }) => {
                    let batch =
                        Batch::received(epoch, items, large_value).ok_or(Malformed::Range("a batch"))?;
                    let numbers = (0..batch.count() as u64).map(|at| number.wrapping_add(at)).collect();
                    batches.push((batch, numbers));
                }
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
        self.ask_replica(from, batches, latest, answers).await;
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
        if window.is_some_and(|window| window.above() > latest) {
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

    /// Has this node's replica answer batches, whose questions have these numbers. Large values wait until the other
    /// node has read those before them.
    async fn ask_replica(
        &self,
        from: NodeId,
        batches: Vec<(Batch, Vec<u64>)>,
        latest: Stamp,
        answers: &AnswerSender,
    ) {
        let sender = answers.clone();
        let send = move |given: Vec<(u64, Answer)>| {
            given.into_iter().for_each(|(number, answer)| sender.answer(number, answer));
        };
        let mut unasked = Unasked::new();
        for (batch, numbers) in batches {
            let groups = batch.split(numbers, |item| {
                if let (Some(trace), Some(what)) = (item.trace, asked_of_replica(item.kind)) {
                    Trace::from(trace).say(format_args!("node {from:.8} asks this one to {what}"));
                }
                if matches!(item.kind, Kind::Write | Kind::WriteBack) && self.requests.cache.is_in_use() {
                    self.requests.cache.forget(&item.shared_key());
                }
                convert::stamp(item.newest_stamp(), latest).is_ok()
            });
            for (is_credible, batch, numbers) in groups {
                // Only the questions whose stamps are too far ahead get no answer, because the link serves many others.
                match is_credible {
                    true => unasked.push_back((batch, numbers)),
                    false => send(paired(numbers, Vec::new()).collect()),
                }
            }
        }
        send(self.owner.ask(from, &mut unasked, &send));
        while !unasked.is_empty() && answers.queue.wait_for_capacity().await {
            tokio::task::yield_now().await;
            send(self.owner.ask(from, &mut unasked, &send));
        }
    }
}

/// What a question asks of this node's replica, for the log.
fn asked_of_replica(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Write | Kind::WriteBack => Some("store a record"),
        Kind::Read | Kind::Version => Some("read a record"),
        Kind::Prepare => Some("lock the key for a conditional write"),
        Kind::Page => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::question::{Ask, Question};
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use crate::wire::answers::Answers;
    use crate::wire::store::answer;
    use futures_util::StreamExt;

    #[tokio::test]
    async fn a_stamp_too_far_ahead_is_refused_and_does_not_move_the_clock() {
        let layout = ring_of(1, 3, 4);
        let store = member_of(layout.clone()).await;
        let (queue, mut answers) = Answers::channel(Default::default());
        let record =
            pb::Record { version: Some(pb::Version { hlc: u64::MAX, node: 2 }), ..Default::default() };
        let write = Ask::Write(convert::record(record.clone(), Stamp::MAX).unwrap().into());
        let (epoch, items, large_value) = Batch::from(&Question::new(layout.epoch, "k", write)).into_parts();
        let ask = question::Ask::Batch(pb::BatchQuestion { epoch, items, large_value });
        let question = pb::Question { number: 1, ask: Some(ask) };
        let frame = pb::LinkRequest { questions: vec![question], ..Default::default() };
        store.peers.answer_all(NodeId(2), frame, &AnswerSender { queue }).await.unwrap();
        let answer = answers.next().await.unwrap().unwrap().answers.remove(0).answer;
        std::assert_matches!(answer, Some(answer::Answer::Silence(_)));
        let version = record.version.unwrap();
        for answer in [
            answer::Answer::Superseded(version),
            answer::Answer::Version(version),
            answer::Answer::Accepted(version),
            answer::Answer::Record(record),
        ] {
            let latest = store.ring.location().clocks().latest_accepted();
            assert_eq!(messages::answer(answer, latest), Answer::Silence);
        }
        assert!(store.owner.replica().unwrap().clock().last() < u64::MAX);
    }
}
