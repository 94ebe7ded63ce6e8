//! Keeps long computations off the threads of the runtime, where they would delay gossip and all other requests.
//!
//! A short request can cause much work, such as one that lists a large set. So a front end estimates the *work* first:
//! the bytes that it will look at or make. Little work is done on the calling task, because changing threads would
//! cost more. The rest waits for one of a few blocking threads.

#![expect(clippy::disallowed_methods, reason = "it divides the real time of threads")]

use crate::store::blocking;
use rustix::time::{ClockId, clock_gettime};
use std::num::NonZero;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The most work that is done on the calling task. For a set of short members, it takes some milliseconds.
pub(super) const INLINE_WORK: usize = 128 << 10;

/// So much work counts as one of the 128 operations after which Tokio lets other tasks run. Less is not counted.
pub(super) const UNIT_OF_WORK: usize = 2 << 10;

/// The work of a key in a request for many. Each is hashed, checked and entered into a few tables.
pub(super) const KEY_WORK: usize = 64;

/// After this time, work of many steps gives its thread to the next in the queue.
pub(super) const SLICE: Duration = Duration::from_millis(5);

pub(super) static THREADS: LazyLock<Threads> = LazyLock::new(|| Threads::new(cores()));

/// Does a computation. `work` is the estimate of its bytes.
pub(super) async fn run<T: Send + 'static>(work: usize, compute: impl FnOnce() -> T + Send + 'static) -> T {
    if work > INLINE_WORK {
        return THREADS.run(compute).await;
    }
    pace(work).await;
    compute()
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

/// A limited number of blocking threads. Computations get them in the order of their arrival.
pub(super) struct Threads {
    pub(super) free: Arc<Semaphore>,
}

impl Threads {
    pub(super) fn new(count: usize) -> Self {
        Threads { free: Arc::new(Semaphore::new(count)) }
    }

    /// Waits for a thread, and computes on it.
    pub(super) async fn run<T: Send + 'static>(&self, compute: impl FnOnce() -> T + Send + 'static) -> T {
        let thread = self.free.clone().acquire_owned().await;
        blocking::run(move || {
            // The computation goes on if its client disconnects, so the permit stays with it.
            let _thread = thread;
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
    async fn a_task_with_many_small_computations_lets_others_run() {
        let at_once = (0..100).map_while(|_| run(INLINE_WORK, || ()).now_or_never()).count();
        assert!((1..=2).contains(&at_once), "{at_once}");
    }
}
