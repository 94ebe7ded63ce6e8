//! Ending: what the router does with the result of a request.
//!
//! Usually it gives the result to the request's recipient. In seven cases the request goes on instead:
//!
//! - A transaction or a read at ONE shows that a value has expired, and the node has to save the ring's time first. So
//!   the value stays expired after a restart, even if clocks are set back meanwhile. One save is enough for all values
//!   that have expired by then.
//! - It is a [repeat](super::repeats) with an unknown outcome, and an earlier attempt may still know more.
//! - It is under [backpressure](Limit::Backpressure), and has only waited for others. A repeat stays one.
//! - It is a get whose value exceeds the allowance that this node has chosen.
//! - It is a read at ONE that has [missed a write](super::own_writes).
//! - It is a part of a [waiting put](super::waiting).
//! - It has run in a [batch](super::batches), and an earlier request of its sequence has not ended.

use super::admission::MARGIN;
use super::routing::Route;
use super::{Local, Router, RouterPlace, repeats};
use crate::coordinator::context::{Context, Event, Pending, Place, ReplyTo};
use crate::coordinator::orchestrator::EndedPart;
use crate::coordinator::{Ended, Failure, Limit, Need, Now, Operation, Reply, RequestId, Waiter, Waits};
use crate::mutants::{Mutant, planted};

/// Where a result was decided. Only that node counts the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decided {
    Here,
    Elsewhere,
}

impl Decided {
    /// For a result of this node. Some only make the sender ask again.
    pub(super) fn of(result: &Result<Box<Reply>, Failure>) -> Self {
        match result {
            Err(
                Failure::PassedBack(_) | Failure::Declined(_) | Failure::PutOff | Failure::OverAllowance(_),
            ) => Decided::Elsewhere,
            _ => Decided::Here,
        }
    }
}

impl<W: Waiter> Router<W> {
    /// Ends a request whose result may show that a value has expired at this time.
    pub(crate) fn end_once_saved(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        expired_at_ms: Option<u64>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let Some(at_ms) = expired_at_ms.filter(|at_ms| (now.must_save)(*at_ms)) else {
            return self.end(id, result, local, now);
        };
        if planted(Mutant::ExpiryNotDurable) {
            return self.end(id, result, local, now);
        }
        let pending = &mut local.cx.requests[id];
        pending.place = Place::Router(RouterPlace::SavedTime(at_ms));
        pending.router.held = Some(Box::new(result));
        local.cx.out.need(Need::SavedTime);
    }

    /// Goes on with a request after the node has tried to save the time for this expiry.
    pub(crate) fn time_saved(&mut self, id: RequestId, at_ms: u64, local: &mut Local<'_, W>, now: &Now<'_>) {
        let result = local.cx.requests[id].router.held.take().map_or(Err(Failure::SlowDisk), |held| *held);
        self.end_once_saved(id, result, Some(at_ms), local, now);
    }

    /// Ends a request with a result of this node.
    pub(super) fn end(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let is_scan = matches!(local.cx.requests[id].request.operation, Operation::Scan(_));
        let decided = if is_scan { Decided::Elsewhere } else { Decided::of(&result) };
        self.end_as(id, result, decided, local, now);
    }

