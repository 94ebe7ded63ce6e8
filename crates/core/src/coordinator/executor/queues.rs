//! Queues: the order in which [waiting puts](crate::coordinator::Wait) try to take their key.
//!
//! **A queue only decides who tries next.** The put is an ordinary conditional write, so a queue may be lost at any
//! time, and two coordinators may each have one.
//!
//! A put that finds no queue tries at once. Otherwise it gets a *ticket*, and its origin sends an
//! [`Operation::Wait`]. When the key is free, the lowest ticket has its *turn*: its wait ends, and its origin sends the
//! put. A delete begins the next turn before its own round, so a put of this node shares that round.
//!
//! A wait lasts a few seconds at most. After each answer, a ticket keeps its place for a [moment](RETURN_WITHIN).

use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Event, Place, ReplyTo};
use crate::coordinator::{Failure, Now, Operation, Reply, Request, RequestId, WaitResult};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::request::change::{Change, Condition, Edit};
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a free key is kept for a waiter that has been answered, beyond a round trip of the ring.
pub(crate) const RETURN_WITHIN: Duration = Duration::from_millis(250);

/// How often a queue reads its key, because another coordinator may have freed it.
const READ_EVERY: Duration = Duration::from_millis(750);

/// How often all queues look at the time.
const TICK_EVERY: Duration = Duration::from_millis(20);

/// A ticket that is further ahead of the ring's time was never given out. It would use up those of later waiters.
const MOST_AHEAD_US: u64 = 86_400_000_000;

/// The queues of all keys that have waiters.
#[derive(Debug, Default)]
pub(super) struct Queues {
    by_key: BTreeMap<Bytes, Queue>,
    ticked_at: Moment,
}

#[derive(Debug, Default)]
struct Queue {
    /// By their tickets.
    waiters: BTreeMap<u64, State>,
    /// The waiter whose turn it is. It is not among the others.
    turn: Option<(u64, State)>,
    highest_ticket: u64,
    /// The puts without a ticket that are held back until the turn has ended.
    newcomers: Vec<RequestId>,
    /// What the key has, as far as this node knows.
    occupancy: Occupancy,
    /// Since when the key is free and no turn has begun.
    free_since: Option<Moment>,
    /// No turn begins before this moment.
    opens_at: Moment,
    read_at: Moment,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// This node has its wait, or at its turn its put.
    Present(RequestId),
    /// It has been answered, and its next request is expected until this moment.
    Expected(Moment),
}

fn expected(now: &Now<'_>) -> State {
    State::Expected(now.moment + RETURN_WITHIN + now.round_trip())
}

/// For how long a key has a value. The shorter one is the smaller one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Occupancy {
    #[default]
    Free,
    /// Its value expires at this time, in milliseconds since 1970.
    Until(u64),
    Forever,
}

impl Occupancy {
    fn of(record: Option<&Record>) -> Self {
        match record {
            Some(Record { value: Some(_), expires_at_ms: Some(at_ms), .. }) => Occupancy::Until(*at_ms),
            Some(Record { value: Some(_), .. }) => Occupancy::Forever,
            _ => Occupancy::Free,
        }
    }

    fn is_free(self, now: &Now<'_>) -> bool {
        self <= Occupancy::Until(now.time.now_ms)
    }
}

impl Queue {
    /// The ticket with which a request has come, or a new one: the ring's time in microseconds.
    fn ticket(&mut self, given: u64, now: &Now<'_>) -> u64 {
        let now_us = now.time.now_ms.saturating_mul(1000);
        let is_valid = given > 0 && given <= self.highest_ticket.max(now_us.saturating_add(MOST_AHEAD_US));
        let ticket = match is_valid && !planted(Mutant::TicketIgnored) {
            true => given,
            false => now_us.max(self.highest_ticket.saturating_add(1)),
        };
        self.highest_ticket = self.highest_ticket.max(ticket);
        ticket
    }

    fn is_unused(&self) -> bool {
        self.waiters.is_empty() && self.turn.is_none()
    }

    /// Whether the next put of the key should be that of a waiter.
    fn is_reserved(&self) -> bool {
        self.turn.is_some() || (self.free_since.is_some() && !self.waiters.is_empty())
    }

