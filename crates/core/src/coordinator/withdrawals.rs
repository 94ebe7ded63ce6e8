//! Withdrawals: a write whose client has gone doesn't begin, even if it waits at another node.
//!
//! The node that had the client tells the coordinator, which remembers the write's id for as long as that may wait.
//! Usually a write begins at once, so only those are withdrawn that have been away for a while. A repeat never is: the
//! client may have sent it through another node.

use super::{
    Asker, Coordinator, Now, Operation, Pending, Place, Reply, Request, RequestId, RequestKind, Waiter,
};
use crate::record::Version;
use crate::repeat::{Window, WriteId};
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often a node looks whether the clients of its forwarded writes are still there.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Withdrawals {
    /// The writes that other nodes have withdrawn, with their deadlines.
    received: BTreeMap<WriteId, Moment>,
    look_at: Moment,
}

impl Withdrawals {
    pub(super) fn has(&self, window: Option<Window>) -> bool {
        window.is_some_and(|window| !window.is_repeat && self.received.contains_key(&window.id))
    }
}

impl<W: Waiter> Coordinator<W> {
    pub(super) fn tick_withdrawals(&mut self, now: &Now<'_>) {
        if now.moment < self.withdrawals.look_at + LOOK_EVERY {
            return;
        }
        self.withdrawals.look_at = now.moment;
        self.withdrawals.received.retain(|_, deadline| now.moment < *deadline);
        let is_abandoned = |Pending { asker, place, route, window, .. }: &Pending<W>| {
            matches!(place, Place::Away(_))
                && window.is_some_and(|window| !window.is_repeat)
                && !route.is_withdrawn
                && now.moment >= route.sent_at + LOOK_EVERY
                && matches!(asker, Asker::Waiter(waiter) if waiter.is_gone())
        };
        for id in self.waiting(is_abandoned) {
            let Pending { request, place, route, window, deadline, .. } = &mut *self.requests[id];
            route.is_withdrawn = true;
            let window = *window;
            let withdrawal = Request {
                window,
                ..Request::new(request.key.clone(), Operation::Withdraw, Consistency::Quorum)
            };
            let (to, deadline) = (route.node(*place), *deadline);
            self.ask(withdrawal, Asker::Nobody, to, deadline);
        }
    }

    /// Carries out an [`Operation::Withdraw`].
    pub(super) fn withdraw(&mut self, id: RequestId, now: &Now<'_>) {
        let Pending { window, deadline, .. } = *self.requests[id];
        if self.withdrawals.received.len() < super::admission::MOST {
            self.withdrawals.received.extend(window.map(|window| (window.id, deadline)));
        }
        let reply = Reply::new(RequestKind::Get, Version::ABSENT, Consistency::Quorum, self.epoch());
        self.end(id, Ok(Box::new(reply)), now);
    }
}
