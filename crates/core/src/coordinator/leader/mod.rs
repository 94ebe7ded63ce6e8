//! The leader: work on several keys, which this node carries out by requests of its own for the single keys.
//!
//! Each piece of such work is a *lead*, and has a state machine, a [`Plan`]. The leader starts leads, makes the requests
//! that they ask for, and gives them the results. These requests pass the router like any other.
//!
//! | module | what it does |
//! | --- | --- |
//! | `attempt` | carries out a [transaction](crate::transaction) under locks |
//! | `snapshot` | carries out one that only reads, without locks |
//! | `draft` | judges a transaction, for both |
//! | `sweep` | finishes a transaction whose leader has died after its commit |
//! | `page` | keeps intents and decisions out of scans |
//! | `pools` | limits how many transactions run at once |
//! | `memory_wait` | waits until a node has the memory that an attempt has lacked |
//! | `drain` | waits for the requests that a transaction with large values has left running |
//!
//! An attempt that has lost a lock, or has found no memory on a node, has done nothing. So the transaction begins again
//! with a new attempt, until its deadline.

mod attempt;
mod draft;
mod drain;
mod memory_wait;
mod page;
mod plan;
mod pools;
mod snapshot;
mod sweep;

use super::context::{Context, Due, Event, Pending, Place, ReplyTo};
use super::{Cause, Excess, Failure, LeadId, Limit, Need, Now, Operation, Reply, Request, RequestId, Waiter};
use crate::record::Version;
use crate::record::intent::AttemptId;
use crate::request::question::TraceId;
use crate::request::quorum::{Consistency, all_meet};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Token;
use crate::transaction::{MAX_KEYS, Ran, STEP_TIMEOUT};
use attempt::Attempt;
use drain::Drain;
use memory_wait::MemoryWait;
use page::Page;
use plan::{FIRST_IN_FLIGHT, MOST_IN_FLIGHT, Next, Part, Plan, Times};
use pools::{Pools, Weight};
use slotmap::SlotMap;
use snapshot::Snapshot;
use std::sync::Arc;
use std::time::Duration;
use sweep::Sweep;

/// The longest time of a transaction under [backpressure](Limit::Backpressure). Until then, its timeout begins again
/// whenever one of its requests succeeds. Each of these has a timeout of its own.
const LONGEST: Duration = Duration::from_secs(60);

/// The most attempts of such a transaction, because each of them may make some progress.
const MOST_ATTEMPTS: u32 = 10;

/// The pause before the second attempt, and the longest one. It doubles with each further attempt.
const PAUSES: (Duration, Duration) = (Duration::from_millis(4), Duration::from_millis(250));

/// How many ids a node tries to find a decision whose owners are up, and that it coordinates itself to save two hops.
const IDS_TRIED: usize = 32;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Leader {
    leads: SlotMap<LeadId, Lead>,
    pools: Pools,
    /// What the ids of attempts are made of. It is counted up for each.
    seed: u128,
}

/// The leader's part of a request.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    tries: Option<Box<Tries>>,
}

/// What a transaction keeps from one attempt to the next.
#[derive(Debug)]
struct Tries {
    age: Version,
    /// Its attempts in its present pool.
    count: u32,
    is_oversized: bool,
}

/// What a request waits for in the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaderPlace {
    /// The ring's time.
    Time,
    /// The end of other transactions, because the node leads too many.
    Queue,
    /// The reply of its lead, which watches the deadline.
    Lead,
    /// This moment, for its next attempt.
    Backoff(Moment),
}

/// A request of a lead, as the router has ended it.
#[derive(Debug)]
pub(crate) struct EndedPart {
    pub(crate) number: usize,
    pub(crate) request: Arc<Request>,
    /// The node that had it last, or the one for which it was meant.
    pub(crate) from: NodeId,
    pub(crate) result: Result<Box<Reply>, Failure>,
    /// Whether it has failed only because it has waited, and has done nothing.
    pub(crate) has_only_waited: bool,
}

#[derive(Debug)]
struct Lead {
    plan: Box<dyn Plan>,
    /// The request that waits for its reply.
    request: Option<RequestId>,
    trace: Option<TraceId>,
    deadline: Moment,
    weight: Weight,
    /// See [`Leader::is_small`].
    is_small: bool,
    /// Whether it is in the queue of what is due.
    is_due: bool,
    /// What shows its requests that its plan has not ended. Each of them has one weak reference.
    alive: Arc<()>,
}

