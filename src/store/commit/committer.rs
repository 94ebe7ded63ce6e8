//! The replica of a running node, with all that goes with a write to it.
//!
//! The executor decides what is written, and when it is synced. The committer lets the watchdog time each such write,
//! and checks the free space after it. It also saves the mark of the replica's clock.

use crate::core::record::clock::at_ms;
use crate::core::replica::Replica;
use crate::core::ring::node::Moment;
use crate::location::state::save_clock;
use crate::storage::StorageError;
use crate::storage::engine::batch::BatchEngine;
use crate::storage::vault::Vault;
use crate::store::blocking;
use crate::store::commit::disk_watchdog::DiskWatchdog;
use crate::store::commit::free_space::SpaceGuard;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

/// The engine of a running node.
pub type AnyEngine = Arc<dyn BatchEngine>;

/// See the module's documentation. Cheap to clone.
#[derive(Clone)]
pub(in crate::store) struct Committer {
    replica: Arc<Replica<AnyEngine>>,
    vault: Arc<dyn Vault>,
    space: Arc<SpaceGuard>,
    watchdog: Arc<DiskWatchdog>,
    /// The start of the steady clock by which barriers and snapshots run out.
    started: tokio::time::Instant,
    failed: watch::Sender<Option<String>>,
}

impl Committer {
    /// `failed` gets the reason if the engine [fails](Committer::fail).
    pub(in crate::store) fn new(
        replica: Arc<Replica<AnyEngine>>,
        vault: Arc<dyn Vault>,
        space: Arc<SpaceGuard>,
        failed: watch::Sender<Option<String>>,
    ) -> Self {
        let watchdog = Arc::new(DiskWatchdog::new());
        Committer { replica, vault, space, watchdog, started: tokio::time::Instant::now(), failed }
    }

    pub(in crate::store) fn replica(&self) -> &Arc<Replica<AnyEngine>> {
        &self.replica
    }

    /// The steady clock of barriers and snapshots.
    pub(in crate::store) fn now(&self) -> Moment {
        self.started.elapsed()
    }

    /// Runs `write` under the watchdog, and checks the free space. Blocks.
    pub(in crate::store) fn write(
        &self,
        write: impl FnOnce() -> Result<(), Arc<StorageError>>,
    ) -> Result<(), Arc<StorageError>> {
        self.watchdog.begins();
        write()?;
        self.watchdog.ends();
        self.space.look(&self.replica);
        Ok(())
    }

    /// The same, but it also makes the engine durable.
    pub(in crate::store) fn sync(
        &self,
        write: impl FnOnce() -> Result<(), Arc<StorageError>>,
    ) -> Result<(), Arc<StorageError>> {
        self.write(|| {
            write()?;
            let begun = Instant::now();
            self.replica.sync()?;
            self.watchdog.synced(begun.elapsed());
            Ok(())
        })
    }

    /// Detects a disk that hangs.
    pub(in crate::store) fn watchdog(&self) -> &DiskWatchdog {
        &self.watchdog
    }

    /// Reports that the engine failed. The process must then exit, because no answer of this node can be relied on.
    pub(in crate::store) fn fail(&self, error: &StorageError) {
        self.failed.send_replace(Some(error.to_string()));
    }

    /// Saves a higher mark if the clock is near the last one. After a restart, the clock continues above the mark. Only
    /// one task may call this, because otherwise the lower of two marks could be saved last.
    pub(in crate::store) async fn cover_clock_ahead(&self, now_ms: u64) -> Result<(), StorageError> {
        self.replica.clock().observe(at_ms(now_ms));
        let Some(mark) = self.replica.clock().mark_soon() else { return Ok(()) };
        let vault = self.vault.clone();
        blocking::run(move || save_clock(&*vault, mark)).await?;
        self.replica.clock().marked(mark);
        Ok(())
    }
}

/// The message of a panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
