//! Says what the removal of whole ranges of members means for each part of their tree.
//!
//! A subtree inside a range is dropped without its leaves being read. But the root has the exact size of its collection.
//! In a list or a stream, the pointer to a leaf tells that of its entries, so only the inner pages are read. In a sorted
//! set, the entries for the names are all over the first half of the tree. That half is read, and tells the size.

use super::collection::entry_of;
use super::items::{self, Effect, Item};
use super::page::Child;
use crate::record::structure::{Kind, Member, order};
use bytes::Bytes;
use std::ops::Range;

/// See the module's documentation. The ranks are those of entries.
pub(super) enum Removal {
    Sequence(Vec<Range<u64>>),
    /// The members from `first` to `last`. The entries for all names have the ranks below `names`.
    SortedSet {
        names: u64,
        ranks: Range<u64>,
        first: Member,
        last: Member,
    },
}

/// What happens to a subtree.
pub(super) enum Fate {
    Stays,
    /// Its collection becomes smaller by so many bytes.
    Goes(u64),
    /// That depends on what is in it.
    Opened,
}

impl Removal {
    /// The fate of a child whose entries have these ranks, after the items that the buffer above has for it.
    pub(super) fn fate(&self, child: &Child, above: &[Item<Bytes>], own: Range<u64>) -> Fate {
        let overlaps = |ranks: &Range<u64>| ranks.start < own.end && own.start < ranks.end;
        let covers = |ranks: &Range<u64>| ranks.start <= own.start && own.end <= ranks.end;
        match self {
            Removal::Sequence(ranges) if !ranges.iter().any(overlaps) => Fate::Stays,
            Removal::Sequence(ranges) => {
                let only_adds = above.iter().all(|item| item.effect == Effect::Add);
                if child.page.level > 0 || !only_adds || !ranges.iter().any(covers) {
                    return Fate::Opened;
                }
                // A leaf has one byte before its items, and each item has one before its entry.
                let item_bytes = u64::from(child.page.bytes) - 1 + items::bytes(above) as u64;
                Fate::Goes(item_bytes - (own.end - own.start))
            }
            Removal::SortedSet { ranks, .. } if covers(ranks) => Fate::Goes(0),
            Removal::SortedSet { names, ranks, .. } if own.start < *names || overlaps(ranks) => Fate::Opened,
            Removal::SortedSet { .. } => Fate::Stays,
        }
    }

    /// The bytes by which the collection becomes smaller, if the entry with this rank goes.
    pub(super) fn removes(&self, rank: u64, item: &Item<Bytes>) -> Option<u64> {
        match self {
            Removal::Sequence(ranges) => {
                ranges.iter().any(|ranks| ranks.contains(&rank)).then(|| item.bytes() as u64 - 1)
            }
            Removal::SortedSet { names, ranks, .. } if rank >= *names => ranks.contains(&rank).then_some(0),
            Removal::SortedSet { first, last, .. } => {
                let kind = Kind::SortedSet;
                let entry = entry_of(kind, &item.key, &item.value);
                let is_inside =
                    order(kind, &first.entry(), &entry).is_le() && order(kind, &entry, &last.entry()).is_le();
                is_inside.then(|| entry.bytes(kind) as u64)
            }
        }
    }
}
