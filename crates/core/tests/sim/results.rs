//! What clients hear must agree with what the rounds of their requests did. The [checker](crate::checker) verifies the
//! rounds.
//!
//! 1. A round writes what comes of its requests, one after the other. Each client hears what came of its own.
//! 2. A change is sent in one round at most. If its client hears that nothing was done, it is sent in none.
//! 3. A client hears of a success only after its round has succeeded.
//! 4. No two replies name one version for different values. The stamp of each change is above that of the round's base.
//! 5. A request of a sequence begins only after the one before it has ended.

use crate::client::{Command, Wish};
use crate::coordinator::Outcome;
use crate::programs::Program;
use std::collections::BTreeMap;
use thrifty_core::coordinator::{Failure, Operation, Reply};
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Condition, Edit};

/// All values are numbers. `None` is absence.
type Value = Option<i64>;

fn value(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// What a round has made of a request.
#[derive(Clone, Copy, Debug)]
struct Verdict {
    /// What the key held before it.
    found: Value,
    /// What it holds afterwards, if the request has changed it.
    left: Option<Value>,
    /// The version of the round's base.
    base: Version,
    has_succeeded: bool,
}

/// What is known about a request.
#[derive(Debug)]
struct Fate {
    operation: Operation,
    /// The request before it in its sequence.
    follows: Option<u64>,
    /// That of its last round, unless that was refused with the promise that nothing was done.
    verdict: Option<Verdict>,
    /// Whether it was judged by a value that some owner had freed or lost. The round may have found the value, or not.
    is_unclear: bool,
    has_ended: bool,
    /// Whether its client has heard that nothing was done.
    is_undone: bool,
}

impl Fate {
    fn is_sent(&self) -> bool {
        self.verdict.is_some_and(|verdict| verdict.left.is_some())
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
        let (verdict, is_unclear, has_ended, is_undone) = Default::default();
        self.fates.insert(number, Fate { operation, follows, verdict, is_unclear, has_ended, is_undone });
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

    /// A round has judged these requests by the record of the version `base`. `there` is that record if it has a value.
    /// The key then has the value of `after`.
    pub(crate) fn judged(
        &mut self,
        commands: &[Command],
        (base, there): (Version, Option<&Record>),
        after: Option<&[u8]>,
    ) -> Result<(), String> {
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
            if fate.is_sent() {
                return Err(format!("request {number} is judged again, though its change was sent"));
            }
            if fate.is_undone && left.is_some() {
                return Err(format!(
                    "request {number} is sent after its client has heard that nothing was done"
                ));
            }
            fate.verdict = Some(Verdict { found: holds, left, base, has_succeeded: false });
            (holds, version) = left.map_or((holds, version), |left| (left, None));
        }
        match holds == after.and_then(value) {
            true => Ok(()),
            false => Err(format!("a round leaves {after:?} instead of {holds:?}: {commands:?}")),
        }
    }

    /// A round has judged these requests by a value that some owner had freed or lost.
    pub(crate) fn judged_unclearly(&mut self, commands: &[Command]) {
        self.each(commands, |fate| fate.is_unclear = true);
    }

    /// The round of these requests has succeeded.
    pub(crate) fn succeeded(&mut self, commands: &[Command]) {
        self.each(commands, |fate| fate.verdict.iter_mut().for_each(|verdict| verdict.has_succeeded = true));
    }

    /// The round of these requests was refused with the promise that nothing was done.
    pub(crate) fn refused(&mut self, commands: &[Command]) {
        self.each(commands, |fate| fate.verdict = None);
    }

    fn each(&mut self, commands: &[Command], change: impl Fn(&mut Fate)) {
        commands.iter().for_each(|command| _ = self.fates.entry(command.number).and_modify(&change));
    }

    /// The node that has accepted a request tells its client the result.
    pub(crate) fn hears(&mut self, command: Command, result: &Outcome) -> Result<(), String> {
        let fate = self.fates.get_mut(&command.number).expect("it was submitted");
        fate.is_undone = result.as_ref().is_err_and(|failure| !failure.is_unknown());
        let verdict = fate.verdict.filter(|verdict| verdict.has_succeeded);
        let wrong = Err(format!("request {} hears {result:?} after {fate:?}", command.number));
        let (version, holds) = match (result, verdict) {
            (Ok(reply), _) if fate.operation == Operation::Get => (reply.version, value(&reply.value)),
            _ if command.wish == Wish::Get || fate.is_unclear => return Ok(()),
            _ if fate.is_undone && fate.is_sent() => return wrong,
            (Ok(reply), Some(verdict)) if fits(command.wish, reply, verdict) => {
                (reply.version, verdict.left.flatten())
            }
            (Err(Failure::Unmet(_, version)), Some(verdict))
                if version.is_some() == verdict.found.is_some() =>
            {
                (version.unwrap_or_default(), verdict.found)
            }
            (Ok(_) | Err(Failure::Unmet(..)), _) => return wrong,
            (Err(_), _) => return Ok(()),
        };
        match self.named.insert((command.key, version), holds).filter(|other| *other != holds) {
            Some(other) => Err(format!("replies name {version:?} both for {other:?} and for {holds:?}")),
            None => Ok(()),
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
fn fits(wish: Wish, reply: &Reply, Verdict { found, left, base, .. }: Verdict) -> bool {
    let has_output = match wish {
        Wish::Increment => left == Some(Some(reply.sum)),
        Wish::Run => value(&reply.value) == found,
        _ => left.is_some(),
    };
    // A lock's token is the stamp of the write that took it.
    has_output && if left.is_some() { reply.version.hlc > base.hlc } else { reply.version == Version::ABSENT }
}
