//! Runs one node: the location service and, on a store node, the store, behind one listener.
//!
//! [`run`] gets a bound listener and a finished configuration. It reads no arguments, so tests and other programs start
//! nodes in the same way as the server programs. [`start`] also returns the node's [`Location`], and [`start_with`]
//! takes [`Extras`]. [`spawn`] is the short way for a program that uses the ring as a library.
//!
//! **Order.** The node starts to serve before it looks for a ring, so that nodes which start at the same time find each
//! other. A node that leaves keeps serving until it is out of the ring. At the end, a node completes the requests that
//! it is working on.
//!
//! **Limits.** Any client that reaches the port can send requests, so several layers limit what they cost:
//!
//! - `connection_limits`: the number of connections, and how long they may be idle
//! - `server`: the requests and the unread bytes of one connection
//! - `intake`: the processor time for calls that come in bursts
//! - `guard`: the memory of all messages, with `arrival` for requests and `delivery` for answers
//! - `protocols`: keeps web pages away from the gRPC services
//!
//! `catching_up` drops the requests whose clients have gone while the node was paused or cut off.
//!
//! `redis` takes out the connections that speak the protocol of Redis.
//!
//! With TLS, `secured` encrypts the connections, and `access` decides who may call what.
//!
//! `health` reports whether the node is ready. `gate` serves an HTTP gateway that is not a node, with the same limits.

mod access;
mod arrival;
mod catching_up;
mod connection_limits;
mod delivery;
#[cfg(feature = "store")]
#[doc(hidden)]
pub mod gate;
mod guard;
mod health;
mod intake;
mod library;
mod protocols;
#[cfg(feature = "store")]
mod redis;
mod role;
mod secured;
mod server;
#[cfg(feature = "store")]
mod store;

use crate::core::ring::node::Address;
use crate::location::interruptions::Interruptions;
use crate::location::service::{location_service, peer_service};
use crate::location::state::NodeState;
use crate::location::tasks;
use crate::location::{Boxed, Departure, Location, LocationConfig, LocationError, agent};
use crate::storage::open_files;
use crate::wire::DESCRIPTORS;
use crate::wire::location::location_service_server;
use access::Authorizer;
pub use connection_limits::Listener;
#[cfg(feature = "bin")]
pub(crate) use connection_limits::Port;
use connection_limits::{RedisPort, Silent};
use guard::{Budgets, Limits};
use health::Health;
pub use library::{Extras, loopback_listener, spawn};
use protocols::Protocols;
use role::Extension;
pub use role::Role;
use secured::Encryption;
use std::sync::Arc;
use std::time::Duration;
#[cfg(feature = "store")]
pub use store::StoreSettings;
#[cfg(feature = "bin")]
pub(crate) use store::open_engine;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic_health::ServingStatus::NotServing;
use tonic_health::pb::health_server::{Health as HealthService, HealthServer};
use tower::Layer;

/// How long the server has to send the last answers, once the requests have ended. Only a client that reads none, or
/// that watches this node, makes it wait so long.
const GOODBYE: Duration = Duration::from_secs(1);

/// How often the node checks whether its certificate was renewed, or expires soon.
const CERTIFICATE_CHECK: Duration = Duration::from_secs(60);

/// A command to a running node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Hand the segments over to other nodes and leave the ring.
    Leave,
    /// Stop at once and stay a member.
    Stop,
}

/// Why a node ended in an error.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// It could not take part in a ring.
    #[error(transparent)]
    Location(#[from] LocationError),
    /// Its storage failed. It stopped, because it could lose writes that it acknowledges.
    #[error(
        "the storage failed, and the node stopped so that it acknowledges no writes that it could lose: {0}"
    )]
    Storage(String),
    /// A background task of the store ended because of a bug.
    #[error("a background task of the store ended because of a bug, and the node stopped: {0}")]
    Housekeeping(String),
}

/// The configuration of a node.
#[derive(Debug)]
pub struct Node {
    /// The address at which others reach it.
    pub address: Address,
    /// Its saved state.
    pub state: NodeState,
    /// Whether its state and data survive a restart.
    pub durable: bool,
    /// How it takes part in the ring.
    pub config: LocationConfig,
    /// Whether it stores keys.
    pub role: Role,
    /// Host names that plain HTTP requests may use for this node, besides `localhost` and IP addresses.
    pub allow_hosts: Vec<String>,
}

