//! Discovery: whether a node that looks for a ring joins one, makes one, or goes on looking.
//!
//! A node that looks for a ring is a *seeker*. It probes other nodes until one of them is a member, and then joins
//! that member's ring. If there are only seekers, the one with the lowest address makes the ring and the others wait
//! for it.
//!
//! For that, a seeker must not miss a lower one. Each node first starts its server and then sends probes, so of two
//! nodes that start at the same time at least one sees the other. A seeker therefore makes a ring only if no member
//! and no lower seeker answered it, and no lower seeker has probed it.
//!
//! **Never a second ring.** Two rings with parts of the data are much worse than a slow start. So a seeker makes no
//! ring while some program may be a member that hangs or is starting. A seeker that has met a ring, or was in one
//! before, makes none either. It waits for that ring, by its id.
//!
//! **No ring by accident.** A seeker that was told of no ring finds one only because it runs on the same machine. It
//! doesn't join that ring if this would be an [`Accident`].

use crate::ring::layout::{Kind, Layout};
use crate::ring::node::{Address, NodeId, RingId};
use crate::ring::token::Epoch;
use std::collections::BTreeSet;

/// How far a node is on its way into a ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// It looks for a ring.
    Seeking,
    /// It has asked to join a ring, or returns to its ring after a restart.
    Waiting,
    /// It is a member.
    Member,
}

/// What a node has answered to a probe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Probed {
    /// Its id.
    pub node: NodeId,
    /// Its address.
    pub address: Address,
    /// How far it is on its way into the ring.
    pub stage: Stage,
    /// Its ring; `None` if it was in none yet.
    pub ring: Option<RingId>,
    /// The ids that its ring had before forced removals.
    pub former: Vec<RingId>,
    /// Its epoch.
    pub epoch: Epoch,
    /// A random number of its process.
    pub life: u64,
    /// The last generation of the asking node that it knows; 0 if it knows none.
    pub known_generation: u64,
    /// How many batches the asking node had written, as it last heard; 0 if it has heard nothing.
    pub known_written: u64,
}

impl Probed {
    /// Whether it is in this ring, or in the one that followed it by a forced removal.
    pub fn is_of(&self, ring: RingId) -> bool {
        self.ring == Some(ring) || self.former.contains(&ring)
    }
}

/// A node that looks for a ring.
#[derive(Clone, Copy, Debug)]
pub struct Seeker<'a> {
    /// Its address.
    pub me: &'a Address,
    /// The ring, if the node knows it already. Then it joins no other ring and makes none.
    pub known: Option<RingId>,
    /// Other seekers that have probed it lately.
    pub probed_by: &'a [Address],
    /// Whether it still has to hear from some node before it may conclude that there is no ring.
    pub misses_some: bool,
    /// How many seekers have to know of each other, this one included, before one makes a ring.
    pub expect: usize,
}

/// What a seeker does after one round of probes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// It joins this ring, which has members at these addresses.
    Join(RingId, Vec<Address>),
    /// It makes a ring, because there is none.
    Make,
    /// It looks again. Nothing is certain yet, for this reason.
    Wait(Doubt),
    /// It gives up, because members of two rings answered. Rings never merge.
    TwoRings([(Address, RingId); 2]),
}

/// Why a seeker neither joins a ring nor makes one yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// No member of the ring that it knows has answered.
    KnownRing,
    /// The node at this address is about to join a ring.
    Joining(Address),
    /// The node at this address is lower, and makes the ring.
    Lower(Address),
    /// It still [misses](Seeker::misses_some) an answer.
    Missing,
    /// Only so many seekers know of each other.
    TooFew(usize),
}

/// Why a node doesn't join a ring that it has found on its machine, and was not told of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Accident {
    /// Each user would get the keys of the other.
    #[error("belongs to another user of this machine")]
    OtherUser,
    /// A test suite that starts a node in memory expects an empty store, and may delete all keys.
    #[error("keeps its keys on disk, and this node in memory only")]
    OnDisk,
    /// The clients of a node on disk expect their writes to outlast a restart.
    #[error("keeps its keys in memory only, and this node on disk")]
    InMemory,
}

