//! Latches: one call at a time, or one batch, works with the record that it has peeked at.
//!
//! A key has a latch only while such a call needs it. All its writes then wait in one order, by age, so none starves.
//! Reads don't wait, unless they have met an [intent](crate::record::intent).
//!
//! Whoever finds an intent **settles** it first: it reads the decision, and replaces the intent by what that stands
//! for. A decision that is missing may have been deleted. But then the key has a newer record, and the replacement
//! fails.

use super::calls::{CallId, Need, Place};
use super::programs::Batch;
use super::{Executor, Now, Purpose, Task};
use crate::coordinator::{Failure, Operation, Reply, Request};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickMap;
use crate::record::intent::Intent;
use crate::sets::{self, Basis, FreeSpace, Outcome, Replacement, Store};
use crate::transaction::STEP_TIMEOUT;
use bytes::Bytes;
use std::collections::VecDeque;

/// The most calls that wait for a key. More would only crowd out the requests for other keys.
const MAX_WAITING: usize = 4096;

#[derive(Default, Debug)]
pub(super) struct Latches {
    by_key: QuickMap<Bytes, Latch>,
    /// The keys whose latches may be free for the next call.
    due: VecDeque<Bytes>,
}

#[derive(Default, Debug)]
pub(super) struct Latch {
    pub(super) state: State,
    pub(super) waiting: VecDeque<CallId>,
}

/// What happens under a latch.
#[derive(Default, Debug)]
pub(super) enum State {
    #[default]
    Free,
    Peeking,
    /// The decision for this intent is read.
    Deciding(Box<(Intent, Basis)>),
    /// The node runs the programs of this batch.
    Judging(Box<Batch>),
    /// A transaction [holds](super::holds) it.
    Held,
}

impl Latches {
    pub(super) fn has(&self, key: &[u8]) -> bool {
        !self.by_key.is_empty() && self.by_key.contains_key(key)
    }

    pub(super) fn is_peeking(&self, key: &[u8]) -> bool {
        matches!(self.by_key.get(key), Some(Latch { state: State::Peeking, .. }))
    }

    pub(super) fn waiting(&self, key: &[u8]) -> impl Iterator<Item = CallId> {
        self.by_key.get(key).into_iter().flat_map(|latch| &latch.waiting).copied()
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> &mut Latch {
        self.by_key.get_mut(key).expect("a latch stays while it is in use")
    }

    /// Frees a latch, and returns what has happened under it.
    pub(super) fn release(&mut self, key: &Bytes) -> State {
        self.due.push_back(key.clone());
        std::mem::take(&mut self.get_mut(key).state)
    }

    pub(super) fn next_due(&mut self) -> Option<Bytes> {
        self.due.pop_front()
    }
}

impl<S: Store> Executor<S> {
    /// Lets a call wait for the latch of its key, before those that are younger.
    pub(super) fn wait_for_latch(&mut self, id: CallId) {
        let key = self.calls[id].request.key.clone();
        let Latch { state, waiting } = self.latches.by_key.entry(key.clone()).or_default();
        if waiting.len() >= MAX_WAITING {
            return self.end(id, Err(Failure::Crowded));
        }
        let age = self.calls[id].age();
        let is_younger = |other: &CallId| age.is_some() && self.calls[*other].age() > age;
        waiting.insert(waiting.iter().rposition(|other| !is_younger(other)).map_or(0, |at| at + 1), id);
        self.calls[id].place = Place::Latch;
        match state {
            State::Free if waiting.len() == 1 => self.latches.due.push_back(key),
            State::Held => self.holds.contest(&key),
            _ => {}
        }
    }

    /// Takes out a call that has waited in vain, and returns its failure.
    pub(super) fn leave_latch(&mut self, id: CallId) -> Failure {
        let request = self.calls[id].request.clone();
        let waits_for_transactions = self.waits_for_transactions(&request);
        let latch = self.latches.get_mut(&request.key);
        latch.waiting.retain(|waiting| *waiting != id);
        match latch.state {
            State::Peeking => Failure::NoQuorum,
            _ if waits_for_transactions => Failure::PutOff,
            _ => Failure::KeyBusy,
        }
    }

    /// Whether a call that waits for its latch is a part of a transaction, or has one before it.
    pub(super) fn waits_for_transactions(&self, request: &Request) -> bool {
        let is_lock = |id| self.calls[id].request.lock().is_some();
        request.lock().is_some()
            || self.holds.has(&request.key)
            || self.latches.waiting(&request.key).take(1).any(is_lock)
    }

