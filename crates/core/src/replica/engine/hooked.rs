//! An engine for tests that wraps another one, so that a test can delay its calls, count them, or make them fail.

#![allow(clippy::unwrap_used, missing_docs, reason = "only tests use it")]

use super::batch::{Batch, BatchEngine};
use super::codec::Head;
use super::simulated::SimulatedEngine;
use super::{Batches, Dead, Engine, Entry, Merged, SlotStats, Snapshot, StorageError, forward};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::digest::Parts;
use crate::replica::healing::Lost;
use crate::request::question::{ScanPage, Stretch};
use crate::ring::token::{Segment, Slot};
use bytes::Bytes;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, Mutex, OnceLock};

type Done<T> = Result<T, StorageError>;
type Records = Vec<(Bytes, Record)>;

/// The calls that a [`Hook`] sees.
#[derive(Clone, Copy, Debug)]
pub enum Call<'a> {
    Get,
    /// Any scan, with its limit of bytes.
    Scan(usize),
    Check,
    /// A merge or a batch.
    Merge,
    Sync,
    DropSlot,
    Forget(&'a [Dead]),
}

/// What a test does around the calls of an engine.
pub trait Hook: Send + Sync + 'static {
    /// `run` makes the call.
    fn around<T>(&self, call: Call<'_>, run: impl FnOnce() -> Done<T>) -> Done<T>;
}

#[derive(Default)]
pub struct Hooked<E, H> {
    pub engine: E,
    pub hook: H,
}

impl<E, H> Hooked<E, H> {
    fn inner(&self) -> &E {
        &self.engine
    }
}

#[deny(clippy::missing_trait_methods)]
impl<E: Engine, H: Hook> Engine for Hooked<E, H> {
    fn page(&self, slot: Slot, stretch: &Stretch) -> Done<ScanPage> {
        super::page_by_scans(self, slot, stretch)
    }

    fn page_within(&self, slot: Slot, stretch: &Stretch, most: usize) -> Done<super::Within<ScanPage>> {
        self.page(slot, stretch).map(|page| page.within(most))
    }

    forward! {
        inner:
        get(slot: Slot, key: &[u8]) -> Done<Option<Record>> => Call::Get;
        head(slot: Slot, key: &[u8]) -> Done<Option<Head>>;
        merge(entries: &[Entry]) -> Done<Vec<Merged>> => Call::Merge;
        sync() -> Done<()> => Call::Sync;
        batches() -> Batches;
        scan(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Done<Records> => Call::Scan(bytes);
        outline(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Done<Records> => Call::Scan(bytes);
        outline_backward(slot: Slot, from: Bound<&[u8]>, bytes: usize) -> Done<Records> => Call::Scan(bytes);
        drop_slot(slot: Slot) -> Done<()> => Call::DropSlot;
        forget(dead: &[Dead]) -> Done<()> => Call::Forget(dead);
        slots() -> Vec<(Slot, SlotStats)>;
        estimates() -> Vec<(Slot, SlotStats)>;
        stats(slot: Slot) -> SlotStats;
        digests(slot: Slot) -> Done<Parts>;
        snapshot() -> Done<Arc<dyn Snapshot>>;
        newest_at_open() -> Stamp;
        needs_sync() -> bool;
        check() -> Done<()> => Call::Check;
        damaged() -> Vec<(Slot, Bytes)>;
        may_recover() -> bool;
        scrub(segment: Segment, goes_on: &mut dyn FnMut(u64) -> bool) -> Done<()>;
        mend_files() -> Done<u64>;
        misses_values() -> bool;
        lost() -> Lost;
        healed(slots: &[Slot]) -> Done<()>;
        delete_damaged_files() -> Done<bool>;
        delete_unneeded_files(free: u64) -> Done<()>;
        reclaim(free: u64) -> Done<()>;
    }
}

impl<E: BatchEngine, H: Hook> BatchEngine for Hooked<E, H> {
    fn write(&self, batch: &Batch) -> Done<Vec<Merged>> {
        self.hook.around(Call::Merge, || self.engine.write(batch))
    }
}

/// An engine that behaves like a failing disk.
pub type FaultyEngine = Hooked<SimulatedEngine, Faults>;

#[derive(Default)]
pub struct Faults {
    /// Each merge waits here twice: once when it arrives, and once before it continues.
    pub barrier: OnceLock<Arc<Barrier>>,
    /// Runs during the next read.
    pub during_read: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// Whether the engine's own threads have died.
    pub dead: AtomicBool,
    /// Whether scans find damaged blocks.
    pub is_unreadable: AtomicBool,
    /// The bytes that scans have asked for.
    pub scanned: AtomicUsize,
}

impl Hook for Faults {
    fn around<T>(&self, call: Call<'_>, run: impl FnOnce() -> Done<T>) -> Done<T> {
        let during = self.during_read.lock().unwrap().take_if(|_| matches!(call, Call::Get | Call::Scan(_)));
        if let Some(during) = during {
            during();
        }
        match call {
            Call::Merge => self.barrier.get().into_iter().for_each(|it| _ = (it.wait(), it.wait())),
            Call::Scan(_) if self.is_unreadable.load(Ordering::Relaxed) => {
                return Err(StorageError::corrupt("a block"));
            }
            Call::Scan(bytes) => _ = self.scanned.fetch_add(bytes, Ordering::Relaxed),
            Call::Check if self.dead.load(Ordering::Relaxed) => {
                return Err(StorageError::Poisoned { what: "data/1".into() });
            }
            _ => {}
        }
        run()
    }
}
