//! The orchestrator: work on several keys, which this node carries out by requests of its own for the single keys.
//!
//! Each piece of such work is a *workflow*, and has a state machine, a [`Plan`]. The orchestrator starts workflows,
//! makes the requests that they ask for, and gives them the results. These requests pass the router like any other.
//!
//! | module | what it does |
//! | --- | --- |
//! | `workflow` | keeps the deadlines of the requests that wait for a plan |
//! | `attempt` | carries out a batch of [transactions](crate::transaction) under locks |
//! | `snapshot` | carries out one that only reads, without locks |
//! | `members`, `found` | have the keys of a batch, and their records |
//! | `draft`, `items` | judge a batch, and each of its members |
//! | `sweep` | finishes a transaction whose orchestrator has died after its commit |
//! | `page` | keeps intents and decisions out of scans |
//! | `pools` | limits how many transactions run at once |
//! | `memory_wait` | waits until a node has the memory that an attempt has lacked |
//! | `drain` | waits for the requests that a transaction with large values has left running |
//!
//! An attempt that has lost a lock, or has found no memory on a node, has done nothing. So its batch begins again
//! with a new attempt. Each member stays in it until its own deadline.

mod attempt;
mod draft;
mod drain;
mod found;
mod items;
mod members;
mod memory_wait;
mod page;
mod plan;
mod pools;
mod snapshot;
mod sweep;
mod workflow;

pub use draft::Draft;

use super::context::{Context, Due, Event, Pending, Place, PutOff, ReplyTo};
use super::{
    Cause, Excess, Failure, Limit, Need, Now, Operation, Reply, Request, RequestId, Waiter, WorkflowId,
};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::{Stamp, at_ms};
use crate::record::intent::AttemptId;
use crate::request::quorum::{Consistency, all_meet};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Token;
use crate::transaction::{MAX_KEYS, STEP_TIMEOUT, Transaction};
use attempt::Attempt;
use drain::Drain;
use members::Member;
use memory_wait::MemoryWait;
use page::Page;
use plan::{Exit, FIRST_IN_FLIGHT, Next, Part, Plan, Times};
use pools::{Pools, Weight};
use slotmap::SlotMap;
use smallvec::SmallVec;
use snapshot::Snapshot;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use sweep::Sweep;
use workflow::{Workflow, blame, without_other_keys};

/// The longest time of a transaction under [backpressure](Limit::Backpressure). Until then, its timeout begins again
/// whenever one of its requests succeeds. Each of these has a timeout of its own.
const LONGEST: Duration = Duration::from_secs(60);

/// The most attempts of such a transaction, because each of them may make some progress.
const MOST_ATTEMPTS: u32 = 10;

/// The pause before the second attempt, and the longest one. It doubles with each further attempt.
const PAUSES: (Duration, Duration) = (Duration::from_millis(4), Duration::from_millis(250));

/// A transaction moves aside when its program has run for this long. The programs of a shared batch end much sooner.
const ASIDE_AFTER: Duration = Duration::from_millis(250);

/// How many ids a node tries to find a decision whose owners are up, and that it leads itself. That saves two hops,
/// and no other node's death can hide the outcome. A larger ring needs the second number for each member.
const IDS_TRIED: (usize, usize) = (32, 6);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Orchestrator {
    workflows: SlotMap<WorkflowId, Workflow>,
    pools: Pools,
    /// The batches that enter their pools at a later moment.
    delayed: Vec<(Moment, Batch)>,
    /// The stamp in the age of its youngest transaction.
    last_age: Stamp,
    /// What the ids of attempts are made of. It is counted up for each.
    seed: u128,
}

/// The requests that share a workflow. Only transactions that write can be more than one.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) members: SmallVec<RequestId, 1>,
    /// A key of all of them whose lock may take long. They take no other one until they have it.
    pub(crate) slow_key: Option<Token>,
    /// Whether they come from the router's queues, and so can return there.
    pub(crate) has_queued: bool,
}

/// The orchestrator's part of a request.
#[derive(Debug, Default)]
pub(crate) struct OrchestratorState {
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

/// What a request waits for in the orchestrator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OrchestratorPlace {
    /// The ring's time.
    Time,
    /// The end of other transactions, because the node orchestrates too many.
    Queue,
    /// The reply of its workflow, which watches the deadline.
    Workflow,
    /// The end of the pause before its next attempt.
    Backoff,
}

