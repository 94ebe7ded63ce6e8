//! Watches the disk and the engine.
//!
//! If the disk hangs, nothing fails: the node keeps waiting, perhaps forever, and logs an error. If the engine's own
//! threads have died, the node stops, because its writes would never end.

use crate::storage::StorageError;
use crate::store::blocking;
use crate::store::commit::committer::AnyEngine;
use crate::store::commit::free_space::SpaceGuard;
use crate::store::counters::Timings;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::time::Interval;

/// A batch that takes longer is logged. A busy disk takes a small fraction of it.
const LONG: Duration = Duration::from_secs(5);

/// A batch that takes longer is *slow*: its clients notice the wait. It is several syncs of a rotating disk.
const SLOW: Duration = Duration::from_millis(50);

/// Detects that a batch of writes takes too long, and counts how long the disk takes to sync.
pub(in crate::store) struct DiskWatchdog {
    state: Mutex<State>,
    pub(in crate::store) syncs: Timings,
}

/// A slow disk is judged by so many syncs.
const LATEST: usize = 1000;

#[derive(Debug, Default)]
struct State {
    /// When the current batch began.
    since: Option<Instant>,
    /// When the last slow batch ended.
    slow_at: Option<Instant>,
    /// Whether the log says that the disk hangs.
    logged: bool,
    /// How long the latest syncs took.
    latest: VecDeque<Duration>,
}

/// What to log.
#[derive(Debug, PartialEq, Eq)]
enum News {
    Hangs,
    Again,
}

impl State {
    fn look(&mut self, now: Instant) -> Option<News> {
        let hangs = self.since.is_some_and(|since| now.saturating_duration_since(since) >= LONG);
        match (std::mem::replace(&mut self.logged, hangs), hangs) {
            (false, true) => Some(News::Hangs),
            (true, false) => Some(News::Again),
            _ => None,
        }
    }
}

impl DiskWatchdog {
    pub(in crate::store) fn new() -> Self {
        DiskWatchdog { state: Mutex::default(), syncs: Timings::new() }
    }

    /// A batch begins.
    pub(in crate::store) fn begins(&self) {
        self.state().since = Some(Instant::now());
    }

    /// The disk took this long to sync.
    pub(in crate::store) fn synced(&self, took: Duration) {
        self.syncs.count(took);
        let latest = &mut self.state().latest;
        latest.truncate(LATEST - 1);
        latest.push_front(took);
    }

    /// The longest sync of the latest, except for one of 100.
    pub(in crate::store) fn p99(&self) -> Option<Duration> {
        let mut latest: Vec<Duration> = self.state().latest.iter().copied().collect();
        latest.sort_unstable();
        latest.get((latest.len() * 99).div_ceil(100).saturating_sub(1)).copied()
    }

    /// The batch is durable.
    pub(in crate::store) fn ends(&self) {
        let mut state = self.state();
        if state.since.take().is_some_and(|since| since.elapsed() >= SLOW) {
            state.slow_at = Some(Instant::now());
        }
    }

