//! Accepts connections, and limits their number.
//!
//! Anyone who reaches the port can open connections. They must not use up the open files that the node needs for its
//! storage and for its own connections to others. So there are these rules:
//!
//! - At the limit, a new connection replaces the one that has been idle longest, if that was at least a minute.
//!   Otherwise the new one is closed at once. With TLS, the oldest one without a certificate of the ring goes first.
//! - A new connection may be silent like any idle one, because pools open theirs early. Once it has begun, its first
//!   bytes have to arrive in time. So does the handshake of TLS.
//! - A client has to read its answers in time.
//!
//! Each connection gets the [period](crate::location::interruptions) in which the listener's queue was last known to be
//! empty. So one that has waited there during a pause counts as older than the pause.

use super::catching_up::{CatchingUp, Progress};
use super::guard::Budgets;
use super::intake::{Begun, Intake, Turns};
use super::secured::{Caller, Encryption, Secured};
use crate::location;
use crate::location::interruptions::{Interruptions, Period};
use crate::wire::tls::Holder;
use bytes::Bytes;
use futures_util::Stream;
use socket2::{SockRef, TcpKeepalive};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
#[cfg(feature = "store")]
use tokio::io::AsyncReadExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};

/// How long the first bytes of a connection may take, from the very first one on.
pub(super) const GREETING: Duration = Duration::from_secs(10);

/// The length of the HTTP/2 preface, with which each HTTP/2 connection begins. So many bytes are enough to recognise
/// the protocol.
const PREFACE_BYTES: usize = 24;

/// How often the log says that connections are rejected.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// How long a connection has to be idle before it may be closed for a new one.
const IDLE: Duration = Duration::from_secs(60);

/// How long a new connection waits until the idle one is closed.
const MAKE_ROOM: Duration = Duration::from_millis(100);

/// How often the node looks for clients that don't read their answers.
const LOOK_FOR_STALLED: Duration = Duration::from_secs(1);

/// The pause after the system could not accept a connection, for example because the process has too many open files.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The most connections that wait to be accepted. No system has a longer queue.
pub(super) const MAX_QUEUED: usize = 1 << 16;

/// After an interruption, a connection that has sent nothing yet is closed unless it does so within this time. If it is
/// one of Redis, a later command would fail, whereas a pool replaces a connection that is closed.
#[cfg(feature = "store")]
const SILENT_AFTER_INTERRUPTION: Duration = Duration::from_secs(1);

/// A source of incoming connections.
pub trait Listener: Send + 'static {
    /// The byte stream of a connection.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;

    /// Waits for the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// The next connection that waits in the system's queue right now. Fails with [`ErrorKind::WouldBlock`] if there is
    /// none. After a pause of the process, the node finds the connections with it that may have old requests.
    fn try_accept(&self) -> io::Result<Self::Stream> {
        Err(ErrorKind::WouldBlock.into())
    }

    /// The address from which a connection comes, for messages.
    fn origin(_stream: &Self::Stream) -> Option<SocketAddr> {
        None
    }
}

/// After this time of silence, TCP probes a connection. That keeps it open in a NAT or a load balancer, which often
/// forget one after a few minutes. If the client has vanished, the connection ends.
const KEEPALIVE: Duration = Duration::from_secs(60);

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(configured(TcpListener::accept(self).await?.0))
    }

    fn try_accept(&self) -> io::Result<TcpStream> {
        // Tokio would only tell what the system reported before the pause.
        let (socket, _) = SockRef::from(self).accept()?;
        socket.set_nonblocking(true)?;
        TcpStream::from_std(socket.into()).map(configured)
    }

    fn origin(stream: &TcpStream) -> Option<SocketAddr> {
        stream.peer_addr().ok()
    }
}

/// Sends small answers without delay, and keepalives while the connection is silent.
pub(super) fn configured(stream: TcpStream) -> TcpStream {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
    let _broken_already = stream.set_nodelay(true).and(SockRef::from(&stream).set_tcp_keepalive(&keepalive));
    stream
}

/// Tracks the accepted connections that have not sent their first bytes yet.
#[derive(Clone, Default)]
pub(super) struct Silent(Arc<watch::Sender<()>>);

impl Silent {
    /// Waits until there are none.
    #[cfg(feature = "store")]
    pub(super) async fn none(&self) {
        self.0.closed().await;
    }
}

