//! The writes that wait for an owner's disk, and which of them share the next commit.
//!
//! **Small writes overtake large ones.** A transaction, or the renewal of a lease, needs several commits in a row. If
//! each of those also had all large values that wait, a bulk writer would make them time out. So a commit has only as
//! many large writes as the disk takes in a short time. If small writes alone are still much quicker, the two kinds take
//! turns. The order doesn't matter for correctness, because the network may change it, too.
//!
//! **Locks of large values take turns with other large writes.** A lock is stored with the value of its key. The node
//! that admits it can't know that size, so it may let hundreds begin at once. A large put doesn't wait for all of them.
//!
//! **Late writes are dropped.** A write ends as soon as a majority has it. So nothing slows the ring down for one slow
//! owner, and its queue grows. If another owner then fails, each new write would wait behind writes whose clients have
//! long had their answers. A dropped write is like a lost message: a coordinator that still needs it sends it again, and
//! repair brings the others.

use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::collections::VecDeque;
use std::time::Duration;

/// A batch that stores so many bytes is *large*. A commit takes whole batches, so it should have a single write.
pub const LARGE: usize = 32 << 10;

/// A commit takes no more small batches when those have this many bytes, and likewise no more large ones.
const MOST_BYTES: usize = 16 << 20;

/// How long a commit of large writes should take, unless the sync alone takes half of that.
const SHORT: Duration = Duration::from_millis(50);

/// A write may be dropped when it has waited for this long. It is a node's default timeout.
const LATE: Duration = Duration::from_secs(2);

/// A batch of writes. `J` is what the caller needs to carry it out.
#[derive(Debug)]
pub struct Waiting<J> {
    /// What comes back with a commit.
    pub job: J,
    /// The number of its writes.
    pub writes: usize,
    /// See [`Replica::bytes_to_store`](super::Replica::bytes_to_store).
    pub bytes: usize,
    /// Whether it locks a key.
    pub locks: bool,
    /// When it has reached the owner.
    pub arrived: Moment,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Backlog<J> {
    small: Queue<J>,
    /// The large writes without locks, and those with one.
    large: [Queue<J>; 2],
    /// Which of these two goes first in the next commit of large writes.
    turn: usize,
    most_writes: usize,
    /// The last commit, which may be in progress.
    commit: Commit,
    /// The bytes of the large writes in the last commit that had any, and how long it took.
    last_large: (usize, Duration),
    /// How long the last commit took that had at most one large write. A commit can't be made much quicker.
    least: Duration,
    /// How long the last commit without large writes took. It fades, so that it is measured again.
    small_took: Duration,
}

#[derive(Debug)]
struct Queue<J> {
    waiting: VecDeque<Waiting<J>>,
    /// When a commit last took writes from it.
    served: Moment,
}

#[derive(Debug, Default)]
struct Commit {
    began: Moment,
    large_writes: usize,
    large_bytes: usize,
}

impl<J> Backlog<J> {
    /// A commit takes no more batches of one size when it has `most_writes` of them.
    pub fn new(most_writes: usize) -> Self {
        let queue = || Queue { waiting: VecDeque::new(), served: Moment::ZERO };
        let (last_large, (commit, least, small_took)) = ((LARGE, SHORT / 4), Default::default());
        let (small, large) = (queue(), [queue(), queue()]);
        Backlog { small, large, turn: 0, most_writes, commit, last_large, least, small_took }
    }

    /// How many batches wait.
    pub fn waiting(&self) -> usize {
        self.small.waiting.len() + self.large.iter().map(|queue| queue.waiting.len()).sum::<usize>()
    }

    /// Adds a batch.
    pub fn push(&mut self, batch: Waiting<J>) {
        let is_large = batch.bytes >= LARGE && !planted(Mutant::SmallWritesWaitInLine);
        let kind = usize::from(batch.locks && !planted(Mutant::LargeWritesWaitForLocks));
        if is_large { &mut self.large[kind] } else { &mut self.small }.waiting.push_back(batch);
    }

    /// Takes the batches of the next commit, and drops those that are late.
    pub fn begin_commit(&mut self, now: Moment) -> Vec<J> {
        let mut jobs = Vec::new();
        self.small.take((self.most_writes, MOST_BYTES), now, &mut jobs);
        let (large_writes, large_bytes) = match !jobs.is_empty() && self.was_slowed_by_large() {
            true => (0, 0),
            false => self.take_large(now, &mut jobs),
        };
        self.commit = Commit { began: now, large_writes, large_bytes };
        jobs
    }

    /// Moves large batches to `jobs`. Returns how many writes and bytes they have.
    fn take_large(&mut self, now: Moment, jobs: &mut Vec<J>) -> (usize, usize) {
        let (writes, bytes) = (self.most_writes, self.large_bytes());
        let first = self.large[self.turn].take((writes, bytes), now, jobs);
        self.turn = 1 - self.turn;
        let left = (writes.saturating_sub(first.0), bytes.saturating_sub(first.1));
        let second = self.large[self.turn].take(left, now, jobs);
        (first.0 + second.0, first.1 + second.1)
    }

