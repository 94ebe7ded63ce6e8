//! The shell around the core's [`Executor`]: it carries calls, messages and syncs, and ticks.
//!
//! The executor writes to the node's real store. Each write of a log also goes to the [history](crate::history).

use crate::counts::Kind;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Env, MS, Micros, Packet, Timer, index_of};
use crate::node::{Ended, Process};
use crate::upkeep::Shell;
use crate::{programs, queues};
use check::rng::Rng;
use futures_util::FutureExt;
use std::cell::RefCell;
use std::mem::take;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::coordinator::{
    self, AskId, Call, Declined, Failure, MemoryLimits, Operation, Reply, Request, RequestId,
};
use thrifty_core::executor::{Executor, Input, Now, Outputs};
use thrifty_core::log::{self, Health, Term};
use thrifty_core::record::Record;
use thrifty_core::replica::Replica;
use thrifty_core::replica::engine::{Engine, StorageError};
use thrifty_core::replica::store::{ReplicaEngine, ReplicaStore};
use thrifty_core::request::judge::Judging;
use thrifty_core::ring::census::Topology;
use thrifty_core::ring::layout::{Layout, Phase, Standing};
use thrifty_core::ring::node::{Liveness, NodeId};
use thrifty_core::ring::token::Epoch;
use thrifty_core::sets::{
    self, Action, Body, Change, Config, Coverage, Damage, DurableStore, FreeSpace, Message, Placement, Reach,
    Recovered, Set, Signals, Store, Stored, SyncId, founding,
};
use thrifty_core::upkeep::{Driver as _, mend};

/// How often a busy executor gets a tick.
const TICK: Micros = 10 * MS;

/// The same behind the barrier of a backup.
const BARRIER_TICK: Micros = MS;

/// An executor is idle after this time without work.
const IDLE_AFTER: Micros = 70 * MS;

/// That of the servers, like the other times here.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// A node is stalled while a sync has taken longer than this.
const STALL: Micros = 250 * MS;

/// The limits of the sets. Small ones cause skips, full tails, and repeats that find no receipt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    tail_bytes: usize,
    in_flight_bytes: usize,
    buffer_bytes: usize,
    pub(crate) page_bytes: usize,
    receipt_age: Duration,
    receipt_bytes: usize,
    /// How far the floors stay behind the time.
    lag: Duration,
    /// How many steps in a thousand begin late, like those of a busy thread. More inputs then share them.
    late_steps: u64,
}

/// Why an executor wakes up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExecutorTimer {
    Tick,
    /// A late step begins.
    Step,
    /// The programs with this number have run.
    Judged(u64),
}

/// A node's executor, and the inputs that it waits for.
pub(crate) struct Driver {
    executor: Executor<Tap>,
    seen: Rc<RefCell<Seen>>,
    inputs: Vec<Input>,
    /// The programs that the node is busy running, with their numbers.
    judgings: Vec<(u64, Judging)>,
    /// The last sync that it has asked for, and since when it waits for one.
    sync: Option<(SyncId, Micros)>,
    /// The promises that are not durable yet.
    promises: Vec<(Arc<Set>, Term)>,
    /// The epoch for which the ring waits until this node has gathered, and the progress that it has reported.
    gathering: Option<(Epoch, u64)>,
    /// The number of answers to its fetches.
    fetched: u64,
    /// It gets quick ticks until then.
    busy_until: Micros,
    is_tick_due: bool,
    is_step_due: bool,
    collects_at: Micros,
}

/// A store that lets the simulator look on.
struct Tap {
    store: ReplicaStore<SharedEngine>,
    seen: Rc<RefCell<Seen>>,
}

struct Seen {
    /// The writes of the logs that the history has yet to get.
    writes: Vec<Change>,
    /// Whether a log or a copy has yet to heal.
    is_damaged: bool,
}

