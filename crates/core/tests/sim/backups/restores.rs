//! Restores the backups of a run into new rings, whose clocks may be wrong.
//!
//! The backups have the versions and the times that the faults of the run have caused. Such a ring is only a map with
//! the clocks of three members, because a restore sends it nothing but plain requests.
//!
//! 1. A value that was written after the backup stays. That needs one clock of the backup that was not ahead, or a
//!    backup that is still in the future.
//! 2. With right clocks, a value that was written before the saved one is replaced. A missing key returns in any case.
//! 3. The restore of a backup after that of an earlier one either leaves exactly its values, or fails.
//! 4. A plain restore leaves exactly its values, or changes nothing. It continues itself after an interruption.

use super::{FAST_MS, Published, second_ring};
use bytes::Bytes;
use check::rng::Rng;
use futures_util::FutureExt;
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::backup::restore::{self, Difference, Mode, Outcome, Replaces, Restores, Target};
use thrifty_core::record::clock::{Stamp, at_ms};
use thrifty_core::record::{Record, Version};

/// How far a wrong clock is off. Nodes ignore one that is off by more than an hour.
const SKEWS_MS: [i64; 4] = [-1_800_000, -2_000, 2_000, 1_800_000];

/// How long after the backup its restore begins.
const DELAYS_MS: [u64; 3] = [1_000, 60_000, 2 * FAST_MS];

struct Ring<'a> {
    /// The right time.
    true_ms: u64,
    /// How far the clock of each member is ahead. At most one is wrong.
    skews_ms: [i64; 3],
    values: BTreeMap<Bytes, Record>,
    restores: Restores,
    unfinished: Option<Stamp>,
    backup: &'a Published,
}

impl<'a> Ring<'a> {
    fn new(backup: &'a Published, skew_ms: i64) -> Self {
        let (values, restores) = Default::default();
        Ring {
            true_ms: backup.known.true_ms,
            skews_ms: [skew_ms, 0, 0],
            values,
            restores,
            unfinished: None,
            backup,
        }
    }

    /// Writes through one member, which has seen no version but that of this key.
    fn put(&mut self, member: usize, key: &Bytes, value: Option<Bytes>) {
        let last = self.values.get(key).map_or(0, |record| record.version.hlc);
        let hlc = at_ms(self.true_ms.saturating_add_signed(self.skews_ms[member])).max(last + 1);
        self.values.insert(key.clone(), Record { value, ..Record::tombstone(Version { hlc, node: 1 }) });
    }

    fn value(&self, key: &Bytes) -> Option<&Bytes> {
        self.values.get(key)?.value.as_ref()
    }

    fn contents(&self) -> Contents {
        contents(&self.values)
    }

    fn restore(&mut self, backup: &'a Published, mode: Mode) -> Outcome {
        self.backup = backup;
        let layout = second_ring();
        let Ok(outcome) = restore::run(self, &layout, &backup.origin, mode).now_or_never().expect("no wait");
        outcome
    }
}

type Contents = BTreeMap<Bytes, Option<Bytes>>;

fn contents(values: &BTreeMap<Bytes, Record>) -> Contents {
    values.iter().map(|(key, record)| (key.clone(), record.value.clone())).collect()
}

impl Target for Ring<'_> {
    type Error = !;

    fn now_ms(&self) -> u64 {
        self.true_ms
    }

    fn lag_ms(&self) -> u64 {
        self.skews_ms[0].unsigned_abs()
    }

    async fn has_keys(&mut self) -> Result<bool, !> {
        Ok(!self.values.is_empty())
    }

    async fn compare(&mut self) -> Result<Difference, !> {
        let saved = &self.backup.values;
        let each = self.values.iter().map(|(key, found)| match saved.get(key) {
            None => Difference::OtherKeys,
            Some(saved) if saved.value != found.value => Difference::OtherValues,
            Some(_) => Difference::None,
        });
        let least = if self.values.len() < saved.len() { Difference::MissingKeys } else { Difference::None };
        Ok(each.fold(least, Difference::max))
    }

    async fn unfinished(&mut self) -> Result<Option<Stamp>, !> {
        Ok(self.unfinished)
    }

    async fn restore_users(&mut self) -> Result<(), !> {
        Ok(())
    }

    async fn begin(&mut self, stamp: Stamp, edit: impl FnOnce(&mut Restores)) -> Result<Option<Restores>, !> {
        self.unfinished = Some(stamp);
        edit(&mut self.restores);
        Ok(Some(self.restores.clone()))
    }

    async fn store(&mut self, replaces: Replaces) -> Result<u64, !> {
        let mut kept = 0;
        for (key, saved) in &self.backup.values {
            let is_same = self.value(key) == saved.value.as_ref();
            match self.values.get(key) {
                Some(found) if !replaces.replaces(Some(saved.version), found.version, is_same) => {
                    kept += u64::from(!is_same);
                }
                _ => self.put(1, key, saved.value.clone()),
            }
        }
        Ok(kept)
    }

    async fn count_others(&mut self) -> Result<u64, !> {
        Ok(self.values.keys().filter(|key| !self.backup.values.contains_key(*key)).count() as u64)
    }

    async fn delete_others(&mut self) -> Result<(), !> {
        self.values.retain(|key, _| self.backup.values.contains_key(key));
        Ok(())
    }

    async fn end(&mut self, restores: &Restores) -> Result<(), !> {
        self.restores.clone_from(restores);
        self.unfinished = None;
        Ok(())
    }

    async fn note_backup(&mut self, _: Duration) {}
}

