//! Admission: limits how many client requests a node accepts, and how many run at the same time.
//!
//! An overloaded node that runs all its requests at once answers all of them too late. So only a limited number runs,
//! and the limit follows the node's speed. By Little's law, the number of running requests is the throughput times the
//! time that one takes. If most requests take [`LONG`] or more, they wait in some queue inside the node. The limit then
//! becomes the number of requests that end within [`LONG`]. Otherwise it grows step by step up to [`MOST`]. A few slow
//! requests, for example because another node hangs, don't change it.
//!
//! The other requests wait in order, each for half of its timeout, so that the other half is left to run it. A request
//! that waited in vain is refused before anything is done. If [`MOST`] requests have been accepted, new ones are
//! refused at once. Waiting is preferred to refusing: it costs almost nothing, while a refusal costs nearly as much as
//! an answer, and the client may retry at once.

use crate::store::error::StoreError;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The most requests that a node accepts. If it is fast enough, it runs all of them at once.
const MOST: usize = 8192;

/// The lowest limit of running requests, however slow the node is. A few clients have about this many in flight.
const FEWEST: usize = 256;

/// If most requests take this long, the node is overloaded. It is many times the normal duration, and a small part of
/// clients' timeouts.
const LONG: Duration = Duration::from_millis(100);

/// How often the limit is adjusted.
const WINDOW: Duration = Duration::from_millis(100);

/// The limit of running requests, and what was measured in the current window.
#[derive(Debug)]
struct Pace {
    limit: usize,
    /// How many permits there are beyond the limit, because it was lowered. They are removed as requests end.
    excess: usize,
    begun: Instant,
    ended: usize,
    slow: usize,
}

impl Pace {
    fn new(limit: usize, begun: Instant) -> Self {
        Pace { limit, excess: 0, begun, ended: 0, slow: 0 }
    }

    /// Counts a request that has ended. Returns how many permits are free because of it: usually its own.
    fn ended(&mut self, took: Duration, now: Instant) -> usize {
        self.ended += 1;
        self.slow += usize::from(took >= LONG);
        let elapsed = now.saturating_duration_since(self.begun);
        let mut permits = 1;
        if elapsed >= WINDOW {
            let next = self.next(elapsed);
            permits += next.saturating_sub(self.limit);
            self.excess += self.limit.saturating_sub(next);
            *self = Pace { excess: self.excess, ..Pace::new(next, now) };
        }
        let gone = self.excess.min(permits);
        self.excess -= gone;
        permits - gone
    }

    /// The limit for the next window.
    fn next(&self, elapsed: Duration) -> usize {
        let limit = self.limit;
        match self.slow * 2 > self.ended {
            true => {
                let done_in_time = self.ended as f64 * (LONG.as_secs_f64() / elapsed.as_secs_f64());
                (done_in_time as usize).clamp(FEWEST, limit)
            }
            false => (limit + limit / 4).min(MOST),
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(in crate::store) struct Admission {
    admitted: AtomicUsize,
    /// How many requests were refused at once.
    refused: AtomicU64,
    permits: Arc<Semaphore>,
    pace: Mutex<Pace>,
}

fn too_many() -> StoreError {
    StoreError::exhausted("this node is overloaded; nothing was done")
}

impl Admission {
    /// Starts without requests, at the highest limit.
    pub(in crate::store) fn new() -> Arc<Self> {
        Arc::new(Admission {
            admitted: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            permits: Arc::new(Semaphore::new(MOST)),
            pace: Mutex::new(Pace::new(MOST, Instant::now())),
        })
    }

    /// Accepts a request, or refuses it as overloaded.
    pub(in crate::store) fn admit(self: &Arc<Self>) -> Result<Admitted, StoreError> {
        self.admit_all(1).ok_or_else(|| {
            self.refused.fetch_add(1, Ordering::Relaxed);
            too_many()
        })
    }

    /// Accepts all of these requests or none.
    pub(super) fn admit_all(self: &Arc<Self>, count: usize) -> Option<Admitted> {
        let admitted = Admitted { admission: self.clone(), count };
        (self.admitted.fetch_add(count, Ordering::AcqRel) + count <= MOST).then_some(admitted)
    }

    /// Accepts requests and lets them run, if all of them can run at once.
    pub(in crate::store) fn start_all(self: &Arc<Self>, count: usize) -> Option<(Admitted, Running)> {
        let admitted = self.admit_all(count)?;
        let permit = self.permits.clone().try_acquire_many_owned(count as u32).ok();
        Some((admitted, self.running(Some(permit?), count)))
    }

    fn running(self: &Arc<Self>, permit: Option<OwnedSemaphorePermit>, count: usize) -> Running {
        Running { admission: self.clone(), since: Instant::now(), permit, count }
    }

    /// Waits until a request may run, for at most half of its timeout. Then refuses it as overloaded.
    pub(in crate::store) async fn start(self: &Arc<Self>, timeout: Duration) -> Result<Running, StoreError> {
        let permit = match self.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_taken) => {
                let waited = tokio::time::timeout(timeout / 2, self.permits.clone().acquire_owned()).await;
                waited.ok().and_then(Result::ok).ok_or_else(too_many)?
            }
        };
        Ok(self.running(Some(permit), 1))
    }

    /// Lets a request run at once that has waited long enough elsewhere. There may be more of them than permits.
    pub(in crate::store) fn at_once(self: &Arc<Self>) -> Running {
        self.running(self.permits.clone().try_acquire_owned().ok(), 1)
    }

    /// How many requests were refused at once, because too many were in progress.
    pub(in crate::store) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// How many requests have been accepted and have not ended.
    pub(in crate::store) fn in_flight(&self) -> usize {
        self.admitted.load(Ordering::Acquire)
    }
}

/// Accepted requests, until this is dropped.
#[derive(Debug)]
pub(in crate::store) struct Admitted {
    admission: Arc<Admission>,
    count: usize,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.admission.admitted.fetch_sub(self.count, Ordering::AcqRel);
    }
}

