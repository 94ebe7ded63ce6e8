//! How a store divides its memory.
//!
//! The caches have fixed shares. Requests, watches and transactions borrow from one total, see
//! [`accounts`](thrifty_core::accounts). Each has its full size with [`AMPLE`] memory, and shrinks in proportion to a
//! lower limit. With the queues of a fixed size, they fit into any limit from [`ENOUGH`] on.
//!
//! What one request, connection or transaction may use doesn't shrink, because clients rely on it. So a node needs
//! [`ENOUGH`] memory however small its caches are.

use super::limit;
use std::sync::LazyLock;
use thrifty_core::accounts::MAX_CONNECTION_BYTES;
use thrifty_core::coordinator::MemoryLimits;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::transaction::{MAX_GROWTH_BYTES, MAX_USED_BYTES};

/// From this limit on, all shares in bytes have their full size.
const AMPLE: u64 = 2 << 30;

/// With less, the largest transactions can take a node beyond its limit. A machine with 1 GiB has about this much left
/// beside its kernel.
const ENOUGH: u64 = 950 << 20;

/// Below this limit the shares shrink no further. That would slow a node down, and save little.
const SMALLEST: u64 = 256 << 20;

/// The smallest total. One connection can use all of its own in it.
const LEAST_TOTAL: usize = 10 * MAX_CONNECTION_BYTES;

/// The old and the new values of the largest transaction, and the commands of its connection.
const LARGEST_TRANSACTION: usize = 2 * MAX_USED_BYTES + MAX_GROWTH_BYTES + MAX_CONNECTION_BYTES;

/// Transactions leave this much of the total to other requests.
const LEFT_BY_TRANSACTIONS: usize = 16 << 20;

/// The memory for each value that a class of requests may read at once. So the largest values take a quarter of it.
const PER_READ: u64 = 4 * MAX_VALUE_BYTES as u64;

/// The most bytes for each use.
#[derive(PartialEq, Eq, Debug)]
pub struct Shares {
    /// All requests, watches and transactions.
    pub total: usize,
    /// One memtable. An engine has up to four.
    pub(crate) memtable: u64,
    /// The engine's copies of records: in full, about 150,000 of 100 bytes.
    pub(crate) record_cache: u64,
    /// The blocks of tables that are read most often. The kernel's page cache holds more.
    pub(crate) block_cache: u64,
    /// The cache for reads at ONE, unless its size is given.
    pub read_cache: u64,
    /// The change log: in full, 400,000 changes of short keys.
    pub change_log: usize,
    /// What transactions may take of the total, if nothing else uses that.
    pub coordinator: MemoryLimits,
}

/// The shares of this process.
pub fn shares() -> &'static Shares {
    static SHARES: LazyLock<Shares> = LazyLock::new(|| Shares::of(limit().unwrap_or(u64::MAX)));
    &SHARES
}

/// The problem and its remedy, if a node can exceed this limit under load.
pub fn too_low(limit: u64) -> Option<String> {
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
        let total = (share(1280) as usize).max(LEAST_TOTAL);
        Shares {
            total,
            memtable: share(32),
            record_cache: share(32),
            block_cache: share(64),
            read_cache: share(64),
            change_log: share(32) as usize,
            coordinator: MemoryLimits {
                budget: share(64) as usize,
                total: (total - LEFT_BY_TRANSACTIONS).max(LARGEST_TRANSACTION),
                reads: usize::try_from(limit.max(SMALLEST) / PER_READ).unwrap_or(usize::MAX),
                ..MemoryLimits::default()
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{OPEN_BYTES, PEER_BYTES};
    use super::*;

    /// The logs: 32 MiB for the tails that a node leads, 16 for its buffers, and as much again for the tails that it
    /// follows and for receipts.
    const LOG_BYTES: usize = 96 << 20;

    /// The MiB for caches, for the total, and for queues.
    fn parts(limit: u64) -> [u64; 3] {
        let it = Shares::of(limit);
        let caches =
            4 * it.memtable + it.record_cache + it.block_cache + it.read_cache + it.change_log as u64;
        let total = it.total.max(it.coordinator.total + LEFT_BY_TRANSACTIONS);
        let queues = PEER_BYTES + OPEN_BYTES + LOG_BYTES;
        [caches, total as u64, queues as u64].map(|bytes| bytes.div_ceil(1 << 20))
    }

    /// docs/operate/sizing.md shows these.
    #[test]
    fn shares_have_a_full_and_a_smallest_size() {
        assert_eq!(
            [1, 2, 8].map(|gib| parts(gib << 30)),
            [[160, 640, 176], [320, 1280, 176], [320, 1280, 176]]
        );
        assert_eq!(Shares::of(0), Shares::of(SMALLEST));
    }

    #[test]
    fn parts_fit_into_any_limit_without_a_warning() {
        for mib in (0..=4096).filter(|mib| too_low(mib << 20).is_none()) {
            assert!(parts(mib << 20).iter().sum::<u64>() <= mib, "{mib}");
        }
    }
}
