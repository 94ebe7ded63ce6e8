//! Sends one request: chooses the node, and decides whether and when to retry.

use super::Client;
use super::connection::{Attempt, Connection, wrong_answer};
use super::find::unusable;
use super::routes::{Node, SLOW_MS};
use super::too_old;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES, Version};
use thrifty_core::repeat::after_upload;
use thrifty_core::ring::node::Address;
use thrifty_wire::pipe::{FRAME_BYTES, SMALL};
use thrifty_wire::status::never_sent;
use thrifty_wire::store::{
    BatchRequest, BatchResponse, Consistency, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    IncrementRequest, IncrementResponse, Options, PipelinedResponse, PutRequest, PutResponse, TouchRequest,
    TouchResponse, TransactRequest, Window, batch_item, pipelined_request, pipelined_response,
};
use thrifty_wire::{
    MAX_CONNECTION_BYTES, MAX_MESSAGE_BYTES, MAX_STREAMS, PIPELINED_BYTES, REQUEST_BYTES, status,
};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The first pause before a request that a node refused is retried. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(10);

/// The longest pause between retries.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// A request that has less time left than this is not sent, because its answer would come too late.
pub(super) const LEAST_TIME: Duration = Duration::from_millis(5);

/// How much longer than the timeout a put may take that waits for its turn. So a node that hangs is soon left.
const WAIT: Duration = Duration::from_secs(2);

/// Larger requests for single keys are not sent, because they would not fit into a message with others. The node would
/// refuse them anyway, and some smaller ones.
const LARGEST: usize = 2 * MAX_VALUE_BYTES;

/// Larger transactions are not sent, because they would not fit into a message with the requests before them.
const LARGEST_TRANSACTION: usize = MAX_MESSAGE_BYTES - 2 * FRAME_BYTES;

/// A transaction of up to this size has so few keys that it takes about as long as a request for one.
const QUICK_TRANSACTION: usize = 1 << 10;

/// Whether a request changes anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Op {
    /// It changes nothing, so it is always safe to retry.
    Read,
    /// It is only safe to retry if nothing was done, or as a repeat with its window.
    Write,
}

/// How to continue after a failed try.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Next {
    /// Return the failure to the caller.
    Nothing,
    /// Try again at once, also at the same node, because only the window was in the way.
    Again,
    /// Try another node at once, because only this node failed.
    Another,
    /// Try another node at once, because this one is too old. Give up if all members are.
    Newer,
    /// Try another node after a pause, because the ring can't carry out the request now.
    Later,
}

fn next_after(status: &Status, op: Op) -> Next {
    match op {
        _ if never_sent(status) => Next::Another,
        _ if status::is_window_refused(status) => Next::Again,
        _ if retryable(status) || status::is_overloaded(status) => Next::Later,
        Op::Read if made_here(status) => Next::Another,
        Op::Read if is_temporary(status.code()) => Next::Later,
        _ => Next::Nothing,
    }
}

/// The time that a retry after this status needs. With less it may time out, which would turn "nothing was done" into an
/// unknown outcome. An overloaded node lets it wait for half of that time, and is slow for the rest.
fn least_time(status: &Status, timeout: Duration) -> Duration {
    LEAST_TIME.max(timeout / if status::is_overloaded(status) { 3 } else { 10 })
}

/// Whether a request that a node refused with this status may be sent again.
pub(super) fn after_failure(status: &Status, op: Op) -> bool {
    next_after(status, op) != Next::Nothing
}

/// Whether a status is about the node or a temporary problem, rather than about the request.
fn is_temporary(code: Code) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    matches!(code, Aborted | Cancelled | DeadlineExceeded | Internal | Unavailable | Unknown)
}

/// Why a try failed, and how to continue.
pub(super) struct Failure {
    pub(super) status: Status,
    pub(super) next: Next,
    /// The node did not answer.
    pub(super) silent: bool,
    /// The request was held back in this process.
    pub(super) is_unsent: bool,
}

