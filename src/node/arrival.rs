//! The body of a request. Its bytes count against the memory budget while they arrive, and it has a deadline until it
//! is complete. In a pipeline, both apply to each message.

use super::catching_up::Received;
use super::protocols::is_grpc;
use crate::wire::arrival::{ARRIVAL, Late, renews_timeout};
use crate::wire::budget::{Held, Wanted};
use crate::wire::progress::Observed;
use crate::wire::upload::Upload;
use crate::wire::{MAX_MESSAGE_BYTES, status};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::{Request, Version, header};

/// The most bytes that are read and discarded of a request that is already answered, if the client gave its length.
const DISCARD_ANNOUNCED: u64 = 256 << 20;

/// The same if the client gave no length, so that the request may never end.
const DISCARD_UNANNOUNCED: u64 = 32 << 20;

/// How long discarding may take.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the client may pause while its request is discarded.
const DISCARD_PAUSE: Duration = Duration::from_secs(1);

/// The body of a request. When it is dropped early, the rest is read and discarded for clients that need that.
pub(super) struct Arriving {
    body: Body,
    /// `None` for a link, which has no deadline and whose memory the store limits.
    arrival: Option<Arrival>,
    /// Whether the client may send the whole request before it reads the answer.
    sends_first: bool,
    /// Set for the request of a client, until its end has arrived.
    received: Option<Received>,
    /// Holds back the end of a request that may be old.
    held_end: Option<BoxFuture<'static, ()>>,
}

/// How a request is limited while it arrives.
enum Arrival {
    Request(PartialRequest),
    Pipeline(PipelineMessages),
}

/// How far a request has arrived.
struct PartialRequest {
    held: Arc<Held>,
    /// Bytes that were counted before they arrived.
    announced: usize,
    /// The received part of the first gRPC message; `None` after it was passed on, and for plain HTTP.
    gathering: Option<Vec<u8>>,
    late: Deadline,
}

impl Arriving {
    /// Takes the body out of a request.
    pub(super) fn of(request: &mut Request<Body>) -> Self {
        // HTTP/2 can end a request early without closing the connection. With `Expect: 100-continue`, the client waits
        // for permission before it sends the body.
        let sends_first =
            request.version() < Version::HTTP_2 && !request.headers().contains_key(header::EXPECT);
        let body = std::mem::take(request.body_mut());
        Arriving { body, arrival: None, sends_first, received: None, held_end: None }
    }

    /// Makes the end of the request wait if there was an [interruption](super::catching_up) before it.
    pub(super) fn check_at_end(&mut self, received: Option<Received>) {
        self.received = received;
    }

    /// Follows how the messages of a pipe arrive.
    pub(super) fn upload(&mut self) -> Upload {
        let upload = Upload::default();
        let observer = upload.clone();
        self.body = Body::new(Observed::new(std::mem::take(&mut self.body), move |_| observer.grew()));
        upload
    }

    /// The number of bytes that the client has announced, but no more than the largest message. The service refuses
    /// larger ones itself.
    pub(super) fn announced(&self) -> usize {
        self.body.size_hint().lower().min(MAX_MESSAGE_BYTES as u64) as usize
    }

    /// Counts the body of this request in `held`, which already has the announced bytes, and sets its deadline.
    pub(super) fn limit_request<B>(&mut self, request: &Request<B>, held: Arc<Held>) {
        let gathering = is_grpc(request).then(Vec::new);
        let whole =
            PartialRequest { held, announced: self.announced(), gathering, late: Deadline::default() };
        self.arrival = Some(Arrival::Request(whole));
    }

    /// Counts each message of a pipeline in the same budget as `held` until it is complete, and sets its deadline.
    pub(super) fn limit_messages(&mut self, held: Arc<Held>) {
        self.arrival = Some(Arrival::Pipeline(PipelineMessages::new(held)));
    }
}

/// The header of a gRPC message: a byte of flags, and the length in four bytes.
const GRPC_HEADER_BYTES: usize = 5;

/// The length of the first gRPC message with its header, if it is complete. One that is too large counts as complete,
/// because it will be refused anyway.
fn first_message(bytes: &[u8]) -> Option<usize> {
    let (&[_, a, b, c, d], rest) = bytes.split_first_chunk()?;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    match length > MAX_MESSAGE_BYTES {
        true => Some(bytes.len()),
        false => (rest.len() >= length).then_some(GRPC_HEADER_BYTES + length),
    }
}

fn is_whole(message: &[u8]) -> bool {
    first_message(message).is_some()
}

/// The [deadline](crate::wire::arrival) of something that has to arrive.
#[derive(Default)]
struct Deadline {
    /// It starts when the node first has to wait for the client.
    timer: Option<Pin<Box<Sleep>>>,
    received: usize,
}

