//! Unions, intersections and differences of sets and sorted sets.

use super::{Form, Shown};
use crate::action::Workspace;
use crate::error::{Code, Error, Unsupported};
use crate::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::record::Record;
use thrifty_core::record::structure::{Kind, Member, order};
use thrifty_core::tree::Collection;

/// The most bytes of all sources together. It limits the time for which a command keeps its keys locked.
const MAX_SOURCE_BYTES: usize = 4 << 20;

const TOO_LARGE: Error = Error::fixed(
    Code::Err,
    "the sets that one command combines have at most 4 MiB together; nothing was done",
)
.because(Unsupported::LargeCombination);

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
    /// The reply for sources with these records, and the structure to store.
    pub(crate) fn judge(
        &self,
        sources: &[Option<&Record>],
        workspace: &mut Workspace,
    ) -> Result<(Reply, Option<Form>), Error> {
        let bytes =
            |record: &&Record| Collection::peek(record).map_or(record.value_bytes(), |(_, bytes)| bytes);
        if sources.iter().flatten().map(bytes).sum::<usize>() > MAX_SOURCE_BYTES {
            return Err(TOO_LARGE);
        }
        let members = |there: &Option<&Record>| {
            let is_set = there.is_some_and(|record| Kind::of_any(&record.content_type) == Some(Kind::Set));
            let form = workspace.indexes.of(if is_set { Kind::Set } else { self.kind }, *there)?;
            form.members(&mut workspace.pages)?.all()
        };
        let sources = sources.iter().map(members).collect::<Result<Vec<_>, _>>()?;
        // For each member: its score so far, how many sources have it, and which one was the first.
        let mut members: BTreeMap<&Bytes, (f64, usize, usize)> = BTreeMap::new();
        for (number, (source, (_, weight))) in sources.iter().zip(&self.sources).enumerate() {
            for entry in source {
                let score = or_zero(entry.score * weight);
                let add = |(so_far, count, _): &mut (f64, usize, usize)| {
                    (*so_far, *count) = (self.aggregate.of(*so_far, score), *count + 1);
                };
                members.entry(&entry.name).and_modify(add).or_insert((score, 1, number));
            }
        }
        members.retain(|_, (_, count, first)| match self.operation {
            Operation::Union => true,
            Operation::Intersection => *count == sources.len(),
            Operation::Difference => (*count, *first) == (1, 0),
        });
        let members =
            members.into_iter().map(|(name, (score, ..))| Member { score, ..Member::named(name.clone()) });
        Ok(match self.output {
            Output::Reply(shown) => {
                let mut members = Vec::from_iter(members);
                members.sort_by(|one, other| order(self.kind, &one.entry(), &other.entry()));
                (shown.all(members), None)
            }
            Output::Count(most) => (Reply::count(members.len().min(most)), None),
            Output::Store(_) => {
                (Reply::count(members.len()), Some(Form::of(self.kind, members.collect(), workspace)?))
            }
        })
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