/// The kinds of ports of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "bin"), allow(dead_code, reason = "only the server opens further ports"))]
pub(crate) enum Port {
    /// The node's own port, for all protocols.
    Main,
    /// For clients of Redis, always without TLS.
    Gate,
    /// Only a Sentinel of Redis, with the encryption of the main port.
    Sentinel,
}

/// A further port, which is only for clients of Redis.
#[derive(Clone)]
pub(super) struct RedisPort {
    pub(super) port: Port,
    pub(super) listener: Arc<TcpListener>,
}

/// The connections of a listener and of the ports for Redis, at most `most` at a time. Each gets its share of the
/// budgets, and is counted in `silent` until it has sent its first bytes. `period` is the present one.
pub(super) fn incoming<L: Listener>(
    (listener, redis_ports): (L, Vec<RedisPort>),
    tls: Option<Encryption>,
    budgets: Arc<Budgets>,
    most: usize,
    silent: Silent,
    period: Period,
) -> impl Stream<Item = Connection<L::Stream>> {
    let acceptor =
        Acceptor { redis_ports, silent, tls, period, ..Acceptor::new(listener, budgets, most, GREETING) };
    futures_util::stream::unfold(acceptor, |mut acceptor| async move {
        let connection = acceptor.next().await;
        Some((connection, acceptor))
    })
}

/// A new connection.
enum Arrived<S> {
    AtMain(S),
    ForRedis(Port, TcpStream),
}

/// Waits for a connection to any of these ports.
async fn accept_any<S>(ports: &[RedisPort]) -> io::Result<Arrived<S>> {
    poll_fn(|context| {
        for RedisPort { port, listener } in ports {
            if let Poll::Ready(accepted) = listener.poll_accept(context) {
                return Poll::Ready(accepted.map(|(stream, _)| Arrived::ForRedis(*port, configured(stream))));
            }
        }
        Poll::Pending
    })
    .await
}

struct Acceptor<L> {
    listener: L,
    redis_ports: Vec<RedisPort>,
    tls: Option<Encryption>,
    budgets: Arc<Budgets>,
    slots: Arc<Semaphore>,
    turns: Turns,
    /// The accepted connections, the oldest first. Some of them have ended.
    connections: Vec<Tracked>,
    /// How long a connection has to be idle before it may be closed for a new one.
    idle: Duration,
    look_for_stalled: Interval,
    most: usize,
    greeting: Duration,
    silent: Silent,
    rejected: u64,
    said: Option<Instant>,
    /// No connection that it accepts from now on began before this period.
    period: Period,
    /// How many connections it has taken from the queues since that ended.
    drained: usize,
}

/// An accepted connection, as the acceptor sees it.
struct Tracked {
    budgets: Weak<Budgets>,
    caller: Option<Caller>,
    /// Closes it.
    close: oneshot::Sender<()>,
}

impl Tracked {
    /// Whether this is a connection with TLS whose client has not shown yet that it belongs to the ring.
    fn is_stranger(&self) -> bool {
        self.caller.as_ref().is_some_and(Caller::is_stranger)
    }
}

impl<L: Listener> Acceptor<L> {
    fn new(listener: L, budgets: Arc<Budgets>, most: usize, greeting: Duration) -> Self {
        let slots = Arc::new(Semaphore::new(most));
        let mut look_for_stalled = tokio::time::interval(LOOK_FOR_STALLED);
        look_for_stalled.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Acceptor {
            listener,
            redis_ports: Vec::new(),
            tls: None,
            budgets,
            slots,
            turns: Turns::start(),
            connections: Vec::new(),
            most,
            greeting,
            silent: Silent::default(),
            idle: IDLE,
            look_for_stalled,
            rejected: 0,
            said: None,
            period: Interruptions::default().period(),
            drained: 0,
        }
    }

    async fn next(&mut self) -> Connection<L::Stream> {
        loop {
            let accepted = tokio::select! {
                () = self.period.ended() => match self.drain() {
                    Some(accepted) => accepted,
                    None => continue,
                },
                accepted = self.listener.accept() => accepted.map(Arrived::AtMain),
                accepted = accept_any(&self.redis_ports) => accepted,
                _ = self.look_for_stalled.tick() => {
                    self.close_stalled();
                    continue;
                }
            };
            match accepted {
                Ok(stream) => match self.slot().await {
                    Some(slot) => return self.admit(stream, slot),
                    // Dropping the stream closes the connection.
                    None => self.reject(),
                },
                // The client closed the connection before it was accepted.
                Err(error)
                    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) => {}
                Err(error) => {
                    tracing::warn!(%error, "a connection can't be accepted");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            }
        }
    }