impl LeaderPlace {
    pub(crate) fn cause(self) -> Cause {
        match self {
            LeaderPlace::Time => Cause::Ring,
            LeaderPlace::Queue => Cause::Queue,
            LeaderPlace::Lead => Cause::Steps,
            // An attempt has lost a key.
            LeaderPlace::Backoff(_) => Cause::Key,
        }
    }

    /// Whether a request with this deadline has waited here for long enough.
    pub(crate) fn is_overdue(self, deadline: Moment, now: Moment) -> bool {
        match self {
            LeaderPlace::Time | LeaderPlace::Queue => now >= deadline,
            LeaderPlace::Lead => false,
            LeaderPlace::Backoff(until) => now >= until,
        }
    }

    /// Ends a request that is overdue, or lets it begin again.
    pub(crate) fn time_out<W>(self, id: RequestId, cx: &mut Context<W>) {
        match self {
            LeaderPlace::Time => cx.end(id, Err(Failure::Late)),
            LeaderPlace::Queue | LeaderPlace::Lead => cx.end(id, Err(Failure::Overloaded)),
            LeaderPlace::Backoff(_) => cx.emit(Event::Route(id)),
        }
    }
}

impl Leader {
    pub(crate) fn new(me: NodeId, secret: u64) -> Self {
        let seed = me.0 ^ (u128::from(secret) << 64);
        Leader { leads: SlotMap::with_key(), pools: Pools::default(), seed }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.leads.is_empty()
    }

    /// The request that waits for the reply of a lead.
    pub(crate) fn request_of(&self, id: LeadId) -> Option<RequestId> {
        self.leads.get(id)?.request
    }

    /// Whether a lead loses little if it begins again.
    pub(crate) fn is_small(&self, id: LeadId) -> bool {
        self.leads.get(id).is_some_and(|lead| lead.is_small)
    }

    /// Takes on a transaction, or begins it again.
    pub(crate) fn lead(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let pending = &mut cx.requests[id];
        let Operation::Transact(transaction) = &pending.request.operation else {
            unreachable!("only it has a leader")
        };
        if transaction.keys().len() > MAX_KEYS {
            return cx.end(id, Err(Failure::TooLarge(Excess::Keys)));
        }
        if !now.knows_time && !pending.has_asked_time {
            pending.place = Place::Leader(LeaderPlace::Time);
            return cx.out.need(Need::Time);
        }
        if matches!(pending.limit, Limit::Backpressure(_)) {
            pending.deadline = Moment::MAX;
        }
        pending.place = Place::Leader(LeaderPlace::Queue);
        let tries = pending.leader.tries.as_deref();
        let is_oversized = tries.is_some_and(|tries| tries.is_oversized);
        let weight = match is_oversized {
            true => Weight::OVERSIZED,
            false => Weight::of_transaction(transaction, pending.is_lone, &cx.memory),
        };
        self.pools.push(id, weight, pending.client_id(), tries.is_some_and(|tries| tries.count > 0));
    }

    /// Begins the next transaction that waits, if there is room for it. Returns whether there was one.
    pub(crate) fn begin_next(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) -> bool {
        let Some((id, weight)) = self.pools.pop(&cx.memory, now.moment) else { return false };
        let Some(Operation::Transact(transaction)) =
            cx.requests.get(id).map(|it| it.request.operation.clone())
        else {
            return true;
        };
        if cx.is_given_up(id) {
            cx.end(id, Err(Failure::Late));
            return true;
        }
        let pending = &mut cx.requests[id];
        let age = || Version { hlc: (now.clock)().tick(now.node_ms).unwrap_or_default(), node: cx.me.low() };
        let tries = pending
            .leader
            .tries
            .get_or_insert_with(|| Box::new(Tries { age: age(), count: 0, is_oversized: false }));
        if let Limit::Backpressure(timeout) = pending.limit {
            pending.since = if tries.count == 0 { now.moment } else { pending.since };
            pending.deadline = now.moment + timeout;
        }
        tries.count += 1;
        let (age, most) = (tries.age, pools::most_in_flight(&cx.memory));
        let plan: Box<dyn Plan> = match tries.count == 1 && pending.request.reads() {
            true => Box::new(Snapshot::start(transaction, most, now.time)),
            false => {
                Box::new(Attempt::start(self.choose_attempt_id(cx, now), age, transaction, most, now.moment))
            }
        };
        self.begin(id, plan, weight, cx);
        true
    }

