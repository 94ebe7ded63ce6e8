//! What the owners of a segment have answered at one epoch.
//!
//! [`Write`](super::write::Write), [`Read`](super::read::Read), [`Scan`](super::scan::Scan) and the first step of an
//! [`Update`](super::update::Update) all ask the owners in this way:
//!
//! - Only answers of one epoch count together. With a newer layout, they ask the owners of that layout again.
//! - An owner that refuses the epoch as too old has a newer layout, which the coordinator fetches.
//! - An owner that does not answer is asked again after [`RETRY`].

use crate::mutants::{Mutant, planted};
use crate::request::machine::{Action, RETRY};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, OwnerSet, OwnerSets, Owners, Verdict, all_meet, everyone};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;
use smallvec::SmallVec;
use std::sync::Arc;

/// What is known of one owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OwnerState<T> {
    /// Not asked yet.
    Unasked,
    /// Asked, and has not answered yet.
    Asked,
    /// Did not answer. It is asked again at this moment.
    Silent(Moment),
    /// Has answered.
    Answered(T),
}

/// See the module's documentation. `T` is what a request keeps of an answer.
#[derive(Debug)]
pub(crate) struct OwnerAnswers<T> {
    layout: Arc<Layout>,
    sets: OwnerSets,
    owners: SmallVec<[(NodeId, OwnerState<T>); 4]>,
    /// When the owners that were not asked at first are asked, too.
    others_at: Moment,
}

impl<T> OwnerAnswers<T> {
    /// The owners in `sets`, which are of this layout. None has been asked. A request that asks only some of them at
    /// first asks the others at the moment `others_at`, or once one is silent.
    pub(crate) fn new(layout: Arc<Layout>, sets: OwnerSets, others_at: Moment) -> Self {
        let owners = everyone(&sets).into_iter().map(|id| (id, OwnerState::Unasked)).collect();
        OwnerAnswers { layout, sets, owners, others_at }
    }

    /// Begins with the owners of this layout. The answers that `keeps` chooses count at the new epoch, too; only
    /// planted bugs choose any.
    pub(crate) fn begin(
        &mut self,
        layout: Arc<Layout>,
        sets: OwnerSets,
        others_at: Moment,
        keeps: impl Fn(&T) -> bool,
    ) {
        self.owners.retain(|(_, state)| matches!(state, OwnerState::Answered(answer) if keeps(answer)));
        let kept: Vec<_> = self.owners.drain(..).collect();
        for id in sets.iter().flat_map(OwnerSet::owners) {
            if self.state(*id).is_none() {
                self.owners.push((*id, OwnerState::Unasked));
            }
        }
        (self.layout, self.sets, self.others_at) = (layout, sets, others_at);
        kept.into_iter().for_each(|(id, state)| self.change(id, state));
    }

    pub(crate) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.layout.epoch
    }

    /// The sets of owners, each of which has to answer.
    pub(crate) fn sets(&self) -> &[OwnerSet] {
        &self.sets
    }

    /// All owners in preference order.
    pub(crate) fn ids(&self) -> Owners {
        self.owners.iter().map(|(id, _)| *id).collect()
    }

    /// What is known of each owner, in preference order.
    pub(crate) fn states(&self) -> impl Iterator<Item = (NodeId, &OwnerState<T>)> {
        self.owners.iter().map(|(id, state)| (*id, state))
    }

    fn state(&self, id: NodeId) -> Option<&OwnerState<T>> {
        self.owners.iter().find(|(owner, _)| *owner == id).map(|(_, state)| state)
    }

    fn change(&mut self, id: NodeId, state: OwnerState<T>) {
        if let Some((_, known)) = self.owners.iter_mut().find(|(owner, _)| *owner == id) {
            *known = state;
        }
    }

    /// What an owner has answered.
    pub(crate) fn of(&self, id: NodeId) -> Option<&T> {
        match self.state(id)? {
            OwnerState::Answered(answer) => Some(answer),
            OwnerState::Unasked | OwnerState::Asked | OwnerState::Silent(_) => None,
        }
    }

    /// All answers, in preference order of the owners.
    pub(crate) fn all(&self) -> impl Iterator<Item = &T> {
        self.owners.iter().filter_map(|(id, _)| self.of(*id))
    }

    /// Whether an answer may still come.
    pub(crate) fn awaits_any(&self) -> bool {
        self.owners.iter().any(|(_, state)| matches!(state, OwnerState::Asked))
    }

    /// The owners that are down.
    pub(crate) fn down(&self, liveness: &dyn Fn(NodeId) -> Liveness) -> Vec<NodeId> {
        self.owners.iter().map(|(id, _)| *id).filter(|id| liveness(*id) == Liveness::Down).collect()
    }

    /// The owners that have not answered.
    pub(crate) fn missing(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().map(|(id, _)| *id).filter(|id| self.of(*id).is_none())
    }

    /// Sends an owner a question.
    pub(crate) fn ask(&mut self, id: NodeId, ask: Ask, out: &mut Vec<Action>) {
        self.change(id, OwnerState::Asked);
        out.push(Action::Ask(id, self.layout.epoch, ask));
    }

    /// Whether an answer counts. If the owner has a newer layout than this node, this also asks for that one.
    pub(crate) fn counts(&self, from: NodeId, epoch: Epoch, answer: &Answer, out: &mut Vec<Action>) -> bool {
        if let Answer::Stale(newer) = answer {
            if *newer > self.layout.epoch {
                out.push(Action::Fetch(from, *newer));
            }
            return false;
        }
        epoch == self.layout.epoch
    }

    /// An owner has answered.
    pub(crate) fn set(&mut self, id: NodeId, answer: T) {
        self.change(id, OwnerState::Answered(answer));
    }

    /// An owner did not answer. If it has answered before, that is forgotten.
    pub(crate) fn no_answer(&mut self, id: NodeId, now: Moment) {
        self.change(id, OwnerState::Silent(now + RETRY));
        self.widen(now);
    }

    /// Makes the owners [due](OwnerAnswers::due) that were not asked at first.
    pub(crate) fn widen(&mut self, now: Moment) {
        self.others_at = self.others_at.min(now);
    }

    /// The owners to ask now: silent ones again, and perhaps those that were not asked yet.
    pub(crate) fn due(&self, now: Moment) -> Owners {
        let is_due = |state: &OwnerState<T>| match state {
            OwnerState::Unasked => now >= self.others_at,
            OwnerState::Silent(until) => now >= *until,
            OwnerState::Asked | OwnerState::Answered(_) => false,
        };
        self.owners.iter().filter(|(_, state)| is_due(state)).map(|(id, _)| *id).collect()
    }
}

