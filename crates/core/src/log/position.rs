//! The names of owners, terms and entries.

/// An owner, by its place among the nodes of its set. All owners list these in the same order.
pub type Owner = usize;

/// The place of an entry in the log. The first entry has the index 1.
pub type Index = u64;

/// A period in which at most one owner appends. Terms are ordered by their numbers, and then by their leaders.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Term {
    /// It grows with each takeover.
    pub number: u64,
    /// The only owner that may lead in this term.
    pub leader: Owner,
}

impl Term {
    /// A higher term, for this leader.
    pub fn next(self, leader: Owner) -> Term {
        Term { number: self.number + 1, leader }
    }
}

/// The identity of an entry. Two logs that have the same position are equal up to it.
///
/// Of two logs, the one with the greater last position is the better one. The default is the position of an empty log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Position {
    /// The term in which a leader has appended the entry.
    pub term: Term,
    /// Its place in the log.
    pub index: Index,
}
