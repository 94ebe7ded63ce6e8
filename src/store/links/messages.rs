//! Questions, forwarded requests, and the answers of other nodes, as protobuf messages.

use super::{Forward, Said, steps};
use crate::core::coordinator::{
    Declined, Excess, Failure, Operation, Reply, Request, RequestKind, Wait, WaitResult,
};
use crate::core::record::clock::Stamp;
use crate::core::request::change::Unmet;
use crate::core::request::question::{Answer, Question};
use crate::core::ring::node::NodeId;
use crate::core::sets::Deferred;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use crate::store::messages::{IntoRequest, request_to};
use crate::wire::convert::{self, Malformed};
use crate::wire::pipe::Unanswered;
use crate::wire::store::answer::Answer as Wire;
use crate::wire::store::question::Ask;
use crate::wire::store::{self as pb};
use crate::wire::texts;
use bytes::Bytes;
use std::time::Duration;
use thrifty_redis::program::is_unreadable;
use tonic::Code;

/// The protobuf form of a question for a replica.
pub(crate) fn question_to(question: Question) -> Ask {
    match question {
        Question::Ping => Ask::Ping(Bytes::new()),
        Question::Page { epoch, stretch, allowance } => {
            Ask::ReadPage(pb::ReadPage { question: Some(convert::stretch_to(epoch, stretch)), allowance })
        }
    }
}

/// The question for a page.
pub(crate) fn page_question(
    pb::ReadPage { question, allowance }: pb::ReadPage,
) -> Result<Question, Malformed> {
    let (epoch, stretch) = convert::stretch(question.ok_or(Malformed::Missing("the question for a page"))?)?;
    Ok(Question::Page { epoch, stretch, allowance })
}

/// The answer of another node's replica. An invalid one becomes [`Answer::Silence`], also if it has a stamp later than
/// `latest`.
pub(crate) fn answer(answer: Wire, latest: Stamp) -> Answer {
    match answer {
        Wire::Pong(_) => Answer::Pong,
        Wire::Stalled(_) => Answer::Hangs,
        Wire::Page(page) => convert::page(page, latest).map_or(Answer::Silence, Answer::Page),
        Wire::OverAllowance(size) => Answer::OverAllowance(size),
        Wire::StaleEpoch(epoch) => Answer::Stale(epoch),
        _ => Answer::Silence,
    }
}

/// The same, if there is an answer.
pub(super) fn answer_or_none(outcome: Result<Said, Unanswered>, latest: Stamp) -> Answer {
    match outcome {
        Ok(Said::Message(wire)) => answer(*wire, latest),
        Ok(Said::Flat(_)) | Err(Unanswered::Lost) => Answer::Silence,
        Err(Unanswered::NeverSent | Unanswered::QueueFull | Unanswered::PipeFull | Unanswered::TooOld) => {
            Answer::Unsent
        }
    }
}

/// The reverse of [`answer`].
pub(crate) fn answer_to(answer: Answer) -> Wire {
    match answer {
        Answer::Pong => Wire::Pong(pb::Nothing {}),
        Answer::Hangs => Wire::Stalled(pb::Nothing {}),
        Answer::Page(page) => Wire::Page(convert::page_to(page)),
        Answer::OverAllowance(size) => Wire::OverAllowance(size),
        Answer::Stale(epoch) => Wire::StaleEpoch(epoch),
        Answer::Silence | Answer::Unsent => Wire::Silence(pb::Nothing {}),
    }
}

/// The reverse of [`forward`].
pub(super) fn forward_to(
    Forward { request, window, allowance, timeout_ms, deadline_us }: &Forward,
) -> pb::ForwardedRequest {
    pb::ForwardedRequest {
        timeout_ms: *timeout_ms,
        deadline_us: *deadline_us,
        step: steps::step_to(&request.operation).map(Box::new),
        unlock: request.operation == Operation::Unlock,
        window: window.map(convert::window_to),
        allowance: *allowance,
        withdraw: request.operation == Operation::Cancel,
        turn: request.wait.as_ref().filter(|_| request.reads()).map(|wait| pb::Turn {
            ticket: wait.ticket,
            wait_us: wait.time.as_micros() as u64,
            client: wait.client,
        }),
        may_relay: request.may_relay,
        offer: if let Operation::Offer(write) = &request.operation {
            Some(offer_to(write).into())
        } else {
            None
        },
        request: Some(request_to(request)),
        whole_record: request.operation == Operation::GetRecord,
        program: if let Operation::Run(program) = &request.operation { Some(program.clone()) } else { None },
    }
}

