//! Forwarded requests, and the answers of other nodes, as protobuf messages.

use super::steps;
use crate::core::coordinator::{Failure, Operation, Reply, Request, RequestKind};
use crate::core::record::Version;
use crate::core::record::clock::Stamp;
use crate::core::request::change::Unmet;
use crate::core::request::question::Answer;
use crate::core::ring::node::NodeId;
use crate::store::error::StoreError;
use crate::store::messages::request_to;
use crate::wire::convert;
use crate::wire::pipe::Unanswered;
use crate::wire::store::answer::Answer as Wire;
use crate::wire::store::{self as pb, question};
use crate::wire::texts;
use std::time::Duration;
use tonic::Code;

/// The answer of another node's replica. An invalid one becomes [`Answer::Silence`], also if it has a stamp later than
/// `latest`.
pub(crate) fn answer(answer: Wire, latest: Stamp) -> Answer {
    let of = |answer: fn(Version) -> Answer, version: pb::Version| {
        let credible = convert::stamp(version.hlc, latest);
        credible.map_or(Answer::Silence, |_| answer(convert::version(Some(version))))
    };
    match answer {
        Wire::Accepted(version) => of(Answer::Accepted, version),
        Wire::Superseded(version) => of(Answer::Superseded, version),
        Wire::Record(record) if record.version.is_none() => Answer::Record(None),
        Wire::Record(record) => {
            convert::record(record, latest).map_or(Answer::Silence, |record| Answer::Record(Some(record)))
        }
        Wire::Version(version) => of(Answer::Version, version),
        Wire::Page(page) => convert::page(page, latest).map_or(Answer::Silence, Answer::Page),
        Wire::Granted(pb::Granted { version, record }) => {
            let record = record.map(|record| convert::record(record, latest)).transpose();
            match (version, record) {
                (Some(version), Ok(record)) => Answer::Granted(convert::version(Some(version)), record),
                _ => Answer::Silence,
            }
        }
        Wire::Promised(version) => of(Answer::Promised, version),
        Wire::StaleEpoch(epoch) => Answer::Stale(epoch),
        Wire::NoSpace(_) => Answer::NoSpace,
        Wire::Silence(_)
        | Wire::Put(_)
        | Wire::Get(_)
        | Wire::Delete(_)
        | Wire::Increment(_)
        | Wire::Touch(_)
        | Wire::Hints(_)
        | Wire::Ran(_)
        | Wire::PutOff(_)
        | Wire::Stepped(_)
        | Wire::NotHeld(_)
        | Wire::Failure(_)
        | Wire::NotOwnerEpoch(_) => Answer::Silence,
    }
}

/// The same, if there is an answer.
pub(super) fn answer_or_none(outcome: Result<Wire, Unanswered>, latest: Stamp) -> Answer {
    match outcome {
        Ok(wire) => answer(wire, latest),
        Err(Unanswered::Lost) => Answer::Silence,
        Err(Unanswered::NeverSent | Unanswered::PipeFull) => Answer::Unsent,
    }
}

/// The reverse of [`answer`].
pub(crate) fn answer_to(answer: Answer) -> Wire {
    match answer {
        Answer::Accepted(version) => Wire::Accepted(convert::version_to(version)),
        Answer::Superseded(version) => Wire::Superseded(convert::version_to(version)),
        Answer::Record(record) => Wire::Record(record.map(convert::record_to).unwrap_or_default()),
        Answer::Version(version) => Wire::Version(convert::version_to(version)),
        Answer::Page(page) => Wire::Page(convert::page_to(page)),
        Answer::Granted(version, record) => Wire::Granted(pb::Granted {
            version: Some(convert::version_to(version)),
            record: record.map(convert::record_to),
        }),
        Answer::Promised(version) => Wire::Promised(convert::version_to(version)),
        Answer::Stale(epoch) => Wire::StaleEpoch(epoch),
        Answer::NoSpace => Wire::NoSpace(pb::Nothing {}),
        Answer::Silence | Answer::Unsent => Wire::Silence(pb::Nothing {}),
    }
}

