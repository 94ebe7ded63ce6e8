//! The terms of a log, without its entries.

use super::{Index, Position};
use smallvec::SmallVec;

/// The first position of each term of a log, oldest first. The last term has no end.
///
/// With it, another replica can tell which entries of its own tail are in this log, also when this replica no longer
/// has them. So it reaches back to the lowest commit index that any owner has on disk.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct History(SmallVec<Position, 2>);

impl History {
    /// The history with these [starts](History::starts).
    pub fn from_starts(starts: &[Position]) -> Self {
        History(SmallVec::from(starts))
    }

    /// Whether the log has this entry, or would get it from the leader of its last term.
    pub fn contains(&self, position: Position) -> bool {
        self.term_containing(position.index).is_some_and(|at| self.0[at].term == position.term)
    }

    /// Whether the log has, or would get, another entry at this index. It says nothing about trimmed indexes.
    pub(super) fn contradicts(&self, position: Position) -> bool {
        self.term_containing(position.index).is_some() && !self.contains(position)
    }

    /// The first position of each term.
    pub fn starts(&self) -> &[Position] {
        &self.0
    }

    /// The part that is needed for entries from this index on.
    pub(super) fn since(&self, index: Index) -> History {
        History::from_starts(&self.0[self.term_containing(index).unwrap_or(0)..])
    }

    /// Whether a whole term is before this index.
    pub(super) fn has_term_before(&self, index: Index) -> bool {
        self.term_containing(index).is_some_and(|at| at > 0)
    }

    /// Adds the next entry of the log.
    pub(super) fn push(&mut self, position: Position) {
        if self.0.last().is_none_or(|start| start.term != position.term) {
            self.0.push(position);
        }
    }

    /// Removes the terms that begin after this index.
    pub(super) fn truncate(&mut self, last: Index) {
        self.0.retain(|start| start.index <= last);
    }

    fn term_containing(&self, index: Index) -> Option<usize> {
        self.0.iter().rposition(|start| start.index <= index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Term;
    use proptest::prelude::*;

    fn position(number: u64, index: usize) -> Position {
        Position { term: Term { number, leader: 0 }, index: index as Index }
    }

    proptest! {
        #[test]
        fn a_trimmed_history_knows_the_term_of_each_later_entry(
            mut terms in proptest::collection::vec(1..6u64, 1..20),
            kept in 1..20usize,
            since in 0..20usize,
        ) {
            terms.sort_unstable();
            let mut history = History::default();
            for (at, term) in terms.iter().enumerate() {
                history.push(position(*term, at + 1));
            }
            terms.truncate(kept);
            history.truncate(kept as Index);
            let trimmed = history.since(since as Index);
            prop_assert_eq!(history.has_term_before(since as Index), trimmed != history);
            for index in since.max(1)..25 {
                let expected = terms[index.min(terms.len()) - 1];
                for term in 0..7 {
                    prop_assert_eq!(trimmed.contains(position(term, index)), term == expected);
                }
            }
        }
    }
}
