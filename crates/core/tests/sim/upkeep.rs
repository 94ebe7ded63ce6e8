//! The simulator's [`Driver`] of the core's upkeep.
//!
//! The futures of upkeep run inside a [`Process`], and can't borrow it. So each call of the driver queues a *task*,
//! which gets the process when the futures have been polled. Its result wakes the future that waits for it. A crash
//! loses all of this state.

use crate::backups;
use crate::counts::Kind;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Env, Micros, Packet, index_of};
use crate::gossip::View;
use crate::node::Process;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, stream};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use thrifty_core::replica::digest::{Digest, MAX_FINGERPRINTS, Parts};
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::{Refusal, Replica, Wanted};
use thrifty_core::ring::census::{Census, Vitals};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Segment;
use thrifty_core::upkeep::{Driver, Event, Page, Progress, Setback, Settings, mend};

type Task = Box<dyn FnOnce(&mut Process, &mut Env) + Send>;

/// What the futures of a process share with it.
pub(crate) struct Shell {
    replica: Arc<Replica<SharedEngine>>,
    /// Whether a future can go on.
    is_woken: AtomicBool,
    settings: Settings,
    state: Mutex<State>,
}

struct State {
    now: Micros,
    time_ms: u64,
    view: View,
    /// Only runs with links have them.
    vitals: BTreeMap<NodeId, Vitals>,
    tasks: Vec<Task>,
}

/// The upkeep of a process.
pub(crate) struct Upkeep {
    shell: Arc<Shell>,
    /// Mending, backups, and all that uses [trees](crate::trees).
    background: Vec<BoxFuture<'static, ()>>,
    /// Tasks that wait until a moment.
    later: Vec<(Micros, Task)>,
    /// The requests without a reply, and when each times out.
    calls: BTreeMap<u64, (Micros, oneshot::Sender<Packet>)>,
    /// Deadlines are checked until then.
    busy_until: Micros,
}

impl Upkeep {
    pub(crate) fn new(replica: Arc<Replica<SharedEngine>>, disk: &Disk, env: &Env) -> Self {
        let plan = &env.plan;
        let settings = Settings {
            // It is short, because changes of the ring are what this tests.
            retry_after: Duration::from_millis(10),
            // The shortest time between two ticks, which check the timers.
            look_every: Duration::from_micros(plan.tick / 5 * 4),
            page_bytes: plan.page_bytes,
            max_fingerprints: MAX_FINGERPRINTS,
        };
        let (view, vitals, tasks) = Default::default();
        let state = Mutex::new(State { now: env.now, time_ms: 0, view, vitals, tasks });
        let shell = Arc::new(Shell { replica, is_woken: AtomicBool::new(true), settings, state });
        let mut background = Vec::new();
        if plan.rots_values() {
            let shell = shell.clone();
            background.push(async move { mend::run(&*shell).await }.boxed());
        }
        background
            .extend(env.backups.as_ref().map(|_| backups::run(shell.clone(), disk.folder.clone()).boxed()));
        background.extend(env.trees.iter().flat_map(|trees| trees.tasks(&shell)));
        Upkeep { shell, background, later: Vec::new(), calls: BTreeMap::new(), busy_until: 0 }
    }

    /// Runs one more future, until it ends or the process does.
    pub(crate) fn spawn(&mut self, future: impl FnOnce(Arc<Shell>) -> BoxFuture<'static, ()>) {
        self.background.push(future(self.shell.clone()));
        self.shell.wake_by_ref();
    }

    /// Whether something is due before the next tick.
    pub(crate) fn is_busy(&self, now: Micros) -> bool {
        !self.calls.is_empty() || now < self.busy_until
    }

    /// Takes the reply to a request, unless that has timed out.
    pub(crate) fn replied(&mut self, ask_id: u64, reply: Packet) {
        if let Some((_, waiter)) = self.calls.remove(&ask_id) {
            let _dropped = waiter.send(reply);
        }
    }

    /// Ends the requests that have timed out, and the waits that are over.
    pub(crate) fn check_deadlines(&mut self, env: &mut Env) {
        let (now, waiting) = (env.now, self.calls.len());
        self.calls.retain(|_, (until, _)| *until > now);
        env.counts.add(Kind::BackupLate, (waiting - self.calls.len()) as u64);
        self.shell
            .state()
            .tasks
            .extend(self.later.extract_if(.., |(at, _)| *at <= now).map(|(_, task)| task));
    }

    fn run_later(&mut self, now: Micros, at: Micros, task: Task) {
        if Duration::from_micros(at.saturating_sub(now)) < self.shell.settings().look_every {
            self.busy_until = self.busy_until.max(at);
        }
        self.later.push((at, task));
    }
}

impl Process {
    /// Runs upkeep until all of it waits for time to pass, or for a reply.
    pub(crate) fn keep_up(&mut self, env: &mut Env) {
        let shell = self.upkeep.shell.clone();
        loop {
            let tasks = std::mem::take(&mut shell.state().tasks);
            for task in tasks {
                if self.has_failed() {
                    return;
                }
                task(self, env);
            }
            if self.has_failed() || !shell.is_woken.swap(false, Ordering::Relaxed) {
                return;
            }
            let mut state = shell.state();
            (state.now, state.time_ms) = (env.now, self.time(env).now_ms);
            state.view = env.gossip.view(self.index, env.now);
            if env.links.is_some() {
                state.vitals.clone_from(&env.vitals);
            }
            drop(state);
            let waker = Waker::from(shell.clone());
            let context = &mut Context::from_waker(&waker);
            self.upkeep.background.retain_mut(|future| future.poll_unpin(context).is_pending());
        }
    }
}

