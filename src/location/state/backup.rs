//! A second copy of a member's id and layout. Its epoch may be older, but its owners and users are not.
//!
//! A node whose state is damaged finds its ring with it, and knows which member to replace. It also tells a vote or a
//! clock's mark that is lost from one that was never saved.

use super::{
    CLOCK, EXPIRED, IDENTITY, LEFT, PROMISES, REMOVED, VOTE, load_layout, save_clock, save_expired,
    save_promises, save_vote, whose,
};
use crate::core::ring::ballot::Vote;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::location::LocationError;
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::wire::convert::{self, Malformed};

const BACKUP: &str = "backup";

/// The items that a member has besides its layout, with their names in messages.
const ITEMS: [(&str, &str); 4] = [
    (IDENTITY, "the node's identity"),
    (VOTE, "the node's vote"),
    (CLOCK, "the clock's mark"),
    (EXPIRED, "the time of the last expiry"),
];

/// The id and the layout in the backup; `None` if there is none, or if it is damaged or outdated.
///
/// Earlier versions of thrifty don't know it. With one of them, the node may have left and become another one.
pub(crate) fn load(vault: &dyn Vault) -> Option<(NodeId, Layout)> {
    let bytes = vault.load(BACKUP).ok()??;
    let (id, layout) = bytes.split_first_chunk()?;
    let (id, layout) = (NodeId(u128::from_be_bytes(*id)), convert::layout_from_bytes(layout).ok()?);
    whose(vault).is_none_or(|own| own == id).then_some((id, layout))
}

/// Saves the backup of a layout that was just saved, unless only its epoch is new.
pub(super) fn update(vault: &dyn Vault, layout: &Layout) -> Result<(), StorageError> {
    let Some(id) = whose(vault) else { return Ok(()) };
    let (epoch, collected) = (layout.epoch, layout.collected);
    match load(vault) {
        Some((_, saved)) if (Layout { epoch, collected, ..saved.clone() }) == *layout => return Ok(()),
        Some((_, saved)) if saved.has_logs() == layout.has_logs() => {}
        // After an upgrade, the node needs promises, too.
        _ => complete(vault, layout, |name| vault.load(name).map(|item| item.is_none()))?,
    }
    vault.save(BACKUP, &[&id.0.to_be_bytes()[..], &convert::layout_bytes(layout)].concat())
}

/// Gives the items that are missing the value of a new node.
fn complete(
    vault: &dyn Vault,
    layout: &Layout,
    is_missing: impl Fn(&str) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    if is_missing(VOTE)? {
        save_vote(vault, 0, &Vote::default())?;
    }
    if is_missing(CLOCK)? {
        save_clock(vault, 0)?;
    }
    if layout.has_logs() && is_missing(PROMISES)? {
        save_promises(vault, &[])?;
    }
    if is_missing(EXPIRED)? { save_expired(vault, 0) } else { Ok(()) }
}

pub(super) fn remove(vault: &dyn Vault) -> Result<(), StorageError> {
    vault.remove(BACKUP)
}

/// Fails if a member lacks an item.
pub(super) fn check_complete(vault: &dyn Vault, has_layout: bool) -> Result<(), LocationError> {
    let Some((_, saved)) = load(vault) else { return Ok(()) };
    for end in [LEFT, REMOVED] {
        if load_layout(vault, end)?.is_some_and(|last| last.epoch >= saved.epoch && last.name == saved.name) {
            return Ok(());
        }
    }
    if !has_layout {
        return Err(Malformed::Missing("the node's layout").into());
    }
    for (name, what) in ITEMS {
        vault.load(name)?.ok_or(Malformed::Missing(what))?;
    }
    if saved.has_logs() {
        vault.load(PROMISES)?.ok_or(Malformed::Missing("the promises to the replica sets"))?;
    }
    Ok(())
}

/// Replaces the damaged items of the only member of a ring. No other node relies on its votes. Returns whether the
/// node is one.
#[cfg(feature = "bin")]
pub(crate) fn restore_alone(vault: &dyn Vault) -> Result<bool, StorageError> {
    let is_lost = |name: &str| Ok(!matches!(vault.load(name), Ok(Some(_))));
    let Some((id, layout)) = load(vault).filter(|(id, layout)| layout.ids().eq([*id])) else {
        return Ok(false);
    };
    if is_lost(IDENTITY)? {
        super::save_identity(vault, id, 1)?;
    }
    if is_lost(super::LAYOUT)? {
        vault.save(super::LAYOUT, &convert::layout_bytes(&layout))?;
    }
    complete(vault, &layout, is_lost).map(|()| true)
}
