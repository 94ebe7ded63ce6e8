//! Sweeps: delete the pages that no root reaches any more, by rules 4 and 5.
//!
//! In each *cycle*, a node visits the trees whose anchors it coordinates. It deletes what it has found in the last cycle.
//! That delay only lets readers of an old root finish. Two nodes may sweep one tree at once, and whatever can't be read
//! deletes nothing.
//!
//! Two repairs keep the anchors right:
//!
//! - A change that has lost its locks may store pages after the anchor of a dead tree is gone. So one node lists all pages
//!   now and then, and gives each tree without an anchor an unknown one.
//! - An anchor that is unknown, lost or older than a forced removal may lack keys. So it is *rebuilt* from the roots first.

use super::anchor::Anchor;
use super::collection::Collection;
use super::ids::{PageId, PageRef, TreeId, anchor_prefix, page_prefix};
use super::store::{self, AT_ONCE, Fault, Placement, fetch_page, register};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::change::{Change, Condition, Edit};
use crate::ring::node::RingId;
use crate::transaction::Item;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// A tree is swept when its garbage is this part of its size. So a sweep reads less than the changes have written.
const GARBAGE_SHARE: u64 = 8;

/// If it has any garbage, each cycle counts as so many bytes more.
const BYTES_PER_CYCLE: u64 = 8 << 20;

/// What a sweep needs of its node, beyond what a change needs.
pub trait Driver: store::Driver {
    /// Whether this node is the first owner of the key that is up.
    fn coordinates(&self, key: &[u8]) -> bool;

    /// Gives `each` the internal keys with this prefix that have a value at a quorum, also a lost one.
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
    /// Whether the anchors have got the keys of all roots in this cycle.
    has_rebuilt: bool,
    /// The cycles until it looks for pages without an anchor.
    adopts_in: u32,
    trees: BTreeMap<TreeId, Known>,
}

impl Sweeper {
    /// One that sweeps each tree at least once in so many cycles.
    pub fn new(every: u32) -> Self {
        Sweeper { every, ring: None, has_rebuilt: false, adopts_in: 0, trees: BTreeMap::new() }
    }

