//! Requests of clients, from their arrival to their result.
//!
//! Every front end submits its requests here, in batches. The core's
//! [`Coordinator`](crate::core::coordinator) decides all that happens to them, and `task` carries out what it says.
//! `failures` puts its failures into words.
//!
//! `batch` and `scan` feed it the parts of larger calls. `cached` serves reads at ONE from the node's cache. `expiry`
//! has the time for scans and for upkeep.

pub(crate) mod batch;
mod cached;
mod expiry;
mod failures;
pub(crate) mod scan;
pub(super) mod task;

use crate::core::coordinator::{Limit, Operation, Reply, Request, Submitted};
use crate::core::request::change::{Change, Edit};
use crate::core::request::judge::{Judged, Judging};
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::Moment;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::wire::answers::{Answering, Frame};
use crate::wire::convert;
use crate::wire::trace::Trace;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use task::Caller;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The timeout of a request that sets none.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest timeout. Longer ones are cut to it.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// A request as a front end submits it.
pub(crate) struct Call {
    /// The number under which its [`Recipient`] gets the result.
    pub(crate) number: u64,
    pub(crate) request: Request,
    /// See [`Submitted::sequence`].
    pub(crate) sequence: Option<u64>,
    pub(crate) limit: Limit,
}

/// Takes the results of calls. Its methods run on the coordinator's task, so they must not take long.
pub(crate) trait Recipient: Send + Sync {
    fn receive(&self, number: u64, result: Result<Reply, StoreError>);

    /// Whether the client no longer waits for this result.
    fn is_gone(&self, number: u64) -> bool;
}

/// The results of calls, with their numbers.
type Results = mpsc::UnboundedReceiver<(u64, Result<Reply, StoreError>)>;

impl Recipient for mpsc::UnboundedSender<(u64, Result<Reply, StoreError>)> {
    fn receive(&self, number: u64, result: Result<Reply, StoreError>) {
        let _client_is_gone = self.send((number, result));
    }

    fn is_gone(&self, _: u64) -> bool {
        self.is_closed()
    }
}

/// Runs the [programs](crate::core::request::judge::Mutation::Program) of requests.
pub(crate) trait Interpreter: Send + Sync {
    /// Judges the mutations of a key. The first poll runs on the coordinator's task, so it must not take long.
    fn judge(&self, judging: Judging) -> BoxFuture<'static, Judged>;
}

/// Checks a request where it reaches this node, from a client or from another node.
pub(crate) fn checked(
    key: Bytes,
    operation: Operation,
    consistency: Consistency,
) -> Result<Request, StoreError> {
    convert::key(&key)?;
    if let Operation::Change(Change { edit: Edit::Put { value, content_type, .. }, .. }) = &operation {
        convert::value(value, content_type)?;
    }
    let request = Request::new(key, operation, consistency);
    if request.is_conditional() && consistency != Consistency::Quorum {
        return Err(StoreError::Invalid(format!(
            "conditional writes, increments and touches need consistency QUORUM, not {}; nothing was done",
            consistency.name().to_uppercase()
        )));
    }
    Ok(request)
}

/// A recipient, and where its results arrive.
fn channel() -> (Arc<dyn Recipient>, Results) {
    let (recipient, results) = mpsc::unbounded_channel();
    (Arc::new(recipient), results)
}

/// The error of a request that has no result.
fn stopped() -> StoreError {
    StoreError::Aborted("this node has stopped".into())
}

/// The only result of a channel.
async fn only(mut results: Results) -> Result<Reply, StoreError> {
    results.recv().await.ok_or_else(stopped)?.1
}

