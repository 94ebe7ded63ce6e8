//! Copies all that can be read of a damaged engine into a new one.
//!
//! It trusts no index and no list of files. It searches the tables for blocks with a right checksum, and the journal
//! for such frames. If the newest record of a key is lost, an older one may take its place, even if the key was
//! deleted. So this happens only if an operator asks for it.
//!
//! The logs of the replica sets may have holes, so they are not copied. A [`Salvage`] rebuilds them.

mod blocks;
mod sectors;

use super::checkpoint::{self, Checkpoint};
use super::folder::names;
use super::journal::{self, Journal, Position};
use super::lost::{self, DAMAGED, LOST, SALVAGED};
use super::records::split_stored_key;
use super::synced::Synced;
use super::tree::TABLES;
use super::values::decode;
use super::{DiskEngine, JOURNAL, TREE, upgrade};
use crate::StorageError;
use crate::engine::batch::METADATA_SLOT;
use crate::engine::{Dead, Engine, Entry, Sender};
use blocks::Blocks;
use bytes::Bytes;
use lsm_tree::merge::Merger;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use thrifty_core::record::clock::Stamp;
use thrifty_core::ring::token::{Slot, Token};
use thrifty_core::sets::{Metadata, Salvage, is_segment_slot};

/// Records are written in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;

/// What could not be salvaged.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Salvaged {
    /// The keys that the new engine has.
    pub keys: u64,
    /// Keys whose last write is known to be lost.
    pub lost_keys: BTreeSet<Bytes>,
    /// Batches of recent writes that are lost. The keys of some may be in `lost_keys`.
    pub lost_batches: u64,
    /// Parts of tables that could not be read.
    pub gaps: u64,
    /// So many records are missing from the tables, by the engine's own count.
    pub lost_records: u64,
    /// Where the damaged files are now.
    pub aside: PathBuf,
}

impl DiskEngine {
    /// Replaces the engine in `folder` with one that has all that can still be read. If that engine was healing, the
    /// slots that it lacks are read from the engine before it. `logs` is `None` for a node from before the upgrade.
    pub fn salvage(folder: &Path, logs: Option<&Salvage>) -> Result<Salvaged, StorageError> {
        if upgrade::is_needed(folder)? {
            let what = format!("{} has data of thrifty 0.1.0, which can't be salvaged", folder.display());
            return Err(StorageError::Corrupt { what });
        }
        lost::replace(folder, SALVAGED, |engine| {
            let said = Salvaged { aside: folder.join(SALVAGED), ..Salvaged::default() };
            let mut copy = Copying {
                engine,
                wanted: None,
                batch: Vec::new(),
                bytes: 0,
                metadata: Metadata::new(),
                newest: 0,
                said,
            };
            let mut from = folder.to_owned();
            let mut found = vec![copy.engine_in(&from)?];
            while from.join(LOST).exists() && from.join(DAMAGED).exists() {
                if let Ok(mut lost) = lost::read(&from) {
                    lost.slots.retain(|slot| copy.wants(*slot));
                    copy.wanted = Some(lost.slots);
                }
                from.push(DAMAGED);
                found.push(copy.engine_in(&from)?);
            }
            if let Some(logs) = logs {
                let applied = logs.rebuild(engine, found, copy.newest)?;
                copy.said.lost_keys.retain(|key| !applied.contains(key));
            }
            let segments = engine.slots().into_iter().filter(|(slot, _)| is_segment_slot(*slot));
            Ok(Salvaged { keys: segments.map(|(_, stats)| stats.keys).sum(), ..copy.said })
        })
    }
}

/// A salvage in progress.
struct Copying<'a> {
    engine: &'a DiskEngine,
    /// The slots to copy; `None` for all.
    wanted: Option<BTreeSet<Slot>>,
    batch: Vec<Entry>,
    bytes: usize,
    /// That of the engine which is being read.
    metadata: Metadata,
    /// The highest stamp of the records.
    newest: Stamp,
    said: Salvaged,
}

