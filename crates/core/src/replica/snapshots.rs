//! A replica's part in a [backup](crate::backup): it takes a snapshot behind a barrier, and serves it to the tool.
//!
//! While a barrier is raised, the replica's driver holds writes back, see [`Replica::barrier_until`]. No promise depends
//! on that: the replica counts all changes of its records and its layout, and drops the snapshot if there was one before
//! the barrier is lifted. So a driver that is late or forgets a kind of write only makes an attempt fail.

use super::digest::Digest;
use super::engine::{Engine, Snapshot, StorageError};
use super::healing::Lost;
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::request::question::{ScanPage, Stretch};
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId, RingId};
use crate::ring::token::{Epoch, Segment, Slot};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

/// The longest time for which a barrier holds writes back, beyond two round trips of the ring. The request to lift it
/// needs one. It is far below the timeouts of requests and locks.
pub const BARRIER: Duration = Duration::from_millis(50);

/// How much longer a barrier holds back the pages of handoff and repair. No client waits for these, and a node that
/// copies is often too busy to lift its barrier in time.
const COPIES_WAIT: Duration = Duration::from_secs(1);

/// A snapshot is dropped if its tool has not used it for this long, because the tool may be gone.
pub const KEPT_FOR: Duration = Duration::from_secs(600);

/// The same for one whose barrier was never lifted.
const AWAITS_LIFTING_FOR: Duration = Duration::from_secs(10);

/// The most snapshots of a node. A further one replaces the one that has been unused longest.
const MOST_KEPT: usize = 4;

/// Names a snapshot among all that its node ever takes. It is random, and chosen by that node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotId(pub u64);

/// What a backup asks of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotAsk {
    /// Only answer.
    Ping,
    /// Raise a barrier and take a snapshot, if this layout is installed.
    Raise(RingId, Epoch),
    /// Lift the barrier. If anything has changed behind it, this fails and drops the snapshot.
    Lift(SnapshotId),
    /// Return the digests of the snapshot.
    Digests(SnapshotId),
    /// Return a page of it, forwards and with values.
    Page(SnapshotId, Stretch),
    /// Drop it.
    Drop(SnapshotId),
}

/// The answer to a [`SnapshotAsk`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotAnswer {
    /// It is done.
    Done,
    /// The barrier is raised, and this is its snapshot.
    Raised(SnapshotId),
    /// The digests of all segments that the node had and had not lost.
    Digests(Vec<(Segment, Digest)>),
    /// The records, without their locks.
    Page(ScanPage),
}

/// The snapshots of a replica.
#[derive(Default)]
pub(super) struct Shelf {
    /// How often writes or layouts have passed the replica's lock.
    changes: AtomicU64,
    /// When the barrier runs out, in microseconds of the steady clock; 0 if there is none.
    barrier_until: AtomicU64,
    /// The snapshot behind the last barrier, and the number of changes before it. Locked while one is taken.
    raised: Mutex<Option<(Kept, u64)>>,
    kept: Mutex<Vec<Kept>>,
}

#[derive(Clone)]
struct Kept {
    id: SnapshotId,
    snapshot: Arc<dyn Snapshot>,
    layout: Arc<Layout>,
    lost: Arc<Lost>,
    used_at: Moment,
}

impl Kept {
    /// The slot of a segment that the node had, and had not lost.
    fn slot(&self, me: NodeId, segment: Segment) -> Option<Slot> {
        let is_whole = |slot: &Slot| !self.lost.slots.contains(slot) || planted(Mutant::LostSegmentSaved);
        self.layout.slot(me, segment).filter(is_whole)
    }
}

impl std::fmt::Debug for Shelf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shelf").finish_non_exhaustive()
    }
}

fn no_snapshot(why: &'static str) -> Refusal {
    StorageError::NoSnapshot { why }.into()
}

