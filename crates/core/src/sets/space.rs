//! Full disks. One entry that can't be committed would block its whole set, reads included. So the leader refuses, and
//! a replica never does.
//!
//! - While a majority has free space, the set takes new values. A full owner doesn't lead, and [gets no
//!   entries](Health::Full).
//! - Otherwise the leader takes only deletes. The full owners then get entries again, and count at once.
//!
//! A full node copies no values, so it may miss deletes, and keep the floors from rising. It therefore **reclaims**
//! space at each [`Collect`](super::Input::Collect). It lists the dead records of all owners, and replaces its own
//! values by their tombstones. These are committed, but may be ahead of its own commit index. It serves no read until
//! its log has caught up with them.

use super::catch_up::source;
use super::data::Data;
use super::outbox::Outbox;
use super::replica::Replica;
use super::{Body, Now, Partition, Placement, Reach, Set, SetId, Store, Tombstones};
use crate::log::Health;
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::replica::WORTH_DELETING;
use crate::replica::engine::{Engine, StorageError};
use crate::request::change::Edit;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Segment, Slot};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A node that reclaims space asks the next owner after this many resend intervals without an answer.
const TIMEOUT_INTERVALS: u32 = 8;

/// How much free space a node has. A greater value is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FreeSpace {
    /// Less than half of its reserve. It is enough to delete large values.
    Scarce,
    /// Less than its reserve. It is enough to delete values.
    Reserve,
    /// Enough for new values.
    Plenty,
}

impl FreeSpace {
    /// The free space that the leader `me` may count on: its own, and that of a majority that works.
    pub(super) fn of_set(set: &Set, me: NodeId, now: &Now<'_>) -> FreeSpace {
        let working = set.nodes().iter().filter(|node| (now.health)(**node) > Health::Stalled);
        let mut spaces = Vec::from_iter(working.map(|node| (now.free_space)(*node)));
        spaces.sort_unstable_by(|one, other| other.cmp(one));
        let of_majority =
            spaces.get(set.nodes().len() / 2).filter(|_| !planted(Mutant::LeaderCountsOwnSpace));
        (now.free_space)(me).min(of_majority.copied().unwrap_or(FreeSpace::Plenty))
    }

    /// Whether it is enough for this edit. The key's present value matters only if it is scarce.
    pub(super) fn allows(self, edit: &Edit, value: Option<&Record>) -> bool {
        match (self, edit) {
            (FreeSpace::Plenty, _) | (_, Edit::Nothing) | (FreeSpace::Reserve, Edit::Delete) => true,
            (FreeSpace::Scarce, Edit::Delete) => {
                value.is_some_and(|value| value.value_bytes() >= WORTH_DELETING)
            }
            (FreeSpace::Reserve | FreeSpace::Scarce, _) => false,
        }
    }
}

/// A node's way through the dead records of the owners. It asks for at most one page in each step, and for none twice.
#[derive(Debug)]
pub(super) struct Reclaim {
    me: NodeId,
    resend_interval: Duration,
    /// The segments that it has yet to list, each with an owner.
    listings: VecDeque<(Segment, NodeId)>,
    /// How far the first of these has got.
    after: Reach,
    /// When it gives that up, if it waits for an answer.
    waits_until: Option<Moment>,
}

impl Reclaim {
    pub(super) fn new(me: NodeId, resend_interval: Duration) -> Self {
        Reclaim { me, resend_interval, listings: VecDeque::new(), after: Reach::Start, waits_until: None }
    }

    /// Begins, if the node is full and has ended the last time.
    pub(super) fn begin(&mut self, placement: &Placement, now: &Now<'_>) {
        if (now.free_space)(self.me) != FreeSpace::Plenty && self.listings.is_empty() {
            for Slot { segment, .. } in placement.layout().slots(self.me) {
                self.listings.extend(placement.home(segment).set.nodes().iter().map(|node| (segment, *node)));
            }
        }
    }

    /// Asks for the next page, unless it waits for an answer.
    pub(super) fn advance(&mut self, placement: &Placement, outbox: &mut Outbox, now: &Now<'_>) {
        if self.waits_until.take_if(|until| now.moment >= *until).is_some() {
            self.after = Reach::End;
        }
        while let (None, Some(&(segment, owner))) = (self.waits_until, self.listings.front()) {
            let set = &placement.home(segment).set;
            let is_needed = self.after != Reach::End
                && (now.free_space)(self.me) != FreeSpace::Plenty
                && set.owner(self.me).is_some();
            if is_needed && (now.health)(owner) != Health::Unreachable {
                outbox.send(owner, set, Body::AskTombstones { segment, after: self.after.clone() });
                self.waits_until = Some(now.moment + self.resend_interval * TIMEOUT_INTERVALS);
            } else {
                self.listings.pop_front();
                self.after = Reach::Start;
            }
        }
    }

    /// Stores the tombstones of an answer that replace a value.
    pub(super) fn add_answer<S: Store>(
        &mut self,
        from: NodeId,
        Tombstones { segment, records, reach }: Tombstones,
        replicas: &mut BTreeMap<SetId, Replica>,
        data: &mut Data<S>,
    ) -> Result<(), StorageError> {
        if self.listings.front() != Some(&(segment, from)) || reach <= self.after {
            return Ok(());
        }
        self.after = reach;
        self.waits_until = None;
        let Some(replica) = replicas.get_mut(&data.placement().home(segment).set.id()) else { return Ok(()) };
        let slot = data.slot(Partition::Segment(segment)).expect("the node is in the segment's home");
        let engine = data.engine()?;
        let mut freeing = Vec::new();
        for (key, tombstone) in records {
            if engine
                .head(slot, &key)?
                .is_some_and(|head| head.value_bytes.is_some() && head.version <= tombstone.version)
            {
                replica.reclaimed = replica.reclaimed.max(tombstone.version.hlc);
                freeing.push((key, tombstone));
            }
        }
        data.store_fetched(Partition::Segment(segment), freeing);
        Ok(())
    }
}

/// The next dead records of a segment, for an owner that reclaims space. An expired value becomes a tombstone that
/// keeps its version and its expiry.
pub(super) fn tombstones<S: Store>(
    replica: &Replica,
    segment: Segment,
    after: &Reach,
    data: &mut Data<S>,
    page_bytes: usize,
) -> Result<Tombstones, StorageError> {
    let is_served = data.serving_set(segment) == Some(&replica.set);
    let (page, reach) = match data.slot(Partition::Segment(segment)).filter(|_| is_served) {
        Some(slot) => source::outline(data.engine()?, slot, after, page_bytes)?,
        None => (Vec::new(), Reach::End),
    };
    let time_ms = if planted(Mutant::ExpiredValuesKept) { 0 } else { replica.committed.time_ms };
    let dead = page.into_iter().filter(|(_, record)| record.visible(time_ms).is_none());
    let records = dead
        .map(|(key, record)| (key, Record { value: None, content_type: String::new(), ..record }))
        .collect();
    Ok(Tombstones { segment, records, reach })
}