impl Deadline {
    fn receive(&mut self, bytes: usize) {
        self.timer.take_if(|_| renews_timeout(self.received, self.received + bytes));
        self.received += bytes;
    }

    /// Returns an error if the deadline has passed. Otherwise the task wakes up at the deadline.
    fn check(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(ARRIVAL)));
        std::task::ready!(timer.as_mut().poll(context));
        let mut refusal = status::unavailable(Late.to_string());
        refusal.set_source(Arc::new(Late));
        Poll::Ready(Some(Err(refusal)))
    }
}

/// The messages of a pipeline.
///
/// Complete messages are passed on without counting them. The store then takes memory for each request, or refuses that
/// request alone.
struct PipelineMessages {
    /// The budget of the pipeline.
    held: Arc<Held>,
    /// The received part of a message that is not complete.
    partial: Vec<u8>,
    /// The memory that is counted for `partial`.
    counted: Held,
    /// The bytes of `partial` that are not counted yet.
    uncounted: usize,
    /// Set while it waits for the memory of these.
    wanted: Option<Wanted>,
    late: Deadline,
}

impl PipelineMessages {
    fn new(held: Arc<Held>) -> Self {
        let counted = held.empty();
        PipelineMessages {
            held,
            partial: Vec::new(),
            counted,
            uncounted: 0,
            wanted: None,
            late: Deadline::default(),
        }
    }

    /// Takes in received bytes. Returns all messages that are complete now, if any.
    fn take_in(&mut self, mut data: Bytes) -> Option<Bytes> {
        if !self.partial.is_empty() {
            self.partial.extend_from_slice(&data);
            if !is_whole(&self.partial) {
                self.uncounted += data.len();
                self.late.receive(data.len());
                return None;
            }
            data = std::mem::take(&mut self.partial).into();
            self.counted = self.held.empty();
            self.late = Deadline::default();
        }
        let mut whole = 0;
        while let Some(length) = first_message(&data[whole..]) {
            whole += length;
        }
        self.partial = data.split_off(whole).to_vec();
        self.uncounted = self.partial.len();
        Some(data).filter(|data| !data.is_empty())
    }

    /// Counts the incomplete message. If there is not enough memory, waits until there is: the rest of the message then
    /// stays with the client.
    fn poll_counted(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.wanted.is_some() || self.counted.grow(self.uncounted).is_err() {
            let wanted = self.wanted.get_or_insert_with(|| self.counted.wait_for(self.uncounted));
            self.counted.merge(std::task::ready!(Pin::new(wanted).poll(context)));
            self.wanted = None;
            // The client could not send while the message waited.
            self.late = Deadline::default();
        }
        self.uncounted = 0;
        Poll::Ready(())
    }

    fn poll(
        &mut self,
        body: &mut Body,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if self.poll_counted(context).is_pending() {
                return self.late.check(context);
            }
            let frame = match Pin::new(&mut *body).poll_frame(context) {
                Poll::Pending if !self.partial.is_empty() => return self.late.check(context),
                Poll::Ready(Some(Ok(frame))) => frame,
                ended_or_pending => return ended_or_pending,
            };
            match frame.into_data().map(|data| self.take_in(data)) {
                Ok(Some(messages)) => return Poll::Ready(Some(Ok(Frame::data(messages)))),
                Ok(None) => {}
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }
}

impl PartialRequest {
    fn count(&mut self, bytes: usize) -> Result<(), Status> {
        self.late.receive(bytes);
        let known = bytes.min(self.announced);
        self.announced -= known;
        self.held.grow(bytes - known)
    }

    /// Takes in received bytes. Returns those that can be passed on now, if any.
    fn take_in(&mut self, data: Bytes) -> Option<Bytes> {
        let Some(gathered) = &mut self.gathering else { return Some(data) };
        let whole = if gathered.is_empty() && is_whole(&data) {
            data
        } else {
            gathered.extend_from_slice(&data);
            if !is_whole(gathered) {
                return None;
            }
            std::mem::take(gathered).into()
        };
        self.gathering = None;
        Some(whole)
    }

    /// The next part that can be passed on. The deadline applies until the client has ended the request. A complete
    /// message is not enough, because the service also waits for the end.
    fn poll(
        &mut self,
        body: &mut Body,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            match Pin::new(&mut *body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => {
                        if let Err(status) = self.count(data.len()) {
                            return Poll::Ready(Some(Err(status)));
                        }
                        if let Some(data) = self.take_in(data) {
                            return Poll::Ready(Some(Ok(Frame::data(data))));
                        }
                    }
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Poll::Ready(Some(Err(status))) => return Poll::Ready(Some(Err(status))),
                // The message is incomplete. It is passed on, so that the decoder refuses it.
                Poll::Ready(None) => {
                    let rest = self.gathering.take().filter(|rest| !rest.is_empty());
                    return Poll::Ready(rest.map(|rest| Ok(Frame::data(rest.into()))));
                }
                Poll::Pending => return self.late.check(context),
            }
        }
    }
}

