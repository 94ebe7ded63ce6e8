//! The task that runs the core's [`Coordinator`].
//!
//! In each step it gives the coordinator all that has arrived, and carries out what comes back. So under load, the
//! requests of many clients share frames, syncs and readings of the clocks. The task decides nothing, and never waits:
//! what takes time runs beside it, and reports to its inbox. Only the steps themselves can't: while they may be long,
//! the whole task moves to a blocking thread for them.

use super::Requests;
use crate::core::coordinator::{
    Coordinator, Ended, Failure, Frame, Input, MemoryLimits, Need, Now, Operation, Outputs, Reply, Request,
    RequestKind, Waiter,
};
use crate::core::executor;
use crate::core::record::database::is_internal;
use crate::core::replica::Replica;
use crate::core::request::sketch::Sampler;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Moment;
use crate::core::ring::token::Epoch;
use crate::storage::memory_limit::shares;
use crate::store::blocking;
use crate::store::calls::{Caller, Event};
use crate::store::commit::committer::AnyEngine;
use crate::store::counters::Ending;
use crate::store::error::StoreError;
use crate::store::owner::executor::Event as ExecutorEvent;
use crate::store::ring::FETCH_TIMEOUT;
use crate::store::traffic::Finished;
use crate::wire::budget::Held;
use crate::wire::trace::Trace;
use futures_util::FutureExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The most events that are taken at once. Then the other tasks have their turn.
const MOST_EVENTS: usize = 256;

/// A step begins when it has so many requests and answers. More would not fit into the processor's cache.
const STEP_ITEMS: usize = 64;

/// Other tasks run when the steps have taken so long together. The steps of a large transaction may follow each
/// other without a pause.
const BUSY: Duration = Duration::from_millis(5);

/// A transaction with more keys is *large*: the steps that begin and judge it take more than a few milliseconds.
const MANY_KEYS: usize = 2048;

/// The coordinator, and the state of its task.
struct Running {
    coordinator: Coordinator<Caller>,
    task: Task,
}

/// The state of the task beside the coordinator.
struct Task {
    requests: Arc<Requests>,
    replica: Arc<Replica<AnyEngine>>,
    layout: Arc<Layout>,
    /// The inputs for the next step, and the number of requests and answers in them.
    inputs: Vec<Input<Caller>>,
    items: usize,
    /// What the executor gets when it no longer hangs. Its mailbox would keep the values of calls that have timed out.
    for_executor: Vec<executor::Input>,
    /// See [`BUSY`].
    busy: Duration,
    /// The number of [large](MANY_KEYS) transactions in progress.
    large: usize,
    /// Whether scripts had made an attempt as large at the last tick.
    has_grown_large: bool,
    /// What is being provided.
    needs: Vec<Need>,
    /// The epoch of the layout that is being fetched, and until when.
    fetching: (Epoch, Instant),
    /// The work beside the task. It ends with the task.
    beside: JoinSet<()>,
    sampler: Sampler,
    /// The memory that the coordinator had at the last tick.
    held: Held,
    /// When the last step began.
    now: Moment,
    /// The number of the [period](crate::location::interruptions) of that step.
    period: u64,
}

