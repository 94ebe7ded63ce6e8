//! What the node that has made a ring remembers until another node joins.
//!
//! A layout with one member doesn't tell whether the ring had more. The rule for a
//! [second ring](crate::core::ring::second_ring) needs to know that. A damaged item counts as missing, so it never
//! keeps a node from serving.

use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, NodeId};
use crate::core::ring::second_ring::Founder;
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::wire::convert;

/// The id of the ring that this node has made.
const FOUNDED: &str = "founded";

/// See [`Founder::made_at`]. Like [`GAVE_WAY_AT`], it is an item of its own so that older programs can read the others.
const FOUNDED_AT: &str = "founded-at";

/// See [`GaveWay`].
const GAVE_WAY: &str = "gave-way";

/// See [`GaveWay::at`].
const GAVE_WAY_AT: &str = "gave-way-at";

/// The node with this layout, if it has made its ring and no other node was ever a member.
pub(crate) fn load(vault: &dyn Vault, layout: &Layout) -> Option<Founder> {
    let was_always_alone = layout.members.len() == 1 && has_founded(vault, layout);
    was_always_alone
        .then(|| Founder { made_at: first_address(layout).or_else(|| load_address(vault, FOUNDED_AT)) })
}

/// The address of the founder, if this is the first layout of a ring.
fn first_address(layout: &Layout) -> Option<Address> {
    layout.members.first().filter(|_| layout.epoch == 1).map(|founder| founder.address.clone())
}

fn load_address(vault: &dyn Vault, name: &str) -> Option<Address> {
    String::from_utf8(vault.load(name).ok()??).ok()?.parse().ok()
}

fn has_founded(vault: &dyn Vault, layout: &Layout) -> bool {
    matches!(vault.load(FOUNDED), Ok(Some(ring)) if ring == layout.ring.0.to_be_bytes())
}

/// Keeps the items true for a layout that is about to be saved.
pub(super) fn update(vault: &dyn Vault, layout: &Layout) -> Result<(), StorageError> {
    if let Some(address) =
        first_address(layout).filter(|it| load_address(vault, FOUNDED_AT).as_ref() != Some(it))
    {
        vault.save(FOUNDED_AT, address.as_str().as_bytes())?;
    }
    match has_founded(vault, layout) {
        false if layout.epoch == 1 => vault.save(FOUNDED, &layout.ring.0.to_be_bytes()),
        true if layout.members.len() > 1 => {
            [GAVE_WAY, GAVE_WAY_AT, FOUNDED_AT, FOUNDED].into_iter().try_for_each(|name| vault.remove(name))
        }
        // It has made no ring, and has joined one now.
        false if GaveWay::load(vault).is_some() => {
            [GAVE_WAY, GAVE_WAY_AT].into_iter().try_for_each(|name| vault.remove(name))
        }
        _ => Ok(()),
    }
}

/// The node has stopped for another ring, or has made none. Without this item, it would serve whenever a service manager restarts
/// it, and for good once that ring has removed the member and calls no more.
pub(crate) struct GaveWay {
    /// The member at whose address it served.
    pub(crate) member: NodeId,
    /// The layout of the other ring.
    pub(crate) ring: Layout,
    /// Its own address at that time.
    pub(crate) at: Address,
}

impl GaveWay {
    pub(crate) fn load(vault: &dyn Vault) -> Option<Self> {
        let bytes = vault.load(GAVE_WAY).ok()??;
        let (member, ring) = bytes.split_first_chunk()?;
        let (member, ring) = (NodeId(u128::from_be_bytes(*member)), convert::layout_from_bytes(ring).ok()?);
        // Versions up to 0.5.0 don't save the address.
        let at = load_address(vault, GAVE_WAY_AT).or_else(|| Some(ring.member(member)?.address.clone()))?;
        Some(GaveWay { member, ring, at })
    }

    pub(crate) fn save(&self, vault: &dyn Vault) -> Result<(), StorageError> {
        vault.save(GAVE_WAY_AT, self.at.as_str().as_bytes())?;
        vault.save(GAVE_WAY, &[&self.member.0.to_be_bytes()[..], &convert::layout_bytes(&self.ring)].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{member, ring_of};
    use crate::location::state::save_layout;
    use crate::storage::vault::MemoryVault;

    #[test]
    fn a_ring_that_has_shrunk_to_its_founder_was_not_always_alone() {
        let vault = MemoryVault::new();
        let alone_at = |epoch, members| {
            let layout = Layout { epoch, ..ring_of(members, 3, 4) };
            save_layout(&vault, &layout).unwrap();
            load(&vault, &layout).is_some()
        };
        assert!(alone_at(1, 1) && alone_at(2, 1));
        GaveWay { member: NodeId(2), ring: ring_of(3, 3, 4), at: member(7).address }.save(&vault).unwrap();
        assert_eq!(GaveWay::load(&vault).unwrap().member, NodeId(2));
        assert!(!alone_at(5, 2) && !alone_at(8, 1));
        assert!(GaveWay::load(&vault).is_none());
    }

    #[test]
    fn a_node_that_joins_a_ring_forgets_that_it_has_given_way() {
        let vault = MemoryVault::new();
        GaveWay { member: NodeId(2), ring: ring_of(3, 3, 4), at: member(7).address }.save(&vault).unwrap();
        save_layout(&vault, &Layout { epoch: 9, ..ring_of(4, 3, 4) }).unwrap();
        assert!(GaveWay::load(&vault).is_none());
    }

    #[test]
    fn the_addresses_are_kept_and_may_be_missing_in_older_directories() {
        let (vault, first) = (MemoryVault::new(), Layout { epoch: 1, ..ring_of(1, 3, 4) });
        let later = Layout { epoch: 2, ..first.clone() };
        [&first, &later].into_iter().for_each(|layout| save_layout(&vault, layout).unwrap());
        GaveWay { member: NodeId(2), ring: ring_of(3, 3, 4), at: member(7).address }.save(&vault).unwrap();
        let addresses = || (load(&vault, &later).unwrap().made_at, GaveWay::load(&vault).unwrap().at);
        assert_eq!(addresses(), (Some(member(1).address), member(7).address));
        [FOUNDED_AT, GAVE_WAY_AT].into_iter().for_each(|name| vault.remove(name).unwrap());
        assert_eq!(addresses(), (None, member(2).address));
    }
}
