//! Requests of clients, from their arrival to their result.
//!
//! Every front end submits its requests here, in batches. The core's [`Coordinator`](crate::core::coordinator) decides
//! all that happens to them, and `task` carries out what it says. `failures` puts its failures into words.
//! `programs` runs those that their leader can't. `executor` runs the replica sets.
//!
//! `batch`, `scan` and `count` feed it the parts of larger calls. `cached` serves reads at ONE from the node's cache.
//! `collections` turns the roots of trees into what clients may see.

pub(crate) mod batch;
mod cached;
pub(super) mod collections;
mod count;
mod executor;
pub(crate) mod failures;
mod programs;
pub(crate) mod scan;
mod task;

use super::calls::{
    self, Call, Caller, DEFAULT_TIMEOUT, Event, Form, Holding, Inbox, Interpreter, OfWaitingPut, OneResult,
    Recipient, TreeReader,
};
use super::counters::Counters;
use super::error::StoreError;
use super::links::Links;
use super::owner::Owner;
use super::ring::Ring;
use super::traffic::Traffic;
use super::weak_map::WeakMap;
use crate::cache::{Cache, CacheConfig};
use crate::core::accounts::Purpose;
use crate::core::coordinator::{Client, Input, Limit, Operation, Reply, Request, Submitted};
use crate::core::record::wall::Time;
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::NodeId;
use crate::core::ring::users::Level;
use crate::core::transaction::Item;
use crate::location::access::Access;
use crate::storage::memory_limit::shares;
use crate::wire::REQUEST_BYTES;
use crate::wire::budget::{Budget, Held, LongCalls};
use crate::wire::keepalive::Keepalive;
use crate::wire::trace::Trace;
use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Extensions;

/// See the module's documentation.
pub(crate) struct Requests {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    interpreter: Arc<dyn Interpreter>,
    /// It needs requests itself, so it is a later part.
    trees: Weak<dyn TreeReader>,
    inbox: Inbox,
    /// The other end of the inbox. The task takes it when it starts.
    events: Mutex<Option<mpsc::UnboundedReceiver<Event>>>,
    /// The memory that all requests, watches and transactions share.
    pub(crate) budget: Arc<Budget>,
    pub(super) cache: Cache,
    pub(super) counters: Counters,
    pub(crate) traffic: Arc<Traffic>,
    /// How many requests were refused, because the node was overloaded.
    pub(super) refused: AtomicU64,
    /// The nodes that are [silent](crate::core::coordinator::Coordinator::silent).
    silent: ArcSwap<Vec<NodeId>>,
    in_flight: AtomicUsize,
    sequences: AtomicU64,
    /// Limit the scans that run at the same time: those that all clients share, and one for each client.
    scans: Arc<Semaphore>,
    own_scans: WeakMap<u64, Semaphore>,
    /// Limits the groups of first pages that all scans read at the same time.
    scan_groups: Semaphore,
    /// Limit the values that are made from trees at the same time, for each client.
    expansions: WeakMap<u64, Semaphore>,
}

/// The results of calls, with their numbers.
pub(super) type Results = mpsc::UnboundedReceiver<(u64, Result<Box<Reply>, StoreError>)>;

/// A recipient, and where its results arrive.
pub(super) fn channel() -> (Arc<dyn Recipient>, Results) {
    let (recipient, results) = mpsc::unbounded_channel();
    (Arc::new(recipient), results)
}

/// The error of a request that has no result.
fn stopped() -> StoreError {
    StoreError::Aborted("this node has stopped".into())
}

/// The recipient of a client's call. If the client goes before the results, its requests are charged to its account
/// until they have ended. While it waits, its connection counts them.
struct Awaiting<'a, R> {
    to: Arc<Holding<R>>,
    requests: &'a Arc<Requests>,
    access: &'a Access,
    bytes: usize,
}

impl<R: Recipient + 'static> Awaiting<'_, R> {
    fn submit(&self, calls: Vec<Call>) {
        self.requests.submit(calls, self.access, &(self.to.clone() as Arc<dyn Recipient>));
    }
}

