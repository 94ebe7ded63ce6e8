//! Floors: when tombstones and expired values are forgotten.
//!
//! A tombstone hides the older values of its key. It can go once no owner has such a value, and none can get one. So
//! the leader asks *all* owners up to which stamp their copies are complete on disk. The lowest answer becomes the
//! segment's **floor**, in an entry. Each replica then removes the dead records below it, whenever it has time. Until
//! then they read as absent anyway.
//!
//! An owner reports no segment that is about to move. A new owner may have copied a value from it, and has yet to get
//! the tombstone.

use super::catch_up::source;
use super::data::Data;
use super::outbox::Outbox;
use super::replica::Replica;
use super::serving::deferred::Backlog;
use super::serving::receipts;
use super::{Action, Body, Config, Floor, Head, Now, Partition, Reach, SetId, Store, Tenure};
use crate::log::{Health, Log, Route};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::{Stamp, at_ms};
use crate::record::intent::is_decision;
use crate::record::wall::Time;
use crate::replica::engine::{Dead, Engine, StorageError};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Token};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The most pages of each kind that are purged at one tick.
const PAGES_OF_TICK: usize = 4;

/// An attempt to raise the floors of a set. It needs all owners, so nothing is sent again before the next attempt.
#[derive(Debug)]
pub(super) struct Gc {
    /// How far the floors stay behind the time.
    lag: Duration,
    has_asked: bool,
    reports: BTreeMap<NodeId, (Stamp, Vec<(Segment, Epoch)>)>,
}

impl Gc {
    /// `None` if the set has neither segments nor receipts.
    pub(super) fn new(head: &Head, lag: Duration) -> Option<Self> {
        let has_records =
            head.horizon < head.clock || head.tenures.values().any(|tenure| !tenure.is_released);
        has_records.then(|| Gc { lag, has_asked: false, reports: BTreeMap::new() })
    }

    pub(super) fn add_report(&mut self, from: NodeId, clock: Stamp, segments: Vec<(Segment, Epoch)>) {
        self.reports.insert(from, (clock, segments));
    }

