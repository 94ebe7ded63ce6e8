//! Keeps backups and exports from the other users of the machine.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Options for writing a file that replaces `earlier`, or belongs to it. A new file gets the permissions of that one,
/// within the umask, because other users may rely on them. If there is none, only its owner can read it.
pub(crate) fn file_like(earlier: &Path) -> OpenOptions {
    let mut options = OpenOptions::new();
    let shared = fs::metadata(earlier).map_or(0, |earlier| earlier.permissions().mode() & 0o066);
    options.write(true).mode(0o600 | shared);
    options
}

/// Creates a folder that only its owner can read. An existing one stays as it is.
pub(crate) fn create_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}
