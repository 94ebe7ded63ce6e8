//! Healing on the network: copies the segments that this node's disk has lost from their other owners.
//!
//! [`core::replica::healing`](crate::core::replica::healing) decides when that may begin, and whom to ask. The pages
//! travel as in a [handoff](super::handoff).

use super::Upkeep;
use super::handoff::{self, Clients, RETRY_AFTER};
use crate::core::replica::handoff::SEGMENTS_PER_REQUEST;
use crate::core::replica::healing::Healer;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Segment;
use crate::location::Progress;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// If no segment has healed for this long, the log says so. The time doubles with each such line.
const SAY_AFTER: Duration = Duration::from_secs(30);

/// How often a node without space looks whether it can delete its damaged files.
const LOOK_FOR_SPACE: Duration = Duration::from_secs(1);

/// Heals, if anything is lost.
pub(super) async fn run(upkeep: &Upkeep) {
    if upkeep.owner.engine.lost().slots.is_empty() {
        return;
    }
    let began = Instant::now();
    let keys = tokio::select! {
        keys = heal(upkeep) => keys,
        () = explain_waiting(upkeep) => return,
    };
    let s = if keys == 1 { "" } else { "s" };
    news!("healed: copied {keys} key{s} from the other owners in {:.1?}", began.elapsed());
}

/// Returns how many keys it has copied.
async fn heal(upkeep: &Upkeep) -> u64 {
    let (mut healer, mut keys) = (None::<Healer>, 0);
    while !upkeep.owner.engine.lost().slots.is_empty() {
        sleep(RETRY_AFTER).await;
        let Ok(replica) = upkeep.owner.replica() else { continue };
        // Its pages are asked for at this layout, which is not older than that of the healer.
        healer = healer.or_else(|| replica.healer(RETRY_AFTER));
        let layout = replica.layout();
        healer.take_if(|healer| !healer.fits(&layout));
        let Some(healer) = &mut healer else { continue };
        keys += handoff::pull_all(upkeep, &layout, &mut healer.puller, &Progress::default()).await.keys;
        if replica.is_full() {
            make_space(upkeep, &layout).await;
            sleep(LOOK_FOR_SPACE).await;
        }
    }
    keys
}

/// Deletes the damaged files, if enough other owners have each lost segment whole.
async fn make_space(upkeep: &Upkeep, layout: &Layout) {
    let lost = upkeep.owner.engine.lost();
    let mut lacking = BTreeMap::new();
    let mut shared = BTreeMap::<NodeId, Vec<Segment>>::new();
    for pull in lost.slots.iter().map(|slot| layout.pull_again(upkeep.ring.me, *slot)) {
        lacking.insert(pull.slot.segment, pull.need);
        pull.sources.into_iter().for_each(|source| shared.entry(source).or_default().push(pull.slot.segment));
    }
    let mut clients = Clients::default();
    for (source, segments) in shared {
        for some in segments.chunks(SEGMENTS_PER_REQUEST) {
            // An owner that has lost one of them refuses to compare.
            if handoff::differing(upkeep, layout, &mut clients, source, some.to_vec()).await.is_err() {
                break;
            }
            some.iter()
                .for_each(|it| _ = lacking.entry(*it).and_modify(|need| *need = need.saturating_sub(1)));
        }
    }
    if lacking.values().all(|need| *need == 0) {
        let deleted = upkeep.owner.with_replica(|replica| Ok(replica.engine().delete_damaged_files()?)).await;
        if let Ok(true) = deleted {
            news!("deleted the damaged files to free space: the other owners have all their keys");
        }
    }
}

async fn explain_waiting(upkeep: &Upkeep) {
    let (left, mut pause) = (|| upkeep.owner.engine.lost().slots.len(), SAY_AFTER);
    loop {
        let before = left();
        sleep(pause).await;
        if left() == before {
            news!(
                "healing has {before} segments left, and needs their other owners: see `storectl status`. If those \
                 have lost their data too, start with --salvage to go on with what can be read here"
            );
            pause *= 2;
        }
    }
}
