//! Sets the data of a node aside, so that a new node can take its place.
//!
//! The data folder itself stays. It may be a mount point, or the target of a link, or its parent may belong to another
//! user. So its content moves, in these steps:
//!
//! 1. The folder `aside.tmp` gets the vault of the new node.
//! 2. It is renamed to `aside`. From then on, each start finishes the remaining steps before it reads anything.
//! 3. The old engine and the old vault move into `aside`, and the new vault moves out.
//! 4. `aside` becomes `<name>.removed-<n>` beside the data folder, or else `data.removed-<n>` in it.
//!
//! So after a crash, the folder has the old node or the new one. It is never empty: a node that has forgotten its ring
//! might make a second one.

use super::{DataDir, ENGINE, MARKER, VAULT, cause};
use crate::StorageError;
use crate::spare::Spare;
use crate::vault::{DirVault, sync_folder};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const PREPARED: &str = "aside.tmp";
const BEGUN: &str = "aside";
/// The vault of the new node in these.
const NEXT_VAULT: &str = "next";
/// The start of the name of data that is set aside within the data folder.
const INSIDE: &str = "data";
/// Added to the name of data that is set aside, followed by a number.
pub(super) const SET_ASIDE: &str = ".removed-";

impl DataDir {
    /// Moves the node's data to a folder of its own, and returns that. The next start here creates a new node. All files
    /// must be closed before.
    pub fn set_aside(mut self) -> Result<PathBuf, StorageError> {
        self.start_over(|_| Ok(()))
    }

    /// The same, and `prepare` fills the vault of the new node. A crash never separates the two.
    pub fn start_over(
        &mut self,
        prepare: impl FnOnce(&DirVault) -> Result<(), StorageError>,
    ) -> Result<PathBuf, StorageError> {
        let path = &self.path;
        let failed =
            |error| StorageError::io(format!("setting the data in {} aside failed", path.display()), error);
        let prepared = begin(path).map_err(failed)?;
        prepare(&DirVault::open(prepared.join(NEXT_VAULT))?)?;
        fs::rename(prepared, path.join(BEGUN)).map_err(failed)?;
        let aside = finish(path).map_err(failed)?;
        self.vault = DirVault::open(path.join(VAULT))?;
        Ok(aside)
    }

    /// The folders with data that was set aside here.
    pub fn former_data(&self) -> Vec<PathBuf> {
        let Ok(path) = fs::canonicalize(&self.path) else { return Vec::new() };
        let mut found = Vec::new();
        for stem in stems(&path) {
            let prefix = format!("{}{SET_ASIDE}", stem.file_name().unwrap_or_default().to_string_lossy());
            let entries = stem.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
            let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
            found.extend(named.map(|entry| entry.path()).filter(|path| path.join(MARKER).is_file()));
        }
        found.sort();
        found
    }
}

/// Finishes setting data aside, if a crash has interrupted that. The caller holds the lock.
pub(super) fn resume(path: &Path) -> io::Result<()> {
    if path.join(BEGUN).join(MARKER).try_exists()? {
        let aside = finish(path)?;
        tracing::info!(target: "thrifty::news", "the data of the former node is kept in {}", aside.display());
    }
    Ok(())
}

/// Makes a marked folder for the old data, and returns it.
fn begin(path: &Path) -> io::Result<PathBuf> {
    let prepared = path.join(PREPARED);
    if_present(fs::remove_dir_all(&prepared))?;
    // On a full disk, the following steps need this space.
    Spare::of(&path.join(VAULT)).release(u64::MAX);
    fs::create_dir(&prepared)?;
    // It may leave the protection of the data folder. A file system without permissions has no such protection.
    let _or_none = fs::set_permissions(&prepared, fs::metadata(path)?.permissions());
    fs::write(prepared.join(MARKER), fs::read(path.join(MARKER))?)?;
    File::open(prepared.join(MARKER))?.sync_all()?;
    Ok(prepared)
}

/// Takes the steps from the third on, as far as they are left. Returns where the old data is.
fn finish(path: &Path) -> io::Result<PathBuf> {
    // The path may be a link, or end in `..`.
    let path = fs::canonicalize(path)?;
    let begun = path.join(BEGUN);
    // Each step is durable before the next one, also if the process that took it was killed.
    let sync = || [&path, &begun].into_iter().try_for_each(|folder| sync_folder(folder).map_err(cause));
    sync()?;
    if begun.join(NEXT_VAULT).try_exists()? {
        for entry in fs::read_dir(&path)?.collect::<io::Result<Vec<_>>>()? {
            // An engine that is being replaced has a second folder.
            if entry.path().file_stem().is_some_and(|stem| stem == ENGINE) {
                fs::rename(entry.path(), begun.join(entry.file_name()))?;
            }
        }
        if !begun.join(VAULT).try_exists()? {
            if_present(fs::rename(path.join(VAULT), begun.join(VAULT)))?;
        }
        sync()?;
        fs::rename(begun.join(NEXT_VAULT), path.join(VAULT))?;
        sync()?;
    }
    let numbered = |n: u32| stems(&path).map(|stem| numbered(stem, n));
    let is_free = |names: &[PathBuf; 2]| names.iter().all(|name| fs::symlink_metadata(name).is_err());
    let [beside, inside] = (1..u32::MAX).map(numbered).find(is_free).ok_or(ErrorKind::AlreadyExists)?;
    let aside = fs::rename(&begun, &beside)
        .map(|()| beside)
        .or_else(|_| fs::rename(&begun, &inside).map(|()| inside))?;
    aside.parent().into_iter().chain([&*path]).try_for_each(sync_folder).map_err(cause)?;
    Ok(aside)
}

/// How the paths of old data begin: beside the data folder, and in it.
fn stems(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), path.join(INSIDE)]
}

fn numbered(stem: PathBuf, n: u32) -> PathBuf {
    let mut name = stem.into_os_string();
    name.push(format!("{SET_ASIDE}{n}"));
    name.into()
}

fn if_present(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::Vault;

    #[test]
    fn data_that_is_set_aside_is_kept_and_is_no_candidate() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("1");
        for n in 1..3u8 {
            let dir = DataDir::open(&path).unwrap();
            assert_eq!(
                (dir.vault().load("id").unwrap(), dir.former_data().len()),
                (None, usize::from(n) - 1)
            );
            dir.vault().save("id", &[n]).unwrap();
            let aside = dir.set_aside().unwrap();
            assert!(aside.ends_with(format!("1.removed-{n}")), "{}", aside.display());
            assert_eq!(DataDir::open(aside).unwrap().vault().load("id").unwrap().unwrap(), [n]);
        }
        assert_eq!(DataDir::candidates(root.path()), [path]);
    }

    #[test]
    #[cfg(unix)]
    fn a_link_to_the_folder_keeps_working_and_the_old_data_stays_private() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("real")).unwrap();
        symlink("real", root.path().join("link")).unwrap();
        let aside = DataDir::open(root.path().join("link")).unwrap().set_aside().unwrap();
        assert_eq!(fs::metadata(&aside).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(DataDir::open(root.path().join("link")).unwrap().former_data(), [aside]);
    }
}
