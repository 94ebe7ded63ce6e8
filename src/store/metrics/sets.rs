//! The metrics of a node's replica sets.

use super::{Metrics, histogram, labeled};
use crate::core::sets::Signals;
use prometheus::proto::MetricType;

impl Metrics {
    pub(super) fn of_sets(&mut self, signals: &Signals) {
        self.gauge(
            "sets_led",
            "Replica sets that this node leads. A set has no leader before its first request.",
            signals.led_sets as f64,
        );
        self.gauge("segments_led", "The segments of these sets.", signals.led_segments as f64);
        self.gauge(
            "segments_incomplete",
            "Segments in which this node has missed writes, and is catching up. It counts in their quorums.",
            signals.incomplete_segments as f64,
        );
        self.gauge(
            "uncommitted_bytes",
            "The size of the entries in this node's logs of which it doesn't know that they are committed.",
            signals.uncommitted_bytes as f64,
        );
        let counts = &signals.counts;
        self.counter(
            "takeovers_total",
            "How often this node has become the leader of a set.",
            Some(counts.takeovers),
        );
        self.counter(
            "skips_total",
            "How often this node was too far behind the log of a set, and had to copy the records instead.",
            Some(counts.skips),
        );
        let mut commits = labeled([]);
        commits.set_histogram(histogram(counts.commits.into_iter(), counts.commit_time));
        self.add(
            MetricType::HISTOGRAM,
            "commit_duration_seconds",
            "How long it took until a majority had an entry on disk that this node appended as a leader.",
            vec![commits],
        );
    }
}
