//! The store: keys and values on the ring. The location service says which nodes own a key; this module reads and
//! writes it there.
//!
//! This is the async layer around the core. The core's `Coordinator` decides what happens to each request, its
//! `Executor` reads and writes the keys through the replica sets, and its `Replica` serves scans. The code here carries
//! their messages over the network, and writes to the disk.
//!
//! A *request* comes from a client. A *question* goes from one node to another, or to the node's own replica.
//!
//! A [`Store`] consists of *parts*. Each owns its state, and uses only what comes before it in this list. A test checks
//! that.
//!
//! | module | what it does |
//! | --- | --- |
//! | `blocking` | runs long computations on other threads |
//! | `weak_map` | keeps values while something uses them |
//! | `error` | says why a request failed, and whether anything was done |
//! | `ring` | knows the layout and the members |
//! | `calls` | has what the coordinator gets from others |
//! | `messages` | converts requests, replies and errors from and to protobuf |
//! | `counters` | counts requests for status reports and metrics |
//! | `unsupported` | counts the commands of Redis that this node doesn't have |
//! | `traffic` | knows the busiest keys and clients, and the slow and failed requests |
//! | [`commit`] | writes to this node's own disk |
//! | `owner` | answers questions from this node's replica |
//! | `links` | asks other nodes |
//! | `requests` | runs the coordinator, and so all requests of clients |
//! | `trees` | reads, writes and sweeps the pages of large hashes and sets |
//! | `watches` | sends changes of keys to clients |
//! | `groups` | divides work among clients |
//! | `redis` | runs pub/sub and Sentinel, and shares scripts |
//! | `upkeep` | scrubs, mends, begins collections and upgrades the data, in the background |
//! | `backups` | takes and serves the snapshots of backups |
//! | `members` | lets tools read and write large hashes and sets |
//! | `peers` | serves other nodes |
//! | `metrics` | reports to Prometheus |

mod backups;
pub(crate) mod blocking;
pub(crate) mod calls;
pub mod commit;
mod counters;
pub(crate) mod error;
pub(crate) mod groups;
pub(crate) mod links;
mod members;
pub(crate) mod messages;
pub(crate) mod metrics;
pub(crate) mod owner;
mod peers;
pub(crate) mod redis;
pub(crate) mod requests;
mod ring;
pub(crate) mod traffic;
pub(crate) mod trees;
mod unsupported;
pub(crate) mod upkeep;
pub(crate) mod watches;
pub(crate) mod weak_map;

use crate::cache::CacheConfig;
use crate::core::record::clock::Stamp;
use crate::core::ring::census::Vitals;
use crate::core::ring::layout::Layout;
use crate::core::ring::leave::Sent;
use crate::core::sets::Signals;
use crate::core::tree::sweep::Backlog;
use crate::core::upkeep::mend;
use crate::location::state::NodeState;
use crate::location::{
    Boxed, DiskState, Holdings, Location, Progress, RequestCounts, SegmentHost, UnsupportedCommand,
};
use crate::storage::{Batches, StorageError};
use backups::Backups;
use calls::{Inbox, Interpreter, Stage};
use commit::committer::AnyEngine;
use commit::free_space::FreeSpace;
use groups::Groups;
use links::Links;
use members::Members;
use owner::Owner;
use owner::executor::Event;
use peers::Peers;
use redis::Redis;
use requests::Requests;
use ring::Ring;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use trees::Trees;
use unsupported::Unsupported;
use upkeep::Upkeep;
use watches::Watches;

/// One node's share of the store: its parts, put together. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(crate) ring: Arc<Ring>,
    pub(crate) owner: Arc<Owner>,
    links: Arc<Links>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) trees: Arc<Trees>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) redis: Arc<Redis>,
    pub(crate) upkeep: Arc<Upkeep>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) members: Arc<Members>,
    pub(crate) peers: Arc<Peers>,
    unsupported: Arc<Unsupported>,
    /// How this node serves streams of requests. It stops only after all receivers are dropped, or a limited time.
    pub(crate) stage: watch::Sender<Stage>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("me", &self.ring.me).finish_non_exhaustive()
    }
}