/// A request of a workflow, as the router has ended it.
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

impl Batch {
    pub(crate) fn of(id: RequestId) -> Self {
        Batch { members: [id].into(), ..Batch::default() }
    }
}

impl OrchestratorPlace {
    pub(crate) fn cause(self) -> Cause {
        match self {
            OrchestratorPlace::Time => Cause::Ring,
            OrchestratorPlace::Queue => Cause::Queue,
            OrchestratorPlace::Workflow => Cause::Steps,
            // An attempt has lost a key.
            OrchestratorPlace::Backoff => Cause::Key,
        }
    }

    /// Whether a request with this deadline has waited here for long enough.
    pub(crate) fn is_overdue(self, deadline: Moment, now: Moment) -> bool {
        match self {
            OrchestratorPlace::Time | OrchestratorPlace::Queue => now >= deadline,
            OrchestratorPlace::Workflow | OrchestratorPlace::Backoff => false,
        }
    }

    /// Ends a request that is overdue.
    pub(crate) fn time_out<W>(self, id: RequestId, cx: &mut Context<W>) {
        cx.end(id, Err(if self == OrchestratorPlace::Time { Failure::Late } else { Failure::Overloaded }));
    }
}

impl<W> Pending<W> {
    fn transaction(&self) -> &Arc<Transaction> {
        let Operation::Transact(transaction) = &self.request.operation else {
            unreachable!("only it has a batch")
        };
        transaction
    }

    fn attempts(&self) -> u32 {
        self.orchestrator.tries.as_ref().map_or(0, |tries| tries.count)
    }
}

