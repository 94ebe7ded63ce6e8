//! When a node lets its sets [collect](crate::sets::Input::Collect) garbage, and when that garbage becomes a threat.

use crate::record::Record;
use crate::replica::engine::SlotStats;
use crate::ring::node::Moment;
use bytes::Bytes;
use std::time::Duration;

/// A node that can't wait collects at least this often in one interval.
pub const COLLECTIONS: u32 = 60;

/// With few records it collects more often. It pauses this long for each, which is ten times as long as reading it takes.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(10);

/// The shortest of these pauses.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);

/// The first collection runs after the interval divided by this, so that nodes which restart often still collect.
const FIRST_COLLECTION: u32 = 10;

/// Floors stay at most this far behind the time. Watches and transactions then seldom meet one that has risen.
const MAX_LAG: Duration = Duration::from_secs(60);

/// The size of a record without a value, in addition to its key.
const DEAD_BYTES: usize = 64;

/// More garbage than this is worth collecting on a node of any size.
const LITTLE_GARBAGE: u64 = 64 << 20;

/// A node whose data has grown by half since the last collection doesn't wait for its turn, if that is at least this much.
/// So values that expire soon take little more space than the others.
const LEAST_GROWTH: u64 = 256 << 20;

/// Nor does a node wait that has at least this many new tombstones, if they are a sixteenth of its records. Each scan
/// has to read them.
const MANY_TOMBSTONES: u64 = 10_000;

/// How often a node checks how much its data has grown.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// The times of a node's collections.
#[derive(Debug)]
pub struct Schedule {
    interval: Duration,
    /// The next collection of a node that can't wait.
    earliest: Moment,
    next: Moment,
    compares_at: Moment,
    /// The records that it held at the last comparison.
    records: u64,
    /// What the node held when it had last grown, or lost records.
    held_before: Option<SlotStats>,
    /// When the garbage that it has found by its growth is older than the lag.
    ripe_at: Option<Moment>,
}

impl Schedule {
    /// The schedule of a node that starts now.
    pub fn new(interval: Duration, now: Moment) -> Self {
        let next = now + interval / FIRST_COLLECTION;
        Schedule {
            interval,
            earliest: now,
            next,
            compares_at: now,
            records: 0,
            held_before: None,
            ripe_at: None,
        }
    }

    /// The lag of each collection.
    pub fn lag(&self) -> Duration {
        MAX_LAG.min(self.interval / 2)
    }

    /// Whether a collection is due, which the caller then begins. `totals` says what the node holds.
    pub fn is_due(&mut self, now: Moment, is_full: bool, totals: impl FnOnce() -> SlotStats) -> bool {
        if now >= self.compares_at {
            self.compares_at = now + COMPARE_EVERY;
            self.compare(totals(), now);
        }
        let is_ripe = self.ripe_at.is_some_and(|at| now >= at);
        if now < if is_full || is_ripe { self.earliest } else { self.next } {
            return false;
        }
        let pause = PAUSE_PER_RECORD.mul_f64(self.records as f64).max(SHORTEST_PAUSE);
        self.earliest = now + pause.min(self.interval / COLLECTIONS);
        self.next = now + self.interval;
        if is_ripe {
            self.ripe_at = None;
        }
        true
    }

    fn compare(&mut self, held: SlotStats, now: Moment) {
        self.records = held.records;
        let before = self.held_before.get_or_insert_with(|| held.clone());
        if has_grown(&held, before) {
            *before = held;
            self.ripe_at = self.ripe_at.or(Some(now + self.lag()));
        } else if held.records < before.records {
            *before = held;
        }
    }
}

/// The most space that garbage can take among these records. Only a search tells which values have expired.
pub fn most_garbage(held: &SlotStats) -> u64 {
    held.bytes + held.records * DEAD_BYTES as u64
}

/// The space that the tombstones among these records take.
pub fn tombstone_bytes(records: &[(Bytes, Record)]) -> u64 {
    let tombstones = records.iter().filter(|(_, record)| record.value.is_none());
    tombstones.map(|(key, _)| (key.len() + DEAD_BYTES) as u64).sum()
}

/// Whether garbage threatens to fill a node that has `held` bytes, and `room` until it refuses values. It does when it
/// has taken a third of the room. A little garbage beside much data doesn't count, since collecting it would not help.
pub fn threatens_to_fill(garbage: u64, held: u64, room: u64) -> bool {
    garbage >= room / 2 && garbage >= (held / 16).clamp(1 << 20, LITTLE_GARBAGE)
}

/// Whether the node has much more data or many more tombstones than before. The page of a tree counts as a tombstone
/// from the start: it is written once, and the stats don't tell when it is deleted.
fn has_grown(now: &SlotStats, before: &SlotStats) -> bool {
    let tombstones = |held: &SlotStats| held.records - held.keys;
    now.bytes > before.bytes + (before.bytes / 2).max(LEAST_GROWTH)
        || tombstones(now) >= tombstones(before) + (now.records / 16).max(MANY_TOMBSTONES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn held(keys: u64, tombstones: u64) -> SlotStats {
        SlotStats { keys, records: keys + tombstones, ..SlotStats::default() }
    }

    /// The seconds of the first hour at which a node collects.
    fn collections(is_full: bool, totals_at: impl Fn(u64) -> SlotStats) -> Vec<u64> {
        let mut schedule = Schedule::new(HOUR, Moment::ZERO);
        let is_due =
            |second: &u64| schedule.is_due(Moment::from_secs(*second), is_full, || totals_at(*second));
        (0..HOUR.as_secs()).filter(is_due).collect()
    }

    #[test]
    fn a_node_collects_soon_after_its_start_and_often_while_it_is_full() {
        assert_eq!(collections(false, |_| held(1, 0)), [360]);
        let while_full = |keys| collections(true, |_| held(keys, 0)).len();
        assert_eq!([1, 1_000_000, 1 << 30].map(while_full), [3_600, 360, COLLECTIONS as usize]);
    }

    #[test]
    fn a_node_whose_data_has_grown_collects_after_the_lag() {
        let deleted = |second| if second < 1_000 { held(40_000, 0) } else { held(0, 40_000) };
        assert_eq!(collections(false, deleted), [360, 1_060]);
        let grown = |second| SlotStats { bytes: if second < 1_000 { 0 } else { 1 << 30 }, ..held(1, 0) };
        assert_eq!(collections(false, grown), [360, 1_060]);
    }

    #[test]
    fn garbage_is_a_threat_well_before_it_fills_a_node_but_not_if_values_do() {
        let threatens =
            |garbage: u64, held: u64, room: u64| threatens_to_fill(garbage << 20, held << 20, room << 20);
        assert!(!threatens(300, 1_000_000, 700) && threatens(340, 1_000_000, 660));
        assert!(!threatens(2, 1_000, 0) && !threatens(0, 0, 0) && threatens(2, 3, 4));
    }

    #[test]
    fn many_deletes_bring_the_collection_forward() {
        assert!(has_grown(&held(1, 40_000), &held(40_001, 0)));
        assert!(!has_grown(&held(1, 9_000), &held(9_001, 0)));
        assert!(!has_grown(&held(1, 40_000), &held(1, 39_000)), "the last collection has left them");
        assert!(
            !has_grown(&held(1 << 30, 40_000), &held(1 << 30, 0)),
            "a search would cost more than they do"
        );
    }
}
