//! A worker's writes through one shard: when a transaction is sent again, and when it ends. The clients for Python and
//! Node follow the same rules.
//!
//! A shard has one transaction in progress. It has a [`Number`], so the worker may repeat it at any time, and its
//! success shuts out all earlier attempts.

use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::transaction::Number;
use std::time::Duration;

/// How long a transaction is repeated while the ring is full. Unlike overload, that could keep its caller for ever.
const EXHAUSTED_FOR: Duration = Duration::from_secs(10);

/// How an attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempted {
    /// The transaction has taken effect.
    Done,
    /// The attempt may have taken effect, or may still do so.
    Unknown,
    /// The ring could not carry it out, or is overloaded.
    Unavailable,
    /// The ring is full.
    Exhausted,
    /// A node has refused it, or the shard is lost.
    Refused,
}

/// What follows an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Then {
    /// Make another one after a pause, if the shard is still held.
    Repeat,
    /// The transaction ends. A failure counts as an unknown outcome if any attempt had one.
    End,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Writer {
    number: Number,
    /// When the transaction in progress first found the ring full.
    exhausted_at: Option<Moment>,
}

impl Writer {
    /// The writer of a shard that was granted with this token.
    pub fn new(fence: u64) -> Self {
        Writer { number: Number { fence, sequence: 0 }, exhausted_at: None }
    }

    /// Begins the next transaction.
    pub fn begin(&mut self) {
        self.number.sequence += 1;
        self.exhausted_at = None;
    }

    /// The number of the transaction in progress.
    pub fn number(&self) -> Number {
        self.number
    }

    /// An attempt has ended.
    pub fn attempted(&mut self, attempted: Attempted, now: Moment) -> Then {
        if attempted == Attempted::Refused && planted(Mutant::NumberUsedAgain) {
            self.number.sequence -= 1;
        }
        match attempted {
            Attempted::Unknown | Attempted::Unavailable => Then::Repeat,
            Attempted::Exhausted => {
                let first_at = *self.exhausted_at.get_or_insert(now);
                if now < first_at + EXHAUSTED_FOR { Then::Repeat } else { Then::End }
            }
            Attempted::Done | Attempted::Refused => Then::End,
        }
    }
}
