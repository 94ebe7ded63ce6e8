//! Commands that read one structure.

use super::{Indexed, MAX_REPLY_BYTES, REPLY_TOO_LARGE, Range, Texts, sample};
use crate::error::Error;
use crate::number::{Random, score_text};
use crate::pattern::Pattern;
use crate::reply::Reply;
use bytes::Bytes;
use thrifty_core::record::structure::Entry;

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub enum Read {
    /// The number of entries.
    Count,
    /// The entry with this name.
    One(Bytes, Shown),
    Some(Vec<Bytes>, Shown),
    All(Shown),
    /// `SSCAN` and its relatives. They return all that matches at once, as Redis does for small structures.
    Scan(Pattern, Shown),
    /// One random entry, or so many. If the number is negative, an entry may come several times.
    Random(Option<i64>, Shown),
    Range(Range, Shown),
    CountRange(Range),
    Rank {
        name: Bytes,
        is_reversed: bool,
        with_score: bool,
    },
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
    pub(super) fn one(self, entry: Option<Entry<'_>>, texts: &Texts) -> Reply {
        match (self, entry) {
            (Shown::Presence, _) => Reply::Integer(entry.is_some().into()),
            (Shown::Length, _) => Reply::count(entry.map_or(0, |entry| entry.value.len())),
            (_, None) => Reply::Null,
            (Shown::Name | Shown::Member, Some(entry)) => texts.reply(entry.name),
            (Shown::Value | Shown::NameAndValue, Some(entry)) => texts.reply(entry.value),
            (Shown::Score | Shown::NameAndScore, Some(entry)) => Reply::Score(score_text(entry.score)),
        }
    }

    pub(super) fn all<'a>(self, entries: impl Iterator<Item = Entry<'a>>, texts: &Texts) -> Reply {
        let one = |entry| self.one(Some(entry), texts);
        match self {
            Shown::NameAndValue | Shown::NameAndScore => {
                Reply::Pairs(entries.map(|entry| (texts.reply(entry.name), one(entry))).collect())
            }
            Shown::Member => Reply::Set(entries.map(one).collect()),
            _ => Reply::List(entries.map(one).collect()),
        }
    }
}

impl Read {
    /// Whether its reply may be as large as a value.
    pub fn returns_value(&self) -> bool {
        let is_small = matches!(self, Read::One(_, shown) if *shown != Shown::Value);
        !is_small && !matches!(self, Read::Count | Read::CountRange(_) | Read::Rank { .. })
    }

    /// See [`Action::work`](crate::action::Action::work).
    pub(crate) fn work(&self, value_bytes: usize) -> usize {
        // One entry may be as large as the value.
        let repeated = |times: usize| times.saturating_mul(value_bytes).min(MAX_REPLY_BYTES);
        match self {
            Read::Some(names, Shown::Value) => repeated(names.len()),
            Read::Some(names, _) => value_bytes + names.len() * size_of::<Reply>(),
            Read::Random(Some(count @ ..0), _) => repeated(wanted(*count)),
            Read::Scan(pattern, _) => pattern.work(value_bytes),
            _ => value_bytes,
        }
    }

    pub(crate) fn reply(&self, structure: &Indexed, random: &mut Random) -> Result<Reply, Error> {
        let reply = self.reply_of_any_size(structure, random)?;
        if reply.bytes() > MAX_REPLY_BYTES { Err(REPLY_TOO_LARGE) } else { Ok(reply) }
    }

    fn reply_of_any_size(&self, structure: &Indexed, random: &mut Random) -> Result<Reply, Error> {
        let texts = &Texts::of(structure.stored());
        let (entries, entry) = (structure.len(), |at| structure.entry(at));
        Ok(match self {
            Read::Count => Reply::count(entries),
            Read::One(name, shown) => shown.one(structure.position(name).map(entry), texts),
            Read::Some(names, shown) => {
                let found = structure.positions(names);
                let one = |name: &Bytes| shown.one(found.get(&name[..]).copied().map(entry), texts);
                Reply::List(names.iter().map(one).collect())
            }
            Read::All(shown) => match shown.all(structure.entries(), texts) {
                Reply::Pairs(fields) => Reply::Map(fields),
                all => all,
            },
            Read::Scan(pattern, shown) => {
                let matching = structure.entries().filter(|it| pattern.matches(it.name));
                Reply::List(vec![Reply::text("0"), shown.all(matching, texts).in_version_two()])
            }
            Read::Random(None, shown) => shown.one(sample(entries, 1, random).next().map(entry), texts),
            Read::Random(Some(count), shown) if *count >= 0 || entries == 0 => {
                shown.all(sample(entries, wanted(*count), random).map(entry), texts)
            }
            Read::Random(Some(count), _) if wanted(*count) > MAX_REPLY_BYTES / size_of::<Reply>() => {
                return Err(REPLY_TOO_LARGE);
            }
            Read::Random(Some(count), shown) => {
                shown.all((0..wanted(*count)).map(|_| entry(random.below(entries))), texts)
            }
            Read::Range(range, shown) => shown.all(range.select(structure).map(entry), texts),
            Read::CountRange(range) => Reply::count(range.select(structure).count()),
            Read::Rank { name, is_reversed, with_score } => {
                let Some(at) = structure.position(name) else {
                    return Ok(if *with_score { Reply::NullList } else { Reply::Null });
                };
                let rank = Reply::count(if *is_reversed { entries - 1 - at } else { at });
                let score = || Shown::Score.one(Some(entry(at)), texts);
                if *with_score { Reply::List(vec![rank, score()]) } else { rank }
            }
        })
    }
}

/// How many [random](Read::Random) entries a command asks for.
fn wanted(count: i64) -> usize {
    usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)
}
