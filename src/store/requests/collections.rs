//! What clients see of collections that are [trees](crate::core::tree).
//!
//! No client may see a root: a copy of it would share its pages. So each result passes [`Requests::deliver`], which gives
//! it the [`Form`] that its caller wants. A tree that fits into one value becomes that value, with the version and the
//! expiry of its root. That happens on a task of its own, because it reads pages.
//!
//! A transaction that would get a larger tree fails before it commits. After its commit, nothing may fail it. So if its
//! pages can't be read then, its get keeps the content type of the root. Front ends report that as a result
//! without a value.

use super::{Call, Requests, stopped};
use crate::core::accounts::{Account, Purpose};
use crate::core::coordinator::{Operation, Reply, Request};
use crate::core::record::structure::{Entry, FORMAT, Kind, Structure};
use crate::core::record::{MAX_VALUE_BYTES, Record};
use crate::core::request::quorum::Consistency;
use crate::core::transaction::Item;
use crate::core::tree::Collection;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::blocking;
use crate::store::calls::{Caller, Form, check_keys};
use crate::store::error::StoreError;
use crate::wire::status;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The most bytes of values that are made for one client at the same time. Its other requests need memory, too.
const BYTES_AT_ONCE: usize = 2 * MAX_VALUE_BYTES;

/// So many members are read before other tasks may run. That takes a few milliseconds.
const STEP_MEMBERS: usize = 8192;

/// The result of a request.
type Outcome = Result<Box<Reply>, StoreError>;

/// A record as listings without values show it. They can't tell a tree from a collection that is one value.
pub(in crate::store) fn without_root(record: Record) -> Record {
    match Kind::of_tree(&record.content_type) {
        Some(kind) => Record { content_type: kind.content_type().into(), ..record.without_value() },
        None => record,
    }
}

/// Tells a transaction that its client gets no roots.
pub(super) fn hide_roots(request: &mut Arc<Request>) {
    if matches!(request.operation, Operation::Transact(_))
        && let Operation::Transact(transaction) = &mut Arc::make_mut(request).operation
    {
        Arc::make_mut(transaction).hide_roots();
    }
}

/// Whether a reply has a root.
fn has_root(reply: &Reply) -> bool {
    let is_root = |record: &Record| record.value.is_some() && Kind::of_tree(&record.content_type).is_some();
    Kind::of_tree(&reply.content_type).is_some()
        || reply.record.as_deref().is_some_and(is_root)
        || reply.replies.iter().flatten().any(has_root)
}

/// The value that a failed condition has asked for, if that may be a collection. The transaction has then compared it
/// with a root, perhaps.
fn compared<'r>(request: &'r Request, error: &StoreError) -> Option<(usize, &'r Bytes, &'r Bytes)> {
    let StoreError::ConditionNotMetAt { position, current: Some(_), .. } = error else { return None };
    let Operation::Transact(transaction) = &request.operation else { return None };
    let (at, Item::RequireValue(value)) = &transaction.items()[*position] else { return None };
    value.starts_with(&[FORMAT]).then(|| (*position, &transaction.keys()[*at].key, value))
}

/// The collection of a root. One that doesn't have the format is damaged.
fn collection(key: &[u8], content_type: &str, root: &Bytes) -> Result<Collection, StoreError> {
    Collection::of(content_type, root).ok_or_else(|| StoreError::ValueLost(status::lost_value(key, false)))
}

fn too_late(key: &[u8]) -> StoreError {
    let key = status::quoted(key);
    StoreError::Unavailable(format!("timed out while reading the members of {key}; nothing was done"))
}

