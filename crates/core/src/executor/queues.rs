//! Queues: the order in which [waiting puts](crate::coordinator::Wait) try to take their key.
//!
//! **A queue only decides who tries next.** The put is an ordinary conditional write, so a queue may be lost at any
//! time, and a deposed leader may still have one.
//!
//! A put that finds no queue tries at once. Otherwise it gets a *ticket*, and its origin sends a
//! [wait](crate::coordinator::Operation::Wait). When the key is free, the lowest ticket has its *turn*: its wait ends,
//! and its origin sends the put. A delete begins the next turn before it is committed.
//!
//! A wait lasts a few seconds at most. After each answer, a ticket keeps its place for a [moment](RETURN_WITHIN).

use super::Now;
use super::calls::CallId;
use crate::coordinator::{Failure, Wait, WaitResult};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::ring::node::Moment;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How long a free key is kept for a waiter that has been answered, beyond a round trip of the ring.
const RETURN_WITHIN: Duration = Duration::from_millis(250);

/// How often a queue reads its key, because another leader may have freed it.
const READ_EVERY: Duration = Duration::from_millis(750);

/// A ticket that is further ahead of the ring's time was never given out. It would use up those of later waiters.
const MAX_AHEAD_US: u64 = 86_400_000_000;

/// The queues of all keys that have waiters.
#[derive(Default, Debug)]
pub(super) struct Queues {
    by_key: BTreeMap<Bytes, Queue>,
    events: VecDeque<Event>,
}

/// What the executor has to do for a queue.
#[derive(Debug)]
pub(super) enum Event {
    /// This wait has ended.
    WaitEnded(CallId, WaitResult),
    /// This put without a ticket may go on.
    TurnEnded(CallId),
    /// Read this key, for [`Queues::found`].
    Read(Bytes),
}

#[derive(Default, Debug)]
struct Queue {
    /// By their tickets.
    waiters: BTreeMap<u64, State>,
    /// The waiter whose turn it is. It is not among the others.
    turn: Option<(u64, State)>,
    highest_ticket: u64,
    /// The puts without a ticket that are held back until the turn has ended.
    newcomers: Vec<CallId>,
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
    Present(CallId),
    /// It has been answered, and its next call is expected until this moment.
    Expected(Moment),
}

impl State {
    fn expected(now: &Now<'_>) -> Self {
        State::Expected(now.moment() + RETURN_WITHIN + now.sets.round_trip)
    }

    fn is_overdue(self, now: &Now<'_>) -> bool {
        matches!(self, State::Expected(until) if now.moment() >= until)
    }
}

/// For how long a key has a value. The shorter one is the smaller one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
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
        self <= Occupancy::Until(now.sets.time.now_ms)
    }
}