    /// Whether the current batch is slow, or one that has ended within this time.
    pub(in crate::store) fn was_slow_within(&self, time: Duration) -> bool {
        let State { since, slow_at, .. } = *self.state();
        since.is_some_and(|since| since.elapsed() >= SLOW) || slow_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Whether the disk hung at the last look.
    pub(in crate::store) fn hangs(&self) -> bool {
        self.state().logged
    }

    /// Logs once when a batch takes too long, and once when it has ended.
    pub(in crate::store) fn look(&self, room: &SpaceGuard) {
        let folder = room.folder().map(|folder| format!(" ({})", folder.display())).unwrap_or_default();
        match self.state().look(Instant::now()) {
            Some(News::Hangs) => {
                tracing::error!(target: "thrifty::news", "the disk has hung for {} s: writes wait until it responds{folder}", LONG.as_secs())
            }
            Some(News::Again) => crate::news!("the disk responds again: writes continue{folder}"),
            None => {}
        }
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Waits until the engine can't write any more, and returns the error. The check runs on a blocking thread, because a
/// hanging disk may block it, too.
pub(in crate::store) async fn death(engine: &AnyEngine, mut checks: Interval) -> StorageError {
    loop {
        checks.tick().await;
        let engine = engine.clone();
        if let Err(error) = blocking::run(move || engine.check()).await {
            return error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::question::{Answer, Direction, Question, Stretch};
    use crate::core::ring::token::Token;
    use crate::core::testing::{renewed, ring_of};
    use crate::location::SegmentHost;
    use crate::storage::engine::hooked::FaultyEngine;
    use crate::store::commit::testing::{change, put};
    use crate::store::tests::member_with;
    use std::sync::atomic::Ordering;
    use std::sync::{Arc, Barrier};

    #[test]
    fn the_latest_syncs_count() {
        let watchdog = DiskWatchdog::new();
        assert_eq!(watchdog.p99(), None);
        let sync = |ms, times| (0..times).for_each(|_| watchdog.synced(Duration::from_millis(ms)));
        sync(90, 1);
        assert_eq!(watchdog.p99(), Some(Duration::from_millis(90)));
        sync(1, 99);
        assert_eq!(watchdog.p99(), Some(Duration::from_millis(1)));
        sync(70, 2);
        assert_eq!(watchdog.p99(), Some(Duration::from_millis(70)));
        sync(2, LATEST);
        assert_eq!(watchdog.p99(), Some(Duration::from_millis(2)));
    }

    /// The disk hangs during a write, and the installation of a layout waits for that write. One thread serves all
    /// requests, as on a small machine.
    #[tokio::test]
    async fn a_node_with_a_hanging_disk_serves_pages_and_stops_when_its_engine_dies() {
        let ring = ring_of(1, 1, 4);
        let (engine, barrier) = (Arc::new(FaultyEngine::default()), Arc::new(Barrier::new(2)));
        let store = member_with(ring.clone(), engine.clone(), None).await;
        tokio::spawn(store.clone().housekeeping());
        change(&store, "read", put(1, None)).await.unwrap();
        engine.hook.barrier.set(barrier.clone()).unwrap();
        let writer = store.clone();
        let write = tokio::spawn(async move { change(&writer, "written", put(1, None)).await });
        let hangs = barrier.clone();
        blocking::run(move || hangs.wait()).await;
        let (host, next) = (store.clone(), Arc::new(renewed(&ring)));
        // The location's agent installs layouts the same way. The test does not join this thread, because it may hang
        // if the test fails.
        let installing = std::thread::spawn(move || host.install(next).unwrap());
        let stretch = Stretch {
            segment: ring.segments.segment(Token::of(b"read")),
            prefix: "read".into(),
            after: Default::default(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: 100,
        };
        let question = Question::Page { epoch: ring.epoch, stretch, allowance: None };
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let answer = store.owner.clone().answer(store.ring.me, question.clone()).await;
            std::assert_matches!(answer, Answer::Page(page) if page.records.len() == 1);
        }
        assert!(!installing.is_finished() && !write.is_finished());
        engine.hook.dead.store(true, Ordering::Relaxed);
        let why = tokio::time::timeout(Duration::from_secs(10), store.owner.failed()).await.expect("it ends");
        assert!(why.contains("has free space"), "{why}");
        // The runtime can't end while one of its threads waits for the disk.
        std::thread::spawn(move || {
            loop {
                barrier.wait();
            }
        });
    }

    #[test]
    fn a_slow_batch_is_logged_once_and_its_end_once() {
        let (watchdog, start) = (DiskWatchdog::new(), Instant::now());
        let look = |at: Duration| watchdog.state().look(start + at);
        assert_eq!(look(LONG), None, "there is none");
        watchdog.state().since = Some(start);
        assert_eq!(look(LONG / 2), None);
        assert_eq!([look(LONG), look(LONG * 2)], [Some(News::Hangs), None]);
        watchdog.ends();
        assert_eq!([look(LONG * 2), look(LONG * 3)], [Some(News::Again), None]);
        watchdog.state().since = Some(start + LONG * 3);
        assert_eq!(look(LONG * 4), Some(News::Hangs));
    }
}