impl Failure {
    /// The connections to a node have had no capacity for a request.
    fn crowded(node: &Node) -> Self {
        let text = format!("too many requests to {} are in progress: this one was not sent", node.address);
        Failure { status: status::exhausted(text), next: Next::Nothing, silent: false, is_unsent: true }
    }

    /// Whether the node may have carried out a write without answering. For a read, any missing answer counts.
    pub(super) fn is_lost(&self, op: Op) -> bool {
        self.silent && (op == Op::Read || self.next == Next::Nothing)
    }
}

/// The pauses between the retries of one request.
pub(super) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Backoff(FIRST_PAUSE)
    }
}

impl Backoff {
    pub(super) fn pause(&mut self) -> Duration {
        let pause = self.0.mul_f64(rand::random_range(0.5..1.5));
        self.0 = (self.0 * 2).min(LONGEST_PAUSE);
        pause
    }
}

/// What all attempts of a request have in common.
pub(super) struct Call<'a, Q> {
    pub(super) key: &'a [u8],
    pub(super) op: Op,
    pub(super) message: Q,
    pub(super) deadline: Instant,
}

impl<Q: Routed> Call<'_, Q> {
    /// What the caller may conclude after an unknown outcome.
    pub(super) fn advice(&self) -> String {
        status::after_unknown_outcome(Q::HAS_DEADLINE && self.message.is_conditional())
    }
}

/// A node that is alive, and a connection to it with capacity for one attempt.
pub(super) struct Ready<'a> {
    node: &'a Node,
    connection: &'a Connection,
    _permit: Option<SemaphorePermit<'a>>,
    /// When the attempt may begin, and when it times out.
    now: Instant,
    end: Instant,
}

/// A request for the node that coordinates its keys.
pub(super) trait Routed: Message + Clone {
    type Answer: Message;

    /// Whether it carries a [deadline](thrifty_core::request::deadline), so that it never begins after its timeout.
    const HAS_DEADLINE: bool = true;

    /// Whether it is a write whose effect depends on the present value.
    fn is_conditional(&self) -> bool;

    /// Whether a node usually answers at once, so that a long wait is a sign that it hangs.
    fn is_quick(&self) -> bool {
        false
    }

    /// Whether the request may carry a window, if it is a write.
    fn takes_window(&self) -> bool {
        false
    }

    /// Whether it may renew a lock. Then it must not wait behind the other requests of this program.
    fn is_renewal(&self) -> bool {
        false
    }

    /// Whether it is a put that waits for its turn. It takes no capacity, and its time says nothing about its node.
    fn waits(&self) -> bool {
        false
    }

    /// The version in the answer for a single key.
    fn version(_answer: &Self::Answer) -> Option<Version> {
        None
    }

    /// The memory that the request takes on the node, without its answer.
    fn size(&self) -> usize;

    /// Checks that the request can be sent.
    fn check(&self) -> Result<(), Status> {
        Ok(())
    }

