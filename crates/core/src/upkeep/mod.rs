//! Upkeep: what a node does for its data in the background, beside the work of its [sets](crate::sets).
//!
//! | module | what a node does there |
//! | --- | --- |
//! | [`collection`] | decides when its sets remove tombstones and expired records |
//! | [`mend`] | replaces damaged values with good copies |
//! | [`upgrade`] | merges the copies that an earlier program has left |
//!
//! The last two are long sequences of steps with loops and retries. So each is written as an `async fn`, and the compiler
//! makes the state machine. It uses no runtime. Time, the disk and the other nodes are behind [`Driver`], which a
//! server implements with tokio and gRPC, and the simulator with its events. So both run the same steps in the same
//! order.
//!
//! A driver may drop any of these futures at any `await`. That is like a crash that loses no data.

pub mod collection;
pub mod mend;
mod obstacles;
mod pull;
pub mod upgrade;

use crate::replica::digest::{Digest, Parts};
use crate::replica::engine::Engine;
use crate::replica::{Refusal, Replica, SnapshotPage, Wanted};
use crate::ring::census::Census;
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Segment, Slot};
use bytes::Bytes;
use futures_util::Stream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// While clients wait, work in the background pauses this many times as long as it has run. So it keeps a quarter of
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

    /// What this node knows of the members of a layout.
    fn census(&self, layout: &Layout) -> Census;

    /// Logs or counts an event.
    fn report(&self, event: Event<'_>);

    /// Waits until the steady clock shows this moment.
    fn sleep_until(&self, moment: Moment) -> impl Future<Output = ()> + Send;

    /// Runs work that may wait for the disk. It may still run after the future was dropped.
    fn with_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica<Self::Engine>) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Setback>> + Send;

    /// Makes all records durable.
    fn sync(&self) -> impl Future<Output = Result<(), Setback>> + Send;

    /// [Scrubs](Engine::scrub) a segment at full speed, and counts each read as a step.
    fn scrub(
        &self,
        segment: Segment,
        progress: &Arc<Progress>,
    ) -> impl Future<Output = Result<(), Setback>> + Send;

    /// Reads a key through its set, whatever comes of it.
    fn look_up(&self, key: Bytes) -> impl Future<Output = ()> + Send;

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
}

/// The pauses and sizes of upkeep. The simulator makes them small, so that a short run with few keys reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long an owner that has failed is left alone.
    pub retry_after: Duration,
    /// How often a node looks whether there is something to do.
    pub look_every: Duration,
    /// The size of a page that a node reads of its own records.
    pub page_bytes: usize,
    /// The most fingerprints in one request.
    pub max_fingerprints: usize,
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
    /// The merge has failed for a while, at this owner or at this node. Each reason is reported once.
    Hindered(Option<NodeId>, &'a Setback),
    /// A leave has to wait, because this node has damaged values.
    CheckFailed,
    /// So many damaged values were replaced.
    Mended(u64),
    /// The same for values that reads had found, which suggests more damage.
    MendedAfterReads(u64),
    /// More values than before have no good copy. These are all of them.
    Unmended(&'a [(Slot, Bytes)]),
}

/// The progress of this node's part in a change of the ring, shared with the agent.
#[derive(Debug, Default)]
pub struct Progress {
    /// Segments that are complete.
    pub done: AtomicU64,
    /// Segments to gather in all.
    pub total: AtomicU64,
    /// Pages received so far. While it grows, the work is slow but not stuck.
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

/// How long a node whose clients wait pauses after a step in the background that took this long.
pub fn pause_after(took: Duration) -> Duration {
    LONGEST_PAUSE.min(took * PAUSE_PER_STEP)
}