/// Running requests, until this is dropped.
#[derive(Debug)]
pub(in crate::store) struct Running {
    admission: Arc<Admission>,
    since: Instant,
    /// One permit for each request; `None` if a request runs without.
    permit: Option<OwnedSemaphorePermit>,
    count: usize,
}

impl Drop for Running {
    fn drop(&mut self) {
        let now = Instant::now();
        let took = now.saturating_duration_since(self.since);
        let mut pace = self.admission.pace.lock().unwrap_or_else(PoisonError::into_inner);
        let free: usize = (0..self.count).map(|_| pace.ended(took, now)).sum();
        let gone = self.count.saturating_sub(free);
        if self.permit.is_none() {
            // It has no permit to give up, so another request will.
            pace.excess += gone;
        }
        drop(pace);
        if let Some(gone) = self.permit.as_mut().and_then(|permit| permit.split(gone)) {
            gone.forget();
        }
        self.admission.permits.add_permits(free.saturating_sub(self.count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// The limit after a window with these requests, given as counts and durations.
    fn next(limit: usize, requests: &[(usize, Duration)]) -> usize {
        let begun = Instant::now();
        let mut pace = Pace::new(limit, begun);
        for (count, took) in requests {
            for _ in 0..*count {
                assert_eq!(pace.ended(*took, begun), 1, "a permit for a permit");
            }
        }
        pace.ended(Duration::ZERO, begun + WINDOW);
        pace.limit
    }

    #[test]
    fn the_limit_is_what_ends_in_time_if_most_requests_are_slow() {
        assert_eq!(next(MOST, &[(999, LONG)]), 1000);
        assert_eq!(next(2000, &[(2999, LONG)]), 2000, "it does not grow while they do");
        assert_eq!(next(MOST, &[(10, LONG)]), FEWEST);
    }

    #[test]
    fn the_limit_grows_again_and_ignores_a_few_slow_requests() {
        assert_eq!(next(1000, &[(10, Duration::ZERO)]), 1250);
        assert_eq!(next(MOST, &[(60, Duration::ZERO), (40, TIMEOUT)]), MOST);
        let mut limit = FEWEST;
        let windows = std::iter::from_fn(|| {
            limit = next(limit, &[]);
            (limit < MOST).then_some(())
        });
        assert!(windows.count() < 20, "two seconds");
    }

    #[test]
    fn places_follow_the_limit_as_requests_end() {
        let begun = Instant::now();
        let mut pace = Pace::new(400, begun);
        assert_eq!(pace.ended(LONG, begun + WINDOW), 0, "the first of 144");
        assert_eq!((1..144).map(|_| pace.ended(LONG, begun + WINDOW)).sum::<usize>(), 0);
        assert_eq!((pace.limit, pace.ended(LONG, begun + WINDOW)), (FEWEST, 1));
        let permits = pace.ended(Duration::ZERO, begun + WINDOW * 2);
        assert_eq!((pace.limit, permits), (FEWEST, 1), "most of them took long");
        let permits = pace.ended(Duration::ZERO, begun + WINDOW * 3);
        assert_eq!((pace.limit, permits), (FEWEST + FEWEST / 4, 1 + FEWEST / 4));
    }

    #[test]
    fn requests_beyond_the_maximum_are_refused_until_one_ends() {
        let admission = Admission::new();
        let mut all: Vec<_> = (0..MOST).map(|_| admission.admit().unwrap()).collect();
        let error = admission.admit().unwrap_err();
        assert!(matches!(error, StoreError::Exhausted(_)), "{error}");
        assert_eq!(admission.in_flight(), MOST);
        all.pop();
        all.push(admission.admit().unwrap());
    }

    #[tokio::test]
    async fn a_request_is_refused_after_half_its_timeout_and_others_get_the_place() {
        let admission = Admission::new();
        let mut all = Vec::new();
        for _ in 0..MOST {
            all.push(admission.start(TIMEOUT).await.unwrap());
        }
        let error = admission.start(Duration::ZERO).await.unwrap_err();
        assert!(matches!(error, StoreError::Exhausted(_)), "{error}");
        let mut waiting = std::pin::pin!(admission.start(TIMEOUT * 30));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        all.pop();
        waiting.await.unwrap();
    }
}
