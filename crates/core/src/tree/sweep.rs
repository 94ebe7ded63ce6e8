//! Sweeps: delete the pages that no root reaches any more, by rules 4 and 5.
//!
//! In each *cycle*, a node visits the trees whose anchors it coordinates. It deletes what it has found in the last cycle.
//! That delay only lets readers of an old root finish. Two nodes may sweep one tree at once, and whatever can't be read
//! deletes nothing.

use super::anchor::Anchor;
use super::collection::Collection;
use super::ids::{PageId, PageRef, TreeId, anchor_prefix};
use super::store::{self, AT_ONCE, Fault, Placement, fetch_page, register};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::change::{Change, Condition, Edit};
use crate::ring::node::RingId;
use crate::transaction::Item;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;

/// A tree is swept when its garbage is this part of its size. So a sweep reads less than the changes have written.
const GARBAGE_SHARE: u64 = 8;

/// If it has any garbage, each cycle counts as so many bytes more.
const BYTES_PER_CYCLE: u64 = 8 << 20;

/// What a sweep needs of its node, beyond what a change needs.
pub trait Driver: store::Driver {
    /// Whether this node is the first owner of the key that is up.
    fn coordinates(&self, key: &[u8]) -> bool;

    /// Gives `each` the internal keys with this prefix that have a value at a quorum.
    fn list(
        &self,
        prefix: Bytes,
        each: &mut (dyn FnMut(&[u8]) + Send),
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// All keys whose values are roots.
    fn roots(&self) -> impl Future<Output = Result<Vec<Bytes>, Self::Error>> + Send;

    /// Carries out a transaction. Returns the values that its gets have found; `None` if a condition doesn't hold.
    fn transact(
        &self,
        items: Vec<(Bytes, Item)>,
    ) -> impl Future<Output = Result<Option<Vec<Option<Record>>>, Self::Error>> + Send;

    /// Waits before the next tree is visited, so that clients hardly notice a cycle.
    fn pace(&self) -> impl Future<Output = ()> + Send;
}

/// What a node remembers of a tree.
#[derive(Default)]
struct Known {
    /// The serial numbers of the pages to delete.
    garbage: Vec<u128>,
    /// Whether no key has its root, so that none will ever have it.
    is_dead: bool,
    /// How many bytes of pages it had written at its last sweep, and the cycles since.
    swept: Option<(u64, u32)>,
}

/// The sweeps of one node. It saves nothing: after a restart, each tree is swept again.
pub struct Sweeper {
    /// After so many cycles, a tree is swept although it has no new pages. A change that has failed may have left some.
    every: u32,
    ring: Option<RingId>,
    /// Whether the anchors have got the keys of all roots in this ring.
    has_rebuilt: bool,
    trees: BTreeMap<TreeId, Known>,
}

impl Sweeper {
    /// One that sweeps each tree at least once in so many cycles.
    pub fn new(every: u32) -> Self {
        Sweeper { every, ring: None, has_rebuilt: false, trees: BTreeMap::new() }
    }

    /// Visits each tree once. A failure concerns only its tree, and the last one is returned.
    pub async fn cycle<D: Driver>(&mut self, driver: &D) -> Result<(), Fault<D::Error>> {
        let ring = driver.ring();
        if self.ring != Some(ring) {
            *self = Sweeper { ring: Some(ring), ..Sweeper::new(self.every) };
        }
        let mut own = Vec::new();
        let mut note = |key: &[u8]| own.extend(TreeId::of_key(key).filter(|_| driver.coordinates(key)));
        driver.list(anchor_prefix().into(), &mut note).await.map_err(Fault::Driver)?;
        let (mut before, mut result) = (std::mem::take(&mut self.trees), Ok(()));
        for tree in own {
            let mut known = before.remove(&tree).unwrap_or_default();
            if let Err(fault) = self.visit(driver, ring, tree, &mut known).await {
                result = Err(fault);
            }
            self.trees.insert(tree, known);
            driver.pace().await;
        }
        result
    }