impl HttpBody for Arriving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Arriving { body, arrival, sends_first, received, held_end } = &mut *self;
        if let Some(wait) = held_end {
            std::task::ready!(wait.poll_unpin(context));
            *held_end = None;
            return Poll::Ready(None);
        }
        let frame = match arrival {
            Some(Arrival::Request(whole)) => whole.poll(body, context),
            Some(Arrival::Pipeline(messages)) => messages.poll(body, context),
            None => Pin::new(body).poll_frame(context),
        };
        if !matches!(frame, Poll::Ready(None)) {
            return frame;
        }
        // After its end there is nothing to discard.
        *sends_first = false;
        let Some(old) = received.take().filter(Received::may_be_old) else { return frame };
        *held_end = Some(old.wait_for_cancellation().boxed());
        self.poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        let gathering = match &self.arrival {
            Some(Arrival::Request(whole)) => whole.gathering.as_ref(),
            _ => None,
        };
        self.body.is_end_stream() && gathering.is_none_or(Vec::is_empty)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Many HTTP/1 clients send the whole request before they read the answer. If the node closed the connection before
/// that, they would see a broken pipe and not the reason why the request was refused.
impl Drop for Arriving {
    fn drop(&mut self) {
        let rest = self.body.size_hint().exact();
        if self.sends_first
            && !self.body.is_end_stream()
            && rest.is_none_or(|rest| rest <= DISCARD_ANNOUNCED)
            && let Ok(runtime) = Handle::try_current()
        {
            let rest = discard(std::mem::take(&mut self.body), rest.unwrap_or(DISCARD_UNANNOUNCED));
            runtime.spawn(timeout(DISCARD_TIMEOUT, rest));
        }
    }
}

