//! Allowances: a read says how many bytes it may return, so the limit of the queue also bounds the memory of reads.
//!
//! A flow's estimate chooses the allowance. An owner with a larger value answers only with its size. The read then
//! holds no latch and costs nothing. It waits for a turn with the cost of that size, and asks again. So a wrong estimate
//! costs a round trip instead of memory.
//!
//! The read keeps its permit and its place in its sequence meanwhile. The later requests of that sequence may fill the
//! limit while they wait for it. Therefore one retry may always run.

use super::cost::{self, Class};
use super::{Admission, Grant, MOST_RUNNING, Permit};
use crate::coordinator::{Now, RequestId};
use crate::mutants::{Mutant, planted};

/// An allowance is so many times the expected size. Values differ, and may grow between two reads.
pub(in crate::coordinator::router) const MARGIN: u32 = 2;

impl<W> Admission<W> {
    /// The allowance for the first attempt of a read.
    pub(in crate::coordinator::router) fn allowance(&self, permit: &Permit, least: u32) -> u32 {
        least.max(MARGIN * self.flows[permit.flow].estimates[Class::Read].value_bytes())
    }

    /// Queues a [suspended](Admission::suspend) read that has found a value of this size.
    pub(in crate::coordinator::router) fn push_retry(
        &mut self,
        id: RequestId,
        permit: &mut Permit,
        size: u32,
    ) {
        permit.known = cost::of_value(size as usize);
        self.observe(permit.flow, Class::Read, permit.known);
        self.set_grant(permit, Grant::Share);
        let Some(account) = self.accounts.get_mut(&self.flows[permit.flow].name.account()) else { return };
        let start = account.last_retry.max(self.schedulers[Class::Read].virtual_time);
        account.last_retry = start + u64::from(permit.known);
        self.retries.insert((account.last_retry, id));
    }

    /// Takes the next read that may ask again. It may have ended meanwhile.
    pub(in crate::coordinator::router) fn pop_retry(&mut self, now: &Now<'_>) -> Option<RequestId> {
        let &(finish, id) = self.retries.first()?;
        let scheduler = &mut self.schedulers[Class::Read];
        scheduler.throttle.advance(now);
        let is_next = scheduler.running >= MOST_RUNNING
            || scheduler.heads.first().is_none_or(|(other, _)| finish <= other);
        if is_next && scheduler.cost < scheduler.throttle.limit() {
            scheduler.virtual_time = scheduler.virtual_time.max(finish);
        } else if scheduler.retrying > 0 && !planted(Mutant::RetriesBeginAtOnce) {
            return None;
        }
        self.retries.pop_first();
        Some(id)
    }

    /// Charges a read whose turn has come for the size that it has found.
    pub(in crate::coordinator::router) fn begin_retry(&mut self, permit: &mut Permit, now: &Now<'_>) {
        self.resume(permit, now.moment);
        self.set_grant(permit, Grant::Retry);
    }
}
