//! Tells operators how it goes while the sets copy the segments that this node's disk has lost.

use super::Upkeep;
use crate::core::upkeep::Driver;
use crate::text::counted;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Healing is stuck if nothing has arrived for this long.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// The same while too few good copies are up. One of them may still be enough, if it has missed no write.
const STUCK_WITHOUT_SOURCES_AFTER: Duration = Duration::from_secs(2);

/// How often a node looks how far it has come.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Ends when no segment is lost any more.
pub(super) async fn run(upkeep: &Upkeep) {
    let replica = upkeep.replica();
    if !replica.is_healing() {
        return;
    }
    let began = Instant::now();
    let mut moved = began;
    while replica.is_healing() {
        let fetched = upkeep.owner.executor.fetched.load(Ordering::Relaxed);
        if upkeep.healing_steps.swap(fetched, Ordering::Relaxed) < fetched {
            moved = Instant::now();
        }
        note_if_stuck(upkeep, moved.elapsed());
        sleep(LOOK_EVERY).await;
    }
    upkeep.is_stuck.store(false, Ordering::Relaxed);
    let keys = counted(replica.copied_keys(), "key");
    news!("healed: copied {keys} from the other owners in {:.1?}", began.elapsed());
}

/// `idle` is the time since anything has arrived.
fn note_if_stuck(upkeep: &Upkeep, idle: Duration) {
    let layout = upkeep.replica().layout();
    let lost = upkeep.replica().lost_segments();
    let has_sources = || {
        let census = upkeep.census(&layout);
        lost.iter().any(|segment| census.can_copy(&layout, *segment))
    };
    let is_stuck = idle >= STUCK_AFTER || (idle >= STUCK_WITHOUT_SOURCES_AFTER && !has_sources());
    if !upkeep.is_stuck.swap(is_stuck, Ordering::Relaxed) && is_stuck {
        tracing::warn!(
            target: "thrifty::news",
            "healing has {} segments left, and can't go on: it needs their other owners, and free space. \
             `storectl doctor` says what to do",
            lost.len()
        );
    }
}