impl Store {
    /// A store that serves from `engine` as soon as it has a layout. It checks `free_space` after each batch of
    /// writes; without `free_space`, it never refuses writes for lack of space.
    pub(crate) fn new(
        state: &NodeState,
        engine: AnyEngine,
        free_space: Option<FreeSpace>,
        cache: CacheConfig,
        interpreter: impl FnOnce(Weak<Trees>) -> Arc<dyn Interpreter>,
    ) -> Self {
        let (ring, stage, (inbox, events)) =
            (Arc::new(Ring::new(state.id)), watch::Sender::default(), mpsc::unbounded_channel());
        let owner = Arc::new(Owner::new(ring.clone(), state, engine, free_space));
        // Programs use trees, whose pages need requests.
        let mut parts = None;
        let trees = Arc::new_cyclic(|trees| {
            let interpreter = interpreter(trees.clone());
            let links = Arc::new(Links::new(ring.clone(), Inbox(inbox.clone())));
            let inbox = (Inbox(inbox), events);
            let requests = Requests::new(
                ring.clone(),
                owner.clone(),
                links.clone(),
                inbox,
                interpreter,
                Weak::<Trees>::clone(trees),
                cache,
            );
            let (_, requests) = parts.insert((links, Arc::new(requests)));
            Trees::new(ring.clone(), requests.clone())
        });
        let (links, requests) = parts.unwrap_or_else(|| unreachable!("they were made just now"));
        let watches = Arc::new(Watches::new(
            ring.clone(),
            owner.clone(),
            links.clone(),
            requests.clone(),
            stage.clone(),
        ));
        let groups = Arc::new(Groups::new(ring.clone(), requests.clone(), watches.clone(), stage.clone()));
        let redis = Arc::new(Redis::new(ring.clone(), owner.clone(), links.clone(), requests.budget.clone()));
        let upkeep = Arc::new(Upkeep::new(ring.clone(), owner.clone(), requests.clone(), trees.clone()));
        let backups = Arc::new(Backups::new(ring.clone(), owner.clone(), links.clone()));
        let members = Arc::new(Members::new(ring.clone(), requests.clone(), trees.clone()));
        let receiver = owner.clone();
        let deliver =
            move |from, messages, held| receiver.executor.send(Event::Messages(from, messages, held));
        let peers = Peers::new(
            ring.clone(),
            owner.clone(),
            requests.clone(),
            watches.clone(),
            redis.clone(),
            Arc::new(deliver),
        );
        Store {
            ring,
            owner,
            links,
            requests,
            trees,
            watches,
            groups,
            redis,
            upkeep,
            backups,
            members,
            peers: Arc::new(peers),
            unsupported: Arc::default(),
            stage,
        }
    }

    /// A client has asked for a command or a feature of Redis that this node doesn't have.
    pub(crate) fn count_unsupported(&self, command: &str, client: Option<std::net::SocketAddr>) {
        self.unsupported.count(command, client, self.ring.now());
    }

    /// Connects the store to the location service. Called once, before the store serves requests.
    pub fn attach(&self, location: Location) {
        // A member that says nothing about its links would make the others follow the table for a moment.
        location.report_links(Default::default());
        self.ring.attach(location);
    }

    /// Runs the background work of all parts, for as long as the node runs.
    pub async fn housekeeping(self) {
        if self.owner.starts_with_old_data {
            self.upkeep.wait_for_upgrade().await;
        }
        // The coordinator has a task of its own, which ends with this one. If it panics, so does this one.
        let mut coordinating = JoinSet::new();
        coordinating.spawn(self.requests.clone().run());
        coordinating.spawn(self.requests.clone().run_executor());
        // So has the part for Redis, because each message wakes it.
        let redis = self.redis.clone();
        coordinating.spawn(async move { redis.run().await });
        let Store { owner, links, watches, upkeep, .. } = &self;
        tokio::join!(coordinating.join_all(), owner.run(), links.run(), watches.run(), upkeep.run());
    }

    /// Takes no new requests from streams, because this node stops. Waits until no request is in progress, and all
    /// streams have ended.
    pub(crate) async fn drain(&self) {
        self.redis.sentinel.stop().await;
        self.owner.hand_over().await;
        self.stage.send_replace(Stage::Stopping);
        self.requests.stop_waiting();
        self.stage.closed().await;
        while self.requests.in_flight() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Closes the links from other nodes, and the streams of clients that have not ended them.
    pub(crate) fn end_streams(&self) {
        self.peers.close();
        self.stage.send_replace(Stage::Ended);
    }
}

impl SegmentHost for Store {
    fn install(&self, layout: Arc<Layout>) -> Result<(), StorageError> {
        self.owner.install(layout)
    }

    fn gather(&self, _: Location, layout: Arc<Layout>, progress: Arc<Progress>) -> Boxed<bool> {
        if layout.awaits_upgrade() {
            return Box::pin(self.upkeep.clone().gather_for_upgrade(layout, progress));
        }
        let Store { owner, upkeep, .. } = self.clone();
        Box::pin(async move {
            mend::scrub_kept_copies(&*upkeep, &layout, &progress).await
                && owner.gather(&layout, &progress).await
        })
    }

    fn holdings(&self) -> Option<Holdings> {
        let committer = self.owner.committer().ok()?;
        let (totals, used) = (committer.replica().totals(), self.requests.cache.used());
        Some(Holdings {
            keys: totals.keys,
            bytes: totals.bytes,
            full: self.owner.is_full(),
            cache_hits: used.map(|used| used.hits),
            cache_misses: used.map(|used| used.misses),
            sync_p99: committer.watchdog().p99(),
            free_bytes: self.owner.space.last_seen().map(|(free, _)| free),
        })
    }

