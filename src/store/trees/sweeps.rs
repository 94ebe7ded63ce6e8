//! Runs the cycles of [sweeps](crate::core::tree::sweep), and keeps what they report.

use super::{PageRequests, Payer, Trees};
use crate::core::coordinator::Reply;
use crate::core::record::Record;
use crate::core::record::structure::Kind;
use crate::core::request::change::Condition;
use crate::core::ring::node::{Liveness, NodeId, RingId};
use crate::core::ring::token::Token;
use crate::core::transaction::Item;
use crate::core::tree::sweep::{self, Backlog, Clues, Damage, Extent, Pace, Records, Sweeper};
use crate::core::tree::{self, Fault, TreeId, anchor_prefix};
use crate::store::calls::DEFAULT_TIMEOUT;
use crate::store::error::StoreError;
use crate::store::owner::Owner;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two cycles.
const PAUSE: Duration = Duration::from_secs(5);

/// The same with tiny pages.
const TINY_PAUSE: Duration = Duration::from_millis(400);

/// The delays in cycles. Garbage stays for at least 15 s, which is much longer than a read may take. No transaction takes
/// more than a minute. A search runs each hour, and an audit each day.
const PACE: Pace = Pace { grace: 3, new_tree: 8, longest_change: 13, search: 720, audit: 24 * 720 };

/// How long a search may take to list all anchors.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3600);

/// The most damaged collections that a node remembers. It checks each of them again every few seconds.
const MAX_DAMAGED: usize = 64;

/// See the module's documentation.
pub(in crate::store) struct Sweeps {
    trees: Arc<Trees>,
    owner: Arc<Owner>,
    /// That after the last cycle.
    backlog: Mutex<Backlog>,
    /// By the keys of their collections.
    damage: Mutex<BTreeMap<Bytes, Damage>>,
}

impl Sweeps {
    pub(in crate::store) fn new(trees: Arc<Trees>, owner: Arc<Owner>) -> Self {
        Sweeps { trees, owner, backlog: Mutex::default(), damage: Mutex::default() }
    }

    /// Sweeps for as long as the node runs.
    pub(in crate::store) async fn run(&self) {
        let location = self.trees.ring.location();
        let mut sweeper = Sweeper::default();
        loop {
            location.pause(if location.has_tiny_pages() { TINY_PAUSE } else { PAUSE }).await;
            if self.trees.ring.layout().is_err() {
                continue;
            }
            let driver = self.driver();
            let failure = sweeper.cycle(&driver, &PACE).await.err().map(explain);
            let backlog = sweeper.backlog(&driver);
            let before = std::mem::replace(&mut *self.backlog.lock(), backlog);
            match failure {
                Some(error) if before.failing == 0 && backlog.failing > 0 => tracing::warn!(
                    target: "thrifty::news",
                    %error,
                    "sweeps keep failing, so the unused pages of large collections stay; this node goes on trying"
                ),
                Some(error) => tracing::debug!(%error, "a sweep has failed, and is tried again"),
                None => {}
            }
            if before.failing > 0 && backlog.failing == 0 {
                news!("sweeps of large collections work again");
            }
        }
    }

    pub(in crate::store) fn backlog(&self) -> Backlog {
        *self.backlog.lock()
    }

    /// Looks for missing pages in the whole ring now. Returns the keys of the collections that lack one.
    pub(in crate::store) async fn audit(&self) -> Result<Vec<Bytes>, StoreError> {
        let findings = sweep::audit(&self.driver()).await.map_err(explain)?;
        let mut keys = Vec::new();
        for damage in findings.damage {
            keys.push(damage.key().clone());
            self.remember(damage);
        }
        Ok(keys)
    }

    /// The keys of the collections that were found to lack a page, and still do as far as this node can tell.
    pub(in crate::store) async fn damaged_collections(&self) -> Vec<Bytes> {
        let requests = self.trees.requests(Payer::Node);
        let known = self.damage.lock().clone();
        for (key, mut damage) in known {
            match damage.remains(&requests).await {
                Ok(true) => self.remember(damage),
                Ok(false) => _ = self.damage.lock().remove(&key),
                Err(_tried_again_soon) => break,
            }
        }
        self.damage.lock().keys().cloned().collect()
    }

