//! Replacement: a new node takes the place of a member whose data is lost.
//!
//! The new node names its *predecessor* in its [request to join](super::joins), and one transition swaps the two. This
//! is an ordinary removal, never a forced one: it waits until other nodes have copied the predecessor's segments.
//! While the ring has the dead member, the new node is not [ready](super::readiness).
//!
//! An operator gives the predecessor's id, or a damaged directory does. Otherwise a new node looks for a member with
//! its own [name](super::names). Without a name, it goes by the size that it expects: if the ring has that size and one
//! member is down, the new machine was started for that one.
//!
//! If the predecessor is alive, the replacement was a mistake. It then ends for good, or that member would be removed the
//! next time that it is down for a moment.
//!
//! A new node with a name or an expected size is not ready while any member is down, also one that it doesn't replace.
//! A rollout may start each successor first, and delete the old machine when all are ready. That machine stays a member,
//! so the next successor has to hold the rollout up until the ring has removed it.

use super::layout::{Layout, Phase, Standing};
use super::names::{Name, Names};
use super::node::{NodeId, ShortId};
use crate::mutants::{Mutant, planted};

/// How a new node knows the member that it replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Predecessor {
    /// By its id.
    Id(ShortId),
    /// It has the same name, if there is such a member.
    Namesake,
    /// It is the only member that is down, in a ring of the expected size.
    Missing,
}

impl Predecessor {
    /// How a new node looks for its predecessor if it was given no id; `None` if it replaces nobody. A machine that
    /// returns after it was removed was not started for another one.
    pub fn by_default(name: Option<&Name>, expect: usize, was_removed: bool) -> Option<Self> {
        name.map(|_| Predecessor::Namesake).or((expect > 1 && !was_removed).then_some(Predecessor::Missing))
    }

    /// Its id, if that was given.
    pub fn id(self) -> Option<ShortId> {
        match self {
            Predecessor::Id(id) => Some(id),
            Predecessor::Namesake | Predecessor::Missing => None,
        }
    }
}

/// What a new node has noticed of another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Contact {
    /// Whether the member itself has ever sent it something. Only this proves it alive: gossip may be out of date.
    pub was_heard: bool,
    /// Whether the member is down now.
    pub is_down: bool,
    /// Whether this node can't reach it now, although it has answered through another member. Without that answer, it
    /// may have died before gossip has noticed.
    pub is_unreachable: bool,
}

/// What a new node does about its predecessor now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// It waits for members that may know a namesake.
    Ask,
    /// It waits until this member is down, or proves alive.
    Await(NodeId),
    /// It asks for the removal of this member.
    Remove(NodeId),
    /// So many members fit. It waits until the ring or an operator has removed all but one.
    Ambiguous(usize),
    /// So many members are down, and it replaces none of them. It waits until they are back or removed.
    Incomplete(usize),
    /// The replacement ends, because no member fits, or none any more.
    Gone,
    /// The replacement ends, because this member is alive.
    Alive(NodeId),
}

impl Step {
    /// Whether the replacement ends with it.
    pub fn ends(self) -> bool {
        matches!(self, Step::Gone | Step::Alive(_))
    }
}

/// What a new node does before it is a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entry {
    /// It asks to join, in the place of this member if there is one.
    Join(Option<NodeId>),
    /// It waits for the end of a transition, which decides whether the silent nodes are members.
    Wait,
    /// It stops. The ring has removed it, and this member has taken over its name.
    Superseded(NodeId),
}

/// A new node that may replace a member.
#[derive(Clone, Copy, Debug)]
pub struct Successor<'a> {
    /// Its id.
    pub me: NodeId,
    /// Its name.
    pub name: Option<&'a Name>,
    /// How many members it expects the ring to have.
    pub expect: usize,
    /// The newest layout that it has.
    pub layout: &'a Layout,
    /// What it knows of the others' names.
    pub names: &'a Names,
}

