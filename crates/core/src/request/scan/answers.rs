//! The pages that the owners of a segment have sent at one epoch.
//!
//! - Only pages of one epoch count together. With a newer layout, the scan asks the owners of that layout again.
//! - An owner that does not answer is asked again after [`RETRY`].

use super::Action;
use crate::mutants::{Mutant, planted};
use crate::request::question::ScanPage;
use crate::request::quorum::{Consistency, Owners};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// How long after a failed question the same replica is asked again.
pub(super) const RETRY: Duration = Duration::from_millis(50);

/// The owners that a scan asks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Whom {
    /// Those of both tables.
    Everyone,
    /// Those that answer reads.
    Readers,
    /// This node, if it is an owner.
    Only(NodeId),
}

/// A set of owners.
#[derive(Clone, Copy, Debug)]
enum Set {
    Current,
    Next,
    /// It has the same owners as one of the others.
    Read,
}

/// A number of owners for each [`Set`], in 16 bits each. So one addition counts an owner for all its sets.
#[derive(Clone, Copy, Debug, Default)]
struct Counts(u64);

impl Counts {
    /// One owner, for each combination of [sets](Owner::sets).
    const ONE: [u64; 8] =
        [0, 1, 1 << 16, 1 << 16 | 1, 1 << 32, 1 << 32 | 1, 1 << 32 | 1 << 16, 1 << 32 | 1 << 16 | 1];

    #[inline]
    fn and(self, owner: &Owner) -> Self {
        Counts(self.0 + Counts::ONE[usize::from(owner.sets % 8)])
    }

    #[inline]
    fn of(self, set: Set) -> usize {
        usize::from((self.0 >> (16 * set as u32)) as u16)
    }
}

/// The sets of which a scan needs enough answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Of {
    /// Each set that it asks. There are two during a transition.
    EachSet,
    /// The owners that answer reads.
    ReadSet,
}

impl Of {
    /// Those of a read. At ONE, only the read set counts, because new owners may still be empty.
    pub(super) fn read_at(consistency: Consistency) -> Self {
        if consistency == Consistency::One { Of::ReadSet } else { Of::EachSet }
    }
}

/// How far a scan has come with one owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OwnerState {
    /// Not asked yet.
    Unasked,
    /// Asked, and has not answered yet.
    Asked,
    /// Did not answer. It is asked again at this moment.
    Silent(Moment),
    /// Has answered.
    Answered(ScanPage),
}

/// What is known of one owner.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) id: NodeId,
    pub(super) state: OwnerState,
    /// What gossip said when the scan [looked](OwnerAnswers::observe).
    liveness: Liveness,
    /// One bit for each [`Set`] that it belongs to.
    sets: u8,
}

impl Owner {
    pub(super) fn answer(&self) -> Option<&ScanPage> {
        if let OwnerState::Answered(answer) = &self.state { Some(answer) } else { None }
    }

    pub(super) fn has_answered(&self) -> bool {
        self.answer().is_some()
    }

    pub(super) fn may_answer(&self) -> bool {
        self.liveness != Liveness::Down
    }

    pub(super) fn is_up(&self) -> bool {
        self.liveness == Liveness::Up
    }

    pub(super) fn answers_reads(&self) -> bool {
        self.is_in(Set::Read)
    }

    fn is_due(&self, others_at: Moment, now: Moment) -> bool {
        match self.state {
            OwnerState::Unasked => now >= others_at,
            OwnerState::Silent(until) => now >= until,
            OwnerState::Asked | OwnerState::Answered(_) => false,
        }
    }

