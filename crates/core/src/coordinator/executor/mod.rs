//! The executor: what happens to a request at its key, on the owner that coordinates the key.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `beginning`, `latches` | when a request may work on its key |
//! | `rounds` | which questions the owners get. All writes that have waited for a key share one round |
//! | `results` | what the outcome of a round means for each of its requests |
//! | `repeats` | how a round treats a write that may have been done before |
//! | `ahead` | whether a plain write takes the lock, because its version would be ahead of the time |
//! | `witness` | how the only owner of a key learns that a time to live has started too early |
//! | `optimistic_reads` | whether another owner than the coordinator can answer a get |
//! | `holds` | how long a key stays locked between the steps of a [transaction](crate::transaction) |
//! | `queues` | which of the puts that wait for a key without a value tries next |
//! | `cleanup` | when the writes begin that follow the reply to a transaction |
//!
//! The executor ends no request, and forwards none. It emits an [`Event`], and the router does
//! that.

mod ahead;
mod beginning;
mod cleanup;
mod holds;
mod latches;
mod optimistic_reads;
mod queues;
mod repeats;
mod results;
mod rounds;
mod witness;

use super::context::{Context, Due, Event, Pending, Place};
use super::{Cause, Failure, Limit, Now, Reply, RequestId, RoundId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::repeat::fate::History;
use crate::request::machine::{Action, Outcome};
use crate::ring::layout::Layout;
use crate::ring::node::Moment;
use crate::ring::token::Token;
use cleanup::Cleanup;
use foldhash::fast::FixedState;
use holds::Holds;
use latches::Latches;
use optimistic_reads::OptimisticReads;
use queues::Queues;
use rounds::Round;
use slotmap::SlotMap;
use std::sync::Arc;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Executor {
    rounds: SlotMap<RoundId, Box<Round>>,
    latches: Latches,
    holds: Holds,
    queues: Queues,
    cleanup: Cleanup,
    optimistic_reads: OptimisticReads,
    history: History,
    /// What the machine of a round has asked for. All rounds share the list.
    actions: Vec<Action>,
}

/// The executor's part of a request.
#[derive(Debug, Default)]
pub(crate) struct ExecutorState {
    /// How often its record has lost a race.
    losses: u8,
    /// Whether it is a read that has to unlock its key first.
    unlocks: bool,
    /// Whether it is a write that must not share its round.
    is_alone: bool,
    /// Whether its time to live has started too early. The ceiling of its window is then the stamp of its record.
    expires_early: bool,
    /// Whether it is a put that has let waiters go first for half of its time.
    has_given_way: bool,
    /// The ticket of a waiting put, or of its wait.
    ticket: u64,
}

/// What a request waits for in the executor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExecutorPlace {
    /// The ring's time.
    Time,
    /// Another write, whose sync it can share.
    Deferred,
    /// Its turn in the queue of its key.
    Queue,
    /// The end of another put's turn.
    Turn,
    /// The latch of its key.
    Latch,
    /// The end of its round.
    Round,
    /// So many free bytes, for the next attempt of the transaction that it aborts.
    Memory(usize),
}

impl ExecutorPlace {
    /// `None` if its round [knows better](Executor::causes).
    pub(crate) fn cause(self) -> Option<Cause> {
        match self {
            ExecutorPlace::Time => Some(Cause::Ring),
            ExecutorPlace::Deferred | ExecutorPlace::Memory(_) => Some(Cause::Queue),
            ExecutorPlace::Queue | ExecutorPlace::Turn | ExecutorPlace::Latch => Some(Cause::Key),
            ExecutorPlace::Round => None,
        }
    }
}

