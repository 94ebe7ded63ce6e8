//! Finds the keys and clients that cause most of the load, in a fixed amount of memory.
//!
//! A [`Sampler`] picks about a thousand requests a second, and all of them if there are fewer. It prefers large ones, so
//! that a few huge values show among many small ones. A [`Sketch`] counts the samples by the *Space-Saving* algorithm
//! (Metwally, Agrawal and El Abbadi, 2005): a new name replaces the one with the lowest rank, and inherits that rank.
//! So a name that causes more than one part in [`NAMES`] of the load always stays.

use crate::ring::node::Moment;
use std::ops::AddAssign;
use std::time::Duration;

/// A request costs as much as so many bytes, besides its own.
const REQUEST_BYTES: u64 = 512;

/// A sampler adjusts itself at this interval, so that it takes about [`SAMPLES`] in each.
const PERIOD: Duration = Duration::from_millis(100);

/// See [`PERIOD`].
const SAMPLES: u64 = 100;

/// The most names that a sketch counts at once.
pub const NAMES: usize = 64;

/// Rates are those of the present window and the one before it.
const WINDOW: Duration = Duration::from_secs(2);

/// With fewer samples, a name may have been picked by chance, and its rate would be far too high.
const FEWEST_SAMPLES: u32 = 5;

/// A request that stands for several.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Sample {
    /// For how many. It is at least 1.
    pub weight: f64,
    /// The size of its keys and values.
    pub bytes: u64,
    /// Whether it has waited in the node's queue.
    pub has_waited: bool,
    /// Whether the node has refused it.
    pub was_refused: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Sampler {
    /// A request of this cost is always picked, and one of half the cost every second time.
    step: u64,
    random: u64,
    /// When the present period ends.
    until: Moment,
    /// The cost of all requests in it, and the number of samples.
    seen: (u64, u64),
}

impl Sampler {
    /// Looks at a request of this size, and returns it if it is picked.
    #[inline]
    pub fn pick(&mut self, bytes: u64, now: Moment) -> Option<Sample> {
        if now >= self.until {
            self.step = if now < self.until + PERIOD { self.seen.0 / SAMPLES } else { 0 };
            (self.until, self.seen) = (now + PERIOD, (0, 0));
        }
        let (cost, step) = (bytes + REQUEST_BYTES, self.step);
        self.seen.0 += cost;
        // Every n-th request would miss clients that take turns. These are the constants of Knuth's generator.
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        if (u128::from(self.random) * u128::from(step)) >> 64 >= u128::from(cost) {
            return None;
        }
        self.seen.1 += 1;
        // The load has grown suddenly.
        if self.seen.1.is_multiple_of(2 * SAMPLES) {
            self.step = 4 * step.max(REQUEST_BYTES);
        }
        Some(Sample {
            weight: (step as f64 / cost as f64).max(1.0),
            bytes,
            has_waited: false,
            was_refused: false,
        })
    }
}

/// What one name causes in a second.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Rate {
    /// The requests.
    pub requests: f64,
    /// The bytes of their keys and values, in both directions.
    pub bytes: f64,
    /// Those of the requests that have waited in the node's queue.
    pub waited: f64,
    /// Those that the node has refused.
    pub refused: f64,
}

impl AddAssign for Rate {
    fn add_assign(&mut self, other: Rate) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.waited += other.waited;
        self.refused += other.refused;
    }
}

impl Rate {
    fn scaled(self, scale: impl Fn(f64) -> f64) -> Rate {
        let [requests, bytes, waited, refused] =
            [self.requests, self.bytes, self.waited, self.refused].map(scale);
        Rate { requests, bytes, waited, refused }
    }

    /// The requests and their bytes in one number, by which names are ranked.
    pub fn cost(self) -> f64 {
        self.requests * REQUEST_BYTES as f64 + self.bytes
    }
}

#[derive(Clone, Debug)]
struct Counter<N> {
    name: N,
    rank: f64,
    /// What was counted since this name has the counter.
    counted: Rate,
    samples: u32,
}

/// See the module's documentation. `N` is a name.
#[derive(Debug)]
pub struct Sketch<N> {
    /// The number of the present window.
    window: u128,
    /// The counters of the window before it, and of this one.
    counters: [Vec<Counter<N>>; 2],
}

