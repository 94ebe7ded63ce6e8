//! The files by which a program proves who it is.

use super::Holder;
use crate::text::decode;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The certificate of the authority.
pub const AUTHORITY: &str = "ca.crt";

/// The key of the authority. It signs the certificates of the ring.
pub const AUTHORITY_KEY: &str = "ca.key";

/// The certificate of the program.
pub const CERTIFICATE: &str = "tls.crt";

/// The key of the program.
pub const KEY: &str = "tls.key";

/// The token of a program that has no certificate.
pub const TOKEN: &str = "token";

/// The largest file that is read.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A file for TLS can't be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct BadTls {
    path: PathBuf,
    why: String,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    pub(super) authority: Vec<u8>,
    pub(super) own: Own,
}

/// What proves who the program is.
#[derive(PartialEq, Eq)]
pub(super) enum Own {
    Certificate { certificate: Vec<u8>, key: Vec<u8> },
    Token(Vec<u8>),
}

pub(super) fn bad(folder: &Path, name: &str, why: impl std::fmt::Display) -> BadTls {
    BadTls { path: folder.join(name), why: why.to_string() }
}

pub(super) fn read(folder: &Path, name: &str) -> Result<Vec<u8>, BadTls> {
    let mut bytes = Vec::new();
    let read = File::open(folder.join(name)).and_then(|file| {
        if [KEY, TOKEN].contains(&name) {
            check_mode(&file)?;
        }
        decode::reader(file)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)
    });
    read.map(|_length| bytes).map_err(|error| {
        let client = folder.join(Holder::Client.name());
        match error.kind() {
            io::ErrorKind::NotFound if client.join(name).exists() => bad(
                folder,
                name,
                format!(
                    "there is no such file: did you mean {}, or another directory beside it?",
                    client.display()
                ),
            ),
            io::ErrorKind::NotFound => bad(folder, name, "there is no such file"),
            _ => bad(folder, name, error),
        }
    })
}

/// Fails if every user of this machine can read a secret file.
fn check_mode(file: &File) -> io::Result<()> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        if file.metadata()?.permissions().mode() & 0o004 != 0 {
            return Err(io::Error::other(
                "every user of this machine can read this secret: run chmod o-r on it",
            ));
        }
    }
    let _has_no_mode = file;
    Ok(())
}

impl Files {
    pub(super) fn read(folder: &Path) -> Result<Self, BadTls> {
        let authority = read(folder, AUTHORITY)?;
        let has_only_a_token = folder.join(TOKEN).exists() && !folder.join(CERTIFICATE).exists();
        let own = match has_only_a_token {
            true => Own::Token(read(folder, TOKEN)?),
            false => Own::Certificate { certificate: read(folder, CERTIFICATE)?, key: read(folder, KEY)? },
        };
        Ok(Files { authority, own })
    }
}
