//! Replies on their way to the client.
//!
//! Some clients send a whole pipeline before they read the first reply. So the connection goes on reading commands
//! while replies wait here. They count against its memory. When that is full, and the client sends more and
//! still reads nothing, further commands are refused. Otherwise both ends would wait for each other.

use bytes::BytesMut;
use futures_util::FutureExt;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::time::Duration;
use thrifty_redis::reply::{Reply, Version};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

/// How long the client may take to read the replies that are ready.
pub(super) const DELIVERY: Duration = Duration::from_secs(30);

/// After this time without any progress, the client doesn't seem to read its replies yet.
const STUCK: Duration = Duration::from_secs(1);

/// Replies of this size are sent without waiting for the other replies of their read.
const WORTH_SENDING: usize = 16 << 10;

/// Space for the replies of a usual read, so that the buffer need not grow step by step.
const USUAL: usize = 2 << 10;

/// A buffer grows up to this size. One for all replies would take up to twice their size until the last is sent.
const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Output {
    buffers: VecDeque<BytesMut>,
    /// Their length, and how much of the first one is sent.
    bytes: usize,
    sent: usize,
    /// Whether the buffers are to be sent now. Each write to a socket costs as much as several commands.
    is_due: bool,
    /// Whether the stream may still hold back some of what it has accepted, as TLS does while the network is busy.
    unflushed: bool,
    /// When the client has to have read so many of these bytes.
    due: Option<(usize, Instant)>,
    /// When the client last accepted something, or had accepted everything.
    progress: Instant,
}

impl Output {
    pub(super) fn new() -> Self {
        Output {
            buffers: VecDeque::new(),
            bytes: 0,
            sent: 0,
            is_due: false,
            unflushed: false,
            due: None,
            progress: Instant::now(),
        }
    }

    /// Whether there is something to send now.
    pub(super) fn is_due(&self) -> bool {
        self.is_due || self.unflushed
    }

    /// The memory of the replies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the client has to have read something, or else it is stuck. `None` if nothing is due.
    pub(super) fn stuck_at(&self) -> Option<Instant> {
        self.is_due().then(|| self.progress + STUCK)
    }

    pub(super) fn push(&mut self, reply: &Reply, version: Version) {
        let size = reply.bytes();
        if self.buffers.back().is_none_or(|last| last.len() + size > BUFFER_BYTES) {
            self.buffers.push_back(BytesMut::with_capacity(size.max(USUAL)));
        }
        let Some(buffer) = self.buffers.back_mut() else { return };
        let before = buffer.len();
        reply.encode(version, buffer);
        self.bytes += buffer.len() - before;
    }

    /// Ends a series of pushes. Unless their replies are due, they may wait for further ones.
    pub(super) fn end_push(&mut self, is_due: bool) {
        if self.bytes == 0 {
            return;
        }
        if !self.is_due() {
            self.progress = Instant::now();
        }
        self.is_due |= is_due || self.bytes >= WORTH_SENDING;
    }

    /// Fails if the client has reset the connection. One that has only closed it does so when a reply arrives, so those
    /// that are ready wait no longer.
    pub(super) fn probe(&mut self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        self.end_push(true);
        stream.write(&[]).now_or_never().transpose().map(drop)
    }

    /// Sends what the client accepts now. Waits until that is something.
    pub(super) async fn send(&mut self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let Some(first) = self.buffers.front().filter(|_| self.is_due) else {
            timeout_at(self.progress + DELIVERY, stream.flush()).await??;
            self.unflushed = false;
            return Ok(());
        };
        let (due, deadline) =
            *self.due.get_or_insert_with(|| (self.bytes - self.sent, Instant::now() + DELIVERY));
        let sent = match timeout_at(deadline, stream.write(&first[self.sent..])).await {
            Ok(Ok(0)) => return Err(ErrorKind::WriteZero.into()),
            Ok(sent) => sent?,
            Err(_elapsed) => return Err(ErrorKind::TimedOut.into()),
        };
        self.due = due.checked_sub(sent).filter(|due| *due > 0).map(|due| (due, deadline));
        self.progress = Instant::now();
        self.unflushed = true;
        self.sent += sent;
        if self.sent == first.len() {
            self.buffers.pop_front();
            self.bytes -= std::mem::take(&mut self.sent);
            self.is_due = self.bytes > 0;
        }
        Ok(())
    }
}
