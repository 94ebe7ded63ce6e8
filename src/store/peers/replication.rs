//! Receives the messages that other nodes [send](crate::store::links::replication) for their replica sets.
//!
//! Each batch takes a part of one budget until the sets have handled it. While that is used up, no stream is read, so
//! the messages wait in the queues of their senders.
//!
//! A sender that is no member here may be one in a newer layout. So its messages are delivered if they have a later
//! epoch. The sets only fetch that layout then.

use super::Peers;
use super::answering::HELLO;
use super::inbound_links::{InboundLink, InboundLinks};
use crate::core::coordinator::TraceId;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::sets::Message;
use crate::core::sets::codec::{self, Context, DecodeError};
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::store::links::replication::{ACKNOWLEDGE_EVERY, MAX_BATCH_BYTES, MAX_TRACES};
use crate::store::messages::{Streamed, streamed};
use crate::wire::budget::{Budget, Held};
use crate::wire::convert::{self, Malformed};
use crate::wire::pipe::FRAME_ITEMS;
use crate::wire::store::{ReplicateRequest, ReplicateResponse};
use crate::wire::trace::Trace;
use crate::wire::upload::Upload;
use bytes::{Buf, Bytes};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming};

/// The memory for all batches that the sets have not handled yet. It is enough for many steps, so that they never wait
/// for the network.
const BUDGET_BYTES: usize = 32 << 20;

/// A larger batch waits only for this much, and exceeds the budget once it is complete. So a sender that is cut off in
/// the middle of one doesn't block the others.
const MAX_RESERVED_BYTES: usize = BUDGET_BYTES / 4;

/// Passes the messages of one node to the sets, with their memory. It must not block.
pub(in crate::store) type Deliver = Arc<dyn Fn(NodeId, Vec<Message>, Held) + Send + Sync>;

/// What the streams from all other nodes share. Cheap to clone.
#[derive(Clone)]
pub(super) struct Inbound {
    deliver: Deliver,
    budget: Arc<Budget>,
    /// They are counted apart from the links. Otherwise a node that reconnects could push out one of those.
    streams: InboundLinks,
}

/// The receiving end of one stream.
struct Receiver<'a> {
    peers: &'a Peers,
    frames: Streaming<ReplicateRequest>,
    activity: &'a Activity,
    /// Whether the log has said that this stream has an invalid message.
    has_warned: bool,
}

/// What the acknowledgements of a stream report.
struct Activity {
    /// The frames that have arrived.
    frames: AtomicU64,
    /// Whether this node doesn't read the stream, because it waits for memory or for its first layout.
    is_waiting: AtomicBool,
    /// Notified for each frame.
    has_arrived: Notify,
    /// Shows that a frame is arriving slowly.
    upload: Upload,
}

impl Peers {
    /// Accepts a stream, and returns its acknowledgements.
    pub(super) fn accept_replication(
        &self,
        request: Request<Streaming<ReplicateRequest>>,
    ) -> Response<Streamed<ReplicateResponse>> {
        let peers = self.clone();
        let stranger = self.replication.streams.take(None);
        let activity = Activity::new(request.extensions().get().cloned().unwrap_or_default());
        let (answers, answered) = mpsc::channel(1);
        tasks::spawn(async move {
            let frames = request.into_inner();
            let receiver = Receiver { peers: &peers, frames, activity: &activity, has_warned: false };
            let ended = tokio::select! {
                biased;
                never = activity.acknowledge(&answers) => match never {},
                ended = receiver.run(stranger) => ended,
                () = answers.closed() => Ok(()),
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "a stream of the replica sets to this node has ended");
                let _sender_reads_nothing = answers.try_send(Err(error));
            }
        });
        streamed(ReceiverStream::new(answered))
    }
}

impl Inbound {
    pub(super) fn new(deliver: Deliver) -> Self {
        Inbound { deliver, budget: Budget::new(BUDGET_BYTES), streams: InboundLinks::default() }
    }

    /// Ends all streams.
    pub(super) fn close(&self) {
        self.streams.end();
    }
}

