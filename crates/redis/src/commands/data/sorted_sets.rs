//! The commands for sorted sets.

use super::structures::{Then, timeout_first, timeout_last};
use crate::commands::{Arguments, Command, Keys, SYNTAX, Spec};
use crate::contents::{Across, Popped};
use crate::error::{Code, Error};
use crate::number::{NOT_A_FLOAT, float, integer};
use crate::pipeline::Stage;
use crate::structures::Operation::{Difference, Intersection, Union};
use crate::structures::{By, Range, Read, Scoring, Shown, Write};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::Bound;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::structure::Kind::SortedSet;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("bzmpop", -5, Stage::Release, |args| {
        args.timeout().and_then(|_| args.across(Arguments::pop_first))
    })
    .keys(Keys::Counted)
    .blocks(timeout_first),
    Spec::writes("bzpopmax", -3, Stage::Release, |args| args.pop_one(true))
        .keys(Keys::AllButLast)
        .blocks(timeout_last),
    Spec::writes("bzpopmin", -3, Stage::Release, |args| args.pop_one(false))
        .keys(Keys::AllButLast)
        .blocks(timeout_last),
    Spec::writes("zadd", -4, Stage::Count, |args| args.writes(SortedSet, |args| args.scores(false))),
    Spec::reads("zcard", 2, |args| args.reads(SortedSet, |_| Ok(Read::Count))),
    Spec::reads("zcount", 4, |args| {
        args.reads(SortedSet, |args| args.between(Limits::Scores).map(Read::CountRange))
    }),
    Spec::reads("zdiff", -3, |args| args.combine(SortedSet, Difference, Then::Reply)).keys(Keys::Counted),
    Spec::writes("zdiffstore", -4, Stage::Transaction, |args| {
        args.combine(SortedSet, Difference, Then::Store)
    })
    .keys(Keys::FirstAndCounted),
    Spec::writes("zincrby", 4, Stage::Count, |args| args.writes(SortedSet, |args| args.scores(true))),
    Spec::reads("zinter", -3, |args| args.combine(SortedSet, Intersection, Then::Reply)).keys(Keys::Counted),
    Spec::reads("zintercard", -3, |args| args.combine(SortedSet, Intersection, Then::Count))
        .keys(Keys::Counted),
    Spec::writes("zinterstore", -4, Stage::Transaction, |args| {
        args.combine(SortedSet, Intersection, Then::Store)
    })
    .keys(Keys::FirstAndCounted),
    Spec::reads("zlexcount", 4, |args| {
        args.reads(SortedSet, |args| args.between(Limits::Names).map(Read::CountRange))
    }),
    Spec::writes("zmpop", -4, Stage::Release, |args| args.across(Arguments::pop_first)).keys(Keys::Counted),
    Spec::reads("zmscore", -3, |args| {
        args.reads(SortedSet, |args| Ok(Read::Some(args.texts(), Shown::Score)))
    }),
    Spec::writes("zpopmax", -2, Stage::Release, |args| {
        args.writes(SortedSet, |args| Ok(Write::Pop { count: args.count()?, highest: true }))
    }),
    Spec::writes("zpopmin", -2, Stage::Release, |args| {
        args.writes(SortedSet, |args| Ok(Write::Pop { count: args.count()?, highest: false }))
    }),
    Spec::reads("zrandmember", -2, |args| {
        args.reads(SortedSet, |args| args.random(Some(("WITHSCORES", Shown::NameAndScore))))
    }),
    Spec::reads("zrange", -4, |args| args.read_range(None)),
    Spec::reads("zrangebylex", -4, |args| args.read_range(Some((Limits::Names, false)))),
    Spec::reads("zrangebyscore", -4, |args| args.read_range(Some((Limits::Scores, false)))),
    Spec::writes("zrangestore", -5, Stage::Transaction, |args| args.across(Arguments::store_range))
        .keys(Keys::FirstTwo),
    Spec::reads("zrank", -3, |args| args.reads(SortedSet, |args| args.rank(false))),
    Spec::writes("zrem", -3, Stage::Release, |args| {
        args.writes(SortedSet, |args| Ok(Write::Remove(args.texts())))
    }),
    Spec::writes("zremrangebylex", 4, Stage::Release, |args| {
        args.writes(SortedSet, |args| args.between(Limits::Names).map(Write::RemoveRange))
    }),
    Spec::writes("zremrangebyrank", 4, Stage::Release, |args| {
        args.writes(SortedSet, |args| args.between(Limits::Ranks).map(Write::RemoveRange))
    }),
    Spec::writes("zremrangebyscore", 4, Stage::Release, |args| {
        args.writes(SortedSet, |args| args.between(Limits::Scores).map(Write::RemoveRange))
    }),
    Spec::reads("zrevrange", -4, |args| args.read_range(Some((Limits::Ranks, true)))),
    Spec::reads("zrevrangebylex", -4, |args| args.read_range(Some((Limits::Names, true)))),
    Spec::reads("zrevrangebyscore", -4, |args| args.read_range(Some((Limits::Scores, true)))),
    Spec::reads("zrevrank", -3, |args| args.reads(SortedSet, |args| args.rank(true))),
    Spec::reads("zscan", -3, |args| args.reads(SortedSet, |args| args.scan(Shown::NameAndScore))),
    Spec::reads("zscore", 3, |args| args.reads(SortedSet, |args| Ok(Read::One(args.text()?, Shown::Score)))),
    Spec::reads("zunion", -3, |args| args.combine(SortedSet, Union, Then::Reply)).keys(Keys::Counted),
    Spec::writes("zunionstore", -4, Stage::Transaction, |args| args.combine(SortedSet, Union, Then::Store))
        .keys(Keys::FirstAndCounted),
];

