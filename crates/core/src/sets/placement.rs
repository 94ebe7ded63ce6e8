//! Which replica set has each segment, and since when.

use super::{Now, leaders};
use crate::log::{Health, Owner};
use crate::mutants::{Mutant, planted};
use crate::ring::layout::{Layout, Phase, Standing};
use crate::ring::node::{NodeId, RingId};
use crate::ring::token::{Epoch, Segment, Token};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The name of a set: a hash of its ring and its nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SetId(pub u128);

/// The nodes that own some segments together. Other nodes are another set.
#[derive(PartialEq, Eq, Debug)]
pub struct Set {
    id: SetId,
    nodes: Vec<NodeId>,
}

impl Set {
    /// The set of these nodes, in whatever order they come.
    pub fn new(ring: RingId, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let mut nodes = Vec::from_iter(nodes);
        nodes.sort_unstable();
        let ids = std::iter::once(ring.0).chain(nodes.iter().map(|node| node.0));
        let bytes = Vec::from_iter(ids.flat_map(u128::to_be_bytes));
        let id = SetId(Token::of(&bytes).0);
        // The first owner leads at first. Otherwise the node with the lowest id would lead all its sets.
        let first = (id.0 % nodes.len() as u128) as usize;
        nodes.rotate_left(first);
        Set { id, nodes }
    }

    /// The set that has had this [id](Set::id) and these [nodes](Set::nodes).
    pub(super) fn from_parts(id: SetId, nodes: Vec<NodeId>) -> Self {
        Set { id, nodes }
    }

    /// Its name.
    pub fn id(&self) -> SetId {
        self.id
    }

    /// Its nodes, in the same order everywhere. An [`Owner`] of its log is an index into these.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The place of a node in this set, if it is in it.
    pub fn owner(&self, node: NodeId) -> Option<Owner> {
        self.nodes.iter().position(|own| *own == node)
    }

    pub(crate) fn has_reachable_majority(&self, now: &Now<'_>) -> bool {
        2 * self.nodes.iter().filter(|node| (now.health)(**node) != Health::Unreachable).count()
            > self.nodes.len()
    }

    /// How many of its nodes it takes to include one of every majority.
    pub(super) fn overlap(&self) -> usize {
        self.nodes.len().div_ceil(2)
    }
}

/// A segment's stay with one set. It may return to a set, and then has another assignment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    /// The set.
    pub set: Arc<Set>,
    /// The epoch of the layout that has planned this stay. It grows with each move of the segment.
    pub since: Epoch,
}

/// A layout, with the assignments of its segments. They follow from its tables and its [stays](Layout::stays).
#[derive(Clone, Debug)]
pub struct Placement {
    layout: Arc<Layout>,
    rows: Vec<Row>,
    /// The segments that are arriving.
    moving: Vec<Segment>,
}

#[derive(Clone, Debug)]
struct Row {
    current: Assignment,
    /// The epoch from which on requests have gone to `current`.
    home_since: Epoch,
    /// Only if the next table gives the segment to another set.
    next: Option<Assignment>,
}

impl Placement {
    /// The placement of a valid layout. Panics unless that [has logs](Layout::has_logs).
    pub fn new(layout: Arc<Layout>) -> Self {
        let stays = layout.stays.as_ref().expect("only a ring with logs has a placement");
        let mut sets = BTreeMap::new();
        let mut assign = |mut nodes: Vec<NodeId>, since| {
            nodes.sort_unstable();
            let new_set = |nodes: &Vec<NodeId>| Arc::new(Set::new(layout.ring, nodes.iter().copied()));
            Assignment { set: Arc::clone(sets.entry(nodes).or_insert_with_key(new_set)), since }
        };
        let mut rows = Vec::with_capacity(layout.segments.get());
        for (segment, stay) in layout.segments.all().zip(stays.current.iter()) {
            let current = assign(layout.current_owners(segment).collect(), stay.since);
            let next_since = stays.next_since.filter(|_| layout.changes_set(segment));
            let next = next_since.map(|since| assign(layout.next_owners(segment).collect(), since));
            rows.push(Row { current, home_since: stay.home_since, next });
        }
        let is_moving =
            |segment: &Segment| layout.phase == Phase::ReadNew && rows[segment.index()].next.is_some();
        let moving = layout.segments.all().filter(is_moving).collect();
        Placement { layout, rows, moving }
    }

