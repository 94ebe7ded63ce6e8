//! What clients hear must agree with what the rounds of their requests did. The [checker](crate::checker) verifies the
//! rounds.
//!
//! 1. A round writes what comes of its requests, one after the other. Each client hears what came of its own.
//! 2. If a client hears that a failure has done nothing, its change is sent in no round.
//! 3. A client hears of a success only after its round has succeeded, or that of a repeat which was not judged.
//! 4. No two replies name one version for different values. The stamp of each change is above that of the round's base.
//! 5. A request of a sequence begins only after the one before it has ended.

use crate::client::{Command, Wish};
use crate::coordinator::Outcome;
use crate::counts::Kind;
use crate::env::Env;
use crate::programs::Program;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::USES_LOG;
use thrifty_core::coordinator::{Failure, Operation, Reply};
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Condition, Edit};

/// All values are numbers. `None` is absence.
type Value = Option<i64>;

fn value(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// A round, and what it does with its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Judge {
    /// When it began, on the checker's clock. No two rounds begin at the same time.
    pub(crate) begun: u64,
    /// The checker's account of its key, and the newest version that was known there when it began.
    pub(crate) account: usize,
    pub(crate) floor: Version,
    /// The version of its base, and that of the record that it sends.
    pub(crate) base: Version,
    pub(crate) version: Version,
}

/// What a round has made of a request.
#[derive(Clone, Copy, Debug)]
struct Verdict {
    /// What the key held before it.
    found: Value,
    /// What it holds afterwards, if the request has changed it.
    left: Option<Value>,
    round: Judge,
    has_succeeded: bool,
}

/// What is known about a request.
#[derive(Debug)]
struct Fate {
    operation: Operation,
    /// The request before it in its sequence.
    follows: Option<u64>,
    /// Those of its rounds, unless they were refused with the promise that nothing was done.
    verdicts: Vec<Verdict>,
    /// The checker's accounts of the rounds that have succeeded while it was a repeat in them, and was not judged.
    recalled_in: BTreeSet<usize>,
    /// Whether it was judged by a value that some owner had freed or lost. The round may have found the value, or not.
    is_unclear: bool,
    has_ended: bool,
    /// Whether its client has heard that nothing was done.
    is_undone: bool,
}

impl Fate {
    fn is_sent(&self) -> bool {
        self.verdicts.iter().any(|verdict| verdict.left.is_some())
    }
}

/// See the module's documentation. The methods return the rule that is broken.
#[derive(Default)]
pub(crate) struct Results {
    fates: BTreeMap<u64, Fate>,
    /// The value for which replies have named each version of each key.
    named: BTreeMap<(usize, Version), Value>,
}

impl Results {
    pub(crate) fn submitted(&mut self, number: u64, operation: Operation, follows: Option<u64>) {
        let (verdicts, recalled_in, is_unclear, has_ended, is_undone) = Default::default();
        self.fates.insert(
            number,
            Fate { operation, follows, verdicts, recalled_in, is_unclear, has_ended, is_undone },
        );
    }

    /// A request ends in the current step. The next one of its sequence may begin in the same step.
    pub(crate) fn ends(&mut self, command: Command) {
        self.each(&[command], |fate| fate.has_ended = true);
    }

    /// A round of these requests begins.
    pub(crate) fn began(&self, commands: &[Command]) -> Result<(), String> {
        let before = commands.iter().filter_map(|command| self.fates[&command.number].follows);
        match before.into_iter().find(|before| !self.fates[before].has_ended) {
            Some(before) => Err(format!("a request overtakes request {before} of its sequence")),
            None => Ok(()),
        }
    }

    /// A round has judged these requests by its base. `there` is that record if it has a value. The key then has the
    /// value of `after`. Returns the requests that have changed it.
    pub(crate) fn judged(
        &mut self,
        commands: &[Command],
        (round, there): (Judge, Option<&Record>),
        after: Option<&[u8]>,
    ) -> Result<Vec<u64>, String> {
        let mut changes = Vec::new();
        let mut holds = there.and_then(|record| value(record.value.as_ref()?));
        let (mut version, mut has_run) = (there.map(Record::shown_version), false);
        for Command { number, .. } in commands {
            let fate = self.fates.get_mut(number).expect("it was submitted");
            let left = match &fate.operation {
                Operation::Change(change) => changed(change, holds, version),
                Operation::Run(program) => match Program::of(program) {
                    Program::Slow(_) if has_run => break,
                    Program::Slow(to) | Program::Swap(to) => Some(Some(to)),
                    Program::Look => None,
                },
                _ => None,
            };
            has_run |= matches!(fate.operation, Operation::Run(_));
            if fate.is_undone && left.is_some() {
                return Err(format!(
                    "request {number} is sent after its client has heard that nothing was done"
                ));
            }
            fate.verdicts.push(Verdict { found: holds, left, round, has_succeeded: false });
            changes.extend(left.map(|_| *number));
            (holds, version) = left.map_or((holds, version), |left| (left, None));
        }
        match holds == after.and_then(value) {
            true => Ok(changes),
            false => Err(format!("a round leaves {after:?} instead of {holds:?}: {commands:?}")),
        }
    }

    /// A round has judged these requests by a value that some owner had freed or lost.
    pub(crate) fn judged_unclearly(&mut self, commands: &[Command]) {
        self.each(commands, |fate| fate.is_unclear = true);
    }

    /// Whether a change of this request was sent.
    pub(crate) fn is_sent(&self, command: &Command) -> bool {
        self.fates[&command.number].is_sent()
    }

