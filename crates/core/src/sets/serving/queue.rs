//! The requests that a node has for one set, from their arrival to their replies.
//!
//! A leader evaluates a request at once, and confirms its term afterwards. The commit of a new entry does that, so only
//! a reply without one needs a round. A follower does it the other way round: it first catches up with the leader. It
//! passes on all writes, and each read for which it would have to wait.

use super::bulk::{BulkWindow, bulk_bytes};
use super::draft::{Draft, Evaluation};
use super::receipts::{self, Index, Sizes};
use crate::log::{Log, Owner, ReadId, Route, Status};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickSet;
use crate::replica::engine::StorageError;
use crate::ring::node::Moment;
use crate::sets::catch_up::fetches::Fetches;
use crate::sets::data::Data;
use crate::sets::outbox::Outbox;
use crate::sets::replica::Replica;
use crate::sets::{
    Action, Command, Config, FreeSpace, Key, Now, Operation, Outcome, Partition, Request, Store,
};
use std::mem::take;

#[derive(Debug)]
pub(crate) struct Queue<T> {
    config: Config,
    /// The calls that have done nothing yet.
    waiting: Vec<Call<T>>,
    /// A follower's reads, until it has caught up.
    confirming: Vec<(Call<T>, ReadId)>,
    /// The calls that are evaluated, each with the round that it waits for.
    evaluated: Vec<(Call<T>, Evaluation, Option<ReadId>)>,
    ended: Vec<(T, Outcome)>,
    index: Option<Index>,
    sizes: Sizes,
    bulk: BulkWindow,
}

#[derive(Debug)]
struct Call<T> {
    caller: T,
    request: Request,
    arrived: Moment,
    /// See [`bulk_bytes`].
    bulk_bytes: usize,
}

impl<T> Queue<T> {
    pub(crate) fn new(config: Config) -> Self {
        Queue {
            config,
            waiting: Vec::new(),
            confirming: Vec::new(),
            evaluated: Vec::new(),
            ended: Vec::new(),
            index: None,
            sizes: Sizes::default(),
            bulk: BulkWindow::new(),
        }
    }

    pub(crate) fn push(&mut self, caller: T, request: Request, now: &Now<'_>) {
        let bulk_bytes = bulk_bytes(request.value_bytes());
        self.waiting.push(Call { caller, request, arrived: now.moment, bulk_bytes });
    }

    /// Takes all calls as far as they can go, and adds those that have ended to `results`.
    pub(crate) fn advance<S: Store>(
        &mut self,
        replica: &mut Replica,
        fetches: &mut Fetches,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        results: &mut Vec<(T, Outcome)>,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        self.index.take_if(|index| {
            (index.is_of_other_term(replica.term()) && !planted(Mutant::IndexOutlivesTerm))
                || index.is_wasteful(replica.tip.horizon, now.moment)
        });
        self.bulk.advance(|position| replica.log.entry_status(position), now.moment);
        self.reply(replica, now);
        self.refuse_hopeless(data, now);
        if let Some(arrived) = self.calls().map(|call| call.arrived).min() {
            let route = replica.with_log(now, Log::route);
            if let Route::Follow(_) = route {
                self.follow(replica, fetches, data, outbox, now)?;
            } else {
                self.waiting.extend(self.confirming.drain(..).map(|(call, _)| call));
            }
            match route {
                Route::Lead => self.lead(replica, fetches, data, outbox, now)?,
                Route::Follow(next) | Route::Relay(next) => self.redirect(next, replica, now),
                Route::Wait => {}
            }
            if now.moment >= arrived + self.config.resend_interval + now.round_trip {
                replica.wake(now);
            }
            replica.flush(data, outbox, now);
            // In a set of one, that has confirmed the reads.
            self.reply(replica, now);
        }
        results.append(&mut self.ended);
        Ok(())
    }

    /// Lets the deadlines of some calls pass. Returns whether there were any.
    pub(crate) fn expire(&mut self, is_expired: impl Fn(&T) -> bool) -> bool {
        let confirming = self.confirming.iter_mut().map(|(call, _)| call);
        let evaluated = self.evaluated.iter_mut().map(|(call, ..)| call);
        let calls = self.waiting.iter_mut().chain(confirming).chain(evaluated);
        let expired = calls.filter(|call| is_expired(&call.caller));
        expired.map(|call| call.request.deadline = Moment::ZERO).count() > 0
    }

