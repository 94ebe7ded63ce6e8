//! Recovery: how the logs begin again after a forced removal.
//!
//! The new ring has another id, so all its sets are new. The **former** logs never change again, and no set releases
//! the segments. A committed entry may be left on a single survivor, and only in its tail. So the leader of each new set
//! takes *all* its owners through three steps:
//!
//! 1. They **report** where their former logs end. The best one of each former set counts, as in a takeover.
//! 2. They **apply** the entries of their tails that are in those logs.
//! 3. They **copy** each other's records, until all have the same. If their digests differ then, damage has come between,
//!    and the leader begins again.
//!
//! The leader then adopts the segments, with a clock and a time that are above all that the owners have. Each step can
//! be repeated, so a new leader or a new layout begins with the first. The receipts are lost.
//!
//! Until its last step, a copy counts as [lost](Coverage::Lost). So no scan or backup relies on a majority of these.
//!
//! A new set has all survivors of the former sets of its segments. So all new sets find the same best log. Only an
//! owner that is down, and that the ring is removing, is left out.
//!
//! A log also begins again if *all* its owners have lost their journals. Its leader then adopts the segments at once. All
//! copies stay lost, until an operator [salvages](super::Salvage) one.

use super::catch_up::copies::Copies;
use super::data::Data;
use super::outbox::Outbox;
use super::replica::Replica;
use super::{
    Action, Adopted, Body, Command, Config, Coverage, Floor, Head, Holding, LogEnd, Now, Partition,
    Placement, Recover, Recovery, Set, SetId, Store,
};
use crate::log::{CommitProof, History, State, Term};
use crate::mutants::{Mutant, planted};
use crate::record::clock::{Stamp, at_ms};
use crate::replica::digest::Digest;
use crate::replica::engine::{Engine, StorageError};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node's part in the recoveries of its sets.
#[derive(Debug)]
pub(super) struct Recoveries {
    resend_interval: Duration,
    former: BTreeMap<SetId, State<Head>>,
    /// Those that it leads.
    led: BTreeMap<SetId, Progress>,
    /// The sets that it has led, and that have nothing to recover.
    done: BTreeSet<SetId>,
    /// The sets that it has led, and whose logs have their segments after damage.
    whole: BTreeSet<SetId>,
}

/// How far a leader has got.
#[derive(Debug)]
struct Progress {
    term: Term,
    step: Recover,
    /// The owners that have taken that step.
    answered: BTreeSet<NodeId>,
    resend_at: Moment,
    best: BTreeMap<SetId, LogEnd>,
    /// The different digests of the copies.
    digests: Vec<Digest>,
    clock: Stamp,
    time_ms: u64,
}

impl Recoveries {
    pub(super) fn new(config: &Config) -> Self {
        Recoveries {
            resend_interval: config.resend_interval,
            former: BTreeMap::new(),
            led: BTreeMap::new(),
            done: BTreeSet::new(),
            whole: BTreeSet::new(),
        }
    }

    pub(super) fn installed(&mut self) {
        self.led.clear();
        self.done.clear();
    }

    /// Keeps the log of a replica whose ring has ended.
    pub(super) fn keep(&mut self, replica: &Replica) {
        self.former.insert(replica.set.id(), replica.log.state().clone());
    }

    /// Forgets the former logs when all sets of this node have recovered.
    pub(super) fn close_former_logs<S: Store>(&mut self, data: &mut Data<S>) {
        let mut segments = data.placement().layout().segments.all();
        if !self.former.is_empty() && !segments.any(|segment| data.awaits_recovery(segment)) {
            for set in std::mem::take(&mut self.former).into_keys() {
                data.close(set);
            }
        }
    }

    /// Lets a leader ask for the next step, or adopt its segments after the last one.
    pub(super) fn lead<S: Store>(
        &mut self,
        replica: &mut Replica,
        down: &BTreeSet<NodeId>,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let (id, term) = (replica.set.id(), replica.term());
        if data.placement().layout().former.is_empty() || !replica.log.is_serving() || self.done.contains(&id)
        {
            return;
        }
        let placement = data.placement().clone();
        let is_unadopted =
            |(segment, since): &(Segment, Epoch)| !replica.committed.has_adopted(*segment, *since);
        let mut stays = Vec::from_iter(forced_stays(&replica.set, &placement).filter(is_unadopted));
        if stays.is_empty() {
            self.led.remove(&id);
            self.done.insert(id);
        }
        stays.retain(|(segment, since)| !replica.tip.has_adopted(*segment, *since));
        if stays.is_empty() {
            return;
        }
        let progress = self.led.entry(id).or_insert_with(|| Progress::new(term));
        if progress.term != term || (progress.digests.len() > 1 && !planted(Mutant::RecoveredCopiesDiffer)) {
            *progress = Progress::new(term);
        }
        let is_given_up = |node: &NodeId| down.contains(node) && placement.is_leaving(*node);
        let mut owners = replica.set.nodes().iter();
        if owners.all(|node| progress.answered.contains(node) || is_given_up(node)) && !progress.next_step() {
            let command = progress.adopt(replica, &stays);
            replica.propose(command, data, outbox, now);
        } else if now.moment >= progress.resend_at {
            progress.resend_at = now.moment + self.resend_interval;
            for node in replica.set.nodes().iter().filter(|node| !progress.answered.contains(node)) {
                outbox.send(*node, &replica.set, Body::Recover(progress.step.clone()));
            }
        }
    }

