//! The other members of the ring, each with the state that a protocol keeps about it.

use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::NodeId;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Members<P> {
    me: NodeId,
    voters: Vec<NodeId>,
    pub(crate) peers: BTreeMap<NodeId, P>,
}

impl<P> Members<P> {
    pub(crate) fn new(me: NodeId) -> Self {
        Members { me, voters: Vec::new(), peers: BTreeMap::new() }
    }

    /// Forgets the members that have left, and adds the new ones.
    pub(crate) fn install(&mut self, layout: &Layout, new_peer: impl Fn() -> P) {
        self.voters = layout.voters();
        self.peers.retain(|id, _| layout.is_member(*id));
        for id in layout.ids().filter(|id| *id != self.me) {
            self.peers.entry(id).or_insert_with(&new_peer);
        }
    }

    /// The highest value that a majority of the voters reaches; `None` without a layout. This node has `own`.
    pub(crate) fn of_majority<V: Ord + Copy>(&self, own: V, value: impl Fn(&P) -> V) -> Option<V> {
        let mut values: SmallVec<V, 8> =
            self.voters.iter().map(|id| self.peers.get(id).map_or(own, &value)).collect();
        values.sort_unstable_by_key(|value| Reverse(*value));
        values.get(majority(values.len()) - 1).copied()
    }

    /// Whether this holds for a majority of the voters. It always holds for this node.
    pub(crate) fn is_majority(&self, holds: impl Fn(&P) -> bool) -> bool {
        self.of_majority(true, holds) == Some(true)
    }
}