impl Queue {
    /// The ticket with which a call has come, or a new one: the ring's time in microseconds.
    fn ticket(&mut self, given: u64, now: &Now<'_>) -> u64 {
        let given = if planted(Mutant::TicketIgnored) { 0 } else { given };
        let now_us = now.sets.time.now_ms.saturating_mul(1000);
        let is_valid = given > 0 && given <= self.highest_ticket.max(now_us.saturating_add(MAX_AHEAD_US));
        let ticket = if is_valid { given } else { now_us.max(self.highest_ticket.saturating_add(1)) };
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

    /// Keeps the position of a put that can't take the key yet, and returns its failure.
    fn defer_put(&mut self, ticket: u64, now: &Now<'_>) -> Failure {
        self.waiters.entry(ticket).or_insert(State::expected(now));
        Failure::NotYet { ticket, never_expires: self.occupancy == Occupancy::Forever }
    }

    /// Notes what a write has found or left at the key.
    fn note(&mut self, record: &Record, now: &Now<'_>) {
        self.occupancy = Occupancy::of(Some(record));
        self.read_at = now.moment() + READ_EVERY;
        self.free_since.take_if(|_| !self.occupancy.is_free(now));
    }

    /// Takes out a waiter. Returns its wait, if that is here.
    fn remove(&mut self, ticket: u64) -> Option<CallId> {
        self.turn.take_if(|(of, state)| *of == ticket && matches!(state, State::Expected(_)));
        if let State::Present(id) = self.waiters.remove(&ticket)? { Some(id) } else { None }
    }

    /// Begins the turn of the first waiter, unless that is still expected.
    fn call_next(&mut self, events: &mut VecDeque<Event>, now: &Now<'_>) {
        let free_since = *self.free_since.get_or_insert(now.moment());
        // Waiters that never return must not keep the key free, however many of them come.
        let skips = now.moment() >= free_since.max(self.opens_at) + RETURN_WITHIN + now.sets.round_trip;
        let skips = skips && !planted(Mutant::AbsentWaitersAddUp);
        while let Some(first) = self.waiters.first_entry().filter(|_| now.moment() >= self.opens_at) {
            match *first.get() {
                State::Present(id) => {
                    (self.turn, self.free_since) =
                        (Some((first.remove_entry().0, State::expected(now))), None);
                    return events.push_back(Event::WaitEnded(id, WaitResult::Granted));
                }
                state if skips || state.is_overdue(now) => _ = first.remove(),
                State::Expected(_) => return,
            }
        }
    }

    /// Does what the key's state and the time allow.
    fn advance(&mut self, key: &Bytes, events: &mut VecDeque<Event>, now: &Now<'_>) {
        if !planted(Mutant::TurnNeverEnds) {
            self.turn.take_if(|(_, state)| state.is_overdue(now));
        }
        if self.turn.is_none() && self.occupancy.is_free(now) {
            self.call_next(events, now);
        } else if self.turn.is_none() && !self.waiters.is_empty() && now.moment() >= self.read_at {
            self.read_at = now.moment() + READ_EVERY;
            events.push_back(Event::Read(key.clone()));
        }
        if !self.is_reserved() {
            events.extend(self.newcomers.drain(..).map(Event::TurnEnded));
        }
    }
}

impl Queues {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// How many puts wait for a key, with one whose turn has begun.
    pub(super) fn waiters(&self, key: &[u8]) -> usize {
        self.by_key.get(key).map_or(0, |queue| queue.waiters.len() + usize::from(queue.turn.is_some()))
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Lets a call wait for its turn, and returns its ticket.
    pub(super) fn wait(&mut self, key: &Bytes, id: CallId, wait: &Wait, now: &Now<'_>) -> u64 {
        // The waiters of a lost queue return in any order.
        let mut opens_at = now.moment() + RETURN_WITHIN.min(wait.time / 2);
        if planted(Mutant::NewQueueOpensAtOnce) {
            opens_at = now.moment();
        }
        let queue = self.by_key.entry(key.clone()).or_insert_with(|| Queue { opens_at, ..Queue::default() });
        let ticket = queue.ticket(wait.ticket, now);
        // Its client has asked again. If two clients use one ticket, the first has to begin without it.
        self.events
            .extend(queue.remove(ticket).map(|earlier| Event::WaitEnded(earlier, WaitResult::Superseded)));
        queue.waiters.insert(ticket, State::Present(id));
        self.advance(key, now);
        ticket
    }

    /// Takes out a wait whose time is over, and keeps its place for a moment. Returns its answer.
    pub(super) fn end_wait(&mut self, key: &Bytes, ticket: u64, now: &Now<'_>) -> WaitResult {
        let queue = self.by_key.entry(key.clone()).or_default();
        queue.remove(ticket);
        if !planted(Mutant::PlaceNotKept) {
            queue.waiters.insert(ticket, State::expected(now));
        }
        WaitResult::Queued { ticket, never_expires: queue.occupancy == Occupancy::Forever }
    }

    /// Gives up the place of a waiter, and its turn.
    pub(super) fn leave(&mut self, key: &Bytes, ticket: u64, now: &Now<'_>) {
        if let Some(wait) = self.by_key.get_mut(key).and_then(|queue| queue.remove(ticket)) {
            self.events
                .push_back(Event::WaitEnded(wait, WaitResult::Queued { ticket, never_expires: false }));
        }
        self.advance(key, now);
    }

    /// Lets a waiting put try if it is the only one, and returns its ticket. With a ticket it always tries, because it
    /// has been called.
    pub(super) fn begin_turn(
        &mut self,
        key: &Bytes,
        id: CallId,
        given: u64,
        now: &Now<'_>,
    ) -> Result<u64, Failure> {
        let queue = self.by_key.entry(key.clone()).or_default();
        let ticket = queue.ticket(given, now);
        if given == 0 && !queue.is_unused() {
            return Err(queue.defer_put(ticket, now));
        }
        if queue.turn.is_none_or(|(of, _)| of == ticket) {
            queue.turn = Some((ticket, State::Present(id)));
        }
        Ok(ticket)
    }

    /// Ends the turn of a put, if it has one.
    pub(super) fn put_ended(&mut self, key: &[u8], id: CallId) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.turn.take_if(|(_, state)| *state == State::Present(id));
        }
    }

    /// The answer to a waiting put that has found this record in its way.
    pub(super) fn refuse(&mut self, key: &Bytes, given: u64, found: &Record, now: &Now<'_>) -> Failure {
        let queue = self.by_key.entry(key.clone()).or_default();
        queue.note(found, now);
        let ticket = queue.ticket(given, now);
        queue.defer_put(ticket, now)
    }

    /// Begins the next turn, because a delete is about to free the key. Its result shows whether it has.
    pub(super) fn expect_delete(&mut self, key: &Bytes, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key).filter(|queue| queue.turn.is_none()) {
            queue.occupancy = Occupancy::Free;
            queue.call_next(&mut self.events, now);
        }
    }

    /// Holds back a put that would take a key before its waiters. Returns whether it does.
    pub(super) fn holds_back(&mut self, key: &Bytes, id: CallId, now: &Now<'_>) -> bool {
        if planted(Mutant::NewcomerGoesFirst) {
            return false;
        }
        self.advance(key, now);
        let queue = self.by_key.get_mut(key).filter(|queue| queue.is_reserved());
        queue.map(|queue| queue.newcomers.push(id)).is_some()
    }

    /// Notes the record that a batch has left.
    pub(super) fn learn(&mut self, key: &[u8], record: &Record, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.note(record, now);
        }
    }

    /// Notes a write whose record is not known, so that the queue reads its key.
    pub(super) fn written(&mut self, key: &Bytes, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.read_at = now.moment();
            self.advance(key, now);
        }
    }

    /// Takes the result of such a read. A later write may have come first, so it only shortens the wait.
    pub(super) fn found(&mut self, key: &Bytes, record: Option<&Record>, now: &Now<'_>) {
        if let Some(queue) = self.by_key.get_mut(key) {
            queue.occupancy = queue.occupancy.min(Occupancy::of(record));
            self.advance(key, now);
        }
    }

    pub(super) fn advance(&mut self, key: &Bytes, now: &Now<'_>) {
        let Some(queue) = self.by_key.get_mut(key) else { return };
        queue.advance(key, &mut self.events, now);
        if queue.is_unused() {
            self.by_key.remove(key);
        }
    }

    /// Drops the waiters that have not returned, and begins the turns for values that have expired.
    pub(super) fn tick(&mut self, now: &Now<'_>) {
        self.by_key.retain(|key, queue| {
            queue.waiters.retain(|_, state| !state.is_overdue(now));
            queue.advance(key, &mut self.events, now);
            !queue.is_unused()
        });
    }
}