impl Wake for Shell {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
    }
}

impl Shell {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("one thread uses it")
    }

    pub(crate) fn queue(&self, task: impl FnOnce(&mut Process, &mut Env) + Send + 'static) {
        self.state().tasks.push(Box::new(task));
    }

    pub(crate) fn count(&self, kind: Kind, many: u64) {
        self.queue(move |_, env| env.counts.add(kind, many));
    }

    /// The ring's time, by which values have expired.
    pub(crate) fn time_ms(&self) -> u64 {
        self.state().time_ms
    }

    pub(crate) fn liveness(&self, node: NodeId) -> Liveness {
        self.state().view.of(node)
    }

    /// Runs work for the disk. Now and then it is late, like a thread on a busy machine, and may outlive its layout.
    async fn at_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Process, &mut Env) -> Result<T, Setback> + Send + 'static,
    ) -> Result<T, Setback> {
        let (done, result) = oneshot::channel();
        let task = |process: &mut Process, env: &mut Env| {
            let _dropped = done.send(work(process, env));
        };
        self.queue(|process, env| match !env.healed && env.rng.chance(env.plan.late / 4) {
            true => {
                let at = env.now + env.rng.below(env.plan.lateness / 4);
                process.upkeep.run_later(env.now, at, Box::new(task));
            }
            false => task(process, env),
        });
        result.await.expect("a task ends only with its process")
    }

    /// Sends a request of a backup, which `packet` makes from its number, and waits for the reply.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        packet: impl FnOnce(u64) -> Packet + Send + 'static,
    ) -> Result<Packet, Setback> {
        let (done, reply) = oneshot::channel();
        self.queue(move |process, env| {
            let ask_id = env.fresh();
            let packet = packet(ask_id);
            process.upkeep.calls.insert(ask_id, (env.now + env.plan.backup_timeout, done));
            env.note(|| format!("{} asks {}: {packet:?}", process.index, index_of(to)));
            env.send(process.index, index_of(to), packet);
        });
        reply.await.map_err(|_timed_out| "no reply".into())
    }
}

fn setback(refusal: Refusal, env: &mut Env) -> Setback {
    match refusal {
        Refusal::Full => return Setback::Full(refusal.to_string()),
        Refusal::Stale(_) | Refusal::Lost(_) => {}
        _ => env.checker.fail(format!("the replica refuses its own node: {refusal}")),
    }
    Setback::Other(refusal.to_string())
}

impl Driver for Shell {
    type Engine = SharedEngine;

    fn replica(&self) -> &Replica<SharedEngine> {
        &self.replica
    }

    fn settings(&self) -> Settings {
        self.settings
    }

    fn now(&self) -> Moment {
        Moment::from_micros(self.state().now)
    }

    fn census(&self, layout: &Layout) -> Census {
        let vitals = self.state().vitals.clone();
        Census::new(layout, |id| self.liveness(id), vitals)
    }

    fn report(&self, event: Event<'_>) {
        if let Event::Mended(values) = event {
            self.count(Kind::Mended, values);
        }
    }

    async fn sleep_until(&self, moment: Moment) {
        // Timers are not that exact.
        if moment > self.now() + Duration::from_millis(1) {
            let (done, woken) = oneshot::channel();
            let wake = Box::new(|_: &mut Process, _: &mut Env| _ = done.send(()));
            self.queue(move |process, env| {
                process.upkeep.run_later(env.now, moment.as_micros() as Micros, wake)
            });
            woken.await.expect("a task ends only with its process");
        }
    }

    async fn with_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica<SharedEngine>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Setback> {
        self.at_disk(|process, env| work(&process.replica).map_err(|refusal| setback(refusal, env))).await
    }

    async fn sync(&self) -> Result<(), Setback> {
        self.at_disk(|process, _| {
            process.sync();
            Ok(())
        })
        .await
    }

    async fn scrub(&self, segment: Segment, _: &Arc<Progress>) -> Result<(), Setback> {
        self.with_replica(move |replica| Ok(replica.engine().scrub(segment, &mut |_| true)?)).await
    }

    async fn look_up(&self, key: Bytes) {
        let (done, ended) = oneshot::channel();
        self.queue(|process, env| process.look_up(key, done, env));
        let _in_any_case = ended.await;
    }

    async fn compare(
        &self,
        _: NodeId,
        _: &Layout,
        _: Vec<(Segment, Digest)>,
    ) -> Result<Vec<(Segment, Parts)>, Setback> {
        unreachable!("only an upgrade compares segments")
    }

    fn pull(
        &self,
        _: NodeId,
        _: &Layout,
        _: Vec<Wanted>,
    ) -> impl Stream<Item = Vec<Result<Page, Setback>>> + Send {
        stream::poll_fn(|_| unreachable!("only an upgrade pulls segments"))
    }
}
