//! The writes through one shard. They take effect in the order of their calls, and are repeated while it is held.
//!
//! A shard has one transaction in progress, because all of them lock the key of its claim. The writes that wait for it
//! share the next one. An attempt whose outcome is unknown may still take effect until its timeout. Its repeat has the
//! same values, so it goes out at once. But its callers and all later writes wait for that timeout.

use super::Shard;
use crate::client::connection::wrong_answer;
use crate::client::{ClientError, OperationResult, TransactError, Transaction, Written};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// The most transactions of all shards of a worker at once. Thousands of shards may save their state together.
pub(super) const MOST_TRANSACTIONS: usize = 128;

/// The most writes of one transaction, and the most bytes unless it has only one.
const MOST_WRITES: usize = 256;
const MOST_BYTES: usize = 1 << 20;

/// The average pause before a repeat.
const PAUSE: Duration = Duration::from_millis(100);

/// How long a write is repeated while the ring is overloaded or full. A full ring would keep its caller for ever.
const EXHAUSTED_FOR: Duration = Duration::from_secs(10);

/// The writes that wait; `None` while no task sends any.
#[derive(Default)]
pub(super) struct Writes(Mutex<Option<VecDeque<Write>>>);

struct Write {
    key: Bytes,
    /// `None` deletes the key.
    value: Option<Bytes>,
    done: oneshot::Sender<Result<Written, TransactError>>,
}

impl Writes {
    /// Takes the writes of the next transaction, except those whose callers have gone.
    fn next(&self) -> Option<Vec<Write>> {
        let (mut queue, mut bytes) = (self.0.lock(), 0);
        queue.as_mut()?.retain(|write| !write.done.is_closed());
        queue.take_if(|waiting| waiting.is_empty());
        let waiting = queue.as_mut()?;
        let fitting = waiting.iter().take(MOST_WRITES).take_while(|write| {
            bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
            bytes <= MOST_BYTES
        });
        Some(waiting.drain(..fitting.count().max(1)).collect())
    }
}

impl Shard {
    pub(super) async fn write(&self, key: Bytes, value: Option<Bytes>) -> Result<Written, TransactError> {
        let (done, result) = oneshot::channel();
        let begin = || {
            tokio::spawn(self.clone().send_all());
            VecDeque::new()
        };
        self.writes().0.lock().get_or_insert_with(begin).push_back(Write { key, value, done });
        result
            .await
            .unwrap_or_else(|_| Err(ClientError::OutcomeUnknown("the runtime is ending".into()).into()))
    }

    async fn send_all(self) {
        while let Some(writes) = self.writes().next() {
            match self.send(&writes).await {
                // One of them may be the reason, and the others need not fail with it.
                Err(TransactError::Client(
                    ClientError::Invalid(_) | ClientError::Denied(_) | ClientError::Refused(_),
                )) if writes.len() > 1 => {
                    for write in writes.into_iter().map(|write| [write]) {
                        let result = self.send(&write).await;
                        answer(write, &result);
                    }
                }
                result => answer(writes, &result),
            }
        }
    }

    /// Returns when none of its attempts can take effect any more.
    async fn send(&self, writes: &[Write]) -> Result<Vec<OperationResult>, TransactError> {
        let add = |transaction: Transaction, Write { key, value, .. }: &Write| match value {
            Some(value) => transaction.put(key.clone(), value.clone()),
            None => transaction.delete(key.clone()),
        };
        let transaction = writes.iter().fold(Transaction::new().require(self.held()), add);
        let (worker, mut unknown, mut exhausted_at) = (self.worker(), None, None);
        let result = loop {
            let permit = worker.transactions.acquire().await;
            let result = worker.client.commit(transaction.clone()).await;
            drop(permit);
            let may_pass = match &result {
                Err(TransactError::Client(ClientError::OutcomeUnknown(why))) => {
                    unknown = Some((why.clone(), Instant::now() + worker.client.config.timeout));
                    true
                }
                Err(TransactError::Client(ClientError::Exhausted(_))) => {
                    exhausted_at.get_or_insert_with(Instant::now).elapsed() < EXHAUSTED_FOR
                }
                result => matches!(result, Err(TransactError::Client(ClientError::Unavailable(_)))),
            };
            if !may_pass || !self.is_held() {
                break result;
            }
            sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
        };
        let Some((why, until)) = unknown else { return result };
        sleep_until(until).await;
        result.map_err(|_says_nothing_of_that_attempt| ClientError::OutcomeUnknown(why).into())
    }
}

fn answer(writes: impl IntoIterator<Item = Write>, result: &Result<Vec<OperationResult>, TransactError>) {
    for (at, write) in writes.into_iter().enumerate() {
        let _may_have_gone = write.done.send(match result.as_ref().map(|results| results.get(at)) {
            Ok(Some(OperationResult::Written(written))) => Ok(*written),
            Ok(_) => Err(ClientError::from(wrong_answer()).into()),
            Err(error) => Err(error.clone()),
        });
    }
}
