//! The memory that a node gives to the values of requests and transactions.
//!
//! What a transaction needs shows only while it reads its keys. So there are two limits, which apply as it grows:
//!
//! - The transactions that a node leads share a budget. One at a time may be *oversized*, and doesn't count for that. A
//!   further one that doesn't fit aborts, and waits until it is the oversized one. So none waits for memory under locks.
//! - A coordinator refuses a lock or an intent if its holds and its leads together have too much.
//!
//! Neither limit applies to a transaction with few bytes. So groups renew their leases beside the largest ones.
//!
//! The size of a value is not known until it is read. Recent requests give an estimate, but a burst of large values can
//! follow any number of small ones. So the number of requests in progress has a limit, too.

/// A transaction has few bytes if it takes at most this part of the budget.
const FEW_PART: usize = 512;

/// The copies of a hedged read's value: one at each of three owners, and one at the node that has the client.
const HEDGED_COPIES: usize = 4;

/// The limits for the values in progress on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryLimits {
    /// The bytes that its leads share, apart from the oversized one.
    pub budget: usize,
    /// The bytes that its leads and its holds may have together.
    pub total: usize,
    /// How many values of unknown size one class of requests, or one pool of transactions, may read at once.
    pub reads: usize,
}

impl MemoryLimits {
    /// Whether a slow read may also go to other coordinators while so many requests are in progress. Each of these
    /// reads the value, too.
    pub(crate) fn may_hedge(&self, in_progress: usize) -> bool {
        in_progress < self.reads / HEDGED_COPIES
    }

    /// Whether no limit applies to a transaction with so many bytes on this node.
    pub(crate) fn are_few(&self, bytes: usize) -> bool {
        bytes <= self.budget / FEW_PART
    }
}

impl Default for MemoryLimits {
    fn default() -> Self {
        MemoryLimits { budget: 64 << 20, total: 1 << 30, reads: usize::MAX }
    }
}
