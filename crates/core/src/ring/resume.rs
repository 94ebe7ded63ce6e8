//! Resume: whether a member serves again after a restart.
//!
//! Nodes and rings are known by their ids, never by addresses. A restarted member asks the others whether the ring has
//! changed before it serves anything:
//!
//! - It may have been dropped by a forced removal. Writes that it acknowledged now would be lost when it learns of
//!   that.
//! - It may run on a copy of a data directory. Then the node that is already running continues, and the copy stops.

use crate::request::quorum::majority;
use crate::ring::discovery::{Probed, Stage};
use crate::ring::layout::Layout;
use crate::ring::node::{Address, Generation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// What a restarted member concludes from one round of answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resumption {
    /// The ring has a newer layout, which the node at this address has.
    Changed(Address),
    /// The member may serve with the layout that it has.
    Serves,
    /// A program that has not answered may know of a newer layout.
    Unclear,
}

/// Why a data directory must not be used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Copied {
    /// The node runs already, at this address.
    Runs(Address),
    /// The ring has seen a later state of the node.
    Outdated,
}

/// A restarted node, as its data directory describes it.
#[derive(Clone, Copy, Debug)]
pub struct Restarted {
    /// Its id.
    pub me: NodeId,
    /// The random number of this process.
    pub life: u64,
    /// How often it has started, this start included.
    pub generation: Generation,
    /// How many batches it has written.
    pub written: u64,
}

impl Restarted {
    /// Fails if the node runs on a copy of a data directory. Either another process with the same id is running, or the
    /// ring has seen a later state of this node than the one in the directory.
    pub fn check(&self, answers: &[Probed]) -> Result<(), Copied> {
        if let Some(other) = answers.iter().find(|a| a.node == self.me && a.life != self.life) {
            return Err(Copied::Runs(other.address.clone()));
        }
        let knows_more = |a: &Probed| a.known_generation >= self.generation || a.known_written > self.written;
        if answers.iter().any(knows_more) { Err(Copied::Outdated) } else { Ok(()) }
    }
}

/// The members that answered and serve in the ring of this layout.
fn serving(layout: &Layout, answers: &[Probed]) -> BTreeSet<NodeId> {
    let serves = |a: &&Probed| a.ring == Some(layout.ring) && a.stage == Stage::Member;
    answers.iter().filter(serves).map(|answer| answer.node).collect()
}

/// Decides whether the member `me` may serve with this layout. `unclear` says whether some programs have not answered.
pub fn resumes(layout: &Layout, me: NodeId, answers: &[Probed], unclear: bool) -> Resumption {
    let newest = answers.iter().filter(|answer| answer.is_of(layout.ring)).max_by_key(|a| a.epoch);
    if let Some(newest) = newest.filter(|newest| newest.epoch > layout.epoch) {
        return Resumption::Changed(newest.address.clone());
    }
    let serving = serving(layout, answers);
    match unclear && !layout.has_majority(|id| id == me || serving.contains(&id)) {
        true => Resumption::Unclear,
        false => Resumption::Serves,
    }
}

/// Whether the restarted member `me` gives up its saved layout for a newer one.
///
/// If the newer one comes from a forced removal, the member follows it, unless a majority still serves in the old ring.
/// Members that are themselves returning don't count for this majority. Otherwise each would wait for the others.
pub fn follows(me: NodeId, saved: &Layout, newer: &Layout, answers: &[Probed]) -> bool {
    let serving = serving(saved, answers);
    match newer.ring == saved.ring {
        // If the ring gave up the change that would have added this node, it asks to join again and keeps its id.
        true => newer.epoch > saved.epoch && !saved.asks_again(me, newer),
        false => saved.gives_way_to(newer, |id| id == me || serving.contains(&id)),
    }
}

/// Whether a majority of the other members has answered, so that `me` needn't look further. It doesn't count itself,
/// because its own directory may be an old copy.
pub fn has_heard_most_others(layout: &Layout, me: NodeId, answers: &[Probed]) -> bool {
    whereabouts(layout, me, answers).len() >= majority(layout.ids().filter(|id| *id != me).count())
}

/// Whether a restarted member has to stop, because so many members run a release before
/// [`OLDEST_RELEASE`](super::protocol::OLDEST_RELEASE). Fewer than half don't stop it, so that one forgotten node can't
/// keep the others down.
pub fn are_too_many_outdated(layout: &Layout, outdated: usize) -> bool {
    2 * outdated >= layout.members.len()
}