/// A forwarded request, which is checked like that of a client.
pub(in crate::store) fn forward(forward: pb::ForwardedRequest) -> Result<Forward, StoreError> {
    let mut request = forward.request.ok_or(Malformed::Missing("a forwarded request"))?.into_request()?;
    if let Some(program) = forward.program {
        request = checked(request.key, Operation::Run(program), request.consistency)?;
    } else if let Some(step) = forward.step {
        request.operation = steps::step(*step)?;
    } else if let Some(write) = forward.offer {
        request.operation = Operation::Offer(offer(request.key.clone(), *write)?.into());
    } else if forward.unlock {
        request.operation = Operation::Unlock;
    } else if forward.withdraw {
        request.operation = Operation::Cancel;
    } else if forward.turn.is_some() {
        request.operation = Operation::Wait;
    } else if forward.whole_record {
        request.operation = Operation::GetRecord;
    }
    if let Some(pb::Turn { ticket, wait_us, client }) = forward.turn {
        let time = Duration::from_micros(wait_us);
        request.wait = Some(Box::new(Wait { time, ticket, client, ..Wait::default() }));
    }
    let (window, timeout_ms, deadline_us) =
        (forward.window.map(convert::window), forward.timeout_ms, forward.deadline_us);
    let allowance = forward.allowance;
    Ok(Forward {
        request: Request { window, allowance, may_relay: forward.may_relay, ..request }.into(),
        window,
        allowance,
        timeout_ms,
        deadline_us,
    })
}

fn offer_to(write: &Deferred) -> pb::Offer {
    pb::Offer {
        record: Some(convert::record_to(write.record.clone())),
        committed: write.committed,
        uncommitted: write.uncommitted.map(convert::version_to),
    }
}

/// The reverse of [`offer_to`]. The caller checks the stamp of its record.
fn offer(key: Bytes, pb::Offer { record, committed, uncommitted }: pb::Offer) -> Result<Deferred, Malformed> {
    let record = convert::record(record.ok_or(Malformed::Missing("the record of an offer"))?, Stamp::MAX)?;
    Ok(Deferred {
        key,
        record,
        committed,
        uncommitted: uncommitted.map(|version| convert::version(Some(version))),
    })
}

/// What came of a program that was forwarded to a node. `None` if it has changed nothing, and has no output: it was too
/// large, or it has a command that the node's version doesn't know.
pub(super) fn ran(outcome: Result<Said, Unanswered>, node: NodeId) -> Option<Result<Box<Reply>, Failure>> {
    match result(outcome, node, RequestKind::Put) {
        Ok(reply) if reply.value.is_empty() || is_unreadable(&reply.value) => None,
        result => Some(result),
    }
}

/// What came of a request of this kind that was forwarded to a node.
pub(super) fn result(
    outcome: Result<Said, Unanswered>,
    node: NodeId,
    kind: RequestKind,
) -> Result<Box<Reply>, Failure> {
    let reply = match outcome {
        Err(Unanswered::NeverSent | Unanswered::QueueFull | Unanswered::PipeFull | Unanswered::TooOld) => {
            return Err(Failure::Unsent);
        }
        Err(Unanswered::Lost) => return Err(Failure::CoordinatorLost(node)),
        Ok(Said::Flat(item)) => item.result().transpose()?,
        Ok(Said::Message(wire)) => reply(*wire)?.map(Box::new),
    };
    reply.filter(|reply| reply.kind == kind).ok_or_else(|| wrong_answer(kind))
}

/// What came of an [`Operation::Wait`] that was forwarded to a node. The reverse of [`wait_result_to`].
pub(super) fn wait_result(outcome: Result<Said, Unanswered>, node: NodeId) -> Result<Box<Reply>, Failure> {
    let wait_result = match result(outcome, node, RequestKind::Get) {
        Err(Failure::NotFound) => WaitResult::Granted,
        Err(Failure::NotYet { ticket, never_expires }) => WaitResult::Queued { ticket, never_expires },
        Err(Failure::Unmet(Unmet::Condition, _)) => WaitResult::Superseded,
        Err(failure) => return Err(failure),
        Ok(_) => return Err(wrong_answer(RequestKind::Get)),
    };
    Ok(Reply::of_wait(wait_result))
}

/// The code by which a link carries the result of a wait.
pub(in crate::store) fn wait_result_to(result: WaitResult) -> StoreError {
    match result {
        WaitResult::Granted => StoreError::NotFound,
        WaitResult::Queued { ticket, never_expires } => StoreError::NotYet { ticket, never_expires },
        WaitResult::Superseded => StoreError::ConditionNotMet(None),
        WaitResult::Interrupted => StoreError::Declined(Declined::Stalled),
    }
}

fn wrong_answer(kind: RequestKind) -> Failure {
    tracing::warn!(request = kind.name(), "a coordinator sent the wrong kind of answer");
    reported(StoreError::Aborted("the coordinator sent the wrong kind of answer".into()).into())
}

