//! The protocol: generated protobuf types, and checked conversions between them and the core's types.
//!
//! Layouts, records and ids from other processes are checked once, in [`convert`]. The rest of the program only uses
//! the core's types for them, never the raw protobuf fields.
//!
//! After a change in `proto`, `cargo run --package generate` writes the files in `generated`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
mod generated {
    pub mod group {
        include!("generated/thrifty.group.v1.rs");
    }
    pub mod location {
        include!("generated/thrifty.location.v1.rs");
    }
    pub mod store {
        include!("generated/thrifty.store.v1.rs");
    }
}

#[cfg(feature = "store")]
pub mod answers;
#[cfg(feature = "location")]
pub mod arrival;
pub mod bearer;
pub mod bounded;
pub mod budget;
pub mod channel;
pub mod convert;
pub mod keepalive;
mod names;
pub mod pipe;
#[cfg(feature = "location")]
pub mod probe;
pub mod progress;
pub mod race;
#[cfg(feature = "store")]
pub mod reset;
pub mod ring_header;
pub mod status;
pub mod text;
pub mod texts;
pub mod tls;
pub mod trace;
#[cfg(feature = "location")]
pub mod upload;

pub use generated::{group, location, store};

/// The compiled protocol files, for the standard reflection service.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/thrifty.bin");

/// The largest message. A value of 1 MiB with its key fits easily, and so does a layout. It is the default limit of
/// gRPC, so clients in all languages can receive such messages.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// The concurrent requests that nodes of all versions take on one connection. HTTP/2 clients queue further ones
/// themselves, which costs the node nothing. This is enough for a busy client, and a client can open more connections.
pub const MAX_STREAMS: u32 = 256;

pub use thrifty_core::accounts::MAX_CONNECTION_BYTES;

/// The least memory that a request of a pipeline counts for. It is more than such a request needs, so that one
/// connection can't fill the queue of the whole node.
pub const PIPELINED_BYTES: usize = 16 << 10;

/// The estimated memory of a request in addition to its message and answer: its stream, headers and task.
pub const REQUEST_BYTES: usize = 4 << 10;

/// The most slow and failed requests that a node keeps and reports, half of them of each kind.
pub const MOST_SLOW: usize = 256;
