//! Connections to nodes, with the same settings for all clients.

use super::location::location_peer_service_client::LocationPeerServiceClient;
use super::location::{ProbeRequest, ProbeResponse};
use super::progress::Received;
use super::race::first_good;
use super::tls::Tls;
use super::{MAX_MESSAGE_BYTES, names, ring_header};
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use thrifty_core::ring::node::{Address, RingId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpSocket;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response, Uri};
use tonic::transport::{self, Endpoint};
use tower::Service;

/// Timeout for opening a connection, and again for its TLS handshake. Each is one round trip. It is short enough that a
/// request to a dead host still has time to try another owner.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection is pinged when it has had no traffic for `idle`, and closed if the reply takes longer than `timeout`.
/// So a host that has disappeared is noticed.
#[derive(Clone, Copy)]
struct Keepalive {
    idle: Duration,
    timeout: Duration,
    /// Whether it is also pinged while it has no call.
    without_calls: bool,
}

/// Requests notice a dead connection by their own timeouts, and their outcome is unknown if it is closed.
const OF_REQUESTS: Keepalive =
    Keepalive { idle: Duration::from_secs(5), timeout: Duration::from_secs(5), without_calls: true };

/// A node has connections to all others, and seldom uses most of them. Pings would be most of its work.
#[cfg(feature = "location")]
const OF_NODES: Keepalive = Keepalive { without_calls: false, ..OF_REQUESTS };

/// The user agent of nodes. They also make calls that clients make.
#[cfg(feature = "location")]
const NODE_AGENT: &str = "thrifty-member";

/// A call that waits for changes can't tell a dead connection from a quiet one, and is cheap to repeat.
const OF_WAITING: Keepalive =
    Keepalive { idle: Duration::from_secs(1), timeout: Duration::from_secs(2), without_calls: true };

/// The most unread bytes of a stream, in either direction.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The same for the answers of a client's watch.
const WATCH_WINDOW_BYTES: u32 = 64 << 10;

/// The largest window of HTTP/2. The library `h2` closes a connection whose unread small frames exceed a budget that
/// grows with this. The windows of the streams limit the memory, and the caller decides how many there are.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The default ports. A node without a given port takes the first free one, and other programs scan them on 127.0.0.1.
pub const LOOPBACK_PORTS: std::ops::RangeInclusive<u16> = 9900..=9925;

/// Timeout of a probe. With a new connection and TLS, it takes three round trips.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The future that opens a stream.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;

/// Opens a stream to the host and port of a URI.
pub type Connect = fn(&Uri) -> Connecting;

/// Set in a simulated network: replaces the system's TCP.
static CONNECT: OnceLock<Connect> = OnceLock::new();

/// Makes this process open all its connections with `connect` instead of the system's TCP, for simulated networks. This
/// can't be undone, and only the first call has an effect.
pub fn connect_by(connect: Connect) {
    let _only_once = CONNECT.set(connect);
}

/// Sets options of a socket before it connects.
type Options = fn(&TcpSocket);

const NO_OPTIONS: Options = |_| {};

/// Opens the connections of a channel.
struct Connector {
    tls: Option<Tls>,
    options: Options,
}

/// Connects to the first address of a host that accepts. The time for that begins when the name is resolved.
fn system_tcp(to: &Uri, options: Options) -> Connecting {
    let name = to.authority().map(ToString::to_string).unwrap_or_default();
    let connect = move |address: SocketAddr| async move {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        options(&socket);
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(address)).await??;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream) as Box<dyn Stream>)
    };
    Box::pin(async move {
        let addresses = names::SYSTEM.resolve(&name).await?;
        first_good(addresses, connect).await.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
    })
}

/// Opens a stream. The time is limited here, because the library reports its own timeout like that of a request that
/// was sent.
async fn open(to: &Uri, options: Options) -> io::Result<Box<dyn Stream>> {
    match CONNECT.get() {
        Some(simulated) => tokio::time::timeout(CONNECT_TIMEOUT, simulated(to)).await?,
        None => system_tcp(to, options).await,
    }
}

/// Opens a connection and closes it again. The kernel of the other machine answers that, even if its process doesn't.
#[cfg(feature = "location")]
pub async fn try_connection(address: &Address) -> io::Result<()> {
    let to = format!("http://{address}").parse().map_err(io::Error::other)?;
    open(&to, NO_OPTIONS).await.map(drop)
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let (tls, options) = (self.tls.clone(), self.options);
        Box::pin(async move {
            let stream = open(&to, options).await?;
            Ok(TokioIo::new(match tls {
                Some(tls) => Box::new(tokio::time::timeout(CONNECT_TIMEOUT, tls.connect(stream)).await??),
                None => stream,
            }))
        })
    }
}

/// A connection for gRPC calls. If this program has a token, each call sends it.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    tls: Option<Tls>,
    ring: Option<HeaderValue>,
    received: Received,
}

