//! Fetches the pages that a change lacks, and stores those that it has made: rules 2 and 3.

use super::anchor::Anchor;
use super::ids::{PageRef, TreeId};
use super::page::Page;
use super::pages::{Absent, MAX_WORK_BYTES, Pages};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::request::change::Condition;
use crate::ring::node::RingId;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// So many pages are read, written or deleted at once.
pub(super) const AT_ONCE: usize = 128;

/// Fewer large pages are fetched at once: about so many bytes. Until a page is copied, its message takes memory, too.
const FETCHED_AT_ONCE_BYTES: usize = 4 << 20;

/// So often an anchor is read and written again, if another node changes it meanwhile.
const ANCHOR_ATTEMPTS: usize = 4;

/// Where pages come from.
pub trait Fetch: Sync {
    /// Why a call has failed.
    type Error: Send;

    /// The value of a key of a page, which has this size; `None` if a quorum has no good copy. Any copy is right.
    fn page(
        &self,
        key: Bytes,
        bytes: usize,
    ) -> impl Future<Output = Result<Option<Bytes>, Self::Error>> + Send;

    /// Lets the pages of one change take so much memory, if that is free now. Returns whether it is.
    fn reserve(&self, _bytes: usize) -> bool {
        true
    }

    /// Waits until they may take so many `bytes`. Meanwhile they have only those that are `kept`.
    fn wait_for_memory(
        &self,
        _kept: usize,
        _bytes: usize,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }
}

/// What trees need of their node. Each call is a request at `QUORUM`.
pub trait Driver: Fetch {
    /// The id of the ring.
    fn ring(&self) -> RingId;

    /// What a key has, [as read](Record::as_read). It may be [lost](Record::lost).
    fn get(&self, key: Bytes) -> impl Future<Output = Result<Record, Self::Error>> + Send;

    /// Gives a key a value, or deletes it. Returns whether the condition held.
    fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        condition: Option<Condition>,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;
}

/// Why pages were not fetched or stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault<E> {
    /// A quorum lacks a page. If the root is the present one, that is damage. Otherwise a sweep may have deleted it.
    Lost,
    /// They exceed [`MAX_WORK_BYTES`].
    TooMuch,
    /// The tree has had too many names since its last sweep, or others keep changing its anchor.
    AnchorBusy,
    /// A call of the driver has failed.
    Driver(E),
}

/// Calls a function until it lacks no pages.
pub async fn read<F: Fetch, T>(
    from: &F,
    pages: &mut Pages,
    mut function: impl FnMut(&mut Pages) -> Result<T, Absent>,
) -> Result<T, Fault<F::Error>> {
    loop {
        match function(pages) {
            Ok(result) => return Ok(result),
            Err(Absent) => fetch(from, pages).await?,
        }
    }
}

/// Gets the pages that are [missing](Pages::take_missing), once there is memory for them. The caller then tries again.
pub async fn fetch<F: Fetch>(from: &F, pages: &mut Pages) -> Result<(), Fault<F::Error>> {
    let missing = pages.take_missing();
    let missing_bytes = size(&missing);
    if pages.fetched_bytes + missing_bytes > MAX_WORK_BYTES {
        return Err(Fault::TooMuch);
    }
    let needed = pages.bytes() + missing_bytes;
    if !from.reserve(needed) {
        // Readers that wait with some of their pages could wait for each other.
        pages.release();
        return from.wait_for_memory(pages.bytes(), needed).await.map_err(Fault::Driver);
    }
    let mut ahead = pages.take_ahead(&missing);
    if !from.reserve(needed + size(&ahead)) {
        ahead.clear();
    }
    let at_once = FETCHED_AT_ONCE_BYTES * missing.len() / missing_bytes.max(1);
    let wanted = missing.into_iter().map(|at| (at, true)).chain(ahead.into_iter().map(|at| (at, false)));
    let get = |(at, is_missing)| async move { (fetch_page(from, at).await, is_missing) };
    let mut fetched = stream::iter(wanted).map(get).buffer_unordered(at_once.clamp(1, AT_ONCE));
    while let Some((result, is_missing)) = fetched.next().await {
        let (at, page) = match result {
            Ok(found) => found,
            Err(fault) if is_missing => return Err(fault),
            Err(_) => continue,
        };
        if let Some(cache) = &pages.cache {
            cache.insert(at.id, page.clone());
        }
        if is_missing {
            pages.insert(at.id, page);
        }
    }
    Ok(())
}

fn size(pages: &[PageRef]) -> usize {
    pages.iter().map(|at| at.bytes as usize).sum()
}

pub(super) async fn fetch_page<F: Fetch>(
    from: &F,
    at: PageRef,
) -> Result<(PageRef, Arc<Page>), Fault<F::Error>> {
    // This copy also keeps a page from holding on to the message in which it has arrived.
    let mut encoded = Vec::with_capacity(at.bytes as usize);
    for (id, part) in at.parts() {
        let value = from.page(id.key(), part.len()).await.map_err(Fault::Driver)?;
        encoded.extend_from_slice(&value.ok_or(Fault::Lost)?);
    }
    Ok((at, Arc::new(Page::decode(at, encoded.into()).ok_or(Fault::Lost)?)))
}

