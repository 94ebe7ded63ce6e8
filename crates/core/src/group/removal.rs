//! Removes a group that has no workers, also if a disk has lost its state.
//!
//! The table, the claims and the receipts are deleted. The leases and the history stay with the last revision, so that
//! tokens still grow if the group is made again. Like a step, the transaction depends on the version of the leases.

use super::manager::{put, unchanged};
use super::table::Leases;
use super::{GroupName, History, MAX_SHARDS, Table, Unreadable};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::{Change, Edit};
use crate::ring::token::Segment;
use crate::transaction::Item;
use bytes::Bytes;

/// The version and value of a key, if it has a value.
pub type Found = Result<Option<(Version, Bytes)>, Lost>;

/// A disk has lost the value of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lost;

/// Why a group is not removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NotRemoved {
    /// There is no such group.
    Missing,
    /// So many workers have a lease.
    HasWorkers(usize),
    /// Its state is lost, so no manager can find out whether its workers are dead.
    MayHaveWorkers,
    /// See [`Unreadable`].
    Unreadable,
}

impl From<Unreadable> for NotRemoved {
    fn from(_: Unreadable) -> Self {
        NotRemoved::Unreadable
    }
}

impl GroupName {
    /// The transaction that removes this group. `state` has the [keys of its state](GroupName::state), which were read
    /// in that order. With `forces`, an operator says that a group whose state is lost has no workers.
    pub fn removal(
        &self,
        state: &[Found; 3],
        forces: bool,
        now_ms: u64,
    ) -> Result<Vec<(Bytes, Item)>, NotRemoved> {
        let [found_leases, found_table, _] = state;
        let value = |found: &Found| found.clone().ok().flatten().map(|(_, value)| value);
        let leases = value(found_leases).map(|it| Leases::decode(&it)).transpose()?.unwrap_or_default();
        let table = value(found_table).map(|it| Table::decode(&it)).transpose()?;
        let is_lost = state.contains(&Err(Lost));
        let workers = if planted(Mutant::RemovedWithWorkers) { 0 } else { leases.renewed.len() };
        match (is_lost, workers) {
            (false, _) if table.is_none() => return Err(NotRemoved::Missing),
            (false, 1..) => return Err(NotRemoved::HasWorkers(workers)),
            (true, _) if !forces && (workers > 0 || found_leases.is_err()) => {
                return Err(NotRemoved::MayHaveWorkers);
            }
            _ => {}
        }
        let last = table.as_ref().map_or(0, |table| table.revision).max(leases.revision);
        let revision = if planted(Mutant::RemovalForgetsRevision) { now_ms } else { now_ms.max(last + 1) };
        let next = Leases { revision, write: leases.write + 1, ..Leases::default() };
        let history = History { removed: revision, ..History::default() };

        let condition =
            found_leases.iter().map(|found| (self.leases(), Item::Require(unchanged(Some(found)))));
        let puts = [(self.leases(), put(next.encode())), (self.history(), put(history.encode()))];
        let shards = (0..).map(Segment).take(table.map_or(MAX_SHARDS, |table| table.claims.len()));
        let receipts = shards.clone().filter(|_| !planted(Mutant::RemovalKeepsNumbers));
        let receipts = receipts.map(|shard| self.receipt(shard));
        let deleted = shards.map(|shard| self.claim(shard)).chain(receipts).chain([self.table()]);
        let delete = |key| (key, Item::Change(Change { condition: None, edit: Edit::Delete }));
        Ok(condition.chain(puts).chain(deleted.map(delete)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::WorkerId;

    #[test]
    fn a_group_that_may_have_workers_is_removed_only_if_its_state_is_lost_and_an_operator_insists() {
        let found = |value| Ok(Some((Version { hlc: 1, node: 1 }, value)));
        let leases = |workers| {
            found(
                Leases { renewed: (0..workers).map(|id| (WorkerId(id), 1)).collect(), ..Leases::default() }
                    .encode(),
            )
        };
        let (name, table) = ("g".parse::<GroupName>().unwrap(), found(Table::default().encode()));
        let refusals = |state| [false, true].map(|forces| name.removal(&state, forces, 0).err());
        let unless_forced = [Some(NotRemoved::MayHaveWorkers), None];
        assert_eq!(refusals([leases(0), table.clone(), Ok(None)]), [None; 2]);
        assert_eq!(refusals([leases(2), table.clone(), Ok(None)]), [Some(NotRemoved::HasWorkers(2)); 2]);
        assert_eq!(refusals([leases(0), Ok(None), Ok(None)]), [Some(NotRemoved::Missing); 2]);
        assert_eq!(refusals([leases(0), Err(Lost), Ok(None)]), [None; 2]);
        assert_eq!(refusals([leases(1), Err(Lost), Ok(None)]), unless_forced);
        assert_eq!(refusals([leases(1), table.clone(), Err(Lost)]), unless_forced);
        assert_eq!(refusals([Err(Lost), table, Ok(None)]), unless_forced);
    }
}
