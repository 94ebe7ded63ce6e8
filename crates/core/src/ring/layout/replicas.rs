//! Another number of replicas in a running ring.
//!
//! [`Layout::replicas`] is a target. One layout changes it, and the claimant then finds that segments have too few or
//! too many owners. An ordinary transition follows, because majorities are counted for each owner set.
//!
//! With fewer owners, a write that was on a majority may be on a minority of those that stay. So all of them
//! [gather](Layout::pullers) the segment, and the owners that go [offer](Layout::offers_any) what only they hold. While
//! a member is frozen, segments keep their surplus owners. Otherwise that member would block joins and leaves.

use super::{Layout, Phase, Replicas, Standing};
use crate::ring::node::NodeId;
use crate::ring::token::Segment;

impl Layout {
    /// The next layout, with this target. It aborts a Dual, whose next table was made for the old one.
    pub(crate) fn with_replicas(&self, replicas: Replicas) -> Layout {
        let next = match self.phase {
            Phase::Dual => self.aborted(),
            Phase::Stable | Phase::ReadNew => Layout { epoch: self.epoch + 1, ..self.clone() },
        };
        Layout { replicas, ..next }
    }

    /// The owners that each segment should have in the current table.
    pub(super) fn full_row(&self) -> usize {
        self.replicas.of(self.members.iter().filter(|m| m.standing != Standing::Joining).count())
    }

    /// The number of replicas that the ring has so far, while that differs from its target. Some segments may be
    /// [short](Layout::short) of it.
    pub fn replicas_so_far(&self) -> Option<usize> {
        self.current.rows().map(<[_]>::len).max().filter(|widest| *widest != self.full_row())
    }

    /// Whether a node has to offer its deferred writes to the owners that stay: it leaves the ring in this Dual, or is
    /// a surplus owner of some segment.
    pub(crate) fn offers_any(&self, node: NodeId) -> bool {
        self.segments.all().any(|segment| self.offers(node, segment))
    }

    fn offers(&self, node: NodeId, segment: Segment) -> bool {
        let owners = self.current.row(segment).len();
        let has_surplus = self.next_owners(segment).count() < owners && self.replicas.of(owners) < owners;
        let is_surplus = || self.givers(segment).any(|id| id == node);
        let leaves = self.member(node).is_some_and(|member| member.standing == Standing::Leaving);
        (leaves && self.current_owners(segment).any(|id| id == node)) || (has_surplus && is_surplus())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::layout::Table;
    use crate::testing::{member, ring_of};
    use std::collections::BTreeSet;

    const NONE: &BTreeSet<NodeId> = &BTreeSet::new();

    fn widths(table: &Table) -> BTreeSet<usize> {
        table.rows().map(<[_]>::len).collect()
    }

    #[test]
    fn one_transition_reaches_any_number_of_replicas_and_copies_only_what_is_missing() {
        for (from, to) in (1..=6).flat_map(|from| (1..=6).map(move |to| (from, to))).filter(|(a, b)| a != b) {
            let asked = ring_of(6, from, 64).with_replicas(Replicas::Count(to));
            assert_eq!(asked.replicas_so_far(), Some(from.into()));
            let dual = asked.dual(&[], NONE).unwrap();
            let is_new = |at, id| dual.current_owners(at).all(|old| old != id);
            let new = |at| dual.next_owners(at).filter(|id| is_new(at, *id)).count();
            let copied: usize = dual.segments.all().map(new).sum();
            assert_eq!(copied, 64 * usize::from(to.saturating_sub(from)), "{from} to {to}");
            let ring = dual.read_new().settled();
            assert_eq!((widths(&ring.current), ring.replicas_so_far()), ([to.into()].into(), None));
            assert_eq!(ring.dual(&[], NONE), None, "{from} to {to}");
        }
    }

    #[test]
    fn surplus_owners_stay_while_a_member_is_frozen_and_do_not_block_a_join() {
        let (asked, frozen) = (ring_of(5, 5, 64).with_replicas(Replicas::Count(3)), [NodeId(1)].into());
        assert_eq!(asked.dual_around(&[], NONE, &frozen), None);
        let dual = asked.dual_around(&[member(6)], NONE, &frozen).unwrap();
        assert!(dual.can_end(NONE, &frozen) && dual.ids().all(|id| !dual.offers_any(id)));
        assert_eq!(widths(&dual.settled().current), [5].into());
    }

    #[test]
    fn another_target_aborts_a_dual() {
        let ring = ring_of(5, 5, 8);
        let dual = ring.with_replicas(Replicas::Count(1)).dual(&[], NONE).unwrap();
        assert_eq!(dual.with_replicas(ring.replicas), Layout { epoch: dual.epoch + 1, ..ring });
    }
}
