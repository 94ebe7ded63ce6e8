//! A vault: small named blobs that are never half written. A node keeps its identity, its clock mark and its layout
//! there.
//!
//! These blobs take a few kilobytes in all and change rarely. [`DirVault`] keeps each in a file. To replace one, it
//! writes a temporary file, syncs it, renames it over the old one, and syncs the folder. So after a crash, the file has
//! either the old or the new blob, and never a mixture.
//!
//! Each file begins with a header of 20 bytes: `THRIFTYB`, the format version, and the length and the CRC-32 of the
//! rest. So a damaged blob is not taken for a missing one. A missing blob is `None`. A damaged one is
//! [`Corrupt`](StorageError::Corrupt), and the operator has to look at it. Otherwise damage could give a node a second
//! identity.
//!
//! A node that can't save its state has to stop, because it would break a promise otherwise. It should not stop just
//! because other programs fill the disk. So the vault keeps a *spare*, a file that a save shortens by what it needs.
//! Such a program may also take each block that comes free. So until the spare is whole again, a save *exchanges* the
//! two files instead of renaming one, and the next save overwrites the blocks of the old blob. If the disk has no
//! free inode, a save takes the file of the spare, or the temporary file of another blob.
//!
//! Left out on purpose: changing several blobs in one step. Facts that must change together belong into one blob.

use crate::spare::Spare;
use crate::{StorageError, medium};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use thrifty_core::mutants::{Mutant, planted};

