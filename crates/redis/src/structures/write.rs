//! Commands that change one structure.

use super::removal::{MAX_REMOVED, removals, remove_at, remove_read, too_many_removed};
use super::{By, Changes, ListWrite, Members, Range, Shown, StreamWrite, sample, tree_work};
use crate::error::{Code, Error};
use crate::number::{OVERFLOW, Random, decimal_sum, float, integer, score_text};
use crate::reply::Reply;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use thrifty_core::record::structure::{Kind, Member};
use thrifty_core::tree::Replacement;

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
    List(ListWrite),
    Stream(StreamWrite),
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

    /// Its [work](crate::action::Action::work) for a tree of this size.
    pub(crate) fn tree_work(&self, bytes: usize) -> usize {
        let members = match self {
            Write::Put { entries, .. } => Some(entries.len()),
            Write::Score(scores, _) => Some(scores.len()),
            Write::Remove(names) => Some(names.len()),
            Write::Increment(..) | Write::IncrementDecimal(..) => Some(1),
            Write::PopRandom(count) | Write::Pop { count, .. } => Some(count.unwrap_or(1)),
            Write::RemoveRange(range) => range.most(),
            Write::List(write) => write.most(),
            Write::Stream(write) => write.most(),
        };
        tree_work(members, bytes)
    }

    /// Returns the reply, and the changes to make, if any.
    pub(crate) fn plan(
        &self,
        old: &mut Members<'_>,
        random: &mut Random,
        now_ms: u64,
    ) -> Result<Planned, Error> {
        let len = old.len();
        let counted = |removed: Vec<Member>| (Reply::count(removed.len()), removed);
        let (reply, removed) = match self {
            Write::Put { entries, replaces, says_ok } => {
                let mut puts = Puts::new(old, entries.iter().map(|(name, _)| name))?;
                for (name, value) in entries {
                    if *replaces || puts.get(name).is_none() {
                        puts.put(name, Member { value: value.clone(), ..Member::named(name.clone()) });
                    }
                }
                let added = puts.new.iter().filter(|it| it.old.is_none()).count();
                return Ok((if *says_ok { Reply::OK } else { Reply::count(added) }, puts.changes()));
            }
            Write::Increment(name, by) => {
                return change_field(old, name, |value| {
                    let before = integer(value)
                        .map_err(|_not_one| Error::fixed(Code::Err, "hash value is not an integer"))?;
                    let sum = before.checked_add(*by).ok_or(OVERFLOW)?;
                    Ok((Reply::Integer(sum), sum.to_string().into()))
                });
            }
            Write::IncrementDecimal(name, by) => {
                return change_field(old, name, |value| {
                    float(value).ok_or(Error::fixed(Code::Err, "hash value is not a float"))?;
                    decimal_sum(value, by).map(|sum| (Reply::Text(sum.clone()), sum))
                });
            }
            Write::List(write) => return write.plan(old),
            Write::Stream(write) => return write.plan(old, now_ms),
            Write::Score(scores, scoring) => return scoring.plan(old, scores),
            Write::Remove(names) => counted(old.find_all(names)?.into_values().collect()),
            Write::RemoveRange(range) => match range.ranks(old)? {
                Some(ranks) => return Ok((Reply::count(ranks.len()), remove_at(old, [ranks])?)),
                None => match range.select(old)? {
                    chosen if chosen.len() > MAX_REMOVED => return Err(too_many_removed(Kind::SortedSet)),
                    chosen => counted(chosen),
                },
            },
            Write::PopRandom(Some(count)) if *count >= len && len > MAX_REMOVED => {
                return Ok((Shown::Member.all(old.all()?), Some(Changes::Only(Vec::new()))));
            }
            Write::PopRandom(Some(count)) if *count > MAX_REMOVED && len > MAX_REMOVED => {
                return Err(too_many_removed(Kind::Set));
            }
            Write::PopRandom(count) => {
                let chosen = old.pick(&sample(old, count.unwrap_or(1), random)?)?;
                let reply = match count {
                    None => Shown::Member.one(chosen.first().cloned()),
                    Some(_) => Shown::Member.all(chosen.iter().cloned()),
                };
                (reply, chosen)
            }
            Write::Pop { count, highest } => {
                let range =
                    Range { by: By::Rank(0, -1), is_reversed: *highest, limit: (0, count.unwrap_or(1)) };
                let chosen = range.select(old)?;
                let reply = match (Shown::NameAndScore.all(chosen.iter().cloned()), count) {
                    (Reply::Pairs(one), None) => {
                        Reply::List(one.into_iter().flat_map(<[_; 2]>::from).collect())
                    }
                    (pairs, _) => pairs,
                };
                let ranks = if *highest { len - chosen.len()..len } else { 0..chosen.len() };
                return Ok((reply, remove_read(old, chosen, ranks)?));
            }
        };
        Ok((reply, removals(removed)))
    }
}

/// A reply, and the changes to make, if any.
pub(super) type Planned = (Reply, Option<Changes>);

/// Gives a field the value that `change` makes of its present one. A missing field has 0.
fn change_field(
    members: &mut Members<'_>,
    name: &Bytes,
    change: impl FnOnce(&[u8]) -> Result<(Reply, Bytes), Error>,
) -> Result<Planned, Error> {
    let old = members.find(name)?;
    let (reply, value) = change(old.as_ref().map_or(b"0", |old| &old.value))?;
    let new = Some(Member { value, ..Member::named(name.clone()) });
    Ok((reply, Some(Changes::Some(vec![Replacement { old, new }]))))
}

impl Scoring {
    fn plan(self, old: &mut Members<'_>, scores: &[(Bytes, f64)]) -> Result<Planned, Error> {
        let mut puts = Puts::new(old, scores.iter().map(|(name, _)| name))?;
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (name, score) in scores {
            let score = match puts.get(name) {
                None if !self.only_existing => {
                    added += 1;
                    *score
                }
                Some(&Member { score: before, .. }) if !self.only_new => {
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
            puts.put(name, Member { score, ..Member::named(name.clone()) });
            last = Some(score);
        }
        let reply = match self.increments {
            true => last.map_or(Reply::Null, |score| Reply::Score(score_text(score))),
            false => Reply::count(if self.counts_changed { added + changed } else { added }),
        };
        Ok((reply, puts.changes().filter(|_| added + changed > 0)))
    }
}

/// The members that one command adds or replaces. It may name one several times.
struct Puts<'a> {
    old: BTreeMap<&'a [u8], Member>,
    /// In the order of the command, which a small hash keeps.
    new: Vec<Replacement>,
    in_new: BTreeMap<&'a [u8], usize>,
}

impl<'a> Puts<'a> {
    fn new(members: &mut Members<'_>, names: impl Iterator<Item = &'a Bytes>) -> Result<Self, Error> {
        Ok(Puts { old: members.find_all(names)?, new: Vec::new(), in_new: BTreeMap::new() })
    }

    fn get(&self, name: &[u8]) -> Option<&Member> {
        self.in_new.get(name).and_then(|at| self.new[*at].new.as_ref()).or_else(|| self.old.get(name))
    }

    fn put(&mut self, name: &'a [u8], member: Member) {
        let at = *self.in_new.entry(name).or_insert(self.new.len());
        match self.new.get_mut(at) {
            Some(earlier) => earlier.new = Some(member),
            None => self.new.push(Replacement { old: self.old.remove(name), new: Some(member) }),
        }
    }

    fn changes(self) -> Option<Changes> {
        (!self.new.is_empty()).then_some(Changes::Some(self.new))
    }
}
