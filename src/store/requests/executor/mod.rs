//! Runs the core's [`Executor`](crate::core::executor::Executor).
//!
//! Its steps read and write the engine. On a disk, they therefore have a thread of their own, and `syncs` has another
//! one. So the entries for the next sync collect while the last one runs, and pings never wait for either. In memory,
//! the steps run in a task. `timers` sends the ticks and the collections, and `health` knows how the other nodes are.

mod health;
mod syncs;
mod timers;

use super::Requests;
use crate::core::coordinator::{self, MemoryLimits};
use crate::core::executor::{Input, Now, Outputs};
use crate::core::ring::node::NodeId;
use crate::core::sets::{self, Body, Message};
use crate::storage::StorageError;
use crate::storage::memory_limit::shares;
use crate::store::commit::committer::panic_message;
use crate::store::owner::executor::{Event, NodeExecutor};
use crate::store::ring::FETCH_TIMEOUT;
use crate::wire::budget::Held;
use crate::wire::trace::Trace;
use futures_util::FutureExt;
use health::Members;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use syncs::Syncer;
use timers::Activity;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The most events that are taken at once.
const MAX_EVENTS: usize = 256;

/// The executor, and the state of its thread.
struct Running {
    executor: Box<NodeExecutor>,
    syncer: Syncer,
    members: Members,
    activity: Arc<Activity>,
    /// The inputs for the next step.
    inputs: Vec<Input>,
    /// The nodes that have got a message, and have sent none since.
    awaited: BTreeSet<NodeId>,
    /// The memory of the keys that are locked.
    held: Held,
    /// The last fetch of a layout.
    fetching: Option<JoinHandle<()>>,
}

impl Requests {
    /// Runs the executor, from the node's first layout on.
    pub(in crate::store) async fn run_executor(self: Arc<Self>) {
        let Some(mut events) = self.owner.executor.receiver.lock().take() else { return };
        let (executor, promises) = loop {
            match events.recv().await {
                Some(Event::Opened(executor, promises)) => break (executor, promises),
                Some(_) => {}
                None => return,
            }
        };
        let _or_stopped = self.ring.location().watch().wait_for(Option::is_some).await.is_ok();
        let activity = Arc::new(Activity::default());
        let steps = async {
            let running = Running {
                executor,
                syncer: Syncer::start(&self.owner, promises)?,
                members: Members::default(),
                activity: activity.clone(),
                inputs: Vec::new(),
                awaited: BTreeSet::new(),
                held: self.budget.nothing(),
                fetching: None,
            };
            if self.owner.engine.needs_sync() {
                running.start_thread(Arc::downgrade(&self), events)
            } else {
                running.run_here(&self, events).await
            }
        };
        let steps = steps.map(|result| result.map_err(|error| self.owner.fail(error.to_string())));
        let _failure_is_reported =
            tokio::join!(steps, self.tick_executor(&activity), self.collect_regularly());
    }
}

impl Running {
    async fn run_here(
        mut self,
        requests: &Arc<Requests>,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) -> Result<(), StorageError> {
        let mut batch = Vec::new();
        while events.recv_many(&mut batch, MAX_EVENTS).await > 0 {
            self.work(batch.drain(..), requests)?;
        }
        Ok(())
    }

    /// The thread ends when the node is dropped.
    fn start_thread(
        mut self,
        node: Weak<Requests>,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) -> Result<(), StorageError> {
        let runtime = Handle::current();
        let run = move || {
            let (_in_runtime, mut batch) = (runtime.enter(), Vec::new());
            while events.blocking_recv_many(&mut batch, MAX_EVENTS) > 0
                && let Some(requests) = node.upgrade()
            {
                let why = match catch_unwind(AssertUnwindSafe(|| self.work(batch.drain(..), &requests))) {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(panic) => format!("the executor's thread panicked: {}", panic_message(&*panic)),
                };
                return requests.owner.fail(why);
            }
        };
        let thread = std::thread::Builder::new().name("executor".into()).spawn(run);
        thread
            .map(drop)
            .map_err(|source| StorageError::Io { what: "starting the executor's thread".into(), source })
    }

