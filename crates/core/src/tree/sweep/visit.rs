//! The visit of a batch of trees, which decides what is garbage.
//!
//! It takes each step for all trees before the next one. Trees whose anchors have the same keys share the reads and the
//! fence of these keys. Other keys never share a fence, so that a busy one holds up no other.

use super::walk::{self, Inspection};
use super::{Driver, at_once, fallbacks};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::change::{Change, Condition, Edit};
use crate::ring::node::RingId;
use crate::transaction::Item;
use crate::tree::anchor::Anchor;
use crate::tree::collection::Collection;
use crate::tree::ids::TreeId;
use crate::tree::store::Fault;
use bytes::Bytes;
use std::collections::BTreeMap;

/// So often a sweep tries to confirm that a key has no root, if clients keep changing the key.
const CONFIRM_ATTEMPTS: usize = 8;

/// What a visit has found out about a tree.
pub(super) enum Outcome {
    /// It lives, or is gone already. The pages with these serial numbers are garbage.
    Alive(Vec<u128>),
    /// No key has its root, and none will ever have it.
    Dead,
    /// No key of its anchor has its root, but the anchor with this version is incomplete.
    Rootless(Version),
    /// Nothing is known yet. It needs another visit, not before this cycle.
    Later(u64),
}

/// A tree with its anchor.
pub(super) struct Anchored {
    pub(super) tree: TreeId,
    pub(super) anchor: Anchor,
    version: Version,
}

/// Trees whose anchors have the same keys, and what these keys had afterwards.
struct Group {
    keys: Vec<Bytes>,
    records: Vec<Record>,
    trees: Vec<Anchored>,
}

impl Group {
    /// The roots of a tree. A forced removal may leave several, by half of a rename.
    fn roots(&self, tree: TreeId) -> Vec<(Bytes, Collection)> {
        let mut roots = Vec::new();
        for (key, record) in self.keys.iter().zip(&self.records) {
            if Collection::peek(record).is_some_and(|(id, _)| id == tree) {
                roots.extend(Collection::of_record(record).map(|root| (key.clone(), root)));
            }
        }
        if planted(Mutant::SecondRootIgnored) {
            roots.truncate(1);
        }
        roots
    }
}

/// See the module's documentation.
pub(super) struct Visit<'a, D: Driver> {
    driver: &'a D,
    ring: RingId,
    /// A tree that has none in the end has failed.
    pub(super) outcomes: BTreeMap<TreeId, Outcome>,
    /// The last failure.
    pub(super) fault: Option<Fault<D::Error>>,
}

impl<'a, D: Driver> Visit<'a, D> {
    pub(super) fn new(driver: &'a D, ring: RingId) -> Self {
        Visit { driver, ring, outcomes: BTreeMap::new(), fault: None }
    }

    /// Returns those of these trees that have an anchor.
    pub(super) async fn read_anchors(&mut self, trees: Vec<TreeId>) -> Vec<Anchored> {
        let reads = Vec::from_iter(trees.iter().map(|tree| read_anchor(self.driver, *tree)));
        let results = at_once(reads).await;
        let mut all = Vec::new();
        for (tree, result) in trees.into_iter().zip(results) {
            match self.succeeded(result) {
                Some(Some(anchored)) => all.push(anchored),
                Some(None) => self.leave_alone(tree),
                None => {}
            }
        }
        all
    }

    /// Rebuilds all anchors. Returns whether that has succeeded.
    pub(super) async fn rebuild(&mut self) -> bool {
        let rebuilt = fallbacks::rebuild(self.driver).await;
        self.succeeded(rebuilt).is_some()
    }