    /// The round that began at this time has succeeded in the ring of this account. It has judged the first requests, and
    /// not the others.
    pub(crate) fn succeeded(&mut self, begun: u64, account: usize, judged: &[Command], earlier: &[Command]) {
        self.each(judged, |fate| {
            let last = fate.verdicts.iter_mut().rfind(|verdict| verdict.round.begun == begun);
            last.into_iter().for_each(|verdict| verdict.has_succeeded = true);
        });
        self.each(earlier, |fate| _ = fate.recalled_in.insert(account));
    }

    /// The record of this version was refused with the promise that nothing was done.
    pub(crate) fn refused(&mut self, commands: &[Command], version: Version) {
        self.each(commands, |fate| fate.verdicts.retain(|verdict| verdict.round.version != version));
    }

    fn each(&mut self, commands: &[Command], change: impl Fn(&mut Fate)) {
        commands.iter().for_each(|command| _ = self.fates.entry(command.number).and_modify(&change));
    }

    /// A client hears the result of a request. Returns the verdict that it stands for, if it has one.
    fn hears(&mut self, command: Command, result: &Outcome) -> Result<Option<Verdict>, String> {
        let fate = self.fates.get_mut(&command.number).expect("it was submitted");
        fate.is_undone =
            result.as_ref().is_err_and(|why| !why.is_unknown() && !matches!(why, Failure::Unmet(..)));
        let is_told = |verdict: &&Verdict| match result {
            _ if !verdict.has_succeeded && fate.recalled_in.is_empty() => false,
            Ok(reply) => fits(command.wish, reply, verdict),
            Err(Failure::Unmet(_, version)) => {
                verdict.left.is_none() && version.is_some() == verdict.found.is_some()
            }
            Err(_) => false,
        };
        // The stamp of a change is that of its record, or a little lower.
        let verdict = fate
            .verdicts
            .iter()
            .filter(is_told)
            .min_by_key(|it| (it.left.and(Some(it.round.version)), !it.has_succeeded));
        let wrong = || Err(format!("request {} hears {result:?} after {fate:?}", command.number));
        let (version, holds) = match (result, verdict) {
            (Ok(reply), _) if fate.operation == Operation::Get => (reply.version, value(&reply.value)),
            _ if command.wish == Wish::Get || fate.is_unclear => return Ok(None),
            _ if fate.is_undone && fate.is_sent() => return wrong(),
            (Ok(reply), Some(verdict)) => (reply.version, verdict.left.flatten()),
            (Err(Failure::Unmet(_, version)), Some(verdict)) => (version.unwrap_or_default(), verdict.found),
            (Ok(_) | Err(Failure::Unmet(..)), _) => return wrong(),
            (Err(_), _) => return Ok(None),
        };
        // If several rounds have changed nothing, the reply doesn't show which one it is from.
        let is_clear = fate.verdicts.iter().filter(is_told).all(|it| it.left.is_some() || it.found == holds);
        match self.named.insert((command.key, version), holds).filter(|other| *other != holds) {
            _ if !is_clear => _ = self.named.remove(&(command.key, version)),
            Some(other) => {
                return Err(format!("replies name {version:?} both for {other:?} and for {holds:?}"));
            }
            None => {}
        }
        Ok(verdict.copied())
    }
}

impl Env {
    /// A client hears the result of a request.
    pub(crate) fn hears(&mut self, command: Command, result: &Outcome) {
        self.counts.add(Kind::InDoubt, (*result == Err(Failure::InDoubt(None))).into());
        if USES_LOG {
            return self.check_reply(command, result);
        }
        match self.results.hears(command, result) {
            Err(why) => self.checker.fail(why),
            Ok(Some(Verdict { left: None, round, .. })) => {
                self.checker.changed_nothing(round.account, command.number)
            }
            Ok(Some(Verdict { round, has_succeeded: false, .. })) => {
                self.count(Kind::Recalled);
                // After a forced removal, another ring may have recalled it. The first one then promises nothing. If both
                // have, the reply doesn't show which one it is from.
                let accounts = &self.results.fates[&command.number].recalled_in;
                if let (Some(&account), 1) = (accounts.first(), accounts.len()) {
                    let floor = if account == round.account { round.floor } else { Version::ABSENT };
                    self.checker.acknowledged(account, round.version, floor);
                }
            }
            Ok(_) => {}
        }
    }
}

/// What a change leaves of this value; `None` if its condition does not hold. `version` is that of the value, unless
/// it is so new that no client can know it.
fn changed(change: &Change, holds: Value, version: Option<Version>) -> Option<Value> {
    let is_met = change.condition.is_none_or(|condition| match condition {
        Condition::Absent => holds.is_none(),
        Condition::Present => holds.is_some(),
        Condition::Version(wanted) => version == Some(wanted),
    });
    is_met.then(|| match &change.edit {
        Edit::Put { value: put, .. } => value(put),
        Edit::Increment { by, .. } => Some(holds.unwrap_or(0) + by),
        Edit::Delete => None,
        Edit::Touch(_) | Edit::Nothing => unreachable!("no client asks for this"),
    })
}

/// Whether this is the right reply to a write.
fn fits(wish: Wish, reply: &Reply, &Verdict { found, left, round, .. }: &Verdict) -> bool {
    let has_output = match wish {
        Wish::Increment => left == Some(Some(reply.sum)),
        Wish::Run => value(&reply.value) == found,
        _ => left.is_some(),
    };
    // A lock's token is the stamp of the write that took it.
    let is_of_round = reply.version.node == round.version.node && reply.version <= round.version;
    has_output
        && if left.is_some() {
            is_of_round && reply.version.hlc > round.base.hlc
        } else {
            reply.version == Version::ABSENT
        }
}