impl Limits {
    pub(crate) const GENEROUS: Limits = Limits {
        tail_bytes: 1 << 20,
        in_flight_bytes: 1 << 20,
        buffer_bytes: 1 << 20,
        page_bytes: 1 << 20,
        receipt_age: Duration::from_secs(60),
        receipt_bytes: 1 << 20,
        lag: Duration::ZERO,
        late_steps: 0,
    };

    pub(crate) fn random(rng: &mut Rng) -> Self {
        Limits {
            tail_bytes: rng.pick(&[500, 1 << 20, 1 << 20]),
            in_flight_bytes: rng.pick(&[500, 1 << 20, 1 << 20]),
            buffer_bytes: rng.pick(&[0, 1_000, 1 << 20]),
            page_bytes: rng.pick(&[1_000, 10_000, 1 << 20]),
            receipt_age: Duration::from_millis(rng.pick(&[500, 5_000, 60_000])),
            receipt_bytes: rng.pick(&[500, 1 << 20, 1 << 20]),
            lag: Duration::from_millis(rng.pick(&[0, 0, 500])),
            late_steps: rng.pick(&[0, 100, 700]),
        }
    }
}

impl Store for Tap {
    type Engine = ReplicaEngine<SharedEngine>;

    fn engine(&self) -> &Self::Engine {
        self.store.engine()
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        let of_logs = changes.iter().filter(|change| matches!(change, Change::Log(..)));
        let mut seen = self.seen.borrow_mut();
        seen.writes.extend(of_logs.cloned());
        self.store.write(changes)?;
        let Stored { logs, holdings } = self.store.stored();
        seen.is_damaged = logs.values().any(|(_, state)| state.is_damaged())
            || holdings.values().any(|holding| matches!(holding.coverage, Coverage::Lost(_)));
        Ok(())
    }
}

impl Disk {
    /// The disk of a member of the first layout.
    pub(crate) fn of_founder(me: NodeId, layout: Arc<Layout>) -> Self {
        let disk = Disk { layout: Some(layout.clone()), ..Disk::default() };
        if layout.has_logs() {
            let mut store = DurableStore::open(disk.engine.clone()).expect("no engine fails here");
            store.write(founding(me, &Placement::new(layout))).expect("no engine fails here");
            disk.engine.sync().expect("no engine fails here");
        }
        disk
    }
}

impl Driver {
    pub(crate) fn open(replica: &Arc<Replica<SharedEngine>>, life: u32, disk: &Disk, env: &mut Env) -> Self {
        let limits = env.plan.limits;
        let config = Config {
            me: replica.id(),
            generation: life.into(),
            resend_interval: RESEND_INTERVAL,
            max_tail_bytes: limits.tail_bytes,
            max_in_flight_bytes: limits.in_flight_bytes,
            max_buffer_bytes: limits.buffer_bytes,
            page_bytes: limits.page_bytes,
            max_receipt_age: limits.receipt_age,
            max_receipt_bytes: limits.receipt_bytes,
        };
        // A node doesn't start without a free block.
        disk.engine.set_full(false);
        let store = ReplicaStore::open(replica.clone()).expect("no engine fails here");
        let recovered = Recovered {
            placement: Arc::new(Placement::new(replica.layout())),
            stored: store.stored().clone(),
            promises: disk.promises.clone(),
            damage: Damage::of(disk.engine.lost().slots, store.stored()),
        };
        let seen = Rc::new(RefCell::new(Seen { writes: Vec::new(), is_damaged: disk.has_damaged_logs }));
        let store = Tap { store, seen: seen.clone() };
        Driver {
            executor: Executor::open(config, store, recovered, env.fresh()).expect("no engine fails here"),
            seen,
            inputs: vec![Input::Agreed(replica.layout().epoch), Input::Tick],
            judgings: Vec::new(),
            sync: None,
            promises: Vec::new(),
            gathering: None,
            fetched: 0,
            busy_until: 0,
            is_tick_due: false,
            is_step_due: false,
            collects_at: env.now + env.rng.below(env.plan.patience.collect_every.as_micros() as Micros),
        }
    }