impl Requests {
    /// Runs the coordinator, from the node's first layout on.
    pub(in crate::store) async fn run(self: Arc<Self>) {
        let Some(mut inbox) = self.events.lock().take() else { return };
        let _or_stopped = self.ring.location().watch().wait_for(Option::is_some).await.is_ok();
        let (Ok(layout), Ok(committer)) = (self.ring.layout(), self.owner.committer()) else { return };
        let coordinator =
            Coordinator::new(self.ring.me, layout.clone(), self.ring.location().sources().random());
        let task = Task {
            requests: self.clone(),
            replica: committer.replica().clone(),
            layout,
            inputs: Vec::new(),
            items: 0,
            for_executor: Vec::new(),
            busy: Duration::ZERO,
            large: 0,
            has_grown_large: false,
            needs: Vec::new(),
            fetching: (0, Instant::now()),
            beside: JoinSet::new(),
            sampler: Sampler::default(),
            held: self.budget.nothing(),
            now: Moment::ZERO,
            period: self.ring.interruptions().period_number(),
        };
        let mut running = Box::new(Running { coordinator, task });
        running.count_memory();
        let (mut events, mut tick) = (Vec::new(), pin!(sleep_until(Instant::now())));
        loop {
            let ticks = tokio::select! {
                biased;
                () = &mut tick => true,
                _ = inbox.recv_many(&mut events, MOST_EVENTS) => false,
            };
            if ticks {
                // Answers that have arrived in time must count before the tick ends their requests.
                events.extend((0..inbox.len()).filter_map(|_| inbox.try_recv().ok()));
                events.push(Event::Input(Input::Tick));
                while running.task.beside.try_join_next().is_some() {}
            }
            for event in events.drain(..) {
                match event {
                    Event::Input(input) => running.task.take(input),
                    Event::RunHere(node, id, program, deadline) => {
                        let requests = self.clone();
                        running.task.beside(async move {
                            Input::Results(node, vec![(id, requests.run_here(&program, deadline).await)])
                        });
                    }
                }
                if running.task.items >= STEP_ITEMS {
                    running = running.work().await;
                }
            }
            running = running.work().await;
            if ticks {
                running.task.drop_late_calls();
                running.count_memory();
                running.task.has_grown_large = running.coordinator.most_keys() > MANY_KEYS;
            }
            let next = Instant::now() + running.coordinator.tick_every();
            let next = if running.coordinator.is_idle() { self.ring.location().on_beat(next) } else { next };
            if ticks || next < tick.deadline() {
                tick.as_mut().reset(next);
            }
        }
    }
}

impl Running {
    /// Gives the coordinator its inputs and carries out what it says, until nothing more follows at once.
    async fn work(mut self: Box<Self>) -> Box<Self> {
        self.task.items = 0;
        while !self.task.inputs.is_empty() {
            if self.task.large > 0 || self.task.has_grown_large {
                self = blocking::run(move || self.step()).await;
                continue;
            }
            let began = Instant::now();
            self = self.step();
            self.task.busy += began.elapsed();
            if self.task.busy >= BUSY {
                self.task.busy = Duration::ZERO;
                tokio::task::yield_now().await;
            }
        }
        self
    }

    /// Charges the coordinator's memory to the node's total, and tells it how much the others have left.
    fn count_memory(&mut self) {
        let Task { requests, held, .. } = &self.task;
        held.resize(self.coordinator.bytes());
        let (limits, of_others) = (shares().coordinator, requests.budget.held() - held.bytes());
        self.coordinator
            .limit_memory(MemoryLimits { total: limits.total.saturating_sub(of_others), ..limits });
    }

    fn step(mut self: Box<Self>) -> Box<Self> {
        let Running { coordinator, task } = &mut *self;
        task.requests.ring.layout().into_iter().for_each(|layout| task.layout = layout);
        let outputs = task.step(coordinator);
        task.carry_out(outputs);
        if !coordinator.silent().eq(task.requests.silent.load().iter().copied()) {
            task.requests.silent.store(Arc::new(coordinator.silent().collect()));
        }
        self
    }
}

/// The number of keys of a request.
fn keys(request: &Request) -> usize {
    if let Operation::Transact(transaction) = &request.operation { transaction.keys().len() } else { 1 }
}

/// Whether a request is a [large](MANY_KEYS) transaction.
pub(super) fn is_large(request: &Request) -> bool {
    keys(request) > MANY_KEYS
}

/// Whether an operator should hear of an error. A client that has sent a window sends a declined request again.
fn is_failure(error: &StoreError, ending: Ending, is_gone_at_once: bool) -> bool {
    ending != Ending::Answered && !matches!(error, StoreError::Declined(_)) && !is_gone_at_once
}

/// The size of the values in a reply.
fn reply_bytes(reply: &Reply) -> usize {
    let of_record =
        reply.record.as_ref().and_then(|record| record.value.as_ref()).map_or(0, |value| value.len());
    reply.value.len() + of_record + reply.replies.iter().flatten().map(|it| it.value.len()).sum::<usize>()
}

