//! The pages of [trees](crate::core::tree): this node's cache of them, and the requests that read, write and sweep them.
//!
//! These requests have internal keys, so they never wait in the queue behind the commands that need them.

mod cache;
mod driver;
mod sweeps;

pub(crate) use driver::PageRequests;
pub(super) use sweeps::Sweeps;

use super::calls::TreeReader;
use super::error::StoreError;
use super::requests::Requests;
use super::ring::Ring;
use crate::core::record::structure::Member;
use crate::core::ring::protocol::COLLECTIONS;
use crate::core::tree::{self, Absent, Collection, Pages, Sizes};
use bytes::Bytes;
use cache::PageCache;
use futures_util::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// See the module's documentation.
pub(crate) struct Trees {
    ring: Arc<Ring>,
    requests: Arc<Requests>,
    cache: Arc<PageCache>,
    /// The nonces of changes are a random number and the following ones.
    first_nonce: OnceLock<u128>,
    nonces: AtomicU64,
}

impl Trees {
    pub(super) fn new(ring: Arc<Ring>, requests: Arc<Requests>) -> Self {
        let cache = Arc::new(PageCache::new(requests.budget.nothing()));
        Trees { ring, requests, cache, first_nonce: OnceLock::new(), nonces: AtomicU64::new(0) }
    }

    /// Whether all members know trees.
    pub(crate) fn are_known(&self) -> bool {
        self.ring.layout().is_ok_and(|layout| layout.speaks(COLLECTIONS))
    }

    /// The pages for one run of a program, or for one read.
    pub(crate) fn pages(&self) -> Pages {
        let location = self.ring.location();
        let first = self.first_nonce.get_or_init(|| location.sources().random());
        let nonce = first.wrapping_add(self.nonces.fetch_add(1, Ordering::Relaxed).into());
        let sizes = if location.has_tiny_pages() { Sizes::TINY } else { Sizes::USUAL };
        Pages::new(Some(self.cache.clone()), sizes, nonce)
    }

    /// Fetches and stores pages. Their memory counts until the result is dropped.
    pub(crate) fn requests(&self) -> PageRequests {
        PageRequests::new(self.ring.clone(), self.requests.clone())
    }

    /// Calls a function until it lacks no pages of this collection, which was read from this key.
    pub(crate) async fn read<T>(
        &self,
        key: &Bytes,
        collection: &Collection,
        function: impl FnMut(&mut Pages) -> Result<T, Absent>,
    ) -> Result<T, StoreError> {
        let requests = self.requests();
        match tree::read(&requests, &mut self.pages(), function).await {
            Ok(result) => Ok(result),
            Err(fault) => Err(requests.explain_read(fault, key, collection).await),
        }
    }
}

impl TreeReader for Trees {
    fn scan<'a>(
        &'a self,
        key: &'a Bytes,
        collection: &'a Collection,
        cursor: u64,
        count: usize,
    ) -> BoxFuture<'a, Result<(Vec<Member>, u64), StoreError>> {
        Box::pin(self.read(key, collection, move |pages| collection.scan(pages, cursor, count)))
    }
}
