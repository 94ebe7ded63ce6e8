//! Backups: the real tool reads the replicas, while the nodes go on.

use super::*;
use crate::disk::Replica;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use thrifty_core::backup::{self, Driver, Fallback, Nodes, Refused, Snapshots, Source, Summary, Tool};
use thrifty_core::replica::snapshots::{Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::Moment;

scenes! {
    a_backup_under_steady_writes_needs_one_attempt_and_has_one_state,
    a_backup_waits_for_a_slow_commit,
    a_backup_does_not_wait_long_for_an_owner_that_never_drains,
    a_backup_has_one_state_in_each_phase_of_a_move,
    a_backup_succeeds_while_one_of_two_owners_copies,
    a_snapshot_does_not_count_for_a_segment_in_a_tail,
    an_append_or_a_copy_behind_the_barrier_spoils_its_segment,
    a_snapshot_does_not_count_after_its_segment_has_moved_on,
    a_snapshot_that_a_late_entry_spoils_is_taken_again,
    a_purge_behind_the_barrier_spoils_nothing,
    requests_renew_a_barrier_only_for_a_limited_time,
}

/// A tool with its folder. Each of its requests and answers takes a millisecond.
struct Backup {
    layout: Arc<Layout>,
    replicas: BTreeMap<NodeId, Arc<Replica>>,
    ms: AtomicU64,
    attempts: AtomicU64,
    values: Mutex<BTreeMap<Bytes, Record>>,
}

impl Driver for Backup {
    fn now(&self) -> Moment {
        Moment::from_millis(self.ms.load(Relaxed))
    }

    async fn sleep_until(&self, moment: Moment) {
        let is_over = |context: &mut Context<'_>| {
            context.waker().wake_by_ref();
            if self.now() >= moment { Poll::Ready(()) } else { Poll::Pending }
        };
        poll_fn(is_over).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let replica = self.replicas.get(&node).ok_or_else(|| Refused::ForNow("it is down".into()))?;
        let id = SnapshotId(self.attempts.load(Relaxed));
        self.sleep_until(self.now() + Duration::from_millis(1)).await;
        let answer = replica.answer_backup(&ask, id, Duration::ZERO, self.now());
        self.sleep_until(self.now() + Duration::from_millis(1)).await;
        answer.map_err(|why| Refused::ForNow(why.to_string()))
    }
}

impl Nodes for Backup {
    fn page_bytes(&self) -> usize {
        1 << 20
    }

    async fn take(&self) -> Result<Snapshots, Refused> {
        assert_eq!(self.attempts.fetch_add(1, Relaxed), 0, "the first attempt of a backup has failed");
        let ids = backup::take(self, &self.layout, Priority::Admin).await?;
        Ok(Snapshots { layout: self.layout.clone(), time_ms: 0, step_ms: 0, ids })
    }
}

impl Tool for Backup {
    type Writer = ();
    type Error = !;

    fn begins_again(&self, why: &Refused) {
        panic!("{why}");
    }

    fn reuse(&self, _: usize, _: impl Fn(&Summary) -> bool) -> bool {
        false
    }

    fn begin(&self, _: usize) {}

    fn add(&self, (): &mut (), key: Bytes, record: Record) -> Result<(), !> {
        self.values.lock().unwrap().insert(key, record);
        Ok(())
    }

    fn end(&self, (): (), _: Option<Summary>) -> Result<(), !> {
        Ok(())
    }

    async fn scan(&self, why: &Refused) -> Result<Source, !> {
        panic!("{why}")
    }

    fn publish(&self, _: &Source) -> Result<(), !> {
        Ok(())
    }
}

impl Cluster {
    /// Makes a backup in one attempt, and checks it. `meanwhile` runs in each millisecond. Returns for how many of
    /// these any node has paused its writes.
    fn back_up(&mut self, mut meanwhile: impl FnMut(&mut Cluster)) -> u64 {
        let replicas = self.nodes.iter().filter_map(|(id, node)| Some((*id, node.replica.clone()?)));
        let tool = Backup {
            layout: self.placement().layout().clone(),
            replicas: replicas.collect(),
            ms: self.ms.into(),
            attempts: 0.into(),
            values: Mutex::default(),
        };
        let start = self.checker.start(0);
        let mut running = pin!(backup::run(&tool, &tool, tool.layout.ring, Fallback::Fail));
        let mut paused_ms = 0;
        loop {
            if let Poll::Ready(result) = running.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                result.unwrap();
                break;
            }
            meanwhile(self);
            self.pass(1);
            tool.ms.store(self.ms, Relaxed);
            paused_ms += u64::from(tool.replicas.values().any(|replica| replica.pauses_writes(tool.now())));
        }
        self.checker.check_backup(&tool.values.lock().unwrap(), start);
        paused_ms
    }

    /// Begins to write some keys, at any nodes that run.
    fn write_any(&mut self) {
        let running = Vec::from_iter(self.members().into_iter().filter(|node| self.nodes[node].is_up()));
        for _ in 0..self.rng.below(4) {
            let node = self.rng.pick(&running);
            let key = self.rng.below(self.keys.len() as u64) as usize;
            let edit = if self.rng.chance(200) { Edit::Delete } else { put(self.ms.to_string()) };
            self.call(node, self.key(key), always(edit));
        }
    }

    fn ask_replica(&self, node: NodeId, ask: &SnapshotAsk, after_ms: u64) -> SnapshotAnswer {
        let now = Moment::from_millis(self.ms + after_ms);
        self.nodes[&node].replica().answer_backup(ask, SnapshotId(1), Duration::ZERO, now).unwrap()
    }

    /// Asks a node to raise its barrier, as if so much time had passed. Returns whether it has a snapshot.
    fn raise(&self, node: NodeId, after_ms: u64) -> bool {
        let raise =
            SnapshotAsk::Raise(self.placement().layout().ring, self.placement().epoch(), Priority::Admin);
        self.ask_replica(node, &raise, after_ms) != SnapshotAnswer::Done
    }

    /// Lifts a node's barrier. Returns whether its snapshot counts for the segment.
    fn lift(&self, node: NodeId) -> bool {
        self.ask_replica(node, &SnapshotAsk::Lift(SnapshotId(1)), 0);
        let digests = self.ask_replica(node, &SnapshotAsk::Digests(SnapshotId(1), Bytes::new()), 0);
        digests != SnapshotAnswer::Digests(Vec::new())
    }
}

