//! Finds out whether a new ring has replaced that of a client, as after a restart of nodes that keep nothing on disk.
//!
//! The client then continues with the new ring, as it would after its own restart. It doesn't while a member of the old
//! ring accepts connections, because other clients may still use that ring. A member behind a partition looks gone.
//!
//! A client never leaves a ring on disk. A node may have started without its disk, and would report all keys as absent.

use super::routes::fetch_view;
use futures_util::future::try_join_all;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::Address;
use thrifty_wire::channel;
use thrifty_wire::tls::Tls;

/// The old ring has a node at an address, or may have one that hangs.
struct MayRun;

/// The layout of a ring with the same name at one of the seeds, if the old ring is gone.
pub(super) async fn find(old: &Layout, seeds: &[Address], tls: Option<&Tls>) -> Option<Layout> {
    let addresses = seeds.iter().chain(old.members.iter().map(|member| &member.address));
    let found = try_join_all(addresses.map(|address| other_ring_at(address, old, tls))).await.ok()?;
    let mut at_seeds = found.into_iter().take(seeds.len()).flatten();
    at_seeds.find(|new| new.name == old.name && new.kind == old.kind && old.lets_clients_move_to(new))
}

async fn other_ring_at(address: &Address, old: &Layout, tls: Option<&Tls>) -> Result<Option<Layout>, MayRun> {
    if !channel::accepts(address).await {
        return Ok(None);
    }
    match fetch_view(&channel::lazy(address, tls), 0).await.map(|view| view.layout) {
        // A node that has missed a forced removal still has a former id of the old ring.
        Ok(Some(layout)) if !layout.continues(old.ring) && !old.succeeds(layout.ring) => Ok(Some(layout)),
        _ => Err(MayRun),
    }
}
