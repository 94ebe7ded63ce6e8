//! Commands that read one structure.

use super::{MAX_REPLY_BYTES, REPLY_TOO_LARGE, Range, Texts, positions, sample};
use crate::record::structure::{Entry, Structure};
use crate::redis::number::{Random, score_text};
use crate::redis::pattern::Pattern;
use crate::redis::reply::Reply;
use bytes::Bytes;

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
    fn one(self, entry: Option<&Entry<'_>>, texts: Texts<'_>) -> Reply {
        match (self, entry) {
            (Shown::Presence, _) => Reply::Integer(entry.is_some().into()),
            (Shown::Length, _) => Reply::count(entry.map_or(0, |entry| entry.value.len())),
            (_, None) => Reply::Null,
            (Shown::Name | Shown::Member, Some(entry)) => texts.reply(entry.name),
            (Shown::Value | Shown::NameAndValue, Some(entry)) => texts.reply(entry.value),
            (Shown::Score | Shown::NameAndScore, Some(entry)) => Reply::Score(score_text(entry.score)),
        }
    }

    pub(super) fn all(self, entries: &[Entry<'_>], texts: Texts<'_>) -> Reply {
        let replies = entries.iter().map(|entry| self.one(Some(entry), texts));
        match self {
            Shown::NameAndValue | Shown::NameAndScore => {
                Reply::Pairs(entries.iter().map(|entry| texts.reply(entry.name)).zip(replies).collect())
            }
            Shown::Member => Reply::Set(replies.collect()),
            _ => Reply::List(replies.collect()),
        }
    }
}

impl Read {
    /// Whether its reply may be as large as a value.
    pub fn returns_value(&self) -> bool {
        let is_small = matches!(self, Read::One(_, shown) if *shown != Shown::Value);
        !is_small && !matches!(self, Read::Count | Read::CountRange(_) | Read::Rank { .. })
    }

    pub(super) fn reply(
        &self,
        Structure { entries, .. }: &Structure<'_>,
        texts: Texts<'_>,
        random: &mut Random,
    ) -> Result<Reply, String> {
        Ok(match self {
            Read::Count => Reply::count(entries.len()),
            Read::One(name, shown) => shown.one(entries.iter().find(|entry| entry.name == name), texts),
            Read::Some(names, shown) => {
                let found = positions(entries, names);
                let one = |name: &Bytes| shown.one(found.get(&name[..]).map(|at| &entries[*at]), texts);
                Reply::List(names.iter().map(one).collect())
            }
            Read::All(shown) => match shown.all(entries, texts) {
                Reply::Pairs(fields) => Reply::Map(fields),
                all => all,
            },
            Read::Scan(pattern, shown) => {
                let matching: Vec<_> =
                    entries.iter().copied().filter(|it| pattern.matches(it.name)).collect();
                Reply::List(vec![Reply::text("0"), shown.all(&matching, texts).in_version_two()])
            }
            Read::Random(None, shown) => shown.one(entries.get(random.below(entries.len())), texts),
            Read::Random(Some(count), shown) => {
                let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
                let chosen = match *count >= 0 || entries.is_empty() {
                    true => sample(entries, wanted, random),
                    false if wanted > MAX_REPLY_BYTES / size_of::<Reply>() => {
                        return Err(REPLY_TOO_LARGE.into());
                    }
                    false => (0..wanted).map(|_| entries[random.below(entries.len())]).collect(),
                };
                shown.all(&chosen, texts)
            }
            Read::Range(range, shown) => shown.all(&range.select(entries), texts),
            Read::CountRange(range) => Reply::count(range.select(entries).len()),
            Read::Rank { name, is_reversed, with_score } => {
                let Some(at) = entries.iter().position(|entry| entry.name == name) else {
                    return Ok(if *with_score { Reply::NullList } else { Reply::Null });
                };
                let rank = Reply::count(if *is_reversed { entries.len() - 1 - at } else { at });
                let score = || Shown::Score.one(Some(&entries[at]), texts);
                if *with_score { Reply::List(vec![rank, score()]) } else { rank }
            }
        })
    }
}