/// Where a change leaves a root that it writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The tree.
    pub tree: TreeId,
    /// The key that had the root before the change, unless the tree is new.
    pub from: Option<Bytes>,
    /// The key that has it afterwards.
    pub to: Bytes,
}

/// The pages and anchors that have to be stored before the roots of a change.
#[derive(Default)]
pub struct Unstored {
    /// The roots under a new key, each with whether its tree is new.
    moved: Vec<(Placement, bool)>,
    pages: Vec<(PageRef, Arc<Page>)>,
    cache: Option<Arc<dyn super::Cache>>,
}

impl Unstored {
    /// Whether the roots can be written at once.
    pub fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.pages.is_empty()
    }
}

impl Pages {
    /// What the roots of its change need. The pages of trees that the change has deleted again are left out.
    pub fn unstored(&self, roots: impl IntoIterator<Item = Placement>) -> Unstored {
        let mut moved = Vec::from_iter(roots);
        moved.sort_unstable_by_key(|root| root.tree);
        let is_used = |(at, _): &&(PageRef, _)| moved.binary_search_by_key(&at.id.tree, |it| it.tree).is_ok();
        let pages = self.made.values().filter(is_used).cloned().collect();
        moved.retain(|root| root.from.as_ref() != Some(&root.to));
        let moved =
            moved.into_iter().map(|root| (self.is_new(root.tree), root)).map(|(new, root)| (root, new));
        Unstored { moved: moved.collect(), pages, cache: self.cache.clone() }
    }
}

/// Stores what a change needs, while its keys are locked. If this fails, its roots must not be written.
pub async fn store<D: Driver>(driver: &D, unstored: Unstored) -> Result<(), Fault<D::Error>> {
    let Unstored { moved, pages, cache } = unstored;
    let bytes = pages.iter().map(|(at, _)| at.bytes as usize).sum();
    if !driver.reserve(bytes) {
        driver.wait_for_memory(0, bytes).await.map_err(Fault::Driver)?;
    }
    let anchor = |(root, is_new): (Placement, bool)| async move {
        if !is_new {
            return if planted(Mutant::RenameUnanchored) { Ok(()) } else { register(driver, &root).await };
        }
        if planted(Mutant::TreeUnanchored) {
            return Ok(());
        }
        let anchor = Anchor { ring: driver.ring(), keys: vec![root.to] };
        driver.write(root.tree.anchor(), Some(anchor.encode()), None).await.map(drop).map_err(Fault::Driver)
    };
    stream::iter(moved).map(anchor).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    let mut parts = Vec::new();
    for (at, page) in &pages {
        parts.extend(at.parts().map(|(id, part)| (id.key(), page.encoded().slice(part))));
    }
    let put =
        |(key, value): (Bytes, Bytes)| async move { driver.write(key, Some(value), None).await.map(drop) };
    let stored = stream::iter(parts).map(put).buffer_unordered(AT_ONCE).try_collect::<()>().await;
    if !planted(Mutant::RootWithoutPages) {
        stored.map_err(Fault::Driver)?;
    }
    if let Some(cache) = cache {
        pages.into_iter().for_each(|(at, page)| cache.insert(at.id, page));
    }
    Ok(())
}

/// Adds the keys of a root to its anchor. A change that has lost its locks may still get here, so no key is removed.
///
/// The anchor is written even if it has the keys. Its new version keeps a sweep that has read it from removing them.
pub(super) async fn register<D: Driver>(driver: &D, root: &Placement) -> Result<(), Fault<D::Error>> {
    for _ in 0..ANCHOR_ATTEMPTS {
        let record = driver.get(root.tree.anchor()).await.map_err(Fault::Driver)?;
        let known = record.value.as_ref().and_then(Anchor::decode);
        let mut anchor = known.unwrap_or_else(Anchor::unknown);
        if planted(Mutant::RenewedAnchorTrusted) {
            anchor.ring = driver.ring();
        }
        if anchor.keys.contains(&root.to) && planted(Mutant::KnownKeyNotRegistered) {
            return Ok(());
        }
        if planted(Mutant::AnchorReplaced) {
            anchor.keys.clear();
        }
        root.from.iter().chain([&root.to]).for_each(|key| anchor.add(key));
        if anchor.is_too_large() {
            break;
        }
        let condition = match &record.value {
            None => Condition::Absent,
            // A read doesn't tell the version of a lost value.
            Some(_) if record.is_lost() => Condition::Present,
            Some(_) => Condition::Version(record.shown_version()),
        };
        let written = driver.write(root.tree.anchor(), Some(anchor.encode()), Some(condition));
        if written.await.map_err(Fault::Driver)? {
            return Ok(());
        }
    }
    Err(Fault::AnchorBusy)
}
