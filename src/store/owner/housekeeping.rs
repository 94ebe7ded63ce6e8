//! The owner's work in the background: it watches the disk and the clock, and frees space while it is full.

use super::Owner;
use crate::core::ring::node::NodeId;
use crate::store::blocking;
use crate::store::commit::disk_watchdog;
use std::sync::Arc;
use std::time::Duration;

/// How often the node saves the clock's mark if needed, and checks the disk and its free space.
const CHECK: Duration = Duration::from_secs(1);

/// How often the engine deletes files that it no longer needs, while values are refused. This is often, because each
/// compaction leaves some files, and deletes are refused too if they fill the disk.
const DELETE_FILES: Duration = Duration::from_secs(1);

/// In one of this many rounds, the engine frees the space of deleted keys instead. This is seldom, because it rewrites
/// all data that is left.
const RECLAIM_EVERY: u32 = 10;

impl Owner {
    /// Does all this for as long as the node runs.
    pub(in crate::store) async fn run(self: &Arc<Self>) {
        let watch_engine = async {
            self.storage_error(&disk_watchdog::death(&self.engine, self.ring.location().every(CHECK)).await)
        };
        tokio::join!(watch_engine, self.watch_disk(), self.maintain(), self.reclaim());
    }

    /// Logs when the disk hangs. Separate from [`Owner::maintain`], which may itself wait for the disk.
    async fn watch_disk(&self) {
        let mut every = self.ring.location().every(CHECK);
        loop {
            every.tick().await;
            if let Ok(committer) = self.committer() {
                committer.watchdog().look(&self.space);
            }
        }
    }

    /// Checks the wall clock, saves the clock's mark early, drops old snapshots and bitmaps, and checks the free space.
    async fn maintain(self: &Arc<Self>) {
        let mut every = self.ring.location().every(CHECK);
        loop {
            every.tick().await;
            let Ok(committer) = self.committer() else { continue };
            let (clocks, layout) = (self.ring.location().clocks(), self.ring.location().layout());
            let others: Vec<NodeId> =
                layout.iter().flat_map(|it| it.ids()).filter(|id| *id != self.ring.me).collect();
            clocks.review(committer.replica().clock().last(), &others);
            if let Err(error) = committer.cover_clock_ahead(clocks.now_ms()).await {
                committer.fail(&error);
            }
            let _reported = self.save_expired_soon().await;
            let (space, replica) = (self.space.clone(), committer.replica().clone());
            let now = committer.now();
            // On a network disk, even reading the free space may take long.
            blocking::run(move || {
                replica.drop_unused_snapshots(now);
                replica.age_bitmaps();
                space.look(&replica);
            })
            .await;
        }
    }

    /// While values are refused, makes the engine free the space of unneeded files and deleted keys.
    async fn reclaim(self: &Arc<Self>) {
        for round in (1..=RECLAIM_EVERY).cycle() {
            self.ring.location().pause(DELETE_FILES).await;
            if self.is_full() {
                self.make_space_to_heal().await;
            }
            let Some(free) = self.is_full().then(|| self.space.free_bytes()).flatten() else { continue };
            // Leaves a quarter of the free space for writes that come meanwhile.
            let free = free / 4 * 3;
            let given_back = self.blocking(move |owner| {
                Ok(match round {
                    RECLAIM_EVERY => owner.engine.reclaim(free),
                    _ => owner.engine.delete_unneeded_files(free),
                })
            });
            // The log already says that the disk is full.
            if let Ok(Err(error)) = given_back.await
                && !error.lacks_space()
            {
                tracing::warn!(%error, "could not free disk space that the engine doesn't need");
            }
        }
    }
}
