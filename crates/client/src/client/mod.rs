//! The Rust client: it finds a node, learns the layout, and sends each request to an owner of its key.
//!
//! A client holds one layout and a connection to each node. It sends a request to the first coordinator of the key,
//! or a write to the key's leader if the ring has logs.
//! Every reply carries the epoch of the ring. If that is newer than the client's, the client returns the reply and
//! fetches the new layout in the background. A request that can't succeed without a newer layout waits for that fetch,
//! but not beyond its own timeout. If no coordinator can be reached, any other node will do, since every node forwards
//! requests.
//!
//! A client avoids a node for a few seconds after a request to it has timed out. If it can't connect to a node, it
//! avoids that node for a short time, which doubles with each failure. Then a single request tests the node. So a node
//! that hangs or is gone costs each client one request, and not a share of all requests.
//!
//! Together with the layout, a node reports which members don't answer it. The client avoids these from the start.
//!
//! If the connection breaks, or the node answers nothing for 150 ms, the client repeats a request at another node. It
//! waits longer for a node that was slow lately. It does that for small reads, and for a put, delete, increment or
//! touch at `QUORUM` without fallback. Such a write carries a window, so that it takes effect at most once.
//!
//! Batches, transactions and the first write of a client have no window. Once they were sent to a hanging node, they
//! can't go to another one. So the client checks that a node is alive before it sends a request, unless the node has
//! answered within the last second.
//!
//! If a request without a window goes to another owner instead of the first one, the client asks that owner to
//! coordinate the request itself. Otherwise the owner could forward it to the first one, because it may not know yet
//! that the first one hangs.
//!
//! Every call names the client's ring. A node of another ring at a member's address refuses them.
//!
//! The client retries what is safe to retry, with another node first, and within the request's timeout. That is any
//! read, and a write of which nothing was done. If the outcome of a write stays unknown, the client returns
//! [`ClientError::OutcomeUnknown`]. Sending it as a new write would make a second version of it, and only the caller
//! knows whether that matters.

mod answering;
mod batch;
mod calls;
mod change;
mod connection;
mod contended;
mod find;
mod follow;
mod group;
mod leaders;
mod lock;
mod refresher;
mod repeat;
mod replacement;
mod routes;
mod scan;
mod shun;
mod too_old;
mod transact;
mod transaction;
mod watch;

pub use batch::{Done, Item};
pub use find::find_on_loopback;
pub use follow::Followed;
pub use group::lease_clock;
pub use group::{
    CleanupError, Group, GroupOptions, GroupSummary, GroupTable, Hold, NotMine, Owner, Router, Shard,
    WorkError, Worker, WorkerState,
};
pub use lock::{Lock, LockHolder, LockMarker, LockOptions};
pub use scan::{Scan, ScanOptions, Scanned};
pub use thrifty_core::request::ordered::Order;
pub use thrifty_core::watch::hint::Scope;
pub use transact::{TransactionHandle, pause_after_conflict};
pub use transaction::{KeyCondition, OperationResult, TransactError, Transaction};
pub use watch::{Event, Watch, WatchOptions};

use bytes::Bytes;
use calls::{Op, explained, retryable};
use find::unusable;
use refresher::Refresher;
use routes::{Node, Ring, View, fetch_view};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::{Kind, Layout};
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_wire::channel;
use thrifty_wire::channel::Channel;
use thrifty_wire::location::location_service_client::LocationServiceClient;
use thrifty_wire::location::{self as pb, ProbeRequest};
use thrifty_wire::race::{by_name_or_address, first_good};
use thrifty_wire::store::store_service_client::StoreServiceClient;
use thrifty_wire::store::{DeleteRequest, GetRequest, GetResponse, Options, PutRequest};
use thrifty_wire::texts::LOST_VALUE;
use thrifty_wire::tls::Tls;
use thrifty_wire::{MAX_MESSAGE_BYTES, convert, status};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

