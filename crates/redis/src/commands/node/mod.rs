//! The families of commands that need their connection or their node.

pub(super) mod all_keys;
pub(super) mod connection;
pub(super) mod pubsub;
pub(super) mod scripts;
pub(super) mod sentinel;
pub(super) mod server;
pub(super) mod transactions;

use crate::commands::shown;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;

/// The subcommand in lower case, and the arguments after it. It is empty if there are no arguments.
fn subcommand(arguments: &[Bytes]) -> (Vec<u8>, &[Bytes]) {
    match arguments.split_first() {
        Some((first, rest)) => (first.to_ascii_lowercase(), rest),
        None => (Vec::new(), arguments),
    }
}

pub(super) fn unknown_subcommand(command: &str, subcommand: &[u8]) -> Error {
    let message =
        format!("unknown subcommand '{}' or wrong number of arguments for '{command}'", shown(subcommand));
    Error::new(Code::Err, message).because(Unsupported::Subcommand)
}
