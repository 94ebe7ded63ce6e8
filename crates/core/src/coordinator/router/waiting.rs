//! Waiting puts, at the node that has their client.
//!
//! Such a put is a series of requests, each with its own timeout:
//!
//! 1. The put, unless it has a ticket. It gets one if the key has a value or a [queue](crate::executor).
//! 2. An [`Operation::Wait`], again and again. It changes nothing, so it can go to any owner at any time.
//! 3. At its turn, the put again. It is admitted like a new request, and gets a new window.
//!
//! So a put never waits while it is a write, and one that ends with [`Failure::NotYet`] can't take effect any more.
//!
//! A call that is [kept alive](Wait::is_kept_alive) is long. It ends early, with its ticket, if its client shows no sign
//! of life, or if this node is cut off from the key's owners. The client then chooses its node again.

use super::ending::Decided;
use super::{Local, Router};
use crate::coordinator::context::{Context, Pending, Place, ReplyTo};
use crate::coordinator::{
    Declined, Failure, Limit, Now, Operation, Reply, Request, RequestId, Wait, WaitResult, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::request::change::Unmet;
use crate::request::quorum::Consistency;
use crate::ring::node::{Liveness, Moment, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// The longest [`Operation::Wait`]. So the waiters of a node that vanishes hold up the others no longer than this.
const LONGEST_STEP: Duration = Duration::from_secs(2);

/// How much longer the origin waits for the answer to one, beyond a round trip. An idle executor ticks seldom.
const MARGIN: Duration = Duration::from_millis(300);

/// The least timeout that the wait of a call leaves to its put. If the call is too short, each gets half of it.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node looks whether its waiters are still there, and still have the same leader.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// How long a call that is kept alive goes on without a sign of life. The node looks after each [`LONGEST_STEP`].
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// What a waiting put keeps from one of its requests to the next.
#[derive(Debug)]
pub(super) struct WaitingPut {
    /// The request of its client.
    put: Arc<Request>,
    /// The id of that client.
    client: u64,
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
    leader: Option<NodeId>,
    /// How many of its waits it has given up since the last one that was answered. They may still arrive.
    strays: u8,
    /// `None` unless its call is kept alive.
    last_sign: Option<SignOfLife>,
}

/// When a client was last found to have begun another call.
#[derive(Clone, Copy, Debug)]
struct SignOfLife {
    calls_begun: usize,
    at: Moment,
}

/// The request of a client, and its result.
type EndedPut<W> = (Box<Pending<W>>, Result<Box<Reply>, Failure>);

/// Where a waiting put stands after one of its requests.
enum Progress {
    /// It may try to take the key now.
    Granted,
    /// It has a position in the queue.
    Queued,
    /// It has this result.
    Ended(Result<Box<Reply>, Failure>),
}

impl WaitingPut {
    /// The state of a put that a client has just sent; `None` if it doesn't wait.
    pub(super) fn of(
        put: &Arc<Request>,
        waiter: &impl Waiter,
        limit: Limit,
        now: Moment,
    ) -> Option<Box<Self>> {
        let (wait, Limit::Deadline(deadline)) = (put.wait.as_deref()?, limit) else { return None };
        let (left, longest) = (deadline.saturating_sub(now), put.longest_wait());
        let time = if longest.is_zero() || longest + LEAST_TIMEOUT <= left {
            longest
        } else {
            longest.min(left / 2)
        };
        Some(Box::new(WaitingPut {
            put: put.clone(),
            client: waiter.client().map_or(0, |client| client.id),
            arrived: now,
            until: now + time,
            timeout: left - time,
            returns: time < wait.time,
            ticket: wait.ticket,
            never_expires: false,
            leader: None,
            strays: 0,
            last_sign: waiter.calls_begun().map(|calls_begun| SignOfLife { calls_begun, at: now }),
        }))
    }

    /// Ends the wait of a call that is no longer kept alive, or whose node can't see the key become free.
    fn check_keepalive(&mut self, waiter: &impl Waiter, now: &Now<'_>) {
        let (Some(last_sign), Some(calls_begun)) = (self.last_sign, waiter.calls_begun()) else { return };
        if calls_begun != last_sign.calls_begun && self.reaches_quorum(now) {
            self.last_sign = Some(SignOfLife { calls_begun, at: now.moment });
        } else if now.moment >= last_sign.at + KEEPALIVE_TIMEOUT && now.moment < self.until {
            self.until = now.moment;
            self.returns = true;
        }
    }

    /// Whether a majority of the key's owners is up, as far as this node knows.
    fn reaches_quorum(&self, now: &Now<'_>) -> bool {
        let owners = now.layout.read_owners(now.layout.segments.segment(self.put.token));
        let up = owners.iter().filter(|owner| (now.liveness)(**owner) == Liveness::Up).count();
        2 * up > owners.len()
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
        self.wait_at_most(LONGEST_STEP, cx, now)
    }

    fn wait_at_most<W>(
        &mut self,
        longest: Duration,
        cx: &Context<W>,
        now: &Now<'_>,
    ) -> (Arc<Request>, Limit) {
        let time = self.until.saturating_sub(now.moment).min(longest);
        self.leader = cx.candidates(self.put.token, now).first().copied();
        let margin = (MARGIN + now.round_trip()).min(self.timeout);
        (Arc::new(self.request(Operation::Wait, time)), Limit::Deadline(now.moment + time + margin))
    }

    fn request(&self, operation: Operation, time: Duration) -> Request {
        let wait = Some(Box::new(Wait { time, ticket: self.ticket, client: self.client, ..Wait::default() }));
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

    /// Takes the result of an [`Operation::Wait`].
    fn after_wait(&mut self, result: Result<Box<Reply>, Failure>, waiter: &impl Waiter) -> Progress {
        let wait_result = match result {
            Ok(reply) => reply.wait_result.expect("a wait replies with its result"),
            // A wait changes nothing, so it can be sent again.
            Err(why) if why.is_unknown() || matches!(why, Failure::Declined(_)) => WaitResult::Interrupted,
            Err(why) => return Progress::Ended(Err(why)),
        };
        match wait_result {
            // The client may have lost its permission while it waited.
            WaitResult::Granted => match waiter.check(&self.put) {
                Ok(()) => Progress::Granted,
                Err(denied) => Progress::Ended(Err(denied)),
            },
            WaitResult::Queued { ticket, never_expires } => {
                self.strays = 0;
                self.queue(ticket, never_expires)
            }
            // One of its own waits may have taken its place, by a slower way.
            WaitResult::Superseded if self.strays > 0 => {
                self.strays -= 1;
                Progress::Queued
            }
            WaitResult::Superseded => Progress::Ended(Err(Failure::Unmet(Unmet::Condition, None))),
            WaitResult::Interrupted => {
                self.strays = self.strays.saturating_add(1);
                Progress::Queued
            }
        }
    }

    /// Takes the result of the put, which has begun at `began`.
    fn after_put(&mut self, result: Result<Box<Reply>, Failure>, began: Moment) -> Progress {
        match result {
            Err(Failure::NotYet { ticket, never_expires }) => self.queue(ticket, never_expires),
            // Without a ticket, a client's repeat may have found a put that began before this request arrived.
            Ok(mut reply) if self.ticket > 0 => {
                // The client's clock may be slower by a thousandth.
                reply.waited_ms = (began.saturating_sub(self.arrived).as_micros() / 1001) as u32;
                Progress::Ended(Ok(reply))
            }
            result => Progress::Ended(result),
        }
    }

    fn queue(&mut self, ticket: u64, never_expires: bool) -> Progress {
        self.ticket = ticket;
        self.never_expires = never_expires;
        Progress::Queued
    }

    /// The result for its client. It leaves the queue at `leader`, unless the client may return with the ticket.
    fn end<W>(
        &self,
        progress: Progress,
        may_return: bool,
        leader: Option<NodeId>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) -> Result<Box<Reply>, Failure> {
        let failure = match progress {
            // The queue has dropped these already.
            Progress::Ended(result @ (Ok(_) | Err(Failure::Unmet(..)))) => return result,
            Progress::Queued if may_return => return Err(self.not_yet()),
            Progress::Queued => self.not_yet(),
            Progress::Granted => Failure::Late,
            Progress::Ended(Err(why)) => why,
        };
        if planted(Mutant::GoneWaiterStays) {
            return Err(failure);
        }
        if self.ticket > 0 {
            let cancel = self.request(Operation::Cancel, Duration::ZERO);
            local.cx.ask(cancel, ReplyTo::Nobody, leader, now.moment + LONGEST_STEP);
        }
        Err(failure)
    }

    /// Its first request.
    pub(super) fn first<W>(&mut self, cx: &Context<W>, now: &Now<'_>) -> (Arc<Request>, Limit) {
        if self.ticket == 0 {
            return self.put(now.moment);
        }
        // A ticket from another key is no sign of a lost queue. A new queue opens at once for a wait that has no time.
        if self.put.wait.as_ref().is_some_and(|wait| wait.wants_ticket) {
            return self.wait_at_most(Duration::ZERO, cx, now);
        }
        self.wait(cx, now)
    }
}

/// Whether this node has relayed a wait to a leader that it no longer reaches. The origin can't see that.
fn has_lost_leader<W>(wait: &Pending<W>, cx: &Context<W>, now: &Now<'_>) -> bool {
    let is_lost = |node| cx.detector.is_silent(node) || (now.liveness)(node) == Liveness::Down;
    wait.is_routed && wait.away_at().is_some_and(|node| node != cx.me && is_lost(node))
}

impl<W: Waiter> Router<W> {
    /// Goes on with a waiting put, one of whose requests has ended. Returns the put and its result if that has ended, too.
    pub(super) fn continue_waiting(
        &mut self,
        mut ended: Box<Pending<W>>,
        result: Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) -> Option<EndedPut<W>> {
        let (Some(mut waiting), ReplyTo::Waiter(waiter)) = (ended.router.waiting.take(), &ended.reply_to)
        else {
            return Some((ended, result));
        };
        let mut began = ended.since;
        if planted(Mutant::WaitOverstated) {
            began = now.moment;
        }
        let progress = match ended.is_wait {
            true => waiting.after_wait(result, waiter),
            false => waiting.after_put(result, began),
        };
        waiting.check_keepalive(waiter, now);
        let is_gone = waiter.is_gone();
        let may_wait = now.moment < waiting.until && !self.is_stopping;
        let (request, limit) = match progress {
            Progress::Granted if !is_gone => waiting.put(now.moment),
            Progress::Queued if !is_gone && may_wait => waiting.wait(local.cx, now),
            _ => {
                let may_return = !is_gone && (waiting.returns || self.is_stopping);
                let result = waiting.end(progress, may_return, ended.away_at(), local, now);
                if ended.is_wait {
                    ended.since = now.moment;
                }
                ended.request = waiting.put;
                return Some((ended, result));
            }
        };
        let mut next = boxed(Pending::new(request, ended.reply_to, limit, now.moment));
        next.router.waiting = Some(waiting);
        self.enter(next, None, local, now);
        None
    }

    /// The waits that should end now: their client has gone, their key has another leader, or this node stops.
    pub(crate) fn outdated_waits(&mut self, cx: &Context<W>, now: &Now<'_>) -> Vec<RequestId> {
        if cx.waits.total() == 0 || now.moment < self.waits_checked_at + LOOK_EVERY {
            return Vec::new();
        }
        self.waits_checked_at = now.moment;
        let mut last = None;
        let mut has_moved = |it: &WaitingPut| {
            let token = it.put.token;
            let known = last.filter(|(of, _)| *of == token);
            let (_, first) =
                *last.insert(known.unwrap_or_else(|| (token, cx.candidates(token, now).first().copied())));
            first != it.leader && !planted(Mutant::WaitStaysAtFormerCoordinator)
        };
        let waits = cx.requests.iter().filter(|(_, it)| it.is_wait);
        let outdated = waits.filter(|(_, it)| {
            self.is_stopping
                || it.is_waiter_gone()
                || has_lost_leader(it, cx, now)
                || it.router.waiting.as_deref().is_some_and(&mut has_moved)
        });
        outdated.map(|(id, _)| id).collect()
    }

    /// Ends such a wait, unless it has ended since. Its origin sends it again if it should go on.
    pub(crate) fn interrupt_wait(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let Some(pending) = local.cx.requests.get(id).filter(|pending| pending.place != Place::Event) else {
            return;
        };
        if !self.is_stopping && has_lost_leader(pending, local.cx, now) {
            let result = Err(Failure::Declined(Declined::Redirect(local.cx.me)));
            return self.end_as(id, result, Decided::Elsewhere, local, now);
        }
        if pending.is_routed && pending.is_waiter_gone() {
            let cancel = Request { operation: Operation::Cancel, ..Request::clone(&pending.request) };
            local.cx.ask(cancel, ReplyTo::Nobody, pending.away_at(), now.moment + LONGEST_STEP);
        }
        let result = match local.cx.requests[id].is_routed {
            // So its origin tries the next owner.
            true => Err(Failure::Declined(Declined::Stalled)),
            false => Ok(Reply::of_wait(WaitResult::Interrupted)),
        };
        self.end_as(id, result, Decided::Elsewhere, local, now);
    }
}
