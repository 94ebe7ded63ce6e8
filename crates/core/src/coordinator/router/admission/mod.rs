//! Admission: one fair queue decides when a client's request begins.
//!
//! An overloaded node that runs all its requests at once answers all of them too late. So a request begins only while
//! the [cost](cost) in progress is below a [limit](throttle), which follows the speed of the ring. Each [`Class`] of
//! requests has a limit of its own. Their [allowances] keep reads within it. Conditional writes have none, so their
//! [number](MemoryLimits::reads) is limited, too.
//!
//! Only the node that has the client admits a request. If its coordinator did so too, two nodes that forward to each
//! other could block each other. Each node sees the load of the others in the latency of its own requests.
//!
//! **Fairness.** Requests wait in *flows*, a few for each connection. Clients get equal parts of the cost that begins,
//! and the flows of a client divide its part. So a client gains nothing by opening more connections. The order is that
//! of self-clocked fair queueing (Golestani, 1994). A request also begins above the limit if its flow stays within its
//! share of that limit. So requests that hang can't keep other flows out. Among hundreds of clients, a share is less than
//! one request. So a small request also begins at once if its client has no other one, unless the ring is overloaded.
//!
//! **Refusals.** A request waits for half of its timeout, which leaves the other half to run it. Then it is refused, and
//! nothing was done. Waiting is preferred, because a refusal costs nearly as much as an answer. It is also refused if
//! less time is left at its turn than requests now take. Otherwise the last attempts of a client that retries within its
//! timeout would have unknown outcomes.
//!
//! A client keeps the turn of a refused request. Otherwise a large request whose turn comes after more than half of its
//! timeout could never begin, however often it was sent. A request under [backpressure](Limit::Backpressure) is never
//! refused, and its time doesn't run while it waits. Its connection limits how many wait. A request whose caller has
//! gone leaves the queue at the first tick at which it is the next of its flow.

mod allowances;
mod cost;
mod heads;
mod throttle;

pub(super) use allowances::MARGIN;

