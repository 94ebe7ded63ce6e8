//! Writes the files with certificates, keys and tokens.

use crate::cli::notice;
use crate::storectl::TOOL;
use anyhow::Context;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use thrifty_wire::tls::expiry::shell_word;

/// Writes a file under another name and renames it, so that other programs never read a part of it.
///
/// It keeps the owner, the group and the mode of the file that it replaces, because a service may run as another user.
/// If there is none, only this user may read a `secret` file.
pub(super) fn write(path: &Path, bytes: &[u8], secret: bool) -> anyhow::Result<()> {
    write_like(path, path, bytes, secret)
}

/// The same for a file that will replace the `earlier` one later.
pub(super) fn write_like(earlier: &Path, path: &Path, bytes: &[u8], secret: bool) -> anyhow::Result<()> {
    let unfinished = path.with_extension("new");
    let written = (|| -> io::Result<()> {
        // An interrupted run may have left one, with other permissions.
        match fs::remove_file(&unfinished) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mode = if secret { 0o600 } else { 0o644 };
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&unfinished)?;
        if let Ok(like) = fs::metadata(earlier) {
            // The programs refuse a secret that everybody can read.
            let mode = like.mode() & if secret { 0o770 } else { 0o777 };
            if let Err(error) = inherit(&file, &like, mode) {
                let (user, group, path) = (like.uid(), like.gid(), shell_word(earlier));
                let how = format!("run `chown {user}:{group} {path} && chmod {mode:o} {path}` as root");
                notice(TOOL, &format!("{path} can't keep its owner ({error}): if that one needs it, {how}"));
            }
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&unfinished, path)
    })();
    written.with_context(|| format!("can't write {}", path.display()))
}

/// The mode follows the group, so that no other group can ever read the file. The owner comes last, because only root
/// may change it.
fn inherit(file: &File, like: &Metadata, mode: u32) -> io::Result<()> {
    fchown(file, None, Some(like.gid()))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    fchown(file, Some(like.uid()), None)
}
