//! Dispatch: which request a call makes, and what comes of that.
//!
//! A call waits here while its set has no reachable majority. So it can still end with "nothing was done", and one that
//! asks for a single owner goes on at once. A repeat goes to the set of its first attempt, which has the receipt.

use super::calls::{CallId, Need, Pending, Place};
use super::queues::Event;
use super::witness::Start;
use super::{Executor, Now, Task, replies};
use crate::coordinator::{Declined, Failure, Operation, Reply, RequestKind, WaitResult};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickSet;
use crate::record::Version;
use crate::record::intent::is_decision;
use crate::request::change::{Change, Condition, Edit};
use crate::request::quorum::Consistency;
use crate::ring::layout::Standing;
use crate::ring::node::{Liveness, Moment};
use crate::sets::{self, Assignment, FreeSpace, Key, Outcome, Store};
use crate::transaction::STEP_TIMEOUT;

impl<S: Store> Executor<S> {
    pub(super) fn begin(&mut self, id: CallId, now: &Now<'_>) {
        match &self.calls[id].request.operation {
            Operation::Cancel => self.cancel(id, now),
            _ if self.calls[id].request.continues() => self.continue_hold(id, now),
            _ => self.dispatch(id, now),
        }
    }

    pub(super) fn end(&mut self, id: CallId, result: Result<Box<Reply>, Failure>) {
        let request = self.calls.end(id, result);
        if request.wait.is_some() {
            self.queues.put_ended(&request.key, id);
        }
    }

    /// Takes on a call that has done nothing so far.
    pub(super) fn dispatch(&mut self, id: CallId, now: &Now<'_>) {
        let placement = self.sets.placement().clone();
        let pending = &mut self.calls[id];
        pending.place = Place::Parked;
        if pending.window_epoch.is_some_and(|epoch| epoch > placement.epoch()) {
            return;
        }
        let segment = placement.layout().segments.segment(pending.request.token);
        let home = placement.home(segment);
        let target = match (pending.home_of_window(segment, &placement), pending.attempt.is_repeat) {
            (Some(first), true) => first,
            (None, true) => return self.end(id, Err(Failure::InDoubt(None))),
            (first, false) if first == Some(home) => home,
            // Its repeat would look for the receipt in another set.
            (_, false) => return self.end(id, Err(Failure::PassedBack(placement.epoch()))),
        };
        if target.set.owner(self.me).is_none() {
            let is_local = pending.request.operation == Operation::GetLocal;
            let failure = if is_local { Failure::NotFound } else { Failure::PassedBack(placement.epoch()) };
            return self.end(id, Err(failure));
        }
        if self.can_begin(id, target, now) {
            if target == home {
                self.begin_at_home(id, home, now);
            } else {
                self.ask_former_set(id, target);
            }
        }
    }

    /// Whether a call goes to its set now. Otherwise it has ended, has asked this owner alone, or stays parked.
    fn can_begin(&mut self, id: CallId, target: &Assignment, now: &Now<'_>) -> bool {
        let pending = &self.calls[id];
        let request = &pending.request;
        let reads_alone = request.operation == Operation::GetLocal
            || (request.consistency == Consistency::One && request.reads());
        let nodes = target.set.nodes();
        let needed = if request.consistency == Consistency::All { nodes.len() } else { nodes.len() / 2 + 1 };
        let has_majority = target.set.has_reachable_majority(&now.sets);
        let has_enough =
            nodes.iter().filter(|node| (now.liveness)(**node) != Liveness::Down).count() >= needed;
        let may_go_alone = pending.may_go_alone() && target == self.home(pending);
        if reads_alone || (may_go_alone && !(has_majority && has_enough)) {
            self.go_alone(id, now);
            return false;
        }
        if request.operation == Operation::Wait {
            return true;
        }
        // A full owner gets no entries while the others are a majority, so the write would never reach all.
        let with_space =
            || nodes.iter().filter(|node| (now.sets.free_space)(**node) == FreeSpace::Plenty).count();
        let spares_one = || (nodes.len() / 2 + 1..nodes.len()).contains(&with_space());
        if request.consistency == Consistency::All && !request.reads() && !may_go_alone && spares_one() {
            self.end(id, Err(self.no_space(id, now)));
            return false;
        }
        if !has_enough {
            self.end(id, Err(Failure::NoQuorum));
        }
        has_enough && has_majority
    }

