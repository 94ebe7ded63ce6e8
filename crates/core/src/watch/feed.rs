//! The hints of one owner for one watch: what to ask next, and up to which position everything was reported.

use super::hint::{Extent, Hints, LONG_POLL, LogPosition, RING_START, RingKey};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::ring::token::Epoch;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A poll without an answer has failed after this time.
const TIMEOUT: Duration = LONG_POLL.saturating_add(Duration::from_secs(2));

/// The pause between two polls that neither wait nor list. It doubles with each failure.
const PAUSE: Duration = Duration::from_millis(50);

/// How often the pause doubles, to 1.6 s. Thousands of watches may be asking an owner that is down.
const DOUBLINGS: u32 = 5;

/// An answer whose hints are not all done. Each of these hints holds it, so it ends with the last one.
#[derive(Debug)]
pub(super) struct Unreported {
    /// See [`Feed::id`].
    pub(super) feed: u64,
    /// What the marker says about the owner meanwhile.
    before: Option<LogPosition>,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Feed {
    /// The number of its first answer. An owner gets a new feed after each gap.
    pub(super) id: Option<u64>,
    /// Where the next changes begin.
    pub(super) next: Option<LogPosition>,
    /// Where the listing goes on; `None` when it is complete.
    pub(super) list_after: Option<RingKey>,
    /// Whether it continues from a marker without a gap. Then the client knows the records that the owner lists.
    pub(super) is_resumed: bool,
    /// The owner's epoch when it last had no more hints to give.
    pub(super) complete_at: Option<Epoch>,
    /// When the poll with that answer was sent. The owner has named all that it had then.
    pub(super) complete_until: Option<Moment>,
    /// The number of the poll that is on its way.
    pub(super) asked: Option<u64>,
    /// When the last poll began or failed.
    since: Option<Moment>,
    /// The number of polls that have failed since the last answer.
    failures: u32,
    unreported: VecDeque<Weak<Unreported>>,
}

impl Feed {
    /// A feed that continues from the position in a marker, if there is one.
    pub(super) fn new(marked: Option<LogPosition>) -> Self {
        Feed {
            id: None,
            next: marked,
            list_after: Some(RING_START),
            is_resumed: marked.is_some(),
            complete_at: None,
            complete_until: None,
            asked: None,
            since: None,
            failures: 0,
            unreported: VecDeque::new(),
        }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// When the poll times out, or else when the next one is due. A poll that waits or lists may follow `at_once`.
    pub(super) fn due(&self, at_once: bool) -> Moment {
        let after = match self.asked {
            Some(_) => TIMEOUT,
            None if at_once && !self.is_failing() => Duration::ZERO,
            None => PAUSE * (1 << self.failures.min(DOUBLINGS)),
        };
        self.since.map_or(Moment::ZERO, |since| since + after)
    }

    pub(super) fn asks(&mut self, number: u64, now: Moment) {
        (self.asked, self.since) = (Some(number), Some(now));
    }

    pub(super) fn failed(&mut self, now: Moment) {
        (self.asked, self.since, self.failures) = (None, Some(now), self.failures.saturating_add(1));
    }

    /// Moves past an answer. The marker follows when the result is dropped.
    pub(super) fn answered(&mut self, number: u64, hints: &Hints) -> Arc<Unreported> {
        if hints.extent == Extent::Gap && !planted(Mutant::GapOverlooked) {
            *self = Feed::new(None);
        }
        let unreported =
            Arc::new(Unreported { feed: *self.id.get_or_insert(number), before: self.received() });
        if self.unreported.len() == self.unreported.capacity() {
            self.unreported.retain(|earlier| earlier.strong_count() > 0);
        }
        self.unreported.push_back(Arc::downgrade(&unreported));
        (self.next, self.asked, self.failures) = (Some(hints.next), None, 0);
        if let Some(listed) = &hints.listed {
            self.list_after.clone_from(&listed.next);
        }
        if hints.extent == Extent::All && self.list_after.is_none() {
            self.complete_at = Some(hints.epoch);
            self.complete_until = self.since;
        }
        unreported
    }

    /// The position up to which each record of the owner was reported or has a hint.
    fn received(&self) -> Option<LogPosition> {
        self.next.filter(|_| self.is_resumed || self.list_after.is_none())
    }

    /// The position up to which each record of the owner was reported.
    pub(super) fn reported(&self) -> Option<LogPosition> {
        let oldest =
            self.unreported.iter().find_map(Weak::upgrade).filter(|_| !planted(Mutant::MarkerTooEarly));
        oldest.map_or(self.received(), |answer| answer.before)
    }
}
