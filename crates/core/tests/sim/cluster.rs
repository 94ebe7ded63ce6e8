//! A whole ring in one thread: the nodes, the faults that strike them, and the phases of a run.
//!
//! A run has three phases. First, clients send requests while faults strike. Then the ring heals: the network works,
//! all nodes that can come back do, and the ring must settle in a Stable layout of exactly the live nodes. Finally
//! every key is read, and the [checker](crate::checker) verifies the result.

use crate::client::{self, Burst, Client, Command, Reply, Wish};
use crate::counts::Kind;
use crate::disk::Disk;
use crate::env::{Env, Event, Index, MS, Micros, Packet, SECOND, Timer, index_of, node_id};
use crate::faults::{Fault, Plan, Theme};
use crate::node::{Ended, Process};
use crate::queues::Queues;
use crate::redis::Redis;
use crate::rest::AFTERGLOW;
use crate::schedule::{Schedule, Strike};
use crate::watches::{Served, Watcher};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty_core::coordinator::Need;
use thrifty_core::ring::layout::{Kind as RingKind, Layout, Member, Replicas, Standing};
use thrifty_core::ring::node::RingId;
use thrifty_core::ring::protocol::Protocols;
use thrifty_core::ring::token::SegmentCount;
use thrifty_core::sets::Placement;

/// The most nodes that a run ever creates. Sets of nodes are masks of 32 bits.
pub(crate) const MOST_NODES: usize = 30;

/// The most nodes that live in a ring at once.
const MOST_AT_ONCE: usize = 8;

/// How long a client waits for a reply.
const LONGEST_WAIT: Micros = 500 * MS;

/// More events than any run needs. A run that exceeds it is in an endless loop.
const MOST_EVENTS: u64 = 3_000_000;

/// The owners of a key, in the order in which they get its requests until one of them fails.
pub(crate) fn owners_in_order(layout: &Arc<Layout>, key: &[u8]) -> Vec<Index> {
    let placement = Placement::new(layout.clone());
    placement.home(layout.segment(key)).set.nodes().iter().copied().map(index_of).collect()
}

/// A place for a node, and what remains of it while no process runs.
pub(crate) struct Seat {
    pub(crate) member: Member,
    /// `None` while a process uses it.
    pub(crate) disk: Option<Disk>,
    pub(crate) process: Option<Process>,
    /// Whether it runs, or looks for a ring.
    pub(crate) alive: bool,
    pub(crate) life: u32,
    pub(crate) skew_ms: i64,
    /// Its process stands still until then.
    pub(crate) paused_until: Micros,
    pub(crate) wants_out: bool,
    /// It was lost with its disk.
    pub(crate) dead: bool,
    /// It left, or was removed.
    pub(crate) gone: bool,
}

/// See the module's documentation.
pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) seats: Vec<Seat>,
    clients: Vec<Client>,
    pub(crate) watchers: Vec<Watcher>,
    /// The watches that nodes run for them.
    pub(crate) watches: Vec<Served>,
    /// `None` in a run without pub/sub and Sentinel.
    pub(crate) redis: Option<Redis>,
    pub(crate) queues: Queues,
    pub(crate) ended: BTreeMap<u64, Reply>,
    /// The given schedule, and the faults that have struck so far.
    pub(crate) schedule: Schedule,
    pub(crate) struck: Vec<Strike>,
    /// A majority was lost on purpose.
    pub(crate) forcing: bool,
    /// A node to which no client sends requests.
    pub(crate) without_clients: Option<Index>,
}

impl Cluster {
    pub(crate) fn new(schedule: &Schedule, traced: bool) -> Self {
        Cluster::with_plan(schedule, traced, |plan| plan)
    }