    async fn visit<D: Driver>(
        &mut self,
        driver: &D,
        ring: RingId,
        tree: TreeId,
        known: &mut Known,
    ) -> Result<(), Fault<D::Error>> {
        if driver.ring() != ring {
            return Ok(());
        }
        delete(driver, tree, &mut known.garbage).await?;
        if known.is_dead {
            // A change that the fence has ended may have stored more.
            known.garbage = list(driver, tree).await?;
            if known.garbage.is_empty() || planted(Mutant::AnchorDeletedFirst) {
                driver.write(tree.anchor(), None, None).await.map_err(Fault::Driver)?;
            }
            return Ok(());
        }
        let Some((mut anchor, mut version)) = read_anchor(driver, tree).await? else { return Ok(()) };
        if anchor.ring != ring && !self.has_rebuilt && !planted(Mutant::AnchorsNotRebuilt) {
            rebuild(driver).await?;
            self.has_rebuilt = true;
            let Some(rebuilt) = read_anchor(driver, tree).await? else { return Ok(()) };
            (anchor, version) = rebuilt;
        }
        let mut seen = Vec::with_capacity(anchor.keys.len());
        for key in &anchor.keys {
            seen.push(driver.get(key.clone()).await.map_err(Fault::Driver)?);
        }
        let is_tidy = anchor.keys.len() == 1 && anchor.ring == ring;
        let is_due = root_among(tree, &seen).is_none_or(|(_, root)| self.is_due(known, &root) || !is_tidy);
        if !is_due || seen.iter().any(Record::is_lost) {
            return Ok(());
        }
        let mut listed = list(driver, tree).await?;
        let Some(found) = fence(driver, tree, (&anchor, version), seen).await? else { return Ok(()) };
        if planted(Mutant::ListedAfterFence) {
            listed = list(driver, tree).await?;
        }
        let Some((at, root)) = root_among(tree, &found) else {
            (known.garbage, known.is_dead) = (listed, true);
            return Ok(());
        };
        if !is_tidy {
            let value = Anchor { ring, keys: vec![anchor.keys[at].clone()] }.encode();
            let condition = (!planted(Mutant::AnchorPrunedBlindly)).then_some(Condition::Version(version));
            driver.write(tree.anchor(), Some(value), condition).await.map_err(Fault::Driver)?;
        }
        known.garbage = unreached(driver, &root, listed).await?;
        known.swept = Some((root.root.head.written_bytes, 0));
        Ok(())
    }

