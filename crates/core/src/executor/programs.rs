//! Batches: the programs that have waited for a key are [judged](crate::request::judge) in order, and share one
//! replacement. So a popular key writes its value once for all of them.
//!
//! A batch doesn't look for receipts first. The replacement does, and if a write has one, the others are judged again.

use super::calls::{CallId, Need, Place};
use super::latches::State;
use super::witness::Start;
use super::{Executor, Now, Task, replies};
use crate::coordinator::{Failure, Operation};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::intent::is_decision;
use crate::replica::WORTH_DELETING;
use crate::request::judge::{Effect, Judged, Judging};
use crate::sets::{self, Basis, FreeSpace, Outcome, Replacement, Store};
use bytes::Bytes;

/// The most calls of a batch. Their receipts then fit into one record.
const MAX_CALLS: usize = 512;

/// Calls that are judged together.
#[derive(Debug)]
pub(super) struct Batch {
    key: Bytes,
    basis: Basis,
    calls: Vec<CallId>,
    /// The size of the key's value before them; `None` if it has no record.
    base_bytes: Option<usize>,
    /// When that value expires.
    base_expiry: Option<u64>,
    /// What they have made of that, once they are judged.
    judged: Option<Judged>,
}

impl Batch {
    /// When the time to live of its new record starts, if that has a new one.
    fn ttl_start_ms(&self, record: &Record) -> Option<u64> {
        record.has_new_expiry(self.base_expiry).then_some(self.basis.time.latest_ms)
    }
}

impl<S: Store> Executor<S> {
    /// Judges the first calls that wait for a key, as far as they can share a replacement.
    pub(super) fn begin_batch(&mut self, key: &Bytes, base: Option<Record>, basis: Basis, now: &Now<'_>) {
        let mut calls = Vec::new();
        while let Some(id) = self.first_waiting(key, now).filter(|id| self.may_join(&calls, *id)) {
            self.latches.get_mut(key).waiting.pop_front();
            self.calls[id].place = Place::Judging;
            calls.push(id);
        }
        let mutation = |id: &CallId| self.calls[*id].request.mutation(self.calls[*id].is_routed);
        let mutations = Vec::from_iter(calls.iter().map(mutation));
        let floor = calls.iter().map(|id| self.calls[*id].attempt.floor).fold(basis.clock, Ord::max);
        let version = self.reserve_stamps(calls.len(), &Basis { clock: floor, ..basis });
        let base_bytes = base.as_ref().map(Record::value_bytes);
        let base_expiry = base.as_ref().and_then(|base| base.expires_at_ms);
        let batch = Batch { key: key.clone(), basis, calls, base_bytes, base_expiry, judged: None };
        let judging = Judging { key: key.clone(), mutations, base, version, time: basis.time };
        if judging.programs().next().is_none() {
            return self.replace(batch, judging.judge(|_, _| None), now);
        }
        self.latches.get_mut(key).state = State::Judging(Box::new(batch));
        self.out.judgings.push(judging);
    }

    fn may_join(&self, batch: &[CallId], id: CallId) -> bool {
        let pending = &self.calls[id];
        let may_share = |other: &CallId| {
            let other = &self.calls[*other];
            if planted(Mutant::AttemptsShareBatch) {
                return !other.is_alone && !pending.is_alone;
            }
            // Two attempts of one write would both find that it has no receipt.
            !other.is_alone && !pending.is_alone && other.attempt.id != pending.attempt.id
        };
        pending.need == Need::Judging && batch.len() < MAX_CALLS && batch.iter().all(may_share)
    }

    /// Goes on with a batch whose programs the node has run.
    pub(super) fn judged(&mut self, key: &Bytes, judged: Judged, now: &Now<'_>) {
        let State::Judging(batch) = self.latches.release(key) else {
            unreachable!("a batch keeps its latch until it is judged")
        };
        self.replace(*batch, judged, now);
    }

    fn replace(&mut self, mut batch: Batch, judged: Judged, now: &Now<'_>) {
        let unjudged = batch.calls.split_off(judged.effects.len());
        // A call that has timed out has heard that nothing was done.
        let is_whole = batch.calls.iter().all(|id| self.is_at(*id, Place::Judging));
        self.wait_again(&batch.key, unjudged, now);
        if !is_whole {
            self.wait_again(&batch.key, batch.calls, now);
        } else if let Some(deadline) = batch.calls.iter().map(|id| self.calls[*id].deadline).min() {
            let replacement = self.replacement(&batch, &judged);
            batch.calls.iter().for_each(|id| self.calls[*id].place = Place::Sets);
            let request = self.request(&batch.key, sets::Operation::Replace(replacement.into()), deadline);
            // The other calls could only be repeated, and no receipt keeps a long output.
            let commit_deadline =
                batch.calls.iter().map(|id| self.calls[*id].deadline).fold(deadline, Ord::max);
            let task = Task::Batch(Box::new(Batch { judged: Some(judged), ..batch }));
            self.inputs.push(sets::Input::Request(task, sets::Request { commit_deadline, ..request }));
        }
    }

