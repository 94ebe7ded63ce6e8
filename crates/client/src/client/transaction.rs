//! Transactions: conditions, reads and writes of any keys, which take effect at one moment or not at all.
//!
//! A [`Transaction`] is one request. The node queues and retries transactions that meet, so the only conflict that a
//! client sees is a condition that doesn't hold. [`Client::transact`] builds on this, for writes that depend on reads.

use super::calls::Op;
use super::connection::wrong_answer;
use super::{Client, ClientError, Found, PutOptions, Written, found, written};
use bytes::Bytes;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::transaction::Number;
use thrifty_wire::store::key_condition::Condition as Expected;
use thrifty_wire::store::pipelined_response::Response;
use thrifty_wire::store::transact_operation::Operation;
use thrifty_wire::store::{self as pb, transact_result};
use thrifty_wire::{convert, status};

/// Conditions and operations for [`Client::commit`]. The conditions must hold before the first operation. The
/// operations run in order, and each sees what those before it have done.
#[derive(Clone, Debug, Default)]
#[must_use = "a transaction does nothing until it is given to `Client::commit`"]
pub struct Transaction {
    pub(super) conditions: Vec<KeyCondition>,
    /// Each key with its change. That of a get is [`Edit::Nothing`].
    pub(super) operations: Vec<(Bytes, Change)>,
}

/// What a key must be like for a transaction to take effect.
#[derive(Clone, Debug)]
pub struct KeyCondition {
    key: Bytes,
    expected: Expected,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum OperationResult {
    /// A get; `None` if the key has no value.
    Got(Option<Found>),
    /// A get that has found a collection, whose members could not be read after the commit. The transaction has taken
    /// effect. That never happens in one that only reads.
    Unread,
    /// A put, a delete or a touch.
    Written(Written),
    /// An increment, with the sum.
    Incremented(i64, Written),
}

/// Why a transaction failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactError {
    /// A condition does not hold, or a key to touch has no value. Nothing was done.
    #[error("the condition on \"{}\" does not hold: {}", .key.escape_ascii(), status::current_value(.current.as_ref()))]
    ConditionNotMet {
        /// The key.
        key: Bytes,
        /// The version of its value; `None` if it has none.
        current: Option<Version>,
        /// What has failed in a [`Transaction`]. Its conditions count from 0, and then its operations.
        position: usize,
    },
    /// It failed as any request can. Only after [`ClientError::OutcomeUnknown`] may it have taken effect, as a whole.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl From<TransactError> for ClientError {
    fn from(error: TransactError) -> Self {
        match error {
            TransactError::ConditionNotMet { current, .. } => ClientError::ConditionNotMet(current),
            TransactError::Client(error) => error,
        }
    }
}

impl Client {
    /// Carries out a transaction, and returns a result for each operation. It always needs a quorum for each key.
    pub async fn commit(&self, transaction: Transaction) -> Result<Vec<OperationResult>, TransactError> {
        let Some(first) = transaction.key(0) else { return Ok(Vec::new()) };
        let op = if transaction.written_keys().next().is_some() { Op::Write } else { Op::Read };
        let answer = self.call(first, op, transaction.request()).await.map_err(|status| match op {
            Op::Read => ClientError::of_read(status),
            Op::Write => status.into(),
        })?;
        let understood = match answer.response {
            Some(Response::Transact(done)) if done.results.len() == transaction.operations.len() => {
                self.seen(done.epoch);
                done.results.into_iter().map(result).collect::<Option<_>>().map(Ok)
            }
            Some(Response::Failure(failure)) => transaction.not_met(&failure).map(Err),
            _ => None,
        };
        understood.unwrap_or_else(|| Err(ClientError::from(wrong_answer()).into()))
    }

    /// Carries out a transaction of one put or delete, on a condition.
    pub(super) async fn write_if(
        &self,
        condition: KeyCondition,
        write: Transaction,
    ) -> Result<Written, TransactError> {
        match self.commit(write.require(condition)).await?[..] {
            [OperationResult::Written(written)] => Ok(written),
            _ => Err(ClientError::from(wrong_answer()).into()),
        }
    }

    /// Reads several keys as of one moment. Returns their values in the same order; `None` for a key without one.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Found>>, ClientError> {
        let gets = keys.into_iter().fold(Transaction::new(), Transaction::get);
        let got = |result| match result {
            OperationResult::Got(found) => Ok(found),
            _ => Err(ClientError::of_read(wrong_answer())),
        };
        self.commit(gets).await?.into_iter().map(got).collect()
    }
}

impl Transaction {
    /// A transaction without conditions and operations.
    pub fn new() -> Self {
        Transaction::default()
    }

    /// Adds a condition.
    pub fn require(mut self, condition: KeyCondition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Reads a key.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.edit(key.into(), Edit::Nothing)
    }

