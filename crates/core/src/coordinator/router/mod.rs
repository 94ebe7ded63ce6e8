//! The router: when a request begins, which node gets it, and which result its client gets.
//!
//! Each request enters and leaves the node here, also one that another node has forwarded or that a workflow has made. It
//! passes these stages:
//!
//! | module | what it decides |
//! | --- | --- |
//! | `admission` | when a client's request begins, or whether it is refused |
//! | `sequences` | which earlier requests it waits for |
//! | `contention`, `batches` | whether a transaction waits for a busy key, and with which others it then runs |
//! | `suspension` | whether a write waits a moment, because its client may have gone while this process stood still |
//! | `routing` | which owner of the key gets it: this node, or one to which it is forwarded |
//! | `redirects` | where it goes if that owner doesn't lead the key's set |
//! | `timeouts` | when the router stops waiting for that node |
//! | `repeats` | when a write is sent again although it may have been done, and which result counts then |
//! | `cancellations` | when the router cancels a forwarded write, because its client has gone |
//! | `own_writes` | whether a read at ONE has missed what was written through this node |
//! | `ending` | whether the router delivers a result, or the request goes on |
//! | `waiting` | which request a put that waits for its key makes next |

mod admission;
mod batches;
mod cancellations;
mod contention;
mod ending;
mod own_writes;
mod redirects;
mod repeats;
mod routing;
mod sequences;
mod suspension;
mod timeouts;
mod waiting;

#[cfg(test)]
pub(crate) use admission::{MOST_EXTRA, RESERVED};
pub(crate) use suspension::BEAT;

use super::context::{Context, MOST_REQUESTS, Pending, Place, ReplyTo};
use super::orchestrator::Orchestrator;
use super::scanner::Scanner;
use super::{
    Cause, Declined, Ended, Failure, Limit, Now, Operation, Reply, RequestId, Submitted, Waiter, Waits,
};
use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::request::quorum::Owners;
use crate::ring::node::{Moment, NodeId};
use admission::{Admission, Permit, Waiting};
use contention::Contention;
use foldhash::fast::FixedState;
use own_writes::{OwnWrites, Reread};
use repeats::ClockAllowance;
use routing::Route;
use sequences::{Position, Sequences};
use std::time::Duration;
use suspension::{Pauses, Reading};
use waiting::WaitingPut;

/// After this process was suspended, a write waits this long before it begins. If its client has given up, the
/// connection shows it by then.
const GONE_BY: Duration = Duration::from_millis(50);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Router<W> {
    admission: Admission<W>,
    sequences: Sequences,
    contention: Contention,
    pauses: Pauses,
    own_writes: OwnWrites,
    clock_allowance: ClockAllowance,
    /// When the router last looked for writes to cancel.
    cancelled_at: Moment,
    /// When it last looked for waits to end.
    waits_checked_at: Moment,
    is_stopping: bool,
}

/// The other roles of this node, which the router calls, and their context.
pub(crate) struct Local<'a, W> {
    pub(crate) cx: &'a mut Context<W>,
    pub(crate) scanner: &'a mut Scanner,
    pub(crate) orchestrator: &'a mut Orchestrator,
}

/// The router's part of a request.
#[derive(Debug, Default)]
pub(crate) struct RouterState {
    position: Position,
    /// The right to run; `None` if the request has bypassed the queue of this node.
    permit: Option<Permit>,
    route: Route,
    /// The result, while the request waits at [`RouterPlace::SavedTime`] or [`RouterPlace::Doubt`], or
    /// for an earlier member of its batch at [`RouterPlace::Sequence`].
    held: Option<Box<Result<Box<Reply>, Failure>>>,
    reread: Option<Box<Reread>>,
    waiting: Option<Box<WaitingPut>>,
}

/// What a request waits for in the router.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RouterPlace {
    /// The end of the requests before it in its sequence. Each request begins here.
    Sequence,
    /// The end of other transactions that use one of its keys.
    Key,
    /// A turn to read again, with a larger allowance.
    Retry,
    /// This moment, to be routed.
    Paused(Moment),
    /// A newer layout, to be routed again.
    Layout,
    /// The ring's time, to be routed again.
    Time,
    /// The result from this node, or from its own executor.
    Away(NodeId),
    /// The results of its earlier attempts, after a repeat could not find out what has happened.
    Doubt,
    /// The node to save the time at which its value has expired.
    SavedTime(u64),
}

