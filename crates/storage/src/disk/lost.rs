//! Replaces a damaged engine with a new one, and keeps the list of the slots that this has [`Lost`].
//!
//! The new engine is made beside the damaged one. Then the damaged folder moves into it, and it takes that folder's
//! name. So a crash leaves one of the two, and never an empty engine without its list.
//!
//! The damaged files stay until all slots have healed, because they may have the last copy of some records. Earlier
//! versions of thrifty don't know the list, and refuse the folder until then.

use super::excise::excise;
use super::folder::unreadable;
use super::synced::Synced;
use super::{DiskEngine, TREE, open};
use crate::StorageError;
use crate::engine::batch::METADATA_SLOT;
use crate::spare::Spare;
use crate::vault::{DirVault, Vault, sync_folder};
use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};
use thrifty_core::replica::healing::Lost;
use thrifty_core::ring::token::{Segment, Slot};
use thrifty_core::sets::DurableStore;

/// The folder of the list.
pub(super) const LOST: &str = "lost";

/// The name of that folder while it is being deleted. Under its own, it would look damaged without the list.
pub(super) const HEALED: &str = "healed";

/// The name of the list in it.
const SLOTS: &str = "slots";

/// The folder of the damaged engine, while this one heals.
pub(super) const DAMAGED: &str = "damaged";

/// The folder of a damaged engine that was [salvaged](super::salvage). Only an operator deletes it.
pub(super) const SALVAGED: &str = "salvaged";

/// The list of an engine.
pub(super) struct LostSlots {
    folder: PathBuf,
    lost: Mutex<Lost>,
    /// Has the list, unless that is empty. Locked while it is written.
    vault: Mutex<Option<DirVault>>,
}

impl LostSlots {
    pub(super) fn open(folder: &Path) -> Result<Self, StorageError> {
        let (lost, mut vault) = load(folder)?;
        let of_a_salvage = folder.join(DAMAGED).join(SALVAGED);
        if exists(&of_a_salvage)? {
            rename(&of_a_salvage, &folder.join(SALVAGED))?;
        }
        if lost.slots.is_empty() {
            vault = None;
            forget(folder)?;
        }
        Ok(LostSlots { folder: folder.to_owned(), lost: Mutex::new(lost), vault: Mutex::new(vault) })
    }

    /// Writes the list again if it is damaged on the disk. Returns whether it was.
    pub(super) fn mend(&self) -> Result<bool, StorageError> {
        self.vault.lock().as_ref().map_or(Ok(false), |vault| Ok(vault.mend()? > 0))
    }

    pub(super) fn get(&self) -> Lost {
        self.lost.lock().clone()
    }

    /// Removes slots from the list.
    pub(super) fn remove(&self, slots: &[Slot]) -> Result<(), StorageError> {
        let mut vault = self.vault.lock();
        let mut lost = self.get();
        if slots.iter().filter(|slot| lost.slots.remove(slot)).count() == 0 {
            return Ok(());
        }
        *vault = Some(save(&self.folder, &lost)?);
        if lost.slots.is_empty() {
            *vault = None;
            forget(&self.folder)?;
        }
        *self.lost.lock() = lost;
        Ok(())
    }
}

/// The list in the folder of an engine; empty if it has none.
pub(super) fn read(folder: &Path) -> Result<Lost, StorageError> {
    load(folder).map(|(lost, _)| lost)
}

fn load(folder: &Path) -> Result<(Lost, Option<DirVault>), StorageError> {
    let damaged = || StorageError::corrupt(format!("{} is damaged", folder.join(LOST).display()));
    if !exists(&folder.join(LOST))? {
        return if exists(&folder.join(DAMAGED))? { Err(damaged()) } else { Ok((Lost::default(), None)) };
    }
    let vault = DirVault::open(folder.join(LOST))?;
    let bytes = vault.load(SLOTS)?.ok_or_else(damaged)?;
    let parse = |mut bytes: &[u8]| {
        let mut lost = Lost { epoch: bytes.try_get_u64()?, ..Lost::default() };
        while bytes.has_remaining() {
            lost.slots
                .insert(Slot { segment: Segment(bytes.try_get_u16()?), acquired: bytes.try_get_u64()? });
        }
        Ok::<_, bytes::TryGetError>(lost)
    };
    Ok((parse(&bytes).map_err(|_ends_early| damaged())?, Some(vault)))
}

fn save(folder: &Path, lost: &Lost) -> Result<DirVault, StorageError> {
    let mut bytes = lost.epoch.to_be_bytes().to_vec();
    for slot in &lost.slots {
        bytes.put_u16(slot.segment.0);
        bytes.put_u64(slot.acquired);
    }
    let vault = DirVault::open(folder.join(LOST))?;
    vault.save(SLOTS, &bytes).map(|()| vault)
}

/// Deletes the damaged engine, and then the list.
fn forget(folder: &Path) -> Result<(), StorageError> {
    if exists(&folder.join(LOST))? {
        delete(&folder.join(DAMAGED))?;
        sync_folder(folder)?;
        rename(&folder.join(LOST), &folder.join(HEALED))?;
    }
    if delete(&folder.join(HEALED))? {
        sync_folder(folder)?;
    }
    Ok(())
}

