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
//!
//! If an owner answers that its value is [too large](Answer::OverAllowance), the read ends without a result.
//!
//! An *optimistic* read is aborted if its first quorum doesn't agree. So it never writes, and waits for no lock.

use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::record::{Record, Version};
use crate::request::answers::{Of, Owner, OwnerAnswers, OwnerState, Whom};
use crate::request::machine::{Action, Locks, Machine, Outcome, RETRY, Terms};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::Consistency;
use crate::request::quorum::Owners;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use std::sync::Arc;
use std::time::Duration;

/// How long a read waits for the owners that it asked first, which are just enough, before it asks all others too. This
/// is a few times what a healthy replica takes on the same machine or in the same data centre. Slow links add two
/// round trips.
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

/// What a read does besides asking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// It makes the owners agree.
    Repairing,
    /// See the module's documentation.
    Optimistic,
    /// It asks only this node.
    Local,
}

/// What a read needs only if the owners that it asks first don't agree.
#[derive(Debug, Default)]
struct Trouble {
    /// The owner from which the target's record is being fetched.
    fetching: Option<NodeId>,
    /// The owners that have sent a lost value, with its version.
    lost: Vec<(NodeId, Version)>,
    no_space: Vec<NodeId>,
    rounds: u32,
    target: Option<Version>,
    locks: Option<Locks>,
}

static NO_TROUBLE: Trouble =
    Trouble { fetching: None, lost: Vec::new(), no_space: Vec::new(), rounds: 0, target: None, locks: None };

/// See the module's documentation.
#[derive(Debug)]
pub struct Read {
    me: NodeId,
    segment: Segment,
    mode: Mode,
    terms: Terms,
    consistency: Consistency,
    answers: OwnerAnswers<Holding>,
    /// The newest record that this coordinator received at this epoch. When the read is done, it is the result.
    record: Option<Box<Record>>,
    trouble: Option<Box<Trouble>>,
    outcome: Option<Outcome<()>>,
}

impl Owner<Holding> {
    fn version(&self) -> Option<Version> {
        self.answer().map(|holding| holding.version())
    }

