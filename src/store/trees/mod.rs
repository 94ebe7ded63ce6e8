//! The pages of [trees](crate::core::tree): this node's cache of them, and the requests that read, write and sweep them.
//!
//! These requests have internal keys, so they never wait in the queue behind the commands that need them.

mod cache;
mod charge;
mod driver;
mod sweeps;

pub(crate) use charge::Payer;
pub(crate) use driver::PageRequests;
pub(super) use sweeps::Sweeps;

use super::calls::TreeReader;
use super::error::StoreError;
use super::requests::Requests;
use super::ring::Ring;
use crate::core::record::structure::Member;
use crate::core::tree::{self, Absent, Collection, Pages, Sizes};
use bytes::Bytes;
use cache::PageCache;
use charge::Charge;
use futures_util::future::BoxFuture;
use std::sync::Arc;

/// See the module's documentation.
pub(crate) struct Trees {
    ring: Arc<Ring>,
    requests: Arc<Requests>,
    cache: Arc<PageCache>,
}

impl Trees {
    pub(super) fn new(ring: Arc<Ring>, requests: Arc<Requests>) -> Self {
        let cache = Arc::new(PageCache::new(requests.budget.nothing()));
        Trees { ring, requests, cache }
    }

    /// The pages for one run of a program, or for one read.
    pub(crate) fn pages(&self) -> Pages {
        let location = self.ring.location();
        let sizes = if location.has_tiny_pages() { Sizes::TINY } else { Sizes::USUAL };
        Pages::new(Some(self.cache.clone()), sizes, location.sources().random())
    }

    /// Fetches and stores pages. Their memory is charged to this payer until the result is dropped.
    pub(crate) fn requests(&self, payer: Payer) -> PageRequests {
        PageRequests::new(self.ring.clone(), self.requests.clone(), Charge::new(&self.requests.budget, payer))
    }

    /// Calls a function until it lacks no pages of this collection, which this client has read from this key.
    pub(crate) async fn read<T>(
        &self,
        client: u64,
        key: &Bytes,
        collection: &Collection,
        function: impl FnMut(&mut Pages) -> Result<T, Absent>,
    ) -> Result<T, StoreError> {
        let requests = self.requests(Payer::Reader { client, connection: None });
        match tree::read(&requests, &mut self.pages(), function).await {
            Ok(result) => Ok(result),
            Err(fault) => Err(requests.explain_read(fault, key, collection).await),
        }
    }
}

impl TreeReader for Trees {
    fn scan<'a>(
        &'a self,
        client: u64,
        key: &'a Bytes,
        collection: &'a Collection,
        cursor: u64,
        count: usize,
    ) -> BoxFuture<'a, Result<(Vec<Member>, u64), StoreError>> {
        Box::pin(self.read(client, key, collection, move |pages| collection.scan(pages, cursor, count)))
    }
}
