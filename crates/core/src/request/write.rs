//! One write, as its coordinator drives it: answers and ticks go in, questions to replicas and an outcome come out.
//!
//! The coordinator gives the record a version once and never changes it. If a replica does not answer, or if the layout
//! changes, the coordinator sends the *same* version again. Replicas accept it any number of times. With a new version
//! for each retry, a reader could see the values A, B and A again.
//!
//! Only accepts of one epoch count together. When a newer layout is installed, the count starts again and the
//! coordinator asks all owners of that layout, including those that accepted before.
//!
//! A write goes on at a collecting layout only if its coordinator has owned the key since it began, see
//! [`collection`](crate::replica::collection). A write under a lock ends at a forced removal, because the owners that
//! remain may never have had its lock, or the record that it was judged by.
//!
//! Once a question was sent, the write may have happened even if it did not succeed. Its outcome is then *unknown*,
//! never "failed". The exception is a write that all owners refused because their disks are full.

use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::record::Record;
use crate::repeat::label::Label;
use crate::request::answers::{Consent, Of, Owner, OwnerAnswers, Whom};
use crate::request::machine::{Action, Machine, Outcome, Terms};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, Owners, Verdict};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use std::sync::Arc;

/// See the module's documentation.
#[derive(Debug)]
pub struct Write {
    me: NodeId,
    segment: Segment,
    record: Arc<Record>,
    label: Label,
    /// Whether full owners must accept the record, see [`Ask::WriteBack`].
    write_back: bool,
    is_under_lock: bool,
    /// When an owner first refused the write because of a newer version.
    refused_at: Option<Moment>,
    terms: Terms,
    consistency: Consistency,
    began: Epoch,
    answers: OwnerAnswers<Consent>,
    no_space: Vec<NodeId>,
    /// Whether an owner may have stored the record.
    maybe_stored: bool,
    /// When a quorum became impossible.
    lost_at: Option<Moment>,
    outcome: Option<Outcome<()>>,
}

