//! Checks: what a node makes sure of before a copy is deleted that may be the last good one.
//!
//! - In a Dual that leaves a segment with fewer owners, those that stay **mend** their damaged values. They ask all
//!   other owners for each. The Dual waits for that.
//! - A full node can't heal while its damaged files take the space. It **probes** whether enough other owners have each
//!   segment that it has lost. Only then does it delete these files.

use super::fetches::{Checked, Fetches, Purpose, Sources, Target};
use crate::mutants::{Mutant, planted};
use crate::replica::digest::Digest;
use crate::replica::engine::{Engine, StorageError};
use crate::ring::node::NodeId;
use crate::ring::token::Segment;
use crate::sets::data::Data;
use crate::sets::outbox::{Outbox, SyncId};
use crate::sets::{FreeSpace, Now, Partition, Scope, Store};
use bytes::Bytes;
use std::collections::BTreeSet;

/// So many fetches of a kind run at once. A mend brings up to a mebibyte from each owner.
const MAX_FETCHES: usize = 32;

/// The checks of one placement.
#[derive(Default, Debug)]
pub(crate) struct Checks {
    /// The damaged values that it has yet to ask for; `None` until the engine has found them all.
    unmended: Option<BTreeSet<(Segment, Bytes)>>,
    /// The sync after which the good copies are on disk.
    mended: SyncId,
    /// The lost segments that enough other owners have.
    probed: BTreeSet<Segment>,
    has_probed_all: bool,
}

impl Checks {
    /// Begins to mend the damaged values in the segments that get fewer owners.
    pub(crate) fn begin<S: Store>(&mut self, me: NodeId, data: &mut Data<S>) -> Result<(), StorageError> {
        let shrinking = BTreeSet::from_iter(data.placement().layout().checks(me));
        let mut damaged = data.engine()?.damaged();
        damaged.retain(|(slot, _)| {
            shrinking.contains(&slot.segment) && data.slot(Partition::Segment(slot.segment)) == Some(*slot)
        });
        if planted(Mutant::DamagedValuesUnchecked) {
            damaged.clear();
        }
        self.unmended = Some(damaged.into_iter().map(|(slot, key)| (slot.segment, key)).collect());
        Ok(())
    }

    pub(crate) fn has_checked(&self, outbox: &Outbox) -> bool {
        self.unmended.as_ref().is_some_and(BTreeSet::is_empty)
            && (outbox.is_synced(self.mended) || planted(Mutant::CheckedBeforeSync))
    }

    pub(crate) fn has_probed_all(&self) -> bool {
        self.has_probed_all
    }

    /// Begins the next fetches, when the last ones have ended.
    pub(crate) fn tick<S: Store>(
        &mut self,
        me: NodeId,
        fetches: &mut Fetches,
        data: &Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let mut wanted = Vec::new();
        if let Some(unmended) = self.unmended.as_ref().filter(|_| !fetches.has(Purpose::Mend)) {
            let next = unmended.iter().take(MAX_FETCHES);
            wanted.extend(next.map(|(segment, key)| (Purpose::Mend, *segment, Scope::Key(key.clone()))));
        }
        let unprobed = self.find_unprobed(me, data, now);
        if !unprobed.is_empty() && !fetches.has(Purpose::Probe) {
            let next = unprobed.into_iter().take(MAX_FETCHES);
            wanted.extend(next.map(|segment| (Purpose::Probe, segment, Scope::Digest(Digest::default()))));
        }
        for (purpose, segment, scope) in wanted {
            let target = Target::Owners(&data.placement().current(segment).set, purpose);
            fetches.begin(
                target,
                (Partition::Segment(segment), scope),
                Sources::default(),
                data,
                outbox,
                now,
            );
        }
    }

    /// Takes the fetches that have ended, and stores the good copies that they have found.
    pub(crate) fn advance<S: Store>(
        &mut self,
        fetches: &mut Fetches,
        data: &mut Data<S>,
        outbox: &mut Outbox,
    ) -> Result<(), StorageError> {
        for Checked { partition, scope, mut records } in fetches.checked.drain(..) {
            let (Partition::Segment(segment), Some(slot)) = (partition, data.slot(partition)) else {
                continue;
            };
            let Scope::Key(key) = scope else {
                self.probed.insert(segment);
                continue;
            };
            // Any other version may be ahead of the commit index, or may have been deleted.
            let version = data.engine()?.head(slot, &key)?.map(|head| head.version);
            records.retain(|(found, record)| *found == key && Some(record.version) == version);
            data.store_fetched(partition, records);
            self.mended = outbox.request_sync();
            if let Some(unmended) = &mut self.unmended {
                unmended.remove(&(segment, key));
            }
        }
        Ok(())
    }

    /// The lost segments that need a probe. Only a full node has any.
    fn find_unprobed<S: Store>(&mut self, me: NodeId, data: &Data<S>, now: &Now<'_>) -> Vec<Segment> {
        self.has_probed_all = false;
        if (now.free_space)(me) == FreeSpace::Plenty {
            self.probed.clear();
            return Vec::new();
        }
        let mut unprobed = Vec::new();
        for partition in data.ever_lost().filter(|partition| data.is_lost(*partition)) {
            let Partition::Segment(segment) = partition else { continue };
            // No other owner counts yet.
            if data.awaits_recovery(segment) {
                self.has_probed_all = false;
                return Vec::new();
            }
            if self.probed.contains(&segment) || planted(Mutant::DamagedFilesDeletedEarly) {
                self.has_probed_all = true;
            } else {
                unprobed.push(segment);
            }
        }
        self.has_probed_all &= unprobed.is_empty();
        unprobed
    }
}
