//! The hybrid logical clock (Kulkarni et al. 2014). Its stamps follow the wall clock, but they always grow, even if the
//! wall clock is set back or another node's clock is ahead.
//!
//! A stamp has 48 bits of milliseconds since 1970 and 16 bits of counter.
//!
//! The head of each [replica set](crate::sets) has such a clock, from which its leader takes the stamps. A node's own
//! [`Clock`] only follows the stamps that it sees. The node stores a *mark* on disk, which is ahead of that. So it knows
//! how far the stamps had got, even if it loses its logs.

use std::time::Duration;

/// A stamp of the hybrid logical clock.
pub type Stamp = u64;

/// The stamp at the start of a wall-clock millisecond.
pub fn at_ms(wall_ms: u64) -> Stamp {
    wall_ms.min((1 << 48) - 1) << 16
}

/// The wall-clock part of a stamp, milliseconds since 1970.
pub fn wall_ms(stamp: Stamp) -> u64 {
    stamp >> 16
}

/// How far the mark is ahead of the clock, in milliseconds. The node writes it again after half of this time.
pub const MARK_AHEAD_MS: u64 = 10_000;

/// How far ahead of this node's time another node's stamp may be by default: a hundred years. A node that accepts a
/// stamp never goes back behind it. So a stamp near the end of the range would leave the node no stamps of its own.
pub const ACCEPT_AHEAD: Duration = Duration::from_secs(100 * YEAR_SECONDS);

/// The highest limit that an operator can set. It leaves more than half of all stamps.
pub const MOST_ACCEPT_AHEAD: Duration = Duration::from_secs(4_000 * YEAR_SECONDS);

const YEAR_SECONDS: u64 = 366 * 24 * 3_600;

/// The latest stamp that this node accepts from another one. `now_ms` is this node's time, `ahead` is the limit, and
/// `resumed_at` is the stamp at which its clock started.
///
/// A node whose clock is already beyond the limit accepts stamps up to a year after `resumed_at`. This happens if an
/// operator had raised the limit and then restarts the node without that. Otherwise it would refuse its own records.
pub fn latest_accepted(now_ms: u64, ahead: Duration, resumed_at: Stamp) -> Stamp {
    let ahead_ms = u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
    at_ms(now_ms.saturating_add(ahead_ms)).max(resumed_at.saturating_add(at_ms(YEAR_SECONDS * 1_000)))
}

/// The highest stamp that a node has seen.
#[derive(Debug, Clone)]
pub struct Clock {
    last: Stamp,
    mark: Stamp,
}

impl Clock {
    /// A clock that starts at the last durable mark, which is 0 for a new node.
    pub fn resume(mark: Stamp) -> Self {
        Clock { last: mark, mark }
    }

    /// Raises the clock to another node's stamp, which must not be later than [`latest_accepted`].
    pub fn observe(&mut self, stamp: Stamp) {
        self.last = self.last.max(stamp);
    }

    /// The highest stamp that this clock has seen.
    pub fn last(&self) -> Stamp {
        self.last
    }

    /// A new mark, if half of the distance to the last one is used up.
    pub fn mark_soon(&self) -> Option<Stamp> {
        let ahead = at_ms(MARK_AHEAD_MS);
        (self.last.saturating_add(ahead / 2) > self.mark).then(|| self.last.saturating_add(ahead))
    }

    /// `mark` is durable now.
    pub fn marked(&mut self, mark: Stamp) {
        self.mark = self.mark.max(mark);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_of_other_nodes_are_accepted_up_to_the_limit() {
        let (now, century) = (1_800_000_000_000, ACCEPT_AHEAD.as_millis() as u64);
        assert_eq!(latest_accepted(now, ACCEPT_AHEAD, 0), at_ms(now + century));
        assert_eq!(latest_accepted(now, ACCEPT_AHEAD, at_ms(now)), at_ms(now + century));
        assert_eq!(latest_accepted(now, 2 * ACCEPT_AHEAD, 0), at_ms(now + 2 * century));
        // Its clock was 150 years ahead when it was restarted.
        let resumed_at = at_ms(now + century * 3 / 2);
        let latest = latest_accepted(now, ACCEPT_AHEAD, resumed_at);
        assert!(latest > resumed_at + at_ms(MARK_AHEAD_MS) && latest < resumed_at + at_ms(century / 50));
        assert!(latest_accepted(now, MOST_ACCEPT_AHEAD, 0) < Stamp::MAX / 2 + at_ms(now));
    }

    #[test]
    fn a_mark_is_renewed_before_the_stamps_reach_it() {
        let mut clock = Clock::resume(0);
        clock.observe(at_ms(1_000));
        clock.marked(clock.mark_soon().unwrap());
        clock.observe(at_ms(1_000 + MARK_AHEAD_MS / 4));
        assert_eq!(clock.mark_soon(), None);
        clock.observe(at_ms(1_000 + MARK_AHEAD_MS * 3 / 4));
        assert_eq!(clock.mark_soon(), Some(clock.last() + at_ms(MARK_AHEAD_MS)));
    }
}
