//! Cleanup: the writes of a transaction that follow its reply. They replace its intents, and delete its decision.
//!
//! No client waits for them. Sent at once, each would take a sync of its own, and the next request would wait for that.
//! So they are deferred until this node sends another write, whose frames and syncs they share.

use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Place};
use crate::coordinator::{Now, Operation, RequestId, Waiter};
use crate::record::intent::is_decision;
use crate::ring::node::Moment;
use crate::transaction::Step;
use std::time::Duration;

/// The longest time for which a write is deferred.
const LONGEST: Duration = Duration::from_millis(5);

/// So many writes are worth a sync of their own.
const ENOUGH: usize = 8;

/// The writes that are deferred.
#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// Their ids. Some of these writes may have ended.
    requests: Vec<RequestId>,
    /// When they begin at the latest.
    due: Option<Moment>,
}

impl Cleanup {
    /// Lets them begin in this step, because it sends a write anyway, or because a request may wait for one of them.
    pub(super) fn hurry(&mut self) {
        self.due = self.due.and(Some(Moment::ZERO));
    }
}

impl Executor {
    /// Defers a request if it only cleans up. Returns whether it did.
    pub(super) fn defers<W>(&mut self, id: RequestId, cx: &mut Context<W>, now: Moment) -> bool {
        let pending = &mut cx.requests[id];
        let cleans_up = match &pending.request.operation {
            Operation::Step(_, step) => matches!(**step, Step::Finish),
            operation => matches!(operation, Operation::Change(_)) && is_decision(&pending.request.key),
        };
        if !cleans_up || pending.place == Place::Executor(ExecutorPlace::Deferred) {
            return false;
        }
        pending.place = Place::Executor(ExecutorPlace::Deferred);
        self.cleanup.requests.push(id);
        self.cleanup.due.get_or_insert(now + LONGEST);
        let is_awaited = self.latches.waiting(pending.request.token).next().is_some();
        if is_awaited || self.cleanup.requests.len() >= ENOUGH {
            self.cleanup.hurry();
        }
        true
    }

    /// Begins the deferred requests, if they are due. Returns whether they were.
    pub(crate) fn clean_up(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) -> bool {
        if self.cleanup.due.take_if(|due| now.moment >= *due).is_none() {
            return false;
        }
        for id in std::mem::take(&mut self.cleanup.requests) {
            if cx
                .requests
                .get(id)
                .is_some_and(|pending| pending.place == Place::Executor(ExecutorPlace::Deferred))
            {
                self.execute(id, cx, now);
            }
        }
        true
    }
}
