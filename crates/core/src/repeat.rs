//! Repeats: how a write is sent again without taking effect twice.
//!
//! When a leader dies or hangs, its write may have taken effect or not. The write is then *repeated* at the next leader.
//!
//! 1. The write's *origin* is the node that has the client, or a client that knows the ring. It gives the write a
//!    [`Window`]: an id, an epoch and a floor.
//! 2. The entry that carries out a write also stores its *receipt*: the id and the result.
//! 3. A repeat goes to the [set](crate::sets) that had the key at that epoch. If that has a receipt, the repeat gets its
//!    result. Otherwise it is carried out, and a first attempt that arrives later finds the receipt.
//! 4. A set forgets old receipts. Each attempt gets a stamp above the floor, so the set knows whether it could have
//!    forgotten this one. The outcome then stays unknown.
//!
//! The [coordinator](crate::coordinator) decides when to repeat a write, in its module `repeats`.

use crate::record::clock::{Stamp, at_ms};
use crate::ring::token::Epoch;
use std::time::Duration;

/// A write of more bytes is *large*. A window's margin covers the upload of the others.
pub const QUICK_BYTES: usize = 32 << 10;

/// The upload rate that a window allows for the rest of a large write: 1 Mbit/s.
const BYTES_PER_MS: usize = 125;

/// Names a write in all its attempts. It is random, and has to differ only from those of its set's recent writes.
pub type WriteId = u64;

/// The ceiling for a write of this size that has this much time left. It gets its stamp only when it has arrived.
pub fn after_upload(ceiling: Stamp, bytes: usize, left: Duration) -> Stamp {
    ceiling.saturating_add(at_ms(upload_time(bytes).min(left).as_millis() as u64))
}

/// How much longer than a small write one of this size may take on a narrow link.
pub fn upload_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes.saturating_sub(QUICK_BYTES) / BYTES_PER_MS) as u64)
}

/// Where the attempts of a write can be found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    /// The id of the write.
    pub id: WriteId,
    /// No attempt is carried out at an earlier epoch.
    pub epoch: Epoch,
    /// Each attempt gets a stamp above this one. It is also the write's age among those that wait for its key.
    pub floor: Stamp,
    /// Clients send it, and only nodes of 0.8.0 heed it: they give the first attempt no stamp above this one.
    pub ceiling: Stamp,
    /// Whether an earlier attempt may have sent a record.
    pub is_repeat: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_allows_for_the_upload_within_the_timeout() {
        let later = |(bytes, left)| after_upload(0, QUICK_BYTES + bytes, Duration::from_secs(left));
        assert_eq!([(100, 2), (1_000_000, 2), (1_000_000, 60)].map(later), [0, 2_000, 8_000].map(at_ms));
    }
}
