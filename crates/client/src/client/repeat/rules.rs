//! The rules of repeats, without a clock or I/O. Times are in milliseconds on the client's steady clock.
//!
//! Only [`Attempts`] protects data. A wrong [`Reading`] gets a window refused, and a wrong [`silence_ms`] costs time or a
//! needless repeat. The Python and Node clients have the same [`Attempts`], and all three replay
//! `testdata/repeat_cases.txt`.

/// How far a window reaches on each side of the estimated stamp. It covers clocks that differ, and time in queues.
const MARGIN_MS: u64 = 1_000;

/// The bits of a stamp below its milliseconds.
const COUNTER_BITS: u32 = 16;

/// After a window was refused, writes have none for this long. Each refusal costs a round trip.
pub(in crate::client) const NO_WINDOWS_MS: u64 = 1_000;

/// The shortest time without an answer that makes a node silent. A repeat then ends within about 300 ms.
const LEAST_SILENCE_MS: u64 = 150;

/// The longest such time. It leaves half of the default timeout for the repeat.
const MOST_SILENCE_MS: u64 = 1_000;

/// A node is silent after this many times its slowest recent answer, so that repeats don't add to an overload. On a
/// busy key, that answer has waited for two rounds, and the node answers something after each.
const SLOWEST_TIMES: u64 = 2;

/// The attempts of a request whose first attempt has lost its connection, or waits for a silent node.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    first: Option<Outcome>,
    /// How many repeats have begun. They are numbered from 1.
    repeats: usize,
    /// How many of them have not ended.
    open: usize,
    /// The newest repeat, until it ends or its node is silent.
    awaited: Option<usize>,
    /// Whether a repeat that has ended may have begun at its node.
    was_repeated: bool,
    /// Whether a node has tried a repeat, and could not find out what has happened.
    is_undecidable: bool,
}

/// The number of the first attempt.
pub(super) const FIRST: usize = 0;

/// How an attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// It has the request's result.
    Succeeded,
    /// The key's value does not allow the write.
    Rejected,
    /// The node says that the outcome is unknown.
    Unknown,
    /// The node is overloaded, and has not begun it.
    Overloaded,
    /// Any other failure that a node has sent.
    Refused,
    /// It was sent, and got no answer.
    Lost,
    /// It never left this process.
    Unsent,
}

/// What to do while no answer counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Send a repeat, and go on waiting for the open attempts.
    Repeat,
    /// Wait for the open attempts.
    Wait,
    /// No repeat has begun, so the failure of the first attempt is true of the whole request.
    TakeFirst,
    /// End with an unknown outcome.
    GiveUp,
}

impl Attempts {
    /// `has_time` says whether a repeat could still be answered before the deadline.
    pub(super) fn step(&self, has_time: bool) -> Step {
        let first_is_known = self.first.is_some_and(|first| first != Outcome::Lost);
        match self.awaited {
            Some(_) => Step::Wait,
            None if first_is_known && self.open == 0 && !self.was_repeated => Step::TakeFirst,
            None if has_time && !self.is_undecidable => Step::Repeat,
            None if self.first.is_none() || self.open > 0 => Step::Wait,
            None => Step::GiveUp,
        }
    }

    /// Begins a repeat, and returns its number.
    pub(super) fn begin(&mut self) -> usize {
        (self.repeats, self.open) = (self.repeats + 1, self.open + 1);
        *self.awaited.insert(self.repeats)
    }

    /// A repeat was sent, and its node is silent.
    pub(super) fn silent(&mut self, number: usize) {
        self.awaited.take_if(|awaited| *awaited == number);
    }

    /// Records the end of an attempt. Returns whether its answer counts, and so ends the request.
    ///
    /// A rejection of the first attempt doesn't count: the value that it has met may be the work of a repeat.
    pub(super) fn ended(&mut self, number: usize, outcome: Outcome) -> bool {
        if number == FIRST {
            self.first = Some(outcome);
            return outcome == Outcome::Succeeded;
        }
        self.open -= 1;
        self.awaited.take_if(|awaited| *awaited == number);
        self.was_repeated |= !matches!(outcome, Outcome::Unsent | Outcome::Overloaded);
        self.is_undecidable |= outcome == Outcome::Unknown;
        matches!(outcome, Outcome::Succeeded | Outcome::Rejected)
    }
}

