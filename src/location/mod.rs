//! The location service: which nodes are members of the ring, and which of them own a key.
//!
//! This module is an async driver around the core's [`Membership`](crate::core::ring::membership) state machine. It
//! sends the machine's messages over gRPC, makes its votes and layouts durable, and tells it which members gossip
//! reports as down. It doesn't handle keys or values.
//!
//! A program that divides work asks [`Location::owner`] or [`Location::is_mine`], and follows
//! [`Location::ownership_changes`]. A ring of such programs gives the segments of a dead member to others within
//! seconds. A program that keeps data for segments also implements [`SegmentHost`], which moves the data when segments
//! change owner.
//!
//! One task, the `agent`, owns all state on which decisions depend. [`Location`] is a cheap handle to it. Requests
//! need the layout and the liveness of members, so the agent publishes both behind atomic pointers, which are read
//! without a lock.
//!
//! - `ownership`: the owner of a key, and the segments that this node gains and loses
//! - `announcements`: asks the members for the addresses of their own services, and their labels
//! - `names`: the names of the members, by which a new node finds the one that it replaces
//! - `agent`: the event loop
//! - `discovery`: finds a ring, or finds that there is none
//! - `lan`: finds nodes by announcements on the local network (optional)
//! - `search`: how far the node is on its way into a ring
//! - `fetches`: fetches a newer layout that another node has mentioned
//! - `entry`: joins a ring or makes a new one
//! - `joiners`: calls the nodes that ask to join
//! - `outdated`: refuses a ring whose members run a release that is too old
//! - `resume`: returns to the ring after a restart
//! - `gossip`: the failure detector (SWIM, by the `foca` crate)
//! - `peers`: calls to other nodes
//! - `service`: the gRPC services
//! - [`state`]: what a node has to remember across restarts
//! - `access`: what the sender of a request may do
//! - `encryption`: the node's TLS mode, and its clients while TLS is turned on or off
//! - `sources`: the machine's clocks and random numbers, or those of a test
//! - `clocks`: the node's time, and the limit for stamps of other nodes
//! - `interruptions`: when the node was paused or cut off
//! - `census`: what the members say about their copies
//! - `room`: what a node knows and says about a lack of space
//! - `pulse`: status, liveness and readiness

#[doc(hidden)]
pub mod access;
pub(crate) mod agent;
mod agreed;
mod announcements;
mod beat;
mod census;
#[cfg_attr(not(feature = "store"), allow(dead_code, reason = "only a store gives stamps"))]
pub(crate) mod clocks;
mod discovery;
mod encryption;
mod entry;
mod fetches;
#[doc(hidden)]
pub mod gossip;
#[cfg_attr(not(feature = "store"), allow(dead_code, reason = "only a store has such clients"))]
pub(crate) mod interruptions;
mod joiners;
pub(crate) mod lan;
mod names;
mod outdated;
mod ownership;
mod peers;
#[doc(hidden)]
pub mod pulse;
mod refusals;
mod resume;
mod room;
mod search;
pub(crate) mod service;
mod sources;
pub mod state;
pub(crate) mod tasks;
mod upgrade;

pub use crate::core::ring::announcement::{Announcement, BadAnnouncement};
pub use crate::core::ring::layout::{Layout, Replicas};
pub use crate::core::ring::node::{Address, Liveness, NodeId};
pub use crate::core::ring::ownership::OwnershipChange;
pub use crate::core::ring::token::{Epoch, Segment, SegmentCount};
pub use ownership::{Owner, OwnershipChanges};
#[cfg(feature = "bin")]
pub(crate) use room::FormerData;

