//! After an [interruption](crate::core::interruption), a request of HTTP or gRPC begins only if its client still waits.
//!
//! A client that gives up closes its connection or resets its stream. That arrives *behind* its request, and the network
//! may deliver both long after the interruption. So an older connection is *behind* until its next bytes have come, and
//! it has read all that follows them. Until then, two rules hold:
//!
//! - The connection holds these bytes back for a moment, and reads ahead. If it ends then, the server never gets them.
//! - A request waits a moment before it begins, and again at the end of its body. The server drops it meanwhile if its
//!   client has gone.
//!
//! Unlike those of Redis, these connections stay open: a closed one would make the outcome of its writes unknown.

use crate::location::interruptions::{ClientCount, Period};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};
use tonic::codegen::http::Version;

/// The time in which the sign that a client has gone follows its request. TCP may need a round trip for that.
const GONE_BY: Duration = Duration::from_millis(50);

/// A connection reads no further ahead when it holds so many bytes. They count against no budget.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// The size of each of these reads. Most requests are smaller.
const READ_BYTES: usize = 1 << 10;

/// How far a connection has caught up, for its requests. Cheap to clone.
#[derive(Clone)]
pub(super) struct Progress(Arc<Shared>);

struct Shared {
    began_in: Period,
    /// The number of the last period in which it has caught up.
    caught_up_in: AtomicU64,
    /// Whether it is behind, and its next bytes have come.
    is_reading: AtomicBool,
    /// `None` once it has shown that it comes from a node.
    client: Mutex<Option<ClientCount>>,
}

impl Progress {
    /// That of a connection which began in this period.
    pub(super) fn new(began_in: Period) -> Self {
        Progress(Arc::new(Shared {
            caught_up_in: AtomicU64::new(began_in.number),
            is_reading: AtomicBool::new(false),
            client: Mutex::new(Some(began_in.interruptions.count_client())),
            began_in,
        }))
    }

    /// The period in which the connection began.
    #[cfg(feature = "store")]
    pub(super) fn began_in(&self) -> &Period {
        &self.0.began_in
    }

    /// Notes that the connection comes from another node.
    pub(super) fn stop_counting_as_client(&self) {
        *self.0.client.lock() = None;
    }

    /// Notes that a request begins to arrive.
    pub(super) fn receive(&self, version: Version) -> Received {
        let period = self.0.caught_up_in.load(Ordering::Acquire);
        Received { progress: self.clone(), period, is_multiplexed: version >= Version::HTTP_2 }
    }

    fn period_number(&self) -> u64 {
        self.0.began_in.interruptions.period_number()
    }
}

/// When a request began to arrive.
#[derive(Clone)]
pub(super) struct Received {
    progress: Progress,
    /// It was not sent before the period with this number.
    period: u64,
    is_multiplexed: bool,
}

impl Received {
    /// Whether it may have been sent before an interruption.
    pub(super) fn may_be_old(&self) -> bool {
        self.progress.period_number() != self.period
    }

    /// Waits until the server has dropped the request, if its client has gone.
    pub(super) async fn wait_for_cancellation(self) {
        sleep(GONE_BY).await;
        // HTTP/1 reads no further while a request waits, except to look for the end of the connection.
        while self.is_multiplexed && self.progress.0.is_reading.load(Ordering::Acquire) {
            sleep(GONE_BY).await;
        }
        // The server polls a request before it looks whether its stream was reset.
        tokio::task::yield_now().await;
    }
}

/// Follows the reads of a connection.
pub(super) struct CatchingUp {
    progress: Progress,
    /// Set from its first bytes after an interruption until it has caught up.
    reading: Option<Box<Reading>>,
}

struct Reading {
    /// The number of the period in which these bytes came.
    period: u64,
    /// The bytes that the server has not got yet.
    held: Vec<u8>,
    /// Until when they are held. After that, the earliest time at which the connection has caught up.
    timer: Pin<Box<Sleep>>,
}

impl CatchingUp {
    pub(super) fn new(progress: Progress) -> Self {
        CatchingUp { progress, reading: None }
    }

    /// Reads from the stream. What doesn't fit into the buffer goes to `rest`, which has to be empty.
    pub(super) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        rest: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        if let Some(reading) = self.reading.as_mut().filter(|reading| !reading.held.is_empty()) {
            *rest = ready!(reading.poll_release(stream, context))?;
            buffer.put_slice(&rest.split_to(rest.len().min(buffer.remaining())));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        if Pin::new(&mut *stream).poll_read(context, buffer)?.is_pending() {
            self.note_all_read(context);
            return Poll::Pending;
        }
        let period = self.progress.period_number();
        if buffer.filled().len() == before || !self.are_first_bytes_of(period) {
            return Poll::Ready(Ok(()));
        }
        let held = buffer.filled()[before..].to_vec();
        buffer.set_filled(before);
        self.reading = Some(Box::new(Reading { period, held, timer: Box::pin(sleep(GONE_BY)) }));
        self.progress.0.is_reading.store(true, Ordering::Release);
        self.poll_read(stream, context, buffer, rest)
    }

