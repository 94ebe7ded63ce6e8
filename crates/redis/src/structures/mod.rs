//! What commands do with hashes, sets, sorted sets, lists and streams.
//!
//! A small [structure](thrifty_core::record::structure) is one value. Its first command builds an index of it, which the
//! next ones reuse. Changes edit that index, and the value is encoded after the last one. A large one is a
//! [tree](thrifty_core::tree). Commands see both as `Members`. A key without a value counts as an empty structure, and
//! one that becomes empty is deleted.
//!
//! A command that lacks pages of a tree fails, and changes nothing. Its node fetches them, and carries it out again.

mod combine;
mod form;
mod indexed;
mod indexes;
mod lists;
mod members;
mod range;
mod read;
mod removal;
mod streams;
mod write;

pub use combine::{Aggregate, Combination, Operation, Output};
pub(super) use form::{Changes, Step};
pub(super) use indexed::Indexed;
pub(super) use indexes::Indexes;
pub use lists::{End, ListRead, ListWrite};
pub(super) use members::{Form, Members, all};
pub use range::{By, Range};
pub use read::{Read, Shown};
pub use streams::{Kept, NewId, StreamRead, StreamWrite, Trim};
pub use write::{Scoring, Write};

use super::action::Workspace;
use super::number::Random;
use super::reply::Reply;
use crate::error::{Code, Error, Unsupported};
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::record::structure::Kind;

/// The most memory of a reply.
pub const MAX_REPLY_BYTES: usize = 24 << 20;

/// The [work](crate::action::Action::work) of a command for a tree, and that of each member that it uses.
const TREE_WORK: usize = 4 << 10;
const MEMBER_WORK: usize = 512;

/// Refuses a reply, and names a command that reads this kind in parts.
pub(super) fn reply_too_large(kind: Kind) -> Error {
    let advice = match kind {
        Kind::Hash => "fields, or use HSCAN",
        Kind::Set => "members, or use SSCAN",
        Kind::SortedSet => "members, as with ZRANGE and LIMIT, or use ZSCAN",
        Kind::List => "elements, as with LRANGE and a shorter range",
        Kind::Stream => "entries, as with XRANGE and COUNT",
    };
    Error::new(Code::Err, format!("the reply to a command has at most 24 MiB: ask for fewer {advice}"))
        .because(Unsupported::LargeCommand)
}

/// The reply to a command that changes nothing.
pub(super) fn read(
    kind: Kind,
    read: &Read,
    there: Option<&Record>,
    Workspace { random, indexes, pages, .. }: &mut Workspace,
) -> Result<Reply, Error> {
    if let Read::One(name, shown) = read
        && let Some(value) = indexes.first_use(kind, there)?
    {
        let found = indexes::search(kind, value, name)?;
        return Ok(shown.one(found.map(|entry| members::member_in(value, entry))));
    }
    read.reply(&mut indexes.of(kind, there)?.members(pages)?, random)
}

/// The work of a command for a tree of this size, if it uses so many members. `None` stands for any number.
pub(super) fn tree_work(members: Option<usize>, bytes: usize) -> usize {
    TREE_WORK.saturating_add(members.map_or(bytes, |count| count.saturating_mul(MEMBER_WORK)))
}

/// The positions of up to so many different members, in random order.
fn sample(members: &Members<'_>, count: usize, random: &mut Random) -> Result<Vec<usize>, Error> {
    let end = members.len();
    if count.min(end) > members::MAX_REPLY_MEMBERS {
        return Err(reply_too_large(members.kind()));
    }
    // A Fisher-Yates shuffle that stores only the positions which it has moved.
    let mut moved = BTreeMap::new();
    let next = |at| {
        let here = moved.get(&at).copied().unwrap_or(at);
        let other = at + random.below(end - at);
        moved.insert(other, here).unwrap_or(other)
    };
    Ok((0..count.min(end)).map(next).collect())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tree_tests;
