//! Budgets: limits for the memory of all messages together.
//!
//! One request may be ten thousand times as large as another, so a limit on their number is not enough. The bytes are
//! counted too: while a request arrives, while the node works on it, and while its answer is sent.

use super::status;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// A number of bytes that several requests share.
#[derive(Debug)]
pub struct Budget {
    most: usize,
    held: AtomicUsize,
    /// The budget of which this is a share.
    whole: Option<Arc<Budget>>,
    /// When all of it was free again for the last time, in milliseconds since `created`.
    freed_ms: AtomicU64,
    created: Instant,
}

/// A part of a [`Budget`], until it is dropped.
#[derive(Debug)]
pub struct Held {
    budget: Arc<Budget>,
    bytes: AtomicUsize,
}

impl Budget {
    /// A budget of `most` bytes, all of them free.
    pub fn new(most: usize) -> Arc<Self> {
        Budget::of(most, None)
    }

    /// A share of this budget, for one connection. It may hold up to `most` bytes.
    pub fn share(self: &Arc<Self>, most: usize) -> Arc<Self> {
        Budget::of(most, Some(self.clone()))
    }

    fn of(most: usize, whole: Option<Arc<Budget>>) -> Arc<Self> {
        let (held, freed_ms) = (AtomicUsize::new(0), AtomicU64::new(0));
        Arc::new(Budget { most, held, whole, freed_ms, created: Instant::now() })
    }

    /// The size of the budget.
    pub fn most(&self) -> usize {
        self.most
    }

    /// How many bytes are held now.
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Whether all of it is free.
    pub fn is_free(&self) -> bool {
        self.held.load(Ordering::Acquire) == 0
    }

    /// How long all of it has been free; `None` if some of it is held.
    pub fn idle(&self) -> Option<Duration> {
        let freed = Duration::from_millis(self.freed_ms.load(Ordering::Relaxed));
        self.is_free().then(|| self.created.elapsed().saturating_sub(freed))
    }