use crate::coordinator::context::{MOST_REQUESTS, Pending};
use crate::coordinator::waits::FIRST_LOOK;
use crate::coordinator::{
    Client, Failure, Limit, MemoryLimits, Now, Operation, Reply, Request, RequestId, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::record::database::is_internal;
use crate::request::change::{Change, Edit};
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use cost::{CLASSES, Class, Estimate};
use foldhash::fast::FixedState;
use heads::Heads;
use slotmap::SlotMap;
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::time::Duration;
use throttle::{Sample, Throttle};

/// The last so many of a node's [places](MOST_REQUESTS) are only for flows that have few requests waiting.
pub(crate) const RESERVED: usize = MOST_REQUESTS / 4;

/// The most requests of one class that begin in their turn. Several nodes may forward theirs to one coordinator.
const MOST_RUNNING: usize = MOST_REQUESTS / CLASSES;

/// The most [extra](Grant::Extra) requests of one class. Thousands of new clients would overload a slow disk.
pub(crate) const MOST_EXTRA: usize = MOST_RUNNING / 8;

/// A flow without requests is forgotten after one or two of these intervals, and its estimates with it.
const FORGET_EVERY: Duration = Duration::from_secs(5);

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
struct AccountName {
    client: u64,
    is_renewals: bool,
}

slotmap::new_key_type! {
    struct FlowId;
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Admission<W> {
    schedulers: [Scheduler; CLASSES],
    flows: SlotMap<FlowId, Flow<W>>,
    by_name: HashMap<FlowName, FlowId, FixedState>,
    accounts: HashMap<AccountName, Account, FixedState>,
    /// The flows whose first request may fit into their share now.
    unchecked: Vec<FlowId>,
    /// The reads that wait to ask again with a larger allowance, by their virtual finish times.
    retries: BTreeSet<(u64, RequestId)>,
    /// How many requests wait, and how many of those are under backpressure.
    waiting: usize,
    backpressured: usize,
    forget_at: Moment,
}

/// The state of one class.
#[derive(Debug, Default)]
struct Scheduler {
    throttle: Throttle,
    /// The number and the cost of the requests in progress.
    running: usize,
    cost: u64,
    /// How many of them are [extra](Grant::Extra), and how many are [retries](Grant::Retry).
    extra: usize,
    retrying: usize,
    /// The flows whose first request is of this class, by that request's virtual finish time.
    heads: Heads,
    /// The virtual finish time of the last request that began in its turn.
    virtual_time: u64,
    /// The number of accounts that have requests of this class.
    accounts: u64,
}

/// What the flows of one client have in common.
#[derive(Debug)]
struct Account {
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

#[derive(Debug)]
struct Flow<W> {
    name: FlowName,
    waiting: VecDeque<Waiting<W>>,
    /// The turn of the first of these.
    head: Option<Head>,
    /// None of them is refused before this moment.
    refuse_at: Moment,
    /// For each class: how many requests wait or are in progress, and the number and the cost of the latter.
    requests: [u32; CLASSES],
    running: [u32; CLASSES],
    cost: [u64; CLASSES],
    estimates: [Estimate; CLASSES],
    /// Whether a request has arrived since the last [interval](FORGET_EVERY) began.
    is_recent: bool,
}

/// The place of a flow's first request among those of its class.
#[derive(Clone, Copy, Debug)]
struct Head {
    class: Class,
    /// Its virtual finish time.
    finish: u64,
}

/// A request in the queue.
#[derive(Debug)]
pub(super) struct Waiting<W> {
    pub(super) pending: Box<Pending<W>>,
    pub(super) sequence: Option<u64>,
    pub(super) arrived: Moment,
    class: Class,
    /// The part of its cost that is known beforehand.
    known: u32,
}

/// The right of a request to run. It goes back to [`Admission::end`].
#[derive(Debug)]
pub(super) struct Permit {
    flow: FlowId,
    class: Class,
    began_us: u64,
    known: u32,
    /// The cost with which it counts while it runs.
    charged: u32,
    /// The size of the values that its steps have read and written.
    stepped: u32,
    grant: Grant,
    /// See [`Ended::has_waited`](crate::coordinator::Ended::has_waited).
    pub(super) has_waited: bool,
    /// Whether its transaction counts in [`Contention`](super::contention::Contention).
    pub(super) uses_keys: bool,
}

/// Why a request may run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Grant {
    /// It has had its turn, or is within its flow's share.
    Share,
    /// It is the only request of its client. It costs nothing, so that such requests leave the limit to those that wait.
    Extra,
    /// It reads again, with a larger allowance.
    Retry,
}

/// Whether a request bypasses the queue. Scans have a limit of their own. Requests that have begun may wait for a step
/// or a decision, and the leases of groups must be renewed on a busy ring, too.
pub(super) fn never_waits(request: &Request) -> bool {
    matches!(request.operation, Operation::Scan(_) | Operation::Cancel)
        || request.continues()
        || request.keys().all(|(key, ..)| is_internal(key))
}

impl<W> Admission<W> {
    pub(super) fn new(hasher: FixedState) -> Self {
        Admission {
            schedulers: Default::default(),
            flows: SlotMap::with_key(),
            by_name: HashMap::with_hasher(hasher),
            accounts: HashMap::with_hasher(hasher),
            unchecked: Vec::new(),
            retries: BTreeSet::new(),
            waiting: 0,
            backpressured: 0,
            forget_at: Moment::ZERO,
        }
    }

    /// How many requests wait.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// The cost of all requests that have permits.
    pub(super) fn cost_in_progress(&self) -> u64 {
        self.schedulers.iter().map(|scheduler| scheduler.cost).sum()
    }

    /// Queues a request while so many others are in progress. Returns it if the node has no place for it.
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
        if !request.has_backpressure() && !self.has_place(id, class, in_progress) {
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

    /// Takes the next request that may begin. One that has waited for too long comes without a permit.
    pub(super) fn pop(
        &mut self,
        memory: &MemoryLimits,
        now: &Now<'_>,
    ) -> Option<(Waiting<W>, Option<Permit>)> {
        if self.waiting == 0 {
            self.unchecked.clear();
            return None;
        }
        let most = cost::most_running(memory);
        let in_turn = self.schedulers.iter_mut().zip(most).find_map(|(it, most)| it.next(most, now));
        let (id, grant) =
            in_turn.map(|id| (id, Grant::Share)).or_else(|| self.next_out_of_turn(most, now.moment))?;
        let waiting = &mut self.flows[id].waiting;
        if planted(Mutant::QueueReorders) {
            waiting.rotate_right(1);
        }
        let request = waiting.pop_front()?;
        self.dequeued(&request);
        let permit =
            self.has_time(&request, now.moment).then(|| self.permit(id, &request, grant, now.moment));
        if permit.is_none() {
            self.count_out(id, request.class);
            self.keep_turn(id);
        }
        self.schedule(id);
        Some((request, permit))
    }

    /// Takes back the permit of a request that has ended.
    pub(super) fn end(
        &mut self,
        permit: &Permit,
        result: Result<&Reply, &Failure>,
        was_forwarded: bool,
        now: &Now<'_>,
    ) {
        let Permit { flow: id, class, began_us, known, charged, stepped, grant, .. } = *permit;
        let (scheduler, flow) = (&mut self.schedulers[class], &mut self.flows[id]);
        scheduler.running -= 1;
        scheduler.count_of(grant).into_iter().for_each(|count| *count -= 1);
        scheduler.cost -= u64::from(charged);
        flow.running[class] -= 1;
        flow.cost[class] -= u64::from(charged);
        let mut is_answered =
            matches!(result, Ok(_) | Err(Failure::NotFound | Failure::Unmet(..) | Failure::UnmetAt(..)));
        if planted(Mutant::FailuresRaiseLimit) {
            is_answered = true;
        }
        if is_answered {
            let cost = cost::actual(known, stepped, result.ok());
            // A request at ONE, or a write whose condition fails, needs fewer round trips than the others of its class.
            let is_typical =
                result.map_or(class == Class::Read, |reply| reply.consistency != Consistency::One);
            let took = now.moment.saturating_sub(Moment::from_micros(began_us));
            let sample = is_typical.then_some(Sample { took, was_forwarded });
            let others_wait =
                scheduler.heads.first().is_some() || (class == Class::Read && !self.retries.is_empty());
            scheduler.throttle.succeeded(cost.into(), sample, others_wait, now);
            self.observe(id, class, cost);
        }
        self.unchecked.extend(self.flows[id].head.map(|_| id));
        self.count_out(id, class);
    }

    /// Whether a request in progress is expected to be small, and its client has no other one of its class.
    pub(super) fn is_lone(&self, permit: &Permit) -> bool {
        self.is_only_small(permit.flow, permit.class, permit.known)
    }

    /// Stops charging a request, because it waits for others.
    pub(super) fn suspend(&mut self, permit: &mut Permit) {
        self.charge(permit, 0);
        self.unchecked.extend(self.flows[permit.flow].head.map(|_| permit.flow));
    }

    /// Charges a request again. The time that it has waited says nothing about the speed of the ring.
    pub(super) fn resume(&mut self, permit: &mut Permit, now: Moment) {
        if permit.grant != Grant::Extra {
            self.charge(permit, permit.known.max(self.flows[permit.flow].estimates[permit.class].bytes()));
        }
        permit.began_us = now.as_micros() as u64;
    }

    /// Returns the requests that have waited for too long, or whose callers have gone.
    pub(super) fn tick(&mut self, now: Moment) -> Vec<Waiting<W>>
    where
        W: Waiter,
    {
        let mut refused = Vec::new();
        let heads = self.schedulers.iter().flat_map(|scheduler| scheduler.heads.iter());
        for id in heads.map(|(_, id)| id).collect::<Vec<_>>() {
            let flow = &self.flows[id];
            if now >= flow.refuse_at || flow.waiting.front().is_some_and(Waiting::is_abandoned) {
                self.refuse_late(id, now, &mut refused);
            }
            // Its share grows with the limit, and when other flows end.
            self.unchecked.push(id);
        }
        if now >= self.forget_at && !self.flows.is_empty() {
            self.forget_at = now + FORGET_EVERY;
            self.forget_idle_flows();
        }
        refused
    }

    fn charge(&mut self, permit: &mut Permit, cost: u32) {
        let before = std::mem::replace(&mut permit.charged, cost);
        for sum in [&mut self.schedulers[permit.class].cost, &mut self.flows[permit.flow].cost[permit.class]]
        {
            *sum = *sum + u64::from(cost) - u64::from(before);
        }
    }

    fn set_grant(&mut self, permit: &mut Permit, grant: Grant) {
        let (scheduler, before) = (&mut self.schedulers[permit.class], permit.grant);
        scheduler.count_of(before).into_iter().for_each(|count| *count -= 1);
        scheduler.count_of(grant).into_iter().for_each(|count| *count += 1);
        permit.grant = grant;
    }

    /// Moves the estimates of a flow and its account towards the cost of a request.
    fn observe(&mut self, id: FlowId, class: Class, cost: u32) {
        let flow = &mut self.flows[id];
        if class != Class::PlainWrite
            && flow.estimates[class].observe(cost)
            && let Some(account) = self.accounts.get_mut(&flow.name.account())
        {
            account.estimates[class].observe(cost);
        }
    }

    fn flow(&mut self, name: FlowName) -> FlowId {
        let id = *self.by_name.entry(name).or_insert_with(|| {
            let account = self.accounts.entry(name.account()).or_insert(Account::NEW);
            account.flows += 1;
            self.flows.insert(Flow {
                name,
                waiting: VecDeque::new(),
                head: None,
                refuse_at: Moment::MAX,
                requests: [0; CLASSES],
                running: [0; CLASSES],
                cost: [0; CLASSES],
                estimates: account.estimates,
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
            && let Some(account) = self.accounts.get_mut(&flow.name.account())
        {
            account.active[class] += 1;
            self.schedulers[class].accounts += u64::from(account.active[class] == 1);
        }
    }

    /// Stops counting a request that has ended, or was refused.
    fn count_out(&mut self, id: FlowId, class: Class) {
        let flow = &mut self.flows[id];
        flow.requests[class] -= 1;
        if flow.requests[class] == 0
            && let Some(account) = self.accounts.get_mut(&flow.name.account())
        {
            account.active[class] -= 1;
            self.schedulers[class].accounts -= u64::from(account.active[class] == 0);
        }
    }

    fn dequeued(&mut self, request: &Waiting<W>) {
        self.waiting -= 1;
        self.backpressured -= usize::from(request.has_backpressure());
    }

    /// How many flows of a flow's client have requests of this class.
    fn siblings(&self, id: FlowId, class: Class) -> u64 {
        self.accounts[&self.flows[id].name.account()].active[class]
    }

    /// Whether a request of a flow is expected to be small, and its client has no other one of its class.
    fn is_only_small(&self, id: FlowId, class: Class, known: u32) -> bool {
        let flow = &self.flows[id];
        flow.requests[class] == 1
            && u64::from(known.max(flow.estimates[class].bytes())) < throttle::FLOOR
            && self.siblings(id, class) == 1
    }

    /// The divisor of a flow's share: the number of busy accounts, times that of the busy flows of its own.
    fn parts(&self, id: FlowId, class: Class) -> u64 {
        self.schedulers[class].accounts * self.siblings(id, class)
    }

    fn has_place(&self, id: FlowId, class: Class, in_progress: usize) -> bool {
        let taken = in_progress + self.waiting - self.backpressured;
        let has_few = || (self.flows[id].waiting.len() as u64) < RESERVED as u64 / self.parts(id, class);
        taken < MOST_REQUESTS - RESERVED || (taken < MOST_REQUESTS && has_few())
    }

    /// Lists a flow under its first request, which has changed.
    fn schedule(&mut self, id: FlowId) {
        if let Some(Head { class, finish }) = self.flows[id].head.take() {
            self.schedulers[class].heads.remove((finish, id));
        }
        let flow = &self.flows[id];
        let Some(first) = flow.waiting.front() else { return self.flows[id].refuse_at = Moment::MAX };
        let class = first.class;
        let mut siblings = self.siblings(id, class);
        if planted(Mutant::ConnectionsCountAsClients) {
            siblings = 1;
        }
        let scheduler = &mut self.schedulers[class];
        let mut finish = scheduler.virtual_time + u64::from(flow.cost_of(first)) * siblings;
        if !first.has_backpressure()
            && let Some(account) = self.accounts.get_mut(&flow.name.account())
            && let Some(kept) = account.kept_turns[class].peek_mut().filter(|kept| kept.0 < finish)
        {
            finish = PeekMut::pop(kept).0;
        }
        scheduler.heads.insert((finish, id));
        self.flows[id].head = Some(Head { class, finish });
        if self.unchecked.last() != Some(&id) {
            self.unchecked.push(id);
        }
    }

    /// A flow whose first request may begin although it is not its turn. Such requests exceed the number that may run by
    /// a quarter at most, half of which is for flows that have none running. Extra ones have another quarter.
    fn next_out_of_turn(&mut self, most: [usize; CLASSES], now: Moment) -> Option<(FlowId, Grant)> {
        while let Some(id) = self.unchecked.pop() {
            let Some(flow) = self.flows.get(id) else { continue };
            let Some(first @ Waiting { class, .. }) = flow.waiting.front() else { continue };
            let (scheduler, most) = (&self.schedulers[*class], most[*class]);
            let (cost, parts) = (u64::from(flow.cost_of(first)), self.parts(id, *class));
            // Requests that wait for keys cost nothing, but may have taken the places of those that begin in turn.
            let limit = scheduler.throttle.limit();
            let is_within_share = (flow.cost[*class] + cost <= limit / parts || scheduler.cost < limit)
                && u64::from(flow.running[*class]) < most as u64 / parts;
            let ceiling = most + most / if flow.running[*class] == 0 { 4 } else { 8 };
            if is_within_share && scheduler.running < ceiling && !planted(Mutant::SharesIgnored) {
                return Some((id, Grant::Share));
            }
            let has_room = scheduler.extra < MOST_EXTRA
                && scheduler.running < most + most / 2
                && scheduler.throttle.is_keeping_up();
            if first.arrived == now
                && has_room
                && self.is_only_small(id, *class, first.known)
                && !planted(Mutant::IdleClientsWait)
            {
                return Some((id, Grant::Extra));
            }
        }
        None
    }

    /// Whether a request whose turn has come is likely to end before its deadline. One that has not waited is always
    /// tried, so that the node notices when the ring is quick again.
    fn has_time(&self, request: &Waiting<W>, now: Moment) -> bool {
        let Limit::Deadline(deadline) = request.pending.limit else { return true };
        let ends = || now + self.schedulers[request.class].throttle.expected_duration();
        let mut ends_in_time = now == request.arrived || ends() <= deadline;
        if planted(Mutant::BeginsTooLate) {
            ends_in_time = true;
        }
        now < request.refuse_at() && ends_in_time
    }

    fn permit(&mut self, id: FlowId, request: &Waiting<W>, grant: Grant, now: Moment) -> Permit {
        let Waiting { class, known, .. } = *request;
        let (scheduler, flow) = (&mut self.schedulers[class], &mut self.flows[id]);
        let charged = if grant == Grant::Extra { 0 } else { flow.cost_of(request) };
        scheduler.running += 1;
        scheduler.count_of(grant).into_iter().for_each(|count| *count += 1);
        scheduler.cost += u64::from(charged);
        flow.running[class] += 1;
        flow.cost[class] += u64::from(charged);
        let has_waited = now >= request.arrived + FIRST_LOOK;
        Permit {
            flow: id,
            class,
            began_us: now.as_micros() as u64,
            known,
            charged,
            stepped: 0,
            grant,
            has_waited,
            uses_keys: false,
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
            && let Some(account) = self.accounts.get_mut(&flow.name.account())
            && account.kept_turns[class].len() < account.flows
        {
            account.kept_turns[class].push(Reverse(finish));
        }
    }

    fn forget_idle_flows(&mut self) {
        self.flows.retain(|_, flow| {
            let stays = std::mem::take(&mut flow.is_recent) || flow.requests != [0; CLASSES];
            if !stays {
                self.by_name.remove(&flow.name);
                self.accounts.entry(flow.name.account()).and_modify(|account| account.flows -= 1);
            }
            stays
        });
        self.accounts.retain(|_, account| account.flows > 0);
    }

    /// Checks the counts against the `permits` of the requests in progress.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check<'a>(&self, permits: impl Iterator<Item = &'a Permit>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let (mut count, mut cost, mut special) = (0, 0, 0);
        for permit in permits {
            count += 1;
            cost += u64::from(permit.charged);
            special += u64::from(permit.grant != Grant::Share);
        }
        let sum = |of: fn(&Scheduler) -> u64| self.schedulers.iter().map(of).sum::<u64>();
        ensure(sum(|it| it.running as u64) == count && sum(|it| it.cost) == cost, "each permit counts once")?;
        ensure(
            sum(|it| (it.extra + it.retrying) as u64) == special,
            "extra requests and retries are counted",
        )?;
        let requests: u32 = self.flows.values().flat_map(|flow| flow.requests).sum();
        ensure(u64::from(requests) == count + self.waiting as u64, "each request counts for its flow")?;
        let running: u32 = self.flows.values().flat_map(|flow| flow.running).sum();
        ensure(u64::from(running) == count, "each permit counts for its flow")?;
        let is_listed = |(id, flow): (FlowId, &Flow<W>)| match (flow.waiting.front(), flow.head) {
            (Some(first), Some(Head { class, finish })) => {
                first.class == class && self.schedulers[class].heads.iter().any(|it| it == (finish, id))
            }
            (first, head) => first.is_none() && head.is_none(),
        };
        ensure(self.flows.iter().all(is_listed), "a flow that waits has a turn")
    }
}

impl Scheduler {
    /// The number of requests with this grant, if it is limited.
    fn count_of(&mut self, grant: Grant) -> Option<&mut usize> {
        match grant {
            Grant::Share => None,
            Grant::Extra => Some(&mut self.extra),
            Grant::Retry => Some(&mut self.retrying),
        }
    }

    /// The flow whose turn it is, if the limit lets a request begin, and fewer than `most` run.
    #[inline]
    fn next(&mut self, most: usize, now: &Now<'_>) -> Option<FlowId> {
        let (finish, id) = self.heads.first()?;
        self.throttle.advance(now);
        let has_room = self.cost < self.throttle.limit() && self.running < most;
        has_room.then(|| {
            self.virtual_time = self.virtual_time.max(finish);
            id
        })
    }
}

impl Account {
    const NEW: Account = Account {
        flows: 0,
        active: [0; CLASSES],
        estimates: Estimate::FIRST,
        kept_turns: [const { BinaryHeap::new() }; CLASSES],
        last_retry: 0,
    };
}

impl FlowName {
    fn account(self) -> AccountName {
        AccountName { client: self.client.id, is_renewals: self.stream == Stream::Renewals }
    }
}

impl<W> Flow<W> {
    fn cost_of(&self, request: &Waiting<W>) -> u32 {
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
    fn refuse_at(&self) -> Moment {
        match self.pending.limit {
            Limit::Deadline(deadline) => {
                self.arrived + (deadline.saturating_sub(self.arrived) / 2).max(Duration::from_nanos(1))
            }
            Limit::Backpressure(_) => Moment::MAX,
        }
    }
}

impl Permit {
    pub(super) fn is_of_transaction(&self) -> bool {
        self.class == Class::Transaction
    }

    /// Counts the reply to a step of its transaction.
    pub(super) fn add_step(&mut self, reply: &Reply) {
        self.stepped = cost::bounded(self.stepped as usize + reply.value_bytes);
    }
}