    fn requests(&self) -> Option<RequestCounts> {
        Some(self.requests.counters.snapshot())
    }

    fn is_full(&self) -> bool {
        self.owner.is_full()
    }

    fn disk(&self) -> Option<DiskState> {
        let (replica, scrubs) = (self.owner.replica().ok()?, self.upkeep.scrubber.scrubs());
        self.owner.space.folder().map(|_| DiskState {
            lost_segments: replica.lost().slots.len() as u64,
            damaged_values: self.owner.engine.damaged().len() as u64,
            scrubbed_at_ms: Some(scrubs.ended_ms).filter(|ms| *ms > 0),
            scrub_found: scrubs.found,
            scrubbed_segments: scrubs.done,
        })
    }

    fn vitals(&self) -> Vitals {
        let Upkeep { healing_steps, is_stuck, needs_collection, .. } = &*self.upkeep;
        Vitals {
            lost: Arc::new(self.owner.replica().map(|replica| replica.lost_segments()).unwrap_or_default()),
            is_stuck: is_stuck.load(Ordering::Relaxed),
            disk_hangs: self.owner.disk_hangs(),
            needs_collection: needs_collection.load(Ordering::Relaxed),
            steps: healing_steps.load(Ordering::Relaxed) + self.sent().map_or(0, |sent| sent.bytes),
            is_exhausted: self.owner.replica().is_ok_and(|replica| replica.is_exhausted()),
            // At exactly the reserve, a node is not full yet.
            room: self.owner.space.last_seen().map(|(free, reserve)| match self.owner.is_full() {
                true => 0,
                false => free.saturating_sub(reserve).max(1),
            }),
            ..Vitals::default()
        }
    }

    fn sent(&self) -> Option<Sent> {
        self.owner.sending.so_far()
    }

    fn batches(&self) -> Batches {
        self.owner.engine.batches()
    }

    fn newest_stamp(&self) -> Stamp {
        self.owner.engine.newest_at_open()
    }

    fn watches(&self) -> u64 {
        self.watches.count.held() as u64
    }

    fn backed_up_at_ms(&self) -> Option<u64> {
        self.backups.last_ms()
    }

    fn unsupported_commands(&self) -> Vec<UnsupportedCommand> {
        self.unsupported.recent(self.ring.now())
    }

    fn is_sentinel_in_use(&self) -> bool {
        self.redis.sentinel.is_in_use()
    }

    fn damaged_collections(&self) -> Vec<bytes::Bytes> {
        self.upkeep.damaged_collections.lock().iter().cloned().collect()
    }

    fn check_collections(&self) -> Boxed<Result<Vec<bytes::Bytes>, tonic::Status>> {
        let upkeep = self.upkeep.clone();
        Box::pin(async move { Ok(upkeep::lost_pages::check(&upkeep).await?) })
    }

    fn signals(&self) -> Option<Arc<Signals>> {
        self.owner.executor.present_signals()
    }

    fn sweeps(&self) -> Option<Backlog> {
        Some(self.upkeep.sweeps.backlog())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::core::coordinator::Draft;
    use crate::core::record::{Record, Version};
    use crate::core::request::judge::{Judged, Judging};
    use crate::core::ring::layout::Kind;
    use crate::core::ring::node::NodeId;
    use crate::core::ring::token::{Segment, Slot, Token};
    use crate::core::transaction::Ran;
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

        fn run(&self, mut draft: Box<Draft>) -> Boxed<Box<Draft>> {
            while draft.has_program() {
                draft.ran(Ran::default());
            }
            Box::pin(std::future::ready(draft))
        }
    }

    pub(super) fn new_store(state: &NodeState, engine: AnyEngine, space: Option<FreeSpace>) -> Store {
        Store::new(state, engine, space, CacheConfig::default(), |_| Arc::new(Idle))
    }

    /// The store of node 1, in memory, in the ring of this layout. The other members don't answer.
    pub(crate) async fn member_of(layout: Layout) -> Store {
        member_with(layout, Arc::new(MemoryEngine::new()), None).await
    }

    /// Like [`member_of`], with this engine.
    pub(super) async fn member_with(layout: Layout, engine: AnyEngine, space: Option<FreeSpace>) -> Store {
        let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        state.id = NodeId(1);
        state.layout = Some(Arc::new(layout));
        let store = new_store(&state, engine, space);
        let config = LocationConfig { kind: Kind::Store, ..LocationConfig::default() };
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, agent) = agent::start(
            address,
            config,
            state,
            false,
            Arc::new(store.clone()),
            crate::location::Sources::default(),
        );
        store.attach(location.clone());
        tokio::spawn(agent);
        tokio::spawn(store.requests.clone().run());
        tokio::spawn(store.requests.clone().run_executor());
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
        store.owner.forget_former_life().unwrap();
        assert!(engine.slots().is_empty());
    }
}
