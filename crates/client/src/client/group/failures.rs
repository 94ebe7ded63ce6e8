//! Keeps the log short when the work on many shards fails, as it does while a database is down.

use std::time::Duration;
use thrifty_core::ring::node::Moment;

/// For this long after a failure, further ones with the same text are only counted.
const PERIOD: Duration = Duration::from_secs(30);

/// The most failures that are logged in a period. Their texts may differ only in the number of the shard.
const MOST_LOGGED: usize = 5;

/// The failures of one worker in the current period.
#[derive(Default)]
pub(super) struct Failures {
    logged: Vec<String>,
    omitted: u64,
    ends: Moment,
}

impl Failures {
    /// Counts a failure. Returns whether to log it.
    pub(super) fn add(&mut self, text: &str, now: Moment) -> bool {
        if self.logged.is_empty() {
            self.ends = now + PERIOD;
        }
        let is_logged = self.logged.len() < MOST_LOGGED && self.logged.iter().all(|known| known != text);
        match is_logged {
            true => self.logged.push(text.into()),
            false => self.omitted += 1,
        }
        is_logged
    }

    /// Ends the period if it is over, and then returns how many of its failures were not logged.
    pub(super) fn take_omitted(&mut self, now: Moment) -> u64 {
        if now >= self.ends { std::mem::take(self).omitted } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_logs_a_few_distinct_failures_and_counts_the_others() {
        let mut failures = Failures::default();
        for began in [PERIOD, 5 * PERIOD] {
            let logged: String = "a a b a c d e f".split(' ').filter(|it| failures.add(it, began)).collect();
            assert_eq!(logged, "abcde");
            assert_eq!([PERIOD / 2, PERIOD, PERIOD].map(|it| failures.take_omitted(began + it)), [0, 3, 0]);
        }
    }
}
