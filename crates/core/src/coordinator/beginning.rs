//! Beginning: what a request waits for at its coordinator before it gets a [round](super::rounds), and which writes
//! share one.

use super::turns::Turn;
use super::{Coordinator, Due, Failure, Need, Now, Operation, Pending, Place, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::Edit;
use crate::request::machine::Terms;
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use crate::ring::token::Token;
use smallvec::{SmallVec, smallvec};
use std::collections::{BTreeSet, VecDeque};

impl<W> Pending<W> {
    fn turn(&self) -> Turn {
        let reads = self.request.reads() && !self.unlocks && self.request.operation != Operation::Unlock;
        if reads { Turn::Read } else { Turn::Write }
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.unlocks
            || self.request.is_conditional()
            || (self.is_repeat() && !planted(Mutant::PutRepeatedWithoutLock))
    }

    /// When a write or its transaction began. One without an age keeps its place among those that wait.
    fn age(&self) -> Option<Version> {
        let of_write = || self.window.map(|window| Version { hlc: window.floor, node: 0 });
        self.request.lock().map(|(_, lock)| lock.age).or_else(of_write)
    }

    fn may_share_a_round(&self) -> bool {
        let is_at_quorum = self.request.consistency == Consistency::Quorum && !self.request.fallback_to_one;
        !self.is_alone && self.request.lock().is_none() && (is_at_quorum || self.needs_lock())
    }

    /// Whether it is a write whose result depends on the ring's time.
    fn needs_time(&self) -> bool {
        let expires = |edit: &Edit| matches!(edit, Edit::Put { ttl: Some(_), .. });
        self.needs_lock()
            || matches!(&self.request.operation, Operation::Change(change) if expires(&change.edit))
    }

    pub(super) fn terms(&self, now: Moment) -> Terms {
        Terms::new(self.request.consistency, self.request.fallback_to_one, now, self.deadline)
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Takes on a request as the coordinator of its key.
    pub(super) fn coordinate(&mut self, id: RequestId, now: &Now<'_>) {
        if matches!(self.requests[id].request.operation, Operation::GetLocal) {
            return self.begin_local(id, now);
        }
        if self.defers(id, now) {
            return;
        }
        if self.requests[id].request.continues() {
            return self.continue_hold(id, now);
        }
        if !self.keeps(id, now) {
            return;
        }
        self.open_window(id, now);
        let pending = &mut self.requests[id];
        if !now.knows_time && !pending.has_asked_time && pending.needs_time() {
            pending.place = Place::Time;
            return self.out.need(Need::Time);
        }
        self.take_turn(id, now);
    }

    /// Moves a write that has begun to wait before those that are younger.
    fn wait_by_age(&mut self, id: RequestId) {
        let pending = &self.requests[id];
        if let Some(age) = pending.age() {
            let is_younger = |other| self.requests[other].age().is_some_and(|other| other > age);
            self.turns.overtake(pending.request.token, is_younger);
        }
    }

    fn take_turn(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let (token, turn) = (pending.request.token, pending.turn());
        if self.turns.is_free_for(token, turn) {
            self.turns.begin(token, turn);
            match turn {
                Turn::Read => self.begin_read(id, now),
                Turn::Write => self.begin_writes(smallvec![id], now),
            }
        } else if self.turns.wait(token, turn, id) {
            pending.place = Place::Turn;
            self.wait_by_age(id);
            self.waits_for_hold(id);
        } else {
            self.end(id, Err(Failure::Crowded), now);
        }
    }

    /// Whether a request that has waited should still begin here. If not, it ends or goes elsewhere.
    fn may_begin(&mut self, id: RequestId, now: &Now<'_>) -> bool {
        self.requests[id].place = Place::Round;
        let failure = match self.is_given_up(id) {
            true => Failure::Late,
            false if now.moment >= self.requests[id].deadline => self.waited_in_vain(id),
            false if self.is_lease_over(id, now) => Failure::NotHeld,
            false => return self.keeps(id, now),
        };
        self.end(id, Err(failure), now);
        false
    }

    /// Begins the requests whose turn it is.
    pub(super) fn next_turn(&mut self, token: Token, now: &Now<'_>) {
        let Some((turn, mut waiting)) = self.turns.next(token) else { return };
        if turn == Turn::Read {
            for id in waiting {
                match self.may_begin(id, now) {
                    true => self.begin_read(id, now),
                    false => self.end_turn(token, turn),
                }
            }
            return;
        }
        let writes = self.next_writes(&mut waiting, now);
        self.turns.wait_again(token, waiting);
        match writes.is_empty() {
            true => self.end_turn(token, turn),
            false => self.begin_writes(writes, now),
        }
    }

    /// Takes the first writes, as far as they can share a round.
    fn next_writes(&mut self, waiting: &mut VecDeque<RequestId>, now: &Now<'_>) -> SmallVec<[RequestId; 1]> {
        let (mut writes, mut repeats) = (SmallVec::new(), BTreeSet::new());
        while let Some(&id) = waiting.front() {
            // Two repeats of one write would both find that it was never done. A first attempt is above its ceiling.
            let repeat = self.requests[id].window.filter(|window| window.is_repeat);
            if repeat.is_some_and(|window| !repeats.insert(window.id)) && !planted(Mutant::TwiceInOneRound) {
                break;
            }
            if let Some(first) = writes.first().map(|first| &self.requests[*first]) {
                let next = &self.requests[id];
                let shares = first.may_share_a_round() && next.may_share_a_round();
                if !(self.can_lock && shares && first.request.key == next.request.key) {
                    break;
                }
            }
            waiting.pop_front();
            writes.extend(self.may_begin(id, now).then_some(id));
        }
        writes
    }

    pub(super) fn end_turn(&mut self, token: Token, turn: Turn) {
        if self.turns.end(token, turn) {
            self.due.push_back(Due::Key(token));
        }
    }
}
