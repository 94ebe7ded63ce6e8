//! Stories with the real programs, started, used, stopped and killed like a user would.
//!
//! `cargo test` runs each feature once. These tests must pass on a busy machine, and need neither root nor other
//! programs such as Redis. All others have `#[ignore = "gate"]`, and `.ci/run` runs them. To run all tests of one file:
//! `cargo test --test it backup:: -- --include-ignored`.
//!
//! Every test has its own folder and loopback address, so tests run in parallel. Tests that start programs without
//! flags share the ports from 9900 on and run one after the other (see [`rig::Rig::without_flags`]). Tests never sleep
//! and hope: every wait is for a condition, and gives up when the programs do nothing any more.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests are tests")]

#[path = "../rig/mod.rs"]
mod rig;

mod backup;
mod bad_input;
mod cache;
mod collection;
mod collection_backups;
mod collection_doors;
mod collection_pages;
mod collection_sequences;
mod conditions;
mod demo;
mod dialects;
mod earlier;
mod expiry;
mod forerunners;
mod full_disk;
mod groups;
mod healing;
mod http;
mod joining;
mod library;
mod locks;
mod logs;
mod metrics;
mod multicall;
mod names;
mod new_address;
mod no_quorum;
mod old_nodes;
mod other_ring;
mod pauses;
mod pipeline;
mod redis;
mod released;
mod replicas;
mod restore;
mod room;
mod scan;
mod service;
mod services;
mod sets;
mod settings;
mod storectl;
mod stories_change;
mod stories_start;
mod sweeps;
mod tls;
mod tls_modes;
mod traffic;
mod transactions;
mod users;
mod watch;
mod wrong_start;
mod zones;