    fn replacement(&self, batch: &Batch, judged: &Judged) -> Replacement {
        let aborts_attempt = batch.base_bytes.is_none() && is_decision(&batch.key);
        let record = (aborts_attempt || !judged.renews()).then(|| judged.record.clone());
        let space = match judged.record.value {
            Some(_) => FreeSpace::Plenty,
            None if aborts_attempt || batch.base_bytes >= Some(WORTH_DELETING) => FreeSpace::Scarce,
            None => FreeSpace::Reserve,
        };
        let write = |(id, effect): (&CallId, &Effect)| {
            let pending = &self.calls[*id];
            Some((
                pending.attempt,
                replies::verdict(&pending.request, effect, batch.ttl_start_ms(&judged.record))?,
            ))
        };
        let writes = batch.calls.iter().zip(&judged.effects).filter_map(write).collect();
        Replacement { basis: batch.basis, record, space, writes }
    }

    /// Puts calls that were not judged back at the front. A program that has used half of its time is put off.
    fn wait_again(&mut self, key: &Bytes, calls: Vec<CallId>, now: &Now<'_>) {
        for id in calls.into_iter().rev() {
            let Some(pending) = self.calls.get(id) else { continue };
            if matches!(pending.request.operation, Operation::Run(_))
                && now.moment() >= pending.after_quarters(2)
            {
                self.end(id, Err(Failure::PutOff));
            } else {
                self.calls[id].place = Place::Latch;
                self.latches.get_mut(key).waiting.push_front(id);
            }
        }
    }

    /// Goes on with the calls of a batch whose replacement has ended.
    pub(super) fn batch_ended(&mut self, mut batch: Batch, outcome: Outcome, now: &Now<'_>) {
        let Judged { record, effects, .. } = batch.judged.take().expect("a replacement follows the judging");
        let ttl_start_ms = batch.ttl_start_ms(&record);
        let Batch { key, calls, .. } = batch;
        match outcome {
            Outcome::Replaced(_) => {
                self.queues.learn(&key, &record, now);
                let value_bytes = record.value_bytes() / calls.len();
                for (id, effect) in calls.into_iter().zip(effects) {
                    self.call_judged(id, effect, &record, value_bytes, ttl_start_ms, now);
                }
                self.queues.advance(&key, now);
            }
            Outcome::Preempted(outcomes) => {
                let is_write = |(id, effect): &(&CallId, &Effect)| {
                    replies::verdict(&self.calls[**id].request, effect, ttl_start_ms).is_some()
                };
                let writes = Vec::from_iter(calls.iter().zip(&effects).filter(is_write).map(|(id, _)| *id));
                let preempted = Vec::from_iter(outcomes.iter().map(|(at, _)| writes[*at]));
                for id in calls.into_iter().filter(|id| !preempted.contains(id)) {
                    self.dispatch(id, now);
                }
                for (id, (_, outcome)) in preempted.into_iter().zip(outcomes) {
                    self.request_ended(id, outcome, now);
                }
            }
            Outcome::Unknown if planted(Mutant::UncommittedBatchRunsAgain) => {
                calls.into_iter().for_each(|id| self.request_failed(id, Outcome::Conflict, now));
            }
            Outcome::NoSpace if calls.len() > 1 => {
                for id in calls {
                    self.calls[id].is_alone = true;
                    self.dispatch(id, now);
                }
            }
            outcome => {
                for (id, effect) in calls.into_iter().zip(effects) {
                    // It was judged by changes that may never take effect, but has made none itself.
                    let has_done_nothing =
                        outcome == Outcome::Unknown && !effect.changes() && !self.calls[id].attempt.is_repeat;
                    let outcome = if has_done_nothing { Outcome::Conflict } else { outcome.clone() };
                    self.request_failed(id, outcome, now);
                }
            }
        }
    }

    /// Ends a call of a batch that has left this record.
    fn call_judged(
        &mut self,
        id: CallId,
        effect: Effect,
        record: &Record,
        value_bytes: usize,
        ttl_start_ms: Option<u64>,
        now: &Now<'_>,
    ) {
        let pending = &mut self.calls[id];
        let request = pending.request.clone();
        if request.reads() && request.operation != Operation::Unlock {
            pending.need = Need::Nothing;
            return self.submit_call(id);
        }
        let start =
            ttl_start_ms.filter(|_| effect.changes()).map(|at_ms| Start { at_ms, arrived: pending.since });
        let result = match (effect, &request.wait) {
            (Effect::Unmet(..), Some(wait)) => {
                Err(self.queues.refuse(&request.key, pending.ticket.max(wait.ticket), record, now))
            }
            (effect, _) => replies::judged(&request, effect, value_bytes, self.sets.placement().epoch()),
        };
        self.acknowledge(id, result, start, now);
    }
}