impl Executor {
    pub(crate) fn new(layout: Arc<Layout>, hasher: FixedState) -> Self {
        Executor {
            rounds: SlotMap::with_key(),
            latches: Latches::new(hasher.clone()),
            holds: Holds::new(hasher),
            queues: Queues::default(),
            cleanup: Cleanup::default(),
            optimistic_reads: OptimisticReads::default(),
            history: History::new(layout),
            actions: Vec::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.rounds.is_empty() && self.holds.is_empty()
    }

    pub(crate) fn has_queues(&self) -> bool {
        !self.queues.is_empty()
    }

    /// The size of the values that it holds for transactions.
    pub(crate) fn held_bytes(&self) -> usize {
        self.holds.bytes
    }

    /// Whether a write of this key may have a version.
    pub(crate) fn is_written(&self, token: Token) -> bool {
        self.latches.is_written(token)
    }

    /// Tells the rounds about the new layout of the context.
    pub(crate) fn install(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        self.history.add(now.layout.clone());
        for id in self.select_rounds(|_| true) {
            self.tell(id, cx, now, |machine, out| {
                machine.installed(now.layout.clone(), now.moment, now.liveness, out);
            });
        }
    }

    /// Takes a request out of the queue of its latch or of its key, if it waits there.
    #[inline]
    pub(crate) fn dequeue<W>(&mut self, id: RequestId, cx: &mut Context<W>, now: &Now<'_>) {
        let pending = &cx.requests[id];
        if pending.place == Place::Executor(ExecutorPlace::Latch) {
            self.latches.leave(pending.request.token, id);
            cx.due.push_back(Due::Latch(pending.request.token));
        } else if pending.place == Place::Executor(ExecutorPlace::Queue) {
            self.end_wait(id, cx, now);
        }
    }

    /// Whether a request has waited at this place for long enough.
    pub(crate) fn is_overdue<W: Waiter>(
        &self,
        place: ExecutorPlace,
        pending: &Pending<W>,
        cx: &Context<W>,
        now: Moment,
    ) -> bool {
        let Pending { request, since, deadline, .. } = pending;
        // A write needs a quarter of its time to lock the key. A read that has only waited for a long transaction begins
        // again while it still has time for a round, and its sender has to hear that in time.
        let gives_up_latch = || {
            if now < *deadline - deadline.saturating_sub(*since) / 4 {
                return false;
            }
            if request.reads() {
                let can_begin_again = pending.is_routed || matches!(pending.limit, Limit::Backpressure(_));
                return can_begin_again
                    && self.holds.is_older_than(request.token, deadline.saturating_sub(*since) / 2, now);
            }
            !pending.is_repeat() && self.waits_for_transactions(request, cx)
        };
        match place {
            _ if now >= *deadline => true,
            ExecutorPlace::Latch => gives_up_latch(),
            ExecutorPlace::Memory(_) if planted(Mutant::FreedMemoryUnnoticed) => false,
            ExecutorPlace::Memory(bytes) => self.holds.has_free(bytes, cx) || pending.is_waiter_gone(),
            ExecutorPlace::Turn => now >= *since + deadline.saturating_sub(*since) / 2,
            ExecutorPlace::Time | ExecutorPlace::Deferred | ExecutorPlace::Queue | ExecutorPlace::Round => {
                false
            }
        }
    }

    /// Ends a request that is overdue.
    pub(crate) fn time_out<W>(
        &mut self,
        id: RequestId,
        place: ExecutorPlace,
        cx: &mut Context<W>,
        now: &Now<'_>,
    ) {
        let failure = match place {
            ExecutorPlace::Turn => {
                cx.requests[id].executor.has_given_way = true;
                return cx.emit(Event::Route(id));
            }
            ExecutorPlace::Queue => {
                let result = self.end_wait(id, cx, now);
                return cx.end(id, Ok(Reply::of_wait(result)));
            }
            ExecutorPlace::Memory(_) => return holds::end_wait_for_memory(id, cx),
            ExecutorPlace::Time | ExecutorPlace::Deferred => Failure::Late,
            ExecutorPlace::Latch => self.waited_in_vain(id, cx),
            ExecutorPlace::Round if planted(Mutant::RunningCalledUndone) => Failure::KeyBusy,
            ExecutorPlace::Round => Failure::Owners(Outcome::TimedOut, Vec::new()),
        };
        self.dequeue(id, cx, now);
        cx.end(id, Err(failure));
    }

    /// What the rounds wait for, for those of their requests that are `wanted`.
    pub(crate) fn causes(&mut self, wanted: impl Fn(&RequestId) -> bool) -> Vec<(RequestId, Cause)> {
        let mut found = Vec::new();
        for round in self.rounds.values_mut().filter(|round| round.requests.iter().any(&wanted)) {
            let cause = round.cause();
            found.extend(round.requests.iter().copied().filter(&wanted).map(|id| (id, cause.clone())));
        }
        found
    }

    /// Compares the rounds, holds and latches with each other, and with the places of the requests.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        use latches::LatchMode;
        use std::collections::{BTreeMap, BTreeSet};
        let at = |place| {
            let there = cx.requests.iter().filter(move |(_, it)| it.place == Place::Executor(place));
            there.map(|(id, it)| (id, it.request.token))
        };
        ensure(self.actions.is_empty(), "a step leaves nothing to do")?;

        let in_rounds: BTreeSet<_> =
            self.rounds.values().flat_map(|round| &round.requests).copied().collect();
        let has_round = |(id, _)| in_rounds.contains(&id);
        ensure(at(ExecutorPlace::Round).all(has_round), "a request that waits for its round has one")?;

        self.queues.check(at(ExecutorPlace::Queue).map(|(id, _)| id).collect())?;

        let writes = self.rounds.values().filter(|round| matches!(round.task, rounds::Task::Held(_)));
        self.holds.check(writes.map(|round| round.token).collect())?;

        let of_rounds = self.rounds.values().filter_map(|round| Some((round.token, round.latch?)));
        let mut running = BTreeMap::<Token, Vec<LatchMode>>::new();
        for (token, mode) in of_rounds.chain(self.holds.tokens().map(|token| (token, LatchMode::Write))) {
            running.entry(token).or_default().push(mode);
        }
        self.latches.check(&running, at(ExecutorPlace::Latch).collect())
    }
}

#[cfg(test)]
mod tests;
