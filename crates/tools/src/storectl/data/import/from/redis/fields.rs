//! Finds hashes whose fields have an expiry of their own, as Redis 7.4 and Valkey 9 allow. The ring would keep such a
//! field forever.

use super::connection::{Command, Connection};
use super::reply::{Reply, foreign};
use crate::cli::Failure;
use thrifty_core::record::structure::Structure;

/// What `HPTTL` says of a field that never expires.
const LASTING: i64 = -1;

/// What it says of a field that doesn't exist.
const MISSING: i64 = -2;

/// Whether the server has `HPTTL`. Without arguments, the command needs neither a key nor a permission.
pub(super) fn can_expire(server: &mut Connection) -> Result<bool, Failure> {
    let reply = server.ask(Command::new(&[&"HPTTL"]))?;
    Ok(matches!(reply, Reply::Error(refusal) if refusal.is_about("wrong number of arguments")))
}

/// Asks for the expiry of each field that was read.
pub(super) fn request(key: &[u8], hash: &Structure<'_>) -> Command {
    let count = hash.entries.len().to_string();
    let mut words: Vec<&dyn AsRef<[u8]>> = vec![&"HPTTL", &key, &"FIELDS", &count];
    for entry in &hash.entries {
        words.push(&entry.name);
    }
    Command::new(&words)
}

/// Takes the reply to the [`request`]. Returns the hash without the fields that are gone by now, because they may have
/// expired; `None` if a field will expire.
pub(super) fn lasting<'a>(hash: Structure<'a>, reply: Reply) -> Result<Option<Structure<'a>>, Failure> {
    let times = reply.list("HPTTL")?;
    if times.len() != hash.entries.len() {
        return Err(foreign("HPTTL"));
    }
    let mut entries = Vec::new();
    for (entry, time) in hash.entries.into_iter().zip(times) {
        match time.integer("HPTTL")? {
            LASTING => entries.push(entry),
            MISSING => {}
            _ => return Ok(None),
        }
    }
    Ok(Some(Structure { kind: hash.kind, entries }))
}
