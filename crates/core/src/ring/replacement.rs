//! Replacement: a new node takes the place of a member whose data is lost.
//!
//! The new node joins like any other, and asks for the removal of its *predecessor* as soon as that is down. This is an
//! ordinary removal, never a forced one: it waits until other nodes have copied the predecessor's segments. Until then
//! the ring has a dead member, so the new node is not [ready](super::readiness).
//!
//! An operator gives the predecessor's id, or a damaged directory does. Otherwise a new node looks for a member with
//! its own [name](super::names).
//!
//! If the predecessor is alive, the replacement was a mistake. It then ends for good, or that member would be removed the
//! next time that it is down for a moment.

use super::layout::Layout;
use super::names::{Name, Names};
use super::node::{NodeId, ShortId};

/// How a new node knows the member that it replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Predecessor {
    /// By its id.
    Id(ShortId),
    /// It has the same name, if there is such a member.
    Namesake,
}

impl Predecessor {
    /// Its id, if that was given.
    pub fn id(self) -> Option<ShortId> {
        match self {
            Predecessor::Id(id) => Some(id),
            Predecessor::Namesake => None,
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
    /// Whether this node can't reach it now, although it is not down.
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
    /// The replacement ends, because no member fits, or none any more.
    Gone,
    /// The replacement ends, because this member is alive.
    Alive(NodeId),
}

/// A new node that may replace a member.
#[derive(Clone, Copy, Debug)]
pub struct Successor<'a> {
    /// Its id.
    pub me: NodeId,
    /// Its name.
    pub name: Option<&'a Name>,
    /// Its installed layout.
    pub layout: &'a Layout,
    /// What it knows of the others' names.
    pub names: &'a Names,
}

impl Successor<'_> {
    /// Decides what it does now.
    pub fn step(&self, predecessor: Predecessor, contact: impl Fn(NodeId) -> Contact) -> Step {
        let others = self.layout.ids().filter(|id| *id != self.me);
        let fitting: Vec<NodeId> = match (predecessor, self.name) {
            (Predecessor::Id(short), _) => others.filter(|id| short.names(*id)).collect(),
            (Predecessor::Namesake, None) => Vec::new(),
            (Predecessor::Namesake, Some(_)) if !self.has_all_answers(&contact) => return Step::Ask,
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
        Successor { me: NodeId(1), name: Some(&name), layout: &layout, names: &names }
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
        assert_eq!(by_name(&[DOWN, DOWN, HEARD, HEARD], &[1, 9]), Step::Gone);
        assert_eq!(by_name(&[DOWN, DOWN, HEARD, HEARD], &[2, 3]), Step::Ambiguous(2));
        assert_eq!(by_name(&[DOWN, HEARD, HEARD], &[2, 3]), Step::Alive(NodeId(3)));
    }

    #[test]
    fn nothing_is_concluded_before_a_majority_and_all_members_in_reach_have_answered() {
        assert_eq!(by_name(&[DOWN, EXPECTED, HEARD, HEARD], &[]), Step::Ask);
        assert_eq!(by_name(&[DOWN, DOWN, DOWN, HEARD], &[]), Step::Ask);
        assert_eq!(by_name(&[DOWN, UNREACHABLE, HEARD, HEARD], &[]), Step::Gone);
        let has_died = Contact { was_heard: true, ..DOWN };
        assert_eq!(by_name(&[DOWN, has_died, HEARD, HEARD], &[2]), Step::Remove(NodeId(2)));
    }
}
