//! The first step of a conditional write: the owners lock the key, and say what they have.

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::repeat::fate::Evidence;
use crate::repeat::notes::Excerpt;
use crate::request::answers::{Consent, OwnerAnswers, Whom};
use crate::request::judge::first_stamp;
use crate::request::machine::Action;
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, Verdict};
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use std::sync::Arc;

/// One attempt to lock a key.
#[derive(Debug)]
pub(super) struct Prepare {
    pub(super) version: Version,
    /// The epoch of the first request.
    pub(super) began: Epoch,
    pub(super) answers: OwnerAnswers<Consent>,
    pub(super) base: Option<Record>,
    pub(super) evidence: Evidence,
    /// When the last owner has sent its notes.
    pub(super) granted_at: Moment,
    pub(super) no_space: Vec<NodeId>,
    /// The version of the intent for which a decision was asked for, and whether it has committed, once that is known.
    pub(super) decision: Option<(Version, Option<bool>)>,
}

impl Prepare {
    pub(super) fn start(
        version: Version,
        layout: Arc<Layout>,
        segment: Segment,
        now: Moment,
        out: &mut Vec<Action>,
    ) -> Box<Self> {
        let (base, evidence, granted_at, no_space, decision) = Default::default();
        let (began, answers) = (layout.epoch, OwnerAnswers::new(layout));
        let mut prepare =
            Box::new(Prepare { version, began, answers, base, evidence, granted_at, no_space, decision });
        prepare.answers.list(segment, Whom::Everyone, now);
        prepare.ask(now, out);
        prepare
    }

    /// Asks the owners of a newer layout.
    pub(super) fn begin_again(
        &mut self,
        layout: Arc<Layout>,
        segment: Segment,
        now: Moment,
        out: &mut Vec<Action>,
    ) {
        self.answers.begin_again(layout, (segment, Whom::Everyone), now, |_| false);
        (self.base, self.evidence, self.no_space) = Default::default();
        self.ask(now, out);
    }

    /// Asks all owners that were not asked yet, or did not answer.
    pub(super) fn ask(&mut self, now: Moment, out: &mut Vec<Action>) {
        let ask = Ask::Prepare(self.version);
        self.answers.ask_due(now, || ask.clone(), out);
    }

    pub(super) fn answered(&mut self, from: NodeId, answer: Answer, now: Moment) {
        match answer {
            Answer::Granted(version, record) => self.granted(from, version, (record, Bytes::new()), now),
            Answer::GrantedWithNotes(version, grant) => self.granted(from, version, *grant, now),
            Answer::Superseded(_) | Answer::Promised(_) => self.answers.refused(from),
            Answer::NoSpace => {
                self.no_space.push(from);
                self.answers.refused(from);
            }
            Answer::Silence | Answer::Unsent if self.answers.of(from).is_none() => {
                self.answers.no_answer(from, now);
            }
            _ => {}
        }
    }

    fn granted(
        &mut self,
        from: NodeId,
        version: Version,
        (record, notes): (Option<Box<Record>>, Bytes),
        now: Moment,
    ) {
        if version != self.version || self.answers.of(from).is_some() {
            return;
        }
        self.base = match (self.base.take(), record.map(|record| *record)) {
            (Some(one), Some(other)) if !planted(Mutant::JudgedByFirstGrant) => Some(one.merge(other)),
            (one, other) => one.or(other),
        };
        if let Some(excerpt) = Excerpt::read(notes) {
            self.evidence.add(from, excerpt);
            self.granted_at = now;
        }
        self.answers.set(from, Consent::Given);
    }

    /// Whether so many stamps up to its version are all above that of the base.
    pub(super) fn is_above_base(&self, stamps: usize) -> bool {
        self.base.as_ref().is_none_or(|base| base.version.hlc < first_stamp(self.version, stamps))
            || planted(Mutant::FirstStampUnchecked)
    }

    pub(super) fn verdict(&self) -> Verdict {
        let one = planted(Mutant::LockOfOne) && self.answers.verdict(Consistency::One) == Verdict::Met;
        if one { Verdict::Met } else { self.answers.verdict(Consistency::Quorum) }
    }
}