    /// Lets a leader adopt the segments that its set has had until all owners lost their logs.
    pub(super) fn adopt_after_damage<S: Store>(
        &mut self,
        replica: &mut Replica,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let id = replica.set.id();
        if !replica.log.is_serving() || self.whole.contains(&id) {
            return;
        }
        let mut stays = Vec::new();
        for segment in data.placement().layout().segments.all() {
            let current = data.placement().current(segment);
            let is_missing = current.set.id() == id && !replica.tip.has_adopted(segment, current.since);
            if is_missing && !data.placement().is_forced(segment) {
                let coverage = data.holding(Partition::Segment(segment)).coverage;
                if matches!(coverage, Coverage::Lost(_) | Coverage::Salvaged) {
                    stays.push((segment, current.since));
                }
            }
        }
        if stays.is_empty() {
            // An adoption in the tail may still be lost.
            if replica.tip.tenures.len() == replica.committed.tenures.len() {
                self.whole.insert(id);
            }
            return;
        }
        let mut command = adoption(replica, &stays);
        // No owner knows the set's clock any more, and any receipt may be missing.
        let time = replica.tip.time(now);
        command.clock = command.clock.max(at_ms(time.date_ms(time.now_ms)));
        command.horizon = command.clock;
        replica.propose(command, data, outbox, now);
    }

    /// Notes the answer of an owner to a recovery that this node leads.
    pub(super) fn add_answer(&mut self, from: NodeId, set: &Set, answer: Recovery) {
        let Some(progress) = self.led.get_mut(&set.id()).filter(|_| set.owner(from).is_some()) else {
            return;
        };
        match (&progress.step, answer) {
            (Recover::Report, Recovery::Reported(ends)) => {
                for end in ends {
                    if progress.best.get(&end.set).is_none_or(|best| best.last < end.last) {
                        progress.best.insert(end.set, end);
                    }
                }
            }
            (Recover::Apply(_), Recovery::Applied) => {}
            (Recover::Copy, Recovery::Copied { digest, clock, time_ms }) => {
                if !progress.digests.contains(&digest) {
                    progress.digests.push(digest);
                }
                progress.clock = progress.clock.max(clock);
                progress.time_ms = progress.time_ms.max(time_ms);
            }
            _ => return,
        }
        progress.answered.insert(from);
    }

    /// Takes a step for the leader of a set. A copy takes its time, and the leader asks again meanwhile.
    pub(super) fn take_step<S: Store>(
        &self,
        leader: NodeId,
        set: &Arc<Set>,
        step: Recover,
        copies: &mut Copies,
        data: &mut Data<S>,
        outbox: &mut Outbox,
    ) -> Result<(), StorageError> {
        let mut stays = Vec::from_iter(forced_stays(set, data.placement()));
        stays.retain(|(segment, _)| data.awaits_recovery(*segment));
        if stays.is_empty() || set.owner(leader).is_none() {
            return Ok(());
        }
        let answer = match step {
            Recover::Report => Recovery::Reported(self.ends(&stays)),
            Recover::Apply(ends) => {
                for end in &ends {
                    self.apply(end, &stays, data);
                }
                copies.recover_again(set.id(), stays.iter().map(|(segment, _)| *segment));
                Recovery::Applied
            }
            Recover::Copy => {
                copies.recover(set.id());
                let stamps: Option<Vec<_>> =
                    stays.iter().map(|(segment, _)| copies.recovered(*segment)).collect();
                let Some(stamps) = stamps else { return Ok(()) };
                let mut digest = Digest::default();
                for (segment, since) in stays {
                    let slot =
                        data.slot(Partition::Segment(segment)).expect("the node is in the segment's set");
                    digest.0 = digest.0.wrapping_add(data.engine()?.digests(slot)?.total().0);
                    note_copied(segment, since, data);
                }
                let (clock, time_ms) = self.latest();
                Recovery::Copied { digest, clock: stamps.into_iter().fold(clock, Stamp::max), time_ms }
            }
        };
        outbox.send_after_sync(leader, set, Body::Recovered(answer));
        Ok(())
    }

    /// The ends of the former logs that have, or are about to adopt, one of these segments.
    fn ends(&self, stays: &[(Segment, Epoch)]) -> Vec<LogEnd> {
        let mut ends = Vec::new();
        for (set, state) in &self.former {
            let head = tip(state);
            if stays.iter().any(|(segment, _)| head.tenures.contains_key(segment)) {
                ends.push(LogEnd { set: *set, last: state.last(), history: state.history().clone() });
            }
        }
        ends
    }

