//! Answers the questions that other nodes send over their [links](super::links).

use super::inbound_links::InboundLink;
use super::messages::{answer_to, result_to};
use crate::core::coordinator::{Operation, Reply, Request};
use crate::core::record::clock::Stamp;
use crate::core::request::question::{Answer, Ask, Question};
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Epoch;
use crate::store::Store;
use crate::store::commit::committer::{Asked, Committer, Done, Questions, value_bytes};
use crate::store::error::StoreError;
use crate::store::requests::{Call, DEFAULT_TIMEOUT, Recipient, checked, deadline_of};
use crate::store::watches::messages::{self as watches, hints_to};
use crate::wire::answers::Answering;
use crate::wire::budget::Held;
use crate::wire::convert::{self, Malformed};
use crate::wire::store::{self as pb, question};
use crate::wire::trace::Trace;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Streaming;

/// How long a new link may take to send its first message, which names the node that opened it. Also how long the link
/// waits then if this node is about to join the ring.
const HELLO: Duration = Duration::from_secs(3);

/// The most memory, in KiB, for questions that wait until this node has installed the layout of their epoch. It is
/// enough for 4096 small ones, which is more than arrive in that short time. The others get no answer, and their
/// senders retry.
pub(in crate::store) const MAX_AHEAD: usize = 65_536;

/// Queues the answers of a link.
type AnswerSender = Answering<pb::LinkResponse>;

/// The questions of one frame that are answered together, with their numbers.
struct Together {
    arrived: Instant,
    /// The latest stamp that this node accepts.
    latest: Stamp,
    /// For this node's replica.
    questions: Questions<u64>,
    /// Requests that this node has to coordinate.
    forwarded: Vec<Call>,
}

/// Takes the results of the requests that one frame has forwarded.
struct Forwarder {
    answers: AnswerSender,
    /// The memory of the requests.
    _held: Held,
}

impl Recipient for Forwarder {
    fn receive(&self, number: u64, result: Result<Reply, StoreError>) {
        send_result(&self.answers, number, result);
    }

    fn is_gone(&self, _: u64) -> bool {
        self.answers.is_closed()
    }
}

impl Store {
    /// Serves one link. Until the first message names a member, the link counts as a stranger's.
    pub(super) async fn serve_link(
        &self,
        mut stranger: InboundLink,
        mut frames: Streaming<pb::LinkRequest>,
        answers: &AnswerSender,
    ) -> Result<(), StoreError> {
        let hello = async {
            let first = tokio::time::timeout(HELLO, frames.message()).await;
            let first = first
                .map_err(|_elapsed| StoreError::unavailable("the link's hello did not come in time"))??;
            let hello = first.and_then(|frame| frame.hello).ok_or(Malformed::Missing("the link's hello"))?;
            // Another node may have had this address before.
            if convert::node_id(&hello.to)? == self.location().me() {
                self.location().taken_in(HELLO).await;
            }
            Ok(hello)
        };
        let hello = stranger.keeps(hello).await?;
        let from = self.greeted(&hello.from, &hello.to, &hello.ring_id)?;
        let mut link = match self.layout()?.is_member(from) {
            true => self.0.inbound_links.take(Some(from)),
            false => stranger,
        };
        let questions = async {
            while answers.wait_for_capacity().await
                && let Some(frame) = frames.message().await?
            {
                self.answer_all(from, frame.questions, answers)?;
            }
            Ok(())
        };
        link.keeps(questions).await
    }

    /// Checks that a request is meant for this node in this ring, and returns its sender.
    pub(super) fn greeted(&self, from: &[u8], to: &[u8], ring_id: &[u8]) -> Result<NodeId, StoreError> {
        if convert::node_id(to)? != self.location().me() {
            return Err(StoreError::Impossible("this address now belongs to another node".into()));
        }
        let layout = self.layout()?;
        if convert::ring_id(ring_id)? != layout.ring {
            return Err(StoreError::Impossible(format!("this node is in another ring, {:.8}", layout.ring)));
        }
        Ok(convert::node_id(from)?)
    }

    /// Waits until this node has installed the layout of an epoch or a newer one. Fetches it from the node that named
    /// the epoch.
    pub(in crate::store) async fn reach(&self, from: NodeId, epoch: Epoch) -> Result<(), StoreError> {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        match self.location().catch_up(from, epoch, deadline).await {
            Some(_) => Ok(()),
            None => {
                Err(StoreError::Unavailable(format!("this node could not fetch the layout of epoch {epoch}")))
            }
        }
    }