impl Store {
    /// Begins requests of a client, which needs the right to use their keys. `to` gets one result for each call.
    pub(crate) fn submit(&self, calls: Vec<Call>, access: &Access, to: &Arc<dyn Recipient>) {
        let (trace, is_member, mut allowed) =
            (Trace::current(), self.layout(), Vec::with_capacity(calls.len()));
        for mut call in calls {
            let request = &mut call.request;
            request.trace = trace.map(Trace::id).or(request.trace);
            if let Some(trace) = request.trace {
                Trace::from(trace)
                    .say(format_args!("this node got the {} from a client", request.kind().name()));
            }
            match (access.check(request.level(), &request.key), &is_member) {
                (Err(denied), _) => to.receive(call.number, Err(denied.into())),
                (_, Err(error)) => to.receive(call.number, Err(error.clone())),
                (_, Ok(layout)) if self.may_be_cached(&call, layout) => self.get_cached(call, to),
                _ => allowed.push(call),
            }
        }
        self.begin(allowed, false, to);
    }

    /// Gives requests to the coordinator. See [`Submitted::is_routed`].
    pub(in crate::store) fn begin(&self, calls: Vec<Call>, is_routed: bool, to: &Arc<dyn Recipient>) {
        let submitted = |Call { number, mut request, sequence, limit }| {
            request.fallback_to_one &= !self.location().is_strict();
            if !request.reads() {
                self.0.cache.forget(&request.key);
            }
            Submitted {
                request,
                waiter: Caller { to: to.clone(), number, is_routed },
                is_routed,
                sequence,
                limit,
            }
        };
        if !calls.is_empty() {
            self.0.coordinator.submit(calls.into_iter().map(submitted).collect());
        }
    }

    /// A call that is in no sequence.
    pub(in crate::store) fn call(&self, number: u64, request: Request, deadline: Instant) -> Call {
        Call { number, request, sequence: None, limit: Limit::Deadline(self.moment(deadline)) }
    }

    /// A number for [`Call::sequence`] that no other client has.
    pub(crate) fn new_sequence(&self) -> u64 {
        self.0.coordinator.new_sequence()
    }

    /// Carries out one request of a client.
    pub(crate) async fn carry_out(
        &self,
        request: Request,
        timeout: Duration,
        access: &Access,
    ) -> Result<Reply, StoreError> {
        let (to, results) = channel();
        self.submit(vec![self.call(0, request, Instant::now() + timeout)], access, &to);
        drop(to);
        only(results).await
    }

    /// Carries out one request of this node itself.
    async fn carry_out_own(&self, call: Call, is_routed: bool) -> Result<Reply, StoreError> {
        let (to, results) = channel();
        self.begin(vec![call], is_routed, &to);
        drop(to);
        only(results).await
    }

    /// Reads the records of keys through their coordinators, and returns them in the same order.
    pub(in crate::store) async fn records(&self, keys: &[Bytes]) -> Vec<Result<Reply, StoreError>> {
        let ((to, mut results), deadline) = (channel(), Instant::now() + DEFAULT_TIMEOUT);
        let get = |key: &Bytes| Request::new(key.clone(), Operation::GetRecord, Consistency::Quorum);
        self.begin(
            keys.iter().zip(0..).map(|(key, at)| self.call(at, get(key), deadline)).collect(),
            false,
            &to,
        );
        drop(to);
        let mut all = vec![Err(stopped()); keys.len()];
        while let Some((at, result)) = results.recv().await {
            all[at as usize] = result;
        }
        all
    }

    /// Unlocks a key that a conditional write has left locked.
    pub(in crate::store) async fn unlock(&self, key: Bytes) {
        let request = Request::new(key, Operation::Unlock, Consistency::Quorum);
        if let Err(error) =
            self.carry_out_own(self.call(0, request, Instant::now() + DEFAULT_TIMEOUT), true).await
        {
            tracing::debug!(%error, "a key stays locked");
        }
    }

    /// The time since the store's start.
    pub(in crate::store) fn now(&self) -> Moment {
        self.0.started.elapsed()
    }

    pub(in crate::store) fn at(&self, moment: Moment) -> Instant {
        self.0.started + moment
    }

    fn moment(&self, at: Instant) -> Moment {
        at.saturating_duration_since(self.0.started)
    }
}

/// The deadline of a request that has arrived on a pipe; `None` for a write that is too late to begin. A late read does
/// no harm.
pub(super) fn deadline_of<F: Frame>(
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
pub(super) fn time_limit(timeout: Option<Duration>) -> Duration {
    timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT) / 20 * 19
}
