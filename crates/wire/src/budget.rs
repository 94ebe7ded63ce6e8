//! Budgets: limits for the memory of all messages together.
//!
//! One request may be ten thousand times as large as another, so a limit on their number is not enough. The bytes are
//! counted too: while a request arrives, while the node works on it, and while its answer is sent. The core's
//! [accounts] decide who may have how much.

use super::status;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use thrifty_core::accounts::{self, Account, Overdraft, Payer, Purpose, ShareId, Shortage, Ticket};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

type Accounts = accounts::Accounts<oneshot::Sender<()>>;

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

/// The calls of one HTTP/2 connection that may stay open for long, as a number and not in bytes.
#[derive(Clone, Debug)]
pub struct LongCalls(pub Arc<Budget>);

impl LongCalls {
    /// Counts one more, unless that could block the other calls of the connection.
    pub fn take(&self) -> Result<Held, Status> {
        self.0.hold(1).map_err(|_full| {
            status::exhausted(format!(
                "this connection has {} watches, workers and waiting puts, and more would block its other calls: \
                 watch a prefix, or open another connection",
                self.0.most
            ))
        })
    }
}

/// A part of a [`Budget`], until it is dropped.
#[derive(Debug)]
pub struct Held {
    budget: Arc<Budget>,
    bytes: AtomicUsize,
}

/// A part of a [`Budget`] that is being waited for. Dropping it leaves the queue.
#[derive(Debug)]
pub struct Wanted {
    budget: Arc<Budget>,
    ticket: Ticket,
    /// 0 once they were passed on.
    bytes: usize,
    served: oneshot::Receiver<()>,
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
            self.change(|accounts| accounts.transfer(self.id, Payer::Account(account)));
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
        self.change(|accounts| {
            accounts.remove(self.id, bytes);
            if self.held_in(accounts) == 0 {
                self.freed_ms.store(self.created.elapsed().as_millis() as u64, Ordering::Relaxed);
            }
        });
    }

    /// Changes the accounts, and wakes the waiters that this has served.
    #[inline]
    fn change<T>(&self, change: impl FnOnce(&mut Accounts) -> T) -> T {
        let mut accounts = self.accounts.lock();
        let result = change(&mut accounts);
        let served = accounts.take_served();
        drop(accounts);
        // A waiter that has just gone gives its bytes back itself.
        served.into_iter().for_each(|waiter| _ = waiter.send(()));
        result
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

    /// Takes more bytes that another share of its account has reserved, and gives back next. Only its own limit applies.
    pub fn grow_reserved(&self, bytes: usize) -> Result<(), Status> {
        if bytes == 0 || self.budget.held() + bytes > self.budget.most {
            return self.grow(bytes);
        }
        self.grow_beyond(bytes);
        Ok(())
    }

    /// Waits for a separate part of the same budget, in the queue of the accounts.
    pub fn wait_for(&self, bytes: usize) -> Wanted {
        let (budget, (waker, served)) = (self.budget.clone(), oneshot::channel());
        let ticket = budget.change(|accounts| accounts.wait(budget.id, bytes, waker));
        Wanted { budget, ticket, bytes, served }
    }

    /// Takes more bytes as soon as they are free. Fails like [`Held::grow`] if they aren't after this time.
    pub async fn grow_within(&self, bytes: usize, timeout: Duration) -> Result<(), Status> {
        match tokio::time::timeout(timeout, self.wait_for(bytes)).await {
            Ok(part) => self.merge(part),
            Err(_elapsed) => self.grow(bytes)?,
        }
        Ok(())
    }

    /// Takes over the bytes of another part of the same budget.
    pub fn merge(&self, mut part: Held) {
        debug_assert!(Arc::ptr_eq(&self.budget, &part.budget));
        self.bytes.fetch_add(std::mem::take(part.bytes.get_mut()), Ordering::AcqRel);
    }

    /// Takes more bytes for something optional, if there is [plenty](accounts::Accounts::has_plenty). Returns whether
    /// it did.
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

    /// See [`allow_overdraft`](accounts::Accounts::allow_overdraft).
    pub fn allow_overdraft(&self, overdraft: Overdraft) {
        self.budget.accounts.lock().allow_overdraft(self.budget.id, overdraft);
    }

    /// The share of which it is a part.
    pub fn share(&self) -> ShareId {
        self.budget.id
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

    /// A separate part of the same budget that holds nothing yet.
    pub fn empty(&self) -> Held {
        self.budget.nothing()
    }

    /// Takes a separate part of the same budget.
    pub fn another(&self, bytes: usize) -> Result<Held, Status> {
        self.budget.hold(bytes)
    }

    /// Takes a separate part of the same budget, like [`Held::grow_beyond`].
    pub fn another_beyond(&self, bytes: usize) -> Held {
        let held = self.empty();
        held.grow_beyond(bytes);
        held
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.budget.give_back(*self.bytes.get_mut());
    }
}

impl Wanted {
    /// How many bytes it waits for.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Future for Wanted {
    type Output = Held;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Held> {
        // The accounts drop its waker only after they have used it.
        _ = std::task::ready!(Pin::new(&mut self.served).poll(context));
        Poll::Ready(Held { budget: self.budget.clone(), bytes: std::mem::take(&mut self.bytes).into() })
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        if !self.budget.change(|accounts| accounts.cancel(self.ticket)) {
            self.budget.give_back(self.bytes);
        }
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

    #[tokio::test(start_paused = true)]
    async fn a_waiter_gets_memory_at_the_moment_when_it_is_freed_and_keeps_none_if_it_has_gone() {
        let (budget, began, second) = (Budget::new(10), Instant::now(), Duration::from_secs(1));
        let (others, held) = (budget.hold(10).unwrap(), budget.nothing());
        assert!(held.grow_within(1, second).await.is_err());
        let unpolled = held.wait_for(3);
        let frees = async {
            tokio::time::sleep(second).await;
            drop(others);
        };
        tokio::join!(held.grow_within(4, 5 * second), frees).0.unwrap();
        assert_eq!((began.elapsed(), held.bytes(), budget.held()), (2 * second, 4, 7));
        drop((unpolled, held));
        assert!(budget.is_free());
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
