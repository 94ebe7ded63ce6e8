//! The answering end of a [pipe](crate::pipe).
//!
//! Each frame carries the answers that became ready while the previous one was being written, in any order. Frames of
//! small and of large answers alternate, so that a small answer waits for at most one frame of large ones.
//!
//! While a large question arrives, empty frames show its [progress](crate::progress).
//!
//! If the asking end does not read its answers, this node stops taking its questions. That limits the memory for unread
//! answers that no memory budget counts.

use crate::MAX_MESSAGE_BYTES;
use crate::budget::Held;
use crate::pipe::{FRAME_BYTES, FRAME_ITEMS, SMALL};
use crate::store::{Answer, LinkResponse, PipelineResponse, PipelinedResponse};
use crate::upload::Upload;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use thrifty_core::request::deadline::time_left;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::{Status, Streaming};

/// A buffer for [flat answers](Answering::send_flat) begins with this capacity, which is enough for most frames.
const USUAL_FLAT_BYTES: usize = 4 << 10;

/// A message with answers.
pub trait Frame: Message {
    /// An answer with its number.
    type Answer: Message + Debug;

    /// The size of unread answers at which no more questions are taken. Answers in a memory budget don't count.
    /// Questions that were taken before may still add to it.
    const MAX_UNREAD: usize;

    /// A frame of these answers and of [flat ones](Answering::send_flat), on a pipe of this age.
    fn of(answers: Vec<Self::Answer>, flat: Bytes, age_us: u64) -> Self;
}

impl Frame for PipelineResponse {
    type Answer = PipelinedResponse;

    // Only refusals are in no budget.
    const MAX_UNREAD: usize = 1 << 20;

    fn of(responses: Vec<PipelinedResponse>, _only_for_links: Bytes, age_us: u64) -> Self {
        PipelineResponse { responses, age_us }
    }
}

impl Frame for LinkResponse {
    type Answer = Answer;

    // Many times the amount that is in transit at once.
    const MAX_UNREAD: usize = 16 << 20;

    fn of(answers: Vec<Answer>, flat: Bytes, age_us: u64) -> Self {
        LinkResponse { answers, age_us, flat, time_bound_ms: 0 }
    }
}

/// What both halves share.
#[derive(Debug)]
struct Shared<F: Frame> {
    queue: Mutex<Queue<F>>,
    opened: Instant,
    upload: Upload,
    /// Whether the stream was dropped.
    is_closed: AtomicBool,
    /// Signals that, or that the unread answers have fallen below [`Frame::MAX_UNREAD`].
    has_capacity: Notify,
}

/// The answers that wait to be written.
#[derive(Debug)]
struct Queue<F: Frame> {
    small: VecDeque<Ready<F>>,
    large: VecDeque<Ready<F>>,
    /// Each frame of small answers takes one of these. The last one still grows.
    flat: VecDeque<Vec<u8>>,
    /// The size of the answers that are in no memory budget.
    unread: usize,
    /// Whether no more answers will come.
    has_ended: bool,
    /// The error with which the stream will end.
    failed: Option<Status>,
    waker: Option<Waker>,
}

impl<F: Frame> Default for Queue<F> {
    fn default() -> Self {
        let (small, large, flat, unread, has_ended, failed, waker) = Default::default();
        Queue { small, large, flat, unread, has_ended, failed, waker }
    }
}

#[derive(Debug)]
struct Ready<F: Frame> {
    answer: F::Answer,
    size: usize,
    /// The memory budget of its question, which also counts the answer.
    held: Option<Held>,
}

impl<F: Frame> Shared<F> {
    /// Changes the queue and wakes the stream, unless that is gone.
    fn change(&self, change: impl FnOnce(&mut Queue<F>)) {
        let mut queue = self.queue.lock();
        if !self.is_closed.load(Ordering::Acquire) {
            change(&mut queue);
            let waker = queue.waker.take();
            drop(queue);
            waker.into_iter().for_each(Waker::wake);
        }
    }
}

/// Queues the answers to the questions of a pipe. Cheap to clone. The stream ends when the last clone is dropped.
#[derive(Debug)]
pub struct Answering<F: Frame>(Arc<Sender<F>>);

#[derive(Debug)]
struct Sender<F: Frame> {
    shared: Arc<Shared<F>>,
}

impl<F: Frame> Clone for Answering<F> {
    fn clone(&self) -> Self {
        Answering(self.0.clone())
    }
}

impl<F: Frame> Drop for Sender<F> {
    fn drop(&mut self) {
        self.shared.change(|queue| queue.has_ended = true);
    }
}

