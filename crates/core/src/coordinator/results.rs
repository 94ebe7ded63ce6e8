//! Results: what the outcome of a round means for each of its requests.
//!
//! A request hears "nothing was done" only if no record with its change was sent. One that changed nothing in a round
//! that failed waits for the next round, because it was judged by changes that may never take effect. One whose change
//! was sent does so as a [repeat](super::repeats).
//!
//! A node saves the ring's time before it says that a value has expired. So the value stays expired after a restart,
//! even if clocks are set back meanwhile. One save is enough for all values that have expired by then.

use super::rounds::{Round, Task};
use super::{
    Coordinator, Declined, Due, Failure, Need, Now, Operation, Place, Reply, Request, RequestId, RequestKind,
    RoundId, TraceId, Traced, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::judge::Effect;
use crate::request::machine::{Machine, Outcome};
use crate::request::quorum::Consistency;
use crate::request::read::Read;
use crate::request::update::{Update, Updated};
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
        failed => Err(Failure::Owners(failed.as_ref().map(drop), full.to_vec())),
    }
}

/// The reply to a request of a lead that has found this record at the time `now_ms`.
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
    (achieved, epoch): (Consistency, Epoch),
    now_ms: u64,
) -> Result<Box<Reply>, Failure> {
    if record.as_ref().is_some_and(|record| record.is_lost_at(now_ms)) && !planted(Mutant::LostValueShown) {
        return Err(Failure::ValueLost);
    }
    match (&request.operation, record) {
        (Operation::Look(needs_value), record) => {
            let reply = Reply::new(RequestKind::Get, Version::ABSENT, achieved, epoch);
            Ok(Box::new(looked(record.as_deref(), *needs_value, reply, now_ms)))
        }
        (Operation::GetRecord, Some(record)) => {
            Ok(Box::new(Reply::of_record(Record::as_read(Some(*record), now_ms))))
        }
        (_, Some(record)) if record.visible(now_ms).is_some() => {
            Ok(Box::new(Reply { consistency: achieved, ..Reply::of_value(*record, epoch) }))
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

impl<W: Waiter> Coordinator<W> {
    /// Ends a round whose machine has an outcome.
    pub(super) fn conclude(&mut self, id: RoundId, now: &Now<'_>) {
        let Some(mut round) = self.remove_round(id) else { return };
        let first = round.requests.first().copied().unwrap_or_default();
        let kind = self.requests.get(first).map(|pending| pending.request.kind());
        match &mut round.task {
            Task::Read(read, now_ms) => {
                let now_ms = if planted(Mutant::ReadByLateTime) { Some(now.time.now_ms) } else { *now_ms };
                self.has_read(first, &round.traces, read, now_ms, now);
            }
            Task::Glance(read) if self.glances.ended(read, now) => {
                self.has_read(first, &round.traces, read, Some(now.time.now_ms), now);
            }
            Task::Glance(_) => {
                self.out.trace(&round.traces, || Traced::GlanceFailed);
                kind.into_iter().for_each(|_| self.route(first, now));
            }
            Task::Write(write, version) => {
                let outcome = ended(write.outcome());
                self.out.trace(&round.traces, || Traced::Ended {
                    outcome: outcome.clone().map(|()| None),
                    now_ms: 0,
                });
                let Some(kind) = kind else { return };
                let reply = |(_, achieved)| Box::new(Reply::new(kind, *version, achieved, write.epoch()));
                match done(outcome, write.without_space()) {
                    Err(failure) if self.repeats_here(first, *version, &failure, now) => {
                        self.wait_again(round.token, [first].into());
                    }
                    result => self.end(first, result.map(reply), now),
                }
            }
            Task::Scan(scan) if kind.is_some() => {
                let result = done(ended(scan.outcome()), &[]).map(|(page, achieved)| Reply {
                    page: Some(Box::new(page.clone())),
                    ..Reply::new(RequestKind::Get, Version::ABSENT, achieved, scan.epoch())
                });
                match result {
                    Ok(reply) => self.show_page(first, Box::new(reply), now),
                    Err(failure) => self.end(first, Err(failure), now),
                }
            }
            Task::Locked(judging) => self.hold(first, judging, now),
            Task::Held(write) => {
                if matches!(write.outcome(), Some(Outcome::Done(..))) {
                    self.slack.wrote(now.moment.saturating_sub(round.since), now.moment);
                }
                self.has_written_held(round.token, kind.and(Some(first)), write, now);
            }
            Task::Update(_) => self.has_updated(&round, now),
            Task::Scan(_) | Task::Unstamped => {}
        }
    }

    /// Ends a round that has sent no record.
    pub(super) fn abandon(&mut self, id: RoundId, failure: &Failure, now: &Now<'_>) {
        let Some(round) = self.remove_round(id) else { return };
        self.out.trace(&round.traces, || Traced::Ended { outcome: Outcome::Unavailable, now_ms: 0 });
        let mut again = VecDeque::new();
        for id in round.requests {
            let Some(pending) = self.requests.get(id) else { continue };
            if matches!(failure, Failure::Declined(Declined::AboveCeiling(stamp)) if *stamp <= pending.stamps().1)
            {
                again.push_back(id);
            } else if self.keeps(id, now) {
                self.end(id, Err(failure.clone()), now);
            }
        }
        self.wait_again(round.token, again);
    }

    /// Lets writes wait for the next round of their key, before all others.
    fn wait_again(&mut self, token: Token, writes: VecDeque<RequestId>) {
        if !writes.is_empty() {
            writes.iter().for_each(|id| self.requests[*id].place = Place::Turn);
            self.turns.wait_again(token, writes);
            self.due.push_back(Due::Key(token));
        }
    }

    #[inline]
    fn remove_round(&mut self, id: RoundId) -> Option<Box<Round>> {
        let round = self.rounds.remove(id)?;
        if let Some(turn) = round.turn.filter(|_| !matches!(round.task, Task::Locked(_))) {
            self.end_turn(round.token, turn);
        }
        Some(round)
    }

    fn has_read(
        &mut self,
        id: RequestId,
        traces: &[TraceId],
        read: &mut Read,
        now_ms: Option<u64>,
        now: &Now<'_>,
    ) {
        let outcome = read.outcome().unwrap_or(Outcome::TimedOut);
        let step = || Traced::Ended {
            outcome: outcome.clone().map(Option::<&_>::cloned),
            now_ms: now_ms.unwrap_or(0),
        };
        self.out.trace(traces, step);
        let Some(pending) = self.requests.get(id) else { return };
        let may_move = now.moment < pending.deadline && pending.request.operation != Operation::GetLocal;
        if matches!(outcome, Outcome::TimedOut) && may_move && !self.keeps(id, now) {
            return;
        }
        let pending = &self.requests[id];
        if matches!(outcome, Outcome::Locked) && now.moment < pending.deadline {
            return self.unlock_for(id, now);
        }
        let achieved = match done(&outcome, read.without_space()) {
            Ok((_, achieved)) => achieved,
            Err(failure) => return self.end(id, Err(failure), now),
        };
        let record = read.take_record();
        let old = record.as_deref().and_then(Record::intent).map(|intent| Box::new(intent.old));
        // At ONE, the old content is as good as any other that is stale.
        if old.is_some() && achieved != Consistency::One && !planted(Mutant::IntentReadAsOld) {
            return self.unlock_for(id, now);
        }
        let (record, pending) = (old.or(record), &mut self.requests[id]);
        if now_ms.is_none() && record.as_ref().is_some_and(|record| record.expires_at_ms.is_some()) {
            // This read needs the time after all, and must have it before it asks.
            pending.place = Place::Time;
            return self.out.need(Need::Time);
        }
        let now_ms = now_ms.unwrap_or(0);
        let expired_at_ms = expired(record.as_deref(), now_ms);
        let result = found(&pending.request, record, (achieved, read.epoch()), now_ms);
        self.end_once_saved(id, result, expired_at_ms, now);
    }

    fn has_updated(&mut self, round: &Round, now: &Now<'_>) {
        let Task::Update(update) = &round.task else { return };
        let outcome = ended(update.outcome());
        self.out.trace(&round.traces, || {
            let now_ms = if let Outcome::Done(updated, _) = outcome { updated.now_ms } else { 0 };
            Traced::Ended { outcome: outcome.as_ref().map(|updated| updated.record.clone()), now_ms }
        });
        let (result, mut again) = (done(outcome, update.without_space()), VecDeque::new());
        for (at, &id) in round.requests.iter().enumerate() {
            let waits = self.requests.contains_key(id)
                && match &result {
                    Ok((updated, _)) => self.has_judged(id, updated, at, update.epoch(), now),
                    Err(failure) => self.has_failed(id, failure, (round, update), at, now),
                };
            again.extend(waits.then_some(id));
        }
        self.wait_again(round.token, again);
    }

    /// Ends the request at this place of a round that has succeeded. Returns whether it needs another round instead.
    fn has_judged(
        &mut self,
        id: RequestId,
        updated: &Updated,
        at: usize,
        epoch: Epoch,
        now: &Now<'_>,
    ) -> bool {
        let pending = &mut self.requests[id];
        let is_late = now.moment.saturating_sub(pending.since) >= pending.deadline.saturating_sub(now.moment);
        let goes_back = is_late && matches!(pending.request.operation, Operation::Run(_));
        let forgets = goes_back && planted(Mutant::PutOffAfterRunning);
        let Some(effect) = updated.effects.get(at).filter(|_| !forgets) else {
            if goes_back {
                self.end(id, Err(Failure::PutOff), now);
            }
            return !goes_back;
        };
        if pending.unlocks {
            pending.unlocks = false;
            self.coordinate(id, now);
        } else {
            let expired = expired(updated.record.as_ref(), updated.now_ms).filter(|_| !effect.changes());
            let value_bytes = updated.record.as_ref().map_or(0, Record::value_bytes) / updated.effects.len();
            let result = changed(pending.request.kind(), effect, epoch);
            let result = result.map(|reply| Box::new(Reply { value_bytes, ..reply }));
            self.end_once_saved(id, result, expired, now);
        }
        false
    }

    /// The same for a round that has failed.
    fn has_failed(
        &mut self,
        id: RequestId,
        failure: &Failure,
        (round, update): (&Round, &Update),
        at: usize,
        now: &Now<'_>,
    ) -> bool {
        let leaves = !self.layout.may_coordinate(self.me, self.layout.segments.segment(round.token))
            || self.gives_way(round.token, now);
        let sent = update.writing().filter(|_| update.effects().get(at).is_some_and(Effect::changes));
        let pending = &mut self.requests[id];
        let waits = match failure {
            _ if failure.is_unknown() => {
                sent.is_none_or(|sent| self.repeats_here(id, sent.record.version, failure, now))
            }
            _ if now.moment >= pending.deadline => false,
            // There may be space for some of the writes, such as deletes without a lock.
            Failure::Owners(Outcome::NoSpace, _) => {
                pending.is_alone = true;
                round.requests.len() > 1 || !pending.needs_lock()
            }
            _ => now.moment >= round.terms.judge_by || leaves,
        };
        if !waits {
            let failure = match (update.is_judging(), round.lacks_stamps) {
                (true, _) if *failure != Failure::ValueLost => Failure::SlowProgram,
                (_, true) => Failure::SlowDisk,
                _ => failure.clone(),
            };
            self.end(id, Err(failure), now);
        }
        waits
    }

    /// Ends a request whose result may show that a value has expired at this time.
    pub(super) fn end_once_saved(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        expired_at_ms: Option<u64>,
        now: &Now<'_>,
    ) {
        let Some(at_ms) =
            expired_at_ms.filter(|at_ms| (now.must_save)(*at_ms) && !planted(Mutant::ExpiryNotDurable))
        else {
            return self.end(id, result, now);
        };
        let pending = &mut self.requests[id];
        (pending.place, pending.held) = (Place::SavedTime(at_ms), Some(Box::new(result)));
        self.out.need(Need::SavedTime);
    }
}