/// What the limits of a range are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limits {
    Ranks,
    Scores,
    Names,
}

impl Arguments<'_> {
    fn rank(&mut self, is_reversed: bool) -> Result<Read, Error> {
        Ok(Read::Rank { name: self.text()?, is_reversed, with_score: self.flag("WITHSCORE") })
    }

    fn score(&mut self) -> Result<f64, Error> {
        // Adding 0 turns -0 into 0.
        Ok(float(&self.text()?).ok_or(NOT_A_FLOAT)? + 0.0)
    }

    /// `ZADD`, or `ZINCRBY` if it increments.
    fn scores(&mut self, increments: bool) -> Result<Write, Error> {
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
            scores.push((self.job()?, score));
        }
        Ok(Write::Score(scores, scoring))
    }

    /// A range without options.
    fn between(&mut self, limits: Limits) -> Result<Range, Error> {
        limits.read(&self.text()?, &self.text()?).map(Range::of)
    }

    /// A range with options. The older commands have its limits and its direction in their names.
    fn range(&mut self, named: Option<(Limits, bool)>) -> Result<(Range, Shown), Error> {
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

    fn read_range(&mut self, named: Option<(Limits, bool)>) -> Result<Command, Error> {
        self.reads(Kind::SortedSet, |args| args.range(named).map(|(range, shown)| Read::Range(range, shown)))
    }

    fn pop_first(&mut self) -> Result<Across, Error> {
        let keys = self.counted_keys()?;
        let highest = match self.option().as_deref() {
            Some("MIN") => false,
            Some("MAX") => true,
            _ => return Err(SYNTAX),
        };
        let pop = Write::Pop { count: Some(self.count_option()?), highest };
        Ok(Across::PopFirst { keys, kind: SortedSet, pop, shown: Popped::BesideKey })
    }

    fn pop_one(&mut self, highest: bool) -> Result<Command, Error> {
        let (keys, pop) = (self.keys_and_timeout()?, Write::Pop { count: None, highest });
        self.across(|_| Ok(Across::PopFirst { keys, kind: SortedSet, pop, shown: Popped::AfterKey }))
    }

    fn store_range(&mut self) -> Result<Across, Error> {
        let (to, from) = (self.key()?, self.key()?);
        let (range, Shown::Name) = self.range(None)? else { return Err(SYNTAX) };
        Ok(Across::StoreRange { from, to, range })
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
            Limits::Names => By::Name((low != "+" && high != "-").then_some((name(low)?, name(high)?))),
        })
    }
}
