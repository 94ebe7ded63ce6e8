//! The programs of thrifty that are clients of a ring, and what all programs share in [`cli`].
//!
//! Each file of `src/bin` in the crate `thrifty` only calls the `main` function of its program. The programs are one
//! library, because the compiler would otherwise generate the code of the client again for each of them.

pub mod cli;
pub mod storebench;
pub mod storectl;
pub mod storeget;
pub mod storeput;