/// Runs a node on a bound listener until it leaves, is removed or is asked to stop.
pub async fn run(
    listener: impl Listener,
    node: Node,
    commands: mpsc::Receiver<Command>,
) -> Result<Departure, NodeError> {
    start(listener, node, commands).1.await
}

/// Like [`run`], but also returns the handle to the location service, for programs that need to know the owners of
/// keys. Nothing happens until the future is polled.
pub fn start(
    listener: impl Listener,
    node: Node,
    commands: mpsc::Receiver<Command>,
) -> (Location, impl Future<Output = Result<Departure, NodeError>>) {
    start_with(listener, node, Extras::default(), commands)
}

/// Like [`start`], for a node that announces a service or keeps data of its own.
///
/// # Panics
///
/// If a node of the store gets a [host](Extras::host), because the store is the host of its segments.
pub fn start_with(
    listener: impl Listener,
    node: Node,
    extras: Extras,
    commands: mpsc::Receiver<Command>,
) -> (Location, impl Future<Output = Result<Departure, NodeError>>) {
    let Extras { announcement, host, sources, redis_ports, master_names } = extras;
    assert!(host.is_none() || matches!(node.role, Role::Location), "a host needs the role `Role::Location`");
    let Node { address, state, durable, config, role, allow_hosts } = node;
    let config = LocationConfig { kind: role.kind(), ..config };
    let extension = role.open(&state);
    let host = host.unwrap_or_else(|| extension.segments());
    let (location, agent) = agent::start(address, config, state, durable, host, sources);
    location.announce(announcement);
    extension.attach(&location);
    let serving = serve(
        (listener, redis_ports),
        location.clone(),
        Box::pin(agent),
        extension,
        allow_hosts,
        master_names,
        commands,
    );
    (location, serving)
}

async fn serve(
    listeners: (impl Listener, Vec<RedisPort>),
    location: Location,
    mut agent: Boxed<Result<Departure, LocationError>>,
    extension: Box<dyn Extension>,
    allow_hosts: Vec<String>,
    #[cfg_attr(not(feature = "store"), allow(unused_variables, reason = "only a store speaks Redis"))]
    master_names: Vec<String>,
    mut commands: mpsc::Receiver<Command>,
) -> Result<Departure, NodeError> {
    extension.prepare().await?;
    let (reporter, health_service) = tonic_health::server::health_reporter();
    let grpc = extension.add_services(services(&location, health_service)).prepare();
    let routes = Protocols { grpc, http: extension.http(&location, allow_hosts) };
    let client_services = [vec![location_service_server::SERVICE_NAME], extension.client_services()].concat();
    let mut health = Health::new(reporter, client_services).await;

    let budgets = Budgets::new(extension.budget());
    let most = open_files::for_connections();
    let is_optional = location.tls_mode().accepts_both();
    let interruptions = Interruptions::default();
    #[cfg(feature = "store")]
    let interruptions = extension.redis().map_or(interruptions, |store| store.ring.interruptions().clone());
    let incoming = connection_limits::incoming(
        listeners,
        location.certificate().cloned().map(|certificate| Encryption { certificate, is_optional }),
        budgets.clone(),
        most,
        Silent::default(),
        interruptions.period(),
    );
    let (stop_serving, stopped) = oneshot::channel::<()>();
    let authorizer = Arc::new(Authorizer(location.clone()));
    #[cfg(feature = "store")]
    let incoming = redis::without_redis(incoming, extension.redis(), authorizer.clone(), master_names, most);
    let limits = Limits { budgets, authorizer: Some(authorizer) };
    let serving = server::serve(incoming, limits.layer(routes), async {
        let _told_or_dropped = stopped.await;
    });
    // When the set is dropped, the server ends.
    let mut server = JoinSet::new();
    server.spawn(serving);
    let mut background = extension.run();
    let mut certificate_check = tokio::time::interval(CERTIFICATE_CHECK);

    let ended = loop {
        tokio::select! {
            never = health.follow(&location) => match never {},
            departure = &mut agent => break departure.map_err(NodeError::from),
            Some(served) = server.join_next() => match served {
                Ok(()) => break Ok(Departure::Stopped),
                Err(panic) => std::panic::resume_unwind(panic.into_panic()),
            },
            error = &mut background => break Err(error),
            _ = certificate_check.tick() => {
                if let Some(tls) = location.certificate().cloned() {
                    // Not awaited here, because it reads files.
                    tasks::spawn(async move { tls.look_again().await });
                }
            }
            // When the channel is closed, this pattern doesn't match and the branch is disabled.
            Some(command) = commands.recv() => {
                let location = location.clone();
                // Not awaited here: the command may have to wait for the agent, which only this loop drives.
                tasks::spawn(async move {
                    match command {
                        Command::Leave => location.leave().await,
                        Command::Stop => location.stop().await,
                    }
                });
            }
        }
    };
    health.say(NotServing).await;
    drop(stop_serving);
    if ended.is_ok() {
        extension.drain().await;
    }
    drop(background);
    let ended = match ended {
        Ok(departure) => extension.flush().await.map(|()| departure),
        Err(error) => Err(error),
    };
    // The server ends by itself when the last answer was sent and no stream is open.
    extension.close();
    let _sent_or_enough = tokio::time::timeout(GOODBYE, server.join_next()).await;
    ended
}