    fn remember(&self, damage: Damage) {
        let mut known = self.damage.lock();
        if known.len() < MAX_DAMAGED || known.contains_key(damage.key()) {
            known.insert(damage.key().clone(), damage);
        }
    }

    fn driver(&self) -> SweepDriver<'_> {
        SweepDriver { sweeps: self, pages: self.trees.requests(Payer::Node) }
    }
}

fn explain(fault: Fault<StoreError>) -> StoreError {
    match fault {
        Fault::Driver(error) => error,
        other => StoreError::Unavailable(format!("a large collection could not be checked: {other:?}")),
    }
}

/// The requests of one cycle or audit.
struct SweepDriver<'a> {
    sweeps: &'a Sweeps,
    pages: PageRequests,
}

impl SweepDriver<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        let ring = &self.sweeps.trees.ring;
        node == ring.me || ring.location().liveness(node) == Liveness::Up
    }
}

impl tree::Fetch for SweepDriver<'_> {
    type Error = StoreError;

    async fn page(&self, key: Bytes, bytes: usize) -> Result<Option<Bytes>, StoreError> {
        self.pages.page(key, bytes).await
    }
}

impl tree::Driver for SweepDriver<'_> {
    fn ring(&self) -> RingId {
        self.pages.ring()
    }

    async fn get(&self, key: Bytes) -> Result<Record, StoreError> {
        self.pages.get(key).await
    }

    async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        condition: Option<Condition>,
    ) -> Result<bool, StoreError> {
        self.pages.write(key, value, condition).await
    }
}

impl sweep::Driver for SweepDriver<'_> {
    fn coordinates(&self, token: Token) -> bool {
        let ring = &self.sweeps.trees.ring;
        let Ok(layout) = ring.layout() else { return false };
        let owners = layout.coordinators(layout.segments.segment(token));
        owners.into_iter().find(|owner| self.is_up(*owner)) == Some(ring.me)
    }

    fn members_up(&self) -> Vec<NodeId> {
        let Ok(layout) = self.sweeps.trees.ring.layout() else { return Vec::new() };
        layout.ids().filter(|member| self.is_up(*member)).collect()
    }

    fn extent(&self) -> Extent {
        self.sweeps.owner.replica().map(|replica| replica.extent_of_pages()).unwrap_or_default()
    }

    fn take_clues(&self) -> Clues {
        let owner = &self.sweeps.owner;
        let now_ms = owner.time_of_read().unwrap_or(0);
        owner.replica().map(|replica| replica.take_clues(now_ms)).unwrap_or_default()
    }

    async fn find_roots(&self, keys: Vec<(TreeId, Bytes)>) -> Result<(), StoreError> {
        self.sweeps.owner.with_replica(move |replica| Ok(replica.find_roots(&keys)?)).await
    }

    async fn list(&self, prefix: Bytes, each: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), StoreError> {
        let mut parts = self.sweeps.trees.requests.list_own(prefix).await?;
        while let Some(part) = parts.try_next().await? {
            for (key, _) in &part.items {
                each(key);
            }
        }
        Ok(())
    }

    fn anchors(&self) -> BoxStream<'_, Result<Records, StoreError>> {
        let scan =
            self.sweeps.trees.requests.scan_own(anchor_prefix().into(), Instant::now() + SEARCH_TIMEOUT);
        scan.try_flatten_stream().map_ok(|part| part.items).boxed()
    }

    async fn roots(&self) -> Result<Vec<Bytes>, StoreError> {
        let mut parts = self.sweeps.trees.requests.list_own(Bytes::new()).await?;
        let mut roots = Vec::new();
        while let Some(part) = parts.try_next().await? {
            let of_part =
                part.items.iter().filter(|(_, record)| Kind::of_tree(&record.content_type).is_some());
            roots.extend(of_part.map(|(key, _)| Bytes::copy_from_slice(key)));
        }
        Ok(roots)
    }

    async fn transact(&self, items: Vec<(Bytes, Item)>) -> Result<Vec<Option<Record>>, StoreError> {
        let replies = self.sweeps.trees.requests.transact(items, DEFAULT_TIMEOUT).await?;
        Ok(replies.into_iter().map(|reply| reply.map(Reply::into_record)).collect())
    }

    fn report(&self, damage: Damage) {
        self.sweeps.remember(damage);
    }
}
