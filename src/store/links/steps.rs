//! The steps of transactions, and their replies, as protobuf messages.

use crate::core::coordinator::{Operation, Reply, RequestKind};
use crate::core::record::clock::Stamp;
use crate::core::record::intent::AttemptId;
use crate::core::request::quorum::Consistency;
use crate::core::transaction::{LockStep, MAX_MEMBERS, Step};
use crate::wire::convert::{self, Malformed};
use crate::wire::store::step::Step as Wire;
use crate::wire::store::{self as pb, Nothing};

/// The step that an operation is, if it is one.
pub(super) fn step_to(operation: &Operation) -> Option<pb::Step> {
    let (attempt, step) = match operation {
        Operation::Look(needs_value) => {
            return Some(pb::Step { step: Some(Wire::Read(*needs_value)), ..Default::default() });
        }
        Operation::Step(attempt, step) => (convert::id_bytes(attempt.0), Step::clone(step)),
        _ => return None,
    };
    let step = match step {
        Step::Lock(LockStep { age, position, needs_value, stamps }) => Wire::Lock(pb::LockStep {
            age: Some(convert::version_to(age)),
            position,
            needs_value,
            stamps: stamps.into(),
        }),
        Step::Release(version) => Wire::Release(convert::version_to(version)),
        Step::Propose(record) => Wire::Propose(convert::record_to(record)),
        Step::Commit(record) => Wire::Commit(convert::record_to(record)),
        Step::Finish => Wire::Finish(Nothing {}),
        Step::Keep { yields } => Wire::Keep(yields),
        Step::Abort => Wire::Abort(Nothing {}),
    };
    Some(pb::Step { attempt, step: Some(step) })
}

/// The reverse of [`step_to`]. Stamps needn't be checked: a version has to be that of this node's own lock.
pub(super) fn step(pb::Step { attempt, step }: pb::Step) -> Result<Operation, Malformed> {
    let step = match step.ok_or(Malformed::Missing("the kind of a step"))? {
        Wire::Read(needs_value) => return Ok(Operation::Look(needs_value)),
        Wire::Lock(pb::LockStep { age, position, needs_value, stamps }) => {
            let age = convert::version(age);
            let stamps = stamps.clamp(1, MAX_MEMBERS as u32) as u16;
            Step::Lock(LockStep { age, position, needs_value, stamps })
        }
        Wire::Release(version) => Step::Release(convert::version(Some(version))),
        Wire::Propose(record) => Step::Propose(convert::record(record, Stamp::MAX)?),
        Wire::Commit(record) => Step::Commit(convert::record(record, Stamp::MAX)?),
        Wire::Finish(_) => Step::Finish,
        Wire::Keep(yields) => Step::Keep { yields },
        Wire::Abort(_) => Step::Abort,
    };
    let attempt = attempt[..].try_into().map_err(|_length| Malformed::Id("the id of an attempt"))?;
    Ok(Operation::Step(AttemptId(u128::from_be_bytes(attempt)), Box::new(step)))
}

pub(super) fn reply_to(Reply { version, record, epoch, value, value_bytes, .. }: Reply) -> pb::Stepped {
    let (version, record) = (Some(convert::version_to(version)), record.map(|it| convert::record_to(*it)));
    pb::Stepped { version, record, epoch, yielded: value, value_bytes: value_bytes as u32 }
}

/// The reverse of [`reply_to`]; `None` if the reply is invalid. It doesn't move this node's clock.
pub(super) fn reply(
    pb::Stepped { version, record, epoch, yielded, value_bytes }: pb::Stepped,
) -> Option<Reply> {
    let record = record.map(|record| convert::record(record, Stamp::MAX).map(Box::new)).transpose().ok()?;
    let reply = Reply::new(RequestKind::Step, convert::version(version), Consistency::Quorum, epoch);
    Some(Reply { record, value: yielded, value_bytes: value_bytes as usize, ..reply })
}
