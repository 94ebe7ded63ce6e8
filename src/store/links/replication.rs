//! Sends the messages of the [replica sets](crate::core::sets) to other nodes. All writes and reads wait for these.
//!
//! They go one way, and any may be lost, because the sets send again what has had no answer. So a message is dropped
//! if its receiver is down, if its queue is full, or if its stream fails.
//!
//! Each peer has two queues, each with a stream on a connection of its own. One is for the large pages of copies, so
//! that they delay no append. A queue keeps its order. The transport takes all that is queued as one **batch**, and
//! encodes it outside the thread of the sets. A batch is one frame, unless it is too large for that.
//!
//! A leader limits the bytes in flight itself, so a link that is too narrow seldom fills its queue. The
//! [prober](crate::core::ring::probes) therefore also takes a queue for full if its messages wait for too long.
//!
//! While frames arrive, the receiver acknowledges them twice a second. Without that, the sender reconnects. After a
//! partition, TCP would otherwise wait for about as long as that has lasted. An idle stream carries nothing.

use super::{Links, client, greeting};
use crate::core::coordinator::TraceId;
use crate::core::ring::node::NodeId;
use crate::core::ring::probes::LONGEST;
use crate::core::sets::{Body, Message, codec};
use crate::store::error::StoreError;
use crate::wire::convert::id_bytes;
use crate::wire::pipe::{FRAME_BYTES, FRAME_ITEMS, SMALL};
use crate::wire::progress::Received;
use crate::wire::reset::Connections;
use crate::wire::store::ReplicateRequest;
use crate::wire::{MAX_MESSAGE_BYTES, channel};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

/// The largest encoded message. A larger one is dropped.
const MAX_ENCODED_BYTES: usize = 64 << 20;

/// The largest batch. It is closed at an [estimate](codec::estimate) of [`FRAME_BYTES`], so its last message is the
/// only large one.
pub(in crate::store) const MAX_BATCH_BYTES: usize = MAX_ENCODED_BYTES + MAX_MESSAGE_BYTES;

/// The most bytes of a batch in one frame. The rest of gRPC's limit is for the frame's other fields.
const MAX_PART_BYTES: usize = MAX_MESSAGE_BYTES - 1024;

/// A queue with this many bytes takes no more messages. That limits the memory that a hanging node can cost this one.
const QUEUE_BYTES: usize = 32 << 20;

/// The most traces in one batch.
pub(in crate::store) const MAX_TRACES: usize = 64;

/// The time between two acknowledgements of a stream that is not idle.
pub(in crate::store) const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(500);

/// A stream is reset if it has unacknowledged frames, and its receiver says nothing for this long. It is enough for a
/// new connection with TLS, and for a few lost packets.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The least time between two attempts to open a stream, so that a port that refuses them costs little.
const CONNECT_EVERY: Duration = Duration::from_millis(50);

/// The queues for all peers.
#[derive(Default)]
pub(super) struct Outbound {
    queues: Mutex<BTreeMap<(NodeId, Class), Arc<Queue>>>,
    /// Tells [`Links::replicate_all`] of a new queue. The thread that adds one may be unable to start a task.
    added: Notify,
}

/// Which of a peer's queues a message takes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Log,
    Pages,
}

/// The messages for one stream, and for those that replace it.
#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    /// Notified for each frame.
    has_sent: Notify,
}

#[derive(Default)]
struct State {
    messages: VecDeque<Queued>,
    bytes: usize,
    /// Whether it has dropped a message since the prober's last look.
    has_dropped: bool,
    /// Wakes the stream, or the task that opens one.
    waker: Option<Waker>,
    /// The number of streams that have ended. The transport may still poll one of them.
    ended_streams: u64,
    /// The frames of the present stream, with its hello.
    sent_frames: u64,
}

struct Queued {
    message: Message,
    /// Its estimated size.
    bytes: usize,
    since: Instant,
    /// The traced writes that it appends, or that the messages right behind it do.
    traces: Vec<TraceId>,
}

/// The messages that a queue of the log has now, as the prober needs to know them.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Backlog {
    /// How long the first one has waited.
    pub(super) wait: Duration,
    pub(super) has_overflowed: bool,
}

