//! The body of an answer. It counts against the memory budget until the client has read it, and the client has limited
//! time for that.
//!
//! hyper takes the next part of a body as soon as the last one is in the connection's buffers. So the end of the body
//! doesn't mean that the client has the answer. The answer counts as long as one of its parts is in memory.
//!
//! A client that reads nothing only blocks its own requests. The node notices it with [`Delivery::is_stalled`] and
//! closes the connection.

use crate::wire::budget::Held;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;

/// How long a client may take to read the next part of an answer. At one megabit per second this is enough for the
/// largest message.
const DELIVERY: Duration = Duration::from_secs(30);

/// The delivery of one answer.
pub(super) struct Delivery {
    /// The memory budget of the request and its answer.
    held: Arc<Held>,
    /// Set for a pipeline. Its parts are counted one by one, because the stream holds no memory while it is idle.
    pipeline: Option<Held>,
    sent: Mutex<Sent>,
}

/// The parts of an answer that the client has not read yet.
struct Sent {
    parts: usize,
    /// When the client last read a part, or had nothing to read.
    progress: Instant,
}

impl Delivery {
    /// The delivery of an answer of which nothing was sent yet.
    pub(super) fn new(held: Arc<Held>, pipeline: Option<Held>) -> Arc<Self> {
        let sent = Mutex::new(Sent { parts: 0, progress: Instant::now() });
        Arc::new(Delivery { held, pipeline, sent })
    }

    /// Whether the client has read nothing for too long, although there was something to read.
    pub(super) fn is_stalled(&self) -> bool {
        let sent = self.sent.lock();
        sent.parts > 0 && sent.progress.elapsed() >= DELIVERY
    }

    fn count(&self, count: impl FnOnce(usize) -> usize) {
        let mut sent = self.sent.lock();
        let parts = count(sent.parts);
        if sent.parts == 0 || parts < sent.parts {
            sent.progress = Instant::now();
        }
        sent.parts = parts;
    }
}

/// A part of an answer. It is dropped when it was sent.
struct Part {
    bytes: Bytes,
    delivery: Arc<Delivery>,
    _held: Option<Held>,
}

impl Part {
    fn of(bytes: Bytes, delivery: &Arc<Delivery>) -> Self {
        delivery.count(|parts| parts + 1);
        let held = delivery.pipeline.as_ref().map(|_| delivery.held.another_beyond(bytes.len()));
        Part { bytes, delivery: delivery.clone(), _held: held }
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.delivery.count(|parts| parts - 1);
    }
}

/// The body of an answer, whose parts are counted.
pub(super) struct Leaving {
    pub(super) body: Body,
    pub(super) delivery: Arc<Delivery>,
    /// The place of a watch on its connection.
    pub(super) _watch: Option<Held>,
}

impl HttpBody for Leaving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Leaving { body, delivery, .. } = &mut *self;
        let part = |bytes| Bytes::from_owner(Part::of(bytes, delivery));
        Pin::new(body).poll_frame(context).map_ok(|frame| frame.map_data(part))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
