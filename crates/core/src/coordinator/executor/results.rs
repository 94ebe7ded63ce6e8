//! Results: what the outcome of a round means for each of its requests.
//!
//! A request hears "nothing was done" only if no record with its change was sent. One that changed nothing in a round
//! that failed waits for the next round, because it was judged by changes that may never take effect. One whose change
//! was sent does so as a [repeat](super::repeats).

use super::beginning::keeps;
use super::rounds::{Round, Task};
use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Due, Event, Place};
use crate::coordinator::{
    Declined, Failure, Need, Now, Operation, Reply, Request, RequestId, RequestKind, RoundId, TraceId,
    Traced, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::record::{Record, Version};
use crate::request::judge::Effect;
use crate::request::machine::{Machine, Outcome};
use crate::request::quorum::Consistency;
use crate::request::read::Read;
use crate::request::update::Updated;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Token};
use std::collections::VecDeque;

/// The outcome of a machine that has ended.
pub(super) fn ended<T>(outcome: Option<&Outcome<T>>) -> &Outcome<T> {
    outcome.unwrap_or(&Outcome::TimedOut)
}

/// The value and the consistency of an outcome, or why there are none.
pub(super) fn done<'a, T>(outcome: &'a Outcome<T>, full: &[NodeId]) -> Result<(&'a T, Consistency), Failure> {
    match outcome {
        Outcome::Done(value, achieved) => Ok((value, *achieved)),
        Outcome::ValueLost => Err(Failure::ValueLost),
        Outcome::OverAllowance(size) => Err(Failure::OverAllowance(*size)),
        failed => Err(Failure::Owners(failed.as_ref().map(drop), full.to_vec())),
    }
}

/// The reply to a request of a workflow that has found this record at the time `now_ms`.
pub(super) fn looked(record: Option<&Record>, needs_value: bool, reply: Reply, now_ms: u64) -> Reply {
    let value_bytes = record.map_or(0, Record::value_bytes);
    let record = record.map(|record| Record::as_read(Some(record.clone()), now_ms));
    let record = record.map(|record| if needs_value { record } else { record.without_value() });
    Reply { kind: RequestKind::Step, record: record.map(Box::new), value_bytes, ..reply }
}

/// When a record has expired, if it has.
pub(super) fn expired(record: Option<&Record>, now_ms: u64) -> Option<u64> {
    record?.expires_at_ms.filter(|at_ms| *at_ms <= now_ms)
}

/// The reply to a read that has found this record, with this consistency and at this epoch.
fn found(
    request: &Request,
    record: Option<Box<Record>>,
    achieved: Consistency,
    epoch: Epoch,
    now_ms: u64,
) -> Result<Box<Reply>, Failure> {
    let mut is_lost = record.as_ref().is_some_and(|record| record.is_lost_at(now_ms));
    if planted(Mutant::LostValueShown) {
        is_lost = false;
    }
    if is_lost {
        return Err(Failure::ValueLost);
    }
    match (&request.operation, record) {
        (Operation::Look(needs_value), record) => {
            let reply = Reply::new(RequestKind::Get, Version::ABSENT, achieved, epoch);
            Ok(Box::new(looked(record.as_deref(), *needs_value, reply, now_ms)))
        }
        (Operation::GetRecord { .. }, Some(record)) => {
            Ok(Box::new(Reply::of_record(Record::as_read(Some(*record), now_ms))))
        }
        (_, Some(record)) if record.visible(now_ms).is_some() => {
            Ok(boxed(Reply { consistency: achieved, ..Reply::of_value(*record, epoch) }))
        }
        (Operation::GetLocal, _) => Err(Failure::NotFound),
        _ if achieved < request.consistency => Err(Failure::PerhapsNotFound),
        _ => Err(Failure::NotFound),
    }
}

