//! The limit of the cost in progress: what the node gets done in one *span*, and a little more.
//!
//! By Little's law, a request then takes about one span, however much the clients send. Only successes count, so the
//! limit falls while requests hang. The rate is an average over several spans, because group commit ends many requests
//! at once. A limit from the last span alone would admit that burst again, and each commit would be larger than the one
//! before.
//!
//! That average would take dozens of round trips to follow a burst. So while requests wait here and all others are
//! quick, the limit doubles with each round trip, as in TCP's slow start.
//!
//! The span is 100 ms, or twice the quickest recent request if that is longer. Otherwise distant nodes would count as
//! overloaded. But in a long overload even the quickest request waits in the owners' queues, so the span would double
//! again and again. Therefore a node with a long span *probes*, as TCP BBR does: it lowers its limit for a moment, and
//! measures again. All nodes probe at the same time by the ring's clock, so the queues really drain.

use crate::coordinator::Now;
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::time::Duration;

/// The lowest limit, in bytes. It is added to what was done, which lets the limit grow.
pub(super) const FLOOR: u64 = 32 << 10;

/// The highest limit. A few nodes together then stay below what an owner queues for its disk.
const CEILING: u64 = 16 << 20;

/// The usual span. It is many times the duration of a request, and a small part of a timeout.
const SHORTEST_SPAN: Duration = Duration::from_millis(100);

/// The longest span: half of the default timeout.
const LONGEST_SPAN: Duration = Duration::from_secs(1);

/// The rate is an average over so many spans.
const SPANS: u32 = 5;

/// A request counts as recent in the period in which it ends, and in the next one. A probe begins each period.
const PERIOD_MS: u64 = 30_000;

/// A probe lasts so many spans: one to drain the queues, and one to measure.
const PROBE_SPANS: u32 = 2;

/// A probe divides the limit by this. With 2, the next span would only equal the last one.
const PROBE_DIVISOR: f64 = 4.0;

/// A request is quick if it has spent at most a span, divided by this, in queues.
const QUICK_DIVISOR: u64 = 4;

/// The number of recent requests that the average duration reflects.
const DURATION_WEIGHT: u64 = 8;

/// How long a request has taken that is typical of its class.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) took: Duration,
    /// Then it has needed a second round trip.
    pub(super) was_forwarded: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The cost that was done in one span, as a moving average.
    done: f64,
    /// When that was brought up to date.
    at: Moment,
    /// The number of the present period.
    period: u64,
    /// The duration of the quickest request in the period before it, and in this one. Integers are quicker than a
    /// [`Duration`], and each request updates them.
    quickest_ns: [Option<u64>; 2],
    /// The duration of recent requests, as a moving average.
    usual_ns: u64,
    is_probing: bool,
    /// There is no slow start before this moment, because a request was not [quick](QUICK_DIVISOR).
    congested_until: Moment,
}

impl Throttle {
    /// The limit at the last [`advance`](Self::advance), in bytes.
    pub(super) fn limit(&self) -> u64 {
        let done = if self.is_probing { self.done / PROBE_DIVISOR } else { self.done };
        CEILING.min(FLOOR + done as u64)
    }

    /// The time that a request needs now, with a margin.
    pub(super) fn expected_duration(&self) -> Duration {
        Duration::from_nanos(self.usual_ns * 3 / 2)
    }

    /// Whether the recent requests that succeeded took no longer than the limit intends.
    pub(super) fn is_keeping_up(&self) -> bool {
        self.usual_ns <= self.span_ns()
    }

    /// Lets time pass.
    #[inline]
    pub(super) fn advance(&mut self, now: &Now<'_>) {
        if now.moment > self.at {
            self.advance_to(now.moment, now.time.now_ms);
        }
    }

    fn advance_to(&mut self, moment: Moment, ring_ms: u64) {
        let period = ring_ms / PERIOD_MS;
        if period != self.period {
            self.quickest_ns = [self.quickest_ns[1].filter(|_| period == self.period + 1), None];
            self.period = period;
        }
        let span = Duration::from_nanos(self.span_ns());
        let spans = moment.saturating_sub(self.at).div_duration_f64(span);
        self.done *= (1.0 - spans / averaged_spans()).max(0.0);
        self.at = moment;
        self.is_probing =
            span > SHORTEST_SPAN && Duration::from_millis(ring_ms % PERIOD_MS) < span * PROBE_SPANS;
        if planted(Mutant::NeverProbes) {
            self.is_probing = false;
        }
    }

    /// Counts a request of this cost that has succeeded. `others_wait` says whether the limit holds any back.
    pub(super) fn succeeded(&mut self, cost: u64, sample: Option<Sample>, others_wait: bool, now: &Now<'_>) {
        self.advance(now);
        sample.into_iter().for_each(|sample| self.observe(sample, now.moment));
        let mut is_slow_start = others_wait && sample.is_some() && now.moment >= self.congested_until;
        if planted(Mutant::NoSlowStart) {
            is_slow_start = false;
        }
        self.done += cost as f64 / if is_slow_start { 1.0 } else { averaged_spans() };
    }

    fn observe(&mut self, Sample { took, was_forwarded }: Sample, now: Moment) {
        let took_ns = took.as_nanos() as u64;
        self.quickest_ns[1] = Some(self.quickest_ns[1].map_or(took_ns, |quickest| quickest.min(took_ns)));
        self.usual_ns = (self.usual_ns * (DURATION_WEIGHT - 1) + took_ns) / DURATION_WEIGHT;
        let mut round_trips = 1 + u64::from(was_forwarded);
        if planted(Mutant::ForwardingIgnored) {
            round_trips = 1;
        }
        let span_ns = self.span_ns();
        if took_ns > self.quickest_ns() * round_trips + span_ns / QUICK_DIVISOR {
            self.congested_until = now + Duration::from_nanos(span_ns) * SPANS;
        }
    }

    fn quickest_ns(&self) -> u64 {
        let [before, present] = self.quickest_ns;
        let quickest = before.or(present).min(present.or(before)).unwrap_or(0);
        if planted(Mutant::DistanceIgnored) {
            return 0;
        }
        quickest
    }

    fn span_ns(&self) -> u64 {
        (self.quickest_ns() * 2).clamp(SHORTEST_SPAN.as_nanos() as u64, LONGEST_SPAN.as_nanos() as u64)
    }
}

fn averaged_spans() -> f64 {
    if planted(Mutant::RateNotAveraged) { 1.0 } else { SPANS.into() }
}