impl Task {
    fn take(&mut self, input: Input<Caller>) {
        match &input {
            Input::Requests(all) => {
                for submitted in all {
                    self.items += keys(&submitted.request).max(1);
                    self.large += usize::from(submitted.waiter.is_large);
                }
            }
            Input::Answers(_, all) => self.items += all.len(),
            Input::Results(_, all) => self.items += all.len(),
            Input::Provided(need) => self.needs.retain(|other| other != need),
            Input::Ask(..)
            | Input::Awaited(_)
            | Input::Causes(_)
            | Input::Ran(..)
            | Input::Stopping
            | Input::Interrupted
            | Input::Tick => {}
        }
        self.inputs.push(input);
    }

    fn step<'c>(&mut self, coordinator: &'c mut Coordinator<Caller>) -> &'c mut Outputs<Caller> {
        let (layout, location) = (&self.layout, self.requests.ring.location());
        let period = self.requests.ring.interruptions().period_number();
        if std::mem::replace(&mut self.period, period) != period {
            self.inputs.insert(0, Input::Interrupted);
        }
        let liveness = location.present_liveness();
        let (known, (time, knows_time)) = (location.topology(), location.read_time());
        let now = Now {
            layout,
            knows_time,
            time,
            node_ms: location.clocks().now_ms(),
            wall_ms: location.sources().wall_ms(),
            moment: self.requests.ring.now(),
            must_save: &|at_ms| location.clocks().must_save(at_ms),
            liveness: &liveness,
            topology: known.as_deref().map(|known| &known.topology),
            received_at: &|id| self.requests.links.received_at(id).map(|at| self.requests.ring.moment(at)),
            newest_stamp: &|| self.replica.clock().last(),
        };
        self.now = now.moment;
        coordinator.step(self.inputs.drain(..), &now)
    }

    fn carry_out(&mut self, outputs: &mut Outputs<Caller>) {
        let requests = self.requests.clone();
        for (trace, node) in outputs.traced.drain(..) {
            Trace::from(trace).say(format_args!("this node forwards it to node {node:.8}"));
        }
        for frame in outputs.frames.drain(..) {
            if frame.to == requests.ring.me {
                self.ask_own_replica(frame);
            } else {
                requests.links.send(frame);
            }
        }
        self.call_executor(outputs);
        let ended = outputs.ended.len();
        outputs.ended.drain(..).for_each(|ended| self.end(ended));
        requests.in_flight.fetch_sub(ended, Ordering::AcqRel);
        for (workflow, draft) in outputs.drafts.drain(..) {
            self.at_once_or_beside(
                requests.interpreter.run(draft).map(move |draft| Input::Ran(workflow, draft)),
            );
        }
        for need in outputs.needs.drain(..) {
            if !self.needs.contains(&need) {
                self.needs.push(need);
                self.beside(provide(requests.clone(), need));
            }
        }
        let is_new = |epoch| epoch > self.fetching.0 || Instant::now() >= self.fetching.1;
        if let Some((from, epoch)) = outputs.fetch.take().filter(|(_, epoch)| is_new(*epoch)) {
            let (location, until) = (requests.ring.location().clone(), Instant::now() + FETCH_TIMEOUT);
            self.fetching = (epoch, until);
            self.beside(async move { location.catch_up(from, epoch, until).map(|_| Input::Tick).await });
        }
    }

    fn call_executor(&mut self, outputs: &mut Outputs<Caller>) {
        let mailbox = &self.requests.owner.executor;
        let hangs = *mailbox.hangs.borrow();
        if hangs {
            // A cancelled write may be in the mailbox already, or wait here.
            let cancellations =
                outputs.calls.iter().filter(|(_, call)| call.request.operation == Operation::Cancel);
            for (id, call) in cancellations.filter(|(_, call)| call.window.is_some()) {
                mailbox.send(ExecutorEvent::Inputs(vec![executor::Input::Call(*id, call.clone())]));
            }
        }
        let calls = outputs.calls.drain(..).map(|(id, call)| executor::Input::Call(id, call));
        let answers = outputs.answers.drain(..).map(|(id, result)| executor::Input::Answered(id, result));
        self.for_executor.extend(calls.chain(answers));
        if !hangs && !self.for_executor.is_empty() {
            mailbox.send(ExecutorEvent::Inputs(std::mem::take(&mut self.for_executor)));
        }
    }

    /// Drops the calls that the executor has not got in time. The coordinator ends their requests by itself.
    fn drop_late_calls(&mut self) {
        let is_late =
            |input: &_| matches!(input, executor::Input::Call(_, call) if call.deadline <= self.now);
        self.for_executor.retain(|input| !is_late(input));
    }

    /// Runs work beside the task, and gives the coordinator its result.
    fn beside(&mut self, work: impl Future<Output = Input<Caller>> + Send + 'static) {
        let inbox = self.requests.inbox.clone();
        self.beside.spawn(async move { inbox.send(work.await) });
    }

    /// The same, unless the work ends without waiting.
    fn at_once_or_beside(&mut self, mut work: impl Future<Output = Input<Caller>> + Send + Unpin + 'static) {
        match (&mut work).now_or_never() {
            Some(input) => self.inputs.push(input),
            None => self.beside(work),
        }
    }

    fn ask_own_replica(&mut self, Frame { to: me, questions, .. }: Frame) {
        for (ticket, question) in questions {
            let answer = self.requests.owner.clone().answer(me, question);
            self.beside(answer.map(move |answer| Input::Answers(me, vec![(ticket, answer)])));
        }
    }

    /// Counts a request that has ended, and gives its caller the result.
    fn end(&mut self, Ended { request, waiter, result, took, waits, has_waited }: Ended<Caller>) {
        self.large -= usize::from(waiter.is_large);
        let requests = &self.requests;
        let was_refused = matches!(result, Err(Failure::Overloaded));
        if was_refused {
            requests.refused.fetch_add(1, Ordering::Relaxed);
        }
        if has_waited {
            requests.owner.note_wait(self.now);
        }
        let mut result = result.map_err(|failure| requests.explain(failure, &request, &self.layout));
        let is_own = matches!(
            request.operation,
            Operation::GetLocal
                | Operation::Unlock
                | Operation::Cancel
                | Operation::Wait
                | Operation::Offer(_)
        ) || request.kind() == RequestKind::Step
            || request.keys().all(|(key, ..)| is_internal(key));
        let ending = Ending::of(&request, &result);
        if let Some(took) = took.filter(|_| !is_own) {
            requests.counters.ended(request.kind(), request.consistency, ending, took);
            if let Some(trace) = request.trace.map(Trace::from) {
                let (what, took) = (request.kind().name(), took.as_secs_f64() * 1e3);
                match &result {
                    Ok(_) => trace.say(format_args!("the {what} ended well after {took:.1} ms")),
                    Err(why) => trace.say(format_args!("the {what} ended after {took:.1} ms: {why}")),
                }
            }
        }
        // A request that this node passes back counts where it ends.
        let is_seen = !is_own
            && !matches!(request.operation, Operation::Scan(_))
            && (took.is_some() || !waiter.is_routed);
        let bytes = request.bytes() + result.as_deref().map_or(0, reply_bytes);
        let ended = Finished {
            request: &request,
            client: &waiter.access,
            is_forwarded: waiter.is_routed,
            commands: waiter.commands,
            name: waiter.name,
            bytes: if was_refused { 0 } else { bytes as u64 },
            took: waits.as_ref().map(|waits| waits.took()).or(took).unwrap_or_default(),
            waits: waits.as_deref(),
            has_waited,
            error: result
                .as_ref()
                .err()
                .filter(|error| is_seen && is_failure(error, ending, waits.is_none() && waiter.is_gone())),
        };
        // The orchestrator of a transaction only knows that it has waited for this node.
        let is_step = matches!(request.operation, Operation::Step(..)) && !is_internal(&request.key);
        if is_seen || is_step {
            requests.traffic.ended(&ended, &mut self.sampler, self.now);
        }
        if !request.reads() {
            // The cache has to forget the key before the client hears of the change.
            requests.forget_cached(&request);
            if !waiter.is_routed {
                result = result.map_err(|error| error.of_write(request.is_conditional()));
            }
        }
        requests.deliver(request, waiter, result);
    }
}

async fn provide(requests: Arc<Requests>, need: Need) -> Input<Caller> {
    let provided = match need {
        Need::Time => requests.ring.location().learn_time().map(|_| Ok(())).await,
        Need::SavedTime => requests.owner.saved_time().await.map(drop),
    };
    if provided.is_err() {
        // The disk has failed, so the node stops. Until then, the requests wait for their deadlines.
        std::future::pending::<()>().await;
    }
    Input::Provided(need)
}