    fn holds(&self, target: Version) -> bool {
        self.answer() == Some(&Holding::Version(target))
    }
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
    ) -> Box<Self> {
        let mut read = Read::new(me, layout, segment, Mode::Repairing, terms, now);
        read.answers.observe(liveness);
        match terms.achievable(|consistency| read.answers.has(consistency, Of::EachSet, Owner::may_answer)) {
            Some(consistency) => {
                read.consistency = consistency;
                read.ask_enough(out);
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
    ) -> Box<Self> {
        let mut read = Read::new(me, layout, segment, Mode::Local, terms, now);
        read.consistency = Consistency::One;
        read.ask_enough(out);
        read
    }

    fn new(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        mode: Mode,
        terms: Terms,
        now: Moment,
    ) -> Box<Self> {
        let mut read = boxed(Read {
            me,
            segment,
            mode,
            terms,
            consistency: terms.consistency,
            answers: OwnerAnswers::new(layout),
            record: None,
            trouble: None,
            outcome: None,
        });
        read.answers.list(segment, read.whom(), terms.hedge_at(now));
        read
    }

    /// Makes a read that has just started optimistic.
    pub(crate) fn make_optimistic(&mut self) {
        self.mode = Mode::Optimistic;
    }

    /// The outcome; `None` while the read is in progress.
    pub fn outcome(&self) -> Option<Outcome<Option<&Record>>> {
        Some(self.outcome.clone()?.map(|()| self.record.as_deref()))
    }

    /// The newest record that it has received.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.record.as_deref()
    }

    /// Takes the record out of a read that is done.
    pub(crate) fn take_record(&mut self) -> Option<Box<Record>> {
        self.record.take()
    }

    /// The owners that refused a write-back because their disks are full.
    pub fn without_space(&self) -> &[NodeId] {
        &self.trouble().no_space
    }

    fn trouble(&self) -> &Trouble {
        self.trouble.as_deref().unwrap_or(&NO_TROUBLE)
    }

    fn trouble_mut(&mut self) -> &mut Trouble {
        self.trouble.get_or_insert_default()
    }

    fn whom(&self) -> Whom {
        if self.mode == Mode::Local { Whom::Only(self.me) } else { Whom::Everyone }
    }

    /// Asks just enough owners. Without any, there is no record.
    fn ask_enough(&mut self, out: &mut Vec<Action>) {
        let mut asked = self.answers.enough(self.consistency, Of::read_at(self.consistency), self.me);
        // One owner sends the full record: this node, or else the first one of the read set. The others send versions.
        if asked.first() != Some(&self.me) {
            asked.sort_by_key(|id| {
                (*id != self.me, !self.answers.owner(*id).is_some_and(Owner::answers_reads))
            });
        }
        for (at, id) in asked.iter().enumerate() {
            self.answers.ask(*id, if at == 0 { Ask::Read } else { Ask::Version }, out);
        }
        if asked.is_empty() {
            self.outcome = Some(Outcome::Done((), Consistency::One));
        }
    }

    /// An owner holds this version, and has locked the key for a newer one.
    fn locked(&mut self, id: NodeId, version: Version, locked_for: Version, now: Moment) {
        let locks = &mut self.trouble_mut().locks;
        *locks = Some(Locks::found(*locks, locked_for, now));
        self.answers.set(id, Holding::Locked(version, now + RETRY));
    }

    /// An owner has sent its record, or will not send it.
    fn stop_fetching(&mut self, from: NodeId) {
        if let Some(trouble) = &mut self.trouble {
            trouble.fetching.take_if(|id| *id == from);
        }
    }

    fn merge(&mut self, from: NodeId, mut record: Box<Record>) {
        if record.version == Version::ABSENT {
            return;
        }
        record.promised = None;
        if record.is_lost() {
            self.trouble_mut().lost.push((from, record.version));
        }
        if let Some(other) = self.record.take() {
            *record = other.merge(*record);
        }
        self.record = Some(record);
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
        self.ask_due(now, out);
        if self.consistency == Consistency::One {
            self.fetch_record(out);
        } else if self.mode == Mode::Optimistic {
            self.outcome = self.has_read_set().then_some(Outcome::Aborted);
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
        if self.outcome.is_none() && self.trouble().rounds > MAX_ROUNDS {
            self.outcome = Some(Outcome::Aborted);
        }
    }

    fn may_ask(&self, owner: &Owner<Holding>) -> bool {
        self.consistency != Consistency::One || owner.answers_reads()
    }

    /// Whether an owner holds this version, and has not said that it has lost the value.
    fn may_send(&self, owner: &Owner<Holding>, version: Version) -> bool {
        owner.version() == Some(version) && !self.trouble().lost.contains(&(owner.id, version))
    }

    /// Whether the value that was found is lost, and an owner may still send a good copy.
    fn seeks_value(&self, now: Moment) -> bool {
        let Some(lost) = self.record.as_ref().filter(|record| record.is_lost()) else { return false };
        let awaits_any = now < self.terms.patience
            && self.answers.missing().any(|owner| self.may_ask(owner) && owner.may_answer());
        awaits_any || self.answers.owners().any(|owner| self.may_send(owner, lost.version))
    }

    /// Asks the owners that are due for their versions, also those that were locked a while ago. If the target is known
    /// and still lacks a quorum, `write_back` sends the record as well.
    fn ask_due(&mut self, now: Moment, out: &mut Vec<Action>) {
        let mut due = self.answers.due(now);
        if self.trouble().locks.is_some() {
            due.extend(
                self.answers.those(|it| matches!(it.answer(), Some(Holding::Locked(_, at)) if now >= *at)),
            );
        }
        for &id in &due {
            if self.answers.owner(id).is_some_and(|owner| self.may_ask(owner)) {
                self.answers.ask(id, Ask::Version, out);
            }
        }
    }

    /// Whether locks have prevented a quorum for too long. If the owners that answer are enough to unlock the key, the
    /// read doesn't wait for the others: one of those may be the coordinator that died.
    fn is_kept_out(&self, now: Moment) -> bool {
        if self.consistency == Consistency::One
            || self.trouble().locks.is_none_or(|locks| locks.may_end(&self.terms, now))
        {
            return false;
        }
        let is_locked = |owner: &Owner<_>| matches!(owner.answer(), Some(Holding::Locked(..)));
        let is_free = |owner: &Owner<_>| matches!(owner.answer(), Some(Holding::Version(_)));
        let are_enough =
            |are: &dyn Fn(&Owner<_>) -> bool| self.answers.has(self.consistency, Of::EachSet, are);
        !are_enough(&|it| !is_locked(it))
            || (are_enough(&|it| is_free(it) || is_locked(it)) && !are_enough(&is_free))
    }

    /// The newest version found so far, even if its owner does not answer any more.
    fn greatest(&self) -> Option<Version> {
        let known = self.answers.all().map(|holding| holding.version()).max();
        known.max(self.record.as_ref().map(|record| record.version))
    }

    /// Whether enough owners of the read set have answered.
    fn has_read_set(&self) -> bool {
        self.answers.has(self.consistency, Of::ReadSet, Owner::has_answered)
    }

    /// Sets the target to the newest version found. `false` while the read set has no quorum of answers.
    fn settle_target(&mut self) -> bool {
        if !self.has_read_set() {
            return false;
        }
        let (greatest, trouble) = (self.greatest(), self.trouble_mut());
        if greatest != trouble.target {
            trouble.target = greatest;
            trouble.rounds += 1;
        }
        true
    }

    /// Fetches the record of the newest version, unless it is here or on its way.
    fn fetch_record(&mut self, out: &mut Vec<Action>) {
        let Some(greatest) = self.greatest().filter(|v| *v != Version::ABSENT) else { return };
        let here = self.record.as_ref().is_some_and(|r| r.version >= greatest && !r.is_lost());
        if here || self.trouble().fetching.is_some() {
            return;
        }
        let sender = self.answers.owners().find(|owner| self.may_send(owner, greatest)).map(|owner| owner.id);
        if let Some(id) = sender {
            self.trouble_mut().fetching = Some(id);
            out.push(Action::Ask(id, self.epoch(), Ask::Read));
        }
    }

    /// Sends the target's record to owners with older versions, so that a quorum of each set holds it.
    fn write_back(&mut self, out: &mut Vec<Action>) {
        let Some(target) = self.trouble().target else { return };
        let Some(record) = self.record.as_deref().filter(|r| r.version == target) else {
            if target == Version::ABSENT {
                // There is no record to send, so all other owners have to confirm that they hold none.
                let unasked = self.answers.those(|owner| owner.state == OwnerState::Unasked);
                unasked.into_iter().for_each(|id| self.answers.ask(id, Ask::Version, out));
            }
            return;
        };
        let is_missing = !self.quorum_holds(target);
        let behind = self.answers.those(|owner| match owner.state {
            OwnerState::Answered(Holding::Version(version)) => version < target,
            OwnerState::Answered(Holding::Behind { sent, .. }) => sent < target,
            OwnerState::Unasked | OwnerState::Asked => is_missing,
            OwnerState::Answered(Holding::Locked(..)) | OwnerState::Silent(_) => false,
        });
        for id in behind {
            let version = self.answers.owner(id).and_then(Owner::version).unwrap_or_default();
            self.answers.set(id, Holding::Behind { version, sent: target });
            out.push(Action::Ask(id, self.epoch(), Ask::WriteBack(Arc::new(record.clone()))));
        }
    }

    fn quorum_holds(&self, target: Version) -> bool {
        if planted(Mutant::ReadWithoutWriteBack)
            || (planted(Mutant::OptimisticReadTrustsNewest) && self.mode == Mode::Optimistic)
        {
            return true;
        }
        let is_careless = planted(Mutant::AbsentByReadSet) && target == Version::ABSENT;
        let of = if is_careless { Of::ReadSet } else { Of::EachSet };
        self.answers.has(self.consistency, of, |owner| owner.holds(target))
    }

    fn falls_back(&self, now: Moment) -> bool {
        self.terms.fallback_to_one && now >= self.terms.patience
    }

    fn conclude(&mut self, now: Moment) {
        let has_value = !self.seeks_value(now);
        if (self.consistency == Consistency::One || self.falls_back(now)) && has_value && self.has_one() {
            self.outcome = Some(Outcome::Done((), Consistency::One));
        } else if self.consistency != Consistency::One && has_value && self.has_quorum() {
            self.outcome = Some(Outcome::Done((), self.consistency));
        } else if now >= self.terms.deadline {
            self.outcome = Some(Outcome::TimedOut);
        }
    }

    /// Whether a read at ONE has its result: an owner of the read set has answered, and there is a record if it has
    /// one.
    fn has_one(&self) -> bool {
        let readers = self.answers.owners().filter(|owner| owner.answers_reads());
        let greatest = readers.filter_map(Owner::version).max();
        greatest.is_some_and(|greatest| self.record.is_some() || greatest == Version::ABSENT)
    }

    /// Whether a quorum of each set holds the newest version, and its record is here.
    fn has_quorum(&self) -> bool {
        let here = self.record.as_ref().map_or(Version::ABSENT, |record| record.version);
        self.has_read_set() && self.greatest() == Some(here) && self.quorum_holds(here)
    }
}

impl Machine for Read {
    fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    fn epoch(&self) -> Epoch {
        self.answers.epoch()
    }

    fn awaited(&self) -> Owners {
        self.answers.awaited()
    }

    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() || !self.answers.counts(from, epoch, &answer, out) {
            return;
        }
        if matches!(answer, Answer::NoSpace) && !self.without_space().contains(&from) {
            self.trouble_mut().no_space.push(from);
        }
        let before = self.answers.owner(from).and_then(Owner::version);
        match answer {
            Answer::Record(record) => {
                let version = record.as_ref().map_or(Version::ABSENT, |r| r.version);
                let version = version.max(before.unwrap_or_default());
                let locked_for = record.as_ref().and_then(|record| record.promised);
                match locked_for.filter(|_| !planted(Mutant::LockedCounts)) {
                    Some(locked_for) => self.locked(from, version, locked_for, now),
                    None => self.answers.set(from, Holding::Version(version)),
                }
                self.stop_fetching(from);
                record.into_iter().for_each(|record| self.merge(from, record));
            }
            // A write-back was refused.
            Answer::Promised(locked_for) => self.locked(from, before.unwrap_or_default(), locked_for, now),
            Answer::Superseded(_) if planted(Mutant::SupersededReadCounted) => {
                self.answers.set(from, Holding::Version(self.trouble().target.unwrap_or_default()));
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
            Answer::OverAllowance(_) if planted(Mutant::LargeValueTakenAsAbsent) => {
                self.answers.set(from, Holding::Version(Version::ABSENT));
            }
            Answer::OverAllowance(size) => return self.outcome = Some(Outcome::OverAllowance(size)),
            Answer::Silence | Answer::Unsent | Answer::NoSpace | Answer::Page(_) => {
                // Forget what it holds, so that it is asked again a little later. The other owners are asked at once.
                self.stop_fetching(from);
                self.answers.no_answer(from, now);
            }
            Answer::Stale(_) | Answer::Granted(..) | Answer::GrantedWithNotes(..) => {}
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
        if self.outcome.is_some() || layout.epoch <= self.epoch() {
            return;
        }
        let keeps = |it: &_| planted(Mutant::ReadKnowledgeKept) && matches!(it, Holding::Version(_));
        self.answers.begin_again(layout, (self.segment, self.whom()), self.terms.hedge_at(now), keeps);
        self.answers.observe(liveness);
        self.record = None;
        if let Some(trouble) = &mut self.trouble {
            (trouble.fetching, trouble.lost, trouble.target) = Default::default();
        }
        self.ask_enough(out);
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_none() {
            self.advance(now, out);
        }
    }
}

#[cfg(test)]
mod tests;
