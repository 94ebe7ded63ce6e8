//! Commands that change one structure.

use super::{By, Indexed, Plan, Range, Shown, Splice, Texts, sample};
use crate::error::{Code, Error};
use crate::number::{OVERFLOW, Random, decimal_sum, float, integer, score_text};
use crate::reply::Reply;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use thrifty_core::record::structure::Entry;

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

    /// Returns the reply, and the changes to make, if any.
    pub(crate) fn plan(&self, old: &Indexed, random: &mut Random) -> Result<(Reply, Option<Plan>), Error> {
        let texts = &Texts::of(old.stored());
        let entry = |at: &usize| old.entry(*at);
        let value = |name: &Bytes| old.position(name).map_or(&b"0"[..], |at| old.entry(at).value);
        let counted = |removed: Vec<usize>| (Reply::count(removed.len()), removed);
        let (reply, removed) = match self {
            Write::Put { entries, replaces, says_ok } => {
                let new = put(old, entries, *replaces)?;
                let added = new.as_ref().map_or(0, |new| new.entries - old.len());
                return Ok((if *says_ok { Reply::OK } else { Reply::count(added) }, new));
            }
            Write::Increment(name, by) => {
                let before = integer(value(name))
                    .map_err(|_not_one| Error::fixed(Code::Err, "hash value is not an integer"))?;
                let sum = before.checked_add(*by).ok_or(OVERFLOW)?;
                return Ok((Reply::Integer(sum), put(old, &[(name.clone(), sum.to_string().into())], true)?));
            }
            Write::IncrementDecimal(name, by) => {
                float(value(name)).ok_or(Error::fixed(Code::Err, "hash value is not a float"))?;
                let sum = decimal_sum(value(name), by)?;
                return Ok((Reply::Text(sum.clone()), put(old, &[(name.clone(), sum)], true)?));
            }
            Write::Score(scores, scoring) => return scoring.plan(old, scores),
            Write::Remove(names) => counted(old.positions(names).into_values().collect()),
            Write::RemoveRange(range) => counted(range.select(old).collect()),
            Write::PopRandom(count) => {
                let chosen: Vec<_> = sample(old.len(), count.unwrap_or(1), random).collect();
                let reply = match count {
                    None => chosen.first().map_or(Reply::Null, |at| texts.reply(entry(at).name)),
                    Some(_) => Shown::Member.all(chosen.iter().map(entry), texts),
                };
                (reply, chosen)
            }
            Write::Pop { count, highest } => {
                let range =
                    Range { by: By::Rank(0, -1), is_reversed: *highest, limit: (0, count.unwrap_or(1)) };
                let chosen: Vec<_> = range.select(old).collect();
                let reply = match (Shown::NameAndScore.all(chosen.iter().map(entry), texts), count) {
                    (Reply::Pairs(one), None) => {
                        Reply::List(one.into_iter().flat_map(<[_; 2]>::from).collect())
                    }
                    (pairs, _) => pairs,
                };
                (reply, chosen)
            }
        };
        let plan = (!removed.is_empty()).then(|| old.plan(removed.into_iter().map(Splice::Remove)));
        Ok((reply, plan.transpose()?))
    }
}

impl Scoring {
    fn plan(self, old: &Indexed, scores: &[(Bytes, f64)]) -> Result<(Reply, Option<Plan>), Error> {
        let mut puts = Puts::new(old, scores.iter().map(|(name, _)| name));
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (name, score) in scores {
            let score = match puts.get(name) {
                None if !self.only_existing => {
                    added += 1;
                    *score
                }
                Some(Entry { score: before, .. }) if !self.only_new => {
                    let new = if self.increments { before + score } else { *score };
                    let order = new
                        .partial_cmp(&before)
                        .ok_or(Error::fixed(Code::Err, "resulting score is not a number (NaN)"))?;
                    if self.only_if.is_some_and(|wanted| wanted != order) {
                        continue;
                    }
                    changed += usize::from(order.is_ne());
                    new
                }
                _ => continue,
            };
            puts.put(Entry { score, ..Entry::named(name) });
            last = Some(score);
        }
        let reply = match self.increments {
            true => last.map_or(Reply::Null, |score| Reply::Score(score_text(score))),
            false => Reply::count(if self.counts_changed { added + changed } else { added }),
        };
        Ok((reply, (added + changed > 0).then(|| puts.plan()).transpose()?))
    }
}

fn put(old: &Indexed, entries: &[(Bytes, Bytes)], replaces: bool) -> Result<Option<Plan>, Error> {
    let mut puts = Puts::new(old, entries.iter().map(|(name, _)| name));
    for (name, value) in entries {
        if replaces || puts.get(name).is_none() {
            puts.put(Entry { value, ..Entry::named(name) });
        }
    }
    (!puts.new.is_empty()).then(|| puts.plan()).transpose()
}

/// The entries that one command adds or replaces. It may name one several times.
struct Puts<'a> {
    old: &'a Indexed,
    in_old: BTreeMap<&'a [u8], usize>,
    /// In the order of the command, which a hash keeps.
    new: Vec<Entry<'a>>,
    in_new: BTreeMap<&'a [u8], usize>,
}

impl<'a> Puts<'a> {
    fn new(old: &'a Indexed, names: impl Iterator<Item = &'a Bytes>) -> Self {
        Puts { old, in_old: old.positions(names), new: Vec::new(), in_new: BTreeMap::new() }
    }

    fn get(&self, name: &[u8]) -> Option<Entry<'a>> {
        let old = || self.in_old.get(name).map(|at| self.old.entry(*at));
        self.in_new.get(name).map(|at| self.new[*at]).or_else(old)
    }

    fn put(&mut self, entry: Entry<'a>) {
        let at = *self.in_new.entry(entry.name).or_insert(self.new.len());
        match self.new.get_mut(at) {
            Some(earlier) => *earlier = entry,
            None => self.new.push(entry),
        }
    }

    fn plan(self) -> Result<Plan, Error> {
        let splice = |new: Entry<'a>| {
            self.in_old.get(new.name).map_or(Splice::Add(new), |at| Splice::Replace(*at, new))
        };
        self.old.plan(self.new.into_iter().map(splice))
    }
}