    /// Whether bytes that arrive in this period are the first of a client since an interruption.
    fn are_first_bytes_of(&self, period: u64) -> bool {
        period != self.progress.0.caught_up_in.load(Ordering::Acquire)
            && self.reading.as_ref().is_none_or(|reading| reading.period != period)
            && self.progress.0.client.lock().is_some()
    }

    fn note_all_read(&mut self, context: &mut Context<'_>) {
        if let Some(read) = self.reading.take_if(|reading| reading.timer.as_mut().poll(context).is_ready()) {
            self.progress.0.caught_up_in.store(read.period, Ordering::Release);
            self.progress.0.is_reading.store(false, Ordering::Release);
        }
    }
}

impl Reading {
    /// Reads ahead until its time is over, and returns all that it holds. Fails if the stream ends meanwhile.
    fn poll_release(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Bytes>> {
        while self.held.len() < READ_AHEAD_BYTES {
            let mut bytes = [0; READ_BYTES];
            let mut buffer = ReadBuf::new(&mut bytes);
            if Pin::new(&mut *stream).poll_read(context, &mut buffer)?.is_pending() {
                break;
            }
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
            }
            self.held.extend_from_slice(buffer.filled());
        }
        ready!(self.timer.as_mut().poll(context));
        self.timer.set(sleep(GONE_BY));
        Poll::Ready(Ok(std::mem::take(&mut self.held).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::interruptions::Interruptions;
    use futures_util::FutureExt;
    use std::future::poll_fn;
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    const LONG: Duration = Duration::from_secs(60);

    impl Default for Progress {
        fn default() -> Self {
            Progress::new(Interruptions::default().period())
        }
    }

    struct Server {
        stream: DuplexStream,
        catching_up: CatchingUp,
    }

    impl Server {
        /// Also returns the client's end of its connection.
        fn new() -> (Self, DuplexStream) {
            let (stream, client) = duplex(100);
            (Server { stream, catching_up: CatchingUp::new(Progress::default()) }, client)
        }

        fn interrupt(&self) {
            self.catching_up.progress.0.began_in.interruptions.end_period();
        }

        fn receive(&self) -> Received {
            self.catching_up.progress.receive(Version::HTTP_2)
        }

        /// Reads two bytes, and returns them with those that were read ahead.
        async fn read(&mut self) -> io::Result<Vec<u8>> {
            let mut bytes = [0; 2];
            let mut buffer = ReadBuf::new(&mut bytes);
            let mut ahead = Bytes::new();
            poll_fn(|context| self.catching_up.poll_read(&mut self.stream, context, &mut buffer, &mut ahead))
                .await?;
            Ok([buffer.filled(), &ahead].concat())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_bytes_of_a_client_are_dropped_only_after_an_interruption() {
        for is_interrupted in [false, true] {
            let (mut server, mut client) = Server::new();
            client.write_all(b"request").await.unwrap();
            tokio::spawn(sleep(GONE_BY / 2).map(|()| drop(client)));
            if is_interrupted {
                server.interrupt();
            }
            assert_eq!(server.read().await.is_err(), is_interrupted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_behind_until_it_has_read_its_next_bytes_however_late_they_come() {
        let (mut server, mut client) = Server::new();
        let before = server.receive();
        assert!(!before.may_be_old());
        server.interrupt();
        assert!(timeout(LONG, server.read()).await.is_err());
        client.write_all(b"request").await.unwrap();
        assert_eq!(server.read().await.unwrap(), b"request");
        assert!(server.read().now_or_never().is_none());
        let first = server.receive();
        assert!(timeout(LONG, first.clone().wait_for_cancellation()).await.is_err(), "more may follow");
        assert!(timeout(LONG, server.read()).await.is_err());
        timeout(LONG, first.clone().wait_for_cancellation()).await.unwrap();
        assert_eq!(
            [before, first, server.receive()].map(|request| request.may_be_old()),
            [true, true, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_was_read_before_an_interruption_needs_no_further_bytes() {
        let (server, _client) = Server::new();
        let request = server.receive();
        server.interrupt();
        timeout(LONG, request.wait_for_cancellation()).await.unwrap();
    }
}
