//! What an [upgrade](crate::ring::upgrade) changes in a node's engine, beside the records that it copies.
//!
//! A participant writes its first logs before the ring votes for them. So each majority of a set has one of these,
//! whatever layouts its members miss. The same batch says that its copies are complete from the epoch of that vote on.
//! A node without such a holding has not taken part, or only in a merge that was given up.

use super::engine::batch::BatchEngine;
use super::engine::{Dead, Entry, Sender, StorageError};
use super::{Refusal, Replica};
use crate::log::Write;
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::ring::layout::Layout;
use crate::ring::token::{Epoch, Segment, Token};
use crate::ring::upgrade::Upgrade;
use crate::sets::{Change, Coverage, DurableStore, Holding, Partition, Placement, Store, Stored, founding};
use bytes::Bytes;
use std::ops::Bound;
use std::sync::Arc;

impl<E: BatchEngine + Clone> Replica<E> {
    /// Makes all records durable if the installed layout has a merge. The caller serves the participants only then.
    pub fn prepare_for_merge(&self) -> Result<(), StorageError> {
        if self.layout().merge().is_none() || planted(Mutant::MergeServedUnsynced) {
            return Ok(());
        }
        self.sync()
    }

    /// Removes the locks from a page of a segment, which begins `after` a key. The records stay as they are. Returns
    /// the last key of the page, or `None` at the end of the segment.
    pub fn remove_locks(
        &self,
        epoch: Epoch,
        segment: Segment,
        after: Option<&[u8]>,
        page_bytes: usize,
    ) -> Result<Option<Bytes>, Refusal> {
        let (_guard, layout) = self.guard();
        let slot = self.slot_at(&layout, epoch, segment)?;
        let page = self.engine.outline(slot, after.map_or(Bound::Unbounded, Bound::Excluded), page_bytes)?;
        for (key, outlined) in &page {
            let token = Token::of(key);
            if outlined.version == Version::ABSENT {
                // The key has only a lock.
                self.engine.forget(&[Dead { slot, token, key: key.clone(), version: Version::ABSENT }])?;
            } else if outlined.is_locked()
                && let Some(record) = self.engine.get(slot, key)?
            {
                let record = record.with_lock(None);
                let entry = Entry { slot, token, key: key.clone(), record, sender: Sender::Upgrade };
                self.engine.merge(&[entry])?;
            }
        }
        Ok(page.last().map(|(key, _)| key.clone()))
    }

    /// Writes the logs with which this participant begins if the merge of this epoch succeeds. They replace those of an
    /// earlier merge.
    pub fn write_first_logs(&self, epoch: Epoch) -> Result<(), Refusal> {
        let (_guard, layout) = self.guard();
        Self::at_epoch(&layout, epoch)?;
        let marks = layout.merge().expect("only a participant writes these logs").marks;
        let mut store = self.open_store()?;
        let mut changes = removal_of(store.stored());
        for mut change in founding(self.me, &Placement::new(layout.upgraded().into())) {
            if let Change::Log(_, Write::Skip(checkpoint, _)) = &mut change
                && !planted(Mutant::FirstLogsLackMarks)
            {
                checkpoint.head.clock = marks.clock;
                checkpoint.head.time_ms = marks.time_ms;
            }
            changes.push(change);
        }
        Ok(store.write(changes)?)
    }

    /// Whether it has [written](Replica::write_first_logs) the logs for the merge of this epoch.
    pub fn has_first_logs(&self, epoch: Epoch) -> Result<bool, StorageError> {
        Ok(has_holding_since(self.open_store()?.stored(), epoch + 1))
    }

    /// Deletes the records from before the upgrade, if the ring has ended that without this node. Some may be newer than
    /// those that clients have read since. Returns whether there were any.
    ///
    /// The caller has installed a layout with logs. It must have never opened the sets, because a salvage leaves records
    /// without logs, too.
    pub fn discard_unmerged(&self) -> Result<bool, StorageError> {
        let Layout { upgrade: Some(Upgrade::Ended(ended)), .. } = *self.layout() else { return Ok(false) };
        let mut store = self.open_store()?;
        if has_holding_since(store.stored(), ended) {
            return Ok(false);
        }
        if !store.stored().logs.is_empty() && !planted(Mutant::AbandonedLogsKept) {
            store.write(removal_of(store.stored()))?;
        }
        let mut has_dropped = false;
        for (slot, _) in self.engine.estimates() {
            if slot.acquired < ended && !planted(Mutant::UnmergedRecordsKept) {
                self.engine.drop_slot(slot)?;
                has_dropped = true;
            }
        }
        self.engine.sync()?;
        Ok(has_dropped)
    }

    fn open_store(&self) -> Result<DurableStore<E>, StorageError> {
        DurableStore::open(Arc::new(self.engine.clone()))
    }
}

fn has_holding_since(stored: &Stored, epoch: Epoch) -> bool {
    stored.holdings.values().any(|holding| holding.since >= epoch)
}

/// The changes that undo the first logs of a merge.
fn removal_of(stored: &Stored) -> Vec<Change> {
    let unheld = Holding { since: 0, is_released: false, coverage: Coverage::Incomplete };
    let segments = stored.holdings.keys().filter(|partition| matches!(partition, Partition::Segment(_)));
    let holdings = segments.map(|partition| Change::Hold(*partition, unheld));
    stored.logs.keys().copied().map(Change::Close).chain(holdings).collect()
}
