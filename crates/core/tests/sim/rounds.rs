//! Tells the checker about the rounds of one coordinator: when each begins, what it sends, and how it ends.
//!
//! A round is one operation for the checker, however many requests share it.

use crate::client::{Command, Wish};
use crate::coordinator;
use crate::counts::Kind;
use crate::env::{Env, Index};
use crate::results::Judge;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::coordinator::{Failure, Limit, TraceId, Traced};
use thrifty_core::record::wall::JUMP_MS;
use thrifty_core::record::{LOST_CONTENT_TYPE, Record, Version};
use thrifty_core::request::machine::Outcome;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::request::update::Writing;
use thrifty_core::ring::node::{Moment, RingId};

/// A request that a node has accepted.
struct Followed {
    command: Command,
    deadline: Moment,
    /// When the value has expired that its last round has found, if it has.
    expired_at_ms: Option<u64>,
}

/// The time by which values have expired according to a node, and how far that is ahead of the right time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Reading {
    now_ms: u64,
    ahead_ms: i64,
}

/// A round in progress.
struct Round {
    traces: Vec<TraceId>,
    /// Its requests, in order.
    commands: Vec<Command>,
    /// The positions of the repeats that its last record has not judged.
    earlier: Vec<usize>,
    /// The earliest of their deadlines.
    deadline: Moment,
    /// The checker's account of the key in this node's ring when the round began, and the newest version in it that
    /// had been acknowledged or returned by then.
    account: usize,
    floor: Version,
    /// When it began, on the checker's clock.
    begun: u64,
    /// The node's time at each step since then.
    readings: Vec<Reading>,
    /// The version of the changed record that it has sent.
    sent: Option<Version>,
    /// Whether it has sent a record without a lock.
    is_plain: bool,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Rounds {
    followed: BTreeMap<TraceId, Followed>,
    running: Vec<Round>,
}

impl Rounds {
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(crate) fn follow(&mut self, trace: TraceId, command: Command, limit: Limit) {
        // Only the coordinator knows when a request under backpressure could begin.
        let deadline = if let Limit::Deadline(deadline) = limit { deadline } else { Moment::MAX };
        self.followed.insert(trace, Followed { command, deadline, expired_at_ms: None });
    }

    /// What the client of a request has asked for.
    pub(crate) fn command(&self, trace: Option<TraceId>) -> Option<Command> {
        trace.map(|trace| self.followed[&trace].command)
    }

    pub(crate) fn is_read(&self, trace: Option<TraceId>) -> bool {
        trace.and_then(|trace| self.followed.get(&trace)).is_some_and(|it| it.command.wish == Wish::Get)
    }

    /// The coordinator of this node has made a step at the ring's time `now_ms`.
    pub(crate) fn stepped(
        &mut self,
        node: Index,
        ring: RingId,
        now_ms: u64,
        traced: Vec<(Vec<TraceId>, Traced)>,
        env: &mut Env,
    ) {
        env.checker.judges_by(node, now_ms);
        let reading = Reading { now_ms, ahead_ms: now_ms.cast_signed() - env.wall_ms(0).cast_signed() };
        for round in self.running.iter_mut().filter(|round| round.readings.last() != Some(&reading)) {
            round.readings.push(reading);
        }
        for (traces, step) in traced {
            env.note(|| format!("{node} traces {traces:?}: {step:?}"));
            let at = || self.running.iter().position(|round| round.traces == traces).expect("it has begun");
            match step {
                Traced::Forwarded(_) => {}
                Traced::Began | Traced::OptimisticRead => self.began(traces, ring, reading, env),
                Traced::OptimisticReadFailed => {
                    self.running.remove(at()).end(&Outcome::Aborted, ring, 0, env)
                }
                Traced::Sent { record, base, renews, earlier, now_ms } => {
                    let at = at();
                    self.running[at].earlier = earlier;
                    match base {
                        Some(base) => {
                            self.running[at].updates(Writing { record: &record, base, renews, now_ms }, env)
                        }
                        None => self.running[at].writes(&record, env),
                    }
                }
                Traced::Ended { outcome, now_ms } => {
                    let round = self.running.remove(at());
                    let expires_at_ms = match &outcome {
                        Outcome::Done(Some(record), _) if round.sent.is_none() => record.expires_at_ms,
                        _ => None,
                    };
                    for trace in traces {
                        let expired_at_ms = expires_at_ms.filter(|at_ms| *at_ms <= now_ms);
                        self.followed.entry(trace).and_modify(|it| it.expired_at_ms = expired_at_ms);
                    }
                    round.end(&outcome, ring, now_ms, env);
                }
            }
        }
    }