/// A reading of the ring's version clock. Each field is useful with the other one of a later reading, so threads can
/// share them without a lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// The stamp of a write.
    pub(super) stamp: u64,
    /// The ring's clock minus the client's, in the unit of stamps. It may wrap around.
    pub(super) offset: u64,
}

impl Reading {
    pub(super) fn new(stamp: u64, now_ms: u64) -> Self {
        Reading { stamp, offset: stamp.wrapping_sub(now_ms << COUNTER_BITS) }
    }

    /// The floor and the ceiling for a write that is sent now.
    pub(super) fn window(self, now_ms: u64) -> (u64, u64) {
        let estimate = self.offset.wrapping_add(now_ms << COUNTER_BITS).max(self.stamp);
        let margin = MARGIN_MS << COUNTER_BITS;
        (estimate.saturating_sub(margin).max(self.stamp), estimate.saturating_add(margin))
    }
}

/// After this time without any bytes, a node is silent. `slowest_ms` is its slowest recent answer.
///
/// A large message has the longest time. A node shows that one is arriving, but only from its second part on. And TCP
/// stands still for a while whenever a queue on the way drops packets.
pub(in crate::client) fn silence_ms(slowest_ms: u64, is_large: bool) -> u64 {
    let least = if is_large { MOST_SILENCE_MS } else { LEAST_SILENCE_MS };
    (SLOWEST_TIMES * slowest_ms).clamp(least, MOST_SILENCE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays the rest of a case, once for each outcome that its events allow.
    fn replay(attempts: &Attempts, events: &[&str], expected: &str, case: &str) {
        let Some((event, rest)) = events.split_first() else {
            let steps = [true, false].map(|has_time| format!("{:?}", attempts.step(has_time)).to_lowercase());
            return assert_eq!(steps.join(" "), expected.replace('_', ""), "{case}");
        };
        let (number, names) = event.split_once(' ').unwrap_or(("0", event));
        for name in names.split('|') {
            let (mut attempts, number) = (attempts.clone(), number.parse().unwrap());
            match name {
                "repeat" => _ = attempts.begin(),
                "silent" => attempts.silent(number),
                _ if attempts.ended(number, outcome(name)) => {
                    assert_eq!((rest, expected), (&[][..], "counts"), "{name} in {case}");
                    continue;
                }
                _ => {}
            }
            replay(&attempts, rest, expected, case);
        }
    }

    fn outcome(name: &str) -> Outcome {
        use Outcome::*;
        let all = [Succeeded, Rejected, Unknown, Overloaded, Refused, Lost, Unsent];
        all.into_iter().find(|it| format!("{it:?}").eq_ignore_ascii_case(name)).expect(name)
    }

    #[test]
    fn the_cases_of_all_clients_hold() {
        let lines = include_str!("../../../../../testdata/repeat_cases.txt").lines();
        for case in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (events, expected) = case.split_once(" => ").expect(case);
            replay(&Attempts::default(), &events.split(", ").collect::<Vec<_>>(), expected, case);
        }
    }

    #[test]
    fn a_window_follows_the_time_since_the_reading() {
        let stamp = |ms: u64| ms << COUNTER_BITS | 7;
        for arrived in [0, 1 << 40] {
            let reading = Reading::new(stamp(50_000), arrived);
            assert_eq!(reading.window(arrived), (stamp(50_000), stamp(51_000)));
            assert_eq!(reading.window(arrived + 900), (stamp(50_000), stamp(51_900)));
            assert_eq!(reading.window(arrived + 60_000), (stamp(109_000), stamp(111_000)));
        }
        let by_another_thread = Reading::new(stamp(50_000), 10);
        assert_eq!(by_another_thread.window(9), (stamp(50_000), stamp(51_000)));
    }

    #[test]
    fn slow_answers_and_large_requests_allow_a_longer_silence() {
        let cases = [(20, false), (100, false), (5_000, false), (0, true)];
        assert_eq!(
            cases.map(|(slowest_ms, is_large)| silence_ms(slowest_ms, is_large)),
            [150, 200, 1_000, 1_000]
        );
    }
}
