//! Allowances: a read says how many bytes it may return, so the limit of the queue also bounds the memory of reads.
//!
//! A flow's estimate chooses the allowance. An owner with a larger value answers only with its size. The read then
//! holds no latch and costs nothing. It waits for a turn with the cost of that size, and asks again. So a wrong estimate
//! costs a round trip instead of memory.
//!
//! The read keeps its permit and its position in its sequence meanwhile. The later requests of that sequence may fill the
//! limit while they wait for it. Therefore some retries [may always run](super::policy).

use super::cost::{self, Class};
use super::{Admission, Grant, MOST_RUNNING, Permit};
use crate::coordinator::{Now, RequestId};

/// An allowance is so many times the expected size. Values differ, and may grow between two reads.
pub(in crate::coordinator::router) const MARGIN: u32 = 2;

impl<W> Admission<W> {
    /// The allowance for the first attempt of a read.
    pub(in crate::coordinator::router) fn allowance(&self, permit: &Permit, least: u32) -> u32 {
        least.max(MARGIN * self.queue.flows[permit.flow].estimates[Class::Read].value_bytes())
    }

    /// Queues a [suspended](Admission::suspend) read that has found a value of this size.
    pub(in crate::coordinator::router) fn push_retry(
        &mut self,
        id: RequestId,
        permit: &mut Permit,
        size: u32,
    ) {
        permit.known = cost::of_value(size as usize);
        self.queue.observe(permit.flow, Class::Read, permit.known);
        let flow = &mut self.queue.flows[permit.flow];
        flow.underestimated_until = flow.waiting.back().map(|last| last.arrived);
        self.charge(permit, 0, Grant::Retry);
        let finish = self.queue.turn_for_retry(permit.flow, permit.known);
        self.retries.extend(finish.map(|finish| (finish, id, permit.known)));
    }

    /// Takes the next read that may ask again. It may have ended meanwhile.
    pub(in crate::coordinator::router) fn pop_retry(&mut self, now: &Now<'_>) -> Option<RequestId> {
        let &(finish, id, cost) = self.retries.first()?;
        let (counts, throttle) = (&self.counts[Class::Read], &mut self.throttles[Class::Read]);
        let turns = &mut self.queue.turns[Class::Read];
        throttle.advance(now);
        let is_next = counts.all.requests >= MOST_RUNNING as u64
            || turns.heads.first().is_none_or(|(other, _)| finish <= other);
        if is_next && counts.all.cost < throttle.limit() {
            turns.take(finish);
        } else if !counts.has_room_for_retry(cost.into()) {
            return None;
        }
        self.retries.pop_first();
        Some(id)
    }
}
