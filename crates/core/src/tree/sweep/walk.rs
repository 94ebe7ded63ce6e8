//! Lists the pages of trees, and compares them with those that the roots reach.

use super::Driver;
use crate::tree::collection::Collection;
use crate::tree::ids::{PageId, PageRef, TreeId, page_prefix};
use crate::tree::store::{self, Fault, Fetch, fetch_page};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// The listing of one tree seeks in each segment. A seek takes as long as listing so many keys.
const KEYS_PER_SEEK: u64 = 4;

/// So many trees are listed at the same time. Each takes one of the node's scans, which clients need, too.
const LISTINGS_AT_ONCE: usize = 4;

/// So many inner pages of one tree are read at the same time.
const READS_AT_ONCE: usize = 16;

/// The most pages of a tree that are checked because they seem to be missing. One is enough to call it damaged.
const MAX_SUSPECTS: usize = 1024;

/// The serial numbers of the pages of some trees, in order.
pub(super) type Listed = BTreeMap<TreeId, Vec<u128>>;

/// Lists the pages of these trees. For many trees, it lists all pages of the ring once.
pub(super) async fn list<D: Driver>(driver: &D, trees: &[TreeId]) -> Result<Listed, Fault<D::Error>> {
    let mut listed = Listed::from_iter(trees.iter().map(|tree| (*tree, Vec::new())));
    if trees.len() > 1 && trees.len() as u64 * KEYS_PER_SEEK > driver.extent().pages_per_segment {
        let found = list_prefix(driver, page_prefix(), |tree| listed.contains_key(&tree)).await?;
        listed.extend(found);
        return Ok(listed);
    }
    for trees in trees.chunks(LISTINGS_AT_ONCE) {
        let mut listings = Vec::new();
        for tree in trees {
            listings.push(list_prefix(driver, tree.page_prefix(), |_| true));
        }
        for found in join_all(listings).await {
            listed.extend(found?);
        }
    }
    Ok(listed)
}

/// Lists the pages whose keys have this prefix, and keeps those of the trees that are wanted.
pub(super) async fn list_prefix<D: Driver>(
    driver: &D,
    prefix: String,
    is_wanted: impl Fn(TreeId) -> bool + Sync,
) -> Result<Listed, Fault<D::Error>> {
    let mut listed = Listed::new();
    let mut note = |key: &[u8]| {
        if let Some(page) = PageId::of_key(key).filter(|page| is_wanted(page.tree)) {
            listed.entry(page.tree).or_default().push(page.serial);
        }
    };
    driver.list(prefix.into(), &mut note).await.map_err(Fault::Driver)?;
    for serials in listed.values_mut() {
        serials.sort_unstable();
    }
    Ok(listed)
}

/// How the listed pages of a tree differ from those that its roots reach.
pub(super) struct Inspection {
    /// Whether all inner pages were read.
    pub(super) is_whole: bool,
    /// The listed pages that no root reaches. Without all inner pages, there are none.
    pub(super) unreached: Vec<u128>,
    /// For the key of each root, the pages that it reaches and that were not found.
    suspects: Vec<(Bytes, Vec<PageRef>)>,
}

impl Inspection {
    pub(super) async fn of<F: Fetch>(
        from: &F,
        roots: &[(Bytes, Collection)],
        listed: &[u128],
    ) -> Result<Self, Fault<F::Error>> {
        let mut is_reached = vec![false; listed.len()];
        let mut inspection = Inspection { is_whole: true, unreached: Vec::new(), suspects: Vec::new() };
        for (key, root) in roots {
            let mut unlisted = Vec::new();
            let mut reach = |page: PageRef| {
                for (id, _) in page.parts() {
                    match listed.binary_search(&id.serial) {
                        Ok(at) => is_reached[at] = true,
                        Err(_) if unlisted.len() < MAX_SUSPECTS => unlisted.push(page),
                        Err(_) => {}
                    }
                }
            };
            let mut suspects = walk(from, top_of(root), &mut reach).await?;
            inspection.is_whole &= suspects.is_empty();
            suspects.extend(unlisted);
            inspection.suspects.push((key.clone(), suspects));
        }
        if inspection.is_whole {
            let unreached = listed.iter().zip(is_reached).filter(|(_, is_reached)| !is_reached);
            inspection.unreached = unreached.map(|(serial, _)| *serial).collect();
        }
        Ok(inspection)
    }