/// The reply to a mutation that had this effect.
fn changed(kind: RequestKind, effect: &Effect, epoch: Epoch) -> Result<Reply, Failure> {
    let (version, output) = match effect {
        Effect::Changed(version, output) => (*version, output),
        Effect::Unchanged(output) => (Version::ABSENT, output),
        Effect::Unmet(why, current) => return Err(Failure::Unmet(*why, *current)),
        Effect::ValueLost => return Err(Failure::ValueLost),
        Effect::Earlier(Some(effect)) => return changed(kind, effect, epoch),
        Effect::Earlier(None) => return Err(Failure::InDoubt(None)),
    };
    let reply = Reply::new(kind, version, Consistency::Quorum, epoch);
    let sum = || str::from_utf8(output).ok()?.parse().ok();
    Ok(match kind {
        RequestKind::Increment => Reply { sum: sum().unwrap_or_default(), ..reply },
        _ => Reply { value: output.clone(), ..reply },
    })
}

impl Executor {
    /// Ends a round whose machine has an outcome.
    pub(crate) fn conclude(&mut self, id: RoundId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Some(mut round) = self.remove_round(id, cx) else { return };
        let first = round.requests.first().copied().filter(|id| cx.requests.contains_key(*id));
        let was_behind = round.began_behind(now);
        let lacks_witness = round.lacks_witness(now);
        match &mut round.task {
            Task::Read { read, time_ms } => {
                time_ms.take_if(|_| was_behind);
                if planted(Mutant::ReadByLateTime) {
                    *time_ms = Some(now.time.now_ms);
                }
                self.has_read(first, &round.traces, read, *time_ms, cx, now);
            }
            Task::OptimisticRead(read) if self.optimistic_reads.ended(read, now) => {
                self.has_read(first, &round.traces, read, Some(now.time.now_ms), cx, now);
            }
            Task::OptimisticRead(_) => {
                cx.out.trace(&round.traces, || Traced::OptimisticReadFailed);
                first.into_iter().for_each(|id| cx.emit(Event::Route(id)));
            }
            Task::Write { write, version } => {
                let outcome = ended(write.outcome());
                cx.out.trace(&round.traces, || Traced::Ended {
                    outcome: outcome.clone().map(|()| None),
                    now_ms: 0,
                });
                self.queues.written(&round.key, false, cx, now);
                let Some(id) = first else { return };
                let pending = &mut cx.requests[id];
                let kind = pending.request.kind();
                let reply = |(_, achieved)| boxed(Reply::new(kind, *version, achieved, write.epoch()));
                match done(outcome, write.without_space()) {
                    Err(failure) if pending.repeats_here(*version, &failure, now.moment) => {
                        if was_behind && pending.started_ttl().is_some() {
                            pending.rewrites_expiry(*version, now.moment);
                        }
                        self.wait_again(round.token, [id].into(), cx);
                    }
                    Ok(_) if was_behind && pending.started_ttl().is_some() => {
                        match pending.rewrites_expiry(*version, now.moment) {
                            true => self.wait_again(round.token, [id].into(), cx),
                            false => cx.end(id, Err(Failure::ExpiresEarly)),
                        }
                    }
                    Ok(_) if lacks_witness => cx.end(id, Err(Failure::ExpiresEarly)),
                    result => cx.end(id, result.map(reply)),
                }
            }
            Task::Scan(scan) => {
                let Some(id) = first else { return };
                match done(ended(scan.outcome()), &[]) {
                    Ok((page, achieved)) => {
                        let reply = Reply::new(RequestKind::Get, Version::ABSENT, achieved, scan.epoch());
                        let page = Some(Box::new(page.clone()));
                        cx.emit(Event::Scanned(
                            id,
                            Box::new(Reply { page, ..reply }),
                            scan.unconfirmed().to_vec(),
                        ));
                    }
                    Err(failure) => cx.end(id, Err(failure)),
                }
            }
            Task::Locked(judging) => self.hold(round.token, first, judging, cx, now),
            Task::Held(write) => {
                if matches!(write.outcome(), Some(Outcome::Done(..))) {
                    cx.grace.wrote(now.moment.saturating_sub(round.since), now.moment);
                }
                self.has_written_held(round.token, first, write, round.witness, cx, now);
                self.queues.written(&round.key, false, cx, now);
            }
            Task::Update(_) => self.has_updated(&round, cx, now),
            Task::Unstamped => {}
        }
    }

