//! Batches of the replica sets: their logs and their records, in one frame.
//!
//! A large value is in the journal already, as a part of its entry. So the frame has its record with a pointer instead.
//! That is done only within one file, because the cleaner finds the values of a file by reading its frames. A value
//! whose entry is in an earlier file is written again. That is rare while the uncommitted entries of all sets are much
//! smaller than a file.

use super::DiskEngine;
use super::data::{KeyChange, SharedValues, Turn};
use super::records::{Before, stored_key};
use crate::StorageError;
use crate::engine::batch::{Batch, BatchEngine, METADATA_SLOT, metadata_record};
use crate::engine::table::Hashed;
use crate::engine::{Merged, NewRecord, check};
use thrifty_core::quick::QuickMap;
use thrifty_core::ring::token::Token;

impl BatchEngine for DiskEngine {
    /// A log can't go on behind a write that was refused. So that poisons the engine, and the node opens it again.
    fn write(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError> {
        match self.write_batch(batch) {
            refused @ Err(StorageError::NoSpace { .. }) => self.data.written(refused),
            result => result,
        }
    }
}

impl DiskEngine {
    fn write_batch(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError> {
        check(&batch.entries)?;
        let mut writer = self.data.turn()?;
        let (merged, mut changes) = self.decide_all(&writer, &batch.entries)?;
        let shared = self.shared_values(&writer, batch, &changes)?;
        for (name, value) in &batch.metadata {
            let key = Hashed::new(name);
            let before = self.data.records.known(METADATA_SLOT, key)?;
            let record = value.clone().map(|value| NewRecord::Owned(metadata_record(value).into()));
            if before.is_some() || record.is_some() {
                let token = Token::of(name);
                changes.push(KeyChange {
                    slot: METADATA_SLOT,
                    token,
                    key,
                    before: Before::Read(before),
                    record,
                });
            }
        }
        // A replica can't refuse what is in a log, so it may use the spare.
        self.commit_with(&mut writer, &changes, &shared, true)?;
        Ok(merged)
    }

    /// The pointers for the changes whose values are in the last file of the journal.
    fn shared_values(
        &self,
        _writer: &Turn<'_>,
        batch: &Batch,
        changes: &[KeyChange<'_>],
    ) -> Result<SharedValues, StorageError> {
        let mut pointers = SharedValues::new();
        let end = self.data.journal.end();
        // Otherwise the file would never end.
        if batch.shared.is_empty() || end.at >= self.data.sizes().journal_file {
            return Ok(pointers);
        }
        let indexes: QuickMap<_, _> =
            changes.iter().enumerate().map(|(at, change)| ((change.slot, change.key), at)).collect();
        for (entry, shared) in batch.shared.iter().map(|(at, shared)| (&batch.entries[*at], shared)) {
            let Some(&at) = indexes.get(&(entry.slot, Hashed::new(&entry.key))) else { continue };
            let Some(NewRecord::Borrowed(winner)) = changes[at].record else { continue };
            // Another record of the key may have won.
            if !std::ptr::eq(winner, &entry.record) {
                continue;
            }
            let logged = self.data.records.known(METADATA_SLOT, Hashed::new(&shared.key))?;
            let Some(whole) = logged.and_then(|known| known.pointer) else { continue };
            if whole.position.file == end.file {
                let key = stored_key(entry.slot, &entry.key);
                pointers.insert(at, whole.part(shared.bytes_after, &key, winner));
            }
        }
        Ok(pointers)
    }
}
