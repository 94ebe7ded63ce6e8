//! The node's end of a connection, with or without TLS.
//!
//! The handshake begins when the server first reads from the connection. So it doesn't delay other connections.
//! While a ring turns TLS on or off, a node accepts both kinds, and the first byte of each connection decides.

use super::connection_limits::GREETING;
use crate::wire::channel;
use crate::wire::tls::{self, Holder, Tls};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How a node with a certificate accepts connections.
#[derive(Clone)]
pub(super) struct Encryption {
    pub(super) certificate: Tls,
    /// Whether it also accepts those without TLS.
    pub(super) is_optional: bool,
}

/// The client of a node that has a certificate.
#[derive(Clone, Default)]
pub(super) struct Caller(Arc<Known>);

#[derive(Default)]
struct Known {
    /// What its certificate says; set after the handshake.
    holder: OnceLock<Option<Holder>>,
    /// Whether it has sent a valid token.
    is_user: AtomicBool,
    /// Set after its first byte, and only if TLS is optional.
    uses_tls: OnceLock<bool>,
}

impl Caller {
    /// What it is; `None` if it has no certificate of this ring.
    pub(super) fn holder(&self) -> Option<Holder> {
        self.0.holder.get().copied().flatten()
    }

    /// Whether it has come without TLS to a node that allows that.
    pub(super) fn is_plain(&self) -> bool {
        self.chose_tls() == Some(false)
    }

    /// Whether it uses TLS; `None` unless it had the choice.
    pub(super) fn chose_tls(&self) -> Option<bool> {
        self.0.uses_tls.get().copied()
    }

    /// Whether it has to show a certificate of the ring or a valid token, and has shown neither.
    pub(super) fn is_stranger(&self) -> bool {
        !self.is_plain() && self.holder().is_none() && !self.0.is_user.load(Ordering::Relaxed)
    }

    /// It has sent a valid token.
    pub(super) fn sent_token(&self) {
        self.0.is_user.store(true, Ordering::Relaxed);
    }

    /// A client that counts as having this certificate.
    pub(super) fn of(holder: Option<Holder>) -> Self {
        Caller(Arc::new(Known { holder: holder.into(), ..Known::default() }))
    }
}

type Handshake = Pin<Box<dyn Future<Output = io::Result<Box<dyn channel::Stream>>> + Send>>;

/// See the module's documentation.
pub(super) enum Secured<S> {
    /// Without TLS.
    Plain(S),
    Handshake(Handshake),
    Open(Box<dyn channel::Stream>),
    /// The handshake has failed.
    Closed,
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Secured<S> {
    /// Encrypts a connection that comes from `origin`. Also returns its [`Caller`].
    pub(super) fn accept(
        encryption: Encryption,
        stream: impl channel::Stream + 'static,
        origin: Option<SocketAddr>,
    ) -> (Self, Caller) {
        let caller = Caller::default();
        let known = caller.clone();
        let handshake = async move {
            if !encryption.is_optional {
                return handshake(&encryption.certificate, stream, origin, &known).await;
            }
            // This has no timeout, because pools open connections without TLS long before they use them.
            let (stream, is_plain) = tls::peek(stream).await?;
            let _only_once = known.0.uses_tls.set(!is_plain);
            match is_plain {
                true => Ok(Box::new(stream) as Box<dyn channel::Stream>),
                false => handshake(&encryption.certificate, stream, origin, &known).await,
            }
        };
        (Secured::Handshake(Box::pin(handshake)), caller)
    }

    /// The stream, once the handshake is complete.
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn channel::Stream>>> {
        if let Secured::Handshake(handshake) = self {
            let ended = ready!(handshake.as_mut().poll(context));
            // It stays closed if the handshake failed.
            *self = Secured::Closed;
            *self = Secured::Open(ended?);
        }
        Poll::Ready(match self {
            Secured::Plain(stream) => Ok(Pin::new(stream)),
            Secured::Open(stream) => Ok(Pin::new(&mut **stream)),
            Secured::Handshake(_) | Secured::Closed => Err(ErrorKind::NotConnected.into()),
        })
    }
}

async fn handshake(
    certificate: &Tls,
    stream: impl channel::Stream + 'static,
    origin: Option<SocketAddr>,
    caller: &Caller,
) -> io::Result<Box<dyn channel::Stream>> {
    let (stream, holder) = tokio::time::timeout(GREETING, certificate.accept(stream, origin)).await??;
    let _only_once = caller.0.holder.set(holder);
    Ok(Box::new(stream))
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncRead for Secured<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncWrite for Secured<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(context))?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(context))?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Secured::Plain(stream) => stream.is_write_vectored(),
            // TLS copies the slices into its records.
            _ => true,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &*self {
            Secured::Handshake(_) | Secured::Closed => Poll::Ready(Ok(())),
            _ => ready!(self.poll_stream(context))?.poll_shutdown(context),
        }
    }
}
