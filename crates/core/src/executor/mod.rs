//! The executor: what an owner does with a request for one key. It turns that into requests for the [sets].
//!
//! The [coordinator](crate::coordinator) of the same node sends it [`Call`]s, and routes them on if this node doesn't
//! lead their set. Most calls are one request for the set: reads, puts, deletes and conditional writes. Any number of
//! these can be in one entry, also for the same key.
//!
//! The others need the key's record first: programs, touches, and the locks of transactions. They take the key's
//! **latch**, and [peek](sets::Operation::Peek) at the leader's record, which costs no message. They then
//! [replace](sets::Operation::Replace) it, and release the latch without waiting for the commit.
//!
//! **Latches only save work.** They are in this node's memory, and a replacement fails if its key has changed since the
//! peek. So a deposed leader, or a lost latch, can't cause a wrong result.
//!
//! | file | contents |
//! | --- | --- |
//! | `calls` | a call in progress |
//! | `dispatch` | which request a call makes, and what comes of it |
//! | `latches` | the order of the calls for a latched key, and how an intent is settled |
//! | `programs` | how the programs that have waited for a key share one replacement |
//! | `holds` | how a transaction keeps a latch between its steps |
//! | `queues` | which of the puts that wait for a free key tries next |
//! | `witness` | how a write learns that its time to live has started too early |
//! | `awaited` | which nodes the failure detector has to watch |
//! | `replies` | records and verdicts as replies |

mod awaited;
mod calls;
mod dispatch;
mod holds;
mod latches;
mod programs;
mod queues;
mod replies;
mod witness;

use crate::coordinator::{
    AskId, Call, Cause, Failure, GracePeriod, MemoryLimits, Operation, Reply, Request, RequestId, TraceId,
};
use crate::log::Term;
use crate::mutants::{Mutant, planted};
use crate::quick::QuickSet;
use crate::record::Version;
use crate::record::clock::{Stamp, at_ms};
use crate::record::intent::is_decision;
use crate::repeat::WriteId;
use crate::replica::engine::StorageError;
use crate::replica::snapshots::waits_for_barrier;
use crate::request::judge::{Judged, Judging};
use crate::request::quorum::Consistency;
use crate::ring::layout::Phase;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use crate::sets::{
    self, Assignment, Basis, Body, Config, Message, Outcome, Placement, Recovered, Set, Sets, Store, SyncId,
};
use crate::transaction::STEP_TIMEOUT;
use awaited::Awaited;
use bytes::Bytes;
use calls::{CallId, Calls, Pending, Place};
use holds::Holds;
use latches::Latches;
use programs::Batch;
use queues::Queues;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use witness::Unwitnessed;

/// The most leftovers that a node cleans up at a time. The next collection finds the others again.
const MAX_CLEANUPS: usize = 256;

/// How long a request waits for a good copy of a damaged value, beyond two round trips.
const DAMAGE_PATIENCE: Duration = Duration::from_millis(400);

/// See the module's documentation.
pub struct Executor<S> {
    me: NodeId,
    sets: Sets<S, Task>,
    /// What the next step of the sets gets.
    inputs: Vec<sets::Input<Task>>,
    /// What they get when a backup has lifted its barrier.
    paused: Vec<sets::Input<Task>>,
    calls: Calls,
    latches: Latches,
    holds: Holds,
    queues: Queues,
    unwitnessed: Unwitnessed,
    awaited: Awaited,
    /// The writes that the inputs of this step cancel.
    cancelled: QuickSet<WriteId>,
    grace: GracePeriod,
    /// The [patience](sets::Request::patience) of the requests of this step.
    patience: Moment,
    /// The last stamp that it has given to a lock or a program.
    clock: Stamp,
    asks: BTreeMap<AskId, Purpose>,
    last_ask: AskId,
    /// Whether the last tick had any [causes](Outputs::causes).
    had_causes: bool,
    out: Outputs,
}

