//! The pace of one member: how large its pushes are, and how far publishers may run ahead of it.
//!
//! A distant member needs large pushes, because it gets one in each round trip. A busy member, or one behind a narrow
//! link, needs small ones, because a push must not time out. So the size follows the time that a push takes beyond the
//! member's shortest round trip.

use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};

/// The sizes at which a push ends: at first and at least, at most, and at most for a late member.
const MIN_PUSH_BYTES: usize = 32 << 10;
pub(super) const PUSH_BYTES: usize = 256 << 10;
const LATE_PUSH_BYTES: usize = 1 << 20;

/// How long a member should need for the messages of one push. Its other work waits meanwhile.
const WORK_TIME: Duration = Duration::from_millis(200);

/// A member may hang if its push takes this long, and twice as long as the last one.
const MIN_OVERDUE_TIME: Duration = Duration::from_millis(250);

/// Publishers then go on at this rate. So they don't stop until the push times out, and a member that is merely busy
/// gets no endless backlog.
const OVERDUE_BYTES_PER_MS: usize = 8 << 10;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Pace {
    pub(super) push_bytes: usize,
    max_backlog: usize,
    /// The time of the last push.
    pub(super) round_trip: Duration,
    /// The time of a push without work.
    distance: Duration,
}

/// A push that a member has answered.
pub(super) struct Answered {
    pub(super) bytes: usize,
    pub(super) round_trip: Duration,
    /// The bytes that the member still lacks.
    pub(super) backlog: usize,
    pub(super) is_late: bool,
}

impl Pace {
    pub(super) fn new() -> Self {
        Pace {
            push_bytes: MIN_PUSH_BYTES,
            max_backlog: 2 * MIN_PUSH_BYTES,
            round_trip: Duration::ZERO,
            distance: Duration::MAX,
        }
    }

    pub(super) fn measure(&mut self, push: Answered) {
        self.round_trip = push.round_trip;
        // The smallest pushes also show when a link has become slower.
        let is_small = push.bytes < 2 * MIN_PUSH_BYTES && self.push_bytes == MIN_PUSH_BYTES;
        self.distance = if is_small { push.round_trip } else { self.distance.min(push.round_trip) };
        let work = push.round_trip - self.distance;
        if push.bytes >= self.push_bytes || work > WORK_TIME {
            let fitting = push.bytes as u128 * WORK_TIME.as_micros() / work.as_micros().max(1);
            self.push_bytes = fitting.min(2 * self.push_bytes as u128) as usize;
        }
        let max_bytes = if push.is_late { LATE_PUSH_BYTES } else { PUSH_BYTES };
        self.push_bytes = self.push_bytes.clamp(MIN_PUSH_BYTES, max_bytes);
        if planted(Mutant::PushesOfOneSize) {
            self.push_bytes = PUSH_BYTES;
        }
        // One push is on its way, and the next one waits. While a member is further behind, publishers go on at half its
        // pace, so that none of them waits until it has caught up.
        self.max_backlog = (2 * self.push_bytes).max(push.backlog + push.bytes / 2);
    }

    /// Publishers wait while the member lacks so many bytes. Its present push has been on its way for `push_time`.
    pub(super) fn max_backlog(&self, push_time: Duration) -> usize {
        if planted(Mutant::HangingMemberStopsBurst) {
            return self.max_backlog;
        }
        let overdue = push_time.saturating_sub(MIN_OVERDUE_TIME.max(2 * self.round_trip));
        self.max_backlog + overdue.as_millis() as usize * OVERDUE_BYTES_PER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the pushes in KiB, after twenty full ones to a late member.
    fn settled_kib(pace: &mut Pace, distance_ms: u64, micros_per_kib: u64) -> usize {
        for _ in 0..20 {
            let bytes = pace.push_bytes;
            let round_trip =
                Duration::from_micros(1_000 * distance_ms + micros_per_kib * (bytes as u64 >> 10));
            pace.measure(Answered { bytes, round_trip, backlog: bytes, is_late: true });
        }
        pace.push_bytes >> 10
    }

    #[test]
    fn a_distant_member_gets_large_pushes_and_a_busy_one_small_ones() {
        assert_eq!(settled_kib(&mut Pace::new(), 700, 10), 1024);
        assert!(settled_kib(&mut Pace::new(), 0, 4_000) < 100);
    }

    #[test]
    fn pushes_grow_again_after_a_link_has_become_slower() {
        let mut pace = Pace::new();
        settled_kib(&mut pace, 0, 10);
        assert_eq!(settled_kib(&mut pace, 700, 10), 1024);
    }

    #[test]
    fn publishers_go_on_at_half_the_pace_of_a_member_that_is_far_behind() {
        let mut pace = Pace::new();
        pace.measure(Answered { bytes: 40_000, round_trip: WORK_TIME, backlog: 9_000_000, is_late: true });
        assert_eq!(pace.max_backlog(Duration::ZERO), 9_020_000);
    }
}