    /// Stores what a former tail has for these segments, as far as it is in the log with this end.
    fn apply<S: Store>(&self, end: &LogEnd, stays: &[(Segment, Epoch)], data: &mut Data<S>) {
        let Some(state) = self.former.get(&end.set).filter(|_| !planted(Mutant::FormerTailsDropped)) else {
            return;
        };
        for entry in state.tail() {
            let is_in_log = entry.position.index <= end.last.index && end.history.contains(entry.position);
            if !is_in_log && !planted(Mutant::FormerTailsMerged) {
                continue;
            }
            let Some(Action::Write(writes)) = entry.command.as_ref().map(|command| &command.action) else {
                continue;
            };
            let is_replayed = state.loss().is_some_and(|loss| entry.position.term <= loss);
            for written in &writes.records {
                let segment = data.placement().layout().segments.segment(written.token);
                let partition = Partition::Segment(segment);
                let is_recovered = stays.binary_search_by_key(&segment, |(segment, _)| *segment).is_ok();
                // The segment may have moved on long ago, and its next set may have forgotten the tombstone.
                let is_needed = written.record.version.hlc > self.floor(segment);
                if is_recovered && is_needed && data.slot_to_apply(partition, is_replayed).is_some() {
                    data.store_fetched(partition, vec![(written.key.clone(), written.record.clone())]);
                }
            }
        }
    }

    /// The clock of the highest floor that a segment has had here.
    fn floor(&self, segment: Segment) -> Stamp {
        let floors = self.former.values().map(|state| state.checkpoint().head.floor(segment).clock);
        floors.max().unwrap_or(0)
    }

    /// The highest clock and the latest time of the former logs.
    fn latest(&self) -> (Stamp, u64) {
        let heads = self.former.values().map(tip);
        heads.fold((0, 0), |(clock, time_ms), head| (head.clock.max(clock), head.time_ms.max(time_ms)))
    }
}

impl Progress {
    fn new(term: Term) -> Self {
        Progress {
            term,
            step: Recover::Report,
            answered: BTreeSet::new(),
            resend_at: Moment::ZERO,
            best: BTreeMap::new(),
            digests: Vec::new(),
            clock: 0,
            time_ms: 0,
        }
    }

    /// Goes on to the next step. Returns `false` after the last one.
    fn next_step(&mut self) -> bool {
        self.step = match self.step {
            Recover::Report => Recover::Apply(std::mem::take(&mut self.best).into_values().collect()),
            Recover::Apply(_) => Recover::Copy,
            Recover::Copy => return false,
        };
        self.answered.clear();
        self.resend_at = Moment::ZERO;
        true
    }

    fn adopt(&self, replica: &Replica, stays: &[(Segment, Epoch)]) -> Command {
        let mut command = adoption(replica, stays);
        if !planted(Mutant::RecoveredWithoutClock) {
            command.clock = command.clock.max(self.clock);
            command.time_ms = command.time_ms.max(self.time_ms);
        }
        command
    }
}

/// The command that begins these stays, although no set has released their segments.
fn adoption(replica: &Replica, stays: &[(Segment, Epoch)]) -> Command {
    let adopted = |&(segment, since): &(Segment, Epoch)| Adopted {
        segment,
        released_since: stay_before(since),
        since,
        floor: Floor::default(),
    };
    let release = Arc::new(CommitProof { index: 0, history: History::default() });
    replica.command(Action::Adopt { release, segments: stays.iter().map(adopted).collect() })
}

/// Marks the copies as lost that have yet to be recovered.
pub(super) fn distrust_copies<S: Store>(data: &mut Data<S>) {
    for segment in data.placement().layout().segments.all() {
        let partition = Partition::Segment(segment);
        let holding = data.holding(partition);
        let is_copied = holding.since == stay_before(data.placement().current(segment).since);
        if let Some(slot) = data.slot(partition).filter(|_| data.awaits_recovery(segment) && !is_copied)
            && !planted(Mutant::UnrecoveredCopyScanned)
        {
            data.hold(partition, Holding { coverage: Coverage::Lost(slot), ..holding });
        }
    }
}

/// The segments that a set has had since a forced removal, in order, each with the beginning of that stay.
fn forced_stays(set: &Set, placement: &Placement) -> impl Iterator<Item = (Segment, Epoch)> {
    let forced = placement.layout().segments.all().filter(|segment| placement.is_forced(*segment));
    let own = forced.filter(|segment| placement.current(*segment).set.id() == set.id());
    own.map(|segment| (segment, placement.current(segment).since))
}

/// A recovered copy counts as the end of a stay with this beginning. The epochs jump at a forced removal, so no real
/// stay has it.
fn stay_before(since: Epoch) -> Epoch {
    since - 1
}

/// Notes that a copy has all records of the other owners. The adopt then finds it complete.
fn note_copied<S: Store>(segment: Segment, since: Epoch, data: &mut Data<S>) {
    let holding = Holding { since: stay_before(since), is_released: true, coverage: Coverage::Complete };
    if data.holding(Partition::Segment(segment)) != holding {
        data.hold(Partition::Segment(segment), holding);
    }
}

/// The head after a log's tail.
fn tip(state: &State<Head>) -> Head {
    let mut head = state.checkpoint().head.clone();
    for command in state.tail().iter().filter_map(|entry| entry.command.as_ref()) {
        crate::log::Head::apply(&mut head, command);
    }
    head
}
