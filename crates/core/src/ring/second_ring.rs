//! Second rings: what a node does when it meets a ring that isn't its own.
//!
//! A machine that has lost its disk knows nothing of its ring. If it is told to make one, it serves an empty second
//! ring at a member's address. Clients that connect there miss all keys, and get locks that others hold. The first ring
//! keeps calling that address, so the two meet.
//!
//! So a node that would make a ring alone first listens for such a call, if other machines can reach it. If one comes,
//! it makes no ring. It doesn't join the caller either, because it may only have inherited the address.
//!
//! The first ring may be down or cut off during that time.
//! Rings never merge, and stopping the wrong one is an outage. So a node gives way only if nothing but itself is at
//! stake, and the other ring works without it. A call alone proves neither: the node fetches that ring's layout, and
//! asks its members itself. In all other cases both rings warn, and an operator decides.
//!
//! A ring that was made at another address is no such mistake. Its node has only inherited the member's address, as pods
//! do. So a node gives way only at the address at which it has made its ring, and stays stopped only there.

use crate::ring::discovery::{Probed, Stage};
use crate::ring::layout::{Kind, Layout, Member};
use crate::ring::node::{Address, NodeId};
use std::collections::BTreeMap;

/// A node that has met another ring.
#[derive(Clone, Copy, Debug)]
pub struct Witness<'a> {
    /// Its id.
    pub me: NodeId,
    /// Its address.
    pub address: &'a Address,
    /// Its installed layout.
    pub layout: &'a Layout,
    /// Set if it has made its ring, and no other node was ever a member.
    pub founder: Option<&'a Founder>,
    /// Whether its operator wants it to serve in any case.
    pub stays: bool,
}

/// A node that has made a ring, in which it was always alone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Founder {
    /// Its address at that time. Versions up to 0.5.0 don't save it.
    pub made_at: Option<Address>,
}

/// What a node has found out about another ring.
#[derive(Clone, Debug)]
pub struct OtherRing {
    /// Its layout, with the current addresses of the members.
    pub layout: Layout,
    /// For each member: what answered at its address.
    pub answers: BTreeMap<NodeId, Probed>,
}

impl OtherRing {
    /// The member at whose address the node `me` runs, if this ring has that name and kind. A ring of another name or
    /// kind is meant to be another one, and the node could replace none of its members.
    pub fn member_at(&self, me: NodeId, address: &Address, name: &str, kind: Kind) -> Option<NodeId> {
        if self.layout.name != name || self.layout.kind != kind {
            return None;
        }
        // This ring may know the machine by another name.
        let is_here = |member: &&Member| {
            member.address == *address || self.answers.get(&member.id).is_some_and(|answer| answer.node == me)
        };
        self.layout.members.iter().find(is_here).map(|member| member.id)
    }
}

/// What a node does about another ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reaction {
    /// Nothing: it is the same ring, before or after a forced removal. [`Layout::gives_way_to`] decides that case.
    Ignore,
    /// It logs a warning, and keeps serving.
    Warn,
    /// It stops serving, because it has the address of this member of the other ring.
    GiveWay(NodeId),
}

