//! One read, as its coordinator drives it: answers and ticks go in, requests to replicas and an outcome come out.
//!
//! A read at QUORUM has two steps:
//!
//! 1. A quorum of the read set says which versions it holds. The newest version is the *target*.
//! 2. The coordinator makes sure that a quorum of **each** owner set holds exactly the target. It sends the record to
//!    owners that hold an older version (a *write-back*, or read repair).
//!
//! Only then does the read return the record. So every later read finds it too, whichever table it uses. If an owner
//! turns out to hold a newer version than the target, that one becomes the target. It never counts as a copy of the
//! older one.
//!
//! Answers of one epoch only count together: with a new layout, the read starts again. The number of targets is
//! limited. If many clients write the same key at the same time, a read may be aborted.
//!
//! A [locked](Record::is_locked) copy does not count as holding the target, because a conditional write may be about to
//! replace it. Its version is looked at all the same. Usually that write ends soon, so the read asks again. If the key
//! stays locked, the read ends as [`Outcome::Locked`].
//!
//! If the target's value is [lost](Record::lost), the read asks all owners for a good copy. Without one, it goes on
//! with the lost value as with any other.

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::answers::{OwnerAnswers, OwnerState, enough};
use crate::request::machine::{Action, Locks, Machine, Outcome, RETRY, Terms, achievable};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, OwnerSet, OwnerSets, Owners, all_meet};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use std::sync::Arc;
use std::time::Duration;

/// How long a read waits for the owners that it asked first, which are just enough, before it asks all others too. This
/// is a few times what a healthy replica takes on the same machine or in the same data centre.
pub const HEDGE: Duration = Duration::from_millis(30);

/// How many targets a read may have before it is aborted.
pub const MAX_ROUNDS: u32 = 16;

/// What an owner holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holding {
    /// This version.
    Version(Version),
    /// This version, and the key is locked for a newer one. It is asked again at this moment.
    Locked(Version, Moment),
    /// It held this version, and the record of version `sent` is on its way to it.
    Behind { version: Version, sent: Version },
}

