//! The store: keys and values on the ring. The location service says which nodes own a key; this module reads and
//! writes it there.
//!
//! This is the async layer around the core. The core's `Coordinator` decides what happens to each request, and
//! [`Replica`] decides what a node accepts. The code here carries their questions and answers over the network, and
//! holds each answer back until the data it names is durable.
//!
//! A *request* comes from a client. A *question* goes from one node to another, or to the node's own replica.
//!
//! - [`service`]: the gRPC service for clients
//! - [`requests`]: requests of clients, from their arrival to their answer
//! - [`peers`]: questions between nodes, and the gRPC service for them
//! - [`commit`]: writing to this node's own disk
//! - [`sync`]: handoff, repair and garbage collection in the background
//! - `watches`: sends changes of keys to clients
//! - `error`: why a request failed, and whether anything was done
//! - `messages`: requests, replies and errors as protobuf messages
//! - `counters`: counts requests for status reports and metrics
//! - `metrics`: what Prometheus gets

pub mod commit;
mod counters;
pub(crate) mod error;
pub(crate) mod messages;
pub(crate) mod metrics;
pub mod peers;
pub mod requests;
pub mod service;
pub mod sync;
pub(crate) mod watches;

use crate::cache::{Cache, CacheConfig};
use crate::core::record::clock::Clock;
use crate::core::replica::collection::Found;
use crate::core::replica::repair::RepairProgress;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Epoch;
use crate::location::state::NodeState;
use crate::location::{Boxed, Holdings, Location, Progress, RequestCounts, SegmentHost};
use crate::replica::Replica;
use crate::storage::vault::Vault;
use crate::storage::{Batches, StorageError};
use crate::wire::MAX_CONNECTION_BYTES;
use crate::wire::budget::Budget;
use commit::committer::{AnyEngine, Committer};
use commit::disk_watchdog;
use commit::free_space::{FreeSpace, SpaceGuard};
use counters::Counters;
use error::StoreError;
use peers::inbound_links::InboundLinks;
use peers::links::Links;
use requests::{Interpreter, scan, task};
pub(crate) use service::Stage;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use sync::handoff::Clients;
use sync::{garbage, handoff, mend, repair};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use watches::Watches;

/// The most memory for all clients' requests and their answers together: 256 of the largest.
const MAX_BYTES: usize = 8 * MAX_CONNECTION_BYTES;

/// How often the node saves the clock's mark if needed, checks the free space, and closes links to former members.
const HOUSEKEEPING: Duration = Duration::from_secs(1);

struct Inner {
    engine: AnyEngine,
    vault: Arc<dyn Vault>,
    me: NodeId,
    /// The stamp above which the clock starts; see [`Clock::resume`].
    clock_mark: u64,
    /// Whether the node has no layout yet. The engine may then still hold records from a ring that the node has left.
    fresh: bool,
    started: Instant,
    location: OnceLock<Location>,
    committer: OnceLock<Committer>,
    links: Links,
    inbound_links: InboundLinks,
    streams: watch::Sender<Stage>,
    coordinator: task::Handle,
    interpreter: Arc<dyn Interpreter>,
    counters: Counters,
    budget: Arc<Budget>,
    /// Limits the questions that wait until this node has installed a newer layout.
    ahead: Arc<Semaphore>,
    /// Limits the nodes that read segments from this one at the same time.
    pullers: Arc<Semaphore>,
    /// Limits the scans that run at the same time.
    scans: Arc<Semaphore>,
    /// Limits the pages of scans that are read at the same time.
    pages: Arc<Semaphore>,
    /// Which garbage this node has found, and the epoch at which it waits to collect it.
    found: watch::Sender<(Epoch, Found)>,
    /// The connections that repair uses. One repair round runs at a time, and holds this lock.
    repairing: tokio::sync::Mutex<Clients>,
    /// The progress of the running round of repair, or of the last one.
    repaired: Mutex<RepairProgress>,
    /// The keys that repair has copied since the start.
    keys_repaired: AtomicU64,
    space: Arc<SpaceGuard>,
    cache: Cache,
    watches: Watches,
    /// Why the storage failed, once it has.
    failed: watch::Sender<Option<String>>,
}

/// One node's share of the store. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("me", &self.0.me).finish_non_exhaustive()
    }
}