impl Requests {
    /// Gives a caller its result, with each tree in the form that it wants.
    #[inline]
    pub(super) fn deliver(self: &Arc<Self>, request: Arc<Request>, caller: Caller, result: Outcome) {
        let concerns_tree = || match &result {
            Ok(reply) => has_root(reply),
            Err(error) => compared(&request, error).is_some(),
        };
        if caller.form == Form::Stored || !concerns_tree() {
            return caller.to.receive(caller.number, result);
        }
        // A node that stops waits for this.
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let requests = self.clone();
        tasks::spawn(async move {
            match result {
                Ok(mut reply) => {
                    let shown = requests.show(&request, &caller, &mut reply).await;
                    caller.to.receive(caller.number, shown.map(|()| reply));
                }
                Err(unmet) => requests.compare_again(&request, &caller, unmet).await,
            }
            requests.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Carries out a get of a client, and returns what is stored. The caller reads a tree itself, and must not pass its root on.
    pub(crate) async fn get_stored(
        &self,
        get: Request,
        timeout: Duration,
        access: &Access,
    ) -> Result<Reply, StoreError> {
        check_keys(&get, access)?;
        self.carry_out_own(self.call(0, get, Instant::now() + timeout), Some(access.client())).await
    }

    /// Replaces all roots in a reply.
    async fn show(&self, request: &Request, caller: &Caller, reply: &mut Reply) -> Result<(), StoreError> {
        let deadline = self.deadline(caller.limit);
        let replace = async |key: &Bytes, value: &mut Bytes, content_type: &mut String| {
            let root = std::mem::take(value);
            let made = self.value_of(key, collection(key, content_type, &root)?, request, caller);
            if let Some((kind, flat)) =
                timeout_at(deadline, made).await.map_err(|_elapsed| too_late(key))??
            {
                *content_type = kind.content_type().into();
                *value = flat;
            }
            Ok::<_, StoreError>(())
        };
        let Operation::Transact(transaction) = &request.operation else {
            return match reply.record.as_deref_mut() {
                Some(Record { value: Some(value), content_type, .. }) => {
                    replace(&request.key, value, content_type).await
                }
                _ => replace(&request.key, &mut reply.value, &mut reply.content_type).await,
            };
        };
        let mut replies = reply.replies.iter_mut();
        for (at, item) in transaction.items() {
            if matches!(item, Item::Get | Item::Change(_))
                && let Some(Some(got)) = replies.next()
                && has_root(got)
            {
                let replaced =
                    replace(&transaction.keys()[*at].key, &mut got.value, &mut got.content_type).await;
                if request.reads() {
                    replaced?;
                }
            }
        }
        Ok(())
    }

    /// A tree as one value; `None` if the caller gets it without its members.
    async fn value_of(
        &self,
        key: &Bytes,
        collection: Collection,
        request: &Request,
        caller: &Caller,
    ) -> Result<Option<(Kind, Bytes)>, StoreError> {
        let (kind, bytes) = (collection.kind(), collection.bytes());
        if bytes > MAX_VALUE_BYTES {
            let is_listed = caller.form == Form::Listed;
            return if is_listed { Ok(None) } else { Err(StoreError::LargeCollection(key.clone(), kind)) };
        }
        if request.allowance.is_some_and(|allowance| bytes > allowance as usize) {
            return Err(StoreError::OverAllowance(bytes as u32));
        }
        caller.to.expect(bytes)?;
        let client = caller.client.unwrap_or_else(|| caller.access.client());
        let turns = self.expansions.get_or_insert_with(client.id, || Semaphore::new(BYTES_AT_ONCE));
        let _turn = turns.acquire_many(bytes as u32).await;
        if caller.to.is_gone(caller.number) {
            return Err(StoreError::unavailable("the client is gone"));
        }
        let memory = self.budget.charged_to(Account { client: client.id, purpose: Purpose::Requests });
        if caller.form == Form::Value {
            // The deadline ends the wait. From its delivery on, the front end counts the value.
            memory.merge(memory.wait_for(bytes).await);
        }
        Ok(Some((kind, self.flatten(client.id, key, &collection).await?)))
    }

    /// Does what [`Collection::flat`] does, but keeps no thread of the runtime for long.
    async fn flatten(&self, client: u64, key: &Bytes, collection: &Collection) -> Result<Bytes, StoreError> {
        let trees = self.trees.upgrade().ok_or_else(stopped)?;
        let kind = collection.kind();
        let mut unsorted = Vec::with_capacity(collection.bytes());
        let mut cursor = 0;
        loop {
            let (members, next) = trees.scan(client, key, collection, cursor, STEP_MEMBERS).await?;
            for member in members {
                member.entry().encode(kind, &mut unsorted);
            }
            if next == 0 {
                break;
            }
            cursor = next;
            tokio::task::yield_now().await;
        }
        let sort = move || {
            let mut rest = &unsorted[..];
            Structure { kind, entries: std::iter::from_fn(|| Entry::decode(kind, &mut rest)).collect() }
                .encode()
        };
        Ok(if collection.len() > STEP_MEMBERS { blocking::run(sort).await } else { sort() })
    }

    /// Handles a transaction whose condition on a value has failed. If the key has a collection with that value, the
    /// transaction begins again, with a condition on the version of that collection.
    async fn compare_again(&self, request: &Request, caller: &Caller, unmet: StoreError) {
        let fail = |error| caller.to.receive(caller.number, Err(error));
        let Some((position, key, value)) = compared(request, &unmet) else { return fail(unmet) };
        let get = Request::new(key.clone(), Operation::Get, Consistency::Quorum);
        let version =
            match self.carry_out_in(Form::Value, Call::new(0, get, caller.limit), caller.client).await {
                Ok(found) if Kind::of(&found.content_type).is_some() && found.value == value => found.version,
                Ok(_) | Err(StoreError::NotFound | StoreError::LargeCollection(..)) => return fail(unmet),
                Err(error) if error.outcome_unknown() => return fail(too_late(key)),
                Err(error) => return fail(error),
            };
        let mut request = request.clone();
        if let Operation::Transact(transaction) = &mut request.operation {
            Arc::make_mut(transaction).require_version(position, version);
        }
        let call = Call::new(caller.number, request, caller.limit);
        self.begin_for(&caller.access, caller.client, vec![call], false, caller.form, &caller.to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::structure::Member;
    use crate::core::request::change::{Change, Edit};
    use crate::core::testing::ring_of;
    use crate::core::tree::{Pages, Replacement, Sizes};
    use crate::store::calls::{self, DEFAULT_TIMEOUT};
    use crate::store::requests::scan::{ScanPart, ScanRequest};
    use crate::store::tests::member_of;
    use crate::wire::store::{TransactResponse, transact_result};
    use futures_util::TryStreamExt;

    fn put(value: Bytes, content_type: &str) -> Change {
        Change { condition: None, edit: Edit::Put { value, content_type: content_type.into(), ttl: None } }
    }

    #[tokio::test]
    async fn a_lost_page_is_a_lost_value_but_fails_no_transaction_that_has_committed() {
        let store = member_of(ring_of(1, 1, 1)).await;
        let carry_out = |request| store.requests.carry_out(request, DEFAULT_TIMEOUT, &Access::FULL);
        let request = |operation| Request::new("set".into(), operation, Consistency::Quorum);
        // The pages of this root are never stored.
        let mut pages = Pages::new(None, Sizes::TINY, 1);
        let mut set = Collection::new(Kind::Set, &mut pages);
        let add =
            |number: u32| Replacement { old: None, new: Some(Member::named(number.to_string().into())) };
        set.edit(&mut pages, &Vec::from_iter((0..100).map(add))).unwrap();
        carry_out(request(Operation::Change(put(set.value().clone(), Kind::Set.tree_type())))).await.unwrap();

        let mut items = vec![(Bytes::from("set"), Item::Get)];
        for read in [request(Operation::Get), calls::transaction(items.clone()).unwrap()] {
            std::assert_matches!(carry_out(read).await, Err(StoreError::ValueLost(why)) if why.contains("\"set\""));
        }

        let scan = ScanRequest {
            prefix: "set".into(),
            page_token: Bytes::new(),
            order: None,
            limit: 0,
            keys_only: false,
            include_lost: true,
            knows_large: false,
            all_databases: false,
            local: false,
            consistency: Consistency::Quorum,
            fallback_to_one: false,
        };
        let parts = store.requests.scan(scan, None, &Access::FULL).await.unwrap();
        let parts: Vec<ScanPart> = parts.try_collect().await.unwrap();
        let records = parts.iter().flat_map(|part| &part.items);
        assert_eq!(Vec::from_iter(records.map(|(_, record)| record.is_lost())), [true]);

        items.push(("other".into(), Item::Change(put("done".into(), ""))));
        let done = TransactResponse::from(carry_out(calls::transaction(items).unwrap()).await.unwrap());
        std::assert_matches!(done.results[0].result, Some(transact_result::Result::Unread(_)));
    }
}
