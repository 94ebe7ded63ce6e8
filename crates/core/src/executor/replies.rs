//! Records and verdicts as replies.

use super::Now;
use super::calls::Pending;
use crate::coordinator::{Failure, Operation, Reply, Request, RequestKind};
use crate::record::clock::Stamp;
use crate::record::{Record, Version};
use crate::request::judge::Effect;
use crate::request::quorum::Consistency;
use crate::ring::token::Epoch;
use crate::sets::Verdict;
use crate::transaction::HAS_WAITED;
use bytes::Bytes;

/// The longest output of a program that its receipt keeps. Every owner stores each receipt, and few are ever read.
const MAX_KEPT_OUTPUT_BYTES: usize = 1 << 10;

type Result = std::result::Result<Box<Reply>, Failure>;

/// The reply to a step of a transaction.
pub(super) fn stepped(version: Version, epoch: Epoch) -> Reply {
    Reply::new(RequestKind::Step, version, Consistency::Quorum, epoch)
}

/// The reply to an abort that has waited for memory.
pub(super) fn has_waited_for_memory(epoch: Epoch) -> Box<Reply> {
    Box::new(Reply { value: HAS_WAITED.into(), ..stepped(Version::ABSENT, epoch) })
}

/// Adds a record to the reply to a step.
pub(super) fn with_record(reply: Reply, record: Option<Record>, needs_value: bool) -> Box<Reply> {
    let value_bytes = record.as_ref().map_or(0, Record::value_bytes);
    let record = record.map(|record| if needs_value { record } else { record.without_value() });
    Box::new(Reply { record: record.map(Box::new), value_bytes, ..reply })
}

/// The result of a read that has found this record, which is no intent.
pub(super) fn inspected(
    request: &Request,
    record: Option<Box<Record>>,
    floor: Stamp,
    epoch: Epoch,
    waiters: usize,
) -> Result {
    let record = record.map(|record| *record);
    match (&request.operation, record) {
        (Operation::Look(needs_value), record) => {
            Ok(with_record(stepped(Version { hlc: floor, node: 0 }, epoch), record, *needs_value))
        }
        (_, Some(record)) if record.is_lost() => Err(Failure::ValueLost),
        (Operation::GetRecord, Some(record)) => Ok(Box::new(Reply::of_record(record))),
        (operation, Some(record)) if record.value.is_some() => {
            let waiters =
                (*operation == Operation::GetWithWaiters).then(|| waiters.try_into().unwrap_or(u16::MAX));
            Ok(Box::new(Reply {
                consistency: request.consistency,
                waiters,
                ..Reply::of_value(record, epoch)
            }))
        }
        _ => Err(Failure::NotFound),
    }
}

/// The result of a read that has found this value at one owner.
pub(super) fn read_alone(pending: &Pending, record: Option<Record>, epoch: Epoch, now: &Now<'_>) -> Result {
    let request = &pending.request;
    // The old content of an intent is as good as any other that is stale.
    let record = record.map(|record| record.intent().map_or(record, |intent| intent.old));
    let expired_at_ms = record.as_ref().and_then(|record| record.expired_at(now.sets.time.now_ms));
    let Some(record) = record.filter(|record| record.visible(now.sets.time.now_ms).is_some()) else {
        return Err(not_found_alone(request, expired_at_ms));
    };
    if pending.allowance.is_some_and(|allowance| record.value_bytes() > allowance as usize) {
        return Err(Failure::OverAllowance(record.value_bytes() as u32));
    }
    let reply = inspected(request, Some(Box::new(record)), 0, epoch, 0)?;
    Ok(Box::new(Reply { consistency: Consistency::One, ..*reply }))
}

/// The result of such a read if it finds no value, or one that has expired at this time.
pub(super) fn not_found_alone(request: &Request, expired_at_ms: Option<u64>) -> Failure {
    let is_sure = request.consistency == Consistency::One || request.operation == Operation::GetLocal;
    let failure = if is_sure { Failure::NotFound } else { Failure::PerhapsNotFound };
    match expired_at_ms {
        Some(at_ms) => Failure::Expired(at_ms, failure.into()),
        None => failure,
    }
}

/// The result of a write that has this verdict.
pub(super) fn evaluated(request: &Request, verdict: Verdict, epoch: Epoch) -> Result {
    let reply = |version| Reply::new(request.kind(), version, request.consistency, epoch);
    match (verdict, &request.wait) {
        (Verdict::Written { version, sums, .. }, _) => {
            Ok(Box::new(Reply { sum: sums.first().copied().unwrap_or(0), ..reply(version) }))
        }
        (Verdict::Ran { version, output: Some(value), .. }, _) => {
            Ok(Box::new(Reply { value, ..reply(version.unwrap_or(Version::ABSENT)) }))
        }
        (Verdict::Ran { output: None, .. }, _) => Err(Failure::InDoubt(None)),
        (Verdict::Unmet { .. }, Some(wait)) => {
            Err(Failure::NotYet { ticket: wait.ticket.max(1), never_expires: false })
        }
        (Verdict::Unmet { why, version, .. }, None) => Err(Failure::Unmet(why, version)),
    }
}

/// The result of a write that was judged, and had this effect.
pub(super) fn judged(request: &Request, effect: Effect, value_bytes: usize, epoch: Epoch) -> Result {
    let mut reply =
        evaluated(request, whole_verdict(request, effect, None).ok_or(Failure::ValueLost)?, epoch)?;
    reply.value_bytes = value_bytes;
    Ok(reply)
}

/// What the receipt of a request keeps of this effect, if it may get one.
pub(super) fn verdict(request: &Request, effect: &Effect, ttl_start_ms: Option<u64>) -> Option<Verdict> {
    let mut verdict = whole_verdict(request, effect.clone(), ttl_start_ms).filter(|_| !request.reads())?;
    if let Verdict::Ran { output, .. } = &mut verdict {
        output.take_if(|output| output.len() > MAX_KEPT_OUTPUT_BYTES);
    }
    Some(verdict)
}

/// `None` if the request needs a value that is lost.
fn whole_verdict(request: &Request, effect: Effect, ttl_start_ms: Option<u64>) -> Option<Verdict> {
    let sum = |output: &Bytes| str::from_utf8(output).ok()?.parse::<i64>().ok();
    Some(match (effect, &request.operation) {
        (Effect::Changed(version, output), Operation::Change(_)) => {
            Verdict::Written { version, sums: Vec::from_iter(sum(&output)), ttl_start_ms }
        }
        (Effect::Changed(version, output), _) => {
            Verdict::Ran { version: Some(version), output: Some(output), ttl_start_ms }
        }
        (Effect::Unchanged(output), _) => {
            Verdict::Ran { version: None, output: Some(output), ttl_start_ms: None }
        }
        (Effect::Unmet(why, version), _) => Verdict::Unmet { at: 0, why, version },
        (Effect::ValueLost, _) => return None,
    })
}
