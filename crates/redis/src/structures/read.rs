//! Commands that read one structure.

use super::members::MAX_REPLY_MEMBERS;
use super::{ListRead, MAX_REPLY_BYTES, Members, Range, StreamRead, reply_too_large, sample, tree_work};
use crate::error::Error;
use crate::number::{Random, score_text};
use crate::pattern::Pattern;
use crate::reply::Reply;
use bytes::Bytes;
use std::ops::RangeInclusive;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::Member;

/// The members that a step of a scan looks at, whatever its client asks for. Each step costs a read of the root.
const SCAN_MEMBERS: RangeInclusive<usize> = 128..=20_000;

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub enum Read {
    /// The number of entries.
    Count,
    /// The entry with this name.
    One(Bytes, Shown),
    Some(Vec<Bytes>, Shown),
    All(Shown),
    /// `SSCAN` and its relatives.
    Scan {
        cursor: u64,
        count: usize,
        pattern: Pattern,
        shown: Shown,
    },
    /// One random entry, or so many. If the number is negative, an entry may come several times.
    Random(Option<i64>, Shown),
    Range(Range, Shown),
    CountRange(Range),
    Rank {
        name: Bytes,
        is_reversed: bool,
        with_score: bool,
    },
    List(ListRead),
    Stream(StreamRead),
}

/// What a reply shows of each entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shown {
    /// Whether there is one.
    Presence,
    Name,
    /// The name, as a part of a set.
    Member,
    Value,
    /// The length of the value.
    Length,
    Score,
    NameAndValue,
    NameAndScore,
}

impl Shown {
    /// For an entry that may be missing. Of a pair, this is the second half.
    pub(super) fn one(self, member: Option<Member>) -> Reply {
        match (self, member) {
            (Shown::Presence, member) => Reply::Integer(member.is_some().into()),
            (Shown::Length, member) => Reply::count(member.map_or(0, |member| member.value.len())),
            (_, None) => Reply::Null,
            (Shown::Name | Shown::Member, Some(member)) => Reply::Text(member.name),
            (Shown::Value | Shown::NameAndValue, Some(member)) => Reply::Text(member.value),
            (Shown::Score | Shown::NameAndScore, Some(member)) => Reply::Score(score_text(member.score)),
        }
    }

    pub(super) fn all(self, members: impl IntoIterator<Item = Member>) -> Reply {
        let (members, one) = (members.into_iter(), |member| self.one(Some(member)));
        match self {
            Shown::NameAndValue | Shown::NameAndScore => Reply::Pairs(
                members.map(|mut it| (Reply::Text(std::mem::take(&mut it.name)), one(it))).collect(),
            ),
            Shown::Member => Reply::Set(members.map(one).collect()),
            _ => Reply::List(members.map(one).collect()),
        }
    }
}

impl Read {
    /// Whether its reply may be as large as a value.
    pub fn returns_value(&self) -> bool {
        let is_small = matches!(self, Read::One(_, shown) if *shown != Shown::Value);
        !is_small
            && !matches!(
                self,
                Read::Count | Read::CountRange(_) | Read::Rank { .. } | Read::Stream(StreamRead::Length)
            )
    }

    /// See [`Action::work`](crate::action::Action::work).
    pub(crate) fn work(&self, value_bytes: usize) -> usize {
        // One entry may be as large as the value.
        let repeated = |times: usize| times.saturating_mul(value_bytes).min(MAX_REPLY_BYTES);
        match self {
            Read::Some(names, Shown::Value) => repeated(names.len()),
            Read::Some(names, _) => value_bytes + names.len() * size_of::<Reply>(),
            Read::Random(Some(count @ ..0), _) => repeated(wanted(*count)),
            Read::Scan { pattern, .. } => pattern.work(value_bytes),
            _ => value_bytes,
        }
    }

    /// The same for a tree of this size.
    pub(crate) fn tree_work(&self, bytes: usize) -> usize {
        let members = match self {
            Read::Count | Read::One(..) | Read::Rank { .. } | Read::Random(None, _) => Some(1),
            Read::CountRange(Range { by: super::By::Score(..), .. }) => Some(2),
            Read::Some(names, _) => Some(names.len()),
            Read::Random(Some(count), _) => Some(wanted(*count).saturating_mul(16)),
            Read::Range(range, _) => range.most(),
            Read::List(read) => read.most(),
            Read::Stream(read) => read.most(),
            Read::All(_) | Read::CountRange(_) => None,
            Read::Scan { pattern, .. } => return tree_work(None, pattern.work(bytes.min(MAX_VALUE_BYTES))),
        };
        tree_work(members, bytes)
    }

    pub(crate) fn reply(&self, members: &mut Members<'_>, random: &mut Random) -> Result<Reply, Error> {
        let reply = self.reply_of_any_size(members, random)?;
        if reply.bytes() > MAX_REPLY_BYTES { Err(reply_too_large(members.kind())) } else { Ok(reply) }
    }

    fn reply_of_any_size(&self, members: &mut Members<'_>, random: &mut Random) -> Result<Reply, Error> {
        let len = members.len();
        Ok(match self {
            Read::Count => Reply::count(len),
            Read::List(read) => read.reply(members)?,
            Read::Stream(read) => read.reply(members)?,
            Read::One(name, shown) => shown.one(members.find(name)?),
            Read::Some(names, Shown::Value) => Reply::List(
                members.find_each(names)?.into_iter().map(|found| Shown::Value.one(found)).collect(),
            ),
            Read::Some(names, shown) => {
                let found = members.find_all(names)?;
                Reply::List(names.iter().map(|name| shown.one(found.get(&name[..]).cloned())).collect())
            }
            Read::All(shown) => match shown.all(members.all()?) {
                Reply::Pairs(fields) => Reply::Map(fields),
                all => all,
            },
            Read::Scan { cursor, count, pattern, shown } => {
                let count = *count.clamp(SCAN_MEMBERS.start(), SCAN_MEMBERS.end());
                let (found, next) = members.scan(*cursor, count)?;
                let matching = found.into_iter().filter(|it| pattern.matches(&it.name));
                Reply::List(vec![Reply::text(next.to_string()), shown.all(matching).in_version_two()])
            }
            Read::Random(None, shown) => shown.one(members.pick(&sample(members, 1, random)?)?.pop()),
            Read::Random(Some(count), shown) if *count >= 0 || len == 0 => {
                shown.all(members.pick(&sample(members, wanted(*count), random)?)?)
            }
            Read::Random(Some(count), _) if wanted(*count) > MAX_REPLY_MEMBERS => {
                return Err(reply_too_large(members.kind()));
            }
            Read::Random(Some(count), shown) => {
                shown.all(members.pick(&Vec::from_iter((0..wanted(*count)).map(|_| random.below(len))))?)
            }
            Read::Range(range, shown) => shown.all(range.select(members)?),
            Read::CountRange(range) => Reply::count(range.count(members)?),
            Read::Rank { name, is_reversed, with_score } => {
                let Some(member) = members.find(name)? else {
                    return Ok(if *with_score { Reply::NullList } else { Reply::Null });
                };
                let at = members.rank(member.score, name)?;
                let rank = Reply::count(if *is_reversed { len - 1 - at } else { at });
                if *with_score { Reply::List(vec![rank, Shown::Score.one(Some(member))]) } else { rank }
            }
        })
    }
}

/// How many [random](Read::Random) entries a command asks for.
fn wanted(count: i64) -> usize {
    usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)
}
