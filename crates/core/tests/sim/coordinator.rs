//! The shell around the core's [`Coordinator`]: it carries frames, provides what requests wait for, and ticks.
//!
//! Each question and each forwarded request gets at most one answer, like on a real link: the reply, or the news that
//! it was not sent or that no reply came. A question to the node's own replica is a direct call.

use crate::client::{Burst, Command, Reply, Wish};
use crate::counts::Kind;
use crate::env::{Env, Event, Index, MS, Micros, Packet, Timer, index_of};
use crate::executor::{Driver, memory_without};
use crate::node::Process;
use crate::queues;
use crate::repeats;
use crate::scans::Scan;
use crate::stragglers::Straggler;
use crate::transactions;
use bytes::Bytes;
use futures_channel::oneshot;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::coordinator::{
    self, Client, Coordinator, Draft, Ended, Failure, Frame, Input, Limit, Need, Now, Operation, Request,
    RequestId, Submitted, Ticket, TraceId, Waiter, WorkflowId,
};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::Record;
use thrifty_core::record::clock::wall_ms;
use thrifty_core::request::deadline::time_left;
use thrifty_core::request::question::Answer;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};

/// How long a node looks for a good copy of a damaged value.
const LOOK_UP_TIMEOUT: Micros = 500 * MS;

/// More than any clock that nodes follow can be off, in milliseconds.
const DAY_MS: u64 = 86_400_000;

/// How often an idle coordinator needs a step.
const BEAT: Micros = 100 * MS;

/// So many of these steps make a coordinator forget the pause before them.
const LAST_BEATS: u64 = 6;

/// How a request has ended.
pub(crate) type Outcome = Result<coordinator::Reply, Failure>;

/// The client or task that waits for a request.
pub(crate) enum Caller {
    Client(Command),
    /// A client that sends the write twice, see [`repeats`](crate::repeats). Says whether this is the repeat.
    Origin(Command, bool),
    /// A node that has forwarded it under this id.
    Node(Index, u64),
    Scan(Box<Scan>),
    /// Upkeep, which goes on when this is dropped.
    Upkeep(oneshot::Sender<()>),
    /// A client that has sent the [deal](crate::transactions) with this number.
    Deal(u64),
    /// A future that uses [trees](crate::trees).
    Tree(oneshot::Sender<Outcome>),
    /// A [contender](crate::contenders) with the number of its call, and whether it has closed its connection.
    Contender(u64, Rc<Cell<bool>>),
    /// The same for a producer, a consumer or a watch of a [queue](crate::queues).
    Queue(u64, Rc<Cell<bool>>),
}

impl Caller {
    pub(crate) fn submits(self, request: impl Into<Arc<Request>>, deadline: Moment) -> Submitted<Self> {
        let is_routed = matches!(self, Caller::Node(..) | Caller::Upkeep(_));
        Submitted {
            request: request.into(),
            waiter: self,
            is_routed,
            sequence: None,
            limit: Limit::Deadline(deadline),
        }
    }
}

impl Waiter for Caller {
    /// Only contenders and consumers say that they have given up, so other requests begin as late as they can.
    fn is_gone(&self) -> bool {
        matches!(self, Caller::Contender(_, is_closed) | Caller::Queue(_, is_closed) if is_closed.get())
    }

    fn client(&self) -> Option<Client> {
        let is_admitted = matches!(self, Caller::Node(..) | Caller::Upkeep(_));
        (!is_admitted).then_some(Client { id: 0, connection: 0 })
    }
}

/// A request on its way to an owner.
#[derive(Clone, Debug)]
pub(crate) struct Forward {
    ask_id: u64,
    pub(crate) request: Arc<Request>,
    timeout: Duration,
    /// All steady clocks are the same here, so this is the latest deadline that a real sender could name.
    deadline: Moment,
}

/// A question or a forwarded request that has no answer yet.
struct Awaited<T> {
    id: T,
    to: NodeId,
    until: Micros,
}

fn overdue<T>(all: &mut BTreeMap<u64, Awaited<T>>, now: Micros) -> Vec<Awaited<T>> {
    let ids: Vec<u64> = all.iter().filter(|(_, it)| it.until <= now).map(|(id, _)| *id).collect();
    ids.iter().filter_map(|id| all.remove(id)).collect()
}

/// A node's coordinator, and the inputs that it waits for.
pub(crate) struct Requests {
    pub(crate) coordinator: Coordinator<Caller>,
    inputs: Vec<Input<Caller>>,
    asked: BTreeMap<u64, Awaited<Ticket>>,
    forwarded: BTreeMap<u64, Awaited<RequestId>>,
    /// What the node is busy providing.
    needs: Vec<Need>,
    /// The programs that it is busy running.
    drafts: BTreeMap<WorkflowId, Box<Draft>>,
    stepped_at: Micros,
}

