//! Which owner should lead each set. A leader does more work than a follower, so the nodes share that.
//!
//! Each placement has a **preferred** leader for each set. Any other owner leads just as well, and does so after a
//! failure. The preferred one asks for the lead back when it has been healthy and complete for a while, and only if the
//! set has had writes meanwhile. So an idle set still sends nothing.
//!
//! A node that stops hands over first. Its sets then needn't find out that it is gone.

use super::data::Data;
use super::outbox::Outbox;
use super::replica::Replica;
use super::{Body, Config, FreeSpace, Now, Partition, Placement, Set, SetId, Store};
use crate::log::{Health, Index};
use crate::mutants::{Mutant, planted};
use crate::ring::layout::Phase;
use crate::ring::node::{Moment, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node looks at its sets after so many resend intervals. It asks for a lead at the second look that finds it fit.
const LOOK_INTERVALS: u32 = 40;

/// What one segment counts in the loads of its owners. It can be divided among up to six.
const SEGMENT_LOAD: i64 = 60;

/// The preferred leaders of the sets of all segments.
///
/// Each set begins with its first owner, which leads it at first. It gets another one as long as that brings the loads
/// closer to the nodes' shares. Each such step lowers the sum of the squared differences, so this ends.
pub(super) fn spread<'a>(homes: impl Iterator<Item = &'a Set>) -> BTreeMap<SetId, NodeId> {
    let mut sets = BTreeMap::new();
    let mut excess = BTreeMap::<NodeId, i64>::new();
    for set in homes {
        let (_, load, leader) = sets.entry(set.id()).or_insert((set, 0, set.nodes()[0]));
        *load += SEGMENT_LOAD;
        *excess.entry(*leader).or_default() += SEGMENT_LOAD;
        for node in set.nodes() {
            *excess.entry(*node).or_default() -= SEGMENT_LOAD / set.nodes().len() as i64;
        }
    }
    let mut has_changed = true;
    while std::mem::take(&mut has_changed) {
        for (set, load, leader) in sets.values_mut() {
            let lightest = *set.nodes().iter().min_by_key(|node| excess[*node]).expect("a set has an owner");
            if excess[leader] - excess[&lightest] > *load {
                *excess.entry(*leader).or_default() -= *load;
                *excess.entry(lightest).or_default() += *load;
                *leader = lightest;
                has_changed = true;
            }
        }
    }
    sets.into_iter().map(|(id, (_, _, leader))| (id, leader)).collect()
}

/// Lets a leader hand over to an owner that has asked for that.
pub(super) fn hand_over(to: NodeId, replica: &mut Replica, placement: &Placement, now: &Now<'_>) {
    if let Some(owner) = replica.set.owner(to).filter(|_| placement.layout().phase == Phase::Stable) {
        replica.with_log(now, |log, now| log.prepare_handover(Some(owner), now));
    }
}

/// Asks for the leads that this node should have.
#[derive(Debug)]
pub(super) struct Balancer {
    me: NodeId,
    look_every: Duration,
    /// `None` until the node is fit.
    look_at: Option<Moment>,
    is_stopping: bool,
    /// The sets that it was fit to lead at the last look, with their commit indexes.
    wanted: BTreeMap<SetId, Index>,
}

impl Balancer {
    pub(super) fn new(config: &Config) -> Self {
        Balancer {
            me: config.me,
            look_every: config.resend_interval * LOOK_INTERVALS,
            look_at: None,
            is_stopping: false,
            wanted: BTreeMap::new(),
        }
    }

    /// Prepares the handover of all sets that this node leads. It asks for none again.
    pub(super) fn stop(&mut self, replicas: &mut BTreeMap<SetId, Replica>, now: &Now<'_>) {
        self.is_stopping = true;
        for replica in replicas.values_mut() {
            replica.with_log(now, |log, now| log.prepare_handover(None, now));
        }
    }

    pub(super) fn tick<S: Store>(
        &mut self,
        replicas: &BTreeMap<SetId, Replica>,
        data: &Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let is_fit =
            (now.health)(self.me) == Health::Healthy && (now.free_space)(self.me) == FreeSpace::Plenty;
        if !is_fit || self.is_stopping || data.placement().layout().phase != Phase::Stable {
            self.look_at = None;
            return self.wanted.clear();
        }
        if now.moment < *self.look_at.get_or_insert(now.moment + self.look_every) {
            return;
        }
        self.look_at = Some(now.moment + self.look_every);
        let before = std::mem::take(&mut self.wanted);
        for (id, preferred) in data.placement().preferred_leaders() {
            let Some(replica) = replicas.get(&id).filter(|_| preferred == self.me) else { continue };
            let leader = replica.set.nodes()[replica.term().leader];
            if leader == self.me || !(is_complete(replica, data) || planted(Mutant::IncompleteOwnerAsksLead))
            {
                continue;
            }
            let commit = replica.log.state().commit().index;
            if before.get(&id).is_some_and(|earlier| *earlier < commit) {
                outbox.send(leader, &replica.set, Body::AskLead);
            }
            self.wanted.insert(id, commit);
        }
    }
}

/// Whether a replica could lead without a fetch.
fn is_complete<S: Store>(replica: &Replica, data: &Data<S>) -> bool {
    let set = replica.set.id();
    let served = replica.committed.tenures.iter().filter(|(_, tenure)| !tenure.is_released);
    let mut partitions =
        served.map(|(segment, _)| Partition::Segment(*segment)).chain([Partition::Receipts(set)]);
    partitions.all(|partition| data.is_complete(set, partition))
}
