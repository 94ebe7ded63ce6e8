//! What commands do with hashes, sets and sorted sets.
//!
//! Each command decodes the whole [structure](crate::record::structure), and a change encodes it again. So its cost
//! grows with the size of the structure. A key without a value counts as an empty structure, and one that becomes
//! empty is deleted.

mod combine;
mod range;
mod read;
mod write;

pub use combine::{Aggregate, Combination, Operation, Output};
pub use range::{By, Range};
pub use read::{Read, Shown};
pub use write::{Scoring, Write};

use super::action::{LOST, WRONG_TYPE, keeping_expiry};
use super::number::Random;
use super::reply::Reply;
use crate::record::structure::{Entry, Kind, Structure};
use crate::record::{MAX_VALUE_BYTES, Record};
use crate::request::change::Edit;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The most memory of a reply. It is enough for all entries of any structure, but a command may repeat them.
const MAX_REPLY_BYTES: usize = 24 << 20;

const REPLY_TOO_LARGE: &str = "ERR the reply to a command has at most 24 MiB: ask for fewer entries";

/// The structure that a key has.
pub(super) fn structure(kind: Kind, there: Option<&Record>) -> Result<Structure<'_>, String> {
    match there {
        None => Ok(Structure { kind, entries: Vec::new() }),
        Some(record) if record.is_lost() => Err(LOST.into()),
        Some(record) if record.content_type != kind.content_type() => Err(WRONG_TYPE.into()),
        Some(record) => {
            Structure::decode(kind, record.value.as_deref().unwrap_or_default()).ok_or_else(|| {
                let name = kind.name();
                format!("ERR a node of an earlier version has changed this {name} as a string: DEL the key")
            })
        }
    }
}

/// The reply to a command that changes nothing.
pub(super) fn read(
    kind: Kind,
    read: &Read,
    there: Option<&Record>,
    random: &mut Random,
) -> Result<Reply, String> {
    let reply = read.reply(&structure(kind, there)?, Texts::of(there), random)?;
    if reply.bytes() > MAX_REPLY_BYTES { Err(REPLY_TOO_LARGE.into()) } else { Ok(reply) }
}

/// The reply to a command that may change the structure, and that change.
pub(super) fn write(
    kind: Kind,
    write: &Write,
    there: Option<&Record>,
    now_ms: u64,
    random: &mut Random,
) -> Result<(Reply, Option<Edit>), String> {
    let mut sum = Bytes::new();
    let mut structure = structure(kind, there)?;
    let (reply, has_changed) = write.apply(&mut structure, &mut sum, Texts::of(there), random)?;
    Ok((reply, has_changed.then(|| edit(structure, there, now_ms)).transpose()?))
}

/// The change that stores a structure, with the expiry of `old`.
pub(super) fn edit(structure: Structure<'_>, old: Option<&Record>, now_ms: u64) -> Result<Edit, String> {
    if structure.entries.is_empty() {
        return Ok(Edit::Delete);
    }
    let (kind, value) = (structure.kind, structure.encode());
    if value.len() > MAX_VALUE_BYTES {
        let name = kind.name();
        return Err(format!(
            "ERR a {name} has at most {MAX_VALUE_BYTES} bytes: divide it among several keys; nothing was done"
        ));
    }
    Ok(Edit::Put { value, content_type: kind.content_type().into(), ttl: keeping_expiry(old, now_ms) })
}

/// Makes replies from the names and values of entries.
#[derive(Clone, Copy)]
struct Texts<'a>(Option<&'a Bytes>);

impl<'a> Texts<'a> {
    /// For the entries of this record. Their replies share its value, so repeating one takes little memory.
    fn of(there: Option<&'a Record>) -> Self {
        Texts(there.and_then(|record| record.value.as_ref()))
    }

    fn reply(self, text: &[u8]) -> Reply {
        Reply::Text(self.0.map_or_else(|| Bytes::copy_from_slice(text), |value| value.slice_ref(text)))
    }
}

/// The positions of those names that have an entry. It reads the entries once, however many names there are.
fn positions<'n>(
    entries: &[Entry<'_>],
    names: impl IntoIterator<Item = &'n Bytes>,
) -> BTreeMap<&'n [u8], usize> {
    let names: BTreeSet<&[u8]> = names.into_iter().map(|name| &name[..]).collect();
    entries.iter().enumerate().filter_map(|(at, entry)| Some((*names.get(entry.name)?, at))).collect()
}

/// Up to so many different entries, in random order.
fn sample<'a>(entries: &[Entry<'a>], count: usize, random: &mut Random) -> Vec<Entry<'a>> {
    let (mut entries, count) = (entries.to_vec(), count.min(entries.len()));
    for at in 0..count {
        let other = at + random.below(entries.len() - at);
        entries.swap(at, other);
    }
    entries.truncate(count);
    entries
}

#[cfg(test)]
mod tests;