impl Holding {
    fn version(self) -> Version {
        match self {
            Holding::Version(version) | Holding::Locked(version, _) | Holding::Behind { version, .. } => {
                version
            }
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Read {
    me: NodeId,
    segment: Segment,
    /// Whether only this node's own copy is read.
    is_local: bool,
    terms: Terms,
    consistency: Consistency,
    answers: OwnerAnswers<Holding>,
    read_set: OwnerSet,
    /// The newest record that this coordinator received at this epoch.
    record: Option<Record>,
    /// The owner from which the target's record is being fetched.
    fetching: Option<NodeId>,
    /// The owners that were down when it asked.
    down: Vec<NodeId>,
    /// The owners that have sent a lost value, with its version.
    lost: Vec<(NodeId, Version)>,
    no_space: Vec<NodeId>,
    rounds: u32,
    target: Option<Version>,
    locks: Option<Locks>,
    outcome: Option<Outcome<Option<Record>>>,
}

impl Read {
    /// Starts a read. The outcome is set at once if too few owners are up. If this node (`me`) owns the segment, it is
    /// asked first, because that needs no network.
    pub fn start(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        terms: Terms,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Self {
        let mut read = Read::new(me, layout.clone(), segment, terms);
        read.find_owners(layout, now);
        match achievable(&terms, read.answers.sets(), liveness) {
            Some(consistency) => {
                read.consistency = consistency;
                read.ask_enough(liveness, out);
            }
            None => read.outcome = Some(Outcome::Unavailable),
        }
        read
    }

    /// Reads this node's own copy, which may be stale. There is no record if the node is no owner.
    pub fn local(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        terms: Terms,
        now: Moment,
        out: &mut Vec<Action>,
    ) -> Self {
        let mut read = Read::new(me, layout.clone(), segment, terms);
        (read.is_local, read.consistency) = (true, Consistency::One);
        read.find_owners(layout, now);
        read.ask_enough(&|_| Liveness::Up, out);
        read
    }

    fn new(me: NodeId, layout: Arc<Layout>, segment: Segment, terms: Terms) -> Self {
        Read {
            me,
            segment,
            is_local: false,
            terms,
            consistency: terms.consistency,
            answers: OwnerAnswers::new(layout, OwnerSets::new(), Moment::ZERO),
            read_set: OwnerSet::new(Owners::new()),
            record: None,
            fetching: None,
            down: Vec::new(),
            lost: Vec::new(),
            no_space: Vec::new(),
            rounds: 0,
            target: None,
            locks: None,
            outcome: None,
        }
    }

    /// The outcome; `None` while the read is in progress.
    pub fn outcome(&self) -> Option<&Outcome<Option<Record>>> {
        self.outcome.as_ref()
    }

    /// The owners that refused a write-back because their disks are full.
    pub fn without_space(&self) -> &[NodeId] {
        &self.no_space
    }

    /// Begins with the owners of this layout.
    fn find_owners(&mut self, layout: Arc<Layout>, now: Moment) {
        let sets = if self.is_local {
            self.read_set =
                OwnerSet::new(layout.slot(self.me, self.segment).map(|_| self.me).into_iter().collect());
            self.outcome = self.read_set.owners().is_empty().then_some(Outcome::Done(None, Consistency::One));
            OwnerSets::from([self.read_set.clone()])
        } else {
            self.read_set = OwnerSet::new(layout.read_owners(self.segment));
            layout.owner_sets(self.segment)
        };
        self.answers.begin(layout, sets, now + HEDGE, |holding| {
            planted(Mutant::ReadKnowledgeKept) && matches!(holding, Holding::Version(_))
        });
        self.record = None;
        self.fetching = None;
        self.lost.clear();
        self.target = None;
    }

    /// Asks just enough owners of each set. At ONE, only the read set counts, because new owners may still be empty.
    fn ask_enough(&mut self, liveness: &dyn Fn(NodeId) -> Liveness, out: &mut Vec<Action>) {
        self.down = self.answers.down(liveness);
        let only_read_set = std::slice::from_ref(&self.read_set);
        let sets = if self.consistency == Consistency::One { only_read_set } else { self.answers.sets() };
        let mut asked = enough(sets, self.consistency, self.me, liveness);
        // One owner sends the full record: this node, or else the first one of the read set. The others send versions.
        asked.sort_by_key(|id| (*id != self.me, !self.read_set.owners().contains(id)));
        for (i, id) in asked.into_iter().enumerate() {
            self.answers.ask(id, if i == 0 { Ask::Read } else { Ask::Version }, out);
        }
    }

    fn version_at(&self, id: NodeId) -> Option<Version> {
        self.answers.of(id).map(|holding| holding.version())
    }

    /// An owner holds this version, and has locked the key for a newer one.
    fn locked(&mut self, id: NodeId, version: Version, locked_for: Version, now: Moment) {
        self.locks = Some(Locks::found(self.locks, locked_for, now));
        self.answers.set(id, Holding::Locked(version, now + RETRY));
    }

    fn merge(&mut self, record: Record) {
        self.record = Some(match self.record.take() {
            Some(other) => other.merge(record),
            None => record,
        });
    }

    fn advance(&mut self, now: Moment, out: &mut Vec<Action>) {
        self.conclude(now);
        if self.outcome.is_some() {
            return;
        }
        let seeks_value = self.seeks_value(now);
        if seeks_value {
            self.answers.widen(now);
        }
        for id in self.due(now) {
            if self.may_ask(id) {
                // If the target is known and still lacks a quorum, `write_back` sends the record as well.
                self.answers.ask(id, Ask::Version, out);
            }
        }
        if self.consistency == Consistency::One {
            self.fetch_record(out);
        } else if self.settle_target() {
            self.fetch_record(out);
            if !seeks_value {
                self.write_back(out);
            }
            self.conclude(now);
        } else if self.falls_back(now) {
            self.fetch_record(out);
        }
        if self.outcome.is_none() && self.is_kept_out(now) {
            self.outcome = Some(Outcome::Locked);
        }
        if self.outcome.is_none() && self.rounds > MAX_ROUNDS {
            self.outcome = Some(Outcome::Aborted);
        }
    }

    fn may_ask(&self, id: NodeId) -> bool {
        self.consistency != Consistency::One || self.read_set.owners().contains(&id)
    }

    /// Whether an owner holds this version, and has not said that it has lost the value.
    fn may_send(&self, id: NodeId, version: Version) -> bool {
        self.version_at(id) == Some(version) && !self.lost.contains(&(id, version))
    }

    /// Whether the value that was found is lost, and an owner may still send a good copy.
    fn seeks_value(&self, now: Moment) -> bool {
        let Some(lost) = self.record.as_ref().filter(|record| record.is_lost()) else { return false };
        let awaits_any = now < self.terms.patience
            && self.answers.missing().any(|id| self.may_ask(id) && !self.down.contains(&id));
        awaits_any || self.answers.ids().into_iter().any(|id| self.may_send(id, lost.version))
    }

    /// The owners to ask for their versions now, also those that were locked a while ago.
    fn due(&self, now: Moment) -> Owners {
        let was_locked =
            |id: &NodeId| matches!(self.answers.of(*id), Some(Holding::Locked(_, at)) if now >= *at);
        let mut due = self.answers.due(now);
        if self.locks.is_some() {
            due.extend(self.answers.ids().into_iter().filter(was_locked));
        }
        due
    }

    /// Whether locks have prevented a quorum for too long. If the owners that answer are enough to unlock the key, the
    /// read doesn't wait for the others: one of those may be the coordinator that died.
    fn is_kept_out(&self, now: Moment) -> bool {
        if self.consistency == Consistency::One || self.locks.is_none_or(|locks| locks.may_end(now)) {
            return false;
        }
        let is_locked = |id| matches!(self.answers.of(id), Some(Holding::Locked(..)));
        let is_free = |id| matches!(self.answers.of(id), Some(Holding::Version(_)));
        let are_enough = |are: &dyn Fn(NodeId) -> bool| all_meet(self.answers.sets(), self.consistency, are);
        !are_enough(&|id| !is_locked(id))
            || (are_enough(&|id| is_free(id) || is_locked(id)) && !are_enough(&is_free))
    }

    /// The newest version found so far, even if its owner does not answer any more.
    fn greatest(&self) -> Option<Version> {
        let known = self.answers.all().map(|holding| holding.version()).max();
        known.max(self.record.as_ref().map(|record| record.version))
    }

    /// Sets the target to the newest version found. `false` while the read set has no quorum of answers.
    fn settle_target(&mut self) -> bool {
        if !self.read_set.meets(self.consistency, |id| self.version_at(id).is_some()) {
            return false;
        }
        let greatest = self.greatest();
        if greatest != self.target {
            self.target = greatest;
            self.rounds += 1;
        }
        true
    }

    /// Fetches the record of the newest version, unless it is here or on its way.
    fn fetch_record(&mut self, out: &mut Vec<Action>) {
        let Some(greatest) = self.greatest().filter(|v| *v != Version::ABSENT) else { return };
        let here = self.record.as_ref().is_some_and(|r| r.version >= greatest && !r.is_lost());
        if here || self.fetching.is_some() {
            return;
        }
        if let Some(id) = self.answers.ids().into_iter().find(|id| self.may_send(*id, greatest)) {
            self.fetching = Some(id);
            out.push(Action::Ask(id, self.epoch(), Ask::Read));
        }
    }

    /// Sends the target's record to owners with older versions, so that a quorum of each set holds it.
    fn write_back(&mut self, out: &mut Vec<Action>) {
        let Some(target) = self.target else { return };
        let Some(record) = self.record.as_ref().filter(|r| r.version == target) else {
            if target == Version::ABSENT {
                // There is no record to send, so all other owners have to confirm that they hold none.
                let unasked = |(id, state): (NodeId, &_)| (*state == OwnerState::Unasked).then_some(id);
                let unasked: Owners = self.answers.states().filter_map(unasked).collect();
                unasked.into_iter().for_each(|id| self.answers.ask(id, Ask::Version, out));
            }
            return;
        };
        let is_missing = !self.quorum_holds(target);
        let lacks = |(id, state): (NodeId, &OwnerState<Holding>)| {
            let lacks = match state {
                OwnerState::Answered(Holding::Version(version)) => *version < target,
                OwnerState::Answered(Holding::Behind { sent, .. }) => *sent < target,
                OwnerState::Unasked | OwnerState::Asked => is_missing,
                OwnerState::Answered(Holding::Locked(..)) | OwnerState::Silent(_) => false,
            };
            lacks.then_some(id)
        };
        let behind: Owners = self.answers.states().filter_map(lacks).collect();
        for id in behind {
            let version = self.version_at(id).unwrap_or_default();
            self.answers.set(id, Holding::Behind { version, sent: target });
            out.push(Action::Ask(id, self.epoch(), Ask::WriteBack(record.clone())));
        }
    }

    fn holds(&self, id: NodeId, target: Version) -> bool {
        self.answers.of(id) == Some(&Holding::Version(target))
    }

    fn quorum_holds(&self, target: Version) -> bool {
        if planted(Mutant::ReadWithoutWriteBack) {
            return true;
        }
        if planted(Mutant::AbsentByReadSet) && target == Version::ABSENT {
            return self.read_set.meets(self.consistency, |id| self.holds(id, target));
        }
        all_meet(self.answers.sets(), self.consistency, |id| self.holds(id, target))
    }

    fn falls_back(&self, now: Moment) -> bool {
        self.terms.fallback_to_one && now >= self.terms.patience
    }

    fn conclude(&mut self, now: Moment) {
        let has_value = !self.seeks_value(now);
        if (self.consistency == Consistency::One || self.falls_back(now))
            && has_value
            && let Some(record) = self.best_of_one()
        {
            self.outcome = Some(Outcome::Done(record, Consistency::One));
            return;
        }
        if self.consistency != Consistency::One
            && has_value
            && self.read_set.meets(self.consistency, |id| self.version_at(id).is_some())
            && let Some(greatest) = self.greatest()
            && self.quorum_holds(greatest)
        {
            let record = self.record.take_if(|r| r.version == greatest);
            if record.is_some() || greatest == Version::ABSENT {
                self.outcome = Some(Outcome::Done(record, self.consistency));
                return;
            }
        }
        if now >= self.terms.deadline {
            self.outcome = Some(Outcome::TimedOut);
        }
    }

    /// The result of a read at ONE: the newest record that an owner of the read set sent.
    fn best_of_one(&self) -> Option<Option<Record>> {
        let answered = |id: &&NodeId| self.version_at(**id).is_some();
        let greatest =
            self.read_set.owners().iter().filter(answered).filter_map(|id| self.version_at(*id)).max()?;
        match &self.record {
            Some(record) => Some(Some(record.clone())),
            None => (greatest == Version::ABSENT).then_some(None),
        }
    }
}

impl Machine for Read {
    fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    fn epoch(&self) -> Epoch {
        self.answers.epoch()
    }

    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() || !self.answers.counts(from, epoch, &answer, out) {
            return;
        }
        if answer == Answer::NoSpace && !self.no_space.contains(&from) {
            self.no_space.push(from);
        }
        let before = self.version_at(from);
        match answer {
            Answer::Record(record) => {
                let version = record.as_ref().map_or(Version::ABSENT, |r| r.version);
                let version = version.max(before.unwrap_or_default());
                let locked_for = record.as_ref().and_then(|record| record.promised);
                match locked_for.filter(|_| !planted(Mutant::LockedCounts)) {
                    Some(locked_for) => self.locked(from, version, locked_for, now),
                    None => self.answers.set(from, Holding::Version(version)),
                }
                self.fetching = self.fetching.filter(|id| *id != from);
                if let Some(record) = record.and_then(Record::unlocked) {
                    self.lost.extend(record.is_lost().then_some((from, record.version)));
                    self.merge(record);
                }
            }
            // A write-back was refused.
            Answer::Promised(locked_for) => self.locked(from, before.unwrap_or_default(), locked_for, now),
            Answer::Superseded(_) if planted(Mutant::SupersededReadCounted) => {
                self.answers.set(from, Holding::Version(self.target.unwrap_or_default()));
            }
            Answer::Version(version) | Answer::Superseded(version) => {
                self.answers.set(from, Holding::Version(version.max(before.unwrap_or_default())));
            }
            Answer::Accepted(version) => {
                // Unless it has reported a newer version, it holds the accepted one.
                if before.is_none_or(|known| known <= version) {
                    self.answers.set(from, Holding::Version(version));
                }
            }
            Answer::Silence | Answer::Unsent | Answer::NoSpace | Answer::Page(_) => {
                // Forget what it holds, so that it is asked again a little later. The other owners are asked at once.
                self.fetching = self.fetching.filter(|id| *id != from);
                self.answers.no_answer(from, now);
            }
            Answer::Stale(_) | Answer::Granted(..) => {}
        }
        self.advance(now, out);
    }

    fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        if self.outcome.is_none() && layout.epoch > self.epoch() {
            self.find_owners(layout, now);
            self.ask_enough(liveness, out);
        }
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_none() {
            self.advance(now, out);
        }
    }
}

#[cfg(test)]
mod tests;