    /// Its layout.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// The epoch of its layout.
    pub fn epoch(&self) -> Epoch {
        self.layout.epoch
    }

    /// Where the requests for a segment go. In a ReadNew, that is the new set.
    pub fn home(&self, segment: Segment) -> &Assignment {
        self.arriving(segment).unwrap_or(self.current(segment))
    }

    /// The [home](Placement::home) of a segment at an earlier epoch, or at this one. `None` if that assignment is over
    /// for good, or if the epoch is a later one.
    pub fn home_at(&self, segment: Segment, epoch: Epoch) -> Option<&Assignment> {
        let row = &self.rows[segment.index()];
        if !(row.home_since..=self.epoch()).contains(&epoch) {
            return None;
        }
        let read_new = self.layout.stays.as_ref()?.next_home_since;
        let had_moved = read_new.is_some_and(|first| first <= epoch);
        Some(if had_moved { self.home(segment) } else { &row.current })
    }

    /// The assignment in the current table. No node keeps the data of an earlier one.
    pub fn current(&self, segment: Segment) -> &Assignment {
        &self.rows[segment.index()].current
    }

    /// The assignment in the next table, if the segment changes its set.
    pub fn planned(&self, segment: Segment) -> Option<&Assignment> {
        self.rows[segment.index()].next.as_ref()
    }

    /// The same, once the move can no longer be aborted.
    pub fn arriving(&self, segment: Segment) -> Option<&Assignment> {
        self.planned(segment).filter(|_| self.layout.phase == Phase::ReadNew)
    }

    /// The assignment that has begun at this epoch, unless it is over for good.
    pub(super) fn assignment(&self, segment: Segment, since: Epoch) -> Option<&Assignment> {
        std::iter::once(self.current(segment))
            .chain(self.planned(segment))
            .find(|assignment| assignment.since == since)
    }

    /// The segments that move right now, each with the assignment that it leaves and the one that it gets.
    pub(super) fn moves(&self) -> impl Iterator<Item = (Segment, &Assignment, &Assignment)> {
        self.moving.iter().map(|segment| (*segment, self.current(*segment), self.home(*segment)))
    }

    /// Whether a later layout could still give a segment to this set. A node that has left never returns, and neither
    /// does a former ring.
    pub fn is_possible(&self, set: &Set) -> bool {
        set.nodes.iter().all(|node| self.layout.is_member(*node)) && !self.is_former(set)
    }

    /// Whether a set is from before a forced removal.
    pub(super) fn is_former(&self, set: &Set) -> bool {
        !self.layout.former.is_empty() && Set::new(self.layout.ring, set.nodes.iter().copied()).id != set.id
    }

    /// Whether a segment has had its current assignment since a forced removal, so that no other set releases it.
    pub(super) fn is_forced(&self, segment: Segment) -> bool {
        let row = &self.rows[segment.index()];
        !self.layout.former.is_empty() && row.current.since == row.home_since
    }

