//! Which write goes first on a slow ring.
//!
//! A step there takes a good part of a lease, and of two concurrent writes one fails. If the quickest manager always
//! won, the workers of another one would lose their leases. Two rules prevent that:
//!
//! - **Earliest deadline first.** A manager *defers* its step while a lease at another node ends before all of its own.
//! - **Renewals first.** If a renewal is late, the step *postpones* all other changes. It then usually writes
//!   one key, which takes half as long, and other managers need not read the table again.
//!
//! Both rules only delay steps, so no invariant depends on them.

use super::{Manager, Stream};
use crate::group::pace::SLOW;
use crate::group::step::Step;
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::time::Duration;

/// A renewal is late when this part of a lease has passed since the last one was stored. It was due after a fifth.
const LATE: u32 = 4;

/// A manager defers it until this part has passed. The rest is for a conflict, and for a move to another node.
const LONGEST_DEFERRAL: u32 = 3;

/// A worker with only this part of its lease left is probably dead, so no manager waits for it.
const PROBABLY_DEAD: u32 = 3;

/// A manager without clients leaves the steps to others, until these have renewed nothing for this part of a lease.
const UNATTENDED: u32 = 2;

/// The most leases for which a manager postpones changes.
const LONGEST_POSTPONEMENT: u32 = 2;

impl Manager {
    /// Whether a step takes so long that managers get in each other's way.
    pub(super) fn is_slow(&self) -> bool {
        self.pace.network_time() >= self.table.shortest_lease() / SLOW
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
        let first = |after: fn(Duration) -> Duration| {
            let moment = |it: &Stream| match self.renewed_at(it) {
                Some(at) => (false, at + after(it.worker.profile.lease)),
                None => (true, it.worker.since + after(it.worker.profile.lease)),
            };
            self.workers.values().map(moment).min().map(|(_is_joining, at)| at)
        };
        let (first_start, first_end) = (first(|_| Duration::ZERO)?, first(|lease| lease)?);
        // A short lease always ends first, so it also has to be the older one.
        let is_outranked = self.workers_elsewhere().any(|worker| {
            let end =
                self.timers.renewed(worker.id).filter(|at| *at < first_start).map(|at| at + worker.lease);
            end.is_some_and(|end| end < first_end && now + worker.lease / PROBABLY_DEAD < end)
        });
        first(|lease| lease / LONGEST_DEFERRAL)
            .filter(|_| is_outranked && !planted(Mutant::StepNeverDeferred))
    }

    /// Whether a step that has renewed the leases should do no more.
    pub(super) fn postpones(&self, step: &Step, now: Moment) -> bool {
        let is_late = |stream: &Stream| {
            let worker = &stream.worker.profile;
            step.renews(worker.id)
                && self.renewed_at(stream).is_some_and(|at| now >= at + worker.lease / LATE)
        };
        self.is_slow()
            && self.workers.values().any(is_late)
            && self.changes_can_wait(now)
            && !planted(Mutant::ChangesNeverPostponed)
    }

    /// They can't if an operator waits, or if a handover may time out before its release is stored.
    fn changes_can_wait(&self, now: Moment) -> bool {
        let lease = self.table.shortest_lease();
        self.drains.is_empty()
            && self.timers.overdue(&self.table, now + lease).is_empty()
            && self.postpones_since.is_none_or(|since| now < since + lease * LONGEST_POSTPONEMENT)
    }

    /// From when the lease of a worker here counts, if it has one.
    fn renewed_at(&self, Stream { worker, answer, .. }: &Stream) -> Option<Moment> {
        let stored_at = self.timers.renewed(worker.profile.id)?;
        // A worker on a new stream has left another node, and may have missed its last answer.
        Some(if answer.is_some() { stored_at } else { Moment::ZERO })
    }
}
