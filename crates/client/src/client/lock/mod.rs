//! Locks: keys that one client holds at a time.
//!
//! The holder stores a random id under the key, on the condition that the key has no value. This value expires, unless
//! the holder renews it in time. So a holder that dies blocks the others only for a while. The clients for Python and
//! Node do the same.
//!
//! **A lock can't stop its holder.** A process may be suspended, and go on after its lock has expired, before it
//! notices the loss. So write the keys that it protects with [`Lock::put`], or with the condition [`Lock::held`]. To
//! protect another service, send the [token](Lock::token) with every request to it. That service must refuse a token
//! that is lower than one that it has seen.

mod claim;
mod keeper;
mod semaphore;
mod value;

use super::calls::Op;
use super::{Client, ClientError, Found, KeyCondition, PutOptions, TransactError, Transaction, Written};
use bytes::Bytes;
use claim::{Claim, Patience, Position};
use keeper::Keeper;
use semaphore::Semaphore;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::store::GetRequest;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

pub use value::LockMarker;

/// The shortest time to live of a lock. A holder needs some time to renew it.
const LEAST_TTL: Duration = Duration::from_millis(500);

/// The most holders of a semaphore. Its first waiter has a request for each.
const MOST_HOLDERS: usize = 100;

/// How long a program that is stopped waits for its last requests. What it has got then stays until it expires.
const GIVE_UP_WITHIN: Duration = Duration::from_secs(3);

/// A lock that this client holds. It renews itself until it is dropped or released.
#[derive(Debug)]
pub struct Lock {
    client: Arc<Client>,
    key: Bytes,
    value: Bytes,
    token: u64,
    /// When it expires, unless it is renewed.
    until: watch::Receiver<Instant>,
    release: oneshot::Sender<Ttl>,
    keeper: JoinHandle<Result<(), ClientError>>,
}

/// The holder of a lock.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockHolder {
    /// The text that the holder gave; may be empty.
    pub text: String,
    /// When the lock expires unless it is renewed, in milliseconds since 1970.
    pub expires_at_ms: u64,
}

/// Options of [`Client::lock_with`]. By default it waits without a limit for a lock with one holder and no text.
#[derive(Clone, Debug, Default)]
pub struct LockOptions {
    text: String,
    holders: Option<usize>,
    wait: Option<Duration>,
}

impl LockOptions {
    /// A text that tells others [who holds the lock](Client::lock_holder).
    #[must_use]
    pub fn text(self, text: impl Into<String>) -> Self {
        LockOptions { text: text.into(), ..self }
    }

    /// Makes it a semaphore, which up to 100 clients may hold at once. It consists of the locks `KEY`, `KEY#2`, `KEY#3`
    /// and so on, and its waiters queue for `KEY#queue`. Tokens grow only among the holders of one of these locks.
    /// A caller takes a free one at once if nobody waits, and before it gives up.
    #[must_use]
    pub fn holders(self, holders: usize) -> Self {
        LockOptions { holders: Some(holders), ..self }
    }

    /// The longest time to wait. With zero, it takes the lock only if that is free.
    #[must_use]
    pub fn wait(self, wait: Duration) -> Self {
        LockOptions { wait: Some(wait), ..self }
    }
}

impl Client {
    /// Waits for this lock, and takes it. Clients get it in the order of their arrival. If the holder dies, its lock ends
    /// after `ttl`, which should be much longer than the clocks of the nodes differ. Half a second is the least.
    ///
    /// Once it has found the lock held, it also waits while the ring is unavailable. Dropping the future leaves the queue.
    pub async fn lock(self: &Arc<Self>, key: impl Into<Bytes>, ttl: Ttl) -> Result<Lock, ClientError> {
        self.lock_with_text(key, ttl, "").await
    }

    /// Like [`lock`](Client::lock), with a text that tells others [who holds it](Client::lock_holder).
    pub async fn lock_with_text(
        self: &Arc<Self>,
        key: impl Into<Bytes>,
        ttl: Ttl,
        text: &str,
    ) -> Result<Lock, ClientError> {
        let taken = self.lock_with(key, ttl, LockOptions::default().text(text)).await?;
        taken.ok_or(ClientError::ConditionNotMet(None))
    }

    /// Like [`lock`](Client::lock), with options. Returns `None` if the lock was not free in time, and an error if the ring
    /// is unavailable at the end of that time.
    pub async fn lock_with(
        self: &Arc<Self>,
        key: impl Into<Bytes>,
        ttl: Ttl,
        options: LockOptions,
    ) -> Result<Option<Lock>, ClientError> {
        self.lock_unless(key.into(), ttl, options, std::future::pending()).await
    }

