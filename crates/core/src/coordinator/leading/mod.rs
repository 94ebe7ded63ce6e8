//! Leading: work on several keys, which this node carries out by requests of its own for the single keys.
//!
//! Each *lead* is a state machine, a [`Plan`]. This module starts leads, routes their requests, and gives them the
//! results.
//!
//! | module | what it does |
//! | --- | --- |
//! | `attempt` | carries out a [transaction](crate::transaction) under locks |
//! | `snapshot` | carries out one that only reads, without locks |
//! | `draft` | judges a transaction, for both |
//! | `sweep` | finishes a transaction whose leader has died after its commit |
//! | `page` | keeps intents and decisions out of scans |
//!
//! An attempt that has lost a lock has done nothing. So the transaction begins again with a new attempt, until its
//! deadline.

mod attempt;
mod draft;
mod page;
mod snapshot;
mod sweep;

use super::holds::STEP_TIMEOUT;
use super::{
    Asker, Coordinator, Due, Excess, Failure, LeadId, Limit, Need, Now, Operation, Pending, Place, Reply,
    Request, RequestId, Waiter,
};
use crate::record::Version;
use crate::record::intent::AttemptId;
use crate::record::wall::Time;
use crate::request::question::TraceId;
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Token;
use crate::transaction::{MAX_KEYS, Program, Ran, Transaction};
use attempt::Attempt;
use bytes::Bytes;
use page::Page;
use slotmap::SlotMap;
use snapshot::Snapshot;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::time::Duration;
use sweep::Sweep;

/// The most requests of one lead that run at the same time.
const WINDOW: usize = 512;

/// The most requests of all transactions that a node leads. Several nodes may send theirs to one coordinator.
const MOST: usize = super::admission::MOST / 4;

/// A [patient](Limit::Patient) transaction gets its timeout once more for so many keys, and for so many bytes.
const PER_TIMEOUT: (usize, usize) = (2048, 4 << 20);

/// The pause before the second attempt. It doubles with each further one, up to [`MAX_PAUSE`].
const PAUSE: Duration = Duration::from_millis(4);

/// See [`PAUSE`].
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// How many ids a node tries to find a decision that it coordinates itself, which saves two hops.
const IDS_TRIED: usize = 32;

/// The state machine of a lead.
trait Plan: Debug + Send {
    /// Does what has become possible. `time` was read after the last result had arrived.
    fn advance(&mut self, now: Moment, time: Time, out: &mut Vec<Next>);

    /// One of its requests has ended.
    fn ended(&mut self, ended: Part);

    /// One of its requests was given to this node.
    fn sent(&mut self, _to: NodeId) {}

    /// The program that it has asked for has run.
    fn ran(&mut self, _ran: Ran) {}
}

/// What a [`Plan`] asks for.
#[derive(Debug)]
enum Next {
    /// Make this request, under this number. With `to`, only that node may get it.
    Ask {
        number: usize,
        request: Request,
        to: Option<NodeId>,
        deadline: Moment,
    },
    /// Send a request to this node. Its result doesn't matter.
    Tell(NodeId, Request),
    Run(Program),
    /// This key is written with this version, and perhaps deleted.
    Wrote(Token, Version, bool),
    /// Reply to the client. The result may show that a value has expired at this time.
    Reply(Result<Reply, Failure>, Option<u64>),
    /// Nothing was done, for this reason. Begin the transaction again.
    Again(Failure),
    /// The plan has ended.
    End,
}

/// A request of a lead that has ended.
#[derive(Debug)]
struct Part {
    number: usize,
    key: Bytes,
    /// The node that had it last.
    from: NodeId,
    /// Whether that node has answered nothing at all for [`attempt::KEEP_TIMEOUT`].
    is_silent: bool,
    result: Result<Reply, Failure>,
}

impl Next {
    /// A request at QUORUM that is routed like any other.
    fn ask(number: usize, key: Bytes, operation: Operation, deadline: Moment) -> Self {
        Next::Ask { number, request: Request::new(key, operation, Consistency::Quorum), to: None, deadline }
    }
}

/// The requests of a plan, by their numbers. At most [`WINDOW`] of them run at a time.
#[derive(Debug, Default)]
struct Window {
    waiting: VecDeque<usize>,
    running: usize,
}

impl Window {
    fn of(numbers: impl IntoIterator<Item = usize>) -> Self {
        Window { waiting: numbers.into_iter().collect(), running: 0 }
    }

    /// The next request to make.
    fn next(&mut self) -> Option<usize> {
        let number = (self.running < WINDOW).then(|| self.waiting.pop_front())??;
        self.running += 1;
        Some(number)
    }

    fn end(&mut self) {
        self.running -= 1;
    }

    fn is_done(&self) -> bool {
        self.running == 0 && self.waiting.is_empty()
    }
}

/// What a transaction keeps from one attempt to the next.
#[derive(Debug)]
pub(super) struct Tries {
    age: Version,
    count: u32,
}

