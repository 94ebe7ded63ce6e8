//! Decides whether values have expired, for scans and watches: by the [time of the
//! ring](crate::core::record::wall).
//!
//! A scan takes that time *before* it asks the owners. A later one could call a value expired that was renewed in time,
//! after the owners had answered.
//!
//! A node saves that time before it says that a value has expired. So the value stays expired after a restart, even if
//! clocks are set back meanwhile. One save is enough for all values that have expired by then.

use super::Owner;
use crate::core::record::Record;
use crate::store::error::StoreError;
use std::sync::Arc;

/// The node also saves the time if the last one is older than this, in milliseconds: a minute. If it restarts alone,
/// its values expire late by the time since then, because it knows no other clock.
const SAVED_WITHIN_MS: u64 = 60_000;

impl Owner {
    /// The time for a read that begins now; `None` if this node doesn't know the ring's time yet. The read doesn't wait
    /// for it, because most records never expire.
    pub(in crate::store) fn time_of_read(&self) -> Option<u64> {
        self.ring.location().known_time().map(|time| time.now_ms)
    }

    /// The time that tells which of these records have expired. It is `now_ms`, if their request has a time. It is
    /// durable if any of them has expired.
    pub(in crate::store) async fn time_for(
        self: &Arc<Self>,
        now_ms: Option<u64>,
        records: impl IntoIterator<Item = &Record>,
    ) -> Result<u64, StoreError> {
        let times: Vec<u64> = records.into_iter().filter_map(|record| record.expires_at_ms).collect();
        let now_ms = match now_ms {
            Some(now_ms) => now_ms,
            None if times.is_empty() => 0,
            None => self.ring.location().learn_time().await.now_ms,
        };
        if let Some(at_ms) = times.into_iter().filter(|at_ms| *at_ms <= now_ms).max() {
            self.save_expired(at_ms).await?;
        }
        Ok(now_ms)
    }

    /// The same for records that this node doesn't see. It learns the ring's time first, if it has to.
    pub(in crate::store) async fn time_for_all(self: &Arc<Self>) -> Result<u64, StoreError> {
        self.ring.location().learn_time().await;
        self.saved_time().await
    }

    /// The time by which values have expired. It is durable.
    pub(in crate::store) async fn saved_time(self: &Arc<Self>) -> Result<u64, StoreError> {
        let now_ms = self.ring.location().ring_time().now_ms;
        self.save_expired(now_ms).await?;
        Ok(now_ms)
    }

    /// Saves the ring's time if the last one is old.
    pub(super) async fn save_expired_soon(self: &Arc<Self>) -> Result<(), StoreError> {
        self.save_expired(self.ring.location().ring_time().now_ms.saturating_sub(SAVED_WITHIN_MS)).await
    }

    async fn save_expired(self: &Arc<Self>, at_ms: u64) -> Result<(), StoreError> {
        if !self.ring.location().clocks().must_save(at_ms) {
            return Ok(());
        }
        self.blocking(move |owner| {
            let saved = owner.ring.location().save_expired(at_ms, &*owner.vault);
            saved.map_err(|error| owner.storage_error(&error))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::Version;
    use crate::core::testing::ring_of;
    use crate::location::state::NodeState;
    use crate::store::tests::member_of;

    #[tokio::test]
    async fn the_time_is_saved_before_a_node_says_that_a_value_has_expired() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let value = |expires_at_ms| Record {
            expires_at_ms: Some(expires_at_ms),
            ..Record::value(Version { hlc: 1, node: 1 }, "x")
        };
        let saved = || NodeState::open(store.owner.vault.clone()).unwrap().expired_ms;
        let now_ms = crate::text::now_ms();
        assert!(store.owner.time_for(None, [&value(now_ms + 60_000)]).await.unwrap() >= now_ms);
        assert_eq!(saved(), 0);
        store.owner.time_for(None, [&value(now_ms)]).await.unwrap();
        assert!(saved() >= now_ms);
    }
}
