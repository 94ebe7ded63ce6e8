//! Pipes: many questions and their answers on one gRPC stream.
//!
//! One end of a pipe asks, and the other end answers. Each question has a number, and its answer has the same one.
//! Answers may come in any order. Two protocols use pipes. A *pipeline* carries the requests of a client to a node. A
//! *link* carries the questions of one node to another. This module is the asking end; `wire::answers` is the other
//! one.
//!
//! A frame carries all questions that were queued while the previous frame was being written. At low load frames are
//! small, and nothing waits. At high load they are large, and share system calls.
//!
//! If the connection fails, the questions that were still queued were never sent, and may go to another node. Those
//! that were sent without an answer may have been carried out. [`Unanswered`] keeps the two apart, because only a
//! question that was never sent may be sent again as a new request. For the same reason, nothing is sent before the
//! other end has accepted the stream: a node that doesn't know the call, or has no capacity for it, has then carried
//! out nothing.
//!
//! nginx counts a whole stream as one request body, and cuts it at its limit. So behind nginx, a pipe ends before that
//! limit. It still delivers its answers, and the questions that were queued are sent again through a new one.
//!
//! Each frame of answers says how old the pipe is by the other end's clock. Requests name their
//! [deadlines](thrifty_core::request::deadline) in that clock.

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use thrifty_core::request::deadline::PeerClock;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status, Streaming};

/// The size at which a frame is closed. It is large enough for an efficient write, and small enough to be written
/// quickly.
pub const FRAME_BYTES: usize = 256 << 10;

/// A frame is also closed when it has this many questions or answers.
pub const FRAME_ITEMS: usize = 512;

/// Larger questions use a pipe of their own, and larger answers are sent in separate frames. So small ones never wait
/// behind them.
pub const SMALL: usize = thrifty_core::repeat::QUICK_BYTES;

/// The most questions in the queue of one pipe. The others are not sent.
const QUEUE: usize = 8192;

/// The most bytes of values in the queue of one pipe. It limits the memory that a hanging node can cost this process,
/// until the connection is found to be broken.
const QUEUE_BYTES: usize = 32 << 20;

/// The most questions that have no answer yet. It limits the memory that a hanging node can cost this
/// process.
const MAX_PENDING: usize = 65_536;

/// The most bytes of a pipe behind nginx, whose `client_max_body_size` is 1 MiB by default. The rest is for the numbers
/// and times of the last frame, and for cancellations.
const NGINX_BYTES: usize = 1_000_000;

/// What gRPC sends before each message.
const GRPC_PREFIX_BYTES: usize = 5;

/// A reading of the other end's clock that is this old shortens deadlines by 60 ms.
const OLD_READING: Duration = Duration::from_secs(60);

/// The number of an answer to no question. It says that the other end takes no more questions, and the pipe then ends
/// after the last answer.
pub const NO_MORE: u64 = u64::MAX;

/// A node sends this header when it accepts a pipe. It says that the node heeds the [windows](crate::store::Window) of
/// writes, so that no repeat takes effect twice.
pub const TAKES_WINDOWS: &str = "thrifty-windows";

/// Both ends of a link send this header. It has the newest [version](thrifty_core::ring::protocol) that they speak.
pub const PROTOCOL: &str = "thrifty-protocol";

