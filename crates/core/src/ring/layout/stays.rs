//! Since when each segment has its [replica set](crate::sets).
//!
//! The tables alone don't show whether a segment has left a set and has come back. A node may miss layouts, so each
//! layout says that itself. Only a store with logs has stays. It gets them at its founding or by an
//! [upgrade](crate::ring::upgrade), and each change keeps them.

use super::{BadLayout, Layout, Phase, Standing};
use crate::request::quorum::majority;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment};
use std::sync::Arc;

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stays {
    /// The stay of each segment with its owners in the current table.
    pub current: Arc<[Stay]>,
    /// The [`Stay::since`] of all segments that change their sets: the first epoch of the Dual. `None` if Stable.
    pub next_since: Option<Epoch>,
    /// Their [`Stay::home_since`]: the first epoch of the ReadNew. `None` before that.
    pub next_home_since: Option<Epoch>,
}

/// The beginning of a segment's stay with one set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stay {
    /// The epoch of the layout that has planned it.
    pub since: Epoch,
    /// The epoch from which on requests go to this set.
    pub home_since: Epoch,
}

impl Stays {
    /// The stays in the Dual of this epoch, which follows the Stable layout with these.
    pub fn in_dual(&self, epoch: Epoch) -> Stays {
        Stays { next_since: Some(epoch), ..self.clone() }
    }

    /// The stays in the ReadNew of this epoch, which follows the Dual with these.
    pub(super) fn in_read_new(&self, epoch: Epoch) -> Stays {
        Stays { next_home_since: Some(epoch), ..self.clone() }
    }

    /// The stays after the Dual with these is aborted.
    pub(super) fn aborted(&self) -> Stays {
        Stays::stable(self.current.clone())
    }

    /// The stays in the Stable layout that completes `before`, which has these.
    pub(super) fn settled(&self, before: &Layout) -> Stays {
        let Some(since) = self.next_since else { return self.clone() };
        let next = Stay { since, home_since: self.next_home_since.unwrap_or(before.epoch + 1) };
        let stay = |segment| if before.changes_set(segment) { next } else { self.current[segment.index()] };
        Stays::stable(before.segments.all().map(stay).collect())
    }

    fn stable(current: Arc<[Stay]>) -> Stays {
        Stays { current, next_since: None, next_home_since: None }
    }

    /// Checks that these fit their layout. The stays of a segment must follow each other.
    pub(super) fn validate(&self, layout: &Layout) -> Result<(), BadLayout> {
        if self.current.len() != layout.segments.get() {
            return Err(BadLayout("the number of stays is not the number of segments"));
        }
        let latest = match (layout.phase, self.next_since, self.next_home_since) {
            (Phase::Stable, None, None) => layout.epoch,
            (Phase::Dual, Some(since), None) if since <= layout.epoch => since.saturating_sub(1),
            (Phase::ReadNew, Some(since), Some(home)) if since < home && home <= layout.epoch => {
                since.saturating_sub(1)
            }
            _ => return Err(BadLayout("the next stays do not fit its phase and its epoch")),
        };
        let fits = |stay: &Stay| (1..=stay.home_since).contains(&stay.since) && stay.home_since <= latest;
        if !self.current.iter().all(fits) {
            return Err(BadLayout("the epochs of a stay are out of order"));
        }
        Ok(())
    }
}

impl Layout {
    /// This Stable layout as the one with which the logs of a ring begin: all stays begin at its epoch.
    pub fn beginning_logs(self) -> Layout {
        assert_eq!(self.phase, Phase::Stable, "logs begin in a Stable layout");
        let stay = Stay { since: self.epoch, home_since: self.epoch };
        Layout { stays: Some(Stays::stable(vec![stay; self.segments.get()].into())), ..self }
    }

    /// Whether [replica sets](crate::sets) keep the data of this ring.
    pub fn has_logs(&self) -> bool {
        self.stays.is_some()
    }

    /// Whether the next table gives a segment other owners. Their order doesn't count.
    pub fn changes_set(&self, segment: Segment) -> bool {
        let Some(next) = &self.next else { return false };
        let old = self.current.row(segment);
        let new = next.row(segment);
        old.len() != new.len() || new.iter().any(|cell| old.iter().all(|kept| kept.member != cell.member))
    }

    /// The segments that a new set of this node takes over in this ReadNew. A ring without logs has none.
    pub fn arrivals(&self, me: NodeId) -> impl Iterator<Item = Segment> {
        let is_moving = self.has_logs() && self.phase == Phase::ReadNew;
        let arrives = move |segment: &Segment| {
            is_moving && self.changes_set(*segment) && self.next_owners(*segment).any(|id| id == me)
        };
        self.segments.all().filter(arrives)
    }

    /// Whether the segments that change their sets may have records that only one of the two has.
    pub(super) fn needs_both_sets(&self) -> bool {
        self.has_logs() && self.phase == Phase::ReadNew
    }

