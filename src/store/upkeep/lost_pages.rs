//! Names the collections that have lost a page: on this node's disk, or as its sweeps and audits have found.
//!
//! The key of a page names only its tree. The tree's anchor lists the keys that may have its root, and one of them has
//! it, unless the collection was deleted.

use super::Upkeep;
use crate::core::record::redacted::Redacted;
use crate::core::tree::{Anchor, Collection, Driver, PageId, TreeId};
use crate::store::error::StoreError;
use crate::store::trees::PageRequests;
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between two looks. A look makes requests only while a page is damaged.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The most trees of one look. Their keys are a part of each status.
const MAX_TREES: usize = 64;

/// Looks regularly, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    loop {
        upkeep.ring.location().pause(LOOK_EVERY).await;
        look(upkeep).await;
    }
}

/// Looks for missing pages in the whole ring now. Returns the keys of the collections that lack one.
pub(in crate::store) async fn check(upkeep: &Upkeep) -> Result<Vec<Bytes>, StoreError> {
    let keys = upkeep.sweeps.audit().await?;
    // The operator may ask for the status next.
    look(upkeep).await;
    Ok(keys)
}

/// Updates [`Upkeep::damaged_collections`], and logs the new ones.
pub(super) async fn look(upkeep: &Upkeep) {
    let mut pages = BTreeMap::new();
    for page in upkeep.owner.engine.damaged().iter().filter_map(|(_, key)| PageId::of_key(key)) {
        pages.insert(page.tree, page);
    }
    let requests = upkeep.trees.requests(crate::store::trees::Payer::Node);
    let lookups = pages.into_values().take(MAX_TREES).map(|page| key_if_lost(&requests, page));
    let mut found = BTreeSet::from_iter(join_all(lookups).await.into_iter().flatten());
    let room = MAX_TREES - found.len();
    found.extend(upkeep.sweeps.damaged_collections().await.into_iter().take(room));
    let mut known = upkeep.damaged_collections.lock();
    for key in found.difference(&known) {
        tracing::error!(
            target: "thrifty::news",
            "the collection {} has lost a page: `storectl doctor` names it, and says what to do",
            Redacted(key)
        );
    }
    *known = found;
}

/// The key of the collection with this page, unless another owner has a good copy, or the answers are missing.
async fn key_if_lost(requests: &PageRequests, page: PageId) -> Option<Bytes> {
    let record = requests.get(page.key()).await.ok()?;
    if record.is_lost() { key_of_root(requests, page.tree).await } else { None }
}

async fn key_of_root(requests: &PageRequests, tree: TreeId) -> Option<Bytes> {
    let anchor = Anchor::decode(&requests.get(tree.anchor()).await.ok()?.value?)?;
    for key in anchor.keys.into_iter().rev() {
        let record = requests.get(key.clone()).await.ok();
        if record.as_ref().and_then(Collection::peek).is_some_and(|(id, _)| id == tree) {
            return Some(key);
        }
    }
    None
}
