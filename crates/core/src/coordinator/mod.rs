//! The coordinator: all that a node decides about a request before and after an [executor](crate::executor) has it.
//!
//! Batches of requests, answers, layouts and ticks go in. Frames for other nodes, calls for this node's executor and
//! results come out. A single request is a batch of one, and the servers and the simulator run this same code. It has
//! three roles:
//!
//! | role | its question |
//! | --- | --- |
//! | `router` | When does a request begin, and which node gets it? |
//! | `orchestrator` | Which requests does a [transaction](crate::transaction) need? |
//! | `scanner` | Which owners does a [step of a scan](crate::request::scan) ask? |
//!
//! Each role has private state. They share the `context`, which has the layout, the table of requests and the outputs.
//!
//! **Calls go one way.** The router calls the orchestrator and the scanner. These never call the router, or each
//! other: they emit events. [`Coordinator::step`] handles all events before it takes the next answer or request. So
//! nothing is recursive, and a role is never entered while it is at work.
//!
//! **Order.** Requests that run at the same time may take effect in any order. Only those of one *sequence*, such as
//! the commands of a Redis connection, keep their order for each key.
//!
//! **Waiting.** Nothing here blocks. A request that has to wait has a `Place` in one of the roles, and a later step
//! moves it on. Then it shares frames with the other requests of that step. Once it may begin, it waits no longer than
//! until its deadline. `waits` finds out where the time of a slow request has gone.
//!
//! A put may also [`Wait`] for a key without a value. The router splits it into short requests, and the executor keeps
//! their order.
//!
//! `invariants` says what holds after each step.

mod context;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod messages;
mod orchestrator;
mod request;
pub mod round_robin;
mod router;
mod scanner;
mod waits;

pub use crate::request::question::TraceId;
pub(crate) use context::GracePeriod;
pub use context::{LEAST_ALLOWANCE, MemoryLimits};
pub use messages::{
    AskId, Call, Client, Ended, Forwarded, Frame, Input, Limit, Need, Now, Outputs, RequestId, Submitted,
    Ticket, Waiter, WorkflowId,
};
pub use orchestrator::Draft;
pub use request::{
    Declined, Excess, Failure, LONGEST_WAIT, Operation, Reply, Request, RequestKind, Scanning, Wait,
    WaitResult,
};
pub use waits::{Cause, SLOW, Waits};

use crate::request::question::Answer;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use context::{Context, Due, Event, Pending, Place, ReplyTo};
use foldhash::fast::FixedState;
use orchestrator::{Orchestrator, OrchestratorPlace};
use router::{Local, Router, RouterPlace};
use scanner::Scanner;
use std::sync::Arc;
use std::time::Duration;
use waits::Sampler;

/// How often the coordinator needs a tick while it has requests.
const TICK: Duration = Duration::from_millis(5);

/// See the module's documentation. `W` is the [`Waiter`] of a request.
#[derive(Debug)]
pub struct Coordinator<W> {
    context: Context<W>,
    router: Router<W>,
    scanner: Scanner,
    orchestrator: Orchestrator,
    sampler: Sampler,
}

impl<W: Waiter> Coordinator<W> {
    /// The coordinator of the node `me`. `secret` is a new random number. Clients must not know it, or they could
    /// choose keys with equal hashes.
    pub fn new(me: NodeId, layout: Arc<Layout>, secret: u64) -> Self {
        Coordinator {
            router: Router::new(FixedState::with_seed(secret)),
            scanner: Scanner::default(),
            orchestrator: Orchestrator::new(me, secret),
            sampler: Sampler::default(),
            context: Context::new(me, layout, secret),
        }
    }

    /// Sets the limits for values, from the next step on.
    pub fn limit_memory(&mut self, limits: MemoryLimits) {
        self.context.memory = limits;
    }

    /// The memory for the values of transactions, and for those that the requests in progress have on their way.
    pub fn bytes(&self) -> usize {
        self.context.workflow_bytes + self.router.cost_in_progress()
    }