    /// The same with a change of the seed's plan.
    pub(crate) fn with_plan(schedule: &Schedule, traced: bool, change: impl FnOnce(Plan) -> Plan) -> Self {
        let env = Env::new(schedule, traced, change);
        let client = |client| Client::new(schedule.seed, client);
        let clients = (0..env.plan.clients).map(client).collect();
        let (seats, ended, struck) = (Vec::new(), BTreeMap::new(), Vec::new());
        let mut cluster = Cluster {
            env,
            seats,
            clients,
            watchers: Vec::new(),
            watches: Vec::new(),
            redis: None,
            queues: Queues::new(),
            ended,
            schedule: schedule.clone(),
            struck,
            forcing: false,
            without_clients: None,
        };
        let plan = cluster.env.plan.clone();
        cluster.env.note(|| format!("{plan:?}"));
        cluster.found(plan.nodes, plan.replicas, plan.segments);
        cluster
    }

    /// Creates the first ring. Its members are there from the start.
    fn found(&mut self, nodes: usize, replicas: Replicas, segments: u64) {
        (0..nodes).for_each(|_| self.take_seat());
        let mut members: Vec<Member> = self.seats.iter().map(|seat| seat.member.clone()).collect();
        let segments = SegmentCount::new(segments).expect("a power of two");
        let ring = RingId(u128::from(self.env.rng.next()));
        let first = members.pop().expect("a ring has members");
        let kind = if self.env.plan.theme == Theme::NoData { RingKind::Location } else { RingKind::Store };
        let first = Layout::first(ring, "sim".into(), kind, replicas, segments, first);
        members.iter_mut().for_each(|member| member.protocols = first.lists(member.protocols));
        let layout = match first.dual(&members, &BTreeSet::new()) {
            Some(dual) => dual.read_new().settled(),
            None => first,
        };
        let layout = Arc::new(if layout.has_logs() { layout.beginning_logs() } else { layout });
        for index in 0..nodes {
            self.seats[index].disk = Some(Disk::of_founder(self.seats[index].member.id, layout.clone()));
            self.start(index);
        }
    }

    /// The schedule of what happened, which repeats the run without the seed's choice of faults.
    pub(crate) fn happened(&self) -> Schedule {
        Schedule {
            until: Some(self.env.plan.duration),
            clients: Some(self.schedule.clients.clone().unwrap_or((0..self.clients.len()).collect())),
            strikes: Some(self.struck.clone()),
            ..self.schedule.clone()
        }
    }

    pub(crate) fn take_seat(&mut self) {
        let index = self.seats.len();
        let env = &mut self.env;
        let skew = env.rng.below(env.plan.skew_ms + 1) as i64 - env.plan.skew_ms as i64 / 2;
        let member = Member {
            id: node_id(index, env.rng.next()),
            address: format!("10.0.0.{}:1", index + 1).parse().expect("an address"),
            zone: env.rng.pick(&["", "", "a", "b"]).to_owned(),
            weight: env.rng.range(1, 3) as u32,
            durable: env.rng.chance(700),
            protocols: Protocols::OWN,
            standing: Standing::Staying,
        };
        self.seats.push(Seat {
            member,
            disk: Some(Disk::default()),
            process: None,
            alive: false,
            life: 0,
            skew_ms: skew,
            paused_until: 0,
            wants_out: false,
            dead: false,
            gone: false,
        });
        self.env.gossip.turned(index, false, self.env.now);
    }

    /// Starts a node: as a process if its disk has a layout, otherwise as one that looks for a ring.
    fn start(&mut self, index: Index) {
        let seat = &mut self.seats[index];
        if seat.alive || seat.dead || seat.gone {
            return;
        }
        seat.alive = true;
        seat.paused_until = 0;
        seat.life += 1;
        self.env.gossip.turned(index, true, self.env.now);
        self.env.note(|| format!("{index} starts"));
        if seat.disk.as_ref().is_some_and(|disk| disk.layout.is_some()) {
            self.run_process(index);
        } else {
            self.env.after(0, Event::Wake { node: index, life: seat.life, timer: Timer::Tick });
        }
    }

    fn run_process(&mut self, index: Index) {
        let seat = &mut self.seats[index];
        let disk = seat.disk.take().expect("no process has it");
        let mut process =
            Process::start(index, seat.member.clone(), seat.life, seat.skew_ms, disk, &mut self.env);
        if seat.wants_out {
            process.leave();
        }
        seat.process = Some(process);
        self.exchange_clocks(index);
        self.handle_end(index);
    }