/// Checks rules 1 and 2.
pub(super) fn check_one(backup: &Published, rng: &mut Rng) -> Result<(), String> {
    let (origin, moment_ms) = (&backup.origin, backup.known.true_ms);
    let made_ms = origin.as_of_ms.min(origin.tool_ms.unwrap_or(u64::MAX));
    let skew_ms = if rng.chance(500) { rng.pick(&SKEWS_MS) } else { 0 };
    let (mut ring, delay_ms) = (Ring::new(backup, skew_ms), rng.pick(&DELAYS_MS));
    let restore_ms = moment_ms + delay_ms;
    let mut expected = Vec::new();
    for (key, saved) in &backup.values {
        let (member, other) = (rng.below(3) as usize, Some(Bytes::from("other")));
        match rng.below(3) {
            0 if made_ms <= moment_ms || made_ms > restore_ms => {
                ring.true_ms = moment_ms + 1 + rng.below(delay_ms.min(3_000));
                ring.put(member, key, other.clone());
                expected.push((key, other));
            }
            1 if skew_ms == 0 && made_ms <= restore_ms => {
                ring.true_ms = saved.version.wall_ms().min(made_ms) - 1;
                ring.put(member, key, other);
                expected.push((key, saved.value.clone()));
            }
            _ => expected.push((key, saved.value.clone())),
        }
    }
    ring.true_ms = restore_ms;
    ring.restore(backup, Mode::Merge);
    match expected.into_iter().find(|(key, value)| ring.value(key) != value.as_ref()) {
        Some((key, value)) => Err(format!(
            "a restore leaves {key:?} as {:?}, not {value:?}: {origin:?} of {moment_ms}, a clock off by {skew_ms}",
            ring.value(key)
        )),
        None => Ok(()),
    }
}

/// Checks rule 3. Nothing tells the order of two backups whose clocks differ by little more than their times.
pub(super) fn check_two(earlier: &Published, later: &Published) -> Result<(), String> {
    let was_fast = |backup: &Published| backup.origin.as_of_ms > backup.known.true_ms + FAST_MS / 2;
    if earlier.origin.stamp() >= later.origin.stamp() && (!was_fast(earlier) || was_fast(later)) {
        return Ok(());
    }
    let mut ring = Ring::new(later, 0);
    ring.restore(earlier, Mode::Merge);
    let outcome = ring.restore(later, Mode::Merge);
    let mut keys = ring.values.keys().chain(later.values.keys());
    match keys.find(|key| ring.value(key) != later.values.get(*key).and_then(|it| it.value.as_ref())) {
        Some(key) if !matches!(outcome, Outcome::KeptOlder(..)) => Err(format!(
            "a restore ends as {outcome:?}, but keeps {key:?} of the earlier {:?}",
            earlier.origin
        )),
        _ => Ok(()),
    }
}

/// Checks rule 4, in a ring that has got the later backup.
pub(super) fn check_plain(earlier: &Published, later: &Published) -> Result<(), String> {
    let mut ring = Ring::new(later, 0);
    ring.restore(later, Mode::Plain);
    ring.values.pop_last();
    ring.unfinished = Some(later.origin.stamp());
    let outcome = ring.restore(later, Mode::Plain);
    if outcome != Outcome::Restored || ring.contents() != contents(&later.values) {
        return Err(format!("an interrupted restore continues as {outcome:?}: {:?}", later.origin));
    }

    let outcome = ring.restore(earlier, Mode::Plain);
    let expected = if outcome == Outcome::Restored { earlier } else { later };
    if ring.contents() != contents(&expected.values) {
        return Err(format!(
            "a plain restore ends as {outcome:?}, and mixes two states: {:?}",
            earlier.origin
        ));
    }
    Ok(())
}