    /// Lets the next calls for a key go on, if its latch is free.
    pub(super) fn grant_latch(&mut self, key: &Bytes, now: &Now<'_>) {
        if !matches!(self.latches.by_key.get(key), Some(Latch { state: State::Free, .. })) {
            return;
        }
        while let Some(id) = self.first_waiting(key, now) {
            if self.calls[id].need != Need::Nothing {
                self.latches.get_mut(key).state = State::Peeking;
                let deadline = self.calls[id].deadline;
                return self.submit(Task::Peek(key.clone()), key, sets::Operation::Peek, deadline);
            }
            self.latches.get_mut(key).waiting.pop_front();
            self.submit_call(id);
        }
        self.latches.by_key.remove(key);
    }

    /// The first call that waits for a key and may still begin. It ends those before that, or
    /// dispatches them again.
    pub(super) fn first_waiting(&mut self, key: &Bytes, now: &Now<'_>) -> Option<CallId> {
        loop {
            let id = *self.latches.get_mut(key).waiting.front()?;
            if now.moment() >= self.calls[id].deadline {
                self.time_out(id, now);
            } else if self.has_left_window(id) && !planted(Mutant::LatchOutlivesMove) {
                self.latches.get_mut(key).waiting.pop_front();
                self.dispatch(id, now);
            } else if self.is_lease_over(id, now) {
                self.latches.get_mut(key).waiting.pop_front();
                self.end(id, Err(Failure::NotHeld));
            } else {
                return Some(id);
            }
        }
    }

    /// Gives the record of a key to the calls that are next.
    pub(super) fn peeked(&mut self, key: &Bytes, outcome: Outcome, now: &Now<'_>) {
        self.latches.release(key);
        let (record, basis) = match outcome {
            Outcome::Peeked(record, basis) => (record.map(|record| *record), basis),
            Outcome::Late => return,
            outcome => {
                for id in std::mem::take(&mut self.latches.get_mut(key).waiting) {
                    self.request_failed(id, outcome.clone(), now);
                }
                return;
            }
        };
        let Some(first) = self.first_waiting(key, now) else { return };
        if let Some(intent) = record.as_ref().and_then(|record| record.intent()) {
            let (decision, deadline) = (intent.attempt.decision(), self.calls[first].deadline);
            self.latches.get_mut(key).state = State::Deciding(Box::new((intent, basis)));
            return self.ask(Purpose::Decision(key.clone()), decision, Operation::Get, deadline);
        }
        self.resume_settled(key);
        let Some(first) = self.first_waiting(key, now) else { return };
        match self.calls[first].need {
            Need::Judging => self.begin_batch(key, record, basis, now),
            Need::Holding => self.hold(key, record, basis, now),
            Need::Nothing | Need::Settling => {}
        }
    }

    /// Lets the calls go on that have met an intent. The reads do so at once, before the next transaction writes one.
    fn resume_settled(&mut self, key: &Bytes) {
        let mut reads = Vec::new();
        self.latches.get_mut(key).waiting.retain(|id| {
            let pending = &mut self.calls[*id];
            if pending.need != Need::Settling {
                return true;
            }
            pending.need = Need::Nothing;
            reads.extend(pending.request.reads().then_some(*id));
            !pending.request.reads()
        });
        for id in reads {
            self.submit_call(id);
        }
    }

    /// Settles the intent of a key by its decision.
    pub(super) fn decided(&mut self, key: &Bytes, decision: Result<Box<Reply>, Failure>, now: &Now<'_>) {
        let State::Deciding(found) = self.latches.release(key) else {
            unreachable!("it has waited for this")
        };
        let (intent, basis) = *found;
        let has_committed = match decision {
            // Only a commit gives a decision a value, so it needn't be readable.
            Ok(_) | Err(Failure::ValueLost) => true,
            Err(Failure::NotFound) => false,
            Err(_) if planted(Mutant::UnreadDecisionAborts) => false,
            Err(failure) => {
                let failure = Failure::Undone(intent.attempt.decision(), Box::new(failure));
                return self.fail_those_who_need_record(key, &failure);
            }
        };
        let record = Some(intent.meaning(has_committed));
        let replacement = Replacement { basis, record, space: FreeSpace::Scarce, writes: Vec::new() };
        self.submit(
            Task::Nothing,
            key,
            sets::Operation::Replace(replacement.into()),
            now.moment() + STEP_TIMEOUT,
        );
    }

    fn fail_those_who_need_record(&mut self, key: &Bytes, failure: &Failure) {
        let waiting = std::mem::take(&mut self.latches.get_mut(key).waiting);
        for id in waiting {
            if self.calls[id].need == Need::Nothing {
                self.latches.get_mut(key).waiting.push_back(id);
            } else {
                self.end(id, Err(failure.clone()));
            }
        }
    }
}