    /// Ends all calls, because the set is gone for good.
    pub(crate) fn close(mut self, results: &mut Vec<(T, Outcome)>) {
        for (call, evaluation, _) in self.evaluated {
            if evaluation.is_logged {
                results.push((call.caller, Outcome::Unknown));
            } else {
                self.waiting.push(call);
            }
        }
        let calls = self.waiting.into_iter().chain(self.confirming.into_iter().map(|(call, _)| call));
        results.extend(calls.map(|call| (call.caller, call.request.outcome_without_set())));
    }

    fn calls(&self) -> impl Iterator<Item = &Call<T>> {
        let confirming = self.confirming.iter().map(|(call, _)| call);
        self.waiting.iter().chain(confirming).chain(self.evaluated.iter().map(|(call, ..)| call))
    }

    /// Ends the calls that have done nothing, and can't begin here any more. Only the set knows what came of a repeat.
    fn refuse_hopeless<S: Store>(&mut self, data: &Data<S>, now: &Now<'_>) {
        let refusal = |Call { request, .. }: &Call<T>| {
            let needs_set = request.is_repeat() && !planted(Mutant::RepeatFollowsMove);
            if !needs_set && request.is_outdated(data.placement()) {
                return Some(Outcome::Moved);
            }
            (now.moment >= request.deadline).then_some(Outcome::Late)
        };
        let confirming =
            self.confirming.extract_if(.., |(call, _)| refusal(call).is_some()).map(|(call, _)| call);
        for call in self.waiting.extract_if(.., |call| refusal(call).is_some()).chain(confirming) {
            self.ended.extend(refusal(&call).map(|outcome| (call.caller, outcome)));
        }
    }

    fn lead<S: Store>(
        &mut self,
        replica: &mut Replica,
        fetches: &mut Fetches,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        let first = self.evaluated.len();
        let calls = take(&mut self.waiting);
        let (command, missing) = self.evaluate(calls, replica, data, now)?;
        let mut own_entry = None;
        if let Some(mut command) = command {
            let Action::Write(writes) = &command.action else { unreachable!("a draft has writes") };
            let horizon = command.horizon.max(receipts::horizon_by_age(command.clock, &self.config, now));
            command.horizon =
                self.sizes.add(command.clock, writes.receipts.len(), horizon, self.config.max_receipt_bytes);
            own_entry = Some(
                replica.log.propose(command.into()).expect("a draft is only needed if it can be appended"),
            );
        }
        for (call, evaluation, round) in &mut self.evaluated[first..] {
            let is_confirmed_by_commit = own_entry.is_some() && evaluation.after == own_entry;
            // A peek and a conflict show nothing to a client.
            let is_provisional =
                matches!(call.request.operation, Operation::Peek) || evaluation.outcome == Outcome::Conflict;
            if !is_confirmed_by_commit && !is_provisional && !planted(Mutant::TermUnconfirmed) {
                *round = Some(replica.log.read());
            }
        }
        fetch(&missing, replica, fetches, data, outbox, now);
        Ok(())
    }

    /// Takes the reads on that this follower can serve. The other calls stay in `waiting`.
    fn follow<S: Store>(
        &mut self,
        replica: &mut Replica,
        fetches: &mut Fetches,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        let mut passed_on = Vec::new();
        let mut confirmed = Vec::new();
        let has_parts_of_entries =
            replica.reclaimed > replica.committed.clock && !planted(Mutant::ReclaimedShown);
        for (call, read) in take(&mut self.confirming) {
            match replica.log.read_status(read) {
                Status::Pending => self.confirming.push((call, read)),
                Status::Done if !has_parts_of_entries => confirmed.push(call),
                Status::Done | Status::Behind => passed_on.push(call),
                Status::Unknown => self.waiting.push(call),
            }
        }
        for call in take(&mut self.waiting) {
            let is_local = matches!(call.request.operation, Operation::Read | Operation::Inspect(_))
                && call
                    .request
                    .keys
                    .iter()
                    .all(|key| data.is_exact(Partition::Segment(key.segment), &key.name));
            if is_local {
                self.confirming.push((call, replica.log.read()));
            } else {
                passed_on.push(call);
            }
        }
        let (_, missing) = self.evaluate(confirmed, replica, data, now)?;
        fetch(&missing, replica, fetches, data, outbox, now);
        self.waiting.append(&mut passed_on);
        Ok(())
    }

