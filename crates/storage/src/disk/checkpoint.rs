//! What the engine needs to start without reading its data.
//!
//! Each memtable is sealed with a checkpoint, and flushed together with it. So the tables always have the one that fits
//! them. It says how far the journal is contained in the tables, and has the stats of all slots at that moment. The
//! next start goes on from there.
//!
//! The counts can be made again from the records, but not the place in the journal. So each flush also saves a *spare*
//! checkpoint without the counts, in case the block of the real one is damaged. The spare is not synced, and earlier
//! versions don't update it, so it may be older. That is harmless: repeating more of the journal gives the same records.

use super::counts::Counts;
use super::journal::{Position, Usage};
use super::tree::{damaged, unreadable};
use crate::engine::SlotStats;
use crate::{StorageError, medium, vault};
use bytes::{Buf, BufMut, TryGetError};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use thrifty_core::quick::QuickMap;
use thrifty_core::record::clock::Stamp;
use thrifty_core::replica::digest::{Digest, PARTS};
use thrifty_core::ring::token::{Segment, Slot};

/// The key of the checkpoint in the tree. It comes before all slots.
pub(super) const KEY: [u8; 1] = [0];

/// The file of the spare, in the folder of the tree.
const SPARE: &str = "checkpoint";

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Checkpoint {
    /// The number of the last batch in the tables.
    pub(super) batches: u64,
    /// The end of that batch in the journal.
    pub(super) end: Position,
    /// The newest stamp of all records so far.
    pub(super) newest: Stamp,
    /// The counts after that batch.
    pub(super) counts: Counts,
}

/// The bytes of a slot in a checkpoint.
const SLOT_BYTES: usize = 2 + 4 * 8 + PARTS * 16;

impl Counts {
    /// About the size of a checkpoint with these counts.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        (64 + self.files.len() * 20 + self.stats.len() * SLOT_BYTES) as u64
    }
}

impl Checkpoint {
    /// That of an engine without tables.
    pub(super) fn first() -> Self {
        Checkpoint { batches: 0, end: Position::START, newest: 0, counts: Counts::default() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let Counts { files, stats } = &self.counts;
        let mut out = Vec::with_capacity(self.counts.checkpoint_bytes() as usize);
        out.put_u64(self.batches);
        out.put_u32(self.end.file);
        out.put_u32(self.end.at);
        out.put_u64(self.newest);
        out.put_u32(files.len() as u32);
        for (file, usage) in files {
            out.put_u32(*file);
            out.put_u64(usage.bytes);
            out.put_u64(usage.live);
        }
        for (slot, stats) in stats {
            out.put_u16(slot.segment.0);
            let numbers = [slot.acquired, stats.keys, stats.records, stats.bytes];
            numbers.into_iter().for_each(|number| out.put_u64(number));
            stats.parts.0.iter().for_each(|part| out.put_u128(part.0));
        }
        out
    }

    /// Saves the spare of a checkpoint that is durable in the tree of this folder.
    pub(super) fn save_spare(&self, folder: &Path) {
        let files =
            self.counts.files.iter().map(|(file, usage)| (*file, Usage { live: 0, ..*usage })).collect();
        let spare = Checkpoint { counts: Counts { files, ..Counts::default() }, ..*self }.encode();
        if let Ok(header) = vault::header(&spare) {
            // The old file may have a bad sector.
            let _may_be_missing = fs::remove_file(folder.join(SPARE));
            let _or_after_the_next_flush = fs::write(folder.join(SPARE), [&header, &spare[..]].concat());
        }
    }

    /// The spare of the tree in a folder. It counts no records.
    pub(super) fn load_spare(folder: &Path) -> Result<Self, StorageError> {
        let path = folder.join(SPARE);
        let file = medium::read(&path).map_err(|error| unreadable(&path, error))?;
        Checkpoint::parse(vault::unwrap(&file).map_err(|why| damaged(&path, why))?)
    }

    /// Fails if the bytes are not a checkpoint.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, StorageError> {
        try_parse(bytes).map_err(|_error| StorageError::corrupt("the engine's checkpoint ends early"))
    }
}

fn try_parse(mut from: &[u8]) -> Result<Checkpoint, TryGetError> {
    let from = &mut from;
    let batches = from.try_get_u64()?;
    let end = Position { file: from.try_get_u32()?, at: from.try_get_u32()? };
    let newest = from.try_get_u64()?;
    let mut files = BTreeMap::new();
    for _ in 0..from.try_get_u32()? {
        let file = from.try_get_u32()?;
        files.insert(file, Usage { bytes: from.try_get_u64()?, live: from.try_get_u64()? });
    }
    let mut stats = QuickMap::default();
    while from.has_remaining() {
        let segment = Segment(from.try_get_u16()?);
        let slot = Slot { segment, acquired: from.try_get_u64()? };
        let mut of_slot = SlotStats {
            keys: from.try_get_u64()?,
            records: from.try_get_u64()?,
            bytes: from.try_get_u64()?,
            ..SlotStats::default()
        };
        for part in &mut of_slot.parts.0 {
            *part = Digest(from.try_get_u128()?);
        }
        stats.insert(slot, of_slot.into());
    }
    Ok(Checkpoint { batches, end, newest, counts: Counts { files, stats } })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::conformance::{entry, slot};
    use thrifty_core::ring::token::Token;

    #[test]
    fn checkpoints_are_the_same_after_encoding_and_cut_ones_are_refused() {
        let mut stats = QuickMap::default();
        for acquired in 1..4 {
            let mut of_slot = SlotStats { keys: 1, records: 2, bytes: acquired, ..SlotStats::default() };
            of_slot.parts.add(Token::of(b"a"), &entry(1, "a", acquired, None).record);
            stats.insert(slot(acquired), of_slot.into());
        }
        let end = Position { file: 7, at: 8 };
        let files = [(3, Usage { bytes: 5, live: 4 }), (7, Usage { bytes: 0, live: 1 << 33 })].into();
        let checkpoint = Checkpoint { batches: 5, end, newest: 9, counts: Counts { files, stats } };
        let encoded = checkpoint.encode();
        assert_eq!(Checkpoint::parse(&encoded).unwrap(), checkpoint);
        assert!(Checkpoint::parse(&encoded[..encoded.len() - 1]).is_err());
        assert!(Checkpoint::parse(&encoded[..8]).is_err());
    }
}
