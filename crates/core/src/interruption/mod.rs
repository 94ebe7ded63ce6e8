//! Interruptions: times in which a node was paused or cut off for so long that its clients may have gone elsewhere.
//!
//! What these clients have sent still waits in the buffers of the node, or in those of the network. Meanwhile they have
//! sent it again through another node, and have written newer values. So the node must not carry it out any more.
//!
//! [`Heartbeat`] detects a pause, and [`contact`] detects a cut. Neither takes a node that is merely busy for
//! interrupted, because its clients would lose their connections just when they can least afford it.

pub mod contact;

use crate::ring::node::Moment;
use std::time::Duration;

/// A pause or a cut of this length is an interruption. It is the shortest timeout that clients of Redis usually have.
pub const INTERRUPTION: Duration = Duration::from_secs(1);

/// The time between two heartbeats. A pause counts from the last one, so it may seem that much longer.
pub const HEARTBEAT: Duration = Duration::from_millis(100);

/// Counts the pauses of a process.
///
/// The beats have to come from a thread that does nothing else. The system runs that one even on a busy machine.
#[derive(Debug)]
pub struct Heartbeat {
    last: Moment,
    pauses: u64,
}

impl Heartbeat {
    /// Begins with a beat.
    pub fn new(now: Moment) -> Self {
        Heartbeat { last: now, pauses: 0 }
    }

    /// Notes that the process runs. Returns the number of its pauses so far.
    pub fn beat(&mut self, now: Moment) -> u64 {
        if now >= self.overdue_at() {
            self.pauses += 1;
        }
        self.last = self.last.max(now);
        self.pauses
    }

    /// Until this moment, the last result of [`beat`](Heartbeat::beat) holds. Other threads may wake before that of the
    /// heartbeat, so from then on they have to beat themselves.
    pub fn overdue_at(&self) -> Moment {
        self.last + INTERRUPTION
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses<const N: usize>(beats_ms: [u64; N]) -> [u64; N] {
        let mut heartbeat = Heartbeat::new(Moment::ZERO);
        beats_ms.map(|ms| heartbeat.beat(Moment::from_millis(ms)))
    }

    #[test]
    fn late_beats_are_no_pause() {
        assert_eq!(pauses([999, 1_998, 2_997]), [0, 0, 0]);
    }

    #[test]
    fn each_pause_counts_once_however_many_threads_notice_it() {
        assert_eq!(pauses([1_000, 1_000, 1_001, 60_000, 1_002, 60_100]), [1, 1, 1, 2, 2, 2]);
    }
}