impl Accident {
    /// What it would be to join this ring, for a node that is `durable` or not.
    pub fn of(ring: &Layout, durable: bool, is_of_other_user: bool) -> Option<Self> {
        if is_of_other_user {
            return Some(Accident::OtherUser);
        }
        let has_disks = ring.members.iter().any(|member| member.durable);
        if ring.kind != Kind::Store || has_disks == durable {
            return None;
        }
        Some(if has_disks { Accident::OnDisk } else { Accident::InMemory })
    }
}

/// The order of seekers: by host, then by port as a number.
fn rank(address: &Address) -> (String, u16) {
    let text = address.as_str();
    (text.rsplit_once(':').map_or(text, |(host, _)| host).to_owned(), address.port())
}

/// Decides what a seeker does after one round of probes. `answers` are those of nodes that are in a ring of the right
/// name and kind, or look for one.
pub fn decide(seeker: &Seeker<'_>, answers: &[Probed]) -> Decision {
    let of_stage = |stage| answers.iter().filter(move |answer| answer.stage == stage);
    // A member that has missed a forced removal still has the old ring's id. It will follow the others soon.
    let has_successor = |ring: RingId| answers.iter().any(|answer| answer.former.contains(&ring));
    let member = |answer: &Probed| {
        let ring = answer.ring.filter(|ring| !has_successor(*ring))?;
        seeker.known.is_none_or(|known| answer.is_of(known)).then(|| (answer.address.clone(), ring))
    };
    let members: Vec<(Address, RingId)> = of_stage(Stage::Member).filter_map(member).collect();
    if let Some((at, ring)) = members.first() {
        if let Some(other) = members.iter().find(|(_, other)| other != ring) {
            return Decision::TwoRings([(at.clone(), *ring), other.clone()]);
        }
        return Decision::Join(*ring, members.iter().map(|(at, _)| at.clone()).collect());
    }
    if seeker.known.is_some() {
        return Decision::Wait(Doubt::KnownRing);
    }
    if let Some(joining) = of_stage(Stage::Waiting).next() {
        return Decision::Wait(Doubt::Joining(joining.address.clone()));
    }
    let others = || of_stage(Stage::Seeking).filter(|other| other.address != *seeker.me);
    let mut seekers = others().map(|other| &other.address).chain(seeker.probed_by);
    if let Some(lower) = seekers.find(|at| rank(at) < rank(seeker.me)) {
        return Decision::Wait(Doubt::Lower(lower.clone()));
    }
    if seeker.misses_some {
        return Decision::Wait(Doubt::Missing);
    }
    // Counted by id, because a node may answer at several addresses.
    let there = 1 + others().map(|other| other.node).collect::<BTreeSet<_>>().len();
    if there < seeker.expect { Decision::Wait(Doubt::TooFew(there)) } else { Decision::Make }
}

#[cfg(test)]
mod tests {
    use super::Stage::{Member, Seeking, Waiting};
    use super::*;

    fn at(port: u16) -> Address {
        format!("127.0.0.1:{port}").parse().unwrap()
    }

    fn answer(port: u16, stage: Stage, ring: u128) -> Probed {
        Probed {
            node: NodeId(port.into()),
            address: at(port),
            stage,
            ring: (ring > 0).then_some(RingId(ring)),
            former: Vec::new(),
            epoch: 1,
            life: 0,
            known_generation: 0,
            known_written: 0,
        }
    }

