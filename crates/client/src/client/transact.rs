//! Transactions as functions that read and write through a handle.
//!
//! The function locks nothing while it runs. The handle remembers the version of each key that it reads, and buffers
//! the writes. Then the client commits the writes on the condition that all those keys still have their versions.
//! Otherwise the function runs again (optimistic concurrency control). Before that, it [queues](super::contended)
//! behind this client's other functions for the same keys. Conflicts with other clients lead to random pauses.
//!
//! Two reads may be of different moments, so the function may see a state that never existed. Such a run has no effect,
//! and the caller never gets its result or its error: the client checks the reads even if there is nothing to write.

use super::{Client, ClientError, Found, KeyCondition, PutOptions, TransactError, Transaction};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Edit, Unmet};
use thrifty_core::request::quorum::Consistency;
use tokio::time::Instant;

/// The function runs at least this often before the client gives up, so that a slow one gets its retries, too.
const LEAST_RUNS: u32 = 10;

/// A pause lasts up to this many times as long as the run before it. Then few of many callers run at the same time.
const PAUSE_IN_RUNS: u32 = 24;

/// The longest pause, however slow the function is.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Pauses shrink while a caller waits, and end after this time. So callers that have waited long run more often than
/// new ones. Pauses that grow would starve them.
const PAUSES_END: Duration = Duration::from_millis(500);

/// What the function of [`Client::transact`] reads and writes through. Reads see the handle's own writes.
#[derive(Debug)]
pub struct TransactionHandle<'c> {
    client: &'c Client,
    run: Arc<Mutex<Run>>,
}

/// What one run of the function has done.
#[derive(Debug, Default)]
struct Run {
    /// What the ring had under each key that was read.
    reads: BTreeMap<Bytes, Option<Found>>,
    /// The number of requests that made these reads. The reads of one request are of one moment.
    moments: usize,
    /// The function's own conditions.
    conditions: Vec<KeyCondition>,
    /// The changes of each key, in order.
    writes: BTreeMap<Bytes, Vec<Change>>,
}

impl Client {
    /// Runs a function as a transaction: all its reads and writes take effect at one moment, or none of them does.
    ///
    /// If another client changes a key that the function has read, the function runs again. So it should have no other
    /// effects, and must not panic if its reads contradict each other. If it returns an error, nothing is written.
    ///
    /// If its keys keep changing for the [timeout](super::ClientConfig::timeout) and for ten runs, the error is
    /// [`ClientError::Unavailable`]. After an unknown outcome, the function never runs again.
    ///
    /// Write the function as `async |tx| { … }`, without `move`. It can borrow variables, but not change them.
    // With `AsyncFnMut` it could, but then the compiler can't prove that the future is `Send`, as `tokio::spawn` needs.
    pub async fn transact<'c, T, E: From<TransactError>, F: Future<Output = Result<T, E>>>(
        &'c self,
        function: impl FnMut(TransactionHandle<'c>) -> F,
    ) -> Result<T, E> {
        self.transact_announcing(function, |_| {}).await
    }

    /// Like [`Client::transact`]. Calls `announce` before each commit.
    pub(crate) async fn transact_announcing<
        'c,
        T,
        E: From<TransactError>,
        F: Future<Output = Result<T, E>>,
    >(
        &'c self,
        mut function: impl FnMut(TransactionHandle<'c>) -> F,
        mut announce: impl FnMut(&Transaction),
    ) -> Result<T, E> {
        let (began, mut runs, mut place) = (Instant::now(), 0, None);
        loop {
            let (handle, run_began) =
                (TransactionHandle { client: self, run: Arc::default() }, Instant::now());
            let result = function(TransactionHandle { client: self, run: handle.run.clone() }).await;
            let mut run = std::mem::take(&mut *handle.run());
            if result.is_err() {
                run = Run { reads: run.reads, moments: run.moments, ..Run::default() };
            }
            // A first run doesn't overtake the functions that wait for its keys.
            let may_overtake = runs > 0 || run.writes.is_empty();
            let conflict = match self.ring.contended.first_of(run.reads.keys()).filter(|_| !may_overtake) {
                None => self.finish(&run, &mut announce).await?,
                queued => queued,
            };
            let Some(changed) = conflict else { return result };
            drop(place.take());
            runs += 1;
            if runs >= LEAST_RUNS && began.elapsed() >= self.config.timeout {
                return Err(TransactError::from(ClientError::Unavailable(format!(
                    "the transaction ran {runs} times, and each time another client changed a key that it had read, \
                     last \"{}\"; nothing was done: try again later",
                    changed.escape_ascii()
                )))
                .into());
            }
            if runs > 1 {
                tokio::time::sleep(pause_after_conflict(run_began.elapsed(), began.elapsed())).await;
            }
            // The timeout limits the wait for a function that hangs, or that has called this one.
            let first_in_queues = self.ring.contended.wait(run.reads.into_keys().collect());
            place = tokio::time::timeout(self.config.timeout, first_in_queues).await.ok();
        }
    }

    /// Commits a run. If a key that it has read has changed, nothing is done, and that key is returned.
    async fn finish(
        &self,
        run: &Run,
        announce: &mut impl FnMut(&Transaction),
    ) -> Result<Option<Bytes>, TransactError> {
        if run.moments <= 1 && run.conditions.is_empty() && run.writes.is_empty() {
            return Ok(None);
        }
        let transaction = run.transaction();
        announce(&transaction);
        match self.commit(transaction).await {
            Ok(_) => Ok(None),
            Err(TransactError::ConditionNotMet { key, position, .. }) if position < run.reads.len() => {
                Ok(Some(key))
            }
            // The function may have chosen this condition because of an old value.
            Err(unmet @ TransactError::ConditionNotMet { .. }) => match self.commit(run.unchanged()).await {
                Ok(_) => Err(unmet),
                Err(TransactError::ConditionNotMet { key, .. }) => Ok(Some(key)),
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        }
    }
}

/// A random pause after a run that took `run`, for a caller that has `waited` in all. `benches/etcd` uses it, too.
#[doc(hidden)]
pub fn pause_after_conflict(run: Duration, waited: Duration) -> Duration {
    let left = PAUSES_END.saturating_sub(waited).div_duration_f64(PAUSES_END);
    (run * PAUSE_IN_RUNS).min(LONGEST_PAUSE).mul_f64(left * rand::random::<f64>())
}

impl TransactionHandle<'_> {
    /// Reads a key. A value that this handle has written has no version yet, and shows [`Version::ABSENT`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Found>, TransactError> {
        let key = key.into();
        if !self.run().knows(&key) {
            let found = self.client.newest(key.clone()).await?;
            self.run().remember([(key.clone(), found)]);
        }
        Ok(self.run().value(&key))
    }