impl Shelf {
    /// The caller holds the replica's lock, and has not made the change yet.
    pub(super) fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    fn kept(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Never waits, because a snapshot that is being taken may wait for a disk that hangs.
    fn raised(&self) -> Result<MutexGuard<'_, Option<(Kept, u64)>>, Refusal> {
        match self.raised.try_lock() {
            Ok(raised) => Ok(raised),
            Err(TryLockError::Poisoned(raised)) => Ok(raised.into_inner()),
            Err(TryLockError::WouldBlock) => Err(no_snapshot("it is taking a snapshot for another backup")),
        }
    }

    fn lift(&self, id: SnapshotId, now: Moment) -> Result<(), Refusal> {
        let raised = self.raised()?.take_if(|(kept, _)| kept.id == id);
        let (kept, changes) =
            raised.ok_or_else(|| no_snapshot("another backup has replaced its snapshot"))?;
        let has_lasted = self.changes.load(Ordering::SeqCst) == changes;
        self.barrier_until.store(0, Ordering::SeqCst);
        if !has_lasted && !planted(Mutant::BrokenBarrierCounted) {
            return Err(no_snapshot("the nodes answer each other too slowly, so it had to go on writing"));
        }
        let mut all = self.kept();
        all.push(Kept { used_at: now, ..kept });
        all.sort_by_key(|kept| kept.used_at);
        let _freed_without_the_lock = (all.len() > MOST_KEPT).then(|| all.remove(0));
        drop(all);
        Ok(())
    }

    fn used(&self, id: SnapshotId, now: Moment) -> Result<Kept, Refusal> {
        let mut all = self.kept();
        let kept = all.iter_mut().find(|kept| kept.id == id);
        let kept = kept.ok_or_else(|| {
            no_snapshot("its snapshot is gone, after a restart, for lack of space, or for other backups")
        })?;
        kept.used_at = now;
        Ok(kept.clone())
    }

    fn drop_if(&self, is_dropped: impl Fn(&Kept) -> bool) {
        self.kept().retain(|kept| !is_dropped(kept));
    }
}

impl<E: Engine> Replica<E> {
    /// Answers a backup. `fresh` is a random id for a new snapshot, and `round_trip` is the
    /// [ring's](crate::ring::census::Topology::round_trip). May wait for the disk.
    pub fn answer_backup(
        &self,
        ask: &SnapshotAsk,
        fresh: SnapshotId,
        round_trip: Duration,
        now: Moment,
    ) -> Result<SnapshotAnswer, Refusal> {
        match ask {
            SnapshotAsk::Ping => Ok(SnapshotAnswer::Done),
            SnapshotAsk::Raise(ring, epoch) => {
                let until = now + BARRIER + 2 * round_trip;
                self.raise((*ring, *epoch), fresh, now, until).map(|()| SnapshotAnswer::Raised(fresh))
            }
            SnapshotAsk::Lift(id) => self.shelf.lift(*id, now).map(|()| SnapshotAnswer::Done),
            SnapshotAsk::Digests(id) => {
                let kept = self.shelf.used(*id, now)?;
                let slots = kept.layout.segments.all().filter_map(|segment| kept.slot(self.me, segment));
                let digests = slots.map(|slot| Ok((slot.segment, kept.snapshot.digest(slot)?)));
                Ok(SnapshotAnswer::Digests(digests.collect::<Result<_, StorageError>>()?))
            }
            SnapshotAsk::Page(id, stretch) => {
                self.snapshot_page(&self.shelf.used(*id, now)?, stretch).map(SnapshotAnswer::Page)
            }
            SnapshotAsk::Drop(id) => {
                self.shelf.drop_if(|kept| kept.id == *id);
                Ok(SnapshotAnswer::Done)
            }
        }
    }

    /// Until when the driver should hold back all that changes records, unless the barrier is lifted before.
    pub fn barrier_until(&self) -> Option<Moment> {
        let micros = self.shelf.barrier_until.load(Ordering::SeqCst);
        (micros > 0).then(|| Moment::from_micros(micros))
    }