impl Links {
    /// Sends messages to another node, in order. That logs the `traces`. Any thread may call it, and it never waits.
    pub(in crate::store) fn replicate(
        self: &Arc<Self>,
        to: NodeId,
        mut messages: Vec<Message>,
        traces: Vec<TraceId>,
    ) {
        if self.is_down(to) {
            return;
        }
        let pages = Vec::from_iter(messages.extract_if(.., |message| is_page(message)));
        for (class, messages, traces) in [(Class::Log, messages, traces), (Class::Pages, pages, Vec::new())] {
            if !messages.is_empty() {
                self.outbound.queue(to, class).push(messages, traces);
            }
        }
    }

    /// Keeps a task for each queue, for as long as the node runs. Drops the queues for former members.
    pub(in crate::store) async fn replicate_all(self: &Arc<Self>) {
        let mut layouts = self.ring.location().watch();
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<_, AbortHandle> = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                // A task only ends if it is aborted, or if it panics.
                Some(Err(error)) = tasks.join_next() => {
                    if let Ok(panic) = error.try_into_panic() {
                        std::panic::resume_unwind(panic);
                    }
                }
                Ok(()) = layouts.changed() => {
                    let Ok(layout) = self.ring.layout() else { continue };
                    self.outbound.queues.lock().retain(|(to, _), _| layout.is_member(*to));
                    for (_, task) in running.extract_if(.., |(to, _), _| !layout.is_member(*to)) {
                        task.abort();
                    }
                }
                () = self.outbound.added.notified() => {
                    for (&(to, class), queue) in self.outbound.queues.lock().iter() {
                        let start = || tasks.spawn(self.clone().send_queued(to, queue.clone()));
                        running.entry((to, class)).or_insert_with(start);
                    }
                }
            }
        }
    }

    /// Opens a stream whenever a queue has messages and no stream.
    async fn send_queued(self: Arc<Self>, to: NodeId, queue: Arc<Queue>) {
        loop {
            poll_fn(|context| queue.state.lock().poll_filled(context)).await;
            let opened = Instant::now();
            if let Err(error) = self.stream(to, &queue).await {
                tracing::debug!(%to, %error, "a stream of the replica sets has ended");
            }
            queue.end_stream();
            sleep_until(opened + CONNECT_EVERY).await;
        }
    }

    /// Drives one stream until it fails, or until the receiver ends it.
    async fn stream(&self, to: NodeId, queue: &Arc<Queue>) -> Result<(), StoreError> {
        let location = self.ring.location();
        let address = location.address_of(to).ok_or_else(|| StoreError::unavailable("no address"))?;
        let hello = greeting::hello(self.ring.me, to, self.ring.layout()?.ring);
        let hello = ReplicateRequest { hello: Some(hello), ..ReplicateRequest::default() };
        let clocks = location.clone();
        let with_time =
            move |frame| ReplicateRequest { time_bound_ms: clocks.time_bound_ms().unwrap_or(0), ..frame };
        let frames = stream::iter([hello]).chain(Frames::new(queue.clone()).map(with_time));
        let connection = ResetOnDrop(Connections::default());
        let channel =
            channel::lazy_resettable(&address, location.tls(), connection.0.clone(), Received::default());
        let mut acknowledgements =
            queue.unless_stalled(0, client(channel).replicate(frames)).await?.into_inner();
        let mut acknowledged = 0;
        while let Some(answer) = queue.unless_stalled(acknowledged, acknowledgements.message()).await? {
            acknowledged = answer.frames;
        }
        Ok(())
    }
}

fn is_page(message: &Message) -> bool {
    matches!(message.body, Body::Fetched(_) | Body::Tombstones(_)) && codec::estimate(message) > SMALL
}

impl Outbound {
    /// The backlog for each peer. Pages don't count, because a copy uses all the bandwidth that it gets.
    pub(super) fn take_backlogs(&self) -> Vec<(NodeId, Backlog)> {
        let queues = self.queues.lock();
        let of_logs = queues.iter().filter(|((_, class), _)| *class == Class::Log);
        of_logs.map(|((to, _), queue)| (*to, queue.take_backlog())).collect()
    }

    fn queue(&self, to: NodeId, class: Class) -> Arc<Queue> {
        let add = || {
            self.added.notify_one();
            Arc::default()
        };
        self.queues.lock().entry((to, class)).or_insert_with(add).clone()
    }
}

