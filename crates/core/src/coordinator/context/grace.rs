//! The grace period: how much longer than usual another node may be silent before it counts as dead.
//!
//! A silent node loses its leases and its locks after a fraction of a second. On an overloaded ring a living node is
//! silent for that long, and a large transaction would lose them in each attempt. So these times grow with the time
//! that the last writes of transactions have taken. A node that dies doesn't slow down writes, so it gets none.
//! Between distant nodes, the grace period also covers the way of a renewal and of its answer.

use crate::ring::node::Moment;
use std::time::Duration;

/// The grace period is this many times as long as the slowest recent write.
const WRITES: u32 = 4;

/// The longest grace period.
const MOST: Duration = Duration::from_millis(1500);

/// A write counts for this long.
const RECENT: Duration = Duration::from_secs(2);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct GracePeriod {
    slowest: Duration,
    until: Moment,
    pub(crate) round_trip: Duration,
}

impl GracePeriod {
    /// Notes a write that has succeeded after this time.
    pub(crate) fn wrote(&mut self, took: Duration, now: Moment) {
        if took >= self.slowest || now >= self.until {
            (self.slowest, self.until) = (took, now + RECENT);
        }
    }

    pub(crate) fn at(&self, now: Moment) -> Duration {
        let slowest = if now < self.until { self.slowest } else { Duration::ZERO };
        MOST.min(WRITES * slowest).max(2 * self.round_trip)
    }
}
