//! Stories: tests with the real programs, started, used, stopped and killed like a user would.
//!
//! Every test has its own folder and loopback address, so tests run in parallel. Tests that start programs without
//! flags share the ports from 9900 on and run one after the other (see [`rig::Rig::without_flags`]). Tests never sleep
//! and hope: every wait is for a condition, and gives up when the programs do nothing any more.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests are tests")]

mod load;
#[path = "../rig/mod.rs"]
mod rig;

mod at_once;
mod backup;
mod bad_input;
mod cache;
#[cfg(target_os = "linux")]
mod clocks;
mod collection;
mod comes_back;
mod conditions;
mod copies;
mod damage;
mod demo;
mod dialects;
#[cfg(target_os = "linux")]
mod discover;
mod earlier;
mod expiry;
mod forced_removal;
mod forerunners;
mod full_disk;
mod groups;
mod healing;
mod http;
mod in_trouble;
mod library;
mod logs;
mod metrics;
mod multicall;
mod no_data;
mod one_ring;
mod partition;
mod pauses;
mod pipeline;
mod redis;
mod released;
mod removal;
mod scan;
mod service;
mod services;
mod storectl;
mod stories_change;
mod stories_crash;
mod stories_start;
mod ties;
mod tls;
mod transactions;
mod users;
mod watch;
mod wrong_start;