    /// Keeps the position of a waiter that has no request here.
    fn expect(&mut self, ticket: u64, now: &Now<'_>) {
        if !planted(Mutant::PlaceNotKept) {
            self.waiters.entry(ticket).or_insert(expected(now));
        }
    }

    /// Keeps the position of a put that can't take the key yet, and returns its failure.
    fn defer_put(&mut self, ticket: u64, now: &Now<'_>) -> Failure {
        self.expect(ticket, now);
        Failure::NotYet { ticket, never_expires: self.occupancy == Occupancy::Forever }
    }

    /// Notes what a round has found or left at the key.
    fn note(&mut self, record: Option<&Record>, now: &Now<'_>) {
        self.occupancy = Occupancy::of(record);
        self.read_at = now.moment + READ_EVERY;
    }

    /// Takes out a waiter. Returns its wait, if that is here.
    fn remove(&mut self, ticket: u64) -> Option<RequestId> {
        self.turn.take_if(|(of, state)| *of == ticket && matches!(state, State::Expected(_)));
        if let State::Present(id) = self.waiters.remove(&ticket)? { Some(id) } else { None }
    }

    /// Begins the turn of the first waiter, unless one is in progress or that waiter is still expected.
    fn call_next<W>(&mut self, cx: &mut Context<W>, now: &Now<'_>) -> bool {
        if self.turn.is_some() || now.moment < self.opens_at {
            return false;
        }
        // Waiters that never return must not keep the key free, however many of them come.
        let mut skips = self.free_since.is_some_and(|at| now.moment >= at + RETURN_WITHIN + now.round_trip());
        if planted(Mutant::AbsentWaitersAddUp) {
            skips = false;
        }
        while let Some((&ticket, &state)) = self.waiters.first_key_value() {
            match state {
                State::Expected(until) if now.moment < until && !skips => break,
                State::Expected(_) => _ = self.waiters.pop_first(),
                State::Present(id) => {
                    self.waiters.pop_first();
                    (self.turn, self.free_since) = (Some((ticket, expected(now))), None);
                    cx.end(id, Ok(Reply::of_wait(WaitResult::Granted)));
                    return true;
                }
            }
        }
        false
    }

    /// Does what the key's state and the time allow.
    fn advance<W>(&mut self, key: &Bytes, cx: &mut Context<W>, now: &Now<'_>) {
        self.turn.take_if(|(_, state)| match *state {
            State::Present(id) => {
                cx.requests.get(id).is_none_or(|it| !matches!(it.place, Place::Executor(_)))
            }
            State::Expected(until) => now.moment >= until && !planted(Mutant::TurnNeverEnds),
        });
        if self.turn.is_none() && self.occupancy.is_free(now) {
            self.free_since.get_or_insert(now.moment);
            self.call_next(cx, now);
        } else if self.turn.is_none() && !self.waiters.is_empty() && now.moment >= self.read_at {
            self.read_at = now.moment + READ_EVERY;
            if !planted(Mutant::FreedKeyUnnoticed) {
                let read = Request::new(key.clone(), Operation::Look(false), Consistency::Quorum);
                cx.ask(read, ReplyTo::Queue, None, now.moment + READ_EVERY + 4 * now.round_trip());
            }
        }
        if !self.is_reserved() {
            for id in self.newcomers.drain(..) {
                if cx.requests.get(id).is_some_and(|it| it.place == Place::Executor(ExecutorPlace::Turn)) {
                    cx.emit(Event::Route(id));
                }
            }
        }
    }
}

impl Queues {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// How many puts wait for a key, with one whose turn has begun.
    pub(super) fn waiters(&self, key: &[u8]) -> usize {
        self.by_key.get(key).map_or(0, |queue| queue.waiters.len() + usize::from(queue.turn.is_some()))
    }

    fn advance<W>(&mut self, key: &Bytes, cx: &mut Context<W>, now: &Now<'_>) {
        let Some(queue) = self.by_key.get_mut(key) else { return };
        queue.advance(key, cx, now);
        if queue.is_unused() {
            self.by_key.remove(key);
        }
    }

