//! Parts of a sorted set.

use super::Members;
use crate::error::Error;
use bytes::Bytes;
use std::ops::{self, Bound, RangeBounds};
use thrifty_core::record::structure::Member;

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

    /// The most members that it has, if its arguments tell.
    pub(super) fn most(&self) -> Option<usize> {
        let span = match self.by {
            By::Rank(first, last) if (first < 0) == (last < 0) => {
                first.abs_diff(last).saturating_add(1) as usize
            }
            _ => usize::MAX,
        };
        Some(span.min(self.limit.1)).filter(|most| *most != usize::MAX)
    }

    /// Its members, in its order.
    pub(crate) fn select(&self, members: &mut Members<'_>) -> Result<Vec<Member>, Error> {
        let ranks = self.ranks(members)?;
        let mut chosen = members.slice(ranks.clone().unwrap_or(0..members.len()))?;
        if self.is_reversed {
            chosen.reverse();
        }
        let (None, By::Name(Some((low, high)))) = (ranks, &self.by) else { return Ok(chosen) };
        let has_name =
            |member: &Member| RangeBounds::<Bytes>::contains(&(low.as_ref(), high.as_ref()), &member.name);
        Ok(chosen.into_iter().filter(has_name).skip(self.limit.0).take(self.limit.1).collect())
    }

    /// The number of its members.
    pub(super) fn count(&self, members: &mut Members<'_>) -> Result<usize, Error> {
        Ok(match self.ranks(members)? {
            Some(ranks) => ranks.len(),
            None => self.select(members)?.len(),
        })
    }

    /// The ranks of its members. `None` for a range of names if the scores differ, so that the names are not in order.
    pub(super) fn ranks(&self, members: &mut Members<'_>) -> Result<Option<ops::Range<usize>>, Error> {
        let count = members.len();
        let (from, end) = match &self.by {
            By::Rank(first, last) => {
                let rank = |at: i64| if at < 0 { at.saturating_add(count as i64) } else { at };
                let inside = |rank: i64| rank.clamp(0, count as i64) as usize;
                let (from, end) = (inside(rank(*first)), inside(rank(*last).saturating_add(1)));
                if self.is_reversed { (count - end, count - from) } else { (from, end) }
            }
            By::Score(low, high) => between((low, high), count, |score, counts_equal| match counts_equal {
                true if *score == f64::INFINITY => Ok(count),
                true => members.rank(score.next_up(), b""),
                false => members.rank(*score, b""),
            })?,
            By::Name(Some((low, high))) if count > 0 => {
                let ends = members.pick(&[0, count - 1])?;
                let Some(score) =
                    ends.first().map(|it| it.score).filter(|it| ends.iter().all(|end| end.score == *it))
                else {
                    return Ok(None);
                };
                between((low, high), count, |name, counts_equal| {
                    members.rank(score, &[&name[..], if counts_equal { &[0][..] } else { &[] }].concat())
                })?
            }
            By::Name(_) => (0, 0),
        };
        let skipped = self.limit.0.min(end.saturating_sub(from));
        let taken = self.limit.1.min(end.saturating_sub(from) - skipped);
        Ok(Some(match self.is_reversed {
            true => end - skipped - taken..end - skipped,
            false => from + skipped..from + skipped + taken,
        }))
    }
}

/// The first rank within these limits, and the first one after them. `rank` counts the members before a limit, and
/// those that equal it if it gets `true`.
fn between<T>(
    (low, high): (&Bound<T>, &Bound<T>),
    count: usize,
    mut rank: impl FnMut(&T, bool) -> Result<usize, Error>,
) -> Result<(usize, usize), Error> {
    let mut of = |limit: &Bound<T>, is_high: bool| match limit {
        Bound::Included(limit) => rank(limit, is_high),
        Bound::Excluded(limit) => rank(limit, !is_high),
        Bound::Unbounded => Ok(if is_high { count } else { 0 }),
    };
    // The pages for both are fetched together.
    let (from, end) = (of(low, false), of(high, true));
    Ok((from?, end?))
}