    /// Finds the garbage of these trees. Their anchors are complete, or were rebuilt in this cycle.
    pub(super) async fn sweep(&mut self, trees: Vec<Anchored>, has_garbage: impl Fn(TreeId) -> bool) {
        let (driver, ring) = (self.driver, self.ring);
        let mut groups = self.read_keys(trees).await;
        let mut living = Vec::new();
        for group in &mut groups {
            for anchored in std::mem::take(&mut group.trees) {
                let lives = !group.roots(anchored.tree).is_empty();
                let is_tidy = group.keys.len() == 1 && anchored.anchor.ring == ring;
                if lives && is_tidy && !has_garbage(anchored.tree) {
                    self.leave_alone(anchored.tree);
                    continue;
                }
                if lives {
                    living.push(anchored.tree);
                }
                group.trees.push(anchored);
            }
        }
        groups.retain(|group| !group.trees.is_empty());
        living.sort_unstable();

        let listed = walk::list(driver, &living).await;
        let Some(mut listed) = self.succeeded(listed) else { return };
        let groups = self.fence_all(groups).await;
        if planted(Mutant::ListedAfterFence) {
            listed = walk::list(driver, &living).await.unwrap_or_default();
        }

        let mut trees = Vec::new();
        let mut judgments = Vec::new();
        for group in &groups {
            for anchored in &group.trees {
                trees.push(anchored.tree);
                judgments.push(judge(driver, ring, anchored, group, listed.remove(&anchored.tree)));
            }
        }
        let results = at_once(judgments).await;
        for (tree, result) in trees.into_iter().zip(results) {
            if let Some(outcome) = self.succeeded(result) {
                self.outcomes.insert(tree, outcome);
            }
        }
    }

    async fn read_keys(&mut self, trees: Vec<Anchored>) -> Vec<Group> {
        let mut by_keys = BTreeMap::<_, Vec<_>>::new();
        for anchored in trees {
            by_keys.entry(anchored.anchor.keys.clone()).or_default().push(anchored);
        }
        let reads =
            Vec::from_iter(by_keys.into_iter().map(|(keys, trees)| read_group(self.driver, keys, trees)));
        let mut groups = Vec::new();
        for result in at_once(reads).await {
            let Some(group) = self.succeeded(result) else { continue };
            if !group.records.iter().any(Record::is_lost) {
                groups.push(group);
                continue;
            }
            // A lost value may be a root.
            for anchored in group.trees {
                self.leave_alone(anchored.tree);
            }
        }
        groups
    }

    /// Returns the groups whose fence has held, with what it has found.
    async fn fence_all(&mut self, groups: Vec<Group>) -> Vec<Group> {
        let fences = Vec::from_iter(groups.iter().map(|group| fence(self.driver, group)));
        let results = at_once(fences).await;
        let mut fenced = Vec::new();
        for (group, result) in groups.into_iter().zip(results) {
            match self.succeeded(result) {
                Some(Some(records)) => fenced.push(Group { records, ..group }),
                Some(None) => self
                    .outcomes
                    .extend(group.trees.iter().map(|anchored| (anchored.tree, Outcome::Later(0)))),
                None => {}
            }
        }
        fenced
    }

    fn leave_alone(&mut self, tree: TreeId) {
        self.outcomes.insert(tree, Outcome::Alive(Vec::new()));
    }

    fn succeeded<T>(&mut self, result: Result<T, Fault<D::Error>>) -> Option<T> {
        result.map_err(|fault| self.fault = Some(fault)).ok()
    }
}

/// Reads an anchor, if there is one. It replaces a lost one.
async fn read_anchor<D: Driver>(driver: &D, tree: TreeId) -> Result<Option<Anchored>, Fault<D::Error>> {
    let mut record = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    if record.is_lost() {
        fallbacks::set_unknown(driver, tree, Condition::Present).await?;
        record = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    }
    let anchor = record.value.as_ref().and_then(Anchor::decode);
    Ok(anchor.map(|anchor| Anchored { tree, anchor, version: record.shown_version() }))
}

async fn read_group<D: Driver>(
    driver: &D,
    keys: Vec<Bytes>,
    trees: Vec<Anchored>,
) -> Result<Group, Fault<D::Error>> {
    let mut records = Vec::with_capacity(keys.len());
    for key in &keys {
        records.push(root_only(driver.get(key.clone()).await.map_err(Fault::Driver)?));
    }
    Ok(Group { keys, records, trees })
}

/// Drops a value that is no root, because it may be large.
fn root_only(record: Record) -> Record {
    if Collection::peek(&record).is_some() { record } else { record.without_value() }
}

