//! Which write goes first on a slow ring.
//!
//! A step there takes a good part of a lease, and of two concurrent writes one fails. If the quickest manager always
//! won, the workers of another one would lose their leases. Two rules prevent that:
//!
//! - **Earliest deadline first.** A manager *defers* its step while a lease at another node ends before all of its own.
//! - **Renewals first.** If a renewal is late, the step *postpones* all other changes. It then writes only one key,
//!   which takes half as long, and other managers need not read the table again.
//!
//! Both only change when things happen, so no invariant depends on them.

use super::{Manager, Stream};
use crate::group::pace::SLOW;
use crate::group::step::Step;
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;

/// A renewal is late when this part of a lease has passed since the last one was stored. It was due after a fifth.
const LATE: u32 = 4;

/// A manager defers it until this part has passed. The rest is for a conflict, and for a move to another node.
const LONGEST_DEFERRAL: u32 = 3;

/// A worker with only this part of its lease left is probably dead, so no manager waits for it.
const PROBABLY_DEAD: u32 = 3;

/// A manager without clients leaves the steps to others, until these have renewed nothing for this part of a lease.
const UNATTENDED: u32 = 2;

/// The most leases for which a manager postpones changes. A handover has three by default.
const LONGEST_POSTPONEMENT: u32 = 2;

impl Manager {
    /// Whether a step takes so long that managers get in each other's way.
    pub(super) fn is_slow(&self) -> bool {
        self.pace.step_time() >= self.table.shortest_lease() / SLOW
    }

    /// Until when the next step waits for other managers, unless a read shows before then that they have written.
    pub(super) fn defers_until(&self, now: Moment) -> Option<Moment> {
        if !self.is_slow() || !self.drains.is_empty() {
            return None;
        }
        if self.workers.is_empty() {
            let last = self.workers_elsewhere().filter_map(|it| self.timers.renewed(it.id)).max()?;
            let until = last + self.table.shortest_lease() / UNATTENDED;
            return (!planted(Mutant::IdleManagerCompetes)).then_some(until);
        }
        // A worker that joins has nothing to lose, so it counts only if no worker here has a lease.
        let first_after = |part: u32| {
            let after = |it: &Stream| match self.renewed_at(it) {
                Some(at) => (false, at + it.worker.profile.lease / part),
                None => (true, it.worker.since + it.worker.profile.lease / part),
            };
            self.workers.values().map(after).min().map(|(_is_joining, at)| at)
        };
        let first_end_here = first_after(1)?;
        let is_outranked = self.workers_elsewhere().any(|worker| {
            let end = self.timers.renewed(worker.id).map(|at| at + worker.lease);
            end.is_some_and(|end| end < first_end_here && now + worker.lease / PROBABLY_DEAD < end)
        });
        first_after(LONGEST_DEFERRAL).filter(|_| is_outranked && !planted(Mutant::StepNeverDeferred))
    }

    /// Whether a step that has renewed the leases should do no more.
    pub(super) fn postpones(&self, step: &Step, now: Moment) -> bool {
        let is_late = |stream: &Stream| {
            let worker = &stream.worker.profile;
            step.renews(worker.id)
                && self.renewed_at(stream).is_some_and(|at| now >= at + worker.lease / LATE)
        };
        let may_go_on = |since| now < since + self.table.shortest_lease() * LONGEST_POSTPONEMENT;
        self.is_slow()
            && self.postpones_since.is_none_or(may_go_on)
            && self.workers.values().any(is_late)
            && !planted(Mutant::ChangesNeverPostponed)
    }

    /// From when the lease of a worker here counts, if it has one.
    fn renewed_at(&self, Stream { worker, answer, .. }: &Stream) -> Option<Moment> {
        let stored_at = self.timers.renewed(worker.profile.id)?;
        // A new stream has given up on another node, and may have missed the answer to its last renewal.
        Some(if answer.is_some() { stored_at } else { Moment::ZERO })
    }
}