impl Write {
    /// Starts to write `record`, with this node (`me`) as the coordinator. The outcome is set at once if too few owners
    /// are up.
    pub fn start(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        record: Record,
        terms: Terms,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Box<Self> {
        let mut write = Write::new(me, layout, segment, record, terms);
        write.answers.observe(liveness);
        match terms.achievable(|consistency| write.answers.has(consistency, Of::EachSet, Owner::may_answer)) {
            Some(consistency) => {
                write.consistency = consistency;
                write.ask_everyone(out);
            }
            None => write.outcome = Some(Outcome::Unavailable),
        }
        write
    }

    /// Starts to write a record of the version for which the owners have locked the key. With `write_back`, full owners
    /// must accept the record, too.
    pub(crate) fn under_lock(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        record: Record,
        write_back: bool,
        terms: Terms,
        out: &mut Vec<Action>,
    ) -> Box<Self> {
        let mut write = Write::new(me, layout, segment, record, terms);
        (write.write_back, write.is_under_lock) = (write_back, true);
        write.ask_everyone(out);
        write
    }

    fn new(me: NodeId, layout: Arc<Layout>, segment: Segment, record: Record, terms: Terms) -> Box<Self> {
        let mut write = boxed(Write {
            me,
            segment,
            record: Arc::new(record),
            label: Label::default(),
            write_back: false,
            is_under_lock: false,
            refused_at: None,
            terms,
            consistency: terms.consistency,
            began: layout.epoch,
            answers: OwnerAnswers::new(layout),
            no_space: Vec::new(),
            maybe_stored: false,
            lost_at: None,
            outcome: None,
        });
        write.answers.list(segment, Whom::Everyone, Moment::ZERO);
        write
    }

    /// Gives the record a label, before the first questions are sent.
    pub(crate) fn labelled(mut self: Box<Self>, label: Label) -> Box<Self> {
        self.label = label;
        self
    }

    /// Notes which owners are up. After a refusal, the write waits only for these.
    pub(crate) fn observe(&mut self, liveness: &dyn Fn(NodeId) -> Liveness) {
        self.answers.observe(liveness);
    }

    /// The record that it writes.
    pub(crate) fn record(&self) -> &Record {
        &self.record
    }

    /// The outcome; `None` while the write is in progress.
    pub fn outcome(&self) -> Option<&Outcome<()>> {
        self.outcome.as_ref()
    }

    /// The owners that refused the write because their disks are full.
    pub fn without_space(&self) -> &[NodeId] {
        &self.no_space
    }

    /// Whether this node has owned the key without a break, from the start of the write until this layout.
    fn has_stayed_owner(&self, layout: &Layout) -> bool {
        layout.ring == self.answers.layout().ring && layout.has_owned(self.me, self.segment, self.began)
    }

    fn lacks_space(&self) -> bool {
        !self.no_space.is_empty()
    }

    fn ask_everyone(&mut self, out: &mut Vec<Action>) {
        self.lost_at = None;
        self.ask_due(Moment::ZERO, out);
    }

    fn ask_due(&mut self, now: Moment, out: &mut Vec<Action>) {
        let record = || self.record.clone();
        let ask = || if self.write_back { Ask::WriteBack(record()) } else { Ask::Write(record()) };
        self.answers.ask_due(now, ask, out);
    }

    fn judge(&mut self, now: Moment) {
        let verdict = self.answers.verdict(self.consistency);
        let lost = verdict == Verdict::Lost;
        // If a quorum is impossible, the fallback applies at once.
        let fallback = self.terms.fallback_to_one && (lost || now >= self.terms.patience);
        self.outcome = if verdict == Verdict::Met {
            Some(Outcome::Done((), self.consistency))
        } else if fallback && self.answers.verdict(Consistency::One) == Verdict::Met {
            Some(Outcome::Done((), Consistency::One))
        } else if lost && !self.may_end_well(now) {
            let nothing_done = !self.maybe_stored && !self.answers.awaits_any();
            Some(if self.lacks_space() && (nothing_done || planted(Mutant::RefusedAfterSending)) {
                Outcome::NoSpace
            } else {
                Outcome::Aborted
            })
        } else if now >= self.terms.deadline {
            Some(Outcome::TimedOut)
        } else if self.refused_at.is_some_and(|at| {
            now >= at + self.terms.last_answers() || !self.answers.missing().any(Owner::is_up)
        }) {
            Some(Outcome::Aborted)
        } else {
            None
        };
    }

    /// Whether it helps to wait although a quorum is impossible. ONE may still succeed. Or all owners may turn out to
    /// be full, and "nothing was written" is a better answer than "unknown".
    fn may_end_well(&mut self, now: Moment) -> bool {
        let lost_at = *self.lost_at.get_or_insert(now);
        let one = self.terms.fallback_to_one && self.answers.verdict(Consistency::One) != Verdict::Lost;
        let nothing_yet = self.lacks_space() && !self.maybe_stored && self.answers.awaits_any();
        one || (nothing_yet && now < lost_at + self.terms.last_answers())
    }
}

impl Machine for Write {
    fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    fn epoch(&self) -> Epoch {
        self.answers.epoch()
    }

    fn awaited(&self) -> Owners {
        self.answers.awaited()
    }

