//! The sizes of a store's caches and budgets.
//!
//! Each has its full size with [`AMPLE`] memory, and shrinks in proportion to a lower limit. Together they take half
//! of it. The rest is for connections, queues, transactions, and what the allocator has not given back yet.
//!
//! What one request, connection or transaction may use doesn't shrink, because clients rely on it. So a node needs
//! [`ENOUGH`] memory however small its caches are.

use super::limit;
use crate::core::coordinator::MemoryLimits;
use crate::core::record::MAX_VALUE_BYTES;
use crate::core::redis::contents::MAX_GROWTH_BYTES;
use crate::core::transaction::MAX_USED_BYTES;
use std::sync::LazyLock;

/// From this limit on, all shares in bytes have their full size.
const AMPLE: u64 = 2 << 30;

/// With less, the largest transactions can take a node beyond its limit. A machine with 1 GiB has about this much left
/// beside its kernel.
const ENOUGH: u64 = 950 << 20;

/// Below this limit the shares shrink no further. That would slow a node down, and save little.
const SMALLEST: u64 = 256 << 20;

/// The smallest budget for the requests of clients. Two connections can use all of their own in it.
pub(crate) const LEAST_FOR_REQUESTS: usize = 96 << 20;

/// The old and the new values of the largest transaction, and a little for others.
const LEAST_FOR_TRANSACTIONS: usize = 2 * MAX_USED_BYTES + MAX_GROWTH_BYTES + (24 << 20);

/// The memory for each value that a class of requests may read at once. So the largest values take a quarter of it.
const PER_READ: u64 = 4 * MAX_VALUE_BYTES as u64;

/// The most bytes for each use.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Shares {
    /// The requests of all clients and their answers. In full, that is 256 of the largest values.
    pub(crate) requests: usize,
    /// One memtable. An engine has up to four.
    pub(crate) memtable: u64,
    /// The engine's copies of records: in full, about 150,000 of 100 bytes.
    pub(crate) record_cache: u64,
    /// The blocks of tables that are read most often. The kernel's page cache holds more.
    pub(crate) block_cache: u64,
    /// The cache for reads at ONE, unless its size is given.
    pub(crate) read_cache: u64,
    /// The keys that all watches remember: in full, a million short ones.
    pub(crate) watched_keys: usize,
    /// The keys that slow clients have missed. It is apart, so that these clients end only their own watches.
    pub(crate) missed_keys: usize,
    /// The polls that wait here, of the watches of all nodes.
    pub(crate) polls: usize,
    /// The change log: in full, 400,000 changes of short keys.
    pub(crate) change_log: usize,
    /// The values of transactions, and those that are being read. They count among the rest.
    pub(crate) coordinator: MemoryLimits,
}

/// The shares of this process.
pub(crate) fn shares() -> &'static Shares {
    static SHARES: LazyLock<Shares> = LazyLock::new(|| Shares::of(limit().unwrap_or(u64::MAX)));
    &SHARES
}

/// The problem and its remedy, if a node can exceed this limit under load.
pub(crate) fn too_low(limit: u64) -> Option<String> {
    (limit < ENOUGH).then(|| {
        format!(
            "it may use only {} MiB of memory, so the system may kill or throttle it under load: give it at least \
             1 GiB",
            limit >> 20
        )
    })
}

impl Shares {
    fn of(limit: u64) -> Self {
        let share = |full_mib: u64| (full_mib << 20) * limit.clamp(SMALLEST, AMPLE) / AMPLE;
        Shares {
            requests: (share(256) as usize).max(LEAST_FOR_REQUESTS),
            memtable: share(32),
            record_cache: share(32),
            block_cache: share(64),
            read_cache: share(64),
            watched_keys: share(256) as usize,
            missed_keys: share(64) as usize,
            polls: share(128) as usize,
            change_log: share(32) as usize,
            coordinator: MemoryLimits {
                budget: share(64) as usize,
                total: (share(1024) as usize).max(LEAST_FOR_TRANSACTIONS),
                reads: usize::try_from(limit.max(SMALLEST) / PER_READ).unwrap_or(usize::MAX),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn total(limit: u64) -> u64 {
        let it = Shares::of(limit);
        let budgets = it.requests + it.watched_keys + it.missed_keys + it.polls + it.change_log;
        budgets as u64 + 4 * it.memtable + it.record_cache + it.block_cache + it.read_cache
    }

    #[test]
    fn shares_have_a_full_and_a_smallest_size() {
        assert_eq!([AMPLE, u64::MAX].map(total), [1 << 30; 2]);
        assert_eq!(Shares::of(0), Shares::of(SMALLEST));
    }

    #[test]
    fn shares_leave_half_of_any_limit_without_a_warning() {
        for limit in (0..=4096).map(|mib| mib << 20).filter(|limit| too_low(*limit).is_none()) {
            assert!(total(limit) <= limit / 2, "{limit}");
        }
    }
}