    fn is_in(&self, set: Set) -> bool {
        self.sets & (1 << set as u8) != 0
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct OwnerAnswers {
    layout: Arc<Layout>,
    /// In preference order.
    owners: SmallVec<Owner, 3>,
    sizes: Counts,
    /// When the owners that were not asked at first are asked, too.
    others_at: Moment,
}

impl OwnerAnswers {
    /// It has no owners until it [lists](OwnerAnswers::list) them.
    pub(super) fn new(layout: Arc<Layout>) -> Self {
        OwnerAnswers { layout, owners: SmallVec::new(), sizes: Counts::default(), others_at: Moment::ZERO }
    }

    /// Lists the owners of a segment. None has been asked. A scan that asks only some of them at first asks the
    /// others at the moment `others_at`, or once one is silent.
    pub(super) fn list(&mut self, segment: Segment, whom: Whom, others_at: Moment) {
        let OwnerAnswers { layout, owners, .. } = self;
        owners.clear();
        let mut add = |id, set: Set, reads: bool| {
            let sets = (1 << set as u8) | (u8::from(reads) << Set::Read as u8);
            match owners.iter_mut().find(|owner| owner.id == id) {
                Some(owner) => owner.sets |= sets,
                None => owners.push(Owner { id, state: OwnerState::Unasked, liveness: Liveness::Up, sets }),
            }
        };
        match whom {
            Whom::Everyone if layout.next.is_some() => {
                layout.current_owners(segment).for_each(|id| add(id, Set::Current, !layout.reads_next()));
                layout.next_owners(segment).for_each(|id| add(id, Set::Next, layout.reads_next()));
            }
            Whom::Everyone => layout.current_owners(segment).for_each(|id| add(id, Set::Current, true)),
            Whom::Readers => layout.readable(segment).for_each(|id| add(id, Set::Current, true)),
            Whom::Only(id) => layout.slot(id, segment).into_iter().for_each(|_| add(id, Set::Current, true)),
        }
        (self.sizes, self.others_at) = (self.count(|_| true), others_at);
    }

    /// Begins again with the owners of a newer layout.
    pub(super) fn begin_again(
        &mut self,
        layout: Arc<Layout>,
        segment: Segment,
        whom: Whom,
        others_at: Moment,
    ) {
        let earlier = std::mem::take(&mut self.owners);
        self.layout = layout;
        self.list(segment, whom, others_at);
        if planted(Mutant::PagesOfTwoEpochs) {
            earlier
                .into_iter()
                .filter(Owner::has_answered)
                .for_each(|owner| self.change(owner.id, owner.state));
        }
    }

    /// Notes which owners are up.
    pub(super) fn observe(&mut self, liveness: &dyn Fn(NodeId) -> Liveness) {
        self.owners.iter_mut().for_each(|owner| owner.liveness = liveness(owner.id));
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.layout.epoch
    }

    /// All owners in preference order.
    pub(super) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.owners.iter()
    }

    /// The ids of such owners.
    pub(super) fn those(&self, is_such: impl Fn(&Owner) -> bool) -> Owners {
        let mut those = Owners::new();
        self.owners().filter(|owner| is_such(owner)).for_each(|owner| those.push(owner.id));
        those
    }

    /// How many such owners each set has.
    #[inline]
    fn count(&self, is_such: impl Fn(&Owner) -> bool) -> Counts {
        self.owners().filter(|owner| is_such(owner)).fold(Counts::default(), Counts::and)
    }

    /// The sets that count.
    #[inline]
    fn sets(&self, of: Of) -> &'static [Set] {
        match of {
            Of::ReadSet => &[Set::Read],
            Of::EachSet if self.sizes.of(Set::Next) > 0 => &[Set::Current, Set::Next],
            Of::EachSet => &[Set::Current],
        }
    }

    #[inline]
    fn is_enough(&self, counts: Counts, set: Set, consistency: Consistency) -> bool {
        counts.of(set) >= consistency.need(self.sizes.of(set))
    }

    /// Whether there are enough such owners for this consistency.
    #[inline]
    pub(super) fn has(&self, consistency: Consistency, of: Of, is_such: impl Fn(&Owner) -> bool) -> bool {
        let such = self.count(is_such);
        self.sets(of).iter().all(|set| self.is_enough(such, *set, consistency))
    }

    /// Just enough owners for this consistency: this node (`me`) first, which needs no network, then those that are up,
    /// in preference order.
    #[inline]
    pub(super) fn enough(&self, consistency: Consistency, of: Of, me: NodeId) -> Owners {
        let (mut chosen, mut counts, own) = (Owners::new(), Counts::default(), self.owner(me));
        for &set in self.sets(of) {
            let mut next = own.filter(|own| own.is_in(set) && !chosen.contains(&me));
            loop {
                let others = || self.owners().filter(|owner| owner.is_in(set) && !chosen.contains(&owner.id));
                if next.is_none() && !self.is_enough(counts, set, consistency) {
                    next = others().find(|owner| owner.is_up()).or_else(|| others().next());
                }
                let Some(owner) = next.take() else { break };
                chosen.push(owner.id);
                counts = counts.and(owner);
            }
        }
        chosen
    }

