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
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Healing is stuck if no page has arrived for this long.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// How often a node looks whether its healing is stuck.
const LOOK: Duration = Duration::from_secs(1);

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
        () = watch_progress(upkeep) => return,
    };
    upkeep.is_stuck.store(false, Ordering::Relaxed);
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
        keys += handoff::pull_all(upkeep, &layout, &mut healer.puller, &upkeep.healed).await.keys;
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

/// Finds out whether healing is stuck: no lost segment has enough good copies, or nothing arrives.
async fn watch_progress(upkeep: &Upkeep) {
    let (mut steps, mut moved) = (0, Instant::now());
    loop {
        sleep(LOOK).await;
        let (before, replica) = (steps, upkeep.owner.replica());
        steps = upkeep.healed.steps.load(Ordering::Relaxed);
        if steps > before || replica.is_err() {
            moved = Instant::now();
        }
        let Ok(replica) = replica else { continue };
        let (layout, lost) = (replica.layout(), replica.lost_segments());
        let census = upkeep.ring.location().census(&layout);
        let has_sources = lost.iter().any(|segment| census.can_copy(&layout, *segment));
        let is_stuck = !lost.is_empty() && (!has_sources || moved.elapsed() >= STUCK_AFTER);
        if !upkeep.is_stuck.swap(is_stuck, Ordering::Relaxed) && is_stuck {
            tracing::warn!(
                target: "thrifty::news",
                "healing has {} segments left, and can't go on: it needs their other owners, and free space. \
                 `storectl doctor` says what to do",
                lost.len()
            );
        }
    }
}