/// Whether these headers come from a node, and not from the error page of a proxy before it.
pub fn is_grpc(headers: &MetadataMap) -> bool {
    headers.get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// The messages of a pipe.
pub trait Protocol: Send + 'static {
    /// A question, without its number.
    type Ask: Send;
    /// An answer, without its number.
    type Answer: Send;
    /// A frame of questions.
    type Questions: Message + 'static;
    /// A frame of answers.
    type Answers: Message;
    /// Says where an answer belongs that no task waits for, see [`Pipe::reporting_to`].
    type Tag: Send;

    /// Whether a frame can tell the other end which answers are no longer wanted.
    const CANCELS: bool;

    /// The size of a question's value. It counts towards the limits of the queue and of a frame.
    fn size(ask: &Self::Ask) -> usize;

    /// The fields `timeout_ms` and `deadline_us` of a question, if it has them. The pipe sets them when it sends it.
    fn times(ask: &mut Self::Ask) -> Option<(&mut u32, &mut u64)>;

    /// Whether the other end is recent enough, by the headers with which it has accepted the pipe. Otherwise it gets no
    /// question.
    fn is_supported(headers: &MetadataMap) -> bool;

    /// Makes a frame of questions and of the numbers of earlier ones that are cancelled.
    fn frame(questions: Vec<(u64, Self::Ask)>, cancelled: Vec<u64>) -> Self::Questions;

    /// The field `age_us` of a frame.
    fn age_us(frame: &Self::Answers) -> u64;

    /// The field `time_bound_ms` of a frame, if it has one.
    fn time_bound_ms(_: &Self::Answers) -> Option<u64> {
        None
    }

    /// The answers of a frame with their numbers. An answer of an unknown kind is `None`.
    fn answers(frame: Self::Answers) -> impl Iterator<Item = (u64, Option<Self::Answer>)>;
}

/// Why a question has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unanswered {
    /// The question was never sent, so nothing was done.
    #[error("the request was not sent")]
    NeverSent,
    /// The same, because the other end hangs, or the link is too narrow for the questions.
    #[error("the request was not sent, because too many others were waiting")]
    QueueFull,
    /// The same, but only because the pipe has reached a proxy's limit. A new pipe takes the question.
    #[error("the request was not sent, because its stream was full")]
    PipeFull,
    /// The same, because the other end is not [supported](Protocol::is_supported).
    #[error(
        "the request was not sent, because the node is older than 0.7.0: upgrade the ring to 0.7.0 first"
    )]
    TooOld,
    /// The connection failed after the question was sent, or the answer makes no sense. The question may have been
    /// carried out.
    #[error("the connection broke")]
    Lost,
}

/// The asking end of a pipe. When it is dropped, the pipe ends after the last answer.
pub struct Pipe<P: Protocol>(Arc<Shared<P>>);

/// The state of a pipe. Its owner shares it with the task that reads the answers, and with the request stream, which
/// the transport may keep for longer. `None` once the pipe has failed.
struct Shared<P: Protocol>(Mutex<Option<State<P>>>);

/// The state of a pipe that has not failed. Dropping it tells each caller whether its question was sent.
struct State<P: Protocol> {
    /// Sent first, even before the other end has accepted the pipe.
    hello: Option<P::Questions>,
    opened: Instant,
    /// The other end's clock, once that has accepted the pipe. Each end counts from when the pipe began there.
    clock: Option<PeerClock>,
    /// Behind nginx: the bytes of the frames that were sent.
    proxied_bytes: Option<usize>,
    /// Whether questions can still be sent.
    sends: bool,
    /// Questions that were not sent yet.
    queue: VecDeque<Queued<P>>,
    /// The size of the questions in the queue.
    queued_bytes: usize,
    /// The questions that have no answer yet, by number. Those in the queue are here, too.
    waiting: HashMap<u64, Asker<P>, BuildHasherDefault<Adjacent>>,
    /// The numbers of questions that were sent, and whose callers have given up since.
    cancelled: Vec<u64>,
    /// One question without a deadline that has no answer yet, and when it was queued.
    timed: Option<(u64, Duration)>,
    /// How long the last such one has waited.
    last_wait: Duration,
    /// The number of the next question.
    next: u64,
    /// Wakes the request stream, which waits for questions.
    waker: Option<Waker>,
    /// What came of tagged questions, until it is reported.
    outcomes: Outcomes<P>,
    report: Option<Report<P>>,
}

/// Puts runs of eight numbers next to each other in a table, because a frame adds or removes consecutive ones. Only this
/// end chooses the numbers, so it needs no secret. It hashes nothing but a `u64`.
#[derive(Default)]
struct Adjacent(u64);

impl Hasher for Adjacent {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.try_into().map_or(0, u64::from_ne_bytes);
    }

    /// A table finds the place by the lowest bits, and tells neighbours apart by the highest seven.
    fn finish(&self) -> u64 {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        let (run, at) = (self.0 / 8, self.0 % 8);
        (run.wrapping_mul(GOLDEN_RATIO) << 3) ^ at ^ (at << 57)
    }
}

