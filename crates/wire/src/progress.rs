//! Progress: bytes that move are a sign of life.
//!
//! A large value may take seconds on a narrow link, and its node is not silent meanwhile. For a download, the parts of
//! answers that a channel has [`Received`] show that. Other bytes don't, because a proxy sends pings and window updates
//! for a node that hangs. An upload shows nothing by itself, because a proxy or the kernel of a frozen process takes
//! bytes, too. So a node that receives a large message on a [pipe](super::pipe) says so with empty frames.

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

/// HTTP/2 cuts larger messages into parts of this size.
const PART_BYTES: usize = 16 << 10;

/// What the calls of some channels have received. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Received(Arc<Mutex<Option<Part>>>);

/// A part of an answer.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// When it arrived.
    pub at: Instant,
    /// Whether it has the largest size, so that more is probably on its way.
    pub is_full: bool,
}

impl Received {
    /// The last part.
    pub fn last(&self) -> Option<Part> {
        *self.0.lock()
    }

    /// The same body, whose parts count here.
    pub(super) fn of(self, body: Body) -> Body {
        Body::new(Observed::new(body, move |bytes| {
            *self.0.lock() = Some(Part { at: Instant::now(), is_full: bytes >= PART_BYTES });
        }))
    }
}

/// A body that tells an observer the size of each part that arrives.
pub struct Observed<F> {
    body: Body,
    observer: F,
}

impl<F: Fn(usize)> Observed<F> {
    /// Begins to observe a body.
    pub fn new(body: Body, observer: F) -> Self {
        Observed { body, observer }
    }
}

impl<F: Fn(usize) + Unpin> HttpBody for Observed<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(context));
        frame.iter().flatten().filter_map(Frame::data_ref).for_each(|data| (self.observer)(data.len()));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
