//! The estimator of round trips. All times that follow the network come from it.
//!
//! The *shortest* recent round trip is what the network costs: load delays some messages, but seldom all of several
//! seconds. The *longest* one says how long an answer may take now, load included.

use crate::ring::node::Moment;
use std::time::Duration;

/// A round trip counts until a later one is known, and at least for this long.
const RECENT: Duration = Duration::from_secs(2);

/// The recent round trips to one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrips {
    longest: Duration,
    longest_until: Moment,
    /// The shortest one of the present period, and when that began.
    shortest: Option<(Duration, Moment)>,
    /// The shortest one of the period before.
    shortest_before: Option<Duration>,
}

impl RoundTrips {
    /// Adds a round trip that has ended `now`.
    pub fn measured(&mut self, took: Duration, now: Moment) {
        if took > self.longest {
            (self.longest, self.longest_until) = (took, now + RECENT);
        } else if now >= self.longest_until {
            self.longest = took;
        }
        match &mut self.shortest {
            Some((shortest, since)) if now < *since + RECENT => *shortest = took.min(*shortest),
            period => self.shortest_before = period.replace((took, now)).map(|(shortest, _)| shortest),
        }
    }

    /// The shortest recent round trip; `None` until they were measured for a whole period.
    pub fn shortest(&self) -> Option<Duration> {
        Some(self.shortest?.0.min(self.shortest_before?))
    }

    /// The longest recent round trip; zero if none is known.
    pub fn longest(&self) -> Duration {
        self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of `measured` is a round trip and its end. `expected` is the shortest and the longest. All are milliseconds.
    #[track_caller]
    fn check(measured: &[(u64, u64)], expected: (Option<u128>, u128)) {
        let mut it = RoundTrips::default();
        for (took, at) in measured {
            it.measured(Duration::from_millis(*took), Moment::from_millis(*at));
        }
        assert_eq!((it.shortest().map(|it| it.as_millis()), it.longest().as_millis()), expected);
    }

    #[test]
    fn the_longest_rises_at_once_and_falls_after_a_while() {
        check(&[], (None, 0));
        check(&[(1, 0), (90, 10), (2, 1_900)], (None, 90));
        check(&[(1, 0), (90, 10), (2, 2_010)], (Some(1), 2));
    }

    #[test]
    fn the_shortest_rises_only_after_a_whole_period_of_slow_ones() {
        check(&[(1, 0), (90, 60_000)], (Some(1), 90));
        check(&[(1, 0), (90, 2_000), (80, 3_000), (95, 4_000)], (Some(80), 95));
        check(&[(1, 0), (90, 2_000), (3, 3_000), (95, 4_000)], (Some(3), 95));
        check(&[(90, 0), (90, 2_000), (1, 2_001)], (Some(1), 1));
    }
}