    /// Notes the record that a round of writes has left, before its requests end.
    pub(super) fn learn(&mut self, key: &[u8], record: Option<&Record>, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.note(record, now);
            if !queue.occupancy.is_free(now) {
                queue.free_since = None;
            }
        }
    }

    /// Goes on after a round that has written a key. Unless the queue has `learned` the record, it reads the key.
    #[inline]
    pub(super) fn written<W>(&mut self, key: &Bytes, learned: bool, cx: &mut Context<W>, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.read_at = if learned { queue.read_at } else { now.moment };
            self.advance(key, cx, now);
        }
    }

    /// The answer to a waiting put whose round has found this record in its way.
    pub(super) fn refused(
        &mut self,
        key: &Bytes,
        given: u64,
        found: Option<&Record>,
        now: &Now<'_>,
    ) -> Failure {
        let queue = self.by_key.entry(key.clone()).or_default();
        queue.note(found, now);
        let ticket = queue.ticket(given, now);
        queue.defer_put(ticket, now)
    }
}

/// What a write does when it has passed the queue of its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Passage {
    /// It goes on as usual.
    Free,
    /// It waits until the end of this step, so that the put of the next waiter can share its round.
    Shared,
    /// It has ended, or is held back.
    Stopped,
}

impl Executor {
    /// Carries out an [`Operation::Wait`].
    pub(super) fn wait_for_turn<W>(&mut self, id: RequestId, cx: &mut Context<W>, now: &Now<'_>) {
        let pending = &mut cx.requests[id];
        let (key, wait) =
            (pending.request.key.clone(), pending.request.wait.as_deref().copied().unwrap_or_default());
        let queue = self.queues.by_key.entry(key.clone()).or_insert_with(|| {
            // The waiters of a lost queue return in any order.
            let mut delay = RETURN_WITHIN.min(wait.time / 2);
            if planted(Mutant::NewQueueOpensAtOnce) {
                delay = Duration::ZERO;
            }
            Queue { opens_at: now.moment + delay, ..Queue::default() }
        });
        pending.executor.ticket = queue.ticket(wait.ticket, now);
        pending.deadline = pending.deadline.min(now.moment + wait.time);
        pending.place = Place::Executor(ExecutorPlace::Queue);
        let ticket = pending.executor.ticket;
        // Its client has asked again. If two clients use one ticket, the first has to begin without it.
        if let Some(earlier) = queue.remove(ticket) {
            cx.end(earlier, Ok(Reply::of_wait(WaitResult::Superseded)));
        }
        queue.waiters.insert(ticket, State::Present(id));
        self.queues.advance(&key, cx, now);
    }

    /// Takes a wait out of its queue, which keeps its place for a moment. Returns its answer.
    pub(super) fn end_wait<W>(&mut self, id: RequestId, cx: &Context<W>, now: &Now<'_>) -> WaitResult {
        let pending = &cx.requests[id];
        let ticket = pending.executor.ticket;
        let queue = self.queues.by_key.entry(pending.request.key.clone()).or_default();
        queue.remove(ticket);
        queue.expect(ticket, now);
        WaitResult::Queued { ticket, never_expires: queue.occupancy == Occupancy::Forever }
    }

    /// Gives up the place of a waiter, and its turn.
    pub(crate) fn leave_queue<W>(&mut self, key: &Bytes, ticket: u64, cx: &mut Context<W>, now: &Now<'_>) {
        if let Some(wait) = self.queues.by_key.get_mut(key).and_then(|queue| queue.remove(ticket)) {
            cx.end(wait, Ok(Reply::of_wait(WaitResult::Queued { ticket, never_expires: false })));
        }
        self.queues.advance(key, cx, now);
    }

