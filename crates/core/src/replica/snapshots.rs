//! A replica's part in a [backup](crate::backup): it takes a snapshot behind a barrier, and serves it to the tool.
//!
//! While a barrier is raised, the node holds writes back, and the tails of its logs drain. `draining` has that part. No
//! promise depends on it: a snapshot doesn't count for the segments that change before the barrier is lifted, and not at
//! all after another layout. So a driver that is late or forgets a kind of write only makes an attempt fail.
//!
//! A barrier delays the writes of all clients, and a snapshot takes space. So those of users have a lower [`Priority`]:
//! their rate is limited, they never replace an administrator's, and they are dropped first when space is short.

mod draining;

pub use draining::waits_for_barrier;

use super::digest::Digest;
use super::engine::{Engine, Snapshot, StorageError};
use super::healing::Lost;
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::request::question::{ScanPage, Stretch};
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId, RingId};
use crate::ring::token::{Epoch, Segment, Slot};
use bytes::Bytes;
use draining::Drain;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

/// The longest time for which a barrier holds writes back, beyond two round trips of the ring. The request to lift it
/// needs one. It is far below the timeouts of requests and locks.
pub const BARRIER: Duration = Duration::from_millis(50);

/// A snapshot is dropped if its tool has not used it for this long, because the tool may be gone.
pub const KEPT_FOR: Duration = Duration::from_secs(600);

/// The same for one whose barrier was never lifted.
const AWAITS_LIFTING_FOR: Duration = Duration::from_secs(10);

/// The most snapshots of each [`Priority`]. A further one replaces the one that has been unused longest, or has to wait
/// while all are in use.
const MAX_KEPT: usize = 8;

/// A snapshot is in use for this long after a request for it. A backup retries for longer than that.
const IN_USE_FOR: Duration = Duration::from_secs(2);

/// All users together get one barrier in this time, on average. Even slow barriers then leave writes most of the time.
const USER_BARRIER_INTERVAL: Duration = Duration::from_millis(500);

/// How many barriers they get in a row after a pause, so that a script with some exports doesn't wait.
const USER_BARRIER_BURST: u32 = 20;

/// If so many segments in a row have records with a prefix, few others can be empty. That saves the other seeks.
const DENSE: usize = 16;

/// For whom a snapshot is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// A client with limited rights.
    User,
    /// An administrator, or any client of a ring without TLS.
    Admin,
}

/// Names a snapshot among all that its node ever takes. It is random, and all snapshots of one moment have
/// the same.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SnapshotId(pub u64);

/// What a backup asks of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotAsk {
    /// Only answer.
    Ping,
    /// Raise a barrier and take a snapshot, if this layout is installed. The replica answers [`SnapshotAnswer::Done`]
    /// until its tails have drained, and has to be asked again with the same id.
    Raise(RingId, Epoch, Priority),
    /// Lift the barrier. If the layout has changed behind it, this fails and drops the snapshot.
    Lift(SnapshotId),
    /// Return the digests of the snapshot. A segment without any record with this prefix may count as empty.
    Digests(SnapshotId, Bytes),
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
    /// The digests of all segments that the node had, apart from those that are lost or spoiled.
    Digests(Vec<(Segment, Digest)>),
    /// The records.
    Page(ScanPage),
}

/// The snapshots of a replica.
#[derive(Default)]
pub(super) struct Shelf {
    /// How often a layout was installed, or the logs were opened.
    changes: AtomicU64,
    /// When the barrier runs out, in microseconds of the steady clock; 0 if there is none.
    barrier_until: AtomicU64,
    /// The snapshot behind the last barrier, and the number of changes before it. Locked while one is taken.
    raised: Mutex<Option<(Kept, u64)>>,
    /// What has happened behind the last barrier. Locked after `raised`, and never for long.
    drain: Mutex<Option<Drain>>,
    kept: Mutex<Vec<Kept>>,
    /// When users will have their whole burst of barriers again, in microseconds of the steady clock.
    burst_restored_at: AtomicU64,
}

