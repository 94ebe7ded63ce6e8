//! The coordinator: all that a node decides about the requests of clients, as one state machine.
//!
//! Batches of requests, answers, layouts and ticks go in. Frames for other nodes and results come out. A single request
//! is a batch of one, and the servers and the simulator run this same code. A request passes these stages:
//!
//! | module | what it decides |
//! | --- | --- |
//! | `admission` | when a client's request begins, or whether it is refused |
//! | `routing` | which owner of the key coordinates it: this node, or one to which it is forwarded |
//! | `contacts`, `stall` | which nodes routing avoids: those that are silent, or wait for their disks |
//! | `repeats` | when a write is sent again although it may have been done, and which result counts then |
//! | `glances` | whether this node can answer a get without forwarding it |
//! | `beginning`, `turns` | on that owner, when it is the request's turn to work on its key |
//! | `rounds` | which questions the owners get. All writes that have waited for a key share one round |
//! | `results` | what the outcome of a round means for each of its requests |
//!
//! A [transaction](crate::transaction) is not routed. In `leading`, the node that has accepted it makes requests of its
//! own for the single keys. These pass the same stages, and `holds` keeps a key's turn from one of them to the next.
//! `cleanup` defers those that follow the reply, and `slack` lengthens leases on a slow ring.
//!
//! `suspension` and `withdrawals` keep writes from beginning after their clients have gone. `own_writes` lets reads at ONE see
//! what was written through this node. `waits` finds out where the time of a slow request has gone.
//!
//! **Order.** Requests that run at the same time may take effect in any order. Only those of one *sequence*, such as
//! the commands of a Redis connection, keep their order for each key. The node that has accepted them routes each one
//! when the one before it has ended.
//!
//! **Waiting.** Nothing here blocks. A request that has to wait has a `Place`, and a later step moves it on. Then it
//! shares frames with the other requests of that step. Once it may begin, it waits no longer than until its deadline,
//! which `ticks` checks.
//!
//! `invariants` says what holds between these parts after each step.
//!
//! A new kind of request is an [`Operation`]. If it asks the owners in a new way, it also gets a kind of round.

mod admission;
mod beginning;
mod cleanup;
mod contacts;
mod glances;
mod holds;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod leading;
mod messages;
mod own_writes;
mod repeats;
mod request;
mod results;
mod rounds;
mod routing;
mod slack;
mod stall;
mod suspension;
mod ticks;
mod turns;
mod waits;
mod withdrawals;

pub use crate::request::question::TraceId;
pub use admission::Client;
pub use messages::{
    Ended, Forwarded, Frame, Input, LeadId, Limit, Need, Now, Outputs, RequestId, RoundId, Submitted, Ticket,
    Traced, Waiter,
};
pub use request::{Declined, Excess, Failure, Operation, Reply, Request, RequestKind, Scanning};
pub use waits::{Cause, SLOW, Waits};

use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
use crate::repeat::fate::History;
use crate::repeat::{Window, WriteId};
use crate::request::machine::Action;
use crate::request::question::Answer;
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::protocol::CONDITIONAL_WRITES;
use crate::ring::token::{Epoch, Token};
use admission::{Admission, Permit, Waiting};
use cleanup::Cleanup;
use contacts::Contacts;
use foldhash::fast::FixedState;
use glances::Glances;
use holds::Holds;
use leading::{Leads, Tries};
use own_writes::{OwnWrites, Reread};
use rounds::Round;
use routing::Route;
use slack::Slack;
use slotmap::SlotMap;
use smallvec::SmallVec;
use stall::Stall;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use suspension::{Pauses, Reading};
use turns::Turns;
use withdrawals::Withdrawals;

/// How often the coordinator needs a tick while it has requests.
const TICK: Duration = Duration::from_millis(5);

/// After this process was suspended, a write waits this long before it begins. If its client has given up, the
/// connection shows it by then.
const GONE_BY: Duration = Duration::from_millis(50);