    fn seeker(me: &Address) -> Seeker<'_> {
        Seeker { me, known: None, probed_by: &[], misses_some: false, expect: 1 }
    }

    fn decided(answers: &[Probed], probed_by: &[u16]) -> Decision {
        let probed_by: Vec<_> = probed_by.iter().map(|port| at(*port)).collect();
        decide(&Seeker { probed_by: &probed_by, ..seeker(&at(9910)) }, answers)
    }

    fn join(port: u16, ring: u128) -> Decision {
        Decision::Join(RingId(ring), vec![at(port)])
    }

    fn waits(decision: &Decision) -> bool {
        matches!(decision, Decision::Wait(_))
    }

    #[test]
    fn a_seeker_joins_the_ring_of_a_member_and_makes_one_if_nobody_answers() {
        assert_eq!(decided(&[], &[]), Decision::Make);
        assert_eq!(decided(&[answer(9900, Seeking, 0), answer(9920, Member, 1)], &[]), join(9920, 1));
    }

    #[test]
    fn it_is_an_accident_to_join_another_users_ring_or_a_store_that_keeps_its_keys_otherwise() {
        let mut ring = crate::testing::ring_of(2, 3, 4);
        let accidents = |ring: &Layout| [true, false].map(|durable| Accident::of(ring, durable, false));
        assert_eq!(Accident::of(&ring, true, true), Some(Accident::OtherUser));
        ring.members[0].durable = false;
        assert_eq!(accidents(&ring), [None, Some(Accident::OnDisk)]);
        ring.members[1].durable = false;
        assert_eq!(accidents(&ring), [Some(Accident::InMemory), None]);
        assert_eq!(accidents(&Layout { kind: Kind::Location, ..ring }), [None; 2]);
    }

    #[test]
    fn the_lowest_seeker_makes_the_ring() {
        let lower = Decision::Wait(Doubt::Lower(at(9909)));
        assert_eq!(decided(&[answer(9909, Seeking, 0)], &[]), lower);
        assert_eq!(decided(&[answer(9911, Seeking, 0), answer(9910, Seeking, 0)], &[]), Decision::Make);
        assert_eq!(decided(&[], &[9909]), lower, "it has probed this one");
        assert_eq!(decided(&[], &[9911, 10000]), Decision::Make, "ports are compared as numbers");
        assert_eq!(decided(&[answer(9999, Waiting, 0)], &[]), Decision::Wait(Doubt::Joining(at(9999))));
    }

    #[test]
    fn no_ring_is_made_while_an_answer_is_missing() {
        let me = at(9910);
        let seeker = Seeker { misses_some: true, ..seeker(&me) };
        for answers in [&[][..], &[answer(9911, Seeking, 0)]] {
            assert_eq!(decide(&seeker, answers), Decision::Wait(Doubt::Missing));
        }
        assert_eq!(decide(&seeker, &[answer(9900, Member, 1)]), join(9900, 1));
    }

    #[test]
    fn a_ring_is_made_only_when_the_expected_number_of_new_nodes_know_one_another() {
        let me = at(9910);
        let seeker = Seeker { expect: 3, ..seeker(&me) };
        let too_few = |there| Decision::Wait(Doubt::TooFew(there));
        assert_eq!(decide(&seeker, &[]), too_few(1));
        let twice = Probed { node: NodeId(9911), ..answer(9912, Seeking, 0) };
        let own = answer(9910, Seeking, 0);
        let answers = [own, answer(9911, Seeking, 0), twice];
        assert_eq!(decide(&seeker, &answers), too_few(2), "two addresses of one node");
        let both = [answer(9911, Seeking, 0), answer(9912, Seeking, 0)];
        assert_eq!(decide(&seeker, &both), Decision::Make);
        assert_eq!(decide(&seeker, &[answer(9900, Member, 1)]), join(9900, 1));
    }

    #[test]
    fn two_rings_with_the_same_name_are_an_error_that_names_a_member_of_each() {
        let both = [(at(9900), RingId(1)), (at(9901), RingId(2))];
        assert_eq!(
            decided(&[answer(9900, Member, 1), answer(9901, Member, 2)], &[]),
            Decision::TwoRings(both)
        );
    }

    #[test]
    fn a_node_that_knows_its_ring_waits_for_it_and_joins_no_other() {
        let me = at(9910);
        let seeker = Seeker { known: Some(RingId(5)), ..seeker(&me) };
        assert_eq!(decide(&seeker, &[]), Decision::Wait(Doubt::KnownRing));
        assert!(waits(&decide(&seeker, &[answer(9900, Member, 4)])));
        assert_eq!(decide(&seeker, &[answer(9900, Member, 5)]), join(9900, 5));
        let successor = Probed { former: vec![RingId(5)], ..answer(9901, Member, 6) };
        assert_eq!(decide(&seeker, &[answer(9900, Member, 5), successor]), join(9901, 6));
    }
}