    /// Whether a segment's old set can release it with these nodes, and the new one can adopt it. Half of the old set
    /// is enough if the others leave the ring, because it then has a [tie-breaker](crate::sets::Placement::tie_breaker).
    pub(super) fn can_move(&self, segment: Segment, is_alive: impl Fn(NodeId) -> bool) -> bool {
        if !self.has_logs() || !self.changes_set(segment) {
            return true;
        }
        let has_majority =
            |owners: Vec<NodeId>| owners.iter().filter(|id| is_alive(**id)).count() >= majority(owners.len());
        let stays = |id: &NodeId| self.member(*id).is_some_and(|member| member.standing != Standing::Leaving);
        let staying = Vec::from_iter(self.current_owners(segment).filter(stays));
        let alive = self.current_owners(segment).filter(|id| is_alive(*id)).count();
        let breaks_tie = 2 * alive == self.current_owners(segment).count()
            && !staying.is_empty()
            && staying.iter().all(|id| is_alive(*id));
        (breaks_tie || has_majority(self.current_owners(segment).collect()))
            && has_majority(self.next_owners(segment).collect())
    }

    /// Whether the old sets may delete their copies: each segment that changes its set is complete on the disks of a
    /// majority of its next owners.
    pub fn moves_are_complete(&self, is_complete: impl Fn(Segment, NodeId) -> bool) -> bool {
        self.segments.all().filter(|segment| self.changes_set(*segment)).all(|segment| {
            let complete = self.next_owners(segment).filter(|id| is_complete(segment, *id)).count();
            complete >= majority(self.next_owners(segment).count())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::layout::{Kind, Replicas};
    use crate::ring::node::RingId;
    use crate::ring::token::SegmentCount;
    use crate::testing::{member, renewed, ring_of};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const NONE: &BTreeSet<NodeId> = &BTreeSet::new();

    /// One of the layouts that may follow.
    fn changed(layout: &Layout, choice: u8) -> Option<Layout> {
        let first = layout.ids().take(1).collect();
        match (choice, layout.phase) {
            (0, _) => Some(renewed(layout)),
            (1, _) => Some(layout.with_replicas(Replicas::Count(1 + layout.epoch as u16 % 4))),
            (2, _) => layout.forced(RingId(layout.epoch.into()), &first),
            (3..6, Phase::Stable) => layout.dual(&[], &first),
            (_, Phase::Stable) => layout.dual(&[member(layout.ids().last()?.0 + 1)], NONE),
            (3, Phase::Dual) => Some(layout.aborted()),
            (_, Phase::Dual) => Some(layout.read_new()),
            (_, Phase::ReadNew) => Some(layout.settled()),
        }
    }

    fn home(layout: &Layout, segment: Segment) -> (RingId, BTreeSet<NodeId>) {
        (layout.ring, layout.readable(segment).collect())
    }

    proptest! {
        #[test]
        fn each_layout_says_since_when_its_segments_have_their_homes(
            choices in proptest::collection::vec(0..10_u8, 1..30),
        ) {
            let mut layouts = vec![ring_of(4, 3, 8).beginning_logs()];
            for choice in choices {
                layouts.extend(changed(layouts.last().unwrap(), choice));
                let layout = layouts.last().unwrap();
                prop_assert_eq!(layout.validate(), Ok(()));
                let stays = layout.stays.as_ref().unwrap();
                for segment in layout.segments.all() {
                    let same = layouts.iter().rev().take_while(|old| home(old, segment) == home(layout, segment));
                    let arrived = stays.next_home_since.filter(|_| layout.changes_set(segment));
                    let home_since = arrived.unwrap_or(stays.current[segment.index()].home_since);
                    prop_assert_eq!(home_since, same.last().unwrap().epoch);
                }
            }
        }
    }

    #[test]
    fn only_a_store_is_founded_with_stays() {
        let has_logs = |kind| {
            Layout::first(RingId(1), "r".into(), kind, Replicas::All, SegmentCount::DEFAULT, member(1))
                .has_logs()
        };
        assert_eq!([Kind::Store, Kind::Location].map(has_logs), [true, false]);
    }

    #[test]
    fn stays_that_do_not_fit_their_layout_are_refused() {
        let good = ring_of(3, 3, 2).dual(&[member(4)], NONE).unwrap().read_new();
        let check = |spoil: &dyn Fn(&mut Stays)| {
            let mut bad = good.clone();
            spoil(bad.stays.as_mut().unwrap());
            assert!(bad.validate().is_err(), "{:?}", bad.stays);
        };
        check(&|stays| stays.current = stays.current[1..].into());
        check(&|stays| stays.next_since = None);
        check(&|stays| stays.next_since = Some(good.epoch));
        check(&|stays| stays.next_home_since = None);
        check(&|stays| stays.next_home_since = Some(good.epoch + 1));
        for (since, home_since) in [(0, 1), (2, 1), (1, good.epoch - 1)] {
            check(&|stays| stays.current = [Stay { since, home_since }; 2].into());
        }
    }
}
