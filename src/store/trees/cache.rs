//! The pages that a node keeps in memory. They count in its total.

use crate::core::tree::{Cache, Page, PageId};
use crate::storage::memory_limit::shares;
use crate::wire::budget::Held;
use quick_cache::Weighter;
use std::sync::Arc;

/// The cache takes at most this part of the total.
const SHARE: usize = 8;

/// The usual memory of a page.
const PAGE_BYTES: usize = 8 << 10;

#[derive(Clone)]
struct Memory;

impl Weighter<PageId, Arc<Page>> for Memory {
    fn weight(&self, id: &PageId, page: &Arc<Page>) -> u64 {
        (size_of_val(id) + page.memory()) as u64
    }
}

pub(super) struct PageCache {
    pages: quick_cache::sync::Cache<PageId, Arc<Page>, Memory>,
    held: Held,
}

impl PageCache {
    pub(super) fn new(held: Held) -> Self {
        let most = shares().total / SHARE;
        PageCache {
            pages: quick_cache::sync::Cache::with_weighter(most / PAGE_BYTES, most as u64, Memory),
            held,
        }
    }
}

impl Cache for PageCache {
    fn get(&self, id: &PageId) -> Option<Arc<Page>> {
        self.pages.get(id)
    }

    fn insert(&self, id: PageId, page: Arc<Page>) {
        self.pages.insert(id, page);
        self.held.resize(self.pages.weight() as usize);
    }
}
