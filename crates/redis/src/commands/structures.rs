//! Reads the arguments of the commands for hashes, sets and sorted sets.

use super::Command;
use super::arguments::{Arguments, SYNTAX};
use crate::action::Action;
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::number::{NOT_A_FLOAT, float, integer};
use crate::pattern::Pattern;
use crate::structures::{Aggregate, By, Combination, Operation, Output, Range, Read, Scoring, Shown, Write};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::Bound;
use thrifty_core::record::structure::Kind;

/// The longest pattern for the entries of a structure. Matching takes up to so many steps for each of its bytes.
const MAX_PATTERN_BYTES: usize = 256;

/// What the limits of a range are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limits {
    Ranks,
    Scores,
    Names,
}

/// What a command does with the result of a combination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    Reply,
    Count,
    Store,
}

impl Arguments<'_> {
    /// A command that reads the structure whose key is the first argument.
    pub(super) fn reads(
        &mut self,
        kind: Kind,
        read: impl FnOnce(&mut Self) -> Result<Read, Error>,
    ) -> Result<Command, Error> {
        self.one(|it| Ok(Action::Read(kind, Box::new(read(it)?))))
    }

    /// A command that changes it.
    pub(super) fn writes(
        &mut self,
        kind: Kind,
        read: impl FnOnce(&mut Self) -> Result<Write, Error>,
    ) -> Result<Command, Error> {
        self.one(|it| Ok(Action::Write(kind, Box::new(read(it)?))))
    }

    pub(super) fn fields(&mut self, replaces: bool, says_ok: bool) -> Result<Write, Error> {
        Ok(Write::Put { entries: self.pairs()?, replaces, says_ok })
    }

    pub(super) fn members(&mut self) -> Result<Write, Error> {
        let entries = self.texts().into_iter().map(|name| (name, Bytes::new())).collect();
        Ok(Write::Put { entries, replaces: false, says_ok: false })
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
        self.cursor()?;
        let mut pattern = Pattern::ANY;
        while let Some(option) = self.option() {
            match &*option {
                "MATCH" => pattern = Pattern::new(self.text()?, MAX_PATTERN_BYTES)?,
                "COUNT" if self.number()? > 0 => {}
                "NOVALUES" if self.name() == "hscan" => shown = Shown::Name,
                _ => return Err(SYNTAX),
            }
        }
        Ok(Read::Scan(pattern, shown))
    }

    pub(super) fn rank(&mut self, is_reversed: bool) -> Result<Read, Error> {
        Ok(Read::Rank { name: self.text()?, is_reversed, with_score: self.flag("WITHSCORE") })
    }

    fn score(&mut self) -> Result<f64, Error> {
        // Adding 0 turns -0 into 0.
        Ok(float(&self.text()?).ok_or(NOT_A_FLOAT)? + 0.0)
    }

    /// `ZADD`, or `ZINCRBY` if it increments.
    pub(super) fn scores(&mut self, increments: bool) -> Result<Write, Error> {
        let (mut scoring, mut greater, mut less) =
            (Scoring { increments, ..Scoring::default() }, false, false);
        while let Some(option) = ["NX", "XX", "GT", "LT", "CH", "INCR"].into_iter().find(|it| self.flag(it)) {
            *match option {
                "NX" => &mut scoring.only_new,
                "XX" => &mut scoring.only_existing,
                "GT" => &mut greater,
                "LT" => &mut less,
                "CH" => &mut scoring.counts_changed,
                _ => &mut scoring.increments,
            } = true;
        }
        if self.is_empty() || self.len() % 2 == 1 {
            return Err(SYNTAX);
        }
        if scoring.only_new && scoring.only_existing {
            return Err(Error::fixed(Code::Err, "XX and NX options at the same time are not compatible"));
        }
        if (greater && less) || (scoring.only_new && (greater || less)) {
            return Err(Error::fixed(
                Code::Err,
                "GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if scoring.increments && self.len() > 2 {
            return Err(Error::fixed(Code::Err, "INCR option supports a single increment-element pair"));
        }
        scoring.only_if = greater.then_some(Ordering::Greater).or(less.then_some(Ordering::Less));
        let mut scores = Vec::new();
        while !self.is_empty() {
            let score = self.score()?;
            scores.push((self.text()?, score));
        }
        Ok(Write::Score(scores, scoring))
    }

    /// A range without options.
    pub(super) fn between(&mut self, limits: Limits) -> Result<Range, Error> {
        limits.read(&self.text()?, &self.text()?).map(Range::of)
    }

    /// A range with options. The older commands have its limits and its direction in their names.
    pub(super) fn range(&mut self, named: Option<(Limits, bool)>) -> Result<(Range, Shown), Error> {
        let (first, last) = (self.text()?, self.text()?);
        let (mut limits, mut is_reversed) = named.unzip();
        let (mut shown, mut offset, mut count) = (Shown::Name, 0, -1);
        while let Some(option) = self.option() {
            match &*option {
                "WITHSCORES" => shown = Shown::NameAndScore,
                "LIMIT" if self.len() >= 2 => (offset, count) = (self.number()?, self.number()?),
                "REV" if is_reversed.is_none() => is_reversed = Some(true),
                "BYSCORE" if limits.is_none() => limits = Some(Limits::Scores),
                "BYLEX" if limits.is_none() => limits = Some(Limits::Names),
                _ => return Err(SYNTAX),
            }
        }
        let (limits, is_reversed) = (limits.unwrap_or(Limits::Ranks), is_reversed.unwrap_or(false));
        if limits == Limits::Ranks && count != -1 {
            return Err(Error::fixed(
                Code::Err,
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if limits == Limits::Names && shown != Shown::Name {
            return Err(Error::fixed(
                Code::Err,
                "syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        // A negative offset leaves out all entries, and a negative count takes all.
        let [offset, count] = [offset, count].map(|number| usize::try_from(number).unwrap_or(usize::MAX));
        let (by, offset) = match limits {
            Limits::Ranks => (limits.read(&first, &last)?, 0),
            _ if is_reversed => (limits.read(&last, &first)?, offset),
            _ => (limits.read(&first, &last)?, offset),
        };
        Ok((Range { by, is_reversed, limit: (offset, count) }, shown))
    }

    pub(super) fn read_range(&mut self, named: Option<(Limits, bool)>) -> Result<Command, Error> {
        self.reads(Kind::SortedSet, |it| it.range(named).map(|(range, shown)| Read::Range(range, shown)))
    }

    pub(super) fn store_range(&mut self) -> Result<Across, Error> {
        let (to, from) = (self.key()?, self.key()?);
        let (range, Shown::Name) = self.range(None)? else { return Err(SYNTAX) };
        Ok(Across::StoreRange { from, to, range })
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

impl Limits {
    fn read(self, low: &Bytes, high: &Bytes) -> Result<By, Error> {
        let score = |text: &[u8]| {
            let bound = match text {
                [b'(', number @ ..] => float(number).map(Bound::Excluded),
                number => float(number).map(Bound::Included),
            };
            bound.ok_or(Error::fixed(Code::Err, "min or max is not a float"))
        };
        let name = |text: &Bytes| match &text[..] {
            b"-" | b"+" => Ok(Bound::Unbounded),
            [b'(', ..] => Ok(Bound::Excluded(text.slice(1..))),
            [b'[', ..] => Ok(Bound::Included(text.slice(1..))),
            _ => Err(Error::fixed(Code::Err, "min or max not valid string range item")),
        };
        Ok(match self {
            Limits::Ranks => By::Rank(integer(low)?, integer(high)?),
            Limits::Scores => By::Score(score(low)?, score(high)?),
            Limits::Names => By::Name(Some((name(low)?, name(high)?)).filter(|_| low != "+" && high != "-")),
        })
    }
}