    /// Sends the request, and waits for the answer.
    async fn send(self, connection: &Connection, attempt: Attempt<'_>) -> Result<Self::Answer, Status>;
}

/// Whether these options ask for a quorum, and for nothing less if there is none.
fn is_quorum(options: &Options) -> bool {
    matches!(options.consistency(), Consistency::Unspecified | Consistency::Quorum)
        && !options.fallback_to_one
}

macro_rules! pipelined {
    ($($message:ty => $answer:ty, $kind:ident: $is_conditional:expr $(; renews: $is_renewal:expr)? $(=> waits: $waits:expr)?),*) => {$(
        impl Routed for $message {
            type Answer = $answer;

            fn is_conditional(&self) -> bool {
                let is_conditional: fn(&Self) -> bool = $is_conditional;
                is_conditional(self)
            }

            fn is_quick(&self) -> bool {
                !self.waits()
            }

            fn takes_window(&self) -> bool {
                self.options.as_ref().is_none_or(is_quorum) && !self.waits()
            }

            $(fn waits(&self) -> bool {
                let waits: fn(&Self) -> bool = $waits;
                waits(self)
            })?

            $(fn is_renewal(&self) -> bool {
                let is_renewal: fn(&Self) -> bool = $is_renewal;
                is_renewal(self)
            })?

            fn version(answer: &$answer) -> Option<Version> {
                answer.version.map(|version| Version { hlc: version.hlc, node: version.node })
            }

            fn size(&self) -> usize {
                (REQUEST_BYTES + self.encoded_len()).max(PIPELINED_BYTES)
            }

            fn check(&self) -> Result<(), Status> {
                match self.encoded_len() > LARGEST {
                    true => Err(Status::invalid_argument(format!(
                        "a value may have at most {MAX_VALUE_BYTES} bytes, and a key {MAX_KEY_BYTES}; nothing was done"
                    ))),
                    false => Ok(()),
                }
            }

            async fn send(self, connection: &Connection, attempt: Attempt<'_>) -> Result<$answer, Status> {
                match connection.pipelined(pipelined_request::Request::$kind(self), attempt).await? {
                    pipelined_response::Response::$kind(answer) => Ok(answer),
                    _ => Err(wrong_answer()),
                }
            }
        }
    )*};
}

pipelined! {
    PutRequest => PutResponse, Put: |put| put.condition.is_some() => waits: |put| put.ticket > 0,
    GetRequest => GetResponse, Get: |_| false,
    DeleteRequest => DeleteResponse, Delete: |delete| delete.condition.is_some(),
    IncrementRequest => IncrementResponse, Increment: |_| true,
    TouchRequest => TouchResponse, Touch: |_| true; renews: |touch| touch.condition.is_some()
}

impl Routed for TransactRequest {
    /// The results, or the condition that has failed.
    type Answer = PipelinedResponse;

    fn is_conditional(&self) -> bool {
        true
    }

    fn is_quick(&self) -> bool {
        self.encoded_len() <= QUICK_TRANSACTION
    }

    fn size(&self) -> usize {
        (REQUEST_BYTES + self.encoded_len()).max(PIPELINED_BYTES)
    }

    fn check(&self) -> Result<(), Status> {
        match self.encoded_len() {
            ..=LARGEST_TRANSACTION => Ok(()),
            bytes => Err(Status::invalid_argument(format!(
                "the transaction has {bytes} bytes, and may have at most {LARGEST_TRANSACTION}; nothing was done"
            ))),
        }
    }

    async fn send(self, connection: &Connection, attempt: Attempt<'_>) -> Result<PipelinedResponse, Status> {
        let response = connection.pipelined(pipelined_request::Request::Transact(self), attempt).await?;
        Ok(PipelinedResponse { number: 0, response: Some(response) })
    }
}

impl Routed for BatchRequest {
    type Answer = BatchResponse;

    const HAS_DEADLINE: bool = false;

    fn is_conditional(&self) -> bool {
        self.items.iter().filter_map(|item| item.item.as_ref()).any(|item| match item {
            batch_item::Item::Put(put) => put.is_conditional(),
            batch_item::Item::Get(get) => get.is_conditional(),
            batch_item::Item::Delete(delete) => delete.is_conditional(),
        })
    }

    /// Each batch uses one of the connection's [`MAX_STREAMS`] streams, and counts as at least twice that fraction of
    /// the connection's memory. The limit of the memory then stops further batches before the streams run out.
    /// Otherwise they would queue inside the connection.
    fn size(&self) -> usize {
        (REQUEST_BYTES + self.encoded_len()).max(2 * MAX_CONNECTION_BYTES / MAX_STREAMS as usize)
    }