    /// Queues what a step of the coordinator has for it.
    pub(crate) fn take(
        &mut self,
        calls: impl Iterator<Item = (RequestId, Call)>,
        answers: impl Iterator<Item = (AskId, Result<Box<Reply>, Failure>)>,
    ) {
        self.inputs.extend(calls.map(|(id, call)| Input::Call(id, call)));
        self.inputs.extend(answers.map(|(id, result)| Input::Answered(id, result)));
    }

    /// Queues an input, such as the result of programs that have run as a future.
    pub(crate) fn hand_back(&mut self, input: Input) {
        self.inputs.push(input);
    }

    /// The engine was synced. The promises become durable, too.
    pub(crate) fn synced(&mut self, replica: &Replica<SharedEngine>, disk: &mut Disk) {
        // The sets have now stored which copies are lost.
        if self.sync.is_some() {
            replica.note_healed().expect("no engine fails here");
        }
        save(self.promises.drain(..), disk);
        disk.has_damaged_logs &= self.seen.borrow().is_damaged;
        self.inputs.extend(self.sync.take().map(|(sync, _)| Input::Synced(sync)));
    }

    /// Chance decides how many of the last promises have reached the disk.
    pub(crate) fn crash(self, disk: &mut Disk, env: &mut Env) {
        let kept = env.rng.below(self.promises.len() as u64 + 1) as usize;
        save(self.promises.into_iter().take(kept), disk);
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.executor.held_bytes()
    }

    pub(crate) fn describe(&self) -> String {
        let (has, gets) = self.executor.gathered();
        let Signals { led_sets, incomplete_segments, .. } = self.executor.sets().signals();
        format!("(leads {led_sets} sets, has gathered {has} of {gets} segments, lacks {incomplete_segments})")
    }

    /// Whether a sync takes too long.
    pub(crate) fn is_stalled(&self, now: Micros) -> bool {
        self.sync.is_some_and(|(_, since)| now > since + STALL)
    }

    pub(crate) fn has_deferred_writes(&self) -> bool {
        self.executor.has_deferred_writes()
    }
}

/// The limits of a node's coordinator or executor, while the other one has these bytes.
pub(crate) fn memory_without(bytes: usize, env: &Env) -> MemoryLimits {
    MemoryLimits { total: env.plan.memory.total.saturating_sub(bytes), ..env.plan.memory }
}

fn save(promises: impl Iterator<Item = (Arc<Set>, Term)>, disk: &mut Disk) {
    for (set, term) in promises {
        disk.promises.retain(|(other, _)| *other != set);
        disk.promises.push((set, term));
    }
}

impl Process {
    pub(crate) fn driver(&mut self) -> &mut Driver {
        self.executor.as_mut().expect("the ring has logs")
    }

    /// Whether it has no requests, no locks and no deferred writes.
    pub(crate) fn is_at_rest(&self) -> bool {
        let Some(driver) = &self.executor else { return self.requests.is_idle() };
        self.requests.coordinator.is_at_rest() && driver.executor.is_idle() && !driver.has_deferred_writes()
    }

    pub(crate) fn has_deferred_writes(&self) -> bool {
        self.executor.as_ref().is_some_and(Driver::has_deferred_writes)
    }

    pub(crate) fn receive_for_sets(&mut self, from: NodeId, message: Message) {
        let driver = self.driver();
        driver.fetched += u64::from(matches!(message.body, Body::Fetched(_)));
        driver.inputs.push(Input::Message(from, message));
    }

    /// Gives a new layout to the executor, before the coordinator sees it.
    pub(crate) fn install_placement(&mut self, layout: &Arc<Layout>, env: &mut Env) {
        let driver = self.driver();
        driver.gathering = None;
        driver.inputs.push(Input::Install(Arc::new(Placement::new(layout.clone()))));
        driver.inputs.push(Input::Agreed(layout.epoch));
        self.step_executor(env);
    }

