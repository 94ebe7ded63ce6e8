//! Removes ranges of members: trims, removals by score or rank, and long pops.
//!
//! A cleanup has most to do when its application is behind, so it must not need all the members that it removes. There are
//! three ways, and each command takes the cheapest:
//!
//! - Few members go. It reads these, and removes them by their names.
//! - Few members stay. It reads those, and makes a new collection of them.
//! - Otherwise the tree [drops its subtrees](thrifty_core::tree::Collection::prepare).

use super::{Changes, MAX_REPLY_BYTES, Members, all};
use crate::error::{Code, Error, Unsupported};
use std::ops::Range;
use thrifty_core::record::structure::{Kind, Member};
use thrifty_core::tree::Replacement;

/// The most members of a tree that one command reads in order to remove or keep them. It has to end within its time.
pub(super) const MAX_REMOVED: usize = 100_000;

/// A sorted set drops subtrees only up to this size, because it rewrites the pages with its names for that.
const MAX_CUT_MEMBERS: usize = 2_000_000;
const MAX_CUT_BYTES: usize = 64 << 20;

/// That rewrite costs as much as a removal by names of the number of members, divided by this.
const CUT_SHARE_OF_SORTED_SET: usize = 16;

/// A list or a stream reads about the number of bytes that it drops, divided by this.
const CUT_SHARE_OF_SEQUENCE: usize = 128;

/// Dropping subtrees makes pages of about so many times the size of a root. Smaller removals share their flush.
const CUT_ROOTS: usize = 8;

/// Refuses a removal, and names a command that removes this kind in parts.
pub(super) fn too_many_removed(kind: Kind) -> Error {
    let (unless, command) = match kind {
        Kind::SortedSet => (" and 24 MiB of so large a sorted set, or keeps as many", "ZREMRANGEBYRANK"),
        Kind::Set => (" of a set, or all", "SPOP and a smaller count"),
        Kind::List | Kind::Hash | Kind::Stream => (" that it has to search for", "LREM and a count"),
    };
    let message = format!(
        "one command removes at most {MAX_REMOVED} members{unless}; nothing was done: remove them in parts, as with \
         {command}"
    );
    Error::new(Code::Err, message).because(Unsupported::MuchWork)
}

/// The changes that remove these members, if there are any.
pub(super) fn removals(removed: Vec<Member>) -> Option<Changes> {
    let removed = Vec::from_iter(removed.into_iter().map(|old| Replacement { old: Some(old), new: None }));
    (!removed.is_empty()).then_some(Changes::Some(removed))
}

/// The same for members that were read from these positions.
pub(super) fn remove_read(
    members: &mut Members<'_>,
    read: Vec<Member>,
    positions: Range<usize>,
) -> Result<Option<Changes>, Error> {
    if read.len() > MAX_REMOVED { remove_at(members, [positions]) } else { Ok(removals(read)) }
}

/// The changes that remove the members at these positions, which ascend.
pub(super) fn remove_at<const N: usize>(
    members: &mut Members<'_>,
    removed: [Range<usize>; N],
) -> Result<Option<Changes>, Error> {
    let removed = Vec::from_iter(removed.into_iter().filter(|positions| !positions.is_empty()));
    let count: usize = removed.iter().map(Range::len).sum();
    if count == 0 {
        return Ok(None);
    }
    let len = members.len();
    let kept = len - count;
    let usual_bytes = members.usual_bytes();
    let (may_cut, prefers_cut) = match members {
        Members::Flat(_) => (false, false),
        Members::Tree(tree, pages) => {
            let sizes = pages.sizes();
            let is_little = count * usual_bytes <= CUT_ROOTS * sizes.root || kept * usual_bytes <= sizes.flat;
            if tree.kind().is_sequence() {
                (true, !is_little && kept > count / CUT_SHARE_OF_SEQUENCE)
            } else {
                let may_cut = len <= MAX_CUT_MEMBERS && tree.bytes() <= MAX_CUT_BYTES;
                (may_cut, may_cut && !is_little && count.min(kept) > len / CUT_SHARE_OF_SORTED_SET)
            }
        }
    };
    if !prefers_cut {
        if count <= kept {
            if let Some(read) = read(members, &removed)? {
                return Ok(removals(read));
            }
        } else if let Some(read) = read(members, &others(&removed, len))? {
            return Ok(Some(Changes::Only(read)));
        }
    }
    if may_cut { Ok(Some(Changes::Cut(Vec::new(), removed))) } else { Err(too_many_removed(members.kind())) }
}

/// The positions below `end` that are in none of these ranges.
fn others(ranges: &[Range<usize>], end: usize) -> Vec<Range<usize>> {
    let mut others = Vec::new();
    let mut next = 0;
    for range in ranges {
        others.push(next..range.start);
        next = range.end;
    }
    others.push(next..end);
    others
}

/// The members at these positions; `None` if they are too many or too large.
fn read(members: &mut Members<'_>, ranges: &[Range<usize>]) -> Result<Option<Vec<Member>>, Error> {
    let count: usize = ranges.iter().map(Range::len).sum();
    let is_too_much = count > MAX_REMOVED || count * members.usual_bytes() > MAX_REPLY_BYTES;
    if is_too_much && matches!(members, Members::Tree(..)) {
        return Ok(None);
    }
    let parts: Option<Vec<Vec<Member>>> =
        all(ranges.iter().map(|positions| members.read(positions.clone())))?;
    Ok(parts.map(|parts| parts.into_iter().flatten().collect()))
}
