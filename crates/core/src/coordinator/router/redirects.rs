//! Redirects: how a request finds the leader of its [replica set](crate::sets).
//!
//! The origin sends it to the owner that it takes for the leader. An owner reads for itself. An owner that doesn't lead
//! names the one that does, and the origin sends the request there. If it doesn't reach that node, it asks the owner to
//! *relay* the request. So one broken link needs no takeover.
//!
//! This node's own [executor](crate::executor) counts as one of the owners. It may be silent, too: the node's replica
//! answers no pings while a step of the executor hangs.

use super::ending::Decided;
use super::routing::ROUTE_AGAIN;
use super::{Local, Router, RouterPlace};
use crate::coordinator::context::{Context, Pending, Place};
use crate::coordinator::{Call, Declined, Failure, Need, Now, Operation, Reply, Request, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::request::change::{Change, Edit};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::sets::Set;
use std::sync::Arc;

/// After so many redirects, a request pauses before each further one, because a takeover is under way.
const QUICK_REDIRECTS: u8 = 2;

impl<W> Pending<W> {
    /// The request as a call. The executor has less time, so that its failure arrives before the deadline.
    pub(super) fn call(&self, now: Moment) -> Call {
        Call {
            request: self.request.clone(),
            window: self.window,
            allowance: self.allowance,
            is_routed: self.is_routed,
            deadline: self.deadline - self.deadline.saturating_sub(now) / 32,
        }
    }

    fn set<'a>(&self, cx: &'a Context<W>) -> &'a Set {
        cx.leaders.target(cx.layout.segments.segment(self.request.token), self.window)
    }

    fn set_relay(&mut self, may_relay: bool) {
        if self.request.may_relay != may_relay {
            Arc::make_mut(&mut self.request).may_relay = may_relay;
        }
    }
}

/// Whether a request may go to any owner, also to a follower.
fn may_go_to_follower(request: &Request) -> bool {
    matches!(request.operation, Operation::Get | Operation::GetRecord { .. } | Operation::Look(_))
}

/// Whether the result of a request is sure to depend on the ring's time.
fn needs_time(request: &Request) -> bool {
    let expires =
        matches!(request.operation, Operation::Change(Change { edit: Edit::Put { ttl: Some(_), .. }, .. }));
    expires || (request.is_conditional() && !request.continues())
}

fn shows_expiry(reply: &Reply) -> bool {
    reply.expires_at_ms.is_some()
        || reply.record.as_ref().is_some_and(|record| record.expires_at_ms.is_some())
}

fn wait_for_time<W>(id: RequestId, cx: &mut Context<W>) {
    cx.requests[id].place = Place::Router(RouterPlace::Time);
    cx.out.need(Need::Time);
}

/// Gives this node's executor a request that counts as sent to it.
pub(super) fn call_executor<W>(id: RequestId, cx: &mut Context<W>, now: &Now<'_>) {
    let pending = &mut cx.requests[id];
    let route = &mut pending.router.route;
    route.lacks_time = !now.knows_time && !pending.has_asked_time;
    if route.lacks_time && needs_time(&pending.request) {
        route.away -= 1;
        route.first_at.take_if(|node| *node == cx.me.low());
        return wait_for_time(id, cx);
    }
    cx.out.calls.push((id, pending.call(now.moment)));
}

impl<W: Waiter> Router<W> {
    /// Gives a request to the first of its candidates.
    pub(super) fn route_to_leader(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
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
        if may_go_to_follower(&pending.request) && pending.router.route.redirects == 0 {
            untried.sort_by_key(|node| *node != cx.me);
        }
        untried.reverse();
        pending.router.route.untried = untried;
        self.try_next(id, local, now);
    }

    /// Takes the results that only make a request go elsewhere, and returns the others.
    pub(super) fn unless_redirected(
        &mut self,
        id: RequestId,
        from: NodeId,
        result: Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) -> Option<Result<Box<Reply>, Failure>> {
        let cx = &mut *local.cx;
        let pending = &mut cx.requests[id];
        // It has gone to another node since.
        if pending.away_at() != Some(from) {
            return Some(result);
        }
        match result {
            Ok(reply) if from == cx.me && pending.router.route.lacks_time && shows_expiry(&reply) => {
                wait_for_time(id, cx);
            }
            Err(Failure::Declined(Declined::Redirect(to)))
                if !pending.is_routed || pending.request.may_relay =>
            {
                self.follow_redirect(id, from, to, local, now);
            }
            // Its origin decides what follows.
            result if pending.is_routed => {
                let result = result.map_err(|why| match why {
                    Failure::Unsent => Failure::PassedBack(cx.layout.epoch),
                    Failure::CoordinatorLost(_) if planted(Mutant::LostRelayUndone) => {
                        Failure::PassedBack(cx.layout.epoch)
                    }
                    Failure::CoordinatorLost(_) => Failure::Declined(Declined::Unfinished),
                    why => why,
                });
                let decided = if from == cx.me { Decided::of(&result) } else { Decided::Elsewhere };
                self.end_as(id, result, decided, local, now);
            }
            // It stays a repeat, because its client may have sent one to the new set.
            Err(Failure::Declined(Declined::Moved(epoch))) => {
                pending.window.iter_mut().for_each(|window| window.epoch = epoch);
                if epoch > cx.layout.epoch {
                    pending.place = Place::Router(RouterPlace::Layout);
                    cx.out.fetch(from, epoch);
                } else {
                    self.route(id, local, now);
                }
            }
            result => return Some(result),
        }
        None
    }

    fn follow_redirect(
        &mut self,
        id: RequestId,
        from: NodeId,
        to: NodeId,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let cx = &mut *local.cx;
        if cx.is_given_up(id) {
            // Its client may have written a newer value meanwhile.
            return self.end(id, Err(Failure::Late), local, now);
        }
        let set = cx.requests[id].set(cx);
        // This node's executor names an owner that reaches the leader, or has replaced it. Either can take the request.
        let names_relay = from == cx.me && cx.requests[id].request.may_relay && !cx.requests[id].is_routed;
        if set.owner(to).is_some() && !names_relay {
            cx.leaders.redirected(set.id(), to);
        }
        let pending = &mut cx.requests[id];
        let route = &mut pending.router.route;
        route.redirects = route.redirects.saturating_add(1);
        if pending.is_routed {
            // A request is relayed only once.
            pending.set_relay(false);
            return self.hand_over(id, to, local, now);
        }
        if pending.pinned_to.is_some() {
            return self.end(id, Err(Failure::NotHeld), local, now);
        }
        let is_unreachable = cx.detector.is_silent(to) || (now.liveness)(to) == Liveness::Down;
        if pending.request.reads() && route.first_at == Some(to.low()) && !is_unreachable {
            // That node still has the read. The others are asked again if it hangs.
            route.untried.insert(0, from);
            pending.place = Place::Router(RouterPlace::Away(to));
        } else if names_relay && !is_unreachable && to != cx.me && route.first_at != Some(to.low()) {
            // A result doesn't name its attempt, so the node with the first one gets no repeat.
            self.send(id, to, local, now);
        } else if is_unreachable && from != cx.me && !pending.request.may_relay {
            pending.set_relay(true);
            self.send(id, from, local, now);
        } else if route.redirects > QUICK_REDIRECTS {
            pending.place = Place::Router(RouterPlace::Paused(now.moment + ROUTE_AGAIN));
        } else {
            self.route(id, local, now);
        }
    }
}
