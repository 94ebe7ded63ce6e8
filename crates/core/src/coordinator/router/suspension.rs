//! Detects that this process was suspended.
//!
//! A request that arrives while a process is suspended waits in the machine's buffers. When the process resumes, such a
//! request looks new, though its client may have given up long ago and written something else since. So a write that is
//! read shortly after a pause begins only if its client still waits. If the node was merely busy, this delays a few
//! writes.
//!
//! A pause also uses up the time of the requests in progress, whose owners may not even have been asked. So one
//! under [backpressure](crate::coordinator::Limit::Backpressure) begins again if it has done nothing.

use crate::ring::node::Moment;
use std::time::Duration;

/// The longest time between two steps of the coordinator. Each step is a heartbeat of the process.
pub(crate) const BEAT: Duration = Duration::from_millis(100);

/// A longer time without a heartbeat is a pause. It is a few intervals, because a busy node may be late.
const PAUSE: Duration = Duration::from_millis(300);

/// Requests that are read this soon after a pause may have arrived before its end. Reading the buffers takes far less.
const READ_AFTER: Duration = Duration::from_millis(500);

/// The time by both clocks of a process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// The steady clock, which may stand still while the machine sleeps.
    pub(super) steady: Moment,
    /// The wall clock, in milliseconds since 1970.
    pub(super) wall_ms: u64,
}

impl Reading {
    /// The time since an earlier reading, by the clock that shows more.
    fn since(self, earlier: Reading) -> Duration {
        let wall = Duration::from_millis(self.wall_ms.saturating_sub(earlier.wall_ms));
        self.steady.saturating_sub(earlier.steady).max(wall)
    }
}

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pauses {
    last_beat: Option<Reading>,
    /// When the last pause ended, by the steady clock.
    ended: Option<Moment>,
}

impl Pauses {
    /// Records a heartbeat.
    pub(super) fn beat(&mut self, now: Reading) {
        if self.last_beat.replace(now).is_some_and(|last| now.since(last) >= PAUSE) {
            self.ended = Some(now.steady);
        }
    }

    /// Whether a request that is read now may have waited while the process was suspended.
    pub(super) fn has_just_ended(&self, now: Moment) -> bool {
        self.ended.is_some_and(|ended| now.saturating_sub(ended) < READ_AFTER)
    }

    /// Whether a pause has ended after this moment.
    pub(super) fn has_ended_after(&self, since: Moment) -> bool {
        self.ended.is_some_and(|ended| ended > since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether each of these heartbeats follows a pause. They are given as the steady clock, and the time that the
    /// machine has slept, in which that clock stood still.
    fn follow_a_pause<const N: usize>(beats: [(u64, u64); N]) -> [bool; N] {
        let mut pauses = Pauses::default();
        beats.map(|(steady_ms, slept_ms)| {
            let steady = Duration::from_millis(steady_ms);
            pauses.beat(Reading { steady, wall_ms: steady_ms + slept_ms });
            pauses.has_just_ended(steady)
        })
    }

    #[test]
    fn requests_read_soon_after_a_pause_may_have_waited() {
        let beats = [1_000, 1_299, 4_000, 4_250, 4_499, 4_500].map(|ms| (ms, 0));
        assert_eq!(follow_a_pause(beats), [false, false, true, true, true, false]);
    }

    #[test]
    fn a_machine_that_slept_is_noticed_by_its_wall_clock() {
        assert_eq!(follow_a_pause([(1_000, 0), (1_010, 60_000)]), [false, true]);
    }
}
