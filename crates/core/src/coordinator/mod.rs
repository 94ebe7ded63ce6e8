//! The coordinator: all that a node decides about the requests of clients, as one state machine.
//!
//! Batches of requests, answers, layouts and ticks go in. Frames for other nodes and results come out. A single request
//! is a batch of one, and the servers and the simulator run this same code. A request passes these stages:
//!
//! | module | what it decides |
//! | --- | --- |
//! | `pacing` | when the node accepts a request whose client is slowed down instead of refused |
//! | `admission` | whether the node accepts the request, and how many run at once |
//! | `routing` | which owner of the key coordinates it: this node, or one to which it is forwarded |
//! | `turns` | on that owner, when it is the request's turn to work on its key |
//! | `rounds` | which questions the owners get. All writes that have waited for a key share one round |
//! | `results` | what the outcome of a round means for each of its requests |
//!
//! `suspension` keeps writes from beginning late after the process was suspended. `own_writes` lets reads at ONE see
//! what was written through this node.
//!
//! **Order.** Requests that run at the same time may take effect in any order. Only those of one *sequence*, such as
//! the commands of a Redis connection, keep their order for each key. The node that has accepted them routes each one
//! when the one before it has ended.
//!
//! **Waiting.** Nothing here blocks. A request that has to wait has a `Place`, and a later step moves it on. Then it
//! shares frames with the other requests of that step. Once it may begin, it waits no longer than until its deadline.
//!
//! A new kind of request is an [`Operation`]. If it asks the owners in a new way, it also gets a kind of round.

mod admission;
mod messages;
mod own_writes;
mod pacing;
mod request;
mod results;
mod rounds;
mod routing;
mod suspension;
mod turns;

pub use crate::request::question::TraceId;
pub use messages::{
    Ended, Frame, Input, Limit, Need, Note, Now, Outputs, RequestId, RoundId, Submitted, Ticket, Waiter,
};
pub use request::{Failure, Operation, Reply, Request, RequestKind, Scanning};

use crate::mutants::{Mutant, planted};
use crate::request::machine::{Action, Outcome};
use crate::request::question::Answer;
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Epoch, Token};
use admission::Admission;
use foldhash::fast::FixedState;
use own_writes::{OwnWrites, Reread};
use pacing::Pacing;
use rounds::Round;
use routing::Route;
use slotmap::SlotMap;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use suspension::{Pauses, Reading};
use turns::Turns;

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
    requests: SlotMap<RequestId, Pending<W>>,
    rounds: SlotMap<RoundId, Round>,
    admission: Admission,
    pacing: Pacing<W>,
    /// The last request of each sequence for each key.
    last_in_sequence: HashMap<(u64, Token), RequestId, FixedState>,
    turns: Turns,
    /// When each node has last answered.
    heard: BTreeMap<NodeId, Moment>,
    pauses: Pauses,
    own_writes: OwnWrites,
    /// What this step still has to do. Doing it at once would nest as deep as a key's queue is long.
    due: VecDeque<Due>,
    /// What the machine of a round has asked for. All rounds share the list.
    actions: Vec<Action>,
    out: Outputs<W>,
}

/// A request in progress.
#[derive(Debug)]
struct Pending<W> {
    request: Request,
    waiter: W,
    /// See [`Submitted::is_routed`].
    is_routed: bool,
    sequence: Option<u64>,
    /// The next request of its sequence for its key.
    next: Option<RequestId>,
    limit: Limit,
    /// When it could begin.
    since: Moment,
    deadline: Moment,
    place: Place,
    route: Route,
    /// Whether the node has asked for the ring's time since the request arrived.
    has_asked_time: bool,
    /// Whether it is a read that has to unlock its key first.
    unlocks: bool,
    /// Whether it is a write that must not share its round.
    is_alone: bool,
    /// Its result, while it waits at [`Place::SavedTime`].
    held: Option<Box<Result<Reply, Failure>>>,
    reread: Option<Box<Reread>>,
}

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// For the end of the request before it in its sequence.
    Follows,
    /// For this moment, to be routed.
    Paused(Moment),
    /// For a newer layout, to be routed again.
    Behind,
    /// For the result from this coordinator.
    Away(NodeId),
    /// For the ring's time.
    Time,
    /// For its permit to run, at most until this moment.
    Permit(Moment),
    /// For its turn on the key.
    Turn,
    /// For the end of its round.
    Round,
    /// For the node to save the time at which its value has expired.
    SavedTime(u64),
}

#[derive(Clone, Copy, Debug)]
enum Due {
    /// The request before this one has ended.
    Start(RequestId),
    /// Requests that wait for this key may be able to begin.
    Key(Token),
}

