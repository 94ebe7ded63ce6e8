//! The upgrade of a store from the data formats 1 and 2 to [replica sets](crate::sets).
//!
//! In those formats, the owners of a segment may differ, and a read repairs them. A set trusts one complete replica.
//! So the owners become equal **before the first request**. Otherwise a value could change when another owner is asked.
//!
//! All nodes stop, and start with this program. They serve no keys until three votes have passed:
//!
//! | vote | when | what the members do then |
//! | --- | --- | --- |
//! | 1. All [speak](Layout::speaking) [`LOGS`] | All members run this program | They mark their directories as format 3, and report their [`Marks`] |
//! | 2. A [`Merge`] | All have reported at that layout | The participants [merge](crate::upkeep::upgrade) their copies, and write their first logs |
//! | 3. The logs [begin](Layout::upgraded) | All participants have that on disk | They serve. Any other member [discards](crate::replica::Replica::discard_unmerged) its records, and catches up |
//!
//! Before the first vote, a node changes no record, and proposes only other users. So the earlier program can take over
//! again, and a rolling upgrade stalls at its first node. That node still gossips and votes, so nobody removes it.
//!
//! The first vote has only what earlier programs know. One of them may find it half done, and complete it. The marks
//! count only after it, because until then a member may go back and write more.
//!
//! The ring waits for a member that is down, which may have the only copy of a write at `ONE`. It goes on without that
//! member if an operator names it, and if [enough others](Layout::can_merge) remain. If a participant dies or finds
//! damage, the second vote is repeated.

use super::census::Census;
use super::layout::{BadLayout, Kind, Layout, Phase};
use super::node::NodeId;
use super::protocol::LOGS;
use super::token::{Epoch, Segment};
use crate::mutants::{Mutant, planted};
use crate::record::clock::Stamp;
use crate::request::quorum::majority;
use std::collections::BTreeSet;
use std::sync::Arc;

/// What a layout says about the upgrade.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Upgrade {
    /// The participants merge their copies.
    Merging(Arc<Merge>),
    /// The logs have begun at this epoch. All later layouts say so, because a member may miss any number of them.
    Ended(Epoch),
}

/// The result of the second vote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Merge {
    /// The members whose records count.
    pub participants: BTreeSet<NodeId>,
    /// The highest marks of these. Each log begins with them.
    pub marks: Marks,
}

/// How far the clocks of the earlier program have got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Marks {
    /// No record has had a higher stamp, and no lock.
    pub clock: Stamp,
    /// The saved time, in milliseconds since 1970. A client may have heard that the values up to it have expired.
    pub time_ms: u64,
}

impl Marks {
    /// The highest valid clock. No node accepts a later stamp, and a quarter of all stamps remain.
    pub const MAX_CLOCK: Stamp = Stamp::MAX / 4 * 3;

    /// The higher clock and the later time of both.
    pub fn max(self, other: Marks) -> Marks {
        Marks { clock: self.clock.max(other.clock), time_ms: self.time_ms.max(other.time_ms) }
    }
}

/// What a member with the data of an earlier program reports.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UpgradeReport {
    /// Its marks, as of its start.
    pub marks: Marks,
    /// The members that are down, and without which an operator wants the upgrade to go on.
    pub without: BTreeSet<NodeId>,
}

/// Why an upgrade has not ended, as far as any member can tell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wait {
    /// These members are down. The ring can go on without them.
    Down(BTreeSet<NodeId>),
    /// These members are down. The ring needs some of them.
    Needed(BTreeSet<NodeId>),
    /// Too many owners of a segment have lost it.
    Damaged,
    /// These members have no space for the records that they may lack.
    Full(BTreeSet<NodeId>),
    /// Some members run an earlier program, or have only just started.
    Programs,
    /// The upgrade is under way.
    Merging,
}

impl Wait {
    /// What the upgrade of this layout waits for.
    pub fn of(layout: &Layout, census: &Census) -> Wait {
        let members = BTreeSet::from_iter(layout.voters());
        let expected = layout.merge().map_or(&members, |merge| &merge.participants);
        let down = expected & &census.down;
        if !layout.can_merge(&(&members - &census.down), census) {
            let down = &members & &census.down;
            return if layout.can_merge(&members, census) { Wait::Needed(down) } else { Wait::Damaged };
        }
        if !down.is_empty() {
            return Wait::Down(down);
        }
        let is_full = |id: &NodeId| census.vitals.get(id).is_some_and(|vitals| vitals.is_full);
        let full = BTreeSet::from_iter(expected.iter().copied().filter(is_full));
        if !full.is_empty() {
            return Wait::Full(full);
        }
        if layout.speaks(LOGS) || members.len() == 1 { Wait::Merging } else { Wait::Programs }
    }
}

impl Layout {
    /// Whether this program serves no keys at this layout, because the ring's data has an earlier format.
    pub fn awaits_upgrade(&self) -> bool {
        self.kind == Kind::Store && !self.has_logs()
    }

    /// The merge that is under way.
    pub fn merge(&self) -> Option<&Merge> {
        match &self.upgrade {
            Some(Upgrade::Merging(merge)) => Some(merge),
            Some(Upgrade::Ended(_)) | None => None,
        }
    }

