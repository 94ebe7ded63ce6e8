//! Routing: chooses the owner that gets a client's request.
//!
//! Any node accepts any request. It sends the request to the owner that it takes for the leader of the key's
//! [set](crate::sets), unless it has found that one silent. An owner reads for itself. If the request was never sent, or
//! if that node passes it back, the next owner gets it. If its result was lost, a read is sent elsewhere, and a write is
//! [repeated](super::repeats).
//!
//! This node's own [executor](crate::executor) counts as one of the owners. It may be silent, too: the node's replica
//! tells a ping if a step of the executor hangs.
//!
//! A read does no harm. So if it gets no result soon, and that node answers nothing else either, the next owner gets
//! it as well. The first result counts.

use super::ending::Decided;
use super::{Local, Router, RouterPlace};
use crate::coordinator::context::{Context, Pending, Place, ReplyTo};
use crate::coordinator::{
    Call, Declined, Failure, Forwarded, Need, Now, Operation, Reply, Request, RequestId, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::request::change::{Change, Edit};
use crate::request::quorum::Owners;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::sets::Set;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a request is routed again, because the ring is changing.
pub(super) const ROUTE_AGAIN: Duration = Duration::from_millis(5);

/// A request with less time left than this is not sent to a node any more, because timeouts travel in milliseconds.
const LEAST_TIME: Duration = Duration::from_millis(1);

/// How far the routing of a request has come.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// The candidates that have not had the request, the next one last.
    pub(super) untried: Owners,
    /// How many other nodes have it now. Only a read or a repeat can have several.
    pub(super) away: u8,
    /// When the last one got it, in nanoseconds. A [`Moment`] would make each request larger.
    sent_at_ns: u64,
    /// The node that has the first attempt of a write, or a read that has also gone to another node, by the low half of its id.
    pub(super) first_at: Option<u64>,
    /// How often it was redirected.
    pub(super) redirects: u8,
    /// Whether this node's executor has got it before the node knew the ring's time.
    pub(super) lacks_time: bool,
    /// Whether this node has sent that node a cancellation.
    pub(super) is_cancelled: bool,
}

impl Route {
    pub(super) fn sent_at(&self) -> Moment {
        Moment::from_nanos(self.sent_at_ns)
    }

    pub(super) fn has_untried(&self) -> bool {
        !self.untried.is_empty()
    }
}

impl<W> Pending<W> {
    /// The node whose result the request waits for.
    pub(super) fn away_at(&self) -> Option<NodeId> {
        if let Place::Router(RouterPlace::Away(node)) = self.place { Some(node) } else { None }
    }

    /// The node that has the request, or the only one that may get it.
    pub(super) fn other_node(&self) -> Option<NodeId> {
        self.away_at().or(self.pinned_to.as_deref().copied())
    }

    /// The request as a call. The executor has less time, so that its failure arrives before the deadline.
    pub(super) fn call(&self, cx: &Context<W>, now: Moment) -> Call {
        let workflow_bytes = match self.reply_to {
            ReplyTo::Workflow { workflow, .. } => cx.bytes_by_workflow.get(workflow).copied().unwrap_or(0),
            _ => 0,
        };
        Call {
            request: self.request.clone(),
            window: self.window,
            allowance: self.allowance,
            is_routed: self.is_routed,
            deadline: self.deadline - self.deadline.saturating_sub(now) / 32,
            workflow_bytes,
        }
    }

    /// The set that gets it.
    pub(super) fn set<'a>(&self, cx: &'a Context<W>) -> &'a Set {
        cx.leaders.target(cx.layout.segments.segment(self.request.token), self.window)
    }

    pub(super) fn set_relay(&mut self, may_relay: bool) {
        if self.request.may_relay != may_relay {
            Arc::make_mut(&mut self.request).may_relay = may_relay;
        }
    }
}

/// Whether a request may go to any owner, also to a follower.
fn may_go_to_follower(request: &Request) -> bool {
    matches!(request.operation, Operation::Get | Operation::GetRecord | Operation::Look(_))
}

/// Whether a failure says only that a read has gone to the wrong node.
fn asks_for_another_owner(why: &Failure) -> bool {
    matches!(
        why,
        Failure::Unsent
            | Failure::CoordinatorLost(_)
            | Failure::PassedBack(_)
            | Failure::Declined(Declined::Stalled)
    )
}

/// Whether the result of a request is sure to depend on the ring's time.
fn needs_time(request: &Request) -> bool {
    let expires =
        matches!(request.operation, Operation::Change(Change { edit: Edit::Put { ttl: Some(_), .. }, .. }));
    expires || (request.is_conditional() && !request.continues())
}

