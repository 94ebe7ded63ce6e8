//! A ring for tests, without separate processes or folders.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let ring = thrifty::testing::ring(3).await?;
//! let client = ring.client().await?;
//! client.put("a", "apple").await?;
//! assert_eq!(client.get("a").await?.map(|found| found.value), Some("apple".into()));
//! # Ok(())
//! # }
//! ```
//!
//! Its nodes are real nodes on free ports of 127.0.0.1, and keep everything in memory. They run in the test's runtime
//! and end with it. Each ring has a random name and never finds another one, so tests can run in parallel.

use crate::cache::CacheConfig;
use crate::client::{Client, ClientConfig, ClientError};
use crate::core::ring::layout::Phase;
use crate::core::ring::node::Address;
use crate::location::state::NodeState;
use crate::location::{Departure, Location, LocationConfig};
use crate::node::{self, Command, Node, NodeError, Role, StoreSettings};
use crate::storage::engine::memory::MemoryEngine;
use crate::storage::vault::MemoryVault;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// How long a ring may take to become stable with all its nodes: about a hundred times what it usually takes.
const SETTLED: Duration = Duration::from_secs(60);

/// Why a ring could not be started or changed.
#[derive(Debug, thiserror::Error)]
pub enum TestingError {
    /// The ring has no node with this index.
    #[error("there is no node {0}")]
    NoNode(usize),
    /// No port could be bound.
    #[error("can't listen on 127.0.0.1: {0}")]
    Bind(#[from] std::io::Error),
    /// A node ended with an error.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// A node's task panicked, which is a bug in this crate.
    #[error("a node's task failed: {0}")]
    Broken(#[from] tokio::task::JoinError),
    /// The nodes did not become a stable ring within a minute.
    #[error("the {0} nodes did not become a stable ring in time")]
    Restless(usize),
}

struct Member {
    address: Address,
    location: Location,
    commands: mpsc::Sender<Command>,
    running: JoinHandle<Result<Departure, NodeError>>,
}

/// A ring for tests; see the module's documentation.
pub struct Ring {
    config: LocationConfig,
    members: Vec<Member>,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("addresses", &self.addresses()).finish_non_exhaustive()
    }
}

/// Starts a ring with this many nodes. Each key has three owners, or fewer if there are fewer nodes.
pub async fn ring(nodes: usize) -> Result<Ring, TestingError> {
    ring_with(nodes, LocationConfig::default()).await
}

/// The same with settings, for example the number of owners. This function sets the ring's name and peers itself.
pub async fn ring_with(nodes: usize, config: LocationConfig) -> Result<Ring, TestingError> {
    let name = format!("test {:032x}", rand::random::<u128>());
    let config = LocationConfig { ring_name: name, peers: Vec::new(), ..config };
    let mut ring = Ring { config, members: Vec::new() };
    for _ in 0..nodes.max(1) {
        ring.start().await?;
    }
    ring.settled().await?;
    Ok(ring)
}

impl Ring {
    /// The addresses of its nodes, in the order in which they joined.
    pub fn addresses(&self) -> Vec<Address> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }

    /// A client of this ring.
    pub async fn client(&self) -> Result<Client, ClientError> {
        Client::connect(self.addresses(), ClientConfig::default()).await
    }

    /// Adds a node, and waits until the ring is stable with it.
    pub async fn join(&mut self) -> Result<Address, TestingError> {
        let address = self.start().await?;
        self.settled().await?;
        Ok(address)
    }

    /// Makes the node with this index hand its keys over and leave.
    pub async fn leave(&mut self, index: usize) -> Result<Departure, TestingError> {
        let departure = self.end(index, Command::Leave).await?;
        self.settled().await?;
        Ok(departure)
    }

    /// Stops the node with this index. It stays a member and does not come back.
    pub async fn stop(&mut self, index: usize) -> Result<Departure, TestingError> {
        self.end(index, Command::Stop).await
    }

    async fn end(&mut self, index: usize, command: Command) -> Result<Departure, TestingError> {
        if index >= self.members.len() {
            return Err(TestingError::NoNode(index));
        }
        let Member { commands, running, .. } = self.members.remove(index);
        let _ended_already = commands.send(command).await;
        Ok(running.await??)
    }

    async fn start(&mut self) -> Result<Address, TestingError> {
        let (engine, cache) = (Arc::new(MemoryEngine::new()), CacheConfig::default());
        self.start_as(Role::Store(StoreSettings { engine, free_space: None, cache })).await
    }

