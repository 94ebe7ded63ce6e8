//! Serves a node that [collects garbage](crate::core::upkeep::collection), which may be this one.

use super::Upkeep;
use crate::core::replica::Replica;
use crate::core::replica::collection::{DeadKeys, unless_written};
use crate::core::ring::token::{Epoch, Segment};
use crate::store::error::StoreError;

impl Upkeep {
    /// Says for each of these records whether this node holds that version durably, and would remove it.
    pub(in crate::store) async fn confirm_garbage(
        &self,
        epoch: Epoch,
        segment: Segment,
        dead: DeadKeys,
    ) -> Result<Vec<bool>, StoreError> {
        let now = self.owner.saved_time().await?;
        let asked = dead.clone();
        let held =
            self.owner.with_replica(move |replica| replica.confirm(epoch, segment, &asked, now)).await?;
        // If the disk loses these records, the clock must still be above them.
        self.owner.cover_clock().await?;
        let written = self.requests.written(dead.iter().map(|(key, _)| key.clone()).collect()).await;
        let written = written.ok_or_else(|| StoreError::unavailable("this node has stopped"))?;
        Ok(unless_written(&dead, held, |key| written.contains(key)))
    }

    /// Removes these records. Fails unless the node has installed the collecting layout of this epoch. Without records,
    /// only that is checked.
    pub(in crate::store) async fn forget_garbage(
        &self,
        epoch: Epoch,
        garbage: Option<(Segment, DeadKeys)>,
    ) -> Result<(), StoreError> {
        // After a restart, the node sets its clock by the records it finds. The mark has to replace those that are
        // removed.
        self.owner.cover_clock().await?;
        let forget = move |replica: &Replica<_>| match garbage {
            Some((segment, dead)) => replica.forget(epoch, segment, &dead),
            None => replica.collects_at(epoch),
        };
        self.owner.with_replica(forget).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::coordinator::{Operation, Request};
    use crate::core::record::clock::{Clock, at_ms};
    use crate::core::record::{Record, Version};
    use crate::core::replica::SnapshotPage;
    use crate::core::replica::collection::Found;
    use crate::core::request::change::{Change, Edit};
    use crate::core::request::quorum::Consistency;
    use crate::core::ring::node::NodeId;
    use crate::core::testing::ring_of;
    use crate::core::upkeep::collection;
    use crate::location::access::Access;
    use crate::location::state::NodeState;
    use crate::store::tests::member_of;
    use bytes::Bytes;
    use std::sync::Arc;
    use std::time::Duration;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_node_looks_for_garbage_soon_after_its_start() {
        let ring = ring_of(1, 1, 4);
        let store = member_of(ring.clone()).await;
        let (key, segment) = (Bytes::from("k"), ring.segment(b"k"));
        let tombstone = Record::tombstone(Version { hlc: at_ms(1), node: 1 });
        let page = SnapshotPage { records: vec![(key, tombstone)], next: None, clock: 0 };
        let slot = ring.slot(NodeId(1), segment).unwrap();
        store.owner.replica().unwrap().absorb(ring.epoch, slot, page).unwrap();
        let mut found = store.upkeep.found.subscribe();
        let (began, every) = (Instant::now(), store.ring.location().collect_every());
        let upkeep = store.upkeep.clone();
        tokio::spawn(async move { collection::run(&*upkeep).await });
        let what = found.wait_for(|(_, found)| *found != Found::Nothing).await.unwrap().1;
        assert_eq!(what, Found::All);
        assert!((every / 10..every / 5).contains(&began.elapsed()), "after {:?}", began.elapsed());
    }

    #[tokio::test]
    async fn a_node_confirms_no_tombstone_of_a_key_that_it_is_writing() {
        // The other owners don't answer, so the write goes on.
        let ring = ring_of(3, 3, 4);
        let store = member_of(ring.clone()).await;
        let (key, segment) = (Bytes::from("k"), ring.segment(b"k"));
        let version = Version { hlc: at_ms(1), node: 2 };
        let page =
            SnapshotPage { records: vec![(key.clone(), Record::tombstone(version))], next: None, clock: 0 };
        store
            .owner
            .replica()
            .unwrap()
            .absorb(ring.epoch, ring.slot(NodeId(1), segment).unwrap(), page)
            .unwrap();
        let confirm = || store.upkeep.confirm_garbage(ring.epoch, segment, vec![(key.clone(), version)]);
        assert_eq!(confirm().await.unwrap(), [true]);
        // This node's own copy stays as it is, because its disk is full.
        store.owner.replica().unwrap().set_exhausted(true);
        let delete = Operation::Change(Change { condition: None, edit: Edit::Delete });
        let delete = Request::new(key.clone(), delete, Consistency::Quorum);
        let delete = Request { coordinate_here: true, ..delete };
        let mut writing = Box::pin(store.requests.carry_out(delete, Duration::from_secs(60), &Access::FULL));
        assert!(futures_util::poll!(&mut writing).is_pending());
        assert_eq!(confirm().await.unwrap(), [false]);
        assert_eq!(
            store.owner.engine.head(ring.slot(NodeId(1), segment).unwrap(), &key).unwrap().unwrap().version,
            version
        );
    }

    #[tokio::test]
    async fn the_clock_stays_above_a_removed_record_after_a_restart() {
        let ring = ring_of(1, 1, 4);
        let store = member_of(ring.clone()).await;
        let (key, segment) = (Bytes::from("k"), ring.segment(b"k"));
        let slot = ring.slot(NodeId(1), segment).unwrap();
        // The version is from a coordinator whose clock is an hour ahead.
        let version = Version { hlc: at_ms(store.ring.location().clocks().now_ms() + 3_600_000), node: 2 };
        let page =
            SnapshotPage { records: vec![(key.clone(), Record::tombstone(version))], next: None, clock: 0 };
        store.owner.replica().unwrap().absorb(ring.epoch, slot, page).unwrap();
        store.owner.replica().unwrap().install(Arc::new(ring.collecting()));
        let garbage = (segment, vec![(key, version)]);
        let early = store.upkeep.forget_garbage(ring.epoch, Some(garbage.clone())).await.unwrap_err();
        std::assert_matches!(early, StoreError::Impossible(_), "{early}");
        assert_eq!(store.owner.engine.stats(slot).records, 1);
        store.upkeep.forget_garbage(ring.epoch + 1, Some(garbage)).await.unwrap();
        assert_eq!(store.owner.engine.stats(slot).records, 0);
        let mark = NodeState::open(store.owner.vault.clone()).unwrap().clock_mark;
        assert!(Clock::resume(mark).tick(0) > Some(version.hlc), "a write after a restart would be older");
    }
}
