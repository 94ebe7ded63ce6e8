//! Waiting puts, at the node that has their client.
//!
//! Such a put is a series of requests, each with its own timeout:
//!
//! 1. The put, unless it has a ticket. It gets one if the key has a value or a [queue](crate::coordinator::executor).
//! 2. An [`Operation::Wait`], again and again. It changes nothing, so it can go to any coordinator at any time.
//! 3. At its turn, the put again. It is admitted like a new request, and gets a new window.
//!
//! So a put never waits while it is a write, and one that ends with [`Failure::NotYet`] can't take effect any more.

use super::{Local, Router};
use crate::coordinator::context::{Context, Pending, Place, ReplyTo};
use crate::coordinator::{Declined, Failure, Limit, Now, Operation, Reply, Request, RequestId, Wait, Waiter};
use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::request::change::Unmet;
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// The most waits on one node: those of its clients, and those that other nodes have sent.
pub(crate) const MOST_WAITS: usize = 8192;

/// The longest [`Operation::Wait`]. So the waiters of a node that vanishes hold up the others no longer than this.
const LONGEST_STEP: Duration = Duration::from_secs(2);

/// How much longer the origin waits for the answer to one, beyond a round trip. An idle coordinator ticks seldom.
const MARGIN: Duration = Duration::from_millis(300);

/// The least timeout that the wait of a call leaves to its put. If the call is too short, each gets half of it.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node looks whether its waiters are still there, and still have the same coordinator.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What a waiting put keeps from one of its requests to the next.
#[derive(Debug)]
pub(super) struct WaitingPut {
    /// The request of its client.
    put: Arc<Request>,
    arrived: Moment,
    /// When its wait ends.
    until: Moment,
    /// The timeout of each put.
    timeout: Duration,
    /// Whether its client wants to wait longer, so that it is expected to ask again.
    returns: bool,
    ticket: u64,
    never_expires: bool,
    /// The first candidate for its key when its present wait began.
    coordinator: Option<NodeId>,
}

impl WaitingPut {
    /// The state of a put that a client has just sent; `None` if it doesn't wait.
    pub(super) fn of(put: &Arc<Request>, limit: Limit, now: Moment) -> Option<Box<Self>> {
        let (wait, Limit::Deadline(deadline)) = (put.wait.as_deref()?, limit) else { return None };
        let (left, longest) = (deadline.saturating_sub(now), put.longest_wait());
        let time = if longest.is_zero() || longest + LEAST_TIMEOUT <= left {
            longest
        } else {
            longest.min(left / 2)
        };
        Some(Box::new(WaitingPut {
            put: put.clone(),
            arrived: now,
            until: now + time,
            timeout: left - time,
            returns: time < wait.time,
            ticket: wait.ticket,
            never_expires: false,
            coordinator: None,
        }))
    }

    /// The put with its ticket. Without one, it is the request of the client.
    fn put(&self, now: Moment) -> (Arc<Request>, Limit) {
        let with_ticket = |ticket| {
            let wait = Some(Box::new(Wait { ticket, ..Wait::default() }));
            Arc::new(Request { wait, window: None, ..Request::clone(&self.put) })
        };
        let put = if self.ticket == 0 { self.put.clone() } else { with_ticket(self.ticket) };
        (put, Limit::Deadline(now.min(self.until) + self.timeout))
    }

    fn wait<W>(&mut self, cx: &Context<W>, now: &Now<'_>) -> (Arc<Request>, Limit) {
        let time = self.until.saturating_sub(now.moment).min(LONGEST_STEP);
        self.coordinator = cx.candidates(self.put.token, now).first().copied();
        let margin = (MARGIN + now.round_trip()).min(self.timeout);
        (Arc::new(self.request(Operation::Wait, time)), Limit::Deadline(now.moment + time + margin))
    }

    fn request(&self, operation: Operation, time: Duration) -> Request {
        let wait = Some(Box::new(Wait { time, ticket: self.ticket, ..Wait::default() }));
        Request {
            wait,
            ..Request::with_token(self.put.key.clone(), self.put.token, operation, Consistency::Quorum)
        }
    }

    /// Its request and its result if a part of it was refused. An overload at its turn only lets it ask again.
    pub(super) fn refused(self, why: Failure) -> (Arc<Request>, Failure) {
        let asks_again = self.ticket > 0 && why == Failure::Overloaded;
        let why = if asks_again { self.not_yet() } else { why };
        (self.put, why)
    }

    fn not_yet(&self) -> Failure {
        Failure::NotYet { ticket: self.ticket, never_expires: self.never_expires }
    }

