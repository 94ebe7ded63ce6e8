//! Quorums: how many owners have to answer.
//!
//! During a transition there are two sets of owners, the current and the next ones. A reader of their replicas
//! [may need](super::sources) a majority of *each*.

use crate::ring::node::NodeId;
use smallvec::SmallVec;

/// The majority of `n` owners: any two majorities have an owner in common.
pub fn majority(n: usize) -> usize {
    n / 2 + 1
}

/// How many owners must answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord, Hash)]
pub enum Consistency {
    /// One owner of each owner set. Fast and always available; may be stale.
    One,
    /// A majority of each owner set: linearizable.
    Quorum,
    /// Every owner of each owner set.
    All,
}

impl Consistency {
    /// The name to print and send.
    pub fn name(self) -> &'static str {
        match self {
            Consistency::One => "one",
            Consistency::Quorum => "quorum",
            Consistency::All => "all",
        }
    }

    /// How many of `n` owners must answer.
    pub fn need(self, n: usize) -> usize {
        match self {
            Consistency::One => 1.min(n),
            Consistency::Quorum => majority(n),
            Consistency::All => n,
        }
    }
}

/// Distinct owners of a segment, in preference order. Up to four of them need no allocation: each request makes several
/// such lists.
pub type Owners = SmallVec<NodeId, 4>;

/// The sets of owners that a request needs. There are two during a transition.
pub type OwnerSets = SmallVec<OwnerSet, 1>;

/// The distinct owners of a segment in one table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnerSet {
    owners: Owners,
}

impl OwnerSet {
    /// The set of these owners, in preference order.
    pub fn new(owners: Owners) -> Self {
        OwnerSet { owners }
    }

    /// The owners in preference order.
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Whether enough of the owners fulfil `holds`.
    pub fn meets(&self, consistency: Consistency, holds: impl Fn(NodeId) -> bool) -> bool {
        let there = self.owners.iter().filter(|id| holds(**id)).count();
        there >= consistency.need(self.owners.len())
    }
}

/// All distinct owners of several sets, in preference order.
pub fn everyone(sets: &[OwnerSet]) -> Owners {
    let mut all = Owners::new();
    for id in sets.iter().flat_map(OwnerSet::owners) {
        if !all.contains(id) {
            all.push(*id);
        }
    }
    all
}

/// Whether each set has enough owners that fulfil `holds`.
pub fn all_meet(sets: &[OwnerSet], consistency: Consistency, holds: impl Fn(NodeId) -> bool) -> bool {
    sets.iter().all(|set| set.meets(consistency, &holds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_majorities_have_an_owner_in_common() {
        for n in 1..=9 {
            assert!(2 * majority(n) > n && 2 * (majority(n) - 1) <= n);
        }
    }
}
