//! Copies the segments that this node's disk has lost from their other owners.
//!
//! [`healing`](crate::replica::healing) explains when that may begin, and whom to ask.

use super::pull::{differing, pull_all};
use super::{Driver, Event, Progress, sleep};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::Engine;
use crate::replica::handoff::SEGMENTS_PER_REQUEST;
use crate::replica::healing::Healer;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::Segment;
use std::collections::BTreeMap;

/// Ends when no segment is lost any more. Returns how many keys it has copied.
pub async fn heal(node: &impl Driver, progress: &Progress) -> u64 {
    let (replica, settings) = (node.replica(), node.settings());
    let (mut healer, mut keys) = (None::<Healer>, 0);
    while !replica.lost().slots.is_empty() {
        sleep(node, settings.retry_after).await;
        // Its pages are asked for at this layout, which is not older than that of the healer.
        healer = healer.or_else(|| replica.healer(settings.retry_after));
        let layout = replica.layout();
        healer.take_if(|healer| !healer.fits(&layout));
        let Some(healer) = &mut healer else { continue };
        keys += pull_all(node, &layout, &mut healer.puller, progress).await.keys;
        if replica.is_full() {
            make_space(node, &layout).await;
            sleep(node, settings.look_every).await;
        }
    }
    keys
}

/// Deletes the damaged files, if enough other owners have each lost segment whole.
async fn make_space(node: &impl Driver, layout: &Layout) {
    let (me, lost) = (node.replica().id(), node.replica().lost());
    let mut lacking = BTreeMap::new();
    let mut shared = BTreeMap::<NodeId, Vec<Segment>>::new();
    for slot in &lost.slots {
        let pull = layout.pull_again(me, *slot);
        lacking.insert(slot.segment, pull.need);
        pull.sources.into_iter().for_each(|source| shared.entry(source).or_default().push(slot.segment));
    }
    for (source, segments) in shared {
        for some in segments.chunks(SEGMENTS_PER_REQUEST) {
            // An owner that has lost one of them refuses to compare.
            if differing(node, layout, source, some.to_vec()).await.is_err() {
                break;
            }
            for segment in some {
                lacking.entry(*segment).and_modify(|need| *need = need.saturating_sub(1));
            }
        }
    }
    if lacking.values().all(|need| *need == 0) || planted(Mutant::DamagedFilesDeletedEarly) {
        let deleted = node.with_replica(|replica| Ok(replica.engine().delete_damaged_files()?)).await;
        if let Ok(true) = deleted {
            node.report(Event::DamagedFilesDeleted);
        }
    }
}