impl Witness<'_> {
    /// Whether the [answers](OtherRing::answers) of another ring can make it give way.
    pub fn may_give_way(&self) -> bool {
        self.founder.is_some() && !self.is_made_elsewhere() && !self.stays
    }

    /// Whether it is known to have made its ring at another address.
    pub fn is_made_elsewhere(&self) -> bool {
        self.founder.and_then(|it| it.made_at.as_ref()).is_some_and(|made_at| made_at != self.address)
    }

    /// Whether it refuses to start, after it has given way at the address `met_at`.
    pub fn stays_stopped(&self, met_at: &Address) -> bool {
        self.may_give_way() && met_at == self.address
    }

    /// Decides what it does about another ring.
    pub fn reaction(&self, ring: &OtherRing) -> Reaction {
        let OtherRing { layout: other, answers } = ring;
        if other.continues(self.layout.ring) || self.layout.succeeds(other.ring) {
            return Reaction::Ignore;
        }
        let serves = |id| {
            answers
                .get(&id)
                .is_some_and(|a| a.node == id && a.ring == Some(other.ring) && a.stage == Stage::Member)
        };
        match ring.member_at(self.me, self.address, &self.layout.name, self.layout.kind) {
            Some(member) if self.may_give_way() && other.has_majority(serves) => Reaction::GiveWay(member),
            _ => Reaction::Warn,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reaction::{GiveWay, Ignore, Warn};
    use super::*;
    use crate::ring::node::RingId;
    use crate::testing::{member, ring_of};

    const ME: u128 = 77;
    const OWN: RingId = RingId(7);

    fn answer(id: u128) -> Probed {
        Probed {
            node: NodeId(id),
            address: member(id).address,
            stage: Stage::Member,
            ring: Some(RingId(1)),
            former: Vec::new(),
            epoch: 1,
            life: 0,
            known_generation: 0,
            known_written: 0,
        }
    }

    /// The reaction of a founder at the address of member 1 of a ring of three, after a change to that story.
    fn reaction(change: impl FnOnce(&mut Witness<'_>, &mut OtherRing)) -> Reaction {
        let own =
            Layout { ring: OWN, former: vec![RingId(6)], members: vec![member(ME)], ..ring_of(1, 3, 4) };
        let address = member(1).address;
        let founder = Founder { made_at: Some(address.clone()) };
        let mut node = Witness {
            me: NodeId(ME),
            address: &address,
            layout: &own,
            founder: Some(&founder),
            stays: false,
        };
        let answers = [2, 3].map(|id| (NodeId(id), answer(id))).into();
        let mut other = OtherRing { layout: ring_of(3, 3, 4), answers };
        change(&mut node, &mut other);
        node.reaction(&other)
    }

    #[test]
    fn only_a_founder_that_was_always_alone_gives_way() {
        assert_eq!(reaction(|_, _| {}), GiveWay(NodeId(1)));
        assert_eq!(reaction(|node, _| node.founder = None), Warn);
        assert_eq!(reaction(|node, _| node.stays = true), Warn);
    }

    #[test]
    fn a_node_gives_way_only_where_it_has_made_its_ring_and_stays_stopped_only_where_it_gave_way() {
        let (layout, here, there) = (ring_of(1, 3, 4), member(1).address, member(2).address);
        let check = |made_at: Option<&Address>, expected| {
            let founder = Founder { made_at: made_at.cloned() };
            let node = Witness {
                me: NodeId(1),
                address: &here,
                layout: &layout,
                founder: Some(&founder),
                stays: false,
            };
            assert_eq!([node.may_give_way(), node.stays_stopped(&here)], [expected; 2]);
            assert!(!node.stays_stopped(&there));
        };
        check(Some(&here), true);
        check(Some(&there), false);
        check(None, true);
    }

    #[test]
    fn a_majority_of_the_other_ring_has_to_answer_as_its_members() {
        assert_eq!(reaction(|_, other| _ = other.answers.remove(&NodeId(3))), Warn);
        assert_eq!(reaction(|_, other| other.layout = ring_of(2, 3, 4)), Warn);
        let resuming = Probed { stage: Stage::Waiting, ..answer(3) };
        let in_a_third_ring = Probed { ring: Some(RingId(9)), ..answer(3) };
        for third in [resuming, in_a_third_ring, answer(2)] {
            assert_eq!(reaction(|_, other| _ = other.answers.insert(NodeId(3), third)), Warn);
        }
    }

    #[test]
    fn a_member_has_to_be_at_this_address_under_some_name() {
        let elsewhere = |there: Option<Probed>| {
            reaction(|_, other| {
                other.layout.members[0].address = "first.example:1".parse().unwrap();
                other.answers.extend(there.map(|answer| (NodeId(1), answer)));
            })
        };
        assert_eq!(elsewhere(None), Warn);
        assert_eq!(elsewhere(Some(answer(1))), Warn);
        assert_eq!(elsewhere(Some(answer(ME))), GiveWay(NodeId(1)));
    }

    #[test]
    fn a_ring_of_another_name_or_kind_stops_no_node() {
        assert_eq!(reaction(|_, other| other.layout.name = "other".into()), Warn);
        assert_eq!(reaction(|_, other| other.layout.kind = Kind::Location), Warn);
    }

    #[test]
    fn a_forced_removal_makes_no_second_ring() {
        assert_eq!(reaction(|_, other| other.layout.ring = OWN), Ignore);
        assert_eq!(reaction(|_, other| other.layout.former = vec![OWN]), Ignore);
        assert_eq!(reaction(|_, other| other.layout.ring = RingId(6)), Ignore);
    }
}