/// Reads a body to its end, or until it has more than so many bytes or the client pauses.
async fn discard(mut body: Body, most: u64) {
    let mut read = 0;
    while read <= most {
        let next = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let Ok(Some(Ok(frame))) = timeout(DISCARD_PAUSE, next).await else { return };
        read += frame.data_ref().map_or(0, |data| data.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::budget::Budget;
    use futures_util::StreamExt;

    fn arrival(budget: usize, announced: usize) -> PartialRequest {
        let held = Arc::new(Budget::new(budget).hold(announced).unwrap());
        PartialRequest { held, announced, gathering: Some(Vec::new()), late: Deadline::default() }
    }

    fn arriving(body: Body, request: PartialRequest) -> Arriving {
        let arrival = Some(Arrival::Request(request));
        Arriving { body, arrival, sends_first: false, received: None, held_end: None }
    }

    #[test]
    fn a_message_is_passed_on_when_it_is_complete() {
        let whole = Bytes::from_static(&[0, 0, 0, 0, 2, 7, 8]);
        assert_eq!(arrival(0, 0).take_in(whole.clone()), Some(whole.clone()));
        let mut drops = arrival(0, 0);
        for at in 0..6 {
            assert_eq!(drops.take_in(whole.slice(at..=at)), None);
        }
        let mut arriving = arriving(Body::empty(), drops);
        assert!(!arriving.is_end_stream(), "some bytes were not passed on yet");
        let Some(Arrival::Request(drops)) = &mut arriving.arrival else { unreachable!() };
        assert_eq!(drops.take_in(whole.slice(6..)), Some(whole));
        let next = Bytes::from_static(&[0]);
        assert_eq!(drops.take_in(next.clone()), Some(next), "of a stream only the first is gathered");
        let huge = Bytes::from_static(&[0, 255, 0, 0, 0]);
        assert_eq!(arrival(0, 0).take_in(huge.clone()), Some(huge), "it is refused at once");
    }

    #[test]
    fn a_pipeline_passes_on_complete_messages_and_counts_only_the_others() {
        let held = Arc::new(Budget::new(9).hold(0).unwrap());
        let mut messages = PipelineMessages::new(held.clone());
        let counted = |messages: &mut PipelineMessages| {
            messages.poll_counted(&mut Context::from_waker(std::task::Waker::noop())).is_ready()
        };
        let stream = Bytes::from_static(&[0, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 2, 3, 4]);
        assert_eq!(messages.take_in(stream.slice(..13)), Some(stream.slice(..11)), "two messages");
        assert!(counted(&mut messages));
        assert_eq!(messages.take_in(stream.slice(13..19)), None);
        assert!(counted(&mut messages));
        assert!(held.another(2).is_err(), "8 of 9 bytes are held");
        assert_eq!(messages.take_in(stream.slice(19..)), Some(stream.slice(11..)));
        held.another(9).unwrap();
    }

    proptest::proptest! {
        #[test]
        fn a_pipeline_passes_on_the_same_messages_however_they_are_split(
            lengths in proptest::collection::vec(0_u8..9, 1..9),
            pieces in proptest::collection::vec(1_usize..12, 1..9),
        ) {
            let message = |length: &u8| [&[0, 0, 0, 0, *length], &vec![*length; (*length).into()][..]].concat();
            let stream = Bytes::from(lengths.iter().flat_map(message).collect::<Vec<u8>>());
            let mut messages = PipelineMessages::new(Arc::new(Budget::new(1 << 10).hold(0).unwrap()));
            let (mut left, mut passed_on) = (stream.clone(), Vec::new());
            for piece in pieces.into_iter().cycle() {
                if left.is_empty() {
                    break;
                }
                let some = messages.take_in(left.split_to(piece.min(left.len()))).unwrap_or_default();
                let mut rest = &some[..];
                while let Some(length) = first_message(rest) {
                    rest = &rest[length..];
                }
                assert!(rest.is_empty(), "only complete messages are passed on");
                passed_on.extend_from_slice(&some);
            }
            assert_eq!(passed_on, stream);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_incomplete_message_of_a_pipeline_times_out() {
        let held = Arc::new(Budget::new(100).hold(0).unwrap());
        for (bytes, times_out) in [(&[0, 0, 0, 0, 1, 7][..], false), (&[0, 0, 0, 0, 2, 7], true)] {
            let mut messages = PipelineMessages::new(held.clone());
            let mut body = endless(bytes);
            let ended = std::future::poll_fn(|context| {
                loop {
                    match messages.poll(&mut body, context) {
                        Poll::Ready(Some(Ok(_message))) => {}
                        ended => return ended,
                    }
                }
            });
            assert_eq!(tokio::time::timeout(ARRIVAL * 2, ended).await.is_ok(), times_out);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_message_of_a_pipeline_waits_for_memory() {
        let budget = Budget::new(4);
        let others = budget.hold(2).unwrap();
        let mut messages = PipelineMessages::new(Arc::new(budget.hold(0).unwrap()));
        assert_eq!(messages.take_in(Bytes::from_static(&[0, 0, 0])), None);
        let mut counted = std::pin::pin!(std::future::poll_fn(|context| messages.poll_counted(context)));
        assert!(timeout(ARRIVAL, &mut counted).await.is_err());
        drop(others);
        timeout(ARRIVAL, counted).await.unwrap();
    }

    #[test]
    fn announced_bytes_are_counted_only_once() {
        let mut message = arrival(100, 60);
        message.count(50).unwrap();
        message.count(50).unwrap();
        assert!(message.count(1).is_err());
    }

    /// A body with some bytes that never ends.
    fn endless(bytes: &'static [u8]) -> Body {
        struct Endless(Option<Bytes>);

        impl HttpBody for Endless {
            type Data = Bytes;
            type Error = Status;

            fn poll_frame(
                mut self: Pin<&mut Self>,
                _: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
                self.0.take().map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(Frame::data(bytes)))))
            }
        }

        Body::new(Endless(Some(Bytes::from_static(bytes))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_has_time_while_large_parts_of_it_arrive() {
        for (bytes_per_second, arrives) in [(6_000, true), (5_000, false)] {
            let parts = futures_util::stream::iter(0..100).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok::<_, Status>(vec![0; bytes_per_second])
            });
            let body = Body::new(axum::body::Body::from_stream(parts));
            let request = PartialRequest { gathering: None, ..arrival(1 << 20, 0) };
            let arriving = axum::body::Body::new(arriving(body, request));
            assert_eq!(axum::body::to_bytes(arriving, usize::MAX).await.is_ok(), arrives);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_does_not_end_after_its_message_times_out() {
        let whole = &[0, 0, 0, 0, 2, 7, 8];
        let mut arriving = arriving(endless(whole), arrival(100, 0));
        let mut next = async || std::future::poll_fn(|cx| Pin::new(&mut arriving).poll_frame(cx)).await;
        assert_eq!(next().await.unwrap().unwrap().into_data().unwrap(), &whole[..]);
        assert!(next().now_or_never().is_none(), "the request has not ended");
        let late = tokio::time::timeout(ARRIVAL * 2, next()).await.expect("a deadline").unwrap().unwrap_err();
        assert!(status::nothing_done(&late), "{late}");
    }
}