    /// Until when the driver should hold back each page that it would [absorb](Replica::absorb), if that is after `now`.
    pub fn copies_wait_until(&self, now: Moment) -> Option<Moment> {
        self.barrier_until().map(|until| until + COPIES_WAIT).filter(|until| now < *until)
    }

    /// Drops the snapshots whose tools seem to be gone. To be called now and then.
    pub fn drop_unused_snapshots(&self, now: Moment) {
        self.shelf.drop_if(|kept| now >= kept.used_at + KEPT_FOR);
        if let Ok(mut raised) = self.shelf.raised()
            && raised.take_if(|(kept, _)| now >= kept.used_at + AWAITS_LIFTING_FOR).is_some()
        {
            self.shelf.barrier_until.store(0, Ordering::SeqCst);
        }
    }

    /// Drops the snapshots that take space, because it is short. Returns whether there were any. It frees them under a
    /// lock, so a second caller finds their space free.
    pub fn drop_large_snapshots(&self) -> bool {
        // A node that has answered too late is never asked to lift its barrier.
        let takes_space = |(kept, _): &mut (Kept, u64)| kept.snapshot.takes_space();
        let mut all = self.shelf.kept();
        let unlifted = self.shelf.raised().is_ok_and(|mut raised| raised.take_if(takes_space).is_some());
        all.extract_if(.., |kept| kept.snapshot.takes_space()).count() > 0 || unlifted
    }

    fn raise(&self, at: (RingId, Epoch), id: SnapshotId, now: Moment, until: Moment) -> Result<(), Refusal> {
        let mut raised = self.shelf.raised()?;
        // One barrier must not prolong another, or writes could wait for ever.
        if self.barrier_until().is_some_and(|until| now < until) {
            return Err(no_snapshot("it is taking a snapshot for another backup"));
        }
        if self.is_exhausted() {
            return Err(no_snapshot("its disk is full"));
        }
        self.shelf.barrier_until.store(until.as_micros() as u64, Ordering::SeqCst);
        let taken = self.take_snapshot(at, id, now);
        *raised = Some(taken.inspect_err(|_| self.shelf.barrier_until.store(0, Ordering::SeqCst))?);
        Ok(())
    }

    fn take_snapshot(
        &self,
        at: (RingId, Epoch),
        id: SnapshotId,
        now: Moment,
    ) -> Result<(Kept, u64), Refusal> {
        let _no_writes = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let layout = self.layout();
        if (layout.ring, layout.epoch) != at && !planted(Mutant::SnapshotAtAnyEpoch) {
            return Err(no_snapshot("the ring has just changed"));
        }
        let kept =
            Kept { id, layout, lost: self.lost.load_full(), snapshot: self.engine.snapshot()?, used_at: now };
        Ok((kept, self.shelf.changes.load(Ordering::SeqCst)))
    }