impl Store {
    /// A store that serves from `engine` as soon as it has a layout. It checks `free_space` before each batch of
    /// writes; without `free_space`, it never refuses writes for lack of space.
    pub(crate) fn new(
        state: &NodeState,
        engine: AnyEngine,
        free_space: Option<FreeSpace>,
        cache: CacheConfig,
        interpreter: Arc<dyn Interpreter>,
    ) -> Self {
        Store(Arc::new(Inner {
            engine,
            vault: state.vault(),
            me: state.id,
            clock_mark: state.clock_mark,
            fresh: state.layout.is_none(),
            started: Instant::now(),
            location: OnceLock::new(),
            committer: OnceLock::new(),
            links: Links::default(),
            inbound_links: InboundLinks::default(),
            streams: watch::Sender::default(),
            coordinator: task::Handle::new(),
            interpreter,
            counters: Counters::new(),
            budget: Budget::new(MAX_BYTES),
            ahead: Arc::new(Semaphore::new(peers::MAX_AHEAD)),
            pullers: Arc::new(Semaphore::new(handoff::MAX_PULLERS)),
            scans: Arc::new(Semaphore::new(scan::MAX_SCANS)),
            pages: Arc::new(Semaphore::new(peers::MAX_PAGES)),
            found: watch::Sender::default(),
            repairing: tokio::sync::Mutex::default(),
            repaired: Mutex::default(),
            keys_repaired: AtomicU64::new(0),
            space: Arc::new(SpaceGuard::new(free_space)),
            cache: Cache::new(cache),
            watches: Watches::default(),
            failed: watch::channel(None).0,
        }))
    }

    /// Deletes all records if the node is not a member of a ring. They are from a ring that the node has left.
    ///
    /// Otherwise they could come back to life in the next ring. Its epochs start again from the beginning, so a segment
    /// there could get the slot of an old one. Blocks; call it before the node joins a ring.
    pub fn forget_former_life(&self) -> Result<(), StorageError> {
        if self.0.fresh {
            for (slot, _) in self.0.engine.slots() {
                self.0.engine.drop_slot(slot)?;
            }
            self.0.engine.sync()?;
        }
        Ok(())
    }

    /// Connects the store to the location service. Called once, before the store serves requests.
    pub fn attach(&self, location: Location) {
        let _only_once = self.0.location.set(location);
    }

    pub(crate) fn location(&self) -> &Location {
        match self.0.location.get() {
            Some(location) => location,
            None => unreachable!("a store is attached to its location before it is asked anything"),
        }
    }

    pub(crate) fn layout(&self) -> Result<Arc<Layout>, StoreError> {
        self.location().layout().ok_or_else(|| StoreError::unavailable("this node is not yet part of a ring"))
    }

    fn committer(&self) -> Result<&Committer, StoreError> {
        self.0.committer.get().ok_or_else(|| StoreError::unavailable("this node is not yet part of a ring"))
    }

    fn replica(&self) -> Result<&Replica<AnyEngine>, StoreError> {
        self.committer().map(|committer| &**committer.replica())
    }

    /// Saves the clock's mark if it is due: see [`Committer::cover_clock`].
    async fn cover_clock(&self) -> Result<(), StoreError> {
        let covered = self.committer()?.cover_clock().await;
        covered.map_err(|error| self.storage_error(&error))
    }

    /// Makes records from other nodes durable.
    async fn sync_pulled(&self) -> Result<(), StoreError> {
        self.blocking(|store| store.replica()?.sync().map_err(|error| store.storage_error(&error))).await
    }

    /// The same, and saves the clock's mark, because those records may have raised the clock.
    async fn keep_pulled(&self) -> Result<(), StoreError> {
        self.sync_pulled().await?;
        self.cover_clock().await
    }

