//! Serves a gate, the plain HTTP frontend of a ring, with the same limits as a node.
//!
//! A gate ends without losing requests:
//!
//! 1. The system refuses new clients, which can go to another gate at once. The gate lets the handshakes end that have
//!    begun, and closes its listener.
//! 2. It still accepts the connections that were already waiting, and answers their requests.
//! 3. Answers on HTTP/1 connections say `Connection: close`, so clients send their next request to another gate.
//! 4. After a short wait it closes the idle connections and completes the requests in progress.

use super::connection_limits::{self, Listener, MAX_QUEUED, Silent};
use super::guard::{Budgets, Limits};
use crate::location::interruptions::Interruptions;
use crate::storage::open_files;
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, Version, header};
use axum::middleware::{self, Next};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep_until};
use tonic::service::Routes;
use tower::Layer;

/// How long the listener stays open for handshakes that have begun. Their clients may already be sending a request, and
/// closing would reset them. Other systems can't keep new handshakes from beginning, so waiting gains nothing there.
const LAST_HANDSHAKE: Duration = Duration::from_millis(if cfg!(target_os = "linux") { 100 } else { 0 });

/// After the listener closes, accepted connections have this long to send a request. Clients on a busy machine may need
/// more than a second.
const LAST_REQUEST: Duration = Duration::from_secs(2);

/// How long idle connections stay open after the listener has closed. A client that sends one request after another
/// gets `Connection: close` with the next answer in this time.
const GOODBYE: Duration = Duration::from_secs(1);

/// How a gate is served.
#[derive(Clone, Copy, Debug)]
pub struct Serving {
    /// How long requests in progress may take to complete when the gate ends.
    pub grace: Duration,
    /// Whether a node runs in the same process and needs most of the connections.
    pub beside_a_node: bool,
}

/// Serves a gate until `stop`, and then completes the requests that it has received.
pub async fn serve(
    listener: TcpListener,
    routes: Router,
    serving: Serving,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let Serving { grace, beside_a_node } = serving;
    let most = if beside_a_node { open_files::for_gate() } else { open_files::for_connections() };
    let (budgets, stop) = (Budgets::new(None), stop.boxed().shared());
    let (silent, all_accepted) = (Silent::default(), Arc::new(Notify::new()));
    let listener = Closing::new(listener, stop.clone(), all_accepted.clone());
    let period = Interruptions::of_gate().period();
    let incoming = connection_limits::incoming(
        (listener, Vec::new()),
        None,
        budgets.clone(),
        most,
        silent.clone(),
        period,
    );
    // Set when all waiting connections are accepted. Before that, no connection is closed.
    let closing = Arc::new(AtomicBool::new(false));
    let set_closing = closing.clone();
    let shutdown = async move {
        all_accepted.notified().await;
        set_closing.store(true, Ordering::Release);
        let all_or_enough = tokio::time::timeout(LAST_REQUEST, silent.none());
        let _ended = tokio::join!(all_or_enough, tokio::time::sleep(GOODBYE));
    };
    let routes = routes.layer(middleware::from_fn(move |request: Request, next: Next| {
        let closing = closing.clone();
        async move { last_answer(&closing, request, next).await }
    }));
    let routes = Routes::from(routes).prepare();
    let served = super::server::serve(incoming, Limits { budgets, authorizer: None }.layer(routes), shutdown);
    let too_late = stop.then(|()| tokio::time::sleep(LAST_HANDSHAKE + LAST_REQUEST + grace));
    tokio::select! {
        () = served => {}
        () = too_late => {}
    }
}

