//! Whose snapshots and trees these are. A user who knows the id of a snapshot or the key of a page gains nothing by it.
//!
//! All snapshots of one moment have the same id, which also says for whom they were taken. A page belongs to the key
//! that has the root of its tree at that moment. The tree's [anchor](Anchor) tells where to look, but is no proof: it
//! also names keys from which the tree was renamed.

use super::{Driver, Refused, Selection};
use crate::record::Record;
use crate::replica::snapshots::{SnapshotAnswer, SnapshotAsk, SnapshotId};
use crate::request::question::{Direction, Stretch};
use crate::request::quorum::everyone;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::Token;
use crate::tree::{Anchor, Collection, TreeId};
use bytes::Bytes;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};

/// The bit of a snapshot's id that is set unless it was taken for an administrator.
const OF_USER: u64 = 1 << 63;

/// The bits of a user's snapshot id that are random. They tell apart the few snapshots that a node keeps. The others come
/// from the user's name.
const RANDOM_BITS: u64 = (1 << 40) - 1;

impl SnapshotId {
    /// The id for new snapshots of an administrator.
    pub fn for_admin(random: u64) -> Self {
        SnapshotId(random & !OF_USER)
    }

    /// The id for new snapshots of a user.
    pub fn for_user(name: &str, random: u64) -> Self {
        let of_name = Token::of(name.as_bytes()).0 as u64;
        SnapshotId(OF_USER | (of_name & !RANDOM_BITS) | (random & RANDOM_BITS))
    }

    /// Whether snapshots with this id were taken for this user.
    pub fn is_of_user(self, name: &str) -> bool {
        self == SnapshotId::for_user(name, self.0)
    }
}

/// The selected key that has the root of a tree in any of the snapshots with this id. Fails if there is none, but an owner
/// may answer later.
pub async fn key_of_tree(
    driver: &impl Driver,
    layout: &Layout,
    id: SnapshotId,
    selection: &Selection,
    tree: TreeId,
) -> Result<Option<Bytes>, Refused> {
    let mut failure = None;
    let mut searched = Vec::new();
    let is_root = |record: &Record| Collection::peek(record).is_some_and(|(found, _)| found == tree);
    let mut anchors = copies(driver, layout, id, tree.anchor());
    while let Some(copy) = anchors.next().await {
        let keys = or_note(copy, &mut failure).iter().flat_map(keys_of_anchor).collect::<Vec<_>>();
        // The last key is the one that most likely has the root.
        for key in keys.into_iter().rev() {
            if !selection.has(&key) || searched.contains(&key) {
                continue;
            }
            let mut roots = copies(driver, layout, id, key.clone());
            while let Some(copy) = roots.next().await {
                if or_note(copy, &mut failure).iter().any(is_root) {
                    return Ok(Some(key));
                }
            }
            searched.push(key);
        }
    }
    failure.map_or(Ok(None), Err)
}

fn keys_of_anchor(record: &Record) -> Vec<Bytes> {
    record.value.as_ref().and_then(Anchor::decode).map(|anchor| anchor.keys).unwrap_or_default()
}

/// What one snapshot has under a key: nothing, one record, or both contents of an intent.
type Contents = Result<Vec<Record>, Refused>;

/// Returns no records for a failure, and notes it unless it is final.
fn or_note(copy: Contents, failure: &mut Option<Refused>) -> Vec<Record> {
    match copy {
        Ok(records) => return records,
        Err(why @ Refused::ForNow(_)) => *failure = Some(why),
        Err(Refused::ForGood(_)) => {}
    }
    Vec::new()
}

/// The copies of a key, as they arrive. The members that don't own it are asked after its owners, because the layout may
/// have changed since the snapshots were taken. Most of them fail, which means nothing.
fn copies<'a>(
    driver: &'a impl Driver,
    layout: &Layout,
    id: SnapshotId,
    key: Bytes,
) -> BoxStream<'a, Contents> {
    let segment = layout.segment(&key);
    let owners = everyone(&layout.owner_sets(segment));
    let stretch = Stretch {
        segment,
        prefix: key,
        after: Bytes::new(),
        direction: Direction::Forward,
        keys_only: false,
        max_bytes: 0,
    };
    let of_owners = FuturesUnordered::new();
    let of_others = FuturesUnordered::new();
    for node in layout.ids() {
        let copy = read(driver, node, id, stretch.clone()).boxed();
        if owners.contains(&node) {
            of_owners.push(copy);
        } else {
            of_others.push(copy);
        }
    }
    of_owners.chain(of_others.map(|copy| Ok(copy.unwrap_or_default()))).boxed()
}

/// Reads the key that is the prefix of a stretch.
async fn read(driver: &impl Driver, node: NodeId, id: SnapshotId, stretch: Stretch) -> Contents {
    let key = stretch.prefix.clone();
    let SnapshotAnswer::Page(page) = driver.ask(node, SnapshotAsk::Page(id, stretch)).await? else {
        return Ok(Vec::new());
    };
    let Some((_, record)) = page.records.into_iter().find(|(found, _)| *found == key) else {
        return Ok(Vec::new());
    };
    Ok(match record.intent() {
        Some(intent) => vec![intent.old, intent.new],
        None => vec![record],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_belongs_only_to_the_user_for_whom_it_was_taken() {
        for random in [0, 7, u64::MAX] {
            let of_ann = SnapshotId::for_user("ann", random);
            assert!(of_ann.is_of_user("ann") && !of_ann.is_of_user("bob"));
            assert!(!SnapshotId::for_admin(of_ann.0).is_of_user("ann"));
        }
        assert_ne!(SnapshotId::for_user("ann", 1), SnapshotId::for_user("ann", 2));
    }
}