    /// Whether a node is not in the next table.
    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        self.layout.member(node).is_some_and(|member| member.standing == Standing::Leaving)
    }

    /// The [tie-breaker](crate::log#ties) of an even set that ends with this ReadNew: its first owner that stays a
    /// member. So a set of two can release its segments after the ring has given one owner up.
    pub fn tie_breaker(&self, set: &Set) -> Option<Owner> {
        if self.layout.phase != Phase::ReadNew || !self.gets_tie_breaker(set) {
            return None;
        }
        set.nodes.iter().position(|node| !self.is_leaving(*node))
    }

    /// Whether a set has one in the ReadNew of this transition.
    pub(super) fn gets_tie_breaker(&self, set: &Set) -> bool {
        let is_ending = set.nodes.iter().any(|node| self.is_leaving(*node));
        is_ending && set.nodes.len().is_multiple_of(2) && !planted(Mutant::TieUnbroken)
    }

    /// The owner that should lead each set that serves segments, so that the nodes share the work.
    pub fn preferred_leaders(&self) -> BTreeMap<SetId, NodeId> {
        leaders::spread(self.layout.segments.all().map(|segment| &*self.home(segment).set))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{member, ring_of};
    use std::collections::BTreeSet;

    fn first(layout: Layout) -> Placement {
        Placement::new(layout.beginning_logs().into())
    }

    fn after_transition(dual: Layout) -> Placement {
        Placement::new(dual.read_new().settled().into())
    }

    #[test]
    fn the_home_at_an_earlier_epoch_is_known_until_the_segment_has_settled_elsewhere() {
        let renewed = |layout: &Layout| Layout { epoch: layout.epoch + 1, ..layout.clone() };
        let mut layouts = vec![ring_of(4, 3, 16).beginning_logs()];
        let join = |layout: &Layout| layout.dual(&[member(5)], &BTreeSet::new()).unwrap();
        let changes: [&dyn Fn(&Layout) -> Layout; _] = [
            &join,
            &Layout::aborted,
            &join,
            &renewed,
            &Layout::read_new,
            &renewed,
            &Layout::settled,
            &renewed,
        ];
        for change in changes {
            layouts.push(change(layouts.last().unwrap()));
        }
        let placements = Vec::from_iter(layouts.into_iter().map(|layout| Placement::new(layout.into())));
        for now in &placements {
            for segment in now.layout.segments.all() {
                assert_eq!(now.home_at(segment, placements[0].epoch() - 1), None);
                for then in &placements {
                    let home = then.home(segment);
                    let is_kept = [now.current(segment), now.home(segment)].contains(&home);
                    let expected = (then.epoch() <= now.epoch() && is_kept).then_some(home);
                    assert_eq!(now.home_at(segment, then.epoch()), expected);
                }
            }
        }
    }

    #[test]
    fn a_segment_that_returns_to_its_set_has_a_new_assignment() {
        let first = first(ring_of(2, 3, 1));
        let joined = after_transition(first.layout.dual(&[member(3)], &BTreeSet::new()).unwrap());
        let left = after_transition(joined.layout.dual(&[], &[NodeId(3)].into()).unwrap());
        let [before, between, after] = [&first, &joined, &left].map(|placement| placement.home(Segment(0)));
        assert_eq!(before.set, after.set);
        assert!(before.since < between.since && between.since < after.since);
        assert!(left.assignment(Segment(0), before.since).is_none() && !left.is_possible(&between.set));
    }

    #[test]
    fn each_node_should_lead_a_sixth_to_a_half_of_its_segments() {
        for nodes in [4, 5, 6, 10, 30] {
            let placement = first(ring_of(nodes, 3, 1024));
            let leaders = placement.preferred_leaders();
            for node in placement.layout.ids() {
                let slots = placement.layout.slots(node);
                let led = slots
                    .iter()
                    .filter(|slot| leaders[&placement.home(slot.segment).set.id()] == node)
                    .count();
                let fair = slots.len() / 6..=slots.len() / 2;
                assert!(fair.contains(&led), "of {nodes} nodes, {node:?} leads {led} of {}", slots.len());
            }
        }
    }

    #[test]
    fn each_of_three_nodes_is_the_first_owner_in_about_a_third_of_all_rings() {
        let nodes = [1, 2, 3].map(NodeId);
        let firsts = Vec::from_iter((0..3000).map(|ring| Set::new(RingId(ring), nodes).nodes()[0]));
        for node in nodes {
            let led = firsts.iter().filter(|first| **first == node).count();
            assert!((900..1100).contains(&led), "{node:?} is first in {led} of {}", firsts.len());
        }
    }

    #[test]
    fn an_aborted_move_changes_no_assignment() {
        let first = first(ring_of(4, 3, 16));
        let dual = Placement::new(first.layout.dual(&[member(5)], &BTreeSet::new()).unwrap().into());
        let aborted = Placement::new(dual.layout.aborted().into());
        assert!(first.layout.segments.all().any(|segment| dual.planned(segment).is_some()));
        for segment in first.layout.segments.all() {
            assert_eq!([dual.home(segment), aborted.home(segment)], [first.home(segment); 2]);
        }
    }
}