/// What a request for the sets is for.
#[derive(Debug)]
enum Task {
    /// It is all that this call needs.
    Call(CallId),
    /// It peeks for the latch of this key.
    Peek(Bytes),
    /// It stores what a batch of programs has made.
    Batch(Box<Batch>),
    /// It carries out this step of a transaction.
    Step(CallId),
    /// It reads this key for its queue.
    Queue(Bytes),
    /// Nothing waits for it.
    Nothing,
}

/// What a request for the coordinator is for.
#[derive(Debug)]
enum Purpose {
    /// It reads the decision for the intent of this latched key.
    Decision(Bytes),
    /// It offers the deferred write with this key and this version.
    Offer(Bytes, Version),
    /// It settles an intent, or sweeps a decision.
    Cleanup,
}

/// What the node knows at one step.
#[derive(Clone, Copy)]
pub struct Now<'a> {
    /// The time, and the health and the free space of all nodes.
    pub sets: sets::Now<'a>,
    /// What gossip says about a node.
    pub liveness: &'a dyn Fn(NodeId) -> Liveness,
    /// Its `total` is what the values of locked keys may take.
    pub memory: MemoryLimits,
    /// Whether the replica [pauses writes](crate::replica::Replica::pauses_writes) for a backup.
    pub pauses_writes: bool,
}

impl Now<'_> {
    fn moment(&self) -> Moment {
        self.sets.moment
    }
}

/// Something that has happened.
#[derive(Debug)]
pub enum Input {
    /// A call of the coordinator. It gets exactly one result.
    Call(RequestId, Call),
    /// What [`Outputs::judgings`] asked for, with its key.
    Judged(Bytes, Judged),
    /// What [`Outputs::asks`] asked for.
    Answered(AskId, Result<Box<Reply>, Failure>),
    /// A message of another node.
    Message(NodeId, Message),
    /// See [`sets::Input::Synced`].
    Synced(SyncId),
    /// See [`sets::Input::Install`]. It comes before all calls of that epoch.
    Install(Arc<Placement>),
    /// See [`sets::Input::Agreed`].
    Agreed(Epoch),
    /// See [`sets::Input::Collect`].
    Collect {
        /// See there.
        lag: Duration,
    },
    /// See [`sets::Input::Check`].
    Check(Epoch),
    /// See [`sets::Input::Stop`].
    Stop,
    /// See [`sets::Input::Tick`].
    Tick,
}

impl Input {
    /// Whether timeouts may follow from it, so that the executor needs quick ticks for a while. A thousand waiters renew
    /// their waits all the time, and each tick looks at all of them.
    pub fn is_work(&self) -> bool {
        match self {
            Input::Tick => false,
            Input::Call(_, call) => call.request.operation != Operation::Wait,
            _ => true,
        }
    }
}

/// What the node has to do after a step.
#[derive(Default, Debug)]
pub struct Outputs {
    /// The calls that have ended.
    pub results: Vec<(RequestId, Result<Box<Reply>, Failure>)>,
    /// Requests for the coordinator, each with its deadline. Each is followed by [`Input::Answered`].
    pub asks: Vec<(AskId, Request, Moment)>,
    /// Programs to run. Each is followed by [`Input::Judged`].
    pub judgings: Vec<Judging>,
    /// See [`sets::Outputs::messages`].
    pub messages: Vec<(NodeId, Message)>,
    /// The nodes that the coordinator has to [watch](crate::coordinator::Input::Awaited).
    pub awaited: Vec<NodeId>,
    /// See [`sets::Outputs::promises`].
    pub promises: Vec<(Arc<Set>, Term)>,
    /// See [`sets::Outputs::sync`].
    pub sync: Option<SyncId>,
    /// See [`sets::Outputs::newer_layout_at`].
    pub newer_layout_at: Option<NodeId>,
    /// The calls that wait for their keys or their programs, for the slow log. Each list replaces the one before.
    pub causes: Option<Vec<(RequestId, Cause)>>,
    /// The new calls that are [followed](Request::trace), each with the id that its receipt would have.
    pub traced: Vec<(TraceId, WriteId)>,
}

