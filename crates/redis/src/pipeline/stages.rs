//! Decides which earlier commands a command of a long pipeline waits for.
//!
//! Programs store something, and then announce it under another key: they count it, index it, or release its lock. A
//! wait for every earlier command would cost a round trip each, and a transaction for each batch five times the work.
//! So each command has a *stage*, and waits only for the earlier writes of lower stages. A pipeline of any length then
//! runs in a few [waves](super::waves).

use crate::action::Action;
use crate::structures::Write;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::structure::Kind;

/// The number of stages that others wait for. They are the lowest ones.
pub(super) const AWAITED_STAGES: usize = Stage::Release as usize;

/// What a command does, from the lowest stage to the highest. Several commands together have their lowest one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Stage {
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
    #[inline]
    pub(super) fn of(action: &Action) -> Stage {
        if action.only_reads() {
            return Stage::Read;
        }
        match action {
            Action::Set { only: None, .. } | Action::Overwrite(..) | Action::Append(_) => Stage::Store,
            Action::Set { .. } => Stage::Claim,
            Action::Increment(_) | Action::IncrementDecimal(_) => Stage::Count,
            Action::Write(kind, write) => Stage::of_structure(*kind, write),
            Action::Across(_) => Stage::Transaction,
            _ => Stage::Release,
        }
    }

    fn of_structure(kind: Kind, write: &Write) -> Stage {
        match write {
            Write::Put { .. } if kind == Kind::Set => Stage::Count,
            Write::Put { replaces: true, .. } => Stage::Store,
            Write::Put { replaces: false, .. } => Stage::Claim,
            Write::Increment(..) | Write::IncrementDecimal(..) | Write::Score(..) => Stage::Count,
            Write::Remove(_) | Write::RemoveRange(_) | Write::PopRandom(_) | Write::Pop { .. } => {
                Stage::Release
            }
        }
    }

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
