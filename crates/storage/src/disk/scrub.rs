//! Checks what a start after a reboot would find. So it reads [the disk itself](crate::medium).

use super::DiskEngine;
use super::checkpoint::Checkpoint;
use super::journal;
use super::records::{Keyed, stored_key};
use super::values::{decode, size};
use crate::StorageError;
use crate::engine::codec;
use bytes::Bytes;
use std::ops::Bound;
use std::{panic, thread};
use thrifty_core::ring::token::{Segment, Slot};

/// A scrub reads the records of a slot in pages of about this size, with their values.
const PAGE_BYTES: usize = 1 << 20;

/// The most threads that read the values of a page. These are scattered, and nothing reads ahead for a direct read.
const READERS: usize = 8;

/// Fewer values are not worth a thread.
const VALUES_PER_READER: usize = 8;

impl DiskEngine {
    /// Writes the damaged files again whose content the engine has in memory. Returns how many.
    pub(super) fn mend_own_files(&self) -> Result<u64, StorageError> {
        let data = &self.data;
        data.check_poison()?;
        let unsaved =
            |error| journal::failed("saving the number of the last synced batch in", &data.folder, error);
        let mends: [&dyn Fn() -> Result<bool, StorageError>; 4] = [
            &|| data.written_or_refused(data.with_spare(0, || data.records.tree.mend_list())),
            &|| {
                data.written_or_refused(
                    data.with_spare(0, || self.synced.mend(&data.folder).map_err(unsaved)),
                )
            },
            &|| self.lost.mend(),
            &|| data.mend_journal_end(),
        ];
        let mut mended = 0;
        for mend in mends {
            match mend() {
                Err(error @ StorageError::NoSpace { .. }) => {
                    tracing::error!(target: "thrifty::storage::disk::scrub", %error, "a damaged file can't be written again: free space, and scrub again");
                }
                done => mended += u64::from(done?),
            }
        }
        Ok(mended)
    }

    /// Checks the tables that begin in a segment, and the values of its slots.
    pub(super) fn check_segment(
        &self,
        segment: Segment,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        let records = &self.data.records;
        if segment == Segment(0) {
            let lacks_spare = Checkpoint::load_spare(records.tree.folder()).is_err();
            // Instead of checking the recent frames of the journal, this makes them unnecessary.
            match self.data.turn() {
                Ok(mut writer) if lacks_spare && writer.batches > 0 => self.data.seal(&mut writer),
                Ok(mut writer) => self.data.seal_changes(&mut writer),
                // Several checkpoints already wait for space.
                Err(StorageError::NoSpace { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        records.tree.check_tables(segment, goes_on)?;
        let slots: Vec<Slot> =
            records.counts().stats.keys().copied().filter(|it| it.segment == segment).collect();
        for slot in slots {
            let mut from = Bound::Unbounded;
            loop {
                let page = records.page(slot, from.as_ref().map(|key: &Bytes| &**key), PAGE_BYTES, size)?;
                self.check_values(slot, &page)?;
                let bytes = page.iter().map(|(key, stored)| size(key, stored) as u64).sum();
                let Some((last, _)) = page.last().filter(|_| goes_on(bytes)) else { break };
                from = Bound::Excluded(last.clone());
            }
        }
        Ok(())
    }

    /// Lists the values of a page that are damaged.
    fn check_values(&self, slot: Slot, page: &[Keyed]) -> Result<(), StorageError> {
        let is_in_table = |stored| codec::parse(stored).is_ok_and(|it| it.apart.is_none() && !it.is_lost());
        let others: Vec<_> = page.iter().filter(|(_, stored)| !is_in_table(stored)).collect();
        let check = |share: &[&Keyed]| {
            share.iter().try_for_each(|(key, stored)| {
                let read = |pointer| self.data.journal.read_from_disk(&stored_key(slot, key), pointer);
                self.complete_with(slot, key, decode(stored)?, read).map(drop)
            })
        };
        let mut shares = others.chunks(others.len().div_ceil(READERS).max(VALUES_PER_READER));
        thread::scope(|scope| {
            let own = shares.next().unwrap_or_default();
            let start = |share| (share, thread::Builder::new().spawn_scoped(scope, move || check(share)));
            let readers: Vec<_> = shares.map(start).collect();
            check(own)?;
            readers.into_iter().try_for_each(|(share, reader)| match reader {
                Ok(reader) => reader.join().unwrap_or_else(|panic| panic::resume_unwind(panic)),
                Err(_no_more_threads) => check(share),
            })
        })
    }
}
