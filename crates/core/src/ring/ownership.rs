//! Ownership: the segments of which one node is the [primary](Layout::primary), and how they change.
//!
//! A program that divides work starts the work of the segments that it gains, and stops that of the segments that it
//! loses. Nodes install a layout at different moments, so two of them may both count a segment as theirs for a while.

use super::layout::Layout;
use super::node::NodeId;
use super::token::{Segment, SegmentCount, Token};
use std::collections::BTreeSet;

/// The segments that a node owned at the last update.
#[derive(Clone, Debug)]
pub struct Ownership {
    me: NodeId,
    segments: SegmentCount,
    owned: BTreeSet<Segment>,
}

/// The segments that a node has gained and lost since the previous change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnershipChange {
    /// The segments that it owns now and didn't own before, in ascending order.
    pub gained: Vec<Segment>,
    /// The segments that it doesn't own any more, in ascending order.
    pub lost: Vec<Segment>,
    segments: SegmentCount,
}

impl Ownership {
    /// A node that owns nothing yet.
    pub fn new(me: NodeId) -> Self {
        Ownership { me, segments: SegmentCount::DEFAULT, owned: BTreeSet::new() }
    }

    /// Switches to a layout, and returns the difference if there is any. Without a layout, the node owns nothing.
    pub fn update(&mut self, layout: Option<&Layout>) -> Option<OwnershipChange> {
        let mut owned = BTreeSet::new();
        if let Some(layout) = layout {
            self.segments = layout.segments;
            owned.extend(layout.segments.all().filter(|segment| layout.primary(*segment) == Some(self.me)));
        }
        let before = std::mem::replace(&mut self.owned, owned);
        (before != self.owned).then(|| OwnershipChange {
            gained: self.owned.difference(&before).copied().collect(),
            lost: before.difference(&self.owned).copied().collect(),
            segments: self.segments,
        })
    }
}

impl OwnershipChange {
    /// Whether the key is in one of the gained segments.
    pub fn gains(&self, key: impl AsRef<[u8]>) -> bool {
        self.gained.binary_search(&self.segments.segment(Token::of(key.as_ref()))).is_ok()
    }

    /// Whether the key is in one of the lost segments.
    pub fn loses(&self, key: impl AsRef<[u8]>) -> bool {
        self.lost.binary_search(&self.segments.segment(Token::of(key.as_ref()))).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{member, ring_of};

    /// How many segments the node gains and loses with each of these layouts.
    fn counts(me: u128, layouts: &[Option<&Layout>]) -> Vec<Option<(usize, usize)>> {
        let mut ownership = Ownership::new(NodeId(me));
        let count = |change: OwnershipChange| (change.gained.len(), change.lost.len());
        layouts.iter().map(|layout| ownership.update(*layout).map(count)).collect()
    }

    #[test]
    fn segments_move_when_the_change_can_no_longer_be_aborted() {
        let one = ring_of(1, 3, 64);
        let dual = one.dual(&[member(2)], &BTreeSet::new()).unwrap();
        let (read_new, two) = (dual.read_new(), dual.read_new().settled());
        let layouts = [None, Some(&one), Some(&dual), Some(&read_new), Some(&two), None];
        assert_eq!(counts(1, &layouts), [None, Some((64, 0)), None, Some((0, 32)), None, Some((0, 32))]);
        assert_eq!(counts(2, &layouts), [None, None, None, Some((32, 0)), None, Some((0, 32))]);
    }

    #[test]
    fn members_that_stay_lose_nothing_when_one_leaves() {
        let six = ring_of(6, 3, 1024);
        let five = six.dual(&[], &BTreeSet::from([NodeId(2)])).unwrap().read_new();
        for me in [1, 3, 4, 5, 6] {
            let change = counts(me, &[Some(&six), Some(&five)])[1];
            std::assert_matches!(change, Some((33..=35, 0)), "{me}: {change:?}");
        }
    }

    #[test]
    fn a_change_knows_its_keys() {
        let (one, two) = (ring_of(1, 1, 64), ring_of(2, 1, 64));
        let mut ownership = Ownership::new(NodeId(1));
        let (first, second) = (ownership.update(Some(&one)).unwrap(), ownership.update(Some(&two)).unwrap());
        let last = ownership.update(None).unwrap();
        for key in (0..100).map(|n| n.to_string()) {
            let stays = two.primary(two.segment(key.as_bytes())) == Some(NodeId(1));
            assert!(first.gains(&key) && !first.loses(&key) && !second.gains(&key));
            assert_eq!((second.loses(&key), last.loses(&key)), (!stays, stays));
        }
    }
}
