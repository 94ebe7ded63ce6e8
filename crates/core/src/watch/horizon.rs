//! How a watch reports each removal once, also that of a key whose value it has never read.
//!
//! A tombstone or an expired value doesn't say whether the client has heard of it. Owners name it again whenever they
//! copy or list their records. So the watch remembers the removals that it has read, and its *horizon* limits that
//! memory: a record up to this version counts as old, unless the client has a value of its key.
//!
//! The horizon follows the hints, not the clock. It passes a time only after enough owners have named all that they had
//! stored [some seconds](SLOWEST_WRITE_MS) later. So a watch that is paused or far behind loses no removal.

use crate::record::Version;
use crate::ring::node::Moment;
use std::time::Duration;

/// How long after the time of its version a write may reach a quorum, in milliseconds. It is five times the default
/// timeout. If a slower write has ended before the watch reads its key, that key gets no event.
const SLOWEST_WRITE_MS: u64 = 10_000;

/// How far the version of a new write may be behind the time of this node, in milliseconds. A watch begins with its
/// horizon that far back, and reads all later tombstones before it is synced.
const VERSION_LAG_MS: u64 = 1_000;

/// The shortest time between two moves. Each asks all read sets.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Horizon {
    time_ms: u64,
    /// The moment up to which the owners have to name their records for the next move, and the date then.
    checkpoint: Option<(Moment, u64)>,
}

impl Horizon {
    /// The horizon at this time. `has_hints_until` says whether enough owners have named all that they had at a moment.
    pub(super) fn moved(
        self,
        now: Moment,
        now_ms: u64,
        has_hints_until: impl FnOnce(Moment) -> bool,
    ) -> Self {
        let checkpoint = Some((now, now_ms));
        let Some((moment, moment_ms)) = self.checkpoint else {
            return Horizon { time_ms: now_ms.saturating_sub(VERSION_LAG_MS), checkpoint };
        };
        if now < moment + MOVE_INTERVAL || !has_hints_until(moment) {
            return self;
        }
        Horizon { time_ms: self.time_ms.max(moment_ms.saturating_sub(SLOWEST_WRITE_MS)), checkpoint }
    }

    pub(super) fn version(self) -> Version {
        Version::first_at(self.time_ms)
    }
}
