//! Collects garbage: removes tombstones and expired records once they are no longer needed.
//! [`core::replica::collection`](crate::core::replica::collection) explains when that is.
//!
//! The core's [`Collector`] decides what to ask and what to remove. This module starts one regularly, and sends its
//! questions.

use super::Upkeep;
use super::handoff::{Client, Clients};
use crate::core::coordinator::Operation;
use crate::core::record::Record;
use crate::core::replica::collection::{
    CollectionResult, CollectionTask, Collector, DeadKeys, Found, unless_written,
};
use crate::core::ring::layout::{Layout, Phase};
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::token::{Epoch, Segment};
use crate::core::ring::transition::{COLLECTIONS, FIRST_COLLECTION};
use crate::replica::Replica;
use crate::storage::engine::SlotStats;
use crate::store::error::StoreError;
use crate::store::owner::segments;
use crate::wire::convert::{self, id_bytes};
use crate::wire::store::{ConfirmGarbageRequest, ForgetGarbageRequest, Garbage};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

/// How often a node checks whether there is something to do, and the pause after a question failed.
const LOOK: Duration = Duration::from_millis(500);

/// The most bytes a second that a node reads to find garbage, so that its clients hardly notice.
const BYTES_PER_SECOND: f64 = 64e6;

/// The most memory for garbage that is found and not yet removed. After it is removed, the node looks for the rest.
/// With keys of 20 bytes, that is 13,000 a second.
const LIST_BYTES: usize = 64 << 20;

/// A node whose data has grown by half since the last search doesn't wait for its turn, if that is at least this much.
/// So values that expire soon take little more space than the others.
const LEAST_GROWTH: u64 = 256 << 20;

/// Nor does a node wait that has at least this many new tombstones, if they are a sixteenth of its records. Each scan
/// has to read them.
const MANY_TOMBSTONES: u64 = 10_000;

/// How often a node checks how much its data has grown.
const COMPARE: Duration = Duration::from_secs(10);

/// The timeout of a call, which includes an fsync.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Collects garbage regularly, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    let mut tick = tokio::time::interval(LOOK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let every = upkeep.ring.location().collect_every();
    let mut collector: Option<Collector> = None;
    let (mut earliest, mut next) = (Instant::now(), Instant::now() + every / FIRST_COLLECTION);
    let (mut held_before, mut grown, mut compares) = (None, false, Instant::now());
    loop {
        tick.tick().await;
        let Some(layout) = upkeep.ring.location().layout() else { continue };
        // A restarted node has its data from the beginning.
        let before = held_before.get_or_insert_with(|| held(upkeep));
        if Instant::now() >= compares {
            (grown, compares) = (has_grown(&held(upkeep), before), Instant::now() + COMPARE);
        }
        // Garbage should be removed soon then.
        let urgent = grown || upkeep.owner.is_full();
        if let Some(waiting) = &mut collector {
            carry_on(upkeep, waiting).await;
        } else {
            let up = |id| upkeep.ring.location().liveness(id) == Liveness::Up;
            let due = if urgent { earliest } else { next };
            if Instant::now() < due || layout.phase != Phase::Stable || !layout.ids().all(up) {
                continue;
            }
            let look = Collector::look(upkeep.ring.me, layout, LIST_BYTES);
            carry_on(upkeep, collector.insert(look)).await;
            (earliest, next) = (Instant::now() + every / COLLECTIONS, Instant::now() + every);
        }
        if let Some(waiting) = &collector {
            let found = match waiting.found() {
                Found::All if urgent => Found::Full,
                found => found,
            };
            upkeep.found.send_replace((waiting.layout().epoch, found));
        }
        let Some(keys) = collector.take_if(|c| c.forgotten().is_some()).and_then(|c| c.forgotten()) else {
            continue;
        };
        held_before = Some(held(upkeep));
        if keys > 0 {
            let s = if keys == 1 { "" } else { "s" };
            news!("forgot {keys} deleted or expired key{s}");
        }
    }
}

/// The counts of all records of this node, with those that have expired.
fn held(upkeep: &Upkeep) -> SlotStats {
    upkeep.owner.replica().map(|replica| replica.totals()).unwrap_or_default()
}

/// Whether the node has much more data or many more tombstones than after the last search.
fn has_grown(now: &SlotStats, before: &SlotStats) -> bool {
    let tombstones = |held: &SlotStats| held.records - held.keys;
    now.bytes > before.bytes + (before.bytes / 2).max(LEAST_GROWTH)
        || tombstones(now) >= tombstones(before) + (now.records / 16).max(MANY_TOMBSTONES)
}

