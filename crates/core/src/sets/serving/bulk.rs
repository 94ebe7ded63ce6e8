//! Small writes overtake large ones.
//!
//! Nothing overtakes in a log, so a write waits for all uncommitted entries before it. A transaction, or the renewal of
//! a lease, needs several commits in a row. A bulk writer would make them time out. So the large writes of a set share
//! a *window*: as many bytes as it commits in a short time. The others wait in front of the log, where small ones pass
//! them.
//!
//! The window follows the time of a commit, like that of TCP.

use crate::mutants::{Mutant, planted};
use std::time::Duration;

/// A write of so many bytes is *large*.
const LARGE: usize = 32 << 10;

/// The smallest window. One large write may always be uncommitted.
const MIN_BYTES: usize = 1 << 20;

/// How long a commit should take, unless the quickest one takes half of that.
const SHORT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct BulkWindow {
    bytes: usize,
    /// The time of a commit that doesn't wait for others. It includes the sync and the round trip.
    quickest: Duration,
    /// Whether the window has held a write back since the last commit. Otherwise it needn't grow.
    is_limiting: bool,
}

/// The bytes with which a write of this size counts.
pub(super) fn bulk_bytes(bytes: usize) -> usize {
    if bytes >= LARGE { bytes } else { 0 }
}

impl BulkWindow {
    pub(super) fn new() -> Self {
        BulkWindow { bytes: MIN_BYTES, quickest: Duration::ZERO, is_limiting: false }
    }

    /// Whether a further large write may begin beside so many uncommitted bytes of others.
    pub(super) fn admits(&mut self, uncommitted: usize) -> bool {
        if planted(Mutant::SmallWritesWaitInLine) {
            return true;
        }
        self.is_limiting = uncommitted >= self.bytes;
        !self.is_limiting
    }

    /// Notes the commit of a large write.
    pub(super) fn committed(&mut self, bytes: usize, took: Duration) {
        self.quickest = if self.bytes == MIN_BYTES { took } else { self.quickest.min(took) };
        if took > SHORT.max(2 * self.quickest) {
            self.bytes = MIN_BYTES.max(self.bytes.saturating_sub(bytes / 2));
        } else if self.is_limiting {
            self.bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::plant;

    const MB: usize = 1 << 20;

    /// The megabytes of each commit, after a while in which a bulk writer has sent as many as a tail of 64 MB takes.
    fn settled(sync_ms: u64, ms_per_mb: u64) -> Vec<usize> {
        let mut window = BulkWindow::new();
        let commit = |_| {
            let count = (0..64).take_while(|count| window.admits(count * MB)).count();
            let took = Duration::from_millis(sync_ms + ms_per_mb * count as u64);
            (0..count).for_each(|_| window.committed(MB, took));
            count
        };
        Vec::from_iter((0..100).map(commit)).split_off(50)
    }

    #[test]
    fn a_small_write_waits_for_about_as_many_large_ones_as_commit_in_a_short_time() {
        let are_few = || settled(1, 10).iter().all(|count| (2..=8).contains(count));
        assert!(are_few(), "{:?}", settled(1, 10));
        plant(Some(Mutant::SmallWritesWaitInLine));
        assert!(!are_few());
    }

    #[test]
    fn a_slow_sync_or_a_far_follower_does_not_keep_the_window_small() {
        assert!(settled(200, 1).iter().all(|count| *count == 64), "{:?}", settled(200, 1));
    }
}
