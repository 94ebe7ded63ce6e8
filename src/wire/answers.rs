//! The answering end of a [pipe](crate::wire::pipe).
//!
//! Each frame carries the answers that became ready while the previous one was being written, in any order. Frames of
//! small and of large answers alternate, so that a small answer waits for at most one frame of large ones.
//!
//! If the asking end does not read its answers, this node stops taking its questions. That limits the memory for unread
//! answers that no memory budget counts.

use crate::core::request::deadline::time_left;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::budget::Held;
use crate::wire::pipe::{FRAME_BYTES, FRAME_ITEMS, SMALL};
use crate::wire::store::{Answer, LinkResponse};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::Status;

/// A message with answers.
pub trait Frame: Message {
    /// An answer with its number.
    type Answer: Message + Debug;

    /// The size of unread answers at which no more questions are taken. Answers in a memory budget don't count.
    /// Questions that were taken before may still add to it.
    const MAX_UNREAD: usize;

    /// A frame of these answers, on a pipe of this age.
    fn of(answers: Vec<Self::Answer>, age_us: u64) -> Self;
}

impl Frame for LinkResponse {
    type Answer = Answer;

    // Many times the amount that is in transit at once.
    const MAX_UNREAD: usize = 16 << 20;

    fn of(answers: Vec<Answer>, age_us: u64) -> Self {
        LinkResponse { answers, age_us }
    }
}

/// Queues the answers to the questions of a pipe. Cheap to clone.
#[derive(Debug)]
pub struct Answering<F: Frame> {
    queue: mpsc::UnboundedSender<Ready<F>>,
    opened: Instant,
    unread: Arc<Unread>,
}

impl<F: Frame> Clone for Answering<F> {
    fn clone(&self) -> Self {
        Answering { queue: self.queue.clone(), opened: self.opened, unread: self.unread.clone() }
    }
}

/// An answer that waits to be written.
#[derive(Debug)]
struct Ready<F: Frame> {
    answer: F::Answer,
    size: usize,
    /// The memory budget of its question, which also counts the answer.
    held: Option<Held>,
}

/// Counts the answers that wait to be written and are in no memory budget.
#[derive(Debug, Default)]
struct Unread {
    bytes: AtomicUsize,
    /// Signals that `bytes` has fallen below [`Frame::MAX_UNREAD`].
    fell: Notify,
    /// The error with which the stream will end.
    failed: Mutex<Option<Status>>,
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
        if held.is_none() {
            self.unread.bytes.fetch_add(size, Ordering::AcqRel);
        }
        let _pipe_gone = self.queue.send(Ready { answer, size, held });
    }

    /// The time that is left for a write with this timeout and this `deadline_us`; `None` if it has arrived too late.
    pub fn time_left(&self, timeout: Duration, deadline_us: u64, arrived: Instant) -> Option<Duration> {
        let deadline = if deadline_us == 0 { Duration::MAX } else { Duration::from_micros(deadline_us) };
        time_left(timeout, deadline, arrived - self.opened)
    }

    /// Whether the asking end is gone.
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Ends the stream with this error after the last answer.
    pub fn fail(&self, status: Status) {
        *self.unread.failed.lock() = Some(status);
    }

    /// Waits until more questions may be taken. Returns `false` if the pipe is closed. Only one task may call it.
    pub async fn wait_for_capacity(&self) -> bool {
        while self.unread.bytes.load(Ordering::Acquire) > F::MAX_UNREAD {
            tokio::select! {
                () = self.unread.fell.notified() => {}
                () = self.queue.closed() => break,
            }
        }
        !self.queue.is_closed()
    }
}

/// The response stream of a pipe: each poll returns one frame of the answers that are ready.
#[derive(Debug)]
pub struct Answers<F: Frame> {
    queue: mpsc::UnboundedReceiver<Ready<F>>,
    taken: Vec<Ready<F>>,
    small: VecDeque<Ready<F>>,
    large: VecDeque<Ready<F>>,
    /// Whether the next frame has large answers.
    large_next: bool,
    opened: Instant,
    unread: Arc<Unread>,
}

impl<F: Frame> Answers<F> {
    /// Creates the queue and its stream.
    pub fn channel() -> (Answering<F>, Self) {
        let (sender, queue) = mpsc::unbounded_channel();
        let (opened, unread) = (Instant::now(), Arc::new(Unread::default()));
        let answers = Answers {
            queue,
            taken: Vec::new(),
            small: VecDeque::new(),
            large: VecDeque::new(),
            large_next: false,
            opened,
            unread: unread.clone(),
        };
        (Answering { queue: sender, opened, unread }, answers)
    }
}

impl<F: Frame> Unpin for Answers<F> {}

impl<F: Frame> Stream for Answers<F> {
    type Item = Result<F, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.small.is_empty() {
            let came = this.queue.poll_recv_many(context, &mut this.taken, FRAME_ITEMS);
            for ready in this.taken.drain(..) {
                let queue = if ready.size > SMALL { &mut this.large } else { &mut this.small };
                queue.push_back(ready);
            }
            if this.small.is_empty() && this.large.is_empty() {
                // The queue is empty, so this is either "pending" or the end.
                let failed = || this.unread.failed.lock().take();
                return came.map(|_none| failed().map(Err));
            }
        }
        let large = this.small.is_empty() || (this.large_next && !this.large.is_empty());
        this.large_next = !large;
        let queue = if large { &mut this.large } else { &mut this.small };
        let mut answers = Vec::with_capacity(queue.len());
        let (mut bytes, mut counted) = (0, 0);
        // The largest answers fill a message by themselves.
        let fits = |bytes, size| bytes == 0 || bytes + size < MAX_MESSAGE_BYTES - FRAME_BYTES;
        while bytes < FRAME_BYTES
            && queue.front().is_some_and(|next| fits(bytes, next.size))
            && let Some(Ready { answer, size, held }) = queue.pop_front()
        {
            bytes += size;
            counted += if held.is_none() { size } else { 0 };
            answers.push(answer);
        }
        let before = this.unread.bytes.fetch_sub(counted, Ordering::AcqRel);
        if before > F::MAX_UNREAD && before - counted <= F::MAX_UNREAD {
            this.unread.fell.notify_one();
        }
        Poll::Ready(Some(Ok(F::of(answers, this.opened.elapsed().as_micros() as u64))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::store::{Record, answer};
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
        let (sender, mut answers) = Answers::channel();
        sender.send(sized(0, FRAME_BYTES - 1000));
        sender.send(sized(1, MAX_MESSAGE_BYTES - 1000));
        assert_eq!([next(&mut answers), next(&mut answers)], [[0], [1]]);
    }

    #[test]
    fn small_answers_wait_for_one_large_one_at_most() {
        let (sender, mut answers) = Answers::channel();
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
    fn questions_wait_while_too_many_answers_are_unread() {
        let (sender, mut answers) = Answers::channel();
        while sender.wait_for_capacity().now_or_never().is_some() {
            sender.send(sized(0, 1 << 20));
        }
        assert!(sender.unread.bytes.load(Ordering::SeqCst) < LinkResponse::MAX_UNREAD + (2 << 20));
        let mut waiting = Box::pin(sender.wait_for_capacity());
        assert!(waiting.as_mut().now_or_never().is_none());
        next(&mut answers);
        next(&mut answers);
        assert_eq!(waiting.now_or_never(), Some(true));
        while answers.next().now_or_never().is_some() {}
        assert_eq!(sender.unread.bytes.load(Ordering::SeqCst), 0);
        drop(answers);
        assert_eq!(sender.wait_for_capacity().now_or_never(), Some(false));
    }
}