/// The settings of a client. The defaults suit programs; the command-line tools also set `fallback_to_one`.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// How many owners must answer. More is safer and slower.
    pub consistency: Consistency,
    /// Use one owner while no quorum is up. Requests then succeed more often, but reads may be stale.
    pub fallback_to_one: bool,
    /// How long a request may take, including retries.
    pub timeout: Duration,
    /// Connections per node. Requests that are under way at the same time share frames of a connection, so one is
    /// usually the fastest. More connections spread the work over more cores.
    pub connections: usize,
    /// Send requests to all nodes in turn instead of to an owner of the key, like a client without a layout. This is
    /// slower, since the nodes have to forward most requests. But for keys that are read all the time, reads at `ONE`
    /// are then answered by all nodes from their caches.
    pub any_node: bool,
    /// The certificate of this program, for a ring that uses TLS.
    pub tls: Option<Tls>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        ClientConfig {
            consistency: Consistency::Quorum,
            fallback_to_one: false,
            timeout: Duration::from_secs(2),
            connections: 1,
            any_node: false,
            tls: None,
        }
    }
}

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// No node was found. Nothing was done. Start a node, or give the address of one.
    #[error("{0}")]
    NoNode(String),
    /// The request is invalid. Nothing was done, and trying again won't help.
    #[error("{0}")]
    Invalid(String),
    /// The ring can't carry out the request now. Nothing was done. Try again later.
    #[error("{0}")]
    Unavailable(String),
    /// A node is overloaded, or the disks are full. Nothing was done. Try again after a pause, since an immediate retry
    /// would add to the load.
    #[error("{0}")]
    Exhausted(String),
    /// A write may have been carried out or not. Once its timeout has passed, a read at `QUORUM` shows whether a
    /// conditional write, an increment or a touch has happened. A plain put or delete may still take effect later, and
    /// so may the writes of a batch.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The condition of a write does not hold: the key has a value of this version, or none. Nothing was done.
    #[error("{}", status::current_value(.0.as_ref()))]
    ConditionNotMet(Option<Version>),
    /// This program has no right to do this. Nothing was done.
    #[error("{0}")]
    Denied(String),
    /// The server refused the request for another reason, which the message gives.
    #[error("{0}")]
    Refused(String),
}

impl ClientError {
    /// Whether the request was [refused](ClientError::Refused) because the key's value is lost: it was damaged on a
    /// disk, and no owner that is up has a good copy. A put or a delete of the key works.
    pub fn is_value_lost(&self) -> bool {
        matches!(self, ClientError::Refused(message) if message.starts_with(LOST_VALUE))
    }

    /// Whether the request was refused because of [overload](ClientError::Exhausted), and not for lack of space.
    #[doc(hidden)]
    pub fn is_overload(&self) -> bool {
        matches!(self, ClientError::Exhausted(message) if message == thrifty_wire::texts::OVERLOADED)
    }

    /// The error of a read. A read changes nothing, so its outcome is never unknown.
    #[doc(hidden)]
    pub fn of_read(status: Status) -> Self {
        match status.into() {
            ClientError::OutcomeUnknown(message) => ClientError::Unavailable(message),
            other => other,
        }
    }
}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        if let Some(current) = status::not_met(&status) {
            return ClientError::ConditionNotMet(current);
        }
        let message = status.message().to_owned();
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange => ClientError::Invalid(message),
            // In the next two cases nothing was done: the node refused the request and says so, or it was never sent.
            Code::ResourceExhausted => ClientError::Exhausted(message),
            Code::Unavailable if retryable(&status) || status::never_sent(&status) => {
                ClientError::Unavailable(message)
            }
            Code::PermissionDenied | Code::Unauthenticated => ClientError::Denied(message),
            Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::NotFound
            | Code::Unimplemented
            | Code::DataLoss => ClientError::Refused(message),
            _ => ClientError::OutcomeUnknown(message),
        }
    }
}

/// What a put or delete achieved.
#[derive(Clone, Copy, Debug)]
pub struct Written {
    /// The version of the stored record.
    pub version: Version,
    /// How many owners have confirmed it.
    pub consistency: Consistency,
}

/// Options of a put. By default the value never expires and has no content type.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// How many owners must confirm the write; `None` = as many as [`ClientConfig::consistency`] says. If it is set,
    /// [`ClientConfig::fallback_to_one`] does not apply to this put.
    pub consistency: Option<Consistency>,
    /// The time after which the value expires; `None` = never.
    pub ttl: Option<Ttl>,
    /// The content type of the value (a MIME type), at most 255 bytes.
    pub content_type: String,
    /// Store the value only if this holds; otherwise the put fails with [`ClientError::ConditionNotMet`]. Such a put
    /// always needs a quorum.
    pub condition: Option<Condition>,
}

