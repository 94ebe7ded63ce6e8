//! The time between two messages of the same kind.

use crate::ring::node::Moment;
use std::time::Duration;

/// The default is due.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Timer {
    due_at: Moment,
}

impl Timer {
    pub(super) fn is_due(&self, now: Moment) -> bool {
        now >= self.due_at
    }

    pub(super) fn restart(&mut self, now: Moment, interval: Duration) {
        self.due_at = now + interval;
    }

    /// Restarts the timer if it is due. Returns whether it was.
    pub(super) fn fire(&mut self, now: Moment, interval: Duration) -> bool {
        let is_due = self.is_due(now);
        if is_due {
            self.restart(now, interval);
        }
        is_due
    }
}
