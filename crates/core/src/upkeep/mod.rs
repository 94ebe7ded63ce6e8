//! Upkeep: what keeps the owners of a segment in sync, in the background.
//!
//! | module | what a node does there |
//! | --- | --- |
//! | [`handoff`] | copies the segments that it gains, or offers its records when it leaves |
//! | [`heal`] | copies the segments that its disk has lost |
//! | [`repair`] | compares its segments with the other owners, and copies what it lacks |
//! | [`mend`] | replaces damaged values with good copies |
//! | [`collection`] | removes tombstones and expired records |
//! | [`upgrade`] | merges the copies that an earlier program has left |
//!
//! Each of these is a long sequence of steps with loops and retries, so it is written as an `async fn`, and the compiler
//! makes the state machine. It uses no runtime. Time, the disk and the other nodes are behind [`Driver`], which a
//! server implements with tokio and gRPC, and the simulator with its events. So both run the same steps in the same
//! order.
//!
//! A driver may drop any of these futures at any `await`. That is like a crash that loses no data.

pub mod collection;
pub mod handoff;
pub mod heal;
pub mod mend;
mod obstacles;
mod pull;
pub mod repair;
pub mod upgrade;

use crate::coordinator::Operation;
use crate::replica::collection::{DeadKeys, Found};
use crate::replica::digest::{Digest, Parts};
use crate::replica::engine::Engine;
use crate::replica::handoff::Wanted;
use crate::replica::repair::RepairProgress;
use crate::replica::{Refusal, Replica, SnapshotPage};
use crate::request::question::{Answer, Question};
use crate::ring::census::{Census, Reroutes};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment, Slot};
use bytes::Bytes;
use futures_util::Stream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The most bytes a second that repair and collection each move, so that clients hardly notice. It is a fraction of what
/// disks and networks of the last ten years do.
const BYTES_PER_SECOND: f64 = 64e6;

/// On a [busy](Driver::is_busy) node, upkeep pauses this many times as long as it has worked. So it keeps a quarter of
/// its speed.
const PAUSE_PER_STEP: u32 = 3;

/// The longest of these pauses. Other nodes wait several times as long for a page.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// What upkeep needs of its node. A call to another node ends within a time that the driver chooses.
pub trait Driver: Sync {
    /// The engine of the replica.
    type Engine: Engine;

    /// This node's replica, for calls that don't wait for the disk.
    fn replica(&self) -> &Replica<Self::Engine>;

    /// The pauses and sizes to use.
    fn settings(&self) -> Settings;

    /// The steady clock.
    fn now(&self) -> Moment;

    /// The ring's time, by which values have expired.
    fn time_ms(&self) -> u64;

    /// Whether requests of clients have had to wait for this node lately.
    fn is_busy(&self) -> bool;

    /// What gossip says of a member.
    fn liveness(&self, node: NodeId) -> Liveness;

    /// What this node knows of the members of a layout.
    fn census(&self, layout: &Layout) -> Census;

    /// The members that are passed over because of their links.
    fn reroutes(&self) -> Reroutes;

    /// Logs or counts an event.
    fn report(&self, event: Event<'_>);

    /// Waits until the steady clock shows this moment.
    fn sleep_until(&self, moment: Moment) -> impl Future<Output = ()> + Send;

    /// Runs work that may wait for the disk. It may still run after the future was dropped.
    fn with_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica<Self::Engine>) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Setback>> + Send;

    /// [Absorbs](Replica::absorb) pages in this order. Each succeeds or fails by itself.
    fn absorb(
        &self,
        epoch: Epoch,
        pages: Vec<(Slot, SnapshotPage)>,
    ) -> impl Future<Output = Result<Vec<Result<u64, Setback>>, Setback>> + Send;

    /// Makes all records durable.
    fn sync(&self) -> impl Future<Output = Result<(), Setback>> + Send;

    /// Saves the clock's mark, if records of other nodes have raised the clock above it.
    fn cover_clock(&self) -> impl Future<Output = Result<(), Setback>> + Send;

    /// [Scrubs](Engine::scrub) a segment at full speed, and counts each read as a step.
    fn scrub(
        &self,
        segment: Segment,
        progress: &Arc<Progress>,
    ) -> impl Future<Output = Result<(), Setback>> + Send;

    /// Lets the coordinator unlock or sweep a key, whatever comes of it.
    fn clean_up(&self, key: Bytes, operation: Operation) -> impl Future<Output = ()> + Send;

    /// Asks the replica of another node.
    fn ask(&self, owner: NodeId, question: Question) -> impl Future<Output = Answer> + Send;

    /// Asks another owner in which of these segments it [differs](Replica::differs).
    fn compare(
        &self,
        owner: NodeId,
        layout: &Layout,
        digests: Vec<(Segment, Digest)>,
    ) -> impl Future<Output = Result<Vec<(Segment, Parts)>, Setback>> + Send;