/// See the module's documentation. `W` is the [`Waiter`] of a request.
#[derive(Debug)]
pub struct Coordinator<W> {
    me: NodeId,
    layout: Arc<Layout>,
    history: History,
    /// Whether all members know locks.
    can_lock: bool,
    last_write_id: WriteId,
    /// The stamp to which the windows of clients may move the clock, and until when.
    clients_step: (Stamp, Moment),
    /// Each tick looks at all slots, and these never become fewer. Boxes keep that cheap after an overload.
    requests: SlotMap<RequestId, Box<Pending<W>>>,
    rounds: SlotMap<RoundId, Box<Round>>,
    admission: Admission<W>,
    /// The last request of each sequence for each key.
    last_in_sequence: HashMap<(u64, Token), RequestId, FixedState>,
    glances: Glances,
    turns: Turns,
    holds: Holds,
    leads: Leads,
    cleanup: Cleanup,
    contacts: Contacts,
    stall: Stall,
    withdrawals: Withdrawals,
    slack: Slack,
    pauses: Pauses,
    own_writes: OwnWrites,
    /// When a tick has last looked at what the requests wait for.
    looked_at: Moment,
    events: VecDeque<Event>,
    /// What this step still has to do. Doing it at once would nest as deep as a key's queue is long.
    due: VecDeque<Due>,
    /// What the machine of a round has asked for. All rounds share the list.
    actions: Vec<Action>,
    out: Outputs<W>,
}

/// A request in progress.
#[derive(Debug)]
struct Pending<W> {
    request: Arc<Request>,
    asker: Asker<W>,
    /// See [`Submitted::is_routed`].
    is_routed: bool,
    sequence: Option<u64>,
    /// The next request of its sequence for each of its keys.
    next: SmallVec<[RequestId; 1]>,
    /// For how many of its keys an earlier request of its sequence has not ended.
    earlier: u32,
    limit: Limit,
    /// `None` if it has bypassed the queue of this node.
    permit: Option<Permit>,
    /// When it could begin.
    since: Moment,
    deadline: Moment,
    place: Place,
    route: Route,
    /// That of its request, or one that this node has opened.
    window: Option<Window>,
    /// How often its record has lost a race.
    losses: u8,
    /// Whether the node has asked for the ring's time since the request arrived.
    has_asked_time: bool,
    /// Whether it is a read that has to unlock its key first.
    unlocks: bool,
    /// Whether it is a write that must not share its round.
    is_alone: bool,
    /// Its result, while it waits at [`Place::SavedTime`] or [`Place::Doubt`].
    held: Option<Box<Result<Box<Reply>, Failure>>>,
    reread: Option<Box<Reread>>,
    tries: Option<Box<Tries>>,
    waits: Option<Box<Waits>>,
}

/// The recipient of a request's result.
#[derive(Debug)]
enum Asker<W> {
    /// A client, or another node.
    Waiter(W),
    /// A lead of this node, under this number.
    Lead(LeadId, usize),
    /// A round that has locked its key for this version, and has found an intent. The request reads the decision.
    Round(RoundId, Version),
    Nobody,
}

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// For the end of the requests before it in its sequence.
    Follows,
    /// For this moment, to be routed.
    Paused(Moment),
    /// For a newer layout, to be routed again.
    Behind,
    /// For the result from this coordinator.
    Away(NodeId),
    /// For the results of its earlier attempts, after a repeat could not find out what has happened.
    Doubt,
    /// For the ring's time.
    Time,
    /// For another write, whose sync it can share.
    Deferred,
    /// For its turn on the key.
    Turn,
    /// For the end of its round.
    Round,
    /// For other transactions to end, because the node leads too many.
    Unled,
    /// For the reply of its lead, which watches the deadline.
    Led,
    /// For the node to save the time at which its value has expired.
    SavedTime(u64),
}

/// Something that is handled before the next answer or request. A call instead would be recursion.
#[derive(Debug)]
enum Event {
    /// The machine of this round has an outcome.
    RoundEnded(RoundId),
    /// This request is to be routed again.
    Route(RequestId),
}