impl Requests {
    pub(crate) fn new(me: NodeId, life: u32, layout: Arc<Layout>) -> Self {
        let (inputs, asked, forwarded, needs, drafts, stepped_at) = Default::default();
        let coordinator = Coordinator::new(me, layout, life.into());
        Requests { coordinator, inputs, asked, forwarded, needs, drafts, stepped_at }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.coordinator.is_idle()
    }

    /// Queues the answer to a question. It is handled at the end of the current event.
    pub(crate) fn answered(&mut self, ask_id: u64, answer: Answer) {
        let Some(Awaited { id, to, .. }) = self.asked.remove(&ask_id) else { return };
        self.inputs.push(Input::Answers(to, vec![(id, answer)]));
    }

    /// The same for the result of a forwarded request.
    pub(crate) fn forward_ended(&mut self, ask_id: u64, result: Outcome) {
        let Some(Awaited { id, to, .. }) = self.forwarded.remove(&ask_id) else { return };
        self.inputs.push(Input::Results(to, vec![(id, result.map(Box::new))]));
    }

    /// The programs of a batch have run.
    pub(crate) fn ran(&mut self, workflow: WorkflowId) {
        self.inputs.extend(self.drafts.remove(&workflow).map(|draft| Input::Ran(workflow, draft)));
    }

    /// Queues an input, such as the result of programs that have run as a future.
    pub(crate) fn hand_back(&mut self, result: Input<Caller>) {
        self.inputs.push(result);
    }

    /// Queues the tick that even an idle coordinator needs. In a ring that lives for days, nodes wake too seldom for
    /// that. They make up for the last ones at their next [step](Process::step).
    pub(crate) fn beat(&mut self, env: &Env) {
        if env.plan.tick <= BEAT {
            self.tick(env.now);
        }
    }

    /// Queues a tick, and ends the wait for answers that are overdue.
    pub(crate) fn tick(&mut self, now: Micros) {
        for Awaited { id, to, .. } in overdue(&mut self.asked, now) {
            self.inputs.push(Input::Answers(to, vec![(id, Answer::Silence)]));
        }
        for Awaited { id, to, .. } in overdue(&mut self.forwarded, now) {
            self.inputs.push(Input::Results(to, vec![(id, Err(Failure::CoordinatorLost(to)))]));
        }
        self.inputs.push(Input::Tick);
    }

    /// Queues a request that the history doesn't follow.
    pub(crate) fn submit(&mut self, submitted: Submitted<Caller>) {
        self.inputs.push(Input::Requests(vec![submitted]));
    }

    /// Queues a request whose trace id is its number. The history finds its receipt by that.
    pub(crate) fn follow(&mut self, command: Command, mut submitted: Submitted<Caller>) {
        Arc::make_mut(&mut submitted.request).trace = TraceId::new(command.number.into());
        self.submit(submitted);
    }
}

impl Process {
    /// Takes the requests of a client.
    pub(crate) fn submit(&mut self, burst: &Burst, env: &mut Env) {
        let sequence = burst.is_sequence.then_some(burst.commands[0].number);
        let mut follows = None;
        for &command in &burst.commands {
            env.note(|| format!("{} accepts {command:?} in the sequence {sequence:?}", self.index));
            let timeout = Duration::from_micros(command.patience);
            if command.wish == Wish::Scan {
                self.begin_scan(command, env.moment() + timeout, env);
                continue;
            }
            let account = env.checker.account(self.layout().ring, command.key);
            let operation = if env.watched.contains_key(&command.number) {
                Operation::GetRecord
            } else {
                command.operation(env.checker.newest_of(account))
            };
            env.history.submitted(command, operation.clone(), follows, env.checker.time());
            follows = sequence.and(Some(command.number));
            let request = command.request(operation, env);
            let is_origin = !burst.is_sequence && env.rng.chance(env.plan.repeats.by_clients);
            if is_origin
                && !request.reads()
                && command.consistency == Consistency::Quorum
                && !command.fallback
            {
                self.submit_twice(command, request, env);
                continue;
            }
            let submitted = Caller::Client(command).submits(request, env.moment() + timeout);
            let limit = if burst.is_sequence { Limit::Backpressure(timeout) } else { submitted.limit };
            self.requests.follow(command, Submitted { sequence, limit, ..submitted });
        }
    }

