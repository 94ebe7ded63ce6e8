//! Keeps a step of the wall clocks out of the ring's time, so that every running time to live follows the steady clock.
//!
//! Other members outvote one clock that jumps. But a ring of one node has no others, nodes on one machine share their
//! clock, and a time server corrects all of them in turn. So the ring's time is the median of the clocks *minus the
//! step*. When that median jumps ahead, the step grows by as much, and the ring's time runs on. When the median jumps
//! back, the step shrinks. It is never negative, so the ring's time is never ahead of the versions.
//!
//! The ring never takes the step later, because a time to live may last for years. Records have their expiry in the
//! ring's time. Clients name and see *dates*, which are later by the step.
//!
//! If this machine was paused instead, time has really passed for the other members. Their bounds show that, and the
//! node follows them at once. A node that starts has no past to compare with, so it takes over the step and the limit
//! of the first member that sends them. If all members start together, they continue with the step that they have saved.

use super::JUMP_MS;
use super::ring::MESSAGE_MS;
use crate::mutants::{Mutant, planted};

/// See the module's documentation. All times say how far they are ahead of the steady clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// How far the clocks are ahead of the ring's time, in milliseconds.
    length_ms: i64,
    /// The earliest time at which a running time to live may have started. The clocks must not move the ring's time
    /// beyond it. `None` until the node knows the time.
    limit_ms: Option<i64>,
    /// The time by which values have expired, here or at another member.
    passed_ms: i64,
}

impl Step {
    /// The step of a node that starts, and has saved this length.
    pub(super) fn resume(length_ms: i64) -> Self {
        Step { length_ms, limit_ms: None, passed_ms: i64::MIN }
    }

    pub(super) fn length_ms(&self) -> i64 {
        self.length_ms
    }

    pub(super) fn limit_ms(&self) -> Option<i64> {
        self.limit_ms
    }

    /// Follows the lower and the upper median of the clocks. Amid a step, these may show only a small part of it,
    /// because they come from a slow clock.
    pub(super) fn follow(&mut self, least_ms: i64, most_ms: i64, is_amid_step: bool) {
        if planted(Mutant::StepEndsTimesToLive) {
            return;
        }
        let Some(limit_ms) = self.limit_ms else { return };
        let needed_ms = least_ms.saturating_sub(limit_ms);
        // A late message makes a step look shorter, and the next one shows the rest.
        let allowed_ms = if self.length_ms == 0 && !is_amid_step { JUMP_MS } else { MESSAGE_MS };
        if needed_ms > self.length_ms.saturating_add(allowed_ms) {
            self.length_ms = needed_ms;
            return;
        }
        let left_ms = most_ms.saturating_sub(self.passed_ms);
        if left_ms < self.length_ms.saturating_sub(JUMP_MS) {
            // So small a rest comes from the delay of messages.
            self.length_ms = if left_ms > JUMP_MS { left_ms } else { 0 };
        }
    }

    /// The node has used these bounds of the ring's time.
    pub(super) fn used(&mut self, lower_ms: i64, upper_ms: i64) {
        self.limit_ms = Some(self.limit_ms.map_or(upper_ms, |limit_ms| limit_ms.clamp(lower_ms, upper_ms)));
        self.passed_ms = lower_ms;
    }

    /// Values have expired by this time at another member, so it has really passed.
    pub(super) fn heard_passed(&mut self, bound_ms: i64) {
        self.limit_ms = self.limit_ms.map(|limit_ms| limit_ms.max(bound_ms));
        self.passed_ms = self.passed_ms.max(bound_ms);
    }

    /// Another member has this step and this limit.
    pub(super) fn heard(&mut self, length_ms: i64, limit_ms: i64) {
        if planted(Mutant::RestartTakesStep) {
            return;
        }
        if self.limit_ms.is_none() {
            self.length_ms = length_ms;
            self.limit_ms = Some(limit_ms);
            return;
        }
        // Each member measures a step by itself. They agree on the longest result, so that all show the same dates.
        if length_ms.abs_diff(self.length_ms) <= JUMP_MS.unsigned_abs() {
            self.length_ms = self.length_ms.max(length_ms);
        }
    }
}