    /// Takes on an [`Operation::Sweep`].
    pub(crate) fn sweep<W>(&mut self, id: RequestId, cx: &mut Context<W>) {
        let sweep = Sweep::start(cx.requests[id].request.key.clone(), cx.layout.segments);
        self.begin(id, Box::new(sweep), Weight::default(), cx);
    }

    /// Ends a scan with the page in this reply, once that has no intents, no decisions and no unconfirmed records.
    pub(crate) fn show_page<W>(
        &mut self,
        id: RequestId,
        mut reply: Box<Reply>,
        mut unconfirmed: Vec<usize>,
        cx: &mut Context<W>,
    ) {
        let pending = &cx.requests[id];
        let Operation::Scan(scan) = &pending.request.operation else { return cx.end(id, Ok(reply)) };
        // A sweep wants only the keys.
        if matches!(pending.reply_to, ReplyTo::Lead { .. }) {
            unconfirmed.clear();
        }
        let doubts = page::hide(&mut reply, scan, &unconfirmed);
        if doubts.is_empty() {
            return cx.end(id, Ok(reply));
        }
        let page = Page::start(*reply, doubts, !scan.stretch.keys_only);
        self.begin(id, Box::new(page), Weight::default(), cx);
    }

    /// Notes that a request of a lead is given to this node.
    pub(crate) fn sent(&mut self, id: LeadId, to: NodeId) {
        self.leads.get_mut(id).into_iter().for_each(|lead| lead.plan.sent(to));
    }

    /// Gives a lead the result of one of its requests.
    pub(crate) fn part_ended<W>(&mut self, id: LeadId, part: EndedPart, cx: &mut Context<W>, now: Moment) {
        let EndedPart { number, request, from, result, has_only_waited } = part;
        let Some(lead) = self.leads.get_mut(id) else { return };
        if let Ok(reply) = &result
            && number != attempt::KEEP
        {
            self.pools.observe(lead.weight, reply.value_bytes, now);
        }
        // A later step has to go to the node that holds its key.
        let may_repeat = has_only_waited && !request.continues();
        let is_extended = (result.is_ok() || may_repeat) && lead.extend_deadline(cx, now);
        if may_repeat && is_extended {
            return cx.ask(request, lead.reply_to(id, number), None, lead.deadline);
        }
        let result = result
            .map(|reply| *reply)
            .map_err(|why| if why == Failure::PutOff { Failure::KeyBusy } else { why });
        let is_silent = matches!(result, Err(Failure::CoordinatorSilent(_))) && cx.detector.is_silent(from);
        lead.plan.ended(Part { number, key: request.key.clone(), from, is_silent, result });
        lead.wake(id, cx);
    }

    /// Gives a lead the result of its program.
    pub(crate) fn ran<W>(&mut self, id: LeadId, ran: Ran, cx: &mut Context<W>) {
        if let Some(lead) = self.leads.get_mut(id) {
            lead.plan.ran(ran);
            lead.wake(id, cx);
        }
    }

    /// Ends the time of the transactions whose clients have gone. They abort, unless they have sent their commit.
    pub(crate) fn time_out_abandoned(&mut self, cx: &mut Context<impl Waiter>, now: Moment) {
        for (id, lead) in &mut self.leads {
            let Some(request) = lead.request else { continue };
            let pending = &mut cx.requests[request];
            if pending.is_waiter_gone() {
                // Under backpressure, each answer would extend the deadline again.
                pending.limit = Limit::Deadline(now);
                pending.deadline = now;
                lead.deadline = now;
                lead.wake(id, cx);
            }
        }
    }

    pub(crate) fn tick<W>(&mut self, cx: &mut Context<W>) {
        self.leads.iter_mut().for_each(|(id, lead)| lead.wake(id, cx));
    }

