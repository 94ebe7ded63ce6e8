//! What the node that has made a ring remembers until another node joins.
//!
//! A layout with one member doesn't tell whether the ring had more. The rule for a
//! [second ring](crate::core::ring::second_ring) needs to know that. A damaged item counts as missing, so it never
//! keeps a node from serving.

use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::wire::convert;

/// The id of the ring that this node has made.
const FOUNDED: &str = "founded";

/// See [`GaveWay`].
const GAVE_WAY: &str = "gave-way";

/// Whether the node with this layout has made its ring, and no other node was ever a member.
pub(crate) fn was_always_alone(vault: &dyn Vault, layout: &Layout) -> bool {
    layout.members.len() == 1 && has_founded(vault, layout)
}

fn has_founded(vault: &dyn Vault, layout: &Layout) -> bool {
    matches!(vault.load(FOUNDED), Ok(Some(ring)) if ring == layout.ring.0.to_be_bytes())
}

/// Keeps the items true for a layout that is about to be saved.
pub(super) fn update(vault: &dyn Vault, layout: &Layout) -> Result<(), StorageError> {
    match has_founded(vault, layout) {
        false if layout.epoch == 1 => vault.save(FOUNDED, &layout.ring.0.to_be_bytes()),
        true if layout.members.len() > 1 => vault.remove(GAVE_WAY).and_then(|()| vault.remove(FOUNDED)),
        _ => Ok(()),
    }
}

/// The node has stopped for another ring. Without this item, it would serve again whenever a service manager restarts
/// it, and for good once that ring has removed the member and calls no more.
pub(crate) struct GaveWay {
    /// The member at whose address it served.
    pub(crate) member: NodeId,
    /// The layout of the other ring.
    pub(crate) ring: Layout,
}

impl GaveWay {
    pub(crate) fn load(vault: &dyn Vault) -> Option<Self> {
        let bytes = vault.load(GAVE_WAY).ok()??;
        let (member, ring) = bytes.split_first_chunk()?;
        Some(GaveWay {
            member: NodeId(u128::from_be_bytes(*member)),
            ring: convert::layout_from_bytes(ring).ok()?,
        })
    }

    pub(crate) fn save(&self, vault: &dyn Vault) -> Result<(), StorageError> {
        vault.save(GAVE_WAY, &[&self.member.0.to_be_bytes()[..], &convert::layout_bytes(&self.ring)].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::location::state::save_layout;
    use crate::storage::vault::MemoryVault;

    #[test]
    fn a_ring_that_has_shrunk_to_its_founder_was_not_always_alone() {
        let vault = MemoryVault::new();
        let alone_at = |epoch, members| {
            let layout = Layout { epoch, ..ring_of(members, 3, 4) };
            save_layout(&vault, &layout).unwrap();
            was_always_alone(&vault, &layout)
        };
        assert!(alone_at(1, 1) && alone_at(2, 1));
        GaveWay { member: NodeId(2), ring: ring_of(3, 3, 4) }.save(&vault).unwrap();
        assert_eq!(GaveWay::load(&vault).unwrap().member, NodeId(2));
        assert!(!alone_at(5, 2) && !alone_at(8, 1));
        assert!(GaveWay::load(&vault).is_none());
    }
}
