//! Parts of a sorted set.

use super::Indexed;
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

    /// The positions of its entries.
    pub(crate) fn select(&self, structure: &Indexed) -> impl Iterator<Item = usize> {
        let count = structure.len();
        let mirrored =
            |from: usize, end: usize| if self.is_reversed { count - end..count - from } else { from..end };
        let ranks = match &self.by {
            By::Rank(first, last) => {
                let rank = |at: i64| if at < 0 { at.saturating_add(count as i64) } else { at };
                let inside = |rank: i64| rank.clamp(0, count as i64) as usize;
                inside(rank(*first))..inside(rank(*last).saturating_add(1))
            }
            By::Score(low, high) => mirrored(
                structure.partition_point(|entry| !(*low, Bound::Unbounded).contains(&entry.score)),
                structure.partition_point(|entry| (Bound::Unbounded, *high).contains(&entry.score)),
            ),
            By::Name(None) => 0..0,
            // The names are in order only if all scores are the same.
            By::Name(Some(_)) => 0..count,
        };
        let has_name = |at: &usize| {
            let By::Name(Some((low, high))) = &self.by else { return true };
            let bounds = (low.as_ref().map(|it| &it[..]), high.as_ref().map(|it| &it[..]));
            RangeBounds::<[u8]>::contains(&bounds, structure.entry(*at).name)
        };
        let positions = ranks.map(move |rank| if self.is_reversed { count - 1 - rank } else { rank });
        positions.filter(has_name).skip(self.limit.0).take(self.limit.1)
    }
}
