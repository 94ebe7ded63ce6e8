//! A worker's writes through one shard: when a transaction is sent again, and when it ends. The clients for Python and
//! Node follow the same rules.
//!
//! A shard has one transaction in progress. It has a [`Number`], so the worker may repeat it at any time, and its
//! success shuts out all earlier attempts. In two cases it goes on without the number:
//!
//! - Nodes up to 0.4.0 refuse the number as invalid. There, a repeat may take effect a second time.
//! - Full disks may refuse deletes because of their receipt. Without it, they are not repeated after an unknown outcome.
//!
//! Only time keeps the order then, because no attempt takes effect after its timeout. So a transaction without a number
//! begins after the timeouts of all earlier ones, and ends after its own.

use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::transaction::Number;
use std::time::Duration;

/// How long a transaction is repeated while the ring is overloaded or full. A full ring would keep its caller for ever.
const EXHAUSTED_FOR: Duration = Duration::from_secs(10);

/// How an attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempted {
    /// The transaction has taken effect.
    Done,
    /// The attempt may have taken effect, or may still do so.
    Unknown,
    /// The ring could not carry it out.
    Unavailable,
    /// The ring is overloaded or full.
    Exhausted,
    /// The node has refused it as malformed.
    Invalid,
    /// It was refused for another reason, or the shard is lost.
    Refused,
}

/// What follows an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Then {
    /// Make another one after a pause, if the shard is still held.
    Repeat,
    /// Make another one at this moment. It has no number.
    DropNumber(Moment),
    /// The transaction [ends](Writer::ends_at).
    End,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Writer {
    number: Number,
    /// The timeout of an attempt.
    timeout: Duration,
    /// Until when an attempt of unknown outcome may take effect.
    open_until: Moment,
    current: Current,
}

/// The transaction in progress.
#[derive(Debug, Default)]
struct Current {
    mode: Mode,
    only_deletes: bool,
    /// [`Writer::open_until`] at its beginning.
    earlier_until: Moment,
    was_unknown: bool,
    exhausted_at: Option<Moment>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    #[default]
    Numbered,
    OldNode,
    FullDisk,
}

impl Writer {
    /// The writer of a shard that was granted with this token.
    pub fn new(fence: u64, timeout: Duration) -> Self {
        let number = Number { fence, sequence: 0 };
        Writer { number, timeout, open_until: Moment::ZERO, current: Current::default() }
    }

    /// Begins the next transaction.
    pub fn begin(&mut self, only_deletes: bool) {
        self.number.sequence += u64::from(!(self.current.was_unknown && planted(Mutant::NumberUsedAgain)));
        self.current = Current { only_deletes, earlier_until: self.open_until, ..Current::default() };
    }

    /// The number for the next attempt.
    pub fn number(&self) -> Option<Number> {
        (self.current.mode == Mode::Numbered).then_some(self.number)
    }

    /// An attempt has ended.
    pub fn attempted(&mut self, attempted: Attempted, now: Moment) -> Then {
        let current = &mut self.current;
        match (attempted, current.mode) {
            (Attempted::Done, Mode::Numbered) => {
                self.open_until = Moment::ZERO;
                Then::End
            }
            (Attempted::Unknown, mode) => {
                (self.open_until, current.was_unknown) = (now + self.timeout, true);
                if mode == Mode::FullDisk { Then::End } else { Then::Repeat }
            }
            (Attempted::Invalid, Mode::Numbered) => current.drop_number(Mode::OldNode),
            (Attempted::Exhausted, Mode::Numbered) if current.only_deletes && !current.was_unknown => {
                current.drop_number(Mode::FullDisk)
            }
            (Attempted::Exhausted, _) if now < *current.exhausted_at.get_or_insert(now) + EXHAUSTED_FOR => {
                Then::Repeat
            }
            (Attempted::Unavailable, _) => Then::Repeat,
            _ => Then::End,
        }
    }

    /// Not before this moment do the callers get the result, and does the next transaction begin. A failure counts as
    /// an unknown outcome if any attempt had one.
    pub fn ends_at(&self) -> Moment {
        let waits = self.current.mode != Mode::Numbered && !planted(Mutant::UnnumberedEndsEarly);
        if waits { self.open_until } else { Moment::ZERO }
    }
}

impl Current {
    fn drop_number(&mut self, mode: Mode) -> Then {
        self.mode = mode;
        Then::DropNumber(if planted(Mutant::UnnumberedOvertakes) { Moment::ZERO } else { self.earlier_until })
    }
}