    /// Takes a request that another node has forwarded, unless it is a write that comes too late.
    pub(crate) fn forwarded(&mut self, from: Index, forward: Forward, env: &mut Env) {
        let Forward { ask_id, request, timeout, deadline } = forward;
        let left = if request.reads() { Some(timeout) } else { time_left(timeout, deadline, env.moment()) };
        let Some(left) = left else {
            env.count(Kind::ForwardedLate);
            let result = Err(Failure::PassedBack(self.layout().epoch));
            return env.send(self.index, from, Packet::Done { ask_id, result });
        };
        self.requests.submit(Caller::Node(from, ask_id).submits(request, env.moment() + left));
    }

    /// Reads a key for upkeep. The sets then fetch its value if that is damaged.
    pub(crate) fn look_up(&mut self, key: Bytes, done: oneshot::Sender<()>, env: &Env) {
        let deadline = env.moment() + Duration::from_micros(LOOK_UP_TIMEOUT);
        let request = Request::new(key, Operation::Look(false), Consistency::Quorum);
        self.requests.submit(Caller::Upkeep(done).submits(request, deadline));
    }

    /// The time by which values have expired. It is durable before this node shows that one has.
    pub(crate) fn expired_ms(&mut self, env: &mut Env) -> u64 {
        let time = self.time(env);
        let now_ms = time.now_ms;
        if self.wall.must_save(now_ms) && !planted(Mutant::ExpiryNotDurable) {
            self.disk.expired_ms = now_ms;
            self.disk.clock_step_ms = time.step_ms;
        }
        self.wall.saved(time);
        env.checker.judges_by(self.index, now_ms);
        env.checker.shows(self.index, now_ms);
        now_ms
    }

    /// Provides what requests have waited for. The cluster has just asked the other nodes for their clocks.
    pub(crate) fn provide(&mut self, need: Need, env: &mut Env) {
        match need {
            Need::Time => self.wall.stopped_asking(self.steady(env)),
            Need::SavedTime => _ = self.expired_ms(env),
        }
        self.requests.needs.retain(|other| *other != need);
        self.requests.inputs.push(Input::Provided(need));
    }

    /// Handles all queued inputs and their consequences, until none is left.
    pub(crate) fn drain(&mut self, env: &mut Env) {
        self.keep_up(env);
        self.drain_executor(env);
        while !self.requests.inputs.is_empty() && !self.has_failed() {
            self.step(env);
            self.drain_executor(env);
            self.keep_up(env);
        }
        self.release_polls(env);
        self.schedule_deadline_check(env);
    }

    /// Gives the queued inputs and the installed layout to the coordinator, and does what it asks for.
    pub(crate) fn step(&mut self, env: &mut Env) {
        let (layout, node_ms, time) = (self.layout(), self.time_ms(env), self.time(env));
        let view = env.gossip.view(self.index, env.now);
        let now = Now {
            layout: &layout,
            moment: env.moment(),
            wall_ms: env.wall_ms(self.skew_ms),
            node_ms,
            time,
            knows_time: self.wall.knows_time(),
            must_save: &|at_ms| self.wall.must_save(at_ms),
            liveness: &|id| view.of(id),
            topology: self.topology.as_ref(),
            received_at: &|id| {
                let links = env.links.as_ref().filter(|_| view.of(id) == Liveness::Up)?;
                links.is_moving(self.index, index_of(id), env.now).then(|| env.moment())
            },
            newest_stamp: &|| self.replica.clock().last(),
        };
        let Requests { coordinator, inputs, stepped_at, .. } = &mut self.requests;
        coordinator.limit_memory(memory_without(self.executor.as_ref().map_or(0, Driver::held_bytes), env));
        if env.plan.tick > BEAT {
            let beats = (1..=LAST_BEATS).rev().map(|beats| beats * BEAT);
            for ago in beats.filter(|ago| *stepped_at + ago < env.now) {
                let (moment, wall_ms) = (Moment::from_micros(env.now - ago), now.wall_ms - ago / MS);
                coordinator.step([], &Now { moment, wall_ms, ..now });
            }
        }
        *stepped_at = env.now;
        let mut out = std::mem::take(coordinator.step(inputs.drain(..), &now));
        if let Err(invariant) = coordinator.check() {
            env.checker.fail(format!("the coordinator of {} breaks an invariant: {invariant}", self.index));
        }
        let stamp = self.replica.clock().last();
        if wall_ms(stamp) > env.wall_ms(0) + DAY_MS {
            env.checker
                .fail(format!("{} has the stamp {stamp:x}, which is far ahead of the time", self.index));
        }
        env.checker.judges_by(self.index, time.now_ms);
        self.executor
            .iter_mut()
            .for_each(|executor| executor.take(out.calls.drain(..), out.answers.drain(..)));
        out.frames.into_iter().for_each(|frame| self.carry(frame, env));
        out.ended.into_iter().for_each(|ended| self.reply(ended, env));
        for (workflow, mut draft) in out.drafts {
            if let Some(trees) = &env.trees {
                self.upkeep.spawn(|shell| trees.run(shell, workflow, draft));
                continue;
            }
            let run = if env.queues.is_some() { queues::run } else { transactions::run };
            run(&mut draft, env);
            self.requests.drafts.insert(workflow, draft);
            let longest = match env.plan.straggler() {
                Some(Straggler::Program) => env.plan.lateness,
                _ => env.rng.pick(&[1, 1, MS, 20 * MS, 300 * MS]),
            };
            let delay = env.program_time(longest);
            self.wake_after(delay, Timer::Ran(workflow), env);
        }
        for need in out.needs {
            if !self.requests.needs.contains(&need) {
                self.requests.needs.push(need);
                let delay = env.rng.below(env.plan.sync_delay) + self.hangs_until.saturating_sub(env.now);
                self.wake_after(delay, Timer::Provide(need), env);
            }
        }
        if let Some((from, epoch)) = out.fetch {
            self.fetch(index_of(from), epoch, env);
        }
    }

