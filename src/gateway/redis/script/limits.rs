//! How long scripts may run, and on which threads.
//!
//! Scripts run on blocking threads, so they never delay gossip or other requests. Each script first runs with small
//! limits, which are enough for nearly all. One that exceeds them begins again with the full limits, in another queue.
//! So slow scripts wait for each other, and hardly delay the quick ones.

#![expect(clippy::disallowed_methods, reason = "a script has a limit in real time")]

use super::failure::Failure;
use crate::gateway::offload::{Threads, cores, processor_time};
use mlua::Lua;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The limits of the first run. A script that checks a lock takes microseconds.
pub(super) const QUICK: Limits =
    Limits { time: Duration::from_millis(5), time_with_calls: Duration::from_millis(5), memory: 1 << 20 };

/// The limits of a script. The largest value fits into its memory several times.
pub(super) const FULL: Limits =
    Limits { time: Duration::from_millis(50), time_with_calls: Duration::from_millis(250), memory: 16 << 20 };

/// The time that a script gets for each call of a function. It makes up for the check of the clock, which takes longer
/// than many functions.
const TIME_PER_CALL: Duration = Duration::from_nanos(500);

/// One of this many processors may run slow scripts, but at least one thread.
const CORES_PER_SLOW_SCRIPT: usize = 2;

/// What one run of a script may use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The processor time without [`TIME_PER_CALL`].
    pub(super) time: Duration,
    /// The most processor time with it.
    pub(super) time_with_calls: Duration,
    pub(super) memory: usize,
}

/// Where scripts wait for a thread.
pub(super) struct Queues {
    /// For first runs.
    pub(super) quick: Threads,
    /// For scripts that have exceeded the limits of their first run.
    pub(super) slow: Threads,
}

impl Default for Queues {
    fn default() -> Self {
        Queues { quick: Threads::new(cores()), slow: Threads::new(cores().div_ceil(CORES_PER_SLOW_SCRIPT)) }
    }
}

/// What one run has left. It counts processor time, so a script doesn't fail because other threads had the processor.
pub(super) struct Budget {
    limits: Limits,
    /// The processor time of the thread when the run began.
    began: Duration,
    calls: AtomicU32,
    /// The time can't be over before this. Reading this clock is much faster than reading the processor time.
    /// `None` once it is over: later calls don't bring it back.
    safe_until: Mutex<Option<Instant>>,
}

impl Budget {
    pub(super) fn start(limits: Limits) -> Self {
        let safe_until = Mutex::new(Some(Instant::now() + limits.time));
        Budget { limits, began: processor_time(), calls: AtomicU32::new(0), safe_until }
    }

    /// That of the script which runs in this interpreter.
    pub(super) fn of(lua: &Lua) -> mlua::Result<Arc<Self>> {
        let budget = lua.app_data_ref::<Arc<Self>>();
        budget.as_deref().cloned().ok_or_else(|| mlua::Error::runtime("no script is running"))
    }

    /// The bytes that the script may allocate.
    pub(super) fn memory(&self) -> usize {
        self.limits.memory
    }

    /// Counts the call of a function.
    pub(super) fn count_call(&self) {
        self.calls.store(self.calls.load(Relaxed).saturating_add(1), Relaxed);
    }

    /// Fails if the script has used up its time.
    pub(super) fn check_time(&self) -> mlua::Result<()> {
        let now = Instant::now();
        let mut safe_until = self.safe_until.lock();
        if safe_until.is_some_and(|until| until <= now) {
            let allowed = (self.limits.time + TIME_PER_CALL * self.calls.load(Relaxed))
                .min(self.limits.time_with_calls);
            let left = allowed.checked_sub(processor_time().saturating_sub(self.began));
            *safe_until = left.map(|left| now + left);
        }
        safe_until.map(drop).ok_or_else(|| Failure::TooLong.into())
    }

    /// Fails if a string of this size can't fit into the script's memory. The interpreter counts it only after Rust
    /// has built it.
    pub(super) fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.limits.memory { Err(Failure::TooLarge.into()) } else { Ok(()) }
    }
}