    fn began(&mut self, traces: Vec<TraceId>, ring: RingId, reading: Reading, env: &mut Env) {
        let followed = || traces.iter().map(|trace| &self.followed[trace]);
        let commands: Vec<Command> = followed().map(|it| it.command).collect();
        let deadline = followed().map(|it| it.deadline).fold(Moment::MAX, Moment::min);
        let account = env.checker.account(ring, commands[0].key);
        let (floor, begun, readings) = (env.checker.floor(account), env.checker.time(), vec![reading]);
        env.counts.add(Kind::Shared, (commands.len() > 1).into());
        env.note(|| format!("{traces:?} are {commands:?}, floor {floor:?}"));
        env.checker.verify(env.results.began(&commands));
        let (sent, is_plain) = (None, false);
        self.running.push(Round {
            traces,
            commands,
            earlier: Vec::new(),
            deadline,
            account,
            floor,
            begun,
            readings,
            sent,
            is_plain,
        });
    }

    /// A request has ended on this node.
    pub(crate) fn request_ended(
        &mut self,
        node: Index,
        trace: TraceId,
        result: &coordinator::Outcome,
        env: &mut Env,
    ) {
        let Followed { command, expired_at_ms, .. } =
            self.followed.remove(&trace).expect("a request ends once");
        env.note(|| format!("{node} ends {}: {result:?}", command.number));
        env.counts.add(Kind::Ran, (command.wish == Wish::Run && result.is_ok()).into());
        env.counts.add(Kind::Unmet, matches!(result, Err(Failure::Unmet(..))).into());
        env.counts.add(Kind::ValueLost, matches!(result, Err(Failure::ValueLost)).into());
        if result.as_ref().is_ok_and(|reply| reply.content_type == LOST_CONTENT_TYPE) {
            env.checker.fail(format!("request {} gets a lost value", command.number));
        }
        if let (Some(at_ms), Err(Failure::NotFound | Failure::Unmet(..))) = (expired_at_ms, result) {
            env.checker.shows(node, at_ms);
        }
    }
}

impl Round {
    fn writes(&mut self, record: &Record, env: &mut Env) {
        (self.sent, self.is_plain) = (Some(record.version), true);
        env.checker.begins(self.account, record, self.begun);
        self.judged(None, (record.version, record.value.as_ref()), 0, env);
    }

    fn updates(&mut self, writing: Writing<'_>, env: &mut Env) {
        self.sent = (!writing.renews).then_some(writing.record.version);
        env.count(if writing.renews { Kind::Renewed } else { Kind::UpdateWritten });
        let reading =
            self.readings.iter().rfind(|it| it.now_ms == writing.now_ms).expect("the time of a step");
        env.checker.updates(self.account, self.begun, writing, reading.ahead_ms);
        let Writing { record, base, renews, now_ms } = writing;
        if env.checker.was_freed(self.account, base) || env.checker.damaged.contains(&base) {
            env.results.judged_unclearly(&self.commands);
        } else {
            let before = env.checker.written(self.account, base).cloned();
            let after = if renews { record.visible(now_ms) } else { record.value.as_ref() };
            self.judged(before.as_ref(), (record.version, after), now_ms, env);
        }
        if env.moment() >= self.deadline {
            env.checker.fail(format!("{:?} was judged after a deadline", record.version));
        }
    }

    /// Its repeats that were not judged, or the other requests.
    fn commands(&self, are_earlier: bool) -> Vec<Command> {
        let such =
            self.commands.iter().enumerate().filter(|(at, _)| self.earlier.contains(at) == are_earlier);
        such.map(|(_, command)| *command).collect()
    }

