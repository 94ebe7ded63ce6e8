//! The data folder of one node.
//!
//! | name | content |
//! |---|---|
//! | `THRIFTY` | marks the folder as ours and names its format: `thrifty data 3` |
//! | `lock` | locked by the node's process, with its process id for messages |
//! | `vault/` | the node's identity and state, see [`vault`] |
//! | `engine/` | its records, if it keeps them on disk |
//! | `data.removed-1/` | the data of a former node, if that can't be kept beside this folder |
//!
//! Two mistakes must never happen:
//!
//! - Two processes write into the same folder. So the process locks the `lock` file. The operating system releases the
//!   lock however the process ends, so a leftover `lock` file has no effect.
//! - A mistyped `--data-dir` fills a user's own folder with files. So a folder that has other files and no marker is
//!   left exactly as it is.
//!
//! Other users of the machine can't enter a new data folder, which protects all files in it. After that, its
//! permissions are the operator's.
//!
//! Errors here appear when a user has just started a node. So each message is one line that names the folder, the cause
//! and what to do.
//!
//! Left out on purpose: deleting data. When a node is removed from its ring, its data is
//! [set aside](DataDir::set_aside), and the operator decides when to delete it.

mod aside;

use crate::StorageError;
use crate::vault::{self, DirVault, sync_folder};
use aside::SET_ASIDE;
use fs4::{FileExt, TryLockError};
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind::{
    InvalidInput, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull, Unsupported,
};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// The name of the file that marks a folder as ours.
pub const MARKER: &str = "THRIFTY";

/// The marker's text before the number of the format.
const MARKER_TEXT: &str = "thrifty data ";
/// The newest format that this program knows.
const FORMAT: u32 = FORMAT_WITH_LOGS;
/// The format of a new folder. In format 1, the engine's files differ.
const FORMAT_WITHOUT_LOGS: u32 = 2;
/// The format from the moment at which the node's ring has replica sets, or can't go back to a program without them.
const FORMAT_WITH_LOGS: u32 = 3;

const LOCK: &str = "lock";
const VAULT: &str = "vault";
const ENGINE: &str = "engine";
const UNFINISHED_MARKER: &str = "THRIFTY.tmp";

/// Why a node can't use a folder. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// The folder has files that are not a node's.
    #[error("{} is not a thrifty data directory and not empty; choose an empty or a new directory", path.display())]
    Foreign {
        /// The folder.
        path: PathBuf,
    },

    /// Another process uses it.
    #[error(
        "{} is in use by {}; stop that process or choose another directory",
        path.display(),
        pid.map_or("another process".into(), |pid| format!("process {pid}"))
    )]
    InUse {
        /// The folder.
        path: PathBuf,
        /// The id of the other process, if it is known.
        pid: Option<u32>,
    },

    /// The operating system reported an error: missing permissions, a file in place of the folder, or a full or broken
    /// disk.
    #[error("{} can't be used: {source}; check its permissions and its disk, or choose another directory", path.display())]
    Unreadable {
        /// The folder.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },

    /// The path is relative, and the process has no working directory.
    #[error(
        "{} can't be found, because the working directory is gone; change to another, or give an absolute path",
        path.display()
    )]
    NoWorkingDirectory {
        /// The folder.
        path: PathBuf,
    },

    /// A newer version of the program wrote it.
    #[error("{} has data format {found}, this program knows {FORMAT}; use a newer thrifty", path.display())]
    TooNew {
        /// The folder.
        path: PathBuf,
        /// Its format.
        found: u32,
    },

    /// Its marker has a text that no version of thrifty writes.
    #[error(
        "{} has a damaged marker; if its data is ours, let its file {MARKER} say \"{MARKER_TEXT}{FORMAT}\", \
         or choose another directory",
        path.display()
    )]
    Damaged {
        /// The folder.
        path: PathBuf,
    },
}

/// A node's folder, locked until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    vault: DirVault,
    /// Closing the file releases the lock.
    _lock: File,
}