    /// Lets a lead advance, and carries out what it asks for.
    pub(crate) fn advance<W>(&mut self, id: LeadId, cx: &mut Context<W>, now: &Now<'_>) {
        let Some(lead) = self.leads.get_mut(id) else { return };
        let (mut all, mut has_ended, mut waits) = (Vec::new(), false, None);
        lead.is_due = false;
        let bytes = lead.plan.bytes();
        cx.led_bytes = cx.led_bytes + bytes - cx.bytes_by_lead.insert(id, bytes).unwrap_or(0);
        if !self.pools.grow(&mut lead.weight, bytes, &cx.memory) && lead.plan.cancel(&mut all) {
            lead.request.take().into_iter().for_each(|id| queue_as_oversized(id, cx));
        } else {
            lead.plan.advance(
                Times {
                    now: now.moment,
                    ring: now.time,
                    deadline: lead.deadline,
                    round_trip: now.round_trip(),
                },
                &mut all,
            );
        }
        for next in all {
            match next {
                Next::Ask { number, request, to, deadline } => {
                    cx.ask(Request { trace: lead.trace, ..request }, lead.reply_to(id, number), to, deadline);
                }
                Next::Tell(to, request) => {
                    cx.ask(request, ReplyTo::Nobody, Some(to), now.moment + STEP_TIMEOUT)
                }
                Next::Run(program) => cx.out.programs.push((id, program)),
                Next::Wrote(written) => cx.emit(Event::Wrote(written)),
                Next::Reply { result, expired_at_ms } => {
                    if let Some(id) = lead.request.take() {
                        let result =
                            result.map(Box::new).map_err(|why| blame(&cx.requests[id], why, now.moment));
                        cx.emit(Event::Ended { id, result, expired_at_ms });
                    }
                }
                Next::Again(why) => {
                    if let Some(id) = lead.request.take() {
                        back_off(id, why, cx, now.moment);
                    }
                }
                Next::AwaitMemory(node, abort) => match lead.request.take() {
                    Some(id) => waits = Some((id, node, abort)),
                    None => cx.ask(abort, ReplyTo::Nobody, Some(node), now.moment + STEP_TIMEOUT),
                },
                Next::End => has_ended = true,
            }
        }
        if has_ended {
            self.end(id, cx, now.moment);
        }
        if let Some((id, node, abort)) = waits {
            self.await_memory(id, node, abort, cx, now.moment);
        }
    }

    /// Lets a transaction wait for the memory of a node. After half of its remaining time it tries again anyway,
    /// because that node may expect it to need more than it does.
    fn await_memory<W>(
        &mut self,
        id: RequestId,
        node: NodeId,
        abort: Request,
        cx: &mut Context<W>,
        now: Moment,
    ) {
        let pending = &mut cx.requests[id];
        // The limit on attempts and their pauses are for conflicts.
        pending.leader.tries.iter_mut().for_each(|tries| tries.count = 1);
        let end = match pending.limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Backpressure(_) => pending.since + LONGEST,
        };
        let time = end.saturating_sub(now) / 2;
        if time < PAUSES.1 {
            cx.ask(abort, ReplyTo::Nobody, Some(node), now + STEP_TIMEOUT);
            return cx.end(id, Err(Failure::TooLarge(Excess::Held)));
        }
        self.begin(id, Box::new(MemoryWait::start(node, abort, now, time)), Weight::default(), cx);
    }

    /// Removes a lead whose plan has ended, or lets it [drain] first.
    fn end<W>(&mut self, id: LeadId, cx: &mut Context<W>, now: Moment) {
        let lead = &mut self.leads[id];
        let (bytes, running) = (cx.bytes_by_lead.remove(id).unwrap_or(0), Arc::weak_count(&lead.alive));
        cx.led_bytes -= bytes;
        if running == 0 || cx.memory.are_few(bytes) {
            self.pools.release(lead.weight);
            self.leads.remove(id);
        } else {
            self.pools.release_bytes(&mut lead.weight);
            (lead.plan, lead.alive) = (Box::new(Drain::start(running, now)), Arc::new(()));
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        ensure(self.pools.count(self.leads.values().map(|lead| lead.weight)), "the pools count the leads")?;
        let bytes: usize = self.leads.keys().filter_map(|id| cx.bytes_by_lead.get(id)).sum();
        ensure(cx.led_bytes == bytes, "the bytes of the leads are counted")
    }

    fn begin<W>(&mut self, id: RequestId, plan: Box<dyn Plan>, weight: Weight, cx: &mut Context<W>) {
        let pending = &mut cx.requests[id];
        pending.place = Place::Leader(LeaderPlace::Lead);
        self.pools.take(weight);
        let is_small = pending.request.keys().nth(FIRST_IN_FLIGHT).is_none();
        let (trace, deadline, alive) = (pending.request.trace, pending.deadline, Arc::new(()));
        let lead = Lead { plan, request: Some(id), trace, deadline, weight, is_small, is_due: true, alive };
        cx.due.push_back(Due::Lead(self.leads.insert(lead)));
    }

    /// See [`IDS_TRIED`].
    fn choose_attempt_id<W>(&mut self, cx: &Context<W>, now: &Now<'_>) -> AttemptId {
        let (liveness, mut elsewhere) = (cx.detector.liveness(now), None);
        for _ in 0..IDS_TRIED {
            let id = self.new_attempt_id();
            let segment = cx.layout.segment(&id.decision());
            if all_meet(&cx.layout.owner_sets(segment), Consistency::Quorum, |id| {
                liveness(id) == Liveness::Up
            }) {
                if cx.candidates(Token::of(&id.decision()), now).first() == Some(&cx.me) {
                    return id;
                }
                elsewhere = Some(id);
            }
        }
        elsewhere.unwrap_or_else(|| self.new_attempt_id())
    }

    /// The hash keeps the secret out of the keys of decisions.
    fn new_attempt_id(&mut self) -> AttemptId {
        self.seed = self.seed.wrapping_add(1);
        AttemptId(Token::of(&self.seed.to_be_bytes()).0)
    }
}