    /// The most keys of one attempt. A script can make that more than any request has named.
    pub fn most_keys(&self) -> usize {
        self.orchestrator.most_keys()
    }

    /// Takes in what has happened, and returns what the node has to do.
    pub fn step(&mut self, inputs: impl IntoIterator<Item = Input<W>>, now: &Now<'_>) -> &mut Outputs<W> {
        self.router.beat(now);
        self.context.begin_step(now);
        if !Arc::ptr_eq(&self.context.layout, now.layout) {
            self.install(now);
        }
        for input in inputs {
            self.take(input, now);
            self.handle_events(now);
        }
        self.do_what_is_due(now);
        self.context.end_step(now.moment)
    }

    /// The longest time until the next [`Input::Tick`]. A much longer time without a step counts as a suspension.
    pub fn tick_every(&self) -> Duration {
        if self.is_busy() { TICK } else { router::BEAT }
    }

    /// Whether it has nothing to do, not even for requests that have ended.
    pub fn is_idle(&self) -> bool {
        !self.is_busy() && self.in_flight() == 0
    }

    /// Whether it has more to do than to let puts wait, which may go on for days.
    fn is_busy(&self) -> bool {
        self.in_flight() > self.context.waits.total()
            || !self.orchestrator.is_idle()
            || self.context.detector.is_waiting()
    }

    /// How many requests have been submitted and have not ended.
    pub fn in_flight(&self) -> usize {
        self.context.requests.len() + self.router.queued()
    }