    /// The same, but it gives up at `stop`, and waits until it has released what it got. A program may end then.
    #[doc(hidden)]
    pub async fn lock_unless(
        self: &Arc<Self>,
        key: Bytes,
        ttl: Ttl,
        LockOptions { text, holders, wait }: LockOptions,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, ClientError> {
        if Duration::from_millis(ttl.as_ms()) < LEAST_TTL {
            return Err(ClientError::Invalid(format!("a lock lasts at least {LEAST_TTL:?}, not {ttl}")));
        }
        let patience = match wait {
            Some(Duration::ZERO) => Patience::None,
            Some(wait) if wait < Ttl::MOST => Patience::Until(Instant::now() + wait),
            _ => Patience::Unlimited,
        };
        let (waits, caller) = watch::channel(());
        let claim = Claim { client: self.clone(), key, ttl, text, patience, caller };
        // A task of its own can give the lock back after this future was dropped.
        let mut task = match holders.unwrap_or(1) {
            1 => tokio::spawn(async { Ok(claim.take(Position::None).await?.map(Lock::new)) }),
            holders @ 2..=MOST_HOLDERS => tokio::spawn(Semaphore::new(claim, holders).take()),
            holders => {
                return Err(ClientError::Invalid(format!(
                    "a lock has 1 to {MOST_HOLDERS} holders, not {holders}"
                )));
            }
        };
        tokio::select! {
            biased;
            () = stop => drop(waits),
            taken = &mut task => {
                return taken.map_err(|_ended| ClientError::OutcomeUnknown("the runtime is shutting down".into()))?;
            }
        }
        let released = async {
            if let Ok(Ok(Some(lock))) = task.await {
                lock.release().await;
            }
        };
        _ = timeout(GIVE_UP_WITHIN, released).await;
        Ok(None)
    }

    /// Takes this lock, like [`lock`](Client::lock), but returns `None` if another client holds it.
    pub async fn try_lock(
        self: &Arc<Self>,
        key: impl Into<Bytes>,
        ttl: Ttl,
    ) -> Result<Option<Lock>, ClientError> {
        self.try_lock_with_text(key, ttl, "").await
    }

    /// Like [`try_lock`](Client::try_lock), with a text that tells others [who holds it](Client::lock_holder).
    pub async fn try_lock_with_text(
        self: &Arc<Self>,
        key: impl Into<Bytes>,
        ttl: Ttl,
        text: &str,
    ) -> Result<Option<Lock>, ClientError> {
        self.lock_with(key, ttl, LockOptions::default().text(text).wait(Duration::ZERO)).await
    }

    /// The holder of this lock; `None` if it is free.
    pub async fn lock_holder(&self, key: impl Into<Bytes>) -> Result<Option<LockHolder>, ClientError> {
        let key = key.into();
        self.newest(key.clone())
            .await?
            .map(|found| LockHolder::of(&found).ok_or_else(|| no_lock(&key)))
            .transpose()
    }

    /// The holder of a key with the content type of a lock, and the number of its waiters if its coordinator knows.
    #[doc(hidden)]
    pub async fn inspect_lock(&self, key: Bytes) -> Result<Option<(LockHolder, Option<u32>)>, ClientError> {
        let Some((found, waiters)) = self.newest_with_waiters(&key).await? else { return Ok(None) };
        if found.content_type != value::CONTENT_TYPE {
            return Ok(None);
        }
        Ok(LockHolder::of(&found).map(|holder| (holder, waiters)))
    }

    /// The newest value of a key, and the number of its waiters if its coordinator keeps queues.
    async fn newest_with_waiters(&self, key: &Bytes) -> Result<Option<(Found, Option<u32>)>, ClientError> {
        let get = GetRequest { key: key.clone(), count_waiters: true, ..GetRequest::default() };
        let response = self.call(key, Op::Read, get).await;
        let waiters = response.as_ref().ok().and_then(|response| response.waiters);
        Ok(self.got(response)?.map(|found| (found, waiters)))
    }

    /// Replaces the value of a lock by a marker with the same expiry, so that its holder loses it and nobody else gets it
    /// yet. Returns that holder; `None` if the lock is free. `now_ms` is the ring's time. With `force`, the value needs
    /// only the form of a lock, and not its content type.
    #[doc(hidden)]
    pub async fn break_lock(
        &self,
        key: Bytes,
        now_ms: u64,
        force: bool,
    ) -> Result<Option<LockHolder>, ClientError> {
        let (deadline, mut meant) = (Instant::now() + self.config.timeout, None);
        loop {
            let Some(found) = self.newest(key.clone()).await? else { return Ok(None) };
            let marker = LockMarker::of(&found.value, found.expires_at_ms, now_ms);
            let (holder, marker) = LockHolder::of(&found).zip(marker).ok_or_else(|| {
                let key = key.escape_ascii();
                ClientError::Refused(format!(
                    "\"{key}\" is no lock, whose value would expire and begin with 32 hex digits; nothing was done"
                ))
            })?;
            if found.content_type != value::CONTENT_TYPE && !force {
                return Err(lacks_content_type(&key));
            }
            if *meant.get_or_insert_with(|| marker.value.clone()) != marker.value {
                let why = "the lock has just gone to another holder: look at it again; nothing was done";
                return Err(ClientError::Refused(why.into()));
            }
            let options = PutOptions {
                ttl: Some(marker.ttl),
                content_type: value::CONTENT_TYPE.into(),
                condition: Some(Condition::Version(found.version)),
                ..PutOptions::default()
            };
            match self.put_with(key.clone(), marker.value, options).await {
                // Its holder has renewed it.
                Err(ClientError::ConditionNotMet(_)) if Instant::now() < deadline => {}
                ended => return ended.map(|_| Some(holder)),
            }
        }
    }
}

impl LockHolder {
    /// `None` for a value that never expires.
    fn of(found: &Found) -> Option<Self> {
        let text = String::from_utf8_lossy(value::text(&found.value).unwrap_or_default()).into_owned();
        Some(LockHolder { text, expires_at_ms: found.expires_at_ms? })
    }
}

fn no_lock(key: &[u8]) -> ClientError {
    let key = key.escape_ascii();
    ClientError::Refused(format!(
        "\"{key}\" has a value that never expires, so it is no lock: choose another name"
    ))
}

fn lacks_content_type(key: &[u8]) -> ClientError {
    let key = key.escape_ascii();
    ClientError::Refused(format!(
        "\"{key}\" is no lock, because its content type is not {}; nothing was done. If a client up to version 0.7.0 \
         holds it as a lock, add --force",
        value::CONTENT_TYPE
    ))
}

impl Lock {
    fn new(keeper: Keeper) -> Self {
        Lock::released_after(keeper, std::future::ready(()))
    }

