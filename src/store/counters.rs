//! Counts clients' requests and how long they took, for status reports and metrics.

use crate::core::coordinator::{Reply, Request, RequestKind};
use crate::core::request::latency::{BUCKETS, bucket};
use crate::core::request::quorum::Consistency;
use crate::location::RequestCounts;
use crate::store::error::StoreError;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often something happened, by how long it took.
pub(crate) struct Timings {
    took: [AtomicU64; BUCKETS],
    all_us: AtomicU64,
}

impl Timings {
    /// All counts are zero.
    pub(super) const fn new() -> Self {
        Timings { took: [const { AtomicU64::new(0) }; BUCKETS], all_us: AtomicU64::new(0) }
    }

    /// Counts one more.
    pub(super) fn count(&self, took: Duration) {
        self.took[bucket(took)].fetch_add(1, Ordering::Relaxed);
        self.all_us.fetch_add(took.as_micros() as u64, Ordering::Relaxed);
    }

    /// The count in each [bucket](crate::core::request::latency).
    pub(crate) fn counts(&self) -> impl Iterator<Item = u64> + '_ {
        self.took.iter().map(|count| count.load(Ordering::Relaxed))
    }

    fn any(&self) -> bool {
        self.counts().any(|count| count > 0)
    }

    /// The sum of all durations.
    pub(crate) fn sum(&self) -> Duration {
        Duration::from_micros(self.all_us.load(Ordering::Relaxed))
    }
}

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ending {
    /// It was answered. "No such key" and "the condition is not met" are answers, too.
    Answered,
    /// It failed, and nothing was done.
    Refused,
    /// It is not known whether it was carried out.
    Unknown,
}

impl Ending {
    pub(super) fn of(request: &Request, result: &Result<Box<Reply>, StoreError>) -> Self {
        match result {
            Ok(_)
            | Err(
                StoreError::NotFound
                | StoreError::ConditionNotMet(_)
                | StoreError::ConditionNotMetAt { .. }
                | StoreError::NotYet { .. }
                | StoreError::Impossible(_)
                | StoreError::IsStructure
                | StoreError::OverAllowance(_)
                | StoreError::SumOutOfRange,
            ) => Ending::Answered,
            Err(StoreError::Internal(_)) if !request.reads() => Ending::Unknown,
            Err(error) if !request.reads() && error.outcome_unknown() => Ending::Unknown,
            Err(_) => Ending::Refused,
        }
    }
}

/// The kinds of clients' requests, in their own order.
const KINDS: [RequestKind; 6] = [
    RequestKind::Get,
    RequestKind::Put,
    RequestKind::Delete,
    RequestKind::Increment,
    RequestKind::Touch,
    RequestKind::Transaction,
];

/// All consistencies, in their own order.
const CONSISTENCIES: [Consistency; 3] = [Consistency::One, Consistency::Quorum, Consistency::All];

/// The names of the endings, in the order of [`Ending`].
const ENDINGS: [&str; 3] = ["answered", "refused", "unknown"];

/// Requests whose results this node has decided, as their leader or as an owner that reads for itself.
pub(crate) struct Counters([[[Timings; ENDINGS.len()]; CONSISTENCIES.len()]; KINDS.len()]);

impl Counters {
    /// All counters are zero.
    pub(super) fn new() -> Self {
        Counters([const { [const { [const { Timings::new() }; _] }; _] }; _])
    }

    /// Counts a request that has ended.
    pub(super) fn ended(&self, kind: RequestKind, asked: Consistency, how: Ending, took: Duration) {
        self.0[kind as usize][asked as usize][how as usize].count(took);
    }

    /// The timings of requests, by the names of their kind, consistency and ending. A combination of kind and
    /// consistency that never occurred is left out.
    pub(crate) fn requests(&self) -> impl Iterator<Item = ([&'static str; 3], &Timings)> {
        KINDS.into_iter().zip(&self.0).flat_map(|(kind, of_kind)| {
            let occurred = |(_, of_both): &(_, &[Timings; _])| of_both.iter().any(Timings::any);
            CONSISTENCIES.into_iter().zip(of_kind).filter(occurred).flat_map(move |(consistency, of_both)| {
                ENDINGS
                    .into_iter()
                    .zip(of_both)
                    .map(move |(ending, timings)| ([kind.name(), consistency.name(), ending], timings))
            })
        })
    }

    /// The present counts.
    pub(super) fn snapshot(&self) -> RequestCounts {
        let (mut failed, mut took) = (0, vec![0; BUCKETS]);
        for ([.., ending], timings) in self.requests() {
            for (all, count) in took.iter_mut().zip(timings.counts()) {
                *all += count;
                failed += if ending == ENDINGS[Ending::Answered as usize] { 0 } else { count };
            }
        }
        took.truncate(took.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1));
        RequestCounts { failed, took }
    }
}
