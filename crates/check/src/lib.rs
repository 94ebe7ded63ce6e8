//! What the tests share. [`key`] judges the requests for a key by their versions. [`linear`] judges them by their
//! values alone, so it doesn't rely on the versions being right. [`messages`] judges what the subscribers of a channel
//! get. [`rng`] has the random numbers that a seed determines.

#![allow(clippy::unwrap_used, missing_docs, reason = "only tests use it")]

pub mod key;
pub mod linear;
pub mod messages;
pub mod rng;
