//! Budgets: limits for the memory of all messages together.
//!
//! One request may be ten thousand times as large as another, so a limit on their number is not enough. The bytes are
//! counted too: while a request arrives, while the node works on it, and while its answer is sent. The core's
//! [accounts](thrifty_core::accounts) decide who may have how much.

use super::status;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use thrifty_core::accounts::{Account, Accounts, Payer, Purpose, ShareId, Shortage};
use tokio::time::Instant;
use tonic::Status;

/// A number of bytes that several requests share: a whole budget, or a share of one.
#[derive(Debug)]
pub struct Budget {
    /// Those of the whole budget.
    accounts: Arc<Mutex<Accounts>>,
    id: ShareId,
    is_whole: bool,
    most: usize,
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
        Budget::open(Arc::new(Mutex::new(Accounts::new(most))), Payer::Node, most)
    }

    /// A share of this budget, for one connection. It may hold up to `most` bytes, and has no account yet.
    pub fn share(&self, most: usize) -> Arc<Self> {
        Budget::open(self.accounts.clone(), Payer::Anonymous, most)
    }

    /// A share of this budget that is charged to an account, as a part that holds nothing yet.
    pub fn charged_to(&self, account: Account) -> Held {
        Budget::open(self.accounts.clone(), Payer::Account(account), usize::MAX).nothing()
    }

    fn open(accounts: Arc<Mutex<Accounts>>, payer: Payer, most: usize) -> Arc<Self> {
        let is_whole = payer == Payer::Node;
        let id = accounts.lock().open(payer, if is_whole { usize::MAX } else { most });
        Arc::new(Budget {
            accounts,
            id,
            is_whole,
            most,
            freed_ms: AtomicU64::new(0),
            created: Instant::now(),
        })
    }

    /// Charges a share to this account from now on, with all that it holds. A whole budget has no account.
    pub fn charge_to(&self, account: Account) {
        if !self.is_whole {
            self.accounts.lock().transfer(self.id, Payer::Account(account));
        }
    }

    /// The size of the budget.
    pub fn most(&self) -> usize {
        self.most
    }

    /// How many bytes are held now.
    pub fn held(&self) -> usize {
        self.held_in(&self.accounts.lock())
    }

    /// How many bytes of the whole budget the clients hold for this purpose.
    pub fn held_for(&self, purpose: Purpose) -> usize {
        self.accounts.lock().held_for(purpose)
    }

    /// Whether all of it is free.
    pub fn is_free(&self) -> bool {
        self.held() == 0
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

    /// A part that holds nothing yet.
    pub fn nothing(self: &Arc<Self>) -> Held {
        Held { budget: self.clone(), bytes: AtomicUsize::new(0) }
    }

    fn held_in(&self, accounts: &Accounts) -> usize {
        if self.is_whole { accounts.held() } else { accounts.held_by(self.id) }
    }

    fn take(&self, bytes: usize) -> Result<(), Status> {
        // This succeeds even if the budget is exceeded.
        if bytes == 0 {
            return Ok(());
        }
        let mut accounts = self.accounts.lock();
        let Err(shortage) = accounts.check(self.id, bytes) else {
            accounts.add(self.id, bytes);
            return Ok(());
        };
        let total = accounts.total();
        drop(accounts);
        let (whose, limit) = match shortage {
            Shortage::Share => ("of this connection", format!("{} KiB", self.most >> 10)),
            Shortage::Account => ("of this client", "its share of the node's".into()),
            Shortage::Total => ("on this node", format!("{} MiB", total >> 20)),
        };
        Err(status::exhausted(format!(
            "the requests {whose} use all the memory that they may ({limit}); nothing was done"
        )))
    }

    fn give_back(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let mut accounts = self.accounts.lock();
        accounts.remove(self.id, bytes);
        if self.held_in(&accounts) == 0 {
            self.freed_ms.store(self.created.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        self.accounts.lock().close(self.id);
    }
}

impl Held {
    /// Takes more bytes.
    pub fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.budget.take(bytes)?;
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Ok(())
    }

    /// Takes more bytes for something optional, if there is [plenty](Accounts::has_plenty). Returns whether it did.
    pub fn grow_if_plenty(&self, bytes: usize) -> bool {
        bytes == 0 || {
            let has_plenty = self.budget.accounts.lock().has_plenty(self.budget.id, bytes);
            has_plenty && self.grow(bytes).is_ok()
        }
    }

    /// Takes more bytes even if the budget is exceeded, for work that can't be undone. New requests are refused until
    /// they are free again.
    pub fn grow_beyond(&self, bytes: usize) {
        if bytes > 0 {
            self.budget.accounts.lock().add(self.budget.id, bytes);
            self.bytes.fetch_add(bytes, Ordering::AcqRel);
        }
    }

    /// See [`Budget::charge_to`].
    pub fn charge_to(&self, account: Account) {
        self.budget.charge_to(account);
    }

    /// How many bytes it holds.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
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
        let held = self.budget.nothing();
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
        assert_eq!(budget.held(), 1);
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
        assert_eq!([&budget, &one, &other].map(|b| b.held()), [0; 3]);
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