    /// After an interruption, returns the next connection that has waited in a queue. When there is none left, further
    /// ones belong to the present period.
    fn drain(&mut self) -> Option<io::Result<Arrived<L::Stream>>> {
        let present = self.period.interruptions.period();
        let at_main = std::iter::once_with(|| self.listener.try_accept().map(Arrived::AtMain));
        let for_redis = self.redis_ports.iter().map(|RedisPort { port, listener }| {
            listener.try_accept().map(|stream| Arrived::ForRedis(*port, stream))
        });
        let is_empty = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
        let next = at_main.chain(for_redis).find(|accepted| !accepted.as_ref().is_err_and(is_empty));
        self.drained += 1;
        // Clients that connect again at once may never let the queues become empty.
        if next.is_none() || self.drained > MAX_QUEUED {
            self.period = present;
            self.drained = 0;
        }
        next
    }

    /// Closes the connections of clients that don't read their answers. Otherwise the memory of these answers would
    /// never be free again.
    fn close_stalled(&mut self) {
        let is_stalled = |connection: &mut Tracked| {
            connection.budgets.upgrade().is_some_and(|budgets| budgets.is_stalled())
        };
        for stalled in self.connections.extract_if(.., is_stalled) {
            let _closed_already = stalled.close.send(());
        }
    }

    /// A slot for a new connection. If there is none, this closes the oldest connection of a stranger, or else the one
    /// that has been idle longest. `None` if no connection has been idle long enough.
    async fn slot(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        self.forget_ended();
        let idle = |at: &usize| self.connections[*at].budgets.upgrade().and_then(|budgets| budgets.idle());
        let longest_idle =
            || (0..self.connections.len()).max_by_key(idle).filter(|at| idle(at) >= Some(self.idle));
        let replaced = self.connections.iter().position(Tracked::is_stranger).or_else(longest_idle)?;
        let _closed_already = self.connections.remove(replaced).close.send(());
        let slot = tokio::time::timeout(MAKE_ROOM, self.slots.clone().acquire_owned()).await;
        slot.ok()?.ok()
    }

    fn admit(&mut self, stream: Arrived<L::Stream>, slot: OwnedSemaphorePermit) -> Connection<L::Stream> {
        if self.connections.len() > self.most * 2 {
            self.forget_ended();
        }
        let (budgets, (close, close_requested)) =
            (self.budgets.share(self.tls.is_some()), oneshot::channel());
        let (origin, port) = match &stream {
            Arrived::AtMain(stream) => (L::origin(stream), Port::Main),
            Arrived::ForRedis(port, stream) => (TcpListener::origin(stream), *port),
        };
        let (stream, caller) = match (stream, self.tls.clone()) {
            (Arrived::AtMain(stream), Some(tls)) => {
                let (stream, caller) = Secured::accept(tls, stream, origin);
                (stream, Some(caller))
            }
            (Arrived::AtMain(stream), None) => (Secured::Plain(stream), None),
            // A gate has no encryption, so its clients don't count as strangers. Their login is in `redis`.
            (Arrived::ForRedis(Port::Gate, stream), tls) => {
                (Secured::Open(Box::new(stream)), tls.map(|_| Caller::of(Some(Holder::Admin))))
            }
            (Arrived::ForRedis(_, stream), Some(tls)) => {
                let (stream, caller) = Secured::accept(tls, stream, origin);
                (stream, Some(caller))
            }
            (Arrived::ForRedis(_, stream), None) => (Secured::Open(Box::new(stream)), None),
        };
        self.connections.push(Tracked { budgets: Arc::downgrade(&budgets), caller: caller.clone(), close });
        let first_bytes = FirstBytes {
            received: 0,
            timeout: self.greeting,
            end: None,
            _tracked: self.silent.0.subscribe(),
        };
        let begun = Begun::default();
        let progress = Progress::new(self.period.clone());
        Connection {
            stream,
            intake: Intake::new(self.turns.clone(), begun.clone()),
            catching_up: CatchingUp::new(progress.clone()),
            peeked: Bytes::new(),
            port,
            accepted: Accepted { budgets, caller, origin, begun, progress, listed: Arc::default() },
            first_bytes: Some(first_bytes),
            close_requested,
            closes: false,
            _slot: slot,
        }
    }

