//! Unions, intersections and differences of sets and sorted sets.
//!
//! A union reads all its sources. An intersection reads the smallest one, and a difference the first one. Both look up
//! those members in each source that is larger, so its size doesn't matter.

use super::members::MAX_REPLY_MEMBERS;
use super::{Form, MAX_REPLY_BYTES, Shown, all, reply_too_large};
use crate::action::Workspace;
use crate::error::{Code, Error, Unsupported};
use crate::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::record::structure::{Kind, Member, order};

/// The most bytes and members of all sources together: as much as a reply can hold. It limits the time for which a command
/// keeps its keys locked. A source in which it only looks up the members of another one counts as that one.
const MAX_SOURCE_BYTES: usize = MAX_REPLY_BYTES;
const MAX_SOURCE_MEMBERS: usize = MAX_REPLY_MEMBERS;

/// The memory of a member while it is combined: in its source, in the table of all, and in the result.
const MEMBER_BYTES: usize = 320;

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub struct Combination {
    /// The type of the result. The sources of a sorted set may also be sets.
    pub kind: Kind,
    pub operation: Operation,
    /// The keys, each with the factor for its scores.
    pub sources: Vec<(Bytes, f64)>,
    pub aggregate: Aggregate,
    pub output: Output,
}

/// Which members the result has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    Union,
    Intersection,
    /// Those of the first source that no other one has.
    Difference,
}

/// The score of a member that several sources have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aggregate {
    Sum,
    Min,
    Max,
}

/// What happens with the result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    Reply(Shown),
    /// The reply is its size, but at most this.
    Count(usize),
    /// It replaces what this key has.
    Store(Bytes),
}

impl Combination {
    /// About the memory that it needs, if its sources have so many members.
    pub(crate) fn scratch_bytes(&self, members_of: impl Fn(&[u8]) -> usize) -> usize {
        let mut counts = self.sources.iter().map(|(key, _)| members_of(key));
        let read = match self.operation {
            Operation::Union => counts.sum(),
            Operation::Intersection => counts.min().unwrap_or(0) * self.sources.len(),
            Operation::Difference => counts.next().unwrap_or(0) * self.sources.len(),
        };
        read.min(MAX_SOURCE_MEMBERS) * MEMBER_BYTES
    }

    /// The reply for sources with these records, and the structure to store.
    pub(crate) fn judge(
        &self,
        sources: &[Option<&Record>],
        workspace: &mut Workspace,
    ) -> Result<(Reply, Option<Form>), Error> {
        // Each of these values gets an index, also if the command names its key several times.
        if sources.iter().flatten().map(|record| record.value_bytes()).sum::<usize>() > MAX_SOURCE_BYTES {
            return Err(self.too_large());
        }
        let form = |there: &Option<&Record>| {
            let is_set = there.is_some_and(|record| Kind::of_any(&record.content_type) == Some(Kind::Set));
            workspace.indexes.of(if is_set { Kind::Set } else { self.kind }, *there)
        };
        let sources = sources.iter().map(form).collect::<Result<Vec<_>, _>>()?;
        let sources = self.read(&sources, workspace)?;
        let count = sources.len();
        // For each member: its score so far, how many sources have it, and which one was the first.
        let mut members: BTreeMap<Bytes, (f64, usize, usize)> = BTreeMap::new();
        for (number, (source, (_, weight))) in sources.into_iter().zip(&self.sources).enumerate() {
            for member in source {
                let score = or_zero(member.score * weight);
                let add = |(so_far, count, _): &mut (f64, usize, usize)| {
                    (*so_far, *count) = (self.aggregate.of(*so_far, score), *count + 1);
                };
                members.entry(member.name).and_modify(add).or_insert((score, 1, number));
            }
        }
        members.retain(|_, (_, having, first)| match self.operation {
            Operation::Union => true,
            Operation::Intersection => *having == count,
            Operation::Difference => (*having, *first) == (1, 0),
        });
        let members = members.into_iter().map(|(name, (score, ..))| Member { score, ..Member::named(name) });
        Ok(match self.output {
            Output::Reply(shown) => {
                let mut members = Vec::from_iter(members);
                members.sort_by(|one, other| order(self.kind, &one.entry(), &other.entry()));
                let reply = shown.all(members);
                if reply.bytes() > MAX_REPLY_BYTES {
                    return Err(reply_too_large(self.kind));
                }
                (reply, None)
            }
            Output::Count(most) => (Reply::count(members.len().min(most)), None),
            Output::Store(_) => {
                (Reply::count(members.len()), Some(Form::of(self.kind, members.collect(), workspace)?))
            }
        })
    }

    /// Of each source, at least the members that can matter. It asks for the absent pages of all sources together.
    fn read(&self, sources: &[Form], workspace: &mut Workspace) -> Result<Vec<Vec<Member>>, Error> {
        let pages = &mut workspace.pages;
        // The source that has all members of the result.
        let base = match self.operation {
            Operation::Union => None,
            Operation::Intersection => (0..sources.len()).min_by_key(|at| sources[*at].len()),
            Operation::Difference => Some(0),
        };
        let Some(base) = base else {
            self.check_size(sources.iter())?;
            return all(sources.iter().map(|source| source.members(pages)?.all()));
        };
        let is_read = |at: usize| sources[at].len() < sources[base].len();
        self.check_size((0..sources.len()).map(|at| &sources[if is_read(at) { at } else { base }]))?;
        let candidates = sources[base].members(pages)?.all()?;
        let others = sources.iter().enumerate().map(|(at, source)| {
            if at == base {
                return Ok(Vec::new());
            }
            let mut members = source.members(pages)?;
            if is_read(at) {
                return members.all();
            }
            Ok(members.find_all(candidates.iter().map(|member| &member.name))?.into_values().collect())
        });
        let mut members: Vec<Vec<Member>> = all(others)?;
        members[base] = candidates;
        Ok(members)
    }

    fn check_size<'a>(&self, sources: impl Iterator<Item = &'a Form> + Clone) -> Result<(), Error> {
        let bytes: usize = sources.clone().map(Form::bytes).sum();
        let members: usize = sources.map(Form::len).sum();
        if bytes > MAX_SOURCE_BYTES || members > MAX_SOURCE_MEMBERS { Err(self.too_large()) } else { Ok(()) }
    }

    fn too_large(&self) -> Error {
        let counted = match self.operation {
            Operation::Union => "",
            Operation::Intersection => ", where each counts as the smallest",
            Operation::Difference => ", where none counts as more than the first",
        };
        let commands = if self.kind == Kind::Set { "SSCAN and SMISMEMBER" } else { "ZSCAN and ZMSCORE" };
        let message = format!(
            "the sets that one command combines have at most 24 MiB and {MAX_SOURCE_MEMBERS} members together{counted}; \
             nothing was done: combine them in parts, with {commands}"
        );
        Error::new(Code::Err, message).because(Unsupported::LargeCombination)
    }
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            Aggregate::Sum => or_zero(a + b),
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

/// As in Redis, infinity minus infinity is 0, and so is infinity times 0.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
