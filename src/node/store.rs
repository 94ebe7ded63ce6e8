//! The store as the [`Extension`] of a node.

use super::NodeError;
use super::role::Extension;
use crate::cache::CacheConfig;
use crate::core::replica::healing::Lost;
use crate::core::ring::protocol::LOGS;
use crate::gateway::{cross_site::Hosts, grpc, native};
use crate::location::state::{Memory, NodeState, peek};
use crate::location::{Boxed, Location, LocationError, SegmentHost};
use crate::storage::StorageError;
use crate::storage::data_dir::DataDir;
use crate::storage::disk::DiskEngine;
use crate::storage::engine::Engine;
use crate::storage::engine::batch::METADATA_SLOT;
use crate::storage::engine::memory::MemoryEngine;
use crate::storage::memory_limit::shares;
use crate::store::Store;
use crate::store::commit::committer::AnyEngine;
use crate::store::commit::free_space::{FreeSpace, default_reserve};
use crate::wire::budget::Budget;
use crate::wire::group::group_service_server;
use crate::wire::store::store_service_server;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};
use tonic::service::Routes;

/// How long a node that ends waits for the requests that it is working on, and for clients to end their pipelines.
const DRAIN: Duration = Duration::from_secs(2);

/// Where a node stores its keys.
pub struct StoreSettings {
    /// The storage engine.
    pub engine: AnyEngine,
    /// How to find out how much space is left; `None` if there is always enough.
    pub free_space: Option<FreeSpace>,
    /// The cache for reads at ONE of keys that other nodes own.
    pub cache: CacheConfig,
}

impl fmt::Debug for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSettings").field("cache", &self.cache).finish_non_exhaustive()
    }
}

impl StoreSettings {
    /// Stores the keys on the disk, in this directory. The node refuses new values while fewer than `reserve` bytes are
    /// free; the default depends on the size of the disk. If records are damaged, the node sets them
    /// aside, and copies its segments from the other owners. Fails if there are none, or if its state is damaged.
    ///
    /// Call this before [`NodeState::open`], which writes to the directory. A damaged directory must stay as it is.
    pub fn on_disk(directory: &Arc<DataDir>, reserve: Option<u64>) -> Result<Self, LocationError> {
        let engine = Arc::new(match open_engine(directory, peek(&directory.vault())?.0) {
            Err(StorageError::Corrupt { what }) => give_up(directory, what)?,
            engine => engine?,
        });
        let folder = directory.path().to_owned();
        let total = || fs4::total_space(&folder).unwrap_or(u64::MAX);
        let reserve = reserve.unwrap_or_else(|| default_reserve(total()));
        engine.keep_free(reserve);
        let (disk, writer) = (directory.clone(), engine.clone());
        let bytes = Box::new(move || {
            let _locked_while_the_store_runs = &disk;
            writer.free_bytes()
        });
        let free_space = Some(FreeSpace { folder: Some(folder), bytes, reserve });
        Ok(StoreSettings { engine, free_space, cache: default_cache() })
    }

    /// Keeps the keys in memory only. They may take up to `most` bytes.
    pub fn in_memory(most: u64) -> Self {
        let engine = Arc::new(MemoryEngine::new());
        let free_space = Some(FreeSpace::in_memory(engine.clone(), most));
        StoreSettings { engine, free_space, cache: default_cache() }
    }

    pub(super) fn open(self, state: &NodeState) -> Store {
        Store::new(state, self.engine, self.free_space, self.cache, crate::gateway::redis::interpreter)
    }
}

fn default_cache() -> CacheConfig {
    CacheConfig { bytes: shares().read_cache, ..CacheConfig::default() }
}

/// Replaces the engine of a member, of which `what` is damaged, with one that has lost the segments concerned.
fn give_up(directory: &DataDir, what: String) -> Result<DiskEngine, LocationError> {
    let NodeState { id, layout, .. } = NodeState::read(Arc::new(directory.vault()))?;
    let Some(layout) = layout else { return Err(StorageError::Corrupt { what }.into()) };
    let mut all = Lost::all(&layout, id);
    if let Some(all) = all.as_mut().filter(|_| layout.speaks(LOGS)) {
        all.slots.insert(METADATA_SLOT);
    }
    let Some(engine) = DiskEngine::give_up(&directory.engine_path(), all.as_ref())? else {
        return Err(StorageError::NoOtherCopy { what }.into());
    };
    tracing::error!(target: "thrifty::news", "{what}: replace this node's disk soon");
    let lost = engine.lost().slots.into_iter().filter(|slot| *slot != METADATA_SLOT);
    match (lost.count(), layout.slots(id).len()) {
        (0, _) => news!("this node has written its damaged files again, and has lost no record"),
        (some, all) => {
            news!("this node sets {some} of its {all} segments aside, and copies them from the other owners")
        }
    }
    Ok(engine)
}