/// Answers a request. When the gate ends, HTTP/1 answers say that they are the last ones on their connection, so that
/// the client sends its next request to another gate.
async fn last_answer(closing: &AtomicBool, request: Request, next: Next) -> Response {
    let one_by_one = request.version() < Version::HTTP_2;
    let mut response = next.run(request).await;
    if one_by_one && closing.load(Ordering::Acquire) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// A listener that closes at `stop`.
struct Closing {
    stop: Shared<BoxFuture<'static, ()>>,
    state: Mutex<State>,
    /// Notified when the listener has closed and all waiting connections are accepted.
    all_accepted: Arc<Notify>,
}

struct State {
    open: Option<TcpListener>,
    /// When the listener closes. It is set at `stop`.
    closes_at: Option<Instant>,
    /// The connections that were waiting when the listener closed.
    last: VecDeque<std::net::TcpStream>,
}

impl Closing {
    fn new(listener: TcpListener, stop: Shared<BoxFuture<'static, ()>>, all_accepted: Arc<Notify>) -> Self {
        let state = State { open: Some(listener), closes_at: None, last: VecDeque::new() };
        Closing { stop, state: Mutex::new(state), all_accepted }
    }
}

impl Listener for Closing {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        let mut state = self.state.lock().await;
        if let State { open: Some(listener), closes_at, .. } = &mut *state {
            let listener = &*listener;
            let closes = async {
                self.stop.clone().await;
                let at = closes_at.get_or_insert_with(|| {
                    #[cfg(target_os = "linux")]
                    let _or_a_connection_may_be_reset = refuse_new_connections(listener);
                    Instant::now() + LAST_HANDSHAKE
                });
                sleep_until(*at).await;
            };
            tokio::select! {
                biased;
                () = closes => {}
                accepted = Listener::accept(listener) => return accepted,
            }
        }
        if let Some(listener) = state.open.take() {
            state.last = close(listener.into_std()?);
        }
        let Some(stream) = state.last.pop_front() else {
            self.all_accepted.notify_one();
            return std::future::pending().await;
        };
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream).map(super::connection_limits::configured)
    }

    fn try_accept(&self) -> io::Result<TcpStream> {
        let state = self.state.try_lock().map_err(io::Error::other)?;
        state.open.as_ref().ok_or(ErrorKind::WouldBlock)?.try_accept()
    }
}

/// Closes a listener, and returns the connections that were waiting in the system's queue. They have to be accepted
/// before the listener closes, because closing resets them.
fn close(listener: std::net::TcpListener) -> VecDeque<std::net::TcpStream> {
    let mut last = VecDeque::new();
    while last.len() < MAX_QUEUED {
        match listener.accept() {
            Ok((stream, _)) => last.push_back(stream),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(_none) => break,
        }
    }
    last
}

/// Makes the kernel refuse requests to connect, but complete the handshakes that have begun. Otherwise a connection
/// could arrive between the last `accept` and the close.
///
/// It binds the listener to an interface that doesn't exist. Unlike a packet filter, that needs no privileges since
/// Linux 5.7. Despite its name, the call also works for IPv6 there.
#[cfg(target_os = "linux")]
fn refuse_new_connections(listener: &TcpListener) -> io::Result<()> {
    socket2::SockRef::from(listener).bind_device_by_index_v4(std::num::NonZeroU32::new(i32::MAX as u32))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use socket2::{Domain, Socket, Type};
    use std::io::Write;
    use std::net::TcpStream;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn a_listener_that_is_about_to_close_keeps_its_connections_and_gets_no_more() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut early = TcpStream::connect(address).unwrap();
        refuse_new_connections(&listener).unwrap();
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        early.write_all(b"x").unwrap();
        assert_eq!(listener.accept().await.unwrap().0.read_u8().await.unwrap(), b'x');
    }

    #[tokio::test]
    async fn a_handshake_that_has_begun_at_the_stop_is_completed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // The last packet of the handshake waits for the first data, so only the client takes it for complete.
        let mut client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        client.set_tcp_quickack(false).unwrap();
        client.connect(&listener.local_addr().unwrap().into()).unwrap();
        let listener = Closing::new(listener, async {}.boxed().shared(), Arc::default());
        assert!(listener.accept().now_or_never().is_none());
        client.write_all(b"x").unwrap();
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = listener.all_accepted.notified() => panic!("the listener closed without the connection"),
        };
        assert_eq!(accepted.unwrap().read_u8().await.unwrap(), b'x');
    }
}