    fn annex(&self, ask: &Ask) -> &[u8] {
        let is_own = ask.record().is_some_and(|record| record.version == self.record.version);
        if is_own { self.label.as_bytes() } else { &[] }
    }

    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() {
            return;
        }
        // An owner that did not answer, or accepted at another epoch, does not count. But it may have stored the
        // record.
        self.maybe_stored |= !matches!(answer, Answer::NoSpace | Answer::Unsent | Answer::Stale(_));
        let counts = self.answers.counts(from, epoch, &answer, out);
        if !counts && !planted(Mutant::AcceptsAddedAcrossEpochs) {
            return;
        }
        match answer {
            // An answer to an earlier write of the same key.
            Answer::Accepted(version) if version != self.record.version => return,
            Answer::Accepted(_) => self.answers.set(from, Consent::Given),
            Answer::Superseded(_) if planted(Mutant::SupersededCountsAsAccepted) => {
                self.answers.set(from, Consent::Given);
            }
            Answer::Superseded(_) | Answer::Promised(_) => {
                // Such a write can be repeated, so it needn't wait for an owner that may be dead.
                let gives_up = self.terms.consistency == Consistency::Quorum && !self.terms.fallback_to_one;
                self.refused_at = self.refused_at.or(gives_up.then_some(now));
                self.answers.refused(from);
            }
            Answer::NoSpace => {
                self.no_space.push(from);
                self.answers.refused(from);
            }
            Answer::Silence | Answer::Unsent if self.answers.of(from).is_none() => {
                self.answers.no_answer(from, now);
            }
            Answer::Silence
            | Answer::Unsent
            | Answer::Stale(_)
            | Answer::Granted(..)
            | Answer::GrantedWithNotes(..)
            | Answer::Record(_)
            | Answer::Version(_)
            | Answer::OverAllowance(_)
            | Answer::Page(_) => {}
        }
        self.judge(now);
    }

    fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        _: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        if self.outcome.is_some() || layout.epoch <= self.epoch() {
            return;
        }
        if self.is_under_lock && layout.ring != self.answers.layout().ring {
            self.outcome = Some(Outcome::Aborted);
            return;
        }
        if layout.collected > self.began && !self.has_stayed_owner(&layout) {
            // The key may have been deleted after this write, and the other nodes may have dropped the tombstone
            // without asking this one. Sending the write again would bring the deleted value back.
            self.outcome = Some(Outcome::Collected);
            return;
        }
        // Owners may have accepted the record at the old epoch, and their answers may never arrive.
        self.maybe_stored = true;
        self.no_space.clear(); // all owners are asked again
        if planted(Mutant::RetriedUnderNewVersion) {
            Arc::make_mut(&mut self.record).version.hlc += 1;
        }
        let keeps = |_: &_| planted(Mutant::AcceptsAddedAcrossEpochs);
        self.answers.begin_again(layout, (self.segment, Whom::Everyone), Moment::ZERO, keeps);
        self.ask_everyone(out);
        if planted(Mutant::AcceptsAddedAcrossEpochs) {
            self.judge(now);
        }
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() {
            return;
        }
        self.ask_due(now, out);
        self.judge(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;
    use crate::request::machine::LAST_ANSWERS;
    use crate::request::machine::RETRY;
    use crate::request::quorum::everyone;
    use crate::ring::node::RingId;
    use crate::testing::{member, ring_of};
    use std::collections::BTreeSet;
    use std::time::Duration;

    const UP: &dyn Fn(NodeId) -> Liveness = &|_| Liveness::Up;
    const T0: Moment = Duration::ZERO;
    const V: Version = Version { hlc: 9, node: 1 };

    fn start(layout: &Layout, consistency: Consistency, fallback: bool) -> (Box<Write>, Vec<Action>) {
        let mut out = Vec::new();
        let terms = Terms::new(consistency, fallback, T0, Duration::from_secs(2));
        let record = Record::value(V, "x");
        let write =
            Write::start(NodeId(1), Arc::new(layout.clone()), Segment(0), record, terms, UP, &mut out);
        (write, out)
    }

    fn answer(write: &mut Write, from: u128, epoch: Epoch, answer: Answer, at: Moment) -> Vec<Action> {
        let mut out = Vec::new();
        write.answered(NodeId(from), epoch, answer, at, &mut out);
        out
    }

    #[test]
    fn a_write_asks_all_owners_and_succeeds_with_a_majority() {
        let ring = ring_of(3, 3, 4);
        let (mut write, asked) = start(&ring, Consistency::Quorum, false);
        assert_eq!(asked.len(), 3);
        answer(&mut write, 1, ring.epoch, Answer::Accepted(V), T0);
        assert_eq!(write.outcome(), None);
        answer(&mut write, 3, ring.epoch, Answer::Accepted(V), T0);
        assert_eq!(write.outcome(), Some(&Outcome::Done((), Consistency::Quorum)));
    }

    #[test]
    fn accepts_of_two_epochs_are_never_added_up() {
        let ring = ring_of(3, 3, 4);
        let dual = Arc::new(ring.dual(&[member(4)], &BTreeSet::new()).unwrap());
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 1, ring.epoch, Answer::Accepted(V), T0);
        let fetch = answer(&mut write, 2, ring.epoch, Answer::Stale(dual.epoch), T0);
        assert_eq!(fetch, [Action::Fetch(NodeId(2), dual.epoch)]);
        let mut again = Vec::new();
        write.installed(dual.clone(), T0, UP, &mut again);
        let owners = everyone(&dual.owner_sets(Segment(0)));
        assert_eq!(again.len(), owners.len());
        assert!(
            again
                .iter()
                .all(|a| matches!(a, Action::Ask(_, e, Ask::Write(r)) if *e == dual.epoch && r.version == V))
        );
        answer(&mut write, 2, dual.epoch, Answer::Accepted(V), T0);
        answer(&mut write, 3, ring.epoch, Answer::Accepted(V), T0);
        assert_eq!(write.outcome(), None);
        for id in owners {
            answer(&mut write, id.0, dual.epoch, Answer::Accepted(V), T0);
        }
        assert_eq!(write.outcome(), Some(&Outcome::Done((), Consistency::Quorum)));
    }