fn a_backup_under_steady_writes_needs_one_attempt_and_has_one_state() {
    for seed in 0..12 {
        let mut cluster =
            Cluster::new(GENEROUS, ring_of([1, 3, 5][seed % 3], 3, 8), 24, Rng::new(seed as u64));
        cluster.faults.slow_syncs = [0, 500][seed % 2];
        for _ in 0..60 {
            cluster.write_any();
            cluster.pass(1);
        }
        let paused_ms = cluster.back_up(Cluster::write_any);
        assert!(paused_ms < 40, "writes wait for {paused_ms} ms");
    }
}

fn a_backup_waits_for_a_slow_commit() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write_to_tails(&[0], &put("x"));
    let heals_at_ms = cluster.ms + 200;
    cluster.back_up(|cluster| {
        if cluster.ms == heals_at_ms {
            cluster.network.heal();
        }
    });
}

fn a_backup_does_not_wait_long_for_an_owner_that_never_drains() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write_to_tails(&[0], &put("x"));
    cluster.network.dropped = vec![to(C, Kind::Log)];
    assert!(cluster.back_up(|_| ()) < 100);
    assert!(cluster.has_tail(C));
}

fn a_backup_has_one_state_in_each_phase_of_a_move() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 8);
    cluster.fill(A, 0..8, "x");
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.inform_all();
    cluster.without(D, |cluster| cluster.without(E, |cluster| _ = cluster.back_up(Cluster::write_any)));
    cluster.become_idle();
    cluster.network.dropped.extend([to(D, Kind::PageFetch), to(E, Kind::PageFetch)]);
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    cluster.write(D, 0, put("new"));
    cluster.back_up(|_| ());
}

fn a_backup_succeeds_while_one_of_two_owners_copies() {
    let mut cluster = ring(Config { page_bytes: 1, ..UNBUFFERED }, &[A, B, C], 60);
    cluster.without(C, |cluster| cluster.fill(A, 0..60, "x"));
    cluster.stop(B);
    cluster.until(LIMIT_MS, "no copy begins", |cluster| cluster.has_record(C, 0));
    cluster.back_up(|_| ());
    assert!(!cluster.is_complete(C));
}

fn a_snapshot_does_not_count_for_a_segment_in_a_tail() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write_to_tails(&[0], &put("x"));
    assert_eq!([0, 10, 1_000].map(|after_ms| cluster.raise(B, after_ms)), [false, false, true]);
    assert!(!cluster.lift(B));
}

fn an_append_or_a_copy_behind_the_barrier_spoils_its_segment() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    assert!(!cluster.raise(B, 0) && cluster.raise(B, 0));
    cluster.write_to_tails(&[0], &put("x"));
    assert!(!cluster.lift(B));

    cluster.network.heal();
    cluster.without(C, |cluster| cluster.write(A, 0, put("y")));
    cluster.network.held.push(to(C, Kind::Fetched));
    cluster.until(LIMIT_MS, "it doesn't skip", |cluster| cluster.counted(Event::PageFetch) > 0);
    assert!(!cluster.raise(C, 0) && cluster.raise(C, 0));
    cluster.network.heal();
    cluster.until(LIMIT_MS, "it doesn't copy", |cluster| cluster.is_complete(C));
    assert!(!cluster.lift(C));
}

/// The write passes no log of B, so it spoils nothing there.
fn a_snapshot_does_not_count_after_its_segment_has_moved_on() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    assert!(!cluster.raise(B, 0) && cluster.raise(B, 0));
    cluster.begin_dual(&[C, D, E], &[]);
    cluster.begin_read_new();
    cluster.write(D, 0, put("x"));
    let (lift, now) = (SnapshotAsk::Lift(SnapshotId(1)), Moment::from_millis(cluster.ms));
    assert!(cluster.nodes[&B].replica().answer_backup(&lift, SnapshotId(1), Duration::ZERO, now).is_err());
}

fn a_snapshot_that_a_late_entry_spoils_is_taken_again() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    assert!(!cluster.raise(B, 0) && cluster.raise(B, 0));
    cluster.write(A, 0, put("x"));
    cluster.pass(RESEND_MS);
    assert!(!cluster.raise(B, 0) && cluster.raise(B, 0));
    assert!(cluster.lift(B));
}

fn a_purge_behind_the_barrier_spoils_nothing() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, Edit::Delete);
    cluster.become_idle();
    assert!(!cluster.raise(B, 0) && cluster.raise(B, 0));
    cluster.collect();
    assert!(!cluster.has_record(B, 0) && cluster.lift(B));
}

fn requests_renew_a_barrier_only_for_a_limited_time() {
    let cluster = ring(GENEROUS, &[A, B, C], 1);
    let is_renewed = |after_ms| {
        cluster.raise(B, after_ms);
        cluster.nodes[&B].replica().pauses_writes(Moment::from_millis(cluster.ms + after_ms + 1))
    };
    assert_eq!([0, 400, 600].map(is_renewed), [true, true, false]);
}