impl Lead {
    fn reply_to<W>(&self, lead: LeadId, number: usize) -> ReplyTo<W> {
        ReplyTo::Lead { lead, number, alive: Arc::downgrade(&self.alive) }
    }

    /// Lets the lead advance later in this step.
    fn wake<W>(&mut self, id: LeadId, cx: &mut Context<W>) {
        if !std::mem::replace(&mut self.is_due, true) {
            cx.due.push_back(Due::Lead(id));
        }
    }

    /// Begins the timeout again, if the lead's request is under backpressure. Returns whether it did.
    fn extend_deadline<W>(&mut self, cx: &mut Context<W>, now: Moment) -> bool {
        let Some(pending) = self.request.map(|id| &mut cx.requests[id]) else { return false };
        let Limit::Backpressure(timeout) = pending.limit else { return false };
        let may_extend = now < pending.since + LONGEST;
        if may_extend {
            (self.deadline, pending.deadline) = (now + timeout, now + timeout);
        }
        may_extend
    }
}

/// Begins a transaction again when no other one is oversized.
fn queue_as_oversized<W>(id: RequestId, cx: &mut Context<W>) {
    if let Some(tries) = &mut cx.requests[id].leader.tries {
        (tries.count, tries.is_oversized) = (0, true);
    }
    cx.emit(Event::Route(id));
}

/// Begins a transaction again after a pause, or ends it with this failure if its time is almost over.
fn back_off<W>(id: RequestId, why: Failure, cx: &mut Context<W>, now: Moment) {
    let pending = &mut cx.requests[id];
    let count = pending.leader.tries.as_ref().map_or(1, |tries| tries.count);
    let pause = (PAUSES.0 * (1 << (count.min(8) - 1))).min(PAUSES.1);
    let has_time = match pending.limit {
        Limit::Deadline(_) => now + 2 * pause < pending.deadline,
        Limit::Backpressure(_) => count < MOST_ATTEMPTS && now < pending.since + LONGEST,
    };
    if has_time {
        pending.place = Place::Leader(LeaderPlace::Backoff(now + pause));
    } else {
        let why = blame(pending, why, now);
        cx.end(id, Err(why));
    }
}

/// Why a lead has failed. If a large transaction runs out of time, the key at which that happens is not to blame.
fn blame<W>(Pending { request, since, deadline, .. }: &Pending<W>, why: Failure, now: Moment) -> Failure {
    let is_late = now >= *deadline - deadline.saturating_sub(*since) / 10;
    match (request.keys().count(), why) {
        (keys, Failure::Undone(..) | Failure::KeyBusy) if keys > MOST_IN_FLIGHT && is_late => {
            Failure::TooSlow(keys)
        }
        (_, why) => why,
    }
}