#[derive(Debug)]
enum Due {
    /// No earlier request keeps this one from beginning.
    Start(RequestId),
    /// Requests that wait for this key may be able to begin.
    Key(Token),
    /// This lead has got results.
    Lead(LeadId),
    /// The request of an [`Asker::Round`] has ended.
    Decided(RoundId, Version, Arc<Request>, Result<Box<Reply>, Failure>),
}

impl<W: Waiter> Coordinator<W> {
    /// The coordinator of the node `me`. `secret` is a new random number. Clients must not know it, or they could
    /// choose keys with equal hashes.
    pub fn new(me: NodeId, layout: Arc<Layout>, secret: u64) -> Self {
        let hasher = FixedState::with_seed(secret);
        Coordinator {
            me,
            history: History::new(layout.clone()),
            can_lock: layout.speaks(CONDITIONAL_WRITES),
            // The hash keeps the secret out of the ids.
            last_write_id: Token::of(&(me.0 ^ u128::from(secret) << 64).to_le_bytes()).0 as u64,
            clients_step: Default::default(),
            layout,
            requests: SlotMap::with_key(),
            rounds: SlotMap::with_key(),
            admission: Admission::new(hasher),
            last_in_sequence: HashMap::with_hasher(hasher),
            glances: Glances::default(),
            turns: Turns::new(hasher),
            holds: Holds::new(hasher),
            leads: Leads::new(me, secret),
            cleanup: Cleanup::default(),
            contacts: Contacts::default(),
            stall: Stall::default(),
            withdrawals: Withdrawals::default(),
            slack: Slack::default(),
            pauses: Pauses::default(),
            own_writes: OwnWrites::new(hasher),
            looked_at: Moment::ZERO,
            events: VecDeque::new(),
            due: VecDeque::new(),
            actions: Vec::new(),
            out: Outputs::default(),
        }
    }

    /// Takes in what has happened, and returns what the node has to do.
    pub fn step(&mut self, inputs: impl IntoIterator<Item = Input<W>>, now: &Now<'_>) -> &mut Outputs<W> {
        self.pauses.beat(Reading { steady: now.moment, wall_ms: now.wall_ms });
        if !Arc::ptr_eq(&self.layout, now.layout) {
            self.install(now);
        }
        for input in inputs {
            match input {
                Input::Requests(requests) => {
                    for submitted in requests {
                        self.submit(submitted, now);
                        self.handle_events(now);
                    }
                }
                Input::Answers(from, answers) => {
                    if answers.iter().any(|(_, it)| !matches!(it, Answer::Silence | Answer::Unsent)) {
                        self.contacts.heard(from, now.moment);
                    }
                    for (ticket, answer) in answers {
                        self.answered(from, ticket, answer, now);
                        self.handle_events(now);
                    }
                }
                Input::Results(from, results) => {
                    self.contacts.reported(
                        from,
                        results.iter().map(|(_, result)| result.as_ref().err()),
                        now.moment,
                    );
                    for (id, result) in results {
                        self.forward_ended(id, from, result, now);
                        self.handle_events(now);
                    }
                }
                Input::Judged(round, judged) => self.judged(round, judged, now),
                Input::Ran(lead, ran) => self.ran(lead, ran),
                Input::Provided(need) => self.provided(need, now),
                Input::Tick => self.tick(now),
            }
            self.handle_events(now);
        }
        while self.continues(now) {}
        for frame in self.out.frames.iter().filter(|frame| frame.to != self.me) {
            self.contacts.awaits(frame.to, now.moment);
        }
        self.stall.stepped(&self.out, now.moment);
        &mut self.out
    }

    /// The longest time until the next [`Input::Tick`]. A much longer time without a step counts as a suspension.
    pub fn tick_every(&self) -> Duration {
        if self.is_idle() { suspension::BEAT } else { TICK }
    }

    /// Whether it has nothing to do, not even for requests that have ended.
    pub fn is_idle(&self) -> bool {
        self.in_flight() == 0 && self.rounds.is_empty() && self.holds.is_empty() && self.leads.is_empty()
    }

    /// How many requests have been submitted and have not ended.
    pub fn in_flight(&self) -> usize {
        self.requests.len() + self.admission.waiting()
    }

