//! One connection to a node.
//!
//! Requests for single keys and transactions share two pipelines, one for small and one for large values. Each batch is
//! a gRPC call of its own.

use super::calls::is_denied;
use super::store;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::ring::node::{Address, RingId};
use thrifty_wire::channel::Channel;
use thrifty_wire::pipe::{PendingAnswer, Pipe, PipePair, Protocol, TAKES_WINDOWS, Unanswered};
use thrifty_wire::store::pipelined_request::Request;
use thrifty_wire::store::pipelined_response::Response;
use thrifty_wire::store::{
    BatchRequest, BatchResponse, PipelineRequest, PipelineResponse, PipelinedRequest, PipelinedResponse,
    Window,
};
use thrifty_wire::tls::Tls;
use thrifty_wire::{channel, status};
use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// The messages of a pipeline.
struct Pipeline;

impl Protocol for Pipeline {
    type Ask = PipelinedRequest;
    type Answer = Response;
    type Questions = PipelineRequest;
    type Answers = PipelineResponse;
    type Tag = !;

    // After a pause, a node must not begin a write that its client has given up.
    const CANCELS: bool = true;

    fn size(ask: &PipelinedRequest) -> usize {
        ask.encoded_len()
    }

    fn times(ask: &mut PipelinedRequest) -> Option<(&mut u32, &mut u64)> {
        Some((&mut ask.timeout_ms, &mut ask.deadline_us))
    }

    fn is_supported(headers: &MetadataMap) -> bool {
        // An earlier version ignores windows, and would carry out a write again when it is repeated.
        headers.contains_key(TAKES_WINDOWS)
    }

    fn age_us(frame: &PipelineResponse) -> u64 {
        frame.age_us
    }

    fn frame(requests: Vec<(u64, PipelinedRequest)>, cancelled: Vec<u64>) -> PipelineRequest {
        let numbered = |(number, request)| PipelinedRequest { number, ..request };
        PipelineRequest { requests: requests.into_iter().map(numbered).collect(), cancelled }
    }

    fn answers(frame: PipelineResponse) -> impl Iterator<Item = (u64, Option<Response>)> {
        frame.responses.into_iter().map(|PipelinedResponse { number, response }| (number, response))
    }
}

/// How one attempt of a request is sent.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) timeout: Duration,
    pub(super) window: Option<Window>,
    /// Called with the present time while there is no answer. Returns when it wants to be called again. It shares the
    /// timer of the timeout, because a second one would slow down every request.
    pub(super) check: &'a (dyn Fn(Instant) -> Option<Instant> + Sync),
}

/// A connection to a node, which is made when it is first needed.
pub(super) struct Connection {
    /// Each call on it names the client's ring.
    pub(super) channel: Channel,
    tls: Option<Tls>,
    /// Why the node refused the last pipeline, if this program has no right to open one.
    denied: Arc<Mutex<Option<Status>>>,
    pipelines: Mutex<Pipelines>,
}

/// The pipelines to a node.
#[derive(Default)]
struct Pipelines {
    pipes: PipePair<Pipeline>,
    /// This program's token when they were opened.
    bearer: Option<HeaderValue>,
}

impl Connection {
    pub(super) fn new(address: &Address, ring: RingId, tls: Option<&Tls>) -> Self {
        Connection {
            channel: channel::lazy(address, tls).for_ring(ring),
            tls: tls.cloned(),
            denied: Arc::default(),
            pipelines: Mutex::default(),
        }
    }

