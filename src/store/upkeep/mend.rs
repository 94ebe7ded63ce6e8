//! Mends values that were damaged on this node's disk: copies them from other owners.
//!
//! The engine checks each value that it reads. Until a damaged one is replaced, this node doesn't answer reads of its
//! key, and the other owners do.

use super::Upkeep;
use super::handoff::PAGE_TIMEOUT;
use crate::core::request::question::{Answer, Ask, Question};
use crate::core::ring::layout::Layout;
use crate::core::ring::token::Slot;
use crate::replica::SnapshotPage;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How often this node looks for damaged values.
const LOOK: Duration = Duration::from_secs(1);

/// Mends damaged values, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    loop {
        tokio::time::sleep(LOOK).await;
        let damaged = upkeep.owner.engine.damaged();
        let Some(layout) = upkeep.ring.location().layout().filter(|_| !damaged.is_empty()) else { continue };
        let mut mended = 0;
        for (slot, key) in damaged {
            mended += u32::from(mend(upkeep, &layout, slot, key).await);
        }
        if mended > 0 {
            let s = if mended == 1 { "" } else { "s" };
            news!("copied {mended} damaged value{s} from other owners");
        }
    }
}

/// Copies a value from the first owner that has it.
async fn mend(upkeep: &Upkeep, layout: &Arc<Layout>, slot: Slot, key: Bytes) -> bool {
    let me = upkeep.ring.me;
    if layout.slot(me, slot.segment) != Some(slot) {
        return false;
    }
    for owner in layout.current_owners(slot.segment).filter(|owner| *owner != me) {
        let question = Question { epoch: layout.epoch, key: key.clone(), ask: Ask::Read };
        let answer = upkeep.links.ask_replica(owner, question, PAGE_TIMEOUT).await;
        let Answer::Record(Some(record)) = answer else { continue };
        let page = SnapshotPage { records: vec![(key.clone(), record)], next: None, clock: 0 };
        let epoch = layout.epoch;
        if upkeep
            .owner
            .with_replica(move |replica| replica.absorb(epoch, slot, page))
            .await
            .is_ok_and(|values| values > 0)
        {
            return true;
        }
    }
    false
}