    /// Whether a write of this key may have a version. Garbage collection relies on this, see
    /// [`unless_written`](crate::replica::collection::unless_written).
    pub fn is_written(&self, key: &[u8]) -> bool {
        self.turns.is_written(Token::of(key))
    }

    fn handle_events(&mut self, now: &Now<'_>) {
        while let Some(event) = self.events.pop_front() {
            match event {
                Event::RoundEnded(id) => self.conclude(id, now),
                Event::Route(id) => self.route(id, now),
            }
        }
    }

    /// Does the next thing that has become possible. Returns `false` if there is none.
    fn continues(&mut self, now: &Now<'_>) -> bool {
        self.handle_events(now);
        match self.due.pop_front() {
            Some(Due::Start(id)) => self.start(id, now),
            Some(Due::Key(token)) => self.next_turn(token, now),
            Some(Due::Lead(id)) => self.advance_lead(id, now),
            Some(Due::Decided(round, version, read, result)) => {
                self.decided(round, version, &read, result, now)
            }
            None => return self.lead_next(now) || self.clean_up(now) || self.admit_next(now),
        }
        true
    }

    /// Takes a request that has arrived.
    fn submit(&mut self, submitted: Submitted<W>, now: &Now<'_>) {
        let (request, in_progress) = (&submitted.request, self.requests.len());
        // Scans have a limit of their own.
        let is_exempt = || matches!(request.operation, Operation::Scan(_)) || request.continues();
        let refused = match submitted.waiter.client().filter(|_| !admission::never_waits(request)) {
            Some(client) => self.admission.push(client, submitted, in_progress, now.moment),
            None if in_progress < admission::MOST || is_exempt() => {
                return self.accept(submitted, None, None, now);
            }
            None => Some(submitted),
        };
        match refused {
            Some(submitted) => self.refuse(submitted, None),
            None => _ = self.admit_next(now),
        }
    }

    /// Begins or refuses the next request of the queue, if its time has come. Returns whether there was one.
    fn admit_next(&mut self, now: &Now<'_>) -> bool {
        let next = (self.requests.len() < admission::MOST).then(|| self.admission.pop(now)).flatten();
        let Some((Waiting { submitted, arrived, .. }, permit)) = next else { return false };
        // A patient request is meant to wait, so that doesn't make it slow.
        let waits = matches!(submitted.limit, Limit::Deadline(_)).then(|| Waits::queued(arrived, now.moment));
        match permit {
            Some(_) => self.accept(submitted, permit, waits.flatten(), now),
            None => self.refuse(submitted, waits.flatten()),
        }
        true
    }

    fn refuse(&mut self, Submitted { request, waiter, .. }: Submitted<W>, waits: Option<Box<Waits>>) {
        let (result, has_waited) = (Err(Failure::Overloaded), waits.is_some());
        self.out.ended.push(Ended { request, waiter, result, took: None, waits, has_waited });
    }

    fn accept(
        &mut self,
        submitted: Submitted<W>,
        permit: Option<Permit>,
        waits: Option<Box<Waits>>,
        now: &Now<'_>,
    ) {
        let Submitted { request, waiter, is_routed, sequence, limit } = submitted;
        let ordered = sequence.filter(|_| !planted(Mutant::SequenceIgnored));
        let pending = Pending::new(request.clone(), Asker::Waiter(waiter), limit, now.moment);
        let id = self.requests.insert(Box::new(Pending { is_routed, sequence, permit, waits, ..pending }));
        if let Some(sequence) = ordered {
            for (_, token, _) in request.keys() {
                if let Some(before) =
                    self.last_in_sequence.insert((sequence, token), id).filter(|it| *it != id)
                {
                    self.requests[before].next.push(id);
                    self.requests[id].earlier += 1;
                }
            }
        }
        if self.requests[id].earlier == 0 {
            self.start(id, now);
        }
    }