/// The result of a get.
#[derive(Clone, Debug)]
pub struct Found {
    /// The value.
    pub value: Bytes,
    /// The version of the record.
    pub version: Version,
    /// The content type that its writer gave; may be empty.
    pub content_type: String,
    /// When it expires, in milliseconds since 1970; `None` = never.
    pub expires_at_ms: Option<u64>,
    /// How many owners agreed on it.
    pub consistency: Consistency,
}

/// The result of removing a member.
#[derive(Clone, Debug)]
pub struct Removed {
    /// The epoch at the time of the request.
    pub epoch: u64,
    /// With `force`, all nodes that were removed.
    pub dropped: Vec<NodeId>,
}

/// A client of one ring; see the module's documentation. All methods take `&self`, so it can be shared in an `Arc`. Its
/// background tasks end when it is dropped.
pub struct Client {
    config: ClientConfig,
    ring: Arc<Ring>,
    refresher: Arc<Refresher>,
    /// Counts requests, to send them to all nodes in turn; see [`ClientConfig::any_node`].
    turn: AtomicUsize,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("config", &self.config).finish_non_exhaustive()
    }
}

/// The program that runs nodes of this kind.
pub(crate) fn program(kind: Kind) -> &'static str {
    match kind {
        Kind::Store => "storeserver",
        Kind::Location => "location",
    }
}

/// Returns the addresses of the members among the nodes that were found. With a ring name, only members of a ring with
/// this name count. All of them must belong to the same ring; otherwise the error names `place`, where they were found.
pub(crate) fn members_of_one(
    found: &[pb::ProbeResponse],
    kind: Kind,
    ring_name: Option<&str>,
    place: &str,
) -> Result<Vec<Address>, ClientError> {
    let fits = |r: &&pb::ProbeResponse| {
        r.kind == convert::kind_to(kind)
            && r.stage() == pb::Stage::Member
            && ring_name.is_none_or(|name| name == r.ring_name)
    };
    let members: Vec<_> = found.iter().filter(fits).collect();
    let mut names: Vec<_> = members.iter().map(|r| (r.ring_name.as_str(), &r.ring_id)).collect();
    names.sort();
    names.dedup();
    if names.len() > 1 {
        let distinct: BTreeSet<_> = names.iter().map(|(name, _)| name).collect();
        let choice = if distinct.len() > 1 { "--ring NAME" } else { "--peer HOST:PORT" };
        let a_node = |(name, id): &(&str, &Bytes)| {
            let node = members.iter().find(|node| node.ring_id == **id);
            format!("{name} at {}", node.map_or("?", |node| &node.address))
        };
        let rings = names.iter().map(a_node).collect::<Vec<_>>().join(", ");
        return Err(ClientError::Invalid(format!(
            "several rings on {place} ({rings}): choose one with {choice}"
        )));
    }
    Ok(members.iter().filter_map(|r| r.address.parse().ok()).collect())
}

impl Client {
    /// Connects to a ring by any of its nodes, and learns its layout.
    pub async fn connect(seeds: Vec<Address>, config: ClientConfig) -> Result<Self, ClientError> {
        let tls = config.tls.as_ref();
        let ask = |seed: &Address| {
            let (seed, channel) = (seed.clone(), channel::lazy(seed, tls));
            async move {
                // A slow resolver doesn't count against the timeout. The call reports if it has failed.
                drop(channel::resolve(&seed).await);
                let end = Instant::now() + config.timeout;
                let mut view = fetch_view(&channel, 0).await;
                // The machine may be busy.
                while matches!(&view, Err(status) if status::is_late(status)) && Instant::now() < end {
                    view = fetch_view(&channel, 0).await;
                }
                match view {
                    Ok(View { layout: Some(layout), unresponsive, .. }) => Ok((seed, layout, unresponsive)),
                    Ok(_) => Err(ClientError::Unavailable(format!("{seed} has no layout yet"))),
                    Err(status) => Err(ClientError::NoNode(unreachable_message(&seed, tls, &status).await)),
                }
            }
        };
        let found = first_good(&seeds, |seed| by_name_or_address(seed, &ask)).await;
        let (seed, layout, unresponsive) =
            found.unwrap_or_else(|| Err(ClientError::NoNode("no address given".into())))?;
        let ring = Arc::new(Ring::new(seeds, &config, layout, &unresponsive));
        ring.answered(&ring.node(&seed));
        Ok(Client { config, ring, refresher: Arc::default(), turn: AtomicUsize::new(0) })
    }