    /// Ends a process like a crash.
    pub(crate) fn crash(&mut self, index: Index) {
        let seat = &mut self.seats[index];
        if !seat.alive {
            return;
        }
        self.env.count(Kind::Crash);
        self.env.note(|| format!("{index} crashes"));
        seat.alive = false;
        if let Some(process) = seat.process.take() {
            seat.disk = Some(process.crash(&mut self.env));
        }
        self.env.gossip.turned(index, false, self.env.now);
    }

    /// Ends a process that first hands over the sets that it leads.
    pub(crate) fn stop(&mut self, index: Index) {
        if let Some(process) = &mut self.seats[index].process {
            process.hand_over(&mut self.env);
        }
        self.crash(index);
    }

    pub(crate) fn restart_later(&mut self, index: Index, within: Micros) {
        let delay = self.env.rng.range(5 * MS, within);
        self.env.after(delay, Event::Restart(index));
    }

    /// Called after each event of a node: handles a process that has ended by itself.
    pub(crate) fn handle_end(&mut self, index: Index) {
        let seat = &mut self.seats[index];
        let Some(ended) = seat.process.as_ref().and_then(|process| process.ended) else { return };
        let Some(mut process) = seat.process.take() else { return };
        self.env.note(|| format!("{index} ends: {ended:?}"));
        seat.alive = false;
        seat.life += 1;
        self.env.gossip.turned(index, false, self.env.now);
        match ended {
            Ended::Gone => {
                seat.gone = true;
                if !seat.wants_out {
                    self.join();
                }
                self.check_legacy(index, &process.legacy);
                if process.had_deferred_writes && process.has_deferred_writes() {
                    self.env.checker.fail(format!("{index} left with writes that it had acknowledged alone"));
                }
            }
            Ended::DiskFailed => {
                self.env.count(Kind::DiskFailed);
                seat.disk = Some(process.crash(&mut self.env));
                self.restart_later(index, self.env.plan.down);
            }
            Ended::AllStop => {
                self.env.count(Kind::AllStop);
                process.sync();
                seat.disk = Some(process.disk);
                seat.wants_out = false;
                self.restart_later(index, 2 * SECOND);
            }
        }
    }

    pub(crate) fn join(&mut self) {
        let there = self.seats.iter().filter(|seat| !seat.gone && !seat.dead).count();
        if self.seats.len() < MOST_NODES && there < MOST_AT_ONCE {
            self.env.count(Kind::Join);
            self.take_seat();
            self.start(self.seats.len() - 1);
        }
    }

    pub(crate) fn running(&self) -> Vec<Index> {
        (0..self.seats.len()).filter(|&index| self.seats[index].process.is_some()).collect()
    }

    pub(crate) fn start_clients(&mut self) {
        for client in 0..self.clients.len() {
            if self.schedule.clients.as_ref().is_none_or(|clients| clients.contains(&client)) {
                self.think(client);
            }
        }
    }