impl<R> Drop for Awaiting<'_, R> {
    fn drop(&mut self) {
        self.to.keep(|| self.requests.memory_of(self.access).another_beyond(self.bytes));
    }
}

impl Requests {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        links: Arc<Links>,
        (inbox, events): (Inbox, mpsc::UnboundedReceiver<Event>),
        interpreter: Arc<dyn Interpreter>,
        trees: Weak<dyn TreeReader>,
        cache: CacheConfig,
    ) -> Self {
        let cache = cached::cache(cache, ring.clone());
        Requests {
            traffic: Arc::new(Traffic::new(ring.clone())),
            ring,
            owner,
            links,
            interpreter,
            trees,
            inbox,
            events: Mutex::new(Some(events)),
            budget: Budget::new(shares().total),
            cache,
            counters: Counters::new(),
            refused: AtomicU64::new(0),
            silent: ArcSwap::default(),
            in_flight: AtomicUsize::new(0),
            sequences: AtomicU64::new(0),
            scans: Arc::new(Semaphore::new(scan::MAX_SCANS - 1)),
            own_scans: WeakMap::new(),
            scan_groups: Semaphore::new(scan::MAX_GROUPS),
            expansions: WeakMap::new(),
        }
    }

    /// Begins requests of a client, which needs the right to use their keys. `to` gets one result for each call.
    pub(crate) fn submit(self: &Arc<Self>, calls: Vec<Call>, access: &Access, to: &Arc<dyn Recipient>) {
        self.submit_in(Form::Value, calls, access, to);
    }

    /// The same for the front end for Redis, which reads trees itself. Its results may have roots.
    pub(crate) fn submit_for_redis(
        self: &Arc<Self>,
        calls: Vec<Call>,
        access: &Access,
        to: &Arc<dyn Recipient>,
    ) {
        self.submit_in(Form::Stored, calls, access, to);
    }

    fn submit_in(
        self: &Arc<Self>,
        form: Form,
        mut calls: Vec<Call>,
        access: &Access,
        to: &Arc<dyn Recipient>,
    ) {
        let (trace, is_member) = (Trace::current(), self.ring.layout());
        calls.retain_mut(|call| {
            if let Some(trace) = trace {
                Arc::make_mut(&mut call.request).trace = Some(trace.id());
            }
            let request = &call.request;
            if let Some(trace) = request.trace {
                Trace::from(trace)
                    .say(format_args!("this node got the {} from a client", request.kind().name()));
            }
            match (calls::check_keys(request, access), &is_member) {
                (Err(denied), _) => to.receive(call.number, Err(denied)),
                (_, Err(error)) => to.receive(call.number, Err(error.clone())),
                (_, Ok(layout)) if form == Form::Value && self.may_be_cached(call, layout) => {
                    self.get_cached(call.clone(), access.client(), to)
                }
                _ if request.wait.is_some() && !request.longest_wait().is_zero() => {
                    self.begin_waiting(call.clone(), access, to)
                }
                _ => return true,
            }
            false
        });
        self.begin_for(access, Some(access.client()), calls, false, form, to);
    }

    /// Begins a put that may wait for long. Its memory has an account of its own, so that it blocks no renewal.
    fn begin_waiting(&self, call: Call, access: &Access, to: &Arc<dyn Recipient>) {
        let held = self.budget.charged_to(access.account(Purpose::Waiting));
        match held.grow(REQUEST_BYTES + call.request.bytes()) {
            Ok(()) => self.begin_for(access, Some(access.client()), vec![call], false, Form::Value, &(Holding::with(to.clone(), held) as _)),
            Err(_full) => to.receive(call.number, Err(StoreError::exhausted(
                "the waiting puts of this client use all the memory that they may: let fewer wait; nothing was done",
            ))),
        }
    }

    /// Carries out a put that may wait, and is a call of its own. `extensions` are those of that call.
    pub(crate) async fn wait_and_put(
        self: &Arc<Self>,
        mut put: Request,
        timeout: Option<Duration>,
        extensions: &Extensions,
    ) -> Result<Reply, StoreError> {
        let _stream = extensions.get::<LongCalls>().map(LongCalls::take).transpose()?;
        // Its connection keeps a byte, because it is not idle.
        extensions.get::<Arc<Held>>().into_iter().for_each(|held| held.resize(1));
        let keepalive = extensions.get::<Keepalive>().cloned();
        if let Some(wait) = &mut put.wait {
            wait.is_kept_alive = keepalive.is_some();
        }
        let timeout = calls::time_limit_after(put.longest_wait(), timeout);
        let wrap = |recipient| OfWaitingPut { recipient, keepalive };
        self.carry_out_for(put, timeout, &Access::of(extensions)?, wrap).await
    }

    /// Ends the waits of puts, because this node stops.
    pub(super) fn stop_waiting(&self) {
        self.inbox.send(Input::Stopping);
    }

    /// Begins requests that another node has forwarded. They have passed its queue already.
    pub(super) fn begin_forwarded(&self, calls: Vec<Call>, to: &Arc<dyn Recipient>) {
        self.begin_for(&Access::FULL, None, calls, true, Form::Stored, to);
    }

    /// Begins requests that this node makes itself. Those for a client, as for its watch, wait in that client's queue.
    /// The others are upkeep, and are never forwarded.
    pub(super) fn begin(
        &self,
        form: Form,
        client: Option<Client>,
        calls: Vec<Call>,
        to: &Arc<dyn Recipient>,
    ) {
        self.begin_for(&Access::FULL, client, calls, client.is_none(), form, to);
    }

    /// Memory for the requests of a client that no connection counts. It holds nothing yet.
    pub(crate) fn memory_of(&self, access: &Access) -> Held {
        match access.origin() {
            Some(_) => self.budget.charged_to(access.account(Purpose::Requests)),
            None => self.budget.nothing(),
        }
    }

    fn begin_for(
        &self,
        access: &Access,
        client: Option<Client>,
        calls: Vec<Call>,
        is_routed: bool,
        form: Form,
        to: &Arc<dyn Recipient>,
    ) {
        let submitted = |Call { number, mut request, sequence, limit, commands, name }| {
            if request.fallback_to_one && self.ring.location().is_strict() {
                Arc::make_mut(&mut request).fallback_to_one = false;
            }
            if form != Form::Stored {
                collections::hide_roots(&mut request);
            }
            self.forget_cached(&request);
            Submitted {
                waiter: Caller {
                    to: to.clone(),
                    number,
                    is_routed,
                    access: access.clone(),
                    client,
                    commands,
                    name,
                    is_large: task::is_large(&request),
                    form,
                    limit,
                },
                request,
                is_routed,
                sequence,
                limit,
            }
        };
        if !calls.is_empty() {
            self.in_flight.fetch_add(calls.len(), Ordering::AcqRel);
            self.inbox.send(Input::Requests(calls.into_iter().map(submitted).collect()));
        }
    }

    /// Removes the keys that a request may change from the cache.
    fn forget_cached(&self, request: &Request) {
        request
            .keys()
            .filter(|(.., level)| *level == Level::Write)
            .for_each(|(key, ..)| self.cache.forget(key));
    }

    /// A call that is in no sequence.
    pub(crate) fn call(&self, number: u64, request: impl Into<Arc<Request>>, deadline: Instant) -> Call {
        Call::new(number, request, Limit::Deadline(self.ring.moment(deadline)))
    }

    /// When a call with this limit ends, if it begins now.
    fn deadline(&self, limit: Limit) -> Instant {
        self.ring.at(match limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Backpressure(timeout) => self.ring.now() + timeout,
        })
    }

    /// A number for [`Call::sequence`] that no other client has.
    pub(crate) fn new_sequence(&self) -> u64 {
        self.sequences.fetch_add(1, Ordering::Relaxed)
    }

    /// Carries out one request of a client.
    ///
    /// A refusal never comes before half of the timeout, not even when the queue is full. Callers that send their next
    /// request at once would otherwise use up the processor with refusals, each of which costs as much as an answer.
    pub(crate) fn carry_out(
        self: &Arc<Self>,
        request: Request,
        timeout: Duration,
        access: &Access,
    ) -> impl Future<Output = Result<Reply, StoreError>> {
        self.carry_out_for(request, timeout, access, std::convert::identity)
    }

    /// The same, with the recipient that `wrap` makes.
    async fn carry_out_for<R: Recipient + 'static>(
        self: &Arc<Self>,
        request: Request,
        timeout: Duration,
        access: &Access,
        wrap: impl FnOnce(OneResult) -> R,
    ) -> Result<Reply, StoreError> {
        let (arrived, waits) = (Instant::now(), request.longest_wait().min(timeout));
        let (sender, result) = oneshot::channel::<Result<Box<Reply>, StoreError>>();
        let to = Holding::new(wrap(Mutex::new(Some(sender))));
        let awaiting = Awaiting { to, requests: self, access, bytes: REQUEST_BYTES + request.bytes() };
        awaiting.submit(vec![self.call(0, request, arrived + timeout)]);
        let result = result.await.map_err(|_dropped| stopped())?.map(|reply| *reply);
        if matches!(result, Err(StoreError::Overloaded)) {
            // Boxed, because each request in progress would otherwise have the timer's size.
            Box::pin(tokio::time::sleep_until(arrived + (timeout - waits) / 2)).await;
        }
        result
    }

    /// Carries out one request that this node [makes itself](Requests::begin).
    pub(super) async fn carry_out_own(
        &self,
        call: Call,
        client: Option<Client>,
    ) -> Result<Reply, StoreError> {
        self.carry_out_in(Form::Stored, call, client).await
    }

    /// The same, with trees in this form.
    async fn carry_out_in(
        &self,
        form: Form,
        call: Call,
        client: Option<Client>,
    ) -> Result<Reply, StoreError> {
        let (sender, result) = oneshot::channel::<Result<Box<Reply>, StoreError>>();
        self.begin(form, client, vec![call], &(Arc::new(Mutex::new(Some(sender))) as Arc<dyn Recipient>));
        result.await.map_err(|_dropped| stopped())?.map(|reply| *reply)
    }

    /// Carries out a transaction of this node itself, and returns the replies to its gets and changes.
    pub(super) async fn transact(
        &self,
        items: Vec<(Bytes, Item)>,
        timeout: Duration,
    ) -> Result<Vec<Option<Reply>>, StoreError> {
        let call = self.call(0, calls::transaction(items)?, Instant::now() + timeout);
        Ok(self.carry_out_own(call, Some(Access::FULL.client())).await?.replies)
    }

    /// Reads a key whose value is damaged here, so that its set fetches a good copy.
    pub(super) async fn look_up(&self, key: Bytes) {
        let request = Request::new(key, Operation::Look(false), Consistency::Quorum);
        if let Err(error) =
            self.carry_out_own(self.call(0, request, Instant::now() + DEFAULT_TIMEOUT), None).await
        {
            tracing::debug!(%error, "could not read a damaged value from its set");
        }
    }

    /// The ring's time, after another node has confirmed it. Nothing else shows that this machine was paused.
    pub(crate) async fn confirmed_time(&self) -> Time {
        self.links.ask_time().await;
        self.ring.location().learn_time().await
    }

    /// How many requests have been submitted and have not ended, with those in the inbox.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_takes_half_of_the_timeout_even_if_the_queue_is_full() {
        let requests = member_of(ring_of(3, 3, 4)).await.requests.clone();
        let get = |key: u64| Request::new(key.to_string().into(), Operation::Get, Consistency::Quorum);
        let (began, timeout, (to, _results)) = (Instant::now(), Duration::from_secs(2), channel());
        // The other owners never answer.
        let flood = (0..10_000).map(|key| requests.call(key, get(key), began + timeout));
        requests.submit(flood.collect(), &Access::FULL, &to);
        let refused = requests.carry_out(get(0), timeout, &Access::FULL).await;
        std::assert_matches!(refused, Err(StoreError::Overloaded));
        assert!(began.elapsed() >= timeout / 2);
    }
}