use crate::core::record::clock::ACCEPT_AHEAD;
use crate::core::record::clock::Stamp;
use crate::core::ring::announcement::Announcements;
use crate::core::ring::census::{Reroutes, Vitals};
use crate::core::ring::layout::Kind;
use crate::core::ring::leave::{self, Sent};
use crate::core::ring::names::{Name, Names};
use crate::core::ring::probes::LinkReport;
use crate::core::ring::transition::Patience;
use crate::storage::{Batches, StorageError};
use crate::wire::convert::Malformed;
use crate::wire::tls::Tls;
use arc_swap::{ArcSwap, ArcSwapOption};
pub(crate) use clocks::Clocks;
use encryption::Clients;
pub(crate) use encryption::Connected;
use fetches::Fetches;
use gossip::Members;
use parking_lot::Mutex;
use peers::Peers;
use refusals::Refusals;
use search::{Search, Stage};
pub(crate) use sources::Sources;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// How a node takes part in a ring.
#[derive(Clone, Debug)]
pub struct LocationConfig {
    /// The name of the ring to join or make. Nodes of rings with other names are ignored.
    pub ring_name: String,
    /// The kind of the ring's members. A ring never mixes kinds. [`node::start`](crate::node::start) sets it.
    pub kind: Kind,
    /// Owners per segment. More owners survive more failures and make writes more expensive. It is fixed when the
    /// ring is made; a ring with another number refuses this node. `None`: the ring's number, or 3 in a new ring.
    pub replicas: Option<Replicas>,
    /// Number of segments. More segments balance better over many nodes and make a bigger table. It is fixed when
    /// the ring is made; a ring with another number refuses this node. `None`: the ring's number, or 1024 in a new
    /// ring.
    pub segments: Option<SegmentCount>,
    /// This node's zone. The owners of a segment are in distinct zones if there are enough zones. Give one to all
    /// nodes, or to none.
    pub zone: String,
    /// This node's share of the segments, relative to the weights of the others.
    pub weight: u32,
    /// Nodes to ask for the ring. If there are any, the loopback ports are not scanned.
    pub peers: Vec<Address>,
    /// Announce this node on the local network, and ask the nodes that are announced there instead of scanning the
    /// loopback ports. The node then makes a ring only with `bootstrap`, or if `expect` is at least 2.
    pub discover: bool,
    /// Make a new ring at once, without looking for one.
    pub bootstrap: bool,
    /// How many new nodes have to know of each other, this one included, before one of them makes a ring. From 2 on, a
    /// new node also replaces the one member that is down in a ring of this size, and is not ready while any is down.
    pub expect: usize,
    /// The ring that a new node has to join. It waits for this ring and never makes one.
    pub known: Option<Arc<Layout>>,
    /// A dead member that this node replaces. This node asks for its removal as soon as it is down, unless it
    /// turns out to be alive. Without `bootstrap`, it waits for a ring and makes none.
    pub replaces: Option<NodeId>,
    /// When the ring gives up on a member, and how often it collects tombstones.
    pub patience: Patience,
    /// How long a leaving node waits until others have its segments. After that it stops and stays a member. A node
    /// with data in memory only waits as long as it takes, because it would lose the data. A node that keeps no data
    /// stops sooner if too many members are down.
    ///
    /// The default value stands for a minute without progress of the handoff. Any other value limits the whole leave.
    pub leave_timeout: Duration,
    /// How far ahead of this node's time the stamps of other nodes may be.
    pub accept_ahead: Duration,
    /// How long a node keeps serving after it was asked to leave or stop. It reports that it is not ready during
    /// that time, so that load balancers send their requests elsewhere.
    pub drain_for: Duration,
    /// The node's certificate, if the ring uses TLS. All nodes of a ring have to agree on this.
    pub tls: Option<Tls>,
    /// The certificate of a node that also accepts connections without TLS, while its ring turns TLS on or off.
    pub optional_tls: Option<Tls>,
    /// The name that its operator has given this node. A new node replaces the dead member of the same name.
    pub name: Option<Name>,
    /// Never use a single owner for a request that needs more, even if the client allows it.
    pub strict: bool,
    /// Keep serving a second ring that this node has made at the address of another ring's member. Otherwise the node
    /// ends with [`LocationError::Refused`].
    pub allow_second_ring: bool,
    /// How often a store reads all its data to find damage.
    pub scrub_every: Duration,
    /// For tests: a store makes pages of a few entries, and sweeps them each second.
    #[doc(hidden)]
    pub tiny_pages: bool,
    /// Listen for an old ring also with `bootstrap`, which may have stayed in a command line.
    #[doc(hidden)]
    pub listen_despite_bootstrap: bool,
    /// Make a ring alone, although the node has `discover`.
    #[doc(hidden)]
    pub expect_to_be_alone: bool,
}

