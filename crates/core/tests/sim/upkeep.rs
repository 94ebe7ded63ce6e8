//! The simulator's [`Driver`] of the core's upkeep.
//!
//! The futures of upkeep run inside a [`Process`], and can't borrow it. So each call of the driver queues a *task*,
//! which gets the process when the futures have been polled. Its result wakes the future that waits for it. A crash
//! loses all of this state.

use crate::backups;
use crate::counts::Kind;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Env, MS, Micros, Packet, index_of};
use crate::gossip::View;
use crate::no_data::Host;
use crate::node::{Ended, Process};
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, stream};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use thrifty_core::coordinator::Operation;
use thrifty_core::replica::collection::{DeadKeys, Found};
use thrifty_core::replica::digest::{Digest, MAX_FINGERPRINTS, Parts};
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::handoff::Wanted;
use thrifty_core::replica::{Refusal, Replica, SnapshotPage};
use thrifty_core::request::question::{Answer, Ask, Question};
use thrifty_core::ring::census::{Census, Reroutes, Topology, Vitals};
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::{Epoch, Segment, Slot};
use thrifty_core::upkeep::repair::Repair;
use thrifty_core::upkeep::{
    Driver, Event, Page, Progress, Setback, Settings, collection, handoff, heal, mend,
};

/// The size of a list of dead records, in pages. Depending on the plan, a page holds one record or all.
const LIST_PAGES: usize = 100;

/// How much larger the list is in runs with transactions, each of which leaves a dead decision. Otherwise hundreds of
/// collecting layouts would follow each other for a minute, and each would end the rounds of repair.
const DECISIONS_BYTES: usize = 8 << 10;

/// In runs with pages of this size, a request has at most two fingerprints. Runs with transactions allow 200, because
/// each request pages through the whole segment, and their segments have thousands of decisions.
pub(crate) const FEW_FINGERPRINTS: usize = 100;

type Task = Box<dyn FnOnce(&mut Process, &mut Env) + Send>;

/// What the futures of a process share with it.
pub(crate) struct Shell {
    replica: Arc<Replica<SharedEngine>>,
    /// Whether a future can go on.
    is_woken: AtomicBool,
    is_busy: bool,
    state: Mutex<State>,
}

struct State {
    settings: Settings,
    now: Micros,
    time_ms: u64,
    view: View,
    /// Only runs with links have them.
    vitals: BTreeMap<NodeId, Vitals>,
    reroutes: Reroutes,
    tasks: Vec<Task>,
}

/// The upkeep of a process.
pub(crate) struct Upkeep {
    shell: Arc<Shell>,
    /// Healing, mending, collection, backups, and all that uses [trees](crate::trees).
    background: Vec<BoxFuture<'static, ()>>,
    /// Repair, and the time between its rounds.
    repair: Option<(BoxFuture<'static, ()>, Micros)>,
    gathering: Option<Gathering>,
    /// Tasks that wait until a moment.
    later: Vec<(Micros, Task)>,
    /// The requests without a reply, and when each times out.
    calls: BTreeMap<u64, (Micros, oneshot::Sender<Packet>)>,
    /// Deadlines are checked until then.
    busy_until: Micros,
    found: (Epoch, Found),
}

/// What a node does for the Dual layout of an epoch.
struct Gathering {
    epoch: Epoch,
    future: BoxFuture<'static, bool>,
    progress: Arc<Progress>,
    reported: u64,
}

impl Upkeep {
    pub(crate) fn new(replica: Arc<Replica<SharedEngine>>, disk: &Disk, env: &Env) -> Self {
        let plan = &env.plan;
        let settings = Settings {
            // It is short, because changes of the ring are what this tests.
            retry_after: Duration::from_millis(10),
            // The shortest time between two ticks, which check the timers.
            look_every: Duration::from_micros(plan.tick / 5 * 4),
            repair_every: Duration::ZERO,
            collect_every: plan.patience.collect_every,
            page_bytes: plan.page_bytes,
            max_fingerprints: match (plan.page_bytes, plan.transacts) {
                (FEW_FINGERPRINTS, false) => 2,
                (FEW_FINGERPRINTS, true) => 200,
                _ => MAX_FINGERPRINTS,
            },
            garbage_bytes: LIST_PAGES * plan.page_bytes + usize::from(plan.transacts) * DECISIONS_BYTES,
        };
        let (view, vitals, reroutes, tasks) = Default::default();
        let state = State { settings, now: env.now, time_ms: 0, view, vitals, reroutes, tasks };
        let shell = Arc::new(Shell {
            replica,
            is_woken: AtomicBool::new(true),
            is_busy: env.is_busy,
            state: Mutex::new(state),
        });
        let [healing, mending, collecting] = [(); 3].map(|()| shell.clone());
        let mut background = Vec::new();
        if !shell.replica.layout().has_logs() {
            background.push(async move { _ = heal::heal(&*healing, &Progress::default()).await }.boxed());
            background.extend(plan.rots_values().then(|| async move { mend::run(&*mending).await }.boxed()));
            background
                .extend(plan.collects.then(|| async move { collection::run(&*collecting).await }.boxed()));
        }
        background
            .extend(env.backups.as_ref().map(|_| backups::run(shell.clone(), disk.folder.clone()).boxed()));
        background.extend(env.trees.iter().flat_map(|trees| trees.tasks(&shell)));
        let (later, calls, found) = Default::default();
        Upkeep { shell, background, repair: None, gathering: None, later, calls, busy_until: 0, found }
    }

