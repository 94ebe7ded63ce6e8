//! How fast the ring is for one manager, and how many claims its steps may move.
//!
//! Each step takes several round trips, however small it is. Renewals wait for a step, so the manager limits the time
//! that claims add to that. Between distant nodes, a limit on the whole time would only make more steps.

use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::round_trips::RoundTrips;
use std::ops::RangeInclusive;
use std::time::Duration;

/// How many claims may change hands in one step. The limit is halved after a slow step, and grows after a quick one
/// that has reached it. A step is *small* if it moves no more than the lowest limit.
const MOVES: RangeInclusive<usize> = 8..=256;

/// The limit for the first step.
const FIRST_MOVES: usize = 64;

/// A step is slow if its claims double the time of a small one, and add at least this part of the shortest lease.
pub(super) const SLOW: u32 = 25;

/// They may not even double it beyond this part, because a renewal may have to wait for two steps.
const LONGEST: u32 = 5;

/// The time of a small step is outdated if the round trips alone now take so many times as long.
const OUTDATED: u32 = 3;

/// The round trips of a small step: two to lock its keys, two to write them, and one to commit.
pub(super) const ROUND_TRIPS_OF_STEP: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The time of each transaction, divided by its round trips.
    round_trips: RoundTrips,
    /// The times of small steps, and of those that were even quicker. They include the disks.
    small_steps: RoundTrips,
    /// See [`MOVES`]; `None` before the first step.
    most_moved: Option<usize>,
}

impl Pace {
    /// A transaction of at least so many round trips has succeeded.
    pub(super) fn measured(&mut self, took: Duration, round_trips: u32, now: Moment) {
        self.round_trips.measured(took / round_trips, now);
    }

    /// About the time of a small step.
    pub(super) fn step_time(&self) -> Duration {
        least(&self.small_steps).max(self.network_time())
    }

    /// The time of its round trips alone. Each read measures that, so it is never old.
    pub(super) fn network_time(&self) -> Duration {
        least(&self.round_trips) * ROUND_TRIPS_OF_STEP
    }

    /// How many claims the next step may move. On a slow ring, steps are small until their time there is known.
    pub(super) fn most_moved(&self, lease: Duration) -> usize {
        let is_unknown = self.step_time() >= (lease / SLOW).max(least(&self.small_steps) * OUTDATED);
        if is_unknown && !planted(Mutant::StepNeverShrunk) {
            *MOVES.start()
        } else {
            self.most_moved.unwrap_or(FIRST_MOVES)
        }
    }

    /// A step that changes the table has been stored, or has failed.
    pub(super) fn stepped(&mut self, step: Stepped, lease: Duration, now: Moment) {
        let Stepped { moved, most, took, is_stored } = step;
        if is_stored && (moved <= *MOVES.start() || took < least(&self.small_steps)) {
            self.small_steps.measured(took, now);
        }
        let mut small = least(&self.small_steps);
        if planted(Mutant::StepShrunkInVain) {
            small = Duration::ZERO;
        }
        let (added, allowed) = (
            took.saturating_sub(small),
            small.min((lease / LONGEST).saturating_sub(small)).max(lease / SLOW),
        );
        let most = if added >= allowed && !planted(Mutant::StepNeverShrunk) {
            most / 2
        } else if !is_stored || moved < most {
            most
        } else if added < allowed / 2 {
            most * 2
        } else {
            most + most / 4
        };
        self.most_moved = Some(most.clamp(*MOVES.start(), *MOVES.end()));
    }
}

/// See [`Pace::stepped`].
pub(super) struct Stepped {
    /// How many claims it has moved, and its limit for that.
    pub(super) moved: usize,
    pub(super) most: usize,
    pub(super) took: Duration,
    pub(super) is_stored: bool,
}

/// The shortest recent time. Until that is known, the longest one stands in for it.
fn least(times: &RoundTrips) -> Duration {
    times.shortest().unwrap_or(times.longest())
}
