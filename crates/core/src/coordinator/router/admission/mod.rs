//! Admission: one fair queue decides when a client's request begins.
//!
//! An overloaded node that runs all its requests at once answers all of them too late. So a request begins only while
//! the [cost](cost) in progress is below a [limit](throttle), which follows the speed of the ring. Each [`Class`] of
//! requests has a limit of its own. Their [allowances] keep reads within it. Conditional writes have none, so their
//! [number](MemoryLimits::reads) is limited, too.
//!
//! Only the node that has the client admits a request. If its leader did so too, two nodes that forward to each
//! other could block each other. Each node sees the load of the others in the latency of its own requests.
//!
//! The [queue] orders the requests that wait, and the [policy] says whether one may begin.
//!
//! **Refusals.** A request waits for half of its timeout, which leaves the other half to run it. Then it is refused, and
//! nothing was done. Waiting is preferred, because a refusal costs nearly as much as an answer. It is also refused if
//! less time is left at its turn than requests now take. Otherwise the last attempts of a client that retries within its
//! timeout would have unknown outcomes.
//!
//! A request under [backpressure](Limit::Backpressure) is never refused, and its time doesn't run while it waits. Its
//! connection limits how many wait.

mod allowances;
mod cost;
mod heads;
mod policy;
mod queue;
mod throttle;

pub(super) use allowances::MARGIN;
pub(super) use queue::Waiting;