    /// Runs blocking work outside of the async runtime. If the work panics, only this call fails.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&store)).await;
        done.map_err(|error| StoreError::Internal(format!("an internal error on this node: {error}")))?
    }

    /// Turns an error of the storage into one of the store. A fatal error stops the node: see [`Store::failed`]. The
    /// others only refuse one request, for example because a value is too large.
    fn storage_error(&self, error: &StorageError) -> StoreError {
        if matches!(error, StorageError::DamagedValue { .. }) {
            return StoreError::unavailable(error.to_string());
        }
        if !error.is_fatal() {
            return StoreError::Invalid(error.to_string());
        }
        self.0.failed.send_replace(Some(error.to_string()));
        StoreError::Aborted("this node's storage failed and it is stopping".into())
    }

    /// The memory that clients' requests and their answers share.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.0.budget
    }

    /// How many client requests have been accepted and have not ended.
    pub fn in_flight(&self) -> usize {
        self.0.coordinator.in_flight()
    }

    /// Waits until the storage fails, and returns the reason. The process must then exit, because none of its answers
    /// can be relied on.
    pub async fn failed(&self) -> String {
        let mut failed = self.0.failed.subscribe();
        let why = failed.wait_for(Option::is_some).await.map(|why| why.clone());
        match why {
            Ok(why) => why.unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Runs the background work of the store, for as long as the node runs.
    pub async fn housekeeping(self) {
        // The coordinator has a task of its own, which ends with this one. If it panics, so does this one.
        let mut coordinating = JoinSet::new();
        coordinating.spawn(task::run(self.clone()));
        let (repair, collect) = (repair::run(self.clone()), garbage::run(self.clone()));
        let (reclaim, expire) = (self.0.space.reclaim(&self), self.0.space.expire(&self));
        let mend = mend::run(self.clone());
        tokio::join!(
            coordinating.join_all(),
            repair,
            collect,
            mend,
            reclaim,
            expire,
            self.maintain(),
            self.watch_disk(),
            self.watch_engine()
        );
    }

    async fn watch_engine(&self) {
        let error = disk_watchdog::death(&self.0.engine).await;
        self.storage_error(&error);
        std::future::pending().await
    }

    /// Logs when the disk hangs. Separate from [`Store::maintain`], which may itself wait for the disk.
    async fn watch_disk(&self) {
        let mut every = tokio::time::interval(HOUSEKEEPING);
        loop {
            every.tick().await;
            if let Some(committer) = self.0.committer.get() {
                committer.watchdog().look(&self.0.space);
            }
        }
    }

    /// Checks the wall clock, saves the clock's mark early, drops unused links and logs, and checks the free space.
    async fn maintain(&self) {
        let mut every = tokio::time::interval(HOUSEKEEPING);
        loop {
            every.tick().await;
            let Some(committer) = self.0.committer.get() else { continue };
            let clocks = self.location().clocks();
            let layout = self.location().layout();
            let others: Option<Vec<NodeId>> =
                layout.map(|layout| layout.ids().filter(|id| *id != self.0.me).collect());
            clocks.review(committer.replica().clock().last(), &others.unwrap_or_default());
            if let Err(error) = committer.cover_clock_ahead(clocks.now_ms()).await {
                committer.fail(&error);
            }
            let _reported = self.save_expired_soon().await;
            self.drop_unused_change_log();
            if let Some(layout) = self.location().layout() {
                self.0.links.retain(|id| layout.is_member(id));
            }
            let (space, replica) = (self.0.space.clone(), committer.replica().clone());
            // On a network disk, even reading the free space may take long.
            if let Err(panic) = tokio::task::spawn_blocking(move || space.look(&replica)).await {
                std::panic::resume_unwind(panic.into_panic());
            }
        }
    }

    /// How this node serves streams of requests. It stops only after all receivers are dropped, or a limited time.
    pub(crate) fn stage(&self) -> watch::Receiver<Stage> {
        self.0.streams.subscribe()
    }

    /// Takes no new requests from streams, because this node stops. Waits until no request is in progress, and all
    /// streams have ended.
    pub(crate) async fn drain(&self) {
        self.0.streams.send_replace(Stage::Stopping);
        self.0.streams.closed().await;
        while self.in_flight() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Closes the links from other nodes, and the streams of clients that have not ended them.
    pub(crate) fn end_streams(&self) {
        self.0.inbound_links.end();
        self.0.streams.send_replace(Stage::Ended);
    }

    /// Deletes the segments that belong to other nodes since this layout, once a majority of the members reports it.
    fn drop_unneeded_later(&self, layout: Arc<Layout>) {
        if self.replica().is_ok_and(|replica| replica.unneeded(&layout).is_empty()) {
            return;
        }
        let store = self.clone();
        tokio::spawn(async move {
            if !store.location().is_agreed(&layout).await {
                return;
            }
            // This may take long, and no request has to wait for it.
            tokio::task::spawn_blocking(move || {
                let Some(committer) = store.0.committer.get() else { return };
                if let Err(error) = committer.replica().tidy(&layout) {
                    committer.fail(&error);
                }
            });
        });
    }

    /// Makes all writes durable.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.0.engine.sync()
    }
}

impl SegmentHost for Store {
    fn install(&self, layout: Arc<Layout>) -> Result<(), StorageError> {
        if let Some(committer) = self.0.committer.get() {
            committer.replica().install(layout.clone());
            self.drop_unneeded_later(layout);
            return Ok(());
        }
        let clock = Clock::resume(self.0.clock_mark);
        let replica = Arc::new(Replica::new(self.0.me, self.0.engine.clone(), layout.clone(), clock)?);
        self.0.space.look(&replica);
        let (vault, space) = (self.0.vault.clone(), self.0.space.clone());
        let committer = Committer::start(replica, vault, space, self.0.failed.clone())?;
        let _only_once = self.0.committer.set(committer);
        self.drop_unneeded_later(layout);
        Ok(())
    }

    fn gather(&self, location: Location, layout: Arc<Layout>, progress: Arc<Progress>) -> Boxed<bool> {
        let store = self.clone();
        Box::pin(async move {
            debug_assert_eq!(location.me(), store.0.me);
            handoff::gather(&store, &layout, &progress).await
        })
    }

    fn holdings(&self) -> Option<Holdings> {
        let committer = self.0.committer.get()?;
        let replica = committer.replica();
        let totals = replica.totals();
        let used = self.0.cache.used();
        Some(Holdings {
            keys: totals.keys,
            bytes: totals.bytes,
            full: replica.is_full(),
            cache_hits: used.map(|used| used.hits),
            cache_misses: used.map(|used| used.misses),
            sync_p99: committer.watchdog().p99(),
            free_bytes: self.0.space.last_seen().map(|(free, _)| free),
        })
    }

    fn requests(&self) -> Option<RequestCounts> {
        Some(self.0.counters.snapshot())
    }

    fn found(&self, epoch: Epoch) -> Found {
        let (at, found) = *self.0.found.borrow();
        if at == epoch { found } else { Found::Nothing }
    }

    fn is_full(&self) -> bool {
        self.replica().is_ok_and(Replica::is_full)
    }

    fn batches(&self) -> Batches {
        self.0.engine.batches()
    }

    fn watches(&self) -> u64 {
        self.0.watches.count.held() as u64
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::request::judge::{Judged, Judging};
    use crate::core::ring::layout::Kind;
    use crate::core::ring::token::{Segment, Slot, Token};
    use crate::location::{LocationConfig, agent};
    use crate::storage::engine::memory::MemoryEngine;
    use crate::storage::engine::{Engine, Entry, Sender};
    use crate::storage::vault::MemoryVault;

    /// Runs no programs.
    struct Idle;

    impl Interpreter for Idle {
        fn judge(&self, judging: Judging) -> Boxed<Judged> {
            Box::pin(std::future::ready(judging.judge(|_, _| None)))
        }
    }

    pub(super) fn new_store(state: &NodeState, engine: AnyEngine, space: Option<FreeSpace>) -> Store {
        Store::new(state, engine, space, CacheConfig::default(), Arc::new(Idle))
    }

    /// The store of node 1, in memory, in the ring of this layout. The other members don't answer.
    pub(crate) async fn member_of(layout: Layout) -> Store {
        member_with(layout, Arc::new(MemoryEngine::new()), None).await
    }

    /// Like [`member_of`], with this engine.
    pub(super) async fn member_with(layout: Layout, engine: AnyEngine, space: Option<FreeSpace>) -> Store {
        let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        (state.id, state.layout) = (NodeId(1), Some(Arc::new(layout)));
        let store = new_store(&state, engine, space);
        let config = LocationConfig { kind: Kind::Store, ..LocationConfig::default() };
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, agent) = agent::start(address, config, state, false, Arc::new(store.clone()));
        store.attach(location.clone());
        tokio::spawn(agent);
        tokio::spawn(task::run(store.clone()));
        location.watch().wait_for(Option::is_some).await.unwrap();
        store
    }

    #[test]
    fn records_of_a_former_ring_are_deleted_before_joining_another() {
        let engine: AnyEngine = Arc::new(MemoryEngine::new());
        let slot = Slot { segment: Segment(3), acquired: 1 };
        let (key, record) = (bytes::Bytes::from("k"), Record::value(Version { hlc: 5, node: 1 }, "old"));
        engine.merge(&[Entry { slot, token: Token::of(&key), key, record, sender: Sender::Owner }]).unwrap();
        let state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        let store = new_store(&state, engine.clone(), None);
        store.forget_former_life().unwrap();
        assert!(engine.slots().is_empty());
    }
}