/// What came of tagged questions.
pub type Outcomes<P> = Vec<(<P as Protocol>::Tag, Result<<P as Protocol>::Answer, Unanswered>)>;

/// See [`Pipe::reporting_to`].
type Report<P> = (Box<dyn Fn(Outcomes<P>) + Send>, Box<dyn Fn(u64) + Send>);

/// Where an answer goes.
enum Asker<P: Protocol> {
    Task(oneshot::Sender<Result<P::Answer, Unanswered>>),
    Tagged(P::Tag),
}

struct Queued<P: Protocol> {
    number: u64,
    ask: P::Ask,
    size: usize,
    /// The age of the pipe when it was queued.
    since: Duration,
}

impl<P: Protocol> Pipe<P> {
    /// Opens a pipe, driven by its own task. `call` starts the gRPC call with the request stream that it gets.
    pub fn open<F>(call: impl FnOnce(Frames<P>) -> F) -> Self
    where
        F: Future<Output = Result<Response<Streaming<P::Answers>>, Status>> + Send + 'static,
    {
        let (pipe, frames) = Self::new(None);
        tokio::spawn(run(pipe.0.clone(), call(frames)));
        pipe
    }

    fn new(hello: Option<P::Questions>) -> (Self, Frames<P>) {
        let shared = Arc::new(Shared(Mutex::new(Some(State {
            hello,
            opened: Instant::now(),
            clock: None,
            proxied_bytes: None,
            sends: true,
            queue: VecDeque::new(),
            queued_bytes: 0,
            waiting: HashMap::default(),
            cancelled: Vec::new(),
            timed: None,
            last_wait: Duration::ZERO,
            next: 0,
            waker: None,
            outcomes: Vec::new(),
            report: None,
        }))));
        (Pipe(shared.clone()), Frames(shared))
    }

    /// Opens a pipe for [tagged questions](PipePair::ask_all). `report` gets one outcome for each, those of one frame
    /// together. `hear_time` gets the [time](Protocol::time_bound_ms) of a frame before anybody gets its answers.
    /// Neither may use the pipe. The first message is `hello`.
    pub fn reporting_to<F>(
        report: impl Fn(Outcomes<P>) + Send + 'static,
        hear_time: impl Fn(u64) + Send + 'static,
        hello: P::Questions,
        call: impl FnOnce(Frames<P>) -> F,
    ) -> Self
    where
        F: Future<Output = Result<Response<Streaming<P::Answers>>, Status>> + Send + 'static,
    {
        let (pipe, frames) = Self::new(Some(hello));
        pipe.0.change(|state| state.report = Some((Box::new(report), Box::new(hear_time))));
        tokio::spawn(run(pipe.0.clone(), call(frames)));
        pipe
    }

    /// Whether new questions need another pipe.
    fn is_broken(&self) -> bool {
        !self.0.lock().as_ref().is_some_and(|state| state.sends)
    }

    /// Sends a question. If the queue is full, the other end hangs or is overloaded, and the question is not sent.
    pub fn ask(&self, ask: P::Ask) -> PendingAnswer<P> {
        let (reply, answer) = oneshot::channel();
        let mut number = 0;
        self.0.change(|state| number = state.put(ask, Asker::Task(reply), state.opened.elapsed()));
        PendingAnswer { shared: self.0.clone(), number, answer, ended: false }
    }
}

impl<P: Protocol> Drop for Pipe<P> {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl<P: Protocol> std::fmt::Debug for Pipe<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pipe").finish_non_exhaustive()
    }
}