    /// Begins to watch for the moment at which this node has all that the layout asks of it.
    pub(crate) fn begin_gathering(&mut self, env: &mut Env) {
        let layout = self.layout();
        if layout.awaits_gathering(self.id) {
            let again = self.disk.gathered_at.replace(layout.epoch) == Some(layout.epoch);
            env.count(if again { Kind::PullAgain } else { Kind::PullBegun });
            let driver = self.driver();
            driver.gathering = Some((layout.epoch, driver.fetched));
            if layout.checks(self.id).next().is_some() {
                self.upkeep.spawn(|shell| scrub_and_check(shell, layout).boxed());
            }
            self.report_gathering(env);
        }
    }

    /// Lets other owners lead its sets, as far as they have all entries.
    pub(crate) fn hand_over(&mut self, env: &mut Env) {
        if let Some(driver) = &mut self.executor {
            driver.inputs.push(Input::Stop);
            self.step_executor(env);
        }
    }

    /// Queues the tick that even an idle executor gets, and a collection if one is due.
    pub(crate) fn beat_executor(&mut self, env: &Env) {
        self.driver().inputs.push(Input::Tick);
        let driver = self.driver();
        if env.plan.collects && env.now >= driver.collects_at {
            driver.collects_at = env.now + env.plan.patience.collect_every.as_micros() as Micros;
            driver.inputs.push(Input::Collect { lag: env.plan.limits.lag });
        }
    }

    pub(crate) fn wake_executor(&mut self, timer: ExecutorTimer, env: &mut Env) {
        let driver = self.driver();
        match timer {
            ExecutorTimer::Tick => {
                driver.is_tick_due = false;
                self.driver().inputs.push(Input::Tick);
            }
            ExecutorTimer::Step => {
                driver.is_step_due = false;
                self.step_executor(env);
            }
            ExecutorTimer::Judged(number) => {
                for (_, judging) in driver.judgings.extract_if(.., |(other, _)| *other == number) {
                    let judge = if queues::is_queue(&judging.key) { queues::judge } else { programs::run };
                    driver.inputs.push(Input::Judged(judging.key.clone(), judge(&judging)));
                }
            }
        }
    }

    /// Handles the queued inputs, now or a moment later.
    pub(crate) fn drain_executor(&mut self, env: &mut Env) {
        while self.executor.as_ref().is_some_and(|driver| !driver.inputs.is_empty() && !driver.is_step_due)
            && !self.has_failed()
        {
            if env.rng.chance(env.plan.limits.late_steps) {
                self.driver().is_step_due = true;
                let delay = env.rng.below(env.plan.delay);
                return self.wake_after(delay, Timer::Executor(ExecutorTimer::Step), env);
            }
            self.step_executor(env);
        }
    }