    /// A lock whose release waits for `cleanup`. It is renewed meanwhile.
    fn released_after(keeper: Keeper, cleanup: impl Future<Output = ()> + Send + 'static) -> Self {
        let (renewed, until) = watch::channel(keeper.until);
        let (release, is_released) = oneshot::channel();
        let released = async {
            let stays = is_released.await.ok();
            cleanup.await;
            stays
        };
        Lock {
            client: keeper.client.clone(),
            key: keeper.key.clone(),
            value: keeper.value.clone(),
            token: keeper.version.hlc,
            until,
            release,
            keeper: tokio::spawn(keeper.keep(released, renewed)),
        }
    }

    /// The fencing token: each holder of a lock has a higher one than all before it.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether this client still holds the lock, as far as it knows.
    pub fn is_held(&self) -> bool {
        Instant::now() < *self.until.borrow()
    }

    /// The condition that this client still holds the lock, for a transaction. Unlike [`is_held`](Lock::is_held), it
    /// is checked at the moment of the writes.
    pub fn held(&self) -> KeyCondition {
        // Renewals change the version, but not the value.
        KeyCondition::value(self.key.clone(), self.value.clone())
    }

    /// Its key. That of a semaphore is the one of its locks that this client holds.
    #[doc(hidden)]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The value of the lock's key.
    #[doc(hidden)]
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Stores a value under a key if this client still holds the lock. Otherwise it fails with
    /// [`TransactError::ConditionNotMet`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Written, TransactError> {
        self.client.write_if(self.held(), Transaction::new().put(key, value)).await
    }

    /// Deletes a key if this client still holds the lock, like [`put`](Lock::put).
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Written, TransactError> {
        self.client.write_if(self.held(), Transaction::new().delete(key)).await
    }

    /// How much longer it is held without a renewal.
    #[doc(hidden)]
    pub fn time_left(&self) -> Duration {
        let left = self.until.borrow().saturating_duration_since(Instant::now());
        if self.is_held() { left } else { Duration::ZERO }
    }

    /// Returns when the lock is lost: it could not be renewed in time, or its key was deleted or replaced up to a second
    /// ago. Stop at once what needs the lock, and then release it.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        loop {
            let ends = *until.borrow_and_update();
            tokio::select! {
                () = sleep_until(ends) => return,
                renewed = until.changed() => if renewed.is_err() { return },
            }
        }
    }

    /// Gives the lock back, and waits until others can take it. Dropping a lock gives it back in the background.
    pub async fn release(self) {
        drop(self.release);
        let _ended = self.keeper.await;
    }

    /// Ends the renewals, and lets the lock stay for this time. Fails if that is not certain.
    #[doc(hidden)]
    pub async fn leave_for(self, time: Ttl) -> Result<(), ClientError> {
        let _or_lost = self.release.send(time);
        self.keeper.await.map_err(|error| ClientError::OutcomeUnknown(error.to_string()))?
    }
}