impl<S: Store> Executor<S> {
    /// Opens the [sets](Sets::open) of a node. `secret` is a new random number.
    pub fn open(config: Config, store: S, recovered: Recovered, secret: u64) -> Result<Self, StorageError> {
        Ok(Executor {
            me: config.me,
            sets: Sets::open(config, store, recovered)?,
            inputs: Vec::new(),
            paused: Vec::new(),
            calls: Calls::new(secret),
            latches: Latches::default(),
            holds: Holds::default(),
            queues: Queues::default(),
            unwitnessed: Unwitnessed::new(),
            awaited: Awaited::default(),
            cancelled: QuickSet::default(),
            grace: GracePeriod::default(),
            patience: Moment::ZERO,
            clock: 0,
            asks: BTreeMap::new(),
            last_ask: AskId(0),
            had_causes: false,
            out: Outputs::default(),
        })
    }

    /// Handles a batch of events. After an error, the caller opens it again, as after a crash.
    pub fn step(
        &mut self,
        inputs: impl IntoIterator<Item = Input>,
        now: &Now<'_>,
    ) -> Result<Outputs, StorageError> {
        self.grace.round_trip = now.sets.round_trip;
        self.patience = now.moment() + DAMAGE_PATIENCE + 2 * now.sets.round_trip;
        let mut has_ticked = false;
        for input in inputs {
            has_ticked |= matches!(input, Input::Tick);
            // These let writes begin.
            if matches!(input, Input::Judged(..) | Input::Install(_)) {
                self.end_cancelled(now);
            }
            self.handle(input, now)?;
        }
        self.end_cancelled(now);
        if has_ticked {
            self.out.awaited = self.awaited.tick(now.moment());
        }
        self.do_what_is_due(now);
        self.step_sets(now)?;
        while !self.inputs.is_empty() {
            self.step_sets(now)?;
        }
        self.out.messages.iter().for_each(|(to, message)| self.awaited.sent(*to, message));
        Ok(Outputs { results: take(&mut self.calls.results), ..take(&mut self.out) })
    }

    /// How many of the segments that this node gets in the present transition it has, and how many it gets. In a Dual,
    /// it has those that it has copied ahead. In a ReadNew, they have to be complete on disk.
    pub fn gathered(&self) -> (usize, usize) {
        let placement = self.sets.placement();
        let is_own = |assignment: &Assignment| assignment.set.owner(self.me).is_some();
        let has = |segment: &Segment| match placement.layout().phase {
            Phase::Dual => is_own(placement.current(*segment)) || self.sets.has_copied_ahead(*segment),
            Phase::ReadNew | Phase::Stable => self.sets.is_complete_on_disk(*segment),
        };
        let gets = |segment: &Segment| placement.planned(*segment).is_some_and(is_own);
        let segments = Vec::from_iter(placement.layout().segments.all().filter(gets));
        (segments.iter().filter(|segment| has(segment)).count(), segments.len())
    }

    /// How many of the segments whose requests come to this node it has yet to copy.
    pub fn incomplete(&self) -> usize {
        let placement = self.sets.placement();
        let is_own = |segment: &Segment| placement.home(*segment).set.owner(self.me).is_some();
        let own = placement.layout().segments.all().filter(is_own);
        own.filter(|segment| !self.sets.is_complete_on_disk(*segment)).count()
    }

    /// Its sets, for a look at their state.
    pub fn sets(&self) -> &Sets<S, impl Sized + use<S>> {
        &self.sets
    }

    /// The epoch of its placement.
    pub fn epoch(&self) -> Epoch {
        self.sets.placement().epoch()
    }

    /// See [`Sets::has_deferred_writes`].
    pub fn has_deferred_writes(&self) -> bool {
        self.sets.has_deferred_writes()
    }

    /// See [`Sets::has_checked`].
    pub fn has_checked(&self) -> bool {
        self.sets.has_checked()
    }

    /// See [`Sets::may_delete_damaged_files`].
    pub fn may_delete_damaged_files(&self) -> bool {
        self.sets.may_delete_damaged_files()
    }

    /// See [`Sets::is_handing_over`].
    pub fn is_handing_over(&self) -> bool {
        self.sets.is_handing_over()
    }

