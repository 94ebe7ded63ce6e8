//! Timeouts: when a request has waited in the router for too long, and what happens to it then.

use super::{Local, Router, RouterPlace};
use crate::coordinator::context::{Context, LONGEST_SILENCE, PING_AFTER, Pending, ReplyTo};
use crate::coordinator::orchestrator::Orchestrator;
use crate::coordinator::{Failure, Now, Operation, RequestId, Ticket, Waiter};
use crate::repeat::upload_time;
use crate::request::HEDGE;
use crate::request::question::Question;
use crate::ring::node::{Liveness, NodeId};

/// Tells the failure detector which nodes this one waits for, and sends its pings.
pub(super) fn watch_nodes<W>(cx: &mut Context<W>, now: &Now<'_>) {
    // Any answer of a node ends the wait for it, although it may have further requests.
    for pending in cx.requests.values() {
        let sent_at = pending.router.route.sent_at();
        if let Some(node) =
            pending.away_at().filter(|_| now.moment >= sent_at + PING_AFTER && !pending.is_wait)
        {
            cx.detector.awaits(node, sent_at);
        }
    }
    if cx.stall.is_stalled(now.moment) {
        cx.detector.stalled(cx.me, now.moment);
    }
    for node in cx.detector.tick(cx.me, now) {
        cx.out.frame(node).questions.push((Ticket { scan: RequestId::default(), epoch: 0 }, Question::Ping));
    }
}

impl RouterPlace {
    /// Whether a request has waited here for long enough.
    pub(crate) fn is_overdue<W>(
        self,
        pending: &Pending<W>,
        orchestrator: &Orchestrator,
        cx: &Context<W>,
        now: &Now<'_>,
    ) -> bool {
        let Pending { since, deadline, .. } = pending;
        match self {
            _ if now.moment >= *deadline => true,
            // It needs a quarter of its time to run.
            RouterPlace::Key | RouterPlace::Retry => {
                now.moment >= *deadline - deadline.saturating_sub(*since) / 4
            }
            RouterPlace::Paused(until) => now.moment >= until,
            RouterPlace::Layout => {
                pending.is_early(cx.layout.epoch) && now.moment >= *since + cx.stall.time_to_fetch()
            }
            RouterPlace::Away(node) => !pending.is_wait && leaves(pending, node, orchestrator, cx, now),
            RouterPlace::Sequence | RouterPlace::Time | RouterPlace::Doubt | RouterPlace::SavedTime(_) => {
                false
            }
        }
    }
}

/// Whether a request stops waiting for a node that hangs. A read needs less evidence than a write.
fn leaves<W>(
    pending: &Pending<W>,
    node: NodeId,
    orchestrator: &Orchestrator,
    cx: &Context<W>,
    now: &Now<'_>,
) -> bool {
    let Pending { request, reply_to, router, window, .. } = pending;
    let is_relayed = pending.is_routed && node != cx.me;
    if window.is_none() && request.reads() && !is_relayed {
        let hedge = HEDGE + 2 * now.distance(cx.me, node);
        return now.moment >= router.route.sent_at() + hedge
            && router.route.has_untried()
            && !cx.detector.has_heard(node, hedge, now.moment);
    }
    let may_leave = || {
        window.is_some()
            || (is_relayed && (request.reads() || matches!(request.operation, Operation::Step(..))))
            || matches!(reply_to, ReplyTo::Workflow { workflow, .. } if orchestrator.is_small(*workflow))
    };
    // The leader of a large write may fill its own link with the copies, so that its answers are late or dropped.
    let may_be_sending = || {
        let time = upload_time(request.bytes()).min(LONGEST_SILENCE);
        now.moment < router.route.sent_at() + time || cx.detector.has_heard(node, time, now.moment)
    };
    // A node that gossip has given up gets no pings, so it may never count as silent.
    let is_down = (now.liveness)(node) == Liveness::Down;
    (cx.detector.is_silent(node) || is_down)
        && request.operation != Operation::Cancel
        && may_leave()
        && !may_be_sending()
        && cx.has_stand_in(node, request.token, now)
}

impl<W: Waiter> Router<W> {
    /// Routes a request that is overdue again, or ends it.
    pub(crate) fn time_out(
        &mut self,
        id: RequestId,
        place: RouterPlace,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let pending = &mut local.cx.requests[id];
        let has_time = now.moment < pending.deadline;
        let failure = match place {
            RouterPlace::Sequence | RouterPlace::Time => Failure::Late,
            RouterPlace::Key => Failure::KeyBusy,
            RouterPlace::Retry => Failure::Overloaded,
            // The other node forwards it again if its client still waits.
            RouterPlace::Paused(_) if pending.is_routed => Failure::PassedBack(local.cx.layout.epoch),
            RouterPlace::Paused(_) | RouterPlace::Layout => return self.route(id, local, now),
            // Its origin sees only this relay, which answers.
            RouterPlace::Away(node) if has_time && pending.is_routed && node != local.cx.me => {
                return self.forward_ended(id, node, Err(Failure::CoordinatorLost(node)), local, now);
            }
            RouterPlace::Away(_) if has_time && pending.window.is_some() => {
                return self.repeat(id, local, now);
            }
            RouterPlace::Away(node) if has_time && pending.request.reads() => {
                pending.router.route.first_at.get_or_insert(node.low());
                return self.try_next(id, local, now);
            }
            RouterPlace::Away(node) => Failure::CoordinatorSilent(node),
            RouterPlace::Doubt => {
                pending.router.held.take().and_then(|held| held.err()).unwrap_or(Failure::InDoubt(None))
            }
            RouterPlace::SavedTime(_) => Failure::SlowDisk,
        };
        self.end(id, Err(failure), local, now);
    }
}
