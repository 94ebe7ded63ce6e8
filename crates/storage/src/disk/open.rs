//! Opens an engine: goes on from the last checkpoint, and reads the journal from there on.

use super::data::Data;
use super::journal::search::has_frame_after;
use super::journal::{self, Frames, Journal, Position, Unsynced};
use super::lost::{self, LostSlots};
use super::records::{Before, Records, Writer, split_stored_key};
use super::synced::Synced;
use super::tree::{CURRENT, unreadable};
use super::{JOURNAL, TREE, folder, upgrade};
use crate::StorageError;
use crate::engine::table::Hashed;
use crate::vault::sync_folder;
use std::fs;
use std::path::Path;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::token::Token;

/// An engine that was opened.
pub(super) struct Opened {
    pub(super) data: Data,
    pub(super) synced: Synced,
    pub(super) lost: LostSlots,
    /// Whether files of the journal are missing or too short, of which only values were needed.
    pub(super) misses_values: bool,
    /// Whether the data was converted, so that it needs a checkpoint. Otherwise the next start counts all records
    /// again.
    pub(super) converted: bool,
}

/// Opens or creates the engine in a folder. `existed` says that there must be data.
pub(super) fn open(path: &Path, existed: bool, disk_bytes: Option<u64>) -> Result<Opened, StorageError> {
    // `lsm-tree` would panic, although it doesn't use that directory.
    std::env::current_dir().map_err(|error| {
        StorageError::io("the working directory is gone, so change to another before opening the data", error)
    })?;
    let (tree, journal) = (path.join(TREE), path.join(JOURNAL));
    lost::finish_replacing(path)?;
    let has_lost_files = || {
        let what = if tree.exists() || journal.exists() { "has lost files" } else { "is missing or empty" };
        StorageError::corrupt(format!("{} {what}, though it held keys", path.display()))
    };
    // Checked first, because a damaged folder must stay as it is.
    if existed && !tree.join(CURRENT).exists() && !upgrade::is_needed(path)? {
        return Err(has_lost_files());
    }
    folder::prepare(path)?;
    upgrade::convert(path)?;
    let lock = folder::lock(path)?;
    fs::create_dir_all(&journal).map_err(|error| folder::unreadable(&journal, error))?;
    // The last process may have switched to new tables without syncing that. Opening the tree deletes the old ones.
    if tree.exists() {
        sync_folder(&tree)?;
    }
    let lost = LostSlots::open(path)?;
    let (records, mut writer) = Records::open(&tree)?;
    let files = Journal::files(&journal)?;
    if existed && files.is_empty() {
        return Err(has_lost_files());
    }
    let converted = writer.batches > 0 && writer.sealed == Position::START;
    let last = replay(&records, &mut writer, &journal, &files, Synced::read(path)?)?;
    let misses_values = misses_values(&records, &journal, writer.sealed);
    // Fails if synced changes are missing. Only after this, the rest of the journal may be cut off.
    let synced = Synced::open(path, writer.batches)?;
    let disk_bytes = disk_bytes.or_else(|| fs4::total_space(path).ok()).unwrap_or(u64::MAX);
    let journal = Journal::open(journal, &last);
    let journal = journal.map_err(|error| journal::failed("opening the journal in", path, error))?;
    if !planted(Mutant::EngineFoldersNotSynced) {
        sync_folder(path)?;
        sync_folder(path.parent().unwrap_or(Path::new(".")))?;
    }
    let data = Data::new(path, disk_bytes, lock, (records, writer), journal);
    Ok(Opened { data, synced, lost, misses_values, converted })
}

/// Repeats the changes after the last checkpoint. Returns the whole frames after the batch `synced`.
fn replay(
    records: &Records,
    writer: &mut Writer,
    folder: &Path,
    files: &[u32],
    synced: Option<u64>,
) -> Result<Unsynced, StorageError> {
    let failed = |error| unreadable(folder, error);
    let damaged =
        |what: &str| StorageError::corrupt(format!("the journal in {} is damaged: {what}", folder.display()));
    let start = writer.sealed;
    let mut last = Unsynced::at(start);
    if start != Position::START && !files.contains(&start.file) {
        return Err(damaged("its last file is missing"));
    }
    for file in files.iter().filter(|file| **file >= start.file) {
        let from = if *file == start.file { start } else { Position { file: *file, at: 0 } };
        let mut frames = Frames::open(folder, from).map_err(failed)?;
        while let Some((number, changes)) = frames.next().map_err(failed)? {
            if number != writer.batches + 1 {
                return Err(damaged(&format!("batch {number} follows batch {}", writer.batches)));
            }
            writer.batches = number;
            for change in changes {
                let change = change?;
                let (slot, key) = split_stored_key(change.key)?;
                let (token, key) = (Token::of(key), Hashed::new(key));
                records.apply(writer, change, (slot, token, key), Before::Read(records.known(slot, key)?))?;
            }
            // Only a frame moves the end, because the last file may have been prepared and not used yet.
            if number > synced.unwrap_or(0) {
                last.push(&frames);
            } else {
                last = Unsynced::at(frames.position());
            }
        }
        // Without the file `synced`, only a later frame tells damage from an incomplete last write.
        if synced.is_none() && has_frame_after(folder, frames.position(), writer.batches).map_err(failed)? {
            return Err(damaged(&format!("batch {} can't be read, but a later one can", writer.batches + 1)));
        }
        records.counts_mut().files.entry(*file).or_default().bytes = frames.position().at.into();
    }
    let counted = &mut records.counts_mut().files;
    // Files that are in no checkpoint were needed for their changes only, or were just about to be deleted.
    for file in files {
        counted.entry(*file).or_default();
    }
    counted.retain(|file, usage| usage.live > 0 || files.contains(file));
    Ok(last)
}

/// Whether a file with values that are still needed is shorter than it was at the last checkpoint, which is at `end`.
fn misses_values(records: &Records, folder: &Path, end: Position) -> bool {
    records.counts().files.range(..=end.file).any(|(file, usage)| {
        let expected = if *file == end.file { end.at.into() } else { usage.bytes };
        usage.live > 0 && fs::metadata(journal::path(folder, *file)).map_or(0, |it| it.len()) < expected
    })
}