/// A request that another node should coordinate within this time.
pub(super) fn forward_to(request: &Request, timeout: Duration) -> question::Ask {
    question::Ask::Forward(pb::ForwardedRequest {
        timeout_ms: timeout.as_millis() as u32,
        deadline_us: 0,
        step: steps::step_to(&request.operation).map(Box::new),
        unlock: request.operation == Operation::Unlock,
        request: Some(request_to(request)),
        whole_record: request.operation == Operation::GetRecord,
        program: if let Operation::Run(program) = &request.operation { Some(program.clone()) } else { None },
    })
}

/// Whether a forwarded program has changed nothing, and has no output: it was too large, or the node is so old that it
/// took the program for a get.
pub(super) fn was_not_run(outcome: &Result<Wire, Unanswered>) -> bool {
    match outcome {
        Ok(Wire::Failure(failure)) => failure.code == Code::NotFound as i32,
        outcome => matches!(outcome, Ok(Wire::Get(_) | Wire::Put(_))),
    }
}

/// What came of a request of this kind that was forwarded to a node.
pub(super) fn result(
    outcome: Result<Wire, Unanswered>,
    node: NodeId,
    kind: RequestKind,
) -> Result<Reply, Failure> {
    let reply = match outcome {
        Err(Unanswered::NeverSent | Unanswered::PipeFull) => return Err(Failure::Unsent),
        Err(Unanswered::Lost) => return Err(Failure::CoordinatorLost(node)),
        Ok(Wire::NotOwnerEpoch(epoch)) => return Err(Failure::PassedBack(epoch)),
        Ok(Wire::PutOff(_)) => return Err(Failure::PutOff),
        Ok(Wire::NotHeld(_)) => return Err(Failure::NotHeld),
        Ok(Wire::Stepped(stepped)) => steps::reply(stepped),
        Ok(Wire::Failure(failure)) => return Err(reported(failure)),
        Ok(Wire::Get(get)) => Some(get.into()),
        // It doesn't move this node's clock, so its stamp may be any.
        Ok(Wire::Record(record)) => convert::record(record, Stamp::MAX).ok().map(Reply::of_record),
        Ok(Wire::Put(put)) => Some(put.into()),
        Ok(Wire::Ran(ran)) => Some(Reply { kind: RequestKind::Put, ..ran.into() }),
        Ok(Wire::Delete(delete)) => Some(delete.into()),
        Ok(Wire::Increment(increment)) => Some(increment.into()),
        Ok(Wire::Touch(touch)) => Some(touch.into()),
        Ok(_) => None,
    };
    reply.filter(|reply: &Reply| reply.kind == kind).ok_or_else(|| {
        tracing::warn!(request = kind.name(), "a coordinator sent the wrong kind of answer");
        reported(StoreError::Aborted("the coordinator sent the wrong kind of answer".into()).into())
    })
}

fn reported(failure: pb::Failure) -> Failure {
    let (reason, current) = (texts::reason(&failure), failure.current.map(|it| convert::version(Some(it))));
    let pb::Failure { code, message, outcome_unknown, condition_not_met, .. } = failure;
    match (reason, Code::from_i32(code)) {
        _ if condition_not_met => Failure::Unmet(Unmet::Condition, current),
        (pb::Reason::Overloaded, _) => Failure::CoordinatorOverloaded,
        (pb::Reason::IsStructure, _) => Failure::Unmet(Unmet::Structure, None),
        (pb::Reason::SumOutOfRange, _) => Failure::Unmet(Unmet::Overflow, None),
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
        Err(StoreError::NotHeld) => Wire::NotHeld(pb::Nothing {}),
        Err(StoreError::PutOff) => Wire::PutOff(pb::Nothing {}),
        Err(error) => Wire::Failure(error.into()),
    }
}