impl<P: Protocol> Shared<P> {
    fn lock(&self) -> MutexGuard<'_, Option<State<P>>> {
        self.0.lock()
    }

    /// Changes the state, and wakes the request stream.
    fn change(&self, change: impl FnOnce(&mut State<P>)) {
        let waker = self.lock().as_mut().and_then(|state| {
            change(state);
            state.report();
            state.waker.take()
        });
        waker.into_iter().for_each(Waker::wake);
    }

    fn answered(&self, frame: P::Answers) {
        let mut no_more = false;
        if let Some(state) = self.lock().as_mut() {
            state.read_clock(P::age_us(&frame));
            if let Some((_, hear_time)) = &state.report {
                P::time_bound_ms(&frame).into_iter().for_each(hear_time);
                state.outcomes.reserve(state.waiting.len().min(FRAME_ITEMS));
            }
            for (number, answer) in P::answers(frame) {
                no_more |= number == NO_MORE;
                // An unknown kind of answer still shows that the question was received.
                state.tell(number, answer.ok_or(Unanswered::Lost));
            }
            if let Some((_, since)) = state.timed.take_if(|(number, _)| !state.waiting.contains_key(number)) {
                state.last_wait = state.clock.map_or(since, |clock| clock.heard).saturating_sub(since);
            }
            state.report();
        }
        if no_more {
            self.end();
        }
    }

    /// Takes no more questions. The request stream ends after those in the queue.
    fn end(&self) {
        self.change(|state| state.sends = false);
    }

    /// Ends the pipe after the connection failed. Nothing more is sent, even if the transport asks for more.
    fn close(&self) {
        let state = self.lock().take();
        if let Some(waker) = state.and_then(|mut state| state.waker.take()) {
            waker.wake();
        }
    }
}

impl<P: Protocol> State<P> {
    /// Queues a question, and returns its number. If there are too many, it is never sent.
    fn put(&mut self, ask: P::Ask, asker: Asker<P>, since: Duration) -> u64 {
        let (number, size) = (self.next, P::size(&ask));
        let full = self.queue.len() >= QUEUE || self.queued_bytes + size > QUEUE_BYTES;
        let takes_more = self.sends && self.waiting.len() < MAX_PENDING;
        self.waiting.insert(number, asker);
        self.next += 1;
        if takes_more && !full {
            self.queue.push_back(Queued { number, ask, size, since });
            self.queued_bytes += size;
        } else {
            let why = if takes_more { Unanswered::QueueFull } else { Unanswered::NeverSent };
            self.tell(number, Err(why));
        }
        number
    }

    fn tell(&mut self, number: u64, outcome: Result<P::Answer, Unanswered>) {
        match self.waiting.remove(&number) {
            Some(Asker::Task(task)) => _ = task.send(outcome),
            Some(Asker::Tagged(tag)) => self.outcomes.push((tag, outcome)),
            None => {}
        }
    }

    fn wait(&self) -> Option<Duration> {
        let so_far =
            self.timed.map_or(Duration::ZERO, |(_, since)| self.opened.elapsed().saturating_sub(since));
        (!self.waiting.is_empty()).then(|| so_far.max(self.last_wait))
    }

    fn is_queued(&self, number: u64) -> bool {
        self.queue.binary_search_by_key(&number, |queued| queued.number).is_ok()
    }

    fn report(&mut self) {
        if let Some((report, _)) = self.report.as_ref().filter(|_| !self.outcomes.is_empty()) {
            report(std::mem::take(&mut self.outcomes));
        }
    }

    /// Sends no more questions, not even those in the queue.
    fn stop_sending(&mut self, why: Unanswered) {
        (self.sends, self.queued_bytes) = (false, 0);
        while let Some(queued) = self.queue.pop_front() {
            self.tell(queued.number, Err(why));
        }
        self.report();
    }

    /// The other end has accepted the pipe. A node sends no header `server`.
    fn accepted(&mut self, headers: MetadataMap) {
        if !P::is_supported(&headers) {
            let why = if is_grpc(&headers) { Unanswered::TooOld } else { Unanswered::NeverSent };
            return self.stop_sending(why);
        }
        let server = headers.get("server").and_then(|name| name.to_str().ok()).unwrap_or_default();
        self.proxied_bytes = (server.contains("nginx") || server.contains("openresty")).then_some(0);
        self.read_clock(0);
    }

    /// Whether the next question would pass the limit of nginx, after this part of a frame. The first one never does.
    fn is_full_after(&self, bytes: usize) -> bool {
        let next = self.proxied_bytes.zip(self.queue.front());
        next.is_some_and(|(sent, next)| sent + bytes > 0 && sent + bytes + next.size > NGINX_BYTES)
    }

    fn read_clock(&mut self, age_us: u64) {
        self.clock = Some(PeerClock { shown: Duration::from_micros(age_us), heard: self.opened.elapsed() });
    }