    fn begin_at_home(&mut self, id: CallId, home: &Assignment, now: &Now<'_>) {
        let request = self.calls[id].request.clone();
        let needs_queue = request.wait.is_some() || request.operation == Operation::GetWithWaiters;
        if needs_queue && let Some(next) = self.sets.redirect(&home.set, &now.sets) {
            return self.end(id, Err(Failure::Declined(Declined::Redirect(next))));
        }
        if request.operation == Operation::Wait {
            if !self.may_queue(home, now) {
                return;
            }
            let (pending, wait) = (&mut self.calls[id], request.wait.as_deref().copied().unwrap_or_default());
            pending.ticket = self.queues.wait(&request.key, id, &wait, now);
            pending.deadline = pending.deadline.min(now.moment() + wait.time);
            pending.place = Place::Queue;
            return;
        }
        if !self.passes_queue(id, now) {
            return;
        }
        if self.calls[id].need == Need::Nothing && (request.reads() || !self.latches.has(&request.key)) {
            self.submit_call(id);
        } else {
            self.wait_for_latch(id);
        }
    }

    /// Whether waits for the keys of a set belong to this node. A second queue would give turns out of order. Without a
    /// majority, no put succeeds anyway.
    fn may_queue(&self, home: &Assignment, now: &Now<'_>) -> bool {
        self.sets.leads(&home.set) || !home.set.has_reachable_majority(&now.sets)
    }

    /// Whether a change may go on, although puts may wait for its key.
    fn passes_queue(&mut self, id: CallId, now: &Now<'_>) -> bool {
        let pending = &mut self.calls[id];
        let request = pending.request.clone();
        let Operation::Change(change) = &request.operation else { return true };
        if request.wait.is_none() && !self.queues.has(&request.key) {
            return true;
        }
        // The queue learns the key's record from the judging.
        if request.consistency == Consistency::Quorum && !request.fallback_to_one {
            pending.need = Need::Judging;
        }
        if pending.attempt.is_repeat {
            return true;
        }
        if let Some(wait) = &request.wait {
            match self.queues.begin_turn(&request.key, id, pending.ticket.max(wait.ticket), now) {
                Ok(ticket) => pending.ticket = ticket,
                Err(failure) => {
                    self.end(id, Err(failure));
                    return false;
                }
            }
        } else if change.edit == Edit::Delete {
            self.queues.expect_delete(&request.key, now);
        } else if change.condition == Some(Condition::Absent)
            && !pending.has_given_way
            && self.queues.holds_back(&request.key, id, now)
        {
            pending.place = Place::Turn;
            return false;
        }
        true
    }

    pub(super) fn queue_says(&mut self, event: Event, now: &Now<'_>) {
        match event {
            Event::WaitEnded(id, result) if self.is_at(id, Place::Queue) => {
                self.end(id, Ok(Reply::of_wait(result)));
            }
            Event::TurnEnded(id) if self.is_at(id, Place::Turn) => self.dispatch(id, now),
            Event::Read(key) => {
                let operation = sets::Operation::Inspect(usize::MAX);
                self.submit(Task::Queue(key.clone()), &key, operation, now.moment() + STEP_TIMEOUT);
            }
            Event::WaitEnded(..) | Event::TurnEnded(_) => {}
        }
    }

    pub(super) fn is_at(&self, id: CallId, place: Place) -> bool {
        self.calls.get(id).is_some_and(|pending| pending.place == place)
    }

    /// Makes the one request that a call needs.
    pub(super) fn submit_call(&mut self, id: CallId) {
        let pending = &self.calls[id];
        let attempt = pending.attempt;
        let operation = match &pending.request.operation {
            Operation::Change(change) => sets::Operation::Write { changes: vec![change.clone()], attempt },
            Operation::Offer(write) => sets::Operation::Offer((**write).clone(), attempt),
            _ => sets::Operation::Inspect(pending.allowance.map_or(usize::MAX, |bytes| bytes as usize)),
        };
        let deadline = if pending.may_go_alone() { pending.after_quarters(2) } else { pending.deadline };
        self.submit_at(id, None, operation, deadline);
    }

