//! What a simulated node keeps over a crash: an engine that loses unsynced writes, and the little state that must be
//! durable before messages depend on it.

use bytes::Bytes;
use std::ops::{Bound, RangeInclusive};
use std::sync::{Arc, Mutex};
use thrifty_core::record::Record;
use thrifty_core::record::clock::Stamp;
use thrifty_core::replica::engine::StorageError;
use thrifty_core::replica::engine::codec::Head;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::engine::{Dead, Engine, Entry, Merged, SlotStats};
use thrifty_core::replica::healing::Lost;
use thrifty_core::ring::ballot::Vote;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::token::{Epoch, Segment, Slot};

/// The engine of a node. Its processes use it one after the other.
#[derive(Clone, Default)]
pub(crate) struct SharedEngine(pub(crate) Arc<SimulatedEngine>, Arc<Mutex<Lost>>);

impl SharedEngine {
    /// Removes all records of these segments, as a server does with damaged ones.
    pub(crate) fn lose(&self, mut lost: Lost, segments: RangeInclusive<Segment>) {
        self.0.lose(|slot| segments.contains(&slot.segment));
        lost.slots.retain(|slot| segments.contains(&slot.segment));
        lost.slots.extend(self.lost().slots);
        *self.1.lock().expect("one thread uses it") = lost;
    }
}

impl Engine for SharedEngine {
    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.0.get(slot, key)
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<Head>, StorageError> {
        self.0.head(slot, key)
    }

    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        self.0.merge(entries)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.0.sync()
    }

    fn scan(&self, slot: Slot, from: Bound<&[u8]>, max: usize) -> Result<Vec<(Bytes, Record)>, StorageError> {
        self.0.scan(slot, from, max)
    }

    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError> {
        self.0.drop_slot(slot)
    }

    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        self.0.forget(dead)
    }

    fn slots(&self) -> Vec<(Slot, SlotStats)> {
        self.0.slots()
    }

    fn stats(&self, slot: Slot) -> SlotStats {
        self.0.stats(slot)
    }

    fn newest_at_open(&self) -> Stamp {
        self.0.newest_at_open()
    }

    fn needs_sync(&self) -> bool {
        self.0.needs_sync()
    }

    fn lost(&self) -> Lost {
        self.1.lock().expect("one thread uses it").clone()
    }

    fn healed(&self, slots: &[Slot]) -> Result<(), StorageError> {
        self.1.lock().expect("one thread uses it").slots.retain(|slot| !slots.contains(slot));
        Ok(())
    }
}

/// The state that survives a crash.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) engine: SharedEngine,
    /// The installed layout; `None` until a joining node gets one.
    pub(crate) layout: Option<Arc<Layout>>,
    /// The vote, and the installed epoch at which it was cast.
    pub(crate) vote: Option<(Epoch, Vote<Arc<Layout>>)>,
    /// The clock's durable mark.
    pub(crate) mark: Stamp,
    /// The time by which values have expired, as the node has shown.
    pub(crate) expired_ms: u64,
    /// The last Dual layout for which it gathered segments. Only the counters use it.
    pub(crate) gathered_at: Option<Epoch>,
    /// Whether it was a member of a Stable layout once. If so and it no longer is, it must stop for good.
    pub(crate) settled: bool,
}

impl Disk {
    /// The disk of a member of this layout.
    pub(crate) fn of(layout: Arc<Layout>) -> Self {
        Disk { layout: Some(layout), ..Disk::default() }
    }
}
