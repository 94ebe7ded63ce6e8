//! Backoff: how long a client avoids a node that it can't connect to, or that did not answer.

/// How long the first failed connection makes the client avoid a node, in milliseconds. Each further one doubles it.
const FIRST_MS: u64 = 100;

/// The longest time to avoid a node, in milliseconds: about the time that the ring needs to notice that a node hangs.
const MOST_MS: u64 = 3_000;

/// After this many failures the time is the longest, and doesn't grow any more.
const ENOUGH: u64 = 6;

/// Bits of [`Shun::bits`] that count failures.
const COUNT_BITS: u32 = 8;

/// The recent failures of a node. Times are in milliseconds on the client's own clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Shun {
    failures: u64,
    until_ms: u64,
}

impl Shun {
    /// Packs this into one word for atomic updates. 0 means that the node has no failures.
    pub(super) fn bits(self) -> u64 {
        self.until_ms << COUNT_BITS | self.failures
    }

    pub(super) fn from_bits(bits: u64) -> Self {
        Shun { failures: bits & ((1 << COUNT_BITS) - 1), until_ms: bits >> COUNT_BITS }
    }

    /// Records a failed connection. Failures while the node is being avoided don't count. So if many requests fail at
    /// the same time, they count as one.
    pub(super) fn failed(self, now_ms: u64) -> Self {
        if self.holds(now_ms) {
            return self;
        }
        let failures = (self.failures + 1).min(ENOUGH);
        Shun { failures, until_ms: now_ms + (FIRST_MS << (failures - 1)).min(MOST_MS) }
    }

    /// Records a request that timed out. That costs the caller more than a failed connection, so the node is avoided
    /// for the longest time at once.
    pub(super) fn was_silent(self, now_ms: u64) -> Self {
        Shun { failures: ENOUGH, until_ms: now_ms + MOST_MS }
    }

    /// Whether the client avoids the node now.
    pub(super) fn holds(self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// Decides whether a request may go to the node, and if so, returns the new state. After a pause, one request may
    /// go there to test the node. Others avoid it until the outcome is known.
    pub(super) fn asked(self, now_ms: u64) -> Option<Self> {
        match (self == Shun::default(), self.holds(now_ms)) {
            (true, _) => Some(self),
            (false, true) => None,
            (false, false) => Some(self.failed(now_ms)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit() {
        let (mut shun, mut now, mut pauses) = (Shun::default(), 5, Vec::new());
        for _ in 0..8 {
            shun = shun.failed(now);
            pauses.push(shun.until_ms - now);
            now = shun.until_ms;
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3000, 3000, 3000]);
    }

    #[test]
    fn failures_at_the_same_time_count_as_one() {
        let shun = Shun::default().failed(5);
        assert_eq!(shun.failed(5).failed(104), shun);
        assert_ne!(shun.failed(105), shun);
    }

    #[test]
    fn one_request_tests_whether_the_node_is_back() {
        let good = Shun::default();
        assert_eq!(good.asked(5), Some(good));
        let shun = good.failed(5);
        assert_eq!(shun.asked(104), None);
        let probed = shun.asked(105).unwrap();
        assert_eq!(probed.asked(105), None);
        // If that request fails, its failure was counted already.
        assert_eq!(probed.failed(200), probed);
        assert!(probed.asked(305).is_some());
    }

    #[test]
    fn a_timeout_has_the_longest_pause_at_once() {
        let shun = Shun::default().was_silent(5);
        assert!(shun.holds(3_004) && !shun.holds(3_005));
        assert_eq!(shun.asked(3_005).unwrap().until_ms, 6_005);
    }

    #[test]
    fn the_state_fits_one_word() {
        let shun = Shun::default().failed(1 << 40);
        assert_eq!(Shun::from_bits(shun.bits()), shun);
        assert_eq!(Shun::default().bits(), 0);
    }
}