impl Successor<'_> {
    /// Decides how it asks to join, after it has probed all members. The claimant checks that a silent one is down.
    pub fn entry(&self, predecessor: Predecessor, was_removed: bool) -> Entry {
        let is_silent = |id| id != self.me && !self.names.has_answered(id);
        let contact = |id| Contact { was_heard: false, is_down: is_silent(id), is_unreachable: false };
        let is_unclear = self.layout.phase != Phase::Stable
            && !self.layout.is_member(self.me)
            && self.layout.ids().any(is_silent);
        match self.search(predecessor, contact) {
            Step::Alive(id) if was_removed && predecessor == Predecessor::Namesake => Entry::Superseded(id),
            _ if is_unclear => Entry::Wait,
            Step::Remove(id) => Entry::Join(Some(id)),
            _ => Entry::Join(None),
        }
    }

    /// Decides what it does now, as a member.
    pub fn step(&self, predecessor: Predecessor, contact: impl Fn(NodeId) -> Contact) -> Step {
        let step = self.search(predecessor, &contact);
        let is_by_name = predecessor == Predecessor::Namesake && self.name.is_some();
        if !is_by_name || !step.ends() {
            return step;
        }
        if planted(Mutant::MissingMembersIgnored) {
            return step;
        }
        match self.layout.ids().filter(|id| *id != self.me && contact(*id).is_down).count() {
            0 => step,
            down => Step::Incomplete(down),
        }
    }

    /// The step, as far as it concerns the predecessor.
    fn search(&self, predecessor: Predecessor, contact: impl Fn(NodeId) -> Contact) -> Step {
        let contact = |id| {
            let Contact { was_heard, is_down, is_unreachable } = contact(id);
            let was_heard = was_heard || self.names.has_answered(id);
            // The ring may have removed it before the gossip of this node calls it down.
            let leaves = self.layout.member(id).is_some_and(|it| it.standing == Standing::Leaving);
            Contact { was_heard, is_down: is_down || leaves && !was_heard, is_unreachable }
        };
        let others = self.layout.ids().filter(|id| *id != self.me);
        let fitting: Vec<NodeId> = match (predecessor, self.name) {
            (Predecessor::Id(short), _) => others.filter(|id| short.names(*id)).collect(),
            (Predecessor::Missing, _) => return self.step_by_size(others.collect(), contact),
            (Predecessor::Namesake, None) => Vec::new(),
            (Predecessor::Namesake, Some(_)) if !self.has_all_answers(contact) => return Step::Ask,
            (Predecessor::Namesake, Some(name)) => {
                others.filter(|id| self.names.all().get(id) == Some(name)).collect()
            }
        };
        if let Some(alive) = fitting.iter().find(|id| contact(**id).was_heard) {
            return Step::Alive(*alive);
        }
        match fitting[..] {
            [] => Step::Gone,
            [id] if contact(id).is_down => Step::Remove(id),
            [id] => Step::Await(id),
            _ => Step::Ambiguous(fitting.len()),
        }
    }

    fn step_by_size(&self, others: Vec<NodeId>, contact: impl Fn(NodeId) -> Contact) -> Step {
        if self.expect < 2 || planted(Mutant::MissingMembersIgnored) {
            return Step::Gone;
        }
        let is_known = |it: Contact| it.was_heard || it.is_down || it.is_unreachable;
        if let Some(id) = others.iter().find(|id| !is_known(contact(**id))) {
            return Step::Await(*id);
        }
        let down = Vec::from_iter(others.iter().copied().filter(|id| contact(*id).is_down));
        match down[..] {
            [] => Step::Gone,
            [id] if others.len() == self.expect && !contact(id).was_heard => Step::Remove(id),
            _ => Step::Incomplete(down.len()),
        }
    }

    /// Whether all members have answered that can. One that has joined lately may not know a dead member's name. They
    /// have to be a majority, because all others seem down to a node that is cut off.
    fn has_all_answers(&self, contact: impl Fn(NodeId) -> Contact) -> bool {
        let has_answered = |id| id == self.me || self.names.has_answered(id);
        let is_silent = |id| contact(id).is_down || contact(id).is_unreachable;
        self.layout.has_majority(has_answered)
            && self.layout.ids().all(|id| has_answered(id) || is_silent(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::names::Answer;
    use crate::testing::ring_of;

    const EXPECTED: Contact = Contact { was_heard: false, is_down: false, is_unreachable: false };
    const HEARD: Contact = Contact { was_heard: true, ..EXPECTED };
    const DOWN: Contact = Contact { is_down: true, ..EXPECTED };
    const HAS_DIED: Contact = Contact { was_heard: true, ..DOWN };
    const UNREACHABLE: Contact = Contact { is_unreachable: true, ..EXPECTED };

    /// The step of node 1 with these others, from node 2 on. Those that are heard have answered, and know `namesakes`.
    fn step(predecessor: Predecessor, others: &[Contact], namesakes: &[u128]) -> Step {
        let (layout, name) = (ring_of(others.len() as u128 + 1, 3, 4), "a".parse::<Name>().unwrap());
        let (contact, mut names) = (|id: NodeId| others[id.0 as usize - 2], Names::default());
        for id in layout.ids().skip(1).filter(|id| contact(*id) == HEARD) {
            let own = namesakes.contains(&id.0).then(|| name.clone());
            let answer = Answer { name: own, namesakes: namesakes.iter().copied().map(NodeId).collect() };
            names.hear(id, answer, Some(&name));
        }
        Successor { me: NodeId(1), name: Some(&name), expect: 3, layout: &layout, names: &names }
            .step(predecessor, contact)
    }

    fn by_name(others: &[Contact], namesakes: &[u128]) -> Step {
        step(Predecessor::Namesake, others, namesakes)
    }

    #[test]
    fn a_member_is_removed_when_it_is_down_and_never_after_it_was_heard() {
        let by_id = |second, id| step(Predecessor::Id(NodeId(id).into()), &[second, EXPECTED], &[]);
        let second = NodeId(2);
        let steps = [EXPECTED, UNREACHABLE, DOWN, HEARD].map(|contact| by_id(contact, 2));
        assert_eq!(
            steps,
            [Step::Await(second), Step::Await(second), Step::Remove(second), Step::Alive(second)]
        );
        assert_eq!([by_id(DOWN, 1), by_id(DOWN, 9)], [Step::Gone; 2]);
    }

    #[test]
    fn only_the_one_member_with_the_same_name_is_replaced() {
        assert_eq!(by_name(&[DOWN, DOWN, HEARD, HEARD], &[3]), Step::Remove(NodeId(3)));
        assert_eq!(by_name(&[DOWN, DOWN, HEARD, HEARD], &[1, 9]), Step::Incomplete(2));
        assert_eq!(by_name(&[HEARD; 3], &[1, 9]), Step::Gone);
        assert_eq!(by_name(&[DOWN, DOWN, HEARD, HEARD], &[2, 3]), Step::Ambiguous(2));
        assert_eq!(by_name(&[HEARD; 3], &[3]), Step::Alive(NodeId(3)));
    }

    #[test]
    fn the_successor_of_a_live_member_waits_for_members_that_are_down() {
        assert_eq!(by_name(&[DOWN, HEARD, HEARD], &[3]), Step::Incomplete(1));
        assert_eq!(by_name(&[DOWN, HEARD, HEARD], &[2, 3]), Step::Incomplete(1));
    }

    #[test]
    fn nothing_is_concluded_before_a_majority_and_all_members_in_reach_have_answered() {
        assert_eq!(by_name(&[DOWN, EXPECTED, HEARD, HEARD], &[]), Step::Ask);
        assert_eq!(by_name(&[DOWN, DOWN, DOWN, HEARD], &[]), Step::Ask);
        assert_eq!(by_name(&[DOWN, UNREACHABLE, HEARD, HEARD], &[]), Step::Incomplete(1));
        assert_eq!(by_name(&[DOWN, HAS_DIED, HEARD, HEARD], &[2]), Step::Remove(NodeId(2)));
    }

    #[test]
    fn without_a_name_only_the_one_dead_member_of_a_ring_of_the_expected_size_is_replaced() {
        let by_size = |others: &[Contact]| step(Predecessor::Missing, others, &[]);
        assert_eq!(by_size(&[HEARD, DOWN, HEARD]), Step::Remove(NodeId(3)));
        assert_eq!(by_size(&[HEARD, DOWN, EXPECTED]), Step::Await(NodeId(4)));
        assert_eq!([by_size(&[HEARD; 2]), by_size(&[HEARD; 3]), by_size(&[HEARD; 4])], [Step::Gone; 3]);
        assert_eq!(by_size(&[HEARD, UNREACHABLE, HEARD]), Step::Gone);
        assert_eq!(by_size(&[HEARD, DOWN, DOWN]), Step::Incomplete(2));
        for others in [&[HEARD, DOWN][..], &[HEARD, DOWN, HEARD, HEARD], &[HEARD, HAS_DIED, HEARD]] {
            assert_eq!(by_size(others), Step::Incomplete(1), "{others:?}");
        }
    }
}
