//! A client's view of its ring: the layout, and the connections to each node.

use super::calls::{Op, made_here, timed_out_here};
use super::connection::Connection;
use super::contended::Contended;
use super::leaders::Leaders;
use super::repeat::Windows;
use super::repeat::rules::silence_ms;
use super::shun::Shun;
use super::{ClientConfig, location, replacement};
use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use thrifty_core::record::{MAX_VALUE_BYTES, Version};
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_core::ring::node::{Address, NodeId, RingId};
use thrifty_core::round_trips::RoundTrips;
use thrifty_core::sets::Placement;
use thrifty_wire::channel::Channel;
use thrifty_wire::location::GetLayoutRequest;
use thrifty_wire::race::first_good;
use thrifty_wire::tls::Tls;
use thrifty_wire::{MAX_CONNECTION_BYTES, MAX_STREAMS, PIPELINED_BYTES, channel, convert, status};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::{Request, Status};

/// The timeout for fetching the layout from one node. On a new connection, a large one takes up to seven round trips.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// An answer is slow if it takes longer than this, in milliseconds. The ring may then pass over its node.
pub(super) const SLOW_MS: u64 = 20;

/// If a node has answered within this time, in milliseconds, the client assumes that it is alive.
const TRUSTED_MS: u64 = 1_000;

/// The timeout of the check whether a node is alive, beyond its slowest recent answer: more than a busy machine needs,
/// and short for a user. The check goes on afterwards, and serves the next attempt.
const SIGN_OF_LIFE: Duration = Duration::from_millis(400);

/// The memory that one permit stands for, in bytes. It is enough for a small request. When all permits are taken, the
/// requests use up the memory that a node grants to these connections.
const PERMIT_BYTES: usize = 2 * PIPELINED_BYTES;

/// The permits of one connection.
const PERMITS: usize = MAX_CONNECTION_BYTES / PERMIT_BYTES;

/// The most watches on one connection. A node takes more calls, because those that have ended count for a moment.
const WATCHES: u32 = MAX_STREAMS / 2;

type Greeting = Shared<BoxFuture<'static, Result<(), Status>>>;

pub(super) struct Node {
    pub(super) address: Address,
    /// The ring that the node has to be in.
    pub(super) ring: RingId,
    connections: Vec<Connection>,
    next: AtomicUsize,
    /// Renewals of locks have a connection of their own, so that they wait behind no other requests.
    for_renewals: Connection,
    /// Capacity for requests: as many permits as the node accepts on these connections at the same time. A large
    /// request takes several.
    permits: Semaphore,
    /// The expected size of the answer to a read, in bytes: about the largest recent one.
    found: AtomicUsize,
    /// The bits of a [`Shun`], in milliseconds since [`Ring::started`].
    shun: AtomicU64,
    /// When the node answered last, in milliseconds since [`Ring::started`]; 0 = never, or it was silent since.
    answered_ms: AtomicU64,
    answers: Mutex<RoundTrips>,
    /// The longest of these, in milliseconds. So quick answers need no lock.
    slowest_ms: AtomicU64,
    /// The check whether the node is alive, while one is in progress. All requests share it.
    greeting: Mutex<Option<Greeting>>,
    /// The connections for watches. A node closes one whose messages are not read, and that must not break requests.
    for_watches: Mutex<Vec<Arc<Channel>>>,
}

impl Node {
    fn new(address: &Address, ring: RingId, connections: usize, tls: Option<&Tls>) -> Self {
        let connections: Vec<_> =
            (0..connections.max(1)).map(|_| Connection::new(address, ring, tls)).collect();
        let permits = Semaphore::new(connections.len() * PERMITS);
        Node {
            address: address.clone(),
            ring,
            connections,
            next: AtomicUsize::new(0),
            for_renewals: Connection::new(address, ring, tls),
            permits,
            found: AtomicUsize::new(MAX_VALUE_BYTES),
            shun: AtomicU64::new(0),
            for_watches: Mutex::default(),
            answered_ms: AtomicU64::new(0),
            answers: Mutex::default(),
            slowest_ms: AtomicU64::new(0),
            greeting: Mutex::default(),
        }
    }

