//! The memory of one connection: that of its next command, its open `MULTI`, its pipeline and its unsent replies.

use crate::core::accounts::ShareId;
use crate::wire::budget::{Budget, Held, Wanted};
use futures_util::FutureExt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use thrifty_redis::error::{Code, Error};
use tokio::task::coop::unconstrained;

/// The pipeline reserves memory in steps of this size, which is enough for the commands of a usual read.
const STEP_BYTES: usize = 64 << 10;

/// See the module's documentation.
pub(super) struct Reservation {
    held: Held,
    /// The part of the next command, and what that waits for beyond it.
    next: usize,
    wanted: Option<Wanted>,
    /// The part of the session and the output.
    beside: usize,
}

impl Reservation {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Reservation { held: budget.nothing(), next: 0, wanted: None, beside: 0 }
    }

    pub(super) fn share(&self) -> ShareId {
        self.held.share()
    }

    /// Notes what the session and the output use.
    pub(super) fn count(&mut self, beside: usize) {
        self.beside = beside;
    }

    /// Lets the pipeline use so many bytes in all.
    #[inline]
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), Error> {
        let lacking = (bytes + self.next + self.beside).saturating_sub(self.held.bytes());
        if lacking == 0 || self.held.grow(lacking.max(STEP_BYTES)).is_ok() {
            return Ok(());
        }
        self.held.grow(lacking).map_err(|status| Error::new(Code::Oom, status.message()))
    }

    /// Holds just what is used, if the pipeline has so many bytes. Replies that exist already may exceed the limit.
    pub(super) fn settle(&self, bytes: usize) {
        self.held.resize(bytes + self.next + self.beside);
    }

    /// Memory for work on another thread, which may exceed the limit.
    pub(super) fn separate(&self, bytes: usize) -> Held {
        self.held.another_beyond(bytes)
    }

    /// Takes back such memory, for the replies that were made with it.
    pub(super) fn merge(&self, part: Held) {
        self.held.merge(part);
    }

    /// The memory that the pipeline's requests keep if the connection ends before them.
    pub(super) fn of_requests(&self) -> Held {
        self.separate(self.held.bytes().saturating_sub(self.next + self.beside))
    }

    /// The memory that the next command has.
    pub(super) fn of_next(&self) -> usize {
        self.next
    }

    /// The memory that it waits for.
    pub(super) fn wanted(&self) -> usize {
        self.wanted.as_ref().map_or(0, Wanted::bytes)
    }

    /// Gets so many bytes for the next command, or queues for them. Returns whether it has them.
    pub(super) fn wait_for(&mut self, bytes: usize) -> bool {
        if self.next + self.wanted() < bytes {
            self.wanted = None;
            self.wanted = Some(self.held.wait_for(bytes - self.next));
        }
        unconstrained(poll_fn(|context| self.poll_served(context))).now_or_never();
        self.next >= bytes
    }

    /// Leaves the queue, and gets so many bytes for the next command if they are free now.
    pub(super) fn take(&mut self, bytes: usize) -> Result<(), Error> {
        self.wanted = None;
        self.held
            .grow(bytes.saturating_sub(self.next))
            .map_err(|status| Error::new(Code::Oom, status.message()))?;
        self.next = self.next.max(bytes);
        Ok(())
    }

    /// Is ready when the next command has got what it has queued for.
    #[inline]
    pub(super) fn poll_served(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(wanted) = &mut self.wanted else { return Poll::Pending };
        let part = ready!(wanted.poll_unpin(context));
        self.wanted = None;
        self.next += part.bytes();
        self.held.merge(part);
        Poll::Ready(())
    }

    /// The next command was taken, or never will be.
    #[inline]
    pub(super) fn end_command(&mut self) {
        self.next = 0;
        self.wanted = None;
    }
}