/// The reply in a message; `None` if that is neither a reply nor a failure.
fn reply(wire: Wire) -> Result<Option<Reply>, Failure> {
    Ok(match wire {
        Wire::NotOwnerEpoch(epoch) => return Err(Failure::PassedBack(epoch)),
        Wire::Stalled(_) => return Err(Failure::Declined(Declined::Stalled)),
        Wire::Unfinished(_) => return Err(Failure::Declined(Declined::Unfinished)),
        Wire::Redirect(node) => match convert::node_id(&node) {
            Ok(node) => return Err(Failure::Declined(Declined::Redirect(node))),
            Err(_) => None,
        },
        Wire::MovedEpoch(epoch) => return Err(Failure::Declined(Declined::Moved(epoch))),
        Wire::PutOff(_) => return Err(Failure::PutOff),
        Wire::NotHeld(_) => return Err(Failure::NotHeld),
        Wire::OverAllowance(size) => return Err(Failure::OverAllowance(size)),
        Wire::Stepped(stepped) => steps::reply(stepped),
        Wire::Failure(failure) => return Err(reported(failure)),
        Wire::Get(get) => Some(get.into()),
        // It doesn't move this node's clock, so its stamp may be any.
        Wire::Record(record) => convert::record(record, Stamp::MAX).ok().map(Reply::of_record),
        Wire::Put(put) => Some(put.into()),
        Wire::Ran(ran) => Some(Reply { kind: RequestKind::Put, ..ran.into() }),
        Wire::Delete(delete) => Some(delete.into()),
        Wire::Increment(increment) => Some(increment.into()),
        Wire::Touch(touch) => Some(touch.into()),
        _ => None,
    })
}

fn reported(failure: pb::Failure) -> Failure {
    let reason = failure.reason();
    let current = failure.current.map(|version| convert::version(Some(version)));
    let pb::Failure { code, message, outcome_unknown, condition_not_met, ticket, .. } = failure;
    match (reason, Code::from_i32(code)) {
        _ if ticket > 0 => Failure::NotYet { ticket, never_expires: reason == pb::Reason::NeverExpires },
        _ if condition_not_met => Failure::Unmet(Unmet::Condition, current),
        (pb::Reason::Overloaded, _) => Failure::CoordinatorOverloaded,
        (pb::Reason::NoMemory, _) => Failure::TooLarge(Excess::Held),
        (pb::Reason::IsStructure, _) => Failure::Unmet(Unmet::Structure, None),
        (pb::Reason::SumOutOfRange, _) => Failure::Unmet(Unmet::Overflow, None),
        (pb::Reason::WindowRefused, _) => Failure::Declined(Declined::Window),
        _ if message == texts::NOT_A_NUMBER => Failure::Unmet(Unmet::NotANumber, None),
        (_, Code::NotFound) => Failure::NotFound,
        (_, Code::DataLoss) => Failure::ValueLost,
        _ => Failure::Reported { code, message, is_unknown: outcome_unknown },
    }
}

/// The reverse of [`result`].
pub(in crate::store) fn result_to(result: Result<Reply, StoreError>) -> Wire {
    match result {
        Ok(Reply { record: Some(record), kind: RequestKind::Get, .. }) => {
            Wire::Record(convert::record_to(*record))
        }
        Ok(reply) => match reply.kind {
            RequestKind::Get => Wire::Get(reply.into()),
            RequestKind::Put if reply.value.is_empty() => Wire::Put(reply.into()),
            RequestKind::Put => Wire::Ran(reply.into()),
            RequestKind::Delete => Wire::Delete(reply.into()),
            RequestKind::Increment => Wire::Increment(reply.into()),
            RequestKind::Touch => Wire::Touch(reply.into()),
            RequestKind::Step | RequestKind::Transaction => Wire::Stepped(steps::reply_to(reply)),
        },
        Err(StoreError::PassedBack(epoch)) => Wire::NotOwnerEpoch(epoch),
        Err(StoreError::Declined(Declined::Stalled)) => Wire::Stalled(pb::Nothing {}),
        Err(StoreError::Declined(Declined::Unfinished)) => Wire::Unfinished(pb::Nothing {}),
        Err(StoreError::Declined(Declined::Redirect(node))) => Wire::Redirect(convert::id_bytes(node.0)),
        Err(StoreError::Declined(Declined::Moved(epoch))) => Wire::MovedEpoch(epoch),
        Err(StoreError::NotHeld) => Wire::NotHeld(pb::Nothing {}),
        Err(StoreError::OverAllowance(size)) => Wire::OverAllowance(size),
        Err(StoreError::PutOff) => Wire::PutOff(pb::Nothing {}),
        Err(error) => Wire::Failure(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_of_a_wait_crosses_a_link() {
        let queued = |never_expires| WaitResult::Queued { ticket: 7, never_expires };
        for sent in [WaitResult::Granted, queued(false), queued(true), WaitResult::Superseded] {
            let said = Said::Message(Box::new(result_to(Err(wait_result_to(sent)))));
            assert_eq!(wait_result(Ok(said), NodeId(1)), Ok(Reply::of_wait(sent)));
        }
    }
}
