//! All programs except the nodes. Those that need no server are in the crate `thrifty-tools`.

pub mod multicall;
pub mod storegate;

pub use thrifty_tools::{storebench, storectl, storeget, storeput};
