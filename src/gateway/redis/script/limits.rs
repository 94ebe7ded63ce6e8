//! What one run of a script may use.

#![expect(clippy::disallowed_methods, reason = "a script has a limit in real time")]

use super::failure::Failure;
use super::long_run::LongRun;
use crate::gateway::offload::{SLICE, processor_time};
use mlua::Lua;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_redis::contents::Contents;

/// The limits of the first run. A script that checks a lock takes microseconds.
pub(super) const QUICK: Limits = Limits { time: Duration::from_millis(5), memory: 1 << 20 };

/// The processor time of a script. After the same time, Redis calls one busy.
pub(in crate::gateway::redis) const MAX_TIME: Duration = Duration::from_secs(5);

/// The memory of the further runs. Each is reserved before its run begins, so a script gets the next one only if it
/// needs that. With the first, hundreds of scripts that only take long still leave memory to others. The
/// largest reply fits into the last one twice.
pub(super) const MEMORIES: [usize; 4] = [QUICK.memory, 4 << 20, 16 << 20, 64 << 20];

/// See the module's documentation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) time: Duration,
    pub(super) memory: usize,
}

/// What one run has left. It counts processor time, so a script doesn't fail because it has waited for a thread or a page.
pub(super) struct Budget {
    limits: Limits,
    /// The processor time of the thread when the run began.
    began: Duration,
    /// Nothing is due before this. Reading this clock is much faster than reading the processor time. An error stays, so
    /// that no function can ignore it.
    next_check: Mutex<Result<Instant, Failure>>,
    /// `None` if the run must not wait.
    long_run: Option<Mutex<LongRun>>,
}

impl Budget {
    pub(super) fn start(limits: Limits, long_run: Option<LongRun>) -> Self {
        Budget {
            limits,
            began: processor_time(),
            next_check: Mutex::new(Ok(Instant::now() + limits.time.min(SLICE))),
            long_run: long_run.map(Mutex::new),
        }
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

    /// Fails if the script has used up its time. After each [`SLICE`], a long run lets the others have their turns.
    pub(super) fn check_time(&self) -> mlua::Result<()> {
        let mut next_check = self.next_check.lock();
        if next_check.as_ref().is_ok_and(|at| *at <= Instant::now()) {
            *next_check = self.begin_slice();
        }
        next_check.as_ref().map(drop).map_err(|why| why.clone().into())
    }

    fn begin_slice(&self) -> Result<Instant, Failure> {
        let used = processor_time().saturating_sub(self.began);
        let left = self.limits.time.checked_sub(used).ok_or(Failure::TooLong)?;
        if let Some(long_run) = &self.long_run {
            long_run.lock().take_turn()?;
        }
        Ok(Instant::now() + left.min(SLICE))
    }

    /// Fails if a string of this size can't fit into the script's memory. The interpreter counts it only after Rust
    /// has built it.
    pub(super) fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.limits.memory { Err(Failure::TooLarge.into()) } else { Ok(()) }
    }

    /// Waits for the pages that a command has lacked.
    pub(super) fn fetch(&self, contents: &mut Contents) -> Result<(), Failure> {
        self.long_run.as_ref().ok_or(Failure::LacksPages)?.lock().fetch(contents)
    }

    /// Charges the client for what commands have added to the contents, and for the memory of the next one. A quick run
    /// has no time to add much, nor for a command that needs much.
    pub(super) fn charge(&self, contents: &mut Contents, scratch_bytes: usize) -> Result<(), Failure> {
        match &self.long_run {
            Some(long_run) => long_run.lock().charge(contents, self.limits.memory + scratch_bytes),
            None if scratch_bytes > self.limits.memory => Err(Failure::TooLong),
            None => Ok(()),
        }
    }
}
