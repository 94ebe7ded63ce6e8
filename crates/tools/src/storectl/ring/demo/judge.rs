//! Counts the writes of the demonstration, and those that the ring has lost.

use std::collections::HashMap;
use std::time::Duration;

/// The last successful write of each key of one writer. No other writer uses these keys, and each new value is greater
/// than the last one.
#[derive(Default)]
pub(super) struct Journal(HashMap<u32, u64>);

impl Journal {
    /// A write of this value has succeeded.
    pub(super) fn acknowledged(&mut self, key: u32, value: u64) {
        self.0.insert(key, value);
    }

    /// Returns whether the ring has lost a write, now that a read has found this. A write that failed may have taken
    /// effect, so the value may be newer than the last one that succeeded.
    pub(super) fn has_lost(&mut self, key: u32, found: Option<u64>) -> bool {
        let Some(wrote) = self.0.get(&key).copied() else { return false };
        let lost = found.is_none_or(|found| found < wrote);
        if lost {
            // It counts once.
            self.0.remove(&key);
        }
        lost
    }

    /// All keys that were written.
    pub(super) fn keys(&self) -> Vec<u32> {
        self.0.keys().copied().collect()
    }
}

/// What all writers together have seen.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Tally {
    pub(super) acknowledged: u64,
    pub(super) lost: u64,
    /// The longest time in which one writer got no write through.
    pub(super) pause: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_counts_once() {
        let mut journal = Journal::default();
        assert!(!journal.has_lost(1, None), "it was never written");
        journal.acknowledged(1, 5);
        assert!(!journal.has_lost(1, Some(5)) && !journal.has_lost(1, Some(6)));
        assert!(journal.has_lost(1, Some(4)));
        assert!(!journal.has_lost(1, Some(4)));
        journal.acknowledged(1, 7);
        assert!(journal.has_lost(1, None));
        assert!(journal.keys().is_empty());
    }
}
