//! A host's disk as seen by one run of its node. A killed process takes its threads with it. Here the threads may
//! continue for a moment, and must not overwrite what the next run of the node writes.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use thrifty::storage::StorageError;
use thrifty::storage::engine::hooked::{Call, Hook};
use thrifty::storage::engine::memory::MemoryEngine;
use thrifty::storage::engine::{Dead, Engine};
use thrifty::storage::vault::{MemoryVault, Vault};

/// How many tombstones the hosts of all seeds have collected.
pub(crate) static DELETES_FORGOTTEN: AtomicU64 = AtomicU64::new(0);

/// How many expired values the hosts of all seeds have collected.
pub(crate) static EXPIRED_FORGOTTEN: AtomicU64 = AtomicU64::new(0);

/// One run of a node. After its end, it can change nothing on the disk.
#[derive(Clone, Default)]
pub(crate) struct Life(Arc<RwLock<bool>>);

impl Life {
    /// Ends it. Changes that are already running are complete on return.
    pub(crate) fn end(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    fn change<T>(&self, change: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let over = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if *over {
            let source = io::Error::other("this life is over");
            return Err(StorageError::Io { what: "changing a simulated disk".into(), source });
        }
        change()
    }
}

/// A part of a host's disk, as seen by one run of its node.
pub(crate) struct InLife<T> {
    pub(crate) on_disk: Arc<T>,
    pub(crate) life: Life,
}

impl Vault for InLife<MemoryVault> {
    fn load(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
        self.on_disk.load(name)
    }

    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        self.life.change(|| self.on_disk.save(name, bytes))
    }

    fn remove(&self, name: &str) -> Result<(), StorageError> {
        self.life.change(|| self.on_disk.remove(name))
    }
}

/// The hook of a host's engine in one run of its node.
impl Hook for InLife<MemoryEngine> {
    fn around<T>(
        &self,
        call: Call<'_>,
        run: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if let Call::Forget(dead) = call {
            for Dead { slot, key, version, .. } in dead {
                if let Some(record) = self.on_disk.get(*slot, key)?.filter(|it| it.version == *version) {
                    let count = if record.value.is_none() { &DELETES_FORGOTTEN } else { &EXPIRED_FORGOTTEN };
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        match call {
            Call::Get | Call::Scan(_) | Call::Check => run(),
            Call::Merge | Call::Sync | Call::DropSlot | Call::Forget(_) => self.life.change(run),
        }
    }
}
