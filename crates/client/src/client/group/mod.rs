//! Groups: workers divide the shards of a group, and each shard has at most one holder at a time.
//!
//! ```no_run
//! use thrifty::client::{GroupOptions, Shard};
//!
//! async fn run(shard: Shard) -> Result<(), thrifty::TransactError> {
//!     let state = shard.get("state").await?;
//!     shard.ending().await; // work until then
//!     shard.put("state", "saved").await?;
//!     Ok(())
//! }
//!
//! # async fn example(client: std::sync::Arc<thrifty::Client>) -> Result<(), Box<dyn std::error::Error>> {
//! let group = client.group("billing", GroupOptions::new("pod-7").address("10.0.0.7:80").run(run)).await?;
//! match group.hold("customer-42").await {
//!     Ok(shard) => println!("mine, with the token {}", shard.token()),
//!     Err(not_mine) => println!("{not_mine}"),
//! }
//! group.try_leave().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The nodes decide who holds what, and [`Worker`](thrifty_core::group::Worker) has the rules of a client.
//!
//! - `nodes`: which node to call
//! - `table`, `router`: a group as others see it, once or all the time
//! - `shard`, `writes`: one shard while this worker holds it, and the writes through it
//! - `failures`: which failures of the work are logged
//! - `working`: the task that renews the lease, and starts and stops shards

mod failures;
mod nodes;
mod router;
mod shard;
mod table;
mod working;
mod writes;

pub use router::Router;
pub use shard::{Hold, Shard};
pub use table::{GroupSummary, GroupTable, Owner, WorkError, Worker};
pub use thrifty_core::group::State as WorkerState;
#[doc(hidden)]
pub use working::now as lease_clock;

use super::{Client, ClientError};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use std::fmt::{self, Debug, Display};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::group::{DEFAULT_LEASE, Invalid};
use thrifty_wire::convert::Joining;
use thrifty_wire::group::Join;
use tokio::sync::{OnceCell, oneshot};
use tokio::task::JoinHandle;
use working::Shared;

/// The work on one shard.
type Run = Arc<dyn Fn(Shard) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// What a worker says about itself, and what it does with its shards.
#[derive(Clone)]
#[must_use = "options do nothing until they are given to `Client::group`"]
pub struct GroupOptions {
    join: Join,
    run: Option<Run>,
}

impl Debug for GroupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupOptions").field("name", &self.join.name).finish_non_exhaustive()
    }
}

/// Milliseconds. A time that doesn't fit is refused as too long.
fn ms(time: Duration) -> u32 {
    time.as_millis().try_into().unwrap_or(u32::MAX)
}

impl GroupOptions {
    /// A worker of this name. Each worker of a group needs its own, such as the name of its host or pod.
    pub fn new(name: impl Into<String>) -> Self {
        GroupOptions {
            join: Join { name: name.into(), lease_ms: ms(DEFAULT_LEASE), ..Join::default() },
            run: None,
        }
    }

    /// Where others reach this worker.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.join.address = address.into();
        self
    }

    /// Adds a label, for others to read.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.join.labels.insert(key.into(), value.into());
        self
    }

    /// Its share of the shards, relative to the other workers; 1 by default.
    pub fn weight(mut self, weight: u32) -> Self {
        self.join.weight = Some(weight);
        self
    }

    /// The number of the group's shards: a power of two up to 4096. The first worker decides it; 256 by default.
    pub fn shards(mut self, shards: u32) -> Self {
        self.join.shards = Some(shards);
        self
    }

    /// How long others wait for its shards if it dies; 10 seconds by default.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.join.lease_ms = ms(lease);
        self
    }

    /// How long its shards wait for a worker of its name, after it has left or died. They have no holder meanwhile, so
    /// the default is zero.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.join.grace_ms = ms(grace);
        self
    }

    /// How long it may take to give a shard away; 30 seconds by default. Then it loses its lease.
    pub fn handover(mut self, handover: Duration) -> Self {
        self.join.handover_ms = Some(ms(handover));
        self
    }

    /// Runs this for each shard that the worker gets. It should clean up and return after [`Shard::ending`]. If the
    /// shard is lost, its future is dropped. If it fails or panics, the shard is granted again after a second: to
    /// another worker, if it has failed before.
    pub fn run<F, E>(mut self, run: impl Fn(Shard) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.run = Some(Arc::new(move |shard| run(shard).map_err(|error| error.to_string()).boxed()));
        self
    }
}

/// This program as a worker of a group. If it loses its lease, it joins again by itself. Dropping it leaves the group
/// in the background.
pub struct Group {
    shared: Arc<Shared>,
    /// Knows the other workers. It begins when the first key is not this worker's.
    router: OnceCell<Router>,
    /// The worker leaves when this is dropped.
    leave: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("name", &self.shared.group).finish_non_exhaustive()
    }
}

/// A key is not this worker's now.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub struct NotMine {
    /// The worker that has it; `None` while its shard moves, or if no node answers.
    pub owner: Option<Owner>,
}

