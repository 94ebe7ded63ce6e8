//! Healing: how a node gets its segments back after its disk has lost records.
//!
//! The node can't know which records are missing. And without a newer record, an older one may come to light whose
//! tombstone was collected. So it gives up the segments as a whole. They are [`Lost`] until the [sets](crate::sets) have
//! copied them again, also after a restart. Meanwhile the replica answers nothing about them.

use super::engine::{Engine, StorageError};
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The slots of an engine that may lack records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lost {
    /// The epoch that the node had installed when it lost them.
    pub epoch: Epoch,
    /// Those that it has not copied again yet.
    pub slots: BTreeSet<Slot>,
}

impl Lost {
    /// All slots of a node. `None` if it could not get them back, because it is the only owner of a segment.
    pub fn all(layout: &Layout, me: NodeId) -> Option<Lost> {
        let slots = layout.slots(me);
        let has_others = |slot: &Slot| layout.current_owners(slot.segment).any(|id| id != me);
        slots.iter().all(has_others).then(|| Lost { epoch: layout.epoch, slots: slots.into_iter().collect() })
    }
}

impl<E: Engine> Replica<E> {
    /// What this node still has to copy.
    pub fn lost(&self) -> Arc<Lost> {
        self.lost.load_full()
    }

    /// The segments of these slots.
    pub fn lost_segments(&self) -> BTreeSet<Segment> {
        self.lost().slots.iter().map(|slot| slot.segment).collect()
    }

    /// Whether it has lost a segment that it owns now.
    pub fn is_healing(&self) -> bool {
        !self.lost().slots.is_empty()
    }

    /// Makes what was copied into these slots durable, and serves them again.
    pub fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        if !planted(Mutant::HealedUnsynced) {
            self.sync()?;
        }
        self.engine.healed(slots)?;
        self.update_lost();
        self.bitmaps().clear();
        Ok(())
    }

    /// Fails if this slot is lost. To be called before the slot is read.
    pub(super) fn check_whole(&self, slot: Slot) -> Result<Slot, Refusal> {
        let is_lost = self.lost.load().slots.contains(&slot) && !planted(Mutant::LostSegmentSent);
        if is_lost { Err(Refusal::Lost(slot.segment)) } else { Ok(slot) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::plant;
    use crate::record::clock::Clock;
    use crate::replica::Wanted;
    use crate::replica::change_log::ChangeLog;
    use crate::replica::digest::Digest;
    use crate::replica::engine::simulated::SimulatedEngine;
    use crate::testing::ring_of;
    use crate::watch::hint::{Poll, RING_START, Scope};

    const ME: NodeId = NodeId(1);

    #[test]
    fn a_node_can_heal_only_if_each_of_its_segments_has_another_owner() {
        let heals = |nodes, replicas| Lost::all(&ring_of(nodes, replicas, 8), ME).is_some();
        assert_eq!([heals(1, 3), heals(3, 1), heals(2, 3), heals(5, 2)], [false, false, true, true]);
    }

    #[test]
    fn a_node_sends_no_segment_that_it_has_lost_or_whose_layout_it_lacks() {
        for (mutant, is_lost, later) in
            [(Mutant::LostSegmentSent, true, 0), (Mutant::SnapshotBeforeInstall, false, 1)]
        {
            let (layout, engine) = (ring_of(3, 3, 4), SimulatedEngine::new());
            if is_lost {
                engine.lose(Lost::all(&layout, ME).unwrap());
            }
            let epoch = layout.epoch + later;
            let replica = Replica::new(ME, engine, Arc::new(layout), Clock::resume(0)).unwrap();
            let wanted = Wanted { segment: Segment(0), digest: Digest(1), missing: None };
            let sends = || replica.page_for(epoch, &wanted, None, 1000).is_ok();
            assert!(!sends(), "{mutant:?}");
            plant(Some(mutant));
            assert!(sends(), "{mutant:?}");
            plant(None);
        }
    }

    #[test]
    fn a_watch_gets_no_listing_of_a_lost_segment() {
        let layout = ring_of(3, 3, 4);
        let engine = SimulatedEngine::new();
        engine.lose(Lost::all(&layout, ME).unwrap());
        let replica = Replica::new(ME, engine, Arc::new(layout), Clock::resume(0)).unwrap();
        *replica.change_log() = Some(ChangeLog::new(1, 1000));
        let poll =
            Poll { scope: Scope::Prefix("".into()), from: None, list_after: Some(RING_START), waits: false };
        std::assert_matches!(replica.hints(&poll, 1000), Err(Refusal::Lost(_)));
    }
}