impl Default for LocationConfig {
    fn default() -> Self {
        LocationConfig {
            ring_name: "thrifty".into(),
            kind: Kind::Location,
            replicas: None,
            segments: None,
            zone: String::new(),
            weight: 1,
            peers: Vec::new(),
            discover: false,
            bootstrap: false,
            expect: 1,
            known: None,
            replaces: None,
            patience: Patience::default(),
            leave_timeout: leave::WHILE_PROGRESSING,
            accept_ahead: ACCEPT_AHEAD,
            drain_for: Duration::ZERO,
            tls: None,
            optional_tls: None,
            name: None,
            strict: false,
            allow_second_ring: false,
            scrub_every: DEFAULT_SCRUB_EVERY,
            tiny_pages: false,
            listen_despite_bootstrap: false,
            expect_to_be_alone: false,
        }
    }
}

/// Default number of owners per segment: the smallest number that keeps a majority after one failure.
const DEFAULT_REPLICAS: Replicas = Replicas::Count(3);

/// Default time between two scrubs: a week.
const DEFAULT_SCRUB_EVERY: Duration = Duration::from_secs(7 * 86_400);

/// A fatal error: the node has to stop.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    /// Two rings have the name that this node looks for. Nothing was changed.
    #[error(
        "two rings named {name:?} answer: {first} (id {first_id}) and {second} (id {second_id}); rings never merge: \
         choose one with --peer, or give one another name with --ring"
    )]
    TwoRings {
        /// The name.
        name: String,
        /// A member of the first ring.
        first: Address,
        /// The first ring's id.
        first_id: String,
        /// A member of the second ring.
        second: Address,
        /// The second ring's id.
        second_id: String,
    },
    /// The ring refuses this node, for this reason. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The ring with this name uses a version of the protocol that this program doesn't speak. Nothing was changed.
    #[error(
        "this version of thrifty is too old or too new for ring {0:?}: run the version of its members; nothing was \
         changed"
    )]
    OtherVersion(String),
    /// This node can't be announced on the local network.
    #[error(
        "nothing can be announced on the LAN ({0}): leave --discover out and give --peer HOST:PORT instead"
    )]
    Lan(#[from] mdns_sd::Error),
    /// The node can't read or write its own state. It must stop, because it could break promises that it made.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node's saved state is damaged.
    #[error(
        "the state in the data directory is damaged ({0}): to set it aside and join as a new node, start with --replace and the same --port or --data-dir"
    )]
    Damaged(#[from] Malformed),
}

/// Why a node stopped taking part in the ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Departure {
    /// It left the ring, and other nodes have its segments.
    Left,
    /// The ring removed it while it was away. It can only come back as a new node.
    Removed,
    /// It stopped and is still a member.
    Stopped,
}

pub use crate::core::upkeep::Progress;

/// A future in a box.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The clients' requests that a host has coordinated and that have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Requests that failed, or whose outcome is unknown.
    pub failed: u64,
    /// All requests by how long they took, see [`latency`](crate::core::request::latency). Empty buckets at the end are
    /// left out.
    pub took: Vec<u64>,
}

/// How much data a host holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Whether it has no space for new values.
    pub full: bool,
    /// Reads answered from the cache, if there is one.
    pub cache_hits: Option<u64>,
    /// Reads that the cache could have answered and did not, if there is one.
    pub cache_misses: Option<u64>,
    /// How long the disk takes at most to make writes durable, except for one of 100 times.
    pub sync_p99: Option<Duration>,
    /// The free space for data.
    pub free_bytes: Option<u64>,
}