#[derive(Debug)]
struct Lead {
    plan: Box<dyn Plan>,
    /// The request that waits for its reply.
    request: Option<RequestId>,
    trace: Option<TraceId>,
    /// Its part of [`MOST`].
    weight: usize,
    /// Whether it is in the coordinator's list of what is due.
    is_due: bool,
}

/// The leads of a node.
#[derive(Debug)]
pub(super) struct Leads {
    running: SlotMap<LeadId, Lead>,
    weight: usize,
    /// The transactions at [`Place::Unled`]. Some may have ended.
    unled: VecDeque<RequestId>,
    /// What the ids of attempts are made of. It is counted up for each.
    seed: u128,
}

impl Leads {
    pub(super) fn new(me: NodeId, secret: u64) -> Self {
        let seed = me.0 ^ (u128::from(secret) << 64);
        Leads { running: SlotMap::with_key(), weight: 0, unled: VecDeque::new(), seed }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn is_running(&self, id: LeadId) -> bool {
        self.running.contains_key(id)
    }

    /// A request of a lead is given to this node.
    pub(super) fn sent(&mut self, id: LeadId, to: NodeId) {
        self.running.get_mut(id).into_iter().for_each(|lead| lead.plan.sent(to));
    }

    /// A new id. The hash keeps the secret out of the keys of decisions.
    fn new_id(&mut self) -> AttemptId {
        self.seed = self.seed.wrapping_add(1);
        AttemptId(Token::of(&self.seed.to_be_bytes()).0)
    }
}

/// How many requests of a transaction may run at once. One is for its decision.
fn weight(transaction: &Transaction) -> usize {
    WINDOW.min(transaction.keys().len() + 1)
}

impl<W: Waiter> Coordinator<W> {
    /// Takes on a transaction, or begins it again.
    pub(super) fn lead(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        if pending.request.keys().nth(MAX_KEYS).is_some() {
            return self.end(id, Err(Failure::TooLarge(Excess::Keys)), now);
        }
        if !now.knows_time && !pending.has_asked_time {
            pending.place = Place::Time;
            return self.out.need(Need::Time);
        }
        if matches!(pending.limit, Limit::Patient(_)) && pending.tries.is_none() {
            pending.deadline = Moment::MAX;
        }
        pending.place = Place::Unled;
        self.leads.unled.push_back(id);
    }

    /// Begins the next transaction that waits, if there is room for it. Returns whether there was one.
    pub(super) fn lead_next(&mut self, now: &Now<'_>) -> bool {
        let Some(&id) = self.leads.unled.front() else { return false };
        let operation = self.requests.get(id).map(|pending| &pending.request.operation);
        let transaction = if let Some(Operation::Transact(it)) = operation { Some(it.clone()) } else { None };
        if transaction.as_ref().is_some_and(|it| self.leads.weight + weight(it) > MOST) {
            return false;
        }
        self.leads.unled.pop_front();
        let Some(transaction) = transaction else { return true };
        if self.is_given_up(id) {
            self.end(id, Err(Failure::Late), now);
            return true;
        }
        let pending = &mut self.requests[id];
        if let (Limit::Patient(timeout), None) = (pending.limit, &pending.tries) {
            let more = transaction.keys().len() / PER_TIMEOUT.0 + transaction.bytes() / PER_TIMEOUT.1;
            pending.deadline = now.moment + timeout * (1 + more as u32);
        }
        let age =
            || Version { hlc: (now.clock)().tick(now.node_ms).unwrap_or_default(), node: self.me.low() };
        let tries = pending.tries.get_or_insert_with(|| Box::new(Tries { age: age(), count: 0 }));
        tries.count += 1;
        let (age, deadline, weight) = (tries.age, pending.deadline, weight(&transaction));
        let plan: Box<dyn Plan> = match tries.count == 1 && pending.request.reads() {
            true => Box::new(Snapshot::start(transaction, now.time, deadline)),
            false => Box::new(Attempt::start(self.new_attempt(now), age, transaction, now.moment, deadline)),
        };
        self.begin_lead(id, plan, weight);
        true
    }

    fn new_attempt(&mut self, now: &Now<'_>) -> AttemptId {
        let is_here = |id: &AttemptId| {
            self.layout.candidates(self.layout.segment(&id.decision()), now.liveness).first()
                == Some(&self.me)
        };
        let here = (0..IDS_TRIED).map(|_| self.leads.new_id()).find(is_here);
        here.unwrap_or_else(|| self.leads.new_id())
    }

    /// Takes on an [`Operation::Sweep`].
    pub(super) fn sweep(&mut self, id: RequestId) {
        let sweep = Sweep::start(self.requests[id].request.key.clone(), self.layout.segments);
        self.begin_lead(id, Box::new(sweep), 0);
    }