/// A store of small named blobs. Names consist of lower-case letters, digits, `-` and `_`.
pub trait Vault: Send + Sync + 'static {
    /// Returns the blob of that name, if there is one.
    fn load(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError>;

    /// Replaces a blob. The new one is durable on return. After an error or a crash, the old or the new one is there.
    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError>;

    /// Removes a blob, durably. It need not exist.
    fn remove(&self, name: &str) -> Result<(), StorageError>;

    /// Writes the blobs again that were damaged or lost since this process read or saved them. Returns how many.
    fn mend(&self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Marks the data folder around it, if there is one, so that programs without replica sets refuse
    /// that. This is durable on return.
    fn allow_logs(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

const MAGIC: &[u8; 8] = b"THRIFTYB";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 20;

/// The end of the file names of blobs.
const SUFFIX: &str = ".blob";
/// The end of the names of temporary files.
const UNFINISHED: &str = ".tmp";

/// The size of the spare: several times the largest layout.
const SPARE_BYTES: u64 = 2 << 20;
/// The space that a new file needs beside its bytes: the rest of its last block, and one block for the file system.
const FILE_BYTES: usize = 8 << 10;

/// A vault with one file for each blob, in a separate folder.
#[derive(Clone, Debug)]
pub struct DirVault {
    folder: PathBuf,
    /// The data folder around it, if this process has locked that.
    #[cfg(feature = "location")]
    data_dir: Option<PathBuf>,
    /// Allows one save at a time, from clones too, because two saves of the same name would use the same temporary
    /// file.
    saving: Arc<Mutex<()>>,
    /// The last content of each blob, for [`Vault::mend`]; `None` if it was removed.
    copies: Arc<Mutex<BTreeMap<String, Option<Vec<u8>>>>>,
    spare: Arc<Spare>,
    lacks_space: Arc<AtomicBool>,
}

impl DirVault {
    /// Opens the folder. Creates it durably if it is missing. Its parent must exist.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self, StorageError> {
        let folder = folder.into();
        match fs::create_dir(&folder) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists && folder.is_dir() => {}
            Err(error) => return Err(failed("creating", &folder, error)),
        }
        // Also done for an existing folder: the process that created it may have been killed before this.
        sync_folder(folder.parent().unwrap_or(Path::new(".")))?;
        let (saving, copies, lacks_space) = Default::default();
        let spare = Arc::new(Spare::of(&folder));
        let vault = DirVault {
            spare,
            folder,
            #[cfg(feature = "location")]
            data_dir: None,
            saving,
            copies,
            lacks_space,
        };
        // The same for the last rename. A blob that was loaded must not be gone after a power cut.
        vault.sync()?;
        Ok(vault)
    }

    #[cfg(feature = "location")]
    pub(crate) fn in_data_dir(self, path: PathBuf) -> Self {
        DirVault { data_dir: Some(path), ..self }
    }

    fn file(&self, name: &str) -> PathBuf {
        debug_assert!(
            name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_'),
            "{name:?} is no name for a blob"
        );
        self.folder.join(format!("{name}{SUFFIX}"))
    }

    /// Whether the last save has failed because the disk is full.
    pub fn lacks_space(&self) -> bool {
        self.lacks_space.load(Ordering::Relaxed)
    }

    fn sync(&self) -> Result<(), StorageError> {
        if planted(Mutant::VaultFolderNotSynced) { Ok(()) } else { sync_folder(&self.folder) }
    }

    fn copies(&self) -> MutexGuard<'_, BTreeMap<String, Option<Vec<u8>>>> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read(
        &self,
        name: &str,
        read: fn(&Path) -> std::io::Result<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let file = self.file(name);
        let damaged = |why| StorageError::corrupt(format!("{} is damaged: {why}", file.display()));
        match read(&file) {
            Ok(bytes) => unwrap(&bytes).map(|blob| Some(blob.to_vec())).map_err(damaged),
            Err(error) if medium::is_bad_sector(&error) => Err(damaged(error.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("reading", &file, error)),
        }
    }

    /// Replaces the file of a blob. The caller holds `saving`.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        let unfinished = self.folder.join(format!("{name}{UNFINISHED}"));
        let replaced = self.replace(&self.file(name), &unfinished, bytes);
        self.lacks_space.store(replaced.as_ref().is_err_and(StorageError::lacks_space), Ordering::Relaxed);
        match replaced {
            Ok(()) => self.spare.refill(SPARE_BYTES),
            // After an exchange that isn't durable, a power cut could make this the blob again. It must not be reused.
            Err(_) => _ = fs::remove_file(unfinished),
        }
        replaced
    }

    fn replace(&self, file: &Path, unfinished: &Path, bytes: &[u8]) -> Result<(), StorageError> {
        let content = [&header(bytes)?[..], bytes].concat();
        let write = || {
            let mut out = File::options().write(true).create(true).truncate(false).open(unfinished)?;
            out.write_all(&content)?;
            out.set_len(content.len() as u64)?;
            // Synced before the rename. Some file systems would otherwise rename first, and a crash between the two
            // would leave the new name with an empty file.
            if planted(Mutant::VaultFileNotSynced) { Ok(()) } else { out.sync_all() }
        };
        while let Err(error) = write().map_err(|error| failed("writing", unfinished, error)) {
            let makes_room =
                || self.spare.release((content.len() + FILE_BYTES) as u64) || self.reuse_file_as(unfinished);
            if !(error.lacks_space() && makes_room()) {
                return Err(error);
            }
        }
        if self.spare.bytes() >= SPARE_BYTES || exchange(unfinished, file).is_err() {
            fs::rename(unfinished, file).map_err(|error| failed("replacing", file, error))?;
        }
        self.sync()
    }

    /// Gives a file that is not needed the name of one that can't be created. Returns whether there was one.
    fn reuse_file_as(&self, unfinished: &Path) -> bool {
        let paths = fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut unused = paths.filter(|path| path.to_string_lossy().ends_with(UNFINISHED));
        !unfinished.exists()
            && (self.spare.move_to(unfinished) || unused.any(|path| fs::rename(path, unfinished).is_ok()))
    }
}

/// Gives two files each other's name, atomically. Not every file system can do that.
fn exchange(one: &Path, other: &Path) -> std::io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "macos"))]
    {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
    }
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    {
        let _stay = (one, other);
        Err(ErrorKind::Unsupported.into())
    }
}

