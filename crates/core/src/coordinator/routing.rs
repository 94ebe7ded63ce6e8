//! Routing: chooses the node that coordinates a client's request.
//!
//! Any node accepts any request. It sends the request to the key's first owner that is up, and that it has not found
//! [silent or stalled](super::contacts). If the request was never sent, or if that node passes it back, the next owner
//! gets it. If its result was lost, a read is sent elsewhere, and a write is [repeated](super::repeats).
//!
//! A read does no harm. So if it gets no result soon, and that node answers nothing else either, the next owner gets
//! it as well. The first result counts.

use super::stall::STALL;
use super::{
    Asker, Coordinator, Declined, Failure, Forwarded, Now, Operation, Pending, Place, Reply, RequestId,
    Traced, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::request::machine::LOCK_PATIENCE;
use crate::request::quorum::Owners;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::protocol::TRANSACTIONS;
use crate::ring::token::{Epoch, Segment};
use std::time::Duration;

/// The pause before a request is routed again, because the ring is changing.
const ROUTE_AGAIN: Duration = Duration::from_millis(5);

/// A request with less time left than this is not sent to a node any more, because timeouts travel in milliseconds.
const LEAST_TIME: Duration = Duration::from_millis(1);

/// How far the routing of a request has come.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// The epoch at which its coordinator was chosen.
    pub(super) epoch: Epoch,
    /// The candidates that have not had it, the next one last.
    untried: Owners,
    /// How many other nodes have it now. Only a read or a repeat can have several.
    pub(super) away: u8,
    /// When the last one got it.
    pub(super) sent_at: Moment,
    /// The node that has the first attempt of a write, by the low half of its id.
    first_at: Option<u64>,
    /// How often a coordinator has found the window of a write too narrow.
    pub(super) widenings: u8,
    /// Whether this node has sent its coordinator a withdrawal.
    pub(super) is_withdrawn: bool,
    /// The only node that may get it, because it holds the key.
    pinned: Option<NodeId>,
}

impl Route {
    pub(super) fn pinned_to(pinned: Option<NodeId>) -> Self {
        Route { pinned, ..Route::default() }
    }

    pub(super) fn has_untried(&self) -> bool {
        !self.untried.is_empty()
    }

    /// The node that has a request at this place, or the only one that may get it. `None` is this node.
    pub(super) fn node(&self, place: Place) -> Option<NodeId> {
        if let Place::Away(node) = place { Some(node) } else { self.pinned }
    }
}