/// Just enough owners of each set for this consistency: this node (`me`) first, which needs no network, then those that
/// are up, in preference order.
pub(crate) fn enough(
    sets: &[OwnerSet],
    consistency: Consistency,
    me: NodeId,
    liveness: &dyn Fn(NodeId) -> Liveness,
) -> Owners {
    let mut chosen = Owners::new();
    for set in sets {
        let rank =
            |(at, id): (usize, &NodeId)| (*id != me, !chosen.contains(id), liveness(*id) != Liveness::Up, at);
        let mut ranks: SmallVec<[_; 4]> = set.owners().iter().enumerate().map(rank).collect();
        ranks.sort_unstable();
        for (_, is_new, _, at) in ranks.iter().take(consistency.need(ranks.len())) {
            if *is_new {
                chosen.push(set.owners()[*at]);
            }
        }
    }
    chosen
}

/// Whether an owner does what a write asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consent {
    /// It did.
    Given,
    /// It refused, and will not do it later.
    Refused,
}

impl OwnerAnswers<Consent> {
    /// An owner refused, unless it had agreed before.
    pub(crate) fn refused(&mut self, id: NodeId) {
        if self.of(id).is_none() {
            self.set(id, Consent::Refused);
        }
    }

    /// Whether the owners that agreed are a quorum, or can still become one.
    pub(crate) fn verdict(&self, consistency: Consistency) -> Verdict {
        let agreed = |id| self.of(id) == Some(&Consent::Given);
        let any =
            planted(Mutant::AnySetIsEnough) && self.sets.iter().any(|set| set.meets(consistency, agreed));
        if any || all_meet(&self.sets, consistency, agreed) {
            Verdict::Met
        } else if all_meet(&self.sets, consistency, |id| self.of(id) != Some(&Consent::Refused)) {
            Verdict::Pending
        } else {
            Verdict::Lost
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    fn set(ids: &[u128]) -> OwnerSet {
        OwnerSet::new(ids.iter().map(|&id| NodeId(id)).collect())
    }

    fn check(sets: &[&[u128]], consistency: Consistency, yes: &[u128], no: &[u128], expected: Verdict) {
        let (layout, sets_of) = (Arc::new(ring_of(1, 1, 1)), sets.iter().map(|ids| set(ids)).collect());
        let mut answers = OwnerAnswers::new(layout, sets_of, Moment::ZERO);
        yes.iter().for_each(|&id| answers.set(NodeId(id), Consent::Given));
        no.iter().for_each(|&id| answers.refused(NodeId(id)));
        assert_eq!(answers.verdict(consistency), expected, "{sets:?} {consistency:?} +{yes:?} -{no:?}");
    }

    #[test]
    fn a_quorum_is_a_majority_of_each_set() {
        use Consistency::*;
        use Verdict::*;
        check(&[&[1, 2, 3]], Quorum, &[1], &[], Pending);
        check(&[&[1, 2, 3]], Quorum, &[1, 1], &[], Pending);
        check(&[&[1, 2, 3]], Quorum, &[1, 3], &[2], Met);
        check(&[&[1, 2, 3]], Quorum, &[1], &[2, 3], Lost);
        check(&[&[1, 2, 3], &[2, 3, 4]], Quorum, &[1, 2], &[], Pending);
        check(&[&[1, 2, 3], &[2, 3, 4]], Quorum, &[2, 3], &[1, 4], Met);
        check(&[&[1, 2, 3], &[4, 5, 6]], Quorum, &[1, 2, 3], &[4, 5], Lost);
        check(&[&[1, 2]], Quorum, &[1], &[2], Lost);
        check(&[&[1]], Quorum, &[1], &[], Met);
    }

    #[test]
    fn one_and_all_count_in_each_set_too() {
        use Consistency::*;
        use Verdict::*;
        check(&[&[1, 2, 3], &[4]], One, &[1], &[], Pending);
        check(&[&[1, 2, 3], &[4]], One, &[3, 4], &[1, 2], Met);
        check(&[&[1, 2, 3]], One, &[], &[1, 2, 3], Lost);
        check(&[&[1, 2, 3]], All, &[1, 2], &[], Pending);
        check(&[&[1, 2, 3]], All, &[1, 2, 3], &[], Met);
        check(&[&[1, 2, 3]], All, &[1, 2], &[3], Lost);
    }
}
