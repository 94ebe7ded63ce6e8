//! Deadlines that hold although a request is late.
//!
//! A timeout counts from the arrival of its request. If the network holds a write back for seconds, its sender reports
//! "outcome unknown", and its client writes something else. The write must not begin when it arrives after all. So it
//! also carries its deadline, in the steady clock of its *receiver*. No wall clock takes part.
//!
//! The receiver sends a reading of that clock with its answers. A reading can be late but never early. So the sender
//! knows a lower bound of the clock, and the deadline that it names is never later than its own.

use crate::ring::node::Moment;
use std::time::Duration;

/// Another steady clock is assumed to be at most a thousandth slower than this node's. That is twice the most by which
/// NTP changes the rate of a clock.
const DRIFT: u32 = 1000;

/// A write needs this much time, or half of a shorter timeout. With less, its outcome would often be unknown.
const LEAST_TIME: Duration = Duration::from_millis(250);

/// The last reading of another process's steady clock.
#[derive(Clone, Copy, Debug)]
pub struct PeerClock {
    /// What that clock showed.
    pub shown: Moment,
    /// When the reading arrived, by the own steady clock.
    pub heard: Moment,
}

impl PeerClock {
    /// The deadline, in the other clock, of a request that is sent `now` with this timeout.
    pub fn deadline(self, now: Moment, timeout: Duration) -> Moment {
        let passed = (now + timeout).saturating_sub(self.heard);
        self.shown.saturating_add(passed - passed / DRIFT)
    }
}

/// The time that is left for a write that arrives `now`; `None` if that is too little to begin. Its sender may then
/// send it again. That also helps a sender whose reading was old or late, because the refusal brings a new one.
pub fn time_left(timeout: Duration, deadline: Moment, now: Moment) -> Option<Duration> {
    Some(deadline.saturating_sub(now).min(timeout)).filter(|left| *left >= LEAST_TIME.min(timeout / 2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    proptest! {
        #[test]
        fn a_write_never_outlives_the_timeout_of_its_sender(
            offset in 0..1_000_000_u64,
            slower_ppm in 0..1000_u32,
            (late_reading, idle, late_request) in (0..3000_u64, 0..900_000_u64, 0..3000_u64),
        ) {
            let ms = Duration::from_millis;
            let theirs = |now: Moment| ms(offset) + now - now * slower_ppm / 1_000_000;
            let (heard, sent) = (ms(late_reading), ms(late_reading + idle));
            let deadline = PeerClock { shown: theirs(Moment::ZERO), heard }.deadline(sent, TIMEOUT);
            let arrived = theirs(sent + ms(late_request));
            if let Some(left) = time_left(TIMEOUT, deadline, arrived) {
                prop_assert!(arrived + left <= theirs(sent + TIMEOUT));
            }
        }
    }

    #[test]
    fn a_write_begins_unless_its_time_is_almost_over() {
        let at = Duration::from_millis;
        assert_eq!(time_left(TIMEOUT, at(7_000), at(5_010)), Some(at(1_990)));
        assert_eq!(
            time_left(TIMEOUT, at(7_000), at(6_400)),
            Some(at(600)),
            "a large value on a slow network"
        );
        assert_eq!(time_left(TIMEOUT, at(7_000), at(6_800)), None);
        assert_eq!(time_left(at(100), at(7_000), at(6_910)), Some(at(90)));
        assert_eq!(time_left(TIMEOUT, Moment::MAX, at(5_000)), Some(TIMEOUT));
    }
}
