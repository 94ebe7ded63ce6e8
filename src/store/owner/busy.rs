//! Notices that clients wait for this node, so that backups give way to them.
//!
//! Its own clients wait in its queue. Those of other nodes wait for its commits.

use super::Owner;
use crate::core::ring::node::Moment;
use crate::core::upkeep;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A node counts as busy for this long after a client has waited.
const LATELY: Duration = Duration::from_secs(1);

impl Owner {
    /// A request has waited in this node's queue.
    pub(in crate::store) fn note_wait(&self, now: Moment) {
        self.busy_until_ms.store((now + LATELY).as_millis() as u64, Ordering::Relaxed);
    }

    fn is_busy(&self) -> bool {
        self.ring.now() < Moment::from_millis(self.busy_until_ms.load(Ordering::Relaxed))
            || self.committer().is_ok_and(|committer| committer.watchdog().was_slow_within(LATELY))
    }

    /// Reads a page. Then it pauses, if this node is busy.
    pub(super) async fn giving_way<T>(&self, read: impl Future<Output = T>) -> T {
        let began = self.ring.now();
        let page = read.await;
        if self.is_busy() {
            tokio::time::sleep(upkeep::pause_after(self.ring.now().saturating_sub(began))).await;
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test(start_paused = true)]
    async fn a_page_is_followed_by_a_pause_only_while_clients_wait() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let (owner, read) = (&store.owner, Duration::from_millis(100));
        let page_takes = async || {
            let began = owner.ring.now();
            owner.giving_way(tokio::time::sleep(read)).await;
            owner.ring.now() - began
        };
        assert!(page_takes().await < 2 * read);
        owner.note_wait(owner.ring.now());
        assert!(page_takes().await >= 4 * read);
        tokio::time::sleep(LATELY).await;
        assert!(page_takes().await < 2 * read);
    }
}