    /// Runs one more future, until it ends or the process does.
    pub(crate) fn spawn(&mut self, future: impl FnOnce(Arc<Shell>) -> BoxFuture<'static, ()>) {
        self.background.push(future(self.shell.clone()));
        self.shell.wake_by_ref();
    }

    /// What it has found at this epoch and not collected yet.
    pub(crate) fn found(&self, epoch: Epoch) -> Found {
        if self.found.0 == epoch { self.found.1 } else { Found::Nothing }
    }

    /// Whether something is due before the next tick.
    pub(crate) fn is_busy(&self, now: Micros) -> bool {
        !self.calls.is_empty() || now < self.busy_until
    }

    /// Takes the reply to a request. Gives it back if upkeep doesn't wait for it.
    pub(crate) fn replied(&mut self, ask_id: u64, reply: Packet) -> Option<Packet> {
        let Some((_, waiter)) = self.calls.remove(&ask_id) else { return Some(reply) };
        let _dropped = waiter.send(reply);
        None
    }

    /// Ends the requests that have timed out, and the waits that are over. Starts repair at the pace of the plan.
    pub(crate) fn check_deadlines(&mut self, env: &mut Env) {
        let (now, waiting) = (env.now, self.calls.len());
        self.calls.retain(|_, (until, _)| *until > now);
        env.counts.add(Kind::UpkeepLate, (waiting - self.calls.len()) as u64);
        self.shell
            .state()
            .tasks
            .extend(self.later.extract_if(.., |(at, _)| *at <= now).map(|(_, task)| task));
        if self.shell.replica.layout().has_logs() {
            return;
        }
        // After the faults every ring is repaired. Before that, some plans don't repair at all, so that differences last.
        let every = if env.healed { 500 * MS } else { env.plan.repair_every };
        if every > 0 && self.repair.as_ref().is_none_or(|(_, pace)| *pace != every) {
            self.shell.state().settings.repair_every = Duration::from_micros(every);
            let shell = self.shell.clone();
            self.repair = Some((async move { Repair::default().run(&*shell).await }.boxed(), every));
            self.shell.wake_by_ref();
        }
    }

