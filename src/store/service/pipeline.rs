//! Pipelines: many requests of a client on one stream.
//!
//! Requests that arrive in one message are carried out [together](crate::store::requests::together), as far as
//! possible. Each of the others runs in its own task, as if it had come in a call of its own. If the client cancels a
//! request or disconnects, its task is aborted. That matters most after this process was suspended: a write that its
//! client has given up must then not begin any more, see [`suspension`](crate::store::requests::suspension).

use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::batch::MAX_ITEMS;
use crate::store::requests::request::{Reply, Request, RequestKind};
use crate::store::requests::together::{self, Sender, Timed};
use crate::store::requests::{DEFAULT_TIMEOUT, deadline_of};
use crate::wire::answers::{Answering, Answers, Frame};
use crate::wire::budget::Held;
use crate::wire::pipe::NO_MORE;
use crate::wire::store::pipelined_request::Request as Pipelined;
use crate::wire::store::pipelined_response::Response;
use crate::wire::store::{Failure, PipelineRequest, PipelineResponse, PipelinedRequest, PipelinedResponse};
use crate::wire::{PIPELINED_BYTES, REQUEST_BYTES};
use prost::Message;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::{Status, Streaming};

impl Frame for PipelineResponse {
    type Answer = PipelinedResponse;

    // Only refusals are in no budget.
    const MAX_UNREAD: usize = 1 << 20;

    fn of(responses: Vec<PipelinedResponse>, age_us: u64) -> Self {
        PipelineResponse { responses, age_us }
    }
}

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

/// The requests in progress of one pipeline, by number; `None` once the client is gone. Cheap to clone.
#[derive(Clone)]
struct InProgress(Arc<Mutex<Option<Tasks>>>);

/// The tasks of requests; `None` for a request that has no task of its own, or not yet.
type Tasks = HashMap<u64, Option<AbortHandle>>;

impl InProgress {
    fn lock(&self) -> MutexGuard<'_, Option<Tasks>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a request. Fails if another one has the same number.
    fn add(&self, number: u64) -> Result<Ends, StoreError> {
        match self.lock().as_mut().map(|running| running.entry(number)) {
            Some(Entry::Vacant(entry)) => _ = entry.insert(None),
            Some(Entry::Occupied(_)) => {
                let why = format!("two requests in progress have the number {number}");
                return Err(StoreError::Invalid(why));
            }
            None => return Err(StoreError::Aborted("the client is gone".into())),
        }
        Ok(Ends { running: self.clone(), number })
    }

    /// Runs a request that was added in a task of its own, unless the client has cancelled it.
    fn start(&self, number: u64, request: impl Future<Output = ()> + Send + 'static) {
        // Not locked here: a runtime that is shutting down drops the task at once, and with it the request's `Ends`.
        let task = tokio::spawn(request);
        match self.lock().as_mut().and_then(|running| running.get_mut(&number)) {
            Some(started) => *started = Some(task.abort_handle()),
            // It has ended already, or was cancelled.
            None => task.abort(),
        }
    }

    fn cancel(&self, number: u64) {
        let task = self.lock().as_mut().and_then(|running| running.remove(&number));
        task.flatten().inspect(AbortHandle::abort);
    }

    /// Cancels all requests, and starts no more.
    fn end(&self) {
        let running = self.lock().take();
        running.iter().flat_map(HashMap::values).flatten().for_each(AbortHandle::abort);
    }
}

/// Removes a request from [`InProgress`] when it ends, even by a panic.
struct Ends {
    running: InProgress,
    number: u64,
}

impl Drop for Ends {
    fn drop(&mut self) {
        self.running.lock().as_mut().and_then(|running| running.remove(&self.number));
    }
}

/// The response stream of a pipeline. The transport drops it when the client is gone. That cancels all requests.
pub struct Responses {
    answers: Answers<PipelineResponse>,
    running: InProgress,
    reading: AbortHandle,
}

impl Stream for Responses {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.answers).poll_next(context)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.reading.abort();
        self.running.end();
    }
}

/// The memory of a request while it runs, without its answer.
fn size(request: &PipelinedRequest) -> usize {
    (REQUEST_BYTES + request.encoded_len()).max(PIPELINED_BYTES)
}

impl Store {
    /// Serves a pipeline. `held` is its share of the node's memory budget, if the server counts it.
    pub(in crate::store) fn pipeline(
        &self,
        frames: Streaming<PipelineRequest>,
        held: Option<Arc<Held>>,
        access: Access,
    ) -> Responses {
        let (answering, answers) = Answers::channel();
        let running = InProgress(Arc::new(Mutex::new(Some(HashMap::new()))));
        let (store, started) = (self.clone(), running.clone());
        let reading = tokio::spawn(async move {
            // The node waits until this is dropped.
            let mut stage = store.stage();
            let stopped = async {
                drop(stage.wait_for(|stage| *stage != Stage::Open).await);
                answering.send(refusal(NO_MORE));
                drop(stage.wait_for(|stage| *stage == Stage::Ended).await);
            };
            let ended = tokio::select! {
                ended = store.start_all(frames, held.as_deref(), &access, &started, &answering) => {
                    ended.map_err(Status::from)
                }
                () = stopped => {
                    started.end();
                    // Some of the requests may have been carried out.
                    Err(Status::unavailable("this node has stopped"))
                }
            };
            if let Err(status) = ended {
                answering.fail(status);
            }
        });
        Responses { answers, running, reading: reading.abort_handle() }
    }