    fn forget_ended(&mut self) {
        self.connections.retain(|connection| connection.budgets.strong_count() > 0);
    }

    fn reject(&mut self) {
        self.rejected += 1;
        if self.said.is_none_or(|said| said.elapsed() >= SAY_EVERY) {
            let (most, count) = (self.most, std::mem::take(&mut self.rejected));
            news!("{most} connections are open, which is the limit: rejected {count} new ones");
            self.said = Some(Instant::now());
        }
    }
}

/// An accepted connection. Dropping it frees its slot.
pub(super) struct Connection<S> {
    stream: Secured<S>,
    intake: Intake,
    catching_up: CatchingUp,
    /// What was received and is read next.
    peeked: Bytes,
    #[cfg_attr(not(feature = "store"), allow(dead_code, reason = "only a store has further ports"))]
    port: Port,
    accepted: Accepted,
    /// Set until the client has sent its first bytes.
    first_bytes: Option<FirstBytes>,
    close_requested: oneshot::Receiver<()>,
    /// Whether it has to close.
    closes: bool,
    _slot: OwnedSemaphorePermit,
}

/// What the services learn about a connection.
#[derive(Clone)]
pub(super) struct Accepted {
    /// Its share of the budgets.
    pub(super) budgets: Arc<Budgets>,
    /// Its client, if the node has a certificate.
    pub(super) caller: Option<Caller>,
    /// The address from which it comes.
    pub(super) origin: Option<SocketAddr>,
    pub(super) begun: Begun,
    pub(super) progress: Progress,
    /// Its entry among the clients, after its first request. Nodes have none.
    pub(super) listed: Arc<OnceLock<Option<location::Connected>>>,
}

impl Accepted {
    /// Its client, if that has to prove who it is. Otherwise it may do everything.
    pub(super) fn checked(&self) -> Option<&Caller> {
        self.caller.as_ref().filter(|caller| !caller.is_plain())
    }
}

/// A connection that has not sent its first bytes yet.
struct FirstBytes {
    /// Bytes received so far.
    received: usize,
    timeout: Duration,
    /// The timer, once a byte has arrived.
    end: Option<Pin<Box<Sleep>>>,
    /// Counts it in [`Silent`].
    _tracked: watch::Receiver<()>,
}

impl FirstBytes {
    fn is_late(&mut self, context: &mut Context<'_>) -> bool {
        let start = || Box::pin(tokio::time::sleep(self.timeout));
        self.received > 0 && self.end.get_or_insert_with(start).as_mut().poll(context).is_ready()
    }
}

impl<S> Connection<S> {
    pub(super) fn accepted(&self) -> &Accepted {
        &self.accepted
    }

    /// Ends the wait for the first bytes, if there were any.
    pub(super) fn end_greeting(&mut self) {
        self.first_bytes.take_if(|first| first.received > 0);
    }