    fn connection(&self) -> &Connection {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.connections.len();
        &self.connections[at]
    }

    pub(super) fn for_renewals(&self) -> &Connection {
        &self.for_renewals
    }

    /// Whether a check is in progress that it is alive.
    pub(super) fn is_greeted(&self) -> bool {
        self.greeting.lock().is_some()
    }

    /// Whether it has failed, and not answered since.
    pub(super) fn is_shunned(&self) -> bool {
        self.shun.load(Ordering::Relaxed) != 0
    }

    pub(super) fn channel(&self) -> Channel {
        self.connection().channel.clone()
    }

    /// Waits for capacity for a request of this size, and returns a connection. `brings` says whether the answer may
    /// contain a value.
    ///
    /// Without this limit, the node would refuse requests for lack of memory, or requests would queue inside the
    /// connection. If one of those timed out, the client could not tell whether it was sent.
    pub(super) async fn permit(
        &self,
        bytes: usize,
        brings: bool,
    ) -> (&Connection, Option<SemaphorePermit<'_>>) {
        let found = if brings { self.found.load(Ordering::Relaxed) } else { 0 };
        let permits = (bytes + found).div_ceil(PERMIT_BYTES).min(PERMITS);
        let permit = self.permits.acquire_many(permits as u32).await;
        (self.connection(), permit.ok())
    }

    /// Updates the expected size of answers after a read. It grows at once and shrinks slowly, so that there is room
    /// for large answers as long as some of them are large.
    pub(super) fn brought(&self, bytes: usize) {
        let before = self.found.load(Ordering::Relaxed);
        let found = bytes.max(before - before / 16);
        if found != before {
            self.found.store(found, Ordering::Relaxed);
        }
    }

    /// How long its slowest recent answer has taken.
    pub(super) fn slowest(&self) -> Duration {
        Duration::from_millis(self.slowest_ms.load(Ordering::Relaxed))
    }

    /// After this time without any bytes, the node is silent.
    fn silence_ms(&self, is_large: bool) -> u64 {
        silence_ms(self.slowest_ms.load(Ordering::Relaxed), is_large)
    }

    /// Records how long an answer took.
    pub(super) fn took(&self, took_ms: u64, now_ms: u64) {
        if took_ms.max(self.slowest_ms.load(Ordering::Relaxed)) > SLOW_MS {
            let mut answers = self.answers.lock();
            answers.measured(Duration::from_millis(took_ms), Duration::from_millis(now_ms));
            self.slowest_ms.store(answers.longest().as_millis() as u64, Ordering::Relaxed);
        }
    }

    /// Records that the node has answered, and forgets its failures.
    pub(super) fn answered(&self, now_ms: u64) {
        self.answered_ms.store(now_ms.max(1), Ordering::Relaxed);
        if self.shun.load(Ordering::Relaxed) != 0 {
            self.shun.store(0, Ordering::Relaxed);
        }
    }

    /// Updates the node's [`Shun`] atomically. Returns `false` if `change` returned `None` and so left it as it is.
    fn judge(&self, change: impl Fn(Shun) -> Option<Shun>) -> bool {
        let change = |bits| change(Shun::from_bits(bits)).map(Shun::bits);
        self.shun.try_update(Ordering::Relaxed, Ordering::Relaxed, change).is_ok()
    }
}

/// A node's view of its ring.
pub(super) struct View {
    /// The node's epoch.
    epoch: u64,
    /// The node's layout, if it is newer than the client's.
    pub(super) layout: Option<Layout>,
    /// The members that are down, or that have not answered that node lately.
    pub(super) unresponsive: Vec<NodeId>,
    /// The members that are at another address now than in the layout of this epoch.
    moved: Vec<(NodeId, Address)>,
}

/// The layout with the present addresses of these members, if they are new.
fn at_new_addresses(layout: &Layout, moved: &[(NodeId, Address)]) -> Option<Layout> {
    let is_new =
        |(id, address): &&(NodeId, Address)| layout.member(*id).is_some_and(|m| m.address != *address);
    moved.iter().find(is_new)?;
    let mut layout = layout.clone();
    for member in &mut layout.members {
        if let Some((_, address)) = moved.iter().find(|(id, _)| *id == member.id) {
            member.address = address.clone();
        }
    }
    Some(layout)
}

