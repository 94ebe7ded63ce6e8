//! The error for nodes before version 0.7.0, which this client does not support.
//!
//! A node does not tell a client its version. So the client refuses a node whose pipelines take no windows.

use thrifty_core::ring::node::Address;

/// The text of that error.
pub(super) fn message(node: &Address) -> String {
    format!("{node} is older than thrifty 0.7.0, so nothing was done: upgrade the ring to 0.7.0 first")
}
