//! What front ends and the other parts give to the node's coordinator, and how they get its results.

use super::error::StoreError;
use crate::core::coordinator::{
    Client, Draft, Failure, Input, Limit, Operation, Reply, Request, RequestId, Wait, Waiter,
};
use crate::core::group::GroupName;
use crate::core::record::structure::Member;
use crate::core::request::change::{Change, Condition, Edit};
use crate::core::request::judge::{Judged, Judging};
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::NodeId;
use crate::core::ring::users::Level;
use crate::core::transaction::{Item, Transaction};
use crate::core::tree::Collection;
use crate::location::access::Access;
use crate::wire::answers::{Answering, Frame};
use crate::wire::budget::Held;
use crate::wire::convert;
use crate::wire::keepalive::Keepalive;
use crate::wire::store as pb;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The timeout of a request that sets none.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest timeout. Longer ones are cut to it.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// How a node serves streams of requests. Clients keep them open until they hear that the node stops.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Stage {
    /// The node accepts requests.
    #[default]
    Open,
    /// The node stops. It takes no new requests, so that clients send them to another node.
    Stopping,
    /// The streams end.
    Ended,
}

/// A request as a front end submits it.
#[derive(Clone)]
pub(crate) struct Call {
    /// The number under which its [`Recipient`] gets the result.
    pub(crate) number: u64,
    pub(crate) request: Arc<Request>,
    /// See [`Submitted::sequence`](crate::core::coordinator::Submitted::sequence).
    pub(crate) sequence: Option<u64>,
    pub(crate) limit: Limit,
    /// The number of the client's commands that share the request; at least 1.
    pub(crate) commands: u32,
    /// What a client of Redis calls the request, in lower case; empty for other clients.
    pub(crate) name: &'static str,
}

impl Call {
    /// A call that is in no sequence.
    pub(super) fn new(number: u64, request: impl Into<Arc<Request>>, limit: Limit) -> Self {
        Call { number, request: request.into(), sequence: None, limit, commands: 1, name: "" }
    }
}

/// The form in which a caller gets a collection that is a [tree](crate::core::tree).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Form {
    /// Its root. Only nodes and the front end for Redis may see that.
    Stored,
    /// One value. The read of a larger collection fails.
    Value,
    /// The same, but a larger collection has an empty value and the content type of its root. The caller counts the
    /// memory, and gives its reads an allowance for that.
    Listed,
}

/// Takes the results of calls. Its methods run on the coordinator's task, so they must not take long.
pub(crate) trait Recipient: Send + Sync {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>);

    /// Whether the client no longer waits for this result.
    fn is_gone(&self, number: u64) -> bool;

    /// See [`Waiter::calls_begun`].
    fn calls_begun(&self) -> Option<usize> {
        None
    }

    /// Asks whether it can take a value of this size, before the node makes that from the pages of a tree.
    fn expect(&self, _bytes: usize) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Queues the results of calls, with their numbers.
pub(crate) type ResultSender = mpsc::UnboundedSender<(u64, Result<Box<Reply>, StoreError>)>;

impl Recipient for ResultSender {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        let _client_is_gone = self.send((number, result));
    }

    fn is_gone(&self, _: u64) -> bool {
        self.is_closed()
    }
}

/// Takes one result. A queue would reserve kilobytes for each request.
pub(super) type OneResult = Mutex<Option<oneshot::Sender<Result<Box<Reply>, StoreError>>>>;

impl Recipient for OneResult {
    fn receive(&self, _: u64, result: Result<Box<Reply>, StoreError>) {
        let _client_is_gone = self.lock().take().map(|sender| sender.send(result));
    }

    fn is_gone(&self, _: u64) -> bool {
        self.lock().as_ref().is_none_or(oneshot::Sender::is_closed)
    }
}

/// A recipient that keeps the memory of its requests after their caller has gone, until the last of them has ended.
pub(crate) struct Holding<R> {
    recipient: R,
    held: OnceLock<Held>,
}

impl<R> Holding<R> {
    pub(crate) fn new(recipient: R) -> Arc<Self> {
        Arc::new(Holding { recipient, held: OnceLock::new() })
    }

    /// One that has its memory from the start.
    pub(super) fn with(recipient: R, held: Held) -> Arc<Self> {
        Arc::new(Holding { recipient, held: held.into() })
    }

    /// Takes over the memory from a caller that is gone, if anything else still refers to this.
    pub(crate) fn keep(self: &Arc<Self>, held: impl FnOnce() -> Held) {
        if Arc::strong_count(self) > 1 {
            self.held.get_or_init(held);
        }
    }
}