impl RouterPlace {
    pub(crate) fn cause<W>(self, pending: &Pending<W>, cx: &Context<W>) -> Cause {
        match self {
            RouterPlace::Sequence | RouterPlace::Key => Cause::Key,
            RouterPlace::Retry => Cause::Queue,
            RouterPlace::Paused(_) | RouterPlace::Layout | RouterPlace::Time | RouterPlace::Doubt => {
                Cause::Ring
            }
            RouterPlace::Away(node) if node != cx.me => Cause::Coordinator(node),
            RouterPlace::Away(_) => {
                let owners = pending.set(cx).nodes().iter().copied();
                let late = Owners::from_iter(owners.filter(|node| cx.detector.is_late(*node)));
                // If all owners answer their pings, it waits for their syncs.
                if late.is_empty() { Cause::Coordinator(cx.me) } else { Cause::Owners(late) }
            }
            RouterPlace::SavedTime(_) => Cause::Disk,
        }
    }
}

impl<W: Waiter> Router<W> {
    pub(crate) fn new(hasher: FixedState) -> Self {
        Router {
            admission: Admission::new(hasher.clone()),
            sequences: Sequences::new(hasher.clone()),
            contention: Contention::new(hasher.clone()),
            pauses: Pauses::default(),
            own_writes: OwnWrites::new(hasher),
            clock_allowance: ClockAllowance::default(),
            cancelled_at: Moment::ZERO,
            waits_checked_at: Moment::ZERO,
            is_stopping: false,
        }
    }

    /// How many requests wait for their admission.
    pub(crate) fn queued(&self) -> usize {
        self.admission.waiting()
    }

    /// The cost of the requests that it has admitted, in bytes.
    pub(crate) fn cost_in_progress(&self) -> usize {
        self.admission.cost_in_progress() as usize
    }

    /// Notes that the process runs. Each step calls this first.
    pub(crate) fn beat(&mut self, now: &Now<'_>) {
        self.pauses.beat(Reading { steady: now.moment, wall_ms: now.wall_ms });
    }

    /// Ends the waits on this node soon, and all later ones.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Takes a request that has arrived.
    pub(crate) fn submit(&mut self, submitted: Submitted<W>, local: &mut Local<'_, W>, now: &Now<'_>) {
        let Submitted { mut request, waiter, is_routed, sequence, mut limit } = submitted;
        let mut waiting = None;
        if request.wait.is_some() && !is_routed {
            waiting = WaitingPut::of(&request, &waiter, limit, now.moment);
            waiting.iter_mut().for_each(|waiting| (request, limit) = waiting.first(local.cx, now));
        }
        let mut pending = boxed(Pending::new(request, ReplyTo::Waiter(waiter), limit, now.moment));
        (pending.is_routed, pending.router.waiting) = (is_routed, waiting);
        self.enter(pending, sequence, local, now);
    }

    /// Begins a new request of a client or a node, queues it, or refuses it.
    #[inline]
    fn enter(
        &mut self,
        pending: Box<Pending<W>>,
        sequence: Option<u64>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        if pending.is_wait {
            if !local.cx.waits.try_add(&pending.request) {
                return refuse(*pending, Failure::TooManyWaiters, local.cx);
            }
            return self.accept(pending, None, local, now);
        }
        let (request, in_progress) = (&pending.request, local.cx.in_progress());
        let client = if let ReplyTo::Waiter(waiter) = &pending.reply_to { waiter.client() } else { None };
        let client = client.filter(|_| !admission::never_waits(request));
        // Scans have a limit of their own.
        let is_exempt = || matches!(request.operation, Operation::Scan(_)) || request.continues();
        let refused = match client {
            Some(client) => self.admission.push(client, pending, sequence, in_progress, now.moment),
            None if in_progress < MOST_REQUESTS || is_exempt() => {
                return self.accept(pending, sequence, local, now);
            }
            None => Some(pending),
        };
        match refused {
            Some(pending) => refuse(*pending, Failure::Overloaded, local.cx),
            None => _ = self.admit_next(local, now),
        }
    }

    /// Begins or refuses the next request of the queue, if its time has come. Returns whether there was one.
    pub(crate) fn admit_next(&mut self, local: &mut Local<'_, W>, now: &Now<'_>) -> bool {
        if let Some(id) = self.admission.pop_retry(now) {
            if let Some(pending) = local.cx.requests.get_mut(id) {
                pending.router.permit.iter_mut().for_each(|permit| self.admission.resume(permit, now.moment));
                pending.place = Place::Router(RouterPlace::Sequence);
                self.start(id, local, now);
            }
            return true;
        }
        let next = (local.cx.in_progress() < MOST_REQUESTS)
            .then(|| self.admission.pop(&local.cx.memory, now))
            .flatten();
        let Some((Waiting { mut pending, sequence, arrived, .. }, permit)) = next else { return false };
        // A request under backpressure is meant to wait, so that doesn't make it slow.
        if matches!(pending.limit, Limit::Deadline(_)) {
            pending.waits = Waits::queued(arrived, now.moment);
        }
        (pending.since, pending.router.permit) = (now.moment, permit);
        match pending.router.permit {
            Some(_) => self.accept(pending, sequence, local, now),
            None => refuse(*pending, Failure::Overloaded, local.cx),
        }
        true
    }