pub(super) fn wait_for_time<W>(id: RequestId, cx: &mut Context<W>) {
    cx.requests[id].place = Place::Router(RouterPlace::Time);
    cx.out.need(Need::Time);
}

/// Gives this node's executor a request that counts as sent to it.
fn call_executor<W>(id: RequestId, cx: &mut Context<W>, now: &Now<'_>) {
    let pending = &mut cx.requests[id];
    let route = &mut pending.router.route;
    route.lacks_time = !now.knows_time && !pending.has_asked_time;
    if route.lacks_time && needs_time(&pending.request) {
        route.away -= 1;
        route.first_at.take_if(|node| *node == cx.me.low());
        return wait_for_time(id, cx);
    }
    let call = cx.requests[id].call(cx, now.moment);
    cx.out.calls.push((id, call));
}

impl<W: Waiter> Router<W> {
    /// Gives a request to the role or the owner that carries it out.
    pub(crate) fn route(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        if cx.is_given_up(id) {
            return self.end(id, Err(Failure::Late), local, now);
        }
        cx.requests[id].routed_at = cx.layout.epoch;
        let pending = &cx.requests[id];
        match pending.request.operation {
            Operation::Transact(_) => self.route_transaction(id, local, now),
            Operation::Sweep => local.orchestrator.sweep(id, cx),
            Operation::Scan(_) => local.scanner.begin(id, cx, now),
            Operation::Cancel if pending.is_routed => self.take_cancellation(id, local, now),
            _ => self.route_to_leader(id, local, now),
        }
    }

    /// Gives a request to the first of its candidates.
    fn route_to_leader(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        let pending = &cx.requests[id];
        if pending.is_routed || pending.request.operation == Operation::GetLocal {
            return self.send(id, cx.me, local, now);
        }
        let segment = cx.layout.segments.segment(pending.request.token);
        // Only the client can change its own window.
        if pending
            .request
            .window
            .is_some_and(|it| !pending.is_repeat() && !cx.leaders.has_stayed(segment, it))
        {
            return self.end(id, Err(Failure::Declined(Declined::Window)), local, now);
        }
        let set = pending.set(cx);
        let leader = cx.leaders.leader(set);
        let may_relay = (now.liveness)(leader) != Liveness::Down && cx.detector.is_silent(leader);
        let mut untried = cx.leaders.candidates(set, &cx.detector.liveness(now));
        let pending = &mut cx.requests[id];
        pending.set_relay(may_relay);
        if let Some(&node) = pending.pinned_to.as_deref() {
            return self.send(id, node, local, now);
        }
        if untried.is_empty() {
            return self.end(id, Err(Failure::NoOwnerUp), local, now);
        }
        if pending.router.route.redirects == 0 {
            // The answers on a broken link may come too late to tell of a new leader, but often enough to end a silence.
            if let Some(topology) = now.topology.filter(|_| !planted(Mutant::BrokenLinkTriedFirst)) {
                untried.sort_by_key(|node| !topology.joins(cx.me, *node));
            }
            if may_go_to_follower(&pending.request) && !cx.detector.is_silent(cx.me) {
                untried.sort_by_key(|node| *node != cx.me);
            }
        }
        untried.reverse();
        pending.router.route.untried = untried;
        self.try_next(id, local, now);
    }

    /// Gives a request to its next candidate. After the last one, it is routed again a little later.
    pub(super) fn try_next(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let pending = &mut local.cx.requests[id];
        if pending.away_at().is_some() && pending.is_waiter_gone() {
            // Its client may have written a newer value while the last candidate had the request.
            return self.end(id, Err(Failure::Late), local, now);
        }
        if pending.is_repeat() {
            // A result doesn't name its attempt, so no node gets two at once.
            let Route { untried, first_at, .. } = &mut pending.router.route;
            untried.retain(|node| *first_at != Some(node.low()) && !local.cx.detector.is_silent(*node));
        }
        match pending.router.route.untried.pop() {
            Some(node) => self.send(id, node, local, now),
            None if now.moment >= pending.deadline => self.end(id, Err(Failure::NoOwnerReached), local, now),
            None => pending.place = Place::Router(RouterPlace::Paused(now.moment + ROUTE_AGAIN)),
        }
    }