    /// Asks another owner for [pages](Replica::page_for) of segments. Each item has those that have arrived since
    /// the last one. An error comes last.
    fn pull(
        &self,
        owner: NodeId,
        layout: &Layout,
        wanted: Vec<Wanted>,
    ) -> impl Stream<Item = Vec<Result<Page, Setback>>> + Send;

    /// Asks an owner, which may be this node, which of these records it [confirms](Replica::confirm).
    fn confirm(
        &self,
        owner: NodeId,
        layout: &Layout,
        garbage: (Segment, DeadKeys),
    ) -> impl Future<Output = Result<Vec<bool>, Setback>> + Send;

    /// Makes a member, which may be this node, [forget](Replica::forget) records. Fails unless it has installed this
    /// collecting layout. Without records, only that is checked.
    fn forget(
        &self,
        member: NodeId,
        layout: &Layout,
        garbage: Option<(Segment, DeadKeys)>,
    ) -> impl Future<Output = Result<(), Setback>> + Send;
}

/// The pauses and sizes of upkeep. The simulator makes them small, so that a short run with few keys reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long an owner that has failed is left alone.
    pub retry_after: Duration,
    /// How often a node looks whether there is something to do.
    pub look_every: Duration,
    /// The usual time between two rounds of repair.
    pub repair_every: Duration,
    /// The usual time between two searches for garbage.
    pub collect_every: Duration,
    /// The size of a page that a node reads of its own records.
    pub page_bytes: usize,
    /// The most fingerprints in one request.
    pub max_fingerprints: usize,
    /// The most memory for garbage that is found and not yet removed.
    pub garbage_bytes: usize,
}

/// A page that another owner has sent.
#[derive(Clone, Debug)]
pub struct Page {
    /// The segment of its records.
    pub segment: Segment,
    /// The records, and the sender's clock.
    pub content: SnapshotPage,
    /// Whether it completes the segment.
    pub is_last: bool,
    /// Its size on the network.
    pub bytes: u64,
}

/// Why a step has failed. Upkeep tries again later, so the text is only for operators.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Setback {
    /// This node has no room for more values.
    #[error("{0}")]
    Full(String),
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

impl From<&str> for Setback {
    fn from(why: &str) -> Self {
        Setback::Other(why.to_owned())
    }
}

/// What upkeep tells its node.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// This step has failed, which is normal now and then.
    Failed(&'static str, &'a Setback),
    /// Taking over segments, from this owner or from any, has failed for a while. Each reason is reported once.
    Hindered(Option<NodeId>, &'a Setback),
    /// The node compares what it has copied in an earlier attempt to join.
    ComparesLeftovers,
    /// It has compared that, and waits for the layout with its old slots.
    KeepsLeftovers,
    /// It has gathered its segments, and made them durable.
    Received {
        /// The values that were new.
        keys: u64,
        /// The number of owners that sent segments.
        sources: usize,
    },
    /// A leave has to wait, because this node has damaged values.
    CheckFailed,
    /// These lost slots are served again.
    Healed(&'a [Slot]),
    /// The files of the damaged engine were deleted to free space.
    DamagedFilesDeleted,
    /// So many damaged values were replaced.
    Mended(u64),
    /// The same for values that reads had found, which suggests more damage.
    MendedAfterReads(u64),
    /// More values than before have no good copy. These are all of them.
    Unmended(&'a [(Slot, Bytes)]),
    /// A round of repair has come so far, and copied so many more keys.
    Repairs(RepairProgress, u64),
    /// A regular round of repair has ended.
    Repaired(RepairProgress),
    /// What the node has found to collect at this epoch.
    Found(Epoch, Found),
    /// A collection has ended, and removed so many records.
    Forgot(usize),
}

/// The progress of a handoff to this node, shared with the agent.
#[derive(Debug, Default)]
pub struct Progress {
    /// Segments that are complete.
    pub done: AtomicU64,
    /// Segments to gather in all.
    pub total: AtomicU64,
    /// Pages received so far. While it grows, the handoff is slow but not stuck.
    pub steps: AtomicU64,
}

impl Progress {
    /// Counts one more page.
    pub fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }
}

async fn sleep(node: &impl Driver, pause: Duration) {
    node.sleep_until(node.now() + pause).await;
}

/// Waits until work that has moved these bytes since `began` is within [`BYTES_PER_SECOND`].
async fn throttle(node: &impl Driver, began: Moment, bytes: u64) {
    node.sleep_until(began + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
}

/// How long a [busy](Driver::is_busy) node pauses after a step of upkeep that took this long.
pub fn pause_after(took: Duration) -> Duration {
    LONGEST_PAUSE.min(took * PAUSE_PER_STEP)
}

/// Leaves the disk and the processor to clients for a while, if they need them. The last step `began` then.
async fn give_way(node: &impl Driver, began: Moment) {
    if node.is_busy() {
        sleep(node, pause_after(node.now().saturating_sub(began))).await;
    }
}

/// Makes records of other nodes durable, and the clock that they may have raised.
async fn keep_pulled(node: &impl Driver) -> Result<(), Setback> {
    node.sync().await?;
    node.cover_clock().await
}
