//! Where a node gets the time and its random numbers.
//!
//! Timers are tokio's, which a test can simulate. All else comes from here, and `clippy.toml` forbids the other ways. So
//! a whole node can run in simulated time.

#![expect(clippy::disallowed_methods, reason = "this is the one way")]

use crate::core::ring::node::Moment;
use parking_lot::Mutex;
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A clock that shows milliseconds since 1970.
type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// See the module's documentation. The default is the clocks and the entropy of the machine.
#[derive(Clone, Default)]
pub(crate) struct Sources {
    /// A wall clock that replaces the machine's, and the moment from which the steady clock counts then.
    clock: Option<(WallClock, Instant)>,
    random: Option<Arc<Mutex<StdRng>>>,
}

impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sources")
    }
}

impl Sources {
    pub(crate) fn with_clock(self, wall: WallClock) -> Self {
        Sources { clock: Some((wall, Instant::now())), ..self }
    }

    pub(crate) fn with_seed(self, seed: u64) -> Self {
        Sources { random: Some(Arc::new(Mutex::new(StdRng::seed_from_u64(seed)))), ..self }
    }

    /// What the wall clock shows, in milliseconds since 1970. It may be wrong: see [`Clocks`](super::Clocks).
    pub(crate) fn wall_ms(&self) -> u64 {
        self.clock.as_ref().map_or_else(crate::text::now_ms, |(wall, _)| wall())
    }

    /// Whether the clocks are those of the machine.
    pub(super) fn has_real_time(&self) -> bool {
        self.clock.is_none()
    }

    /// The steady clock.
    pub(super) fn steady(&self) -> Moment {
        self.clock.as_ref().map_or_else(machine_steady, |(_, start)| start.elapsed())
    }

    /// A random number. Not for secrets, because a seed may determine it.
    pub(crate) fn random<T>(&self) -> T
    where
        StandardUniform: Distribution<T>,
    {
        self.random.as_ref().map_or_else(rand::random, |random| random.lock().random())
    }
}

/// While the machine is suspended, this clock goes on like those of the other members.
#[cfg(target_os = "linux")]
fn machine_steady() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

#[cfg(not(target_os = "linux"))]
fn machine_steady() -> Duration {
    static ZERO: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    ZERO.elapsed()
}