impl DataDir {
    /// Opens and locks the folder. Creates it and its parents if it is missing.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        let existed = path.is_dir();
        let path = create(path)?;
        let unreadable = |source| DataDirError::Unreadable { path: path.clone(), source };
        // Checked before locking, because locking creates a file, which must not happen in a user's own folder.
        let marked = || match marker(&path) {
            Err(DataDirError::Damaged { .. }) if has_vault(&path) => Ok(false),
            found => found.map(|format| format.is_some()),
        };
        let is_ours = marked()? || path.join(MARKER).exists() || has_vault(&path);
        if !is_ours && !holds_nothing(&path).map_err(unreadable)? {
            return Err(DataDirError::Foreign { path });
        }
        let lock = take_lock(&path)?;
        if holds_nothing(&path).map_err(unreadable)?
            && let Err(error) = make_private(&path, existed)
        {
            // The folder may belong to another user, or its file system may have no permissions.
            tracing::warn!(
                target: "thrifty::news",
                "other users may be able to read {}, because its permissions can't be changed ({error}): let its \
                 owner run `chmod o-rwx` on it",
                path.display()
            );
        }
        // Checked again under the lock: another process may have marked the folder and ended meanwhile.
        let vault = if marked()? { Ok(()) } else { mark(&path, FORMAT_WITHOUT_LOGS) };
        let vault = vault.and_then(|()| sync_names(&path)).and_then(|()| aside::resume(&path));
        let vault = vault.and_then(|()| DirVault::open(path.join(VAULT)).map_err(cause));
        let vault = vault.map_err(unreadable)?.in_data_dir(path.clone());
        Ok(DataDir { path, vault, _lock: lock })
    }

    /// The folder, as it was given. Only a path with `..` or a link is resolved.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The node's vault. All clones share it.
    pub fn vault(&self) -> DirVault {
        self.vault.clone()
    }

    /// The vault in a folder that another process may use. It must only be read.
    pub fn facts(path: &Path) -> Result<Option<DirVault>, StorageError> {
        let vault = path.join(VAULT);
        vault.is_dir().then(|| DirVault::open(vault)).transpose()
    }

    /// The folder for a disk engine, which the engine creates.
    pub fn engine_path(&self) -> PathBuf {
        self.path.join(ENGINE)
    }

    /// Marks a folder of format 1 as one of format 2. Programs that don't know this format then refuse it. So this must
    /// come before the engine is opened. The vault [raises](vault::Vault::allow_logs) the format further.
    pub fn use_this_format(&self) -> Result<(), StorageError> {
        raise_format(&self.path, FORMAT_WITHOUT_LOGS)
    }

    /// The data folders directly under `root`. Those whose names are numbers come first, in their order. Folders that
    /// were set aside are left out. If `root` can't be read, there are none.
    pub fn candidates(root: impl AsRef<Path>) -> Vec<PathBuf> {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        let ours = entries.map(|entry| entry.path()).filter(|path| path.join(MARKER).is_file());
        let mut named: Vec<_> = ours
            .map(|path| {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let number = name.parse().unwrap_or(u64::MAX);
                (number, name, path)
            })
            .filter(|(_, name, _)| !name.contains(SET_ASIDE))
            .collect();
        named.sort();
        named.into_iter().map(|(_, _, path)| path).collect()
    }
}

/// Creates a folder. Resolves its path if that has `..` or a link, because it would stop working when another folder
/// is deleted, such as that of an earlier release.
fn create(path: PathBuf) -> Result<PathBuf, DataDirError> {
    if path.is_relative() && std::env::current_dir().is_err() {
        return Err(DataDirError::NoWorkingDirectory { path });
    }
    match fs::create_dir_all(&path).and_then(|()| fs::canonicalize(&path)) {
        Ok(resolved) if std::path::absolute(&path).is_ok_and(|given| given == resolved) => Ok(path),
        Ok(resolved) => Ok(resolved),
        Err(source) => Err(DataDirError::Unreadable { path, source }),
    }
}

/// The format in our marker, if the folder has one. Fails if the marker is damaged or of a newer format.
fn marker(path: &Path) -> Result<Option<u32>, DataDirError> {
    let mut text = String::new();
    // Our marker is short. This much is enough to recognize another file.
    let read = File::open(path.join(MARKER)).and_then(|file| file.take(100).read_to_string(&mut text));
    match read {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => text.clear(),
        Err(error) if super::medium::is_bad_sector(&error) => text.clear(),
        Err(source) => return Err(DataDirError::Unreadable { path: path.to_owned(), source }),
    }
    let number = text.lines().next().and_then(|line| line.strip_prefix(MARKER_TEXT));
    match number.and_then(|number| number.trim_end().parse::<u32>().ok()) {
        Some(known @ 1..=FORMAT) => Ok(Some(known)),
        Some(found) if found > FORMAT => Err(DataDirError::TooNew { path: path.to_owned(), found }),
        _ => Err(DataDirError::Damaged { path: path.to_owned() }),
    }
}