    /// Starts the requests of a pipeline, until there are no more.
    async fn start_all(
        &self,
        mut frames: Streaming<PipelineRequest>,
        held: Option<&Held>,
        access: &Access,
        running: &InProgress,
        answering: &Answering<PipelineResponse>,
    ) -> Result<(), StoreError> {
        let serving = Serving {
            store: self.clone(),
            access: access.clone(),
            answering: answering.clone(),
            running: running.clone(),
        };
        while answering.wait_for_capacity().await
            && let Some(frame) = frames.message().await?
        {
            if frame.requests.len().max(frame.cancelled.len()) > MAX_ITEMS {
                let why = format!("a message may have at most {MAX_ITEMS} requests, and cancel as many");
                return Err(StoreError::Invalid(why));
            }
            frame.cancelled.into_iter().for_each(|number| running.cancel(number));
            let (arrived, count) = (Instant::now(), frame.requests.len());
            let (mut accepted, mut requests) = (Vec::with_capacity(count), Vec::with_capacity(count));
            for request in frame.requests {
                // A client that always has more requests must not keep this thread from others.
                tokio::task::coop::consume_budget().await;
                let number = request.number;
                let held = match *self.0.streams.borrow() {
                    Stage::Open => held.map(|held| held.another(size(&request))).transpose(),
                    _ => {
                        answering.send(refusal(number));
                        continue;
                    }
                };
                let held = held.map_err(StoreError::from);
                match held.and_then(|held| Ok((held, timed(request, answering, arrived)?))) {
                    Ok((held, timed)) => {
                        accepted.push(Some((running.add(number)?, held)));
                        requests.push(timed);
                    }
                    Err(error) => {
                        answering.send(PipelinedResponse { number, response: Some(answer(Err(error))) });
                    }
                }
            }
            while !requests.is_empty() {
                let rest = requests.len().saturating_sub(together::MOST);
                let (accepted, requests) = (accepted.split_off(rest), requests.split_off(rest));
                tokio::spawn(serving.clone().respond_to_all(accepted, requests));
            }
        }
        Ok(())
    }
}

/// A request that was accepted, with its part of the memory budget.
type Accepted = (Ends, Option<Held>);

/// What serves the requests of a pipeline. Cheap to clone.
#[derive(Clone)]
struct Serving {
    store: Store,
    access: Access,
    answering: Answering<PipelineResponse>,
    running: InProgress,
}

impl Serving {
    /// Carries out requests that have arrived together.
    async fn respond_to_all(self, mut accepted: Vec<Option<Accepted>>, requests: Vec<Timed>) {
        let ends = |place: usize, result| match (accepted[place].take(), result) {
            (Some(accepted), Some(result)) => self.send(accepted, result),
            (Some(accepted), None) => self.respond_alone(accepted, requests[place].clone()),
            (None, _) => {}
        };
        self.store.carry_out_together(&requests, Sender::Client(&self.access), ends).await;
    }

    /// Carries out a request in a task of its own.
    fn respond_alone(&self, (ends, held): Accepted, (request, deadline): Timed) {
        let serving = self.clone();
        self.running.start(ends.number, async move {
            let timeout = deadline.saturating_duration_since(Instant::now());
            // Boxed, because it is large, and a task is moved several times before it runs.
            let reply = Box::pin(serving.store.carry_out(request, timeout, &serving.access)).await;
            serving.send((ends, held), reply);
        });
    }

    fn send(&self, (ends, held): Accepted, reply: Result<Reply, StoreError>) {
        let reply = reply.and_then(|reply| {
            held.as_ref().map_or(Ok(()), |held| held.grow(reply.value.len()))?;
            Ok(reply)
        });
        let response = PipelinedResponse { number: ends.number, response: Some(answer(reply)) };
        self.answering.send_held(response, held);
    }
}

/// Checks a request, and gives it its deadline.
fn timed(
    request: PipelinedRequest,
    pipe: &Answering<PipelineResponse>,
    arrived: Instant,
) -> Result<Timed, StoreError> {
    let PipelinedRequest { timeout_ms, deadline_us, request, .. } = request;
    let timeout = if timeout_ms == 0 { DEFAULT_TIMEOUT } else { Duration::from_millis(timeout_ms.into()) };
    let request = checked(request)?;
    let late = || StoreError::unavailable("the write arrived too late for its timeout; nothing was done");
    let deadline = deadline_of(&request, pipe, (timeout, deadline_us), arrived).ok_or_else(late)?;
    Ok((request, deadline))
}

fn checked(request: Option<Pipelined>) -> Result<Request, StoreError> {
    let mut request: Request = match request {
        Some(Pipelined::Put(put)) => put.try_into(),
        Some(Pipelined::Get(get)) => get.try_into(),
        Some(Pipelined::Delete(delete)) => delete.try_into(),
        Some(Pipelined::Increment(increment)) => increment.try_into(),
        Some(Pipelined::Touch(touch)) => touch.try_into(),
        None => Err(StoreError::Invalid("the request is empty; nothing was done".into())),
    }?;
    request.detach();
    Ok(request)
}

fn answer(reply: Result<Reply, StoreError>) -> Response {
    match reply {
        Ok(reply) => match reply.kind {
            RequestKind::Get => Response::Get(reply.into()),
            RequestKind::Put => Response::Put(reply.into()),
            RequestKind::Delete => Response::Delete(reply.into()),
            RequestKind::Increment => Response::Increment(reply.into()),
            RequestKind::Touch => Response::Touch(reply.into()),
        },
        Err(error) => Response::Failure(error.into()),
    }
}

/// The answer of a node that stops.
fn refusal(number: u64) -> PipelinedResponse {
    let stops = StoreError::unavailable("this node is stopping; nothing was done");
    let stops = Failure { node_stops: true, ..stops.into() };
    PipelinedResponse { number, response: Some(Response::Failure(stops)) }
}
