//! The front ends of the store. Each translates the protocol of some clients:
//!
//! - `grpc` is the service `StoreService`.
//! - [`native`] is plain HTTP. Every node serves it, on the same port. [`json`] has the format of its reports.
//! - [`gate`] is a separate frontend without data. It speaks the [`dialects`] of three older stores.
//! - `redis` is for clients of Redis, also on that port.
//!
//! The web page and `storectl` share [`activity`] and [`doctor`]. Long computations go through `offload`.

mod body;
#[doc(hidden)]
pub mod cross_site;
pub mod dialects;
mod failed;
#[doc(hidden)]
pub mod gate;
pub(crate) mod grpc;
#[doc(hidden)]
pub mod native;
mod offload;
mod percent;
pub(crate) mod redis;

pub(crate) use thrifty_report::{activity, doctor, json};