/// Deletes a folder. Returns whether it was there.
pub(super) fn delete(folder: &Path) -> Result<bool, StorageError> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        deleted => deleted.map(|()| true).map_err(|error| unreadable(folder, error)),
    }
}

/// An error must not be taken for a missing folder.
fn exists(folder: &Path) -> Result<bool, StorageError> {
    folder.try_exists().map_err(|error| unreadable(folder, error))
}

fn beside(folder: &Path) -> PathBuf {
    folder.with_extension("new")
}

fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to)
        .map_err(|error| StorageError::io(format!("moving {} failed", from.display()), error))?;
    [to, from].into_iter().try_for_each(|path| sync_folder(path.parent().unwrap_or(Path::new("."))))
}

/// Gives the new engine its place, if the damaged one has moved into it.
pub(super) fn finish_replacing(folder: &Path) -> Result<(), StorageError> {
    let new = beside(folder);
    match exists(&new.join(DAMAGED))? || exists(&new.join(SALVAGED))? {
        true => rename(&new, folder),
        false => Ok(()),
    }
}

/// Replaces the engine in `folder` with a new one, into which `fill` writes. The old one moves to the name `aside`.
pub(super) fn replace<T>(
    folder: &Path,
    aside: &str,
    fill: impl FnOnce(&DiskEngine) -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let new = beside(folder);
    delete(&new)?;
    let make = || {
        let engine = DiskEngine::open(&new)?;
        let data = &engine.data;
        let mut writer = data.turn()?;
        // With a lower number, the other nodes would take this for an old copy. No engine writes a batch each µs.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
        writer.batches = now.max(Synced::read(folder).ok().flatten().unwrap_or(0) + 1);
        data.batches.store(writer.batches, Ordering::Release);
        data.seal(&mut writer);
        drop(writer);
        let filled = fill(&engine)?;
        data.seal_with_journal()?;
        data.wait_for_flushes().map(|()| filled)
    };
    let filled = make().inspect_err(|_| _ = delete(&new))?;
    swap(folder, aside).map(|()| filled)
}

/// Gives the new engine the place of the one in `folder`, which moves to the name `aside` in it.
fn swap(folder: &Path, aside: &str) -> Result<(), StorageError> {
    fs::create_dir_all(folder).map_err(|error| unreadable(folder, error))?;
    Spare::of(&folder.join(TREE)).release(u64::MAX);
    rename(folder, &beside(folder).join(aside))?;
    finish_replacing(folder)
}

/// Makes a new engine that lacks only the segments of damaged blocks. See [`DiskEngine::give_up`] for `all`.
fn keep_the_rest(folder: &Path, all: Option<&Lost>) -> Result<(), StorageError> {
    let (new, mut lost) = (beside(folder), read(folder)?);
    delete(&new)?;
    let segments = excise(folder, &new)?;
    if !segments.is_empty() {
        let all = all.ok_or_else(|| StorageError::corrupt("records are lost"))?;
        lost.epoch = all.epoch;
        lost.slots.extend(all.slots.iter().filter(|slot| segments.contains(&slot.segment)));
    }
    // The journal may be damaged as well.
    drop(open::open(&new, true, None)?);
    if all.is_some_and(|all| all.slots.contains(&METADATA_SLOT)) {
        // A log with holes could make the node count for entries that it no longer has.
        if segments.contains(&METADATA_SLOT.segment) {
            return Err(StorageError::corrupt("the logs are in a damaged block"));
        }
        DurableStore::open(DiskEngine::reopen(&new)?.into())?;
    }
    save(&new, &lost)?;
    sync_folder(&new)
}

/// Whether the process has run out of files or memory, which says nothing about the data.
fn lacks_resources(error: &StorageError) -> bool {
    let StorageError::Io { source, .. } = error else { return false };
    matches!(Errno::from_io_error(source), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

impl DiskEngine {
    /// Sets the damaged engine in `folder` aside, and opens one that has lost the slots concerned, if any. Unless the
    /// damage is in tables, these are `all` slots of the node. The same holds if it hits the logs of a node that has
    /// the [slot of these](METADATA_SLOT).
    ///
    /// A node that can't get its slots back passes `None`. If it would lose a record, it gets `None`, and its engine
    /// stays as it is.
    pub fn give_up(folder: &Path, all: Option<&Lost>) -> Result<Option<Self>, StorageError> {
        match keep_the_rest(folder, all) {
            Ok(()) => swap(folder, DAMAGED)?,
            Err(why) if lacks_resources(&why) => return Err(why),
            Err(why) if why.lacks_space() => {
                // The next attempt has more space.
                Spare::of(&folder.join(TREE)).release(u64::MAX);
                return delete(&beside(folder)).and(Err(why));
            }
            Err(why) => {
                tracing::debug!(target: "thrifty::storage::disk::lost", %why, "no part of the damaged engine is kept");
                let Some(all) = all else { return delete(&beside(folder)).map(|_| None) };
                replace(folder, DAMAGED, |new| save(&new.data.folder, all))?;
            }
        }
        DiskEngine::reopen(folder).map(Some)
    }
}