/// What a host knows about damage on its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskState {
    /// Segments that it has lost, and still has to copy from other owners.
    pub lost_segments: u64,
    /// Values that are known to be damaged now.
    pub damaged_values: u64,
    /// When its last scrub ended, in milliseconds since 1970.
    pub scrubbed_at_ms: Option<u64>,
    /// The damaged values that this scrub found.
    pub scrub_found: u64,
    /// The segments that a scrub in progress has read.
    pub scrubbed_segments: Option<u64>,
}

/// Keeps the data of this node's segments, and moves it when segments change owner. A node gets one with
/// [`Extras::host`](crate::node::Extras::host). `examples/shared_words.rs` is a complete program.
pub trait SegmentHost: Send + Sync + 'static {
    /// Switches to a layout, which is already durable. After this returns, the host must not serve anything at an
    /// older epoch. May block. An error stops the node.
    fn install(&self, layout: Arc<Layout>) -> Result<(), StorageError>;

    /// Does this node's part of the handoff in a Dual layout. A new owner copies its segments from the old owners and
    /// makes them durable. A leaving node offers the other owners what they lack. Returns whether it succeeded.
    /// The future is dropped when another layout is installed.
    ///
    /// A store is also called in a ReadNew, for its [arrivals](Layout::arrivals). A ReadNew can't be aborted
    /// and the call is not repeated, so the future ends only when it has succeeded. The same holds for the
    /// [merge](Layout::merge) of an upgrade, unless that has to be repeated.
    fn gather(&self, location: Location, layout: Arc<Layout>, progress: Arc<Progress>) -> Boxed<bool>;

    /// How much data this node holds, for its status.
    fn holdings(&self) -> Option<Holdings> {
        None
    }

    /// Counts and latencies of clients' requests, if it serves any.
    fn requests(&self) -> Option<RequestCounts> {
        None
    }

    /// Whether it has no space left for more segments.
    fn is_full(&self) -> bool {
        false
    }

    /// Whether it keeps data for its segments, on disk or in memory. The answer must not change while the node runs.
    ///
    /// If all members say `false`, the ring moves segments even if all their owners are dead.
    fn keeps_data(&self) -> bool {
        true
    }

    /// The state of its disk, if it has one.
    fn disk(&self) -> Option<DiskState> {
        None
    }

    /// The state of its copies. Must not block.
    #[doc(hidden)]
    fn vitals(&self) -> Vitals {
        Vitals::default()
    }

    /// What it has sent to new owners, if it is leaving.
    #[doc(hidden)]
    fn sent(&self) -> Option<Sent> {
        None
    }

    /// How many batches it has written, if it keeps any data.
    fn batches(&self) -> Batches {
        Batches::default()
    }

    /// The newest stamp of the records that it had at its start.
    #[doc(hidden)]
    fn newest_stamp(&self) -> Stamp {
        0
    }

    /// How many watches of keys it serves.
    fn watches(&self) -> u64 {
        0
    }

    /// When the last complete backup began that it has heard of, in milliseconds since 1970.
    fn backed_up_at_ms(&self) -> Option<u64> {
        None
    }

    /// The commands that clients have sent lately, and that it doesn't have.
    fn unsupported_commands(&self) -> Vec<UnsupportedCommand> {
        Vec::new()
    }

    /// Whether a client of the ring has lately asked a Sentinel for a master.
    #[doc(hidden)]
    fn is_sentinel_in_use(&self) -> bool {
        false
    }

    /// The keys of the large collections of which it knows that they have lost a page.
    #[doc(hidden)]
    fn damaged_collections(&self) -> Vec<bytes::Bytes> {
        Vec::new()
    }

    /// Looks for such collections in the whole ring now.
    #[doc(hidden)]
    fn check_collections(&self) -> Boxed<Result<Vec<bytes::Bytes>, tonic::Status>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// The state of its replica sets, if these have logs.
    #[doc(hidden)]
    fn signals(&self) -> Option<Arc<crate::core::sets::Signals>> {
        None
    }

    /// What the sweeps of large collections still have to do, if it has any.
    #[doc(hidden)]
    fn sweeps(&self) -> Option<crate::core::tree::sweep::Backlog> {
        None
    }
}

