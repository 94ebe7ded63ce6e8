//! The error for nodes before version 0.7.0, which this client does not support.
//!
//! A node does not tell a client its version. So each operation refuses a node when it finds a feature missing:
//! windows on a pipeline, the queue of a lock, the number of a shard's write, the order of a scan, or a whole call.

use std::fmt::Display;

/// The text of that error. `node` is an address, or "a node" if the client can't tell which one it is.
pub(super) fn message(node: impl Display) -> String {
    format!("{node} is older than thrifty 0.7.0, so nothing was done: upgrade the ring to 0.7.0 first")
}
