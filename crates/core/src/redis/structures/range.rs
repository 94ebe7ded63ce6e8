//! Parts of a sorted set.

use crate::record::structure::Entry;
use bytes::Bytes;
use std::ops::{Bound, RangeBounds};

/// What limits a range.
#[derive(Clone, PartialEq, Debug)]
pub enum By {
    /// The first and the last position. Negative ones count from the end.
    Rank(i64, i64),
    Score(Bound<f64>, Bound<f64>),
    /// `None` for a range that begins at the end, or ends at the beginning.
    Name(Option<(Bound<Bytes>, Bound<Bytes>)>),
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub struct Range {
    pub by: By,
    /// Whether the highest score comes first.
    pub is_reversed: bool,
    /// So many entries are left out at its beginning, and so many are taken after them.
    pub limit: (usize, usize),
}

impl Range {
    /// All entries between these limits, the lowest score first.
    pub fn of(by: By) -> Self {
        Range { by, is_reversed: false, limit: (0, usize::MAX) }
    }

    /// Its entries.
    pub fn select<'a>(&self, entries: &[Entry<'a>]) -> Vec<Entry<'a>> {
        let count = entries.len();
        let position = |at: i64| if at < 0 { at.saturating_add(count as i64) } else { at };
        let is_inside = |(rank, entry): &(usize, Entry<'_>)| match &self.by {
            By::Rank(first, last) => (position(*first)..=position(*last)).contains(&(*rank as i64)),
            By::Score(low, high) => (*low, *high).contains(&entry.score),
            By::Name(None) => false,
            By::Name(Some((low, high))) => {
                let bounds = (low.as_ref().map(|it| &it[..]), high.as_ref().map(|it| &it[..]));
                RangeBounds::<[u8]>::contains(&bounds, entry.name)
            }
        };
        let ranked =
            (0..count).map(|rank| (rank, entries[if self.is_reversed { count - 1 - rank } else { rank }]));
        ranked.filter(is_inside).skip(self.limit.0).take(self.limit.1).map(|(_, entry)| entry).collect()
    }
}