    /// Lets a request that is about to take its latch pass the queue of its key.
    pub(super) fn pass_queue<W>(&mut self, id: RequestId, cx: &mut Context<W>, now: &Now<'_>) -> Passage {
        let request = cx.requests[id].request.clone();
        let Operation::Change(Change { edit, .. }) = &request.operation else { return Passage::Free };
        // Only a round can tell what has become of the earlier attempts.
        if let Some(wait) = request.wait.as_deref().filter(|_| !cx.requests[id].is_repeat()) {
            return self.begin_turn(id, wait.ticket, cx, now);
        }
        self.queues.advance(&request.key, cx, now);
        let Some(queue) = self.queues.by_key.get_mut(&request.key) else { return Passage::Free };
        if *edit == Edit::Delete && queue.turn.is_none() {
            // Its round shows whether this is so.
            queue.occupancy = Occupancy::Free;
            queue.free_since.get_or_insert(now.moment);
            return if queue.call_next(cx, now) { Passage::Shared } else { Passage::Free };
        }
        if self.holds_back(id, cx) { Passage::Stopped } else { Passage::Free }
    }

    /// Holds back a put that would take a key before its waiters. Returns whether it did.
    pub(super) fn holds_back<W>(&mut self, id: RequestId, cx: &mut Context<W>) -> bool {
        let pending = &mut cx.requests[id];
        let Request { key, operation, wait, .. } = &*pending.request;
        let competes = matches!(operation, Operation::Change(it) if it.condition == Some(Condition::Absent))
            && wait.is_none()
            && !(pending.is_repeat() || pending.executor.has_given_way || planted(Mutant::NewcomerGoesFirst));
        let Some(queue) =
            competes.then(|| self.queues.by_key.get_mut(key)).flatten().filter(|it| it.is_reserved())
        else {
            return false;
        };
        pending.place = Place::Executor(ExecutorPlace::Turn);
        queue.newcomers.push(id);
        true
    }

    /// Lets a waiting put try if it is the only one. With a ticket it always tries, because it has been called.
    fn begin_turn<W>(&mut self, id: RequestId, given: u64, cx: &mut Context<W>, now: &Now<'_>) -> Passage {
        let pending = &mut cx.requests[id];
        let queue = self.queues.by_key.entry(pending.request.key.clone()).or_default();
        let given = pending.executor.ticket.max(given);
        let ticket = queue.ticket(given, now);
        pending.executor.ticket = ticket;
        if given == 0 && !queue.is_unused() {
            cx.end(id, Err(queue.defer_put(ticket, now)));
            return Passage::Stopped;
        }
        if queue.turn.is_none_or(|(of, _)| of == ticket) {
            queue.turn = Some((ticket, State::Present(id)));
        }
        Passage::Free
    }

    /// Takes the result of the read of a queue. A later write may have come first, so it only shortens the wait.
    pub(crate) fn found<W>(
        &mut self,
        key: &Bytes,
        record: Option<&Record>,
        cx: &mut Context<W>,
        now: &Now<'_>,
    ) {
        if let Some(queue) = self.queues.by_key.get_mut(key) {
            queue.occupancy = queue.occupancy.min(Occupancy::of(record));
        }
        self.queues.advance(key, cx, now);
    }

    /// Drops the waiters that have not returned, and begins the turns for values that have expired.
    pub(crate) fn tick_queues<W>(&mut self, cx: &mut Context<W>, now: &Now<'_>) {
        if self.queues.is_empty() || now.moment < self.queues.ticked_at + TICK_EVERY {
            return;
        }
        self.queues.ticked_at = now.moment;
        self.queues.by_key.retain(|key, queue| {
            queue.waiters.retain(|_, state| !matches!(state, State::Expected(until) if now.moment >= *until));
            queue.newcomers.retain(|id| cx.requests.contains_key(*id));
            queue.advance(key, cx, now);
            !queue.is_unused()
        });
    }
}

#[cfg(any(test, feature = "testing"))]
impl Queues {
    /// Compares the queues with the requests that wait for their turns.
    pub(super) fn check(&self, mut waits: Vec<RequestId>) -> Result<(), &'static str> {
        let states = self.by_key.values().flat_map(|queue| queue.waiters.values());
        let present = states.filter_map(|it| if let State::Present(id) = it { Some(*id) } else { None });
        let mut present = Vec::from_iter(present);
        present.sort_unstable();
        waits.sort_unstable();
        crate::testing::ensure(present == waits, "just the requests that wait for a turn are in a queue")
    }
}
