//! Nodes inside programs that use the ring as a library.

use super::connection_limits::RedisPort;
use super::{Node, NodeError, Role, start_with};
use crate::location::lan::own_address;
use crate::location::state::NodeState;
use crate::location::{Announcement, Departure, Location, LocationConfig, SegmentHost, Sources};
use crate::storage::vault::MemoryVault;
use crate::wire::channel::LOOPBACK_PORTS;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// What a program adds to its node. The default is nothing.
#[derive(Clone, Default)]
pub struct Extras {
    pub(super) announcement: Announcement,
    pub(super) host: Option<Arc<dyn SegmentHost>>,
    pub(super) sources: Sources,
    pub(super) redis_ports: Vec<RedisPort>,
    pub(super) master_names: Vec<String>,
}

impl Extras {
    /// Tells the other members the address of this program's own service, and its labels.
    pub fn announce(self, announcement: Announcement) -> Self {
        Extras { announcement, ..self }
    }

    /// Lets this host keep the data of the node's segments. The ring then waits for it to copy the segments that the
    /// node gains.
    pub fn host(self, host: Arc<dyn SegmentHost>) -> Self {
        Extras { host: Some(host), ..self }
    }

    /// Replaces the machine's wall clock with this one, which shows milliseconds since 1970. Any thread may call it.
    /// The node then measures durations by the clock of the current tokio runtime, which a test can simulate.
    pub fn clock(self, wall_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Extras { sources: self.sources.with_clock(Arc::new(wall_ms)), ..self }
    }

    /// Derives the node's random numbers from this seed, for tests. Each start of each node needs another one.
    pub fn seed(self, seed: u64) -> Self {
        Extras { sources: self.sources.with_seed(seed), ..self }
    }

    /// Lets a node of the store also serve clients of Redis at these listeners.
    #[cfg(feature = "bin")]
    pub(crate) fn redis_ports(
        mut self,
        port: super::Port,
        listeners: impl IntoIterator<Item = TcpListener>,
    ) -> Self {
        for listener in listeners {
            self.redis_ports.push(RedisPort { port, listener: Arc::new(listener) });
        }
        self
    }

    /// Further names that a node of the store lists as a Sentinel of Redis.
    #[cfg(feature = "bin")]
    pub(crate) fn master_names(self, master_names: Vec<String>) -> Self {
        Extras { master_names, ..self }
    }
}

impl std::fmt::Debug for Extras {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extras").field("announcement", &self.announcement).finish_non_exhaustive()
    }
}

/// Runs a node of the location service in a task of the current tokio runtime. The node writes nothing to disk, so it
/// is a new member after each start. [`Location::leave`] ends it, and so does aborting the task, like a crash.
///
/// The others reach the node at the listener's address. For `0.0.0.0` that is the address of this machine, and this
/// fails if the machine has several. To give another address, or to keep the node's state, use [`start_with`].
pub fn spawn(
    listener: TcpListener,
    config: LocationConfig,
    extras: Extras,
) -> io::Result<(Location, JoinHandle<Result<Departure, NodeError>>)> {
    let address = reached_at(listener.local_addr()?)?.into();
    let state = NodeState::open(Arc::new(MemoryVault::new())).map_err(io::Error::other)?;
    let node = Node { address, state, durable: false, config, role: Role::Location, allow_hosts: Vec::new() };
    let (location, running) = start_with(listener, node, extras, mpsc::channel(1).1);
    Ok((location, tokio::spawn(running)))
}

/// Listens on the first free port from 9900 to 9925 of 127.0.0.1. Nodes without [peers](LocationConfig::peers) look for
/// their ring at these ports, and so does `storectl`.
pub async fn loopback_listener() -> io::Result<TcpListener> {
    for port in LOOPBACK_PORTS {
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            return Ok(listener);
        }
    }
    let (first, last) = LOOPBACK_PORTS.into_inner();
    let why =
        format!("no port from {first} to {last} is free: listen on another one, and give the node a peer");
    Err(io::Error::new(io::ErrorKind::AddrInUse, why))
}

/// The address at which other nodes reach a listener.
fn reached_at(bound: SocketAddr) -> io::Result<SocketAddr> {
    let why = match bound.ip() {
        ip if !ip.is_unspecified() => return Ok(bound),
        IpAddr::V4(_) => match own_address() {
            Ok(host) => return Ok((host, bound.port()).into()),
            Err(why) => format!("this machine's addresses {why}"),
        },
        IpAddr::V6(_) => format!("{bound} is no address that others can connect to"),
    };
    let why = format!("{why}: listen on the address at which others reach this node");
    Err(io::Error::new(io::ErrorKind::AddrNotAvailable, why))
}