    fn accept(
        &mut self,
        mut pending: Box<Pending<W>>,
        sequence: Option<u64>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let is_get = matches!(
            pending.request.operation,
            Operation::Get | Operation::GetLocal | Operation::GetRecord | Operation::GetWithWaiters
        );
        if is_get && pending.allowance.is_none() && !planted(Mutant::NoAllowance) {
            let least = local.cx.memory.least_allowance;
            pending.allowance =
                pending.router.permit.as_ref().map(|permit| self.admission.allowance(permit, least));
        }
        let id = local.cx.requests.insert(pending);
        if sequence.is_none_or(|sequence| self.sequences.join(id, sequence, local.cx)) {
            self.start(id, local, now);
        } else if local.cx.requests[id].is_admitted_transaction() {
            self.suspend(&mut local.cx.requests[id], RouterPlace::Sequence);
        }
    }

    /// Lets a request that has a permit wait at this place, at no cost. Under backpressure, its time doesn't run there.
    fn suspend(&mut self, pending: &mut Pending<W>, place: RouterPlace) {
        pending.place = Place::Router(place);
        pending.router.permit.iter_mut().for_each(|permit| self.admission.suspend(permit));
        if matches!(pending.limit, Limit::Backpressure(_)) {
            pending.deadline = Moment::MAX;
        }
    }

    /// Starts a request that no earlier one keeps from beginning.
    pub(crate) fn start(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let Some(pending) = local.cx.requests.get_mut(id) else { return };
        if pending.is_admitted_transaction() {
            return self.start_transaction(id, local, now);
        }
        pending.start_timeout(now.moment);
        if !self.clock_allowance.accepts_window(pending, now) {
            self.end(id, Err(Failure::Declined(Declined::Window)), local, now);
        } else if !self.delay_after_pause(pending, now.moment) {
            self.route(id, local, now);
        }
    }

    /// Lets a write wait for [`GONE_BY`] if this process has just been suspended. Returns whether it waits.
    fn delay_after_pause(&self, pending: &mut Pending<W>, now: Moment) -> bool {
        let waits = !pending.request.reads() && self.pauses.has_just_ended(now);
        if waits {
            pending.place = Place::Router(RouterPlace::Paused(now + GONE_BY));
        }
        waits
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<W>, now: &Now<'_>) {
        timeouts::watch_nodes(cx, now);
        self.cancel_abandoned(cx, now.moment);
        for Waiting { pending, arrived, .. } in self.admission.tick(now.moment) {
            let why = if pending.is_waiter_gone() { Failure::Late } else { Failure::Overloaded };
            refuse(Pending { waits: Waits::queued(arrived, now.moment), ..*pending }, why, cx);
        }
    }
}

impl<W> Pending<W> {
    #[inline]
    fn start_timeout(&mut self, now: Moment) {
        self.since = now;
        self.deadline = match self.limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Backpressure(timeout) => now + timeout,
        };
    }

    /// Whether it is a transaction that writes, and has passed the queue of this node.
    fn is_admitted_transaction(&self) -> bool {
        self.router.permit.as_ref().is_some_and(Permit::is_of_transaction)
    }
}

#[cfg(any(test, feature = "testing"))]
impl<W> Router<W> {
    pub(crate) fn check(&self, cx: &Context<W>) -> Result<(), &'static str> {
        self.sequences.check(cx)?;
        self.contention.check(cx)?;
        self.admission.check(cx.requests.values().filter_map(|pending| pending.router.permit.as_ref()))
    }
}

/// Ends a request that has not begun.
fn refuse<W>(
    Pending { request, reply_to, waits, router, .. }: Pending<W>,
    why: Failure,
    cx: &mut Context<W>,
) {
    let (request, why) =
        if let Some(waiting) = router.waiting { waiting.refused(why) } else { (request, why) };
    if let ReplyTo::Waiter(waiter) = reply_to {
        let (result, has_waited) = (Err(why), waits.is_some());
        cx.out.ended.push(Ended { request, waiter, result, took: None, waits, has_waited });
    }
}
