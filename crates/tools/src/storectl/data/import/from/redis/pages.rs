//! Limits the memory that the source needs for its replies. Redis builds each reply at once, and keeps those of a
//! pipeline until they are read. That memory counts against its `maxmemory`, so it can make the source evict keys.
//!
//! Small keys are read together, after the source has told their sizes. Larger ones are read page by page.

use super::connection::Command;
use super::reply::Reply;
use thrifty_core::record::MAX_VALUE_BYTES;

/// The memory that the replies of one round trip should take.
pub(super) const PAGE_BYTES: u64 = 2 << 20;

/// The items of a first page, when nothing is known about their size.
pub(super) const FIRST_ITEMS: u64 = 8;

/// The most items in a page of a hash, a set or a sorted set. Redis scans those in the order of their hashes, so the
/// earlier pages are a fair sample of the next one.
pub(super) const MAX_SCANNED_ITEMS: u64 = 1000;

/// The most items in a page of a list or a stream. Large ones may follow small ones, and so many of the largest that
/// the ring stores fit into one reply.
const MAX_ORDERED_ITEMS: u64 = 30;

/// A page has at most so many times the items of the one before it.
const GROWTH: u64 = 4;

/// A page that was too large is asked for again, with so many times fewer items.
const FEWER: u64 = 10;

/// `MEMORY USAGE` measures so many members, or blocks of a list, and guesses the rest. A collection with more than that
/// is larger than [`MAX_SMALL_BYTES`], and measuring all would block the source.
const SAMPLES: u64 = 1 << 15;

/// A larger collection is read by itself.
pub(super) const MAX_SMALL_BYTES: u64 = MAX_VALUE_BYTES as u64;

/// A key of unknown size counts as so many bytes, so that only a few are read together.
pub(super) const UNKNOWN_BYTES: u64 = PAGE_BYTES / 8;

/// Asks for the memory that a key takes in the source.
pub(super) fn size_request(key: &[u8]) -> Command {
    Command::new(&[&"MEMORY", &"USAGE", &key, &"SAMPLES", &SAMPLES.to_string()])
}

/// The bytes in the reply to a request for a size; `None` if the source doesn't tell them.
pub(super) fn size(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Integer(bytes) => u64::try_from(*bytes).ok(),
        _ => None,
    }
}

/// Chooses the number of items in each page of one collection.
pub(super) struct Pager {
    /// The items that the next page should have.
    pub(super) count: u64,
    most: u64,
}

impl Pager {
    /// For a hash, a set or a sorted set.
    pub(super) fn of_scan() -> Self {
        Pager { count: FIRST_ITEMS, most: MAX_SCANNED_ITEMS }
    }

    /// For a list or a stream.
    pub(super) fn of_sequence() -> Self {
        Pager { count: FIRST_ITEMS, most: MAX_ORDERED_ITEMS }
    }

    /// Takes the reply to the request for [`count`](Self::count) items.
    pub(super) fn adapt(&mut self, page: &Reply) {
        self.count = match page {
            Reply::TooLarge => self.count.div_ceil(FEWER),
            page => (self.count * PAGE_BYTES / page.memory()).clamp(1, self.most.min(self.count * GROWTH)),
        };
    }
}