    fn snapshot_page(&self, kept: &Kept, stretch: &Stretch) -> Result<ScanPage, Refusal> {
        let Stretch { segment, prefix, after, max_bytes, .. } = stretch;
        let slot = kept.slot(self.me, *segment).ok_or(Refusal::NotHeld(*segment))?;
        let from = if after < prefix { Bound::Included(&prefix[..]) } else { Bound::Excluded(&after[..]) };
        let mut page = match planted(Mutant::LiveRecordsSaved) {
            true => self.engine.snapshot()?.scan(slot, from, *max_bytes)?,
            false => kept.snapshot.scan(slot, from, *max_bytes)?,
        };
        page.last |= page.records.last().is_some_and(|(key, _)| !key.starts_with(prefix));
        page.records.retain(|(key, _)| key.starts_with(prefix));
        for (key, record) in &mut page.records {
            record.promised = None;
            if record.is_lost() {
                // The engine lists the damage that its own reads find, and the node then mends it.
                self.engine.get(slot, key)?;
            }
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::clock::Clock;
    use crate::record::{Record, Version};
    use crate::replica::SnapshotPage;
    use crate::replica::engine::memory::MemoryEngine;
    use crate::request::question::{Ask, Question};
    use crate::ring::layout::Layout;
    use crate::ring::node::NodeId;
    use crate::testing::ring_of;

    type Tested = Replica<MemoryEngine>;

    const T0: Moment = Moment::ZERO;

    fn replica() -> Tested {
        Replica::new(NodeId(1), MemoryEngine::new(), Arc::new(ring_of(1, 1, 1)), Clock::resume(0)).unwrap()
    }

    fn does(replica: &Tested, ask: SnapshotAsk, now: Moment) -> bool {
        replica.answer_backup(&ask, SnapshotId(now.as_millis() as u64), Duration::ZERO, now).is_ok()
    }

    /// The id of its snapshot is the time in milliseconds.
    fn raises(replica: &Tested, now: Moment) -> bool {
        does(replica, SnapshotAsk::Raise(replica.layout().ring, replica.layout().epoch), now)
    }

    fn write(replica: &Tested) {
        let ask = Ask::Write(Record::value(Version { hlc: 1, node: 1 }, "v").into());
        replica.handle(&[Question::new(replica.layout().epoch, "k", ask)]).unwrap();
    }

    #[test]
    fn a_barrier_lasts_until_anything_changes() {
        let lasts = |meanwhile: fn(&Tested)| {
            let replica = replica();
            assert!(raises(&replica, T0));
            meanwhile(&replica);
            let has_lasted = does(&replica, SnapshotAsk::Lift(SnapshotId(0)), T0 + 10 * BARRIER);
            assert_eq!(replica.barrier_until(), None);
            assert_eq!(does(&replica, SnapshotAsk::Digests(SnapshotId(0)), T0), has_lasted);
            has_lasted
        };
        assert!(lasts(|_| ()));
        assert!(!lasts(write));
        assert!(!lasts(|replica| {
            let (layout, page) =
                (replica.layout(), SnapshotPage { records: Vec::new(), next: None, clock: 0 });
            replica.absorb(layout.epoch, layout.slots(NodeId(1))[0], page).unwrap();
        }));
        assert!(!lasts(|replica| {
            replica.install(Arc::new(Layout { epoch: replica.layout().epoch + 1, ..ring_of(1, 1, 1) }));
        }));
    }

    #[test]
    fn a_second_barrier_does_not_prolong_the_first() {
        let replica = replica();
        assert!(raises(&replica, T0) && !raises(&replica, T0 + BARRIER / 2));
        assert_eq!(replica.barrier_until(), Some(T0 + BARRIER));
        assert!(raises(&replica, T0 + BARRIER));
        assert!(!does(&replica, SnapshotAsk::Lift(SnapshotId(0)), T0 + BARRIER));
    }

    #[test]
    fn snapshots_are_dropped_if_they_are_too_many_or_unused_or_take_space() {
        let replica = replica();
        let left = || Vec::from_iter(replica.shelf.kept().iter().map(|kept| kept.id.0));
        for ms in 0..=MOST_KEPT as u64 {
            let now = Moment::from_millis(ms);
            assert!(raises(&replica, now) && does(&replica, SnapshotAsk::Lift(SnapshotId(ms)), now));
        }
        assert_eq!(left(), [1, 2, 3, 4]);
        assert!(does(&replica, SnapshotAsk::Digests(SnapshotId(2)), KEPT_FOR));
        replica.drop_unused_snapshots(KEPT_FOR + Moment::from_secs(1));
        assert!(!replica.drop_large_snapshots());
        assert_eq!(left(), [2]);
        write(&replica);
        assert!(replica.drop_large_snapshots() && left().is_empty());
        assert!(raises(&replica, KEPT_FOR));
        write(&replica);
        assert!(replica.drop_large_snapshots() && !replica.drop_large_snapshots());
    }
}