    /// Ends a round that has sent no record.
    pub(super) fn abandon<W>(&mut self, id: RoundId, failure: &Failure, cx: &mut Context<W>, now: &Now<'_>) {
        let Some(round) = self.remove_round(id, cx) else { return };
        cx.out.trace(&round.traces, || Traced::Ended { outcome: Outcome::Unavailable, now_ms: 0 });
        let mut again = VecDeque::new();
        for id in round.requests {
            let Some(pending) = cx.requests.get(id) else { continue };
            let ceiling = pending.stamps().at_most;
            if matches!(failure, Failure::Declined(Declined::AboveCeiling(stamp)) if *stamp <= ceiling) {
                again.push_back(id);
            } else if keeps(id, cx, now) {
                cx.end(id, Err(failure.clone()));
            }
        }
        self.wait_again(round.token, again, cx);
    }

    /// Lets writes wait for the next round of their key, before all others.
    fn wait_again<W>(&mut self, token: Token, writes: VecDeque<RequestId>, cx: &mut Context<W>) {
        if !writes.is_empty() {
            writes.iter().for_each(|id| cx.requests[*id].place = Place::Executor(ExecutorPlace::Latch));
            self.latches.wait_again(token, writes);
            cx.due.push_back(Due::Latch(token));
        }
    }

    #[inline]
    fn remove_round<W>(&mut self, id: RoundId, cx: &mut Context<W>) -> Option<Box<Round>> {
        let round = self.rounds.remove(id)?;
        if let Some(mode) = round.latch.filter(|_| !matches!(round.task, Task::Locked(_))) {
            self.release_latch(round.token, mode, cx);
        }
        Some(round)
    }

    fn has_updated(&mut self, round: &Round, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Task::Update(update) = &round.task else { return };
        let outcome = ended(update.outcome());
        cx.out.trace(&round.traces, || {
            let now_ms = if let Outcome::Done(updated, _) = outcome { updated.now_ms } else { 0 };
            Traced::Ended { outcome: outcome.as_ref().map(|updated| updated.record.clone()), now_ms }
        });
        let (result, mut again) = (done(outcome, update.without_space()), VecDeque::new());
        if let Ok((updated, _)) = &result {
            self.queues.learn(&round.key, updated.record.as_ref(), now);
        }
        for (at, &id) in round.requests.iter().enumerate() {
            let waits = cx.requests.contains_key(id)
                && match &result {
                    Ok((updated, _))
                        if round.lacks_witness(now)
                            && updated.effects.get(at).is_some_and(Effect::changes) =>
                    {
                        cx.end(id, Err(Failure::ExpiresEarly));
                        false
                    }
                    Ok((updated, _)) => self.has_judged(id, updated, at, update.epoch(), cx, now),
                    Err(failure) => has_failed(id, failure, round, at, cx, now),
                };
            again.extend(waits.then_some(id));
        }
        self.wait_again(round.token, again, cx);
        self.queues.written(&round.key, result.is_ok(), cx, now);
    }

    /// Ends the request at this position of a round that has succeeded. Returns whether it needs another round instead.
    fn has_judged(
        &mut self,
        id: RequestId,
        updated: &Updated,
        at: usize,
        epoch: Epoch,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) -> bool {
        let pending = &mut cx.requests[id];
        let is_late = now.moment.saturating_sub(pending.since) >= pending.deadline.saturating_sub(now.moment);
        let goes_back = is_late && matches!(pending.request.operation, Operation::Run(_));
        let mut effect = updated.effects.get(at);
        if goes_back && planted(Mutant::PutOffAfterRunning) {
            effect = None;
        }
        let Some(effect) = effect else {
            if goes_back {
                cx.end(id, Err(Failure::PutOff));
            }
            return !goes_back;
        };
        if std::mem::take(&mut pending.executor.unlocks) {
            self.execute(id, cx, now);
        } else if pending.may_expire_early(effect, updated, now) {
            cx.end(id, Err(Failure::ExpiresEarly));
        } else {
            let expired_at_ms =
                expired(updated.record.as_ref(), updated.now_ms).filter(|_| !effect.changes());
            let value_bytes = updated.record.as_ref().map_or(0, Record::value_bytes) / updated.effects.len();
            let result = match (changed(pending.request.kind(), effect, epoch), &pending.request.wait) {
                (Err(Failure::Unmet(..)), Some(wait)) => {
                    let ticket = pending.executor.ticket.max(wait.ticket);
                    Err(self.queues.refused(&pending.request.key, ticket, updated.record.as_ref(), now))
                }
                (result, _) => result,
            };
            let result = result.map(|reply| Box::new(Reply { value_bytes, ..reply }));
            cx.emit(Event::Ended { id, result, expired_at_ms });
        }
        false
    }

