//! The rounds of [repair](crate::replica::repair): a node compares its segments with all their other owners, and copies
//! what it lacks.

use super::pull::{Transfer, differing};
use super::{Driver, Event, Progress, Setback, keep_pulled, sleep, throttle};
use crate::replica::digest::PartSet;
use crate::replica::repair::{MAX_COMPARED, RepairProgress, Schedule};
use crate::ring::layout::{Layout, Phase};
use crate::ring::node::{Liveness, NodeId};
use crate::ring::token::Segment;
use futures_util::lock::Mutex;
use std::collections::BTreeMap;

/// The repair of one node.
#[derive(Debug, Default)]
pub struct Repair {
    /// One round runs at a time, and holds this lock.
    running: Mutex<()>,
}

/// Gets the progress of a round after each of its steps.
pub type Observer<'a> = &'a mut (dyn FnMut(RepairProgress) + Send);

impl Repair {
    /// Runs a round whenever one is due, for as long as the node runs.
    pub async fn run(&self, node: &impl Driver) {
        let mut schedule = Schedule::new(node.settings().repair_every);
        loop {
            let layout = node.replica().layout();
            let down = layout.ids().filter(|id| node.liveness(*id) == Liveness::Down).collect();
            if layout.phase == Phase::Stable && schedule.is_due(&layout, down, node.now()) {
                match self.round(node, &mut |_| ()).await {
                    Ok(progress) => node.report(Event::Repaired(progress)),
                    Err(setback) => node.report(Event::Failed("a round of repair", &setback)),
                }
                schedule.ended(node.now());
            }
            sleep(node, node.settings().look_every).await;
        }
    }

    /// Runs one round, and makes durable what it copied. An owner that fails is left out for the rest of the round.
    pub async fn round(&self, node: &impl Driver, observer: Observer<'_>) -> Result<RepairProgress, Setback> {
        let _only_round = self.running.lock().await;
        let layout = node.replica().layout();
        if layout.phase != Phase::Stable {
            return Err("the ring is changing: owners are compared when it is done".into());
        }
        let shared = shared_segments(&layout, node.replica().id());
        let to_compare = shared.values().map(|segments| segments.len() as u64).sum();
        let progress = RepairProgress { to_compare, ..RepairProgress::default() };
        let mut round = Round { node, layout: &layout, progress, observer };
        for (owner, segments) in shared {
            let Err(setback) = round.compare_with(owner, &segments).await else { continue };
            let now = node.replica().layout();
            if (now.ring, now.epoch) != (layout.ring, layout.epoch) {
                let why = format!("the ring has changed: owners are compared when it is done ({setback})");
                return Err(Setback::Other(why));
            }
            node.report(Event::Failed("comparing with another owner", &setback));
            round.progress.unreachable += 1;
            round.advanced(0);
        }
        // Deletes are not counted as keys.
        if round.progress.differing > 0 || round.progress.keys > 0 {
            keep_pulled(node).await?;
        }
        Ok(round.progress)
    }
}

/// The segments that a node shares with each other owner.
fn shared_segments(layout: &Layout, me: NodeId) -> BTreeMap<NodeId, Vec<Segment>> {
    let mut shared = BTreeMap::<NodeId, Vec<Segment>>::new();
    for segment in layout.slots(me).into_iter().map(|slot| slot.segment) {
        for other in layout.current_owners(segment).filter(|id| *id != me) {
            shared.entry(other).or_default().push(segment);
        }
    }
    shared
}

/// A round in progress.
struct Round<'a, D> {
    node: &'a D,
    layout: &'a Layout,
    progress: RepairProgress,
    observer: Observer<'a>,
}

impl<D: Driver> Round<'_, D> {
    async fn compare_with(&mut self, owner: NodeId, segments: &[Segment]) -> Result<(), Setback> {
        let epoch = self.layout.epoch;
        for some in segments.chunks(MAX_COMPARED) {
            self.check_up(owner)?;
            let theirs = differing(self.node, self.layout, owner, some.to_vec()).await?;
            let differing = self.node.with_replica(move |replica| {
                let parts = theirs.into_iter().map(|(segment, theirs)| {
                    Ok((segment, replica.parts(epoch, segment)?.differing(&theirs)))
                });
                parts.collect::<Result<Vec<_>, _>>()
            });
            for (segment, parts) in differing.await? {
                // A write may have arrived since this node sent its digest.
                if parts != PartSet(0) {
                    self.copy(owner, segment, parts).await?;
                }
            }
            self.progress.compared += some.len() as u64;
            self.advanced(0);
        }
        Ok(())
    }

    async fn copy(&mut self, owner: NodeId, segment: Segment, parts: PartSet) -> Result<(), Setback> {
        self.check_up(owner)?;
        let (began, pages) = (self.node.now(), Progress::default());
        let mut transfer = Transfer::new(self.node, self.layout, owner, &pages);
        let copied = transfer.copy(vec![segment], parts).await;
        self.progress.differing += u64::from(copied.is_ok());
        self.progress.bytes += transfer.bytes;
        self.advanced(transfer.keys);
        throttle(self.node, began, transfer.bytes).await;
        copied
    }

    fn check_up(&self, owner: NodeId) -> Result<(), Setback> {
        if self.node.liveness(owner) == Liveness::Down { Err("it is down".into()) } else { Ok(()) }
    }

    fn advanced(&mut self, keys: u64) {
        self.progress.keys += keys;
        self.node.report(Event::Repairs(self.progress, keys));
        (self.observer)(self.progress);
    }
}