    /// Reads several keys with one request, like [`Client::get_many`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Found>>, TransactError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let mut unknown = keys.clone();
        unknown.retain(|key| !self.run().knows(key));
        if !unknown.is_empty() {
            let found = self.client.get_many(unknown.clone()).await?;
            self.run().remember(unknown.into_iter().zip(found));
        }
        let run = self.run();
        Ok(keys.iter().map(|key| run.value(key)).collect())
    }

    /// Stores a value under a key.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(Transaction::new().put(key, value));
    }

    /// Stores a value with options, like [`Transaction::put_with`].
    pub fn put_with(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, options: PutOptions) {
        self.write(Transaction::new().put_with(key, value, options));
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.write(Transaction::new().delete(key));
    }

    /// Adds to a number, like [`Client::increment`]. This doesn't read the key, so other writes of it are no conflict.
    pub fn increment(&self, key: impl Into<Bytes>, by: i64, ttl: Option<Ttl>) {
        self.write(Transaction::new().increment(key, by, ttl));
    }

    /// Changes when a value expires, like [`Transaction::touch`].
    pub fn touch(&self, key: impl Into<Bytes>, ttl: Option<Ttl>) {
        self.write(Transaction::new().touch(key, ttl));
    }

    /// Adds a condition, such as [`Lock::held`](super::Lock::held). It doesn't see the handle's own writes. If it
    /// doesn't hold, the function doesn't run again, and the error is [`TransactError::ConditionNotMet`].
    pub fn require(&self, condition: KeyCondition) {
        self.run().conditions.push(condition);
    }

    fn write(&self, writes: Transaction) {
        for (key, change) in writes.operations {
            self.run().writes.entry(key).or_default().push(change);
        }
    }

    fn run(&self) -> MutexGuard<'_, Run> {
        self.run.lock()
    }
}

impl Run {
    fn changes(&self, key: &Bytes) -> &[Change] {
        self.writes.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether the key was read already, or its first change doesn't depend on its value.
    fn knows(&self, key: &Bytes) -> bool {
        let replaces = |first: &Change| {
            first.condition.is_none() && matches!(first.edit, Edit::Put { .. } | Edit::Delete)
        };
        self.reads.contains_key(key) || self.changes(key).first().is_some_and(replaces)
    }

    /// Adds the reads of one request. Of concurrent reads of a key, the first one counts.
    fn remember(&mut self, reads: impl IntoIterator<Item = (Bytes, Option<Found>)>) {
        self.moments += 1;
        for (key, found) in reads {
            self.reads.entry(key).or_insert(found);
        }
    }

    /// The value of a [known](Run::knows) key after its changes.
    fn value(&self, key: &Bytes) -> Option<Found> {
        let read = self.reads.get(key).cloned().flatten();
        // A change that can't be made is skipped here. It makes the commit fail.
        let apply = |found: Option<Found>, change| changed(found.as_ref(), change).unwrap_or(found);
        self.changes(key).iter().fold(read, apply)
    }

    /// A transaction that only checks that the keys are still as they were read.
    fn unchanged(&self) -> Transaction {
        let condition = |(key, found): (&Bytes, &Option<Found>)| match found {
            Some(found) => KeyCondition::version(key.clone(), found.version),
            None => KeyCondition::absent(key.clone()),
        };
        self.reads.iter().map(condition).fold(Transaction::new(), Transaction::require)
    }

    /// The whole run. The conditions of its reads come first.
    fn transaction(&self) -> Transaction {
        let mut transaction = self.unchanged();
        transaction.conditions.extend_from_slice(&self.conditions);
        for (key, changes) in &self.writes {
            transaction.operations.extend(changes.iter().map(|change| (key.clone(), change.clone())));
        }
        transaction
    }
}

/// The value that a change will leave. A new expiry is an estimate by this machine's clock.
fn changed(found: Option<&Found>, change: &Change) -> Result<Option<Found>, Unmet> {
    let record = found.cloned().map(|Found { value, version, content_type, expires_at_ms, .. }| Record {
        content_type,
        expires_at_ms,
        ..Record::value(version, value)
    });
    // Only the ring decides that a value has expired, so none has at `now_ms`.
    let time = Time::new(0, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    let Record { value, version, content_type, expires_at_ms, .. } =
        change.apply(record.as_ref(), Version::ABSENT, time)?;
    Ok(value.map(|value| Found {
        value,
        version,
        content_type,
        expires_at_ms,
        consistency: Consistency::Quorum,
    }))
}
