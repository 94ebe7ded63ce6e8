//! Receipts: how a write is sent again without taking effect twice.
//!
//! The entry of a write has its id and its result. All receipts of an entry are one record, in a partition of the set
//! that never moves. So a skip and a copy treat them like other records. They are dropped by age and by size, up to the
//! set's **horizon**. A write whose floor is below that is refused, so no deadline has to be trusted.
//!
//! A repeat looks for a receipt. So does a first attempt, but only if its own repeat could have overtaken it: if the
//! set has logged a repeat whose floor is at least as high. So usually nothing is looked up, and no index is kept.
//!
//! | bytes | a receipt, in big-endian numbers |
//! | --- | --- |
//! | 8 | the id of the write |
//! | 1 | 0 if it was written, and from 1 to 4 why not; 5 for a program, and 6 if its output is not kept; 128 more if it has started a time to live |
//! | 8 | only then: the time of that start |
//! | 16 | the new version; otherwise that of the value which was in the way, or zeros |
//! | 4 | the number of its sums, the place of the first change that could not be made, or the size of the output |
//! | the rest | 8 bytes for each sum, or the output |

use crate::log::Term;
use crate::mutants::{Mutant, planted};
use crate::quick::QuickMap;
use crate::record::clock::{Stamp, at_ms};
use crate::record::{Record, Version};
use crate::repeat::WriteId;
use crate::replica::engine::{Engine, StorageError};
use crate::request::change::Unmet;
use crate::ring::node::Moment;
use crate::ring::token::Slot;
use crate::sets::{Attempt, Config, Now, Verdict};
use bytes::{Buf, BufMut, Bytes};
use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Duration;

/// A leader drops its index when no request has needed that for this long. Repeats come in bursts, after a fault.
const INDEX_IDLE_TIME: Duration = Duration::from_secs(2);

/// The most bytes of receipts that are read at once.
const PAGE_BYTES: usize = 1 << 20;

/// The horizon rises in steps of this part of a limit, because each rise starts a purge.
const STEPS_OF_LIMIT: usize = 4;

const REASONS: [Unmet; 4] = [Unmet::Condition, Unmet::NotANumber, Unmet::Structure, Unmet::Overflow];

const RAN: usize = 5;
const RAN_WITHOUT_OUTPUT: usize = 6;
const STARTS_TTL: u8 = 128;

/// The record of an entry's receipts, with its key.
pub(crate) fn record(clock: Stamp, receipts: Bytes) -> (Bytes, Record) {
    (Bytes::copy_from_slice(&clock.to_be_bytes()), Record::value(Version { hlc: clock, node: 0 }, receipts))
}

/// The horizon that drops the old receipts of a set with this clock.
pub(crate) fn horizon_by_age(clock: Stamp, config: &Config, now: &Now<'_>) -> Stamp {
    let age_ms = config.max_receipt_age.as_millis() as u64;
    let old_ms = now.time.clock_ms().saturating_sub(age_ms);
    clock.min(at_ms(old_ms - old_ms % age_ms.div_ceil(STEPS_OF_LIMIT as u64)))
}

/// The sizes of the receipts that this node has proposed, and that are above the horizon. Those of other leaders are
/// only dropped by age.
#[derive(Default, Debug)]
pub(crate) struct Sizes {
    entries: VecDeque<(Stamp, usize)>,
    total: usize,
}

impl Sizes {
    /// Adds those of an entry with this clock. Returns its horizon, which is at least the given one.
    pub(crate) fn add(&mut self, clock: Stamp, bytes: usize, mut horizon: Stamp, max_bytes: usize) -> Stamp {
        let limit = if self.total > max_bytes { max_bytes - max_bytes / STEPS_OF_LIMIT } else { max_bytes };
        while let Some((stamp, bytes)) =
            self.entries.pop_front_if(|(stamp, _)| *stamp <= horizon || self.total > limit)
        {
            self.total -= bytes;
            horizon = horizon.max(stamp);
        }
        if bytes > 0 {
            self.entries.push_back((clock, bytes));
            self.total += bytes;
        }
        // An entry of an earlier term may never have been committed.
        horizon.min(clock)
    }
}

/// A leader's receipts by their ids: all that have a stamp above some floor.
#[derive(Debug)]
pub(crate) struct Index {
    term: Term,
    floor: Stamp,
    verdicts: QuickMap<WriteId, Verdict>,
    /// The highest stamp of a record of receipts that is damaged.
    damaged: Stamp,
    used_at: Moment,
}

/// Whether a write has a receipt.
#[derive(Debug)]
pub(crate) enum Lookup {
    Found(Verdict),
    Absent,
    /// It may have been dropped or damaged.
    Unsure,
}

impl Index {
    /// An index for the leader of this term, which has yet to read the engine. The caller adds the uncommitted
    /// receipts.
    pub(crate) fn new(term: Term) -> Self {
        Index { term, floor: Stamp::MAX, verdicts: QuickMap::default(), damaged: 0, used_at: Moment::ZERO }
    }

    pub(crate) fn add(&mut self, receipts: &[u8]) -> Result<(), StorageError> {
        self.verdicts
            .extend(decode(receipts).ok_or_else(|| StorageError::corrupt("a receipt has a wrong format"))?);
        Ok(())
    }

