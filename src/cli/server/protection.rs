//! Keeps a node that has required TLS from serving everybody, just because `--tls` is missing at its next start.
//!
//! The data directory remembers how its node was started. A start with another `--tls-mode` is an operator's decision,
//! and so is an `--insecure` that was added. One that was there before is not: the steps that turn TLS on need it, and
//! so do gates.

use super::damage::Damaged;
use super::options::Parsed;
use super::place::PlaceError;
use crate::location::state::installed;
use crate::storage::StorageError;
use crate::storage::data_dir::DataDir;
use crate::storage::vault::Vault;

/// The name of the item in the vault.
const ITEM: &str = "protection";

/// How a node was started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protection {
    /// It accepted connections without TLS.
    Open,
    /// It required TLS.
    Tls,
    /// It required TLS, and had `--insecure`.
    TlsWithInsecure,
}

impl Protection {
    fn of(options: &Parsed) -> Self {
        if options.tls.is_none() || options.optional_tls().is_some() {
            return Protection::Open;
        }
        if options.insecure { Protection::TlsWithInsecure } else { Protection::Tls }
    }

    fn saved_as(self) -> &'static [u8] {
        match self {
            Protection::Open => b"open",
            Protection::Tls => b"tls",
            Protection::TlsWithInsecure => b"tls insecure",
        }
    }

    /// `None` if the item is damaged, or the directory is of version 0.7.0 or older.
    fn load(vault: &dyn Vault) -> Option<Self> {
        let saved = vault.load(ITEM).ok()??;
        let all = [Protection::Open, Protection::Tls, Protection::TlsWithInsecure];
        all.into_iter().find(|protection| protection.saved_as() == saved)
    }
}

/// Fails if the member in this directory has required TLS, and these options don't say that this should end.
pub(super) fn check(directory: &DataDir, options: &Parsed) -> Result<(), PlaceError> {
    if options.tls.is_some() {
        return Ok(());
    }
    let vault = directory.vault();
    let layout = installed(&vault).ok().flatten().or_else(|| Some(Damaged::of(directory)?.last));
    let Some(layout) = layout else { return Ok(()) };
    // Only a ring with TLS gets users.
    let guessed = if layout.users.all.is_empty() { Protection::Open } else { Protection::Tls };
    match Protection::load(&vault).unwrap_or(guessed) {
        Protection::Open => Ok(()),
        Protection::Tls if options.insecure => Ok(()),
        last => {
            let path = directory.path().to_owned();
            Err(PlaceError::WithoutTls { path, may_add_insecure: last == Protection::Tls })
        }
    }
}

/// Saves how the node is started now.
pub(super) fn remember(vault: &dyn Vault, options: &Parsed) -> Result<(), StorageError> {
    let protection = Protection::of(options);
    if Protection::load(vault) == Some(protection) {
        return Ok(());
    }
    vault.save(ITEM, protection.saved_as())
}