    async fn send(self, connection: &Connection, attempt: Attempt<'_>) -> Result<BatchResponse, Status> {
        connection.batch(self, attempt.timeout).await
    }
}

impl Client {
    /// Sends a request to the key's coordinators in turn, then to other nodes, as long as a retry is safe and there is
    /// time.
    pub(super) async fn call<Q: Routed>(&self, key: &[u8], op: Op, message: Q) -> Result<Q::Answer, Status> {
        message.check()?;
        let timeout = self.config.timeout
            + if message.waits() { self.config.timeout.min(WAIT) } else { Duration::ZERO };
        let deadline = Instant::now() + timeout;
        let mut first = match self.config.any_node {
            true => self.ring.any(self.turn.fetch_add(1, Ordering::Relaxed)),
            false => self.ring.first(key, op),
        };
        if !self.ring.may_ask(&first) {
            self.refresher.look_again(&self.ring);
            first = self.ring.another(key, std::slice::from_ref(&first.address)).unwrap_or(first);
        }
        // A read leaves a quarter of its time for other nodes, in case this one hangs. A node that is only overloaded
        // has refused the request by then.
        let time_limit = match op {
            Op::Read => self.config.timeout * 3 / 4,
            Op::Write => timeout,
        };
        let call = Call { key, op, message, deadline };
        match self.ask(&call, &first, time_limit).await {
            Ok(answer) => Ok(answer),
            Err(Failure { status, next: Next::Nothing, .. }) => Err(status),
            Err(failed) => Box::pin(self.call_again(&call, (&first, failed))).await,
        }
    }

    /// The retries of [`Client::call`]. No node is asked twice before all others were asked. The caller boxes this
    /// future, to keep its own small for the common case without retries.
    async fn call_again<Q: Routed>(
        &self,
        call: &Call<'_, Q>,
        (first, mut last): (&Node, Failure),
    ) -> Result<Q::Answer, Status> {
        let Call { key, deadline, .. } = *call;
        let mut tried = vec![first.address.clone()];
        let mut backoff = Backoff::default();
        let mut next = last.next;
        let mut old_nodes = Vec::new();
        loop {
            if next == Next::Newer {
                let address = tried.last().expect("a node has failed");
                old_nodes.push(address.clone());
                if self.layout().members.iter().all(|member| old_nodes.contains(&member.address)) {
                    return Err(Status::failed_precondition(too_old::message(address)));
                }
            }
            let least = least_time(&last.status, self.config.timeout);
            if next == Next::Again {
                tried.pop();
            }
            let all_tried = self.ring.untried(key, &tried).is_empty();
            if next == Next::Later || all_tried {
                let pausing = backoff.pause();
                if Instant::now() + pausing + least >= deadline {
                    return Err(last.status);
                }
                tokio::time::sleep(pausing).await;
                self.refreshed(deadline).await;
                if all_tried {
                    tried.clear();
                }
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left < least {
                return Err(last.status);
            }
            let Some(node) = self.ring.another(key, &tried) else { return Err(last.status) };
            let failure = match self.ask(call, &node, left).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            next = failure.next;
            if next == Next::Nothing {
                return Err(failure.status);
            }
            // The answer of a node says more to the caller than another node's silence, so it is kept.
            if last.silent || last.next == Next::Again || !failure.silent {
                last = failure;
            }
            tried.push(node.address.clone());
        }
    }

    /// Sends a request to one node as a first attempt, and waits for its answer. If that node fails, the request is
    /// [repeated](super::repeat) where that is safe.
    async fn ask<Q: Routed>(
        &self,
        call: &Call<'_, Q>,
        node: &Arc<Node>,
        time_limit: Duration,
    ) -> Result<Q::Answer, Failure> {
        let ready = self.ready(call, node, Instant::now() + time_limit).await?;
        let window = match call.op == Op::Write && call.message.takes_window() {
            true => self.ring.windows.open(self.ring.epoch(), self.ring.ms(ready.now)),
            false => None,
        };
        let (bytes, left) = (call.message.size(), ready.end - ready.now);
        let window = window.map(|it| Window { ceiling: after_upload(it.ceiling, bytes, left), ..it });
        let is_silent = AtomicBool::new(false);
        let found_silent = || is_silent.store(true, Ordering::Relaxed);
        let mut first = std::pin::pin!(self.send(call, ready, window, found_silent));
        // The flag needs no waker, because the attempt sets it only while it is polled.
        let ended = std::future::poll_fn(|context| match first.as_mut().poll(context) {
            Poll::Pending if is_silent.load(Ordering::Relaxed) => Poll::Ready(None),
            polled => polled.map(Some),
        });
        let ended = match ended.await {
            None => Box::pin(self.repeat(call, node, window, first)).await,
            Some(Err(failure)) if window.is_some() && failure.is_lost(call.op) => {
                Box::pin(self.repeat(call, node, window, std::future::ready(Err(failure)))).await
            }
            Some(ended) => ended,
        };
        if matches!(ended, Err(Failure { next: Next::Again, .. })) {
            self.ring.windows.refused(self.ring.elapsed_ms());
        }
        ended
    }

    /// Waits until a connection has capacity, and makes sure that its node is alive.
    ///
    /// A call without capacity only waits. If a hundred thousand of them watched the node, their timers would keep the
    /// runtime from reading its answer.
    pub(super) async fn ready<'a, Q: Routed>(
        &self,
        call: &Call<'_, Q>,
        node: &'a Arc<Node>,
        end: Instant,
    ) -> Result<Ready<'a>, Failure> {
        let silent = |status| Failure {
            status: unsent(&status, &node.address),
            next: Next::Another,
            silent: true,
            is_unsent: true,
        };
        let mut waiting = std::pin::pin!(node.permit(call.message.size(), call.op == Op::Read));
        let (connection, _permit) = if call.message.is_renewal() || call.message.waits() {
            (node.for_renewals(), None)
        } else if let Poll::Ready(capacity) = futures_util::poll!(&mut waiting) {
            capacity
        } else {
            // The node may hang with all the capacity, so one call finds that out for all.
            if !node.is_greeted() {
                self.ring.must_answer_first(node, call.key, end).await.map_err(silent)?;
            }
            within_half(end, waiting).await.ok_or_else(|| match node.is_shunned() {
                true => silent(Status::deadline_exceeded("no answer in time")),
                false => Failure::crowded(node),
            })?
        };
        self.ring.must_answer_first(node, call.key, end).await.map_err(silent)?;
        Ok(Ready { node, connection, _permit, now: Instant::now(), end })
    }