/// The addresses of the other members that answered.
pub fn whereabouts(layout: &Layout, me: NodeId, answers: &[Probed]) -> BTreeMap<NodeId, Address> {
    let others = answers.iter().filter(|answer| answer.node != me && layout.is_member(answer.node));
    others.map(|answer| (answer.node, answer.address.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::node::RingId;
    use crate::testing::ring_of;

    const ME: NodeId = NodeId(1);

    fn answer(id: u128, stage: Stage, layout: &Layout) -> Probed {
        Probed {
            node: NodeId(id),
            address: format!("127.0.0.1:{}", 7000 + id).parse().unwrap(),
            stage,
            ring: Some(layout.ring),
            former: layout.former.clone(),
            epoch: layout.epoch,
            life: 0,
            known_generation: 0,
            known_written: 0,
        }
    }

    #[test]
    fn a_member_does_not_count_itself_among_those_that_it_has_heard() {
        let is_enough = |members, heard: &[u128]| {
            let ring = ring_of(members, 3, 4);
            has_heard_most_others(
                &ring,
                ME,
                &Vec::from_iter(heard.iter().map(|id| answer(*id, Stage::Member, &ring))),
            )
        };
        assert!(is_enough(2, &[2]) && is_enough(3, &[2, 3]) && is_enough(4, &[2, 4]));
        assert!(!is_enough(1, &[1]) && !is_enough(3, &[1, 2, 2, 9]));
    }

    #[test]
    fn a_restarted_member_serves_once_a_majority_serves_or_all_programs_have_answered() {
        let ring = ring_of(3, 3, 8);
        let check = |others: &[(u128, Stage)], unclear: bool, expected: Resumption| {
            let answers: Vec<_> = others.iter().map(|(id, stage)| answer(*id, *stage, &ring)).collect();
            assert_eq!(resumes(&ring, ME, &answers, unclear), expected, "{others:?} {unclear}");
        };
        check(&[], false, Resumption::Serves);
        check(&[], true, Resumption::Unclear);
        check(&[(2, Stage::Waiting)], false, Resumption::Serves);
        check(&[(2, Stage::Waiting), (3, Stage::Waiting)], true, Resumption::Unclear);
        check(&[(2, Stage::Member)], true, Resumption::Serves);
    }

    #[test]
    fn a_member_follows_a_forced_removal_unless_a_majority_still_serves_without_it() {
        let ring = ring_of(5, 3, 8);
        let forced = ring.forced(RingId(9), &[ME, NodeId(2), NodeId(3)].into()).unwrap();
        let follows = |others: &[(u128, Stage)]| {
            let mut answers = vec![answer(4, Stage::Member, &forced), answer(5, Stage::Member, &forced)];
            answers.extend(others.iter().map(|(id, stage)| answer(*id, *stage, &ring)));
            let resumes = resumes(&ring, ME, &answers, false);
            std::assert_matches!(resumes, Resumption::Changed(_));
            follows(ME, &ring, &forced, &answers)
        };
        assert!(follows(&[]));
        assert!(follows(&[(2, Stage::Waiting), (3, Stage::Waiting)]), "they are returning as well");
        assert!(follows(&[(2, Stage::Member)]));
        assert!(!follows(&[(2, Stage::Member), (3, Stage::Member)]));
    }

    #[test]
    fn a_node_on_a_copied_or_outdated_directory_is_refused() {
        let ring = ring_of(3, 3, 8);
        let node = Restarted { me: ME, life: 77, generation: 5, written: 10 };
        let check = |answer: Probed| node.check(&[answer]);
        let me = |life| Probed { life, ..answer(1, Stage::Member, &ring) };
        assert_eq!(check(me(77)), Ok(()), "the answer is its own");
        assert_eq!(check(me(78)), Err(Copied::Runs("127.0.0.1:7001".parse().unwrap())));
        let knows = |known_generation, known_written| {
            check(Probed { known_generation, known_written, ..answer(2, Stage::Member, &ring) })
        };
        assert_eq!(knows(4, 10), Ok(()));
        assert_eq!(knows(5, 10), Err(Copied::Outdated));
        assert_eq!(knows(4, 11), Err(Copied::Outdated));
    }

    #[test]
    fn a_member_stops_if_half_of_its_ring_is_outdated() {
        let stops = |members, outdated| are_too_many_outdated(&ring_of(members, 3, 4), outdated);
        assert!(stops(2, 1) && stops(3, 2) && stops(4, 2));
        assert!(!stops(1, 0) && !stops(3, 1) && !stops(5, 2));
    }

    #[test]
    fn only_addresses_of_other_members_are_kept() {
        let ring = ring_of(3, 3, 8);
        let answers = [1, 2, 9].map(|id| answer(id, Stage::Member, &ring));
        let found = whereabouts(&ring, ME, &answers);
        assert_eq!(found, BTreeMap::from([(NodeId(2), "127.0.0.1:7002".parse().unwrap())]));
    }
}