impl<R: Recipient> Recipient for Holding<R> {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        self.recipient.receive(number, result);
    }

    fn is_gone(&self, number: u64) -> bool {
        self.recipient.is_gone(number)
    }

    fn calls_begun(&self) -> Option<usize> {
        self.recipient.calls_begun()
    }

    fn expect(&self, bytes: usize) -> Result<(), StoreError> {
        self.recipient.expect(bytes)
    }
}

/// The recipient of a waiting put that is a call of its own.
pub(super) struct OfWaitingPut<R> {
    pub(super) recipient: R,
    /// Its connection, if its client keeps the call alive.
    pub(super) keepalive: Option<Keepalive>,
}

impl<R: Recipient> Recipient for OfWaitingPut<R> {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        self.recipient.receive(number, result);
    }

    fn is_gone(&self, number: u64) -> bool {
        self.recipient.is_gone(number)
    }

    fn calls_begun(&self) -> Option<usize> {
        self.keepalive.as_ref().map(Keepalive::calls_begun)
    }
}

impl Recipient for Arc<dyn Recipient> {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        (**self).receive(number, result);
    }

    fn is_gone(&self, number: u64) -> bool {
        (**self).is_gone(number)
    }

    fn calls_begun(&self) -> Option<usize> {
        (**self).calls_begun()
    }

    fn expect(&self, bytes: usize) -> Result<(), StoreError> {
        (**self).expect(bytes)
    }
}

/// The client or node that waits for a request.
pub(super) struct Caller {
    pub(super) to: Arc<dyn Recipient>,
    pub(super) number: u64,
    /// Whether it is another node, and not a client.
    pub(super) is_routed: bool,
    pub(super) access: Access,
    /// See [`Waiter::client`].
    pub(super) client: Option<Client>,
    /// See [`Call::commands`].
    pub(super) commands: u32,
    /// See [`Call::name`].
    pub(super) name: &'static str,
    /// Whether it has sent a transaction whose steps take too long for the coordinator's task.
    pub(super) is_large: bool,
    pub(super) form: Form,
    /// See [`Call::limit`].
    pub(super) limit: Limit,
}

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        self.to.is_gone(self.number)
    }

    fn client(&self) -> Option<Client> {
        self.client
    }

    fn calls_begun(&self) -> Option<usize> {
        self.to.calls_begun()
    }

    fn check(&self, request: &Request) -> Result<(), Failure> {
        check_keys(request, &self.access).map_err(|why| {
            let pb::Failure { code, message, .. } = why.into();
            Failure::Reported { code, message, is_unknown: false }
        })
    }
}

/// What the coordinator's task receives.
pub(super) enum Event {
    Input(Input<Caller>),
    /// This leader can't run the program of a forwarded request, which has this deadline.
    RunHere(NodeId, RequestId, Arc<Request>, Instant),
}

/// Takes inputs for the coordinator. The memory budgets of requests limit what waits here. Cheap to clone.
#[derive(Clone)]
pub(super) struct Inbox(pub(super) mpsc::UnboundedSender<Event>);

impl Inbox {
    pub(super) fn send(&self, input: Input<Caller>) {
        let _node_has_stopped = self.0.send(Event::Input(input));
    }

    /// See [`Event::RunHere`].
    pub(super) fn run_here(&self, node: NodeId, id: RequestId, program: Arc<Request>, deadline: Instant) {
        let _node_has_stopped = self.0.send(Event::RunHere(node, id, program, deadline));
    }
}

/// Runs the [programs](crate::core::request::judge::Mutation::Program) of requests.
pub(crate) trait Interpreter: Send + Sync {
    /// Judges the mutations of a key. The first poll runs on the executor's task, so it must not take long.
    fn judge(&self, judging: Judging) -> BoxFuture<'static, Judged>;

    /// Runs the programs of a batch of transactions. The same holds for its first poll.
    fn run(&self, draft: Box<Draft>) -> BoxFuture<'static, Box<Draft>>;
}

/// Reads the members of [trees](crate::core::tree).
pub(super) trait TreeReader: Send + Sync {
    /// Does a [step of a scan](Collection::scan) of this collection, which was read from this key.
    fn scan<'a>(
        &'a self,
        client: u64,
        key: &'a Bytes,
        collection: &'a Collection,
        cursor: u64,
        count: usize,
    ) -> BoxFuture<'a, Result<(Vec<Member>, u64), StoreError>>;
}

/// Checks a request where it reaches this node, from a client or from another node.
pub(crate) fn check(request: &Request) -> Result<(), StoreError> {
    let check_change = |change: &Change| match &change.edit {
        Edit::Put { value, content_type, .. } => convert::value(value, content_type),
        _ => Ok(()),
    };
    request.keys().try_for_each(|(key, ..)| convert::key(key))?;
    match &request.operation {
        Operation::Change(change) => check_change(change)?,
        Operation::Transact(transaction) => {
            for (_, item) in transaction.items() {
                if let Item::Change(change) = item {
                    check_change(change)?;
                }
            }
        }
        _ => {}
    }
    if request.consistency != Consistency::Quorum && request.is_conditional() {
        return Err(StoreError::Invalid(format!(
            "conditional writes, increments and touches need consistency QUORUM, not {}; nothing was done",
            request.consistency.name().to_uppercase()
        )));
    }
    Ok(())
}