    /// Sends one attempt with the time that is left, so that the node knows its deadline, and waits for the answer. If
    /// the request can be repeated and the node is silent, this calls `found_silent` and goes on waiting.
    pub(super) async fn send<Q: Routed>(
        &self,
        call: &Call<'_, Q>,
        ready: Ready<'_>,
        window: Option<Window>,
        found_silent: impl Fn() + Sync,
    ) -> Result<Q::Answer, Failure> {
        let (node, op, sent_ms) = (ready.node, call.op, self.ring.ms(ready.now));
        let (is_quick, is_large) = (call.message.is_quick(), call.message.size() > SMALL);
        let can_be_repeated = window.is_some() || (op == Op::Read && is_quick);
        let check = |now| {
            let again = can_be_repeated
                .then(|| self.ring.silent_at((node, ready.connection), (sent_ms, is_large), now))?;
            if again.is_none() {
                found_silent();
            }
            again
        };
        let attempt = Attempt { timeout: ready.end - ready.now, window, check: &check };
        let answer = call.message.clone().send(ready.connection, attempt).await;
        let now_ms = self.ring.elapsed_ms();
        if !answer.as_ref().is_err_and(made_here) {
            if is_quick {
                node.took(now_ms - sent_ms, now_ms);
            }
            if now_ms - sent_ms > SLOW_MS && !call.message.waits() {
                self.refresher.look_again(&self.ring);
            }
            if op == Op::Read {
                node.brought(answer.as_ref().map_or(0, Message::encoded_len));
            }
        }
        match answer {
            Ok(answer) => {
                node.answered(now_ms);
                if let Some(version) = Q::version(&answer).filter(|_| op == Op::Write) {
                    self.ring.windows.wrote(version.hlc, now_ms);
                    self.ring.wrote(call.key, version);
                }
                Ok(answer)
            }
            Err(status) if status::is_too_old(&status) => {
                self.ring.failed(node, &status);
                let status = status::unavailable(too_old::message(&node.address));
                Err(Failure { status, next: Next::Newer, silent: false, is_unsent: true })
            }
            Err(status) => {
                self.ring.failed(node, &status);
                let (next, silent) = (next_after(&status, op), made_here(&status));
                let mut status = explained(status, &node.address);
                if silent && next == Next::Nothing {
                    status = Status::new(status.code(), format!("{}; {}", status.message(), call.advice()));
                }
                Err(Failure { status, next, silent, is_unsent: false })
            }
        }
    }

