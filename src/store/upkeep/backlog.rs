//! Watches the garbage that piles up while a member is down, because collection waits for every member.
//!
//! A full node frees its expired values, which needs no agreement. If the tombstones alone
//! [threaten to fill it](threatens_to_fill), it says so in its vitals, and the ring removes that member.

use super::Upkeep;
use crate::core::upkeep::collection::{COLLECTIONS, most_garbage, threatens_to_fill, tombstone_bytes};
use crate::store::error::StoreError;
use crate::store::owner::segments::READ_PAGE_BYTES;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two looks is that between urgent collections, within these limits.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The pause is also at least so many times as long as the last look, which may read all keys.
const PAUSE_SHARE: u32 = 20;

/// Looks regularly, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    let pause = (upkeep.ring.location().collect_every() / COLLECTIONS).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
    let mut took = Duration::ZERO;
    loop {
        tokio::time::sleep(pause.max(took * PAUSE_SHARE)).await;
        let began = Instant::now();
        // A look fails if the layout changes meanwhile.
        if let Ok(threatens) = look(upkeep).await
            && !upkeep.needs_collection.swap(threatens, Ordering::Relaxed)
            && threatens
        {
            tracing::warn!(
                target: "thrifty::news",
                "deleted keys threaten to fill this node, and can't be forgotten while a member is down. So the ring \
                 removes that member after --remove-after, even if no node can take its copies: start it, or add a node"
            );
        }
        took = began.elapsed();
    }
}

/// Whether garbage that waits for a member threatens to fill this node.
async fn look(upkeep: &Upkeep) -> Result<bool, StoreError> {
    let (owner, layout) = (&upkeep.owner, upkeep.ring.layout()?);
    if upkeep.ring.location().census(&layout).down.is_empty() {
        return Ok(false);
    }
    let room = || owner.space.last_seen().map_or(u64::MAX, |(free, reserve)| free.saturating_sub(reserve));
    let held = owner.with_replica(|replica| Ok(replica.totals())).await?;
    if !threatens_to_fill(most_garbage(&held), held.bytes, room()) {
        return Ok(false);
    }
    let mut garbage = 0;
    for slot in layout.slots(upkeep.ring.me) {
        let mut after = None::<bytes::Bytes>;
        loop {
            let (epoch, segment) = (layout.epoch, slot.segment);
            let page =
                owner.with_replica(move |it| it.outline(epoch, segment, after.as_deref(), READ_PAGE_BYTES));
            let page = page.await?;
            garbage += tombstone_bytes(&page.records);
            let Some((last, _)) = page.records.last() else { break };
            after = Some(last.clone());
        }
    }
    Ok(threatens_to_fill(garbage, held.bytes, room()))
}