    /// The roots that really lack a page. A page may also be newer than the listing, or was swept after the root was read.
    pub(super) async fn confirm_damage<D: store::Driver>(
        &mut self,
        driver: &D,
    ) -> Result<Vec<Damage>, Fault<D::Error>> {
        let mut confirmed = Vec::new();
        for (key, suspects) in std::mem::take(&mut self.suspects) {
            for page in suspects {
                if !is_missing(driver, page).await? {
                    continue;
                }
                let mut damage = Damage { key: Bytes::copy_from_slice(&key), page, reached_from: None };
                if damage.is_reached(driver).await? {
                    confirmed.push(damage);
                }
                break;
            }
        }
        Ok(confirmed)
    }
}

/// A page that a collection needs, and of which no quorum has a good copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    key: Bytes,
    page: PageRef,
    /// The last top page from which it was reached.
    reached_from: Option<PageRef>,
}

impl Damage {
    /// The key of the collection.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Whether the page is still missing, and the key still needs it.
    pub async fn remains<D: store::Driver>(&mut self, driver: &D) -> Result<bool, Fault<D::Error>> {
        Ok(is_missing(driver, self.page).await? && self.is_reached(driver).await?)
    }

    /// Whether the present root reaches the page. No sweep has then deleted it.
    async fn is_reached<D: store::Driver>(&mut self, driver: &D) -> Result<bool, Fault<D::Error>> {
        let record = driver.get(self.key.clone()).await.map_err(Fault::Driver)?;
        let top = Collection::of_record(&record).as_ref().and_then(top_of);
        if top.is_none_or(|top| top.id.tree != self.page.id.tree) {
            return Ok(false);
        }
        if top == self.reached_from {
            return Ok(true);
        }
        let mut is_reached = false;
        walk(driver, top, &mut |page| is_reached |= page == self.page).await?;
        if is_reached {
            self.reached_from = top;
        }
        Ok(is_reached)
    }
}

fn top_of(root: &Collection) -> Option<PageRef> {
    root.root.head.top.as_ref().map(|top| top.page)
}

async fn is_missing<F: Fetch>(from: &F, page: PageRef) -> Result<bool, Fault<F::Error>> {
    match fetch_page(from, page).await {
        Ok(_) => Ok(false),
        Err(Fault::Lost) => Ok(true),
        Err(fault) => Err(fault),
    }
}

/// Gives `reach` each page from the top down. It reads only inner pages, and keeps none. Returns those that are missing.
async fn walk<F: Fetch>(
    from: &F,
    top: Option<PageRef>,
    reach: &mut (dyn FnMut(PageRef) + Send),
) -> Result<Vec<PageRef>, Fault<F::Error>> {
    let mut missing = Vec::new();
    let mut unread = Vec::new();
    let mut found = Vec::from_iter(top);
    loop {
        for page in found.drain(..) {
            reach(page);
            if page.level > 0 {
                unread.push(page);
            }
        }
        if unread.is_empty() {
            return Ok(missing);
        }
        let next = unread.split_off(unread.len().saturating_sub(READS_AT_ONCE));
        let reads = Vec::from_iter(next.iter().map(|page| fetch_page(from, *page)));
        let results = join_all(reads).await;
        for (page, result) in next.into_iter().zip(results) {
            match result {
                Ok((_, read)) => found.extend(read.children.iter().map(|child| child.page)),
                Err(Fault::Lost) => missing.push(page),
                Err(fault) => return Err(fault),
            }
        }
    }
}