    /// Handles the epoch of a reply. If it is newer than this client's, a background task fetches the layout.
    pub(super) fn seen(&self, epoch: u64) {
        if epoch > self.ring.epoch() {
            self.ring.windows.saw_epoch(epoch);
            let _nobody_waits = self.refresher.start(&self.ring, epoch);
        }
    }

    /// Fetches the layout after a failure that a newer layout may solve. Waits for it until the deadline at most.
    pub(super) async fn refreshed(&self, deadline: Instant) {
        let mut ended = self.refresher.start(&self.ring, self.ring.epoch());
        let _ended_or_too_late = tokio::time::timeout_at(deadline, ended.changed()).await;
    }
}

/// Waits for half of the time until `end`. The node needs the other half.
async fn within_half<T>(end: Instant, waiting: impl Future<Output = T>) -> Option<T> {
    let until = end - end.saturating_duration_since(Instant::now()) / 2;
    let waited = tokio::time::timeout_at(until, waiting).await.ok();
    waited.filter(|_| Instant::now() < until && until + LEAST_TIME <= end)
}

/// The status of a request that was not sent, because the node could not be reached or did not answer before.
pub(super) fn unsent(status: &Status, address: &Address) -> Status {
    if is_denied(status) {
        return status.clone();
    }
    status::unavailable(unusable(address, status).unwrap_or_else(|| match never_sent(status) {
        true => format!("can't connect to {address}"),
        false => format!("{address} does not answer"),
    }))
}

/// Whether a request was refused because this program has no right to make it.
pub(super) fn is_denied(status: &Status) -> bool {
    matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
}

