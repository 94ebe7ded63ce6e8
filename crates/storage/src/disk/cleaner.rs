//! Frees the space of values in the journal that were replaced or deleted.
//!
//! The engine knows how many bytes of each file are still needed. When a third of all is garbage, the cleaner takes
//! the file with the most. It writes what is needed again, at the end of the journal, and deletes the file. While the
//! disk is nearly full, it does so for less garbage, too. A file that a snapshot needs stays as it is.

use super::counts::Known;
use super::data::{Data, KeyChange, SharedValues};
use super::journal::{self, Position, Usage, ValuePointer};
use super::records::{Before, split_stored_key};
use crate::StorageError;
use crate::engine::table::Hashed;
use crate::engine::{NewRecord, codec};
use std::sync::atomic::Ordering;
use thrifty_core::record::Record;
use thrifty_core::ring::token::Token;

/// The cleaner begins when a third of all bytes is garbage.
const GARBAGE: u64 = 3;

/// While the disk is nearly full, it begins when a sixteenth of one file is garbage.
const GARBAGE_IF_SHORT: u64 = 16;

/// The cleaner writes about this many bytes at once. Other writes wait meanwhile.
const BATCH_BYTES: usize = 1 << 20;

/// A stored key and its record that were found in the journal, and where its value ends there.
type Found = (Vec<u8>, Record, Position);

/// Moves the values of one file and deletes it, if that is worth it.
pub(super) fn clean(data: &Data) -> Result<bool, StorageError> {
    data.seal_after_damage()?;
    delete_unneeded(data)?;
    let Some(file) = choose(data, data.free_bytes()?) else {
        // While the disk is still nearly full, this is set again and again.
        data.short_of_space.store(false, Ordering::Release);
        return Ok(false);
    };
    let mut frames = data.journal.frames(file);
    let mut batch = Vec::new();
    let mut bytes = 0;
    // What can't be read stays where it is.
    while let Ok(frames) = &mut frames
        && let Ok(Some((_, changes))) = frames.next()
    {
        for change in changes {
            let change = change?;
            let Some((record, end)) = needed(data, &change)? else { continue };
            bytes += codec::encoded_len(&record);
            batch.push((change.key.to_owned(), record, end));
            if bytes >= BATCH_BYTES {
                write_again(data, &std::mem::take(&mut batch))?;
                bytes = 0;
            }
            if data.is_stopped() {
                return Ok(false);
            }
        }
    }
    write_again(data, &batch)?;
    // Otherwise values that were replaced lately would still count as needed.
    data.records.settle_all()?;
    let mut writer = data.writer.lock();
    let left = data.records.counts().files.get(&file).map_or(0, |usage| usage.live);
    if left > 0 {
        let folder = data.folder.display();
        tracing::error!(
            target: "thrifty::storage::disk::cleaner", "the journal in {folder} is damaged: {left} bytes of values can't be moved from file {file}"
        );
        writer.damaged.insert(file);
    }
    Ok(true)
}

/// The record of a change with its value, and where that ends. `None` unless the value is needed and can be read.
fn needed(data: &Data, change: &journal::Found<'_>) -> Result<Option<(Record, Position)>, StorageError> {
    if change.record.is_empty() {
        return Ok(None);
    }
    let parts = codec::parse(change.record)?;
    let pointer = parts.apart.map(ValuePointer::parse).transpose()?;
    let end = pointer.map_or(change.end, ValuePointer::end);
    if current(data, change.key, end)?.is_none() {
        return Ok(None);
    }
    let record = match pointer.map(|pointer| data.journal.read(change.key, pointer)) {
        None => parts.to_record()?,
        Some(Ok(value)) => parts.with_value(&value).to_record()?,
        Some(Err(_unreadable)) => return Ok(None),
    };
    Ok(Some((record, end)))
}

/// What is known of a record, if its value is still the one that ends here.
fn current(data: &Data, stored_key: &[u8], end: Position) -> Result<Option<Known>, StorageError> {
    let (slot, key) = split_stored_key(stored_key)?;
    let known = data.records.known(slot, Hashed::new(key))?;
    Ok(known.filter(|known| known.pointer.is_some_and(|pointer| pointer.end() == end)))
}

/// Writes records at the end of the journal, unless they were replaced meanwhile.
fn write_again(data: &Data, batch: &[Found]) -> Result<(), StorageError> {
    let mut turn = data.turn()?;
    let mut changes = Vec::new();
    for (stored_key, record, end) in batch {
        if let Some(known) = current(data, stored_key, *end)? {
            let (slot, key) = split_stored_key(stored_key)?;
            changes.push(KeyChange {
                slot,
                token: Token::of(key),
                key: Hashed::new(key),
                before: Before::Read(Some(known)),
                // The key may have been locked while its value could not be read.
                record: Some(NewRecord::Owned(record.clone().with_lock(known.head.promised).into())),
            });
        }
    }
    data.commit(&mut turn, &changes, &SharedValues::new(), true)?;
    drop(turn);
    // Otherwise the next sync of a client's write would have to wait for all of it.
    data.journaled("syncing the journal in", data.journal.sync())
}

/// Chooses the file with the most garbage, if there is enough. Its values have to fit into half of the `free` space.
fn choose(data: &Data, free: u64) -> Option<u32> {
    let flushed = data.flushed.load(Ordering::Acquire);
    let (needed, writer) = (data.files_of_snapshots(), data.writer.lock());
    let counts = data.records.counts();
    let files = counts.files.range(..flushed);
    let files = files.filter(|(file, _)| !writer.damaged.contains(file) && !needed.contains(file));
    let garbage = |usage: &Usage| usage.bytes.saturating_sub(usage.live);
    let (all, wasted) =
        files.clone().fold((0, 0), |(all, wasted), (_, usage)| (all + usage.bytes, wasted + garbage(usage)));
    let (file, worst) =
        files.filter(|(_, usage)| usage.live < free / 2).max_by_key(|(_, usage)| garbage(usage))?;
    let short = data.short_of_space.load(Ordering::Acquire);
    let enough = wasted * GARBAGE > all || (short && garbage(worst) * GARBAGE_IF_SHORT > worst.bytes);
    enough.then_some(*file)
}

/// Deletes files that have no value that is still needed.
fn delete_unneeded(data: &Data) -> Result<(), StorageError> {
    let flushed = data.flushed.load(Ordering::Acquire);
    let mut unneeded: Vec<u32> = {
        let counts = data.records.counts();
        counts.files.range(..flushed).filter(|(_, usage)| usage.live == 0).map(|(file, _)| *file).collect()
    };
    // A snapshot that is taken after the counts were read needs none of these files.
    let needed = data.files_of_snapshots();
    unneeded.retain(|file| !needed.contains(file));
    if unneeded.is_empty() {
        return Ok(());
    }
    // The changes that have replaced the values must be durable first. Otherwise a power cut could bring back the
    // pointer of a deleted value.
    if !data.deletes_unsynced {
        data.journaled("syncing the journal in", data.journal.sync())?;
    }
    for file in unneeded {
        data.journaled("deleting a file of the journal in", data.journal.delete(file))?;
        data.records.counts_mut().files.remove(&file);
    }
    Ok(())
}
