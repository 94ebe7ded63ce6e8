//! Which owners a reader of many keys needs, if it reads their replicas directly: a scan, a count or a backup.
//!
//! An acknowledged write is on a majority of only *one* [replica set](crate::sets), in tails or in engines.
//! That is the old set until its release, and then the new one.
//!
//! - In a Dual, no write goes to the next owners. A release needs a majority of the current owners at a later epoch. So
//!   any such majority that answers at this epoch has all writes.
//! - In a ReadNew, a write may be in either set, and the new owners may still lack the old records. So the reader needs
//!   a majority of each.
//! - A Stable layout follows only when a majority of the new set is complete.
//!
//! An incomplete copy counts, because it has all that its replica has acknowledged. A lost one never answers.

use super::quorum::{OwnerSet, OwnerSets};
use crate::mutants::{Mutant, planted};
use crate::ring::layout::{Layout, Phase};
use crate::ring::token::Segment;

/// The sets of which the reader needs a majority.
pub fn sets(layout: &Layout, segment: Segment) -> OwnerSets {
    if are_current_owners(layout) {
        return [OwnerSet::new(layout.current_owners(segment).collect())].into();
    }
    layout.owner_sets(segment)
}

/// Whether the current owners are enough, although the layout has a next table.
pub(super) fn are_current_owners(layout: &Layout) -> bool {
    if planted(Mutant::ScanOfOneSet) {
        return true;
    }
    layout.phase == Phase::Dual
}