/// Whether the folder has a vault with an identity. Then it is ours, even if its marker is lost.
fn has_vault(path: &Path) -> bool {
    fs::read(path.join(VAULT).join("identity.blob")).is_ok_and(|file| vault::unwrap(&file).is_ok())
}

/// Whether the folder may become a data folder. It may have what an interrupted start leaves behind, or what a new file
/// system has, but nothing else.
fn holds_nothing(path: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if ![LOCK, UNFINISHED_MARKER, "lost+found"].iter().any(|fine| name == *fine) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Lets only its owner use an empty folder. One that the operator has `prepared` for a group stays as it is.
#[cfg(unix)]
fn make_private(path: &Path, prepared: bool) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    match fs::metadata(path)?.permissions().mode() {
        mode if prepared && mode & 0o007 == 0 => Ok(()),
        mode => fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o077)),
    }
}

/// Here a folder inherits its permissions.
#[cfg(not(unix))]
fn make_private(_: &Path, _: bool) -> io::Result<()> {
    Ok(())
}

/// Marks the folder of a running node as one with [logs](vault::Vault::allow_logs).
pub(crate) fn allow_logs(path: &Path) -> Result<(), StorageError> {
    raise_format(path, FORMAT_WITH_LOGS)
}

/// Gives the folder this format, unless it has a newer one.
fn raise_format(path: &Path, format: u32) -> Result<(), StorageError> {
    let failed = |error| StorageError::io(format!("marking {} failed", path.display()), error);
    match marker(path) {
        Ok(Some(found)) if found >= format => Ok(()),
        _ => mark(path, format).and_then(|()| sync_names(path)).map_err(failed),
    }
}

/// Marks the folder as ours. Writes a temporary file and renames it, because an incomplete marker would look like
/// damage.
fn mark(path: &Path, format: u32) -> io::Result<()> {
    let unfinished = path.join(UNFINISHED_MARKER);
    let mut file = File::create(&unfinished)?;
    writeln!(file, "{MARKER_TEXT}{format}")?;
    file.sync_all()?;
    fs::rename(&unfinished, path.join(MARKER))
}

/// Makes the marker, the folder and its parents durable. This is done at every start, because the process that created
/// them may have been killed before it did so.
fn sync_names(path: &Path) -> io::Result<()> {
    sync_folder(path).map_err(cause)?;
    sync_folder(path.parent().unwrap_or(Path::new("."))).map_err(cause)?;
    for above in path.ancestors().skip(2) {
        // No node has created anything in a folder that it can't read, or on a file system that can't sync.
        let not_ours = [PermissionDenied, ReadOnlyFilesystem, InvalidInput, Unsupported];
        match sync_folder(above).map_err(cause) {
            Err(error) if not_ours.contains(&error.kind()) => break,
            synced => synced?,
        }
    }
    Ok(())
}

/// The error of the operating system alone, for messages that say the rest themselves.
fn cause(error: StorageError) -> io::Error {
    match error {
        StorageError::Io { source, .. } | StorageError::NoSpace { source, .. } => source,
        other => io::Error::other(other),
    }
}

