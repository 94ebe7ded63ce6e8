//! What commands do with hashes, sets and sorted sets.
//!
//! The first command for a [structure](thrifty_core::record::structure) builds an index of it, which the next ones reuse.
//! Changes edit that index, and the value is encoded after the last one. A key without a value counts as an empty
//! structure, and one that becomes empty is deleted.

mod combine;
mod indexed;
mod indexes;
mod range;
mod read;
mod write;

pub use combine::{Aggregate, Combination, Operation, Output};
pub(super) use indexed::Indexed;
pub(super) use indexes::Indexes;
pub use range::{By, Range};
pub use read::{Read, Shown};
pub use write::{Scoring, Write};

use super::action::Workspace;
use super::number::Random;
use super::reply::Reply;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use indexed::{Plan, Splice};
use std::cell::Cell;
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::record::structure::Kind;

/// The most memory of a reply. It is enough for all entries of any structure, but a command may repeat them.
const MAX_REPLY_BYTES: usize = 24 << 20;

const REPLY_TOO_LARGE: Error =
    Error::fixed(Code::Err, "the reply to a command has at most 24 MiB: ask for fewer entries")
        .because(Unsupported::LargeCommand);

/// The reply to a command that changes nothing.
pub(super) fn read(
    kind: Kind,
    read: &Read,
    there: Option<&Record>,
    Workspace { random, indexes }: &mut Workspace,
) -> Result<Reply, Error> {
    if let Read::One(name, shown) = read
        && let Some(value) = indexes.first_use(kind, there)?
    {
        return Ok(shown.one(indexes::search(kind, value, name)?, &Texts::of(value)));
    }
    read.reply(&*indexes.of(kind, there)?, random)
}

/// Makes the texts of one reply from the names and values of entries.
#[derive(Default)]
struct Texts {
    stored: Bytes,
    copied: Cell<usize>,
}

impl Texts {
    /// Texts that are a part of this value share its memory, so repeating one costs little. Others are copied.
    fn of(stored: &Bytes) -> Self {
        Texts { stored: stored.clone(), copied: Cell::new(0) }
    }

    fn reply(&self, text: &[u8]) -> Reply {
        if self.stored.as_ptr_range().contains(&text.as_ptr()) {
            return Reply::Text(self.stored.slice_ref(text));
        }
        // Such a reply is refused anyway.
        let is_too_large = self.copied.get() > MAX_REPLY_BYTES;
        let copy = if is_too_large { Bytes::new() } else { Bytes::copy_from_slice(text) };
        self.copied.set(self.copied.get() + copy.len());
        Reply::Text(copy)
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
