//! The simulator's driver of trees and sweeps. Any call may wait: by chance, or because a scene holds it.

use super::ledger::Ledger;
use super::{Activity, Trees};
use crate::coordinator::{Caller, Outcome};
use crate::counts::Kind;
use crate::env::{MS, Micros, SECOND};
use crate::upkeep::Shell;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use thrifty_core::coordinator::{Failure, Input, Operation, Request, Scanning};
use thrifty_core::record::structure::Kind as Structure;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::question::{Direction, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::{Liveness, NodeId, RingId};
use thrifty_core::ring::token::Token;
use thrifty_core::transaction::{Item, Transaction};
use thrifty_core::tree::sweep::{Clues, Damage, Extent, Records};
use thrifty_core::tree::{self, PageId, TreeId, sweep};
use thrifty_core::upkeep::Driver;

/// How long the coordinator works on one call.
pub(super) const CALL_TIMEOUT: Micros = SECOND;

/// The points at which a program or a sweep can be held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Point {
    BeforeAnchorRead,
    BeforeAnchorWrite,
    BeforePageRead,
    BeforePageWrite,
    BeforePageList,
    /// The keys of all roots were listed, and none of them has been read.
    AfterRootList,
    BeforeFence,
    AfterFence,
    /// A program has stored everything, and has not handed its root back.
    BeforeRoot,
}

/// Holds the calls of one actor at a point. Each goes on when it gets a message, and fails if its sender is dropped.
pub(super) struct Gate {
    pub(super) point: Point,
    pub(super) held: Vec<oneshot::Sender<()>>,
}

/// A node, as one client, program or sweeper uses it.
#[derive(Clone)]
pub(super) struct Node {
    shell: Arc<Shell>,
    trees: Trees,
    /// The number by which a [`Gate`] names its user.
    pub(super) actor: u64,
}

impl Node {
    pub(super) fn new(shell: Arc<Shell>, trees: Trees) -> Self {
        Node { shell, trees, actor: 0 }
    }

    pub(super) fn acting_as(&self, actor: u64) -> Self {
        Node { actor, ..self.clone() }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.trees.ledger()
    }

    pub(super) fn count(&self, kind: Kind) {
        self.shell.count(kind, 1);
    }

    pub(super) async fn sleep(&self, time: Micros) {
        self.shell.sleep_until(self.shell.now() + Duration::from_micros(time)).await;
    }

    /// Gives the coordinator the result of programs.
    pub(super) fn hand_back(&self, result: impl FnOnce() -> Input<Caller> + Send + 'static) {
        self.shell.queue(|process, _| process.requests.hand_back(result()));
    }

    /// Waits at a point, if a scene or chance wants that.
    pub(super) async fn reach(&self, point: Point) -> Result<(), Failure> {
        let (open, opened) = oneshot::channel();
        let stall = {
            let mut ledger = self.ledger();
            match ledger.gates.get_mut(&self.actor).filter(|gate| gate.point == point) {
                Some(gate) => gate.held.push(open),
                None => _ = open.send(()),
            }
            let rate = if ledger.activity == Activity::Load { ledger.stalls } else { 0 };
            let longest = ledger.luck.pick(&[100 * MS, 500 * MS, 3 * SECOND]);
            if ledger.luck.chance(rate) { ledger.luck.below(longest) } else { 0 }
        };
        self.sleep(stall).await;
        opened.await.map_err(|_dropped| Failure::Unsent)
    }

    /// Gives a request to the node's coordinator.
    pub(super) async fn submit(&self, request: Request, timeout: Micros) -> Outcome {
        self.ledger().calls += 1;
        let (done, outcome) = oneshot::channel();
        self.shell.queue(move |process, env| {
            env.note(|| format!("{} begins for a tree: {request:?}", process.index));
            let deadline = env.moment() + Duration::from_micros(timeout);
            process.requests.submit(Caller::Tree(done).submits(request, deadline));
        });
        outcome.await.expect("each request ends")
    }

    async fn call(&self, key: Bytes, operation: Operation) -> Outcome {
        self.submit(Request::new(key, operation, Consistency::Quorum), CALL_TIMEOUT).await
    }

    /// The keys with this prefix that have a value, each with its record.
    async fn scan(&self, prefix: Bytes) -> Result<Vec<(Bytes, Record)>, Failure> {
        let mut found = Vec::new();
        for segment in self.shell.replica().layout().segments.all() {
            let mut next = Some(Bytes::new());
            while let Some(after) = next {
                let (prefix, direction) = (prefix.clone(), Direction::Forward);
                let stretch =
                    Stretch { segment, prefix, after, direction, keys_only: false, max_bytes: 8 << 10 };
                let reply = self.call(Bytes::new(), Operation::Scan(Box::new(Scanning::of(stretch)))).await?;
                let page = reply.page.expect("the reply to a scan has one");
                next = page.records.last().filter(|_| !page.last).map(|(key, _)| key.clone());
                found.extend(page.records.into_iter().filter(|(_, record)| record.value.is_some()));
            }
        }
        Ok(found)
    }
}

