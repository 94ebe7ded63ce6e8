//! Pipelines: many requests of a client on one stream.
//!
//! The requests of one message are submitted as one batch. A request that its client has cancelled, or whose client has
//! disconnected, doesn't begin any more. That matters most after this process was suspended.

use crate::core::coordinator::{Operation, Reply, Request, RequestKind};
use crate::core::quick::QuickMap;
use crate::core::request::change::{Change, Edit};
use crate::gateway::offload;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::Store;
use crate::store::calls::{DEFAULT_TIMEOUT, Recipient, Stage, deadline_of};
use crate::store::error::StoreError;
use crate::store::messages::{IntoRequest, memory_of_items};
use crate::store::requests::batch::MAX_ITEMS;
use crate::wire::answers::{Answering, Answers};
use crate::wire::budget::Held;
use crate::wire::pipe::NO_MORE;
use crate::wire::store::pipelined_request::Request as Pipelined;
use crate::wire::store::pipelined_response::Response;
use crate::wire::store::{Failure, PipelineRequest, PipelineResponse, PipelinedRequest, PipelinedResponse};
use crate::wire::{PIPELINED_BYTES, REQUEST_BYTES, convert};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use std::collections::hash_map::Entry;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::{Status, Streaming};

/// Takes the results of a pipeline.
struct Serving {
    answering: Answering<PipelineResponse>,
    /// The requests in progress, by number.
    running: Mutex<QuickMap<u64, Running>>,
}

struct Running {
    /// Its part of the memory budget.
    held: Option<Held>,
    is_cancelled: bool,
}

impl Serving {
    /// Adds a request. Fails if another one has the same number.
    fn add(&self, number: u64, held: Option<Held>) -> Result<(), StoreError> {
        match self.running.lock().entry(number) {
            Entry::Vacant(entry) => _ = entry.insert(Running { held, is_cancelled: false }),
            Entry::Occupied(_) => {
                return Err(StoreError::Invalid(format!(
                    "two requests in progress have the number {number}"
                )));
            }
        }
        Ok(())
    }

    fn cancel(&self, number: u64) {
        self.running.lock().entry(number).and_modify(|running| running.is_cancelled = true);
    }
}

impl Recipient for Serving {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        let Some(Running { held, is_cancelled: false }) = self.running.lock().remove(&number) else { return };
        let result = result.and_then(|reply| {
            let values = reply.replies.iter().flatten().chain([&*reply]).map(|it| it.value.len()).sum();
            match held.as_ref().map_or(Ok(()), |held| held.grow(values)) {
                // A transaction that has changed something can't be refused any more.
                Err(full) if reply.replies.iter().flatten().all(|it| it.kind == RequestKind::Get) => {
                    Err(full.into())
                }
                _ => Ok(*reply),
            }
        });
        self.answering.send_held(PipelinedResponse { number, response: Some(answer(result)) }, held);
    }

    fn is_gone(&self, number: u64) -> bool {
        self.answering.is_closed()
            || self.running.lock().get(&number).is_none_or(|running| running.is_cancelled)
    }
}

/// The response stream of a pipeline. The transport drops it when the client is gone. That cancels all requests.
pub(crate) struct Responses {
    answers: Answers<PipelineResponse>,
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
    }
}

/// The memory of a request while it runs, without its answer.
fn size(request: &PipelinedRequest) -> Result<usize, StoreError> {
    let items = if let Some(Pipelined::Transact(it)) = &request.request { memory_of_items(it)? } else { 0 };
    Ok((REQUEST_BYTES + items + request.encoded_len()).max(PIPELINED_BYTES))
}

/// Serves a pipeline. `held` is its share of the node's memory budget, if the server counts it.
pub(super) fn serve(
    store: Store,
    request: tonic::Request<Streaming<PipelineRequest>>,
    held: Option<Arc<Held>>,
    access: Access,
) -> Responses {
    let (answering, answers) = Answers::channel(request.extensions().get().cloned().unwrap_or_default());
    let serving = Arc::new(Serving { answering, running: Mutex::default() });
    let reading = tasks::spawn(async move {
        // The node waits until this is dropped.
        let (mut stage, answering) = (store.stage.subscribe(), &serving.answering);
        let stopped = async {
            drop(stage.wait_for(|stage| *stage != Stage::Open).await);
            answering.send(refusal(NO_MORE));
            drop(stage.wait_for(|stage| *stage == Stage::Ended).await);
        };
        let ended = tokio::select! {
            ended = start_all(&store, request.into_inner(), held.as_deref(), &access, &serving) => {
                ended.map_err(Status::from)
            }
            () = stopped => {
                serving.running.lock().clear();
                // Some of the requests may have been carried out.
                Err(Status::unavailable("this node has stopped"))
            }
        };
        if let Err(status) = ended {
            answering.fail(status);
        }
    });
    Responses { answers, reading: reading.abort_handle() }
}