/// The gRPC services of every node.
fn services(location: &Location, health_service: HealthServer<impl HealthService>) -> Routes {
    let routes = Routes::new(health_service)
        .add_service(location_service(location.clone()))
        .add_service(peer_service(location.clone()));
    // Reflection lets standard tools such as grpcurl call the services. Some need the old version of it.
    let described = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // The details of errors.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    match (described().build_v1(), described().build_v1alpha()) {
        (Ok(v1), Ok(alpha)) => routes.add_service(v1).add_service(alpha),
        _ => routes,
    }
}

#[cfg(all(test, feature = "store"))]
mod tests {
    use super::*;
    use crate::cache::CacheConfig;
    use crate::core::ring::node::NodeId;
    use crate::core::testing::ring_of;
    use crate::storage::engine::simulated::SimulatedEngine;
    use crate::storage::vault::MemoryVault;
    use crate::store::commit::free_space::FreeSpace;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    async fn a_node_with_a_full_event_queue_can_still_be_asked_to_leave() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        (state.id, state.layout) = (NodeId(1), Some(Arc::new(ring_of(1, 1, 4))));
        let config = LocationConfig::default();
        let node =
            Node { address, state, durable: false, config, role: Role::Location, allow_hosts: Vec::new() };
        let (commands, inbox) = mpsc::channel(1);
        let (location, running) = start(listener, node, inbox);
        // Each call puts an event into the agent's queue, until that is full.
        for _ in 0..10_000 {
            let mut asking = std::pin::pin!(tokio::task::unconstrained(location.alive()));
            assert!(futures_util::poll!(&mut asking).is_pending());
        }
        commands.send(Command::Leave).await.unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(20), running).await;
        assert_eq!(ended.expect("it ends").unwrap(), Departure::Stopped);
    }

    #[tokio::test]
    async fn a_node_ends_with_an_error_when_its_housekeeping_panics() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        // The first call comes when the node becomes a member, the second one from the housekeeping.
        let asked = AtomicBool::new(false);
        let bytes = move || match asked.swap(true, Ordering::Relaxed) {
            false => Ok(u64::MAX),
            true => panic!("a mistake"),
        };
        let free_space = Some(FreeSpace { folder: None, bytes: Box::new(bytes), reserve: 1 });
        let (engine, cache) = (Arc::new(SimulatedEngine::new()), CacheConfig::default());
        let role = Role::Store(StoreSettings { engine, free_space, cache });
        let config = LocationConfig { bootstrap: true, ..LocationConfig::default() };
        let node = Node { address, state, durable: false, config, role, allow_hosts: Vec::new() };
        let (_commands, inbox) = mpsc::channel(1);
        let ended = tokio::time::timeout(Duration::from_secs(20), run(listener, node, inbox)).await;
        let error = ended.expect("it ends").unwrap_err();
        std::assert_matches!(&error, NodeError::Housekeeping(why) if why.contains("a mistake"), "{error}");
    }
}
