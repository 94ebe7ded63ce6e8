//! A workflow: a plan, and the requests that wait for it.

use super::plan::{Exit, MOST_IN_FLIGHT, Plan};
use super::pools::Weight;
use super::{Batch, LONGEST, has_time_for_attempt};
use crate::coordinator::context::{Context, Due, Event, Pending, PutOff, ReplyTo};
use crate::coordinator::{Failure, Limit, RequestId, WorkflowId};
use crate::record::intent::is_decision;
use crate::request::question::TraceId;
use crate::ring::node::Moment;
use std::sync::Arc;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Workflow {
    pub(super) plan: Box<dyn Plan>,
    /// The requests that still wait for their replies.
    pub(super) batch: Batch,
    pub(super) trace: Option<TraceId>,
    /// The last of their deadlines.
    pub(super) deadline: Moment,
    /// When it has last begun the timeouts of those under backpressure again.
    pub(super) extended_at: Option<Moment>,
    pub(super) weight: Weight,
    /// While its programs run: from when on it may move aside.
    pub(super) aside_at: Option<Moment>,
    /// See [`Orchestrator::is_small`](super::Orchestrator::is_small).
    pub(super) is_small: bool,
    /// Whether it is in the queue of what is due.
    pub(super) is_due: bool,
    /// What shows its requests that its plan has not ended. Each of them has one weak reference.
    pub(super) alive: Arc<()>,
}

impl Workflow {
    pub(super) fn reply_to<W>(&self, workflow: WorkflowId, number: usize) -> ReplyTo<W> {
        ReplyTo::Workflow { workflow, number, alive: Arc::downgrade(&self.alive) }
    }

    /// Lets the workflow advance later in this step.
    pub(super) fn wake<W>(&mut self, id: WorkflowId, cx: &mut Context<W>) {
        if !std::mem::replace(&mut self.is_due, true) {
            cx.due.push_back(Due::Workflow(id));
        }
    }

    /// Begins the timeouts of its requests under backpressure again. Returns whether it has any.
    pub(super) fn extend_deadlines<W>(&mut self, cx: &mut Context<W>, now: Moment) -> bool {
        if self.extended_at == Some(now) {
            return true;
        }
        for id in &self.batch.members {
            let pending = &mut cx.requests[*id];
            if let Limit::Backpressure(timeout) = pending.limit
                && now < pending.since + LONGEST
            {
                pending.deadline = now + timeout;
                self.deadline = self.deadline.max(pending.deadline);
                self.extended_at = Some(now);
            }
        }
        self.extended_at == Some(now)
    }

    /// Tells the plan of the requests that are late while others are not.
    pub(super) fn watch_deadlines<W>(&mut self, cx: &Context<W>, now: Moment) {
        let deadline = |id: &RequestId| cx.requests[*id].deadline;
        self.deadline = self.batch.members.iter().map(deadline).max().unwrap_or(self.deadline);
        if now < self.deadline {
            for id in self.batch.members.iter().filter(|id| now >= deadline(id)) {
                self.plan.time_out_member(*id);
            }
        }
    }

    /// Lets a request leave, unless it has left before.
    pub(super) fn leave<W>(&mut self, id: RequestId, exit: Exit, cx: &mut Context<W>, now: Moment) {
        let Some(at) = self.batch.members.iter().position(|member| *member == id) else { return };
        self.batch.members.remove(at);
        let pending = &mut cx.requests[id];
        let event = match exit {
            Exit::Result { result, expired_at_ms } => {
                let result = result.map(Box::new).map_err(|why| blame(pending, why, now));
                Event::Ended { id, result, expired_at_ms }
            }
            Exit::Late(_) if has_time_for_attempt(pending, now) => Event::PutOff(id, PutOff::Next),
            Exit::Late(why) => Event::Ended { id, result: Err(why), expired_at_ms: None },
            Exit::PutOff(next) => {
                if let Some(tries) = &mut pending.orchestrator.tries {
                    tries.count -= 1;
                }
                Event::PutOff(id, next)
            }
        };
        cx.emit(event);
    }
}

/// Why a workflow has failed for this request. If a large transaction runs out of time, the key at which that happens
/// is not to blame.
pub(super) fn blame<W>(pending: &Pending<W>, why: Failure, now: Moment) -> Failure {
    let Pending { request, since, deadline, .. } = pending;
    let is_late = now >= *deadline - deadline.saturating_sub(*since) / 10;
    match (request.keys().count(), why) {
        (keys, Failure::Undone(..) | Failure::KeyBusy) if keys > MOST_IN_FLIGHT && is_late => {
            Failure::TooSlow(keys)
        }
        (_, why) => why,
    }
}

/// The same failure without the name of a key that only other members of its batch use.
pub(super) fn without_other_keys<W>(pending: &Pending<W>, why: &Failure) -> Failure {
    match why {
        Failure::Undone(key, _)
            if !is_decision(key) && pending.request.keys().all(|(own, ..)| own != key) =>
        {
            Failure::KeyBusy
        }
        why => why.clone(),
    }
}
