//! What the commands of Redis do.
//!
//! A node's front end for Redis has the sockets, and runs Lua. All that depends on a value is stated here, once.
//! It runs on the records that a read has returned, or on the coordinator while the keys are locked.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`resp`] | reads commands from the bytes of a connection |
//! | [`pipeline`] | turns the commands of a connection into requests, and their results into replies |
//! | [`multi`] | decides when the commands for all keys in a `MULTI` run, so that they don't split it |
//! | [`program`] | writes and reads the commands of one change |
//! | [`staging`] | writes the programs that restore a large collection |
//! | [`commands`] | declares each command: its arguments, its keys, and how it runs |
//! | [`action`] | decides what a command does with a string, or with a key of any type |
//! | [`structures`] | the same for hashes, sets, sorted sets, lists and streams |
//! | [`blocking`] | says which blocked client tries next |
//! | [`contents`] | applies commands to keys, also those that concern several |
//! | [`script`] | says which keys a script has, and carries out its commands |
//! | [`source`] | keeps what follows from the text of a script |
//! | [`undeclared`] | collects the keys that a script uses without declaring them |
//! | [`pubsub`] | sends messages to their subscribers at all nodes |
//! | [`sentinel`] | names the node that clients should use |
//! | [`heartbeat`] | tells both of these which members answer |
//! | [`peering`] | joins those three into the one state machine that a node drives |
//! | [`number`] | reads and writes numbers |
//! | [`pattern`] | tells which keys match |
//! | [`reply`] | has the replies, and their form in the protocol |
//! | [`error`] | has the errors, each with its code |
//!
//! This crate is public only for the crate `thrifty`, and may change.
//!
//! Like the core, it has no clock, no randomness and no I/O. Cargo and Clippy enforce that.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(missing_docs, reason = "most items are named after the commands of Redis and their arguments")]

pub mod action;
pub mod blocking;
pub mod commands;
pub mod contents;
pub mod error;
pub mod heartbeat;
mod members;
pub mod multi;
pub mod number;
pub mod pattern;
pub mod peering;
pub mod pipeline;
pub mod program;
pub mod pubsub;
pub mod reply;
pub mod resp;
pub mod script;
pub mod sentinel;
pub mod source;
pub mod staging;
pub mod structures;
pub mod undeclared;
