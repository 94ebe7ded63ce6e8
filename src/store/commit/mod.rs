//! Writing to this node's own disk.
//!
//! The [`committer`] syncs many writes at once, and answers questions to this node's replica. [`free_space`] refuses
//! writes before the disk or the memory is full. `disk_watchdog` reports a disk that hangs. `slow_reads` keeps reads
//! from the disk away from the threads that serve all requests.

#![expect(clippy::disallowed_methods, reason = "its threads measure how long the real disk takes")]

pub mod committer;
pub(super) mod disk_watchdog;
pub mod free_space;
mod slow_reads;