    /// Takes some bytes. Fails with `RESOURCE_EXHAUSTED` if fewer are left.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Result<Held, Status> {
        self.take(bytes)?;
        Ok(Held { budget: self.clone(), bytes: AtomicUsize::new(bytes) })
    }

    fn take(&self, bytes: usize) -> Result<(), Status> {
        match &self.whole {
            // This succeeds even if the budget is exceeded.
            _ if bytes == 0 => Ok(()),
            None => self.take_beside(0, bytes),
            Some(whole) => {
                let before = self.held.fetch_add(bytes, Ordering::AcqRel);
                let taken = match before.saturating_add(bytes) > self.most {
                    true => Err(status::exhausted(format!(
                        "the requests of this connection use all the memory that they may ({} KiB); nothing was done",
                        self.most >> 10
                    ))),
                    false => whole.take_beside(before, bytes),
                };
                if taken.is_err() {
                    self.held.fetch_sub(bytes, Ordering::AcqRel);
                }
                taken
            }
        }
    }

    /// Takes so many bytes of the whole for a share that already holds `before`. No share may hold more than what is
    /// left for the others. So even if some shares hold as much as they can, there is something left for the next one.
    fn take_beside(&self, before: usize, bytes: usize) -> Result<(), Status> {
        let held = self.held.fetch_add(bytes, Ordering::AcqRel);
        if before.saturating_add(bytes) > self.most.saturating_sub(held) {
            self.held.fetch_sub(bytes, Ordering::AcqRel);
            return Err(status::exhausted(format!(
                "the requests on this node use all the memory that they may ({} MiB); nothing was done",
                self.most >> 20
            )));
        }
        Ok(())
    }

    fn give_back(&self, bytes: usize) {
        if bytes > 0 && self.held.fetch_sub(bytes, Ordering::AcqRel) == bytes {
            self.freed_ms.store(self.created.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
        if let Some(whole) = &self.whole {
            whole.give_back(bytes);
        }
    }
}

impl Held {
    /// Takes more bytes.
    pub fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.budget.take(bytes)?;
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Ok(())
    }

    /// Takes more bytes even if the budget is exceeded, for work that can't be undone. New requests are refused until
    /// they are free again.
    pub fn grow_beyond(&self, bytes: usize) {
        for budget in std::iter::once(&self.budget).chain(&self.budget.whole) {
            budget.held.fetch_add(bytes, Ordering::AcqRel);
        }
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// How many bytes it holds.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Takes over what another part of the same budget holds.
    pub fn absorb(&self, mut other: Held) {
        self.bytes.fetch_add(std::mem::take(other.bytes.get_mut()), Ordering::AcqRel);
    }

    /// Holds this many bytes from now on, even if the budget is exceeded.
    pub fn resize(&self, bytes: usize) {
        let before = self.bytes();
        if bytes > before {
            self.grow_beyond(bytes - before);
        } else {
            self.bytes.fetch_sub(before - bytes, Ordering::AcqRel);
            self.budget.give_back(before - bytes);
        }
    }

    /// Takes a separate part of the same budget.
    pub fn another(&self, bytes: usize) -> Result<Held, Status> {
        self.budget.hold(bytes)
    }

    /// Takes a separate part of the same budget, like [`Held::grow_beyond`].
    pub fn another_beyond(&self, bytes: usize) -> Held {
        let held = Held { budget: self.budget.clone(), bytes: AtomicUsize::new(0) };
        held.grow_beyond(bytes);
        held
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.budget.give_back(*self.bytes.get_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn a_budget_is_never_exceeded_and_all_of_it_is_given_back() {
        let budget = Budget::new(10);
        let held = budget.hold(6).unwrap();
        held.grow(3).unwrap();
        let status = held.grow(2).unwrap_err();
        assert_eq!((status.code(), status::nothing_done(&status)), (Code::ResourceExhausted, true));
        assert!(budget.hold(2).is_err());
        let _rest = budget.hold(1).unwrap();
        drop(held);
        drop(budget.hold(9).unwrap());
        assert_eq!(budget.held.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn a_share_is_limited_and_leaves_the_rest_to_others() {
        let budget = Budget::new(10);
        let (one, other) = (budget.share(6), budget.share(6));
        let held = one.hold(6).unwrap();
        assert!(held.grow(1).is_err(), "its share");
        let rest = other.hold(4).unwrap();
        assert!(rest.grow(1).is_err(), "all there is");
        drop(held);
        rest.grow(2).unwrap();
        drop(rest);
        drop(one.hold(6).unwrap());
        assert_eq!([&budget, &one, &other].map(|b| b.held.load(Ordering::SeqCst)), [0; 3]);
    }

    #[test]
    fn an_exceeded_budget_refuses_others_until_the_bytes_are_given_back() {
        let budget = Budget::new(10);
        let share = budget.share(5);
        let held = share.hold(4).unwrap();
        held.grow_beyond(20);
        assert!(share.hold(1).is_err() && budget.hold(1).is_err());
        drop(held);
        assert!(share.is_free() && budget.is_free());
    }

    #[tokio::test(start_paused = true)]
    async fn a_budget_is_idle_since_all_of_it_was_given_back() {
        let (budget, second) = (Budget::new(10), Duration::from_secs(1));
        tokio::time::advance(second).await;
        assert_eq!(budget.idle(), Some(second));
        let (held, _nothing) = (budget.hold(3).unwrap(), budget.hold(0).unwrap());
        tokio::time::advance(second).await;
        assert_eq!(budget.idle(), None);
        drop(held);
        tokio::time::advance(second).await;
        assert_eq!(budget.idle(), Some(second));
    }

    #[test]
    fn greedy_shares_leave_something_for_the_next_one() {
        let budget = Budget::new(900);
        let greedy: Vec<_> = (0..8).map(|_| budget.share(500).hold(0).unwrap()).collect();
        for _ in 0..500 {
            greedy.iter().for_each(|held| _ = held.grow(1));
        }
        assert!(greedy.iter().all(|held| held.grow(1).is_err()), "they have as much as they can");
        budget.share(500).hold(90).unwrap();
    }
}
