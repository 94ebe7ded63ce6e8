//! Ticks: what happens to a request because it has waited too long.

use super::contacts::PING_AFTER;
use super::stall::STALL;
use super::{
    Asker, Coordinator, Declined, Failure, Now, Operation, Pending, Place, RequestId, RoundId, Ticket,
    Waiter, Waits,
};
use crate::mutants::{Mutant, planted};
use crate::request::machine::Outcome;
use crate::request::question::Ask;
use crate::request::read::HEDGE;
use crate::ring::node::NodeId;
use crate::ring::token::Token;

/// The key of a [ping](super::contacts). Its epoch is 0, so a replica of any version refuses it without a look.
const PING: &[u8] = b"ping";

impl<W: Waiter> Coordinator<W> {
    pub(super) fn tick(&mut self, now: &Now<'_>) {
        self.look_at_waits(now);
        self.tick_contacts(now);
        self.tick_withdrawals(now);
        for request in self.admission.tick(now.moment) {
            self.refuse(request.submitted, Waits::queued(request.arrived, now.moment));
        }
        // Rounds first: at the deadline of a request, its round knows better whether anything was done.
        self.tick_rounds(now);
        self.handle_events(now);
        for id in self.waiting(|pending| self.is_overdue(pending, now)) {
            self.move_on(id, now);
            self.handle_events(now);
        }
        self.tick_leads();
        // The leads of this node renew their leases first.
        while self.continues(now) {}
        self.tick_holds(now);
    }

    fn tick_contacts(&mut self, now: &Now<'_>) {
        // Any answer of a node ends the wait for it, although it may have further requests.
        for Pending { place, route, .. } in self.requests.values().map(Box::as_ref) {
            if let Place::Away(node) = place
                && now.moment >= route.sent_at + PING_AFTER
            {
                self.contacts.awaits(*node, route.sent_at);
            }
        }
        if self.stall.is_stalled(now.moment) {
            self.contacts.stalled(self.me, now.moment);
        }
        for node in self.contacts.tick(now) {
            let ticket = Ticket { round: RoundId::default(), epoch: 0 };
            self.out.frame(node).questions.push(
                ticket,
                0,
                (PING, Token::of(PING)),
                (&Ask::Version, &[]),
                None,
            );
        }
    }

    fn is_overdue(&self, pending: &Pending<W>, now: &Now<'_>) -> bool {
        let Pending { request, since, deadline, .. } = pending;
        match pending.place {
            Place::Led => false,
            _ if now.moment >= *deadline => true,
            Place::Paused(until) => now.moment >= until,
            Place::Behind => pending.is_early(self.epoch()) && now.moment >= *since + STALL,
            Place::Away(node) => self.leaves(pending, node, now),
            // A quarter of its time is left to lock the key.
            Place::Turn => {
                now.moment >= *deadline - deadline.saturating_sub(*since) / 4
                    && !(request.reads() || pending.is_repeat())
                    && self.waits_for_transactions(request)
            }
            Place::SavedTime(_) => {
                !matches!(
                    request.operation,
                    Operation::Transact(_) | Operation::GetLocal | Operation::Scan(_)
                ) && self.gives_way(request.token, now)
            }
            _ => false,
        }
    }

    /// Whether a request stops waiting for a coordinator that hangs. A read needs less evidence than a write.
    fn leaves(&self, pending: &Pending<W>, node: NodeId, now: &Now<'_>) -> bool {
        let Pending { request, asker, route, window, .. } = pending;
        if request.reads() && window.is_none() {
            return now.moment >= route.sent_at + HEDGE
                && route.has_untried()
                && !self.contacts.has_heard(node, HEDGE, now.moment);
        }
        if request.operation == Operation::Withdraw {
            return false;
        }
        let may_leave =
            || window.is_some() || matches!(asker, Asker::Lead(lead, _) if self.leads.is_small(*lead));
        self.contacts.is_silent(node) && may_leave() && self.has_stand_in(node, request.token, now)
    }

    /// Routes a request that is overdue again, or ends it.
    fn move_on(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let has_time = now.moment < pending.deadline;
        let failure = match pending.place {
            Place::Unled | Place::Led => Failure::Overloaded,
            // The other node forwards it again if its client still waits.
            Place::Paused(_) if pending.is_routed => Failure::PassedBack(self.layout.epoch),
            Place::Paused(_) | Place::Behind => return self.route(id, now),
            Place::Away(_) if has_time && pending.window.is_some() => return self.repeat(id, now),
            Place::Away(_) if has_time && pending.request.reads() => return self.try_next(id, now),
            Place::Away(node) => Failure::CoordinatorSilent(node),
            Place::Doubt => pending.held.take().and_then(|held| held.err()).unwrap_or(Failure::InDoubt(None)),
            Place::Follows | Place::Time | Place::Deferred => Failure::Late,
            Place::Turn => self.waited_in_vain(id),
            Place::Round if planted(Mutant::RunningCalledUndone) => Failure::KeyBusy,
            Place::Round => Failure::Owners(Outcome::TimedOut, Vec::new()),
            // Its result changes nothing, so another node can find it again.
            Place::SavedTime(_) if has_time => {
                return self.give_back(id, Failure::Declined(Declined::Stalled), now);
            }
            Place::SavedTime(_) => Failure::SlowDisk,
        };
        self.end(id, Err(failure), now);
    }
}
