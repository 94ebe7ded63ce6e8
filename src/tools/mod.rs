//! All programs except the nodes.
//!
//! Each file of `src/bin` only calls the `main` function of its program. The programs are a part of the library,
//! because the compiler would otherwise generate the code of the client again for each of them.

pub mod multicall;
pub mod storebench;
pub mod storectl;
pub mod storegate;
pub mod storeget;
pub mod storeput;
