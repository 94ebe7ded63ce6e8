//! The names that operators give their nodes, such as the name of a pod.
//!
//! A name outlasts a data directory, which an id doesn't. By it, a new node finds the member that it
//! [replaces](super::replacement). Nothing else depends on names, and nothing keeps two members from having the same.
//!
//! Names need no vote, so they are no part of the layout. A member sends its name with its
//! [announcement](super::announcement), and the others save it. With the same answer, it says which members have the
//! name of the node that asks. So a new node learns that even of members that are down.

use super::layout::Layout;
use super::node::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// The most bytes of a name: those of a name in the DNS.
const MAX_BYTES: usize = 253;

/// The name of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Name(String);

/// The text is not the name of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a node's name has 1 to {MAX_BYTES} ASCII letters, digits and the signs - _ .")]
pub struct BadName;

impl FromStr for Name {
    type Err = BadName;

    fn from_str(text: &str) -> Result<Self, BadName> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_valid = (1..=MAX_BYTES).contains(&text.len()) && text.bytes().all(is_allowed);
        is_valid.then(|| Name(text.to_owned())).ok_or(BadName)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// What a member answers about names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Answer {
    /// Its own name, if it has one.
    pub name: Option<Name>,
    /// The members that have the name of the node that has asked, as far as it knows.
    pub namesakes: Vec<NodeId>,
}

/// What one node knows of the names of the other members.
#[derive(Debug, Default)]
pub struct Names {
    all: BTreeMap<NodeId, Name>,
    /// The members that have answered since this node's start.
    answered: BTreeSet<NodeId>,
}

impl Names {
    /// The knowledge of a node that starts with these saved names.
    pub fn new(saved: BTreeMap<NodeId, Name>) -> Self {
        Names { all: saved, answered: BTreeSet::new() }
    }

    /// The names that are known. The node has to save them.
    pub fn all(&self) -> &BTreeMap<NodeId, Name> {
        &self.all
    }

    /// The members that have this name.
    pub fn members_named<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = NodeId> + 'a {
        self.all.iter().filter(move |(_, its)| *its == name).map(|(id, _)| *id)
    }

    /// Whether a member has answered since this node's start.
    pub fn has_answered(&self, member: NodeId) -> bool {
        self.answered.contains(&member)
    }

    /// A member has answered this node, which has the name `own`. What a member says of itself wins over hearsay.
    pub fn hear(&mut self, member: NodeId, answer: Answer, own: Option<&Name>) {
        self.answered.insert(member);
        match answer.name {
            Some(name) => self.all.insert(member, name),
            None => self.all.remove(&member),
        };
        let Some(own) = own else { return };
        for namesake in answer.namesakes.into_iter().filter(|id| !self.answered.contains(id)) {
            self.all.entry(namesake).or_insert_with(|| own.clone());
        }
    }

    /// Forgets the nodes that are no other members of the node `me`.
    pub fn retain(&mut self, layout: &Layout, me: NodeId) {
        self.all.retain(|id, _| *id != me && layout.is_member(*id));
        self.answered.retain(|id| layout.is_member(*id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    #[test]
    fn a_name_is_one_short_word() {
        assert_eq!("thrifty-0.eu_west".parse::<Name>().unwrap().to_string(), "thrifty-0.eu_west");
        for bad in ["", "a b", "a\nb", "ä", &"a".repeat(254)] {
            assert_eq!(bad.parse::<Name>(), Err(BadName), "{bad}");
        }
    }

    #[test]
    fn what_a_member_says_of_itself_wins_over_hearsay() {
        let (own, mut names) = ("a".parse().unwrap(), Names::default());
        let hearsay = Answer { name: None, namesakes: [1, 3, 4, 5, 9].map(NodeId).into() };
        names.hear(NodeId(3), Answer::default(), Some(&own));
        names.hear(NodeId(2), hearsay, Some(&own));
        names.hear(NodeId(4), Answer { name: "b".parse().ok(), ..Answer::default() }, Some(&own));
        names.retain(&ring_of(5, 3, 4), NodeId(1));
        assert_eq!(Vec::from_iter(names.members_named(&own)), [NodeId(5)]);
    }
}