impl Channel {
    /// What its calls have received.
    pub fn received(&self) -> &Received {
        &self.received
    }

    /// The same connection, for calls that a node of another ring has to refuse.
    pub fn for_ring(&self, ring: RingId) -> Channel {
        Channel { ring: ring.to_string().parse().ok(), ..self.clone() }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, transport::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(bearer) = self.tls.as_ref().and_then(Tls::authorization) {
            request.headers_mut().insert(AUTHORIZATION, bearer);
        }
        if let Some(ring) = &self.ring {
            request.headers_mut().insert(ring_header::NAME, ring.clone());
        }
        let (response, received) = (self.inner.call(request), self.received.clone());
        Box::pin(async move { Ok(response.await?.map(|body| received.of(body))) })
    }
}

/// A channel that connects on first use, and again when the connection is lost.
pub fn lazy(address: &Address, tls: Option<&Tls>) -> Channel {
    lazy_to(endpoint(STREAM_WINDOW_BYTES, OF_REQUESTS, address), tls, Received::default(), NO_OPTIONS)
}

/// The same from one node to another. It notices that its connection is dead only during a call.
#[cfg(feature = "location")]
pub fn lazy_for_nodes(address: &Address, tls: Option<&Tls>) -> Channel {
    lazy_to(endpoint_of_node(address), tls, Received::default(), NO_OPTIONS)
}

/// The same as one of these `connections`, which can be reset. Its answers count in `received`.
#[cfg(feature = "store")]
pub fn lazy_resettable(
    address: &Address,
    tls: Option<&Tls>,
    connections: crate::reset::Connections,
    received: Received,
) -> Channel {
    let endpoint = endpoint_of_node(address).executor(connections);
    lazy_to(endpoint, tls, received, crate::reset::discard_on_close)
}

/// The same with packets of at most 1,280 bytes in both directions, the smallest MTU of IPv6.
#[cfg(feature = "location")]
pub fn lazy_with_small_packets(address: &Address, tls: Option<&Tls>) -> Channel {
    lazy_to(endpoint_of_node(address), tls, Received::default(), |socket| {
        let _not_on_all_systems = socket2::SockRef::from(socket).set_tcp_mss(1220);
    })
}

#[cfg(feature = "location")]
fn endpoint_of_node(address: &Address) -> Endpoint {
    let unnamed = endpoint(STREAM_WINDOW_BYTES, OF_NODES, address);
    unnamed.clone().user_agent(NODE_AGENT).unwrap_or(unnamed)
}

/// Whether a request says that it comes from a node. That is no proof.
#[cfg(feature = "location")]
pub fn is_of_node<B>(request: &Request<B>) -> bool {
    request.headers().get("user-agent").is_some_and(|it| it.as_bytes().starts_with(NODE_AGENT.as_bytes()))
}

/// The same for calls that wait for changes. It notices sooner that its connection is dead.
pub fn lazy_for_waiting(address: &Address, tls: Option<&Tls>) -> Channel {
    lazy_to(endpoint(STREAM_WINDOW_BYTES, OF_WAITING, address), tls, Received::default(), NO_OPTIONS)
}

/// The same for the watches of clients. Those that are not read don't hold up the others. Their windows are small,
/// so that the node sees the progress of a slow reader.
pub fn lazy_for_watches(address: &Address, tls: Option<&Tls>) -> Channel {
    lazy_to(endpoint(WATCH_WINDOW_BYTES, OF_WAITING, address), tls, Received::default(), NO_OPTIONS)
}