use crate::coordinator::context::{MOST_REQUESTS, Pending};
use crate::coordinator::waits::FIRST_LOOK;
use crate::coordinator::{
    Client, Failure, Limit, MemoryLimits, Now, Operation, Reply, Request, RequestId, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::record::database::is_internal;
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use cost::{CLASSES, Class};
use foldhash::fast::FixedState;
use policy::{Candidate, Counts, Grant, Load};
use queue::{FlowId, Queue};
use std::collections::BTreeSet;
use std::ops::{AddAssign, SubAssign};
use throttle::{Sample, Throttle};

/// So many of the [most requests](MOST_REQUESTS) of a node are reserved for flows that have few requests waiting.
pub(crate) const RESERVED: usize = MOST_REQUESTS / 4;

/// The most requests of one class that begin in their turn. Several nodes may forward theirs to one leader.
const MOST_RUNNING: usize = MOST_REQUESTS / CLASSES;

/// The most [extra](Grant::Extra) requests of one class. Thousands of new clients would overload a slow disk.
pub(crate) const MOST_EXTRA: usize = MOST_RUNNING / 8;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Admission<W> {
    queue: Queue<W>,
    counts: [Counts; CLASSES],
    throttles: [Throttle; CLASSES],
    /// The reads that wait to ask again with a larger allowance: their virtual finish times, and their costs.
    retries: BTreeSet<(u64, RequestId, u32)>,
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
    /// Whether its program has run for long. Its duration then says nothing about the speed of the ring.
    is_long: bool,
    /// See [`Ended::has_waited`](crate::coordinator::Ended::has_waited).
    pub(super) has_waited: bool,
    /// Whether its transaction needs a [batch](super::batches) of its own.
    pub(super) is_alone: bool,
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
        let (counts, throttles, retries) = Default::default();
        Admission { queue: Queue::new(hasher), counts, throttles, retries }
    }

    /// How many requests wait.
    pub(super) fn waiting(&self) -> usize {
        self.queue.waiting
    }

    /// The cost of all requests that have permits.
    pub(super) fn cost_in_progress(&self) -> u64 {
        self.counts.iter().map(|counts| counts.all.cost).sum()
    }

    /// See [`Queue::push`].
    pub(super) fn push(
        &mut self,
        client: Client,
        pending: Box<Pending<W>>,
        sequence: Option<u64>,
        in_progress: usize,
        now: Moment,
    ) -> Option<Box<Pending<W>>> {
        self.queue.push(client, pending, sequence, in_progress, now)
    }

    /// Takes the next request that may begin. One that has waited for too long comes without a permit.
    pub(super) fn pop(
        &mut self,
        memory: &MemoryLimits,
        now: &Now<'_>,
    ) -> Option<(Waiting<W>, Option<Permit>)> {
        if self.queue.waiting == 0 {
            self.queue.unchecked.clear();
            return None;
        }
        let most = cost::most_running(memory);
        let in_turn = self.next_in_turn(most, now).map(|id| (id, Grant::Regular));
        let (id, grant) = in_turn.or_else(|| self.next_before_turn(most, now.moment))?;
        let (request, begins) =
            self.queue.pop(id, |it| has_time(it, &self.throttles[it.class], now.moment))?;
        let permit = begins.then(|| self.permit(id, &request, grant, now.moment));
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
        let Permit { flow: id, class, began_us, known, stepped, .. } = *permit;
        self.count(permit, u64::sub_assign);
        let mut is_answered = matches!(
            result,
            Ok(_)
                | Err(Failure::NotFound | Failure::Unmet(..) | Failure::UnmetAt(..) | Failure::NotYet { .. })
        );
        if planted(Mutant::FailuresRaiseLimit) {
            is_answered = true;
        }
        if is_answered {
            let cost = cost::actual(known, stepped, result.ok());
            // A request at ONE, or a write whose condition fails, needs fewer round trips than the others of its class.
            let is_typical =
                result.map_or(class == Class::Read, |reply| reply.consistency != Consistency::One);
            let took = now.moment.saturating_sub(Moment::from_micros(began_us));
            let sample = (is_typical && !permit.is_long).then_some(Sample { took, was_forwarded });
            let others_wait = self.queue.turns[class].heads.first().is_some()
                || (class == Class::Read && !self.retries.is_empty());
            self.throttles[class].succeeded(cost.into(), sample, others_wait, now);
            self.queue.observe(id, class, cost);
        }
        self.queue.recheck(id);
        self.queue.count_out(id, class);
    }

    /// Whether a request in progress is expected to be small, and its client has no other one of its class.
    pub(super) fn is_lone(&self, permit: &Permit) -> bool {
        self.queue.is_only_small(permit.flow, permit.class, permit.known)
    }

    /// Stops charging a request, because it waits for others.
    pub(super) fn suspend(&mut self, permit: &mut Permit) {
        self.charge(permit, 0, permit.grant);
        self.queue.recheck(permit.flow);
    }

    /// Stops charging a transaction whose program runs for long.
    pub(super) fn move_aside(&mut self, permit: &mut Permit) {
        permit.is_long = true;
        self.suspend(permit);
    }

    /// Charges a request again. The time that it has waited says nothing about the speed of the ring.
    pub(super) fn resume(&mut self, permit: &mut Permit, now: Moment) {
        if permit.grant != Grant::Extra {
            let estimate = self.queue.flows[permit.flow].estimates[permit.class];
            self.charge(permit, permit.known.max(estimate.bytes()), permit.grant);
        }
        permit.began_us = now.as_micros() as u64;
    }

    /// See [`Queue::tick`].
    pub(super) fn tick(&mut self, now: Moment) -> Vec<Waiting<W>>
    where
        W: Waiter,
    {
        self.queue.tick(now)
    }

    /// The flow whose turn it is, in a class that has room.
    fn next_in_turn(&mut self, most: [usize; CLASSES], now: &Now<'_>) -> Option<FlowId> {
        (0..CLASSES).find_map(|class| {
            let (finish, id) = self.queue.turns[class].heads.first()?;
            self.throttles[class].advance(now);
            let limit = Load { requests: most[class] as u64, cost: self.throttles[class].limit() };
            self.counts[class].has_room(limit).then(|| {
                self.queue.turns[class].take(finish);
                id
            })
        })
    }

    /// A flow whose first request may begin although it is not its turn.
    fn next_before_turn(&mut self, most: [usize; CLASSES], now: Moment) -> Option<(FlowId, Grant)> {
        while let Some(id) = self.queue.unchecked.pop() {
            let Some(flow) = self.queue.flows.get(id) else { continue };
            let Some(first @ &Waiting { class, known, arrived, .. }) = flow.waiting.front() else { continue };
            let throttle = &self.throttles[class];
            let request = Candidate {
                cost: flow.cost_of(first).into(),
                flow: flow.running[class],
                parts: self.queue.parts(id, class),
                may_be_extra: arrived == now
                    && throttle.is_keeping_up()
                    && self.queue.is_only_small(id, class, known),
                was_underestimated: class == Class::Read && Some(arrived) <= flow.underestimated_until,
            };
            let limit = Load { requests: most[class] as u64, cost: throttle.limit() };
            if let Some(grant) = self.counts[class].grant(limit, request) {
                return Some((id, grant));
            }
        }
        None
    }

    fn permit(&mut self, flow: FlowId, request: &Waiting<W>, grant: Grant, now: Moment) -> Permit {
        let permit = Permit {
            flow,
            class: request.class,
            began_us: now.as_micros() as u64,
            known: request.known,
            charged: if grant == Grant::Extra { 0 } else { self.queue.flows[flow].cost_of(request) },
            stepped: 0,
            grant,
            is_long: false,
            has_waited: now >= request.arrived + FIRST_LOOK,
            is_alone: false,
        };
        self.count(&permit, u64::add_assign);
        permit
    }

    /// Lets a permit count with another cost and grant.
    fn charge(&mut self, permit: &mut Permit, cost: u32, grant: Grant) {
        self.count(permit, u64::sub_assign);
        (permit.charged, permit.grant) = (cost, grant);
        self.count(permit, u64::add_assign);
    }

    /// Adds a permit to the counts of its class and its flow, or subtracts it.
    #[inline]
    fn count(&mut self, permit: &Permit, change: impl Fn(&mut u64, u64)) {
        let Counts { all, extra, retried } = &mut self.counts[permit.class];
        for load in [all, &mut self.queue.flows[permit.flow].running[permit.class]] {
            change(&mut load.requests, 1);
            change(&mut load.cost, permit.charged.into());
        }
        match permit.grant {
            Grant::Regular => {}
            Grant::Extra => change(extra, 1),
            Grant::Retry => change(retried, permit.charged.into()),
        }
    }

    /// Checks the counts against the `permits` of the requests in progress.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check<'a>(&self, permits: impl Iterator<Item = &'a Permit>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let mut expected = [Counts::default(); CLASSES];
        for &Permit { class, charged, grant, .. } in permits {
            let counts = &mut expected[class];
            counts.all.requests += 1;
            counts.all.cost += u64::from(charged);
            counts.extra += u64::from(grant == Grant::Extra);
            counts.retried += if grant == Grant::Retry { charged.into() } else { 0 };
        }
        ensure(self.counts == expected, "each permit counts once")?;
        let count: u64 = expected.iter().map(|counts| counts.all.requests).sum();
        let requests: u32 = self.queue.flows.values().flat_map(|flow| flow.requests).sum();
        ensure(u64::from(requests) == count + self.queue.waiting as u64, "each request counts for its flow")?;
        let running: u64 =
            self.queue.flows.values().flat_map(|flow| flow.running).map(|it| it.requests).sum();
        ensure(running == count, "each permit counts for its flow")?;
        ensure(self.queue.lists_all_flows(), "a flow that waits has a turn")
    }
}

/// Whether a request whose turn has come is likely to end before its deadline. One that has not waited is always
/// tried, so that the node notices when the ring is quick again.
fn has_time<W>(request: &Waiting<W>, throttle: &Throttle, now: Moment) -> bool {
    let Limit::Deadline(deadline) = request.pending.limit else { return true };
    let ends = || now + throttle.expected_duration();
    let mut ends_in_time = now == request.arrived || ends() <= deadline;
    if planted(Mutant::BeginsTooLate) {
        ends_in_time = true;
    }
    now < request.refuse_at() && ends_in_time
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
