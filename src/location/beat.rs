//! The beat on which all regular work of a node begins.
//!
//! An idle node spends most of its processor time on waking up, with cold caches. Its many loops share these wake-ups
//! if their timers end at the same instants.

use super::Location;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

/// The time between two beats.
const BEAT: Duration = Duration::from_millis(100);

impl Location {
    /// The beat that is nearest to an instant.
    pub(crate) fn on_beat(&self, at: Instant) -> Instant {
        let at = at + BEAT / 2;
        at - Duration::from_nanos(
            (at.duration_since(self.shared.started).as_nanos() % BEAT.as_nanos()) as u64,
        )
    }

    /// Sleeps for about this time, which is a few beats at least.
    pub(crate) fn pause(&self, time: Duration) -> Sleep {
        sleep_until(self.on_beat(Instant::now() + time))
    }

    /// Ticks at once, and then on beats with this distance. It leaves out those that were missed.
    pub(crate) fn every(&self, period: Duration) -> Interval {
        let mut ticks = interval_at(self.shared.started, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }
}
