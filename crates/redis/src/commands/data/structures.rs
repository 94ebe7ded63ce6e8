//! Reads the arguments that the commands for structures have in common.

use crate::action::Action;
use crate::commands::{Arguments, Command, SYNTAX, Timeout};
use crate::contents::Across;
use crate::error::{Code, Error, Unsupported};
use crate::number::{float, integer};
use crate::pattern::Pattern;
use crate::structures::{Aggregate, Combination, Operation, Output, Read, Shown, Write};
use bytes::Bytes;
use std::time::Duration;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::Kind;

/// The longest pattern for the entries of a structure. Matching takes up to so many steps for each of its bytes.
const MAX_PATTERN_BYTES: usize = 256;

/// The most bytes of a new element of a list, or member of a sorted set. Queues move jobs between these two, so both have
/// one limit. Workers note a job in a hash after its pop, so it leaves space for a field's name and a wrapper.
const MAX_JOB_BYTES: usize = MAX_VALUE_BYTES - (4 << 10);

const LARGE_JOB: Error = Error::fixed(
    Code::Err,
    "a value has at most 1044480 bytes in a list or a sorted set; nothing was done: SET it as a key of its own, and \
     add that key's name",
)
.because(Unsupported::LargeValue);

/// What a command does with the result of a combination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    Reply,
    Count,
    Store,
}

/// A timeout in seconds. As in Redis, it is rounded up to milliseconds, and 0 stands for ever.
fn seconds(text: &[u8]) -> Result<Timeout, Error> {
    let seconds = float(text).ok_or(Error::fixed(Code::Err, "timeout is not a float or out of range"))?;
    match (seconds * 1e3).ceil() {
        ..0.0 => Err(Error::fixed(Code::Err, "timeout is negative")),
        ms if ms >= i64::MAX as f64 => Err(Error::fixed(Code::Err, "timeout is out of range")),
        ms => Ok(Some(Duration::from_millis(ms as u64)).filter(|time| !time.is_zero())),
    }
}

pub(super) fn timeout_first(arguments: &[Bytes]) -> Option<Timeout> {
    seconds(arguments.first()?).ok()
}

pub(super) fn timeout_last(arguments: &[Bytes]) -> Option<Timeout> {
    seconds(arguments.last()?).ok()
}