    fn pipelines(&self) -> MutexGuard<'_, Pipelines> {
        self.pipelines.lock()
    }

    /// The token that this program sends, if it has one.
    fn bearer(&self) -> Option<HeaderValue> {
        self.tls.as_ref().and_then(Tls::authorization)
    }

    fn ask(&self, request: Request, window: Option<Window>, timeout: Duration) -> PendingAnswer<Pipeline> {
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let request = PipelinedRequest { timeout_ms, request: Some(request), window, ..Default::default() };
        let mut pipelines = self.pipelines();
        if pipelines.bearer.is_none() {
            pipelines.bearer = self.bearer();
        }
        pipelines.pipes.ask(request, || {
            let (mut client, denied) = (store(self.channel.clone()), self.denied.clone());
            Pipe::open(|frames| async move {
                let opened = client.pipeline(frames).await;
                let why = opened.as_ref().err().filter(|status| is_denied(status)).cloned();
                *denied.lock() = why;
                opened
            })
        })
    }

    /// Whether this program has another token than `used`, with which a request was refused. If so, new pipelines are
    /// opened with it.
    async fn has_other_token(&self, used: Option<HeaderValue>, refused: &Status) -> bool {
        let Some(tls) = self.tls.as_ref().filter(|_| refused.code() == Code::Unauthenticated) else {
            return false;
        };
        if self.bearer() == used {
            tls.look_again().await;
        }
        let other = self.bearer() != used;
        let mut pipelines = self.pipelines();
        // Another request may have replaced them already.
        if other && pipelines.bearer == used {
            *pipelines = Pipelines::default();
        }
        other
    }

    /// Sends a request through a pipeline, and waits for the answer. The failed condition of a transaction counts as
    /// an answer.
    pub(super) async fn pipelined(&self, request: Request, attempt: Attempt<'_>) -> Result<Response, Status> {
        let Some(bearer) = self.bearer() else { return self.pipelined_once(request, attempt).await };
        let used = self.pipelines().bearer.clone().unwrap_or(bearer);
        match self.pipelined_once(request.clone(), attempt).await {
            Err(refused) if self.has_other_token(Some(used), &refused).await => {
                self.pipelined_once(request, attempt).await
            }
            ended => ended,
        }
    }

    async fn pipelined_once(&self, request: Request, attempt: Attempt<'_>) -> Result<Response, Status> {
        let Attempt { timeout, window, check } = attempt;
        let (began, mut asked) = (Instant::now(), self.ask(request.clone(), window, timeout));
        let denied = || self.denied.lock().clone();
        let answer = async {
            loop {
                match (&mut asked).await {
                    Err(Unanswered::PipeFull) => {
                        asked = self.ask(request.clone(), window, timeout.saturating_sub(began.elapsed()))
                    }
                    Err(why @ (Unanswered::NeverSent | Unanswered::QueueFull)) => {
                        return Err(denied().unwrap_or_else(|| unanswered(why)));
                    }
                    answer => return answer.map_err(unanswered),
                }
            }
        };
        let ended = 'ended: {
            let (mut answer, mut now) = (std::pin::pin!(answer), began);
            while let Some(again) = check(now).filter(|again| *again - began < timeout) {
                match tokio::time::timeout_at(again, &mut answer).await {
                    Ok(ended) => break 'ended ended,
                    Err(_elapsed) => now = Instant::now(),
                }
            }
            channel::within(timeout.saturating_sub(now - began), answer).await
        };
        match ended {
            Ok(Response::Failure(failure)) if failure.position.is_none() => {
                if failure.node_stops {
                    // As if the node could not be reached any more, so that the client avoids it from now on.
                    *self.pipelines() = Pipelines::default();
                    return Err(unanswered(Unanswered::NeverSent));
                }
                Err(status::of_failure(failure))
            }
            Err(status) if status::ran_out_of_time(&status) && asked.is_queued() => {
                Err(unanswered(Unanswered::NeverSent))
            }
            ended => ended,
        }
    }

    /// Sends a batch, and waits for the answer.
    pub(super) async fn batch(
        &self,
        batch: BatchRequest,
        timeout: Duration,
    ) -> Result<BatchResponse, Status> {
        let send = async |batch| {
            let mut request = tonic::Request::new(batch);
            request.set_timeout(timeout);
            let mut client = store(self.channel.clone());
            channel::within(timeout, client.batch(request)).await.map(tonic::Response::into_inner)
        };
        let Some(used) = self.bearer() else { return send(batch).await };
        match send(batch.clone()).await {
            Err(refused) if self.has_other_token(Some(used), &refused).await => send(batch).await,
            ended => ended,
        }
    }
}

/// The status of a request without an answer.
fn unanswered(why: Unanswered) -> Status {
    let mut status = Status::unavailable(why.to_string());
    status.set_source(Arc::new(why));
    status
}

/// A node answered with something else than what it was asked for.
pub(super) fn wrong_answer() -> Status {
    status::unknown(Code::Aborted, "the node sent the wrong kind of answer")
}