/// A layout, with the connections to each of its members, which are made when they are first needed. Finding the node
/// for a request takes one hash and two array accesses, and no lock.
struct Routes {
    layout: Arc<Layout>,
    nodes: Vec<OnceLock<Arc<Node>>>,
    /// The replica sets of a layout with logs, from the first write on.
    placement: OnceLock<Placement>,
    /// The addresses of members that the ring reports as down or suspect. Usually empty.
    unresponsive: Vec<Address>,
}

impl Routes {
    fn new(layout: Arc<Layout>, unresponsive: &[NodeId]) -> Arc<Self> {
        let nodes = layout.members.iter().map(|_| OnceLock::new()).collect();
        // A node that can't reach most of the others is probably cut off itself, so its report is ignored.
        let believed = unresponsive.len() * 2 <= layout.members.len();
        let missed = unresponsive.iter().filter(|_| believed).filter_map(|id| layout.member(*id));
        let unresponsive = missed.map(|member| member.address.clone()).collect();
        Arc::new(Routes { layout, nodes, placement: OnceLock::new(), unresponsive })
    }

    fn placement(&self) -> Option<&Placement> {
        self.layout.has_logs().then(|| self.placement.get_or_init(|| Placement::new(self.layout.clone())))
    }

    /// The index of the member that should get a request for a key. Each owner serves reads, so these stay spread.
    fn first(&self, key: &[u8], op: Op, leaders: &Leaders) -> usize {
        let placement = if op == Op::Write { self.placement() } else { None };
        let Some(placement) = placement else { return self.coordinator(key) };
        let leader = leaders.of(&placement.home(self.layout.segment(key)).set);
        self.layout.members.iter().position(|member| member.id == leader).unwrap_or(0)
    }

    /// The index of the member that should coordinate requests for a key.
    fn coordinator(&self, key: &[u8]) -> usize {
        let segment = self.layout.segment(key);
        if self.layout.phase == Phase::Stable {
            return self.layout.current.row(segment).first().map_or(0, |cell| usize::from(cell.member));
        }
        let best = self.layout.coordinators(segment).first().copied();
        best.and_then(|id| self.layout.members.iter().position(|m| m.id == id)).unwrap_or(0)
    }
}

/// A client's view of its ring. The client shares it with its background task.
pub(super) struct Ring {
    seeds: Vec<Address>,
    /// Connections per node.
    connections: usize,
    tls: Option<Tls>,
    routes: ArcSwap<Routes>,
    leaders: ArcSwap<Leaders>,
    nodes: Mutex<HashMap<Address, Arc<Node>>>,
    started: Instant,
    /// Whether the client refuses to move to a [`replacement`].
    pub(super) stays: AtomicBool,
    pub(super) contended: Contended,
    pub(super) windows: Windows,
}

impl Ring {
    pub(super) fn new(
        seeds: Vec<Address>,
        config: &ClientConfig,
        layout: Layout,
        unresponsive: &[NodeId],
    ) -> Self {
        Ring {
            seeds,
            connections: config.connections,
            tls: config.tls.clone(),
            routes: ArcSwap::new(Routes::new(Arc::new(layout), unresponsive)),
            leaders: ArcSwap::default(),
            nodes: Mutex::default(),
            started: Instant::now(),
            stays: AtomicBool::new(false),
            contended: Contended::default(),
            windows: Windows::default(),
        }
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.routes.load().layout.clone()
    }

    pub(super) fn epoch(&self) -> u64 {
        self.routes.load().layout.epoch
    }

    /// All known addresses: first those that the client was given, then those of the members.
    pub(super) fn addresses(&self) -> Vec<Address> {
        let mut all = self.seeds.clone();
        for member in &self.layout().members {
            if !all.contains(&member.address) {
                all.push(member.address.clone());
            }
        }
        all
    }