    fn redirect(&mut self, next: Owner, replica: &mut Replica, now: &Now<'_>) {
        // A redirect has no term. Two owners that take each other for the leader would never find out.
        if !self.waiting.is_empty() && !planted(Mutant::RedirectsCircle) {
            replica.wake(now);
        }
        let outcome = Outcome::Redirect(replica.set.nodes()[next]);
        self.ended.extend(self.waiting.drain(..).map(|call| (call.caller, outcome.clone())));
    }

    /// Evaluates each of these calls, lets it wait, or refuses it. Returns the command that they need, if any, and the
    /// keys that this replica lacks for them.
    fn evaluate<S: Store>(
        &mut self,
        calls: Vec<Call<T>>,
        replica: &Replica,
        data: &mut Data<S>,
        now: &Now<'_>,
    ) -> Result<(Option<Command>, Vec<Key>), StorageError> {
        if calls.is_empty() {
            return Ok((None, Vec::new()));
        }
        let mut draft = Draft::new(self.config.me, replica, data, &mut self.index, now);
        // The keys of large writes that wait. Nothing but reads overtakes them there.
        let mut held_back = QuickSet::default();
        for call in calls {
            let Request { keys, operation, deadline, commit_deadline, .. } = &call.request;
            let deadline = *deadline.max(commit_deadline);
            if call.bulk_bytes > 0 && self.bulk.refuses(deadline, now.moment) {
                self.ended.push((call.caller, Outcome::Overloaded));
                continue;
            }
            let lacks_room =
                call.bulk_bytes > 0 && (self.bulk.is_too_late(deadline, now.moment) || !self.bulk.admits());
            let is_behind = !matches!(operation, Operation::Read | Operation::Inspect(_))
                && keys.iter().any(|key| held_back.contains(&key.token));
            if lacks_room || is_behind {
                held_back.extend(keys.iter().map(|key| key.token));
                self.waiting.push(call);
                continue;
            }
            match draft.evaluate(&call.request)? {
                Some(evaluation) => {
                    if let Some(position) =
                        evaluation.after.filter(|_| evaluation.is_logged && call.bulk_bytes > 0)
                    {
                        self.bulk.add(position, call.bulk_bytes, now.moment);
                    }
                    self.evaluated.push((call, evaluation, None));
                }
                None => self.waiting.push(call),
            }
        }
        Ok(draft.finish())
    }

    /// Ends the evaluated calls that have nothing more to wait for.
    fn reply(&mut self, replica: &Replica, now: &Now<'_>) {
        let entry_status = |call: &Call<T>, position| match call.request.needs_all {
            true => replica.log.entry_status_at_all(position),
            false => replica.log.entry_status(position),
        };
        let status = |call: &Call<T>, evaluation: &Evaluation, round: Option<ReadId>| match evaluation
            .after
            .map_or(Status::Done, |position| entry_status(call, position))
        {
            Status::Done => round.map_or(Status::Done, |read| replica.log.read_status(read)),
            status => status,
        };
        let is_over = |(call, evaluation, round): &mut (Call<T>, Evaluation, Option<ReadId>)| {
            let Request { deadline, commit_deadline, .. } = call.request;
            let deadline = if evaluation.is_logged { deadline.max(commit_deadline) } else { deadline };
            status(call, evaluation, *round) != Status::Pending || now.moment >= deadline
        };
        for (call, evaluation, round) in self.evaluated.extract_if(.., is_over) {
            match status(&call, &evaluation, round) {
                Status::Done => self.ended.push((call.caller, evaluation.outcome)),
                _ if evaluation.is_logged => self.ended.push((call.caller, Outcome::Unknown)),
                _ => self.waiting.push(call),
            }
        }
    }
}

/// Fetches keys. That stores their values, so a leader with hardly any space lets the next owner try instead.
fn fetch<S: Store>(
    keys: &[Key],
    replica: &mut Replica,
    fetches: &mut Fetches,
    data: &mut Data<S>,
    outbox: &mut Outbox,
    now: &Now<'_>,
) {
    if (now.free_space)(replica.me) != FreeSpace::Scarce {
        return keys.iter().for_each(|key| fetches.want_key(replica, key, data, outbox, now));
    }
    let may_have_missed = |key: &Key| !data.is_exact(Partition::Segment(key.segment), &key.name);
    if keys.iter().any(may_have_missed) && !planted(Mutant::ExhaustedLeaderWaitsForKey) {
        replica.with_log(now, Log::prepare_handover_to_next);
    }
}
