//! The memory that a node gives to the values of requests and transactions.
//!
//! What a transaction needs shows only while it reads its keys. So there are two limits, which apply as it grows:
//!
//! - The transactions that a node orchestrates share a budget. One at a time may be *oversized*, and doesn't count for
//!   that. A further one that doesn't fit aborts, and waits until it is the oversized one. So none waits for memory
//!   under locks.
//! - A leader refuses a lock or an intent if its holds and its workflows together have too much. The transaction
//!   aborts, and that leader answers its abort only when the memory is free.
//!
//! Neither limit applies to a transaction with few bytes. So groups renew their leases beside the largest ones.
//!
//! The size of a value is not known until it is read. Recent requests give an estimate, but a burst of large values can
//! follow any number of small ones. A plain read therefore has an [allowance](crate::coordinator::Request::allowance).
//! A lock always returns the whole value, so the number of conditional writes and transactions has a limit instead.

/// Any read may return a value of this size. That needs 32 MiB for all the reads that a node runs at once.
pub const LEAST_ALLOWANCE: u32 = 16 << 10;

/// A transaction has few bytes if it takes at most this part of the budget.
const FEW_PART: usize = 512;

/// The limits for the values in progress on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryLimits {
    /// The bytes that its workflows share, apart from the oversized one.
    pub budget: usize,
    /// The bytes that its workflows and its holds may have together.
    pub total: usize,
    /// How many values of unknown size one class of requests, or one pool of transactions, may read at once.
    pub reads: usize,
    /// The smallest allowance that it chooses.
    pub least_allowance: u32,
}

impl MemoryLimits {
    /// Whether no limit applies to a transaction with so many bytes on this node.
    pub(crate) fn are_few(&self, bytes: usize) -> bool {
        bytes <= self.budget / FEW_PART
    }
}

impl Default for MemoryLimits {
    fn default() -> Self {
        MemoryLimits { budget: 64 << 20, total: 1 << 30, reads: usize::MAX, least_allowance: LEAST_ALLOWANCE }
    }
}