    async fn start_as(&mut self, role: Role) -> Result<Address, TestingError> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = Address::from(listener.local_addr()?);
        let state = NodeState::open(Arc::new(MemoryVault::new()))
            .map_err(|error| NodeError::Storage(error.to_string()))?;
        let (peers, bootstrap) = (self.addresses(), self.members.is_empty());
        let config = LocationConfig { peers, bootstrap, ..self.config.clone() };
        let (commands, inbox) = mpsc::channel(1);
        let node =
            Node { address: address.clone(), state, durable: false, config, role, allow_hosts: Vec::new() };
        let (location, running) = node::start(listener, node, inbox);
        let running = tokio::spawn(running);
        self.members.push(Member { address: address.clone(), location, commands, running });
        Ok(address)
    }

    /// Waits until all nodes have a stable layout with exactly these nodes.
    async fn settled(&self) -> Result<(), TestingError> {
        let count = self.members.len();
        let all = async {
            for Member { location, .. } in &self.members {
                let mut layouts = location.watch();
                let settled = layouts.wait_for(|layout| {
                    layout.as_ref().is_some_and(|l| l.phase == Phase::Stable && l.members.len() == count)
                });
                settled.await.map_err(|_ended| TestingError::Restless(count))?;
            }
            Ok(())
        };
        tokio::time::timeout(SETTLED, all).await.unwrap_or(Err(TestingError::Restless(count)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::quorum::Consistency;
    use crate::core::ring::layout::Replicas;
    use crate::storage::engine::simulated::SimulatedEngine;
    use crate::store::commit::free_space::FreeSpace;
    use crate::wire::store::{DeleteRequest, PutRequest};
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    #[ignore = "gate"]
    async fn a_ring_serves_while_nodes_join_and_leave() {
        let mut ring = ring(3).await.unwrap();
        let client = ring.client().await.unwrap();
        client.put("a", "apple").await.unwrap();
        ring.join().await.unwrap();
        assert_eq!(ring.leave(0).await.unwrap(), Departure::Left);
        assert_eq!(ring.addresses().len(), 3);
        assert_eq!(client.get("a").await.unwrap().unwrap().value, "apple");
        std::assert_matches!(ring.stop(3).await, Err(TestingError::NoNode(3)));
        assert_eq!(ring.stop(0).await.unwrap(), Departure::Stopped);
        assert_eq!(client.get("a").await.unwrap().unwrap().value, "apple");
    }

    #[tokio::test]
    async fn a_node_ignores_a_shutdown_that_is_meant_for_another_one() {
        let ring = ring(1).await.unwrap();
        let client = ring.client().await.unwrap();
        let other = crate::wire::convert::id_bytes(7);
        let request = crate::wire::location::ShutdownRequest { id: other };
        let refused = client.location_at(&ring.addresses()[0]).shutdown(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        client.put("a", "apple").await.unwrap();
    }

    /// A store whose disk accepts no writes while `hangs` is set. Reads still work.
    fn with_disk(hangs: Arc<AtomicBool>) -> Role {
        let bytes = move || {
            while hangs.load(Ordering::Relaxed) && std::thread::current().name() == Some("syncs") {
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(u64::MAX)
        };
        let free_space = Some(FreeSpace { folder: None, bytes: Box::new(bytes), reserve: 1 });
        Role::Store(StoreSettings {
            engine: Arc::new(SimulatedEngine::new()),
            free_space,
            cache: CacheConfig::default(),
        })
    }

    #[tokio::test]
    async fn a_read_at_one_sees_what_was_written_through_the_same_node() {
        let (mut ring, hangs) = (ring(2).await.unwrap(), Arc::new(AtomicBool::new(false)));
        let slow = ring.start_as(with_disk(hangs.clone())).await.unwrap();
        ring.settled().await.unwrap();
        let client = ring.client().await.unwrap();
        let config = ClientConfig { consistency: Consistency::One, ..ClientConfig::default() };
        let at_one = Client::connect(ring.addresses(), config).await.unwrap();
        let (layout, me) = (client.layout(), ring.members[2].location.me());
        let coordinates = |key: &String| layout.coordinators(layout.segment(key.as_bytes()))[0] == me;
        let keys: Vec<String> = (0..).map(|n| format!("key {n}")).filter(coordinates).take(2).collect();
        for key in &keys {
            client.put(key.clone(), "old").await.unwrap();
            while client.get_local(&slow, key.clone()).await.unwrap().is_none() {}
        }
        hangs.store(true, Ordering::Relaxed);
        // The client would send its writes to the leader.
        let mut node = client.store_at(&slow);
        node.put(PutRequest { key: keys[0].clone().into(), value: "new".into(), ..PutRequest::default() })
            .await
            .unwrap();
        node.delete(DeleteRequest { key: keys[1].clone().into(), ..DeleteRequest::default() }).await.unwrap();
        let there = at_one.get(keys[0].clone()).await;
        let deleted = at_one.get(keys[1].clone()).await;
        hangs.store(false, Ordering::Relaxed);
        assert_eq!(there.unwrap().unwrap().value, "new");
        assert!(deleted.unwrap().is_none());
    }

    #[tokio::test]
    #[ignore = "gate"]
    async fn with_a_replica_on_every_node_each_holds_every_key_after_nodes_join_and_leave() {
        let config = LocationConfig { replicas: Some(Replicas::All), ..LocationConfig::default() };
        let mut ring = ring_with(2, config).await.unwrap();
        let client = ring.client().await.unwrap();
        let keys: Vec<String> = (0..50).map(|n| format!("key {n}")).collect();
        for key in &keys {
            client.put(key.clone(), "value").await.unwrap();
        }
        for change in 0..3 {
            match change {
                0 | 1 => drop(ring.join().await.unwrap()),
                _ => drop(ring.leave(0).await.unwrap()),
            }
            for (key, address) in
                keys.iter().flat_map(|key| ring.addresses().into_iter().map(move |a| (key, a)))
            {
                // A change needs only a majority of complete copies.
                let held =
                    async { while client.get_local(&address, key.clone()).await.unwrap().is_none() {} };
                let held = tokio::time::timeout(SETTLED, held).await;
                assert!(held.is_ok(), "{key} at {address} after change {change}");
            }
        }
    }
}