    #[test]
    fn only_a_coordinator_that_has_stayed_an_owner_sends_a_write_again_after_a_collection() {
        let ring = ring_of(3, 3, 4);
        let replaced = |layout: &Layout, old, new| {
            layout.dual(&[member(new)], &BTreeSet::from([NodeId(old)])).unwrap().read_new().settled()
        };
        let (stayed, left) = (replaced(&ring, 2, 4), replaced(&ring, 1, 4));
        let back = replaced(&left.collecting(), 4, 1);
        for (then, ends) in [
            (ring.collecting(), false),
            (stayed.collecting(), false),
            (left.clone(), false),
            (left.collecting(), true),
            (back, true),
        ] {
            let (mut write, _) = start(&ring, Consistency::Quorum, false);
            let mut again = Vec::new();
            write.installed(Arc::new(then), T0, UP, &mut again);
            assert_eq!(write.outcome(), ends.then_some(&Outcome::Collected));
            assert_eq!(again.is_empty(), ends);
        }
    }

    #[test]
    fn a_write_under_a_lock_is_not_sent_again_after_a_forced_removal_but_a_plain_one_is() {
        let ring = Arc::new(ring_of(3, 3, 4));
        let forced = Arc::new(ring.forced(RingId(99), &BTreeSet::from([NodeId(2), NodeId(3)])).unwrap());
        let (record, terms) = (Record::value(V, "x"), Terms::new(Consistency::Quorum, false, T0, RETRY));
        let locked =
            Write::under_lock(NodeId(1), ring.clone(), Segment(0), record, false, terms, &mut Vec::new());
        let (plain, _) = start(&ring, Consistency::Quorum, false);
        for (mut write, outcome, asked) in [(locked, Some(&Outcome::Aborted), 0), (plain, None, 1)] {
            let mut again = Vec::new();
            write.installed(forced.clone(), T0, UP, &mut again);
            assert_eq!((write.outcome(), again.len()), (outcome, asked));
        }
    }