impl Arguments<'_> {
    /// An element that is added to a list, or a member that is added to a sorted set.
    pub(super) fn job(&mut self) -> Result<Bytes, Error> {
        let job = self.text()?;
        if job.len() > MAX_JOB_BYTES { Err(LARGE_JOB) } else { Ok(job) }
    }

    pub(super) fn timeout(&mut self) -> Result<Timeout, Error> {
        seconds(&self.text()?)
    }

    /// All remaining arguments, which are keys and then a timeout.
    pub(super) fn keys_and_timeout(&mut self) -> Result<Vec<Bytes>, Error> {
        let keys = (1..self.len()).map(|_| self.key()).collect::<Result<_, _>>()?;
        self.timeout().map(|_| keys)
    }

    /// A number of keys, and then these.
    pub(super) fn counted_keys(&mut self) -> Result<Vec<Bytes>, Error> {
        (0..self.positive("numkeys should be greater than 0")?).map(|_| self.key()).collect()
    }

    /// The option `COUNT` of `LMPOP` and `ZMPOP`.
    pub(super) fn count_option(&mut self) -> Result<usize, Error> {
        if self.flag("COUNT") { self.positive("count should be greater than 0") } else { Ok(1) }
    }

    fn positive(&mut self, error: &'static str) -> Result<usize, Error> {
        let number = integer(&self.text()?).ok().and_then(|number| usize::try_from(number).ok());
        number.filter(|number| *number > 0).ok_or(Error::fixed(Code::Err, error))
    }

    /// A command that reads the structure whose key is the first argument.
    pub(super) fn reads(
        &mut self,
        kind: Kind,
        read: impl FnOnce(&mut Self) -> Result<Read, Error>,
    ) -> Result<Command, Error> {
        self.one(|args| Ok(Action::Read(kind, Box::new(read(args)?))))
    }

    /// A command that changes it.
    pub(super) fn writes(
        &mut self,
        kind: Kind,
        read: impl FnOnce(&mut Self) -> Result<Write, Error>,
    ) -> Result<Command, Error> {
        self.one(|args| Ok(Action::Write(kind, Box::new(read(args)?))))
    }

    /// `SRANDMEMBER` and its relatives. With the option `with`, they show pairs.
    pub(super) fn random(&mut self, with: Option<(&str, Shown)>) -> Result<Read, Error> {
        let count = (!self.is_empty()).then(|| self.number()).transpose()?;
        let pairs = with.filter(|(option, _)| self.flag(option));
        Ok(Read::Random(count, pairs.map_or(Shown::Name, |(_, shown)| shown)))
    }

    /// The number of members that are popped.
    pub(super) fn count(&mut self) -> Result<Option<usize>, Error> {
        let count = (!self.is_empty()).then(|| self.number()).transpose()?;
        let positive = count.map(usize::try_from).transpose();
        positive.map_err(|_negative| Error::fixed(Code::Err, "value is out of range, must be positive"))
    }

    pub(super) fn scan(&mut self, mut shown: Shown) -> Result<Read, Error> {
        let has_values = shown == Shown::NameAndValue;
        let (cursor, mut count, mut pattern) = (self.cursor()?, 0, Pattern::ANY);
        while let Some(option) = self.option() {
            match &*option {
                "MATCH" => pattern = Pattern::new(self.text()?, MAX_PATTERN_BYTES)?,
                "COUNT" => count = usize::try_from(self.number()?).ok().filter(|it| *it > 0).ok_or(SYNTAX)?,
                "NOVALUES" if has_values => shown = Shown::Name,
                _ => return Err(SYNTAX),
            }
        }
        Ok(Read::Scan { cursor, count, pattern, shown })
    }

    /// `SUNION`, `ZINTERSTORE` and all their relatives.
    pub(super) fn combine(&mut self, kind: Kind, operation: Operation, then: Then) -> Result<Command, Error> {
        let mut output = match then {
            Then::Reply => Output::Reply(if kind == Kind::Set { Shown::Member } else { Shown::Name }),
            Then::Count => Output::Count(usize::MAX),
            Then::Store => Output::Store(self.key()?),
        };
        let count = if kind == Kind::Set && then != Then::Count { self.len() as i64 } else { self.number()? };
        if count < 1 {
            return Err(Error::new(
                Code::Err,
                format!("at least 1 input key is needed for '{}' command", self.name()),
            ));
        }
        let mut sources = (0..count).map(|_| Ok((self.key()?, 1.0))).collect::<Result<Vec<_>, Error>>()?;
        let (mut aggregate, has_scores) =
            (Aggregate::Sum, operation != Operation::Difference && then != Then::Count);
        while let Some(option) = self.option() {
            match &*option {
                "WEIGHTS" if has_scores => {
                    for (_, weight) in &mut sources {
                        *weight = float(&self.text()?)
                            .ok_or(Error::fixed(Code::Err, "weight value is not a float"))?;
                    }
                }
                "AGGREGATE" if has_scores => {
                    aggregate = match self.option().as_deref() {
                        Some("SUM") => Aggregate::Sum,
                        Some("MIN") => Aggregate::Min,
                        Some("MAX") => Aggregate::Max,
                        _ => return Err(SYNTAX),
                    };
                }
                "WITHSCORES" if then == Then::Reply => output = Output::Reply(Shown::NameAndScore),
                "LIMIT" if then == Then::Count => {
                    let most = usize::try_from(self.number()?)
                        .map_err(|_negative| Error::fixed(Code::Err, "LIMIT can't be negative"))?;
                    output = Output::Count(if most == 0 { usize::MAX } else { most });
                }
                _ => return Err(SYNTAX),
            }
        }
        self.across(|_| Ok(Across::Combine(Combination { kind, operation, sources, aggregate, output })))
    }
}
