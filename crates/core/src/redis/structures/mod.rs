//! What commands do with hashes, sets and sorted sets.
//!
//! The first command for a [structure](crate::record::structure) builds an index of it, which the next ones reuse. A
//! key without a value counts as an empty structure, and one that becomes empty is deleted.

mod combine;
mod indexed;
mod range;
mod read;
mod write;

pub use combine::{Aggregate, Combination, Operation, Output};
pub(super) use indexed::{Indexed, Indexes, Splice};
pub use range::{By, Range};
pub use read::{Read, Shown};
pub use write::{Scoring, Write};

use super::action::Workspace;
use super::number::Random;
use super::reply::Reply;
use crate::record::Record;
use crate::record::structure::Kind;
use crate::request::change::Edit;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The most memory of a reply. It is enough for all entries of any structure, but a command may repeat them.
const MAX_REPLY_BYTES: usize = 24 << 20;

const REPLY_TOO_LARGE: &str = "ERR the reply to a command has at most 24 MiB: ask for fewer entries";

/// The reply to a command that changes nothing.
pub(super) fn read(
    kind: Kind,
    read: &Read,
    there: Option<&Record>,
    Workspace { random, indexes }: &mut Workspace,
) -> Result<Reply, String> {
    let reply = read.reply(&*indexes.of(kind, there)?, Texts::of(there), random)?;
    if reply.bytes() > MAX_REPLY_BYTES { Err(REPLY_TOO_LARGE.into()) } else { Ok(reply) }
}

/// The reply to a command that may change the structure, and that change.
pub(super) fn write(
    kind: Kind,
    write: &Write,
    there: Option<&Record>,
    now_ms: u64,
    Workspace { random, indexes }: &mut Workspace,
) -> Result<(Reply, Option<Edit>), String> {
    let old = indexes.of(kind, there)?;
    let (reply, new) = write.apply(&old, Texts::of(there), random)?;
    let Some(new) = new else { return Ok((reply, None)) };
    let edit = new.edit(there, now_ms)?;
    indexes.replace(&old, new);
    Ok((reply, Some(edit)))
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

/// Up to so many different positions below `end`, in random order.
fn sample(end: usize, count: usize, random: &mut Random) -> impl Iterator<Item = usize> {
    // A Fisher-Yates shuffle that stores only the positions which it has moved.
    let mut moved = BTreeMap::new();
    (0..count.min(end)).map(move |at| {
        let here = moved.get(&at).copied().unwrap_or(at);
        let other = at + random.below(end - at);
        moved.insert(other, here).unwrap_or(other)
    })
}

#[cfg(test)]
mod tests;
