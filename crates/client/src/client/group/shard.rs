//! One shard while this worker holds it.

use super::working::{Shared, now};
use super::writes::Writes;
use super::{CleanupError, Run, WorkError};
use crate::client::{ClientError, Found, KeyCondition, TransactError, Written};
use bytes::Bytes;
use futures_util::FutureExt;
use std::fmt;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a shard rests after its work has failed.
const RESTART_AFTER: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The shard whose `run` this task is.
    static OWN: Shard;
}

/// If this task is a `run` of this worker, returns the number of its shard.
pub(super) fn run_by_this_task(worker: &Arc<Shared>) -> Option<u32> {
    OWN.try_with(|own| Arc::ptr_eq(&own.0.worker, worker).then_some(own.number())).ok()?
}

/// A shard that was granted to this worker, with one token. Cheap to clone.
#[derive(Clone)]
pub struct Shard(Arc<Granted>);

struct Granted {
    worker: Arc<Shared>,
    number: u32,
    token: u64,
    /// What the key of its claim begins with.
    claims: Arc<str>,
    usage: watch::Sender<Usage>,
    writes: Writes,
}

#[derive(Clone, Copy)]
struct Usage {
    stage: Stage,
    holds: usize,
    /// Whether it has not gone straight from kept to gone.
    was_revoked: bool,
}

/// How far a shard is with its end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Kept,
    Revoked,
    Gone,
}

/// Keeps a [`Shard`] at this worker until it is dropped, unless the worker loses its lease.
#[derive(Debug)]
pub struct Hold(Shard);

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("number", &self.0.number).field("token", &self.0.token).finish()
    }
}

impl Shard {
    pub(super) fn new(worker: Arc<Shared>, number: u32, token: u64, claims: Arc<str>) -> Self {
        let usage = watch::Sender::new(Usage { stage: Stage::Kept, holds: 0, was_revoked: false });
        let writes = Writes::new(token);
        Shard(Arc::new(Granted { worker, number, token, claims, usage, writes }))
    }

    /// Its number, from 0.
    pub fn number(&self) -> u32 {
        self.0.number
    }

    /// The fencing token: each holder of a shard has a higher one than all before it.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Whether this worker still holds the shard, as far as it knows. Begin no work without that.
    pub fn is_held(&self) -> bool {
        self.0.usage.borrow().stage < Stage::Gone && self.0.worker.has_lease()
    }

    /// Keeps the shard until the result is dropped; `None` if it is handed over or lost.
    pub fn hold(&self) -> Option<Hold> {
        let mut is_kept = false;
        self.0.usage.send_if_modified(|usage| {
            is_kept = usage.stage == Stage::Kept && self.0.worker.has_lease();
            usage.holds += usize::from(is_kept);
            // No task waits for more holds.
            false
        });
        is_kept.then(|| Hold(self.clone()))
    }

    /// Returns when the shard is handed over and its last [`Hold`] has ended, or when it is lost.
    pub async fn ending(&self) {
        self.until(|usage| usage.stage == Stage::Gone || (usage.stage == Stage::Revoked && usage.holds == 0))
            .await;
    }

    /// Returns as soon as the shard has to be handed over, or is lost. A long [`Hold`] should end then.
    pub async fn revoked(&self) {
        self.until(|usage| usage.stage >= Stage::Revoked).await;
    }

    /// Returns when the shard is lost or released. Another worker may have it already.
    pub async fn lost(&self) {
        self.until(|usage| usage.stage == Stage::Gone).await;
    }

    async fn until(&self, is_true: impl Fn(&Usage) -> bool) {
        let _the_sender_is_here = self.0.usage.subscribe().wait_for(is_true).await.is_ok();
    }

