//! What happened when: the rate and latency of requests in short windows.

use super::tally::histogram;
use hdrhistogram::Histogram;
use std::time::{Duration, Instant};

/// The shortest window.
const SHORTEST: Duration = Duration::from_millis(100);

/// The number of windows of a measurement whose length is known.
const WINDOWS: u32 = 200;

/// What happened in one window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Window {
    /// Its middle, in seconds since the beginning.
    pub(crate) at: f64,
    /// Successful requests a second.
    pub(crate) rate: f64,
    /// Failed requests a second.
    pub(crate) failures: f64,
    /// The median latency of successful requests, in microseconds.
    pub(crate) median_us: f64,
    /// Of a hundred successful requests, one took this long or longer, in microseconds.
    pub(crate) p99_us: f64,
}

/// See the module's documentation.
pub(crate) struct Timeline {
    began: Instant,
    width: Duration,
    windows: Vec<Window>,
    /// The latencies of the current window, in nanoseconds.
    latencies: Histogram<u64>,
    failed: u64,
}

impl Timeline {
    /// A timeline that begins now, for a measurement of this length.
    pub(crate) fn start(length: Option<Duration>) -> Self {
        let width = length.map_or(SHORTEST, |length| SHORTEST.max(length / WINDOWS));
        let latencies = histogram(2);
        Timeline { began: Instant::now(), width, windows: Vec::new(), latencies, failed: 0 }
    }

    /// Records a request that ended at `now`. The latency is `None` if it failed.
    pub(crate) fn ended(&mut self, now: Instant, latency: Option<Duration>) {
        let window = now.saturating_duration_since(self.began).as_nanos() / self.width.as_nanos();
        while (self.windows.len() as u128) < window {
            self.close_window();
        }
        match latency {
            Some(latency) => self.latencies.saturating_record(latency.as_nanos() as u64),
            None => self.failed += 1,
        }
    }

    fn close_window(&mut self) {
        let (width, quantile) =
            (self.width.as_secs_f64(), |q| self.latencies.value_at_quantile(q) as f64 / 1000.0);
        self.windows.push(Window {
            at: (self.windows.len() as f64 + 0.5) * width,
            rate: self.latencies.len() as f64 / width,
            failures: self.failed as f64 / width,
            median_us: quantile(0.5),
            p99_us: quantile(0.99),
        });
        self.latencies.reset();
        self.failed = 0;
    }

    /// All complete windows.
    pub(crate) fn windows(&self) -> &[Window] {
        &self.windows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_count_in_the_window_in_which_they_end() {
        let mut timeline = Timeline::start(Some(Duration::from_secs(40)));
        let at = |ms| timeline.began + Duration::from_millis(ms);
        let (first, second, fourth) = (at(10), at(300), at(700));
        timeline.ended(first, Some(Duration::from_micros(100)));
        timeline.ended(first, Some(Duration::from_micros(100)));
        timeline.ended(second, None);
        timeline.ended(fourth, Some(Duration::from_micros(100)));
        let windows = timeline.windows();
        let rates: Vec<_> = windows.iter().map(|window| (window.rate, window.failures)).collect();
        assert_eq!(rates, [(10.0, 0.0), (0.0, 5.0), (0.0, 0.0)]);
        assert!((99.0..102.0).contains(&windows[0].median_us) && windows[1].p99_us == 0.0);
    }
}