#[derive(Clone)]
struct Kept {
    id: SnapshotId,
    priority: Priority,
    snapshot: Arc<dyn Snapshot>,
    layout: Arc<Layout>,
    lost: Arc<Lost>,
    /// The segments that had a record in the tail of a log, or have changed behind the barrier.
    spoiled: Arc<BTreeSet<Segment>>,
    used_at: Moment,
}

impl Kept {
    /// The slot of a segment that the node had, unless it is lost or spoiled.
    fn slot(&self, me: NodeId, segment: Segment) -> Option<Slot> {
        if self.spoiled.contains(&segment) {
            return None;
        }
        let is_whole = |slot: &Slot| !self.lost.slots.contains(slot) || planted(Mutant::LostSegmentSaved);
        self.layout.slot(me, segment).filter(is_whole)
    }

    fn is_in_use(&self, now: Moment) -> bool {
        now < self.used_at + IN_USE_FOR
    }

    /// See [`SnapshotAsk::Digests`].
    fn digests(&self, me: NodeId, prefix: &[u8]) -> Result<Vec<(Segment, Digest)>, StorageError> {
        let mut digests = Vec::new();
        let mut in_a_row = 0;
        for slot in self.layout.segments.all().filter_map(|segment| self.slot(me, segment)) {
            let mut digest = self.snapshot.digest(slot)?;
            if !prefix.is_empty() && in_a_row < DENSE {
                in_a_row += 1;
                if self.snapshot.page(slot, prefix, Bound::Included(prefix), 0)?.records.is_empty() {
                    digest = Digest::default();
                    in_a_row = 0;
                }
            }
            digests.push((slot.segment, digest));
        }
        Ok(digests)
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

/// The position of the snapshot that a new one would replace.
fn next_replaced(all: &[Kept], priority: Priority) -> Option<usize> {
    let same = (0..all.len()).filter(|at| all[*at].priority == priority);
    if same.clone().count() < MAX_KEPT {
        return None;
    }
    same.min_by_key(|at| all[*at].used_at)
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
        let mut raised = self.raised()?;
        let (kept, changes) = raised
            .take_if(|(kept, _)| kept.id == id)
            .ok_or_else(|| no_snapshot("another backup has replaced its snapshot"))?;
        let spoiled = Arc::new(self.end_drain());
        drop(raised);
        let has_lasted = self.changes.load(Ordering::SeqCst) == changes;
        self.barrier_until.store(0, Ordering::SeqCst);
        if !has_lasted && !planted(Mutant::BrokenBarrierCounted) {
            return Err(no_snapshot("the ring has just changed"));
        }
        let mut all = self.kept();
        let _freed_without_the_lock = next_replaced(&all, kept.priority).map(|at| all.remove(at));
        all.push(Kept { used_at: now, spoiled, ..kept });
        drop(all);
        Ok(())
    }

    /// Fails if a new snapshot has to wait. The caller has locked `raised`, which is the `unlifted` snapshot.
    fn admit(&self, priority: Priority, unlifted: Option<&Kept>, now: Moment) -> Result<(), Refusal> {
        let all = self.kept();
        if next_replaced(&all, priority).is_some_and(|at| all[at].is_in_use(now)) {
            return Err(no_snapshot("too many backups and exports are running"));
        }
        if priority == Priority::Admin {
            return Ok(());
        }
        if unlifted.is_some_and(|kept| kept.priority == Priority::Admin && kept.is_in_use(now)) {
            return Err(no_snapshot("it is taking a snapshot for another backup"));
        }
        let restored_at = Moment::from_micros(self.burst_restored_at.load(Ordering::SeqCst));
        let restored_at = restored_at.max(now) + USER_BARRIER_INTERVAL;
        if restored_at > now + USER_BARRIER_INTERVAL * USER_BARRIER_BURST {
            return Err(no_snapshot("users have asked for too many snapshots in the last seconds"));
        }
        self.burst_restored_at.store(restored_at.as_micros() as u64, Ordering::SeqCst);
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
    /// Answers a backup. `fresh` is the id for a new snapshot, and `round_trip` is the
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
            SnapshotAsk::Raise(ring, epoch, priority) => {
                self.drain((*ring, *epoch), fresh, *priority, round_trip, now)
            }
            SnapshotAsk::Lift(id) => self.shelf.lift(*id, now).map(|()| SnapshotAnswer::Done),
            SnapshotAsk::Digests(id, prefix) => {
                Ok(SnapshotAnswer::Digests(self.shelf.used(*id, now)?.digests(self.me, prefix)?))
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

    /// When the barrier runs out, unless it is lifted before.
    fn barrier_until(&self) -> Option<Moment> {
        let micros = self.shelf.barrier_until.load(Ordering::SeqCst);
        (micros > 0).then(|| Moment::from_micros(micros))
    }

    /// Drops the snapshots whose tools seem to be gone. To be called now and then.
    pub fn drop_unused_snapshots(&self, now: Moment) {
        self.shelf.drop_if(|kept| now >= kept.used_at + KEPT_FOR);
        if let Ok(mut raised) = self.shelf.raised()
            && raised.take_if(|(kept, _)| now >= kept.used_at + AWAITS_LIFTING_FOR).is_some()
        {
            self.shelf.barrier_until.store(0, Ordering::SeqCst);
        }
        if let Ok(raised) = self.shelf.raised()
            && raised.is_none()
            && !self.pauses_writes(now)
        {
            self.shelf.end_drain();
        }
    }

    /// Drops the snapshots that take space, because it is short: those of users, or else those of administrators.
    /// Returns whether there were any. It frees them under a lock, so a second caller finds their space free.
    pub fn drop_large_snapshots(&self) -> bool {
        let mut all = self.shelf.kept();
        for priority in [Priority::User, Priority::Admin] {
            let is_large = |kept: &Kept| kept.priority == priority && kept.snapshot.takes_space();
            // A node that has answered too late is never asked to lift its barrier.
            let unlifted = self
                .shelf
                .raised()
                .is_ok_and(|mut raised| raised.take_if(|(kept, _)| is_large(kept)).is_some());
            if all.extract_if(.., |kept| is_large(kept)).count() > 0 || unlifted {
                return true;
            }
        }
        false
    }

    /// Fails if a new barrier has to wait. The caller has locked `raised`, which is the `unlifted` snapshot.
    fn admit_barrier(&self, priority: Priority, unlifted: Option<&Kept>, now: Moment) -> Result<(), Refusal> {
        // One barrier must not prolong another, or writes could wait for ever.
        if self.pauses_writes(now) {
            return Err(no_snapshot("it is taking a snapshot for another backup"));
        }
        if self.is_exhausted() {
            return Err(no_snapshot("its disk is full"));
        }
        self.shelf.admit(priority, unlifted, now)
    }

    /// The caller keeps writes out.
    fn take_snapshot(
        &self,
        at: (RingId, Epoch),
        id: SnapshotId,
        priority: Priority,
        now: Moment,
    ) -> Result<(Kept, u64), Refusal> {
        let layout = self.layout();
        if (layout.ring, layout.epoch) != at && !planted(Mutant::SnapshotAtAnyEpoch) {
            return Err(no_snapshot("the ring has just changed"));
        }
        let kept = Kept {
            id,
            priority,
            layout,
            lost: self.lost.load_full(),
            spoiled: Arc::default(),
            snapshot: self.engine.snapshot()?,
            used_at: now,
        };
        Ok((kept, self.shelf.changes.load(Ordering::SeqCst)))
    }

    fn snapshot_page(&self, kept: &Kept, stretch: &Stretch) -> Result<ScanPage, Refusal> {
        let Stretch { segment, prefix, after, max_bytes, .. } = stretch;
        let slot = kept.slot(self.me, *segment).ok_or(Refusal::NotHeld(*segment))?;
        let from = if after < prefix { Bound::Included(&prefix[..]) } else { Bound::Excluded(&after[..]) };
        let page = match planted(Mutant::LiveRecordsSaved) {
            true => self.engine.snapshot()?.page(slot, prefix, from, *max_bytes)?,
            false => kept.snapshot.page(slot, prefix, from, *max_bytes)?,
        };
        for (key, record) in &page.records {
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
    fn raises_for(replica: &Tested, priority: Priority, now: Moment) -> bool {
        let raise = SnapshotAsk::Raise(replica.layout().ring, replica.layout().epoch, priority);
        // The second request finds that the tails have stayed empty.
        does(replica, raise.clone(), now) && does(replica, raise, now)
    }

    fn raises(replica: &Tested, now: Moment) -> bool {
        raises_for(replica, Priority::Admin, now)
    }

    fn takes(replica: &Tested, priority: Priority, ms: u64) -> bool {
        let now = Moment::from_millis(ms);
        raises_for(replica, priority, now) && does(replica, SnapshotAsk::Lift(SnapshotId(ms)), now)
    }

    fn kept(replica: &Tested) -> Vec<u64> {
        replica.shelf.kept().iter().map(|kept| kept.id.0).collect()
    }

    fn write(replica: &Tested) {
        let records = vec![("k".into(), Record::value(Version { hlc: 1, node: 1 }, "v"))];
        let page = SnapshotPage { records, next: None, clock: 0 };
        replica.absorb(replica.layout().epoch, replica.layout().slots(NodeId(1))[0], page).unwrap();
    }

    #[test]
    fn a_write_behind_a_barrier_spoils_its_segment_and_a_layout_the_snapshot() {
        let counted_segments = |meanwhile: fn(&Tested)| {
            let replica = replica();
            assert!(raises(&replica, T0));
            meanwhile(&replica);
            let has_lasted = does(&replica, SnapshotAsk::Lift(SnapshotId(0)), T0 + 10 * BARRIER);
            assert_eq!(replica.barrier_until(), None);
            let kept = replica.shelf.used(SnapshotId(0), T0).ok();
            assert_eq!(kept.is_some(), has_lasted);
            kept.map(|kept| kept.digests(NodeId(1), b"").unwrap().len())
        };
        assert_eq!(counted_segments(|_| ()), Some(1));
        assert_eq!(counted_segments(write), Some(0));
        let install = |replica: &Tested| {
            replica.install(Arc::new(Layout { epoch: replica.layout().epoch + 1, ..ring_of(1, 1, 1) }));
        };
        assert_eq!(counted_segments(install), None);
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
        let left = || kept(&replica);
        assert!((0..MAX_KEPT as u64).all(|ms| takes(&replica, Priority::Admin, ms)));
        assert!(!takes(&replica, Priority::Admin, 1_000), "all are in use");
        assert!(takes(&replica, Priority::Admin, 3_000));
        assert_eq!(left(), [1, 2, 3, 4, 5, 6, 7, 3_000]);
        assert!(does(&replica, SnapshotAsk::Digests(SnapshotId(2), Bytes::new()), KEPT_FOR));
        replica.drop_unused_snapshots(KEPT_FOR + Moment::from_secs(3));
        assert!(!replica.drop_large_snapshots());
        assert_eq!(left(), [2]);
        write(&replica);
        assert!(replica.drop_large_snapshots() && left().is_empty());
        assert!(raises(&replica, KEPT_FOR));
        write(&replica);
        assert!(replica.drop_large_snapshots() && !replica.drop_large_snapshots());
    }

    #[test]
    fn snapshots_of_users_never_displace_that_of_an_administrator() {
        let replica = replica();
        assert!(raises(&replica, T0));
        assert!(!takes(&replica, Priority::User, 1_000), "its barrier may still be lifted");
        assert!(does(&replica, SnapshotAsk::Lift(SnapshotId(0)), Moment::from_secs(1)));
        assert!((2..100).all(|second| takes(&replica, Priority::User, 1_000 * second)));
        assert_eq!(kept(&replica).len(), 1 + MAX_KEPT);
        write(&replica);
        assert!(replica.drop_large_snapshots());
        assert_eq!(kept(&replica), [0]);
    }

    #[test]
    fn only_the_barriers_of_users_are_limited_in_rate() {
        let in_a_minute = |priority| {
            let replica = replica();
            let takes_and_drops = |ms: &u64| {
                takes(&replica, priority, *ms) && does(&replica, SnapshotAsk::Drop(SnapshotId(*ms)), T0)
            };
            (0..=60_000).step_by(10).filter(takes_and_drops).count()
        };
        assert_eq!(in_a_minute(Priority::Admin), 6_001);
        assert_eq!(in_a_minute(Priority::User), 120 + USER_BARRIER_BURST as usize);
    }
}