    /// Its first request.
    pub(super) fn first<W>(&mut self, cx: &Context<W>, now: &Now<'_>) -> (Arc<Request>, Limit) {
        if self.ticket == 0 { self.put(now.moment) } else { self.wait(cx, now) }
    }
}

impl<W: Waiter> Router<W> {
    /// Goes on with a waiting put, one of whose requests has ended with this result. Returns that request if the result
    /// is now that of the put.
    pub(super) fn continue_waiting(
        &mut self,
        mut ended: Box<Pending<W>>,
        result: &mut Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) -> Option<Box<Pending<W>>> {
        let (Some(mut it), ReplyTo::Waiter(waiter)) = (ended.router.waiting.take(), &ended.reply_to) else {
            return Some(ended);
        };
        let was_wait = ended.is_wait;
        let mut is_turn = false;
        match result {
            // A client's repeat may find a put that has begun before this request arrived.
            Ok(_) if it.ticket == 0 => {}
            Ok(reply) if !was_wait => {
                // The client's clock may be slower by a thousandth.
                let began = if planted(Mutant::WaitOverstated) { now.moment } else { ended.since };
                reply.waited_ms = (began.saturating_sub(it.arrived).as_micros() / 1001) as u32;
            }
            // A coordinator up to version 0.6.0 takes a wait for a get.
            Ok(found) => *result = Err(Failure::Unmet(Unmet::Condition, Some(found.version))),
            Err(Failure::NotYet { ticket, never_expires }) => {
                (it.ticket, it.never_expires) = (*ticket, *never_expires)
            }
            Err(Failure::NotFound) => match waiter.check(&it.put) {
                Ok(()) => is_turn = true,
                Err(denied) => *result = Err(denied),
            },
            Err(why) if was_wait && (why.is_unknown() || matches!(why, Failure::Declined(_))) => {
                *why = it.not_yet();
            }
            Err(_) => {}
        }
        let (is_not_yet, is_gone) = (matches!(result, Err(Failure::NotYet { .. })), waiter.is_gone());
        let waits = is_not_yet && now.moment < it.until && !self.is_stopping;
        if (is_turn || waits) && !is_gone {
            let (request, limit) = if is_turn { it.put(now.moment) } else { it.wait(local.cx, now) };
            let mut next = boxed(Pending::new(request, ended.reply_to, limit, now.moment));
            next.router.waiting = Some(it);
            self.enter(next, None, local, now);
            return None;
        }
        let keeps_place = is_not_yet && !is_gone && (it.returns || self.is_stopping);
        let has_place = it.ticket > 0 && !matches!(result, Ok(_) | Err(Failure::Unmet(..)));
        if has_place && !keeps_place && !planted(Mutant::GoneWaiterStays) {
            match ended.away_at() {
                None => local.executor.leave_queue(&it.put.key, it.ticket, local.cx, now),
                to => {
                    let cancel = it.request(Operation::Cancel, Duration::ZERO);
                    local.cx.ask(cancel, ReplyTo::Nobody, to, now.moment + LONGEST_STEP);
                }
            }
        }
        if is_turn {
            *result = Err(Failure::Late);
        }
        if was_wait {
            ended.since = now.moment;
        }
        ended.request = it.put;
        Some(ended)
    }

    /// The waits that should end now: their client has gone, their key has another coordinator, or this node stops.
    pub(crate) fn outdated_waits(&mut self, cx: &Context<W>, now: &Now<'_>) -> Vec<RequestId> {
        if cx.waits == 0 || now.moment < self.waits_checked_at + LOOK_EVERY {
            return Vec::new();
        }
        self.waits_checked_at = now.moment;
        let mut last = None;
        let mut has_moved = |it: &WaitingPut| {
            let token = it.put.token;
            let known = last.filter(|(of, _)| *of == token);
            let (_, first) =
                *last.insert(known.unwrap_or_else(|| (token, cx.candidates(token, now).first().copied())));
            first != it.coordinator && !planted(Mutant::WaitStaysAtFormerCoordinator)
        };
        let waits = cx.requests.iter().filter(|(_, it)| it.is_wait);
        let outdated = waits.filter(|(_, it)| {
            self.is_stopping
                || it.is_waiter_gone()
                || it.router.waiting.as_deref().is_some_and(&mut has_moved)
        });
        outdated.map(|(id, _)| id).collect()
    }

    /// Ends such a wait, unless it has ended since. Its origin sends it again if it should go on.
    pub(crate) fn interrupt_wait(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        if local.cx.requests.get(id).is_some_and(|it| it.place != Place::Event) {
            self.end(id, Err(Failure::Declined(Declined::Stalled)), local, now);
        }
    }
}
