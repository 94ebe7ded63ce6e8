//! Commands that change one structure.

use super::{By, Range, Shown, Texts, positions, sample};
use crate::record::structure::{Entry, Structure};
use crate::redis::number::{OVERFLOW, Random, decimal_sum, float, integer, score_text};
use crate::redis::reply::Reply;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeSet, btree_map};

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub enum Write {
    /// Adds names with values, which are empty in a set. It replies with the number of new entries, or with `OK`.
    Put {
        entries: Vec<(Bytes, Bytes)>,
        replaces: bool,
        says_ok: bool,
    },
    /// Adds to the value of a field.
    Increment(Bytes, i64),
    IncrementDecimal(Bytes, Bytes),
    Score(Vec<(Bytes, f64)>, Scoring),
    Remove(Vec<Bytes>),
    RemoveRange(Range),
    /// Removes one random member, or so many, and returns them.
    PopRandom(Option<usize>),
    /// The same for those with the lowest scores, or the highest.
    Pop {
        count: Option<usize>,
        highest: bool,
    },
}

/// The options of `ZADD`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scoring {
    /// `NX`.
    pub only_new: bool,
    /// `XX`.
    pub only_existing: bool,
    /// How a new score must compare with the old one.
    pub only_if: Option<Ordering>,
    /// Whether the reply also counts the members whose score has changed.
    pub counts_changed: bool,
    /// Whether the score is added to the old one. The reply is then the sum.
    pub increments: bool,
}

impl Write {
    /// Whether its reply may be as large as a value.
    pub fn returns_value(&self) -> bool {
        matches!(self, Write::PopRandom(_) | Write::Pop { .. })
    }

    /// Returns the reply, and whether the structure has changed. The value of an incremented field is kept in `sum`.
    pub(super) fn apply<'a>(
        &'a self,
        Structure { entries, .. }: &mut Structure<'a>,
        sum: &'a mut Bytes,
        texts: Texts<'_>,
        random: &mut Random,
    ) -> Result<(Reply, bool), String> {
        let before = entries.len();
        let value = |name: &Bytes| entries.iter().find(|it| it.name == name).map_or(&b"0"[..], |it| it.value);
        let reply = match self {
            Write::Put { entries: new, replaces, says_ok } => {
                put(entries, new.iter().map(|(name, value)| (name, value)), *replaces);
                let added = entries.len() - before;
                return Ok((if *says_ok { Reply::OK } else { Reply::count(added) }, *replaces || added > 0));
            }
            Write::Increment(name, by) => {
                let old = integer(value(name)).map_err(|_not_one| "ERR hash value is not an integer")?;
                let new = old.checked_add(*by).ok_or(OVERFLOW)?;
                *sum = new.to_string().into();
                put(entries, [(name, &*sum)].into_iter(), true);
                return Ok((Reply::Integer(new), true));
            }
            Write::IncrementDecimal(name, by) => {
                float(value(name)).ok_or("ERR hash value is not a float")?;
                *sum = decimal_sum(value(name), by)?;
                let reply = Reply::Text(sum.clone());
                put(entries, [(name, &*sum)].into_iter(), true);
                return Ok((reply, true));
            }
            Write::Score(scores, scoring) => return scoring.apply(entries, scores),
            Write::Remove(names) => Reply::count(remove(entries, names.iter().map(|name| &name[..]))),
            Write::RemoveRange(range) => {
                let chosen = range.select(entries);
                Reply::count(remove(entries, chosen.iter().map(|entry| entry.name)))
            }
            Write::PopRandom(count) => {
                let chosen = sample(entries, count.unwrap_or(1), random);
                remove(entries, chosen.iter().map(|entry| entry.name));
                match count {
                    None => chosen.first().map_or(Reply::Null, |entry| texts.reply(entry.name)),
                    Some(_) => Shown::Member.all(&chosen, texts),
                }
            }
            Write::Pop { count, highest } => {
                let range =
                    Range { by: By::Rank(0, -1), is_reversed: *highest, limit: (0, count.unwrap_or(1)) };
                let chosen = range.select(entries);
                remove(entries, chosen.iter().map(|entry| entry.name));
                match (Shown::NameAndScore.all(&chosen, texts), count) {
                    (Reply::Pairs(one), None) => {
                        Reply::List(one.into_iter().flat_map(<[_; 2]>::from).collect())
                    }
                    (pairs, _) => pairs,
                }
            }
        };
        Ok((reply, entries.len() < before))
    }
}

impl Scoring {
    fn apply<'a>(
        self,
        entries: &mut Vec<Entry<'a>>,
        scores: &'a [(Bytes, f64)],
    ) -> Result<(Reply, bool), String> {
        let mut found = positions(entries, scores.iter().map(|(name, _)| name));
        let (before, mut changed, mut last) = (entries.len(), 0, None);
        for (name, score) in scores {
            match found.entry(name) {
                btree_map::Entry::Vacant(place) if !self.only_existing => {
                    place.insert(entries.len());
                    entries.push(Entry { score: *score, ..Entry::named(name) });
                    last = Some(*score);
                }
                btree_map::Entry::Occupied(at) if !self.only_new => {
                    let old = &mut entries[*at.get()].score;
                    let new = if self.increments { *old + score } else { *score };
                    let order = new.partial_cmp(old).ok_or("ERR resulting score is not a number (NaN)")?;
                    if self.only_if.is_none_or(|wanted| wanted == order) {
                        changed += usize::from(order.is_ne());
                        (*old, last) = (new, Some(new));
                    }
                }
                _ => {}
            }
        }
        let added = entries.len() - before;
        let reply = match self.increments {
            true => last.map_or(Reply::Null, |score| Reply::Score(score_text(score))),
            false => Reply::count(if self.counts_changed { added + changed } else { added }),
        };
        Ok((reply, added + changed > 0))
    }
}

fn put<'a>(
    entries: &mut Vec<Entry<'a>>,
    new: impl Iterator<Item = (&'a Bytes, &'a Bytes)> + Clone,
    replaces: bool,
) {
    let mut found = positions(entries, new.clone().map(|(name, _)| name));
    for (name, value) in new {
        let at = *found.entry(name).or_insert(entries.len());
        match entries.get_mut(at) {
            None => entries.push(Entry { value, ..Entry::named(name) }),
            Some(entry) if replaces => entry.value = value,
            Some(_) => {}
        }
    }
}

/// Returns how many entries were removed.
fn remove<'n>(entries: &mut Vec<Entry<'_>>, names: impl Iterator<Item = &'n [u8]>) -> usize {
    let (names, before): (BTreeSet<_>, _) = (names.collect(), entries.len());
    entries.retain(|entry| !names.contains(entry.name));
    before - entries.len()
}
