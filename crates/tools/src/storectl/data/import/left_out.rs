//! The keys of another store that the ring can't have as they are.

use crate::cli::notice;
use crate::storectl::TOOL;
use crate::storectl::data::line::named;
use bytes::Bytes;
use indicatif::HumanBytes;
use std::cmp::Reverse;
use thrifty_core::record::database::Database;
use thrifty_core::ring::token::Token;

/// A key that the import leaves out.
#[derive(Debug)]
pub(super) struct LeftOut {
    /// The key, for a message.
    pub(super) name: String,
    pub(super) why: String,
    /// Its size in the source, if that is known.
    pub(super) bytes: Option<u64>,
    /// The token of the key that it would have in the ring; `None` if the ring lacks its database.
    pub(super) token: Option<Token>,
}

impl LeftOut {
    pub(super) fn new(database: u64, key: &[u8], why: String, bytes: Option<u64>) -> Self {
        let stored = Database::new(database).map(|database| database.stored(Bytes::copy_from_slice(key)));
        LeftOut { name: named(database, key), why, bytes, token: stored.map(|stored| Token::of(&stored)) }
    }
}

/// Sorts these keys, the largest first, and names each on stderr.
pub(super) fn report(keys: &mut [LeftOut]) {
    keys.sort_by_key(|key| Reverse(key.bytes));
    for LeftOut { name, why, bytes, .. } in keys {
        let size = bytes.map(|bytes| format!(" (about {})", HumanBytes(bytes))).unwrap_or_default();
        notice(TOOL, &format!("left out {name}: {why}{size}"));
    }
}