/// Opens the engine of a directory, given what the node's state there says.
///
/// Damage must not look like an empty store. So this fails if a member's data is missing. It also fails if there is
/// data but no node state, since a new node must not serve the keys of an unknown one.
pub(crate) fn open_engine(directory: &DataDir, memory: Memory) -> Result<DiskEngine, StorageError> {
    directory.use_this_format()?;
    let path = directory.engine_path();
    match memory {
        Memory::Member(_) => DiskEngine::reopen(path),
        Memory::Left(_) | Memory::Removed(_) => DiskEngine::open(path),
        Memory::Fresh => {
            let engine = DiskEngine::open(path)?;
            let what = || format!("{} has lost its node's state, and holds keys", directory.path().display());
            if engine.slots().is_empty() { Ok(engine) } else { Err(StorageError::Corrupt { what: what() }) }
        }
    }
}

/// The routes for plain HTTP of a node with or without a store.
pub(super) fn http(location: &Location, store: Option<&Store>, allow_hosts: Vec<String>) -> Routes {
    Routes::from(native::routes(location, store, &Hosts::new(allow_hosts))).prepare()
}

impl Extension for Store {
    fn segments(&self) -> Arc<dyn SegmentHost> {
        Arc::new(self.clone())
    }

    fn attach(&self, location: &Location) {
        Store::attach(self, location.clone());
    }

    fn prepare(&self) -> Boxed<Result<(), NodeError>> {
        let store = self.clone();
        Box::pin(async move {
            match spawn_blocking(move || store.owner.forget_former_life()).await {
                Ok(forgotten) => forgotten.map_err(|error| NodeError::Storage(error.to_string())),
                Err(panic) => std::panic::resume_unwind(panic.into_panic()),
            }
        })
    }

    fn add_services(&self, routes: Routes) -> Routes {
        let routes = routes.add_service(grpc::service(self.clone())).add_service(self.peers.service());
        routes.add_service(grpc::groups::service(self.groups.clone()))
    }

    fn client_services(&self) -> Vec<&'static str> {
        vec![store_service_server::SERVICE_NAME, group_service_server::SERVICE_NAME]
    }

    fn http(&self, location: &Location, allow_hosts: Vec<String>) -> Routes {
        http(location, Some(self), allow_hosts)
    }

    fn redis(&self) -> Option<Store> {
        Some(self.clone())
    }

    fn budget(&self) -> Option<Arc<Budget>> {
        Some(self.requests.budget.clone())
    }

    fn run(&self) -> Boxed<NodeError> {
        let store = self.clone();
        Box::pin(async move {
            // When the set is dropped, its task ends.
            let mut housekeeping = JoinSet::new();
            housekeeping.spawn(store.clone().housekeeping());
            tokio::select! {
                why = store.owner.failed() => NodeError::Storage(why),
                Some(ended) = housekeeping.join_next() => NodeError::Housekeeping(
                    ended.map_or_else(|panic| panic.to_string(), |()| "it ended".to_owned()),
                ),
            }
        })
    }

    fn drain(&self) -> Boxed<()> {
        let store = self.clone();
        Box::pin(async move {
            let _done_or_enough = tokio::time::timeout(DRAIN, store.drain()).await;
        })
    }

    fn flush(&self) -> Boxed<Result<(), NodeError>> {
        let store = self.clone();
        Box::pin(async move {
            match spawn_blocking(move || store.owner.flush()).await {
                Ok(flushed) => flushed.map_err(|error| NodeError::Storage(error.to_string())),
                Err(panic) => Err(NodeError::Storage(panic.to_string())),
            }
        })
    }

    fn close(&self) {
        self.end_streams();
    }
}
