//! Keeps long computations off the threads of the runtime, where they would delay gossip and all other requests.
//!
//! A short request can cause much work, such as one that lists a large set. So a front end estimates the *work* first:
//! the bytes that it will look at or make. Little work is done on the calling task, because changing threads would
//! cost more. The rest waits for one of a few blocking threads.
//!
//! The work for a request of gRPC or HTTP is bounded by the size of its messages. That of a command of Redis is not, so
//! its client takes turns with the others.

#![expect(clippy::disallowed_methods, reason = "it divides the real time of threads")]

use crate::store::blocking;
use crate::store::weak_map::WeakMap;
use rustix::time::{ClockId, clock_gettime};
use std::num::NonZero;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most work that is done on the calling task. For a set of short members, it takes some milliseconds.
pub(super) const INLINE_WORK: usize = 128 << 10;

/// So much work counts as one of the 128 operations after which Tokio lets other tasks run. Less is not counted.
pub(super) const UNIT_OF_WORK: usize = 2 << 10;

/// The work of a key in a request for many. Each is hashed, checked and entered into a few tables.
pub(super) const KEY_WORK: usize = 64;

/// After this time, work of many steps gives its thread to the next in the queue.
pub(super) const SLICE: Duration = Duration::from_millis(5);

/// The rights to use a blocking thread.
pub(super) static THREADS: LazyLock<Permits> = LazyLock::new(|| Permits::new(cores()));

/// Does a computation. `work` is the estimate of its bytes.
pub(super) async fn run<T: Send + 'static>(work: usize, compute: impl FnOnce() -> T + Send + 'static) -> T {
    if work > INLINE_WORK {
        return THREADS.take_with(None).await.compute(compute).await;
    }
    pace(work).await;
    compute()
}

/// The same within the share of this client.
pub(super) async fn run_for<T: Send + 'static>(
    client: u64,
    work: usize,
    compute: impl FnOnce() -> T + Send + 'static,
) -> T {
    let _share = if work > INLINE_WORK { THREADS.share_of(client).await } else { None };
    run(work, compute).await
}

/// Computes a result for each item, in [slices](SLICE). `work` is that of all items.
pub(super) async fn map<I: Send + 'static, T: Send + 'static>(
    work: usize,
    items: Vec<I>,
    mut compute: impl FnMut(I) -> T + Send + 'static,
) -> Vec<T> {
    let (mut results, mut items) = (Vec::with_capacity(items.len()), items.into_iter());
    while items.len() > 0 {
        let slice = move || {
            let until = Instant::now() + SLICE;
            for item in &mut items {
                results.push(compute(item));
                if work > INLINE_WORK && Instant::now() >= until {
                    break;
                }
            }
            (results, items, compute)
        };
        (results, items, compute) = run(work, slice).await;
    }
    results
}

/// Counts work that this task is about to do itself. Other tasks run first if it has done much since it last waited.
pub(super) async fn pace(work: usize) {
    for _ in 0..work / UNIT_OF_WORK {
        tokio::task::coop::consume_budget().await;
    }
}

/// A limited number of permits, which are given in the order of arrival.
///
/// A client first waits for its own *share*, so it has only a few places in that queue. Another client then waits for a
/// few of its computations, however many it has asked for.
pub(super) struct Permits {
    pub(super) free: Arc<Semaphore>,
    share: usize,
    clients: WeakMap<u64, Semaphore>,
}

/// A part of a client's share. It is `None` for work that is not limited by client.
pub(super) type Share = Option<OwnedSemaphorePermit>;

/// One of some [`Permits`], until it is dropped.
pub(super) struct Permit {
    _own: Option<OwnedSemaphorePermit>,
    _share: Share,
}

impl Permits {
    /// A client that is alone may have all of them.
    pub(super) fn new(count: usize) -> Self {
        Permits::with_share(count, count)
    }

    pub(super) fn with_share(count: usize, share: usize) -> Self {
        Permits { free: Arc::new(Semaphore::new(count)), share, clients: WeakMap::new() }
    }

    /// Waits for a permit for this client.
    pub(super) async fn take(&self, client: u64) -> Permit {
        self.take_with(self.share_of(client).await).await
    }

    /// The first half of that: the wait for the earlier work of the client.
    pub(super) async fn share_of(&self, client: u64) -> Share {
        self.clients.get_or_insert_with(client, || Semaphore::new(self.share)).acquire_owned().await.ok()
    }

    /// The second half: the wait for other clients.
    pub(super) async fn take_with(&self, share: Share) -> Permit {
        Permit { _own: self.free.clone().acquire_owned().await.ok(), _share: share }
    }
}

impl Permit {
    /// Computes on a blocking thread. That goes on if its client disconnects, so the permit stays with it.
    pub(super) async fn compute<T: Send + 'static>(self, compute: impl FnOnce() -> T + Send + 'static) -> T {
        blocking::run(move || {
            let _permit = self;
            compute()
        })
        .await
    }
}

/// The number of processors that this process may use.
pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// The processor time that this thread has used.
pub(super) fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn only_little_work_is_done_on_the_calling_thread() {
        let here = std::thread::current().id();
        let is_here = move |number| (number, std::thread::current().id() == here);
        assert_eq!(map(INLINE_WORK, vec![1, 2], is_here).await, [(1, true), (2, true)]);
        assert_eq!(map(INLINE_WORK + 1, vec![1, 2], is_here).await, [(1, false), (2, false)]);
    }

    #[tokio::test]
    async fn a_client_waits_for_one_turn_of_another_however_many_that_wants() {
        let permits = Permits::new(1);
        let running = permits.take(1).await;
        let mut waiting = Vec::from_iter([1, 1, 1, 2].map(|client| Box::pin(permits.take(client))));
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(running);
        let has_turn = Vec::from_iter(waiting.iter_mut().map(|turn| turn.now_or_never().is_some()));
        assert_eq!(has_turn, [false, false, false, true]);
    }

    #[tokio::test]
    async fn a_task_with_many_small_computations_lets_others_run() {
        let at_once = (0..100).map_while(|_| run(INLINE_WORK, || ()).now_or_never()).count();
        assert!((1..=2).contains(&at_once), "{at_once}");
    }
}