impl tree::Fetch for Node {
    type Error = Failure;

    async fn page(&self, key: Bytes, _bytes: usize) -> Result<Option<Bytes>, Failure> {
        self.reach(Point::BeforePageRead).await?;
        let any_copy = Request::new(key.clone(), Operation::Get, Consistency::One);
        if let Ok(reply) = self.submit(any_copy, CALL_TIMEOUT).await {
            return Ok(Some(reply.value));
        }
        match self.call(key, Operation::Get).await {
            Ok(reply) => Ok(Some(reply.value)),
            Err(Failure::NotFound | Failure::ValueLost) => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}

impl tree::Driver for Node {
    fn ring(&self) -> RingId {
        self.shell.replica().layout().ring
    }

    async fn get(&self, key: Bytes) -> Result<Record, Failure> {
        if key.starts_with(tree::anchor_prefix().as_bytes()) {
            self.reach(Point::BeforeAnchorRead).await?;
        }
        match self.call(key, Operation::GetRecord).await {
            Ok(reply) => Ok(reply.into_record()),
            Err(Failure::NotFound) => Ok(Record::as_read(None, 0)),
            Err(Failure::ValueLost) => Ok(Record::tombstone(Version::ABSENT).lost()),
            Err(failure) => Err(failure),
        }
    }

    async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        condition: Option<Condition>,
    ) -> Result<bool, Failure> {
        let page = PageId::of_key(&key);
        match (&value, page.is_some()) {
            (Some(_), true) => self.reach(Point::BeforePageWrite).await?,
            (Some(_), false) => self.reach(Point::BeforeAnchorWrite).await?,
            (None, true) => self.count(Kind::PageDeleted),
            (None, false) if TreeId::of_anchor(&key).is_some() => self.count(Kind::AnchorDeleted),
            (None, false) => {}
        }
        if let Some(page) = page {
            self.ledger().writes_page(page, value.clone());
        }
        let edit =
            value.map_or(Edit::Delete, |value| Edit::Put { value, content_type: String::new(), ttl: None });
        match self.call(key.clone(), Operation::Change(Change { condition, edit })).await {
            Ok(_) => {
                self.ledger().acknowledged.insert(key);
                Ok(true)
            }
            Err(Failure::Unmet(..)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}

impl sweep::Driver for Node {
    fn coordinates(&self, token: Token) -> bool {
        let replica = self.shell.replica();
        let layout = replica.layout();
        let mut owners = layout.coordinators(layout.segments.segment(token)).into_iter();
        // The sweeper of a scene has a number, and visits all trees.
        self.actor > 0 || owners.find(|id| self.shell.liveness(*id) == Liveness::Up) == Some(replica.id())
    }

    fn members_up(&self) -> Vec<NodeId> {
        self.shell.replica().layout().ids().filter(|id| self.shell.liveness(*id) == Liveness::Up).collect()
    }

    /// It is only an estimate. Random ones try each way to list pages.
    fn extent(&self) -> Extent {
        let real = self.shell.replica().extent_of_pages();
        let mut ledger = self.ledger();
        if ledger.luck.chance(30) {
            return Extent { segments: 2, pages_per_segment: 1 << 20 };
        }
        ledger.luck.pick(&[real, Extent::default()])
    }

    fn take_clues(&self) -> Clues {
        self.shell.replica().take_clues(self.shell.time_ms())
    }

    async fn find_roots(&self, keys: Vec<(TreeId, Bytes)>) -> Result<(), Failure> {
        self.shell.replica().find_roots(&keys).map_err(|_engine| Failure::Unsent)
    }

    async fn list(&self, prefix: Bytes, each: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), Failure> {
        self.reach(Point::BeforePageList).await?;
        self.scan(prefix).await?.iter().for_each(|(key, _)| each(key));
        Ok(())
    }

    fn anchors(&self) -> BoxStream<'_, Result<Records, Failure>> {
        self.scan(tree::anchor_prefix().into()).into_stream().boxed()
    }

    async fn roots(&self) -> Result<Vec<Bytes>, Failure> {
        self.count(Kind::RootsListed);
        let found = self.scan(Bytes::new()).await?.into_iter();
        self.reach(Point::AfterRootList).await?;
        Ok(found
            .filter(|(_, record)| Structure::of_tree(&record.content_type).is_some())
            .map(|(key, _)| key)
            .collect())
    }

    async fn transact(&self, items: Vec<(Bytes, Item)>) -> Result<Vec<Option<Record>>, Failure> {
        self.reach(Point::BeforeFence).await?;
        let reply = self.call(Bytes::new(), Operation::Transact(Arc::new(Transaction::of(items)))).await?;
        self.count(Kind::TreeFenced);
        self.reach(Point::AfterFence).await?;
        Ok(reply.replies.into_iter().map(|reply| Some(reply?.into_record())).collect())
    }

    fn report(&self, damage: Damage) {
        self.ledger().fail(format!("a sweep reports that {:?} has lost a page", damage.key()));
    }
}
