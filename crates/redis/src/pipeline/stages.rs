//! Decides which earlier commands a command of a long pipeline waits for.
//!
//! Programs store something, and then announce it under another key: they count it, index it, or release its lock. A
//! wait for every earlier command would cost a round trip each, and a transaction for each batch five times the work.
//! So each command [declares](crate::commands::Spec::stage) a *stage*, and waits only for the earlier writes of lower
//! stages. A pipeline of any length then runs in a few [waves](super::waves).

use thrifty_core::mutants::{Mutant, planted};

/// The number of stages that others wait for. They are the lowest ones.
pub(super) const AWAITED_STAGES: usize = Stage::Release as usize;

/// What a command does, from the lowest stage to the highest. Several commands together have their lowest one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Stage {
    /// Stores a value or a field.
    Store,
    /// Changes a counter, or adds to an index.
    Count,
    /// Stores something under a condition, such as a lock.
    Claim,
    /// A `MULTI`, or a command whose keys depend on each other. It may store as well as announce.
    Transaction,
    /// Deletes something or lets it expire. Scripts count as this, because most locks are released by one.
    Release,
    /// Changes nothing.
    #[default]
    Read,
}

impl Stage {
    /// The stages whose earlier writes must have ended before a command of this one begins.
    #[inline]
    pub(super) fn waits_for(self) -> &'static [Stage] {
        if planted(Mutant::StagesIgnored) {
            return &[];
        }
        match self {
            Stage::Store => &[],
            Stage::Count | Stage::Claim => &[Stage::Store],
            Stage::Transaction => &[Stage::Store, Stage::Count, Stage::Claim],
            Stage::Release => &[Stage::Store, Stage::Count, Stage::Claim, Stage::Transaction],
            // What a lock protects must not be read before the lock is taken.
            Stage::Read => &[Stage::Claim],
        }
    }
}