    pub(super) fn send(&mut self, id: RequestId, to: NodeId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let pending = &local.cx.requests[id];
        if let ReplyTo::Workflow { workflow, .. } = pending.reply_to {
            local.orchestrator.sent(workflow, to);
        }
        if to != local.cx.me || !pending.is_routed {
            local.cx.open_window(id, now);
        }
        self.hand_over(id, to, local, now);
    }

    /// Gives a request to a node with the window that it has.
    pub(super) fn hand_over(&mut self, id: RequestId, to: NodeId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        let Pending { request, deadline, place, router, window, allowance, .. } = &mut *cx.requests[id];
        let left = deadline.saturating_sub(now.moment);
        if left < LEAST_TIME {
            return self.end(id, Err(Failure::NoOwnerReached), local, now);
        }
        *place = Place::Router(RouterPlace::Away(to));
        let route = &mut router.route;
        (route.away, route.sent_at_ns) = (route.away.saturating_add(1), now.moment.as_nanos() as u64);
        if window.is_some_and(|window| !window.is_repeat) {
            route.first_at = Some(to.low());
        }
        if to == cx.me {
            return call_executor(id, cx, now);
        }
        cx.out.traced.extend(request.trace.map(|trace| (trace, to)));
        let forwarded =
            Forwarded { id, request: request.clone(), window: *window, allowance: *allowance, left };
        cx.out.frame(to).forwards.push(forwarded);
    }

    /// Takes the result from a node to which the request was forwarded.
    pub(crate) fn forward_ended(
        &mut self,
        id: RequestId,
        from: NodeId,
        result: Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        if matches!(result, Err(Failure::Declined(Declined::Stalled))) {
            local.cx.detector.stalled(from, now.moment);
        }
        let epoch = local.cx.layout.epoch;
        let Some(pending) = local.cx.requests.get_mut(id) else { return };
        let route = &mut pending.router.route;
        route.away = route.away.saturating_sub(1);
        let was_first = route.first_at.take_if(|node| *node == from.low()).is_some();
        if let Err(Failure::Expired(at_ms, why)) = result {
            return self.end_once_saved(id, Err(*why), Some(at_ms), local, now);
        }
        let Some(result) = self.unless_redirected(id, from, result, local, now) else { return };
        let decided = if from == local.cx.me { Decided::of(&result) } else { Decided::Elsewhere };
        let pending = &mut local.cx.requests[id];
        if pending.is_repeat() {
            return self.attempt_ended(id, from, was_first, result, local, now);
        }
        let is_last = pending.router.route.away == 0 && pending.away_at().is_some();
        let (reads, may_move) = (pending.request.reads(), pending.pinned_to.is_none());
        // An earlier owner that still has this read may hang.
        let goes_on =
            reads && pending.away_at() == Some(from) && result.as_ref().is_err_and(asks_for_another_owner);
        match result {
            Ok(_) | Err(Failure::NotFound | Failure::OverAllowance(_)) => {
                self.end_as(id, result, decided, local, now)
            }
            // The set has asked all owners for a good copy.
            Err(Failure::ValueLost) if reads => self.end_as(id, result, decided, local, now),
            // A transaction holds the key, so another owner would only wait until the deadline.
            Err(Failure::PutOff) if reads => self.end_as(id, result, decided, local, now),
            // Another owner that has this read may have a better result.
            Err(_) if !is_last && !goes_on => {}
            Err(why) if why.asks_for_repeat() && pending.window.is_some() && !reads => {
                self.repeat(id, local, now);
            }
            Err(Failure::Unsent) if may_move => self.try_next(id, local, now),
            Err(Failure::CoordinatorLost(_)) if reads && may_move => self.try_next(id, local, now),
            // The other node may never have seen the request, so this one counts it.
            Err(Failure::CoordinatorLost(_)) => self.end(id, result, local, now),
            Err(Failure::PassedBack(theirs)) if theirs > epoch => {
                pending.place = Place::Router(RouterPlace::Layout);
                local.cx.out.fetch(from, theirs);
            }
            Err(Failure::PassedBack(_)) if pending.routed_at != epoch => self.route(id, local, now),
            Err(Failure::PassedBack(_) | Failure::Declined(Declined::Stalled)) => {
                self.try_next(id, local, now)
            }
            // Only the client can change its own window.
            Err(Failure::Declined(_)) if pending.request.window.is_some() => {
                self.end_as(id, result, decided, local, now);
            }
            Err(Failure::Declined(Declined::Window)) if pending.window.is_some() => {
                pending.window = None;
                self.hand_over(id, from, local, now);
            }
            Err(_) => self.end_as(id, result, decided, local, now),
        }
    }
}