    /// Stores a value under a key.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.put_with(key, value, PutOptions::default())
    }

    /// Stores a value, with options. Their condition is checked when it is this put's turn. Their consistency is
    /// ignored.
    pub fn put_with(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, options: PutOptions) -> Self {
        let PutOptions { ttl, content_type, condition, consistency: _ } = options;
        let edit = Edit::Put { value: value.into(), content_type, ttl };
        self.operations.push((key.into(), Change { condition, edit }));
        self
    }

    /// Deletes a key.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.edit(key.into(), Edit::Delete)
    }

    /// Adds to a number, like [`Client::increment`].
    pub fn increment(self, key: impl Into<Bytes>, by: i64, ttl: Option<Ttl>) -> Self {
        self.edit(key.into(), Edit::Increment { by, ttl })
    }

    /// Changes when a value expires, like [`Client::touch`]. The transaction fails if the key has no value.
    pub fn touch(self, key: impl Into<Bytes>, ttl: Option<Ttl>) -> Self {
        self.edit(key.into(), Edit::Touch(ttl))
    }

    fn edit(mut self, key: Bytes, edit: Edit) -> Self {
        self.operations.push((key, Change { condition: None, edit }));
        self
    }

    /// The keys that it changes.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.operations.iter().filter(|(_, change)| change.edit != Edit::Nothing).map(|(key, _)| key)
    }

    /// The key at a position: the conditions count from 0, and then the operations.
    fn key(&self, position: usize) -> Option<&Bytes> {
        let of_conditions = self.conditions.iter().map(|condition| &condition.key);
        of_conditions.chain(self.operations.iter().map(|(key, _)| key)).nth(position)
    }

    fn request(&self) -> pb::TransactRequest {
        let condition = |KeyCondition { key, expected }| pb::KeyCondition { key, condition: Some(expected) };
        let operation = |(key, change)| pb::TransactOperation { operation: Some(operation(key, change)) };
        pb::TransactRequest {
            conditions: self.conditions.iter().cloned().map(condition).collect(),
            operations: self.operations.iter().cloned().map(operation).collect(),
            options: None,
        }
    }

    /// The error for a failed condition; `None` if this transaction has no such position.
    fn not_met(&self, failure: &pb::Failure) -> Option<TransactError> {
        let position = failure.position? as usize;
        let current = failure.current.map(|version| convert::version(Some(version)));
        Some(TransactError::ConditionNotMet { key: self.key(position)?.clone(), current, position })
    }
}

impl KeyCondition {
    /// The key has no value.
    pub fn absent(key: impl Into<Bytes>) -> Self {
        KeyCondition { key: key.into(), expected: Expected::Exists(false) }
    }

    /// The key has a value.
    pub fn present(key: impl Into<Bytes>) -> Self {
        KeyCondition { key: key.into(), expected: Expected::Exists(true) }
    }

    /// The key has a value of this version.
    pub fn version(key: impl Into<Bytes>, version: Version) -> Self {
        KeyCondition { key: key.into(), expected: Expected::Version(convert::version_to(version)) }
    }

    /// The key has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        KeyCondition { key: key.into(), expected: Expected::Value(value.into()) }
    }

    /// The key is the claim of a shard, and the transaction has this number there.
    pub(super) fn number(claim: Bytes, Number { fence, sequence }: Number) -> Self {
        KeyCondition { key: claim, expected: Expected::Number(pb::ShardNumber { token: fence, sequence }) }
    }
}

fn operation(key: Bytes, Change { condition, edit }: Change) -> Operation {
    let (condition, options) = (condition.map(convert::condition_to), None);
    match edit {
        Edit::Nothing => Operation::Get(pb::GetRequest { key, options, ..Default::default() }),
        Edit::Put { value, content_type, ttl } => {
            let (ttl_ms, expires_at_ms) = (ttl.map(Ttl::as_ms), ttl.and_then(Ttl::ends_at_ms));
            Operation::Put(pb::PutRequest {
                key,
                value,
                options,
                content_type,
                ttl_ms,
                condition,
                expires_at_ms,
                ..Default::default()
            })
        }
        Edit::Delete => Operation::Delete(pb::DeleteRequest { key, options, condition }),
        Edit::Increment { by, ttl } => {
            Operation::Increment(pb::IncrementRequest { key, by, ttl_ms: ttl.map(Ttl::as_ms), options })
        }
        Edit::Touch(ttl) => {
            Operation::Touch(pb::TouchRequest { key, ttl_ms: ttl.map(Ttl::as_ms), condition, options })
        }
    }
}

fn result(result: pb::TransactResult) -> Option<OperationResult> {
    use transact_result::Result::{Delete, Get, Increment, NotFound, Put, Touch, Unread};
    let written = |version| written(version, pb::Consistency::Quorum.into());
    Some(match result.result? {
        Get(get) => OperationResult::Got(Some(found(get))),
        NotFound(_) => OperationResult::Got(None),
        Unread(_) => OperationResult::Unread,
        Put(put) => OperationResult::Written(written(put.version)),
        Delete(delete) => OperationResult::Written(written(delete.version)),
        Touch(touch) => OperationResult::Written(written(touch.version)),
        Increment(sum) => OperationResult::Incremented(sum.value, written(sum.version)),
    })
}
