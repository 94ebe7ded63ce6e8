//! The task that renews a lock, checks that it is still there, and gives it back.

use super::value;
use crate::client::calls::Op;
use crate::client::{Client, ClientError};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::convert;
use thrifty_wire::store::TouchRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// How often a client reads the keys of its locks, because they may have been deleted or replaced.
const CHECK_INTERVAL_MS: u64 = 1000;

/// The most writes to release a lock. On a full ring, all of them may fail.
const MOST_WRITES: usize = 3;

/// What a holder knows about its lock.
pub(super) struct Keeper {
    pub(super) client: Arc<Client>,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: Ttl,
    pub(super) version: Version,
    /// When the value expires, unless it is renewed. It counts from before the put or the renewal, so it is never too
    /// late.
    pub(super) until: Instant,
}

/// What a key has, for the holder of its lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Has {
    Value,
    Marker,
    Other,
}

impl Keeper {
    /// Keeps the lock until it is lost or released. `released` may bring a time for which its value is to stay.
    pub(super) async fn keep(
        mut self,
        released: impl Future<Output = Option<Ttl>>,
        until: watch::Sender<Instant>,
    ) -> Result<(), ClientError> {
        let mut released = std::pin::pin!(released);
        let stays = tokio::select! {
            biased;
            stays = &mut released => stays,
            has = self.hold(&until) => {
                until.send_replace(Instant::now());
                // Only its program knows when it has stopped. Until then, the marker keeps the others out.
                if has == Has::Marker {
                    released.await;
                    self.delete().await;
                }
                return Err(ClientError::ConditionNotMet(None));
            }
        };
        let Some(stays) = stays else {
            self.delete().await;
            return Ok(());
        };
        self.ttl = stays;
        for _ in 1..MOST_WRITES {
            if let Ok(has) = self.renew().await {
                return self.stays_if(has).await;
            }
        }
        let has = self.renew().await?;
        self.stays_if(has).await
    }

    async fn stays_if(&mut self, has: Has) -> Result<(), ClientError> {
        if has == Has::Marker {
            self.delete().await;
        }
        if has == Has::Value { Ok(()) } else { Err(ClientError::ConditionNotMet(None)) }
    }

    /// Renews and checks the lock until it is lost. Returns what its key has then.
    async fn hold(&mut self, until: &watch::Sender<Instant>) -> Has {
        let ttl = Duration::from_millis(self.ttl.as_ms());
        let mut renew_at = self.until - ttl * 2 / 3;
        loop {
            let check_at = self.next_check();
            sleep_until(check_at.min(renew_at).min(self.until)).await;
            let has = if check_at < renew_at {
                timeout_at(renew_at, self.read()).await.ok().and_then(Result::ok)
            } else {
                let has = timeout_at(self.until, self.renew()).await.ok().and_then(Result::ok);
                renew_at = if has.is_some() { self.until - ttl * 2 / 3 } else { Instant::now() + ttl / 20 };
                has
            };
            match has {
                Some(lost @ (Has::Marker | Has::Other)) => return lost,
                _ if Instant::now() >= self.until => return Has::Other,
                _ => _ = until.send_replace(self.until),
            }
        }
    }

    /// The same moment for all locks of a client, so that their reads share one message to each node.
    fn next_check(&self) -> Instant {
        let into_interval_ms = self.client.ring.elapsed_ms() % CHECK_INTERVAL_MS;
        Instant::now() + Duration::from_millis(CHECK_INTERVAL_MS - into_interval_ms)
    }

    /// Lets the time to live start again. Returns whether the lock is held then.
    pub(super) async fn start_again(&mut self) -> Result<bool, ClientError> {
        Ok(self.renew().await? == Has::Value && Instant::now() < self.until)
    }

    /// Makes the value expire later, if the key still has it.
    async fn renew(&mut self) -> Result<Has, ClientError> {
        let condition = Some(convert::condition_to(Condition::Version(self.version)));
        let (begun, ttl_ms) = (Instant::now(), self.ttl.as_ms());
        let touch = TouchRequest { key: self.key.clone(), ttl_ms: Some(ttl_ms), condition, options: None };
        match self.client.call(&self.key, Op::Write, touch).await.map_err(ClientError::from) {
            Ok(touched) => {
                (self.version, self.until) =
                    (convert::version(touched.version), begun + Duration::from_millis(ttl_ms));
                Ok(Has::Value)
            }
            // An earlier attempt may have renewed it under another version. The next one shows whether this is so.
            Err(error @ (ClientError::ConditionNotMet(_) | ClientError::OutcomeUnknown(_))) => {
                Some(self.read().await?).filter(|has| *has != Has::Value).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the key, and notes the version of this holder's value or marker.
    async fn read(&mut self) -> Result<Has, ClientError> {
        let (has, version) = match self.client.newest(self.key.clone()).await? {
            Some(found) if found.value == self.value => (Has::Value, found.version),
            Some(found) if value::is_marker_of(&found.value, &self.value) => (Has::Marker, found.version),
            _ => return Ok(Has::Other),
        };
        self.version = version;
        Ok(has)
    }

    /// Deletes this holder's value or marker. If that fails, it expires by itself.
    pub(super) async fn delete(&mut self) {
        for _ in 0..MOST_WRITES {
            match self.client.delete_if(self.key.clone(), Condition::Version(self.version)).await {
                Err(ClientError::OutcomeUnknown(_)) => {}
                Err(ClientError::ConditionNotMet(Some(_)))
                    if self.read().await.is_ok_and(|has| has != Has::Other) => {}
                _ => return,
            }
        }
    }
}