    /// Asks the set that a repeat's key has left for the receipt.
    fn ask_former_set(&mut self, id: CallId, former: &Assignment) {
        let Pending { attempt, deadline, .. } = self.calls[id];
        let changes = vec![Change { condition: None, edit: Edit::Nothing }];
        self.submit_at(id, Some(former), sets::Operation::Write { changes, attempt }, deadline);
    }

    fn go_alone(&mut self, id: CallId, now: &Now<'_>) {
        let (pending, layout) = (&self.calls[id], self.sets.placement().layout());
        // A node that leaves may have reported that it has no deferred writes. Another owner can take this one.
        let is_leaving = layout.member(self.me).is_some_and(|member| member.standing == Standing::Leaving);
        if is_leaving && !pending.request.reads() && !planted(Mutant::LeaverDefers) {
            return match pending.is_in_doubt {
                true => self.request_failed(id, Outcome::Unknown, now),
                false => self.end(id, Err(Failure::PassedBack(layout.epoch))),
            };
        }
        let operation = match &pending.request.operation {
            Operation::Change(change) => sets::Operation::Defer(change.edit.clone()),
            _ => sets::Operation::ReadAlone,
        };
        self.submit_at(id, None, operation, pending.deadline);
        self.calls[id].place = Place::Alone;
    }

    /// Makes a request for a call, at this assignment or else at its key's home.
    fn submit_at(
        &mut self,
        id: CallId,
        at: Option<&Assignment>,
        operation: sets::Operation,
        deadline: Moment,
    ) {
        let (pending, placement) = (&mut self.calls[id], self.sets.placement());
        pending.place = Place::Sets;
        let (name, token) = (pending.request.key.clone(), pending.request.token);
        let segment = placement.layout().segments.segment(token);
        let Assignment { set, since, .. } = at.unwrap_or_else(|| placement.home(segment));
        let request = sets::Request {
            set: set.clone(),
            epoch: placement.epoch(),
            keys: vec![Key { name, token, segment, since: *since }],
            operation,
            deadline,
            commit_deadline: Moment::ZERO,
            patience: self.patience,
            needs_all: pending.request.consistency == Consistency::All,
        };
        self.inputs.push(sets::Input::Request(Task::Call(id), request));
    }

    /// Goes on with a call whose request for the sets has ended.
    pub(super) fn request_ended(&mut self, id: CallId, outcome: Outcome, now: &Now<'_>) {
        let epoch = self.sets.placement().epoch();
        let pending = &mut self.calls[id];
        let request = pending.request.clone();
        let result = match outcome {
            Outcome::Inspected(Some(record), floor) if planted(Mutant::IntentInspectedAsOld) => {
                let record = record.intent().map_or(record, |intent| Box::new(intent.old));
                replies::inspected(&request, Some(record), floor, epoch, 0)
            }
            Outcome::Inspected(None, floor) if planted(Mutant::MissingDecisionUnfenced) => {
                replies::inspected(&request, None, floor, epoch, 0)
            }
            Outcome::Inspected(Some(record), _) if record.is_intent() => {
                return self.retry(id, Need::Settling, now);
            }
            Outcome::Unsettled => return self.retry(id, Need::Settling, now),
            // Its condition may need only the version.
            Outcome::Damaged if pending.place == Place::Sets => return self.retry(id, Need::Judging, now),
            // Its attempt could still commit. The judging of a read stores that it has not.
            Outcome::Inspected(None, _) if is_decision(&request.key) => {
                return self.retry(id, Need::Judging, now);
            }
            Outcome::Inspected(record, floor) => {
                replies::inspected(&request, record, floor, epoch, self.queues.waiters(&request.key))
            }
            Outcome::Read(mut records) => replies::read_alone(pending, records.pop().flatten(), epoch, now),
            Outcome::Expired(at_ms) => Err(replies::not_found_alone(&request, Some(at_ms))),
            Outcome::Evaluated(verdict) => {
                self.queues.written(&request.key, now);
                let start = verdict.ttl_start_ms().map(|at_ms| Start { at_ms, arrived: pending.since });
                return self.acknowledge(id, replies::evaluated(&request, verdict, epoch), start, now);
            }
            Outcome::Deferred(version) => {
                Ok(Box::new(Reply::new(request.kind(), version, Consistency::One, epoch)))
            }
            Outcome::Late | Outcome::Unknown if pending.place == Place::Sets && pending.goes_alone(now) => {
                pending.is_in_doubt = outcome == Outcome::Unknown && !planted(Mutant::DoubtForgotten);
                return self.go_alone(id, now);
            }
            Outcome::Moved if pending.attempt.is_repeat && pending.place == Place::Sets => {
                Err(Failure::Declined(Declined::Moved(epoch)))
            }
            outcome => return self.request_failed(id, outcome, now),
        };
        self.end(id, result);
    }