impl Display for NotMine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.owner.as_ref().map(|owner| &owner.worker) {
            Some(Worker { name, address, .. }) if address.is_empty() => {
                write!(f, "the key belongs to {name}")
            }
            Some(Worker { name, address, .. }) => write!(f, "the key belongs to {name} at {address}"),
            None => f.write_str("no worker has the key at the moment: try again"),
        }
    }
}

/// The [work](GroupOptions::run) on shards has failed while they were handed over, so their state may not be saved.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the cleanup has failed at {count} of this worker's handovers, first for {first}")]
#[non_exhaustive]
pub struct CleanupError {
    /// How often that has happened since the worker joined.
    pub count: u64,
    /// The first error.
    pub first: WorkError,
}

impl From<Invalid> for ClientError {
    fn from(invalid: Invalid) -> Self {
        ClientError::Invalid(invalid.to_string())
    }
}

impl Client {
    /// Joins a group as a worker. If an earlier worker of the same name was killed, this waits for the end of its
    /// lease.
    pub async fn group(self: &Arc<Self>, group: &str, options: GroupOptions) -> Result<Group, ClientError> {
        let GroupOptions { join, run } = options;
        let join = Join { group: group.into(), id: rand::random(), ..join };
        let (name, (leave, left)) = (Joining::try_from(join.clone())?.group, oneshot::channel());
        let (shared, task) = working::start(self.clone(), name, join, run, left).await?;
        Ok(Group { shared, router: OnceCell::new(), leave: Some(leave), task })
    }

    /// Takes part in an election, which is a group of one shard. [`GroupOptions::run`] runs while this worker leads.
    pub async fn election(
        self: &Arc<Self>,
        election: &str,
        options: GroupOptions,
    ) -> Result<Group, ClientError> {
        self.group(election, options.shards(1)).await
    }

    /// The leader of an election; `None` if it has none now. A group of several shards is refused.
    pub async fn leader(&self, election: &str) -> Result<Option<Owner>, ClientError> {
        match self.group_table(election).await? {
            Some(table) if table.shards() > 1 => Err(ClientError::Invalid(format!(
                "the group \"{election}\" has {} shards, so it is no election: ask for the owner of a key instead",
                table.shards()
            ))),
            table => Ok(table.and_then(|table| table.holder(0))),
        }
    }

    /// Announces this program as an instance of a service, until it leaves or dies. Others [discover](Client::discover)
    /// it.
    pub async fn register(
        self: &Arc<Self>,
        service: &str,
        options: GroupOptions,
    ) -> Result<Group, ClientError> {
        self.election(service, options).await
    }

    /// Follows the instances of a service, or the workers of any group: see [`Router::workers`].
    pub async fn discover(self: &Arc<Self>, service: &str) -> Result<Router, ClientError> {
        self.router(service).await
    }
}

impl Group {
    /// Keeps the shard of a key at this worker until the result is dropped, unless the worker loses its lease.
    pub async fn hold(&self, key: impl AsRef<[u8]>) -> Result<Hold, NotMine> {
        let held = || self.shared.shard_of(key.as_ref()).and_then(|shard| shard.hold());
        if let Some(hold) = held() {
            return Ok(hold);
        }
        let Shared { client, group, name, .. } = &*self.shared;
        let router = self.router.get_or_try_init(|| Router::start(client.clone(), group.clone()));
        let router = tokio::time::timeout(client.config.timeout, router).await.ok().and_then(Result::ok);
        let owner = router.and_then(|router| router.owner(key.as_ref()));
        held().ok_or(NotMine { owner: owner.filter(|owner| owner.worker.name != *name) })
    }

    /// The shards that this worker holds and keeps.
    pub fn shards(&self) -> Vec<Shard> {
        self.shared.shards()
    }

    /// The number of the group's shards.
    pub fn shard_count(&self) -> u32 {
        self.shared.count.get().map_or(0, |count| count.get() as u32)
    }

    /// Returns when the worker has no lease, and the ring refuses it one for a reason that won't pass. For example,
    /// another worker has taken its name. The program should then end, so that its supervisor restarts it.
    pub fn failed(&self) -> impl Future<Output = ClientError> + use<> {
        let mut refusal = self.shared.refusal.subscribe();
        async move {
            match refusal.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()) {
                Some(error) => error,
                None => std::future::pending().await,
            }
        }
    }

    /// Hands all shards over and leaves. If no node answers, it returns when the lease has ended. It fails if the
    /// cleanup of a shard has failed, now or at an earlier handover.
    ///
    /// The handover waits for this worker's [`run`](GroupOptions::run). So a call from there returns when the other
    /// shards are handed over, and says nothing about its own cleanup.
    pub async fn try_leave(mut self) -> Result<(), CleanupError> {
        self.begin_to_leave();
        match shard::run_by_this_task(&self.shared) {
            Some(own) => self.shared.others_have_ended(own).await,
            None => _ = self.task.await,
        }
        self.shared.cleanups.lock().take().map_or(Ok(()), Err)
    }

    /// Like [`try_leave`](Group::try_leave), but a cleanup that has failed is only logged.
    pub async fn leave(self) {
        let _was_logged = self.try_leave().await;
    }

    /// From now on, the time for the handover counts.
    #[doc(hidden)]
    pub fn begin_to_leave(&mut self) {
        self.leave = None;
    }
}
