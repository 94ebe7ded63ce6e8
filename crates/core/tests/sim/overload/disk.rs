//! The store of a node that never restarts. It keeps no logs, and only counts the bytes that they would take.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use thrifty_core::log::{self, Write};
use thrifty_core::record::Record;
use thrifty_core::replica::engine::memory::MemoryEngine;
use thrifty_core::replica::engine::{Engine, StorageError};
use thrifty_core::sets::{Action, Change, Store};

/// The fixed cost of a record for a disk, in bytes. The size of its value is added.
pub(super) const RECORD_BYTES: u64 = 1 << 10;

/// Its clones share the records and the count.
#[derive(Clone)]
pub(super) struct Disk {
    engine: Arc<MemoryEngine>,
    unsynced: Arc<AtomicU64>,
}

impl Disk {
    pub(super) fn new() -> Self {
        Disk { engine: Arc::new(MemoryEngine::new()), unsynced: Arc::default() }
    }

    /// The bytes that were written since the last call.
    pub(super) fn take_unsynced(&self) -> u64 {
        self.unsynced.swap(0, Ordering::Relaxed)
    }

    fn count<'a>(&self, records: impl Iterator<Item = &'a Record>) {
        let bytes = records.map(|record| RECORD_BYTES + record.value.as_ref().map_or(0, Bytes::len) as u64);
        self.unsynced.fetch_add(bytes.sum(), Ordering::Relaxed);
    }
}

impl Store for Disk {
    type Engine = MemoryEngine;

    fn engine(&self) -> &MemoryEngine {
        &self.engine
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        for change in changes {
            match change {
                Change::Log(_, Write::Append(log::Entry { command: Some(command), .. })) => {
                    if let Action::Write(writes) = &command.action {
                        self.count(writes.records.iter().map(|written| &written.record));
                    }
                }
                Change::Apply(entries) => _ = self.engine.merge(&entries)?,
                Change::Merge(entries) => {
                    self.count(entries.iter().map(|entry| &entry.record));
                    self.engine.merge(&entries)?;
                }
                Change::Log(..) | Change::Hold(..) | Change::Close(_) => {}
            }
        }
        Ok(())
    }
}