    /// Goes on with a call whose request has no result.
    pub(super) fn request_failed(&mut self, id: CallId, outcome: Outcome, now: &Now<'_>) {
        let pending = &mut self.calls[id];
        let has_time = now.moment() < pending.deadline;
        let outcome = if pending.is_in_doubt { Outcome::Unknown } else { outcome };
        let failure = match outcome {
            Outcome::Moved | Outcome::Conflict | Outcome::Late if has_time => return self.dispatch(id, now),
            Outcome::Moved | Outcome::Conflict | Outcome::Late => Failure::NoQuorum,
            Outcome::FloorTooLow(floor) if pending.window_epoch.is_none() => {
                pending.attempt.floor = floor;
                return self.dispatch(id, now);
            }
            Outcome::FloorTooLow(_) => Failure::Declined(Declined::Window),
            Outcome::Redirect(next) => Failure::Declined(Declined::Redirect(next)),
            Outcome::Unknown if planted(Mutant::UncommittedWriteUndone) => Failure::NoQuorum,
            Outcome::Unknown if has_time && pending.window_epoch.is_some() => {
                Failure::Declined(Declined::Unfinished)
            }
            Outcome::Unknown if has_time => Failure::Uncommitted,
            Outcome::Unknown => Failure::TimedOut,
            Outcome::Forgotten => Failure::InDoubt(None),
            Outcome::Damaged => Failure::ValueLost,
            Outcome::OverAllowance(bytes) => Failure::OverAllowance(bytes as u32),
            Outcome::NoSpace => self.no_space(id, now),
            Outcome::Overloaded => Failure::Overloaded,
            outcome => unreachable!("{outcome:?} is no failure of a request for one key"),
        };
        self.end(id, Err(failure));
    }

    pub(super) fn no_space(&self, id: CallId, now: &Now<'_>) -> Failure {
        let owners = self.home(&self.calls[id]).set.nodes().iter().copied();
        let full = owners.filter(|node| (now.sets.free_space)(*node) != FreeSpace::Plenty);
        Failure::NoSpace(full.collect())
    }

    pub(super) fn home(&self, pending: &Pending) -> &Assignment {
        let placement = self.sets.placement();
        placement.home(placement.layout().segments.segment(pending.request.token))
    }

    /// Whether the key of a write has left the set in which a repeat looks for its receipt.
    pub(super) fn has_left_window(&self, id: CallId) -> bool {
        let (pending, placement) = (&self.calls[id], self.sets.placement());
        let segment = placement.layout().segments.segment(pending.request.token);
        pending.home_of_window(segment, placement) != Some(placement.home(segment))
    }

    fn retry(&mut self, id: CallId, need: Need, now: &Now<'_>) {
        self.calls[id].need = need;
        self.dispatch(id, now);
    }

    /// Gives up the place of a waiter, or notes that the write with the same window should end.
    fn cancel(&mut self, id: CallId, now: &Now<'_>) {
        let Pending { ref request, attempt, window_epoch, .. } = self.calls[id];
        if let Some(wait) = &request.wait {
            self.queues.leave(&request.key, wait.ticket, now);
        }
        let epoch = self.sets.placement().epoch();
        self.end(id, Ok(Box::new(Reply::new(RequestKind::Get, Version::ABSENT, Consistency::Quorum, epoch))));
        self.cancelled.extend(window_epoch.map(|_| attempt.id));
    }