    /// Connects to the ring on this machine.
    pub async fn connect_on_loopback(config: ClientConfig) -> Result<Self, ClientError> {
        let seeds = find_on_loopback(Kind::Store, None, config.tls.as_ref()).await?;
        Client::connect(seeds, config).await
    }

    /// Keeps the client from moving to a new ring that has replaced its own. A task of several steps would otherwise
    /// end in another ring than it began in, and report success.
    #[doc(hidden)]
    pub fn stay_with_ring(&self) {
        self.ring.stays.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// The layout that this client routes by.
    pub fn layout(&self) -> Arc<Layout> {
        self.ring.layout()
    }

    /// The layout after a node was asked for a newer one; `None` if no node answers.
    #[doc(hidden)]
    pub async fn current_layout(&self) -> Option<Arc<Layout>> {
        let epoch = self.ring.epoch();
        self.ring.fetch(epoch, epoch).await.then(|| self.layout())
    }

    /// Stores a value under a key.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.put_with(key, value, PutOptions::default()).await
    }

    /// Stores a value under a key, with options.
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written, ClientError> {
        let request = self.put_request(key.into(), value.into(), options);
        let key = request.key.clone();
        let response = self.call(&key, Op::Write, request).await?;
        self.seen(response.epoch);
        Ok(written(response.version, response.consistency))
    }

    /// Reads the value under a key; `None` if the key doesn't exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Found>, ClientError> {
        self.read(key.into(), self.options()).await
    }

    /// The newest value, whatever the settings of this client are.
    async fn newest(&self, key: Bytes) -> Result<Option<Found>, ClientError> {
        self.read(key, None).await
    }

    async fn read(&self, key: Bytes, options: Option<Options>) -> Result<Option<Found>, ClientError> {
        let request = GetRequest { key: key.clone(), options, ..GetRequest::default() };
        let result = self.call(&key, Op::Read, request).await;
        self.got(result)
    }

    /// Reads only the copy of a value that one node holds itself.
    #[doc(hidden)]
    pub async fn get_local(
        &self,
        node: &Address,
        key: impl Into<Bytes>,
    ) -> Result<Option<Found>, ClientError> {
        let request = GetRequest { key: key.into(), local: true, ..GetRequest::default() };
        let request = self.request(request, self.config.timeout);
        let answer = channel::within(self.config.timeout, self.store_at(node).get(request)).await;
        self.got(answer.map(tonic::Response::into_inner))
    }

    fn got(&self, result: Result<GetResponse, Status>) -> Result<Option<Found>, ClientError> {
        match result {
            Ok(response) => {
                self.seen(response.epoch);
                Ok(Some(found(response)))
            }
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(ClientError::of_read(status)),
        }
    }

    /// Deletes a key.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.send_delete(DeleteRequest { key: key.into(), options: self.options(), condition: None }).await
    }

    async fn send_delete(&self, request: DeleteRequest) -> Result<Written, ClientError> {
        let key = request.key.clone();
        let response = self.call(&key, Op::Write, request).await?;
        self.seen(response.epoch);
        Ok(written(response.version, response.consistency))
    }

    /// The state of the ring and its nodes, as the first node that answers sees it.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<pb::StatusResponse, ClientError> {
        let ask = |node: Arc<Node>| async move {
            let request = self.request(pb::StatusRequest { local: false }, self.config.timeout);
            let mut client = location(node.channel());
            let answer = channel::within(self.config.timeout, client.status(request)).await;
            answer.map_err(|status| {
                self.ring.failed(&node, &status);
                ClientError::of_read(explained(status, &node.address))
            })
        };
        let status =
            first_good(self.ring.in_turn(), ask).await.unwrap_or_else(|| Err(no_node()))?.into_inner();
        self.seen(status.epoch);
        Ok(status)
    }

    /// Stops a member. It keeps its data and stays a member.
    pub async fn shutdown(&self, id: NodeId) -> Result<(), ClientError> {
        let mut client = self.member(id)?;
        client
            .shutdown(self.request(pb::ShutdownRequest { id: convert::id_bytes(id.0) }, self.config.timeout))
            .await?;
        Ok(())
    }

    /// Makes a member hand its keys over and leave the ring.
    pub async fn leave(&self, id: NodeId) -> Result<(), ClientError> {
        let mut client = self.member(id)?;
        client
            .leave(self.request(pb::LeaveRequest { id: convert::id_bytes(id.0) }, self.config.timeout))
            .await?;
        Ok(())
    }

    /// Removes a member that is down, through any node that can be reached. With `force` the member is removed even if
    /// data is lost that can't be copied from other owners.
    pub async fn remove(&self, id: NodeId, force: bool) -> Result<Removed, ClientError> {
        let request =
            || self.request(pb::RemoveRequest { id: convert::id_bytes(id.0), force }, self.config.timeout);
        let removed =
            self.ask_any(|address| async move { self.location_at(&address).remove(request()).await });
        let pb::RemoveResponse { epoch, dropped } = removed.await?.into_inner();
        Ok(Removed { epoch, dropped: dropped.iter().filter_map(|id| convert::node_id(id).ok()).collect() })
    }

    fn member(&self, id: NodeId) -> Result<LocationServiceClient<Channel>, ClientError> {
        let layout = self.layout();
        let member = layout
            .member(id)
            .ok_or_else(|| ClientError::Invalid(format!("{id} is not a member of the ring")))?;
        Ok(location(self.ring.node(&member.address).channel()))
    }

    /// A location client for the service at one address.
    #[doc(hidden)]
    pub fn location_at(&self, address: &Address) -> LocationServiceClient<Channel> {
        location(self.ring.node(address).channel())
    }

    /// A store client for the service at one address, for requests to a node rather than to the ring.
    #[doc(hidden)]
    pub fn store_at(&self, address: &Address) -> StoreServiceClient<Channel> {
        store(self.ring.node(address).channel())
    }

    /// All known addresses: first those that the client was given, then those of the members.
    #[doc(hidden)]
    pub fn addresses(&self) -> Vec<Address> {
        self.ring.addresses()
    }

    fn put_request(&self, key: Bytes, value: Bytes, options: PutOptions) -> PutRequest {
        let PutOptions { consistency, ttl, content_type, condition } = options;
        let wanted = |wanted| Options { consistency: convert::consistency_to(wanted), ..Options::default() };
        let options = match consistency {
            Some(consistency) => Some(wanted(consistency)),
            None if condition.is_some() => Some(wanted(Consistency::Quorum)),
            None => self.options(),
        };
        let condition = condition.map(convert::condition_to);
        let expires_at_ms = ttl.and_then(Ttl::ends_at_ms);
        let ttl_ms = ttl.map(Ttl::as_ms);
        PutRequest {
            key,
            value,
            options,
            content_type,
            ttl_ms,
            condition,
            expires_at_ms,
            ..PutRequest::default()
        }
    }

    fn options(&self) -> Option<Options> {
        Some(Options {
            consistency: convert::consistency_to(self.config.consistency),
            fallback_to_one: self.config.fallback_to_one,
            ..Options::default()
        })
    }

    fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        request
    }
}

