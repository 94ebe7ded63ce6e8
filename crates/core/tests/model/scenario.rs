//! What is explored: a ring, its changes, and the requests during them.

use crate::coordinators::OpId;
use crate::parts::Node;
use crate::rank::{Rank, node_id};
use std::collections::BTreeSet;
use std::ops::Range;
use thrifty_core::request::quorum::{Consistency, majority};
use thrifty_core::ring::layout::{Kind, Layout, Member, Replicas, Standing};
use thrifty_core::ring::node::RingId;
use thrifty_core::ring::protocol::Protocols;
use thrifty_core::ring::token::SegmentCount;
use thrifty_core::ring::transition::{RingChange, Wishes};

/// A transition: which nodes join, leave and are removed, and another number of replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) join: Option<Node>,
    pub(crate) leave: Option<Node>,
    pub(crate) remove: Option<Node>,
    pub(crate) replicas: Option<u16>,
}

const NO_TURN: Turn = Turn { join: None, leave: None, remove: None, replicas: None };

pub(crate) const fn join(node: Node) -> Turn {
    Turn { join: Some(node), ..NO_TURN }
}

pub(crate) const fn leave(node: Node) -> Turn {
    Turn { leave: Some(node), ..NO_TURN }
}

pub(crate) const fn replace(leave: Node, join: Node) -> Turn {
    Turn { join: Some(join), leave: Some(leave), ..NO_TURN }
}

pub(crate) const fn remove(node: Node) -> Turn {
    Turn { remove: Some(node), ..NO_TURN }
}

pub(crate) const fn replicas(count: u16) -> Turn {
    Turn { replicas: Some(count), ..NO_TURN }
}

/// A request, with the node that accepts it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Request {
    pub(crate) at: Node,
    /// The version that it writes; `None` for a read. The writes of one node have consecutive versions.
    pub(crate) writes: Option<Rank>,
    /// Whether it is a conditional write: no other write may come between it and the record that it replaces.
    pub(crate) follows: bool,
    pub(crate) consistency: Consistency,
    /// Whether its node chooses the coordinator. Otherwise it begins only while the node itself may coordinate.
    pub(crate) is_routed: bool,
    /// Whether it is in one batch with the request before it.
    pub(crate) is_batched: bool,
    /// Whether it reads the key that nobody writes.
    pub(crate) is_for_other_key: bool,
}

/// The limits of the exploration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// How many requests to replicas may arrive twice.
    pub(crate) doubles: u8,
    /// Whether replies may be late, and not only lost.
    pub(crate) late: bool,
    /// Whether a coordinator's requests to its own replica may be late.
    pub(crate) own_late: bool,
    /// Whether it is an error by itself to drop data early.
    pub(crate) check_drops: bool,
    /// The number of states after which the exploration stops.
    pub(crate) states: usize,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The number of nodes. They are called A, B and so on.
    pub(crate) nodes: Node,
    /// How many of them, the first ones, are members at the beginning.
    pub(crate) members: Node,
    /// The nodes that hold the lowest version at the beginning.
    pub(crate) held: Vec<Node>,
    /// A node whose weight makes it an owner whenever it is a member.
    pub(crate) heavy: Option<Node>,
    pub(crate) changes: Vec<Turn>,
    pub(crate) requests: Vec<Request>,
    /// How often a Dual may be aborted. The transition is tried again.
    pub(crate) aborts: u8,
    /// Whether replicas have to sync, and one of them may crash once.
    pub(crate) disks: bool,
    /// How often the tombstone may be collected.
    pub(crate) collects: u8,
    /// Whether a coordinator's requests to its own replica may be late.
    pub(crate) own_late: bool,
    /// How many pages one owner may copy from another by repair.
    pub(crate) copies: u8,
}

fn member(node: Node, weight: u32) -> Member {
    Member {
        id: node_id(node),
        address: format!("127.0.0.1:{}", 9900 + u16::from(node)).parse().expect("an address"),
        zone: String::new(),
        weight,
        durable: true,
        protocols: Protocols::OWN,
        standing: Standing::Staying,
    }
}

impl Scenario {
    fn member(&self, node: Node) -> Member {
        member(node, if self.heavy == Some(node) { 1000 } else { 1 })
    }

    pub(crate) fn request(&self, op: OpId) -> Request {
        self.requests[usize::from(op)]
    }

    /// The requests of the batch that begins with this one.
    pub(crate) fn batch(&self, op: OpId) -> Range<OpId> {
        let more = self.requests[usize::from(op) + 1..].iter().take_while(|request| request.is_batched);
        op..op + 1 + more.count() as OpId
    }

    /// The version that counts as acknowledged at the beginning.
    pub(crate) fn floor(&self) -> Rank {
        Rank::from(self.held.len() >= majority(self.members.into()))
    }

    /// The first layout: three replicas, one segment.
    pub(crate) fn first(&self) -> Layout {
        let segments = SegmentCount::new(1).expect("a power of two");
        let ring = ("model".into(), Kind::Store, Replicas::Count(3));
        let first = Layout::first(RingId(1), ring.0, ring.1, ring.2, segments, self.member(0));
        let joins: Vec<_> = (1..self.members).map(|node| self.member(node)).collect();
        let dual = first.dual(&joins, &BTreeSet::new());
        dual.map_or(first, |dual| dual.read_new().settled())
    }

    /// The Dual layout of a transition.
    pub(crate) fn change(&self, turn: Turn, layout: &Layout) -> Layout {
        let set = |node: Option<Node>| node.map(node_id).into_iter().collect::<BTreeSet<_>>();
        let joins = turn.join.map(|node| self.member(node)).into_iter().collect();
        let wishes =
            Wishes { joins, leaves: set(turn.leave), removals: set(turn.remove), ..Wishes::default() };
        let layout =
            Layout { replicas: turn.replicas.map_or(layout.replicas, Replicas::Count), ..layout.clone() };
        RingChange::Dual(wishes).apply(&layout, &set(turn.remove)).expect("a change that changes something")
    }
}