/// Whether the client made this status itself, because there was no answer.
pub(super) fn made_here(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Whether the client made this status itself because no answer came in time.
pub(super) fn timed_out_here(status: &Status) -> bool {
    made_here(status) && status::ran_out_of_time(status)
}

/// Replaces the message of a status that the client made itself by one that names the node.
pub(super) fn explained(status: Status, address: &Address) -> Status {
    if !made_here(&status) {
        return status;
    }
    if never_sent(&status) {
        let why = unusable(address, &status);
        return status::unavailable(why.unwrap_or_else(|| format!("can't send requests to {address}")));
    }
    match timed_out_here(&status) {
        true => Status::new(status.code(), format!("{address} did not answer in time")),
        false => Status::new(Code::Unavailable, format!("the connection to {address} broke")),
    }
}

/// Whether the server says that nothing was done.
pub(super) fn retryable(status: &Status) -> bool {
    status.code() == Code::Unavailable && status::nothing_done(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::routes::Ring;
    use crate::client::{ClientConfig, ClientError};
    use std::io;
    use thrifty_core::testing::ring_of;

    #[tokio::test]
    async fn an_unreachable_node_is_not_mistaken_for_an_overloaded_one() {
        for turn in 0..200 {
            let ring = Arc::new(Ring::new(Vec::new(), &ClientConfig::default(), ring_of(1, 1, 4), &[]));
            let timeout = Duration::from_micros(20_000 + 50 * turn);
            let config = ClientConfig { timeout, ..ClientConfig::default() };
            let client = Client { config, ring, refresher: Arc::default(), turn: Default::default() };
            let failed = client.put("a", "b").await.unwrap_err();
            // On a busy machine the request may time out before the connection fails.
            assert!(!matches!(failed, ClientError::Exhausted(_)), "{failed:?}");
        }
    }

    #[tokio::test]
    async fn a_write_is_not_sent_to_a_node_that_hangs() {
        // The operating system accepts connections to this listener, and nothing ever answers.
        let hangs = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut layout = ring_of(1, 1, 4);
        layout.members[0].address = hangs.local_addr().unwrap().into();
        let ring = Arc::new(Ring::new(Vec::new(), &ClientConfig::default(), layout, &[]));
        let config = ClientConfig { timeout: Duration::from_millis(200), ..ClientConfig::default() };
        let client = Client { config, ring, refresher: Arc::default(), turn: Default::default() };
        let failed = client.put("a", "b").await.unwrap_err();
        std::assert_matches!(failed, ClientError::Unavailable(_), "nothing was done: {failed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_not_sent_while_its_connection_has_no_capacity() {
        let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        node.set_nonblocking(true).unwrap();
        let mut layout = ring_of(1, 1, 4);
        layout.members[0].address = node.local_addr().unwrap().into();
        let ring = Arc::new(Ring::new(Vec::new(), &ClientConfig::default(), layout, &[]));
        let config = ClientConfig { timeout: Duration::from_millis(500), ..ClientConfig::default() };
        let client = Client { config, ring, refresher: Arc::default(), turn: Default::default() };
        let full = client.ring.coordinator(b"a");
        // The client doesn't check whether the node is alive, because it has just answered.
        client.ring.answered(&full);
        let (_, _all_permits) = full.permit(MAX_CONNECTION_BYTES, false).await;
        let failed = client.put("a", "b").await.unwrap_err();
        std::assert_matches!(failed, ClientError::Exhausted(_), "nothing was done: {failed:?}");
        assert!(node.accept().is_err(), "the client has not connected");
    }

    #[test]
    fn only_a_write_at_quorum_without_fallback_takes_a_window() {
        let check = |consistency: Consistency, fallback_to_one| {
            let options = Options { consistency: consistency.into(), fallback_to_one, ..Options::default() };
            PutRequest { options: Some(options), ..PutRequest::default() }.takes_window()
        };
        assert!(check(Consistency::Quorum, false) && IncrementRequest::default().takes_window());
        assert!(
            !check(Consistency::Quorum, true)
                && !check(Consistency::One, false)
                && !check(Consistency::All, false)
        );
        assert!(!BatchRequest::default().takes_window() && !TransactRequest::default().takes_window());
    }

    #[test]
    fn a_write_is_retried_only_if_nothing_was_done() {
        let broken = Status::from_error(io::Error::from(io::ErrorKind::ConnectionReset).into());
        let refusal = thrifty_wire::store::Failure {
            code: Code::Unavailable.into(),
            reason: thrifty_wire::store::Reason::WindowRefused.into(),
            ..Default::default()
        };
        let cases = [
            (status::of_failure(refusal), Next::Again, Next::Again),
            (broken, Next::Another, Next::Nothing),
            (status::unavailable("no quorum"), Next::Later, Next::Later),
            (status::unknown(Code::Aborted, "lost a race"), Next::Later, Next::Nothing),
            (Status::internal("a broken disk"), Next::Later, Next::Nothing),
            (status::exhausted("the disks are full"), Next::Nothing, Next::Nothing),
            (status::overloaded("too much to do"), Next::Later, Next::Later),
            (Status::invalid_argument("no key"), Next::Nothing, Next::Nothing),
            (Status::not_found("no such key"), Next::Nothing, Next::Nothing),
        ];
        for (status, read, write) in cases {
            assert_eq!(next_after(&status, Op::Read), read, "{status:?}");
            assert_eq!(next_after(&status, Op::Write), write, "{status:?}");
        }
    }
}