/// Fails for a key or a prefix that is thrifty's own.
pub(super) fn check_unreserved(key: &[u8]) -> Result<(), StoreError> {
    convert::unreserved(key).map_err(|why| StoreError::Invalid(format!("{why}; nothing was done")))
}

/// Checks that a client may use the keys of a request in this way. Of the reserved keys, it may only compare claims.
pub(super) fn check_keys(request: &Request, access: &Access) -> Result<(), StoreError> {
    let check = |key: &[u8], level| check_unreserved(key).and_then(|()| Ok(access.check(level, key)?));
    let Operation::Transact(transaction) = &request.operation else {
        return request.keys().try_for_each(|(key, _, level)| check(key, level));
    };
    // The node itself has added the key of a receipt. That needs the right to write the group of the claim.
    let has_receipt = transaction.number().is_some();
    let named = &transaction.keys()[..transaction.keys().len() - usize::from(has_receipt)];
    request.keys().zip(named).try_for_each(|((key, _, level), it)| {
        let level = if has_receipt { Level::Write } else { level };
        match GroupName::of_claim(key).filter(|_| it.is_only_compared) {
            Some(group) => Ok(access.check_prefix(level, group.prefix().as_bytes())?),
            None => check(key, level),
        }
    })
}

/// A request that is [checked](check).
#[inline]
pub(crate) fn checked(
    key: Bytes,
    operation: Operation,
    consistency: Consistency,
) -> Result<Request, StoreError> {
    let request = Request::new(key, operation, consistency);
    check(&request).map(|()| request)
}

/// The operation of a get with these options.
pub(crate) fn get(is_local: bool, counts_waiters: bool) -> Result<Operation, StoreError> {
    match (is_local, counts_waiters) {
        (false, false) => Ok(Operation::Get),
        (true, false) => Ok(Operation::GetLocal),
        (false, true) => Ok(Operation::GetWithWaiters),
        (true, true) => Err(StoreError::Invalid("a local get can't count waiters; nothing was done".into())),
    }
}

/// Lets a put wait for its key, if it is one that may.
pub(crate) fn waiting(put: Request, wait: Wait) -> Result<Request, StoreError> {
    let why = match &put.operation {
        Operation::Change(Change { condition: Some(Condition::Absent), edit: Edit::Put { ttl, .. } }) => {
            match ttl {
                Some(ttl) if ttl.ends_at_ms().is_none() => {
                    return Ok(Request { wait: Some(Box::new(wait)), ..put });
                }
                Some(_) => {
                    "a put that waits can't have expires_at_ms, because its time to live starts at its turn"
                }
                None => "a put that waits needs a time to live, so that a dead holder's lock ends: add a ttl",
            }
        }
        _ => {
            "only a put on the condition that its key has no value can wait: add `If-None-Match: *`, or `exists: false`"
        }
    };
    Err(StoreError::Invalid(format!("{why}; nothing was done")))
}

/// Checks a transaction of these items.
pub(crate) fn transaction(items: Vec<(Bytes, Item)>) -> Result<Request, StoreError> {
    checked_transaction(Transaction::of(items))
}

/// Checks a transaction where it reaches this node.
pub(crate) fn checked_transaction(transaction: Transaction) -> Result<Request, StoreError> {
    checked(Bytes::new(), Operation::Transact(Arc::new(transaction)), Consistency::Quorum)
}

/// The deadline of a request that has arrived on a pipe; `None` for a write that is too late to begin. A late read does
/// no harm.
pub(crate) fn deadline_of<F: Frame>(
    request: &Request,
    pipe: &Answering<F>,
    (timeout, deadline_us): (Duration, u64),
    arrived: Instant,
) -> Option<Instant> {
    let left = if request.reads() { timeout } else { pipe.time_left(timeout, deadline_us, arrived)? };
    Some(arrived + time_limit(Some(left)))
}

/// The time that a request may take. It is 95% of the client's timeout, so that the answer arrives before the client
/// gives up.
pub(crate) fn time_limit(timeout: Option<Duration>) -> Duration {
    timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT) / 20 * 19
}

/// The same for a put that may wait so long. Only a timeout that its client has set includes that time.
pub(crate) fn time_limit_after(wait: Duration, timeout: Option<Duration>) -> Duration {
    let longest = wait + time_limit(timeout);
    timeout.map_or(longest, |timeout| longest.min(timeout / 20 * 19))
}
