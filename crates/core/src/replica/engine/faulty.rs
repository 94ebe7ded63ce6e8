//! An engine for tests that behaves like a failing disk.

#![allow(clippy::unwrap_used, missing_docs, reason = "only tests use it")]

use super::{Dead, Engine, Entry, Merged, SlotStats};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::engine::StorageError;
use crate::replica::engine::codec::Head;
use crate::replica::engine::simulated::SimulatedEngine;
use crate::replica::healing::Lost;
use crate::ring::token::Slot;
use bytes::Bytes;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, Mutex, OnceLock};

type During = Box<dyn FnOnce() + Send>;

/// An engine whose merges can be stopped before they do anything.
#[derive(Default)]
pub struct FaultyEngine {
    pub engine: SimulatedEngine,
    /// Each merge waits here twice: once when it arrives, and once before it continues.
    pub barrier: OnceLock<Arc<Barrier>>,
    /// Runs during the next read of a record.
    pub during_read: Mutex<Option<During>>,
    /// Whether the engine's own threads have died.
    pub dead: AtomicBool,
    /// The number of records that scans have returned.
    pub scanned: AtomicUsize,
    pub lost: Lost,
}

impl Engine for FaultyEngine {
    fn lost(&self) -> Lost {
        self.lost.clone()
    }

    fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let during = self.during_read.lock().unwrap().take();
        during.into_iter().for_each(|during| during());
        self.engine.get(slot, key)
    }

    fn head(&self, slot: Slot, key: &[u8]) -> Result<Option<Head>, StorageError> {
        self.engine.head(slot, key)
    }

    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        if let Some(barrier) = self.barrier.get() {
            barrier.wait();
            barrier.wait();
        }
        self.engine.merge(entries)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.engine.sync()
    }

    fn scan(
        &self,
        slot: Slot,
        from: Bound<&[u8]>,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let found = self.engine.scan(slot, from, max_bytes)?;
        self.scanned.fetch_add(found.len(), Ordering::Relaxed);
        Ok(found)
    }

    fn drop_slot(&self, slot: Slot) -> Result<(), StorageError> {
        self.engine.drop_slot(slot)
    }

    fn forget(&self, dead: &[Dead]) -> Result<(), StorageError> {
        self.engine.forget(dead)
    }

    fn slots(&self) -> Vec<(Slot, SlotStats)> {
        self.engine.slots()
    }

    fn stats(&self, slot: Slot) -> SlotStats {
        self.engine.stats(slot)
    }

    fn newest_at_open(&self) -> Stamp {
        self.engine.newest_at_open()
    }

    fn needs_sync(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), StorageError> {
        match self.dead.load(Ordering::Relaxed) {
            true => Err(StorageError::Poisoned { what: "data/1".into() }),
            false => Ok(()),
        }
    }
}
