//! The fair queue: in which order the requests of clients have their turns.
//!
//! Requests wait in *flows*, a few for each connection. Clients get equal parts of the cost that begins, and the flows
//! of a client divide its part. So a client gains nothing by opening more connections. The order is that of
//! self-clocked fair queueing (Golestani, 1994).
//!
//! A client keeps the turn of a refused request. Otherwise a large request whose turn comes after more than half of its
//! timeout could never begin, however often it was sent. A request whose caller has gone leaves the queue at the first
//! tick at which it is the next of its flow.

use super::cost::{self, CLASSES, Class, Estimate};
use super::heads::Heads;
use super::policy::Load;
use super::{RESERVED, throttle};
use crate::coordinator::context::{MOST_REQUESTS, Pending};
use crate::coordinator::{Client, Limit, Operation, Waiter};
use crate::mutants::{Mutant, planted};
use crate::request::change::{Change, Edit};
use crate::ring::node::Moment;
use foldhash::fast::FixedState;
use slotmap::SlotMap;
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::time::Duration;

/// A flow without requests is forgotten after one or two of these intervals, and its estimates with it.
const FORGET_EVERY: Duration = Duration::from_secs(5);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Queue<W> {
    pub(super) turns: [Turns; CLASSES],
    pub(super) flows: SlotMap<FlowId, Flow<W>>,
    by_name: HashMap<FlowName, FlowId, FixedState>,
    clients: HashMap<ClientName, ClientState, FixedState>,
    /// The flows whose first request may fit into their fair part now.
    pub(super) unchecked: Vec<FlowId>,
    /// How many requests wait, and how many of those are under backpressure.
    pub(super) waiting: usize,
    backpressured: usize,
    forget_at: Moment,
}

/// The order within one class.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The flows whose first request is of this class, by that request's virtual finish time.
    pub(super) heads: Heads,
    /// The virtual finish time of the last request that began in its turn.
    virtual_time: u64,
    /// The number of clients that have requests of this class.
    clients: u64,
}

slotmap::new_key_type! {
    pub(super) struct FlowId;
}

#[derive(Debug)]
pub(super) struct Flow<W> {
    name: FlowName,
    pub(super) waiting: VecDeque<Waiting<W>>,
    /// The turn of the first of these.
    head: Option<Head>,
    /// None of them is refused before this moment.
    refuse_at: Moment,
    /// For each class: how many requests wait or are in progress, and what is in progress.
    pub(super) requests: [u32; CLASSES],
    pub(super) running: [Load; CLASSES],
    pub(super) estimates: [Estimate; CLASSES],
    /// The arrival of the last request that was waiting when a read exceeded its allowance.
    pub(super) underestimated_until: Option<Moment>,
    /// Whether a request has arrived since the last [interval](FORGET_EVERY) began.
    is_recent: bool,
}

/// Divides the requests of a connection into flows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Stream {
    /// Those that are in a [sequence](crate::coordinator::Submitted::sequence). They begin in the order of their arrival.
    Ordered,
    /// Renewals of locks. They count as another client, so that a program keeps its locks while it floods the ring.
    Renewals,
    /// Those that may fill the limit alone.
    Large(Class),
    Small(Class),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct FlowName {
    client: Client,
    stream: Stream,
}

/// A client's renewals, or all its other requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct ClientName {
    client: u64,
    is_renewals: bool,
}

/// What the flows of one client have in common.
#[derive(Debug)]
struct ClientState {
    flows: usize,
    /// How many of them have requests of each class.
    active: [u64; CLASSES],
    /// A new flow begins with these.
    estimates: [Estimate; CLASSES],
    /// For each class, the virtual finish times that refusals have left unused, at most one for each flow.
    kept_turns: [BinaryHeap<Reverse<u64>>; CLASSES],
    /// The virtual finish time of its last retry.
    last_retry: u64,
}

/// The position of a flow's first request among those of its class.
#[derive(Clone, Copy, Debug)]
struct Head {
    class: Class,
    /// Its virtual finish time.
    finish: u64,
}