    /// Subtracts the time that a question has waited in the queue from its timeout, and sets its deadline. Returns
    /// `false` if no time is left: its caller no longer waits for the answer.
    fn schedule(ask: &mut P::Ask, clock: PeerClock, since: Duration, now: Duration) -> bool {
        let Some((timeout_ms, deadline_us)) = P::times(ask) else { return true };
        let deadline = clock.deadline(since, Duration::from_millis((*timeout_ms).into()));
        *deadline_us = u64::try_from(deadline.as_micros()).unwrap_or(u64::MAX);
        *timeout_ms = timeout_ms
            .saturating_sub(u32::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u32::MAX));
        *timeout_ms > 0
    }

    /// The next frame of queued questions. `None` if there will be no more.
    fn frame(&mut self, context: &Context<'_>) -> Poll<Option<P::Questions>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(hello));
        }
        if self.is_full_after(0) {
            self.stop_sending(Unanswered::PipeFull);
        }
        let idle = self.queue.is_empty() && self.cancelled.is_empty();
        if idle && !self.sends {
            return Poll::Ready(None);
        }
        let Some(clock) = self.clock.filter(|_| !idle) else {
            self.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        let now = self.opened.elapsed();
        let mut questions = Vec::with_capacity(self.queue.len().min(FRAME_ITEMS));
        let mut bytes = 0;
        while bytes < FRAME_BYTES
            && questions.len() < FRAME_ITEMS
            && !self.is_full_after(bytes)
            && let Some(Queued { number, mut ask, size, since }) = self.queue.pop_front()
        {
            self.queued_bytes -= size;
            // The caller may have given up, or its time may have run out while this process was suspended.
            if self.waiting.contains_key(&number) && Self::schedule(&mut ask, clock, since, now) {
                if self.timed.is_none() && P::times(&mut ask).is_none() {
                    self.timed = Some((number, since));
                }
                questions.push((number, ask));
                bytes += size;
            } else {
                self.tell(number, Err(Unanswered::NeverSent));
            }
        }
        self.report();
        let cancelled = self.cancelled.len().min(FRAME_ITEMS);
        let frame = P::frame(questions, self.cancelled.drain(..cancelled).collect());
        self.proxied_bytes = self.proxied_bytes.map(|sent| sent + GRPC_PREFIX_BYTES + frame.encoded_len());
        Poll::Ready(Some(frame))
    }
}

impl<P: Protocol> Drop for State<P> {
    fn drop(&mut self) {
        self.stop_sending(Unanswered::NeverSent);
        let mut sent = Vec::from_iter(self.waiting.keys().copied());
        sent.sort_unstable();
        sent.into_iter().for_each(|number| self.tell(number, Err(Unanswered::Lost)));
        self.report();
    }
}

/// Two pipes to the same process: one for small questions, and one for large ones. So small ones never wait behind
/// large ones.
#[derive(Debug)]
pub struct PipePair<P: Protocol> {
    small: Option<Pipe<P>>,
    large: Option<Pipe<P>>,
}

impl<P: Protocol> Default for PipePair<P> {
    fn default() -> Self {
        PipePair { small: None, large: None }
    }
}

impl<P: Protocol> PipePair<P> {
    /// Sends a question. If the pipe for its size is missing or broken, `open` opens a new one.
    pub fn ask(&mut self, ask: P::Ask, open: impl FnOnce() -> Pipe<P>) -> PendingAnswer<P> {
        self.pipe(P::size(&ask) > SMALL, open).ask(ask)
    }

    /// Sends questions with their tags. Returns the tags of those that no pipe took, because it has just failed.
    pub fn ask_all(
        &mut self,
        asks: impl IntoIterator<Item = (P::Tag, P::Ask)>,
        open: impl Fn() -> Pipe<P>,
    ) -> Vec<P::Tag> {
        let (mut asks, mut unsent) = (asks.into_iter().peekable(), Vec::new());
        while let Some((_, first)) = asks.peek() {
            let is_large = P::size(first) > SMALL;
            let mut alike =
                std::iter::from_fn(|| asks.next_if(|(_, ask)| (P::size(ask) > SMALL) == is_large));
            self.pipe(is_large, &open).0.change(|state| {
                let now = state.opened.elapsed();
                for (tag, ask) in &mut alike {
                    state.put(ask, Asker::Tagged(tag), now);
                }
            });
            unsent.extend(alike.map(|(tag, _)| tag));
        }
        unsent
    }

