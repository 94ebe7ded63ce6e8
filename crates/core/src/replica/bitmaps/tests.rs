//! What the simulator can't show: threads, nested prefixes, and the number of seeks.

#![allow(clippy::disallowed_methods, reason = "one of these tests needs threads")]

use super::*;
use crate::record::clock::Clock;
use crate::record::{Record, Version};
use crate::replica::SnapshotPage;
use crate::replica::engine::StorageError;
use crate::replica::engine::hooked::{Call, FaultyEngine, Hook, Hooked};
use crate::replica::engine::simulated::SimulatedEngine;
use crate::replica::healing::Lost;
use crate::ring::node::NodeId;
use crate::testing::{member, ring_of};
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
struct Seeks(AtomicUsize);

impl Hook for Seeks {
    fn around<T>(
        &self,
        call: Call<'_>,
        run: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.0.fetch_add(matches!(call, Call::Scan(_)).into(), Ordering::Relaxed);
        run()
    }
}

fn alone<E: Engine>(engine: E) -> Replica<E> {
    Replica::new(NodeId(1), engine, Arc::new(ring_of(1, 1, 64)), Clock::resume(0)).unwrap()
}

fn store(replica: &Replica<impl Engine>, key: &str) {
    let layout = replica.layout();
    let slot = layout.slot(replica.me, layout.segment(key.as_bytes())).unwrap();
    let records = vec![(key.to_owned().into(), Record::tombstone(Version { hlc: 1, node: 1 }))];
    replica.absorb(layout.epoch, slot, SnapshotPage { records, next: None, clock: 0 }).unwrap();
}

/// The segments that are not empty.
fn occupied(replica: &Replica<impl Engine>, prefix: &str) -> BTreeSet<Segment> {
    let empty = replica.empty_segments(replica.layout().epoch, prefix.as_bytes()).unwrap();
    replica.layout().segments.all().filter(|segment| !empty.contains(*segment)).collect()
}

proptest! {
    #[test]
    fn nested_prefixes_have_exactly_the_segments_of_their_keys(
        steps in prop::collection::vec(("[ab]{0,3}", "[abc]{1,4}", 0..MAX_AGE / 4), 0..DENSE),
    ) {
        let replica = alone(SimulatedEngine::new());
        for (done, (_, key, seconds)) in steps.iter().enumerate() {
            (0..*seconds).for_each(|_| replica.age_bitmaps());
            store(&replica, key);
            for (prefix, ..) in &steps[..=done] {
                let keys = steps[..=done].iter().map(|it| &it.1).filter(|key| key.starts_with(prefix));
                let segments: BTreeSet<_> = keys.map(|key| replica.layout().segment(key.as_bytes())).collect();
                prop_assert_eq!(occupied(&replica, prefix), segments);
            }
        }
    }
}

#[test]
fn a_write_in_progress_is_in_old_bitmaps_and_new_ones_wait_for_it() {
    let (replica, barrier) = (alone(FaultyEngine::default()), Arc::new(Barrier::new(2)));
    let segment = BTreeSet::from([replica.layout().segment(b"key")]);
    assert!(occupied(&replica, "k").is_empty());
    replica.engine.hook.barrier.set(barrier.clone()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| store(&replica, "key"));
        barrier.wait();
        let (old, new) = (occupied(&replica, "k"), scope.spawn(|| occupied(&replica, "ke")));
        while replica.writing.try_read().is_ok() && !new.is_finished() {
            std::thread::yield_now();
        }
        let unfinished = replica.cached_empty_segments(replica.layout().epoch, b"ke");
        barrier.wait();
        assert!(unfinished.is_none());
        assert_eq!([&old, &new.join().unwrap()], [&segment; 2]);
    });
}

#[test]
fn only_a_new_or_expired_bitmap_needs_seeks_and_a_dense_one_few() {
    let replica = alone(Hooked::<SimulatedEngine, Seeks>::default());
    let seeks = |prefix| (occupied(&replica, prefix).len(), replica.engine.hook.0.swap(0, Ordering::Relaxed));
    (0..1000).for_each(|number| store(&replica, &format!("dense/{number}")));
    store(&replica, "rare");
    assert_eq!([seeks("dense/"), seeks("rare"), seeks("rare")], [(64, DENSE), (1, 64), (1, 0)]);
    replica.install(Arc::new(Layout { epoch: replica.layout().epoch + 1, ..ring_of(1, 1, 64) }));
    assert_eq!(seeks("rare"), (1, 0));
    (0..MAX_AGE).for_each(|_| replica.age_bitmaps());
    assert_eq!(seeks("rare"), (1, 64));
}

#[test]
fn the_oldest_bitmaps_are_evicted() {
    let (replica, prefix) = (alone(SimulatedEngine::new()), |number| format!("{number:04000}"));
    for number in 0..300 {
        occupied(&replica, &prefix(number));
        replica.age_bitmaps();
    }
    let has = |number| replica.bitmaps().get(prefix(number).as_bytes()).is_some();
    assert_eq!([0, 40, 60, 299].map(has), [false, false, true, true]);
}

#[test]
fn a_segment_is_only_empty_while_the_replica_has_it_whole() {
    let dual = ring_of(1, 1, 8).dual(&[member(2)], &BTreeSet::new()).unwrap();
    let new =
        |id, engine| Replica::new(NodeId(id), engine, Arc::new(dual.clone()), Clock::resume(0)).unwrap();
    let both = [1, 2].map(|id| new(id, SimulatedEngine::new()));
    for (layout, counts) in
        [(dual.clone(), [0, 8]), (dual.read_new(), [0, 4]), (dual.read_new().settled(), [4, 4])]
    {
        both.iter().for_each(|replica| replica.install(Arc::new(layout.clone())));
        assert_eq!(both.each_ref().map(|replica| occupied(replica, "k").len()), counts);
    }

    let (engine, slots) = (SimulatedEngine::new(), dual.slots(NodeId(1)));
    engine.lose(Lost { epoch: 1, slots: slots.iter().copied().collect() });
    let healing = new(1, engine);
    assert_eq!(occupied(&healing, "k").len(), 8);
    healing.healed(&slots[..3]).unwrap();
    assert_eq!(occupied(&healing, "k").len(), 5);

    let unreadable = FaultyEngine::default();
    unreadable.hook.is_unreadable.store(true, Ordering::Relaxed);
    assert_eq!(occupied(&alone(unreadable), "k").len(), 64);
}

#[test]
fn a_scan_of_another_epoch_gets_no_bitmap() {
    let replica = alone(SimulatedEngine::new());
    let own = replica.layout().epoch;
    for epoch in [own, own - 1, own + 1] {
        assert_eq!(replica.empty_segments(epoch, b"k").is_ok(), epoch == own);
        assert_eq!(replica.cached_empty_segments(epoch, b"k").is_some(), epoch == own);
    }
}