impl Layout {
    /// The nodes that may coordinate requests for a segment: first those that are up, then those that are suspect.
    /// Those that are down are left out.
    pub fn candidates(&self, segment: Segment, liveness: &dyn Fn(NodeId) -> Liveness) -> Owners {
        let mut candidates = self.coordinators(segment);
        if candidates.iter().any(|id| liveness(*id) != Liveness::Up) {
            candidates.retain(|id| liveness(*id) != Liveness::Down);
            candidates.sort_by_key(|id| liveness(*id) != Liveness::Up);
        }
        candidates
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Gives a request to the first of its candidates.
    pub(super) fn route(&mut self, id: RequestId, now: &Now<'_>) {
        if self.is_given_up(id) {
            return self.end(id, Err(Failure::Late), now);
        }
        let Pending { request, is_routed, route, .. } = &mut *self.requests[id];
        route.epoch = self.layout.epoch;
        match request.operation {
            Operation::Transact(_) if !self.layout.speaks(TRANSACTIONS) => {
                return self.end(id, Err(Failure::NoTransactions), now);
            }
            Operation::Transact(_) => return self.lead(id, now),
            Operation::Sweep => return self.sweep(id),
            Operation::Withdraw if *is_routed => return self.withdraw(id, now),
            _ => {}
        }
        if let Some(node) = route.pinned {
            return self.send(id, node, now);
        }
        if request.is_conditional() && !self.can_lock {
            return self.end(id, Err(Failure::TooOld), now);
        }
        if matches!(request.operation, Operation::GetLocal | Operation::Scan(_)) {
            return self.begin_local(id, now);
        }
        if *is_routed {
            return self.coordinate(id, now);
        }
        let segment = self.layout.segments.segment(request.token);
        route.untried = self.layout.candidates(segment, &self.contacts.liveness(now));
        if request.coordinate_here && !self.stall.is_stalled(now.moment) {
            route.untried.sort_by_key(|id| *id != self.me);
        }
        route.untried.reverse();
        let Some((_, later)) = route.untried.split_last() else {
            return self.end(id, Err(Failure::NoOwnerUp), now);
        };
        if !(later.contains(&self.me) && self.glance(id, now)) {
            self.try_next(id, now);
        }
    }

    /// Gives a request to its next candidate. After the last one, it is routed again a little later.
    pub(super) fn try_next(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let (is_repeat, Pending { place, route, deadline, .. }) = (pending.is_repeat(), &mut **pending);
        if is_repeat {
            // A result doesn't name its attempt, so no node gets two at once.
            route
                .untried
                .retain(|node| route.first_at != Some(node.low()) && !self.contacts.is_silent(*node));
        }
        match route.untried.pop() {
            Some(node) => self.send(id, node, now),
            None if now.moment >= *deadline => self.end(id, Err(Failure::NoOwnerReached), now),
            None => *place = Place::Paused(now.moment + ROUTE_AGAIN),
        }
    }

    fn send(&mut self, id: RequestId, to: NodeId, now: &Now<'_>) {
        if let Asker::Lead(lead, _) = self.requests[id].asker {
            self.leads.sent(lead, to);
        }
        if to != self.me {
            self.open_window(id, now);
        }
        self.hand_over(id, to, now);
    }

    /// Gives a request to a node with the window that it has.
    fn hand_over(&mut self, id: RequestId, to: NodeId, now: &Now<'_>) {
        let Pending { request, deadline, place, route, window, .. } = &mut *self.requests[id];
        let left = deadline.saturating_sub(now.moment);
        if left < LEAST_TIME {
            return self.end(id, Err(Failure::NoOwnerReached), now);
        }
        if to == self.me {
            return self.coordinate(id, now);
        }
        (*place, route.away, route.sent_at) = (Place::Away(to), route.away.saturating_add(1), now.moment);
        if window.is_some_and(|window| !window.is_repeat) {
            route.first_at = Some(to.low());
        }
        self.out.trace(request.trace.as_slice(), || Traced::Forwarded(to));
        self.out.frame(to).forwards.push(Forwarded { id, request: request.clone(), window: *window, left });
    }

    /// A read has found a lock or an intent that stays, and has to unlock its key. It leaves that to an earlier
    /// candidate that is alive, because that one may [hold](super::holds) the key for a transaction.
    pub(super) fn unlock_for(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let segment = self.layout.segments.segment(pending.request.token);
        let candidates = self.layout.candidates(segment, &self.contacts.liveness(now));
        let patience = LOCK_PATIENCE + self.slack.at(now.moment);
        let is_alive = |node: &NodeId| self.contacts.has_heard(*node, patience, now.moment);
        let earlier = candidates.into_iter().take_while(|node| *node != self.me).find(is_alive);
        match earlier.filter(|_| !planted(Mutant::HeldKeyTakenOver)) {
            Some(node) => {
                pending.route.untried = Owners::from_iter([self.me]);
                self.send(id, node, now);
            }
            None => {
                pending.unlocks = true;
                self.coordinate(id, now);
            }
        }
    }

    /// A node to which the request was forwarded has a result.
    pub(super) fn forward_ended(
        &mut self,
        id: RequestId,
        from: NodeId,
        result: Result<Box<Reply>, Failure>,
        now: &Now<'_>,
    ) {
        if matches!(result, Err(Failure::Declined(Declined::Stalled))) {
            self.contacts.stalled(from, now.moment);
        }
        let Some(pending) = self.requests.get_mut(id) else { return };
        pending.route.away = pending.route.away.saturating_sub(1);
        let was_first = pending.route.first_at.take_if(|node| *node == from.low()).is_some();
        if pending.is_repeat() {
            return self.attempt_ended(id, (from, was_first), result, now);
        }
        let Pending { request, place, route, window, .. } = &mut **pending;
        let is_last = route.away == 0 && matches!(place, Place::Away(_));
        match result {
            Ok(_) | Err(Failure::NotFound) => self.end_as(id, result, false, now),
            // Another coordinator of this read may have a better result.
            Err(_) if !is_last => {}
            Err(why) if why.asks_for_repeat() && window.is_some() && !request.reads() => self.repeat(id, now),
            Err(Failure::Unsent) if route.pinned.is_none() => self.try_next(id, now),
            Err(Failure::CoordinatorLost(_)) if request.reads() && route.pinned.is_none() => {
                self.try_next(id, now)
            }
            // The other node may never have seen the request, so this one counts it.
            Err(Failure::CoordinatorLost(_)) => self.end(id, result, now),
            Err(Failure::PassedBack(epoch)) if epoch > self.layout.epoch => {
                *place = Place::Behind;
                self.out.fetch(from, epoch);
            }
            Err(Failure::PassedBack(_)) if route.epoch != self.layout.epoch => self.route(id, now),
            Err(Failure::PassedBack(_) | Failure::Declined(Declined::Stalled)) => self.try_next(id, now),
            // Only the client can change its own window.
            Err(Failure::Declined(_)) if request.window.is_some() => self.end_as(id, result, false, now),
            Err(Failure::Declined(Declined::AboveCeiling(stamp))) => {
                (now.clock)().observe(stamp);
                route.widenings = route.widenings.saturating_add(1);
                self.send(id, from, now);
            }
            Err(Failure::Declined(Declined::Window)) if window.take().is_some() => {
                self.hand_over(id, from, now)
            }
            Err(_) => self.end_as(id, result, false, now),
        }
    }

    /// Whether this node should still coordinate a request. If not, the request waits for a layout, is passed back, or
    /// is routed again.
    pub(super) fn keeps(&mut self, id: RequestId, now: &Now<'_>) -> bool {
        let pending @ Pending { request, route, since, deadline, .. } = &*self.requests[id];
        let segment = self.layout.segments.segment(request.token);
        let is_first =
            || self.layout.candidates(segment, &self.contacts.liveness(now)).first() == Some(&self.me);
        if pending.is_early(self.layout.epoch) {
            match now.moment < (*since + STALL).min(*deadline) {
                true => self.requests[id].place = Place::Behind,
                false => self.end(id, Err(Failure::Declined(Declined::Window)), now),
            }
            return false;
        }
        // The clock of a former owner may be behind tombstones that the owners have collected. And if a new layout has
        // another first owner, the two would only hinder each other.
        let is_mine =
            self.layout.may_coordinate(self.me, segment) && (route.epoch == self.epoch() || is_first());
        let why = match is_mine {
            true if !self.gives_way(request.token, now) => return true,
            true => Failure::Declined(Declined::Stalled),
            false => Failure::PassedBack(self.epoch()),
        };
        self.give_back(id, why, now);
        false
    }

    /// Lets the node that has the request's client route it again.
    pub(super) fn give_back(&mut self, id: RequestId, why: Failure, now: &Now<'_>) {
        self.requests[id].place = Place::Paused(now.moment);
        if self.requests[id].is_routed {
            self.end(id, Err(why), now);
        }
    }
}
