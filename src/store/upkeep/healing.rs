//! [Heals](heal) if this node's disk has lost segments, and tells operators how that goes.

use super::Upkeep;
use crate::core::upkeep::{Driver, heal};
use crate::text::counted;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Healing is stuck if no page has arrived for this long.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// How often a node looks whether its healing is stuck.
const LOOK: Duration = Duration::from_secs(1);

pub(super) async fn run(upkeep: &Upkeep) {
    if upkeep.replica().lost().slots.is_empty() {
        return;
    }
    let began = Instant::now();
    let keys = tokio::select! {
        keys = heal::heal(upkeep, &upkeep.healed) => keys,
        () = watch_progress(upkeep) => return,
    };
    upkeep.is_stuck.store(false, Ordering::Relaxed);
    news!("healed: copied {} from the other owners in {:.1?}", counted(keys, "key"), began.elapsed());
}

/// Finds out whether healing is stuck: no lost segment has enough good copies, or nothing arrives.
async fn watch_progress(upkeep: &Upkeep) {
    let (mut steps, mut moved) = (0, Instant::now());
    loop {
        sleep(LOOK).await;
        if std::mem::replace(&mut steps, upkeep.healed.steps.load(Ordering::Relaxed)) < steps {
            moved = Instant::now();
        }
        let (layout, lost) = (upkeep.replica().layout(), upkeep.replica().lost_segments());
        let census = upkeep.census(&layout);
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