impl<F: Frame> Answering<F> {
    /// Queues an answer. It never waits, because [`Answering::wait_for_capacity`] has limited the questions.
    pub fn send(&self, answer: F::Answer) {
        self.send_held(answer, None);
    }

    /// Queues an answer, and keeps this part of a memory budget until the answer is written.
    pub fn send_held(&self, answer: F::Answer, held: Option<Held>) {
        // Empty answers take memory, too.
        let size = answer.encoded_len() + size_of::<F::Answer>();
        self.0.shared.change(|queue| {
            queue.unread += if held.is_none() { size } else { 0 };
            if size > SMALL { &mut queue.large } else { &mut queue.small }.push_back(Ready {
                answer,
                size,
                held,
            });
        });
    }

    /// The time that is left for a write with this timeout and this `deadline_us`; `None` if it has arrived too late.
    pub fn time_left(&self, timeout: Duration, deadline_us: u64, arrived: Instant) -> Option<Duration> {
        let deadline = if deadline_us == 0 { Duration::MAX } else { Duration::from_micros(deadline_us) };
        time_left(timeout, deadline, arrived - self.0.shared.opened)
    }

    /// Whether the asking end is gone.
    pub fn is_closed(&self) -> bool {
        self.0.shared.is_closed.load(Ordering::Acquire)
    }

    /// Ends the stream with this error after the last answer.
    pub fn fail(&self, status: Status) {
        self.0.shared.queue.lock().failed = Some(status);
    }

    /// The next frame of questions, once more may be taken; `None` at the end of the pipe.
    pub async fn next<Q>(&self, frames: &mut Streaming<Q>) -> Result<Option<Q>, Status> {
        let frame = if self.wait_for_capacity().await { frames.message().await } else { Ok(None) };
        self.0.shared.upload.completed();
        frame
    }

    /// Waits until more questions may be taken. Returns `false` if the pipe is closed. Only one task may call it.
    pub async fn wait_for_capacity(&self) -> bool {
        while self.0.shared.queue.lock().unread > F::MAX_UNREAD {
            self.0.shared.has_capacity.notified().await;
        }
        !self.is_closed()
    }
}

impl Answering<LinkResponse> {
    /// Queues a small answer that `write` appends to a buffer. So it needs no message of its own.
    pub fn send_flat(&self, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.shared.change(|queue| {
            if queue.flat.back().is_none_or(|last| last.len() >= FRAME_BYTES) {
                queue.flat.push_back(Vec::with_capacity(USUAL_FLAT_BYTES));
            }
            let Some(last) = queue.flat.back_mut() else { return };
            let before = last.len();
            write(last);
            queue.unread += last.len() - before;
        });
    }
}

/// The response stream of a pipe: each poll returns one frame of the answers that are ready.
#[derive(Debug)]
pub struct Answers<F: Frame> {
    shared: Arc<Shared<F>>,
    /// Whether the next frame has large answers.
    large_next: bool,
}

impl<F: Frame> Answers<F> {
    /// Creates the queue and its stream for the pipe with this upload.
    pub fn channel(upload: Upload) -> (Answering<F>, Self) {
        let (queue, is_closed, has_capacity) = Default::default();
        let shared = Arc::new(Shared { queue, opened: Instant::now(), upload, is_closed, has_capacity });
        (Answering(Arc::new(Sender { shared: shared.clone() })), Answers { shared, large_next: false })
    }
}

impl<F: Frame> Drop for Answers<F> {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Release);
        *self.shared.queue.lock() = Queue::default();
        self.shared.has_capacity.notify_one();
    }
}

