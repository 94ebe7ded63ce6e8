//! Shows the progress of a long command on stderr: as a bar on a terminal, otherwise as a line every two seconds.

use crate::cli::notice;
use crate::storectl::TOOL;
use indicatif::{HumanCount, HumanDuration, ProgressBar, ProgressStyle};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The update interval on a terminal: short enough to look alive, long enough to cost nothing.
const ON_TERMINAL: Duration = Duration::from_millis(100);

/// The interval between lines in a log, which people read later.
const IN_LOG: Duration = Duration::from_secs(2);

/// The number of steps of the bar.
const STEPS: f64 = 1000.0;

/// A progress display. Dropping it clears the bar.
pub(crate) struct Progress {
    what: &'static str,
    bar: Option<ProgressBar>,
    begun: Instant,
    /// The fraction that was done before this run, which [`Progress::at`] got first.
    began_at: Option<f64>,
    shown: Instant,
}

impl Progress {
    /// Starts a display. Without `bar` it shows nothing on a terminal.
    pub(crate) fn new(what: &'static str, bar: bool) -> Self {
        let now = Instant::now();
        let style = ProgressStyle::with_template("{prefix} [{bar:30}] {wide_msg}");
        let bar = std::io::stderr().is_terminal().then(|| match (bar, style) {
            (true, Ok(style)) => ProgressBar::new(STEPS as u64).with_prefix(what).with_style(style),
            _ => ProgressBar::hidden(),
        });
        Progress { what, bar, begun: now, began_at: None, shown: now }
    }

    /// Updates the display: the number of keys done since the start, the fraction of the whole if it is known, and the
    /// error that is being retried, if there is one.
    pub(crate) fn at(&mut self, keys: u64, part: Option<f64>, trouble: Option<&str>) {
        self.began_at = self.began_at.or(part);
        let every = if self.bar.is_some() { ON_TERMINAL } else { IN_LOG };
        if self.shown.elapsed() < every {
            return;
        }
        self.shown = Instant::now();
        let mut text = summary(keys, part, self.began_at.unwrap_or(0.0), self.begun.elapsed());
        if let Some(trouble) = trouble {
            text += &format!(", retrying: {trouble}");
        }
        match &self.bar {
            Some(bar) => {
                part.into_iter().for_each(|part| bar.set_position((part * STEPS) as u64));
                bar.set_message(text);
            }
            None => notice(TOOL, &format!("{}: {text}", self.what)),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// The number of keys, the rate, and the time left.
fn summary(keys: u64, part: Option<f64>, began_at: f64, elapsed: Duration) -> String {
    let rate = keys as f64 / elapsed.as_secs_f64().max(0.001);
    let mut text =
        format!("{}, {}/s", thrifty_wire::text::counted(HumanCount(keys), "key"), HumanCount(rate as u64));
    let Some(part) = part else { return text };
    text += &format!(", {:.0} %", part * 100.0);
    if let Some(left) = time_left(part - began_at, 1.0 - part, elapsed) {
        text += &format!(", {:#} left", HumanDuration(left));
    }
    text
}

/// The time for the rest, if it continues at the same rate: `done` took the time `took`.
pub(crate) fn time_left(done: f64, left: f64, took: Duration) -> Option<Duration> {
    let seconds = took.as_secs_f64() * left.max(0.0) / done;
    Duration::try_from_secs_f64(seconds.ceil()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_has_the_number_of_keys_the_rate_and_the_time_left() {
        let summary = |keys, part, began_at| summary(keys, part, began_at, Duration::from_secs(10));
        assert_eq!(summary(12_340, None, 0.0), "12,340 keys, 1,234/s");
        assert_eq!(summary(100, Some(0.25), 0.0), "100 keys, 10/s, 25 %, 30s left");
        assert_eq!(summary(100, Some(0.75), 0.5), "100 keys, 10/s, 75 %, 10s left");
        assert_eq!(summary(0, Some(0.0), 0.0), "0 keys, 0/s, 0 %", "the time left is unknown");
        assert_eq!(summary(5, Some(1.0), 0.0), "5 keys, 0/s, 100 %, 0s left");
    }
}