/// Sends the collector's questions and gives it the answers, until it has no more questions for now. It learns of new
/// layouts in between.
async fn carry_on(upkeep: &Upkeep, collector: &mut Collector) {
    let mut clients = Clients::default();
    loop {
        if let Some(layout) = upkeep.ring.location().layout() {
            collector.installed(layout);
        }
        let layout = collector.layout();
        let asked = collector.tasks().into_iter().map(|task| {
            let client = match &task {
                CollectionTask::Confirm(node, ..)
                | CollectionTask::Installed(node)
                | CollectionTask::Forget(node, ..) => clients.of(&upkeep.ring, *node),
                CollectionTask::Page(..) | CollectionTask::Unlock(_) | CollectionTask::Sweep(_) => {
                    Err(StoreError::Internal("this question is for this node itself".into()))
                }
            };
            answer(upkeep, layout, client, task)
        });
        let asked: Vec<_> = asked.collect();
        if asked.is_empty() {
            return;
        }
        let answers = futures_util::future::join_all(asked).await;
        let failed = answers.contains(&CollectionResult::Failed);
        collector.answered(answers);
        if failed {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Sends one question, and returns its answer.
async fn answer(
    upkeep: &Upkeep,
    layout: &Layout,
    client: Result<Client, StoreError>,
    task: CollectionTask,
) -> CollectionResult {
    let answer = match task {
        CollectionTask::Page(segment, after) => page(upkeep, layout, segment, after).await,
        CollectionTask::Unlock(key) => {
            upkeep.requests.clean_up(key, Operation::Unlock).await;
            Ok(CollectionResult::Done)
        }
        CollectionTask::Sweep(key) => {
            upkeep.requests.clean_up(key, Operation::Sweep).await;
            Ok(CollectionResult::Done)
        }
        CollectionTask::Confirm(owner, segment, dead) => {
            confirm(upkeep, layout, client, owner, segment, dead).await
        }
        CollectionTask::Installed(member) => forget(upkeep, layout, client, member, None).await,
        CollectionTask::Forget(owner, segment, dead) => {
            forget(upkeep, layout, client, owner, Some(convert::garbage_to(segment, &dead))).await
        }
    };
    answer.unwrap_or_else(|error| {
        tracing::debug!(%error, "a question about garbage failed");
        CollectionResult::Failed
    })
}

/// Reads a page of this node's records, at the speed that [`BYTES_PER_SECOND`] allows.
async fn page(
    upkeep: &Upkeep,
    layout: &Layout,
    segment: Segment,
    after: Option<Bytes>,
) -> Result<CollectionResult, StoreError> {
    let began = Instant::now();
    let page = segments::outline(&upkeep.owner, layout.epoch, segment, after).await?;
    // The records of a page are read from the tree, together with their small values.
    let read: usize = page.records.iter().map(|(key, _)| key.len() + size_of::<Record>()).sum();
    tokio::time::sleep_until(began + Duration::from_secs_f64(read as f64 / BYTES_PER_SECOND)).await;
    Ok(CollectionResult::Page(page.records, upkeep.ring.location().ring_time().now_ms))
}

/// Asks an owner, which may be this node, which of these records it holds.
async fn confirm(
    upkeep: &Upkeep,
    layout: &Layout,
    client: Result<Client, StoreError>,
    owner: NodeId,
    segment: Segment,
    dead: DeadKeys,
) -> Result<CollectionResult, StoreError> {
    let me = upkeep.ring.me;
    if owner == me {
        return upkeep.confirm_garbage(layout.epoch, segment, dead).await.map(CollectionResult::Held);
    }
    let request = ConfirmGarbageRequest {
        epoch: layout.epoch,
        ring_id: id_bytes(layout.ring.0),
        from: id_bytes(me.0),
        to: id_bytes(owner.0),
        garbage: Some(convert::garbage_to(segment, &dead)),
    };
    Ok(CollectionResult::Held(client?.confirm_garbage(in_time(request)).await?.into_inner().held))
}

/// Makes a node, which may be this one, remove records.
async fn forget(
    upkeep: &Upkeep,
    layout: &Layout,
    client: Result<Client, StoreError>,
    node: NodeId,
    garbage: Option<Garbage>,
) -> Result<CollectionResult, StoreError> {
    let me = upkeep.ring.me;
    if node == me {
        upkeep.forget_garbage(layout.epoch, garbage).await?;
        return Ok(CollectionResult::Done);
    }
    let request = ForgetGarbageRequest {
        epoch: layout.epoch,
        ring_id: id_bytes(layout.ring.0),
        from: id_bytes(me.0),
        to: id_bytes(node.0),
        garbage,
    };
    client?.forget_garbage(in_time(request)).await?;
    Ok(CollectionResult::Done)
}

fn in_time<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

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
        garbage: Option<Garbage>,
    ) -> Result<(), StoreError> {
        let garbage = garbage.map(convert::garbage).transpose()?;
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
    use crate::core::record::Version;
    use crate::core::record::clock::{Clock, at_ms};
    use crate::core::replica::collection::Found;
    use crate::core::request::change::{Change, Edit};
    use crate::core::request::quorum::Consistency;
    use crate::core::testing::ring_of;
    use crate::location::access::Access;
    use crate::location::state::NodeState;
    use crate::replica::SnapshotPage;
    use crate::store::tests::member_of;
    use std::sync::Arc;

    #[test]
    fn many_deletes_bring_the_collection_forward() {
        let held = |keys, tombstones| SlotStats { keys, records: keys + tombstones, ..SlotStats::default() };
        assert!(has_grown(&held(1, 40_000), &held(40_001, 0)));
        assert!(!has_grown(&held(1, 9_000), &held(9_001, 0)));
        assert!(!has_grown(&held(1, 40_000), &held(1, 39_000)), "the last collection has left them");
        assert!(
            !has_grown(&held(1 << 30, 40_000), &held(1 << 30, 0)),
            "a search would cost more than they do"
        );
    }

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
        tokio::spawn(async move { run(&upkeep).await });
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
        let garbage = convert::garbage_to(segment, &[(key, version)]);
        let early = store.upkeep.forget_garbage(ring.epoch, Some(garbage.clone())).await.unwrap_err();
        assert!(matches!(early, StoreError::Impossible(_)), "{early}");
        assert_eq!(store.owner.engine.stats(slot).records, 1);
        store.upkeep.forget_garbage(ring.epoch + 1, Some(garbage)).await.unwrap();
        assert_eq!(store.owner.engine.stats(slot).records, 0);
        let mark = NodeState::open(store.owner.vault.clone()).unwrap().clock_mark;
        assert!(Clock::resume(mark).tick(0) > Some(version.hlc), "a write after a restart would be older");
    }
}