impl<N> Default for Sketch<N> {
    fn default() -> Self {
        Sketch { window: 0, counters: Default::default() }
    }
}

impl<N: Clone + PartialEq> Sketch<N> {
    /// Counts a sample for a name.
    pub fn count(&mut self, name: N, sample: Sample, now: Moment) {
        self.advance(now);
        let (waited, refused) = (sample.has_waited.into(), sample.was_refused.into());
        let counted = Rate { requests: 1.0, bytes: sample.bytes as f64, waited, refused }
            .scaled(|it| it * sample.weight);
        let counters = &mut self.counters[1];
        let mut new = Counter { name, rank: counted.cost(), counted, samples: 1 };
        if let Some(known) = counters.iter_mut().find(|it| it.name == new.name) {
            return known.add(&new);
        }
        if counters.len() < NAMES {
            return counters.push(new);
        }
        if let Some(lowest) = counters.iter_mut().min_by(|one, other| one.rank.total_cmp(&other.rank)) {
            new.rank += lowest.rank;
            *lowest = new;
        }
    }

    /// The names whose rates are known well enough, in no order.
    pub fn rates(&mut self, now: Moment) -> Vec<(N, Rate)> {
        self.advance(now);
        let mut all = self.counters[0].clone();
        for counter in &self.counters[1] {
            match all.iter_mut().find(|it| it.name == counter.name) {
                Some(known) => known.add(counter),
                None => all.push(counter.clone()),
            }
        }
        all.retain(|it| it.samples >= FEWEST_SAMPLES || it.counted.requests <= f64::from(it.samples));
        let seconds = WINDOW.as_secs_f64() + now.as_secs_f64() % WINDOW.as_secs_f64();
        all.into_iter().map(|it| (it.name, it.counted.scaled(|it| it / seconds))).collect()
    }

    fn advance(&mut self, now: Moment) {
        let window = now.as_millis() / WINDOW.as_millis();
        if window > self.window {
            let [_, last] = std::mem::take(&mut self.counters);
            self.counters[0] = if window == self.window + 1 { last } else { Vec::new() };
            self.window = window;
        }
    }
}

impl<N> Counter<N> {
    fn add(&mut self, other: &Counter<N>) {
        self.rank += other.rank;
        self.counted += other.counted;
        self.samples += other.samples;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rates after five seconds with so many requests in each, and the number of samples. `request` gives the name
    /// and the size for a number.
    fn after(per_second: u64, request: impl Fn(u64) -> (u64, u64)) -> (Vec<(u64, Rate)>, u64) {
        let (mut sampler, mut sketch, mut samples) = (Sampler::default(), Sketch::default(), 0);
        for number in 0..5 * per_second {
            let ((name, bytes), now) =
                (request(number), Moment::from_micros(number * 1_000_000 / per_second));
            if let Some(sample) = sampler.pick(bytes, now) {
                sketch.count(name, sample, now);
                samples += 1;
            }
        }
        let mut rates = sketch.rates(Moment::from_secs(5));
        assert!(sketch.counters.iter().all(|it| it.len() <= NAMES));
        assert_eq!(sketch.rates(Moment::from_secs(8)), []);
        rates.sort_by_key(|(name, _)| *name);
        (rates, samples)
    }

    fn is_about(found: f64, expected: f64) -> bool {
        (found / expected - 1.0).abs() < 0.25
    }

    #[test]
    fn a_hot_key_and_a_rare_huge_value_show_among_many_others_and_nothing_else_does() {
        let (rates, samples) = after(100_000, |number| match number {
            _ if number % 10_000 == 1 => (1, 1 << 20),
            _ if number.is_multiple_of(10) => (0, 10),
            _ => (number, 10),
        });
        let [(0, hot), (1, huge)] = rates[..] else { panic!("{rates:?}") };
        assert!(
            is_about(hot.requests, 10_000.0) && is_about(huge.bytes, 10.0 * f64::from(1 << 20)),
            "{rates:?}"
        );
        assert!(samples < 6_500, "{samples}");
    }

    #[test]
    fn few_requests_are_counted_exactly() {
        let rate = Rate { requests: 5.0, bytes: 50.0, ..Rate::default() };
        assert_eq!(after(10, |number| (number % 2, 10)).0, [(0, rate), (1, rate)]);
    }
}