    fn step_executor(&mut self, env: &mut Env) {
        let (me, time) = (self.id, self.time(env));
        let view = env.gossip.view(self.index, env.now);
        let driver = self.executor.as_mut().expect("the ring has logs");
        for input in &driver.inputs {
            if let Input::Call(id, Call { request, window, .. }) = input {
                let Request { key, operation, trace, .. } = &**request;
                env.note(|| {
                    format!("{} executes {id:?}: {key:?} {operation:?} {trace:?} {window:?}", self.index)
                });
                env.counts.add(Kind::Relayed, request.may_relay.into());
            }
        }
        let silent = Vec::from_iter(self.requests.coordinator.silent());
        let distant = self.topology.as_ref().map(|topology| topology.passed_over(self.membership.layout()));
        let is_stalled = driver.is_stalled(env.now);
        let health = |node| {
            let is_said_stalled = || env.vitals.get(&node).is_some_and(|vitals| vitals.disk_hangs);
            if node != me && (view.of(node) == Liveness::Down || silent.contains(&node)) {
                Health::Unreachable
            } else if if node == me { is_stalled } else { is_said_stalled() } {
                Health::Stalled
            } else if distant.as_ref().is_some_and(|distant| distant.contains_key(&node)) {
                Health::Distant
            } else {
                Health::Healthy
            }
        };
        let free_space = |node| {
            let is_said_full = || env.vitals.get(&node).is_some_and(|vitals| vitals.is_full);
            let is_full = if node == me { self.replica.is_full() } else { is_said_full() };
            if is_full { FreeSpace::Reserve } else { FreeSpace::Plenty }
        };
        let now = Now {
            sets: sets::Now {
                round_trip: self.topology.as_ref().map_or(Duration::ZERO, Topology::round_trip),
                moment: env.moment(),
                time,
                knows_time: self.wall.knows_time(),
                health: &health,
                free_space: &free_space,
            },
            liveness: &|node| view.of(node),
            memory: memory_without(self.requests.coordinator.bytes(), env),
            pauses_writes: self.replica.pauses_writes(env.moment()),
        };
        let has_work = driver.inputs.iter().any(Input::is_work);
        let result = driver.executor.step(take(&mut driver.inputs), &now);
        if has_work || driver.executor.is_busy() || result.as_ref().is_ok_and(|out| !out.messages.is_empty())
        {
            driver.busy_until = env.now + IDLE_AFTER;
        }

        env.checker.judges_by(self.index, time.now_ms);
        for (trace, id) in result.iter().flat_map(|out| &out.traced) {
            env.checker.verify(env.history.began(*trace, *id));
        }
        for change in take(&mut driver.seen.borrow_mut().writes) {
            env.note_write(self.index, change);
        }
        self.look_at_disk();
        match result {
            Ok(out) => self.carry_out_step(out, env),
            Err(StorageError::NoSpace { .. }) => self.ended = Some(Ended::DiskFailed),
            Err(why) => env.checker.fail(format!("the executor of {} fails: {why}", self.index)),
        }
    }

    fn carry_out_step(&mut self, mut out: Outputs, env: &mut Env) {
        let driver = self.executor.as_mut().expect("the ring has logs");
        driver.promises.append(&mut out.promises);
        if let Some(sync) = out.sync {
            driver.sync = Some((sync, driver.sync.map_or(env.now, |(_, since)| since)));
            self.sync_soon(env);
        }
        for (to, message) in out.messages {
            env.note(|| format!("{} tells {}: {}", self.index, index_of(to), described(&message)));
            env.send(self.index, index_of(to), Packet::Sets(Box::new(message)));
        }
        for (id, result) in &out.results {
            result.iter().flat_map(|reply| &reply.record).for_each(|record| env.note_shown(record));
            env.note(|| format!("{} has executed {id:?}: {result:?}", self.index));
            env.counts.add(Kind::DiskFull, matches!(result, Err(Failure::NoSpace(_))).into());
            env.counts.add(
                Kind::Redirected,
                matches!(result, Err(Failure::Declined(Declined::Redirect(_)))).into(),
            );
        }
        if !out.awaited.is_empty() {
            self.requests.hand_back(coordinator::Input::Awaited(out.awaited));
        }
        if !out.results.is_empty() {
            self.requests.hand_back(coordinator::Input::Results(self.id, out.results));
        }
        for (id, mut request, deadline) in out.asks {
            env.counts.add(Kind::Swept, (request.operation == Operation::Sweep).into());
            if let Operation::Offer(write) = &request.operation {
                let number = env.fresh();
                request.trace = env.history.offered(number, write, &env.plan.keys);
            }
            self.requests.hand_back(coordinator::Input::Ask(id, Box::new(request), deadline));
        }
        for judging in out.judgings {
            self.begin_judging(judging, env);
        }
        if let Some(node) = out.newer_layout_at {
            self.fetch(index_of(node), self.layout().epoch + 1, env);
        }
        if self.driver().executor.may_delete_damaged_files() {
            self.disk.engine.delete_damaged_files().expect("no engine fails here");
        }
        self.report_gathering(env);
        self.schedule_tick(env);
    }

    fn begin_judging(&mut self, judging: Judging, env: &mut Env) {
        if let Some(trees) = env.trees.as_ref().filter(|_| !env.plan.keys.contains(&judging.key)) {
            return self.upkeep.spawn(|shell| trees.judge(shell, judging));
        }
        let number = env.fresh();
        self.driver().judgings.push((number, judging));
        let longest = env.rng.pick(&[MS, MS, MS, 20 * MS, 300 * MS]);
        let delay = env.program_time(longest);
        self.wake_after(delay, Timer::Executor(ExecutorTimer::Judged(number)), env);
    }

