//! Questions between nodes, and their answers, as protobuf messages.

use crate::core::record::Version;
use crate::core::record::clock::Stamp;
use crate::core::request::question::{Answer, Ask, Question};
use crate::store::error::StoreError;
use crate::store::requests::request::{Reply, RequestKind};
use crate::store::requests::routing::Attempt;
use crate::wire::convert;
use crate::wire::store::answer::Answer as Wire;
use crate::wire::store::{self as pb, PrepareQuestion, ReadQuestion, WriteQuestion, question};

/// A question to the replica of another node.
pub(super) fn question_to(Question { epoch, key, ask }: Question) -> question::Ask {
    let write = |record, write_back| {
        let record = Some(convert::record_to(record));
        question::Ask::Write(WriteQuestion { epoch, key: key.clone(), record, write_back })
    };
    match ask {
        Ask::Write(record) => write(record, false),
        Ask::WriteBack(record) => write(record, true),
        Ask::Prepare(version) => {
            let version = Some(convert::version_to(version));
            question::Ask::Prepare(PrepareQuestion { epoch, key, version })
        }
        Ask::Read => question::Ask::Read(ReadQuestion { epoch, key, version_only: false }),
        Ask::Version => question::Ask::Read(ReadQuestion { epoch, key, version_only: true }),
        Ask::Page(stretch) => question::Ask::Page(convert::stretch_to(epoch, stretch)),
    }
}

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
        | Wire::Failure(_)
        | Wire::NotOwnerEpoch(_) => Answer::Silence,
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

/// What came of a request of this kind that was forwarded to another node.
pub(in crate::store) fn attempt(answer: Wire, kind: RequestKind) -> Result<Attempt, StoreError> {
    let reply = match answer {
        Wire::NotOwnerEpoch(epoch) => return Ok(Attempt::PassedBack(epoch)),
        Wire::Failure(failure) => return Err(failure.into()),
        Wire::Get(get) => Some(get.into()),
        // It doesn't move this node's clock, so its stamp may be any.
        Wire::Record(record) => convert::record(record, Stamp::MAX).ok().map(Reply::of_record),
        Wire::Put(put) => Some(put.into()),
        Wire::Delete(delete) => Some(delete.into()),
        Wire::Increment(increment) => Some(increment.into()),
        Wire::Touch(touch) => Some(touch.into()),
        _ => None,
    };
    reply.filter(|reply: &Reply| reply.kind == kind).map(Attempt::Done).ok_or_else(|| {
        tracing::warn!(request = kind.name(), "a coordinator sent the wrong kind of answer");
        StoreError::Aborted("the coordinator sent the wrong kind of answer".into())
    })
}

/// The reverse of [`attempt`].
pub(super) fn attempt_to(attempt: Result<Attempt, StoreError>) -> Wire {
    match attempt {
        Ok(Attempt::Done(Reply { record: Some(record), .. })) => Wire::Record(convert::record_to(*record)),
        Ok(Attempt::Done(reply)) => match reply.kind {
            RequestKind::Get => Wire::Get(reply.into()),
            RequestKind::Put => Wire::Put(reply.into()),
            RequestKind::Delete => Wire::Delete(reply.into()),
            RequestKind::Increment => Wire::Increment(reply.into()),
            RequestKind::Touch => Wire::Touch(reply.into()),
        },
        Ok(Attempt::PassedBack(epoch)) => Wire::NotOwnerEpoch(epoch),
        Err(error) => Wire::Failure(error.into()),
    }
}
