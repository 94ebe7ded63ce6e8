//! Runs the core's [`Executor`](crate::core::executor::Executor).
//!
//! Its steps run in a task, so that a request needs no further thread until it has to be durable. They write into a
//! [`Buffer`], which the thread of `syncs` flushes. So the entries for the next sync collect while the last one runs.
//! The steps that may be long, or may wait for that thread, move to a blocking thread: `pace` says which.
//!
//! `timers` sends the ticks, and `health` knows how the other nodes are. `signals` shows operators
//! the state of the sets, and `traces` lets followers log traced writes.

mod health;
mod pace;
mod signals;
mod syncs;
mod timers;
mod traces;

use super::Requests;
use crate::core::coordinator::{self, MemoryLimits};
use crate::core::executor::{Input, Now, Outputs};
use crate::core::replica::store::Buffer;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Epoch;
use crate::core::sets::{self, Body, Message};
use crate::location::tasks;
use crate::storage::StorageError;
use crate::storage::memory_limit::shares;
use crate::store::blocking;
use crate::store::commit::committer::AnyEngine;
use crate::store::owner::executor::{Event, Inspection, NodeExecutor, Opened};
use crate::store::ring::FETCH_TIMEOUT;
use crate::wire::budget::Held;
use crate::wire::trace::Trace;
use futures_util::FutureExt;
use health::Members;
use pace::{Pace, is_full};
use signals::Publisher;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use syncs::Syncer;
use timers::Activity;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use traces::Traces;

/// The most events that are taken at once.
const MAX_EVENTS: usize = 256;

/// The executor, and the state of its task.
struct Running {
    executor: NodeExecutor,
    buffer: Arc<Buffer<AnyEngine>>,
    syncer: Syncer,
    members: Members,
    activity: Arc<Activity>,
    pace: Pace,
    traces: Traces,
    /// The inputs for the next step.
    inputs: Vec<Input>,
    /// The memory of the messages among them.
    received: Vec<Held>,
    inspections: Vec<Inspection>,
    /// The memory of the keys that are locked.
    held: Held,
    /// The last fetch of a layout.
    fetching: Option<JoinHandle<()>>,
    /// The last epoch for which it has asked the members whether they agree.
    compared: Epoch,
    publisher: Publisher,
}

impl Requests {
    /// Runs the executor, from the node's first layout on.
    pub(in crate::store) async fn run_executor(self: Arc<Self>) {
        let Some(mut events) = self.owner.executor.receiver.lock().take() else { return };
        let Opened { executor, buffer, promises } = loop {
            match events.recv().await {
                Some(Event::Opened(opened)) => break *opened,
                Some(_) => {}
                None => return,
            }
        };
        let _or_stopped = self.ring.location().watch().wait_for(Option::is_some).await.is_ok();
        let activity = Arc::new(Activity::default());
        let steps = async {
            let running = Box::new(Running {
                executor,
                syncer: Syncer::start(&self.owner, buffer.clone(), promises)?,
                buffer,
                members: Members::default(),
                activity: activity.clone(),
                pace: Pace::default(),
                traces: Traces::default(),
                inputs: Vec::new(),
                received: Vec::new(),
                inspections: Vec::new(),
                held: self.budget.nothing(),
                fetching: None,
                compared: 0,
                publisher: Publisher::default(),
            });
            running.run(&self, events).await
        };
        // It needs a task of its own to notice a step that blocks this one.
        let mut ticker = JoinSet::new();
        ticker.spawn(self.clone().tick_executor(activity.clone()));
        if let Err(error) = steps.await {
            self.owner.fail(error.to_string());
        }
        ticker.join_all().await;
    }
}