    /// Ends the writes that were cancelled in this step, unless they have begun.
    pub(super) fn end_cancelled(&mut self, now: &Now<'_>) {
        let cancelled = std::mem::take(&mut self.cancelled);
        if cancelled.is_empty() {
            return;
        }
        let writes = self
            .calls
            .select(|pending| !pending.attempt.is_repeat && cancelled.contains(&pending.attempt.id));
        for &write in &writes {
            self.calls[write].deadline = now.moment();
            self.time_out(write, now);
        }
        let writes = QuickSet::from_iter(writes);
        let is_cancelled = |task: &Task| matches!(task, Task::Call(id) if writes.contains(id));
        for input in self.inputs.iter_mut().chain(&mut self.paused) {
            if let sets::Input::Request(task, request) = input
                && is_cancelled(task)
            {
                request.deadline = Moment::ZERO;
            }
        }
        self.sets.expire(is_cancelled);
    }

    pub(super) fn dispatch_parked(&mut self, now: &Now<'_>) {
        for id in self.calls.select(|pending| pending.place == Place::Parked) {
            self.dispatch(id, now);
        }
    }

    pub(super) fn tick_calls(&mut self, now: &Now<'_>) {
        for id in self.calls.select(|pending| self.is_overdue(pending, now)) {
            self.time_out(id, now);
        }
        self.dispatch_parked(now);

        let is_stranded = |pending: &Pending| {
            pending.place == Place::Sets
                && pending.may_go_alone()
                && !self.home(pending).set.has_reachable_majority(&now.sets)
        };
        let stranded = QuickSet::from_iter(self.calls.select(is_stranded));
        if !stranded.is_empty() {
            self.sets.expire(|task| matches!(task, Task::Call(id) if stranded.contains(id)));
        }
    }

    fn is_overdue(&self, pending: &Pending, now: &Now<'_>) -> bool {
        match pending.place {
            Place::Sets | Place::Alone | Place::Witness => false,
            _ if now.moment() >= pending.deadline => true,
            // Its sender has to hear in time that it can begin again.
            Place::Latch => {
                now.moment() >= pending.after_quarters(3)
                    && !pending.attempt.is_repeat
                    && self.waits_for_transactions(&pending.request)
            }
            Place::Turn => now.moment() >= pending.after_quarters(2),
            Place::Memory(bytes) => self.holds.has_free(bytes, now),
            Place::Queue => !self.may_queue(self.home(pending), now),
            Place::Parked | Place::Judging => false,
        }
    }

    /// Ends a call that has waited for long enough, unless the sets have it.
    pub(super) fn time_out(&mut self, id: CallId, now: &Now<'_>) {
        let pending = &mut self.calls[id];
        let request = pending.request.clone();
        let result = match pending.place {
            Place::Sets | Place::Alone | Place::Witness => return,
            Place::Turn if now.moment() < pending.deadline => {
                pending.has_given_way = true;
                return self.dispatch(id, now);
            }
            Place::Turn => Err(Failure::KeyBusy),
            Place::Parked if request.operation == Operation::Wait => {
                Ok(Reply::of_wait(WaitResult::Interrupted))
            }
            Place::Parked => Err(Failure::NoQuorum),
            Place::Latch => Err(self.leave_latch(id)),
            Place::Judging => Err(Failure::SlowProgram),
            Place::Queue => Ok(Reply::of_wait(self.queues.end_wait(&request.key, pending.ticket, now))),
            Place::Memory(_) => Ok(replies::has_waited_for_memory(self.sets.placement().epoch())),
        };
        self.end(id, result);
    }
}

impl Pending {
    /// Whether it asks this owner alone, after its set has not answered.
    fn goes_alone(&self, now: &Now<'_>) -> bool {
        self.may_go_alone() && now.moment() < self.deadline
    }
}