/// A request in the queue.
#[derive(Debug)]
pub(in crate::coordinator::router) struct Waiting<W> {
    pub(in crate::coordinator::router) pending: Box<Pending<W>>,
    pub(in crate::coordinator::router) sequence: Option<u64>,
    pub(in crate::coordinator::router) arrived: Moment,
    pub(super) class: Class,
    /// The part of its cost that is known beforehand.
    pub(super) known: u32,
}

impl<W> Queue<W> {
    pub(super) fn new(hasher: FixedState) -> Self {
        Queue {
            turns: Default::default(),
            flows: SlotMap::with_key(),
            by_name: HashMap::with_hasher(hasher.clone()),
            clients: HashMap::with_hasher(hasher),
            unchecked: Vec::new(),
            waiting: 0,
            backpressured: 0,
            forget_at: Moment::ZERO,
        }
    }

    /// Queues a request while so many others are in progress. Returns it if the node has no room for it.
    pub(super) fn push(
        &mut self,
        client: Client,
        pending: Box<Pending<W>>,
        sequence: Option<u64>,
        in_progress: usize,
        now: Moment,
    ) -> Option<Box<Pending<W>>> {
        let (class, known) = (Class::of(&pending.request), cost::known(&pending.request));
        let request = Waiting { pending, sequence, arrived: now, class, known };
        let id = self.flow(FlowName { client, stream: request.stream() });
        self.count_in(id, class);
        if !request.has_backpressure() && !self.has_room(id, class, in_progress) {
            self.count_out(id, class);
            return Some(request.pending);
        }
        self.waiting += 1;
        self.backpressured += usize::from(request.has_backpressure());
        let flow = &mut self.flows[id];
        flow.refuse_at = flow.refuse_at.min(request.refuse_at());
        flow.waiting.push_back(request);
        if flow.head.is_none() {
            self.schedule(id);
        }
        None
    }

    /// Takes the first request of a flow. Unless it `begins`, it is refused, and its client keeps the turn.
    pub(super) fn pop(
        &mut self,
        id: FlowId,
        begins: impl FnOnce(&Waiting<W>) -> bool,
    ) -> Option<(Waiting<W>, bool)> {
        let waiting = &mut self.flows[id].waiting;
        if planted(Mutant::QueueReorders) {
            waiting.rotate_right(1);
        }
        let request = waiting.pop_front()?;
        self.dequeued(&request);
        let begins = begins(&request);
        if !begins {
            self.count_out(id, request.class);
            self.keep_turn(id);
        }
        self.schedule(id);
        Some((request, begins))
    }

    /// Notes that a flow has less in progress.
    pub(super) fn recheck(&mut self, id: FlowId) {
        self.unchecked.extend(self.flows[id].head.map(|_| id));
    }

    /// The virtual finish time for a read of a flow that asks again at this cost.
    pub(super) fn turn_for_retry(&mut self, id: FlowId, cost: u32) -> Option<u64> {
        let client = self.clients.get_mut(&self.flows[id].name.client_name())?;
        client.last_retry = client.last_retry.max(self.turns[Class::Read].virtual_time) + u64::from(cost);
        Some(client.last_retry)
    }

    /// Returns the requests that have waited for too long, or whose callers have gone.
    pub(super) fn tick(&mut self, now: Moment) -> Vec<Waiting<W>>
    where
        W: Waiter,
    {
        let mut refused = Vec::new();
        let heads = self.turns.iter().flat_map(|turns| turns.heads.iter());
        for id in heads.map(|(_, id)| id).collect::<Vec<_>>() {
            let flow = &self.flows[id];
            if now >= flow.refuse_at || flow.waiting.front().is_some_and(Waiting::is_abandoned) {
                self.refuse_late(id, now, &mut refused);
            }
            // Its fair part grows with the limit, and when other flows end.
            self.unchecked.push(id);
        }
        if now >= self.forget_at && !self.flows.is_empty() {
            self.forget_at = now + FORGET_EVERY;
            self.forget_idle_flows();
        }
        refused
    }

    /// Moves the estimates of a flow and its client towards the cost of a request.
    pub(super) fn observe(&mut self, id: FlowId, class: Class, cost: u32) {
        let flow = &mut self.flows[id];
        if class != Class::PlainWrite
            && flow.estimates[class].observe(cost)
            && let Some(client) = self.clients.get_mut(&flow.name.client_name())
        {
            client.estimates[class].observe(cost);
        }
    }

