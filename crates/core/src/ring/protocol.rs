//! Versions of the protocol between nodes. They let old and new nodes form one ring, so that a ring can be upgraded one
//! node after the other.
//!
//! The layout lists the versions that the ring uses. A node uses a newer message or a newer format on disk only if
//! [all members](Layout::speaks) are listed with that version. Until then, an older program can take over from it.
//!
//! A new ring uses the newest version. An older ring gets it by a vote, once each member
//! [reports](crate::ring::transition::Report::newest_protocol) that its program speaks it:
//! [one layout](Layout::speaking) lists the version for all members. No later layout lists less, because a node has to
//! [speak it](Layout::understands) to be listed. Older programs refuse such a ring.
//!
//! [`LOGS`] is the one version that a store can't get node by node, see [`upgrade`](crate::ring::upgrade). A ring of
//! the location service doesn't need it, and keeps the version that it has.

use crate::ring::layout::Layout;

/// The oldest release of thrifty with whose nodes this program gossips and votes. A store serves beside none that lacks
/// [`LOGS`].
pub const OLDEST_RELEASE: &str = "0.7.0";

/// Whether a version of thrifty, such as `0.6.0`, is before [`OLDEST_RELEASE`]. A text that is no version is not.
pub fn is_outdated_release(version: &str) -> bool {
    let numbers = |text: &str| text.split('.').map(str::parse).collect::<Result<Vec<u32>, _>>();
    match (numbers(version), numbers(OLDEST_RELEASE)) {
        (Ok(version), Ok(oldest)) => version < oldest,
        _ => false,
    }
}

/// The versions that a node speaks: all from the oldest to the newest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protocols {
    /// The oldest version.
    pub oldest: u32,
    /// The newest version.
    pub newest: u32,
}

impl Protocols {
    /// What this program speaks. It reads the stored layouts of all versions.
    pub const OWN: Protocols = Protocols { oldest: 0, newest: LOGS };
}

/// From this version on, a store has [replica sets](crate::sets), or [gets them](crate::ring::upgrade) first.
pub const LOGS: u32 = 5;

impl Layout {
    /// Whether all members speak this version.
    pub fn speaks(&self, version: u32) -> bool {
        self.members
            .iter()
            .all(|member| (member.protocols.oldest..=member.protocols.newest).contains(&version))
    }

    /// The next layout, in which all members speak this version. Nothing else changes, so this works in every phase.
    /// A member whose program doesn't speak it stops instead of installing that layout.
    pub fn speaking(&self, version: u32) -> Layout {
        let mut next = Layout { epoch: self.epoch + 1, ..self.clone() };
        for member in &mut next.members {
            member.protocols.newest = member.protocols.newest.max(version);
        }
        next
    }

    /// The versions in the entry of a member that speaks `spoken`. Versions that the ring does not use yet are left
    /// out, so that an older program can take over from a newer one.
    pub fn lists(&self, spoken: Protocols) -> Protocols {
        Protocols { newest: spoken.newest.min(self.newest()), ..spoken }
    }

    /// The newest version that the ring uses.
    fn newest(&self) -> u32 {
        self.members.iter().map(|member| member.protocols.newest).min().unwrap_or(0)
    }

    /// Whether a node with these versions may join: it has to speak the newest version that all members speak, because
    /// they may have stored what only this version knows.
    pub fn understands(&self, joins: Protocols) -> bool {
        (joins.oldest..=joins.newest).contains(&self.newest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::layout::{Kind, Member, Replicas};
    use crate::ring::node::{NodeId, RingId};
    use crate::ring::token::SegmentCount;
    use crate::testing::{EARLIER_PROTOCOLS, member, of_earlier_release, ring_of};
    use std::collections::BTreeSet;

    /// What a later release might speak.
    const LATER_PROTOCOLS: Protocols = Protocols { oldest: 0, newest: LOGS + 1 };

    fn ids<const N: usize>(ids: [u128; N]) -> BTreeSet<NodeId> {
        ids.map(NodeId).into()
    }

    /// A node of this program, as the ring lists it.
    fn listed(ring: &Layout, id: u128) -> Member {
        Member { protocols: ring.lists(Protocols::OWN), ..member(id) }
    }

    #[test]
    fn a_new_ring_uses_the_newest_version() {
        for kind in [Kind::Store, Kind::Location] {
            let founder = Member { protocols: Protocols::OWN, ..member(1) };
            let ring =
                Layout::first(RingId(1), "new".into(), kind, Replicas::All, SegmentCount::DEFAULT, founder);
            assert!(ring.speaks(LOGS) && !ring.understands(EARLIER_PROTOCOLS));
        }
    }

    #[test]
    fn an_older_program_can_take_over_from_each_member_until_the_vote() {
        let ring = ring_of(3, 3, 8);
        assert!(ring.understands(LATER_PROTOCOLS));
        assert_eq!(ring.lists(LATER_PROTOCOLS), Protocols::OWN);
        let voted = ring.speaking(LATER_PROTOCOLS.newest);
        assert_eq!(voted.lists(LATER_PROTOCOLS), LATER_PROTOCOLS);
        assert!(!voted.understands(Protocols::OWN));
    }

    #[test]
    fn no_change_of_the_ring_takes_a_version_back() {
        let ring = of_earlier_release(ring_of(3, 3, 8));
        let dual = ring.dual(&[listed(&ring, 4)], &ids([3])).unwrap();
        let (stable, read_new) = (ring.speaking(LOGS), dual.read_new().speaking(LOGS));
        let dual = dual.speaking(LOGS);
        for later in [
            dual.aborted(),
            dual.read_new().settled(),
            dual.forced(RingId(2), &ids([1, 2, 3])).unwrap(),
            read_new.settled(),
            stable.dual(&[listed(&stable, 1), listed(&stable, 5)], &ids([2])).unwrap(),
            stable.forced(RingId(2), &ids([1, 2])).unwrap(),
            stable.speaking(EARLIER_PROTOCOLS.newest),
        ] {
            assert!(later.speaks(LOGS) && !later.understands(EARLIER_PROTOCOLS), "{later:?}");
        }
    }

    #[test]
    fn releases_are_compared_by_their_numbers() {
        for outdated in ["0.1.0", "0.6.0", "0.6.12"] {
            assert!(is_outdated_release(outdated), "{outdated}");
        }
        for other in [OLDEST_RELEASE, "0.10.0", "1.0.0", "0.9.0-rc1", ""] {
            assert!(!is_outdated_release(other), "{other}");
        }
    }

    #[test]
    fn a_version_is_used_if_all_members_speak_it() {
        let mut ring = ring_of(3, 3, 1);
        assert!(ring.speaks(1));
        ring.members[1].protocols = Protocols { oldest: 0, newest: 0 };
        assert!(ring.speaks(0) && !ring.speaks(1));
        ring.members[1].protocols = Protocols { oldest: 2, newest: 3 };
        assert!(!ring.speaks(1));
    }

    #[test]
    fn a_node_joins_only_if_it_speaks_the_newest_version_of_all_members() {
        let mut ring = ring_of(2, 2, 1);
        ring.members[0].protocols = Protocols { oldest: 1, newest: 3 };
        ring.members[1].protocols = Protocols { oldest: 0, newest: 2 };
        for (oldest, newest, fits) in
            [(0, 0, false), (0, 1, false), (1, 2, true), (2, 9, true), (3, 9, false)]
        {
            assert_eq!(ring.understands(Protocols { oldest, newest }), fits, "{oldest} to {newest}");
        }
    }
}
