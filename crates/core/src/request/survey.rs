//! The first step of a scan: it asks the owners for their [empty segments](crate::replica::bitmaps), to skip those.
//!
//! An owner's bit stands for its empty page. So a segment is skipped on the terms on which a [scan](super::scan) would
//! end with an empty page: enough owners of each set have said so, at one epoch. The result stays valid at later epochs.
//! A key that is in such a segment later did not exist during the whole scan.
//!
//! A survey can't fail. Without enough answers, the scan reads the segment.

use super::quorum::{Consistency, OwnerSet, OwnerSets};
use super::sources;
use crate::mutants::{Mutant, planted};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, NodeId};
use crate::ring::segment_set::SegmentSet;
use crate::ring::token::{Epoch, Segment};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The rounds ask this node, then enough others, and then replacements for those that have failed.
const ROUNDS: usize = 3;

/// See the module's documentation.
#[derive(Debug)]
pub struct Survey {
    me: NodeId,
    layout: Arc<Layout>,
    /// `None` if only this node's own copy is scanned.
    consistency: Option<Consistency>,
    rounds: usize,
    /// The nodes that were asked, with their answers.
    asked: BTreeMap<NodeId, Option<SegmentSet>>,
}

impl Survey {
    /// A survey for a scan with this consistency; `None` for one of this node's own copy.
    pub fn new(me: NodeId, layout: Arc<Layout>, consistency: Option<Consistency>) -> Self {
        Survey { me, layout, consistency, rounds: 0, asked: BTreeMap::new() }
    }

    /// The epoch at which the owners are asked.
    pub fn epoch(&self) -> Epoch {
        self.layout.epoch
    }

    /// Whom to ask now; `None` at the end. The nodes of earlier rounds have failed, unless they have answered.
    pub fn next_round(&mut self, liveness: &dyn Fn(NodeId) -> Liveness) -> Option<Vec<NodeId>> {
        self.rounds += 1;
        let nodes = match self.rounds {
            1 => vec![self.me],
            2 if !self.is_dense() => self.enough_more(self.consistency?, liveness),
            ROUNDS if self.asked.values().any(Option::is_none) => {
                self.enough_more(self.consistency?, liveness)
            }
            _ => return None,
        };
        self.asked.extend(nodes.iter().map(|id| (*id, None)));
        (!nodes.is_empty()).then_some(nodes)
    }

    /// Takes the empty segments of a node.
    pub fn answered(&mut self, from: NodeId, empty: SegmentSet) {
        // Such an answer, as from a node that heals, helps as little as none.
        let helps = from == self.me || empty.count() > 0;
        self.asked.insert(from, helps.then_some(empty));
    }

    /// The segments that the scan skips.
    pub fn empty(&self) -> SegmentSet {
        if self.consistency.is_some() && self.asked.values().flatten().all(|empty| empty.count() == 0) {
            return SegmentSet::default();
        }
        self.layout.segments.all().filter(|segment| self.is_empty(*segment)).collect()
    }

    /// The nodes that were not needed. A scan of few segments asks them last, so that it needs fewer calls.
    pub fn unneeded(&self) -> impl Iterator<Item = NodeId> {
        let has_asked_others = self.asked.len() > 1;
        self.layout.ids().filter(move |id| has_asked_others && !self.asked.contains_key(id))
    }

    fn is_empty(&self, segment: Segment) -> bool {
        let says = |id| self.answer(id).map(|empty| empty.contains(segment));
        let lacks = |id| says(id) == Some(true);
        let Some(consistency) = self.consistency else {
            return lacks(self.me) || self.layout.slot(self.me, segment).is_none();
        };
        let sets = self.sets(segment, consistency);
        if planted(Mutant::EmptyByOne) {
            return sets.iter().all(|set| set.meets(Consistency::One, lacks));
        }
        // At ONE, an owner that is behind must not hide what another one is known to have.
        let is_disputed = |set: &OwnerSet| {
            consistency == Consistency::One && set.owners().iter().any(|id| says(*id) == Some(false))
        };
        sets.iter().all(|set| set.meets(consistency, lacks) && !is_disputed(set))
    }