    pub(super) fn node(&self, address: &Address) -> Arc<Node> {
        let mut nodes = self.nodes.lock();
        let ring = self.routes.load().layout.ring;
        if let Some(node) = nodes.get(address).filter(|node| node.ring == ring) {
            return node.clone();
        }
        let node = Arc::new(Node::new(address, ring, self.connections, self.tls.as_ref()));
        nodes.insert(address.clone(), node.clone());
        node
    }

    /// A connection that has room for another watch. The watch counts until the result is dropped.
    pub(super) fn watch_channel(&self, node: &Node) -> Arc<Channel> {
        let mut all = node.for_watches.lock();
        all.iter().find(|channel| Arc::strong_count(channel) <= WATCHES as usize).cloned().unwrap_or_else(
            || {
                let new =
                    Arc::new(channel::lazy_for_watches(&node.address, self.tls.as_ref()).for_ring(node.ring));
                all.push(new.clone());
                new
            },
        )
    }

    /// A new connection for a worker of a group. Its renewals show that the connection works, so it needs no more
    /// pings.
    pub(super) fn worker_channel(&self, node: &Node) -> Arc<Channel> {
        Arc::new(channel::lazy(&node.address, self.tls.as_ref()).for_ring(node.ring))
    }

    /// The first coordinator of a key.
    pub(super) fn coordinator(&self, key: &[u8]) -> Arc<Node> {
        let routes = self.routes.load();
        self.member(&routes, routes.coordinator(key))
    }

    /// The node to which a request for a key goes first.
    pub(super) fn first(&self, key: &[u8], op: Op) -> Arc<Node> {
        let routes = self.routes.load();
        self.member(&routes, routes.first(key, op, &self.leaders.load()))
    }

