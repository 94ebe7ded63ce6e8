//! Healing: how a node gets its segments back after its disk has lost records.
//!
//! The node can't know which records or locks are missing. And without a newer record, an older one may come to light
//! whose tombstone was collected. So it gives up the segments as a whole. They are [`Lost`] until it has copied them
//! again, also after a restart. Meanwhile it is no source for them, and counts in none of their quorums.
//!
//! Every write that the node has acknowledged is also on the other owners of its quorum. So the node reads as many
//! *other* owners as a new owner would, which includes one of every quorum. It does so at a later epoch than the one at
//! which it lost the records. Until then, one of those writes may still be on its way to the others.
//!
//! The node stores new writes meanwhile, without acknowledging them. So it is up to date when it has healed. It may
//! store an old write that its lost tombstone would have refused. That is why it delays all collections: it will get
//! that tombstone from the others.
//!
//! A change of the ring that needs something from the node fails while it heals, and is tried again later.

use super::engine::{Engine, StorageError};
use super::handoff::Puller;
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::request::quorum::majority;
use crate::ring::layout::{Layout, Pull};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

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
        let has_sources = |slot: &Slot| {
            let Pull { sources, need, .. } = layout.pull_again(me, *slot);
            sources.len() >= need
        };
        slots
            .iter()
            .all(has_sources)
            .then(|| Lost { epoch: layout.epoch, slots: slots.into_iter().collect() })
    }
}

impl Layout {
    /// From whom a node copies a slot that it has lost.
    pub fn pull_again(&self, me: NodeId, slot: Slot) -> Pull {
        let owners: Vec<_> = self.current_owners(slot.segment).collect();
        let need = owners.len() + 1 - majority(owners.len());
        let need = need - usize::from(planted(Mutant::HealedFromTooFew) && need > 1);
        Pull { slot, sources: owners.into_iter().filter(|id| *id != me).collect(), need }
    }
}

/// Copies the lost segments of a node. What it has read still counts at later layouts with the same owners.
#[derive(Debug)]
pub struct Healer {
    layout: Arc<Layout>,
    /// Decides whom to ask for what. Its [complete](Puller::completed) slots have [healed](Replica::healed).
    pub puller: Puller,
}

impl Healer {
    /// Whether it goes on at this layout. Otherwise the node needs a new one.
    pub fn fits(&self, layout: &Layout) -> bool {
        let own = &self.layout;
        (own.ring, &own.current, &own.next) == (layout.ring, &layout.current, &layout.next)
            && own.ids().eq(layout.ids())
    }
}

impl<E: Engine> Replica<E> {
    /// What this node still has to copy.
    pub fn lost(&self) -> Arc<Lost> {
        self.lost.load_full()
    }

    /// Whether it has lost a segment that it owns now.
    pub fn is_healing(&self) -> bool {
        self.heals_at(&self.layout())
    }

    /// These segments.
    pub fn lost_segments(&self) -> BTreeSet<Segment> {
        let (lost, layout) = (self.lost(), self.layout());
        let owned = lost.slots.iter().filter(|slot| layout.slot(self.me, slot.segment) == Some(**slot));
        owned.map(|slot| slot.segment).collect()
    }

    fn heals_at(&self, layout: &Layout) -> bool {
        self.lost().slots.iter().any(|slot| layout.slot(self.me, slot.segment) == Some(*slot))
    }

    /// Whether it needs a newer layout before it can heal.
    pub(super) fn waits_to_heal(&self, layout: &Layout) -> bool {
        layout.epoch <= self.lost().epoch && self.heals_at(layout) && !planted(Mutant::HealedAtSameEpoch)
    }

    /// Begins to heal at the installed layout. `None` if nothing is lost, or if it is too early.
    pub fn healer(&self, retry_after: Duration) -> Option<Healer> {
        let (lost, layout) = (self.lost(), self.layout());
        if lost.slots.is_empty() || self.waits_to_heal(&layout) {
            return None;
        }
        let pull = |slot: &Slot| match layout.slot(self.me, slot.segment) == Some(*slot) {
            true => layout.pull_again(self.me, *slot),
            // The node no longer owns it.
            false => Pull { slot: *slot, sources: Vec::new(), need: 0 },
        };
        Some(Healer { puller: Puller::new(lost.slots.iter().map(pull).collect(), retry_after), layout })
    }

    /// Makes what was copied into these slots durable, and serves them again.
    pub fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        if !planted(Mutant::HealedUnsynced) {
            self.sync()?;
        }
        // The notes have nothing of what was lost.
        let stamp = self.clock().last();
        self.notes().raise_horizon(stamp);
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
    use crate::replica::change_log::ChangeLog;
    use crate::replica::engine::simulated::SimulatedEngine;
    use crate::ring::transition::RingChange;
    use crate::testing::ring_of;
    use crate::watch::hint::{Poll, RING_START, Scope};

    const ME: NodeId = NodeId(1);

    /// A replica that has lost everything, at the collecting layout after that.
    fn healing() -> Replica<SimulatedEngine> {
        let layout = ring_of(3, 3, 4);
        let engine = SimulatedEngine::new();
        engine.lose(Lost::all(&layout, ME).unwrap());
        Replica::new(ME, engine, Arc::new(layout.collecting()), Clock::resume(0)).unwrap()
    }

    #[test]
    fn a_node_can_heal_only_if_each_of_its_segments_has_another_owner() {
        let heals = |nodes, replicas| Lost::all(&ring_of(nodes, replicas, 8), ME).is_some();
        assert_eq!([heals(1, 3), heals(3, 1), heals(2, 3), heals(5, 2)], [false, false, true, true]);
    }

    #[test]
    fn a_node_heals_only_at_an_epoch_at_which_no_write_with_its_old_answer_can_succeed() {
        let layout = Arc::new(ring_of(3, 3, 4));
        let engine = SimulatedEngine::new();
        engine.lose(Lost::all(&layout, ME).unwrap());
        let replica = Replica::new(ME, engine, layout.clone(), Clock::resume(0)).unwrap();
        let heals = || replica.healer(Duration::ZERO).is_some();
        assert_eq!((heals(), replica.needs_layout()), (false, Some((layout.epoch, RingChange::Renew))));
        plant(Some(Mutant::HealedAtSameEpoch));
        assert!(heals(), "this test would not notice the mistake");
        plant(None);
        replica.install(Arc::new(layout.collecting()));
        assert_eq!((heals(), replica.needs_layout()), (true, None));
    }

    #[test]
    fn no_tombstone_is_collected_while_an_owner_heals() {
        let replica = healing();
        let collects = || replica.collects_at(replica.layout().epoch).is_ok();
        assert!(!collects());
        plant(Some(Mutant::CollectedWhileHealing));
        assert!(collects(), "this test would not notice the mistake");
        plant(None);
    }

    #[test]
    fn a_watch_gets_no_listing_of_a_lost_segment() {
        let replica = healing();
        *replica.change_log() = Some(ChangeLog::new(1, 1000));
        let poll =
            Poll { scope: Scope::Prefix("".into()), from: None, list_after: Some(RING_START), waits: false };
        std::assert_matches!(replica.hints(&poll, 1000), Err(Refusal::Lost(_)));
    }
}
