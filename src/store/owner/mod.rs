//! This node as an owner of keys: all that reads or writes its own replica.
//!
//! `executor` leads to the replica sets. `questions` answers coordinators, and `scans` reads parts of segments for their
//! scans. [`segments`] serves digests, and the merge of an upgrade. `expiry` has the time by which values have expired,
//! and `housekeeping` watches the disk and frees space. `sending` counts what a leaving node has sent, and `snapshots`
//! answers backups. `busy` tells when these have to give way to clients.

mod busy;
pub(super) mod executor;
mod expiry;
mod housekeeping;
mod questions;
mod scans;
pub(crate) mod segments;
mod sending;
mod snapshots;

use super::commit::committer::{AnyEngine, Committer};
use super::commit::free_space::{FreeSpace, SpaceGuard};
use super::error::StoreError;
use super::ring::{Ring, no_member};
use crate::core::executor::Input;
use crate::core::record::clock::Clock;
use crate::core::replica::{Refusal, Replica};
use crate::core::ring::layout::{Layout, Phase};
use crate::core::ring::node::Generation;
use crate::core::ring::token::Slot;
use crate::core::sets::Placement;
use crate::location::state::NodeState;
use crate::location::tasks;
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::text::counted;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Semaphore, watch};

/// See the module's documentation.
pub(crate) struct Owner {
    ring: Arc<Ring>,
    pub(super) engine: AnyEngine,
    pub(super) vault: Arc<dyn Vault>,
    pub(super) executor: executor::Mailbox,
    generation: Generation,
    /// The stamp above which the clock starts; see [`Clock::resume`].
    clock_mark: u64,
    /// Whether the node has no layout yet. The engine may then still hold records from a ring that the node has left.
    fresh: bool,
    /// Whether the node has started with a layout that awaits an upgrade.
    pub(super) starts_with_old_data: bool,
    /// It starts with the first layout.
    committer: OnceLock<Committer>,
    pub(super) space: Arc<SpaceGuard>,
    /// Limits the nodes that read segments from this one at the same time.
    pullers: Arc<Semaphore>,
    /// Limits the pages of scans that are read or wait for a thread.
    pages: Semaphore,
    /// Limits the threads that read them.
    page_readers: Semaphore,
    /// Limits the threads that look for empty segments.
    bitmap_builders: Arc<Semaphore>,
    pub(super) sending: sending::Sending,
    /// The keys that it had copied when the present transition began.
    copied_before: AtomicU64,
    /// Until when its queue makes it count as [`busy`], by the steady clock.
    busy_until_ms: AtomicU64,
    /// Why the storage failed, once it has.
    failed: watch::Sender<Option<String>>,
}

impl Owner {
    pub(super) fn new(
        ring: Arc<Ring>,
        state: &NodeState,
        engine: AnyEngine,
        free_space: Option<FreeSpace>,
    ) -> Self {
        Owner {
            ring,
            engine,
            vault: state.vault(),
            executor: executor::Mailbox::new(),
            generation: state.generation,
            clock_mark: state.clock_mark,
            fresh: state.layout.is_none(),
            starts_with_old_data: state.layout.as_deref().is_some_and(Layout::awaits_upgrade),
            committer: OnceLock::new(),
            space: Arc::new(SpaceGuard::new(free_space)),
            pullers: Arc::new(Semaphore::new(segments::MAX_PULLERS)),
            pages: Semaphore::new(scans::MAX_PAGES),
            page_readers: Semaphore::new(scans::PAGE_READERS),
            bitmap_builders: Arc::new(Semaphore::new(scans::BITMAP_BUILDERS)),
            sending: sending::Sending::default(),
            copied_before: AtomicU64::new(0),
            busy_until_ms: AtomicU64::new(0),
            failed: watch::Sender::default(),
        }
    }

    /// Deletes all records if the node is not a member of a ring. They are from a ring that the node has left.
    ///
    /// Otherwise they could come back to life in the next ring. Its epochs start again from the beginning, so a segment
    /// there could get the slot of an old one. Blocks; call it before the node joins a ring.
    pub(crate) fn forget_former_life(&self) -> Result<(), StorageError> {
        if self.fresh {
            for (slot, _) in self.engine.slots() {
                self.engine.drop_slot(slot)?;
            }
            self.engine.sync()?;
            self.engine.healed(&Vec::from_iter(self.engine.lost().slots))?;
        }
        Ok(())
    }