    #[test]
    fn a_write_that_lost_to_a_newer_one_is_aborted_and_silent_owners_are_asked_again() {
        let ring = ring_of(3, 3, 4);
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 1, ring.epoch, Answer::Silence, T0);
        let mut out = Vec::new();
        write.tick(RETRY, &mut out);
        std::assert_matches!(out[..], [Action::Ask(NodeId(1), _, _)], "{out:?}");
        let newer = Answer::Superseded(Version { hlc: 10, node: 2 });
        answer(&mut write, 2, ring.epoch, newer.clone(), RETRY);
        assert_eq!(write.outcome(), None);
        answer(&mut write, 3, ring.epoch, newer, RETRY);
        assert_eq!(write.outcome(), Some(&Outcome::Aborted));
    }

    #[test]
    fn without_a_quorum_a_write_fails_at_once_or_falls_back_to_one() {
        let ring = Arc::new(ring_of(3, 3, 4));
        let alone: &dyn Fn(NodeId) -> Liveness = &|id| if id.0 == 1 { Liveness::Up } else { Liveness::Down };
        for (fallback, expected) in [(false, Some(Outcome::Unavailable)), (true, None)] {
            let (mut out, record) = (Vec::new(), Record::value(V, "x"));
            let terms = Terms::new(Consistency::Quorum, fallback, T0, Duration::from_secs(2));
            let mut write = Write::start(NodeId(1), ring.clone(), Segment(0), record, terms, alone, &mut out);
            assert_eq!(write.outcome(), expected.as_ref());
            assert_eq!(out.is_empty(), !fallback);
            answer(&mut write, 1, ring.epoch, Answer::Accepted(V), T0);
            if fallback {
                assert_eq!(write.outcome(), Some(&Outcome::Done((), Consistency::One)));
            }
        }
    }

    #[test]
    fn a_quorum_that_does_not_answer_in_time_falls_back_or_times_out() {
        let ring = ring_of(3, 3, 4);
        for (fallback, half, end) in
            [(true, Some(Outcome::Done((), Consistency::One)), None), (false, None, Some(Outcome::TimedOut))]
        {
            let (mut write, _) = start(&ring, Consistency::Quorum, fallback);
            answer(&mut write, 2, ring.epoch, Answer::Accepted(V), T0);
            write.tick(Duration::from_secs(1), &mut Vec::new());
            assert_eq!(write.outcome(), half.as_ref());
            write.tick(Duration::from_secs(2), &mut Vec::new());
            assert_eq!(write.outcome(), end.as_ref().or(half.as_ref()));
        }
    }

    #[test]
    fn only_if_all_owners_are_full_nothing_was_written() {
        let ring = ring_of(3, 3, 4);
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 2, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 3, ring.epoch, Answer::NoSpace, T0);
        assert_eq!(write.outcome(), None, "the first owner may have stored it");
        answer(&mut write, 1, ring.epoch, Answer::NoSpace, T0);
        assert_eq!(write.outcome(), Some(&Outcome::NoSpace));
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 1, ring.epoch, Answer::Accepted(V), T0);
        answer(&mut write, 2, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 3, ring.epoch, Answer::NoSpace, T0);
        assert_eq!(write.outcome(), Some(&Outcome::Aborted));
        assert_eq!(write.without_space(), [NodeId(2), NodeId(3)], "it says which disks are full");
    }

    #[test]
    fn an_owner_that_was_not_reached_has_not_stored_the_record() {
        let ring = ring_of(3, 3, 4);
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 1, ring.epoch, Answer::Unsent, T0);
        answer(&mut write, 2, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 3, ring.epoch, Answer::NoSpace, T0);
        assert_eq!(write.outcome(), Some(&Outcome::NoSpace));
    }

    #[test]
    fn a_write_does_not_wait_long_for_a_hanging_owner_if_the_others_are_full() {
        let ring = ring_of(3, 3, 4);
        let (mut write, _) = start(&ring, Consistency::Quorum, false);
        answer(&mut write, 2, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 3, ring.epoch, Answer::NoSpace, T0);
        write.tick(LAST_ANSWERS / 2, &mut Vec::new());
        assert_eq!(write.outcome(), None);
        write.tick(LAST_ANSWERS, &mut Vec::new());
        assert_eq!(write.outcome(), Some(&Outcome::Aborted));
    }

    #[test]
    fn the_fallback_applies_at_once_if_the_other_owners_are_full() {
        let ring = ring_of(3, 3, 4);
        let (mut write, _) = start(&ring, Consistency::Quorum, true);
        answer(&mut write, 2, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 3, ring.epoch, Answer::NoSpace, T0);
        answer(&mut write, 1, ring.epoch, Answer::Accepted(V), T0);
        assert_eq!(write.outcome(), Some(&Outcome::Done((), Consistency::One)));
    }
}