    /// The commit is durable.
    pub fn end_commit(&mut self, now: Moment) {
        let Commit { began, large_writes, large_bytes } = self.commit;
        let took = now.saturating_sub(began);
        if large_writes > 0 {
            (self.last_large, self.small_took) = ((large_bytes, took), self.small_took * 31 / 32);
        } else {
            self.small_took = took;
        }
        if large_writes <= 1 && !planted(Mutant::SlowSyncsIgnored) {
            self.least = took;
        }
    }

    /// Whether the last commit had large writes, and small ones would gain much more from a commit of their own than the
    /// large ones would lose.
    fn was_slowed_by_large(&self) -> bool {
        self.commit.large_writes > 0 && self.last_large.1 >= (SHORT / 2).max(self.small_took * 4)
    }

    /// The bytes of large writes at which the next commit ends.
    fn large_bytes(&self) -> usize {
        let ((bytes, took), wanted) = (self.last_large, SHORT.max(self.least * 2));
        ((bytes as f64 * wanted.div_duration_f64(took)) as usize).clamp(1, MOST_BYTES)
    }
}

impl<J> Queue<J> {
    /// Moves batches to `jobs` until they have so many writes or bytes. Returns how many they have.
    fn take(&mut self, most: (usize, usize), now: Moment, jobs: &mut Vec<J>) -> (usize, usize) {
        let (mut writes, mut bytes) = (0, 0);
        while writes < most.0
            && bytes < most.1
            && let Some(next) = self.waiting.pop_front()
        {
            // An earlier commit must have left it behind. Otherwise a disk whose syncs take seconds would drop the same
            // write each time it is sent.
            let is_late = next.arrived < self.served && now >= next.arrived + LATE;
            if !is_late || planted(Mutant::LateWritesKept) {
                (writes, bytes) = (writes + next.writes, bytes + next.bytes);
                jobs.push(next.job);
            }
        }
        self.served = now;
        (writes, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1_000_000;

    /// A disk that needs so many milliseconds for a sync, and for a megabyte. Each job is its size.
    struct Disk {
        backlog: Backlog<usize>,
        ms: (u64, u64),
        now: Moment,
    }

    fn write(bytes: usize, arrived: Moment) -> Waiting<usize> {
        Waiting { job: bytes, writes: 1, bytes, locks: false, arrived }
    }

    impl Disk {
        fn new(ms: (u64, u64)) -> Self {
            Disk { backlog: Backlog::new(1024), ms, now: Moment::ZERO }
        }

        fn write(&mut self, count: usize, bytes: usize) {
            (0..count).for_each(|_| self.backlog.push(write(bytes, self.now)));
        }

        fn commit(&mut self) -> Vec<usize> {
            let jobs = self.backlog.begin_commit(self.now);
            self.now +=
                Duration::from_millis(self.ms.0 + self.ms.1 * (jobs.iter().sum::<usize>() / MB) as u64);
            self.backlog.end_commit(self.now);
            jobs
        }
    }

    #[test]
    fn small_and_large_writes_take_turns_on_a_slow_disk() {
        let mut disk = Disk::new((2, 200));
        disk.write(5, MB);
        let mut next = || {
            disk.write(1, 1);
            disk.commit()
        };
        assert_eq!([next(), next(), next(), next()], [&[1, MB][..], &[1], &[1, MB], &[1]]);
    }

    #[test]
    fn they_share_each_commit_on_a_fast_disk() {
        let mut disk = Disk::new((1, 1));
        disk.write(100, MB);
        let mut next = || {
            disk.write(1, 1);
            disk.commit().len()
        };
        assert_eq!([next(), next(), next()], [2, 18, 18]);
    }

    #[test]
    fn large_locks_and_writes_take_turns_on_a_slow_disk_and_share_a_commit_on_a_fast_one() {
        let (lock, put) = (MB + 1, MB);
        let commits = |ms| {
            let mut disk = Disk::new(ms);
            (0..3).for_each(|_| disk.backlog.push(Waiting { locks: true, ..write(lock, disk.now) }));
            disk.write(2, put);
            [disk.commit(), disk.commit(), disk.commit()]
        };
        assert_eq!(commits((2, 200)), [&[put][..], &[lock, lock], &[put, lock]]);
        assert_eq!(commits((1, 1)), [&[put][..], &[lock, lock, lock, put], &[]]);
    }

    #[test]
    fn writes_are_not_dropped_only_because_each_sync_takes_seconds() {
        let mut disk = Disk::new((3_000, 0));
        disk.write(1, MB);
        disk.commit();
        for bytes in [MB, 1] {
            disk.backlog.push(write(bytes, Moment::from_millis(1)));
        }
        assert_eq!([disk.commit(), disk.commit()], [[1], [MB]]);
    }
}
