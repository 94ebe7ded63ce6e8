//! Storage: the one layer that writes to a disk.
//!
//! Two traits say what the rest of the system needs. An [`Engine`](engine::Engine) holds many small records, grouped in
//! slots. A [`Vault`](vault::Vault) holds a few named blobs that must never be half written: a node's identity, its
//! clock mark and its layout. Both have an implementation on disk and one in memory. The engine has a third for the
//! simulator, which can lose on request whatever a real disk might lose. [`data_dir`] protects the folder that they
//! use.
//!
//! What every implementation guarantees:
//!
//! - *Only `sync` makes data durable.* `merge` makes a write visible. The caller may acknowledge it only after a `sync`
//!   has returned `Ok`. So one `fsync` can serve the writes of many requests.
//! - *[`Record::precedence`](thrifty_core::record::Record) alone decides which record wins.* So replicas agree, in
//!   whatever order their writes arrive.
//! - *A full disk is no failure.* A write that doesn't fit is undone and refused, and later writes may succeed.
//! - *Fail-stop.* After another failed write or any failed sync, the content of the disk is unknown: the kernel may have dropped the
//!   dirty pages, and report the next `fsync` as a success (Rebello et al., "Can Applications Recover from fsync
//!   Failures?", 2020). So the engine refuses all further writes, and the caller ends the process. The restart may
//!   still read such pages from the kernel's cache, so it makes durable what it has read.
//! - *No clock.* The engine returns expired records like others. The reader decides whether they are visible.
//!
//! All calls may block. Async code makes them on blocking threads, except reads of a single key and writes to memory,
//! which are usually fast.
//!
//! Left out on purpose: transactions that span several calls, and snapshots, because the store offers neither; and a
//! write cache, because the engine's memtable and the kernel's page cache are two already.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(feature = "location")]
pub mod data_dir;
#[cfg(feature = "store")]
#[doc(hidden)]
pub mod disk;
mod medium;
#[cfg(feature = "location")]
#[doc(hidden)]
pub mod memory_limit;
#[cfg(feature = "location")]
#[doc(hidden)]
pub mod open_files;
mod spare;
pub mod vault;

pub use thrifty_core::replica::engine::{self, Batches, StorageError};