    /// The nodes that don't answer this one.
    pub fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.context.detector.silent()
    }

    /// The router, and all that it may call.
    fn split(&mut self) -> (&mut Router<W>, Local<'_, W>) {
        let Coordinator { context, router, scanner, orchestrator, .. } = self;
        (router, Local { cx: context, scanner, orchestrator })
    }

    fn take(&mut self, input: Input<W>, now: &Now<'_>) {
        match input {
            Input::Requests(requests) => {
                let mut requests = requests.into_iter();
                while let Some(submitted) = requests.next() {
                    self.context.prefetch_submitted(requests.as_slice());
                    let (router, local) = &mut self.split();
                    router.submit(submitted, local, now);
                    self.handle_events(now);
                }
            }
            Input::Answers(from, answers) => {
                if answers.iter().any(|(_, answer)| *answer == Answer::Hangs) {
                    self.context.detector.cut(from, now.moment);
                } else if answers
                    .iter()
                    .any(|(_, answer)| !matches!(answer, Answer::Silence | Answer::Unsent))
                {
                    self.context.detector.heard(from, now.moment);
                }
                for (ticket, answer) in answers {
                    self.scanner.answered(from, ticket, answer, &mut self.context, now.moment);
                    self.handle_events(now);
                }
            }
            Input::Results(from, results) => {
                let failures = results.iter().map(|(_, result)| result.as_ref().err());
                self.context.detector.reported(from, failures, now.moment);
                let mut results = results.into_iter();
                while let Some((id, result)) = results.next() {
                    self.context.prefetch_forwarded(results.as_slice());
                    let (router, local) = &mut self.split();
                    router.forward_ended(id, from, result, local, now);
                    self.handle_events(now);
                }
            }
            Input::Ask(id, request, deadline) => {
                self.context.ask(request, ReplyTo::Executor(id), None, deadline)
            }
            Input::Awaited(nodes) => {
                nodes.into_iter().for_each(|node| self.context.detector.awaits(node, now.moment))
            }
            Input::Ran(workflow, draft) => self.orchestrator.ran(workflow, draft, &mut self.context),
            Input::Provided(need) => self.provided(need, now),
            Input::Causes(causes) => self.sampler.in_executor = causes.into_iter().collect(),
            Input::Stopping => self.router.stop(),
            Input::Interrupted => self.orchestrator.time_out_abandoned(&mut self.context, now.moment),
            Input::Tick => self.tick(now),
        }
    }

    fn handle_events(&mut self, now: &Now<'_>) {
        let (router, local) = &mut self.split();
        while let Some(event) = local.cx.next_event() {
            match event {
                Event::Scanned(id, reply, unconfirmed) => {
                    local.orchestrator.show_page(id, reply, unconfirmed, local.cx)
                }
                Event::Ended { id, result, expired_at_ms } => {
                    router.end_once_saved(id, result, expired_at_ms, local, now);
                }
                Event::Route(id) => router.route(id, local, now),
                Event::PutOff(id, next) => router.put_off(id, next, local.cx),
                Event::Unlocked(id) => router.release_keys(id),
                Event::MovedAside(id) => router.move_aside(id, local.cx),
                Event::Wrote(written) => router.wrote(written),
            }
        }
    }

    /// Does all that has become possible, and then begins new work as far as there is room for it.
    fn do_what_is_due(&mut self, now: &Now<'_>) {
        loop {
            let (router, local) = &mut self.split();
            match local.cx.due.pop_front() {
                Some(Due::Start(id)) => router.start(id, local, now),
                Some(Due::Workflow(workflow)) => local.orchestrator.advance(workflow, local.cx, now),
                None => {
                    let has_begun = local.orchestrator.begin_next(local.cx, now)
                        || router.admit_next(local, now)
                        || router.begin_batch(local, now);
                    if !has_begun {
                        return;
                    }
                }
            }
            self.handle_events(now);
        }
    }

    fn install(&mut self, now: &Now<'_>) {
        self.context.install(now.layout.clone());
        self.scanner.install(&mut self.context, now);
        self.handle_events(now);
        for id in self.context.select(|pending| pending.place == Place::Router(RouterPlace::Layout)) {
            let (router, local) = &mut self.split();
            router.route(id, local, now);
            self.handle_events(now);
        }
    }

    fn provided(&mut self, need: Need, now: &Now<'_>) {
        self.context.stall.provided(need);
        for id in self.context.select(|pending| pending.place.need() == Some(need)) {
            let (router, local) = &mut self.split();
            let pending = &mut local.cx.requests[id];
            pending.has_asked_time |= need == Need::Time;
            match pending.place {
                Place::Orchestrator(OrchestratorPlace::Time) | Place::Router(RouterPlace::Time) => {
                    router.route(id, local, now)
                }
                Place::Router(RouterPlace::SavedTime(at_ms)) => router.time_saved(id, at_ms, local, now),
                _ => {}
            }
            self.handle_events(now);
        }
    }

    fn tick(&mut self, now: &Now<'_>) {
        self.sampler.look(&self.scanner, &self.orchestrator, &mut self.context, now.moment);
        self.router.tick(&mut self.context, now);
        self.scanner.tick(&mut self.context, now.moment);
        self.handle_events(now);
        for id in self.router.outdated_waits(&self.context, now) {
            let (router, local) = &mut self.split();
            router.interrupt_wait(id, local, now);
            self.handle_events(now);
        }
        for id in self.context.select(|pending| self.is_overdue(pending, now)) {
            // The end of one waiter may have begun the turn of another.
            if !self.context.requests.get(id).is_some_and(|pending| self.is_overdue(pending, now)) {
                continue;
            }
            let (router, local) = &mut self.split();
            match local.cx.requests[id].place {
                Place::Router(place) => router.time_out(id, place, local, now),
                Place::Orchestrator(place) => place.time_out(id, local.cx),
                Place::Scanner | Place::Event => {}
            }
            self.handle_events(now);
        }
        self.orchestrator.tick(&mut self.context, now.moment);
    }

    fn is_overdue(&self, pending: &Pending<W>, now: &Now<'_>) -> bool {
        match pending.place {
            Place::Router(place) => place.is_overdue(pending, &self.orchestrator, &self.context, now),
            Place::Orchestrator(place) => place.is_overdue(pending.deadline, now.moment),
            Place::Scanner | Place::Event => false,
        }
    }
}

#[cfg(test)]
mod tests;