/// See [`SegmentHost::unsupported_commands`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct UnsupportedCommand {
    /// Its name.
    pub name: String,
    /// How often it was sent.
    pub count: u64,
    /// The client that has sent it last, if its address is known.
    pub client: Option<std::net::SocketAddr>,
}

/// A host that keeps no data.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoSegments;

impl SegmentHost for NoSegments {
    fn install(&self, _: Arc<Layout>) -> Result<(), StorageError> {
        Ok(())
    }

    fn gather(&self, _: Location, _: Arc<Layout>, _: Arc<Progress>) -> Boxed<bool> {
        Box::pin(std::future::ready(true))
    }

    fn keeps_data(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct Shared {
    me: NodeId,
    /// A random number of this process. A second process with the same node id runs on a copy of the data directory.
    life: u64,
    /// The first [`beat`].
    started: Instant,
    address: Address,
    config: LocationConfig,
    durable: bool,
    clocks: Clocks,
    layout: ArcSwapOption<Layout>,
    layouts: watch::Sender<Option<Arc<Layout>>>,
    members: ArcSwap<Members>,
    /// Signals that the address of a member has changed.
    addresses: watch::Sender<()>,
    /// See [`Members::doubtful`]. Usually there are none.
    doubtful: ArcSwap<Vec<NodeId>>,
    /// What this node announces. It is set before the node serves, or never.
    announcement: OnceLock<Arc<Announcement>>,
    /// What the other members announce.
    announcements: Mutex<Announcements>,
    names: Mutex<Names>,
    /// Whether this node replaces a member that is still in the ring, or doesn't know that yet.
    replaces: AtomicBool,
    /// Whether this node can't get the newest layout.
    misses_layout: AtomicBool,
    /// Whether the agent has ended. The node then owns nothing, whatever its last layout says.
    ended: watch::Sender<bool>,
    search: Mutex<Search>,
    progress: ArcSwapOption<Progress>,
    holdings: HoldingsSource,
    peers: Peers,
    fetches: Mutex<Fetches>,
    events: mpsc::Sender<agent::Event>,
    /// How many durable batches each member has written, as it last reported.
    written: Mutex<HashMap<NodeId, u64>>,
    /// What the other members have last said about their copies.
    vitals: Mutex<BTreeMap<NodeId, Vitals>>,
    /// The members that this node can't reach, although they are not down.
    unreachable: ArcSwap<BTreeSet<NodeId>>,
    /// What the probes of this node's links have found; `None` if it sends none.
    links: ArcSwapOption<LinkReport>,
    topology: ArcSwapOption<census::KnownTopology>,
    reroutes: Mutex<Reroutes>,
    room: Mutex<room::Room>,
    /// Whether the agent waits for the disk.
    at_disk: AtomicBool,
    /// When this node was first asked to leave or stop.
    going: OnceLock<Instant>,
    refusals: Refusals,
    clients: Clients,
}

/// Weak, because hosts keep their [`Location`], which would be a reference cycle.
struct HoldingsSource(Weak<dyn SegmentHost>);

impl std::fmt::Debug for HoldingsSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SegmentHost")
    }
}

/// The handle to a node's membership in a ring. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Location {
    shared: Arc<Shared>,
}

impl Location {
    /// This node's id.
    pub fn me(&self) -> NodeId {
        self.shared.me
    }

    /// The address at which others reach this node.
    pub fn address(&self) -> &Address {
        &self.shared.address
    }

    /// Logs who was refused.
    pub(crate) fn refusals(&self) -> &Refusals {
        &self.shared.refusals
    }

