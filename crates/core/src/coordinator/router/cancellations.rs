//! Cancellations: a write whose client has gone doesn't begin, even if it waits at another node.
//!
//! The node that had the client tells the leader, which remembers the write's id for as long as that may wait.
//! Usually a write begins at once, so only those are cancelled that have been away for a while. A repeat never is: the
//! client may have sent it through another node.

use super::{Local, Router};
use crate::coordinator::context::{Context, MOST_REQUESTS, Pending, ReplyTo};
use crate::coordinator::{Now, Operation, Reply, Request, RequestId, RequestKind, Waiter};
use crate::record::Version;
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use std::time::Duration;

/// How often a node looks whether the clients of its forwarded writes are still there.
const LOOK_EVERY: Duration = Duration::from_millis(50);

impl<W: Waiter> Router<W> {
    /// Cancels the forwarded writes whose clients have gone, and forgets old cancellations of other nodes.
    pub(super) fn cancel_abandoned(&mut self, cx: &mut Context<W>, now: Moment) {
        if now < self.cancelled_at + LOOK_EVERY {
            return;
        }
        self.cancelled_at = now;
        cx.cancelled.retain(|_, deadline| now < *deadline);
        let is_abandoned = |pending: &Pending<W>| {
            pending.away_at().is_some()
                && pending.window.is_some_and(|window| !window.is_repeat)
                && !pending.router.route.is_cancelled
                && now >= pending.router.route.sent_at() + LOOK_EVERY
                && matches!(&pending.reply_to, ReplyTo::Waiter(waiter) if waiter.is_gone())
        };
        for id in cx.select(is_abandoned) {
            let pending = &mut cx.requests[id];
            pending.router.route.is_cancelled = true;
            let request = Request::new(pending.request.key.clone(), Operation::Cancel, Consistency::Quorum);
            let (window, to, deadline) = (pending.window, pending.away_at(), pending.deadline);
            cx.ask(Request { window, ..request }, ReplyTo::Nobody, to, deadline);
        }
    }

    /// Carries out an [`Operation::Cancel`].
    pub(super) fn take_cancellation(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        let Pending { window, deadline, .. } = *cx.requests[id];
        // Its result comes after the end of this request, and is ignored.
        let call = cx.requests[id].call(cx, now.moment);
        cx.out.calls.push((id, call));
        if cx.cancelled.len() < MOST_REQUESTS {
            cx.cancelled.extend(window.map(|window| (window.id, deadline)));
        }
        let reply = Reply::new(RequestKind::Get, Version::ABSENT, Consistency::Quorum, cx.layout.epoch);
        self.end(id, Ok(Box::new(reply)), local, now);
    }
}
