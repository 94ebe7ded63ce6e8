//! The order in which writes took effect. It is the order of their versions.

use crate::rank::Rank;
use std::collections::{BTreeMap, BTreeSet};

/// Which writes took effect, and what conditional writes replaced.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct Order {
    /// The versions that were acknowledged or returned.
    effective: BTreeSet<Rank>,
    /// For the version of each conditional write: that of the record that it replaces, and its first stamp.
    replaces: BTreeMap<Rank, (Rank, Rank)>,
}

impl Order {
    /// A round with the stamps from `first` to `last` sends its record, which replaces the one of version `base`.
    pub(crate) fn replaces(&mut self, base: Rank, first: Rank, last: Rank) -> Result<(), String> {
        self.replaces.insert(last, (base, first));
        self.check()
    }

    /// A write was acknowledged or returned.
    pub(crate) fn took_effect(&mut self, rank: Rank) -> Result<(), String> {
        self.effective.insert(rank);
        self.check()
    }

    /// Checks that no write took effect between a conditional write and the record that it replaced.
    fn check(&self) -> Result<(), String> {
        let mut between = self.replaces.iter().filter(|(rank, _)| self.effective.contains(rank)).flat_map(
            |(rank, (base, first))| {
                self.effective.range(base + 1..*first).map(move |other| (rank, base, other))
            },
        );
        match between.next() {
            Some((rank, base, other)) => {
                Err(format!("v{other} took effect, though v{rank} was to replace v{base}"))
            }
            None => Ok(()),
        }
    }
}