    /// The name of the ring that this node is in, or looks for.
    #[doc(hidden)]
    pub fn ring_name(&self) -> String {
        self.layout().map_or_else(|| self.shared.config.ring_name.clone(), |layout| layout.name.clone())
    }

    /// A new connection to another node.
    pub(crate) fn connect(&self, address: &Address) -> crate::wire::channel::Channel {
        crate::wire::channel::lazy_for_nodes(address, self.tls())
    }

    /// The installed layout; `None` until this node is a member of a ring.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.shared.layout.load_full()
    }

    /// Subscribes to the installed layout: the current one, and each one that follows.
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Layout>>> {
        self.shared.layouts.subscribe()
    }

    /// If this node has asked to join a ring, waits until it is a member, but not longer than `patience`. The others
    /// have the new layout first, and may already ask this node.
    #[cfg(feature = "store")]
    pub(crate) async fn taken_in(&self, patience: Duration) {
        let joins = matches!(self.shared.search.lock().stage, Stage::Waiting);
        if joins {
            let mut layouts = self.watch();
            let _in_time = tokio::time::timeout(patience, layouts.wait_for(Option::is_some)).await;
        }
    }

    /// Whether gossip reports a node as up, suspect or down. A new member counts as up for a few seconds, until
    /// gossip has had time to reach it.
    pub fn liveness(&self, id: NodeId) -> Liveness {
        if id == self.shared.me { Liveness::Up } else { self.shared.members.load().liveness(id) }
    }

    /// The same for all nodes at this moment. It is quicker, which matters because each request asks several times.
    #[cfg(feature = "store")]
    pub(crate) fn present_liveness(&self) -> impl Fn(NodeId) -> Liveness + use<> {
        let doubtful = Vec::from_iter(self.shared.doubtful.load().iter().map(|id| (*id, self.liveness(*id))));
        move |id| doubtful.iter().find(|(other, _)| *other == id).map_or(Liveness::Up, |(_, it)| *it)
    }

    /// The address of a node: the one that it last announced itself, or else the one in the layout.
    pub fn address_of(&self, id: NodeId) -> Option<Address> {
        if id == self.shared.me {
            return Some(self.shared.address.clone());
        }
        if let Some(address) = self.shared.members.load().address(id) {
            return Some(address.clone());
        }
        self.layout()?.member(id).map(|member| member.address.clone())
    }

    /// How messages name a node.
    fn name_of(&self, id: NodeId) -> String {
        match self.address_of(id) {
            Some(address) => format!("node {id:.8} at {address}"),
            None => format!("node {id:.8}"),
        }
    }

    /// See [`LocationConfig::strict`].
    #[cfg(feature = "store")]
    pub(crate) fn is_strict(&self) -> bool {
        self.shared.config.strict
    }

    /// The shortest time between two collections of deleted and expired records.
    #[cfg(feature = "store")]
    pub(crate) fn collect_every(&self) -> Duration {
        self.shared.config.patience.collect_every
    }

    /// See [`LocationConfig::tiny_pages`].
    #[cfg(feature = "store")]
    pub(crate) fn has_tiny_pages(&self) -> bool {
        self.shared.config.tiny_pages
    }

    /// See [`LocationConfig::scrub_every`].
    pub(crate) fn scrub_every(&self) -> Duration {
        self.shared.config.scrub_every
    }

    /// The progress of the handoff to this node, if one is under way.
    pub(crate) fn progress(&self) -> Option<Arc<Progress>> {
        self.shared.progress.load_full()
    }

    /// Calls to other nodes.
    fn peers(&self) -> &Peers {
        &self.shared.peers
    }

    /// Asks the ring to remove this node. The node keeps serving until other nodes have its segments, and then ends.
    pub async fn leave(&self) {
        self.go(agent::Event::Leave).await;
    }

    /// Stops this node. It stays a member of the ring.
    pub async fn stop(&self) {
        self.go(agent::Event::Stop).await;
    }
}
