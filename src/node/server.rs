//! Serves HTTP/1.1 and HTTP/2 on the accepted connections, with the limits and timeouts of one connection.
//!
//! This uses hyper directly, because the server of tonic closes an idle connection of HTTP/1.1 after a fixed 30 s.

use super::connection_limits::{Accepted, Connection};
use super::guard::STREAMS_PER_CONNECTION;
use crate::wire::channel::{STREAM_WINDOW_BYTES, parse_timeout};
use futures_util::{FutureExt, Stream, StreamExt};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Status, TimeoutExpired};
use tower::Service;

/// The most bytes of all headers of a request. In a plain HTTP request the key is in the path, where each of its bytes
/// may take three. So the longest key needs 12 KiB.
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// After this time without traffic, the node pings a connection of HTTP/2. It closes the connection if no answer comes
/// in the same time.
const KEEPALIVE: Duration = Duration::from_secs(20);

/// A connection of HTTP/1.1 is closed if the head of its next request takes longer. A load balancer has to close it
/// first, or a request may meet the close. Most keep a connection for a minute, and Google's for ten.
const HTTP_1_IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// A request with a key of three bytes takes at least so much of a pipeline's window.
const SMALL_MESSAGE_BYTES: u32 = 16;

/// For each small frame that is still unread, the library `h2` counts up to so many bytes against half of the
/// connection's window. Beyond that it closes the connection, and hyper has no setting for this limit.
const FRAME_CHARGE_BYTES: u32 = 256;

/// A stream may fill its window with small messages, each in a frame of its own. Flow control then slows its client
/// down before `h2` closes the connection. The unread bytes stay far below this: the node reads other requests at
/// once, and a connection has only a few pipelines and links.
const CONNECTION_WINDOW_BYTES: u32 = 2 * (STREAM_WINDOW_BYTES / SMALL_MESSAGE_BYTES) * FRAME_CHARGE_BYTES;

/// Serves these connections until `stop`. It then accepts no more, and ends when their requests are complete.
pub(super) async fn serve<S, R>(
    incoming: impl Stream<Item = Connection<S>>,
    routes: R,
    stop: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    R: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    R::Future: Send,
{
    let stopping = watch::Sender::new(());
    let mut incoming = Box::pin(incoming.take_until(stop));
    while let Some(connection) = incoming.next().await {
        let accepted = connection.accepted().clone();
        let routes = routes.clone();
        let handle = move |request| answer(routes.clone(), accepted.clone(), request);
        tokio::spawn(serve_connection(connection, handle, stopping.subscribe()));
    }
    // This closes the listener.
    drop(incoming);
    stopping.send_replace(());
    stopping.closed().await;
}

/// Serves one connection until it ends. Once `stopping` changes or closes, it begins no further request.
async fn serve_connection<F>(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    handle: impl Fn(Request<Incoming>) -> F + Send + 'static,
    mut stopping: watch::Receiver<()>,
) where
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let settings = settings();
    let service = service_fn(move |request| handle(request).map(Ok::<_, Infallible>));
    let mut serving = pin!(settings.serve_connection(TokioIo::new(connection), service));
    let ended = tokio::select! {
        ended = &mut serving => ended,
        _ = stopping.changed() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection has failed");
    }
}

fn settings() -> Builder<TokioExecutor> {
    let mut settings = Builder::new(TokioExecutor::new());
    settings.http1().timer(TokioTimer::new()).header_read_timeout(HTTP_1_IDLE_TIMEOUT);
    settings
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_PER_CONNECTION)
        // While the node hangs, a client may cancel all of its requests at once. That is no reason to disconnect it.
        .max_pending_accept_reset_streams(STREAMS_PER_CONNECTION as usize)
        // This limit counts for the whole life of a connection, which may last for months.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    if cfg!(feature = "store") { settings } else { settings.http2_only() }
}

/// Passes a request to the routes. A call of gRPC is cancelled if its answer doesn't begin within its timeout.
async fn answer<R>(mut routes: R, accepted: Accepted, request: Request<Incoming>) -> Response<Body>
where
    R: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    let mut request = request.map(Body::new);
    request.extensions_mut().insert(accepted);
    let timeout = request.headers().get("grpc-timeout").and_then(|text| parse_timeout(text.to_str().ok()?));
    let Ok(()) = std::future::poll_fn(|context| routes.poll_ready(context)).await;
    let answered = routes.call(request);
    let Ok(response) = match timeout {
        None => answered.await,
        Some(timeout) => match tokio::time::timeout(timeout, answered).await {
            Ok(response) => response,
            Err(_elapsed) => return Status::cancelled(TimeoutExpired(()).to_string()).into_http(),
        },
    };
    response
}

#[cfg(test)]
#[cfg(feature = "store")]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    /// The types of frames in HTTP/2.
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;
    const WINDOW_UPDATE: u8 = 8;

    /// The client's end of a connection. It is served until the sender is dropped.
    fn connect<F>(handle: fn(Request<Incoming>) -> F) -> (DuplexStream, watch::Sender<()>)
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let (client, connection) = tokio::io::duplex(4 << 20);
        let stopping = watch::Sender::new(());
        tokio::spawn(serve_connection(connection, handle, stopping.subscribe()));
        (client, stopping)
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    /// Reads up to a frame of this type. Fails if the node ends the connection.
    async fn skip_to(client: &mut DuplexStream, kind: u8) {
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            client.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], GOAWAY, "{}", payload.escape_ascii());
            if head[3] == kind {
                return;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_of_http_1_outlives_that_of_a_load_balancer() {
        let (mut client, _serving) = connect(|_| async { Response::new(Body::empty()) });
        client.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let began = tokio::time::Instant::now();
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert!(received.starts_with("HTTP/1.1 200"), "{received}");
        assert!(began.elapsed() > Duration::from_secs(600), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn a_stream_may_fill_its_window_with_small_frames_while_it_is_not_read() {
        let (mut client, _serving) = connect(|request| async move {
            let _unread = request;
            std::future::pending().await
        });
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        skip_to(&mut client, WINDOW_UPDATE).await;
        let post = [0x83, 0x86, 0x84];
        let message = [0; SMALL_MESSAGE_BYTES as usize];
        let sent = [
            frame(SETTINGS, 1, 0, &[]),
            frame(HEADERS, 4, 1, &post),
            frame(DATA, 0, 1, &message).repeat((STREAM_WINDOW_BYTES / SMALL_MESSAGE_BYTES) as usize),
            frame(PING, 0, 0, &[0; 8]),
        ];
        client.write_all(&sent.concat()).await.unwrap();
        skip_to(&mut client, PING).await;
    }
}