impl<F: Frame> Stream for Answers<F> {
    type Item = Result<F, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Answers { shared, large_next } = self.get_mut();
        let queue = &mut *shared.queue.lock();
        let has_small = !queue.small.is_empty() || !queue.flat.is_empty();
        if !has_small && queue.large.is_empty() {
            if queue.has_ended {
                return Poll::Ready(queue.failed.take().map(Err));
            }
            if !shared.upload.takes_sign(context) {
                queue.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        let large = !has_small || (*large_next && !queue.large.is_empty());
        *large_next = !large;
        let (ready, flat) = match large {
            true => (&mut queue.large, Vec::new()),
            false => (&mut queue.small, queue.flat.pop_front().unwrap_or_default()),
        };
        let mut answers = Vec::with_capacity(ready.len().min(FRAME_ITEMS));
        let (mut bytes, mut counted) = (0, flat.len());
        // The largest answers fill a message by themselves.
        let fits = |bytes, size| bytes == 0 || bytes + size < MAX_MESSAGE_BYTES - FRAME_BYTES;
        while bytes < FRAME_BYTES
            && answers.len() < FRAME_ITEMS
            && ready.front().is_some_and(|next| fits(bytes, next.size))
            && let Some(Ready { answer, size, held }) = ready.pop_front()
        {
            bytes += size;
            counted += if held.is_none() { size } else { 0 };
            answers.push(answer);
        }
        if queue.unread > F::MAX_UNREAD && queue.unread - counted <= F::MAX_UNREAD {
            shared.has_capacity.notify_one();
        }
        queue.unread -= counted;
        Poll::Ready(Some(Ok(F::of(answers, flat.into(), shared.opened.elapsed().as_micros() as u64))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Record, answer};
    use futures_util::{FutureExt, StreamExt};

    fn sized(number: u64, size: usize) -> Answer {
        let record = Record { value: Some(vec![0; size].into()), ..Record::default() };
        Answer { number, answer: Some(answer::Answer::Record(record)) }
    }

    fn next(answers: &mut Answers<LinkResponse>) -> Vec<u64> {
        let frame = answers.next().now_or_never().unwrap().unwrap().unwrap();
        frame.answers.iter().map(|answer| answer.number).collect()
    }

    #[test]
    fn an_answer_that_fills_a_message_goes_alone() {
        let (sender, mut answers) = Answers::channel(Upload::default());
        sender.send(sized(0, FRAME_BYTES - 1000));
        sender.send(sized(1, MAX_MESSAGE_BYTES - 1000));
        assert_eq!([next(&mut answers), next(&mut answers)], [[0], [1]]);
    }

    #[test]
    fn small_answers_wait_for_one_large_one_at_most() {
        let (sender, mut answers) = Answers::channel(Upload::default());
        for number in 0..3 {
            sender.send(sized(number, 1 << 20));
        }
        sender.send(sized(3, 10));
        assert_eq!(next(&mut answers), [3]);
        sender.send(sized(4, 10));
        assert_eq!(next(&mut answers), [0]);
        assert_eq!(next(&mut answers), [4]);
        assert_eq!(next(&mut answers), [1]);
        assert_eq!(next(&mut answers), [2]);
        drop(sender);
        assert!(answers.next().now_or_never().unwrap().is_none());
    }

    #[test]
    fn flat_answers_share_frames_of_a_limited_size_and_count_as_unread() {
        let (sender, mut answers) = Answers::channel(Upload::default());
        let mut sent = 0;
        while sender.wait_for_capacity().now_or_never().is_some() {
            sender.send_flat(|flat| flat.extend([7; 1000]));
            sent += 1000;
        }
        sender.send(sized(0, 1 << 20));
        drop(sender);
        let frames: Vec<_> = answers.by_ref().map(Result::unwrap).collect().now_or_never().unwrap();
        assert_eq!(frames[1].answers.len(), 1, "the large answer has its turn");
        assert!(frames.iter().all(|frame| frame.flat.len() < FRAME_BYTES + 1000));
        assert_eq!(frames.iter().map(|frame| frame.flat.len()).sum::<usize>(), sent);
        assert_eq!(answers.shared.queue.lock().unread, 0);
    }

    #[test]
    fn a_stream_that_is_dropped_ends_the_wait_for_capacity() {
        let (sender, answers) = Answers::<LinkResponse>::channel(Upload::default());
        sender.send(sized(0, LinkResponse::MAX_UNREAD));
        let mut waiting = Box::pin(sender.wait_for_capacity());
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(answers);
        assert_eq!(waiting.now_or_never(), Some(false));
    }

    #[test]
    fn questions_wait_while_too_many_answers_are_unread() {
        let (sender, mut answers) = Answers::channel(Upload::default());
        while sender.wait_for_capacity().now_or_never().is_some() {
            sender.send(sized(0, 1 << 20));
        }
        assert!(answers.shared.queue.lock().unread < LinkResponse::MAX_UNREAD + (2 << 20));
        let mut waiting = Box::pin(sender.wait_for_capacity());
        assert!(waiting.as_mut().now_or_never().is_none());
        next(&mut answers);
        next(&mut answers);
        assert_eq!(waiting.now_or_never(), Some(true));
        while answers.next().now_or_never().is_some() {}
        assert_eq!(answers.shared.queue.lock().unread, 0);
        drop(answers);
        assert_eq!(sender.wait_for_capacity().now_or_never(), Some(false));
    }
}