    /// Ends the request of a read, unless it has ended already, or needs more than that read has found.
    fn has_read<W>(
        &self,
        request: Option<RequestId>,
        traces: &[Option<TraceId>],
        read: &mut Read,
        time_ms: Option<u64>,
        cx: &mut Context<W>,
        now: &Now<'_>,
    ) {
        let (outcome, now_ms) = (read.outcome().unwrap_or(Outcome::TimedOut), time_ms.unwrap_or(0));
        cx.out.trace(traces, || Traced::Ended { outcome: outcome.clone().map(Option::<&_>::cloned), now_ms });
        let Some(id) = request else { return };
        let has_time = now.moment < cx.requests[id].deadline;
        let may_move = || has_time && cx.requests[id].request.operation != Operation::GetLocal;
        if matches!(outcome, Outcome::TimedOut) && may_move() && !keeps(id, cx, now) {
            return;
        }
        if matches!(outcome, Outcome::Locked) && has_time {
            return cx.emit(Event::Unlock(id));
        }
        let achieved = match done(&outcome, read.without_space()) {
            Ok((_, achieved)) => achieved,
            Err(failure) => return cx.end(id, Err(failure)),
        };
        let record = read.take_record();
        let record = match record.as_deref().and_then(Record::intent) {
            None => record,
            // At ONE, the old content is as good as any other that is stale.
            Some(intent) if achieved == Consistency::One => Some(Box::new(intent.old)),
            Some(intent) if planted(Mutant::IntentReadAsOld) => Some(Box::new(intent.old)),
            Some(_) => return cx.emit(Event::Unlock(id)),
        };
        let pending = &mut cx.requests[id];
        if time_ms.is_none() && record.as_ref().is_some_and(|record| record.expires_at_ms.is_some()) {
            // This read needs the time after all, and must have it before it asks.
            pending.place = Place::Executor(ExecutorPlace::Time);
            return cx.out.need(Need::Time);
        }
        let expired_at_ms = expired(record.as_deref(), now_ms);
        let mut result = found(&pending.request, record, achieved, read.epoch(), now_ms);
        if let (Ok(reply), Operation::GetWithWaiters) = (&mut result, &pending.request.operation) {
            reply.waiters = Some(self.queues.waiters(&pending.request.key).try_into().unwrap_or(u16::MAX));
        }
        cx.emit(Event::Ended { id, result, expired_at_ms });
    }
}

/// Ends the request at this position of a conditional write that has failed. Returns whether it needs another round
/// instead.
fn has_failed<W>(
    id: RequestId,
    failure: &Failure,
    round: &Round,
    at: usize,
    cx: &mut Context<W>,
    now: &Now<'_>,
) -> bool {
    let Task::Update(update) = &round.task else { return false };
    let leaves = !cx.layout.may_coordinate(cx.me, cx.layout.segments.segment(round.token))
        || cx.gives_way(round.token, now);
    let sent = update.writing().filter(|_| update.effects().get(at).is_some_and(Effect::changes));
    let pending = &mut cx.requests[id];
    let waits = match failure {
        _ if failure.is_unknown() => {
            sent.is_none_or(|sent| pending.repeats_here(sent.record.version, failure, now.moment))
        }
        _ if now.moment >= pending.deadline => false,
        // There may be space for some of the writes, such as deletes without a lock.
        Failure::Owners(Outcome::NoSpace, _) => {
            pending.executor.is_alone = true;
            let pending = &cx.requests[id];
            round.requests.len() > 1 || !(pending.needs_lock() || pending.is_ahead(cx, now))
        }
        _ => now.moment >= round.terms.judge_by || leaves,
    };
    if !waits {
        let failure = match (update.is_judging(), round.lacks_stamps) {
            (true, _) if *failure != Failure::ValueLost => Failure::SlowProgram,
            (_, true) => Failure::SlowDisk,
            _ => failure.clone(),
        };
        cx.end(id, Err(failure));
    }
    waits
}