    fn report_gathering(&mut self, env: &mut Env) {
        let driver = self.executor.as_mut().expect("the ring has logs");
        let Some((epoch, reported)) = driver.gathering else { return };
        if driver.fetched > reported {
            driver.gathering = Some((epoch, driver.fetched));
            env.progress.entry(self.index).or_default().push(env.now);
            self.membership.pulled(epoch, driver.fetched);
        }
        let (has, gets) = driver.executor.gathered();
        let layout = self.membership.layout();
        let is_leaving = layout.member(self.id).is_some_and(|member| member.standing == Standing::Leaving);
        let is_complete =
            has == gets && driver.executor.has_checked() && !(is_leaving && driver.has_deferred_writes());
        // A ReadNew can't be given up.
        let has_no_room = has < gets && self.replica.is_full() && layout.phase == Phase::Dual;
        if is_complete || has_no_room {
            driver.gathering = None;
            env.note(|| format!("{} ends its handoff for {epoch}: {is_complete}", self.index));
            env.count(if is_complete { Kind::PullDone } else { Kind::NoRoom });
            self.membership.pull_ended(epoch, is_complete);
            self.measure(env);
        }
    }

    fn schedule_tick(&mut self, env: &mut Env) {
        let delay = if self.replica.pauses_writes(env.moment()) { BARRIER_TICK } else { TICK };
        let driver = self.driver();
        if env.now < driver.busy_until && !driver.is_tick_due {
            driver.is_tick_due = true;
            self.wake_after(delay, Timer::Executor(ExecutorTimer::Tick), env);
        }
    }
}

async fn scrub_and_check(shell: Arc<Shell>, dual: Arc<Layout>) {
    // A thread for it takes a moment to begin.
    shell.sleep_until(shell.now() + RESEND_INTERVAL).await;
    if mend::scrub_kept_copies(&*shell, &dual, &Arc::default()).await {
        shell.queue(move |process, env| {
            process.driver().hand_back(Input::Check(dual.epoch));
            process.drain_executor(env);
        });
    }
}

/// A message in one short line.
fn described(Message { epoch, set, body }: &Message) -> String {
    let mut text = format!("set {:04x} at {epoch}: {body:?}", set.id().0 as u16);
    text.truncate(text.floor_char_boundary(300));
    text
}

/// The commands that a message brings to a follower.
fn commands(message: &Message) -> impl Iterator<Item = &Arc<sets::Command>> {
    let entries = match &message.body {
        Body::Log(log::Message { body: log::Body::Append(append), .. }) => &append.suffix.entries[..],
        _ => &[],
    };
    entries.iter().filter_map(|entry| entry.command.as_ref())
}

/// Whether a message brings any command to a follower.
pub(crate) fn has_commands(message: &Message) -> bool {
    commands(message).next().is_some()
}

/// How many values of keys a message has.
pub(crate) fn values(message: &Message) -> u64 {
    if let Body::Fetched(fetched) = &message.body {
        let is_of_key = |key: &[u8]| key.is_ascii();
        return fetched.records.iter().filter(|(key, record)| is_of_key(key) && record.value.is_some()).count()
            as u64;
    }
    records(message).filter(|record| record.value.is_some()).count() as u64
}

/// The records that a message brings to a follower.
pub(crate) fn records(message: &Message) -> impl Iterator<Item = &Record> {
    let writes = commands(message).flat_map(|command| match &command.action {
        Action::Write(writes) => &writes.records[..],
        _ => &[],
    });
    writes.map(|written| &written.record)
}

/// Whether a message has a page of a copy, and more are to come.
pub(crate) fn is_page(message: &Message) -> bool {
    matches!(&message.body, Body::Fetched(fetched) if fetched.reach != Reach::End)
}
