//! How a replica removes records that are no longer needed. [`collection`](crate::replica::collection) says when a key
//! may be removed with its version. The space of a value is free earlier.

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::replica::engine::{Dead, Engine, Entry, Sender};
use crate::replica::{Refusal, Replica};
use crate::ring::layout::Layout;
use crate::ring::token::{Epoch, Segment, Slot, Token};
use crate::watch::hint::{Hint, HintKind};
use bytes::Bytes;
use std::ops::Bound;

/// The size of the pages in which a replica looks for expired values.
const PAGE_BYTES: usize = 256 << 10;

impl<E: Engine> Replica<E> {
    /// Says for each of these records whether it may be collected: this node holds exactly this version, and it is a
    /// tombstone or has expired at `now_ms`. The confirmed records are durable when this returns.
    pub fn confirm(
        &self,
        epoch: Epoch,
        segment: Segment,
        dead: &[(Bytes, Version)],
        now_ms: u64,
    ) -> Result<Vec<bool>, Refusal> {
        let held = self.read_at_one_layout(|layout| {
            let slot = self.slot_at(layout, epoch, segment)?;
            let held = |(key, version): &(Bytes, Version)| {
                // The value itself doesn't matter, and may be large.
                let next = self.engine.outline(slot, Bound::Included(key), 0)?.into_iter().next();
                let record = next.filter(|(found, _)| found == key).map(|(_, record)| record);
                let now_ms = if planted(Mutant::ExpiredByOneClock) { u64::MAX } else { now_ms };
                let held = record.is_some_and(|record| {
                    let locked = record.is_locked() && !planted(Mutant::LockedCollected);
                    record.version == *version && record.visible(now_ms).is_none() && !locked
                });
                Ok(held || planted(Mutant::CollectedUnconfirmed))
            };
            dead.iter().map(held).collect::<Result<Vec<bool>, Refusal>>()
        })?;
        if !planted(Mutant::ConfirmedUnsynced) {
            self.sync()?;
        }
        Ok(held)
    }

    /// Succeeds if this node has installed the layout of this epoch, and it is a collecting one. It fails while the
    /// node [heals](crate::replica::healing).
    pub fn collects_at(&self, epoch: Epoch) -> Result<(), Refusal> {
        match self.lost().slots.first().filter(|_| !planted(Mutant::CollectedWhileHealing)) {
            Some(slot) => Err(Refusal::Lost(slot.segment)),
            None => Self::collecting(&self.layout(), epoch),
        }
    }

    fn collecting(layout: &Layout, epoch: Epoch) -> Result<(), Refusal> {
        Self::at_epoch(layout, epoch)?;
        if layout.collects() { Ok(()) } else { Err(Refusal::NotCollecting(epoch)) }
    }

    /// Deletes these records at the collecting layout of this epoch, unless this node holds another version by now. The
    /// durable mark of the clock must already cover them.
    pub fn forget(&self, epoch: Epoch, segment: Segment, dead: &[(Bytes, Version)]) -> Result<(), Refusal> {
        let (_guard, layout) = self.guard();
        let any = planted(Mutant::ForgottenAtAnyLayout);
        let epoch = if any { layout.epoch } else { epoch };
        if !any {
            Self::collecting(&layout, epoch)?;
        }
        let slot = self.slot_at(&layout, epoch, segment)?;
        let dead = dead.iter().map(|(key, version)| {
            let key = key.clone();
            Dead { slot, token: Token::of(&key), key, version: *version }
        });
        self.engine.forget(&dead.clone().collect::<Vec<_>>())?;
        self.log(dead.map(|Dead { key, version, .. }| Hint { key, version, kind: HintKind::Collected }));
        Ok(())
    }

    /// Frees the space of all values in a slot that have expired at `now_ms`, which must be durable. Returns how many
    /// there were.
    ///
    /// A tombstone of the same version replaces each of them. So the other owners may keep their values, which read as
    /// absent too.
    pub fn free_expired(&self, slot: Slot, now_ms: u64) -> Result<usize, Refusal> {
        let now_ms = if planted(Mutant::FreedBeforeExpiry) { u64::MAX } else { now_ms };
        let (mut from, mut freed) = (Bound::Unbounded, 0);
        loop {
            let page = self.engine.outline(slot, from.as_ref().map(|key: &Bytes| &**key), PAGE_BYTES)?;
            let Some((last, _)) = page.last() else {
                // A replica remembers all that isn't durable.
                if freed > 0 && self.engine.needs_sync() {
                    self.sync()?;
                }
                return Ok(freed);
            };
            from = Bound::Excluded(last.clone());
            let fits = |key: &Bytes| !self.is_exhausted() || self.is_worth_deleting(slot, key);
            let expired = |(key, record): &(Bytes, Record)| {
                record.value.is_some() && record.visible(now_ms).is_none() && fits(key)
            };
            let entry = |(key, record): (Bytes, Record)| {
                // A watch reports this version, and must not report a lower one for the value of another owner.
                let record = Record { renews: record.renews, ..Record::tombstone(record.version) };
                let token = Token::of(&key);
                Entry { slot, token, key, record, sender: Sender::Owner }
            };
            let entries: Vec<_> = page.into_iter().filter(expired).map(entry).collect();
            // The guard counts as a change, which would break the barrier of a backup.
            if entries.is_empty() {
                continue;
            }
            let (_guard, _layout) = self.guard();
            self.merge(&entries)?;
            freed += entries.len();
        }
    }
}

#[cfg(test)]
mod tests;
