//! The node's end of a connection, with or without TLS.
//!
//! The handshake begins when the server first reads from the connection. So it doesn't delay other connections.

use super::connection_limits::GREETING;
use crate::wire::channel;
use crate::wire::tls::{Holder, Tls};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The client of a connection with TLS.
#[derive(Clone, Default)]
pub(super) struct Caller(Arc<Known>);

#[derive(Default)]
struct Known {
    /// What its certificate says; set after the handshake.
    holder: OnceLock<Option<Holder>>,
    /// Whether it has sent a valid token.
    is_user: AtomicBool,
}

impl Caller {
    /// What it is; `None` if it has no certificate of this ring.
    pub(super) fn holder(&self) -> Option<Holder> {
        self.0.holder.get().copied().flatten()
    }

    /// Whether it has shown neither a certificate of the ring nor a valid token.
    pub(super) fn is_stranger(&self) -> bool {
        self.holder().is_none() && !self.0.is_user.load(Ordering::Relaxed)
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
    pub(super) fn accept(tls: Tls, stream: S, origin: Option<SocketAddr>) -> (Self, Caller) {
        let caller = Caller::default();
        let known = caller.clone();
        let handshake = async move {
            let (stream, holder) = tokio::time::timeout(GREETING, tls.accept(stream, origin)).await??;
            let _only_once = known.0.holder.set(holder);
            Ok(Box::new(stream) as Box<dyn channel::Stream>)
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