    /// Answers the questions of one frame: at once if possible, otherwise from separate tasks.
    fn answer_all(
        &self,
        from: NodeId,
        questions: Vec<pb::Question>,
        answers: &AnswerSender,
    ) -> Result<(), StoreError> {
        let (arrived, latest) = (Instant::now(), self.location().clocks().latest_accepted());
        let mut together =
            Together { arrived, latest, questions: Questions::default(), forwarded: Vec::new() };
        questions.into_iter().try_for_each(|question| self.take(from, question, answers, &mut together))?;
        self.answer_from_replica(from, together.questions, answers)?;
        let calls = together.forwarded;
        match self.0.budget.hold(calls.iter().map(|call| call.request.bytes()).sum()) {
            Ok(_) if calls.is_empty() => {}
            Ok(_held) => {
                self.begin(calls, true, &(Arc::new(Forwarder { answers: answers.clone(), _held }) as _))
            }
            Err(full) => {
                calls.iter().for_each(|call| send_result(answers, call.number, Err(full.clone().into())))
            }
        }
        Ok(())
    }

    /// Takes a question. Most are answered together with others of their frame.
    fn take(
        &self,
        from: NodeId,
        question: pb::Question,
        answers: &AnswerSender,
        together: &mut Together,
    ) -> Result<(), StoreError> {
        let (number, trace) = (question.number, Trace::from_halves(question.trace_high, question.trace_low));
        let ask = question.ask.ok_or(Malformed::Missing("a question"))?;
        if let (Some(trace), Some(what)) = (trace, asked_of_replica(&ask)) {
            trace.say(format_args!("node {from:.8} asks this one to {what}"));
        }
        match ask {
            question::Ask::Forward(forward) => {
                let request = forward.request.ok_or(Malformed::Missing("a forwarded request"))?;
                let times = (Duration::from_millis(forward.timeout_ms.into()), forward.deadline_us);
                let call = Request::try_from(request).and_then(|mut request| {
                    if let Some(program) = forward.program {
                        request = checked(request.key, Operation::Run(program), request.consistency)?;
                    } else if forward.whole_record {
                        request.operation = Operation::GetRecord;
                    }
                    match deadline_of(&request, answers, times, together.arrived) {
                        Some(deadline) => Ok(self.call(number, request, deadline)),
                        None => Err(StoreError::PassedBack(self.layout()?.epoch)),
                    }
                });
                match call {
                    Ok(call) => together.forwarded.push(call),
                    Err(error) => send_result(answers, number, Err(error)),
                }
            }
            question::Ask::Poll(poll) => {
                let (poll, store, answers) = (watches::poll(poll)?, self.clone(), answers.clone());
                tokio::spawn(async move {
                    let hints =
                        store.answer_poll(poll).await.map(|hints| pb::answer::Answer::Hints(hints_to(hints)));
                    answers.send(pb::Answer {
                        number,
                        answer: Some(hints.unwrap_or(answer_to(Answer::Silence))),
                    });
                });
            }
            question::Ask::Page(page) => {
                let (epoch, stretch) = convert::stretch(page)?;
                let (store, answers) = (self.clone(), answers.clone());
                tokio::spawn(async move {
                    let answer = store.page(from, epoch, stretch).await;
                    send_back(&answers, &[number], vec![answer]);
                });
            }
            question::Ask::Write(pb::WriteQuestion { epoch, key, record, write_back }) => {
                convert::key(&key)?;
                self.0.cache.forget(&key);
                let record = record.ok_or(Malformed::Missing("a record"))?;
                match convert::record(record, together.latest) {
                    Ok(record) => {
                        let ask = if write_back { Ask::WriteBack(record) } else { Ask::Write(record) };
                        together.questions.push(number, Question { epoch, key, ask });
                    }
                    // The stamp is too far ahead. Only this question gets no answer, because the link serves many
                    // others.
                    Err(Malformed::Stamp(_)) => send_back(answers, &[number], Vec::new()),
                    Err(error) => return Err(error.into()),
                }
            }
            question::Ask::Prepare(pb::PrepareQuestion { epoch, key, version }) => {
                convert::key(&key)?;
                let version = convert::version(version);
                match convert::stamp(version.hlc, together.latest) {
                    Ok(_) => {
                        let ask = Ask::Prepare(version);
                        together.questions.push(number, Question { epoch, key, ask });
                    }
                    Err(_) => send_back(answers, &[number], Vec::new()),
                }
            }
            question::Ask::Read(pb::ReadQuestion { epoch, key, version_only }) => {
                convert::key(&key)?;
                let ask = if version_only { Ask::Version } else { Ask::Read };
                together.questions.push(number, Question { epoch, key, ask });
            }
        }
        Ok(())
    }

    /// Has this node's replica answer questions, which have these numbers. If one is of a newer epoch, that layout is
    /// installed first.
    fn answer_from_replica(
        &self,
        from: NodeId,
        asked: Questions<u64>,
        answers: &AnswerSender,
    ) -> Result<(), StoreError> {
        let committer = self.committer()?;
        for (numbers, questions) in committer.groups(asked) {
            let Some(questions) = ask(committer, questions, &numbers, answers) else { continue };
            let weight = questions.iter().map(weight).sum();
            match self.0.ahead.clone().try_acquire_many_owned(weight) {
                Ok(permit) => {
                    let (store, answers) = (self.clone(), answers.clone());
                    tokio::spawn(async move {
                        store.answer_when_there(from, questions, &numbers, &answers).await;
                        drop(permit);
                    });
                }
                // The asking node retries, and by then the layout is probably installed.
                Err(_too_many) => send_back(answers, &numbers, Vec::new()),
            }
        }
        Ok(())
    }

