//! Progress records of exports and imports, so that an interrupted one can continue. Each is a file beside the one that
//! the command reads or writes.

use super::private;
use crate::cli::{Exit, Failure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The interval between two records. A resumed command repeats the work after the last one.
const EVERY: Duration = Duration::from_secs(1);

/// What to do if a record is damaged that only saves time.
pub(crate) const START_AGAIN: &str = "delete that file to start again";

/// Whether the next record is due, given the time of the last one.
pub(crate) fn is_due(noted: Option<Instant>) -> bool {
    noted.is_none_or(|noted| noted.elapsed() >= EVERY)
}

/// The file's path with `suffix` appended to its name.
pub(crate) fn beside(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Reads a record; `None` if there is none. `rescue` says what to do if it is damaged.
pub(crate) fn read<T: DeserializeOwned>(path: &Path, rescue: &str) -> Result<Option<T>, Failure> {
    let noted = match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error),
    };
    noted.map(Some).map_err(|error| {
        Failure::new(Exit::Conflict, format!("can't read {}: {error}; {rescue}", path.display()))
    })
}

/// Replaces the record. The new one is durable on return, and after a crash in between the old one is still there.
pub(crate) fn write(path: &Path, note: &impl Serialize) -> io::Result<()> {
    let new = beside(path, ".new");
    let mut file = private::file_like(path).create(true).truncate(true).open(&new)?;
    file.write_all(&serde_json::to_vec(note)?)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    sync_folder_of(path)
}

/// Deletes the record.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => sync_folder_of(path),
    }
}

/// Makes the names in a file's folder durable, after a file was renamed or deleted there.
pub(crate) fn sync_folder_of(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}