    pub(super) fn end_as(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        decided: Decided,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let pending = &mut local.cx.requests[id];
        if pending.is_admitted_transaction() {
            self.release_keys(id);
            if self.waits_for_earlier(pending) {
                pending.router.held = Some(Box::new(result));
                return;
            }
        }
        if let Err(Failure::OverAllowance(size)) = result
            && pending.request.allowance.is_none()
            && pending.allowance.is_some_and(|allowance| size > allowance)
        {
            return self.queue_retry(id, size, local.cx);
        }
        let has_only_waited = result.as_ref().is_err_and(|why| self.has_only_waited(pending, why));
        if let (true, Limit::Backpressure(timeout)) = (has_only_waited, pending.limit) {
            (pending.since, pending.deadline) = (now.moment, now.moment + timeout);
            return match self.delay_after_pause(pending, now.moment) {
                true => _ = self.rename(id, local.cx),
                false => self.renew(id, local.cx),
            };
        }
        let Some(result) = repeats::unless_in_doubt(pending, result, now.moment) else { return };
        let has_only_waited = has_only_waited && !pending.is_repeat();
        let Some(mut result) = self.own_writes.unless_stale(pending, result, now.moment) else {
            return self.renew(id, local.cx);
        };
        let Some(mut pending) = local.cx.requests.remove(id) else { return };
        if pending.is_wait {
            local.cx.waits.remove(&pending.request);
        }
        let other_node = pending.other_node().filter(|node| *node != local.cx.me);
        if let Some(permit) = &pending.router.permit {
            self.admission.end(permit, result.as_deref(), other_node.is_some(), now);
        }
        self.sequences.leave(id, &mut pending, local.cx);
        if let Ok(reply) = &mut result {
            // The leader has found that the value has not expired, and that counts.
            reply.now_ms =
                now.time.now_ms.min(reply.expires_at_ms.map_or(u64::MAX, |at| at.saturating_sub(1)));
        }
        if pending.router.waiting.is_some() {
            let Some(ended) = self.continue_waiting(pending, result, local, now) else { return };
            (pending, result) = ended;
        }
        if let (Ok(reply), ReplyTo::Waiter(_), false) = (&mut result, &pending.reply_to, pending.is_routed) {
            reply.show_dates(now.time);
        }
        let Pending { request, reply_to, limit, since, waits, router, .. } = *pending;
        match reply_to {
            ReplyTo::Waiter(waiter) => {
                let waits = Waits::ended(waits, since, now.moment);
                let with_queue = waits.as_ref().filter(|_| matches!(limit, Limit::Deadline(_)));
                let took = with_queue.map_or(now.moment.saturating_sub(since), |waits| waits.took());
                let took = (decided == Decided::Here).then_some(took);
                let has_waited = router.permit.is_some_and(|permit| permit.has_waited);
                local.cx.out.ended.push(Ended { request, waiter, result, took, waits, has_waited });
            }
            ReplyTo::Workflow { workflow, number, .. } => {
                // The members of a larger batch have their own parts in their replies.
                if let ([only], Ok(reply)) = (local.orchestrator.requests_of(workflow), &result)
                    && let Some(permit) = &mut local.cx.requests[*only].router.permit
                {
                    permit.add_step(reply);
                }
                if result.is_ok() && request.is_write_of_attempt() {
                    local.cx.grace.wrote(now.moment.saturating_sub(since), now.moment);
                }
                let from = other_node.unwrap_or(local.cx.me);
                let part = EndedPart { number, request, from, result, has_only_waited };
                local.orchestrator.part_ended(workflow, part, local.cx, now.moment);
            }
            ReplyTo::Executor(id) => local.cx.out.answers.push((id, result)),
            ReplyTo::Nobody => {}
        }
    }

    /// Whether a request has failed only because it has waited for others or for this process, so that it can begin
    /// again. The workflow of a transaction decides that itself.
    fn has_only_waited(&self, Pending { request, since, .. }: &Pending<W>, why: &Failure) -> bool {
        let was_paused = self.pauses.has_ended_after(*since) && why.has_timed_out_undone(request);
        (why.is_of_load() || was_paused) && !matches!(request.operation, Operation::Transact(_))
    }

    /// Lets a get wait for its turn to read a value of this size.
    fn queue_retry(&mut self, id: RequestId, size: u32, cx: &mut Context<W>) {
        let Some(id) = self.rename(id, cx) else { return };
        let pending = &mut cx.requests[id];
        pending.allowance = Some(size.saturating_mul(MARGIN));
        self.suspend(pending, RouterPlace::Retry);
        pending.router.permit.iter_mut().for_each(|permit| self.admission.push_retry(id, permit, size));
    }

    /// Routes a request again.
    fn renew(&mut self, id: RequestId, cx: &mut Context<W>) {
        self.rename(id, cx).into_iter().for_each(|id| cx.emit(Event::Route(id)));
    }

    /// Gives a request a new id, so that no result of its earlier attempts counts.
    fn rename(&mut self, id: RequestId, cx: &mut Context<W>) -> Option<RequestId> {
        let mut pending = cx.requests.remove(id)?;
        pending.router.route = Route::default();
        if planted(Mutant::PutOffLosesItsPlace) && pending.router.reread.is_none() {
            pending.router.position.release_next(cx);
        }
        let id = cx.requests.insert(pending);
        self.sequences.renamed(id, &cx.requests[id]);
        Some(id)
    }
}
