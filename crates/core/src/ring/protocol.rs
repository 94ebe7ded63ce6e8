//! Versions of the protocol between nodes. They let old and new nodes form one ring, so that a ring can be upgraded one
//! node after the other.
//!
//! Each member says in the layout which versions it speaks. A node uses a newer message or a newer format on disk only
//! if [all members](Layout::speaks) speak that version. A restarted member that speaks other versions than before asks
//! for a new layout, as it does for a new zone or weight.

use crate::ring::layout::Layout;

/// The versions that a node speaks: all from the oldest to the newest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protocols {
    /// The oldest version.
    pub oldest: u32,
    /// The newest version.
    pub newest: u32,
}

impl Protocols {
    /// What this program speaks.
    pub const OWN: Protocols = Protocols { oldest: 0, newest: USERS };
}

/// From this version on, nodes lock keys for conditional writes.
pub const CONDITIONAL_WRITES: u32 = 1;

/// From this version on, layouts have [users](crate::ring::users). A ring uses it only when an operator adds the first
/// user, because older programs can't take part any more from then on.
pub const USERS: u32 = 2;

/// From this version on, keys may have intents of transactions.
pub const TRANSACTIONS: u32 = 3;

impl Layout {
    /// Whether all members speak this version.
    pub fn speaks(&self, version: u32) -> bool {
        self.members
            .iter()
            .all(|member| (member.protocols.oldest..=member.protocols.newest).contains(&version))
    }

    /// The versions in the entry of a member that speaks `spoken`. Versions that the ring does not use yet are left
    /// out, so that an older program can take over from a newer one.
    pub fn lists(&self, spoken: Protocols) -> Protocols {
        Protocols { newest: spoken.newest.min(self.newest().max(CONDITIONAL_WRITES)), ..spoken }
    }

    /// The newest version that the ring uses.
    fn newest(&self) -> u32 {
        let common = self.members.iter().map(|member| member.protocols.newest).min().unwrap_or(0);
        if self.users.revision > 0 { common.max(USERS) } else { common }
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
    use crate::testing::ring_of;

    #[test]
    fn a_version_is_used_if_all_members_speak_it() {
        let mut ring = ring_of(3, 3, 1);
        assert!(ring.speaks(CONDITIONAL_WRITES));
        ring.members[1].protocols = Protocols { oldest: 0, newest: 0 };
        assert!(ring.speaks(0) && !ring.speaks(CONDITIONAL_WRITES));
        ring.members[1].protocols = Protocols { oldest: 2, newest: 3 };
        assert!(!ring.speaks(CONDITIONAL_WRITES));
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
