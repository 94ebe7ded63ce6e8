//! Stories like those of `tests/it` that put a ring under load or attack, or need a browser or Redis beside it.
//!
//! `cargo test` neither builds nor runs them. `cargo test --test thorough` and `.ci/run` do.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests are tests")]

mod browser;
#[path = "../rig/mod.rs"]
mod rig;

// It reads the memory use of nodes from /proc.
#[cfg(target_os = "linux")]
mod abuse;
mod changes;
mod killed;
mod kubernetes;
mod redis;
mod torture;
mod upgrade;
mod web_pages;
