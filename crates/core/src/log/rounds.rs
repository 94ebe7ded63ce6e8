//! The rounds that confirm reads.
//!
//! A read waits for a round that is sent after the read has arrived. Each message has a new number, also a resend, and
//! the answer to a round confirms all earlier ones. So the log keeps no list of reads.

use super::timer::Timer;
use super::{Status, Term};
use crate::mutants::{Mutant, planted};
use crate::ring::node::{Generation, Moment};
use std::collections::VecDeque;
use std::time::Duration;

/// The most rounds of one follower that wait separately. That is enough for a round in each millisecond of a long link.
const MAX_WAITING_ROUNDS: usize = 256;

/// The number of a message that confirms reads. Each replica numbers its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Round {
    /// The start of the replica in which it was sent.
    pub generation: Generation,
    /// It counts from 0 at each start.
    pub number: u64,
}

/// A read that has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadId {
    pub(super) term: Term,
    pub(super) round: Round,
}

/// The rounds of this replica.
#[derive(Clone, Debug)]
pub(super) struct Rounds {
    /// The first round that has not been sent.
    next: Round,
    /// The latest round for which a read of the present term waits.
    requested: Option<Round>,
    confirmed: Option<Round>,
    /// The latest round in which the leader has found this follower behind.
    declined: Option<Round>,
    resend: Timer,
}

impl Rounds {
    pub(super) fn new(generation: Generation) -> Self {
        let generation = if planted(Mutant::RoundsBeginAgain) { 0 } else { generation };
        let next = Round { generation, number: 0 };
        Rounds { next, requested: None, confirmed: None, declined: None, resend: Timer::default() }
    }

    /// The round for a read that arrives now.
    pub(super) fn request(&mut self) -> Round {
        if planted(Mutant::EarlierRoundShared)
            && let Some(round) = self.pending()
        {
            return round;
        }
        *self.requested.insert(self.next)
    }

    /// The round to send now: if reads have arrived since the last one, or if that has had no answer in time.
    pub(super) fn take_due(&mut self, now: Moment, timeout: Duration) -> Option<Round> {
        let requested = self.pending()?;
        if requested < self.next && !self.resend.is_due(now) {
            return None;
        }
        self.resend.restart(now, timeout);
        let round = self.next;
        self.next.number += 1;
        Some(round)
    }

    pub(super) fn confirm(&mut self, round: Round) {
        self.confirmed = self.confirmed.max(Some(round));
    }

    pub(super) fn decline(&mut self, round: Round) {
        self.declined = self.declined.max(Some(round));
    }

    pub(super) fn status(&self, round: Round) -> Status {
        match Some(round) {
            round if round <= self.confirmed => Status::Done,
            round if round <= self.declined => Status::Behind,
            _ => Status::Pending,
        }
    }

    pub(super) fn forget_requests(&mut self) {
        self.requested = None;
    }

    fn pending(&self) -> Option<Round> {
        self.requested.filter(|round| self.status(*round) == Status::Pending)
    }
}

/// Adds a follower's round to those that wait. In a full queue it replaces the last one, which its answer confirms,
/// too. The first one is never replaced, so a stream of new reads can't starve the old ones.
pub(super) fn enqueue<T>(waiting: &mut VecDeque<T>, round: T) {
    waiting.truncate(MAX_WAITING_ROUNDS - 1);
    waiting.push_back(round);
}
