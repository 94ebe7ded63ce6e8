//! Writing to this node's own disk.
//!
//! The [`committer`] makes writes durable, and saves the clock. [`free_space`] notices that the disk or the memory is
//! nearly full. `disk_watchdog` reports a disk that hangs.

#![expect(clippy::disallowed_methods, reason = "it measures how long the real disk takes")]

pub mod committer;
pub(super) mod disk_watchdog;
pub mod free_space;
#[cfg(test)]
mod testing;