    /// Makes a request of this node itself, which begins later in this step. With `to`, no other node may get it.
    fn ask(
        &mut self,
        request: impl Into<Arc<Request>>,
        asker: Asker<W>,
        to: Option<NodeId>,
        deadline: Moment,
    ) {
        let pending = Pending::new(request.into(), asker, Limit::Deadline(deadline), Moment::ZERO);
        let id = self.requests.insert(Box::new(Pending { route: Route::pinned_to(to), ..pending }));
        self.due.push_back(Due::Start(id));
    }

    /// Whether the client, lead or round that has made a request is gone.
    fn is_given_up(&self, id: RequestId) -> bool {
        match &self.requests[id].asker {
            Asker::Waiter(waiter) => waiter.is_gone() || self.withdrawals.has(self.requests[id].window),
            Asker::Lead(lead, _) => !self.leads.is_running(*lead),
            Asker::Round(round, _) => !self.rounds.contains_key(*round),
            Asker::Nobody => false,
        }
    }

    /// The request before these in their sequence has ended.
    fn make_way_for(&mut self, next: SmallVec<[RequestId; 1]>) {
        for id in next {
            self.requests[id].earlier -= 1;
            self.due.extend((self.requests[id].earlier == 0).then_some(Due::Start(id)));
        }
    }