/// Starts the requests of a pipeline, until there are no more.
async fn start_all(
    store: &Store,
    mut frames: Streaming<PipelineRequest>,
    held: Option<&Held>,
    access: &Access,
    serving: &Arc<Serving>,
) -> Result<(), StoreError> {
    let (answering, recipient) = (&serving.answering, serving.clone() as Arc<dyn Recipient>);
    while let Some(frame) = answering.next(&mut frames).await? {
        if frame.requests.len().max(frame.cancelled.len()) > MAX_ITEMS {
            let why = format!("a message may have at most {MAX_ITEMS} requests, and cancel as many");
            return Err(StoreError::Invalid(why));
        }
        frame.cancelled.into_iter().for_each(|number| serving.cancel(number));
        let (arrived, mut calls) = (Instant::now(), Vec::with_capacity(frame.requests.len()));
        for request in frame.requests {
            // A client that always has more requests must not keep this thread from others.
            tokio::task::coop::consume_budget().await;
            let number = request.number;
            if *store.stage.borrow() != Stage::Open {
                answering.send(refusal(number));
                continue;
            }
            let held = size(&request).and_then(|size| Ok(held.map(|held| held.another(size)).transpose()?));
            let timed = match held {
                Ok(held) => timed(request, answering, arrived).await.map(|timed| (held, timed)),
                Err(error) => Err(error),
            };
            match timed {
                Ok((held, (request, deadline))) => {
                    if request.wait.is_some() && !request.longest_wait().is_zero() {
                        // The store charges it to another account.
                        held.iter().for_each(|held| held.resize(1));
                    }
                    serving.add(number, held)?;
                    calls.push(store.requests.call(number, request, deadline));
                }
                Err(error) => {
                    answering.send(PipelinedResponse { number, response: Some(answer(Err(error))) });
                }
            }
        }
        store.requests.submit(calls, access, &recipient);
    }
    Ok(())
}

/// Checks a request, and gives it its deadline.
async fn timed(
    request: PipelinedRequest,
    pipe: &Answering<PipelineResponse>,
    arrived: Instant,
) -> Result<(Request, Instant), StoreError> {
    let PipelinedRequest { timeout_ms, deadline_us, request, window, .. } = request;
    let timeout = if timeout_ms == 0 { DEFAULT_TIMEOUT } else { Duration::from_millis(timeout_ms.into()) };
    let request = Request { window: window.map(convert::window), ..checked(request).await? };
    if request.window.is_some()
        && request.wait.as_ref().is_some_and(|wait| !wait.wants_ticket || wait.ticket > 0)
    {
        return Err(StoreError::Invalid(
            "a put that waits can't be repeated: leave out its window; nothing was done".into(),
        ));
    }
    let late = || StoreError::unavailable("the write arrived too late for its timeout; nothing was done");
    let deadline = deadline_of(&request, pipe, (timeout, deadline_us), arrived).ok_or_else(late)?;
    Ok((request, deadline))
}

async fn checked(request: Option<Pipelined>) -> Result<Request, StoreError> {
    let mut request: Request = match request {
        Some(Pipelined::Put(put)) => put.into_request(),
        Some(Pipelined::Get(get)) => get.into_request(),
        Some(Pipelined::Delete(delete)) => delete.into_request(),
        Some(Pipelined::Increment(increment)) => increment.into_request(),
        Some(Pipelined::Touch(touch)) => touch.into_request(),
        Some(Pipelined::Transact(it)) => offload::run(super::work_of(&it), || it.into_request()).await,
        None => Err(StoreError::Invalid("the request is empty; nothing was done".into())),
    }?;
    // The key and the value are parts of the buffer in which a whole message arrived. Without a copy, a small request
    // that waits would keep up to 4 MiB in memory.
    request.key = Bytes::copy_from_slice(&request.key);
    if let Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) = &mut request.operation {
        *value = Bytes::copy_from_slice(value);
    }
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
            RequestKind::Transaction | RequestKind::Step => Response::Transact(reply.into()),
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