impl<W: Waiter> Coordinator<W> {
    /// The coordinator of the node `me`. Clients must not know `secret`, or they could choose keys with equal hashes.
    pub fn new(me: NodeId, layout: Arc<Layout>, secret: u64) -> Self {
        let hasher = FixedState::with_seed(secret);
        Coordinator {
            me,
            layout,
            requests: SlotMap::with_key(),
            rounds: SlotMap::with_key(),
            admission: Admission::default(),
            pacing: Pacing::new(hasher),
            last_in_sequence: HashMap::with_hasher(hasher),
            turns: Turns::new(hasher),
            heard: BTreeMap::new(),
            pauses: Pauses::default(),
            own_writes: OwnWrites::new(hasher),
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
                Input::Requests(requests) => requests.into_iter().for_each(|one| self.submit(one, now)),
                Input::Answers(from, answers) => {
                    if answers.iter().any(|(_, it)| !matches!(it, Answer::Silence | Answer::Unsent)) {
                        self.heard.insert(from, now.moment);
                    }
                    answers.into_iter().for_each(|(ticket, answer)| self.answered(from, ticket, answer, now));
                }
                Input::Results(from, results) => {
                    let is_lost = |it: &_| matches!(it, Err(Failure::Unsent | Failure::CoordinatorLost(_)));
                    if !results.iter().all(|(_, result)| is_lost(result)) {
                        self.heard.insert(from, now.moment);
                    }
                    results.into_iter().for_each(|(id, result)| self.forward_ended(id, from, result, now));
                }
                Input::Judged(round, judged) => self.judged(round, judged, now),
                Input::Provided(need) => self.provided(need, now),
                Input::Tick => self.tick(now),
            }
        }
        while self.continues(now) {}
        &mut self.out
    }

    /// The longest time until the next [`Input::Tick`]. A much longer time without a step counts as a suspension.
    pub fn tick_every(&self) -> Duration {
        if self.requests.is_empty() && self.rounds.is_empty() { suspension::BEAT } else { TICK }
    }

    /// How many requests have been submitted and have not ended.
    pub fn in_flight(&self) -> usize {
        self.requests.len() + self.pacing.waiting()
    }

    /// Whether a write of this key may have a version. Garbage collection relies on this, see
    /// [`unless_written`](crate::replica::collection::unless_written).
    pub fn is_written(&self, key: &[u8]) -> bool {
        self.turns.is_written(Token::of(key))
    }

    /// Does the next thing that has become possible. Returns `false` if there is none.
    fn continues(&mut self, now: &Now<'_>) -> bool {
        match self.due.pop_front() {
            Some(Due::Start(id)) => self.start(id, now),
            Some(Due::Key(token)) => self.next_turn(token, now),
            None => match self.admission.next_permitted(self.rounds.len()) {
                Some(id) => self.permitted(id, now),
                None if self.requests.len() >= admission::MOST => return false,
                None => match self.pacing.next(self.admission.limit(), now.moment) {
                    Some(submitted) => self.accept(submitted, now),
                    None => return false,
                },
            },
        }
        true
    }

    fn submit(&mut self, submitted: Submitted<W>, now: &Now<'_>) {
        // Scans have a limit of their own.
        let is_scan = matches!(submitted.request.operation, Operation::Scan(_));
        if matches!(submitted.limit, Limit::Patient(_)) {
            self.pacing.wait(submitted);
        } else if self.requests.len() < admission::MOST || is_scan {
            self.accept(submitted, now);
        } else {
            let Submitted { request, waiter, .. } = submitted;
            self.out.ended.push(Ended { request, waiter, result: Err(Failure::Overloaded), took: None });
        }
    }

    fn accept(&mut self, submitted: Submitted<W>, now: &Now<'_>) {
        let Submitted { request, waiter, is_routed, sequence, limit } = submitted;
        let (token, ordered) = (request.token, sequence.filter(|_| !planted(Mutant::SequenceIgnored)));
        let id = self.requests.insert(Pending {
            request,
            waiter,
            is_routed,
            sequence,
            next: None,
            limit,
            since: now.moment,
            deadline: Moment::MAX,
            place: Place::Follows,
            route: Route::default(),
            has_asked_time: false,
            unlocks: false,
            is_alone: false,
            held: None,
            reread: None,
        });
        match ordered.and_then(|sequence| self.last_in_sequence.insert((sequence, token), id)) {
            Some(before) => self.requests[before].next = Some(id),
            None => self.start(id, now),
        }
    }

    /// No earlier request keeps this one from beginning.
    fn start(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        pending.since = now.moment;
        pending.deadline = match pending.limit {
            Limit::Deadline(deadline) => deadline,
            Limit::Patient(timeout) => now.moment + timeout,
        };
        if !pending.request.reads() && self.pauses.has_just_ended(now.moment) {
            pending.place = Place::Paused(now.moment + GONE_BY);
        } else {
            self.route(id, now);
        }
    }

    /// Ends a request with a result that this node has decided.
    fn end(&mut self, id: RequestId, result: Result<Reply, Failure>, now: &Now<'_>) {
        let is_decided = !matches!(result, Err(Failure::PassedBack(_) | Failure::PutOff));
        self.end_as(id, result, is_decided, now);
    }

    fn end_as(&mut self, id: RequestId, result: Result<Reply, Failure>, is_decided: bool, now: &Now<'_>) {
        if self.requests[id].place == Place::Turn {
            let token = self.requests[id].request.token;
            self.turns.leave(token, id);
            self.due.push_back(Due::Key(token));
        }
        if let (Err(Failure::PutOff), Limit::Patient(timeout)) = (&result, self.requests[id].limit) {
            let pending = &mut self.requests[id];
            (pending.since, pending.deadline) = (now.moment, now.moment + timeout);
            self.due.extend(pending.next.take_if(|_| planted(Mutant::PutOffLosesItsPlace)).map(Due::Start));
            return self.renew(id, now);
        }
        let Some(mut result) = self.unless_stale(id, result, now) else { return };
        let Some(Pending { request, waiter, sequence, next, limit, since, .. }) = self.requests.remove(id)
        else {
            return;
        };
        if matches!(limit, Limit::Patient(_)) {
            self.pacing.end(sequence, &request);
        }
        match (next, sequence) {
            (Some(next), _) => self.due.push_back(Due::Start(next)),
            (None, Some(sequence)) => _ = self.last_in_sequence.remove(&(sequence, request.token)),
            (None, None) => {}
        }
        if let Ok(reply) = &mut result {
            // The coordinator has found that the value has not expired, and that counts.
            reply.now_ms =
                now.time.now_ms.min(reply.expires_at_ms.map_or(u64::MAX, |at| at.saturating_sub(1)));
        }
        let took = is_decided.then(|| now.moment.saturating_sub(since));
        self.out.ended.push(Ended { request, waiter, result, took });
    }

    /// Routes a request again under a new id, so that no result of its earlier attempts counts.
    fn renew(&mut self, id: RequestId, now: &Now<'_>) {
        let Some(pending) = self.requests.remove(id) else { return };
        let last = pending.sequence.filter(|_| pending.next.is_none()).map(|it| (it, pending.request.token));
        let id = self.requests.insert(Pending { place: Place::Behind, route: Route::default(), ..pending });
        self.last_in_sequence.extend(last.map(|last| (last, id)));
        self.route(id, now);
    }

    /// The requests that wait at such a place.
    fn waiting(&self, is_it: impl Fn(&Pending<W>) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, pending)| is_it(pending)).map(|(id, _)| id).collect()
    }

    fn install(&mut self, now: &Now<'_>) {
        self.layout = now.layout.clone();
        self.heard.retain(|id, _| now.layout.is_member(*id));
        self.install_in_rounds(now);
        self.waiting(|pending| pending.place == Place::Behind).into_iter().for_each(|id| self.route(id, now));
    }

    fn provided(&mut self, need: Need, now: &Now<'_>) {
        if need == Need::Mark {
            return self.stamp_waiting(now);
        }
        for id in self.waiting(|pending| matches!(pending.place, Place::Time | Place::SavedTime(_))) {
            let pending = &mut self.requests[id];
            match (need, pending.place) {
                (Need::Time, Place::Time) => {
                    pending.has_asked_time = true;
                    self.coordinate(id, now);
                }
                (Need::SavedTime, Place::SavedTime(at_ms)) => {
                    let result = pending.held.take().map_or(Err(Failure::SlowDisk), |held| *held);
                    self.end_once_saved(id, result, Some(at_ms), now);
                }
                _ => {}
            }
        }
    }

    fn tick(&mut self, now: &Now<'_>) {
        // Rounds first: at the deadline of a request, its round knows better whether anything was done.
        self.tick_rounds(now);
        let is_due = |pending: &Pending<W>| match pending.place {
            Place::Paused(until) | Place::Permit(until) => now.moment >= until.min(pending.deadline),
            _ => now.moment >= pending.deadline || self.should_hedge(pending, now),
        };
        for id in self.waiting(is_due) {
            let pending = &self.requests[id];
            let failure = match pending.place {
                Place::Permit(_) => Failure::Overloaded,
                // The other node forwards it again if its client still waits.
                Place::Paused(_) if pending.is_routed => Failure::PassedBack(self.layout.epoch),
                Place::Paused(_) | Place::Behind => {
                    self.route(id, now);
                    continue;
                }
                Place::Away(_) if now.moment < pending.deadline => {
                    self.try_next(id, now);
                    continue;
                }
                Place::Away(node) => Failure::CoordinatorSilent(node),
                Place::Follows | Place::Time => Failure::Late,
                Place::Turn => Failure::KeyBusy,
                Place::Round if planted(Mutant::RunningCalledUndone) => Failure::KeyBusy,
                Place::Round => Failure::Owners(Outcome::TimedOut, Vec::new()),
                Place::SavedTime(_) => Failure::SlowDisk,
            };
            self.end(id, Err(failure), now);
        }
    }

    fn epoch(&self) -> Epoch {
        self.layout.epoch
    }
}

#[cfg(test)]
mod tests;
