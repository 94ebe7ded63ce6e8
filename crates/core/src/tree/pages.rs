//! The pages that one change uses: those in the node's cache, those that were fetched for it, and those that it has made.

use super::Sizes;
use super::ids::{PageId, PageRef, TreeId};
use super::page::Page;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most bytes of pages that one command may fetch, and that one change may make.
pub const MAX_WORK_BYTES: usize = 128 << 20;

/// A change that has fetched leaves so often reads ahead. It probably goes through a list, and would wait for each leaf.
const READS_AHEAD_AFTER: u32 = 2;

/// The most bytes of leaves that one fetch reads ahead.
const READ_AHEAD_BYTES: usize = 1 << 20;

/// Pages that a node keeps in memory. They never change, so they are never outdated.
pub trait Cache: Send + Sync {
    /// The page, if it is there.
    fn get(&self, id: &PageId) -> Option<Arc<Page>>;

    /// Offers it a page.
    fn insert(&self, id: PageId, page: Arc<Page>);
}

/// Some pages are not in memory. They are [missing](Pages::take_missing) now, and nothing has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Absent;

/// See the module's documentation.
#[derive(Clone)]
pub struct Pages {
    pub(super) cache: Option<Arc<dyn Cache>>,
    sizes: Sizes,
    /// The ids that it gives to trees and pages are this number and the following ones.
    first_id: u128,
    ids: u32,
    /// The cache may drop them, so they stay here until their command has ended.
    fetched: BTreeMap<PageId, Arc<Page>>,
    pub(super) fetched_bytes: usize,
    /// Those that it has made, and not replaced.
    pub(super) made: BTreeMap<PageId, (PageRef, Arc<Page>)>,
    made_bytes: usize,
    missing: Vec<PageRef>,
    /// How often leaves were missing.
    leaf_fetches: u32,
    /// The last page above leaves that it has used before it missed one, if it [reads ahead](READS_AHEAD_AFTER).
    last_parent: Option<Arc<Page>>,
}

impl Pages {
    /// The low 96 bits of `nonce` must differ for each change, also if a change is judged again.
    pub fn new(cache: Option<Arc<dyn Cache>>, sizes: Sizes, nonce: u128) -> Self {
        let (fetched, made, missing) = Default::default();
        let first_id = nonce << u32::BITS;
        Pages {
            cache,
            sizes,
            first_id,
            ids: 0,
            fetched,
            fetched_bytes: 0,
            made,
            made_bytes: 0,
            missing,
            leaf_fetches: 0,
            last_parent: None,
        }
    }

    /// The sizes for what it makes.
    pub fn sizes(&self) -> Sizes {
        self.sizes
    }

    /// How often a page was [absent](Absent).
    pub fn misses(&self) -> usize {
        self.missing.len()
    }

    /// Takes the pointers to the pages that were absent, each once.
    pub fn take_missing(&mut self) -> Vec<PageRef> {
        let mut missing = std::mem::take(&mut self.missing);
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// The leaves that are worth fetching with these missing pages: their siblings, as far as those are absent.
    pub(super) fn take_ahead(&mut self, missing: &[PageRef]) -> Vec<PageRef> {
        self.leaf_fetches += u32::from(missing.iter().any(|at| at.level == 0));
        let (Some(parent), Some(cache)) = (self.last_parent.take(), &self.cache) else { return Vec::new() };
        let leaves = Vec::from_iter(parent.children.iter().map(|child| child.page));
        let Some(first_missing) = leaves.iter().position(|at| missing.contains(at)) else {
            return Vec::new();
        };
        let mut absent = Vec::from_iter(leaves.into_iter().enumerate().filter(|(_, at)| {
            !missing.contains(at) && !self.made.contains_key(&at.id) && cache.get(&at.id).is_none()
        }));
        absent.sort_by_key(|(position, _)| position.abs_diff(first_missing));
        let mut bytes = 0;
        let fits = |at: &PageRef| {
            bytes += at.bytes as usize;
            bytes <= READ_AHEAD_BYTES
        };
        absent.into_iter().map(|(_, at)| at).take_while(fits).collect()
    }

    /// Takes over what a clone has missed.
    pub fn merge_missing(&mut self, clone: &mut Pages) {
        self.missing.append(&mut clone.missing);
    }

    /// Gives it a page that was missing.
    pub fn insert(&mut self, id: PageId, page: Arc<Page>) {
        self.fetched_bytes += page.encoded().len();
        self.fetched.insert(id, page);
    }

    /// Drops the pages that were fetched, because their command has ended.
    pub fn release(&mut self) {
        self.fetched.clear();
        self.fetched_bytes = 0;
    }

    /// The size of the pages that it has made.
    pub fn made_bytes(&self) -> usize {
        self.made_bytes
    }

    /// The size of these, and of those that were fetched.
    pub fn bytes(&self) -> usize {
        self.made_bytes + self.fetched_bytes
    }

    pub(super) fn get(&mut self, at: PageRef) -> Result<Arc<Page>, Absent> {
        let own = self.made.get(&at.id).map(|(_, page)| page).or_else(|| self.fetched.get(&at.id));
        let Some(page) = own.cloned().or_else(|| self.cache.as_ref()?.get(&at.id)) else {
            self.missing.push(at);
            return Err(Absent);
        };
        if self.leaf_fetches >= READS_AHEAD_AFTER && at.level == 1 && self.missing.is_empty() {
            self.last_parent = Some(page.clone());
        }
        Ok(page)
    }

    /// The first of `count` new ids.
    pub(super) fn new_ids(&mut self, count: usize) -> u128 {
        let first = self.first_id + u128::from(self.ids);
        self.ids += count as u32;
        first
    }

    /// Whether this change has made the tree.
    pub(super) fn is_new(&self, tree: TreeId) -> bool {
        tree.0 >> u32::BITS == self.first_id >> u32::BITS
    }

    /// Takes the result of a flush.
    pub(super) fn flushed(&mut self, made: BTreeMap<PageId, (PageRef, Arc<Page>)>, replaced: &[PageId]) {
        self.made_bytes += made.values().map(|(at, _)| at.bytes as usize).sum::<usize>();
        self.made.extend(made);
        for (at, _) in replaced.iter().filter_map(|id| self.made.remove(id)) {
            self.made_bytes -= at.bytes as usize;
        }
    }
}