    /// Fails once this connection has to close. Both reads and writes check it, because the server stops reading from a
    /// connection to which it can't write.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        // A oneshot receiver must not be polled again after it has completed.
        if !self.close_requested.is_terminated() {
            self.closes = Pin::new(&mut self.close_requested).poll(context) == Poll::Ready(Ok(()));
        }
        if self.closes { Err(ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

#[cfg(feature = "store")]
impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection<S> {
    /// Reads until the first bytes tell `judge` enough. They stay there for the next read.
    pub(super) async fn peek<T>(&mut self, judge: impl Fn(&[u8]) -> Option<T>) -> io::Result<T> {
        let mut first = Vec::new();
        let period = self.accepted.progress.began_in().clone();
        let stays_silent = async {
            period.ended().await;
            tokio::time::sleep(SILENT_AFTER_INTERRUPTION).await;
        };
        tokio::select! {
            biased;
            read = self.read_buf(&mut first) => read?,
            () = stays_silent => return Err(ErrorKind::TimedOut.into()),
        };
        let enough = async {
            loop {
                match judge(&first) {
                    Some(verdict) => return io::Result::Ok(verdict),
                    None if self.read_buf(&mut first).await? == 0 => {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                    None => {}
                }
            }
        };
        let verdict = tokio::time::timeout(GREETING, enough).await??;
        first.extend_from_slice(&self.peeked);
        self.peeked = first.into();
        Ok(verdict)
    }

    /// The port that it came to.
    pub(super) fn port(&self) -> Port {
        self.port
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        if !self.peeked.is_empty() {
            let length = self.peeked.len().min(buffer.remaining());
            buffer.put_slice(&self.peeked.split_to(length));
            return Poll::Ready(Ok(()));
        }
        let Connection { stream, intake, catching_up, peeked, first_bytes, .. } = &mut *self;
        ready!(intake.poll_ready(context));
        let before = buffer.filled().len();
        let read = catching_up.poll_read(stream, context, buffer, peeked);
        let received = buffer.filled().len() - before + peeked.len();
        intake.has_read(received);
        if let Some(waiting) = first_bytes {
            waiting.received += received;
            if waiting.received >= PREFACE_BYTES {
                *first_bytes = None;
            } else if read.is_pending() && waiting.is_late(context) {
                return Poll::Ready(Err(ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

/// An answer also ends the wait for the first bytes, because a short request may have fewer.
impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        self.end_greeting();
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        self.end_greeting();
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// A timeout that no test reaches.
    const LONG: Duration = Duration::from_secs(60);

    fn block_on<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
    }

    #[tokio::test]
    async fn an_accepted_connection_sends_keepalives() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(SockRef::from(&Listener::accept(&listener).await.unwrap()).keepalive().unwrap());
    }

    async fn acceptor(most: usize, greeting: Duration) -> (Acceptor<TcpListener>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (Acceptor::new(listener, Budgets::new(None), most, greeting), address)
    }

    #[test]
    fn at_the_limit_new_connections_are_closed_until_another_one_ends() {
        block_on(async {
            let (mut acceptor, address) = acceptor(1, LONG).await;
            let _first_outside = TcpStream::connect(address).await.unwrap();
            let first = acceptor.next().await;
            let mut second = TcpStream::connect(address).await.unwrap();
            let mut third = tokio::select! {
                _ = acceptor.next() => panic!("there is one slot only"),
                read = second.read_u8() => {
                    assert!(read.is_err(), "closed");
                    drop(first);
                    TcpStream::connect(address).await.unwrap()
                }
            };
            let mut connection = acceptor.next().await;
            third.write_all(b"3").await.unwrap();
            assert_eq!(connection.read_u8().await.unwrap(), b'3');
        });
    }

    #[test]
    fn at_the_limit_a_new_connection_replaces_an_idle_one() {
        block_on(async {
            let (mut acceptor, address) = acceptor(2, LONG).await;
            acceptor.idle = Duration::ZERO;
            let connect = async || TcpStream::connect(address).await.unwrap();
            let _outside = [connect().await, connect().await, connect().await];
            let (busy, mut idle) = (acceptor.next().await, acceptor.next().await);
            let _request = busy.accepted.budgets.hold("/v1/kv/a").unwrap();
            let closes = async {
                assert_eq!(idle.read_u8().await.unwrap_err().kind(), ErrorKind::TimedOut);
                drop(idle);
            };
            let (third, ()) = tokio::join!(acceptor.next(), closes);
            let _request = third.accepted.budgets.hold("/v1/kv/a").unwrap();
            assert!(acceptor.slot().await.is_none(), "no connection is idle");
        });
    }

    #[test]
    fn at_the_limit_strangers_go_first() {
        block_on(async {
            let (mut acceptor, address) = acceptor(1, LONG).await;
            acceptor.tls =
                Some(Encryption { certificate: crate::wire::tls::testing::node(), is_optional: false });
            let _outside = [TcpStream::connect(address).await, TcpStream::connect(address).await];
            let mut stranger = acceptor.next().await;
            let closes = async {
                assert_eq!(stranger.read_u8().await.unwrap_err().kind(), ErrorKind::TimedOut);
                drop(stranger);
            };
            let _second = tokio::join!(acceptor.next(), closes);
        });
    }

    #[test]
    fn a_client_that_does_not_read_its_answer_is_disconnected() {
        block_on(async {
            let (mut acceptor, address) = acceptor(2, LONG).await;
            let (_stalls, _reads) =
                (TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await);
            let (mut stalled, mut other) = (acceptor.next().await, acceptor.next().await);
            let (held, read) = (
                stalled.accepted.budgets.send("/v1/kv/a", "apple"),
                other.accepted.budgets.send("/v1/kv/a", "apple"),
            );
            drop(read);
            tokio::time::pause();
            tokio::time::advance(LONG / 2).await;
            acceptor.close_stalled();
            for error in [stalled.read_u8().await.unwrap_err(), stalled.write_u8(1).await.unwrap_err()] {
                assert_eq!(error.kind(), ErrorKind::TimedOut);
            }
            other.write_u8(1).await.unwrap();
            drop(held);
        });
    }

    #[cfg(feature = "store")]
    #[tokio::test]
    async fn connections_that_wait_in_a_queue_belong_to_the_period_before_an_interruption() {
        let (mut acceptor, address) = acceptor(9, LONG).await;
        let gate = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [address, gate.local_addr().unwrap(), address];
        acceptor.redis_ports.push(RedisPort { port: Port::Gate, listener: Arc::new(gate) });
        let old = addresses.map(|address| std::net::TcpStream::connect(address).unwrap());
        acceptor.period.interruptions.end_period();
        for _ in &old {
            assert!(acceptor.next().await.accepted.progress.began_in().has_ended());
        }
        let mut next = std::pin::pin!(acceptor.next());
        assert!(futures_util::poll!(&mut next).is_pending());
        let _new = TcpStream::connect(address).await.unwrap();
        assert!(!next.await.accepted.progress.began_in().has_ended());
    }

    #[tokio::test]
    async fn a_new_connection_may_be_silent() {
        let (mut acceptor, address) = acceptor(1, GREETING).await;
        let _outside = TcpStream::connect(address).await.unwrap();
        let mut connection = acceptor.next().await;
        tokio::time::pause();
        assert!(tokio::time::timeout(100 * GREETING, connection.read_u8()).await.is_err());
    }

    #[test]
    fn a_connection_that_sends_too_few_bytes_times_out() {
        block_on(async {
            let (mut acceptor, address) = acceptor(1, Duration::from_millis(20)).await;
            let mut outside = TcpStream::connect(address).await.unwrap();
            let mut connection = acceptor.next().await;
            outside.write_all(b"PRI").await.unwrap();
            let mut received = Vec::new();
            let error = connection.read_to_end(&mut received).await.unwrap_err();
            assert_eq!((error.kind(), &received[..]), (ErrorKind::TimedOut, &b"PRI"[..]));
        });
    }

    #[test]
    fn a_connection_that_has_sent_its_first_bytes_or_got_an_answer_may_be_idle() {
        block_on(async {
            let (mut acceptor, address) = acceptor(2, LONG).await;
            let mut speaker = TcpStream::connect(address).await.unwrap();
            let mut spoken = acceptor.next().await;
            assert!(spoken.first_bytes.is_some());
            speaker.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
            spoken.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
            assert!(spoken.first_bytes.is_none());
            let mut asker = TcpStream::connect(address).await.unwrap();
            let mut answered = acceptor.next().await;
            answered.write_all(b"settings").await.unwrap();
            assert!(answered.first_bytes.is_some(), "the client has sent nothing");
            asker.write_all(b"x").await.unwrap();
            answered.read_u8().await.unwrap();
            answered.write_all(b"y").await.unwrap();
            assert!(answered.first_bytes.is_none());
        });
    }

    #[cfg(feature = "store")]
    #[test]
    fn connections_that_have_sent_nothing_are_tracked() {
        use futures_util::FutureExt;
        block_on(async {
            let (mut acceptor, address) = acceptor(2, LONG).await;
            let silent = acceptor.silent.clone();
            silent.none().await;
            let mut speaker = TcpStream::connect(address).await.unwrap();
            let (mut connection, _outside) =
                (acceptor.next().await, TcpStream::connect(address).await.unwrap());
            let gone = acceptor.next().await;
            assert!(silent.none().now_or_never().is_none());
            speaker.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
            connection.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
            assert!(silent.none().now_or_never().is_none());
            drop(gone);
            silent.none().await;
        });
    }
}