    fn change(&mut self, id: NodeId, state: OwnerState) {
        if let Some(owner) = self.owners.iter_mut().find(|owner| owner.id == id) {
            owner.state = state;
        }
    }

    pub(super) fn owner(&self, id: NodeId) -> Option<&Owner> {
        self.owners().find(|owner| owner.id == id)
    }

    /// What an owner has answered.
    pub(super) fn of(&self, id: NodeId) -> Option<&ScanPage> {
        self.owner(id)?.answer()
    }

    /// All answers, in preference order of the owners.
    pub(super) fn all(&self) -> impl Iterator<Item = &ScanPage> {
        self.owners().filter_map(Owner::answer)
    }

    /// The owners that have not answered.
    pub(super) fn missing(&self) -> impl Iterator<Item = &Owner> {
        self.owners().filter(|owner| !owner.has_answered())
    }

    /// Those of them that were asked.
    pub(super) fn awaited(&self) -> Owners {
        self.those(|owner| matches!(owner.state, OwnerState::Asked | OwnerState::Silent(_)))
    }

    /// Asks an owner for its page.
    pub(super) fn ask(&mut self, id: NodeId, out: &mut Vec<Action>) {
        self.change(id, OwnerState::Asked);
        out.push(Action::Ask(id, self.layout.epoch));
    }

    /// An owner has answered.
    pub(super) fn set(&mut self, id: NodeId, answer: ScanPage) {
        self.change(id, OwnerState::Answered(answer));
    }

    /// An owner did not answer. If it has answered before, that is forgotten.
    pub(super) fn no_answer(&mut self, id: NodeId, now: Moment) {
        self.change(id, OwnerState::Silent(now + RETRY));
        self.widen(now);
    }

    /// Makes the owners [due](OwnerAnswers::due) that were not asked at first.
    pub(super) fn widen(&mut self, now: Moment) {
        self.others_at = self.others_at.min(now);
    }

    /// The owners to ask now: silent ones again, and perhaps those that were not asked yet.
    pub(super) fn due(&self, now: Moment) -> Owners {
        self.those(|owner| owner.is_due(self.others_at, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    /// The owners of the current table, and perhaps those of the next one.
    fn owners(sets: &[&[u128]]) -> OwnerAnswers {
        let mut answers = OwnerAnswers::new(Arc::new(ring_of(1, 1, 1)));
        for id in 1..=9 {
            let sets = sets.iter().zip(0..).map(|(ids, at)| u8::from(ids.contains(&id)) << at).sum();
            let owner = Owner { id: NodeId(id), state: OwnerState::Unasked, liveness: Liveness::Up, sets };
            answers.owners.extend((sets != 0).then_some(owner));
        }
        answers.sizes = answers.count(|_| true);
        answers
    }

    #[test]
    fn enough_owners_are_this_node_then_those_of_both_sets_then_those_that_are_up() {
        let enough = |sets: &[&[u128]], me, down| {
            let mut answers = owners(sets);
            answers.observe(&|id| if id.0 == down { Liveness::Down } else { Liveness::Up });
            Vec::from_iter(answers.enough(Consistency::Quorum, Of::EachSet, NodeId(me)).iter().map(|id| id.0))
        };
        assert_eq!(enough(&[&[1, 2, 3]], 3, 0), [3, 1]);
        assert_eq!(enough(&[&[1, 2, 3]], 9, 1), [2, 3]);
        assert_eq!(enough(&[&[1, 2]], 9, 1), [2, 1]);
        assert_eq!(enough(&[&[1, 2, 3], &[2, 3, 4]], 2, 1), [2, 3]);
        assert_eq!(enough(&[&[1, 2, 3], &[2, 3, 4]], 1, 0), [1, 2, 3]);
    }
}
