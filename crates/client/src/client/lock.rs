//! Locks: keys that one client holds at a time.
//!
//! The holder stores a random id under the key, on the condition that the key has no value. This value expires, unless
//! the holder renews it in time. So a holder that dies blocks the others only for a while. The id has 32 hex digits.
//! If the lock has a text, a space and the text follow. The clients for Python and Node do the same.
//!
//! **A lock can't stop its holder.** A process may be suspended, and go on after its lock has expired, before it
//! notices the loss. So write the keys that it protects with [`Lock::put`], or with the condition [`Lock::held`]. To
//! protect another service, send the [token](Lock::token) with every request to it. That service must refuse a token
//! that is lower than one that it has seen.

use super::calls::Op;
use super::{Client, ClientError, Event, KeyCondition, PutOptions, TransactError, Transaction, Written};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::convert;
use thrifty_wire::store::TouchRequest;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The shortest time to live of a lock. A holder needs some time to renew it.
const LEAST_TTL: Duration = Duration::from_millis(500);

/// How often a client tries to take a lock that another one holds, if it can't watch the key.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// How often a client tries again to take a lock that is still free after an attempt with an unknown outcome. On a
/// full ring, every attempt ends like that.
const RETRIES: usize = 4;

/// How long the watch of a lock may take to begin, beyond four times the slowest recent request for its key. It never
/// does while most nodes are of version 0.1.0.
const WATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// The length of a holder's id.
const ID_DIGITS: usize = 32;

/// A lock that this client holds. It renews itself until it is dropped or released.
#[derive(Debug)]
pub struct Lock {
    client: Arc<Client>,
    key: Bytes,
    value: Bytes,
    token: u64,
    /// When it expires, unless it is renewed.
    until: watch::Receiver<Instant>,
    release: oneshot::Sender<()>,
    keeper: JoinHandle<()>,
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

/// What the task that renews a lock knows about it.
struct Keeper {
    client: Arc<Client>,
    key: Bytes,
    value: Bytes,
    ttl: Ttl,
    version: Version,
    /// When the value expires, unless it is renewed. It counts from before the request was sent, so it is never too
    /// late.
    until: Instant,
}

impl Client {
    /// Waits until no other client holds this lock, and takes it. If the holder dies, its lock ends after `ttl`, which
    /// should be much longer than the clocks of the nodes differ. Half a second is the least.
    ///
    /// To wait for a limited time only, use [`tokio::time::timeout`].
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
        let key = key.into();
        loop {
            if let Some(lock) = self.try_lock_with_text(key.clone(), ttl, text).await? {
                return Ok(lock);
            }
            if self.released(key.clone()).await.is_none() {
                pause().await;
            }
        }
    }

    /// Waits until a key is no lock any more. Returns `None` if it can't be watched.
    async fn released(&self, key: Bytes) -> Option<()> {
        let begins_within = WATCH_TIMEOUT + 4 * self.ring.coordinator(&key).slowest();
        let (mut watch, mut is_held) = (self.watch(key), false);
        loop {
            let event =
                if is_held { watch.next().await } else { timeout(begins_within, watch.next()).await.ok()? };
            match event.ok()? {
                Event::Put(_, found) if found.expires_at_ms.is_some() => is_held = true,
                Event::Reset => is_held = false,
                Event::Synced if is_held => {}
                Event::Put(..) | Event::Delete { .. } | Event::Synced => return Some(()),
                Event::Interrupted(_) => return None,
            }
        }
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
        if Duration::from_millis(ttl.as_ms()) < LEAST_TTL {
            return Err(ClientError::Invalid(format!("a lock lasts at least {LEAST_TTL:?}, not {ttl}")));
        }
        let (key, mut retries) = (key.into(), 0..RETRIES);
        loop {
            // A task of its own, which gives the lock back if the caller no longer waits for it.
            let attempt = tokio::spawn(self.clone().take_lock(key.clone(), new_value(text), ttl));
            match attempt.await.map_err(|error| ClientError::OutcomeUnknown(error.to_string()))? {
                Err(ClientError::OutcomeUnknown(_)) if retries.next().is_some() => pause().await,
                result => return result,
            }
        }
    }

    /// The holder of this lock; `None` if it is free.
    pub async fn lock_holder(&self, key: impl Into<Bytes>) -> Result<Option<LockHolder>, ClientError> {
        let key = key.into();
        let Some(found) = self.newest(key.clone()).await? else { return Ok(None) };
        let Some(expires_at_ms) = found.expires_at_ms else {
            return Err(ClientError::Refused(format!(
                "\"{}\" has a value that never expires, so it is no lock: choose another name",
                key.escape_ascii()
            )));
        };
        let text = match found.value.split_at_checked(ID_DIGITS) {
            Some((id, [b' ', text @ ..])) if id.iter().all(u8::is_ascii_hexdigit) => text,
            _ => &[],
        };
        Ok(Some(LockHolder { text: String::from_utf8_lossy(text).into_owned(), expires_at_ms }))
    }