    /// Whether it has no calls, no locks and no segments to delete. It needs few ticks then.
    pub fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.queues.is_empty() && !self.is_busy()
    }

    /// Whether it has more to do than to let puts wait, which may go on for days.
    pub fn is_busy(&self) -> bool {
        self.sets.has_unused_slots()
            || !self.paused.is_empty()
            || !self.holds.is_empty()
            || self.calls.iter().any(|pending| pending.place != Place::Queue)
    }

    /// The memory for the values of locked keys.
    pub fn held_bytes(&self) -> usize {
        self.holds.bytes
    }

    fn handle(&mut self, input: Input, now: &Now<'_>) -> Result<(), StorageError> {
        match input {
            Input::Call(caller, call) => {
                let id = self.calls.insert(caller, call, now);
                let pending = &self.calls[id];
                self.out.traced.extend(pending.request.trace.map(|trace| (trace, pending.attempt.id)));
                self.begin(id, now);
            }
            Input::Judged(key, judged) => self.judged(&key, judged, now),
            Input::Answered(id, result) => self.answered(id, result, now),
            Input::Message(from, message) => self.receive(from, message, now),
            Input::Synced(sync) => self.inputs.push(sets::Input::Synced(sync)),
            Input::Install(placement) => {
                // The next call needs the placement.
                self.inputs.push(sets::Input::Install(placement));
                self.step_sets(now)?;
                self.dispatch_parked(now);
            }
            Input::Agreed(epoch) => self.inputs.push(sets::Input::Agreed(epoch)),
            Input::Collect { lag } => self.inputs.push(sets::Input::Collect { lag }),
            Input::Check(epoch) => self.inputs.push(sets::Input::Check(epoch)),
            Input::Stop => self.inputs.push(sets::Input::Stop),
            Input::Tick => {
                let members = self.sets.placement().layout().ids();
                let down = members.filter(|node| (now.liveness)(*node) == Liveness::Down).collect();
                self.inputs.push(sets::Input::Down(down));
                self.inputs.push(sets::Input::Tick);
                // A wait that another one has superseded must end first. Its timeout would take that one's place away.
                while let Some(event) = self.queues.next_event() {
                    self.queue_says(event, now);
                }
                self.tick_calls(now);
                self.tick_holds(now);
                self.tick_witnesses(now);
                self.queues.tick(now);
                self.report_causes();
            }
        }
        Ok(())
    }

    fn receive(&mut self, from: NodeId, message: Message, now: &Now<'_>) {
        self.awaited.received(from, &message, now.moment());
        match message.body {
            Body::AskTime(write) => {
                self.out.messages.push((from, Message { body: Body::Time(write), ..message }))
            }
            Body::Time(write) => self.witnessed(write, now),
            _ => self.inputs.push(sets::Input::Message(from, message)),
        }
    }

    fn report_causes(&mut self) {
        let cause = |pending: &Pending| match pending.place {
            // A peek waits for the set.
            Place::Latch if self.latches.is_peeking(&pending.request.key) => None,
            Place::Judging if matches!(pending.request.operation, Operation::Run(_)) => Some(Cause::Program),
            Place::Latch | Place::Judging | Place::Turn => Some(Cause::Key),
            _ => None,
        };
        let causes = Vec::from_iter(self.calls.iter().filter_map(|call| Some((call.caller, cause(call)?))));
        if std::mem::replace(&mut self.had_causes, !causes.is_empty()) || self.had_causes {
            self.out.causes = Some(causes);
        }
    }

    fn step_sets(&mut self, now: &Now<'_>) -> Result<(), StorageError> {
        if now.pauses_writes {
            // A peek must not overtake a replacement of its key.
            let waits = |input: &mut _| {
                waits_for_barrier(input) || matches!(input, sets::Input::Request(Task::Peek(_), _))
            };
            self.paused.extend(self.inputs.extract_if(.., waits));
        } else {
            self.inputs.splice(..0, self.paused.drain(..));
        }
        let mut outputs = self.sets.step(self.inputs.drain(..), &now.sets)?;
        self.out.messages.append(&mut outputs.messages);
        self.out.promises.append(&mut outputs.promises);
        self.out.sync = outputs.sync.or(self.out.sync);
        self.out.newer_layout_at = outputs.newer_layout_at.or(self.out.newer_layout_at);
        for write in outputs.offers {
            let (key, version) = (write.key.clone(), write.record.version);
            let purpose = Purpose::Offer(key.clone(), version);
            self.ask(purpose, key, Operation::Offer(Box::new(write)), now.moment() + STEP_TIMEOUT);
        }
        for key in outputs.leftovers {
            self.clean_up(key, now);
        }
        for (task, outcome) in outputs.results {
            self.task_ended(task, outcome, now);
        }
        self.do_what_is_due(now);
        Ok(())
    }

    fn task_ended(&mut self, task: Task, outcome: Outcome, now: &Now<'_>) {
        match (task, outcome) {
            (Task::Call(id), outcome) => self.request_ended(id, outcome, now),
            (Task::Peek(key), outcome) => self.peeked(&key, outcome, now),
            (Task::Batch(batch), outcome) => self.batch_ended(*batch, outcome, now),
            (Task::Step(id), outcome) => self.step_ended(id, outcome, now),
            (Task::Queue(key), Outcome::Inspected(record, _)) => {
                self.queues.found(&key, record.as_deref(), now)
            }
            (Task::Queue(_) | Task::Nothing, _) => {}
        }
    }

    /// Goes on with the latches and the queues that can. So the programs of one step share a batch.
    fn do_what_is_due(&mut self, now: &Now<'_>) {
        loop {
            if let Some(event) = self.queues.next_event() {
                self.queue_says(event, now);
            } else if let Some(key) = self.latches.next_due() {
                self.grant_latch(&key, now);
            } else {
                return;
            }
        }
    }

    /// Makes a request for the set that has this key now.
    fn submit(&mut self, task: Task, key: &Bytes, operation: sets::Operation, deadline: Moment) {
        let request = self.request(key, operation, deadline);
        self.inputs.push(sets::Input::Request(task, request));
    }

    fn request(&self, key: &Bytes, operation: sets::Operation, deadline: Moment) -> sets::Request {
        // A replacement needs only the version of a record.
        let patience =
            if matches!(operation, sets::Operation::Replace(_)) { Moment::ZERO } else { self.patience };
        let request = sets::Request::new(self.sets.placement(), [key.clone()], operation, deadline);
        sets::Request { patience, ..request.expect("one key is in one set") }
    }

    /// Reserves `count` stamps for a key that was peeked at, and returns the version with the last one.
    fn reserve_stamps(&mut self, count: usize, basis: &Basis) -> Version {
        let basis =
            if planted(Mutant::ReservedStampsIgnoreSet) { &Basis { clock: 0, ..*basis } } else { basis };
        self.clock = self.clock.max(basis.clock).max(at_ms(basis.time.clock_ms())) + count as u64;
        Version { hlc: self.clock, node: self.me.low() }
    }

    fn ask(&mut self, purpose: Purpose, key: Bytes, operation: Operation, deadline: Moment) {
        self.last_ask.0 += 1;
        let id = self.last_ask;
        self.asks.insert(id, purpose);
        self.out.asks.push((id, Request::new(key, operation, Consistency::Quorum), deadline));
    }

    fn answered(&mut self, id: AskId, result: Result<Box<Reply>, Failure>, now: &Now<'_>) {
        match self.asks.remove(&id) {
            Some(Purpose::Decision(key)) => self.decided(&key, result, now),
            Some(Purpose::Offer(key, version)) if matches!(result, Ok(_) | Err(Failure::Unmet(..))) => {
                self.inputs.push(sets::Input::Settled(key, version));
            }
            Some(Purpose::Offer(..) | Purpose::Cleanup) | None => {}
        }
    }

    /// Sweeps a decision, or settles a key that may have an intent.
    fn clean_up(&mut self, key: Bytes, now: &Now<'_>) {
        if self.asks.len() < MAX_CLEANUPS {
            let operation = if is_decision(&key) { Operation::Sweep } else { Operation::Unlock };
            self.ask(Purpose::Cleanup, key, operation, now.moment() + STEP_TIMEOUT);
        }
    }
}
