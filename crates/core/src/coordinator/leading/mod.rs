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
mod plan;
mod snapshot;
mod sweep;

use super::holds::STEP_TIMEOUT;
use super::{
    Asker, Coordinator, Due, Excess, Failure, LeadId, Limit, Need, Now, Operation, Pending, Place, Reply,
    Request, RequestId, Waiter,
};
use crate::record::Version;
use crate::record::intent::AttemptId;
use crate::request::question::TraceId;
use crate::request::quorum::{Consistency, all_meet};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Token;
use crate::transaction::{MAX_KEYS, Ran};
use attempt::Attempt;
use page::Page;
use plan::{FIRST_WINDOW, Next, Part, Plan, Times, WINDOW};
use slotmap::SlotMap;
use snapshot::Snapshot;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use sweep::Sweep;

/// The most requests of all small transactions that a node leads, and of all large ones. So neither kind waits for the
/// other. Several nodes may send theirs to one coordinator.
const MOST: usize = super::admission::MOST / 8;

/// The timeout of a [patient](Limit::Patient) transaction begins again whenever one of its requests succeeds, for
/// this long. Each of these has a timeout of its own.
const LONGEST: Duration = Duration::from_secs(60);

/// Its most attempts, because each of them may make some progress.
const PATIENT_ATTEMPTS: u32 = 10;

/// The pause before the second attempt. It doubles with each further one, up to [`MAX_PAUSE`].
const PAUSE: Duration = Duration::from_millis(4);

/// See [`PAUSE`].
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// How many ids a node tries to find a decision whose owners are up, and that it coordinates itself to save two hops.
const IDS_TRIED: usize = 32;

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
    deadline: Moment,
    weight: Weight,
    /// Whether it is in the coordinator's list of what is due.
    is_due: bool,
}

/// The number of a [`Pool`], and how many requests of it a lead takes.
type Weight = (usize, usize);

/// The small transactions of a node, or the large ones.
#[derive(Debug, Default)]
struct Pool {
    taken: usize,
    /// Those at [`Place::Unled`], with their weights. Some may have ended.
    unled: VecDeque<(RequestId, usize)>,
}

/// The leads of a node.
#[derive(Debug)]
pub(super) struct Leads {
    running: SlotMap<LeadId, Lead>,
    pools: [Pool; 2],
    /// What the ids of attempts are made of. It is counted up for each.
    seed: u128,
}