    /// Whether a node takes part in the merge that is under way.
    pub fn is_participant(&self, id: NodeId) -> bool {
        self.merge().is_some_and(|merge| merge.participants.contains(&id))
    }

    /// Whether these members are enough for a merge. For each segment, they are a majority of the owners, so that each
    /// later majority has the merged records. And their undamaged copies meet each earlier majority, so that they have
    /// all acknowledged writes.
    pub fn can_merge(&self, participants: &BTreeSet<NodeId>, census: &Census) -> bool {
        let is_enough = |segment: Segment| {
            let owners = self.read_owners(segment);
            let present = || owners.iter().filter(|id| participants.contains(id));
            let has_lost = |id| census.vitals.get(id).is_some_and(|vitals| vitals.lost.contains(&segment));
            let undamaged = present().filter(|id| !has_lost(*id)).count();
            let needed = majority(owners.len());
            present().count() >= needed && undamaged + needed > owners.len()
        };
        planted(Mutant::MergeOfMinority) || self.segments.all().all(is_enough)
    }

    /// The layout of the second vote. It ends a transition with the table that reads use, because a majority of those
    /// owners has each acknowledged write.
    pub fn merging(&self, merge: Arc<Merge>) -> Layout {
        let mut takes_next = self.phase == Phase::ReadNew;
        if planted(Mutant::UpgradeCompletesDual) {
            takes_next = true;
        }
        let stable = if takes_next { self.settled() } else { self.aborted() };
        Layout { upgrade: Some(Upgrade::Merging(merge)), ..stable }
    }

    /// The layout of the third vote, which follows this one with its merge.
    pub fn upgraded(&self) -> Layout {
        let epoch = self.epoch + 1;
        Layout { epoch, upgrade: Some(Upgrade::Ended(epoch)), ..self.clone() }.beginning_logs()
    }
}

impl Upgrade {
    /// Checks that this fits its layout. A forced removal may have taken participants from the members.
    pub(super) fn validate(&self, layout: &Layout) -> Result<(), BadLayout> {
        let fits = match self {
            Upgrade::Merging(_) => layout.phase == Phase::Stable && !layout.has_logs(),
            Upgrade::Ended(epoch) => layout.has_logs() && *epoch <= layout.epoch,
        };
        if fits {
            Ok(())
        } else {
            Err(BadLayout("its upgrade does not fit its phase, its logs or its epoch"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::Vitals;
    use crate::testing::{of_earlier_release, ring_of};

    fn ids(numbers: &[u128]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn old_ring(members: u128) -> Layout {
        of_earlier_release(ring_of(members, 3, 64))
    }

    fn merging(ring: &Layout, participants: &[u128]) -> Layout {
        let merge = Merge { participants: ids(participants), marks: Marks::default() };
        ring.speaking(LOGS).merging(merge.into())
    }

    #[test]
    fn a_member_can_tell_what_the_upgrade_waits_for() {
        let wait = |layout: &Layout, down: &[u128], damaged: &[u128], full: &[u128]| {
            let vitals = |id: NodeId| {
                let lost = layout.segments.all().filter(|_| damaged.contains(&id.0)).collect();
                (id, Vitals { lost: Arc::new(lost), is_full: full.contains(&id.0), ..Vitals::default() })
            };
            let vitals = layout.ids().map(vitals).collect();
            Wait::of(layout, &Census { down: ids(down), vitals, ..Census::default() })
        };
        let three = old_ring(3);
        assert_eq!(wait(&three, &[], &[], &[]), Wait::Programs);
        assert_eq!(wait(&three, &[3], &[], &[]), Wait::Down(ids(&[3])));
        assert_eq!(wait(&three, &[3], &[1], &[]), Wait::Needed(ids(&[3])));
        assert_eq!(wait(&three, &[], &[1, 2], &[]), Wait::Damaged);
        assert_eq!(wait(&three, &[], &[1], &[2]), Wait::Full(ids(&[2])));
        assert_eq!(wait(&old_ring(2), &[], &[1], &[]), Wait::Programs);
        assert_eq!(wait(&old_ring(5), &[4, 5], &[], &[]), Wait::Needed(ids(&[4, 5])));
        assert_eq!(wait(&merging(&three, &[1, 2]), &[3], &[], &[]), Wait::Merging);
    }

    #[test]
    fn an_upgrade_that_does_not_fit_its_layout_is_refused() {
        let merging = merging(&old_ring(3), &[1, 2, 3]);
        let upgraded = merging.upgraded();
        assert_eq!([merging.validate(), upgraded.validate()], [Ok(()), Ok(())]);
        for bad in [
            merging.clone().beginning_logs(),
            merging.dual(&[], &ids(&[3])).unwrap(),
            Layout { stays: None, ..upgraded.clone() },
            Layout { upgrade: Some(Upgrade::Ended(upgraded.epoch + 1)), ..upgraded },
        ] {
            assert!(bad.validate().is_err(), "{bad:?}");
        }
    }
}