impl Vault for DirVault {
    #[cfg(feature = "location")]
    fn allow_logs(&self) -> Result<(), StorageError> {
        self.data_dir.as_deref().map_or(Ok(()), crate::data_dir::allow_logs)
    }

    fn load(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
        let blob = self.read(name, |file| fs::read(file))?;
        // The copy of a save that has run meanwhile is newer.
        self.copies().entry(name.to_owned()).or_insert_with(|| blob.clone());
        Ok(blob)
    }

    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        let _one_by_one = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        self.write(name, bytes)?;
        self.copies().insert(name.to_owned(), Some(bytes.to_vec()));
        Ok(())
    }

    fn mend(&self) -> Result<u64, StorageError> {
        let _one_by_one = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let (copies, mut mended) = (self.copies().clone(), 0);
        for (name, copy) in copies {
            let Some(copy) = copy else { continue };
            let found = match self.read(&name, medium::read) {
                Err(StorageError::Corrupt { .. }) => None,
                found => found?,
            };
            // A disk that has dropped a write may show an older blob with a right checksum.
            if found.as_ref() != Some(&copy) {
                self.write(&name, &copy)?;
                mended += 1;
            }
        }
        Ok(mended)
    }

    fn remove(&self, name: &str) -> Result<(), StorageError> {
        let file = self.file(name);
        let _one_by_one = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        self.copies().insert(name.to_owned(), None);
        match fs::remove_file(&file) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("removing", &file, error)),
            // If the file is missing, an earlier call may have failed at this sync.
            _ => self.sync(),
        }
    }
}

/// Makes the names in a folder durable. A file that is synced is still lost if its name is not.
pub(super) fn sync_folder(folder: &Path) -> Result<(), StorageError> {
    // The parent of a relative path of one part is the empty path.
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    // Windows can't open folders as files, and its file systems journal names by themselves.
    if cfg!(windows) {
        return Ok(());
    }
    let synced = File::open(folder).and_then(|folder| folder.sync_all());
    synced.map_err(|error| failed("syncing", folder, error))
}

fn failed(doing: &str, path: &Path, error: std::io::Error) -> StorageError {
    StorageError::io(format!("{doing} {} failed", path.display()), error)
}

/// What precedes a blob in its file.
pub fn header(blob: &[u8]) -> Result<[u8; HEADER_BYTES], StorageError> {
    let limit = u32::MAX as usize;
    let too_large = StorageError::TooLarge { what: "a blob", bytes: blob.len(), limit };
    let length = u32::try_from(blob.len()).ok().ok_or(too_large)?;
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8..12].copy_from_slice(&FORMAT.to_be_bytes());
    header[12..16].copy_from_slice(&length.to_be_bytes());
    header[16..].copy_from_slice(&crc32fast::hash(blob).to_be_bytes());
    Ok(header)
}

/// Checks the header of a file. Returns the blob, or the reason why the file is invalid.
pub fn unwrap(file: &[u8]) -> Result<&[u8], String> {
    let Some((header, blob)) = file.split_first_chunk::<HEADER_BYTES>() else {
        return Err(format!("it has only {} bytes", file.len()));
    };
    let number = |at: usize| u32::from_be_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if &header[..8] != MAGIC {
        return Err("its header is not that of a thrifty file".into());
    }
    if number(8) != FORMAT {
        return Err(format!("its format is {}, this program reads {FORMAT}", number(8)));
    }
    if number(12) as usize != blob.len() {
        return Err(format!("it has {} bytes where {} were written", blob.len(), number(12)));
    }
    if number(16) != crc32fast::hash(blob) {
        return Err("its checksum is wrong".into());
    }
    Ok(blob)
}