    fn run_later(&mut self, now: Micros, at: Micros, task: Task) {
        if Duration::from_micros(at.saturating_sub(now)) < self.shell.settings().look_every {
            self.busy_until = self.busy_until.max(at);
        }
        self.later.push((at, task));
    }
}

impl Process {
    /// Starts what the layout asks of this node. Called when a layout is installed, and when the process starts.
    pub(crate) fn begin_handoff(&mut self, env: &mut Env) {
        self.upkeep.gathering = None;
        self.measure(env);
        let (layout, shell) = (self.layout(), self.upkeep.shell.clone());
        let (epoch, progress) = (layout.epoch, Arc::<Progress>::default());
        if layout.has_logs() {
            self.begin_gathering(env);
        } else if layout.phase == Phase::Dual && env.plan.host(self.id) != Host::KeepsData {
            self.membership.pull_ended(epoch, true);
        } else if layout.awaits_gathering(self.id) {
            let again = self.disk.gathered_at.replace(epoch) == Some(epoch);
            env.count(if again { Kind::PullAgain } else { Kind::PullBegun });
            shell.wake_by_ref();
            let shared = progress.clone();
            let future = async move { handoff::gather(&*shell, &layout, &shared).await }.boxed();
            self.upkeep.gathering = Some(Gathering { epoch, future, progress, reported: 0 });
        }
    }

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
            self.poll_upkeep(&mut Context::from_waker(&Waker::from(shell.clone())), env);
        }
    }

    fn poll_upkeep(&mut self, context: &mut Context<'_>, env: &mut Env) {
        let Upkeep { background, repair, gathering, .. } = &mut self.upkeep;
        background.retain_mut(|future| future.poll_unpin(context).is_pending());
        repair.take_if(|(future, _)| future.poll_unpin(context).is_ready());
        let Some(Gathering { epoch, future, progress, reported }) = gathering else { return };
        let (polled, steps) = (future.poll_unpin(context), progress.steps.load(Ordering::Relaxed));
        if std::mem::replace(reported, steps) < steps {
            env.progress.entry(self.index).or_default().push(env.now);
            self.membership.pulled(*epoch, steps);
        }
        if let Poll::Ready(is_complete) = polled {
            env.note(|| format!("{} ends its handoff for {epoch}: {is_complete}", self.index));
            env.counts.add(Kind::PullDone, is_complete.into());
            env.counts.add(Kind::NoRoom, (!is_complete && self.replica.is_full()).into());
            self.membership.pull_ended(*epoch, is_complete);
            *gathering = None;
            self.measure(env);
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

    /// Runs work for the disk. Now and then it is late, like a thread on a busy machine, and may outlive its layout.
    async fn at_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Process, &mut Env) -> Result<T, Setback> + Send + 'static,
    ) -> Result<T, Setback> {
        let (done, result) = oneshot::channel();
        let task = |process: &mut Process, env: &mut Env| {
            let _dropped = done.send(work(process, env));
            process.keep_mark();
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

    /// Sends a request, which `packet` makes from its number, and waits for the reply.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        packet: impl FnOnce(u64) -> Packet + Send + 'static,
    ) -> Result<Packet, Setback> {
        let (done, reply) = oneshot::channel();
        self.queue(move |process, env| {
            let ask_id = env.fresh();
            let packet = packet(ask_id);
            let timeout = match packet {
                // Repair is not urgent: a page may arrive after the layout has changed.
                Packet::GetPage { .. } if process.layout().phase == Phase::Stable && !env.healed => {
                    env.plan.page_timeout + env.plan.lateness * u64::from(!process.replica.is_healing())
                }
                Packet::GetPage { .. } => env.plan.page_timeout,
                Packet::Ask { .. } | Packet::Compare { .. } => env.plan.ask_timeout,
                _ => 2 * env.plan.ask_timeout,
            };
            process.upkeep.calls.insert(ask_id, (env.now + timeout, done));
            env.note(|| format!("{} asks {}: {packet:?}", process.index, index_of(to)));
            match to == process.id && !matches!(packet, Packet::Snapshot { .. }) {
                true => process.serve_collector(process.index, packet, env),
                false => env.send(process.index, index_of(to), packet),
            }
        });
        reply.await.map_err(|_timed_out| "no reply".into())
    }

    /// Asks for the first of the segments that are left, and takes it off that list with its last page.
    async fn next_page(
        &self,
        (owner, epoch): (NodeId, Epoch),
        left: &mut VecDeque<Wanted>,
        after: Option<Bytes>,
    ) -> Option<Result<Page, Setback>> {
        let wanted = left.front()?.clone();
        let segment = wanted.segment;
        let reply = self.call(owner, move |ask_id| Packet::GetPage { ask_id, epoch, wanted, after }).await;
        let Ok(Packet::Page { page: Some(content), .. }) = reply else {
            left.clear();
            return Some(Err("no page".into()));
        };
        let is_last = content.next.is_none();
        left.drain(..usize::from(is_last));
        Some(Ok(Page { segment, content, is_last, bytes: 0 }))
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
        self.state().settings
    }

    fn now(&self) -> Moment {
        Moment::from_micros(self.state().now)
    }

    fn time_ms(&self) -> u64 {
        self.state().time_ms
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        self.state().view.of(node)
    }

    fn census(&self, layout: &Layout) -> Census {
        let vitals = self.state().vitals.clone();
        Census::new(layout, |id| self.liveness(id), vitals)
    }

    fn reroutes(&self) -> Reroutes {
        let (layout, now) = (self.replica.layout(), self.now());
        let topology = Topology::of(self.census(&layout));
        let reroutes = &mut self.state().reroutes;
        reroutes.follow(topology.as_ref(), &layout, now);
        reroutes.clone()
    }

    fn report(&self, event: Event<'_>) {
        match event {
            Event::KeepsLeftovers => self.count(Kind::Resumed, 1),
            Event::Mended(values) => self.count(Kind::Mended, values),
            Event::Repaired(progress) => {
                self.count(Kind::Compared, progress.compared);
                self.count(Kind::Differing, progress.differing);
                self.count(Kind::CaughtUp, progress.keys);
            }
            Event::Found(epoch, found) => self.queue(move |process, _| process.upkeep.found = (epoch, found)),
            Event::Healed(slots) => {
                self.count(Kind::Healed, slots.len() as u64);
                // The worst moment for a crash.
                self.queue(|process, env| {
                    process.ended =
                        process.ended.or((!env.healed && env.rng.chance(100)).then_some(Ended::DiskFailed));
                });
            }
            _ => {}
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

    async fn absorb(
        &self,
        epoch: Epoch,
        pages: Vec<(Slot, SnapshotPage)>,
    ) -> Result<Vec<Result<u64, Setback>>, Setback> {
        self.at_disk(move |process, env| {
            let absorb = |(slot, page): (Slot, SnapshotPage)| {
                env.note(|| format!("{} takes {slot:?}: {:?}", process.index, page.records));
                process.look_at_disk();
                process.replica.absorb(epoch, slot, page).map_err(|refusal| setback(refusal, env))
            };
            Ok(pages.into_iter().map(absorb).collect())
        })
        .await
    }

    async fn sync(&self) -> Result<(), Setback> {
        self.at_disk(|process, env| {
            process.sync(env);
            Ok(())
        })
        .await
    }

    /// A process keeps its mark after each step, so this is only one more write at which the disk may fail.
    async fn cover_clock(&self) -> Result<(), Setback> {
        self.at_disk(|process, _| if process.disk_fails() { Err("the disk fails".into()) } else { Ok(()) })
            .await
    }

    async fn scrub(&self, segment: Segment, _: &Arc<Progress>) -> Result<(), Setback> {
        self.with_replica(move |replica| Ok(replica.engine().scrub(segment, &mut |_| true)?)).await
    }

    async fn clean_up(&self, key: Bytes, operation: Operation) {
        let (done, ended) = oneshot::channel();
        self.queue(|process, env| {
            if operation == Operation::Unlock {
                let leaves = process.layout().phase == Phase::Dual;
                env.count(if leaves { Kind::LeaverUnlocked } else { Kind::CollectorUnlocked });
            }
            process.clean_up(key, operation, done, env);
        });
        let _in_any_case = ended.await;
    }

    async fn ask(&self, owner: NodeId, question: Question) -> Answer {
        self.count(Kind::Offered, matches!(question.ask, Ask::WriteBack(_)).into());
        match self.call(owner, move |ask_id| Packet::Ask { ask_id, question }).await {
            Ok(Packet::Answer { answer, .. }) => answer,
            _ => Answer::Silence,
        }
    }

    async fn compare(
        &self,
        owner: NodeId,
        &Layout { epoch, .. }: &Layout,
        segments: Vec<(Segment, Digest)>,
    ) -> Result<Vec<(Segment, Parts)>, Setback> {
        match self.call(owner, move |ask_id| Packet::Compare { ask_id, epoch, segments }).await? {
            Packet::Compared { differing, .. } => Ok(differing),
            other => unreachable!("{other:?} answers a comparison"),
        }
    }

    fn pull(
        &self,
        owner: NodeId,
        layout: &Layout,
        wanted: Vec<Wanted>,
    ) -> impl Stream<Item = Vec<Result<Page, Setback>>> + Send {
        stream::unfold((VecDeque::from(wanted), None), move |(mut left, after)| async move {
            let page = self.next_page((owner, layout.epoch), &mut left, after).await?;
            let after = page.as_ref().ok().and_then(|page| page.content.next.clone());
            Some((vec![page], (left, after)))
        })
    }

    async fn confirm(
        &self,
        owner: NodeId,
        &Layout { epoch, .. }: &Layout,
        garbage: (Segment, DeadKeys),
    ) -> Result<Vec<bool>, Setback> {
        match self.call(owner, move |ask_id| Packet::Confirm { ask_id, epoch, garbage }).await? {
            Packet::Collected { held: Some(held), .. } => Ok(held),
            _ => Err("refused".into()),
        }
    }

    async fn forget(
        &self,
        member: NodeId,
        &Layout { epoch, .. }: &Layout,
        garbage: Option<(Segment, DeadKeys)>,
    ) -> Result<(), Setback> {
        match self.call(member, move |ask_id| Packet::Forget { ask_id, epoch, garbage }).await? {
            Packet::Collected { held: Some(_), .. } => Ok(()),
            _ => Err("refused".into()),
        }
    }
}