/// Locks and rewrites the keys of a group. Returns what they have; `None` if that isn't certain.
async fn fence<D: Driver>(driver: &D, group: &Group) -> Result<Option<Vec<Record>>, Fault<D::Error>> {
    let Group { keys, records, trees } = group;
    if planted(Mutant::SweepUnfenced) {
        return Ok(Some(records.clone()));
    }
    if keys.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let mut items = Vec::from_iter(keys.iter().map(|key| (key.clone(), Item::Get)));
    items.push((trees[0].tree.fence(), Item::Change(Change { condition: None, edit: Edit::Delete })));
    let found = driver.transact(items).await.map_err(Fault::Driver)?;
    let mut fenced = Vec::with_capacity(keys.len());
    for (at, found) in found.into_iter().enumerate().take(keys.len()) {
        let record = match found {
            Some(record) => Some(record),
            None => confirm_absence(driver, &keys[at], &records[at]).await?,
        };
        let Some(record) = record else { return Ok(None) };
        fenced.push(root_only(record));
    }
    Ok(Some(fenced))
}

/// What a key has in which the fence has found no value. It was `seen` before the fence. A later record serves as well as
/// that of the fence, because no root comes to the key any more without a change of its anchor.
///
/// A key counts as absent only if no slower clock can bring its value back. An owner that has freed an expired value shows
/// it as deleted, too. So a tombstone is certain only if the fence has rewritten it. Any other absent key is deleted.
async fn confirm_absence<D: Driver>(
    driver: &D,
    key: &Bytes,
    seen: &Record,
) -> Result<Option<Record>, Fault<D::Error>> {
    let deleted = Some(Record::tombstone(Version::ABSENT));
    if planted(Mutant::AbsenceUnconfirmed) {
        return Ok(deleted);
    }
    let is_deleted = |read: &Record| read.value.is_none() && read.expires_at_ms.is_none();
    for _ in 0..CONFIRM_ATTEMPTS {
        let now = driver.get(key.clone()).await.map_err(Fault::Driver)?;
        if now.value.is_some() {
            return Ok((!now.is_lost()).then_some(now));
        }
        let is_unchanged = now.shown_version() == seen.shown_version() || now.is_placeholder();
        if is_deleted(seen) && is_deleted(&now) && is_unchanged {
            return Ok(deleted);
        }
        if planted(Mutant::ExpiredRootKept) {
            return Ok(deleted);
        }
        if driver.write(key.clone(), None, Some(Condition::Absent)).await.map_err(Fault::Driver)? {
            return Ok(deleted);
        }
    }
    Ok(None)
}

/// Finds the garbage of a tree whose keys are fenced. Its pages were `listed` before that, unless it seemed dead.
async fn judge<D: Driver>(
    driver: &D,
    ring: RingId,
    anchored: &Anchored,
    fenced: &Group,
    listed: Option<Vec<u128>>,
) -> Result<Outcome, Fault<D::Error>> {
    let Anchored { tree, anchor, version } = anchored;
    // An anchor that has the same version before and after the fence has named all keys that the fence had to lock.
    let now = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    let mut is_unchanged = now.value.is_some() && !now.is_lost() && now.shown_version() == *version;
    if planted(Mutant::FenceIgnoresAnchor) {
        is_unchanged = true;
    }
    if !is_unchanged || driver.ring() != ring {
        return Ok(Outcome::Later(0));
    }
    let is_complete = anchor.ring == ring;
    let roots = fenced.roots(*tree);
    if roots.is_empty() {
        return Ok(if is_complete { Outcome::Dead } else { Outcome::Rootless(*version) });
    }
    let Some(listed) = listed else { return Ok(Outcome::Later(0)) };

    let mut inspection = Inspection::of(driver, &roots, &listed).await?;
    // Otherwise the pages that were not listed are just newer than the listing.
    let may_be_damaged = !is_complete || !inspection.is_whole;
    let damage = if may_be_damaged { inspection.confirm_damage(driver).await? } else { Vec::new() };
    // The anchor of a damaged tree stays incomplete, so that the search after a restart finds the damage again.
    let pruned = Anchor {
        ring: if damage.is_empty() { ring } else { anchor.ring },
        keys: roots.into_iter().map(|(key, _)| key).collect(),
    };
    for damage in damage {
        driver.report(damage);
    }
    if pruned != *anchor {
        let mut condition = Some(Condition::Version(*version));
        if planted(Mutant::AnchorPrunedBlindly) {
            condition = None;
        }
        driver.write(tree.anchor(), Some(pruned.encode()), condition).await.map_err(Fault::Driver)?;
    }
    Ok(Outcome::Alive(inspection.unreached))
}