    /// No earlier request keeps this one from beginning.
    fn start(&mut self, id: RequestId, now: &Now<'_>) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        pending.since = now.moment;
        pending.deadline = match pending.limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Patient(timeout) => now.moment + timeout,
        };
        if !self.accepts_window(id, now) {
            self.end(id, Err(Failure::Declined(Declined::Window)), now);
        } else if !self.requests[id].request.reads() && self.pauses.has_just_ended(now.moment) {
            self.requests[id].place = Place::Paused(now.moment + GONE_BY);
        } else {
            self.route(id, now);
        }
    }

    /// Ends a request with a result that this node has decided.
    fn end(&mut self, id: RequestId, result: Result<Box<Reply>, Failure>, now: &Now<'_>) {
        let is_decided =
            !matches!(result, Err(Failure::PassedBack(_) | Failure::Declined(_) | Failure::PutOff))
                && !matches!(self.requests[id].request.operation, Operation::Scan(_));
        self.end_as(id, result, is_decided, now);
    }

    fn end_as(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        is_decided: bool,
        now: &Now<'_>,
    ) {
        if self.requests[id].place == Place::Turn {
            let token = self.requests[id].request.token;
            self.turns.leave(token, id);
            self.due.push_back(Due::Key(token));
        }
        let Some(result) = self.unless_in_doubt(id, result, now) else { return };
        let has_only_waited = result.as_ref().is_err_and(|why| self.has_only_waited(id, why));
        if let (true, Limit::Patient(timeout)) = (has_only_waited, self.requests[id].limit) {
            let pending = &mut self.requests[id];
            (pending.since, pending.deadline) = (now.moment, now.moment + timeout);
            if planted(Mutant::PutOffLosesItsPlace) {
                let next = std::mem::take(&mut pending.next);
                self.make_way_for(next);
            }
            return self.renew(id);
        }
        let Some(mut result) = self.unless_stale(id, result, now) else { return };
        let Some(pending) = self.requests.remove(id) else { return };
        let Pending { request, asker, sequence, next, limit, permit, since, place, route, waits, .. } =
            *pending;
        if let Some(permit) = &permit {
            self.admission.end(permit, result.as_deref(), route.node(place).is_some(), now);
        }
        if let Some(sequence) = sequence {
            for (_, token, _) in request.keys() {
                if let Entry::Occupied(last) = self.last_in_sequence.entry((sequence, token))
                    && *last.get() == id
                {
                    last.remove();
                }
            }
        }
        self.make_way_for(next);
        if let Ok(reply) = &mut result {
            // The coordinator has found that the value has not expired, and that counts.
            reply.now_ms =
                now.time.now_ms.min(reply.expires_at_ms.map_or(u64::MAX, |at| at.saturating_sub(1)));
        }
        match asker {
            Asker::Waiter(waiter) => {
                let waits = Waits::ended(waits, since, now.moment);
                let with_queue = waits.as_ref().filter(|_| matches!(limit, Limit::Deadline(_)));
                let took = with_queue.map_or(now.moment.saturating_sub(since), |waits| waits.took());
                let took = is_decided.then_some(took);
                let has_waited = permit.is_some_and(|permit| permit.has_waited);
                self.out.ended.push(Ended { request, waiter, result, took, waits, has_waited });
            }
            Asker::Lead(lead, number) => {
                let from = route.node(place).unwrap_or(self.me);
                self.part_ended(lead, (number, from), request, result, has_only_waited, now);
            }
            Asker::Round(round, version) => {
                self.due.push_back(Due::Decided(round, version, request, result));
            }
            Asker::Nobody => {}
        }
    }

    /// Whether a request has failed only because it has waited for others or for this process, so that a patient one can
    /// begin again. The lead of a transaction decides that itself.
    fn has_only_waited(&self, id: RequestId, why: &Failure) -> bool {
        let Pending { request, since, .. } = &*self.requests[id];
        let was_paused = self.pauses.has_ended_after(*since) && why.has_timed_out_undone(request);
        (why.is_of_load() || was_paused) && !matches!(request.operation, Operation::Transact(_))
    }

    /// Routes a request again under a new id, so that no result of its earlier attempts counts.
    fn renew(&mut self, id: RequestId) {
        let Some(mut pending) = self.requests.remove(id) else { return };
        let last = pending.sequence.filter(|_| pending.next.is_empty()).map(|it| (it, pending.request.token));
        (pending.place, pending.route) = (Place::Behind, Route::default());
        let id = self.requests.insert(pending);
        self.last_in_sequence.extend(last.map(|last| (last, id)));
        self.events.push_back(Event::Route(id));
    }

    /// The requests that wait at such a place.
    fn waiting(&self, is_it: impl Fn(&Pending<W>) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, pending)| is_it(pending)).map(|(id, _)| id).collect()
    }

    fn install(&mut self, now: &Now<'_>) {
        self.layout = now.layout.clone();
        self.history.add(now.layout.clone());
        self.can_lock = now.layout.speaks(CONDITIONAL_WRITES);
        self.contacts.retain(|id| now.layout.is_member(id));
        self.stall.installed(now.layout.epoch);
        self.install_in_rounds(now);
        self.handle_events(now);
        self.waiting(|pending| pending.place == Place::Behind).into_iter().for_each(|id| self.route(id, now));
        self.handle_events(now);
    }

    fn provided(&mut self, need: Need, now: &Now<'_>) {
        self.stall.provided(need);
        if need == Need::Mark {
            return self.stamp_waiting(now);
        }
        for id in self.waiting(|pending| matches!(pending.place, Place::Time | Place::SavedTime(_))) {
            let pending = &mut self.requests[id];
            match (need, pending.place) {
                (Need::Time, Place::Time) => {
                    pending.has_asked_time = true;
                    match pending.request.operation {
                        Operation::Transact(_) => self.lead(id, now),
                        _ => self.coordinate(id, now),
                    }
                }
                (Need::SavedTime, Place::SavedTime(at_ms)) => {
                    let result = pending.held.take().map_or(Err(Failure::SlowDisk), |held| *held);
                    self.end_once_saved(id, result, Some(at_ms), now);
                }
                _ => {}
            }
        }
    }

    fn epoch(&self) -> Epoch {
        self.layout.epoch
    }
}

impl<W> Pending<W> {
    fn new(request: Arc<Request>, asker: Asker<W>, limit: Limit, since: Moment) -> Self {
        Pending {
            window: request.window,
            request,
            asker,
            is_routed: false,
            sequence: None,
            next: SmallVec::new(),
            earlier: 0,
            limit,
            permit: None,
            since,
            deadline: Moment::MAX,
            place: Place::Follows,
            route: Route::default(),
            losses: 0,
            has_asked_time: false,
            unlocks: false,
            is_alone: false,
            held: None,
            reread: None,
            tries: None,
            waits: None,
        }
    }
}

#[cfg(test)]
mod tests;
