//! What looks at all trees: searches, audits and rebuilds.

use super::walk::{self, Damage, Inspection};
use super::work::MAX_TREES;
use super::{BATCH, Driver, at_once};
use crate::mutants::{Mutant, planted};
use crate::request::change::Condition;
use crate::ring::token::Token;
use crate::tree::anchor::Anchor;
use crate::tree::collection::Collection;
use crate::tree::ids::{TreeId, page_prefix};
use crate::tree::store::{Fault, Placement, register};
use bytes::Bytes;
use futures_util::TryStreamExt;
use std::collections::BTreeMap;

/// An audit has the ids of about so many pages in memory. It goes through a larger ring in slices.
const SLICE_PAGES: u64 = 1 << 20;

/// Lets the replica look up the keys of all anchors. That fills its index, and gives a clue for each root that is gone. A
/// tree that is in order costs no request. Returns the incomplete anchors that this node coordinates.
pub(super) async fn search<D: Driver>(driver: &D) -> Result<Vec<TreeId>, Fault<D::Error>> {
    let ring = driver.ring();
    let mut incomplete = Vec::new();
    let mut parts = driver.anchors();
    while let Some(anchors) = parts.try_next().await.map_err(Fault::Driver)? {
        let mut keys = Vec::new();
        for (key, record) in anchors {
            let Some(tree) = TreeId::of_anchor(&key) else { continue };
            let anchor = record.value.as_ref().and_then(Anchor::decode).unwrap_or_else(Anchor::unknown);
            // One more than fit makes the list overflow, so that another search follows.
            if anchor.ring != ring && driver.coordinates(Token::of(&key)) && incomplete.len() <= MAX_TREES {
                incomplete.push(tree);
            }
            keys.extend(anchor.keys.into_iter().map(|key| (tree, key)));
        }
        if !keys.is_empty() {
            driver.find_roots(keys).await.map_err(Fault::Driver)?;
        }
    }
    Ok(incomplete)
}

/// What an [audit] has found.
#[derive(Default, Debug)]
pub struct Findings {
    /// The collections that have lost a page.
    pub damage: Vec<Damage>,
    /// The trees with pages that their roots don't reach.
    untidy: Vec<TreeId>,
    /// The trees with pages but no anchor.
    unanchored: Vec<TreeId>,
}

/// Compares all pages with all roots. It only reads.
pub async fn audit<D: Driver>(driver: &D) -> Result<Findings, Fault<D::Error>> {
    let mut keys = keys_of_trees(driver).await?;
    let extent = driver.extent();
    let slices = (extent.segments * extent.pages_per_segment).div_ceil(SLICE_PAGES);
    // A slice has the trees whose ids begin with the same hexadecimal digits.
    let digits = if slices <= 1 { 0 } else { (slices - 1).ilog(16) + 1 };
    let mut findings = Findings::default();
    for slice in 0..16_u128.pow(digits) {
        let first = TreeId(slice.unbounded_shl(u128::BITS - 4 * digits));
        let prefix = first.page_prefix()[..page_prefix().len() + digits as usize].to_owned();
        let mut trees = BTreeMap::new();
        for (tree, keys) in keys.extract_if(.., |tree, _| tree.page_prefix().starts_with(&prefix)) {
            trees.insert(tree, (keys, Vec::new()));
        }
        for (tree, serials) in walk::list_prefix(driver, prefix, |_| true).await? {
            trees.entry(tree).or_default().1 = serials;
        }
        while !trees.is_empty() {
            let mut checks = Vec::new();
            for (tree, (keys, listed)) in std::iter::from_fn(|| trees.pop_first()).take(BATCH) {
                checks.push(audit_tree(driver, tree, keys, listed));
            }
            for found in at_once(checks).await {
                let found = found?;
                findings.damage.extend(found.damage);
                findings.untidy.extend(found.untidy);
                findings.unanchored.extend(found.unanchored);
            }
        }
    }
    Ok(findings)
}

async fn audit_tree<D: Driver>(
    driver: &D,
    tree: TreeId,
    keys: Vec<Bytes>,
    listed: Vec<u128>,
) -> Result<Findings, Fault<D::Error>> {
    let mut findings = Findings::default();
    if driver.get(tree.anchor()).await.map_err(Fault::Driver)?.value.is_none() {
        findings.unanchored.push(tree);
    }
    let mut roots = Vec::new();
    for key in keys {
        let record = driver.get(key.clone()).await.map_err(Fault::Driver)?;
        if let Some(root) = Collection::of_record(&record).filter(|root| root.id() == tree) {
            roots.push((key, root));
        }
    }
    let mut inspection = Inspection::of(driver, &roots, &listed).await?;
    findings.damage = inspection.confirm_damage(driver).await?;
    if !inspection.unreached.is_empty() {
        findings.untidy.push(tree);
    }
    Ok(findings)
}

