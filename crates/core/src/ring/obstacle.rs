//! The reasons why a ring can't change at all, as messages for users.
//!
//! Any node can derive them from its layout and from the members that are up. So a node that waits for a change can say
//! why.

use super::layout::Layout;
use super::node::NodeId;
use crate::request::quorum::majority;
use std::time::Duration;

/// How long members have to be missing before a message says how to go on without them, which can lose data. After a
/// restart of all nodes, caches of the DNS may hide them for a minute.
pub const ADVISE_GIVING_UP_AFTER: Duration = Duration::from_secs(120);

/// Why no member can join, leave or be removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    /// The members vote on a change, and too few are up.
    #[error(
        "{up} of {members} members are up, and a change of the ring needs the votes of {needed}. Start the others again"
    )]
    NoMajority {
        /// Members that are up.
        up: usize,
        /// All members that vote.
        members: usize,
        /// Their majority.
        needed: usize,
    },
    /// Some segments can't be copied, because too few of their owners are up.
    #[error(
        "{down} of {members} members are down, and too few copies of {segments} of the {all} segments are left. Start \
         these members again"
    )]
    TooFewCopies {
        /// Members that are down.
        down: usize,
        /// All members.
        members: usize,
        /// Segments that can't be copied.
        segments: usize,
        /// All segments.
        all: usize,
    },
}

impl Obstacle {
    /// The reason why this layout can't change, if there is one.
    pub fn to(layout: &Layout, up: impl Fn(NodeId) -> bool) -> Option<Obstacle> {
        let voters = layout.voters();
        let (votes, needed) = (voters.iter().filter(|id| up(**id)).count(), majority(voters.len()));
        if votes < needed {
            return Some(Obstacle::NoMajority { up: votes, members: voters.len(), needed });
        }
        let segments = layout.segments.all().filter(|segment| !layout.can_be_copied(*segment, &up)).count();
        (segments > 0).then(|| Obstacle::TooFewCopies {
            down: layout.ids().filter(|id| !up(*id)).count(),
            members: layout.members.len(),
            segments,
            all: layout.segments.get(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    #[test]
    fn a_ring_can_not_change_without_a_majority_or_enough_copies_of_each_segment() {
        let check = |members: u128, down: &[u128], expected: &str| {
            let obstacle = Obstacle::to(&ring_of(members, 3, 64), |id| !down.contains(&id.0));
            let text = obstacle.map(|obstacle| obstacle.to_string()).unwrap_or_default();
            assert!(text.starts_with(expected) && text.is_empty() == expected.is_empty(), "{text}");
        };
        check(2, &[], "");
        check(2, &[2], "1 of 2 members are up, and a change of the ring needs the votes of 2.");
        check(5, &[4], "");
        check(5, &[3, 4], "2 of 5 members are down, and too few copies of ");
        check(5, &[3, 4, 5], "2 of 5 members are up, and a change of the ring needs the votes of 3.");
    }
}