    /// Lets a leader ask the owners, or raise the floors if all have answered. Returns whether the attempt has ended.
    pub(super) fn advance<S: Store>(
        &mut self,
        replica: &mut Replica,
        config: &Config,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> bool {
        if !replica.set.has_reachable_majority(now) {
            return true;
        }
        match replica.with_log(now, Log::route) {
            Route::Lead => {}
            Route::Wait => return false,
            Route::Follow(_) | Route::Relay(_) => {
                // That leader may have restarted, and may not know that there is anything to collect.
                replica.wake(now);
                return true;
            }
        }
        let owners = replica.set.nodes();
        // Without all owners, the entry only raises the time and the horizon.
        let reaches_all = owners.iter().all(|node| (now.health)(*node) != Health::Unreachable);
        if reaches_all && !std::mem::replace(&mut self.has_asked, true) {
            for node in owners {
                outbox.send(*node, &replica.set, Body::AskCoverage);
            }
        }
        let needed = if planted(Mutant::FloorOfMajority) { owners.len() / 2 + 1 } else { owners.len() };
        let has_reports = self.reports.len() >= needed;
        if reaches_all && !has_reports {
            return false;
        }
        let time_ms = replica.tip.time_ms.max(now.time.now_ms);
        let floors = if has_reports {
            self.floors(&replica.tip, Time { now_ms: time_ms, ..now.time })
        } else {
            Vec::new()
        };
        let mut command = replica.command(Action::Forget(floors));
        command.horizon = command.horizon.max(receipts::horizon_by_age(command.clock, config, now));
        if !planted(Mutant::FloorAheadOfTime) {
            command.time_ms = time_ms;
        }
        replica.propose(command, data, outbox, now)
    }

    /// The new floors of the segments that all reports have.
    fn floors(&self, head: &Head, time: Time) -> Vec<(Segment, Floor)> {
        let time_ms = time.now_ms.saturating_sub(self.lag.as_millis() as u64);
        let clock =
            self.reports.values().map(|(clock, _)| *clock).fold(at_ms(time.date_ms(time_ms)), Stamp::min);
        let mut floors = Vec::new();
        for (segment, Tenure { since, floor, .. }) in
            head.tenures.iter().filter(|(_, tenure)| !tenure.is_released)
        {
            if self.reports.values().all(|(_, segments)| segments.binary_search(&(*segment, *since)).is_ok())
            {
                floors.push((
                    *segment,
                    Floor { clock: clock.max(floor.clock), time_ms: time_ms.max(floor.time_ms) },
                ));
            }
        }
        floors
    }
}

/// Answers a leader that wants to raise the floors.
pub(super) fn report<S: Store, T>(
    to: NodeId,
    replica: &Replica,
    backlog: &Backlog<T>,
    data: &Data<S>,
    outbox: &mut Outbox,
) {
    let mut segments = Vec::new();
    for (segment, tenure) in replica.committed.tenures.iter() {
        let partition = Partition::Segment(*segment);
        let is_served = data.serving_set(*segment) == Some(&replica.set);
        let is_complete =
            data.is_complete(replica.set.id(), partition) || planted(Mutant::IncompleteCopyReported);
        let stays = data.placement().planned(*segment).is_none() || planted(Mutant::MovingSegmentReported);
        let has_offered_all = !backlog.has(*segment) || planted(Mutant::ReportedBeforeOffer);
        if is_served && is_complete && stays && has_offered_all {
            segments.push((*segment, tenure.since));
        }
    }
    let body = Body::Coverage { clock: replica.committed.clock, segments };
    if planted(Mutant::CoverageBeforeSync) {
        return outbox.send(to, &replica.set, body);
    }
    outbox.send_after_sync(to, &replica.set, body);
}

/// Whether no replica with this head needs a record any more.
pub(super) fn is_forgotten(head: &Head, partition: Partition, record: &Record) -> bool {
    match partition {
        Partition::Receipts(_) => record.version.hlc <= head.horizon,
        Partition::Segment(segment) => head.floor(segment).covers(record),
    }
}

fn is_leftover(key: &[u8], record: &Record, floor: Stamp) -> bool {
    record.version.hlc <= floor && (record.is_intent() || (is_decision(key) && record.value.is_some()))
}

/// Removes forgotten records from the engine. Receipts don't wait for segments, because they pile up much faster.
#[derive(Default, Debug)]
pub(super) struct Purger {
    receipts: PurgeQueue,
    segments: PurgeQueue,
    /// See [`Outputs::leftovers`](super::Outputs::leftovers).
    pub(super) leftovers: Vec<Bytes>,
}

/// Partitions that are purged in rotation, a page at a time.
#[derive(Default, Debug)]
struct PurgeQueue {
    due: BTreeMap<Partition, Purge>,
    order: VecDeque<Partition>,
}

#[derive(Debug)]
struct Purge {
    /// The set whose head says what is forgotten.
    set: SetId,
    /// How far it has looked through the keys.
    after: Reach,
    /// Whether that head has changed since it began.
    is_outdated: bool,
}

impl Purger {
    /// Notes that more records of a partition are forgotten.
    pub(super) fn add(&mut self, set: SetId, partition: Partition) {
        match partition {
            Partition::Receipts(_) => self.receipts.add(set, partition),
            Partition::Segment(_) => self.segments.add(set, partition),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.receipts.order.is_empty() && self.segments.order.is_empty()
    }

    pub(super) fn tick<S: Store>(
        &mut self,
        replicas: &BTreeMap<SetId, Replica>,
        data: &mut Data<S>,
        page_bytes: usize,
    ) -> Result<(), StorageError> {
        self.receipts.purge(replicas, data, page_bytes, &mut self.leftovers)?;
        self.segments.purge(replicas, data, page_bytes, &mut self.leftovers)
    }
}

impl PurgeQueue {
    /// A purge that is under way first goes on to its end.
    fn add(&mut self, set: SetId, partition: Partition) {
        let after = self.due.remove(&partition).map(|purge| purge.after);
        if after.is_none() {
            self.order.push_back(partition);
        }
        let after = after.unwrap_or(Reach::Start);
        self.due.insert(partition, Purge { set, is_outdated: after != Reach::Start, after });
    }

    fn purge<S: Store>(
        &mut self,
        replicas: &BTreeMap<SetId, Replica>,
        data: &mut Data<S>,
        page_bytes: usize,
        leftovers: &mut Vec<Bytes>,
    ) -> Result<(), StorageError> {
        for _ in 0..PAGES_OF_TICK {
            let Some(partition) = self.order.pop_front() else { break };
            let purge = self.due.remove(&partition).expect("each queued partition has a purge");
            let (Some(replica), Some(slot)) = (replicas.get(&purge.set), data.slot(partition)) else {
                continue;
            };
            let engine = data.engine()?;
            let (page, after) = source::outline(engine, slot, &purge.after, page_bytes)?;
            let records = page.len();
            if replica.log.is_serving() {
                let floor = replica.committed.floor_clock(partition);
                let left = page.iter().filter(|(key, record)| is_leftover(key, record, floor));
                leftovers.extend(left.map(|(key, _)| key.clone()));
            }
            let forgotten =
                page.into_iter().filter(|(_, record)| is_forgotten(&replica.committed, partition, record));
            let dead = |(key, record): (Bytes, Record)| Dead {
                slot,
                token: Token::of(&key),
                key,
                version: record.version,
            };
            let dead = Vec::from_iter(forgotten.map(dead));
            engine.forget(&dead)?;
            // Receipts are in the order of their stamps.
            let has_passed_horizon = matches!(partition, Partition::Receipts(_)) && dead.len() < records;
            if after != Reach::End && !has_passed_horizon {
                self.order.push_back(partition);
                self.due.insert(partition, Purge { after, ..purge });
            } else if purge.is_outdated {
                self.add(purge.set, partition);
            }
        }
        Ok(())
    }
}
