//! Readiness: whether a node is ready for requests. Health checks ask for this.
//!
//! A node is *live* as long as its process works. It is *ready* while it is a member of a ring, stays one, and is in
//! contact with a majority of the members. Without the majority most requests would fail here, though they may succeed
//! at a node on the other side of a partition. But a node of a store is also ready if it reaches a quorum of every
//! segment, as the survivors of a large zone do.
//!
//! A node is also not ready while it has [work](unfinished_work) to do for the ring's copies, so that rolling restarts and
//! evictions wait for it. It is never unready for a copy that another member lacks: all nodes would be, and load
//! balancers would use none. Nor is a node ready while it misses a layout, because the owners refuse its requests.

use super::census::{Census, Vitals};
use super::layout::{Kind, Layout, Standing};
use super::node::{Moment, NodeId};
use crate::request::quorum::majority;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node misses a layout if it has not got it in this time, which is enough for two fetches. It forgets a layout that
/// no member has mentioned for as long.
const LONGEST_LAG: Duration = Duration::from_secs(5);

/// Why a node is not ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    /// It has no layout, or is no member in it.
    #[error("this node is not yet part of a ring")]
    NoRing,
    /// It is leaving the ring.
    #[error("this node is leaving")]
    Leaving,
    /// It is in contact with too few other members.
    #[error(
        "this node is in contact with {reached} of {members} members, itself included, and {needed} are needed"
    )]
    NoMajority {
        /// Members in contact, this node included.
        reached: usize,
        /// All members that vote on changes of the ring.
        members: usize,
        /// Their majority.
        needed: usize,
    },
    /// It [heals](Vitals::heals) so many segments.
    #[error("this node heals: it still has to copy {0} of its segments")]
    Heals(usize),
    /// It joins, and has a name or an expected size of the ring. Any other node is ready meanwhile, because it may take
    /// over from the last member.
    #[error("this node joins the ring: it still has to copy its segments")]
    Joins,
    /// It is a [replacement](super::replacement), or doesn't know yet whether it is.
    #[error(
        "this node is new, and the ring may still have a dead member, such as the one that it replaces: see `storectl \
         status`"
    )]
    Replaces,
    /// It [misses a layout](super::membership::Membership::misses_layout).
    #[error(
        "the ring has changed, and its new layout doesn't reach this node: see `storectl doctor` at another node, and \
         check the MTU of the links"
    )]
    MissesLayout,
    /// Its ring [awaits an upgrade](Layout::awaits_upgrade).
    #[error(
        "this node has the data of an earlier version, and serves no keys until all nodes run this one: see its log, \
         or `storectl status`"
    )]
    Upgrades,
}

/// For how long members have mentioned a newer layout than the installed one. With a wrong MTU, it never arrives.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    /// Whether one was mentioned since the last tick.
    is_mentioned: bool,
    /// The first and the last tick after which that was so.
    ticks: Option<(Moment, Moment)>,
}

impl Lag {
    pub(super) fn mention(&mut self) {
        self.is_mentioned = true;
    }

    pub(super) fn tick(&mut self, now: Moment) {
        self.ticks.take_if(|(_, last)| now >= *last + LONGEST_LAG);
        if std::mem::take(&mut self.is_mentioned) {
            self.ticks = Some((self.ticks.map_or(now, |(first, _)| first), now));
        }
    }

    pub(super) fn misses_layout(&self) -> bool {
        self.ticks.is_some_and(|(first, last)| last >= first + LONGEST_LAG)
    }
}

/// What a member with this standing and these vitals has to finish before another one may stop.
pub fn unfinished_work(
    standing: Standing,
    vitals: &Vitals,
    may_replace: bool,
    replaces: bool,
) -> Option<NotReady> {
    if vitals.heals() {
        return Some(NotReady::Heals(vitals.lost.len()));
    }
    if may_replace && standing == Standing::Joining {
        return Some(NotReady::Joins);
    }
    replaces.then_some(NotReady::Replaces)
}

/// Whether the node `me` is ready, unless it has [work](unfinished_work) to do. `in_contact` says whether gossip knows
/// another member and does not consider it down.
pub fn readiness(
    layout: Option<&Layout>,
    me: NodeId,
    in_contact: impl Fn(NodeId) -> bool,
    vitals: impl FnOnce(&Layout) -> BTreeMap<NodeId, Vitals>,
) -> Result<(), NotReady> {
    let layout = layout.ok_or(NotReady::NoRing)?;
    if layout.member(me).ok_or(NotReady::NoRing)?.standing == Standing::Leaving {
        return Err(NotReady::Leaving);
    }
    let voters = layout.voters();
    let reached = voters.iter().filter(|id| **id == me || in_contact(**id)).count();
    let (members, needed) = (voters.len(), majority(voters.len()));
    let serves_all_keys = || {
        let unreached = layout.ids().filter(|id| *id != me && !in_contact(*id));
        let census = Census { vitals: vitals(layout), ..Census::default() }.without(unreached);
        layout.kind == Kind::Store && census.has_all_quorums(layout)
    };
    match reached >= needed || serves_all_keys() {
        true => Ok(()),
        false => Err(NotReady::NoMajority { reached, members, needed }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_zones, ring_of};

    #[test]
    fn a_member_in_contact_with_a_majority_is_ready() {
        let check = |members, reached: &[u128], expected| {
            let layout = ring_of(members, 3, 4);
            let in_contact = |id: NodeId| reached.contains(&id.0);
            assert_eq!(
                readiness(Some(&layout), NodeId(1), in_contact, |_| BTreeMap::new()),
                expected,
                "{members}: {reached:?}"
            );
        };
        check(1, &[], Ok(()));
        check(2, &[2], Ok(()));
        check(2, &[], Err(NotReady::NoMajority { reached: 1, members: 2, needed: 2 }));
        check(3, &[3], Ok(()));
        check(3, &[], Err(NotReady::NoMajority { reached: 1, members: 3, needed: 2 }));
        check(4, &[2], Err(NotReady::NoMajority { reached: 2, members: 4, needed: 3 }));
        check(5, &[2, 5], Ok(()));
    }

    #[test]
    fn a_minority_is_ready_while_it_has_a_quorum_of_every_segment() {
        let layout = in_zones(&["b", "c", "a", "a"]);
        let is_ready = |me, other, disk_hangs| {
            let vitals = [(NodeId(other), Vitals { disk_hangs, ..Vitals::default() })];
            readiness(Some(&layout), NodeId(me), |id| id.0 == other, |_| vitals.into()).is_ok()
        };
        assert!(is_ready(1, 2, false));
        assert!(!is_ready(1, 2, true) && !is_ready(1, 3, false) && !is_ready(3, 4, false));
    }

    #[test]
    fn a_new_node_has_to_join_if_it_has_a_name_and_to_end_its_replacement() {
        let of = |standing, may_replace, replaces| {
            unfinished_work(standing, &Vitals::default(), may_replace, replaces)
        };
        assert_eq!([of(Standing::Joining, false, false), of(Standing::Staying, true, false)], [None; 2]);
        assert_eq!(of(Standing::Joining, true, false), Some(NotReady::Joins));
        assert_eq!(of(Standing::Staying, false, true), Some(NotReady::Replaces));
    }

    #[test]
    fn a_node_outside_of_its_ring_is_not_ready() {
        assert_eq!(readiness(None, NodeId(1), |_| true, |_| BTreeMap::new()), Err(NotReady::NoRing));
        assert_eq!(
            readiness(Some(&ring_of(3, 3, 4)), NodeId(9), |_| true, |_| BTreeMap::new()),
            Err(NotReady::NoRing)
        );
    }
}