    fn carry(&mut self, Frame { to, questions, forwards }: Frame, env: &mut Env) {
        // There may be no link to a node that seems to be in trouble.
        let is_up =
            to == self.id || env.healed || env.gossip.view(self.index, env.now).of(to) == Liveness::Up;
        let is_unsent = !is_up && env.rng.chance(100);
        env.counts.add(Kind::Unsent, is_unsent.into());
        // The network treats each question by itself, which covers all that can happen to a batch.
        for (id, question) in questions {
            let ask_id = env.fresh();
            let on_link = env.links.as_ref().map_or(0, |links| links.round_trip(self.index, index_of(to)));
            let until = env.now + env.plan.ask_timeout + on_link;
            self.requests.asked.insert(ask_id, Awaited { id, to, until });
            env.note(|| format!("{} asks {} #{ask_id}: {question:?}", self.index, index_of(to)));
            if is_unsent {
                self.requests.answered(ask_id, Answer::Unsent);
            } else if to == self.id {
                self.serve(self.index, ask_id, question, env);
            } else {
                env.send(self.index, index_of(to), Packet::Ask { ask_id, question });
            }
        }
        for forwarded in forwards {
            let (id, request, timeout) = (forwarded.id, Arc::new(forwarded.arrived()), forwarded.left);
            let ask_id = env.fresh();
            env.counts.add(Kind::RepeatForwarded, request.window.is_some_and(|it| it.is_repeat).into());
            // Some links break while they wait for the result.
            let breaks = !env.healed && env.rng.chance(env.plan.repeats.breaks);
            let until =
                env.now + if breaks { env.plan.ask_timeout } else { 2 * timeout.as_micros() as Micros };
            env.note(|| format!("{} forwards to {} #{ask_id}: {request:?}", self.index, index_of(to)));
            self.requests.forwarded.insert(ask_id, Awaited { id, to, until });
            if is_unsent {
                self.requests.forward_ended(ask_id, Err(Failure::Unsent));
            } else {
                let forward = Forward { ask_id, request, timeout, deadline: env.moment() + timeout };
                env.send(self.index, index_of(to), Packet::Forward(forward));
            }
        }
    }

    fn reply(&mut self, Ended { request, waiter, result, .. }: Ended<Caller>, env: &mut Env) {
        let result = result.map(|reply| *reply);
        match waiter {
            Caller::Client(command) => {
                env.check_reply(command, &result);
                let reply = Reply::of(&result);
                if let Some(found) = env.watched.get_mut(&command.number).filter(|_| reply == Reply::Done) {
                    *found = Some(result.map_or(Record::as_read(None, 0), coordinator::Reply::into_record));
                }
                env.after(0, Event::Replied { command: command.number, reply });
            }
            Caller::Origin(command, is_repeat) => repeats::hears(command, is_repeat, &result, env),
            Caller::Node(from, ask_id) => {
                env.counts.add(Kind::PassedBack, matches!(result, Err(Failure::PassedBack(_))).into());
                env.send(self.index, from, Packet::Done { ask_id, result });
            }
            Caller::Scan(scan) => self.continue_scan(scan, result, env),
            Caller::Contender(call, _) => _ = env.lock_answers.insert(call, result),
            Caller::Queue(id, _) => self.queue_request_ended(id, result, env),
            Caller::Tree(done) => _ = done.send(result),
            Caller::Deal(id) => transactions::hears(id, &request, &result, env),
            Caller::Upkeep(done) => drop(done),
        }
    }
}
