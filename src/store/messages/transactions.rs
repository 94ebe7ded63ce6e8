//! Transactions as protobuf messages.

use super::{IntoRequest, with_options};
use crate::core::coordinator::{Operation, Request};
use crate::core::group::numbered;
use crate::core::request::change::{Condition, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::transaction::{Item, Number, Transaction};
use crate::store::calls::checked_transaction;
use crate::store::error::StoreError;
use crate::wire::convert::{self, Malformed};
use crate::wire::store::key_condition::Condition as Required;
use crate::wire::store::transact_operation::Operation as Asked;
use crate::wire::store::{KeyCondition, TransactOperation, TransactRequest};
use crate::wire::{MAX_CONNECTION_BYTES, MAX_MESSAGE_BYTES};
use bytes::Bytes;

/// The memory of a condition or an operation while its transaction runs, besides its key and its value.
const ITEM_BYTES: usize = 512;

/// The most conditions and operations. With the largest message, they fit into the memory of a connection.
const MAX_ITEMS: usize = 50_000;

const _: () = assert!(MAX_ITEMS * ITEM_BYTES + MAX_MESSAGE_BYTES < MAX_CONNECTION_BYTES);

/// The memory of all conditions and operations, besides their keys and values. Fails if there are too many.
pub(crate) fn memory_of_items(transact: &TransactRequest) -> Result<usize, StoreError> {
    match transact.conditions.len() + transact.operations.len() {
        items @ ..=MAX_ITEMS => Ok(items * ITEM_BYTES),
        items => Err(StoreError::TooLarge(format!(
            "a transaction has at most {MAX_ITEMS} conditions and operations, and this one has {items}: use fewer \
             keys at once; nothing was done"
        ))),
    }
}

fn condition(KeyCondition { key, condition }: KeyCondition) -> Result<(Bytes, Item), StoreError> {
    let item =
        match condition.ok_or(Malformed::Missing("the kind of a condition (exists, version or value)"))? {
            Required::Exists(false) => Item::Require(Condition::Absent),
            Required::Exists(true) => Item::Require(Condition::Present),
            Required::Version(version) => Item::Require(Condition::Version(convert::version(Some(version)))),
            Required::Value(value) => Item::RequireValue(Bytes::copy_from_slice(&value)),
            Required::Number(_) => return Err(misplaced_number()),
        };
    Ok((key, item))
}

fn misplaced_number() -> StoreError {
    StoreError::Invalid(
        "a number needs the key of a shard's claim, and no other condition. The operations must be puts and deletes \
         of keys that are not reserved; nothing was done"
            .into(),
    )
}

fn operation(TransactOperation { operation }: TransactOperation) -> Result<(Bytes, Item), StoreError> {
    let request: Request = match operation.ok_or(Malformed::Missing("the kind of an operation"))? {
        Asked::Put(put) => put.into_request(),
        Asked::Get(get) => get.into_request(),
        Asked::Delete(delete) => delete.into_request(),
        Asked::Increment(increment) => increment.into_request(),
        Asked::Touch(touch) => touch.into_request(),
    }?;
    check_options(&request)?;
    let Operation::Change(mut change) = request.operation else { return Ok((request.key, Item::Get)) };
    if let Edit::Put { value, .. } = &mut change.edit {
        *value = Bytes::copy_from_slice(value);
    }
    Ok((request.key, Item::Change(change)))
}

fn check_options(request: &Request) -> Result<(), StoreError> {
    if request.wait.is_some() || request.operation == Operation::GetWithWaiters {
        return Err(StoreError::Invalid(
            "a transaction neither waits nor counts waiters; nothing was done".into(),
        ));
    }
    if request.consistency == Consistency::Quorum && request.operation != Operation::GetLocal {
        return Ok(());
    }
    Err(StoreError::Invalid(
        "a transaction needs consistency QUORUM, and has no local gets; nothing was done".into(),
    ))
}

/// The keys and values are copied. Otherwise a small transaction that waits would keep a whole message in memory.
impl IntoRequest for TransactRequest {
    fn into_request(self) -> Result<Request, StoreError> {
        let TransactRequest { conditions, operations, options } = self;
        let copied =
            |item: Result<(Bytes, Item), _>| item.map(|(key, it)| (Bytes::copy_from_slice(&key), it));
        let operations = operations.into_iter().map(operation);
        let transaction = match &conditions[..] {
            [KeyCondition { key, condition: Some(Required::Number(it)) }] => {
                let (claim, writes) = (Bytes::copy_from_slice(key), operations.map(copied));
                let number = Number { fence: it.token, sequence: it.sequence };
                numbered(claim, number, writes.collect::<Result<_, _>>()?).ok_or_else(misplaced_number)?
            }
            _ => {
                let items = conditions.into_iter().map(condition).chain(operations);
                Transaction::of(items.map(copied).collect::<Result<_, _>>()?)
            }
        };
        let request = with_options(checked_transaction(transaction)?, options)?;
        check_options(&request)?;
        Ok(request)
    }
}
