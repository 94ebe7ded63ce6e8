//! The clock and the network of a merge. Each call waits until the node is polled again, so a fault can come between
//! any two of them.

use bytes::Bytes;
use futures_util::{Stream, stream};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;
use thrifty_core::replica::digest::{Digest, Parts};
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::{Refusal, Replica, Wanted};
use thrifty_core::ring::census::Census;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Segment;
use thrifty_core::upkeep::{Driver, Event, Page, Progress, Setback, Settings};

/// A page has one or two records.
const PAGE_BYTES: usize = 40;

pub(crate) type NodeReplica = Replica<Arc<SimulatedEngine>>;

/// What all nodes share.
#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Default)]
pub(crate) struct State {
    pub(crate) now: Moment,
    /// The nodes that run.
    pub(crate) replicas: BTreeMap<NodeId, Arc<NodeReplica>>,
    /// The node that has sent a record last.
    pub(crate) last_source: Option<NodeId>,
}

impl Network {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(crate) fn liveness(&self, node: NodeId) -> Liveness {
        if self.state().replicas.contains_key(&node) { Liveness::Up } else { Liveness::Down }
    }

    async fn call<T>(
        &self,
        to: NodeId,
        ask: impl FnOnce(&NodeReplica) -> Result<T, Refusal>,
    ) -> Result<T, Setback> {
        pause().await;
        let replica = self.state().replicas.get(&to).cloned().ok_or("it is down")?;
        ask(&replica).map_err(setback)
    }
}

/// The driver of one node.
pub(crate) struct Shell {
    pub(crate) replica: Arc<NodeReplica>,
    pub(crate) network: Network,
}

fn setback(refusal: Refusal) -> Setback {
    Setback::Other(refusal.to_string())
}

async fn pause() {
    let mut has_paused = false;
    poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl Driver for Shell {
    type Engine = Arc<SimulatedEngine>;

    fn replica(&self) -> &NodeReplica {
        &self.replica
    }

    fn settings(&self) -> Settings {
        Settings {
            retry_after: Duration::from_millis(100),
            look_every: Duration::MAX,
            page_bytes: PAGE_BYTES,
            max_fingerprints: 1,
        }
    }

    fn now(&self) -> Moment {
        self.network.state().now
    }

    fn census(&self, layout: &Layout) -> Census {
        Census::new(layout, |node| self.network.liveness(node), BTreeMap::new())
    }

    fn report(&self, _: Event<'_>) {}

    async fn sleep_until(&self, moment: Moment) {
        while self.now() < moment {
            pause().await;
        }
    }

    async fn with_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&NodeReplica) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Setback> {
        pause().await;
        work(&self.replica).map_err(setback)
    }

    async fn sync(&self) -> Result<(), Setback> {
        self.with_replica(|replica| Ok(replica.sync()?)).await
    }

    async fn compare(
        &self,
        owner: NodeId,
        layout: &Layout,
        digests: Vec<(Segment, Digest)>,
    ) -> Result<Vec<(Segment, Parts)>, Setback> {
        let compare = |source: &NodeReplica| {
            let mut differing = Vec::new();
            for (segment, digest) in digests {
                differing
                    .extend(source.differs(layout.epoch, segment, digest)?.map(|parts| (segment, parts)));
            }
            Ok(differing)
        };
        self.network.call(owner, compare).await
    }

    fn pull(
        &self,
        owner: NodeId,
        layout: &Layout,
        mut wanted: Vec<Wanted>,
    ) -> impl Stream<Item = Vec<Result<Page, Setback>>> + Send {
        // Like a server, the source ends at a segment that it has lost, and so sends the others first.
        let lost = self.network.state().replicas.get(&owner).map(|source| source.lost_segments());
        wanted.sort_by_key(|wanted| lost.as_ref().is_some_and(|lost| lost.contains(&wanted.segment)));
        let epoch = layout.epoch;
        stream::unfold((VecDeque::from(wanted), None::<Bytes>), move |(mut left, after)| async move {
            let wanted = left.front()?;
            let read = |source: &NodeReplica| source.page_for(epoch, wanted, after.as_deref(), PAGE_BYTES);
            let content = match self.network.call(owner, read).await {
                Ok(content) => content,
                Err(setback) => return Some((vec![Err(setback)], (VecDeque::new(), None))),
            };
            if !content.records.is_empty() {
                self.network.state().last_source = Some(owner);
            }
            let (segment, next) = (wanted.segment, content.next.clone());
            if next.is_none() {
                left.pop_front();
            }
            Some((vec![Ok(Page { segment, content, is_last: next.is_none(), bytes: 0 })], (left, next)))
        })
    }

    async fn scrub(&self, _: Segment, _: &Arc<Progress>) -> Result<(), Setback> {
        unreachable!("a merge doesn't scrub")
    }

    async fn look_up(&self, _: Bytes) {
        unreachable!("no coordinator runs during an upgrade")
    }
}