/// A vault in memory, for tests, the simulator and nodes that keep nothing on disk.
#[derive(Debug, Default)]
pub struct MemoryVault {
    blobs: Mutex<BTreeMap<String, Vec<u8>>>,
}

impl MemoryVault {
    /// An empty vault.
    pub fn new() -> Self {
        Self::default()
    }

    fn blobs(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.blobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Vault for MemoryVault {
    fn load(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.blobs().get(name).cloned())
    }

    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        self.blobs().insert(name.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), StorageError> {
        self.blobs().remove(name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps_the_last_blob_of_each_name(vault: &dyn Vault) {
        assert_eq!(vault.load("a").unwrap(), None);
        vault.save("a", b"one").unwrap();
        vault.save("b", b"").unwrap();
        vault.save("a", b"two").unwrap();
        assert_eq!(vault.load("a").unwrap().unwrap(), b"two");
        assert_eq!(vault.load("b").unwrap().unwrap(), b"");
        vault.remove("a").unwrap();
        vault.remove("a").unwrap();
        assert_eq!(vault.load("a").unwrap(), None);
    }

    #[test]
    fn both_vaults_keep_the_last_blob_of_each_name() {
        keeps_the_last_blob_of_each_name(&MemoryVault::new());
        let folder = tempfile::tempdir().unwrap();
        keeps_the_last_blob_of_each_name(&DirVault::open(folder.path()).unwrap());
    }

    #[test]
    fn after_reopening_saved_blobs_are_there_and_unfinished_ones_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("vault");
        DirVault::open(&path).unwrap().save("id", b"42").unwrap();
        fs::write(path.join("id.tmp"), b"THRIFT").unwrap();
        let vault = DirVault::open(&path).unwrap();
        assert_eq!(vault.load("id").unwrap().unwrap(), b"42");
        vault.save("id", b"43").unwrap();
        assert_eq!(vault.load("id").unwrap().unwrap(), b"43");
    }

    #[test]
    fn any_damage_to_a_blob_is_detected_and_the_error_names_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let vault = DirVault::open(folder.path()).unwrap();
        vault.save("id", b"some bytes").unwrap();
        let file = folder.path().join("id.blob");
        let good = fs::read(&file).unwrap();
        let flipped = (0..good.len()).map(|at| {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            bad
        });
        let cut = (0..good.len()).map(|len| good[..len].to_vec());
        let grown = std::iter::once([&good[..], b"x"].concat());
        for bad in flipped.chain(cut).chain(grown) {
            fs::write(&file, bad).unwrap();
            let error = vault.load("id").unwrap_err();
            std::assert_matches!(error, StorageError::Corrupt { .. }, "{error}");
            assert!(error.to_string().contains("id.blob"), "{error}");
        }
    }

    #[test]
    fn damaged_and_lost_blobs_are_mended_and_removed_ones_stay_away() {
        let folder = tempfile::tempdir().unwrap();
        DirVault::open(folder.path()).unwrap().save("read", b"1").unwrap();
        let vault = DirVault::open(folder.path()).unwrap();
        vault.load("read").unwrap();
        for (name, bytes) in [("saved", b"2"), ("saved", b"3"), ("whole", b"4"), ("removed", b"5")] {
            vault.save(name, bytes).unwrap();
        }
        vault.remove("removed").unwrap();
        fs::write(folder.path().join("read.blob"), b"rot").unwrap();
        fs::remove_file(folder.path().join("saved.blob")).unwrap();
        assert_eq!(vault.clone().mend().unwrap(), 2);
        let blobs = ["read", "saved", "removed"].map(|name| vault.load(name).unwrap());
        assert_eq!(blobs, [Some(b"1".to_vec()), Some(b"3".to_vec()), None]);
    }

    #[test]
    fn a_folder_that_can_not_be_created_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("file"), "").unwrap();
        let error = DirVault::open(folder.path().join("file")).unwrap_err();
        assert!(error.to_string().contains("file"), "{error}");
    }
}
