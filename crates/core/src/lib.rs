//! Every decision of the system, as plain values and functions.
//!
//! This layer has no clock, no randomness, no I/O, no runtime and no threads. Time and random numbers are arguments.
//! Effects are return values, which a thin driver performs: `location` and `store` in a server, or the simulator in
//! tests. Only [`upkeep`], [`backup`] and [`tree`] call their drivers instead, and await the result. So the simulator
//! runs the same code as a server, many thousand times, and repeats any run from its seed.
//!
//! These are the modules in reading order:
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`record`] | what is stored under a key, which of two records wins, and when a value has expired |
//! | [`ring`] | who belongs to the ring, who owns which keys, and how that changes |
//! | [`round_trips`] | how long an answer of another machine takes |
//! | [`log`] | how the owners of a replica set agree on a sequence of commands, and which of them leads |
//! | [`sets`] | how a node serves requests with these logs, copies what it has missed, and moves segments |
//! | [`request`] | what a write makes of a record, and whom a scan asks |
//! | [`repeat`] | how a write is sent again without taking effect twice |
//! | [`replica`] | how a node stores its copies, and shows them to scans, watches and backups |
//! | [`transaction`] | what a request for several keys consists of, and why it takes effect at one moment |
//! | [`coordinator`] | where and when a client's request runs, and which result it returns |
//! | [`executor`] | what an owner does with a request for one key |
//! | [`interruption`] | whether a node was paused or cut off for so long that its clients may have gone elsewhere |
//! | [`accounts`] | how much of a node's memory each client may have |
//! | [`upkeep`] | how a node mends damaged values, and merges the copies that an earlier program has left |
//! | [`backup`] | how all nodes take snapshots of one moment, and what a backup reads from them |
//! | [`tree`] | how a large hash or set is divided into pages, and when these may be deleted |
//! | [`watch`] | which changes a watch reports, and from where its client can continue |
//! | [`group`] | which worker holds which shard, and when a lease has ended |
//!
//! Cargo and Clippy enforce the rules above: the crate depends on nothing that does I/O, and `clippy.toml` lists the
//! disallowed methods and types.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod accounts;
pub mod backup;
pub mod coordinator;
pub mod executor;
pub mod group;
pub mod interruption;
pub mod log;
pub mod mutants;
#[doc(hidden)]
pub mod prefetch;
#[doc(hidden)]
pub mod quick;
pub mod record;
pub mod repeat;
pub mod replica;
pub mod request;
pub mod ring;
pub mod round_trips;
pub mod sets;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod transaction;
pub mod tree;
pub mod upkeep;
pub mod watch;