    /// Installs the layout of the questions' epoch, then answers.
    async fn answer_when_there(
        &self,
        from: NodeId,
        questions: Vec<Question>,
        numbers: &[u64],
        answers: &AnswerSender,
    ) {
        let epoch = questions.iter().map(|question| question.epoch).max().unwrap_or_default();
        let behind = match (self.reach(from, epoch).await, self.committer()) {
            (Ok(()), Ok(committer)) => ask(committer, questions, numbers, answers),
            _ => Some(questions),
        };
        if behind.is_some() {
            send_back(answers, numbers, Vec::new());
        }
    }
}

/// Asks the replica, and sends its answers back as soon as they are there. Returns the questions if one of them is of a
/// newer epoch.
fn ask(
    committer: &Committer,
    questions: Vec<Question>,
    numbers: &[u64],
    answers: &AnswerSender,
) -> Option<Vec<Question>> {
    let later = || -> Done {
        let (answers, numbers) = (answers.clone(), numbers.to_vec());
        Box::new(move |given| send_back(&answers, &numbers, given))
    };
    match committer.ask(questions, later) {
        Asked::Now(given) => send_back(answers, numbers, given),
        Asked::Later => {}
        Asked::Behind(questions) => return Some(questions),
    }
    None
}

/// What a question asks of this node's replica, for the log.
fn asked_of_replica(ask: &question::Ask) -> Option<&'static str> {
    match ask {
        question::Ask::Write(_) => Some("store a record"),
        question::Ask::Read(_) => Some("read a record"),
        question::Ask::Prepare(_) => Some("lock the key for a conditional write"),
        question::Ask::Forward(_) | question::Ask::Page(_) | question::Ask::Poll(_) => None,
    }
}

/// What a question counts towards [`MAX_AHEAD`].
fn weight(question: &Question) -> u32 {
    16 + (value_bytes(question) >> 10) as u32
}

/// Sends what came of a forwarded request.
fn send_result(answers: &AnswerSender, number: u64, result: Result<Reply, StoreError>) {
    answers.send(pb::Answer { number, answer: Some(result_to(result)) });
}

/// Sends answers over the link that their questions came from. Missing ones count as silence.
fn send_back(answers: &AnswerSender, numbers: &[u64], given: Vec<Answer>) {
    let given = given.into_iter().chain(std::iter::repeat(Answer::Silence));
    for (number, answer) in numbers.iter().copied().zip(given) {
        answers.send(pb::Answer { number, answer: Some(answer_to(answer)) });
    }
}

#[cfg(test)]
mod tests {
    use super::super::messages;
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use crate::wire::answers::Answers;
    use crate::wire::store::answer;
    use futures_util::StreamExt;

    #[tokio::test]
    async fn questions_of_a_newer_epoch_wait_up_to_a_limit() {
        let layout = ring_of(1, 3, 4);
        let store = member_of(layout.clone()).await;
        let (sender, mut answers) = Answers::channel();
        let waiting = MAX_AHEAD as u64 / 16;
        for number in 0..=waiting {
            let read = pb::ReadQuestion { epoch: layout.epoch + 1, key: "k".into(), version_only: true };
            let question =
                pb::Question { number, ask: Some(question::Ask::Read(read)), ..Default::default() };
            store.answer_all(NodeId(2), vec![question], &sender).unwrap();
        }
        let first = answers.next().await.unwrap().unwrap().answers.remove(0);
        assert_eq!(first.number, waiting, "the others wait");
        assert!(matches!(first.answer, Some(answer::Answer::Silence(_))));
    }

    #[tokio::test]
    async fn a_stamp_too_far_ahead_is_refused_and_does_not_move_the_clock() {
        let layout = ring_of(1, 3, 4);
        let store = member_of(layout.clone()).await;
        let (sender, mut answers) = Answers::channel();
        let record =
            pb::Record { version: Some(pb::Version { hlc: u64::MAX, node: 2 }), ..Default::default() };
        let (epoch, written) = (layout.epoch, Some(record.clone()));
        let ask = pb::WriteQuestion { epoch, key: "k".into(), record: written, write_back: false };
        let question = pb::Question { number: 1, ask: Some(question::Ask::Write(ask)), ..Default::default() };
        store.answer_all(NodeId(2), vec![question], &sender).unwrap();
        let answer = answers.next().await.unwrap().unwrap().answers.remove(0).answer;
        assert!(matches!(answer, Some(answer::Answer::Silence(_))), "{answer:?}");
        let version = record.version.unwrap();
        for answer in [
            answer::Answer::Superseded(version),
            answer::Answer::Version(version),
            answer::Answer::Accepted(version),
            answer::Answer::Record(record),
        ] {
            let latest = store.location().clocks().latest_accepted();
            assert_eq!(messages::answer(answer, latest), Answer::Silence);
        }
        assert!(store.replica().unwrap().clock().last() < u64::MAX);
    }
}