    /// Whether most segments of this node have records. Then the others' do, too, and asking them would only delay the
    /// first keys.
    fn is_dense(&self) -> bool {
        let is_own = |segment: &Segment| self.layout.may_coordinate(self.me, *segment);
        let is_half_of = |empty: &SegmentSet, count| 2 * empty.count() >= count;
        self.answer(self.me).is_some_and(|empty| {
            !is_half_of(empty, self.layout.segments.get())
                && !is_half_of(empty, self.layout.segments.all().filter(is_own).count())
        })
    }

    /// A few nodes that are up, with whose answers each set would have enough.
    fn enough_more(&self, consistency: Consistency, liveness: &dyn Fn(NodeId) -> Liveness) -> Vec<NodeId> {
        let may_ask = |id: &NodeId| !self.asked.contains_key(id) && liveness(*id) == Liveness::Up;
        let (candidates, mut chosen) = (Vec::from_iter(self.layout.ids().filter(may_ask)), Vec::new());
        for segment in self.layout.segments.all() {
            for set in &self.sets(segment, consistency) {
                while !set.meets(consistency, |id| chosen.contains(&id) || self.answer(id).is_some())
                    && let Some(id) =
                        set.owners().iter().find(|id| candidates.contains(id) && !chosen.contains(id))
                {
                    chosen.push(*id);
                }
            }
        }
        chosen
    }

    fn sets(&self, segment: Segment, consistency: Consistency) -> OwnerSets {
        match consistency {
            Consistency::One => [OwnerSet::new(self.layout.read_owners(segment))].into(),
            Consistency::Quorum | Consistency::All => sources::sets(&self.layout, segment),
        }
    }

    fn answer(&self, of: NodeId) -> Option<&SegmentSet> {
        self.asked.get(&of)?.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;
    use Consistency::{All, One, Quorum};

    /// Surveys four segments at the first of three owners. Returns the bitmap of the result, and how many were asked.
    fn survey(consistency: Option<Consistency>, bitmaps: [Option<u8>; 3]) -> (u8, usize) {
        let mut survey = Survey::new(NodeId(1), Arc::new(ring_of(3, 3, 4)), consistency);
        let mut answers = bitmaps.into_iter();
        while let Some(nodes) = survey.next_round(&|_| Liveness::Up) {
            for (id, bitmap) in nodes.into_iter().zip(&mut answers) {
                bitmap.into_iter().for_each(|bits| survey.answered(id, SegmentSet::from_bytes(&[bits])));
            }
        }
        (survey.empty().into_bytes().pop().unwrap_or(0), survey.asked.len())
    }

    #[test]
    fn a_segment_needs_as_many_owners_as_a_page() {
        let bitmaps = [Some(0b0111), Some(0b1011), Some(0b1101)];
        assert_eq!(survey(None, bitmaps), (0b0111, 1));
        assert_eq!(survey(Some(One), bitmaps), (0b0111, 1));
        assert_eq!(survey(Some(Quorum), bitmaps), (0b0011, 2));
        assert_eq!(survey(Some(All), bitmaps), (0b0001, 3));
    }

    #[test]
    fn an_owner_that_fails_or_heals_is_replaced() {
        assert_eq!(survey(Some(Quorum), [Some(0b0111), None, Some(0b1101)]), (0b0101, 3));
        assert_eq!(survey(Some(Quorum), [Some(0b0111), Some(0), Some(0b1101)]), (0b0101, 3));
        assert_eq!(survey(Some(Quorum), [None, Some(0b0111), Some(0b1101)]), (0b0101, 3));
        assert_eq!(survey(Some(Quorum), [Some(0b1111), None, None]), (0, 3));
    }

    #[test]
    fn no_other_node_is_asked_for_a_prefix_that_most_segments_have() {
        assert_eq!(survey(Some(Quorum), [Some(0b0001); 3]), (0, 1));
    }
}