    /// Ends a scan with the page in this reply, once that has no intents and no decisions.
    pub(super) fn show_page(&mut self, id: RequestId, mut reply: Reply, now: &Now<'_>) {
        let pending = &self.requests[id];
        let needs_values = matches!(&pending.request.operation, Operation::Scan(it) if !it.stretch.keys_only);
        match page::hide(&mut reply) {
            intents if intents.is_empty() => self.end(id, Ok(reply), now),
            intents => {
                self.begin_lead(id, Box::new(Page::start(reply, intents, needs_values, pending.deadline)), 0)
            }
        }
    }

    fn begin_lead(&mut self, id: RequestId, plan: Box<dyn Plan>, weight: usize) {
        let pending = &mut self.requests[id];
        pending.place = Place::Led;
        self.leads.weight += weight;
        let lead = Lead { plan, request: Some(id), trace: pending.request.trace, weight, is_due: true };
        self.due.push_back(Due::Lead(self.leads.running.insert(lead)));
    }

    /// Tells a lead something, unless it has ended. It advances later in this step.
    fn tell_lead(&mut self, id: LeadId, tell: impl FnOnce(&mut dyn Plan)) {
        let Some(lead) = self.leads.running.get_mut(id) else { return };
        tell(&mut *lead.plan);
        if !std::mem::replace(&mut lead.is_due, true) {
            self.due.push_back(Due::Lead(id));
        }
    }

    /// A request of a lead has ended. It had this number, and this node had it last.
    pub(super) fn part_ended(
        &mut self,
        id: LeadId,
        (number, from): (usize, NodeId),
        Request { key, .. }: Request,
        result: Result<Reply, Failure>,
        now: &Now<'_>,
    ) {
        let is_silent = matches!(result, Err(Failure::CoordinatorSilent(_)))
            && self.heard.get(&from).is_none_or(|heard| now.moment >= *heard + attempt::KEEP_TIMEOUT);
        self.tell_lead(id, |plan| plan.ended(Part { number, key, from, is_silent, result }));
    }

    pub(super) fn ran(&mut self, id: LeadId, ran: Ran) {
        self.tell_lead(id, |plan| plan.ran(ran));
    }

    pub(super) fn tick_leads(&mut self) {
        self.leads.running.keys().collect::<Vec<_>>().into_iter().for_each(|id| self.tell_lead(id, |_| {}));
    }

    /// Lets a lead advance, and carries out what it asks for.
    pub(super) fn advance_lead(&mut self, id: LeadId, now: &Now<'_>) {
        let Some(lead) = self.leads.running.get_mut(id) else { return };
        let (mut all, trace) = (Vec::new(), lead.trace);
        lead.is_due = false;
        lead.plan.advance(now.moment, now.time, &mut all);
        for next in all {
            match next {
                Next::Ask { number, request, to, deadline } => {
                    self.ask(Request { trace, ..request }, Asker::Lead(id, number), to, deadline);
                }
                Next::Tell(to, request) => {
                    self.ask(request, Asker::Nobody, Some(to), now.moment + STEP_TIMEOUT)
                }
                Next::Run(program) => self.out.programs.push((id, program)),
                Next::Wrote(token, version, is_deleted) => {
                    self.own_writes.remember(token, version, is_deleted)
                }
                Next::Reply(result, expired_at_ms) => {
                    if let Some(id) = self.leads.running[id].request.take() {
                        let result = result.map_err(|why| self.blame(id, why, now));
                        self.end_once_saved(id, result, expired_at_ms, now);
                    }
                }
                Next::Again(why) => {
                    let request = self.leads.running[id].request.take();
                    request.into_iter().for_each(|id| self.lead_again(id, why.clone(), now));
                }
                Next::End => self.leads.weight -= self.leads.running.remove(id).map_or(0, |lead| lead.weight),
            }
        }
    }

    /// Begins a transaction again after a pause, or ends it with this failure if its time is almost over.
    fn lead_again(&mut self, id: RequestId, why: Failure, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let doublings = pending.tries.as_ref().map_or(0, |tries| tries.count.min(8) - 1);
        let pause = (PAUSE * (1 << doublings)).min(MAX_PAUSE);
        match now.moment + 2 * pause < pending.deadline {
            true => pending.place = Place::Paused(now.moment + pause),
            false => self.end(id, Err(self.blame(id, why, now)), now),
        }
    }

    /// Why a lead has failed. If a large transaction runs out of time, the key at which that happens is not to blame.
    fn blame(&self, id: RequestId, why: Failure, now: &Now<'_>) -> Failure {
        let Pending { request, since, deadline, .. } = &self.requests[id];
        let is_late = now.moment >= *deadline - deadline.saturating_sub(*since) / 10;
        match (request.keys().count(), why) {
            (keys, Failure::Undone(..) | Failure::KeyBusy) if keys > WINDOW && is_late => {
                Failure::TooSlow(keys)
            }
            (_, why) => why,
        }
    }
}