impl Queue {
    /// Adds messages, and drops those for which it has no space.
    fn push(&self, messages: Vec<Message>, mut traces: Vec<TraceId>) {
        let mut messages = messages.into_iter();
        let since = Instant::now();
        let mut state = self.state.lock();
        while state.bytes < QUEUE_BYTES
            && let Some(message) = messages.next()
        {
            let bytes = codec::estimate(&message);
            state.bytes += bytes;
            state.messages.push_back(Queued { message, bytes, since, traces: std::mem::take(&mut traces) });
        }
        state.has_dropped |= messages.len() > 0;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn take_backlog(&self) -> Backlog {
        let mut state = self.state.lock();
        let wait = state.messages.front().map_or(Duration::ZERO, |first| first.since.elapsed());
        Backlog { wait, has_overflowed: std::mem::take(&mut state.has_dropped) || wait >= LONGEST }
    }

    /// Drops what has waited for a stream that has ended. The sets will send newer messages.
    fn end_stream(&self) {
        let mut state = self.state.lock();
        let next = State { ended_streams: state.ended_streams + 1, ..State::default() };
        let _freed_without_the_lock = std::mem::replace(&mut *state, next);
        drop(state);
    }

    /// Waits for an answer of the receiver, which has acknowledged so many frames. It has a timeout if more were sent.
    async fn unless_stalled<T>(
        &self,
        acknowledged: u64,
        answer: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, StoreError> {
        let stalled = async {
            while self.state.lock().sent_frames <= acknowledged {
                self.has_sent.notified().await;
            }
            sleep(ACKNOWLEDGE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            answer = answer => Ok(answer?),
            () = stalled => Err(StoreError::unavailable("the other node does not acknowledge its frames")),
        }
    }
}

impl State {
    fn poll_filled(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.messages.is_empty() {
            self.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves the messages of the next batch to `batch`, and their traces to `traces`. Returns their estimated size.
    fn take_batch(&mut self, batch: &mut Vec<Message>, traces: &mut Vec<TraceId>) -> usize {
        let mut taken = 0;
        while taken < FRAME_BYTES
            && batch.len() < FRAME_ITEMS
            && let Some(queued) = self.messages.pop_front()
        {
            batch.push(queued.message);
            traces.extend(queued.traces);
            taken += queued.bytes;
        }
        self.bytes -= taken;
        if self.messages.is_empty() {
            self.messages.shrink_to(FRAME_ITEMS);
        }
        taken
    }
}

/// The frames of one stream after its hello.
struct Frames {
    queue: Arc<Queue>,
    /// See [`State::ended_streams`].
    number: u64,
    /// Empty between two polls. It only keeps its memory.
    batch: Vec<Message>,
    /// The part of the last batch that was in no frame yet.
    unsent: Bytes,
}

impl Frames {
    fn new(queue: Arc<Queue>) -> Self {
        let mut state = queue.state.lock();
        state.sent_frames = 1;
        let number = state.ended_streams;
        drop(state);
        Frames { queue, number, batch: Vec::new(), unsent: Bytes::new() }
    }
}

impl Stream for Frames {
    type Item = ReplicateRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ReplicateRequest>> {
        let Frames { queue, number, batch, unsent } = self.get_mut();
        let mut state = queue.state.lock();
        if state.ended_streams != *number {
            return Poll::Ready(None);
        }
        let mut estimate = 0;
        let mut traces = Vec::new();
        if unsent.is_empty() {
            ready!(state.poll_filled(context));
            estimate = state.take_batch(batch, &mut traces);
        }
        state.sent_frames += 1;
        drop(state);
        queue.has_sent.notify_one();
        if !batch.is_empty() {
            *unsent = encode(batch.drain(..), estimate);
        }
        let part = if unsent.len() > MAX_PART_BYTES {
            unsent.split_to(MAX_PART_BYTES)
        } else {
            std::mem::take(unsent)
        };
        let traces = traces.into_iter().take(MAX_TRACES).map(|trace| id_bytes(trace.get())).collect();
        Poll::Ready(Some(ReplicateRequest {
            part,
            following_bytes: unsent.len() as u32,
            traces,
            ..ReplicateRequest::default()
        }))
    }
}

/// The bytes of a batch: each message after its length.
fn encode(messages: impl Iterator<Item = Message>, estimate: usize) -> Bytes {
    let mut out = Vec::with_capacity(estimate);
    for message in messages {
        let start = out.len();
        out.extend_from_slice(&[0; size_of::<u32>()]);
        codec::encode(&message, &mut out);
        let (length, encoded) = out[start..].split_at_mut(size_of::<u32>());
        let bytes = encoded.len();
        length.copy_from_slice(&(bytes as u32).to_be_bytes());
        if bytes > MAX_ENCODED_BYTES {
            tracing::warn!(bytes, "a message of a replica set is too large for another node, and is dropped");
            out.truncate(start);
        }
    }
    out.into()
}

/// Closes a stream's connection at once. Otherwise the kernel would go on sending what it has buffered.
struct ResetOnDrop(Connections);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        self.0.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::sets::codec::samples;
    use crate::core::testing::ring_of;
    use futures_util::FutureExt;

    fn append(value_bytes: usize) -> Message {
        let record = Record::value(Version { hlc: 1, node: 1 }, vec![0; value_bytes]);
        samples::append(&ring_of(3, 3, 1), vec![("k".into(), record)])
    }

    fn ready_frames(frames: &mut Frames) -> Vec<ReplicateRequest> {
        std::iter::from_fn(|| frames.next().now_or_never().flatten()).collect()
    }

    #[test]
    fn all_that_is_queued_shares_a_frame_and_an_idle_stream_has_none() {
        let queue = Arc::new(Queue::default());
        let mut frames = Frames::new(queue.clone());
        assert_eq!(ready_frames(&mut frames), []);
        for _ in 0..10 {
            queue.push(vec![append(10), append(20)], Vec::new());
        }
        assert_eq!(ready_frames(&mut frames).len(), 1);
        assert_eq!(queue.state.lock().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_drops_messages_until_it_is_sent() {
        let queue = Arc::new(Queue::default());
        let mut frames = Frames::new(queue.clone());
        let message = append(1 << 20);
        queue.push(vec![message.clone(); 40], Vec::new());
        assert_eq!([(); 2].map(|()| queue.take_backlog().has_overflowed), [true, false]);
        assert_eq!(ready_frames(&mut frames).len(), QUEUE_BYTES >> 20);
        queue.push(vec![message], Vec::new());
        assert_eq!(ready_frames(&mut frames).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_whose_messages_wait_for_too_long_counts_as_full() {
        let queue = Arc::new(Queue::default());
        queue.push(vec![append(1)], Vec::new());
        for (wait, has_overflowed) in [(LONGEST / 2, false), (LONGEST, true)] {
            sleep(LONGEST / 2).await;
            assert_eq!(queue.take_backlog(), Backlog { wait, has_overflowed });
        }
        ready_frames(&mut Frames::new(queue.clone()));
        assert_eq!(queue.take_backlog(), Backlog { wait: Duration::ZERO, has_overflowed: false });
    }

    #[test]
    fn a_message_beyond_the_limit_is_dropped_alone() {
        let encoded = |messages: Vec<Message>| encode(messages.into_iter(), 0);
        assert_eq!(
            encoded(vec![append(1), append(MAX_ENCODED_BYTES), append(2)]),
            encoded(vec![append(1), append(2)])
        );
    }

    #[test]
    fn a_stream_that_has_ended_takes_nothing_from_the_next_one() {
        let queue = Arc::new(Queue::default());
        let mut ended = Frames::new(queue.clone());
        queue.end_stream();
        queue.push(vec![append(1)], Vec::new());
        assert_eq!(ended.next().now_or_never(), Some(None));
        assert_eq!(ready_frames(&mut Frames::new(queue)).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_with_unacknowledged_frames_times_out() {
        let queue = Arc::new(Queue::default());
        let mut frames = Frames::new(queue.clone());
        let mut waiting = std::pin::pin!(queue.unless_stalled::<()>(1, std::future::pending()));
        assert!(tokio::time::timeout(10 * ACKNOWLEDGE_TIMEOUT, &mut waiting).await.is_err());
        queue.push(vec![append(1)], Vec::new());
        ready_frames(&mut frames);
        let sent = Instant::now();
        assert!(waiting.await.is_err());
        assert_eq!(sent.elapsed(), ACKNOWLEDGE_TIMEOUT);
    }
}