    /// The same for several keys. All of them use the same layout, so that requests for one key go to the same node
    /// even if a newer layout arrives meanwhile.
    pub(super) fn firsts<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, op: Op) -> Vec<Arc<Node>> {
        let (routes, leaders) = (self.routes.load(), self.leaders.load());
        keys.map(|key| self.member(&routes, routes.first(key, op, &leaders))).collect()
    }

    /// Learns the leader of a key from the version of a write.
    pub(super) fn wrote(&self, key: &[u8], version: Version) {
        let routes = self.routes.load();
        let Some(placement) = routes.placement() else { return };
        let set = &placement.home(routes.layout.segment(key)).set;
        // If two threads learn something at once, a later write repeats what is lost.
        if let Some(leaders) = self.leaders.load().after_write(set, version, placement) {
            self.leaders.store(leaders.into());
        }
    }

    /// The next member, when requests go to all members in turn.
    pub(super) fn any(&self, turn: usize) -> Arc<Node> {
        let routes = self.routes.load();
        self.member(&routes, turn % routes.nodes.len())
    }

    fn member(&self, routes: &Routes, at: usize) -> Arc<Node> {
        routes.nodes[at].get_or_init(|| self.node(&routes.layout.members[at].address)).clone()
    }

    /// The addresses of the owners that may coordinate requests for a key, the best one first.
    fn owners(&self, key: &[u8]) -> Vec<Address> {
        let layout = self.layout();
        let owners = layout.coordinators(layout.segment(key)).into_iter();
        owners.filter_map(|id| layout.member(id)).map(|m| m.address.clone()).collect()
    }

    /// The addresses to try for a key: its owners, then all other nodes.
    fn route(&self, key: &[u8]) -> Vec<Address> {
        let mut all = self.owners(key);
        for address in self.addresses() {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// The nodes to try for a key, except those in `tried`.
    pub(super) fn untried(&self, key: &[u8], tried: &[Address]) -> Vec<Arc<Node>> {
        let others = self.route(key).into_iter().filter(|address| !tried.contains(address));
        others.map(|address| self.node(&address)).collect()
    }

    /// The next node to try for a key after those in `tried`. Prefers a node that the client doesn't avoid, and then
    /// one that only the ring advises against.
    pub(super) fn another(&self, key: &[u8], tried: &[Address]) -> Option<Arc<Node>> {
        let others = self.untried(key, tried);
        let has_not_failed = || others.iter().find(|node| !node.is_shunned());
        others.iter().find(|node| self.may_ask(node)).or_else(has_not_failed).or(others.first()).cloned()
    }

    /// A time on the client's clock, in milliseconds.
    pub(super) fn ms(&self, time: Instant) -> u64 {
        (time - self.started).as_millis() as u64
    }

    pub(super) fn elapsed_ms(&self) -> u64 {
        self.ms(Instant::now())
    }

    /// Records that a node has answered, and forgets its failures.
    pub(super) fn answered(&self, node: &Node) {
        node.answered(self.elapsed_ms());
    }

    /// When a node will be silent, unless it answers any request before, or sends a part of an answer here. It has
    /// owed an answer since `sent_ms`.
    ///
    /// Returns `None` if it is silent now. It then gets no request until it has shown that it is alive. The first
    /// check comes soon, because the node may only have waited for a lock.
    pub(super) fn silent_at(
        &self,
        (node, connection): (&Node, &Connection),
        (sent_ms, is_large): (u64, bool),
        now: Instant,
    ) -> Option<Instant> {
        let (now_ms, silence_ms) = (self.ms(now), node.silence_ms(is_large));
        let mut silent_ms = sent_ms.max(node.answered_ms.load(Ordering::Relaxed)) + silence_ms;
        if now_ms >= silent_ms
            && let Some(part) = connection.channel.received().last()
        {
            silent_ms = self.ms(part.at) + node.silence_ms(is_large || part.is_full);
        }
        if now_ms < silent_ms {
            return Some(now + Duration::from_millis(silent_ms - now_ms));
        }
        node.answered_ms.store(0, Ordering::Relaxed);
        node.judge(|shun| Some(shun.failed(now_ms)));
        None
    }

    /// Records a failed request. The client avoids the node only if it did not answer at all, or is in another ring.
    pub(super) fn failed(&self, node: &Node, status: &Status) {
        if !made_here(status) && !status::is_other_ring(status) {
            return self.answered(node);
        }
        let (now, silent) = (self.elapsed_ms(), timed_out_here(status));
        node.judge(|shun| Some(if silent { shun.was_silent(now) } else { shun.failed(now) }));
    }

    /// Whether a request may go to a node: the ring doesn't report it as unresponsive, and the client doesn't avoid it.
    ///
    /// When it is time to test a node that failed, this returns `true` once, and `false` until the outcome is known. So
    /// the caller must then really send something to the node.
    pub(super) fn may_ask(&self, node: &Node) -> bool {
        !self.routes.load().unresponsive.contains(&node.address)
            && (node.shun.load(Ordering::Relaxed) == 0 || node.judge(|shun| shun.asked(self.elapsed_ms())))
    }

    /// Makes sure that a node is alive before a request is sent to it. A hanging node may still carry out a write
    /// later, so a write without a window could not be sent to another node.
    ///
    /// This costs nothing if the node has just answered another request. Otherwise it sends a short request, which
    /// takes at most a quarter of `time`.
    pub(super) async fn must_answer(
        self: &Arc<Self>,
        node: &Arc<Node>,
        time: Duration,
    ) -> Result<(), Status> {
        match self.trusts(node) {
            true => Ok(()),
            false => self.greet(node, time).await,
        }
    }

    /// The same for a request that other nodes can take. It also fails if the node is silent, and the next node for
    /// the key answers first. So a slow network is not mistaken for a node that hangs.
    pub(super) async fn must_answer_first(
        self: &Arc<Self>,
        node: &Arc<Node>,
        key: &[u8],
        end: Instant,
    ) -> Result<(), Status> {
        if self.trusts(node) {
            return Ok(());
        }
        let time = end - Instant::now();
        let another_answers = || async {
            tokio::time::sleep(Duration::from_millis(node.silence_ms(false))).await;
            let other = self.another(key, std::slice::from_ref(&node.address))?;
            self.greet(&other, time).await.ok()
        };
        // The box keeps the future of every request small.
        Box::pin(async {
            tokio::select! {
                biased;
                answered = self.must_answer(node, time) => answered,
                Some(()) = another_answers() => {
                    node.judge(|shun| Some(shun.was_silent(self.elapsed_ms())));
                    Err(Status::deadline_exceeded("no answer in time"))
                }
            }
        })
        .await
    }

    /// Whether a node has just answered, or a transfer makes progress. A greeting would wait behind that.
    fn trusts(&self, node: &Node) -> bool {
        let (answered, now_ms) = (node.answered_ms.load(Ordering::Relaxed), self.elapsed_ms());
        let mut parts = node.connections.iter().filter_map(|it| it.channel.received().last());
        answered != 0 && now_ms.saturating_sub(answered) <= TRUSTED_MS
            || parts.any(|part| now_ms < self.ms(part.at) + node.silence_ms(part.is_full))
    }

    /// Waits for a node to answer a short request. That has a task of its own, so it goes on when a caller gives up.
    /// Otherwise a program with very many calls would never get an answer through.
    async fn greet(self: &Arc<Self>, node: &Arc<Node>, time: Duration) -> Result<(), Status> {
        let begin = || {
            let task = tokio::spawn(self.clone().send_greeting(node.clone()));
            task.map(|ended| ended.unwrap_or_else(|_| Err(Status::cancelled("the runtime has stopped"))))
                .boxed()
                .shared()
        };
        let greeting = {
            let mut greeting = node.greeting.lock();
            // The task may have ended with its runtime.
            greeting.take_if(|it| it.peek().is_some());
            greeting.get_or_insert_with(begin).clone()
        };
        let greeted = channel::within((SIGN_OF_LIFE + node.slowest()).min(time / 4), greeting).await;
        greeted.inspect_err(|status| self.failed(node, status))
    }

    async fn send_greeting(self: Arc<Self>, node: Arc<Node>) -> Result<(), Status> {
        let sent_ms = self.elapsed_ms();
        // `u64::MAX` keeps the node from sending its layout, which is large. The background task fetches it.
        let answer = self.learn_from(&node, u64::MAX, 0).await;
        node.greeting.lock().take();
        let now_ms = self.elapsed_ms();
        answer.map(|_| node.took(now_ms - sent_ms, now_ms))
    }

    /// All nodes, for a request that any of them can answer. Nodes that the client avoids come last; this is decided
    /// when the iterator reaches each node.
    pub(super) fn in_turn(&self) -> impl Iterator<Item = Arc<Node>> {
        self.in_turn_of(self.addresses())
    }

    /// The same for the nodes at these addresses.
    pub(super) fn in_turn_of(&self, addresses: Vec<Address>) -> impl Iterator<Item = Arc<Node>> {
        let mut nodes = addresses.into_iter().map(|address| self.node(&address));
        let mut others = VecDeque::new();
        std::iter::from_fn(move || {
            for node in nodes.by_ref() {
                match self.may_ask(&node) {
                    true => return Some(node),
                    false => others.push_back(node),
                }
            }
            others.pop_front()
        })
    }

    /// Updates this view from the first node whose epoch is at least `epoch`. The node sends its layout only if that is
    /// newer than `have_epoch`. If only nodes of other rings answer, this looks for a [`replacement`].
    ///
    /// Returns whether such a node has answered.
    pub(super) async fn fetch(&self, epoch: u64, have_epoch: u64) -> bool {
        let met_other_ring = &AtomicBool::new(false);
        let ask = |node: Arc<Node>| async move {
            let learned = self.learn_from(&node, have_epoch, epoch).await.inspect_err(|status| {
                self.failed(&node, status);
                met_other_ring.fetch_or(status::is_other_ring(status), Ordering::Relaxed);
            });
            if matches!(learned, Ok(true)) { Ok(()) } else { Err(()) }
        };
        let is_answered = first_good(self.in_turn(), ask).await == Some(Ok(()));
        if !is_answered
            && met_other_ring.load(Ordering::Relaxed)
            && !self.stays.load(Ordering::Relaxed)
            && let Some(new) = replacement::find(&self.layout(), &self.seeds, self.tls.as_ref()).await
        {
            tracing::warn!(target: "thrifty::client::routes", ring = %new.name, "the client's ring is gone, so it uses a new one of the same name");
            self.routes.store(Routes::new(Arc::new(new), &[]));
            self.windows.forget();
        }
        is_answered
    }

    /// Updates this view from a node. Returns `false` and changes nothing if the node's epoch is older than `least` or
    /// than the client's.
    pub(super) async fn learn_from(&self, node: &Node, have_epoch: u64, least: u64) -> Result<bool, Status> {
        let view = fetch_view(&node.connection().channel, have_epoch).await?;
        self.answered(node);
        let counts = view.epoch >= least.max(self.epoch());
        if counts {
            self.learn(view);
        }
        Ok(counts)
    }

    fn learn(&self, view: View) {
        let layout = view.layout.map(Arc::new);
        self.routes.rcu(|known| {
            let newer = layout.clone().filter(|layout| layout.epoch >= known.layout.epoch);
            let newer = newer.or_else(|| at_new_addresses(&known.layout, &view.moved).map(Arc::new));
            let new = Routes::new(newer.as_ref().unwrap_or(&known.layout).clone(), &view.unresponsive);
            let same = newer.is_none() && new.unresponsive == known.unresponsive;
            if same { known.clone() } else { new }
        });
    }
}

/// Asks a node for its view of the ring. The node sends its layout only if that is newer than `have_epoch`.
pub(super) async fn fetch_view(channel: &Channel, have_epoch: u64) -> Result<View, Status> {
    let mut request = Request::new(GetLayoutRequest { have_epoch, ..Default::default() });
    request.set_timeout(FETCH_TIMEOUT);
    let mut client = location(channel.clone());
    let response = channel::within(FETCH_TIMEOUT, client.get_layout(request)).await?.into_inner();
    let layout = response.layout.map(convert::layout).transpose();
    let unresponsive = response.unresponsive.iter().filter_map(|id| convert::node_id(id).ok()).collect();
    let moved = response.moved.iter();
    let moved = moved.filter_map(|at| Some((convert::node_id(&at.id).ok()?, at.address.parse().ok()?)));
    Ok(View {
        moved: moved.collect(),
        epoch: response.epoch,
        layout: layout.map_err(|error| Status::internal(error.to_string()))?,
        unresponsive,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::calls::Routed;
    use futures_util::poll;
    use std::collections::BTreeSet;
    use std::net::TcpListener;
    use std::pin::pin;
    use std::task::Poll;
    use thrifty_core::log::Term;
    use thrifty_core::sets::Set;
    use thrifty_core::testing::{member, ring_of};
    use thrifty_wire::MAX_STREAMS;
    use thrifty_wire::store::BatchRequest;
    use tokio::task::unconstrained;

    #[tokio::test]
    async fn large_requests_take_several_permits() {
        let check = async |node: &Node, bytes, brings, most: usize| {
            let mut permits = Vec::new();
            while let Poll::Ready((_, permit)) = poll!(pin!(unconstrained(node.permit(bytes, brings)))) {
                permits.push(permit);
            }
            assert_eq!(permits.len(), most, "{bytes} {brings}");
            let size = bytes + usize::from(brings) * node.found.load(Ordering::Relaxed);
            assert!(most * size <= MAX_CONNECTION_BYTES);
        };
        let node = Node::new(&"127.0.0.1:1".parse().unwrap(), RingId(1), 1, None);
        check(&node, PIPELINED_BYTES + 100, false, PERMITS).await;
        check(&node, MAX_VALUE_BYTES + 100, false, 31).await;
        check(&node, 100, true, 31).await;
        (0..100).for_each(|_| node.brought(50));
        check(&node, 100, true, PERMITS).await;
        node.brought(500_000);
        check(&node, 100, true, 64).await;
        // A batch takes one of the connection's streams. Some must be left for pipelines.
        check(&node, BatchRequest::default().size(), false, MAX_STREAMS as usize / 2).await;
    }

    #[tokio::test]
    async fn a_node_is_tested_only_when_a_request_goes_to_it() {
        let silent = [0; 2].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let seeds = silent.each_ref().map(|silent| Address::from(silent.local_addr().unwrap()));
        let mut ring = Ring::new(seeds.to_vec(), &ClientConfig::default(), ring_of(1, 1, 4), &[]);
        ring.started -= Duration::from_secs(1);
        let [first, second] = seeds.map(|seed| ring.node(&seed));
        for node in [&first, &second] {
            node.judge(|shun| Some(shun.failed(0)));
        }
        assert!(poll!(pin!(ring.fetch(2, 1))).is_pending());
        assert!(!ring.may_ask(&first), "it is being asked");
        assert!(ring.may_ask(&second), "its turn has not come");
    }

    #[tokio::test(start_paused = true)]
    async fn fetch_says_that_no_node_has_answered() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut layout = ring_of(1, 1, 4);
        layout.members[0].address = silent.local_addr().unwrap().into();
        assert!(!Ring::new(Vec::new(), &ClientConfig::default(), layout, &[]).fetch(1, 1).await);
    }

    fn told(layout: Option<Layout>, unresponsive: &[u128]) -> View {
        let unresponsive = unresponsive.iter().map(|id| NodeId(*id)).collect();
        View { epoch: u64::MAX, layout, unresponsive, moved: Vec::new() }
    }

    #[tokio::test]
    async fn members_that_the_ring_reports_as_unresponsive_are_asked_last() {
        let layout = ring_of(3, 3, 4);
        let ring = Ring::new(Vec::new(), &ClientConfig::default(), layout.clone(), &[NodeId(1)]);
        let order = || ring.in_turn().map(|node| node.address.port()).collect::<Vec<_>>();
        assert_eq!(order(), [2, 3, 1]);
        ring.learn(told(None, &[]));
        assert_eq!(order(), [1, 2, 3]);
        ring.learn(told(Some(layout), &[2]));
        assert_eq!(order(), [1, 3, 2]);
        ring.learn(told(None, &[1, 2]));
        assert_eq!(order(), [1, 2, 3], "a node that misses most of the others is cut off itself");
    }

    #[tokio::test]
    async fn a_member_that_moved_is_asked_at_its_new_address() {
        let ring = Ring::new(Vec::new(), &ClientConfig::default(), ring_of(3, 3, 4), &[]);
        let moved = vec![(NodeId(2), "127.0.0.1:7".parse().unwrap())];
        ring.learn(View { moved, ..told(None, &[]) });
        let ports: Vec<_> = ring.in_turn().map(|node| node.address.port()).collect();
        assert_eq!(ports, [1, 7, 3]);
    }

    #[tokio::test]
    async fn requests_for_one_key_go_to_the_same_node_while_the_layout_changes() {
        let layout = ring_of(1, 1, 4);
        let moved = layout.dual(&[member(2)], &BTreeSet::from([NodeId(1)])).unwrap().read_new().settled();
        let ring = Ring::new(Vec::new(), &ClientConfig::default(), layout, &[]);
        let keys = [false, true].into_iter().map(|second| {
            if second {
                ring.learn(told(Some(moved.clone()), &[]));
            }
            &b"key"[..]
        });
        let ports: Vec<_> = ring.firsts(keys, Op::Write).iter().map(|node| node.address.port()).collect();
        assert_eq!((ports, ring.coordinator(b"key").address.port()), (vec![1, 1], 2));
    }

    #[tokio::test]
    async fn with_logs_writes_go_to_the_latest_leader_and_reads_stay_spread() {
        let layout = ring_of(3, 3, 16).beginning_logs();
        let set = Set::new(layout.ring, layout.ids());
        let ring = Ring::new(Vec::new(), &ClientConfig::default(), layout, &[]);
        let asked =
            |op| BTreeSet::from_iter((0..100).map(|key| u128::from(ring.first(&[key], op).address.port())));
        assert_eq!((asked(Op::Write), asked(Op::Read).len()), ([set.nodes()[0].0].into(), 3));
        let of_term = |number, leader| Version { hlc: 1, node: set.author(Term { number, leader }) };
        for version in [of_term(2, 1), of_term(1, 2), of_term(3, 3), Version { hlc: 1, node: 7 }] {
            ring.wrote(b"key", version);
            assert_eq!(asked(Op::Write), [set.nodes()[1].0].into());
        }
    }
}
