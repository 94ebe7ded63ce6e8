//! Beginning: what a request waits for at its coordinator before it gets a [round](super::rounds), and which writes
//! share one.

use super::latches::LatchMode;
use super::queues::Passage;
use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Due, Event, Pending, Place};
use crate::coordinator::{Declined, Failure, Need, Now, Operation, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::Edit;
use crate::request::machine::Terms;
use crate::request::quorum::Consistency;
use crate::ring::token::Token;
use smallvec::SmallVec;
use std::collections::{BTreeSet, VecDeque};

impl<W> Pending<W> {
    fn latch_mode(&self) -> LatchMode {
        let unlocks = self.executor.unlocks || self.request.operation == Operation::Unlock;
        if self.request.reads() && !unlocks { LatchMode::Read } else { LatchMode::Write }
    }

    /// Whether it has to lock its key at the owners.
    pub(super) fn needs_lock(&self) -> bool {
        let depends_on_record = self.executor.unlocks || self.request.is_conditional();
        let needs_lock = depends_on_record || self.is_repeat();
        if planted(Mutant::PutRepeatedWithoutLock) {
            return depends_on_record;
        }
        needs_lock
    }

    /// When a write or its transaction began. One without an age keeps its place among those that wait.
    fn age(&self) -> Option<Version> {
        let of_write = || self.window.map(|window| Version { hlc: window.floor, node: 0 });
        self.request.lock().map(|(_, lock)| lock.age).or_else(of_write)
    }

    fn may_share_a_round(&self) -> bool {
        let is_at_quorum = self.request.consistency == Consistency::Quorum && !self.request.fallback_to_one;
        !self.executor.is_alone && self.request.lock().is_none() && (is_at_quorum || self.needs_lock())
    }

    /// Whether it is a write whose result depends on the ring's time.
    fn needs_time(&self) -> bool {
        let expires = |edit: &Edit| matches!(edit, Edit::Put { ttl: Some(_), .. });
        self.needs_lock()
            || matches!(&self.request.operation, Operation::Change(change) if expires(&change.edit))
    }

    pub(super) fn terms(&self, cx: &Context<W>, now: &Now<'_>) -> Terms {
        let terms =
            Terms::new(self.request.consistency, self.request.fallback_to_one, now.moment, self.deadline);
        cx.measure(terms, self.request.token, now)
    }
}

impl Executor {
    /// Takes on a request.
    pub(crate) fn execute(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        if matches!(cx.requests[id].request.operation, Operation::GetLocal | Operation::Scan(_)) {
            return self.begin_local(id, cx, now);
        }
        if self.defers(id, cx, now.moment) {
            return;
        }
        if cx.requests[id].request.continues() {
            return self.continue_hold(id, cx, now);
        }
        if !keeps(id, cx, now) {
            return;
        }
        if cx.requests[id].is_wait {
            return self.wait_for_turn(id, cx, now);
        }
        // No other node gets this window, so its width doesn't matter.
        cx.open_window(id, 0, now);
        let pending = &mut cx.requests[id];
        if !now.knows_time && !pending.has_asked_time && pending.needs_time() {
            pending.place = Place::Executor(ExecutorPlace::Time);
            return cx.out.need(Need::Time);
        }
        self.acquire_latch(id, cx, now);
    }

    /// Takes on a read whose key has to be unlocked first.
    pub(crate) fn unlock_and_read(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        cx.requests[id].executor.unlocks = true;
        self.execute(id, cx, now);
    }

    /// Begins a request if its key is free. Otherwise it waits, and a write goes before those that are younger.
    fn acquire_latch(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let may_queue = self.has_queues() || cx.requests[id].request.wait.is_some();
        let passage = if may_queue { self.pass_queue(id, cx, now) } else { Passage::Free };
        let pending = &mut cx.requests[id];
        let (token, mode) = (pending.request.token, pending.latch_mode());
        match passage {
            Passage::Free => {}
            Passage::Shared => cx.due.push_back(Due::Latch(token)),
            Passage::Stopped => return,
        }
        if passage == Passage::Free && self.latches.is_free_for(token, mode) {
            self.latches.acquire(token, mode);
            match mode {
                LatchMode::Read => self.begin_read(id, cx, now),
                LatchMode::Write => self.begin_writes([id].into(), cx, now),
            }
        } else if self.latches.wait(token, mode, id) {
            pending.place = Place::Executor(ExecutorPlace::Latch);
            if let Some(age) = pending.age() {
                self.latches
                    .overtake(token, |other| cx.requests[other].age().is_some_and(|other| other > age));
            }
            self.contest_hold(token);
        } else {
            cx.end(id, Err(Failure::Crowded));
        }
    }

    /// Begins the requests that are next in the queue of a latch, if it is free for them.
    pub(crate) fn grant_latch(&mut self, token: Token, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Some((mode, mut waiting)) = self.latches.next(token) else { return };
        if mode == LatchMode::Read {
            for id in waiting {
                match self.may_begin(id, cx, now) {
                    true => self.begin_read(id, cx, now),
                    false => self.release_latch(token, mode, cx),
                }
            }
            return;
        }
        let writes = self.next_writes(&mut waiting, cx, now);
        self.latches.wait_again(token, waiting);
        match writes.is_empty() {
            true => self.release_latch(token, mode, cx),
            false => self.begin_writes(writes, cx, now),
        }
    }

    pub(super) fn release_latch<W>(&mut self, token: Token, mode: LatchMode, cx: &mut Context<W>) {
        if self.latches.release(token, mode) {
            cx.due.push_back(Due::Latch(token));
        }
    }

    /// Takes the first writes, as far as they can share a round.
    fn next_writes(
        &mut self,
        waiting: &mut VecDeque<RequestId>,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) -> SmallVec<RequestId, 1> {
        let (mut writes, mut repeats) = (SmallVec::new(), BTreeSet::new());
        while let Some(&id) = waiting.front() {
            let next = &cx.requests[id];
            // Two repeats of one write would both find that it was never done. A first attempt is above its ceiling.
            if next.window.is_some_and(|window| window.is_repeat && !repeats.insert(window.id)) {
                break;
            }
            if planted(Mutant::TwiceInOneRound) {
                repeats.clear();
            }
            if let Some(first) = writes.first().map(|first| &cx.requests[*first]) {
                let shares = first.may_share_a_round() && next.may_share_a_round();
                if !(shares && first.request.key == next.request.key) {
                    break;
                }
            }
            waiting.pop_front();
            // A delete may have overtaken it.
            let is_held_back = self.has_queues() && self.holds_back(id, cx);
            writes.extend((!is_held_back && self.may_begin(id, cx, now)).then_some(id));
        }
        writes
    }

    /// Whether a request that has waited should still begin here. If not, it ends or goes elsewhere.
    fn may_begin(&self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) -> bool {
        let failure = match cx.is_given_up(id) {
            true => Failure::Late,
            false if now.moment >= cx.requests[id].deadline => self.waited_in_vain(id, cx),
            false if self.is_lease_over(id, cx, now.moment) => Failure::NotHeld,
            false => return keeps(id, cx, now),
        };
        cx.end(id, Err(failure));
        false
    }
}

/// Whether this node should still coordinate a request. If not, the request waits for a layout, or is given back.
pub(super) fn keeps<W>(id: RequestId, cx: &mut Context<W>, now: &Now<'_>) -> bool {
    let (pending, epoch) = (&cx.requests[id], cx.layout.epoch);
    if pending.is_early(epoch) {
        match now.moment < (pending.since + cx.stall.time_to_fetch()).min(pending.deadline) {
            true => cx.emit(Event::AwaitLayout(id)),
            false => cx.end(id, Err(Failure::Declined(Declined::Window))),
        }
        return false;
    }
    // The clock of a former owner may be behind tombstones that the owners have collected. And if a new layout has
    // another first owner, the two would only hinder each other.
    let token = pending.request.token;
    let is_mine = cx.layout.may_coordinate(cx.me, cx.layout.segments.segment(token))
        && (pending.routed_at == epoch || cx.candidates(token, now).first() == Some(&cx.me));
    let why = match is_mine {
        true if !cx.gives_way(token, now) => return true,
        true => Failure::Declined(Declined::Stalled),
        false => Failure::PassedBack(epoch),
    };
    cx.emit(Event::GiveBack(id, why));
    false
}
