//! How the tails of the [logs](crate::sets) drain behind a barrier.
//!
//! An acknowledged write may be only in the tails of a majority, and a snapshot has only the engine. So a segment is
//! **spoiled** if a tail had one of its keys, or if one was appended or copied behind the barrier. A snapshot doesn't
//! count for such a segment. A committed entry is on a majority, so any majority of the other snapshots has it.
//!
//! No promise depends on the rest, which only keeps segments from being spoiled:
//!
//! 1. The first request raises the barrier. The node then starts no write, but goes on committing.
//! 2. The backup asks all nodes again, round after round. Each request renews the barrier, up to a limit.
//! 3. A node takes its snapshot when its tails have been empty since the request before. If a late entry spoils that
//!    snapshot, the node drops it and waits again.

use super::{BARRIER, Priority, Shelf, SnapshotAnswer, SnapshotId};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::Engine;
use crate::replica::{Refusal, Replica};
use crate::ring::node::{Moment, RingId};
use crate::ring::token::{Epoch, Segment};
use crate::sets::{Body, Input, Operation};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

/// The longest time for which a node waits for its tails, beyond [`DRAIN_ROUND_TRIPS`]. It is enough for some syncs of
/// a slow disk, and a quarter of the default timeout of requests.
const MAX_DRAIN: Duration = Duration::from_millis(500);

/// A commit, its notice, and two requests of the backup.
const DRAIN_ROUND_TRIPS: u32 = 4;

/// The most snapshots behind one barrier. Each makes a disk flush its memtable.
const MAX_SNAPSHOTS: u32 = 3;

/// What has happened behind a barrier.
pub(super) struct Drain {
    id: SnapshotId,
    /// From then on, no request renews the barrier.
    until: Moment,
    /// How many snapshots it has taken.
    snapshots: u32,
    /// The segments that are spoiled since the snapshot, or else since the last request.
    spoiled: BTreeSet<Segment>,
}

/// Whether the sets must not get this input while their replica [pauses writes](Replica::pauses_writes). These are the
/// requests that append records, and the answers that bring copies.
pub fn waits_for_barrier<T>(input: &Input<T>) -> bool {
    match input {
        Input::Request(_, request) => match &request.operation {
            Operation::Write { .. } | Operation::Offer(..) => true,
            Operation::Replace(replacement) => replacement.record.is_some(),
            Operation::Read | Operation::Inspect(_) | Operation::Peek | Operation::ReadAlone => false,
            // It changes no segment.
            Operation::Defer(..) => false,
        },
        Input::Message(_, message) => matches!(message.body, Body::Fetched(_) | Body::Tombstones(_)),
        _ => false,
    }
}

impl<E: Engine> Replica<E> {
    /// Whether a barrier is raised. It never blocks.
    ///
    /// The driver of the sets then keeps the inputs back that [wait for it](waits_for_barrier), and passes on all
    /// others. It should also tick about every millisecond. Followers learn of the last commit at a tick, and nothing
    /// wakes the driver when the barrier is lifted.
    pub fn pauses_writes(&self, now: Moment) -> bool {
        self.barrier_until().is_some_and(|until| now < until)
    }

    /// Answers one of the requests to raise a barrier.
    pub(super) fn drain(
        &self,
        at: (RingId, Epoch),
        id: SnapshotId,
        priority: Priority,
        round_trip: Duration,
        now: Moment,
    ) -> Result<SnapshotAnswer, Refusal> {
        let mut raised = self.shelf.raised()?;
        let known = self.shelf.drain().as_ref().filter(|drain| drain.id == id).map(|drain| drain.until);
        let until = known.unwrap_or(now + MAX_DRAIN + DRAIN_ROUND_TRIPS * round_trip);
        if known.is_none() {
            self.admit_barrier(priority, raised.as_ref().map(|(kept, _)| kept), now)?;
            *raised = None;
            *self.shelf.drain() = Some(Drain { id, until, snapshots: 0, spoiled: BTreeSet::new() });
        }
        let barrier_until = now.min(until) + BARRIER + 2 * round_trip;
        self.shelf.barrier_until.store(barrier_until.as_micros() as u64, Ordering::SeqCst);

        let _no_writes = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let mut guard = self.shelf.drain();
        let drain = guard.as_mut().expect("only a holder of `raised` ends it");
        let is_quiet = known.is_some() && drain.spoiled.is_empty();
        let waits = !is_quiet && now < until && drain.snapshots < MAX_SNAPSHOTS;
        if raised.is_some() && !waits {
            return Ok(SnapshotAnswer::Raised(id));
        }
        drain.spoiled = self.segments_to_drain();
        if waits {
            *raised = None;
            return Ok(SnapshotAnswer::Done);
        }
        drain.snapshots += 1;
        drop(guard);
        *raised = Some(self.take_snapshot(at, id, priority, now)?);
        Ok(SnapshotAnswer::Raised(id))
    }

    fn segments_to_drain(&self) -> BTreeSet<Segment> {
        if planted(Mutant::SnapshotIgnoresTail) {
            return BTreeSet::new();
        }
        let in_tails = self.segments_in_tails(&[]);
        self.layout().segments.all().filter(|segment| in_tails.contains(*segment)).collect()
    }
}

impl Shelf {
    /// Notes the segments that the sets are about to change. The caller holds the replica's lock.
    pub(in crate::replica) fn note_changes(&self, segments: impl Iterator<Item = Segment>) {
        if planted(Mutant::ChangeBehindBarrierCounted) {
            return;
        }
        if let Some(drain) = &mut *self.drain() {
            drain.spoiled.extend(segments);
        }
    }

    /// Returns the segments that are spoiled. The caller has locked `raised`.
    pub(super) fn end_drain(&self) -> BTreeSet<Segment> {
        self.drain().take().map(|drain| drain.spoiled).unwrap_or_default()
    }

    fn drain(&self) -> MutexGuard<'_, Option<Drain>> {
        self.drain.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