    /// Runs all phases. Returns the first violation.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        self.start_clients();
        self.env.change_links();
        if self.schedule.watched {
            self.start_watchers();
        }
        if self.schedule.queues {
            self.env.after(0, Event::QueueClients);
        }
        if let Some(strikes) = self.schedule.strikes.clone() {
            strikes.into_iter().for_each(|strike| self.env.after(strike.at, Event::Strike(strike)));
        } else {
            self.env.after(self.env.plan.fault_every, Event::Fault);
            if self.env.plan.churn_every > 0 {
                self.env.after(self.env.plan.churn_every, Event::Churn);
            }
        }
        let end = self.env.plan.duration;
        self.run_until_checking(1, |cluster| cluster.env.now >= end)?;
        self.end()
    }

    /// Handles events until `until` is true. Checks it only after every 16th event, because it may be costly.
    pub(crate) fn run_until(&mut self, until: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        self.run_until_checking(16, until)
    }

    pub(crate) fn run_until_checking(
        &mut self,
        every: u64,
        until: impl Fn(&Cluster) -> bool,
    ) -> Result<(), String> {
        let mut number = 0;
        while number < MOST_EVENTS {
            if number % every == 0 && until(self) {
                return Ok(());
            }
            let Some(event) = self.env.next() else { return Ok(()) };
            // Events that a replayed schedule doesn't have must not influence when `until` is checked.
            number +=
                u64::from(!matches!(event, Event::Fault | Event::Churn | Event::Ambush | Event::Strike(_)));
            self.handle_event(event);
            if let Some(failure) = self.env.checker.failure.take() {
                return Err(failure);
            }
        }
        Err("too many events".into())
    }

    fn handle_event(&mut self, event: Event) {
        if let Event::Deliver { to: node, .. } | Event::Wake { node, .. } = &event
            && let Some(seat) = self.seats.get(*node).filter(|seat| seat.paused_until > self.env.now)
        {
            self.env.count(Kind::Waited);
            return self.env.after(seat.paused_until - self.env.now, event);
        }
        match event {
            Event::Deliver { from, to, ring, packet } => {
                let sender = self.seats[from].member.id;
                if let Packet::Hints { ask_id, hints } = *packet {
                    if self.schedule.queues {
                        return self.deliver_hints_to_queues(sender, to, ask_id, hints);
                    }
                    return self.poll_ended(sender, ask_id, Some(hints));
                }
                if let Packet::Redis(packet) = *packet {
                    return self.deliver_to_redis(from, to, *packet);
                }
                if self.env.replies_have_time
                    && matches!(*packet, Packet::Answer { .. } | Packet::Done { .. } | Packet::Sets(_))
                {
                    self.tell_bound(from, to);
                }
                let Some(seat) = self.seats.get_mut(to).filter(|seat| seat.alive) else { return };
                match &mut seat.process {
                    Some(process) => {
                        process.receive(from, ring, *packet, sender, &mut self.env);
                        self.handle_end(to);
                    }
                    None => {
                        if let (Packet::Layout(layout), Some(disk)) = (*packet, &mut seat.disk) {
                            disk.layout = Some(layout);
                            self.run_process(to);
                        }
                    }
                }
            }
            Event::Wake { node, life, timer } => {
                let seat = &self.seats[node];
                if life != seat.life || !seat.alive {
                    return;
                }
                if let Timer::Redis(timer) = timer {
                    return self.wake_redis(node, timer);
                }
                if let Timer::Queue(timer) = timer {
                    return self.wake_queues(node, timer);
                }
                if matches!(timer, Timer::Provide(Need::Time)) {
                    self.ask_clocks(node);
                }
                match &mut self.seats[node].process {
                    Some(process) => {
                        process.wake(timer, &mut self.env);
                        self.handle_end(node);
                    }
                    None => self.seek(node),
                }
            }
            Event::Restart(index) => {
                let seat = &self.seats[index];
                if !seat.alive && !seat.dead && !seat.gone {
                    self.env.count(Kind::Restart);
                }
                self.start(index);
            }
            Event::Stop(index) => {
                if !self.env.healed {
                    self.stop(index);
                    self.restart_later(index, 60 * SECOND);
                }
            }
            Event::Watcher(watcher) => self.wake_watcher(watcher),
            Event::RedisClients => self.step_redis_clients(),
            Event::QueueClients => self.step_queue_clients(),
            Event::PollFailed(owner, ask_id) => self.poll_ended(owner, ask_id, None),
            Event::Client(client) => self.send_request(client),
            Event::Repeat(write) => self.repeat(*write),
            Event::Replied { command, reply } => self.replied(command, Some(reply)),
            Event::GivenUp(command) => self.replied(command, None),
            Event::Fault => {
                if !self.env.healed {
                    if let Some(fault) = self.env.plan.clone().fault(&mut self.env.fate) {
                        let luck = self.env.fate.next();
                        self.strike(fault, luck);
                    }
                    let again = self.env.fate.range(1, self.env.plan.fault_every * 2);
                    self.env.after(again, Event::Fault);
                }
            }
            Event::Churn => {
                if !self.env.healed {
                    let fault = self.env.fate.pick(&[Fault::Join, Fault::Leave]);
                    let luck = self.env.fate.next();
                    self.strike(fault, luck);
                    let again = self.env.fate.range(1, self.env.plan.churn_every * 2);
                    self.env.after(again, Event::Churn);
                }
            }
            Event::Ambush => {
                if !self.env.healed && self.schedule.strikes.is_none() {
                    let fault = self.env.fate.pick(self.env.plan.ambushes);
                    let luck = self.env.fate.next();
                    self.strike(fault, luck);
                }
            }
            Event::Strike(strike) => {
                if !self.env.healed {
                    self.strike(strike.fault, strike.luck);
                }
            }
            Event::Force(at) => self.force(&at),
            Event::Operator => self.operate(),
            Event::LinksChange => self.env.change_links(),
            Event::CutEnds(cut) => self.env.gossip.mend(cut),
            Event::Resume(index) => {
                let seat = &self.seats[index];
                if seat.alive && seat.paused_until <= self.env.now {
                    self.env.gossip.turned(index, true, self.env.now);
                }
            }
            Event::DiskEmptied(index) => {
                if let Some(process) = &self.seats[index].process {
                    process.replica.set_full(false);
                    process.disk.engine.set_full(false);
                }
            }
        }
    }

    /// Asks a random running node for a layout, for a node that wants to join.
    fn seek(&mut self, index: Index) {
        let running = self.running();
        if !running.is_empty() {
            let to = self.env.rng.pick(&running);
            self.env.send(index, to, Packet::GetLayout);
        }
        let life = self.seats[index].life;
        self.env.after(200 * MS, Event::Wake { node: index, life, timer: Timer::Tick });
    }

    fn send_request(&mut self, client: usize) {
        if self.env.healed && self.env.now > self.env.plan.duration + AFTERGLOW {
            return;
        }
        let mut running = self.running();
        running.retain(|node| Some(*node) != self.without_clients);
        let luck = &mut self.clients[client].rng;
        let Some(node) = self.env.with_luck(luck, |env| client::choose(env, &running)) else {
            return self.think(client);
        };
        if self.schedule.transacts && self.env.with_luck(luck, |env| env.rng.chance(800)) {
            self.clients[client].waits_for = Some(self.send_deals(node));
            return;
        }
        let burst = self.env.with_luck(luck, client::burst);
        self.clients[client].waits_for = burst.commands.last().map(|command| command.number);
        self.submit_burst(node, &burst);
    }

    fn think(&mut self, client: usize) {
        let luck = &mut self.clients[client].rng;
        self.env.with_luck(luck, |env| client::think(env, client));
    }

    pub(crate) fn submit(&mut self, node: Index, command: Command) {
        self.submit_burst(node, &Burst { commands: vec![command], is_sequence: false });
    }

    fn submit_burst(&mut self, node: Index, burst: &Burst) {
        for command in &burst.commands {
            // A client may give up long before the coordinator does.
            self.env.after(command.patience.min(LONGEST_WAIT), Event::GivenUp(command.number));
        }
        let node = self.direct_owner(node, burst.commands[0]).unwrap_or(node);
        let seat = &mut self.seats[node];
        // A request to a paused node is lost: its client does not wait that long.
        if let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= self.env.now) {
            process.submit(burst, &mut self.env);
            process.drain(&mut self.env);
            self.handle_end(node);
        }
    }

    /// Now and then any owner of the key, as a client that knows the layout would choose.
    fn direct_owner(&mut self, node: Index, command: Command) -> Option<Index> {
        let (env, layout) = (&mut self.env, self.seats[node].process.as_ref()?.layout());
        if env.healed || command.wish == Wish::Scan || !env.rng.chance(env.plan.direct) {
            return None;
        }
        env.count(Kind::Direct);
        let owners = layout.coordinators(layout.segment(&env.plan.keys[command.key]));
        Some(index_of(env.rng.pick(&owners)))
    }

    fn replied(&mut self, command: u64, reply: Option<Reply>) {
        self.read_ended(command, reply);
        if let Some(reply) = reply {
            self.ended.entry(command).or_insert(reply);
        }
        if let Some(client) = self.clients.iter().position(|client| client.waits_for == Some(command)) {
            if reply.is_none() {
                self.env.count(Kind::NoAnswer);
            }
            self.clients[client].waits_for = None;
            self.think(client);
        }
    }
}