    /// Stops counting a request that has ended, or was refused.
    pub(super) fn count_out(&mut self, id: FlowId, class: Class) {
        let flow = &mut self.flows[id];
        flow.requests[class] -= 1;
        if flow.requests[class] == 0
            && let Some(client) = self.clients.get_mut(&flow.name.client_name())
        {
            client.active[class] -= 1;
            self.turns[class].clients -= u64::from(client.active[class] == 0);
        }
    }

    /// Whether a request of a flow is expected to be small, and its client has no other one of its class.
    pub(super) fn is_only_small(&self, id: FlowId, class: Class, known: u32) -> bool {
        let flow = &self.flows[id];
        flow.requests[class] == 1
            && u64::from(known.max(flow.estimates[class].bytes())) < throttle::FLOOR
            && self.siblings(id, class) == 1
    }

    /// The divisor of a flow's fair part: the number of busy clients, times that of the busy flows of its own.
    pub(super) fn parts(&self, id: FlowId, class: Class) -> u64 {
        self.turns[class].clients * self.siblings(id, class)
    }

    /// How many flows of a flow's client have requests of this class.
    fn siblings(&self, id: FlowId, class: Class) -> u64 {
        self.clients[&self.flows[id].name.client_name()].active[class]
    }

    fn flow(&mut self, name: FlowName) -> FlowId {
        let id = *self.by_name.entry(name).or_insert_with(|| {
            let client = self.clients.entry(name.client_name()).or_insert(ClientState::NEW);
            client.flows += 1;
            self.flows.insert(Flow {
                name,
                waiting: VecDeque::new(),
                head: None,
                refuse_at: Moment::MAX,
                requests: [0; CLASSES],
                running: Default::default(),
                estimates: client.estimates,
                underestimated_until: None,
                is_recent: true,
            })
        });
        self.flows[id].is_recent = true;
        id
    }

    /// Counts a new request of a flow.
    fn count_in(&mut self, id: FlowId, class: Class) {
        let flow = &mut self.flows[id];
        flow.requests[class] += 1;
        if flow.requests[class] == 1
            && let Some(client) = self.clients.get_mut(&flow.name.client_name())
        {
            client.active[class] += 1;
            self.turns[class].clients += u64::from(client.active[class] == 1);
        }
    }

    fn dequeued(&mut self, request: &Waiting<W>) {
        self.waiting -= 1;
        self.backpressured -= usize::from(request.has_backpressure());
    }

    fn has_room(&self, id: FlowId, class: Class, in_progress: usize) -> bool {
        let taken = in_progress + self.waiting - self.backpressured;
        let has_few = || (self.flows[id].waiting.len() as u64) < RESERVED as u64 / self.parts(id, class);
        taken < MOST_REQUESTS - RESERVED || (taken < MOST_REQUESTS && has_few())
    }

    /// Lists a flow under its first request, which has changed.
    fn schedule(&mut self, id: FlowId) {
        if let Some(Head { class, finish }) = self.flows[id].head.take() {
            self.turns[class].heads.remove((finish, id));
        }
        let flow = &self.flows[id];
        let Some(first) = flow.waiting.front() else { return self.flows[id].refuse_at = Moment::MAX };
        let class = first.class;
        let mut siblings = self.siblings(id, class);
        if planted(Mutant::ConnectionsCountAsClients) {
            siblings = 1;
        }
        let turns = &mut self.turns[class];
        let mut finish = turns.virtual_time + u64::from(flow.cost_of(first)) * siblings;
        if !first.has_backpressure()
            && let Some(client) = self.clients.get_mut(&flow.name.client_name())
            && let Some(kept) = client.kept_turns[class].peek_mut().filter(|kept| kept.0 < finish)
        {
            finish = PeekMut::pop(kept).0;
        }
        turns.heads.insert((finish, id));
        self.flows[id].head = Some(Head { class, finish });
        if self.unchecked.last() != Some(&id) {
            self.unchecked.push(id);
        }
    }

