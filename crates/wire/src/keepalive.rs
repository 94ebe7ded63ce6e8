//! Keepalive: how a client shows that it is still there while its puts wait.
//!
//! A put that waits sends nothing, so its call usually ends after its time to live, and the client asks again. That is
//! costly for a client with many waiters. Such a client promises with [`HEADER`] to begin some call on the connection
//! every two seconds. This one call then stands for all its waiters.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The metadata of a waiting put whose client makes that promise.
pub const HEADER: &str = "thrifty-keepalive";

/// The connection of such a put.
#[derive(Clone, Debug)]
pub struct Keepalive(Arc<AtomicUsize>);

impl Keepalive {
    /// That of a connection which counts its calls here.
    pub fn new(calls_begun: Arc<AtomicUsize>) -> Self {
        Keepalive(calls_begun)
    }

    /// How many calls the connection has begun. It may wrap around.
    pub fn calls_begun(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}