    /// Gives the executor these events and carries out what it says, until nothing more follows at once.
    fn work(
        &mut self,
        events: impl Iterator<Item = Event>,
        requests: &Arc<Requests>,
    ) -> Result<(), StorageError> {
        let (mut memory, mut inspections) = (Vec::new(), Vec::new());
        for event in events {
            match event {
                Event::Opened(..) => unreachable!("an executor is opened once"),
                Event::Inputs(mut inputs) => self.inputs.append(&mut inputs),
                Event::Messages(from, messages, held) => {
                    self.receive(from, messages, requests);
                    memory.push(held);
                }
                Event::Inspect(look) => inspections.push(look),
            }
        }
        let has_ticked = self.inputs.iter().any(|input| matches!(input, Input::Tick));
        let has_work = !memory.is_empty() || self.inputs.len() > usize::from(has_ticked);
        self.activity.begin_step(has_ticked, requests.ring.now());
        if has_ticked {
            self.tick(requests);
        }
        let mut has_sent = false;
        while !self.inputs.is_empty() {
            let outputs = self.step(requests)?;
            has_sent |= !outputs.messages.is_empty();
            self.carry_out(outputs, requests)?;
        }
        self.activity.end_step(has_work || has_sent || !self.executor.is_idle(), requests.ring.now());
        inspections.into_iter().for_each(|look| look(&self.executor));
        Ok(())
    }

    fn receive(&mut self, from: NodeId, messages: Vec<Message>, requests: &Requests) {
        self.awaited.remove(&from);
        let fetched = messages.iter().filter(|message| matches!(message.body, Body::Fetched(_))).count();
        if fetched > 0 {
            requests.owner.executor.fetched.fetch_add(fetched as u64, Ordering::Relaxed);
        }
        if requests.cache.is_in_use() {
            messages
                .iter()
                .flat_map(Message::appended)
                .for_each(|written| requests.cache.forget(&written.key));
        }
        self.inputs.extend(messages.into_iter().map(|message| Input::Message(from, message)));
    }

    fn tick(&mut self, requests: &Requests) {
        if !self.awaited.is_empty() {
            requests.inbox.send(coordinator::Input::Awaited(Vec::from_iter(take(&mut self.awaited))));
        }
        self.held.resize(self.executor.held_bytes());
        self.members.refresh(requests);
    }

    fn step(&mut self, requests: &Requests) -> Result<Outputs, StorageError> {
        let (location, me) = (requests.ring.location(), requests.ring.me);
        let (liveness, silent) = (location.present_liveness(), requests.silent.load());
        let moment = requests.ring.now();
        self.syncer.note(&self.inputs);
        let own_health = self.syncer.health(moment).min(self.members.health(me));
        let health = |node| {
            if node == me { own_health } else { self.members.health_of_other(node, &liveness, &silent) }
        };
        let own_space = self.syncer.free_space();
        let free_space = |node| if node == me { own_space } else { self.members.free_space(node) };
        let (limits, of_others) = (shares().coordinator, requests.budget.held() - self.held.bytes());
        let (time, knows_time) = location.read_time();
        let now = Now {
            sets: sets::Now { moment, time, knows_time, health: &health, free_space: &free_space },
            liveness: &liveness,
            round_trip: location.round_trip(),
            pauses_writes: requests.owner.pauses_writes(),
            memory: MemoryLimits { total: limits.total.saturating_sub(of_others), ..limits },
        };
        self.executor.step(self.inputs.drain(..), &now)
    }

    fn carry_out(&mut self, outputs: Outputs, requests: &Arc<Requests>) -> Result<(), StorageError> {
        let Outputs { results, asks, judgings, messages, promises, sync, newer_layout_at, traced } = outputs;
        for (trace, _) in traced {
            Trace::from(trace).say("this node's executor has got it");
        }
        let mut frames = BTreeMap::<NodeId, Vec<Message>>::new();
        for (to, message) in messages {
            frames.entry(to).or_default().push(message);
        }
        for (to, frame) in frames {
            self.awaited.insert(to);
            requests.links.replicate(to, frame);
        }
        self.inputs.extend(self.syncer.sync(sync, promises, requests)?.map(Input::Synced));
        if !results.is_empty() {
            requests.inbox.send(coordinator::Input::Results(requests.ring.me, results));
        }
        for (id, request, deadline) in asks {
            requests.inbox.send(coordinator::Input::Ask(id, Box::new(request), deadline));
        }
        for judging in judgings {
            let key = judging.key.clone();
            let mut judged = requests.interpreter.judge(judging).map(|judged| Input::Judged(key, judged));
            if let Some(input) = (&mut judged).now_or_never() {
                self.inputs.push(input);
            } else {
                let owner = requests.owner.clone();
                tokio::spawn(judged.map(move |input| owner.executor.send(Event::Inputs(vec![input]))));
            }
        }
        if let Some(from) = newer_layout_at {
            self.fetch_layout(from, requests);
        }
        Ok(())
    }

    fn fetch_layout(&mut self, from: NodeId, requests: &Requests) {
        if self.fetching.as_ref().is_none_or(JoinHandle::is_finished) {
            let (location, epoch) = (requests.ring.location().clone(), self.executor.epoch() + 1);
            let fetch =
                async move { _ = location.catch_up(from, epoch, Instant::now() + FETCH_TIMEOUT).await };
            self.fetching = Some(tokio::spawn(fetch));
        }
    }
}
