//! Small writes overtake large ones.
//!
//! Nothing overtakes in a log, so a write waits for all uncommitted entries before it. A transaction, or the renewal of
//! a lease, needs several commits in a row. A bulk writer would make them time out. So the large writes of a set share
//! a *window*: as many bytes as it commits in a short time. The others wait in front of the log, where small ones pass
//! them.
//!
//! The window follows the time of a commit, like that of TCP.

use crate::log::{Position, Status};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::collections::VecDeque;
use std::time::Duration;

/// The smallest *large* write, and the smallest window. So one large write may always be uncommitted.
const LARGE: usize = 32 << 10;

/// A commit may always take this long.
const SHORT: Duration = Duration::from_millis(50);

/// It may also take this multiple of the quickest one. A disk that needs twice as long for two writes gains nothing.
const SLOWDOWN: f64 = 1.9;

/// The time of an older commit says nothing about the next one.
const RECENT: Duration = Duration::from_secs(1);

/// A refusal needs time to reach the origin of its write. But an earlier one would only bring the write back sooner.
const REFUSAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct BulkWindow {
    bytes: usize,
    /// The time of a commit that doesn't wait for others. It includes the sync and the round trip.
    quickest: Duration,
    /// The time that the last commits took, and when the last one ended. One slow commit only doubles it.
    usual: Option<(Duration, Moment)>,
    /// Whether the window has held a write back since the last commit. Otherwise it needn't grow.
    is_limiting: bool,
    /// The entry, the size and the beginning of each large write that is not committed. Its call may have ended.
    uncommitted: VecDeque<(Position, usize, Moment)>,
    uncommitted_bytes: usize,
}

/// The bytes with which a write of this size counts.
pub(super) fn bulk_bytes(bytes: usize) -> usize {
    if bytes >= LARGE { bytes } else { 0 }
}

impl BulkWindow {
    pub(super) fn new() -> Self {
        BulkWindow {
            bytes: LARGE,
            quickest: Duration::ZERO,
            usual: None,
            is_limiting: false,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
        }
    }

    /// Whether a further large write may begin.
    pub(super) fn admits(&mut self) -> bool {
        if planted(Mutant::SmallWritesWaitInLine) {
            return true;
        }
        self.is_limiting = self.uncommitted_bytes >= self.bytes;
        !self.is_limiting
    }

    /// Whether a large write would probably miss this deadline. Its outcome would then be unknown.
    pub(super) fn is_too_late(&self, deadline: Moment, now: Moment) -> bool {
        self.usual.is_some_and(|(took, at)| now < at + RECENT && deadline < now + 2 * took)
    }

    /// Whether such a write should wait no longer.
    pub(super) fn refuses(&self, deadline: Moment, now: Moment) -> bool {
        self.is_too_late(deadline, now) && deadline < now + REFUSAL
    }

    /// Notes a large write in the entry at this position.
    pub(super) fn add(&mut self, position: Position, bytes: usize, now: Moment) {
        self.uncommitted.push_back((position, bytes, now));
        self.uncommitted_bytes += bytes;
    }

    /// Removes the writes whose entries are no longer pending.
    pub(super) fn advance(&mut self, status: impl Fn(Position) -> Status, now: Moment) {
        let most = self.usual.map_or(Duration::MAX, |(took, _)| SHORT.max(2 * took));
        while let Some((position, bytes, began)) =
            self.uncommitted.pop_front_if(|(position, ..)| status(*position) != Status::Pending)
        {
            self.uncommitted_bytes -= bytes;
            if status(position) == Status::Done {
                let took = now.saturating_sub(began);
                self.usual = Some((took.min(most), now));
                self.committed(bytes, took);
            }
        }
    }

    fn committed(&mut self, bytes: usize, took: Duration) {
        self.quickest = if self.bytes == LARGE { took } else { self.quickest.min(took) };
        if took > SHORT.max(self.quickest.mul_f64(SLOWDOWN)) {
            self.bytes = LARGE.max(self.bytes.saturating_sub(bytes / 2));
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
            let mut count = 0;
            while count < 64 && window.admits() {
                window.add(Position::default(), MB, Moment::ZERO);
                count += 1;
            }
            window.advance(|_| Status::Done, Duration::from_millis(sync_ms + ms_per_mb * count as u64));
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
    fn only_lasting_slowness_holds_back_a_write_with_little_time() {
        let (mut window, mut now) = (BulkWindow::new(), Moment::ZERO);
        let mut is_too_late_after = |ms| {
            window.add(Position::default(), MB, now);
            now += Duration::from_millis(ms);
            window.advance(|_| Status::Done, now);
            let deadline = now + RECENT + Duration::from_millis(100);
            assert!(!window.is_too_late(deadline, now + RECENT));
            window.is_too_late(deadline, now)
        };
        let commits = [5, 900, 900, 900, 900, 900, 5];
        assert_eq!(commits.map(&mut is_too_late_after), [false, false, false, false, false, true, false]);
    }

    #[test]
    fn a_slow_sync_or_a_far_follower_does_not_keep_the_window_small() {
        assert!(settled(200, 1).iter().all(|count| *count == 64), "{:?}", settled(200, 1));
    }
}
