//! Redirects: how a request finds the leader of its [replica set](crate::sets).
//!
//! An owner that doesn't lead names the one that does, and the origin sends the request there. If it doesn't reach that
//! node, it asks the owner to *relay* the request. So one broken link needs no takeover. If the leader then dies or hangs,
//! the relay gives the request back, and its origin decides what follows.

use super::ending::Decided;
use super::routing::{ROUTE_AGAIN, wait_for_time};
use super::{Local, Router, RouterPlace};
use crate::coordinator::context::Place;
use crate::coordinator::{Declined, Failure, Now, Reply, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::ring::node::{Liveness, NodeId};

/// The most redirects that a request follows at once. It pauses before each further one, because a takeover is under way.
const QUICK_REDIRECTS: u8 = 2;

fn shows_expiry(reply: &Reply) -> bool {
    reply.expires_at_ms.is_some()
        || reply.record.as_ref().is_some_and(|record| record.expires_at_ms.is_some())
}

impl<W: Waiter> Router<W> {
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
        // It has gone to another node since. But that may have refused a read already.
        let is_last_of_read = pending.request.reads() && pending.router.route.away == 0;
        if !pending.away_at().is_some_and(|node| node == from || is_last_of_read) {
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
                let reads = pending.request.reads();
                let result = result.map_err(|why| match why {
                    Failure::Unsent => Failure::PassedBack(cx.layout.epoch),
                    Failure::CoordinatorLost(_) if reads || planted(Mutant::LostRelayUndone) => {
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