    async fn take_lock(
        self: Arc<Self>,
        key: Bytes,
        value: Bytes,
        ttl: Ttl,
    ) -> Result<Option<Lock>, ClientError> {
        let begun = Instant::now();
        let free = PutOptions { ttl: Some(ttl), condition: Some(Condition::Absent), ..PutOptions::default() };
        let version = match self.put_with(key.clone(), value.clone(), free).await {
            Ok(written) => written.version,
            // This fails if the key is no lock.
            Err(ClientError::ConditionNotMet(_)) => return self.lock_holder(key).await.map(|_holder| None),
            Err(error @ ClientError::OutcomeUnknown(_)) => match self.newest(key.clone()).await? {
                Some(found) if found.value == value => found.version,
                Some(_) => return Ok(None),
                None => return Err(error),
            },
            Err(error) => return Err(error),
        };
        let ends = begun + Duration::from_millis(ttl.as_ms());
        if Instant::now() >= ends {
            return Ok(None);
        }
        let (renewed, until) = watch::channel(ends);
        let (release, released) = oneshot::channel();
        let keeper = Keeper {
            client: self.clone(),
            key: key.clone(),
            value: value.clone(),
            ttl,
            version,
            until: ends,
        };
        let keeper = tokio::spawn(keeper.keep(released, renewed));
        Ok(Some(Lock { client: self, key, value, token: version.hlc, until, release, keeper }))
    }
}

/// The value of a lock. Each attempt has an id of its own, so a late copy of an earlier one is never taken for it.
fn new_value(text: &str) -> Bytes {
    let space = if text.is_empty() { "" } else { " " };
    format!("{:0ID_DIGITS$x}{space}{text}", rand::random::<u128>()).into()
}

/// Waits before the next attempt, for a random time, so that clients don't keep colliding.
async fn pause() {
    sleep(TRY_AGAIN.mul_f64(rand::random_range(0.5..1.5))).await;
}

impl Lock {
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

    /// Returns when the lock is lost, because it could not be renewed in time or a client deleted its key. Stop at once
    /// what needs the lock.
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
}

impl Keeper {
    /// Renews the lock until it is released or lost.
    async fn keep(mut self, mut released: oneshot::Receiver<()>, until: watch::Sender<Instant>) {
        let ttl = Duration::from_millis(self.ttl.as_ms());
        let mut next = self.until - ttl * 2 / 3;
        loop {
            tokio::select! {
                _ = &mut released => {
                    let holds = Condition::Version(self.version);
                    let _expires_otherwise = self.client.delete_if(self.key, holds).await;
                    return;
                }
                () = sleep_until(next.min(self.until)) => {}
            }
            let begun = Instant::now();
            match timeout_at(self.until, self.renew()).await {
                Ok(Ok(true)) => {
                    (self.until, next) = (begun + ttl, begun + ttl / 3);
                    until.send_replace(self.until);
                }
                Ok(Err(_)) if Instant::now() < self.until => next = Instant::now() + ttl / 20,
                Ok(Ok(false) | Err(_)) | Err(_) => {
                    until.send_replace(Instant::now());
                    return;
                }
            }
        }
    }

    /// Makes the value expire later. Returns `false` if the key has another value or none.
    async fn renew(&mut self) -> Result<bool, ClientError> {
        let condition = Some(convert::condition_to(Condition::Version(self.version)));
        let ttl_ms = Some(self.ttl.as_ms());
        let touch = TouchRequest { key: self.key.clone(), ttl_ms, condition, options: None };
        let touched = self.client.call(&self.key, Op::Write, touch);
        match touched.await.map_err(ClientError::from) {
            Ok(touched) => {
                self.version = convert::version(touched.version);
                Ok(true)
            }
            // An earlier attempt may have renewed it under another version. The next one shows whether this is so.
            Err(error @ (ClientError::ConditionNotMet(_) | ClientError::OutcomeUnknown(_))) => {
                let found = self.client.newest(self.key.clone()).await?;
                match found.filter(|found| found.value == self.value) {
                    Some(found) => {
                        self.version = found.version;
                        Err(error)
                    }
                    None => Ok(false),
                }
            }
            Err(error) => Err(error),
        }
    }
}