fn no_node() -> ClientError {
    ClientError::NoNode("no node of the ring can be reached".into())
}

fn written(version: Option<thrifty_wire::store::Version>, consistency: i32) -> Written {
    Written { version: convert::version(version), consistency: achieved(consistency) }
}

fn found(response: GetResponse) -> Found {
    Found {
        value: response.value,
        version: convert::version(response.version),
        content_type: response.content_type,
        expires_at_ms: response.expires_at_ms,
        consistency: achieved(response.consistency),
    }
}

fn achieved(number: i32) -> Consistency {
    convert::consistency(number).unwrap_or(Consistency::One)
}

fn store(channel: Channel) -> StoreServiceClient<Channel> {
    StoreServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

fn location(channel: Channel) -> LocationServiceClient<Channel> {
    LocationServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Says why an address did not give a layout.
async fn unreachable_message(address: &Address, tls: Option<&Tls>, status: &Status) -> String {
    if let Some(why) = unusable(address, status) {
        return why;
    }
    if let Err(error) = channel::resolve(address).await {
        return format!("the host name of {address} can't be resolved ({error}): is it spelled right?");
    }
    match channel::probe(address, tls, ProbeRequest::default()).await {
        Ok(answer) if answer.stage() != pb::Stage::Member => {
            format!("the node at {address} is not yet part of a ring: try again in a moment")
        }
        Ok(_) => format!("the node at {address} did not give its layout: {}", status.message()),
        Err(probe) => unusable(address, &probe).unwrap_or_else(|| match status::never_sent(status) {
            true => format!("nothing listens at {address}: is a node running there?"),
            false => format!("{address} accepts connections, but doesn't answer like a node of thrifty"),
        }),
    }
}