/// Whether this is the one node that runs the regular audits.
pub(super) fn is_auditor(driver: &impl Driver) -> bool {
    driver.coordinates(Token::of(page_prefix().as_bytes()))
}

/// Runs an audit, and reports its damage. Returns the trees that need a sweep.
///
/// A change that has lost its locks may store pages after the anchor of a dead tree is gone. Such a tree is *adopted*: it
/// gets an unknown anchor.
pub(super) async fn audit_and_adopt<D: Driver>(
    driver: &D,
    may_have_lost_all: bool,
) -> Result<Vec<TreeId>, Fault<D::Error>> {
    // A ring without trees is spared the listing of all its keys.
    if !may_have_lost_all && !has_pages(driver).await? {
        return Ok(Vec::new());
    }
    let Findings { damage, mut untidy, unanchored } = audit(driver).await?;
    for damage in damage {
        driver.report(damage);
    }
    if planted(Mutant::PagesWithoutAnchorKept) {
        return Ok(untidy);
    }
    // Most of these have just been swept away. An adoption would cost them two rebuilds.
    for (tree, serials) in walk::list(driver, &unanchored).await? {
        if !serials.is_empty() {
            set_unknown(driver, tree, Condition::Absent).await?;
            untidy.push(tree);
        }
    }
    Ok(untidy)
}

async fn has_pages<D: Driver>(driver: &D) -> Result<bool, Fault<D::Error>> {
    let mut has_pages = false;
    driver.list(page_prefix().into(), &mut |_| has_pages = true).await.map_err(Fault::Driver)?;
    Ok(has_pages)
}

/// Adds the key of each root to its anchor. A root whose rename begins meanwhile adds its new key itself.
pub(super) async fn rebuild<D: Driver>(driver: &D) -> Result<(), Fault<D::Error>> {
    let mut trees = keys_of_trees(driver).await?;
    while !trees.is_empty() {
        let mut additions = Vec::new();
        for (tree, keys) in std::iter::from_fn(|| trees.pop_first()).take(BATCH) {
            additions.push(add_keys(driver, tree, keys));
        }
        at_once(additions).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn add_keys<D: Driver>(driver: &D, tree: TreeId, keys: Vec<Bytes>) -> Result<(), Fault<D::Error>> {
    let record = driver.get(tree.anchor()).await.map_err(Fault::Driver)?;
    let anchor = record.value.as_ref().and_then(Anchor::decode).unwrap_or_else(Anchor::unknown);
    for key in keys {
        if !anchor.keys.contains(&key) {
            register(driver, &Placement { tree, from: None, to: key }).await?;
        }
    }
    Ok(())
}

/// Each tree that has a root, with the keys that have one.
async fn keys_of_trees<D: Driver>(driver: &D) -> Result<BTreeMap<TreeId, Vec<Bytes>>, Fault<D::Error>> {
    let mut trees = BTreeMap::<_, Vec<_>>::new();
    let all = driver.roots().await.map_err(Fault::Driver)?;
    for keys in all.chunks(BATCH) {
        let reads = Vec::from_iter(keys.iter().map(|key| tree_at(driver, key.clone())));
        let results = at_once(reads).await;
        for (key, result) in keys.iter().zip(results) {
            if let Some(tree) = result? {
                trees.entry(tree).or_default().push(key.clone());
            }
        }
    }
    Ok(trees)
}

async fn tree_at<D: Driver>(driver: &D, key: Bytes) -> Result<Option<TreeId>, Fault<D::Error>> {
    let record = driver.get(key).await.map_err(Fault::Driver)?;
    Ok(Collection::peek(&record).map(|(tree, _)| tree))
}

pub(super) async fn set_unknown<D: Driver>(
    driver: &D,
    tree: TreeId,
    condition: Condition,
) -> Result<(), Fault<D::Error>> {
    let written = driver.write(tree.anchor(), Some(Anchor::unknown().encode()), Some(condition));
    written.await.map(drop).map_err(Fault::Driver)
}