    /// Counts a cycle for a tree that lives.
    fn is_due(&self, known: &mut Known, root: &Collection) -> bool {
        let Some((written, cycles)) = &mut known.swept else { return true };
        *cycles += 1;
        let garbage = root.root.head.written_bytes.abs_diff(*written);
        let counted = garbage + u64::from(*cycles) * BYTES_PER_CYCLE;
        *cycles >= self.every || (garbage > 0 && counted >= root.bytes() as u64 / GARBAGE_SHARE)
    }
}

async fn read_anchor<D: Driver>(
    driver: &D,
    tree: TreeId,
) -> Result<Option<(Anchor, Version)>, Fault<D::Error>> {
    let record = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    Ok(record.value.as_ref().and_then(Anchor::decode).map(|anchor| (anchor, record.shown_version())))
}

/// The root of this tree, and the position of its record.
fn root_among(tree: TreeId, records: &[Record]) -> Option<(usize, Collection)> {
    let roots = records.iter().enumerate().filter_map(|(at, it)| Some((at, Collection::of_record(it)?)));
    roots.into_iter().find(|(_, root)| root.id() == tree)
}

/// The serial numbers of a tree's pages, in order.
async fn list<D: Driver>(driver: &D, tree: TreeId) -> Result<Vec<u128>, Fault<D::Error>> {
    let mut serials = Vec::new();
    let mut note = |key: &[u8]| serials.extend(PageId::of_key(key).map(|id| id.serial));
    driver.list(tree.page_prefix().into(), &mut note).await.map_err(Fault::Driver)?;
    serials.sort_unstable();
    Ok(serials)
}

/// Locks and rewrites the keys of an anchor, if that still has this version. Returns what they have.
///
/// A value that was `seen` to have expired is deleted, so that no clock can bring it back.
async fn fence<D: Driver>(
    driver: &D,
    tree: TreeId,
    (anchor, version): (&Anchor, Version),
    seen: Vec<Record>,
) -> Result<Option<Vec<Record>>, Fault<D::Error>> {
    if planted(Mutant::SweepUnfenced) {
        return Ok(Some(seen));
    }
    let delete = |condition| Item::Change(Change { condition, edit: Edit::Delete });
    let mut items = Vec::from_iter(anchor.keys.iter().map(|key| (key.clone(), Item::Get)));
    for (key, record) in anchor.keys.iter().zip(&seen) {
        if record.value.is_none() && record.expires_at_ms.is_some() {
            items.push((key.clone(), delete(Some(Condition::Absent))));
        }
    }
    if !planted(Mutant::FenceIgnoresAnchor) {
        items.push((tree.anchor(), Item::Require(Condition::Version(version))));
    }
    items.push((tree.fence(), delete(None)));
    let found = driver.transact(items).await.map_err(Fault::Driver)?;
    let record = |found: Option<Record>| found.unwrap_or(Record::tombstone(Version::ABSENT));
    Ok(found.map(|found| found.into_iter().take(anchor.keys.len()).map(record).collect()))
}

/// Those of the listed pages that a root doesn't reach. It reads only inner pages, and keeps none.
async fn unreached<D: Driver>(
    driver: &D,
    root: &Collection,
    listed: Vec<u128>,
) -> Result<Vec<u128>, Fault<D::Error>> {
    let mut is_reached = vec![false; listed.len()];
    let mut unread = Vec::new();
    let mut reach = |at: PageRef, unread: &mut Vec<PageRef>| {
        at.parts()
            .filter_map(|(id, _)| listed.binary_search(&id.serial).ok())
            .for_each(|at| is_reached[at] = true);
        unread.extend((at.level > 0).then_some(at));
    };
    root.root.head.top.iter().for_each(|top| reach(top.page, &mut unread));
    while !unread.is_empty() {
        let next = unread.split_off(unread.len().saturating_sub(AT_ONCE));
        let mut pages = stream::iter(next).map(|at| fetch_page(driver, at)).buffer_unordered(AT_ONCE / 8);
        while let Some((_, page)) = pages.try_next().await? {
            page.children.iter().for_each(|child| reach(child.page, &mut unread));
        }
    }
    Ok(listed.iter().zip(is_reached).filter(|(_, is_reached)| !is_reached).map(|(it, _)| *it).collect())
}

/// Deletes pages. Those that remain after a failure stay in the list.
async fn delete<D: Driver>(driver: &D, tree: TreeId, serials: &mut Vec<u128>) -> Result<(), Fault<D::Error>> {
    while !serials.is_empty() {
        let rest = serials.len().saturating_sub(AT_ONCE);
        let deletes = serials[rest..].iter().map(|serial| PageId { tree, serial: *serial }.key());
        let deletes = Vec::from_iter(deletes.map(|key| driver.write(key, None, None)));
        futures_util::future::try_join_all(deletes).await.map_err(Fault::Driver)?;
        serials.truncate(rest);
    }
    *serials = Vec::new();
    Ok(())
}

/// Adds the key of each root to its anchor. A root that is renamed meanwhile adds its new key itself.
async fn rebuild<D: Driver>(driver: &D) -> Result<(), Fault<D::Error>> {
    for key in driver.roots().await.map_err(Fault::Driver)? {
        let record = driver.get(key.clone()).await.map_err(Fault::Driver)?;
        if let Some((tree, _)) = Collection::peek(&record) {
            register(driver, &Placement { tree, from: None, to: key }).await?;
        }
    }
    Ok(())
}