fn endpoint(stream_window_bytes: u32, keepalive: Keepalive, address: &Address) -> Endpoint {
    // Addresses are checked when they are made. If one still isn't a valid URI, all calls fail. The scheme is `http`
    // even with TLS, because the connector encrypts, and not the library.
    Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://127.0.0.1:0"))
        .http2_keep_alive_interval(keepalive.idle)
        .keep_alive_timeout(keepalive.timeout)
        .keep_alive_while_idle(keepalive.without_calls)
        .initial_stream_window_size(stream_window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

fn lazy_to(endpoint: Endpoint, tls: Option<&Tls>, received: Received, options: Options) -> Channel {
    let tls = tls.cloned();
    let inner = endpoint.connect_with_connector_lazy(Connector { tls: tls.clone(), options });
    Channel { inner, tls, ring: None, received }
}

/// Parses a `grpc-timeout` header, which has up to eight digits and a unit.
pub fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_hours(number)),
        "M" => Some(Duration::from_mins(number)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// Cancels a call after `time`.
///
/// The timeout of the request itself only starts when there is a connection. If a host doesn't answer, the requests
/// that wait for a connection are tried one after the other, and each takes a [`CONNECT_TIMEOUT`].
pub async fn within<T>(
    time: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    match tokio::time::timeout(time, call).await {
        Ok(result) => result,
        Err(elapsed) => {
            let mut status = tonic::Status::deadline_exceeded("no answer in time");
            status.set_source(Arc::new(elapsed));
            Err(status)
        }
    }
}

/// Probes the node at an address.
pub async fn probe(
    address: &Address,
    tls: Option<&Tls>,
    request: ProbeRequest,
) -> Result<ProbeResponse, tonic::Status> {
    let mut client =
        LocationPeerServiceClient::new(lazy(address, tls)).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut request = tonic::Request::new(request);
    request.set_timeout(PROBE_TIMEOUT);
    within(PROBE_TIMEOUT, client.probe(request)).await.map(tonic::Response::into_inner)
}

/// Whether a program accepts connections at an address. If the host is gone, this takes a lookup and up to
/// [`CONNECT_TIMEOUT`].
pub async fn accepts(address: &Address) -> bool {
    let Ok(to) = Uri::try_from(format!("http://{address}")) else { return false };
    open(&to, NO_OPTIONS).await.is_ok()
}

/// Whether the program at an address accepts a connection and then says nothing, or closes it. So does a node that has
/// too many connections.
pub async fn hangs_up(address: &Address) -> bool {
    let Ok(to) = Uri::try_from(format!("http://{address}")) else { return false };
    match open(&to, NO_OPTIONS).await {
        Ok(stream) => says_nothing(stream).await,
        Err(_) => false,
    }
}

async fn says_nothing(mut stream: impl Stream) -> bool {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let answered = async {
        stream.write_all(PREFACE).await?;
        stream.read(&mut [0]).await
    };
    !matches!(tokio::time::timeout(PROBE_TIMEOUT, answered).await, Ok(Ok(1)))
}

/// Resolves a name to its addresses, however long the resolver takes. In a simulated network, each name is its own address.
pub async fn resolve(address: &Address) -> io::Result<Vec<Address>> {
    if CONNECT.get().is_some() || address.as_str().parse::<SocketAddr>().is_ok() {
        return Ok(vec![address.clone()]);
    }
    Ok(names::SYSTEM.resolve(address.as_str()).await?.into_iter().map(Address::from).collect())
}

/// The addresses of all [`LOOPBACK_PORTS`].
pub fn loopback() -> impl Iterator<Item = Address> {
    LOOPBACK_PORTS.map(|port| SocketAddr::from(([127, 0, 0, 1], port)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_may_fill_the_window_of_an_unread_answer_with_small_frames() {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const SETTINGS: u8 = 4;
        const PING: u8 = 6;
        const GOAWAY: u8 = 7;
        let frame = |kind, flags, stream, payload: &[u8]| {
            [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
        };
        let skip_to = async |client: &mut tokio::net::TcpStream, kind| loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            client.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
            assert_ne!(head[3], GOAWAY);
            if head[3] == kind {
                break;
            }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut channel = lazy(&listener.local_addr().unwrap().to_string().parse().unwrap(), None);
        let call = async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            channel.call(Request::new(Body::empty())).await.unwrap()
        };
        let answer = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_exact(&mut [0; 24]).await.unwrap();
            client
                .write_all(&[frame(SETTINGS, 0, 0, &[]), frame(SETTINGS, 1, 0, &[])].concat())
                .await
                .unwrap();
            skip_to(&mut client, HEADERS).await;
            let status_200 = frame(HEADERS, 4, 1, &[0x88]);
            let messages = frame(DATA, 0, 1, &[0; 32]).repeat(STREAM_WINDOW_BYTES as usize / 32);
            client.write_all(&[status_200, messages, frame(PING, 0, 0, &[0; 8])].concat()).await.unwrap();
            skip_to(&mut client, PING).await;
        };
        let (_unread, ()) = tokio::join!(call, answer);
    }

    #[tokio::test]
    async fn a_program_that_answers_anything_is_not_silent() {
        for (answer, is_silent) in [(&b""[..], true), (b"HTTP/1.1 400 Bad Request\r\n\r\n", false)] {
            let (near, mut far) = tokio::io::duplex(1 << 10);
            let serve = async {
                far.read_exact(&mut [0; 24]).await.unwrap();
                far.write_all(answer).await.unwrap();
                drop(far);
            };
            assert_eq!(tokio::join!(says_nothing(near), serve).0, is_silent);
        }
    }

    #[test]
    fn timeouts_are_parsed_as_grpc_defines_them() {
        let check = |text, expected: Option<u64>| {
            assert_eq!(parse_timeout(text), expected.map(Duration::from_micros), "{text}");
        };
        check("2S", Some(2_000_000));
        check("100m", Some(100_000));
        check("5000u", Some(5_000));
        check("1H", Some(3_600_000_000));
        check("", None);
        check("S", None);
        check("123456789S", None);
        check("-1S", None);
        check("5x", None);
        check("é", None);
    }
}