impl Leads {
    pub(super) fn new(me: NodeId, secret: u64) -> Self {
        let seed = me.0 ^ (u128::from(secret) << 64);
        Leads { running: SlotMap::with_key(), pools: Default::default(), seed }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn is_running(&self, id: LeadId) -> bool {
        self.running.contains_key(id)
    }

    /// The request that waits for the reply of a lead.
    pub(super) fn request_of(&self, id: LeadId) -> Option<RequestId> {
        self.running.get(id)?.request
    }

    /// Whether a lead loses little if it begins again.
    pub(super) fn is_small(&self, id: LeadId) -> bool {
        self.running.get(id).is_some_and(|lead| lead.weight.0 == 0)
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

/// A transaction has a request for each key, and one for its decision.
fn weight(keys: usize) -> Weight {
    (usize::from(keys > FIRST_WINDOW), WINDOW.min(keys + 1))
}

impl<W: Waiter> Coordinator<W> {
    /// Takes on a transaction, or begins it again.
    pub(super) fn lead(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let keys = pending.request.keys().count();
        if keys > MAX_KEYS {
            return self.end(id, Err(Failure::TooLarge(Excess::Keys)), now);
        }
        if !now.knows_time && !pending.has_asked_time {
            pending.place = Place::Time;
            return self.out.need(Need::Time);
        }
        if matches!(pending.limit, Limit::Patient(_)) {
            pending.deadline = Moment::MAX;
        }
        pending.place = Place::Unled;
        let (pool, requests) = weight(keys);
        match pending.tries {
            Some(_) => self.leads.pools[pool].unled.push_front((id, requests)),
            None => self.leads.pools[pool].unled.push_back((id, requests)),
        }
    }

    /// Begins the next transaction that waits, if there is room for it. Returns whether there was one.
    pub(super) fn lead_next(&mut self, now: &Now<'_>) -> bool {
        let has_room = |pool: &&mut Pool| pool.unled.front().is_some_and(|(_, it)| pool.taken + it <= MOST);
        let Some((id, _)) =
            self.leads.pools.iter_mut().find(has_room).and_then(|pool| pool.unled.pop_front())
        else {
            return false;
        };
        let Some(Operation::Transact(transaction)) =
            self.requests.get(id).map(|it| it.request.operation.clone())
        else {
            return true;
        };
        if self.is_given_up(id) {
            self.end(id, Err(Failure::Late), now);
            return true;
        }
        let pending = &mut self.requests[id];
        if let Limit::Patient(timeout) = pending.limit {
            pending.since = if pending.tries.is_none() { now.moment } else { pending.since };
            pending.deadline = now.moment + timeout;
        }
        let age =
            || Version { hlc: (now.clock)().tick(now.node_ms).unwrap_or_default(), node: self.me.low() };
        let tries = pending.tries.get_or_insert_with(|| Box::new(Tries { age: age(), count: 0 }));
        tries.count += 1;
        let (age, weight) = (tries.age, weight(transaction.keys().len()));
        let plan: Box<dyn Plan> = match tries.count == 1 && pending.request.reads() {
            true => Box::new(Snapshot::start(transaction, now.time)),
            false => Box::new(Attempt::start(self.new_attempt(now), age, transaction, now.moment)),
        };
        self.begin_lead(id, plan, weight);
        true
    }

    fn new_attempt(&mut self, now: &Now<'_>) -> AttemptId {
        let (liveness, mut elsewhere) = (self.contacts.liveness(now), None);
        for _ in 0..IDS_TRIED {
            let id = self.leads.new_id();
            let segment = self.layout.segment(&id.decision());
            if all_meet(&self.layout.owner_sets(segment), Consistency::Quorum, |id| {
                liveness(id) == Liveness::Up
            }) {
                if self.layout.candidates(segment, &liveness).first() == Some(&self.me) {
                    return id;
                }
                elsewhere = Some(id);
            }
        }
        elsewhere.unwrap_or_else(|| self.leads.new_id())
    }

    /// Takes on an [`Operation::Sweep`].
    pub(super) fn sweep(&mut self, id: RequestId) {
        let sweep = Sweep::start(self.requests[id].request.key.clone(), self.layout.segments);
        self.begin_lead(id, Box::new(sweep), (0, 0));
    }

    /// Ends a scan with the page in this reply, once that has no intents and no decisions.
    pub(super) fn show_page(&mut self, id: RequestId, mut reply: Box<Reply>, now: &Now<'_>) {
        let Operation::Scan(scan) = &self.requests[id].request.operation else {
            return self.end(id, Ok(reply), now);
        };
        let needs_values = !scan.stretch.keys_only;
        match page::hide(&mut reply, scan) {
            intents if intents.is_empty() => self.end(id, Ok(reply), now),
            intents => self.begin_lead(id, Box::new(Page::start(*reply, intents, needs_values)), (0, 0)),
        }
    }

    fn begin_lead(&mut self, id: RequestId, plan: Box<dyn Plan>, weight: Weight) {
        let pending = &mut self.requests[id];
        pending.place = Place::Led;
        self.leads.pools[weight.0].taken += weight.1;
        let (trace, deadline) = (pending.request.trace, pending.deadline);
        let lead = Lead { plan, request: Some(id), trace, deadline, weight, is_due: true };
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
        request: Arc<Request>,
        result: Result<Box<Reply>, Failure>,
        has_only_waited: bool,
        now: &Now<'_>,
    ) {
        let permit = self.leads.request_of(id).and_then(|id| self.requests.get_mut(id)?.permit.as_mut());
        if let (Some(permit), Ok(reply)) = (permit, &result) {
            permit.add_step(reply);
        }
        // A later step has to go to the node that holds its key.
        let may_repeat = has_only_waited && !request.continues();
        let extended = (result.is_ok() || may_repeat).then(|| self.extend_deadline(id, now)).flatten();
        if let (true, Some(deadline)) = (may_repeat, extended) {
            return self.ask(request, Asker::Lead(id, number), None, deadline);
        }
        let result = result
            .map(|reply| *reply)
            .map_err(|why| if why == Failure::PutOff { Failure::KeyBusy } else { why });
        let is_silent = matches!(result, Err(Failure::CoordinatorSilent(_))) && self.contacts.is_silent(from);
        self.tell_lead(id, |plan| {
            plan.ended(Part { number, key: request.key.clone(), from, is_silent, result })
        });
    }

    /// Gives a lead a new timeout, if its request is patient. Returns the deadline.
    fn extend_deadline(&mut self, id: LeadId, now: &Now<'_>) -> Option<Moment> {
        let lead = self.leads.running.get_mut(id)?;
        let pending = &mut self.requests[lead.request?];
        let Limit::Patient(timeout) = pending.limit else { return None };
        if now.moment >= pending.since + LONGEST {
            return None;
        }
        (lead.deadline, pending.deadline) = (now.moment + timeout, now.moment + timeout);
        Some(lead.deadline)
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
        lead.plan.advance(Times { now: now.moment, ring: now.time, deadline: lead.deadline }, &mut all);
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
                        let result = result.map(Box::new).map_err(|why| self.blame(id, why, now));
                        self.end_once_saved(id, result, expired_at_ms, now);
                    }
                }
                Next::Again(why) => {
                    let request = self.leads.running[id].request.take();
                    request.into_iter().for_each(|id| self.lead_again(id, why.clone(), now));
                }
                Next::End => {
                    let (pool, requests) = self.leads.running.remove(id).map_or((0, 0), |lead| lead.weight);
                    self.leads.pools[pool].taken -= requests;
                }
            }
        }
    }

    /// Begins a transaction again after a pause, or ends it with this failure if its time is almost over.
    fn lead_again(&mut self, id: RequestId, why: Failure, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let count = pending.tries.as_ref().map_or(1, |tries| tries.count);
        let pause = (PAUSE * (1 << (count.min(8) - 1))).min(MAX_PAUSE);
        let has_time = match pending.limit {
            Limit::Deadline(_) => now.moment + 2 * pause < pending.deadline,
            Limit::Patient(_) => count < PATIENT_ATTEMPTS && now.moment < pending.since + LONGEST,
        };
        match has_time {
            true => pending.place = Place::Paused(now.moment + pause),
            false => self.end(id, Err(self.blame(id, why, now)), now),
        }
    }

    /// Why a lead has failed. If a large transaction runs out of time, the key at which that happens is not to blame.
    fn blame(&self, id: RequestId, why: Failure, now: &Now<'_>) -> Failure {
        let Pending { request, since, deadline, .. } = &*self.requests[id];
        let is_late = now.moment >= *deadline - deadline.saturating_sub(*since) / 10;
        match (request.keys().count(), why) {
            (keys, Failure::Undone(..) | Failure::KeyBusy) if keys > WINDOW && is_late => {
                Failure::TooSlow(keys)
            }
            (_, why) => why,
        }
    }
}