impl Orchestrator {
    pub(crate) fn new(me: NodeId, secret: u64) -> Self {
        Orchestrator {
            workflows: SlotMap::with_key(),
            pools: Pools::default(),
            delayed: Vec::new(),
            last_age: 0,
            seed: me.0 ^ (u128::from(secret) << 64),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.workflows.is_empty()
    }

    /// The requests that wait for the reply of a workflow.
    pub(crate) fn requests_of(&self, id: WorkflowId) -> &[RequestId] {
        self.workflows.get(id).map_or(&[], |workflow| &workflow.batch.members)
    }

    /// Whether a workflow loses little if it begins again.
    pub(crate) fn is_small(&self, id: WorkflowId) -> bool {
        self.workflows.get(id).is_some_and(|workflow| workflow.is_small)
    }

    /// The most keys of one attempt.
    pub(crate) fn most_keys(&self) -> usize {
        self.workflows.values().map(|workflow| workflow.plan.keys()).max().unwrap_or(0)
    }

    /// Whether a transaction can begin now. If not, it ends, or waits for the ring's time and is routed again.
    pub(crate) fn accepts<W>(&self, id: RequestId, cx: &mut Context<W>, now: &Now<'_>) -> bool {
        let pending = &mut cx.requests[id];
        if pending.transaction().keys().len() > MAX_KEYS {
            cx.end(id, Err(Failure::TooLarge(Excess::Keys)));
            return false;
        }
        if !now.knows_time && !pending.has_asked_time {
            pending.place = Place::Orchestrator(OrchestratorPlace::Time);
            cx.out.need(Need::Time);
            return false;
        }
        true
    }

    /// Takes on a batch of transactions that it has [accepted](Orchestrator::accepts), or begins that again.
    pub(crate) fn enqueue(&mut self, batch: Batch, cx: &mut Context<impl Waiter>) {
        for id in &batch.members {
            let pending = &mut cx.requests[*id];
            if matches!(pending.limit, Limit::Backpressure(_)) {
                pending.deadline = Moment::MAX;
            }
            pending.place = Place::Orchestrator(OrchestratorPlace::Queue);
        }
        let first = &cx.requests[batch.members[0]];
        let weight = if batch.members.len() > 1 {
            Weight::of_shared(
                batch.members.iter().map(|id| cx.requests[*id].transaction().keys().len()).sum(),
            )
        } else if first.orchestrator.tries.as_ref().is_some_and(|tries| tries.is_oversized) {
            Weight::OVERSIZED
        } else {
            Weight::of_transaction(first.transaction(), first.is_lone, &cx.memory)
        };
        self.pools.push(batch, weight, first.client_id(), first.attempts() > 0);
    }

    /// The same at a later moment.
    pub(crate) fn enqueue_later<W>(&mut self, batch: Batch, at: Moment, cx: &mut Context<W>) {
        for id in &batch.members {
            cx.requests[*id].place = Place::Orchestrator(OrchestratorPlace::Backoff);
        }
        self.delayed.push((at, batch));
    }

    /// Begins the next batch that waits, if there is room for it. Returns whether there was one.
    pub(crate) fn begin_next(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) -> bool {
        let Some((mut batch, weight)) = self.pools.pop(&cx.memory, now.moment) else { return false };
        batch.members.retain(|id| begin_attempt(*id, &mut self.last_age, cx, now));
        sort_fairly(&mut batch, cx);
        let ages =
            batch.members.iter().filter_map(|id| Some(cx.requests[*id].orchestrator.tries.as_ref()?.age));
        let Some(age) = ages.min() else { return true };
        let first = &cx.requests[batch.members[0]];
        let plan: Box<dyn Plan> = if first.attempts() == 1 && first.request.reads() {
            let member = self.member(batch.members[0], cx);
            Box::new(Snapshot::start(member, pools::most_in_flight(&cx.memory), now.time))
        } else {
            let members = batch.members.iter().map(|id| self.member(*id, cx)).collect();
            Box::new(Attempt::start(self.choose_attempt_id(cx, now), age, members, &batch, now.moment))
        };
        self.begin(batch, plan, weight, cx);
        true
    }

    /// Takes on an [`Operation::Sweep`].
    pub(crate) fn sweep<W>(&mut self, id: RequestId, cx: &mut Context<W>) {
        let sweep = Sweep::start(cx.requests[id].request.key.clone(), cx.layout.segments);
        self.begin(Batch::of(id), Box::new(sweep), Weight::default(), cx);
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
        if matches!(pending.reply_to, ReplyTo::Workflow { .. }) {
            unconfirmed.clear();
        }
        let doubts = page::hide(&mut reply, scan, &unconfirmed);
        if doubts.is_empty() {
            return cx.end(id, Ok(reply));
        }
        let page = Page::start(*reply, doubts, !scan.stretch.keys_only);
        self.begin(Batch::of(id), Box::new(page), Weight::default(), cx);
    }

    /// Notes that a request of a workflow is given to this node.
    pub(crate) fn sent(&mut self, id: WorkflowId, to: NodeId) {
        self.workflows.get_mut(id).into_iter().for_each(|workflow| workflow.plan.sent(to));
    }

    /// Gives a workflow the result of one of its requests.
    pub(crate) fn part_ended<W>(
        &mut self,
        id: WorkflowId,
        part: EndedPart,
        cx: &mut Context<W>,
        now: Moment,
    ) {
        let EndedPart { number, request, from, result, has_only_waited } = part;
        let Some(workflow) = self.workflows.get_mut(id) else { return };
        if let Ok(reply) = &result
            && number != attempt::KEEP
        {
            self.pools.observe(workflow.weight, reply.value_bytes, now);
        }
        // A later step has to go to the node that holds its key.
        let may_repeat = has_only_waited && !request.continues();
        let is_extended = (result.is_ok() || may_repeat) && workflow.extend_deadlines(cx, now);
        if may_repeat && is_extended {
            return cx.ask(request, workflow.reply_to(id, number), None, workflow.deadline);
        }
        let result = result
            .map(|reply| *reply)
            .map_err(|why| if why == Failure::PutOff { Failure::KeyBusy } else { why });
        let is_silent = matches!(result, Err(Failure::CoordinatorSilent(_))) && cx.detector.is_silent(from);
        let is_lock = request.lock().is_some();
        workflow.plan.ended(Part { number, key: request.key.clone(), is_lock, from, is_silent, result });
        workflow.wake(id, cx);
    }

    /// Gives a workflow the draft whose programs have run.
    pub(crate) fn ran(&mut self, id: WorkflowId, mut draft: Box<Draft>, cx: &mut Context<impl Waiter>) {
        let Some(workflow) = self.workflows.get_mut(id) else { return };
        draft.check_missed(|id, extended| {
            let Some(Pending { reply_to: ReplyTo::Waiter(waiter), request, .. }) =
                cx.requests.get(id).map(Box::as_ref)
            else {
                return Ok(());
            };
            if planted(Mutant::FurtherKeysUnchecked) {
                return Ok(());
            }
            waiter.check(&with_transaction(request, extended.clone()))
        });
        workflow.aside_at = None;
        workflow.plan.ran(draft);
        workflow.wake(id, cx);
    }

    /// Ends the time of the transactions whose clients have gone. They abort, unless they have sent their commit.
    pub(crate) fn time_out_abandoned(&mut self, cx: &mut Context<impl Waiter>, now: Moment) {
        for (id, workflow) in &mut self.workflows {
            for member in workflow.batch.members.clone() {
                let pending = &mut cx.requests[member];
                if pending.is_waiter_gone() {
                    // Under backpressure, each answer would extend the deadline again.
                    pending.limit = Limit::Deadline(now);
                    pending.deadline = now;
                    workflow.extended_at = None;
                    workflow.plan.interrupt();
                    workflow.wake(id, cx);
                }
            }
        }
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<impl Waiter>, now: Moment) {
        self.workflows.iter_mut().for_each(|(id, workflow)| workflow.wake(id, cx));
        for (_, batch) in self.delayed.extract_if(.., |(at, _)| now >= *at).collect::<Vec<_>>() {
            self.enqueue(batch, cx);
        }
    }

    /// Lets a workflow advance, and carries out what it asks for.
    pub(crate) fn advance(&mut self, id: WorkflowId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Some(workflow) = self.workflows.get_mut(id) else { return };
        let mut all = Vec::new();
        workflow.is_due = false;
        workflow.watch_deadlines(cx, now.moment);
        if workflow.aside_at.is_some_and(|at| now.moment >= at)
            && !planted(Mutant::LongProgramKeepsRoom)
            && let [only] = workflow.batch.members[..]
            && self.pools.move_aside(&mut workflow.weight, cx.requests[only].client_id(), &cx.memory)
        {
            cx.emit(Event::MovedAside(only));
        }
        let bytes = workflow.plan.bytes();
        cx.workflow_bytes = cx.workflow_bytes + bytes - cx.bytes_by_workflow.insert(id, bytes).unwrap_or(0);
        if workflow.aside_at.is_none() {
            self.pools.widen(&mut workflow.weight, workflow.plan.keys(), &cx.memory);
        }
        let is_cancelled =
            !self.pools.grow(&mut workflow.weight, bytes, &cx.memory) && workflow.plan.cancel(&mut all);
        if !is_cancelled {
            let times = Times {
                now: now.moment,
                ring: now.time,
                deadline: workflow.deadline,
                grace: cx.grace.at(now.moment),
                max_in_flight: workflow.weight.max_in_flight(&cx.memory),
                round_trip: now.round_trip(),
            };
            workflow.plan.advance(times, &mut all);
        }
        let mut has_ended = false;
        for next in all {
            has_ended |= matches!(next, Next::End);
            self.carry_out(id, next, cx, now.moment);
        }
        if is_cancelled {
            self.queue_without_room(id, cx, now.moment);
        }
        if has_ended {
            self.end(id, cx, now.moment);
        }
    }

    fn carry_out<W>(&mut self, id: WorkflowId, next: Next, cx: &mut Context<W>, now: Moment) {
        let workflow = &mut self.workflows[id];
        match next {
            Next::Ask { number, request, to, deadline } => {
                cx.ask(
                    Request { trace: workflow.trace, ..request },
                    workflow.reply_to(id, number),
                    to,
                    deadline,
                );
            }
            Next::Tell(to, request) => cx.ask(request, ReplyTo::Nobody, Some(to), now + STEP_TIMEOUT),
            Next::Run(draft) => {
                workflow.aside_at = Some(now + ASIDE_AFTER);
                cx.out.drafts.push((id, draft));
            }
            Next::Wrote(written) => cx.emit(Event::Wrote(written)),
            Next::Reply(result) => {
                let members = workflow.batch.members.clone();
                let count = members.len();
                for (member, result) in members.into_iter().zip(std::iter::repeat_n(result, count)) {
                    workflow.leave(member, Exit::Result { result, expired_at_ms: None }, cx, now);
                }
            }
            Next::Leave(member, exit) => workflow.leave(member, exit, cx, now),
            // The node has to know all keys that a request may have changed when that ends.
            Next::Extended(member, transaction) => {
                if let Some(pending) = cx.requests.get_mut(member) {
                    pending.request = Arc::new(with_transaction(&pending.request, transaction));
                }
            }
            Next::Again(why) => {
                let batch = take_unlocked(workflow, cx);
                self.back_off(batch, &why, cx, now);
            }
            Next::AwaitMemory(node, abort) => match take_unlocked(workflow, cx).members.first() {
                Some(member) => self.await_memory(*member, node, abort, cx, now),
                None => cx.ask(abort, ReplyTo::Nobody, Some(node), now + STEP_TIMEOUT),
            },
            Next::End => {}
        }
    }

    /// The values of a workflow don't fit into the budget. A single transaction begins again when no other one is
    /// oversized. Several first try without each other.
    fn queue_without_room(&mut self, id: WorkflowId, cx: &mut Context<impl Waiter>, now: Moment) {
        let workflow = &mut self.workflows[id];
        if let [only] = workflow.batch.members[..] {
            if let Some(tries) = &mut cx.requests[only].orchestrator.tries {
                (tries.count, tries.is_oversized) = (0, true);
            }
            let batch = take_unlocked(workflow, cx);
            return self.enqueue(batch, cx);
        }
        for member in workflow.batch.members.clone() {
            workflow.leave(member, Exit::PutOff(PutOff::Alone), cx, now);
        }
    }

    /// Begins a batch again after a pause. Members whose time is almost over end with this failure instead.
    fn back_off<W>(&mut self, mut batch: Batch, why: &Failure, cx: &mut Context<W>, now: Moment) {
        batch.members.retain(|id| {
            let pending = &cx.requests[*id];
            let has_time = has_time_for_attempt(pending, now);
            if !has_time {
                cx.end(*id, Err(blame(pending, without_other_keys(pending, why), now)));
            }
            has_time
        });
        if let Some(pause) = batch.members.iter().map(|id| pause_before_attempt(&cx.requests[*id])).min() {
            self.enqueue_later(batch, now + pause, cx);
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
        pending.orchestrator.tries.iter_mut().for_each(|tries| tries.count = 1);
        let end = match pending.limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Backpressure(_) => pending.since + LONGEST,
        };
        let time = end.saturating_sub(now) / 2;
        if time < PAUSES.1 {
            cx.ask(abort, ReplyTo::Nobody, Some(node), now + STEP_TIMEOUT);
            return cx.end(id, Err(Failure::TooLarge(Excess::Held)));
        }
        self.begin(Batch::of(id), Box::new(MemoryWait::start(node, abort, now, time)), Weight::default(), cx);
    }

    /// Removes a workflow whose plan has ended, or lets it [drain] first.
    fn end<W>(&mut self, id: WorkflowId, cx: &mut Context<W>, now: Moment) {
        let workflow = &mut self.workflows[id];
        let (bytes, running) =
            (cx.bytes_by_workflow.remove(id).unwrap_or(0), Arc::weak_count(&workflow.alive));
        cx.workflow_bytes -= bytes;
        if running == 0 || cx.memory.are_few(bytes) {
            self.pools.release(workflow.weight);
            self.workflows.remove(id);
        } else {
            self.pools.release_bytes(&mut workflow.weight);
            (workflow.plan, workflow.alive) = (Box::new(Drain::start(running, now)), Arc::new(()));
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        ensure(
            self.pools.count(self.workflows.values().map(|workflow| workflow.weight)),
            "the pools count the workflows",
        )?;
        let bytes: usize = self.workflows.keys().filter_map(|id| cx.bytes_by_workflow.get(id)).sum();
        ensure(cx.workflow_bytes == bytes, "the bytes of the workflows are counted")
    }

    fn begin<W>(&mut self, batch: Batch, plan: Box<dyn Plan>, weight: Weight, cx: &mut Context<W>) {
        for id in &batch.members {
            cx.requests[*id].place = Place::Orchestrator(OrchestratorPlace::Workflow);
        }
        self.pools.take(weight);
        let mut members = batch.members.iter().map(|id| &cx.requests[*id]);
        let workflow = Workflow {
            plan,
            aside_at: None,
            trace: members.clone().find_map(|pending| pending.request.trace),
            deadline: Moment::ZERO,
            extended_at: None,
            weight,
            is_small: members.all(|pending| pending.request.keys().nth(FIRST_IN_FLIGHT).is_none()),
            is_due: true,
            alive: Arc::new(()),
            batch,
        };
        cx.due.push_back(Due::Workflow(self.workflows.insert(workflow)));
    }

    fn member<W>(&mut self, id: RequestId, cx: &Context<W>) -> Member {
        let pending = &cx.requests[id];
        let transaction = pending.transaction().clone();
        let seed = if transaction.program().is_some() { self.new_attempt_id().0 as u64 } else { 0 };
        Member { id, transaction, sequence: pending.sequence(), seed, numbers: Vec::new() }
    }

    /// See [`IDS_TRIED`].
    fn choose_attempt_id<W>(&mut self, cx: &Context<W>, now: &Now<'_>) -> AttemptId {
        let (liveness, mut elsewhere) = (cx.detector.liveness(now), None);
        for _ in 0..IDS_TRIED.0.max(IDS_TRIED.1 * cx.layout.members.len()) {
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

/// Counts an attempt for a transaction whose batch leaves its pool. Returns `false` if the transaction has ended.
fn begin_attempt(id: RequestId, last_age: &mut Stamp, cx: &mut Context<impl Waiter>, now: &Now<'_>) -> bool {
    if cx
        .requests
        .get(id)
        .is_none_or(|pending| pending.place != Place::Orchestrator(OrchestratorPlace::Queue))
    {
        return false;
    }
    if cx.is_given_up(id) {
        cx.end(id, Err(Failure::Late));
        return false;
    }
    let pending = &mut cx.requests[id];
    let mut age = || {
        *last_age = at_ms(now.time.clock_ms()).max(*last_age + 1);
        Version { hlc: *last_age, node: cx.me.low() }
    };
    let tries = pending
        .orchestrator
        .tries
        .get_or_insert_with(|| Box::new(Tries { age: age(), count: 0, is_oversized: false }));
    if let Limit::Backpressure(timeout) = pending.limit {
        pending.since = if tries.count == 0 { now.moment } else { pending.since };
        pending.deadline = now.moment + timeout;
    }
    tries.count += 1;
    true
}

/// Puts the first members of all clients first, then the second ones, and among these the oldest. There may be time for
/// only some programs, and only the first may be slow. The members of one client keep their order.
fn sort_fairly(batch: &mut Batch, cx: &Context<impl Waiter>) {
    let mut counts = BTreeMap::<u64, usize>::new();
    batch.members.sort_by_cached_key(|id| {
        let pending = &cx.requests[*id];
        let count = counts.entry(pending.client_id()).or_default();
        *count += 1;
        (*count, pending.orchestrator.tries.as_ref().map(|tries| tries.age))
    });
}

/// Takes the requests of a workflow that has given up its locks.
fn take_unlocked<W>(workflow: &mut Workflow, cx: &mut Context<W>) -> Batch {
    for id in &workflow.batch.members {
        cx.emit(Event::Unlocked(*id));
    }
    std::mem::take(&mut workflow.batch)
}

fn with_transaction(request: &Request, transaction: Arc<Transaction>) -> Request {
    Request { operation: Operation::Transact(transaction), ..request.clone() }
}

fn pause_before_attempt<W>(pending: &Pending<W>) -> Duration {
    (PAUSES.0 * (1 << (pending.attempts().clamp(1, 8) - 1))).min(PAUSES.1)
}

/// Whether a transaction whose attempt has failed gets another one.
fn has_time_for_attempt<W>(pending: &Pending<W>, now: Moment) -> bool {
    match pending.limit {
        Limit::Deadline(_) => now + 2 * pause_before_attempt(pending) < pending.deadline,
        Limit::Backpressure(_) => pending.attempts() < MOST_ATTEMPTS && now < pending.since + LONGEST,
    }
}
