//! thrifty is a distributed key-value store. Its keys are spread over the nodes of an MD5 hash ring. The location
//! service, which knows the nodes and the owners of each key, can also be used without the store.
//!
//! ```no_run
//! # #[cfg(feature = "client")]
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use thrifty::{Client, ClientConfig};
//!
//! let client = Client::connect(vec!["127.0.0.1:9900".parse()?], ClientConfig::default()).await?;
//! client.put("a", "apple").await?;
//! assert_eq!(client.get("a").await?.map(|found| found.value), Some("apple".into()));
//! # Ok(())
//! # }
//! ```
//!
//! The API is what the manual and the examples show. All else is public only for thrifty's own programs and tests, and
//! may change with any version.
//!
//! These are the modules in reading order. Each uses only those above it. Those up to `cache` come from crates of
//! their own.
//!
//! - [`core`]: all decisions, as pure and synchronous code without I/O
//! - [`storage`]: the engines that keep records, and the saved state of a node
//! - `wire`: the gRPC protocol, with checked conversions; for thrifty's own programs (feature `client`)
//! - `client`: finds a ring, learns its layout, and sends each request to an owner of the key (feature `client`)
//! - `cache`: keeps often read values in the process that reads them (feature `client`)
//! - `location`: the members of the ring and the owners of keys (feature `location`)
//! - `store`: keys and values; for thrifty's own programs (feature `store`)
//! - `gateway`: the store over gRPC, plain HTTP and the protocol of Redis (feature `store`)
//! - `node`: runs all of these as one node (feature `location`)
//! - `testing`: starts a ring inside of a test (feature `store`)

/// Logs one line for the person who runs the server.
#[macro_export]
macro_rules! news {
    ($($what:tt)*) => { tracing::info!(target: "thrifty::news", $($what)*) };
}

#[cfg(feature = "bin")]
#[doc(hidden)]
pub mod cli;
#[cfg(any(feature = "fuzzing", all(test, feature = "store")))]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(feature = "store")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod gateway;
#[cfg(feature = "location")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod location;
#[cfg(feature = "location")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod node;
#[cfg(feature = "store")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
#[doc(hidden)]
pub mod store;
#[cfg(feature = "store")]
pub mod testing;
#[cfg(feature = "bin")]
#[doc(hidden)]
pub mod tools;

#[cfg(feature = "client")]
#[doc(no_inline)]
pub use client::{Client, ClientConfig, ClientError, KeyCondition, PutOptions, TransactError, Transaction};
#[cfg(feature = "location")]
pub use location::{Location, LocationConfig};
#[cfg(feature = "client")]
#[doc(inline)]
pub use thrifty_client::{cache, client};
pub use thrifty_core as core;
pub use thrifty_core::request::change::Condition;
pub use thrifty_core::request::quorum::Consistency;
#[doc(inline)]
pub use thrifty_storage as storage;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use thrifty_wire as wire;
#[cfg(feature = "location")]
#[doc(hidden)]
pub use thrifty_wire::text;
#[cfg(feature = "client")]
pub use wire::tls::Tls;

#[cfg(test)]
mod layers;

/// Compiles the programs in the documents.
#[cfg(all(doctest, feature = "store"))]
mod documents {
    #[doc = include_str!("../docs/reference/rust.md")]
    mod rust {}
    #[doc = include_str!("../docs/use/caching.md")]
    mod caching {}
    #[doc = include_str!("../docs/use/groups.md")]
    mod groups {}
    #[doc = include_str!("../docs/use/keys.md")]
    mod keys {}
    #[doc = include_str!("../docs/use/library.md")]
    mod library {}
    #[doc = include_str!("../docs/use/locks.md")]
    mod locks {}
    #[doc = include_str!("../docs/use/watch.md")]
    mod watch {}
}