impl Copying<'_> {
    fn wants(&self, slot: Slot) -> bool {
        slot != METADATA_SLOT && self.wanted.as_ref().is_none_or(|wanted| wanted.contains(&slot))
    }

    /// Copies the records of an engine, and returns its metadata.
    fn engine_in(&mut self, folder: &Path) -> Result<Metadata, StorageError> {
        let checkpoint = self.tables(folder)?;
        let (batches, end) = checkpoint.map_or((None, Position::START), |it| (Some(it.batches), it.end));
        self.journal(folder, batches, end)?;
        self.write()?;
        Ok(std::mem::take(&mut self.metadata))
    }

    /// Copies the newest record of each key in the tables. Returns their newest checkpoint.
    fn tables(&mut self, folder: &Path) -> Result<Option<Checkpoint>, StorageError> {
        let (tables, gaps) = (folder.join(TREE).join(TABLES), Cell::new(0));
        let all = names(&tables)?.into_iter().map(|name| Blocks::new(tables.join(name), &gaps).map(Ok));
        let (mut checkpoint, mut last_key, mut records) = (None, None, 0);
        // The newest item of a key comes first.
        for item in Merger::new(all.collect()).flatten() {
            let key = &item.key.user_key;
            if last_key.replace(key.clone()).as_ref() == Some(key) || item.is_tombstone() {
                continue;
            }
            if **key == checkpoint::KEY {
                checkpoint = Checkpoint::parse(&item.value).ok();
                continue;
            }
            records += 1;
            self.put(folder, key, &item.value)?;
        }
        let counted = checkpoint.iter().flat_map(|it| it.counts.stats.values()).map(|stats| stats.records);
        self.said.lost_records += counted.sum::<u64>().saturating_sub(records);
        self.said.gaps += gaps.get();
        Ok(checkpoint)
    }

    /// Repeats the changes from `start` on. They follow the batch `last`, if that is known.
    fn journal(&mut self, folder: &Path, mut last: Option<u64>, start: Position) -> Result<(), StorageError> {
        let journal = folder.join(JOURNAL);
        let files = Journal::files(&journal)?.into_iter().filter(|file| *file >= start.file);
        // The last frame that was recognized, whole or not.
        let mut seen = last;
        for file in files {
            // What can't be read shows as a gap in the numbers of the batches.
            let bytes = sectors::read(&journal::path(&journal, file), 0, usize::MAX);
            let mut at = if file == start.file { start.at as usize } else { 0 };
            while at < bytes.len() {
                match journal::search::frame_at(&bytes[at..], last) {
                    Some(frame) if frame.is_whole() => {
                        self.said.lost_batches += last.map_or(0, |last| frame.number() - last - 1);
                        (last, at) = (Some(frame.number()), at + frame.bytes.len());
                        seen = last;
                        frame
                            .changes()
                            .flatten()
                            .try_for_each(|it| self.change(folder, it.key, it.record))?;
                        continue;
                    }
                    Some(frame) if seen == Some(frame.number() - 1) => {
                        seen = Some(frame.number());
                        frame.changes().flatten().for_each(|change| self.lose(change.key));
                    }
                    _ => {}
                }
                at += 1;
            }
        }
        self.said.lost_batches +=
            Synced::read(folder).ok().flatten().unwrap_or(0).saturating_sub(last.unwrap_or(0));
        Ok(())
    }

    fn lose(&mut self, stored_key: &[u8]) {
        let is_wanted = |slot| is_segment_slot(slot) && self.wants(slot);
        if let Some((_, key)) = split_stored_key(stored_key).ok().filter(|(slot, _)| is_wanted(*slot)) {
            self.said.lost_keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Repeats a change of the journal.
    fn change(&mut self, folder: &Path, stored_key: &[u8], record: &[u8]) -> Result<(), StorageError> {
        let (slot, key) = split_stored_key(stored_key)?;
        self.said.lost_keys.remove(key);
        if !record.is_empty() {
            return self.put(folder, stored_key, record);
        }
        if slot == METADATA_SLOT {
            self.metadata.remove(key);
            return Ok(());
        }
        self.write()?;
        let Some(head) = self.engine.head(slot, key)?.filter(|_| self.wanted.is_none()) else {
            return Ok(());
        };
        let key = Bytes::copy_from_slice(key);
        self.engine.forget(&[Dead { slot, token: Token::of(&key), key, version: head.version }])
    }

    /// Copies an encoded record of the engine in `folder`, unless its value can't be read.
    fn put(&mut self, folder: &Path, stored_key: &[u8], record: &[u8]) -> Result<(), StorageError> {
        let (slot, key) = split_stored_key(stored_key)?;
        if !self.wants(slot) && slot != METADATA_SLOT {
            return Ok(());
        }
        let (mut record, pointer) = decode(record)?;
        if let Some(pointer) = pointer {
            let file = File::open(journal::path(&folder.join(JOURNAL), pointer.position.file));
            let Ok(value) = file.and_then(|file| pointer.read(&file, stored_key)) else {
                self.lose(stored_key);
                return Ok(());
            };
            record.value = Some(value.into());
        }
        let key = Bytes::copy_from_slice(key);
        if slot == METADATA_SLOT {
            self.metadata.insert(key, record.value.unwrap_or_default());
            return Ok(());
        }
        self.bytes += stored_key.len() + record.value_bytes();
        self.newest = self.newest.max(record.version.hlc);
        self.batch.push(Entry { slot, token: Token::of(&key), key, record, sender: Sender::Owner });
        if self.bytes < BATCH_BYTES { Ok(()) } else { self.write() }
    }

    fn write(&mut self) -> Result<(), StorageError> {
        self.bytes = 0;
        self.engine.merge(&std::mem::take(&mut self.batch)).map(drop)
    }
}
