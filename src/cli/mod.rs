//! The command lines of the programs that listen. [`server`] is the program that `storeserver` and `location` have in
//! common; the others are in [`tools`](crate::tools). What all programs share comes from the crate `thrifty-tools`.

pub mod caching;
pub mod listen;
pub mod server;
pub(crate) mod socket;

pub use thrifty_tools::cli::*;
