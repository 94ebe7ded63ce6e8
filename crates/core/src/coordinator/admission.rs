//! Admission: limits how many requests a node accepts, and how many rounds run at the same time.
//!
//! An overloaded node that runs all its requests at once answers all of them too late. So only a limited number runs,
//! and the limit follows the node's speed. By Little's law, the number of running rounds is the throughput times the
//! time that one takes. If most rounds take [`LONG`] or more, they wait in some queue inside the node. The limit then
//! becomes the number of rounds that end within [`LONG`]. Otherwise it grows step by step up to [`MOST`]. A few slow
//! rounds, for example because another node hangs, don't change it.
//!
//! The other requests wait in order, each for half of its timeout, so that the other half is left to run it. A request
//! that waited in vain is refused before anything is done. If [`MOST`] requests have been accepted, new ones are
//! refused at once. Waiting is preferred to refusing: it costs almost nothing, while a refusal costs nearly as much as
//! an answer, and the client may retry at once.
//!
//! Only the coordinator of a request needs a permit. If the node that forwards it needed one too, two nodes that
//! forward to each other could block each other.

use super::RequestId;
use crate::ring::node::Moment;
use std::collections::VecDeque;
use std::time::Duration;

/// The most requests that a node accepts. If it is fast enough, it runs all of them at once.
pub(super) const MOST: usize = 8192;

/// The lowest limit of running rounds, however slow the node is. A few clients have about this many in flight.
const FEWEST: usize = 256;

/// If most rounds take this long, the node is overloaded. It is many times the normal duration, and a small part of
/// clients' timeouts.
const LONG: Duration = Duration::from_millis(100);

/// How often the limit is adjusted.
const WINDOW: Duration = Duration::from_millis(100);

/// The limit of running rounds, and what was measured in the current window.
#[derive(Debug)]
struct Throttle {
    limit: usize,
    begun: Moment,
    ended: usize,
    slow: usize,
}

impl Throttle {
    fn new(limit: usize, begun: Moment) -> Self {
        Throttle { limit, begun, ended: 0, slow: 0 }
    }

    fn ended(&mut self, took: Duration, now: Moment) {
        self.ended += 1;
        self.slow += usize::from(took >= LONG);
        let elapsed = now.saturating_sub(self.begun);
        if elapsed >= WINDOW {
            *self = Throttle::new(self.next(elapsed), now);
        }
    }

    /// The limit for the next window.
    fn next(&self, elapsed: Duration) -> usize {
        match self.slow * 2 > self.ended {
            true => {
                let done_in_time = self.ended as f64 * (LONG.as_secs_f64() / elapsed.as_secs_f64());
                (done_in_time as usize).clamp(FEWEST, self.limit)
            }
            false => (self.limit + self.limit / 4).min(MOST),
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Admission {
    throttle: Throttle,
    /// The requests that wait for a permit. Some may have ended.
    unpermitted: VecDeque<RequestId>,
}

impl Default for Admission {
    fn default() -> Self {
        Admission { throttle: Throttle::new(MOST, Moment::ZERO), unpermitted: VecDeque::new() }
    }
}

impl Admission {
    /// How many rounds may run at once.
    pub(super) fn limit(&self) -> usize {
        self.throttle.limit
    }

    /// Whether another round may begin while so many run.
    pub(super) fn has_room(&self, running: usize) -> bool {
        running < self.throttle.limit && self.unpermitted.is_empty()
    }

    /// Whether a request may begin a round while so many run. Otherwise it waits for [`Admission::next_permitted`].
    pub(super) fn permits(&mut self, id: RequestId, running: usize) -> bool {
        let permits = self.has_room(running);
        if !permits {
            self.unpermitted.push_back(id);
        }
        permits
    }

    /// The next request that waits for a permit, if there is one for it.
    pub(super) fn next_permitted(&mut self, running: usize) -> Option<RequestId> {
        if running < self.throttle.limit { self.unpermitted.pop_front() } else { None }
    }

    /// Forgets the first requests that wait for a permit, as far as they have ended.
    pub(super) fn forget(&mut self, has_ended: impl Fn(RequestId) -> bool) {
        while self.unpermitted.front().is_some_and(|id| has_ended(*id)) {
            self.unpermitted.pop_front();
        }
    }

    pub(super) fn round_ended(&mut self, took: Duration, now: Moment) {
        self.throttle.ended(took, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit after a window with these rounds, given as counts and durations.
    fn next(limit: usize, rounds: &[(usize, Duration)]) -> usize {
        let mut throttle = Throttle::new(limit, Moment::ZERO);
        for (count, took) in rounds {
            (0..*count).for_each(|_| throttle.ended(*took, Moment::ZERO));
        }
        throttle.ended(Duration::ZERO, WINDOW);
        throttle.limit
    }

    #[test]
    fn the_limit_is_what_ends_in_time_if_most_rounds_are_slow() {
        assert_eq!(next(MOST, &[(999, LONG)]), 1000);
        assert_eq!(next(2000, &[(2999, LONG)]), 2000, "it does not grow while they do");
        assert_eq!(next(MOST, &[(10, LONG)]), FEWEST);
    }

    #[test]
    fn the_limit_grows_again_and_ignores_a_few_slow_rounds() {
        assert_eq!(next(1000, &[(10, Duration::ZERO)]), 1250);
        assert_eq!(next(MOST, &[(60, Duration::ZERO), (40, LONG * 20)]), MOST);
        let limits = std::iter::successors(Some(FEWEST), |limit| Some(next(*limit, &[])));
        assert!(limits.take_while(|limit| *limit < MOST).count() <= 20, "two seconds");
    }
}