    /// Looks for the receipt of a write. The slot has to be complete.
    pub(crate) fn find(
        &mut self,
        attempt: Attempt,
        engine: &impl Engine,
        slot: Slot,
        now: Moment,
    ) -> Result<Lookup, StorageError> {
        self.used_at = now;
        let mut after = attempt.floor;
        while after < self.floor {
            let page = engine.scan(slot, Bound::Excluded(&after.to_be_bytes()), PAGE_BYTES)?;
            after = page.last().map_or(Stamp::MAX, |(_, record)| record.version.hlc);
            for (_, record) in page {
                if record.is_lost() {
                    self.damaged = self.damaged.max(record.version.hlc);
                } else if record.version.hlc <= self.floor {
                    self.add(record.value.as_deref().unwrap_or_default())?;
                }
            }
        }
        self.floor = self.floor.min(attempt.floor);
        Ok(match self.verdicts.get(&attempt.id) {
            Some(verdict) => Lookup::Found(verdict.clone()),
            None if attempt.floor < self.damaged && !planted(Mutant::DamagedReceiptsIgnored) => {
                Lookup::Unsure
            }
            None => Lookup::Absent,
        })
    }

    /// Whether it is of another term, and so may lack receipts, or may have some that are never committed.
    pub(crate) fn is_of_other_term(&self, term: Term) -> bool {
        self.term != term
    }

    /// Whether it is not worth its memory. One that reaches below the horizon only grows.
    pub(crate) fn is_wasteful(&self, horizon: Stamp, now: Moment) -> bool {
        now >= self.used_at + INDEX_IDLE_TIME || self.floor < horizon
    }
}

/// Whether [`record`] can have made this, although it may be damaged by now.
pub(crate) fn is_record(key: &[u8], record: &Record) -> bool {
    key == record.version.hlc.to_be_bytes()
        && (record.is_lost() || record.value.as_deref().and_then(decode).is_some())
}

pub(crate) fn encode(id: WriteId, verdict: &Verdict, out: &mut Vec<u8>) {
    let (kind, version, number) = match verdict {
        Verdict::Written { version, sums, .. } => (0, Some(*version), sums.len()),
        Verdict::Unmet { at, why, version } => {
            let reason = REASONS.iter().position(|reason| reason == why).expect("each reason is listed");
            (1 + reason, *version, *at)
        }
        Verdict::Ran { version, output: Some(output), .. } => (RAN, *version, output.len()),
        Verdict::Ran { version, output: None, .. } => (RAN_WITHOUT_OUTPUT, *version, 0),
    };
    let version = version.unwrap_or(Version::ABSENT);
    out.put_u64(id);
    match verdict.ttl_start_ms() {
        Some(start_ms) => {
            out.put_u8(kind as u8 | STARTS_TTL);
            out.put_u64(start_ms);
        }
        None => out.put_u8(kind as u8),
    }
    out.put_u64(version.hlc);
    out.put_u64(version.node);
    out.put_u32(number as u32);
    match verdict {
        Verdict::Written { sums, .. } => sums.iter().for_each(|sum| out.put_i64(*sum)),
        Verdict::Ran { output: Some(output), .. } => out.put_slice(output),
        Verdict::Unmet { .. } | Verdict::Ran { output: None, .. } => {}
    }
}

/// The receipts of an entry, in order. `None` if they have a wrong format.
pub fn decode(mut from: &[u8]) -> Option<Vec<(WriteId, Verdict)>> {
    let mut receipts = Vec::new();
    while from.has_remaining() {
        let id = from.try_get_u64().ok()?;
        let kind = from.try_get_u8().ok()?;
        let ttl_start_ms = if kind & STARTS_TTL == 0 { None } else { Some(from.try_get_u64().ok()?) };
        let version = Version { hlc: from.try_get_u64().ok()?, node: from.try_get_u64().ok()? };
        let number = from.try_get_u32().ok()? as usize;
        let present = Some(version).filter(|version| *version != Version::ABSENT);
        let verdict = match usize::from(kind & !STARTS_TTL) {
            0 => Verdict::Written {
                version,
                sums: (0..number).map(|_| from.try_get_i64().ok()).collect::<Option<_>>()?,
                ttl_start_ms,
            },
            RAN => {
                let output = Bytes::copy_from_slice(from.split_off(..number)?);
                Verdict::Ran { version: present, output: Some(output), ttl_start_ms }
            }
            RAN_WITHOUT_OUTPUT => Verdict::Ran { version: present, output: None, ttl_start_ms },
            reason => Verdict::Unmet { at: number, why: *REASONS.get(reason - 1)?, version: present },
        };
        receipts.push((id, verdict));
    }
    Some(receipts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn verdicts() -> impl Strategy<Value = Verdict> {
        let version = || (1_u64.., any::<u64>()).prop_map(|(hlc, node)| Version { hlc, node });
        let unmet = (0..1000usize, proptest::sample::select(&REASONS[..]), proptest::option::of(version()));
        prop_oneof![
            (version(), vec(any::<i64>(), 0..4), any::<Option<u64>>())
                .prop_map(|(version, sums, ttl_start_ms)| Verdict::Written { version, sums, ttl_start_ms }),
            unmet.prop_map(|(at, why, version)| Verdict::Unmet { at, why, version }),
        ]
    }

    proptest! {
        #[test]
        fn receipts_survive_their_encoding_and_a_part_of_one_is_refused(
            receipts in vec((any::<WriteId>(), verdicts()), 1..5),
        ) {
            let mut encoded = Vec::new();
            for (id, verdict) in &receipts {
                encode(*id, verdict, &mut encoded);
            }
            prop_assert_eq!(decode(&encoded), Some(receipts));
            prop_assert_eq!(decode(&encoded[..encoded.len() - 1]), None);
        }
    }

    #[test]
    fn the_horizon_passes_the_oldest_receipts_when_they_take_too_much_space() {
        let mut sizes = Sizes::default();
        let horizons = Vec::from_iter((1..=8).map(|clock| sizes.add(clock, 100, 0, 400)));
        assert_eq!(horizons, [0, 0, 0, 0, 0, 2, 0, 4]);
    }
}