fn take_lock(path: &Path) -> Result<File, DataDirError> {
    let unreadable = |source| DataDirError::Unreadable { path: path.to_owned(), source };
    let file = path.join(LOCK);
    // Not truncated when it is opened: before the file is locked, it may hold the id of another process.
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&file);
    let mut lock = opened.map_err(unreadable)?;
    match FileExt::try_lock(&lock) {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let pid = fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
            return Err(DataDirError::InUse { path: path.to_owned(), pid });
        }
        Err(TryLockError::Error(error)) => return Err(unreadable(error)),
    }
    // The id is only for messages, so a full disk need not take it.
    let written = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
    if let Some(error) = written.err().filter(|error| ![StorageFull, QuotaExceeded].contains(&error.kind())) {
        return Err(unreadable(error));
    }
    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::Vault;

    #[test]
    fn a_new_folder_is_created_with_its_parents_and_opens_again() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b/1");
        let dir = DataDir::open(&path).unwrap();
        dir.vault().save("id", b"42").unwrap();
        assert_eq!((dir.path(), dir.engine_path()), (&*path, path.join("engine")));
        drop(dir);
        assert_eq!(fs::read_to_string(path.join(MARKER)).unwrap(), "thrifty data 2\n");
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.vault().load("id").unwrap().unwrap(), b"42");
    }

    #[test]
    #[cfg(unix)]
    fn a_new_folder_is_private_and_an_existing_one_keeps_its_permissions() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        let opened = |name: &str, mode: Option<u32>| {
            let path = root.path().join(name);
            if let Some(mode) = mode {
                fs::create_dir_all(&path).unwrap();
                fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            }
            fs::metadata(DataDir::open(path).unwrap().path()).unwrap().permissions().mode() & 0o777
        };
        assert_eq!(opened("new", None), 0o700);
        assert_eq!(opened("new", Some(0o755)), 0o755, "it is a data directory already");
        assert_eq!(opened("empty", Some(0o755)), 0o700);
        assert_eq!(opened("for a group", Some(0o750)), 0o750);
    }

    #[test]
    fn a_folder_in_use_names_the_process() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path()).unwrap();
        let error = DataDir::open(root.path()).unwrap_err();
        let me = std::process::id();
        std::assert_matches!(error, DataDirError::InUse { pid: Some(pid), .. } if pid == me, "{error}");
        assert!(error.to_string().contains(&format!("in use by process {me};")), "{error}");
        drop(dir);
        // The lock file is still there, but is not locked.
        DataDir::open(root.path()).unwrap();
    }

    #[test]
    fn a_folder_with_other_files_is_refused_and_not_changed() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("thesis.tex"), "").unwrap();
        let error = DataDir::open(root.path()).unwrap_err();
        std::assert_matches!(error, DataDirError::Foreign { .. }, "{error}");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_interrupted_first_start_is_finished() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(LOCK), "123").unwrap();
        fs::write(root.path().join(UNFINISHED_MARKER), "thr").unwrap();
        fs::create_dir(root.path().join("lost+found")).unwrap();
        DataDir::open(root.path()).unwrap();
    }

    #[test]
    fn other_formats_and_damaged_markers_are_told_apart() {
        let root = tempfile::tempdir().unwrap();
        let opened = |marker: &[u8]| {
            fs::write(root.path().join(MARKER), marker).unwrap();
            DataDir::open(root.path()).map(drop)
        };
        let newer = opened(format!("thrifty data {}\n", FORMAT + 1).as_bytes());
        std::assert_matches!(newer, Err(DataDirError::TooNew { found: 4, .. }));
        for bad in [&b""[..], b"thrifty data", b"thrifty data x", b"\xff\xfe", b"thrifty data 0\n"] {
            std::assert_matches!(opened(bad), Err(DataDirError::Damaged { .. }));
        }
        opened(b"thrifty data 1").unwrap();
        DataDir::open(root.path()).unwrap().use_this_format().unwrap();
        assert_eq!(fs::read_to_string(root.path().join(MARKER)).unwrap(), "thrifty data 2\n");
    }

    #[test]
    fn a_folder_gets_format_3_only_when_its_vault_allows_logs() {
        let root = tempfile::tempdir().unwrap();
        let marker = || fs::read_to_string(root.path().join(MARKER)).unwrap();
        let dir = DataDir::open(root.path()).unwrap();
        dir.use_this_format().unwrap();
        assert_eq!(marker(), "thrifty data 2\n");
        dir.vault().allow_logs().unwrap();
        assert_eq!(marker(), "thrifty data 3\n");
        drop(dir);
        DataDir::open(root.path()).unwrap().use_this_format().unwrap();
        assert_eq!(marker(), "thrifty data 3\n");
    }

    #[test]
    fn a_file_in_place_of_a_folder_is_unreadable() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err();
        std::assert_matches!(error, DataDirError::Unreadable { .. }, "{error}");
    }

    #[test]
    fn candidates_are_marked_folders_in_the_order_of_their_numbers() {
        let root = tempfile::tempdir().unwrap();
        for name in ["10", "9", "b", "a", "2"] {
            DataDir::open(root.path().join(name)).unwrap();
        }
        fs::create_dir(root.path().join("1")).unwrap();
        fs::write(root.path().join("3"), "").unwrap();
        let names = ["2", "9", "10", "a", "b"].map(|name| root.path().join(name));
        assert_eq!(DataDir::candidates(root.path()), names);
        assert_eq!(DataDir::candidates(root.path().join("missing")), [] as [PathBuf; 0]);
    }
}