    /// Sends a question on each pipe that has long been idle, because its answer has a new reading of the other end's
    /// clock.
    pub fn refresh_clocks(&self, ask: impl Fn() -> P::Ask) {
        for pipe in self.small.iter().chain(&self.large) {
            pipe.0.change(|state| {
                let now = state.opened.elapsed();
                if state.waiting.is_empty() && state.clock.is_some_and(|it| it.heard + OLD_READING <= now) {
                    state.put(ask(), Asker::Task(oneshot::channel().0), now);
                }
            });
        }
    }

    /// How long questions without a deadline wait for their answers now; zero if no question waits.
    pub fn wait(&self) -> Duration {
        let wait = |pipe: &Pipe<P>| pipe.0.lock().as_ref().and_then(State::wait);
        self.small.iter().chain(&self.large).filter_map(wait).max().unwrap_or_default()
    }

    fn pipe(&mut self, is_large: bool, open: impl FnOnce() -> Pipe<P>) -> &Pipe<P> {
        let pipe = if is_large { &mut self.large } else { &mut self.small };
        pipe.take_if(|pipe| pipe.is_broken());
        pipe.get_or_insert_with(open)
    }
}

/// Drives a pipe until the call ends.
async fn run<P: Protocol>(
    shared: Arc<Shared<P>>,
    call: impl Future<Output = Result<Response<Streaming<P::Answers>>, Status>>,
) {
    let outcome = async {
        let (headers, mut answers, _) = call.await?.into_parts();
        shared.change(|state| state.accepted(headers));
        while let Some(frame) = answers.message().await? {
            shared.answered(frame);
        }
        Ok::<(), Status>(())
    };
    if let Err(status) = outcome.await {
        tracing::debug!(target: "thrifty::wire::pipe", %status, "a pipe ended");
    }
    shared.close();
}

/// The request stream of a pipe: each poll returns one frame of the queued questions.
pub struct Frames<P: Protocol>(Arc<Shared<P>>);

impl<P: Protocol> Stream for Frames<P> {
    type Item = P::Questions;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<P::Questions>> {
        match self.0.lock().as_mut() {
            Some(state) => state.frame(context),
            None => Poll::Ready(None),
        }
    }
}

impl<P: Protocol> Drop for Frames<P> {
    fn drop(&mut self) {
        // Answers to questions that were sent may still arrive.
        if let Some(state) = self.0.lock().as_mut() {
            state.stop_sending(Unanswered::NeverSent);
        }
    }
}

/// The answer to a question, when it arrives. Dropping this earlier cancels the question, if the protocol can do that.
pub struct PendingAnswer<P: Protocol> {
    shared: Arc<Shared<P>>,
    number: u64,
    answer: oneshot::Receiver<Result<P::Answer, Unanswered>>,
    ended: bool,
}

impl<P: Protocol> PendingAnswer<P> {
    /// Whether the question waits in the queue and was not sent yet.
    pub fn is_queued(&self) -> bool {
        self.shared.lock().as_ref().is_some_and(|state| state.is_queued(self.number))
    }
}

impl<P: Protocol> Future for PendingAnswer<P> {
    type Output = Result<P::Answer, Unanswered>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = std::task::ready!(Pin::new(&mut self.answer).poll(context));
        self.ended = true;
        Poll::Ready(answer.unwrap_or(Err(Unanswered::NeverSent)))
    }
}

impl<P: Protocol> Drop for PendingAnswer<P> {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        // A question that is still queued is skipped, because its caller is gone.
        self.shared.change(|state| {
            if state.waiting.remove(&self.number).is_some() && P::CANCELS && !state.is_queued(self.number) {
                state.cancelled.push(self.number);
            }
        });
    }
}

impl<P: Protocol> std::fmt::Debug for PendingAnswer<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PendingAnswer").field("number", &self.number).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
