//! Counts the outcomes and latencies of requests.

use super::timeline::{Timeline, Window};
use hdrhistogram::Histogram;
use std::time::{Duration, Instant};
use thrifty_client::client::ClientError;

/// The kinds of errors, in the order of their counters.
pub(crate) const ERRORS: [&str; 6] =
    ["no_node", "invalid", "unavailable", "outcome_unknown", "refused", "turned_away"];

/// The highest latency that is recorded: two minutes. Longer ones count as this.
const MAX_NANOS: u64 = 120_000_000_000;

/// How a request ended.
pub(crate) enum Ended {
    /// A read, and whether it found something.
    Read(Result<bool, ClientError>),
    /// A write.
    Write(Result<(), ClientError>),
}

/// The outcomes of all callers' requests.
pub(crate) struct Tally {
    /// Latencies of successful reads, in nanoseconds.
    pub(crate) reads: Histogram<u64>,
    /// Latencies of successful writes, in nanoseconds.
    pub(crate) writes: Histogram<u64>,
    /// How many requests failed, by kind.
    pub(crate) errors: [u64; ERRORS.len()],
    /// Reads of keys that don't exist. They count as successful.
    pub(crate) not_found: u64,
    /// The message of the first failure.
    pub(crate) example: Option<String>,
    timeline: Timeline,
}

impl Tally {
    /// An empty tally for a phase that begins now. Its length may be unknown.
    pub(crate) fn new(length: Option<Duration>) -> Self {
        Tally {
            reads: histogram(3),
            writes: histogram(3),
            errors: Default::default(),
            not_found: 0,
            example: None,
            timeline: Timeline::start(length),
        }
    }

    /// Records a request that ended at `now`.
    pub(crate) fn ended(&mut self, now: Instant, latency: Duration, ended: Ended) {
        let nanos = latency.as_nanos() as u64;
        let error = match ended {
            Ended::Read(Ok(found)) => {
                self.reads.saturating_record(nanos);
                self.not_found += u64::from(!found);
                None
            }
            Ended::Write(Ok(())) => {
                self.writes.saturating_record(nanos);
                None
            }
            Ended::Read(Err(error)) | Ended::Write(Err(error)) => Some(error),
        };
        self.timeline.ended(now, error.is_none().then_some(latency));
        error.iter().for_each(|error| self.failed(error));
    }

    /// What happened over time.
    pub(crate) fn windows(&self) -> &[Window] {
        self.timeline.windows()
    }

    /// The latencies of reads and writes together.
    pub(crate) fn all(&self) -> Histogram<u64> {
        let mut all = self.reads.clone();
        let _ = all.add(&self.writes);
        all
    }

    /// How many requests succeeded.
    pub(crate) fn answered(&self) -> u64 {
        self.reads.len() + self.writes.len()
    }

    /// How many requests failed.
    pub(crate) fn failures(&self) -> u64 {
        self.errors.iter().sum()
    }

    fn failed(&mut self, error: &ClientError) {
        self.errors[match error {
            ClientError::NoNode(_) => 0,
            ClientError::Invalid(_) => 1,
            ClientError::Unavailable(_) => 2,
            ClientError::OutcomeUnknown(_) => 3,
            ClientError::ConditionNotMet(_) | ClientError::Denied(_) | ClientError::Refused(_) => 4,
            ClientError::Exhausted(_) => 5,
        }] += 1;
        self.example.get_or_insert_with(|| error.to_string());
    }
}

/// A histogram of latencies in nanoseconds, with this many significant digits.
pub(crate) fn histogram(digits: u8) -> Histogram<u64> {
    #[allow(clippy::expect_used, reason = "bounds are constants, and fit")]
    Histogram::new_with_bounds(1, MAX_NANOS, digits).expect("the bounds of a histogram fit")
}