    /// Moves the requests of a flow that are late or abandoned to `refused`. The flow keeps its turn if the next request
    /// is of the same class. Otherwise its client keeps it.
    fn refuse_late(&mut self, id: FlowId, now: Moment, refused: &mut Vec<Waiting<W>>)
    where
        W: Waiter,
    {
        self.flows[id].refuse_at = Moment::MAX;
        for _ in 0..self.flows[id].waiting.len() {
            let flow = &mut self.flows[id];
            let Some(request) = flow.waiting.pop_front() else { break };
            if now < request.refuse_at() && !request.is_abandoned() {
                flow.refuse_at = flow.refuse_at.min(request.refuse_at());
                flow.waiting.push_back(request);
            } else {
                self.dequeued(&request);
                self.count_out(id, request.class);
                refused.push(request);
            }
        }
        let flow = &self.flows[id];
        if flow.waiting.front().map(|first| first.class) != flow.head.map(|head| head.class) {
            self.keep_turn(id);
            self.schedule(id);
        }
    }

    /// Leaves the turn of a flow to its client, because its first request was refused.
    fn keep_turn(&mut self, id: FlowId) {
        if planted(Mutant::RefusalLosesTurn) {
            return;
        }
        let flow = &self.flows[id];
        if let Some(Head { class, finish }) = flow.head
            && let Some(client) = self.clients.get_mut(&flow.name.client_name())
            && client.kept_turns[class].len() < client.flows
        {
            client.kept_turns[class].push(Reverse(finish));
        }
    }

    fn forget_idle_flows(&mut self) {
        self.flows.retain(|_, flow| {
            let stays = std::mem::take(&mut flow.is_recent) || flow.requests != [0; CLASSES];
            if !stays {
                self.by_name.remove(&flow.name);
                self.clients.entry(flow.name.client_name()).and_modify(|client| client.flows -= 1);
            }
            stays
        });
        self.clients.retain(|_, client| client.flows > 0);
    }

    /// Whether each flow that waits has a turn.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn lists_all_flows(&self) -> bool {
        self.flows.iter().all(|(id, flow)| match (flow.waiting.front(), flow.head) {
            (Some(first), Some(Head { class, finish })) => {
                first.class == class && self.turns[class].heads.iter().any(|it| it == (finish, id))
            }
            (first, head) => first.is_none() && head.is_none(),
        })
    }
}

impl Turns {
    /// Notes that a request with this virtual finish time begins in its turn.
    pub(super) fn take(&mut self, finish: u64) {
        self.virtual_time = self.virtual_time.max(finish);
    }
}

impl ClientState {
    const NEW: ClientState = ClientState {
        flows: 0,
        active: [0; CLASSES],
        estimates: Estimate::FIRST,
        kept_turns: [const { BinaryHeap::new() }; CLASSES],
        last_retry: 0,
    };
}

impl FlowName {
    fn client_name(self) -> ClientName {
        ClientName { client: self.client.id, is_renewals: self.stream == Stream::Renewals }
    }
}

impl<W> Flow<W> {
    pub(super) fn cost_of(&self, request: &Waiting<W>) -> u32 {
        request.known.max(self.estimates[request.class].bytes())
    }
}

impl<W: Waiter> Waiting<W> {
    fn is_abandoned(&self) -> bool {
        self.pending.is_waiter_gone() && !planted(Mutant::AbandonedKept)
    }
}

impl<W> Waiting<W> {
    fn stream(&self) -> Stream {
        match &self.pending.request.operation {
            _ if self.sequence.is_some() => Stream::Ordered,
            Operation::Change(Change { condition: Some(_), edit: Edit::Touch(_) }) => Stream::Renewals,
            _ if u64::from(self.known) >= throttle::FLOOR => Stream::Large(self.class),
            _ => Stream::Small(self.class),
        }
    }

    fn has_backpressure(&self) -> bool {
        matches!(self.pending.limit, Limit::Backpressure(_))
    }

    /// One whose deadline had passed at its arrival is not refused, because the load is not to blame.
    pub(super) fn refuse_at(&self) -> Moment {
        match self.pending.limit {
            Limit::Deadline(deadline) => {
                self.arrived + (deadline.saturating_sub(self.arrived) / 2).max(Duration::from_nanos(1))
            }
            Limit::Backpressure(_) => Moment::MAX,
        }
    }
}