impl Receiver<'_> {
    /// Until the hello names a member, the stream counts as a stranger's.
    async fn run(mut self, mut stranger: InboundLink) -> Result<(), StoreError> {
        let (from, layout) = stranger.keeps(self.hello()).await?;
        let mut stream = if layout.is_member(from) {
            drop(stranger);
            self.peers.replication.streams.take(Some(from))
        } else {
            stranger
        };
        stream.keeps(self.receive_all(from, layout)).await
    }

    /// Returns the sender, and a layout of the ring that it has named.
    async fn hello(&mut self) -> Result<(NodeId, Arc<Layout>), StoreError> {
        let first = timeout(HELLO, self.next_frame()).await;
        let first = first
            .map_err(|_elapsed| StoreError::unavailable("the stream's hello did not come in time"))??;
        let hello = first.and_then(|frame| frame.hello).ok_or(Malformed::Missing("the stream's hello"))?;
        let ring = &self.peers.ring;
        // Another node may have had this address before.
        if convert::node_id(&hello.to)? == ring.me {
            self.activity.while_waiting(ring.location().taken_in(HELLO)).await;
        }
        let from = self.peers.greeted(&hello.from, &hello.to, &hello.ring_id)?;
        if from == ring.me {
            return Err(Malformed::Range("the stream's sender").into());
        }
        Ok((from, ring.layout()?))
    }

    async fn receive_all(&mut self, from: NodeId, layout: Arc<Layout>) -> Result<(), StoreError> {
        let ring_id = layout.ring;
        let mut context = Context::new(ring_id, layout.segments, 0);
        drop(layout);
        while let Some(first) = self.next_frame().await? {
            if first.following_bytes > 0 && !self.peers.ring.layout()?.is_member(from) {
                return Err(StoreError::Impossible(
                    "only a member may send a batch of several frames".into(),
                ));
            }
            log_traces(from, &first);
            let bound_ms = first.time_bound_ms;
            let (batch, held) = self.read_batch(first).await?;
            let layout = self.peers.ring.layout()?;
            if layout.ring != ring_id {
                return Err(StoreError::Impossible(format!(
                    "this node is in another ring now, {:.8}",
                    layout.ring
                )));
            }
            context.latest = self.peers.ring.location().clocks().latest_accepted();
            let bytes = batch.len();
            let mut messages = self.decode(from, batch, &mut context)?;
            if !layout.is_member(from) {
                messages.retain(|message| message.epoch > layout.epoch);
            } else if bound_ms > 0 {
                self.peers.ring.location().hear_time_bound(bound_ms);
            }
            if !messages.is_empty() {
                held.resize(bytes + size_of_val(&messages[..]));
                (self.peers.replication.deliver)(from, messages, held);
            }
        }
        Ok(())
    }

    /// Waits for the memory of the batch that begins with this frame, and reads the rest of it.
    async fn read_batch(&mut self, first: ReplicateRequest) -> Result<(Bytes, Held), StoreError> {
        let bytes = first.part.len().saturating_add(first.following_bytes as usize);
        if bytes > MAX_BATCH_BYTES {
            return Err(Malformed::Range("the size of a batch").into());
        }
        let budget = &self.peers.replication.budget;
        let reserved = bytes.min(MAX_RESERVED_BYTES);
        let held = match budget.hold(reserved) {
            Ok(held) => held,
            Err(_full) => self.activity.while_waiting(budget.nothing().wait_for(reserved)).await,
        };
        if first.following_bytes == 0 {
            return Ok((first.part, held));
        }
        let mut batch = Vec::with_capacity(bytes);
        batch.extend_from_slice(&first.part);
        drop(first);
        while batch.len() < bytes {
            let frame = self.next_frame().await?.ok_or(Malformed::Missing("the rest of a batch"))?;
            if (bytes - batch.len()).checked_sub(frame.part.len()) != Some(frame.following_bytes as usize) {
                return Err(Malformed::Range("a part of a batch").into());
            }
            batch.extend_from_slice(&frame.part);
        }
        Ok((batch.into(), held))
    }

    /// The valid messages of a batch. Only the others are dropped, because the stream serves many sets.
    fn decode(
        &mut self,
        from: NodeId,
        mut batch: Bytes,
        context: &mut Context,
    ) -> Result<Vec<Message>, Malformed> {
        let mut messages = Vec::new();
        for _ in 0..FRAME_ITEMS {
            let Ok(length) = batch.try_get_u32() else { break };
            if length as usize > batch.len() {
                return Err(Malformed::Range("the length of a message"));
            }
            match codec::decode(batch.split_to(length as usize), context) {
                Ok(message) => messages.push(message),
                // This explains the problem in the log.
                Err(DecodeError::Ahead(stamp)) => _ = convert::stamp(stamp, context.latest),
                Err(error) if !self.has_warned => {
                    self.has_warned = true;
                    tracing::warn!("this node drops messages of node {from:.8}, because {error}");
                }
                Err(_) => {}
            }
        }
        if batch.is_empty() { Ok(messages) } else { Err(Malformed::Range("the messages of a batch")) }
    }

    async fn next_frame(&mut self) -> Result<Option<ReplicateRequest>, StoreError> {
        // Otherwise a stream that always has a frame would hold up its own acknowledgements.
        tokio::task::coop::consume_budget().await;
        let frame = self.frames.message().await?;
        self.activity.upload.completed();
        self.activity.frames.fetch_add(frame.is_some().into(), Ordering::Relaxed);
        self.activity.has_arrived.notify_one();
        Ok(frame)
    }
}

fn log_traces(from: NodeId, frame: &ReplicateRequest) {
    let ids = frame.traces.iter().take(MAX_TRACES).filter_map(|id| id[..].try_into().ok());
    for trace in ids.map(u128::from_be_bytes).filter_map(TraceId::new) {
        Trace::from(trace).say(format_args!("node {from:.8} asks this one to store a record"));
    }
}

impl Activity {
    fn new(upload: Upload) -> Self {
        Activity {
            frames: AtomicU64::new(0),
            is_waiting: AtomicBool::new(false),
            has_arrived: Notify::new(),
            upload,
        }
    }

    /// Waits for something right after a frame has arrived. The acknowledgements go on meanwhile.
    async fn while_waiting<T>(&self, awaited: impl Future<Output = T>) -> T {
        self.is_waiting.store(true, Ordering::Relaxed);
        let result = awaited.await;
        self.is_waiting.store(false, Ordering::Relaxed);
        result
    }

    /// Sends an acknowledgement in each interval in which the stream is not idle.
    async fn acknowledge(&self, answers: &mpsc::Sender<Result<ReplicateResponse, StoreError>>) -> Infallible {
        loop {
            if !self.is_waiting.load(Ordering::Relaxed) {
                let grows =
                    poll_fn(
                        |context| {
                            if self.upload.takes_sign(context) { Poll::Ready(()) } else { Poll::Pending }
                        },
                    );
                tokio::select! {
                    biased;
                    () = self.has_arrived.notified() => {}
                    () = grows => {}
                }
            }
            sleep(ACKNOWLEDGE_EVERY).await;
            let frames = self.frames.load(Ordering::Relaxed);
            let _sender_is_gone = answers.send(Ok(ReplicateResponse { frames })).await;
        }
    }
}

#[cfg(test)]
mod tests;
