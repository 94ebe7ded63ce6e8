//! Repeats: how a write is sent again without taking effect twice.
//!
//! When a coordinator dies, hangs or loses a race, its write may have taken effect or not. The write is then *repeated*
//! under the key's lock. The owners remember their last writes, so the lock step finds out what has happened. If they
//! can't tell, the outcome stays unknown.
//!
//! 1. The write's *origin* is the node that has the client, or a client that knows the ring. It gives the write a
//!    [`Window`]: an id, and the range of stamps that the first attempt may get.
//! 2. A coordinator sends a [`label`] beside each new record. It names the record's base, and has a *receipt* for each
//!    write in it: the id and the result.
//! 3. Each owner keeps [`notes`] of the records that it stores, with their labels.
//! 4. A repeat always locks its key, above the window. So the first attempt can't take effect later. The owners send
//!    their notes with their grants, and these show the [`fate`] of the earlier attempts.
//! 5. A repeat that is judged leaves a receipt even if it changes nothing, so that a later repeat changes nothing
//!    either. It is answered only after its round has written the key.
//!
//! The [coordinator](crate::coordinator) decides when to repeat a write, in its module `repeats`.

pub mod fate;
pub mod label;
pub mod notes;

use crate::mutants::{Mutant, planted};
use crate::record::clock::{Stamp, at_ms};
use crate::ring::token::Epoch;
use std::time::Duration;

/// A write of more bytes is *large*. A window's margin covers the upload of the others.
pub const QUICK_BYTES: usize = 32 << 10;

/// The upload rate that a window allows for the rest of a large write: 1 Mbit/s.
const BYTES_PER_MS: usize = 125;

/// Names a write in all its attempts. It is random, and has to differ only from those of the key's recent writes.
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
    /// The first attempt gets no stamp above this one, and each repeat does.
    pub ceiling: Stamp,
    /// Whether an earlier attempt may have sent a record.
    pub is_repeat: bool,
}

impl Window {
    /// The stamp that this attempt has to exceed. Its coordinator raises its clock to that.
    pub fn above(&self) -> Stamp {
        match self.is_repeat && !planted(Mutant::RepeatBelowCeiling) {
            true => self.ceiling.max(self.floor),
            false if planted(Mutant::FloorIgnored) => 0,
            false => self.floor,
        }
    }

    /// The highest stamp that this attempt may get.
    pub fn at_most(&self) -> Stamp {
        if self.is_repeat || planted(Mutant::CeilingIgnored) { Stamp::MAX } else { self.ceiling }
    }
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
