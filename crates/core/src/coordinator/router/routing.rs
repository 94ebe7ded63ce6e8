//! Routing: chooses the node that coordinates a client's request.
//!
//! Any node accepts any request. It sends the request to the key's first owner that is up, and that it has not found
//! silent or stalled. If the request was never sent, or if that node passes it back, the next owner gets it. If its
//! result was lost, a read is sent elsewhere, and a write is [repeated](super::repeats).
//!
//! A read does no harm. So if it gets no result soon, and that node answers nothing else either, the next owner gets
//! it as well. The first result counts.

use super::ending::Decided;
use super::{Local, Router, RouterPlace, redirects};
use crate::USES_LOG;
use crate::coordinator::context::{Pending, Place, ReplyTo};
use crate::coordinator::{Declined, Failure, Forwarded, Now, Operation, Reply, RequestId, Traced, Waiter};
use crate::mutants::{Mutant, planted};
use crate::request::machine::LOCK_PATIENCE;
use crate::request::quorum::Owners;
use crate::ring::node::{Moment, NodeId};
use crate::ring::protocol::TRANSACTIONS;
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
    /// How often a coordinator has found the window of a write too narrow.
    widenings: u8,
    /// How often it was redirected.
    pub(super) redirects: u8,
    /// Whether this node's executor has got it before the node knew the ring's time.
    pub(super) lacks_time: bool,
    /// Whether this node has sent its coordinator a cancellation.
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

    /// The node that has the request, or the only one that may get it. `None` is this node.
    pub(super) fn other_node(&self) -> Option<NodeId> {
        self.away_at().or(self.pinned_to.as_deref().copied())
    }
}

impl<W: Waiter> Router<W> {
    /// Gives a request to the first of its candidates.
    pub(crate) fn route(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        if cx.is_given_up(id) {
            return self.end(id, Err(Failure::Late), local, now);
        }
        cx.requests[id].routed_at = cx.layout.epoch;
        let Pending { ref request, is_routed, ref pinned_to, place, .. } = *cx.requests[id];
        match request.operation {
            // No directory may have intents while its layout still admits a node that would misread them.
            Operation::Transact(_) if !cx.layout.speaks(TRANSACTIONS) => {
                return self.end(id, Err(Failure::NoTransactions), local, now);
            }
            Operation::Transact(_) => return self.route_transaction(id, local, now),
            Operation::Sweep => return local.orchestrator.sweep(id, cx),
            Operation::Cancel if is_routed => return self.take_cancellation(id, local, now),
            _ => {}
        }
        if USES_LOG && !matches!(request.operation, Operation::Scan(_)) {
            return self.route_to_leader(id, local, now);
        }
        if let Some(&node) = pinned_to.as_deref() {
            return self.send(id, node, local, now);
        }
        if is_routed || matches!(request.operation, Operation::GetLocal | Operation::Scan(_)) {
            return local.executor.execute(id, cx, now);
        }
        let mut untried = cx.candidates(request.token, now);
        if request.coordinate_here && !cx.stall.is_stalled(now.moment) {
            untried.sort_by_key(|id| *id != cx.me);
            cx.rank(&mut untried, request.token, now);
        }
        untried.reverse();
        let Some((_, later)) = untried.split_last() else {
            return self.end(id, Err(Failure::NoOwnerUp), local, now);
        };
        let may_read_here = place == Place::Router(RouterPlace::Sequence) && later.contains(&cx.me);
        cx.requests[id].router.route.untried = untried;
        if !(may_read_here && local.executor.read_optimistically(id, cx, now)) {
            self.try_next(id, local, now);
        }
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
        if to != local.cx.me || (USES_LOG && !pending.is_routed) {
            local.cx.open_window(id, pending.router.route.widenings, now);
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
        if to == cx.me && !USES_LOG {
            return local.executor.execute(id, cx, now);
        }
        *place = Place::Router(RouterPlace::Away(to));
        let route = &mut router.route;
        (route.away, route.sent_at_ns) = (route.away.saturating_add(1), now.moment.as_nanos() as u64);
        if window.is_some_and(|window| !window.is_repeat) {
            route.first_at = Some(to.low());
        }
        if to == cx.me {
            return redirects::call_executor(id, cx, now);
        }
        cx.out.trace(&[request.trace], || Traced::Forwarded(to));
        let forwarded =
            Forwarded { id, request: request.clone(), window: *window, allowance: *allowance, left };
        cx.out.frame(to).forwards.push(forwarded);
    }

    /// Chooses the node that unlocks the key of a read. That is an earlier candidate if one is alive, because it may
    /// hold the key for a transaction.
    pub(crate) fn route_unlock(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let cx = &mut *local.cx;
        let patience = LOCK_PATIENCE + cx.grace.at(now.moment);
        let candidates = cx.candidates(cx.requests[id].request.token, now).into_iter();
        let is_alive = |node: &NodeId| cx.detector.has_heard(*node, patience, now.moment);
        let mut earlier = candidates.take_while(|node| *node != cx.me).find(is_alive);
        if planted(Mutant::HeldKeyTakenOver) {
            earlier = None;
        }
        match earlier {
            Some(node) => {
                cx.requests[id].router.route.untried = Owners::from_iter([cx.me]);
                self.send(id, node, local, now);
            }
            None => local.executor.unlock_and_read(id, cx, now),
        }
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
        let result = match USES_LOG {
            true => self.unless_redirected(id, from, result, local, now),
            false => Some(result),
        };
        let Some(result) = result else { return };
        let decided = if from == local.cx.me { Decided::of(&result) } else { Decided::Elsewhere };
        let pending = &mut local.cx.requests[id];
        if pending.is_repeat() {
            return self.attempt_ended(id, from, was_first, result, local, now);
        }
        let is_last = pending.router.route.away == 0 && pending.away_at().is_some();
        let (reads, may_move) = (pending.request.reads(), pending.pinned_to.is_none());
        match result {
            Ok(_) | Err(Failure::NotFound | Failure::OverAllowance(_)) => {
                self.end_as(id, result, decided, local, now)
            }
            // The set has asked all owners for a good copy.
            Err(Failure::ValueLost) if USES_LOG && reads => self.end_as(id, result, decided, local, now),
            // A transaction holds the key, so another coordinator of this read would only wait until the deadline.
            Err(Failure::PutOff) if reads => self.end_as(id, result, decided, local, now),
            // Another coordinator of this read may have a better result.
            Err(_) if !is_last => {}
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
            Err(Failure::Declined(Declined::AboveCeiling(stamp))) => {
                (now.clock)().observe(stamp);
                pending.router.route.widenings = pending.router.route.widenings.saturating_add(1);
                self.send(id, from, local, now);
            }
            Err(Failure::Declined(Declined::Window)) if pending.window.is_some() => {
                pending.window = None;
                self.hand_over(id, from, local, now);
            }
            Err(_) => self.end_as(id, result, decided, local, now),
        }
    }

    /// Lets the node that has the request's client route it again.
    pub(crate) fn give_back(&mut self, id: RequestId, why: Failure, local: &mut Local<'_, W>, now: &Now<'_>) {
        let pending = &mut local.cx.requests[id];
        pending.place = Place::Router(RouterPlace::Paused(now.moment));
        if pending.is_routed {
            self.end(id, Err(why), local, now);
        }
    }
}
