//! Optimistic reads: any owner of a key answers a plain get itself, which takes one round trip instead of two.
//!
//! A read needs the key's first owner only if the key is being changed, or if the time matters. So another owner that
//! has a client's get at QUORUM first runs a [read](crate::request::read) that never writes, and takes no latch. Its
//! result counts if a quorum has no record, or the same value, and that value is far from its expiry. Otherwise nothing
//! has happened, and the get is routed like any other. The reads of a transaction without locks do the same.
//!
//! This is safe because the result has the same quorum as that of any read, and because all nodes would judge it alike.

use super::Executor;
use super::rounds::Task;
use crate::coordinator::context::{Context, ReplyTo};
use crate::coordinator::{Now, Operation, RequestId, Waiter};
use crate::record::Record;
use crate::request::machine::{Outcome, Terms};
use crate::request::quorum::Consistency;
use crate::request::read::Read;

/// A value is far from its expiry if it has this long left, by the upper bound of the ring's time. That is ten times as
/// much as the times of two nodes differ while a clock is wrong.
const FAR_MS: u64 = 1_000;

/// An optimistic read gets this part of its request's time. The first owner may reach owners that this node can't.
const PART_OF_TIME: u32 = 8;

/// After one has failed, so many gets go without one. That limits the waste if most keys are busy or deleted.
const SKIPPED: u32 = 16;

/// The most that this adds up to.
const MOST_SKIPPED: u32 = 1 << 14;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct OptimisticReads {
    to_skip: u32,
}

impl Executor {
    /// Begins an optimistic read for a new request that would be forwarded, if it may have one. Returns whether it has
    /// begun.
    pub(crate) fn read_optimistically(
        &mut self,
        id: RequestId,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) -> bool {
        let pending = &cx.requests[id];
        let request = &pending.request;
        let is_plain_get = matches!(
            (&request.operation, &pending.reply_to),
            (Operation::Get | Operation::GetRecord { optimistic: true }, ReplyTo::Waiter(_))
                | (Operation::Look(_), ReplyTo::Workflow { .. })
        ) && (request.consistency, request.fallback_to_one)
            == (Consistency::Quorum, false);
        if !(is_plain_get && cx.layout.next.is_none()) {
            return false;
        }
        if let Some(fewer) = self.optimistic_reads.to_skip.checked_sub(1) {
            self.optimistic_reads.to_skip = fewer;
            return false;
        }
        let deadline =
            now.moment + pending.deadline.saturating_sub(now.moment) / PART_OF_TIME + now.round_trip();
        let deadline = deadline.min(pending.deadline.max(now.moment));
        let terms =
            cx.measure(Terms::new(Consistency::Quorum, false, now.moment, deadline), request.token, now);
        let mut read = self.start_read(request.token, terms, cx, now);
        read.make_optimistic();
        self.begin([id].into(), Task::OptimisticRead(read), None, terms, cx, now);
        true
    }
}

impl OptimisticReads {
    /// Whether the result of an optimistic read that has ended counts.
    pub(super) fn ended(&mut self, read: &Read, now: &Now<'_>) -> bool {
        let counts = match read.outcome() {
            Some(Outcome::Done(found, _)) => found.is_none_or(|record| is_plain(record, now)),
            Some(Outcome::OverAllowance(_)) => true,
            _ => false,
        };
        if !counts {
            self.to_skip = MOST_SKIPPED.min(self.to_skip + SKIPPED);
        }
        counts
    }
}

/// Whether every node would show this record's value now. A tombstone may stand for a value that has expired by the
/// time of only one owner.
fn is_plain(record: &Record, now: &Now<'_>) -> bool {
    let is_far = |at_ms| now.knows_time && at_ms > now.time.latest_ms.saturating_add(FAR_MS);
    record.value.is_some()
        && !record.is_intent()
        && !record.is_lost()
        && record.expires_at_ms.is_none_or(is_far)
}