    /// The key of the ring under which this shard keeps a key: `GROUP/NUMBER/KEY`.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Bytes {
        [format!("{}{}/", self.0.worker.group.prefix(), self.0.number).as_bytes(), key.as_ref()]
            .concat()
            .into()
    }

    /// The condition that this worker still holds the shard, for a transaction on any keys.
    pub fn held(&self) -> KeyCondition {
        KeyCondition::value(self.claim(), self.0.token.to_string())
    }

    /// Reads a [key of this shard](Shard::key).
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, ClientError> {
        self.0.worker.client.newest(self.key(key)).await
    }

    /// Stores a value under a [key of this shard](Shard::key), if this worker still holds the shard. Otherwise it fails
    /// with [`TransactError::ConditionNotMet`].
    ///
    /// The writes through a shard keep their order, and each takes effect once. If the ring is unavailable or an outcome
    /// is unknown, they are repeated for as long as the shard is held.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<Written, TransactError> {
        self.write(self.key(key), Some(value.into())).await
    }

    /// Deletes a key of this shard, like [`put`](Shard::put).
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Written, TransactError> {
        self.write(self.key(key), None).await
    }

    /// What the key of its claim begins with. Its number follows.
    #[doc(hidden)]
    pub fn claims(&self) -> &str {
        &self.0.claims
    }

    /// How much longer this worker may work on it without a renewal.
    #[doc(hidden)]
    pub fn time_left(&self) -> Duration {
        let left = self.0.worker.lease_left();
        if self.is_held() { left } else { Duration::ZERO }
    }

    /// The key of its claim.
    pub(super) fn claim(&self) -> Bytes {
        format!("{}{}", self.claims(), self.0.number).into()
    }

    pub(super) fn worker(&self) -> &Shared {
        &self.0.worker
    }

    pub(super) fn writes(&self) -> &Writes {
        &self.0.writes
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.usage.borrow().stage == Stage::Kept && self.0.worker.has_lease()
    }

    pub(super) fn has_holds(&self) -> bool {
        self.0.usage.borrow().holds > 0
    }

    /// Returns whether the shard had not come so far yet.
    pub(super) fn reach(&self, stage: Stage) -> bool {
        self.0.usage.send_if_modified(|usage| {
            let before = usage.stage;
            usage.stage = before.max(stage);
            usage.was_revoked |= usage.stage == Stage::Revoked;
            before < stage
        })
    }

    /// Runs the work on this shard. Returns when it can be released, or with its error when it has rested after one.
    pub(super) async fn work(self, run: Option<Run>) -> (Self, Option<String>) {
        if let Some(run) = run {
            let running = OWN.scope(self.clone(), async { run(self.clone()).await });
            let ran = tokio::select! {
                biased;
                () = self.lost() => match self.0.usage.borrow().was_revoked {
                    true => Err("the shard was lost before its work had ended".into()),
                    false => Ok(()),
                },
                ran = AssertUnwindSafe(running).catch_unwind() => {
                    ran.unwrap_or_else(|_printed| Err("it has panicked".into()))
                }
            };
            if let Err(error) = ran {
                let Granted { worker, number, usage, .. } = &*self.0;
                if worker.failures.lock().add(&error, now()) {
                    tracing::warn!(target: "thrifty::client::group::shard", group = %worker.group, shard = number, error, "the work on a shard has failed");
                }
                if self.reach(Stage::Revoked) {
                    tokio::time::sleep(RESTART_AFTER).await;
                    return (self, Some(error));
                }
                if usage.borrow().was_revoked {
                    let first = WorkError { shard: *number, worker: worker.name.clone(), text: error };
                    worker.cleanups.lock().get_or_insert(CleanupError { count: 0, first }).count += 1;
                }
            }
        }
        self.until(|usage| usage.stage >= Stage::Revoked && usage.holds == 0).await;
        (self, None)
    }
}

impl Deref for Hold {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.0
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        (self.0).0.usage.send_if_modified(|usage| {
            usage.holds -= 1;
            usage.holds == 0 && usage.stage != Stage::Kept
        });
    }
}
