//! The writes through one shard. They take effect in the order of their calls, and are repeated while it is held.
//!
//! A shard has one transaction in progress, because all of them lock the key of its claim. The writes that wait for it
//! share the next one. The [`Writer`] decides when a transaction is sent again, and when it ends.

use super::Shard;
use super::working::now;
use crate::client::connection::wrong_answer;
use crate::client::{ClientError, KeyCondition, OperationResult, TransactError, Transaction, Written};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use thrifty_core::group::{Attempted, Then, Writer};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// The most transactions of all shards of a worker at once. Thousands of shards may save their state together.
pub(super) const MOST_TRANSACTIONS: usize = 128;

/// The most writes of one transaction. Full disks still accept the receipt of so many deletes.
const MOST_WRITES: usize = 100;

/// The most bytes of one transaction, unless it has only one write.
const MOST_BYTES: usize = 1 << 20;

/// The average pause before a repeat.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Writes {
    /// `None` while no task sends any.
    waiting: Mutex<Option<VecDeque<Write>>>,
    writer: Mutex<Writer>,
}

struct Write {
    key: Bytes,
    /// `None` deletes the key.
    value: Option<Bytes>,
    done: oneshot::Sender<Result<Written, TransactError>>,
}

impl Writes {
    pub(super) fn new(token: u64) -> Self {
        Writes { waiting: Mutex::default(), writer: Mutex::new(Writer::new(token)) }
    }

    /// Takes the writes of the next transaction, except those whose callers have gone.
    fn next(&self) -> Option<Vec<Write>> {
        let (mut queue, mut bytes) = (self.waiting.lock(), 0);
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
        self.writes().waiting.lock().get_or_insert_with(begin).push_back(Write { key, value, done });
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

    async fn send(&self, writes: &[Write]) -> Result<Vec<OperationResult>, TransactError> {
        let add = |transaction: Transaction, Write { key, value, .. }: &Write| match value {
            Some(value) => transaction.put(key.clone(), value.clone()),
            None => transaction.delete(key.clone()),
        };
        let transaction = writes.iter().fold(Transaction::new(), add);
        let (worker, writer, mut unknown) = (self.worker(), &self.writes().writer, None);
        writer.lock().begin();
        let result = loop {
            let number = writer.lock().number();
            let condition = KeyCondition::number(self.claim(), number);
            let permit = worker.transactions.acquire().await;
            let result = worker.client.commit(transaction.clone().require(condition)).await;
            drop(permit);
            let attempted = attempted(&result);
            if attempted == Attempted::Unknown {
                unknown = result.clone().err();
            }
            let then = writer.lock().attempted(attempted, now());
            match then {
                Then::Repeat if self.is_held() => sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await,
                Then::Repeat | Then::End => break result,
            }
        };
        result.map_err(|error| unknown.unwrap_or(error))
    }
}

fn attempted<T>(result: &Result<T, TransactError>) -> Attempted {
    match result {
        Ok(_) => Attempted::Done,
        Err(TransactError::Client(ClientError::OutcomeUnknown(_))) => Attempted::Unknown,
        Err(TransactError::Client(ClientError::Unavailable(_))) => Attempted::Unavailable,
        Err(TransactError::Client(error)) if error.is_overload() => Attempted::Unavailable,
        Err(TransactError::Client(ClientError::Exhausted(_))) => Attempted::Exhausted,
        Err(_) => Attempted::Refused,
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

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_wire::texts::OVERLOADED;

    #[test]
    fn overload_is_repeated_like_an_outage_and_not_like_a_full_ring() {
        let of = |text: &str| attempted::<()>(&Err(ClientError::Exhausted(text.into()).into()));
        assert_eq!([of(OVERLOADED), of("the disk is full")], [Attempted::Unavailable, Attempted::Exhausted]);
    }
}
