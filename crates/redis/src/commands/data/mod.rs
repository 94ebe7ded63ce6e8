//! The families of commands for keys. Each turns its arguments into [actions](crate::action::Action).

pub(super) mod expiry;
pub(super) mod hashes;
pub(super) mod keys;
pub(super) mod lists;
pub(super) mod sets;
pub(super) mod sorted_sets;
pub(super) mod streams;
pub(super) mod strings;
mod structures;