    /// Switches to a layout. Blocks.
    pub(super) fn install(&self, layout: Arc<Layout>) -> Result<(), StorageError> {
        let committer = match self.committer.get() {
            Some(committer) => committer,
            None => {
                let clock = Clock::resume(self.clock_mark);
                let replica =
                    Arc::new(Replica::new(self.ring.me, self.engine.clone(), layout.clone(), clock)?);
                self.space.look(&replica);
                let first =
                    Committer::new(replica, self.vault.clone(), self.space.clone(), self.failed.clone());
                if layout.has_logs() {
                    // The replica must not answer before it knows the tails.
                    self.open_executor(first.replica())?;
                }
                self.committer.get_or_init(|| first)
            }
        };
        self.sending.follow(&layout, self.ring.me, &self.engine);
        let before = committer.replica().layout();
        let is_newer = layout.epoch > before.epoch;
        committer.replica().install(layout.clone());
        if is_newer {
            self.log_received(committer.replica(), &before, &layout);
        }
        if layout.awaits_upgrade() {
            committer.replica().prepare_for_merge()?;
        } else if before.awaits_upgrade() {
            self.open_executor(committer.replica())?;
        } else {
            let placement = is_newer.then(|| Input::Install(Arc::new(Placement::new(layout))));
            self.executor.send(executor::Event::Inputs(Vec::from_iter(placement)));
        }
        Ok(())
    }

    /// Says at the end of a transition how many keys this node has copied for it.
    fn log_received(&self, replica: &Replica<AnyEngine>, before: &Layout, layout: &Layout) {
        if before.phase == Phase::Stable {
            self.copied_before.store(replica.copied_keys(), Ordering::Relaxed);
        }
        let is_new = |slot: &Slot| before.current_owners(slot.segment).all(|id| id != self.ring.me);
        if layout.phase == Phase::Stable && layout.slots(self.ring.me).iter().any(is_new) {
            let keys = replica.copied_keys() - self.copied_before.load(Ordering::Relaxed);
            news!("received {}", counted(keys, "key"));
        }
    }

    pub(super) fn committer(&self) -> Result<&Committer, StoreError> {
        self.committer.get().ok_or_else(no_member)
    }

    pub(super) fn replica(&self) -> Result<&Replica<AnyEngine>, StoreError> {
        self.committer().map(|committer| &**committer.replica())
    }

    pub(super) fn is_full(&self) -> bool {
        self.replica().is_ok_and(Replica::is_full)
    }

    /// Whether writes can't become durable here.
    pub(super) fn disk_hangs(&self) -> bool {
        self.failed.borrow().is_some() || self.committer().is_ok_and(|it| it.watchdog().hangs())
    }

    /// Makes all writes durable, because the node stops. Blocks.
    pub(crate) fn flush(&self) -> Result<(), StorageError> {
        self.engine.sync()
    }

    /// Runs blocking work outside of the async runtime. If the work panics, only this call fails.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Owner) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let owner = self.clone();
        let done = tasks::blocking(move || work(&owner)).await;
        done.map_err(|error| StoreError::Internal(format!("an internal error on this node: {error}")))?
    }

    /// The same for work that needs only the replica.
    pub(super) async fn with_replica<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Replica<AnyEngine>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.blocking(|owner| work(owner.replica()?).map_err(|refusal| owner.refused(&refusal))).await
    }

    /// The error for a refusal. If the engine has failed, the node stops.
    pub(super) fn refused(&self, refusal: &Refusal) -> StoreError {
        match refusal {
            Refusal::Stale(_) | Refusal::Behind(_) | Refusal::NotHeld(_) => {
                StoreError::Impossible(refusal.to_string())
            }
            Refusal::Lost(_) => StoreError::unavailable(refusal.to_string()),
            Refusal::Storage(error) => self.storage_error(error),
            Refusal::Full => {
                let folder = self.space.folder().map(|folder| format!(": {}", folder.display()));
                StoreError::exhausted(format!("{refusal}{}", folder.unwrap_or_default()))
            }
        }
    }

    /// Turns an error of the storage into one of the store. A fatal error stops the node: see [`Owner::failed`]. The
    /// others only refuse one request, for example because a value is too large.
    fn storage_error(&self, error: &StorageError) -> StoreError {
        if matches!(error, StorageError::DamagedValue { .. }) {
            return StoreError::unavailable(error.to_string());
        }
        if !error.is_fatal() {
            return StoreError::Invalid(error.to_string());
        }
        self.fail(error.to_string());
        StoreError::Aborted("this node's storage failed and it is stopping".into())
    }

    /// Stops the node, because none of its answers can be relied on.
    pub(super) fn fail(&self, why: String) {
        self.failed.send_replace(Some(why));
    }

    /// Waits until the storage fails, and returns the reason. The process must then exit, because none of its answers
    /// can be relied on.
    pub(crate) async fn failed(&self) -> String {
        let mut failed = self.failed.subscribe();
        // This can't fail, because the sender is still there.
        failed.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}
