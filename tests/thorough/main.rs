//! Stories like those of `tests/it` that take long: faults of all kinds, load and attacks. Some need a browser or
//! Redis beside the ring.
//!
//! `cargo test` neither builds nor runs them. `.ci/long` does, or `cargo examples` and `cargo test --test thorough`.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests are tests")]

mod browser;
#[path = "../rig/mod.rs"]
mod rig;

// It reads the memory use of nodes from /proc.
#[cfg(target_os = "linux")]
mod abuse;
mod at_once;
#[cfg(target_os = "linux")]
mod clocks;
mod comes_back;
mod copies;
#[cfg(target_os = "linux")]
mod cut_off;
mod damage;
#[cfg(target_os = "linux")]
mod discover;
mod examples;
mod forced_removal;
mod gates;
#[cfg(target_os = "linux")]
mod greedy;
mod in_trouble;
mod killed;
mod kubernetes;
mod no_data;
mod one_ring;
mod overload;
mod partial_partition;
mod partition;
mod redis;
mod removal;
mod slow_links;
mod stories_crash;
mod torture;
mod upgrade;
mod web_pages;
