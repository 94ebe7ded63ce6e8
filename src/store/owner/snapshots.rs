//! Answers backups from this node's replica.

use super::Owner;
use super::scans::busy;
use crate::core::replica::Refusal;
use crate::core::replica::snapshots::{SnapshotAnswer, SnapshotAsk, SnapshotId};
use crate::storage::StorageError;
use crate::store::error::StoreError;
use std::sync::Arc;

impl Owner {
    /// A new snapshot gets the id `fresh`.
    pub(in crate::store) async fn answer_backup(
        self: &Arc<Self>,
        ask: SnapshotAsk,
        fresh: SnapshotId,
    ) -> Result<SnapshotAnswer, StoreError> {
        match ask {
            SnapshotAsk::Digests(..) | SnapshotAsk::Page(..) => {
                let _being_read = self.pages.try_acquire().map_err(busy)?;
                let read =
                    self.read_pages(move |owner| owner.answer_backup_here(&ask, fresh, StoreError::Missing));
                self.giving_way(read).await
            }
            _ => {
                self.blocking(move |owner| owner.answer_backup_here(&ask, fresh, StoreError::Unavailable))
                    .await
            }
        }
    }

    /// `no_snapshot` makes the error if there is none.
    fn answer_backup_here(
        &self,
        ask: &SnapshotAsk,
        fresh: SnapshotId,
        no_snapshot: fn(String) -> StoreError,
    ) -> Result<SnapshotAnswer, StoreError> {
        let committer = self.committer()?;
        let answer =
            committer.replica().answer_backup(ask, fresh, self.ring.location().round_trip(), committer.now());
        answer.map_err(|refusal| match refusal {
            Refusal::Storage(StorageError::NoSnapshot { why }) => no_snapshot(why.into()),
            refusal => self.refused(&refusal),
        })
    }
}