    /// Visits each tree once. A failure concerns only its tree, and the last one is returned.
    pub async fn cycle<D: Driver>(&mut self, driver: &D) -> Result<(), Fault<D::Error>> {
        let ring = driver.ring();
        if self.ring != Some(ring) {
            *self = Sweeper { ring: Some(ring), ..Sweeper::new(self.every) };
        }
        self.has_rebuilt = false;
        let (mut anchored, mut own) = (BTreeSet::new(), Vec::new());
        let mut note = |key: &[u8]| {
            anchored.extend(TreeId::of_key(key));
            own.extend(TreeId::of_key(key).filter(|_| driver.coordinates(key)));
        };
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
        self.adopts_in = self.adopts_in.saturating_sub(1);
        if self.adopts_in == 0 && driver.coordinates(page_prefix().as_bytes()) {
            adopt(driver, &anchored).await?;
            self.adopts_in = self.every;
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
            if known.garbage.is_empty() {
                driver.write(tree.anchor(), None, None).await.map_err(Fault::Driver)?;
            }
            return Ok(());
        }
        let mut sight = look(driver, tree).await?;
        let is_incomplete = sight.as_ref().is_some_and(|sight| sight.anchor.ring != ring);
        if is_incomplete && !self.has_rebuilt && !planted(Mutant::AnchorsNotRebuilt) {
            rebuild(driver).await?;
            self.has_rebuilt = true;
            sight = look(driver, tree).await?;
        }
        let Some(sight) = sight else { return Ok(()) };
        let is_tidy = sight.anchor.keys.len() == 1 && sight.anchor.ring == ring;
        if let Some((_, root)) = sight.roots(&sight.records).first()
            && is_tidy
            && !self.is_due(known, root)
        {
            return Ok(());
        }
        let mut listed = list(driver, tree).await?;
        let Some(found) = fence(driver, &sight).await? else { return Ok(()) };
        if planted(Mutant::ListedAfterFence) {
            listed = list(driver, tree).await?;
        }
        let (keys, roots): (Vec<_>, Vec<_>) = sight.roots(&found).into_iter().unzip();
        let Some(first) = roots.first() else {
            (known.garbage, known.is_dead) = (listed, true);
            return Ok(());
        };
        let pruned = Anchor { ring, keys };
        if pruned != sight.anchor {
            let mut condition = Some(Condition::Version(sight.version));
            if planted(Mutant::AnchorPrunedBlindly) {
                condition = None;
            }
            driver.write(tree.anchor(), Some(pruned.encode()), condition).await.map_err(Fault::Driver)?;
        }
        known.garbage = unreached(driver, &roots, listed).await?;
        known.swept = Some((first.root.head.written_bytes, 0));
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

/// An anchor, and what its keys had afterwards.
struct Sight {
    tree: TreeId,
    anchor: Anchor,
    version: Version,
    records: Vec<Record>,
}

impl Sight {
    /// The roots of its tree among the records of its keys. A forced removal may leave several, by half of a rename.
    fn roots(&self, records: &[Record]) -> Vec<(Bytes, Collection)> {
        let keys = self.anchor.keys.iter().zip(records);
        let roots = keys.filter_map(|(key, record)| Some((key.clone(), Collection::of_record(record)?)));
        let mut roots = Vec::from_iter(roots.filter(|(_, root)| root.id() == self.tree));
        if planted(Mutant::SecondRootIgnored) {
            roots.truncate(1);
        }
        roots
    }
}

/// Reads an anchor and its keys. Returns `None` if there is no anchor, or if a value is lost. It replaces a lost anchor.
async fn look<D: Driver>(driver: &D, tree: TreeId) -> Result<Option<Sight>, Fault<D::Error>> {
    let record = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    if record.is_lost() {
        set_unknown(driver, tree, Condition::Present).await?;
    }
    let Some(anchor) = record.value.as_ref().and_then(Anchor::decode) else { return Ok(None) };
    let mut records = Vec::with_capacity(anchor.keys.len());
    for key in &anchor.keys {
        records.push(driver.get(key.clone()).await.map_err(Fault::Driver)?);
    }
    let sight = Sight { tree, anchor, version: record.shown_version(), records };
    Ok((!sight.records.iter().any(Record::is_lost)).then_some(sight))
}

/// The serial numbers of a tree's pages, in order.
async fn list<D: Driver>(driver: &D, tree: TreeId) -> Result<Vec<u128>, Fault<D::Error>> {
    let mut serials = Vec::new();
    let mut note = |key: &[u8]| serials.extend(PageId::of_key(key).map(|id| id.serial));
    driver.list(tree.page_prefix().into(), &mut note).await.map_err(Fault::Driver)?;
    serials.sort_unstable();
    Ok(serials)
}

/// Locks and rewrites the keys of an anchor, if that has not changed. Returns what they have.
///
/// A key counts as absent only if no slower clock can bring its value back. So the fence deletes what was seen to have
/// expired, and is void if another key may have expired.
async fn fence<D: Driver>(driver: &D, sight: &Sight) -> Result<Option<Vec<Record>>, Fault<D::Error>> {
    let Sight { tree, anchor, version, records } = sight;
    if planted(Mutant::SweepUnfenced) {
        return Ok(Some(records.clone()));
    }
    let delete = |condition| Item::Change(Change { condition, edit: Edit::Delete });
    let mut items = Vec::from_iter(anchor.keys.iter().map(|key| (key.clone(), Item::Get)));
    for (key, seen) in anchor.keys.iter().zip(records) {
        if has_expired(seen) && !planted(Mutant::ExpiredRootKept) {
            items.push((key.clone(), delete(Some(Condition::Absent))));
        }
    }
    if !planted(Mutant::FenceIgnoresAnchor) {
        items.push((tree.anchor(), Item::Require(Condition::Version(*version))));
    }
    items.push((tree.fence(), delete(None)));
    let Some(found) = driver.transact(items).await.map_err(Fault::Driver)? else { return Ok(None) };
    for ((key, seen), found) in anchor.keys.iter().zip(records).zip(&found) {
        if found.is_none() && !has_expired(seen) && !is_still_deleted(driver, key, seen).await? {
            return Ok(None);
        }
    }
    let record = |found: Option<Record>| found.unwrap_or(Record::tombstone(Version::ABSENT));
    Ok(Some(found.into_iter().take(anchor.keys.len()).map(record).collect()))
}

fn has_expired(read: &Record) -> bool {
    read.value.is_none() && read.expires_at_ms.is_some()
}

/// Whether a key was `seen` to be deleted, and has not changed. An owner that has freed an expired value shows it as
/// deleted, too. But then the fence has rewritten either the value or the tombstone, and this read tells which.
async fn is_still_deleted<D: Driver>(
    driver: &D,
    key: &Bytes,
    seen: &Record,
) -> Result<bool, Fault<D::Error>> {
    if planted(Mutant::AbsenceUnconfirmed) {
        return Ok(true);
    }
    let now = driver.get(key.clone()).await.map_err(Fault::Driver)?;
    let is_unchanged = now.shown_version() == seen.shown_version() || now.is_placeholder();
    Ok(seen.value.is_none() && is_unchanged && now.value.is_none() && !has_expired(&now))
}

/// Those of the listed pages that no root reaches. It reads only inner pages, and keeps none.
async fn unreached<D: Driver>(
    driver: &D,
    roots: &[Collection],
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
    for top in roots.iter().filter_map(|root| root.root.head.top.as_ref()) {
        reach(top.page, &mut unread);
    }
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
        let Some((tree, _)) = Collection::peek(&record) else { continue };
        let anchor = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
        if !anchor.value.as_ref().and_then(Anchor::decode).is_some_and(|anchor| anchor.keys.contains(&key)) {
            register(driver, &Placement { tree, from: None, to: key }).await?;
        }
    }
    Ok(())
}

/// Gives an anchor to each tree that has pages but no anchor. Those that were `anchored` a moment ago are left out.
async fn adopt<D: Driver>(driver: &D, anchored: &BTreeSet<TreeId>) -> Result<(), Fault<D::Error>> {
    if planted(Mutant::PagesWithoutAnchorKept) {
        return Ok(());
    }
    let mut others = BTreeSet::new();
    let mut note = |key: &[u8]| others.extend(TreeId::of_key(key).filter(|tree| !anchored.contains(tree)));
    driver.list(page_prefix().into(), &mut note).await.map_err(Fault::Driver)?;
    for tree in others {
        // Most of these are new, or have just been swept away. An adoption would cost them a rebuild.
        let has_anchor = driver.get(tree.anchor()).await.map_err(Fault::Driver)?.value.is_some();
        if !has_anchor && !list(driver, tree).await?.is_empty() {
            set_unknown(driver, tree, Condition::Absent).await?;
        }
    }
    Ok(())
}

async fn set_unknown<D: Driver>(
    driver: &D,
    tree: TreeId,
    condition: Condition,
) -> Result<(), Fault<D::Error>> {
    let written = driver.write(tree.anchor(), Some(Anchor::unknown().encode()), Some(condition));
    written.await.map(drop).map_err(Fault::Driver)
}