    /// It has judged its requests by a record, and leaves a value under this version.
    fn judged(
        &self,
        before: Option<&Record>,
        (version, after): (Version, Option<&Bytes>),
        now_ms: u64,
        env: &mut Env,
    ) {
        let base = before.map_or(Version::ABSENT, |record| record.version);
        let there = before.filter(|record| record.visible(now_ms).is_some());
        let round = Judge { begun: self.begun, account: self.account, floor: self.floor, base, version };
        let commands = self.commands(false);
        env.counts.add(Kind::Repeated, commands.iter().filter(|it| env.results.is_sent(it)).count() as u64);
        match env.results.judged(&commands, (round, there), after.map(|value| &**value)) {
            Ok(mut changes) => {
                changes.retain(|request| !self.corrects_expiry(*request, before, version, env));
                env.checker.changes(self.account, version, changes, env.moment());
            }
            Err(why) => env.checker.fail(why),
        }
    }

    /// Whether a put replaces its own record because the ring's time has jumped, as after a pause or a join. Its expiry
    /// has then moved much further than the time between the two records explains.
    fn corrects_expiry(&self, request: u64, before: Option<&Record>, version: Version, env: &Env) -> bool {
        let jump_ms = || {
            let (old, new) = (before?, env.checker.written(self.account, version)?);
            let passed = env.moment() - env.checker.changed_at(self.account, old.shown_version(), request)?;
            let moved_ms = new.expires_at_ms?.checked_sub(old.expires_at_ms?)?;
            moved_ms.checked_sub(passed.as_millis() as u64).filter(|_| new.value == old.value)
        };
        jump_ms().is_some_and(|jump_ms| jump_ms > JUMP_MS.unsigned_abs() / 2)
    }

    fn end(mut self, outcome: &Outcome<Option<Record>>, ring: RingId, now_ms: u64, env: &mut Env) {
        let account = env.checker.account(ring, self.commands[0].key);
        if account != self.account {
            // What the key held in the old ring when the round began says nothing about a new ring.
            (self.account, self.floor) = (account, Version::ABSENT);
        }
        let reads = self.commands[0].wish == Wish::Get && self.sent.is_none();
        match (outcome, self.sent) {
            (Outcome::Done(record, consistency), None) => {
                self.found(record.as_ref(), *consistency, now_ms, env)
            }
            (Outcome::Done(_, Consistency::One), Some(version)) => {
                env.count(Kind::AckedOne);
                env.one_has.insert(version);
            }
            (Outcome::Done(..), Some(version)) => {
                env.count(if self.is_plain { Kind::Acked } else { Kind::Updated });
                if env.checker.acknowledged(account, version, self.floor) {
                    env.count(Kind::Deleted);
                }
            }
            (Outcome::Locked, _) if reads => env.count(Kind::Unlocked),
            (Outcome::Unavailable | Outcome::NoSpace | Outcome::Locked | Outcome::ValueLost, sent) => {
                env.count(Kind::NothingDone);
                if let Some(version) = sent {
                    env.checker.refused(account, version);
                    env.results.refused(&self.commands, version);
                }
            }
            _ if reads => env.count(Kind::ReadFailed),
            _ => env.count(if self.is_plain { Kind::Unknown } else { Kind::UpdateUnknown }),
        }
        if matches!(outcome, Outcome::Done(..)) {
            env.results.succeeded(self.begun, account, &self.commands(false), &self.commands(true));
        }
    }

    /// Ends a round that has changed nothing.
    fn found(&self, record: Option<&Record>, consistency: Consistency, now_ms: u64, env: &mut Env) {
        let whole = record.map(|record| env.checker.whole(self.account, record.version, record));
        match record.is_some_and(Record::is_lost) {
            true => env.results.judged_unclearly(&self.commands),
            false => self.judged(
                record,
                (Version::ABSENT, record.and_then(|record| record.visible(now_ms))),
                now_ms,
                env,
            ),
        }
        let record = whole.as_ref();
        let linear = consistency != Consistency::One;
        env.count(if linear { Kind::Read } else { Kind::ReadOne });
        match record.filter(|record| record.visible(now_ms).is_none()) {
            None => {}
            Some(record) if record.value.is_none() => env.count(Kind::FoundDeleted),
            Some(record) => {
                env.count(Kind::FoundExpired);
                let reading =
                    self.readings.iter().find(|it| it.now_ms == now_ms).expect("the time of a step");
                if linear {
                    env.checker.found_expired(self.account, record.version, reading.ahead_ms);
                }
            }
        }
        if env.checker.returned(self.account, record, self.floor, linear.then_some(self.begun)) {
            env.count(Kind::FoundForgotten);
        }
    }
}
