//! Routing: chooses the node that coordinates a client's request.
//!
//! Any node accepts any request. It sends the request to the key's first owner that is up. If the request was never
//! sent, or if that node passes it back, the next owner gets it. If it was sent but the result was lost, a read is
//! retried elsewhere. The outcome of a write is then unknown, so it is not retried: it might happen twice.
//!
//! A node that hangs is found to be down only after a second or more. So if a read gets no result soon, and that node
//! answers nothing else either, the next owner gets the read as well. The first result counts.

use super::suspension::READ_AFTER;
use super::{Asker, Coordinator, Failure, Note, Now, Operation, Pending, Place, Reply, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::request::machine::LOCK_PATIENCE;
use crate::request::quorum::Owners;
use crate::request::read::HEDGE;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::protocol::{CONDITIONAL_WRITES, TRANSACTIONS};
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
    /// How many coordinators have it now. Only a read can have several.
    away: u8,
    /// When the last one got it.
    sent_at: Moment,
    /// Whether the last one has it for the second time.
    is_repeated: bool,
    /// When a node first passed it back.
    passed_back_at: Option<Moment>,
    /// The only node that may get it, because it holds the key.
    pinned: Option<NodeId>,
}

impl Route {
    pub(super) fn pinned_to(pinned: Option<NodeId>) -> Self {
        Route { pinned, ..Route::default() }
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
        let Pending { request, is_routed, route, .. } = &mut self.requests[id];
        route.epoch = self.layout.epoch;
        match request.operation {
            Operation::Transact(_) if !self.layout.speaks(TRANSACTIONS) => {
                return self.end(id, Err(Failure::NoTransactions), now);
            }
            Operation::Transact(_) => return self.lead(id, now),
            Operation::Sweep => return self.sweep(id),
            _ => {}
        }
        if let Some(node) = route.pinned {
            return self.send(id, node, now);
        }
        if request.is_conditional() && !self.layout.speaks(CONDITIONAL_WRITES) {
            return self.end(id, Err(Failure::TooOld), now);
        }
        if matches!(request.operation, Operation::GetLocal | Operation::Scan(_)) {
            return self.begin_local(id, now);
        }
        if *is_routed {
            return self.coordinate(id, now);
        }
        route.untried = self.layout.candidates(self.layout.segments.segment(request.token), now.liveness);
        if request.coordinate_here {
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
        let Pending { place, route, .. } = &mut self.requests[id];
        route.is_repeated = false;
        match route.untried.pop() {
            Some(node) => self.send(id, node, now),
            None => *place = Place::Paused(now.moment + ROUTE_AGAIN),
        }
    }

    fn send(&mut self, id: RequestId, to: NodeId, now: &Now<'_>) {
        let Pending { request, asker, deadline, place, route, .. } = &mut self.requests[id];
        let left = deadline.saturating_sub(now.moment);
        if left < LEAST_TIME {
            return self.end(id, Err(Failure::NoOwnerReached), now);
        }
        if let Asker::Lead(lead, _) = asker {
            self.leads.sent(*lead, to);
        }
        if to == self.me {
            return self.coordinate(id, now);
        }
        (*place, route.away, route.sent_at) = (Place::Away(to), route.away.saturating_add(1), now.moment);
        self.out.note(request.trace.as_slice(), || Note::Forwarded(to));
        self.out.frame(to).forwards.push((id, request.clone(), left));
    }

    /// A read has found a lock or an intent that stays, and has to unlock its key. It leaves that to an earlier
    /// candidate that is alive, because that one may [hold](super::holds) the key for a transaction.
    pub(super) fn unlock_for(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let candidates =
            self.layout.candidates(self.layout.segments.segment(pending.request.token), now.liveness);
        let patience = LOCK_PATIENCE + self.slack.at(now.moment);
        let is_alive =
            |node: &NodeId| self.heard.get(node).is_some_and(|heard| now.moment < *heard + patience);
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

    /// Whether a read waits for a coordinator that hangs, and another one can get it.
    pub(super) fn should_hedge(&self, pending: &Pending<W>, now: &Now<'_>) -> bool {
        let Place::Away(node) = pending.place else { return false };
        let is_silent = || self.heard.get(&node).is_none_or(|heard| now.moment >= *heard + HEDGE);
        let Route { sent_at, untried, .. } = &pending.route;
        now.moment >= *sent_at + HEDGE && pending.request.reads() && !untried.is_empty() && is_silent()
    }

    /// A node to which the request was forwarded has a result.
    pub(super) fn forward_ended(
        &mut self,
        id: RequestId,
        from: NodeId,
        result: Result<Box<Reply>, Failure>,
        now: &Now<'_>,
    ) {
        let Some(Pending { request, place, route, .. }) = self.requests.get_mut(id) else { return };
        route.away = route.away.saturating_sub(1);
        let is_last = route.away == 0 && matches!(place, Place::Away(_));
        match result {
            Ok(_) | Err(Failure::NotFound) => self.end_as(id, result, false, now),
            // Another coordinator of this read may have a better result.
            Err(_) if !is_last => {}
            Err(Failure::Unsent) if route.pinned.is_none() => self.try_next(id, now),
            Err(Failure::CoordinatorLost(_)) if request.reads() => self.try_next(id, now),
            Err(Failure::CoordinatorLost(_)) if planted(Mutant::LostWriteForwardedAgain) => {
                self.try_next(id, now)
            }
            // The other node may never have seen the request, so this one counts it.
            Err(Failure::CoordinatorLost(_)) => self.end(id, result, now),
            Err(Failure::PassedBack(epoch)) if epoch > self.layout.epoch => {
                *place = Place::Behind;
                self.out.fetch(from, epoch);
            }
            Err(Failure::PassedBack(_)) if route.epoch != self.layout.epoch => self.route(id, now),
            // That node may have been suspended, and then passes writes back for a moment. A conditional write waits
            // for that to end: at the next owner it would race with the writes that this one begins itself.
            Err(Failure::PassedBack(epoch))
                if epoch == self.layout.epoch
                    && route.is_repeated
                    && request.is_conditional()
                    && now.moment < *route.passed_back_at.get_or_insert(now.moment) + READ_AFTER =>
            {
                *place = Place::Paused(now.moment + ROUTE_AGAIN);
            }
            // The request was late, or that node has installed this layout while the request waited there. It gets a
            // second try before the next owner, because two coordinators abort each other's writes.
            Err(Failure::PassedBack(_)) if !route.is_repeated => {
                route.is_repeated = true;
                self.send(id, from, now);
            }
            Err(Failure::PassedBack(_)) => self.try_next(id, now),
            Err(_) => self.end_as(id, result, false, now),
        }
    }

    /// Whether this node should still coordinate a request. If not, the request is passed back or routed again.
    pub(super) fn keeps(&mut self, id: RequestId, now: &Now<'_>) -> bool {
        let Pending { request, is_routed, route, place, .. } = &mut self.requests[id];
        let segment = self.layout.segments.segment(request.token);
        // The clock of a former owner may be behind tombstones that the owners have collected. And if a new layout has
        // another first owner, the two would only hinder each other.
        let is_first = || self.layout.candidates(segment, now.liveness).first() == Some(&self.me);
        if self.layout.may_coordinate(self.me, segment) && (route.epoch == self.layout.epoch || is_first()) {
            return true;
        }
        *place = Place::Paused(now.moment);
        if *is_routed {
            self.end(id, Err(Failure::PassedBack(self.epoch())), now);
        }
        false
    }
}