impl Running {
    async fn run(
        mut self: Box<Self>,
        requests: &Arc<Requests>,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) -> Result<(), Arc<StorageError>> {
        let mut batch = Vec::new();
        while events.recv_many(&mut batch, MAX_EVENTS).await > 0 {
            for event in batch.drain(..) {
                self.take(event, requests);
            }
            if requests.owner.engine.needs_sync()
                && self.pace.may_block(&self.inputs, &self.executor, &self.buffer)
            {
                let requests = requests.clone();
                self = blocking::run(move || self.work_blocking(&requests).map(|()| self)).await?;
            } else {
                self.work(requests)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, event: Event, requests: &Requests) {
        match event {
            Event::Opened(_) => unreachable!("an executor is opened once"),
            Event::Inputs(mut inputs) => self.inputs.append(&mut inputs),
            Event::Messages(from, messages, held) => {
                self.receive(from, messages, requests);
                self.received.push(held);
            }
            Event::Inspect(look) => self.inspections.push(look),
        }
    }

    /// Like [`Running::work`], but it first waits for the disk if that has fallen behind.
    fn work_blocking(&mut self, requests: &Arc<Requests>) -> Result<(), Arc<StorageError>> {
        if is_full(&self.buffer) {
            self.activity.begin_step(false, requests.ring.now());
            self.buffer.flush()?;
        }
        self.work(requests)
    }

    /// Gives the executor its inputs and carries out what it says, until nothing more follows at once.
    fn work(&mut self, requests: &Arc<Requests>) -> Result<(), Arc<StorageError>> {
        let has_ticked = self.inputs.iter().any(|input| matches!(input, Input::Tick));
        let mut has_worked = self.inputs.iter().any(Input::is_work);
        let began = requests.ring.now();
        self.activity.begin_step(has_ticked, began);
        if has_ticked {
            self.tick(requests);
        }
        while !self.inputs.is_empty() {
            let outputs = self.step(requests)?;
            self.buffer.check_flushes()?;
            has_worked |= !outputs.messages.is_empty();
            self.carry_out(outputs, requests)?;
        }
        self.received.clear();
        self.compare_layout(requests);
        if has_ticked {
            self.syncer.flush_unless_busy();
        }
        let now = requests.ring.now();
        self.pace.took(now.saturating_sub(began));
        self.activity.end_step(has_worked, &self.executor, now);
        self.publisher.end_step(has_worked, &self.executor, &requests.owner.executor, now);
        for look in self.inspections.drain(..) {
            look(&self.executor);
        }
        Ok(())
    }

    fn receive(&mut self, from: NodeId, messages: Vec<Message>, requests: &Requests) {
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
            sets: sets::Now {
                moment,
                time,
                knows_time,
                round_trip: location.round_trip(),
                health: &health,
                free_space: &free_space,
            },
            liveness: &liveness,
            pauses_writes: requests.owner.pauses_writes(),
            memory: MemoryLimits { total: limits.total.saturating_sub(of_others), ..limits },
        };
        self.executor.step(self.inputs.drain(..), &now)
    }

    fn carry_out(&mut self, outputs: Outputs, requests: &Arc<Requests>) -> Result<(), StorageError> {
        let Outputs {
            results,
            asks,
            judgings,
            messages,
            awaited,
            promises,
            sync,
            newer_layout_at,
            causes,
            traced,
        } = outputs;
        self.traces.note(&traced, requests.ring.now());
        for (trace, _) in traced {
            Trace::from(trace).say("this node's executor has got it");
        }
        let mut frames = BTreeMap::<NodeId, Vec<Message>>::new();
        for (to, message) in messages {
            frames.entry(to).or_default().push(message);
        }
        for (to, frame) in frames {
            let traces = self.traces.of(&frame);
            requests.owner.sending.count(&frame);
            requests.links.replicate(to, frame, traces);
        }
        self.inputs.extend(self.syncer.sync(sync, promises, requests)?.map(Input::Synced));
        if !results.is_empty() {
            requests.inbox.send(coordinator::Input::Results(requests.ring.me, results));
        }
        if !awaited.is_empty() {
            requests.inbox.send(coordinator::Input::Awaited(awaited));
        }
        if let Some(causes) = causes {
            requests.inbox.send(coordinator::Input::Causes(causes));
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

    /// Asks the members for their layouts, if the sets wait for that to delete segments.
    fn compare_layout(&mut self, requests: &Requests) {
        let sets = self.executor.sets();
        let layout = sets.placement().layout();
        if !sets.awaits_agreement() || self.compared == layout.epoch {
            return;
        }
        self.compared = layout.epoch;
        let (location, owner) = (requests.ring.location().clone(), Arc::downgrade(&requests.owner));
        let layout = layout.clone();
        tasks::spawn(async move {
            if location.is_agreed(&layout).await
                && let Some(owner) = owner.upgrade()
            {
                owner.executor.send(Event::Inputs(vec![Input::Agreed(layout.epoch)]));
            }
        });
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
