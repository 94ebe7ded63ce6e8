//! One simulated node: a process that drives the core, over a disk that outlives it.
//!
//! The process works like the real server, except that every wait is an event. It carries out the core's outputs
//! strictly in order, makes state durable before it sends messages that depend on it, and reports each sync after a
//! delay. A crash loses everything in [`Process`] that is not in [`Disk`].

use crate::coordinator::Requests;
use crate::counts::Kind;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Env, Event, Index, MS, Micros, Packet, Timer, index_of};
use crate::executor::Driver;
use crate::links::Probes;
use crate::long_lived;
use crate::newcomer::Newcomer;
use crate::no_data::{self, Host};
use crate::scans::Surveying;
use crate::upkeep::Upkeep;
use crate::watches::Waiting;
use bytes::Bytes;
use std::sync::Arc;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::Version;
use thrifty_core::record::clock::{Clock, wall_ms};
use thrifty_core::record::wall::{Sent, Time, WallClock};
use thrifty_core::replica::Replica;
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::ring::census::{Census, Topology, Vitals};
use thrifty_core::ring::layout::{Layout, Member, Phase};
use thrifty_core::ring::membership::{Membership, Message, Output};
use thrifty_core::ring::node::{Liveness, Moment, NodeId, RingId};
use thrifty_core::ring::room::Gauge;
use thrifty_core::ring::token::Epoch;
use thrifty_core::ring::transition::NO_PROGRESS;

/// How long a node waits for a layout that it requested before it asks again.
const FETCH_TIMEOUT: Micros = 150 * MS;

/// How often requests and upkeep check their deadlines.
const DEADLINE_CHECK: Micros = 15 * MS;

/// Why a process ended by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ended {
    /// A Stable layout excludes it.
    Gone,
    /// All members leave at once.
    AllStop,
    /// Its disk failed while something was being made durable.
    DiskFailed,
}

/// A running node.
pub(crate) struct Process {
    pub(crate) index: Index,
    pub(crate) id: NodeId,
    pub(crate) life: u32,
    pub(crate) skew_ms: i64,
    pub(crate) wall: WallClock,
    /// The time that has passed while other machines were paused. The queue of events leaves it out.
    pub(crate) gained: Moment,
    pub(crate) disk: Disk,
    pub(crate) membership: Membership,
    pub(crate) replica: Arc<Replica<SharedEngine>>,
    pub(crate) requests: Requests,
    /// `None` in a ring that [only divides work](crate::no_data).
    pub(crate) executor: Option<Driver>,
    pub(crate) upkeep: Upkeep,
    pub(crate) gauge: Gauge,
    pub(crate) probes: Probes,
    pub(crate) topology: Option<Topology>,
    pub(crate) newcomer: Newcomer,
    pub(crate) leaving: bool,
    /// If it leaves: what it had when the others took over.
    pub(crate) legacy: Vec<(Bytes, Version)>,
    /// Whether it had deferred writes then.
    pub(crate) had_deferred_writes: bool,
    pub(crate) ended: Option<Ended>,
    /// The factor by which syncs are slower, and until when.
    pub(crate) slow: (u64, Micros),
    /// Until then, nothing becomes durable that requests wait for.
    pub(crate) hangs_until: Micros,
    /// How many more writes become durable before the disk fails.
    pub(crate) fails_after: Option<u32>,
    pub(crate) polls: Vec<Waiting>,
    pub(crate) surveys: Vec<Surveying>,
    sync_due: bool,
    deadline_check_due: bool,
    /// The questions whose senders have a newer layout, with their ids.
    early: Vec<(Index, u64, Question)>,
    /// A node that has a newer layout, and the lowest epoch that this layout can have.
    pub(crate) wanted: Option<(Index, Epoch)>,
    fetching_until: Micros,
    member: Member,
    ask_join_at: Micros,
}

impl Process {
    /// Starts a process over a disk that has a layout.
    pub(crate) fn start(
        index: Index,
        member: Member,
        life: u32,
        skew_ms: i64,
        disk: Disk,
        env: &mut Env,
    ) -> Self {
        let layout = disk.layout.clone().expect("a process needs a layout");
        env.reached.insert(member.id, layout.epoch);
        let vote = disk.vote.clone().map(|(epoch, vote)| layout.recalls(epoch + 1, vote)).unwrap_or_default();
        let clock = Clock::resume(disk.mark);
        env.checker.installed(&layout, &env.gossip, &mut env.counts);
        let replica = Replica::new(member.id, disk.engine.clone(), layout.clone(), clock);
        let replica = Arc::new(replica.expect("no engine fails here"));
        let executor = layout.has_logs().then(|| Driver::open(&replica, life, &disk, env));
        let mut process = Process {
            index,
            id: member.id,
            probes: Probes::default(),
            topology: None,
            life,
            skew_ms,
            gained: Moment::ZERO,
            wall: WallClock::new(env.wall_ms(skew_ms), env.moment(), wall_ms(disk.mark), disk.expired_ms)
                .with_step(disk.clock_step_ms),
            requests: Requests::new(member.id, life, layout.clone()),
            membership: Membership::new(member.id, layout, vote, env.plan.patience),
            upkeep: Upkeep::new(replica.clone(), &disk, env),
            executor,
            replica,
            disk,
            gauge: Gauge::default(),
            newcomer: Newcomer::of(index, env),
            leaving: false,
            legacy: Vec::new(),
            had_deferred_writes: false,
            ended: None,
            slow: (1, 0),
            hangs_until: 0,
            fails_after: None,
            polls: Vec::new(),
            surveys: Vec::new(),
            sync_due: false,
            deadline_check_due: false,
            early: Vec::new(),
            wanted: None,
            fetching_until: 0,
            member,
            ask_join_at: 0,
        };
        if env.plan.host(process.id) == Host::KeepsNoData {
            process.membership.keep_no_data();
        }
        let first = env.rng.below(100 * MS);
        process.wake_after(first, Timer::Tick, env);
        process.apply_membership(env);
        process.begin_handoff(env);
        process.drain(env);
        process
    }

    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.membership.layout().clone()
    }

    /// The steady clock by which this node follows the wall clocks.
    pub(crate) fn steady(&self, env: &Env) -> Moment {
        env.moment() + self.gained
    }

    /// Takes in the bound that an owner has sent with a reply.
    pub(crate) fn hear_bound(&mut self, bound_ms: u64, env: &Env) {
        self.wall.heard_bound(bound_ms, env.wall_ms(self.skew_ms), self.steady(env), self.is_alone());
    }

    /// The wall time that this node uses.
    pub(crate) fn time_ms(&mut self, env: &Env) -> u64 {
        self.wall.time_ms(env.wall_ms(self.skew_ms), self.steady(env))
    }

    /// The ring's time, as this node knows it.
    pub(crate) fn time(&mut self, env: &Env) -> Time {
        self.wall.time(env.wall_ms(self.skew_ms), self.steady(env), self.is_alone())
    }

    /// What this node sends to others: its wall clock, and its bound of the ring's time.
    pub(crate) fn clock(&mut self, env: &Env) -> Sent {
        self.wall.to_send(env.wall_ms(self.skew_ms), self.steady(env), self.is_alone())
    }

    /// Takes in the [clock](Process::clock) of another node.
    pub(crate) fn hear_clock(&mut self, sender: NodeId, sent: Sent, env: &Env) {
        self.wall.heard(sender, sent, env.wall_ms(self.skew_ms), self.steady(env));
    }

    fn is_alone(&self) -> bool {
        self.layout().ids().all(|id| id == self.id)
    }

    pub(crate) fn wake_after(&self, delay: Micros, timer: Timer, env: &mut Env) {
        env.after(delay, Event::Wake { node: self.index, life: self.life, timer });
    }

    /// Makes the node want to leave.
    pub(crate) fn leave(&mut self) {
        self.leaving = true;
        self.membership.leave();
    }

    /// Whether it asks to become a member.
    pub(crate) fn is_joining(&self) -> bool {
        !self.leaving && !self.disk.settled
    }

    /// Handles a timer of this life.
    pub(crate) fn wake(&mut self, timer: Timer, env: &mut Env) {
        match timer {
            Timer::Tick => {
                self.tick(env);
                self.upkeep.check_deadlines(env);
                if self.executor.is_some() {
                    self.beat_executor(env);
                }
                self.keep_mark(env);
                self.replica.age_bitmaps();
                self.requests.beat(env);
            }
            Timer::Pulled(epoch) => self.membership.pull_ended(epoch, true),
            Timer::Sync => {
                self.sync_due = false;
                self.sync();
            }
            Timer::Survey(ask_id) => self.end_round_of_survey(ask_id, env),
            Timer::Probe(ask_id) => self.probe_ended(ask_id, false, env),
            Timer::Provide(need) => self.provide(need, env),
            Timer::Ran(workflow) => self.requests.ran(workflow),
            Timer::Executor(timer) => self.wake_executor(timer, env),
            Timer::Redis(_) | Timer::Queue(_) => unreachable!("the cluster handles it"),
            Timer::Deadlines => {
                self.deadline_check_due = false;
                self.requests.tick(env.now);
                self.upkeep.check_deadlines(env);
                self.fetch_wanted(env);
            }
        }
        self.drain(env);
    }

    /// Schedules the next check of deadlines while anything has one.
    pub(crate) fn schedule_deadline_check(&mut self, env: &mut Env) {
        let busy = !self.requests.is_idle() || self.upkeep.is_busy(env.now) || self.wanted.is_some();
        if busy && !self.deadline_check_due {
            self.deadline_check_due = true;
            self.wake_after(DEADLINE_CHECK, Timer::Deadlines, env);
        }
    }

    fn tick(&mut self, env: &mut Env) {
        let again = env.rng.range(env.plan.tick / 5 * 4, env.plan.tick / 5 * 6);
        self.wake_after(again, Timer::Tick, env);
        env.gossip.called_down(self.index, self.membership.layout().epoch, env.now);
        let last_ms = wall_ms(self.replica.clock().last());
        let others: Vec<NodeId> = self.layout().ids().filter(|id| *id != self.id).collect();
        self.wall.review(env.wall_ms(self.skew_ms), self.steady(env), last_ms, &others);
        let view = env.gossip.view(self.index, env.now);
        let mut vitals = self.measure(env);
        let is_unreachable = |id: &NodeId| {
            env.gossip.is_unreachable(self.index, index_of(*id), env.now)
                || !env.can_call(self.index, index_of(*id))
        };
        vitals.unreachable = Arc::new(self.membership.layout().ids().filter(is_unreachable).collect());
        vitals.disk_hangs = self.executor.as_ref().is_some_and(|executor| executor.is_stalled(env.now));
        vitals.links = self.probe(env).map(Arc::new);
        if env.vitals.get(&self.id).is_some_and(|known| known.links != vitals.links) {
            env.note(|| format!("{} reports {:?}", self.index, vitals.links));
        }
        self.membership.full(vitals.is_full);
        self.membership.hear_vitals(self.id, Some(vitals.clone()));
        env.vitals.insert(self.id, vitals);
        // Otherwise only the claimant needs them, and gets them with the reports.
        if env.links.is_some() {
            others.iter().for_each(|id| self.membership.hear_vitals(*id, env.vitals.get(id).cloned()));
        }
        let is_reported = env.vitals.values().any(Vitals::reports_links);
        let census = || Census::new(self.membership.layout(), |id| view.of(id), env.vitals.clone());
        self.topology = is_reported.then(census).and_then(Topology::of);
        let is_rerouted = |it: &Topology| !it.passed_over(self.membership.layout()).is_empty();
        env.counts.add(
            Kind::PassedOver,
            (env.links.is_some() && self.topology.as_ref().is_some_and(is_rerouted)).into(),
        );
        self.call_joiners(view, env);
        self.replace(view, env);
        let outputs = self.membership.tick(env.moment(), &|id| view.of(id));
        self.carry_out(outputs, env);
        // Gossip carries the epoch to any node, so that nodes that are behind find out.
        let peer = env.rng.below(env.gossip.known() as u64) as Index;
        if env.rng.chance(250) && peer != self.index {
            let epoch = self.membership.layout().epoch;
            env.send(self.index, peer, Packet::Epoch(epoch, self.clock(env)));
        }
        if self.is_joining() && !self.membership.is_member() && env.now >= self.ask_join_at {
            self.ask_join_at = env.now + 400 * MS;
            let member = self.member.clone();
            let up: Vec<_> = self.layout().ids().filter(|id| view.of(*id) == Liveness::Up).collect();
            let up: Vec<Index> = match up.is_empty() {
                true => (0..env.gossip.known()).collect(),
                false => up.into_iter().map(index_of).collect(),
            };
            let to = env.rng.pick(&up);
            if self.has_room_to_join(&member, env)
                && let Some(join) = self.request_to_join(member, env)
            {
                env.send(self.index, to, Packet::Join(join));
            }
            env.send(self.index, to, Packet::GetLayout);
        }
    }

    /// Handles a packet.
    pub(crate) fn receive(
        &mut self,
        from: Index,
        ring: Option<RingId>,
        packet: Packet,
        sender: NodeId,
        env: &mut Env,
    ) {
        let layout = self.layout();
        if !self.concerns(sender, ring, &packet) {
            if ring.is_some_and(|ring| layout.succeeds(ring)) {
                env.send(self.index, from, Packet::Layout(layout));
            }
            return;
        }
        match packet {
            Packet::Forced(forced) => self.survive(forced, env),
            Packet::Layout(theirs) if theirs.ring != layout.ring => self.meet_other_ring(theirs, env),
            Packet::Membership(message) => {
                // Like a server, it keeps no vitals of a former member: its broken links would count for ever.
                if matches!(message, Message::Report(_)) && (env.links.is_none() || layout.is_member(sender))
                {
                    self.membership.hear_vitals(sender, env.vitals.get(&sender).cloned());
                }
                env.gossip.called_down(self.index, self.membership.layout().epoch, env.now);
                let view = env.gossip.view(self.index, env.now);
                let outputs = self.membership.handle(sender, message, env.moment(), &|id| view.of(id));
                self.carry_out(outputs, env);
            }
            Packet::Join(join) => {
                env.gossip.called_down(self.index, self.membership.layout().epoch, env.now);
                let view = env.gossip.view(self.index, env.now);
                let outputs = self.membership.hear_join(sender, join, env.moment(), &|id| view.of(id));
                self.carry_out(outputs, env);
            }
            Packet::Epoch(epoch, clock) => {
                self.hear_clock(sender, clock, env);
                let mut outputs = Vec::new();
                self.membership.meet(sender, epoch, &mut outputs);
                self.carry_out(outputs, env);
            }
            Packet::GetLayout => env.send(self.index, from, Packet::Layout(self.layout())),
            Packet::Layout(layout) => {
                self.fetching_until = 0;
                let view = env.gossip.view(self.index, env.now);
                let install = Message::Install(layout);
                let outputs = self.membership.handle(sender, install, env.moment(), &|id| view.of(id));
                self.carry_out(outputs, env);
                self.fetch_wanted(env);
            }
            Packet::Ask { ask_id, question } => self.serve(from, ask_id, question, env),
            Packet::Answer { ask_id, answer } => self.requests.answered(ask_id, answer),
            Packet::OfSnapshot { ask_id, .. } => self.upkeep.replied(ask_id, packet),
            Packet::Snapshot { ask_id, ask, fresh } => self.serve_backup(from, ask_id, &ask, fresh, env),
            Packet::FindEmpty { ask_id, epoch, prefix } => {
                env.send(
                    self.index,
                    from,
                    Packet::Empty { ask_id, empty: self.empty_segments(epoch, &prefix) },
                );
            }
            Packet::Empty { ask_id, empty } => self.surveyed(ask_id, sender, empty, env),
            Packet::Poll { ask_id, poll } => self.serve_poll(from, ask_id, poll, env),
            Packet::Hints { .. } => unreachable!("the cluster gives them to the watch"),
            Packet::Redis(_) => unreachable!("the cluster gives it to the part for Redis"),
            Packet::Probe { ask_id, .. } => env.send(self.index, from, Packet::Probed { ask_id }),
            Packet::Probed { ask_id } => self.probe_ended(ask_id, true, env),
            Packet::Sets(message) => self.receive_for_sets(sender, *message),
            Packet::Forward(forward) => self.forwarded(from, forward, env),
            Packet::Done { ask_id, result } => self.requests.forward_ended(ask_id, result),
        }
        self.drain(env);
    }

    /// Carries out the outputs of the membership core, in order.
    pub(crate) fn carry_out(&mut self, outputs: Vec<Output>, env: &mut Env) {
        if let Err(invariant) = self.membership.check() {
            env.checker.fail(format!("the membership of {} breaks an invariant: {invariant}", self.index));
        }
        for output in outputs {
            if self.has_failed() {
                return;
            }
            match output {
                Output::Persist if self.disk_fails() => return,
                Output::Persist if planted(Mutant::VotesNotDurable) => {}
                Output::Persist => {
                    let epoch = self.membership.layout().epoch;
                    self.disk.vote = Some((epoch, self.membership.vote().clone()));
                }
                Output::Send(to, message) => env.send(self.index, index_of(to), Packet::Membership(message)),
                Output::Join(to, join) => env.send(self.index, index_of(to), Packet::Join(join)),
                Output::Install(layout) => self.install(layout, env),
                Output::Pull(from) => self.fetch(index_of(from), self.membership.layout().epoch + 1, env),
                Output::AllStop => self.ended = Some(Ended::AllStop),
                Output::NoMajority => env.note(|| format!("{} finds no majority", self.index)),
                Output::GaveUp(blame, why) => {
                    env.note(|| format!("{} aborts the transition: {} {why}", self.index, index_of(blame)));
                    if why == NO_PROGRESS {
                        long_lived::check_abort(self.membership.layout(), blame, env);
                    }
                }
            }
        }
    }

    fn install(&mut self, layout: Arc<Layout>, env: &mut Env) {
        let old = self.layout();
        if layout.ring == old.ring && layout.epoch <= old.epoch {
            return;
        }
        if layout.ring != old.ring && !layout.succeeds(old.ring) {
            env.checker.fail(format!(
                "{} moves from ring {} to {}, which does not succeed it",
                self.index, old.ring, layout.ring
            ));
        }
        if self.disk_fails() {
            return;
        }
        env.note(|| format!("{} installs {} {}", self.index, layout.epoch, layout.phase.name()));
        if env.checker.installed(&layout, &env.gossip, &mut env.counts) {
            long_lived::check_removals(&layout, env);
            no_data::check_layout(&layout, env);
            if env.fate.chance(env.plan.ambush) {
                let delay = env.fate.below(env.plan.ambush_within);
                env.after(delay, Event::Ambush);
            }
        }
        env.reached.insert(self.id, layout.epoch);
        // If it is thought to be down in the Dual, which it may have missed, the others don't wait for its records.
        let called_down = layout.ids().any(|id| env.gossip.did_call(id, self.id, layout.epoch - 1));
        if self.leaving && layout.phase == Phase::ReadNew && !called_down {
            self.legacy = self.legacy(env);
            self.had_deferred_writes = self.has_deferred_writes();
        }
        if !planted(Mutant::LayoutNotDurable) {
            self.disk.layout = Some(layout.clone());
        }
        self.replica.install(layout.clone());
        if layout.has_logs() {
            self.install_placement(&layout, env);
        }
        self.membership.installed(layout.clone(), env.moment());
        self.wanted = self.wanted.filter(|(_, epoch)| *epoch > layout.epoch);
        self.apply_membership(env);
        self.step(env);
        for (from, ask_id, question) in std::mem::take(&mut self.early) {
            self.serve(from, ask_id, question, env);
        }
        self.begin_handoff(env);
    }

    /// Starts what the layout asks of this node. Called when a layout is installed, and when the process starts.
    fn begin_handoff(&mut self, env: &mut Env) {
        self.measure(env);
        match self.executor {
            Some(_) => self.begin_gathering(env),
            None => self.begin_pull(env),
        }
    }

    /// Called before something is made durable. Returns whether the disk fails at it, which ends the process.
    pub(crate) fn disk_fails(&mut self) -> bool {
        if let Some(after) = &mut self.fails_after {
            match after.checked_sub(1) {
                Some(fewer) => *after = fewer,
                None => self.ended = Some(Ended::DiskFailed),
            }
        }
        self.has_failed()
    }

    /// Whether the disk has failed. From then on nothing that the process does has an effect.
    pub(crate) fn has_failed(&self) -> bool {
        self.ended == Some(Ended::DiskFailed)
    }

    /// Applies what the layout says about this node: whether it is a member, and of which ring.
    fn apply_membership(&mut self, env: &mut Env) {
        let layout = self.layout();
        let ring = (layout.is_member(self.id) || self.disk.settled).then_some(layout.ring);
        env.gossip.entered(self.index, ring, env.now);
        if layout.phase == Phase::Stable {
            if layout.is_member(self.id) {
                self.disk.settled = true;
            } else if self.disk.settled {
                if !self.leaving {
                    env.count(Kind::Removed);
                }
                self.ended = Some(Ended::Gone);
            }
        }
    }

    /// Fetches a layout of at least this epoch, one fetch at a time.
    pub(crate) fn fetch(&mut self, from: Index, epoch: Epoch, env: &mut Env) {
        if self.wanted.is_none_or(|(_, known)| known <= epoch) {
            self.wanted = Some((from, epoch));
        }
        self.fetch_wanted(env);
    }

    fn fetch_wanted(&mut self, env: &mut Env) {
        let Some((from, _)) = self.wanted else { return };
        if env.now >= self.fetching_until {
            self.fetching_until = env.now + FETCH_TIMEOUT;
            env.send(self.index, from, Packet::GetLayout);
        }
    }

    /// Replies to a coordinator: now, or once the layout of the question is installed.
    pub(crate) fn serve(&mut self, from: Index, ask_id: u64, question: Question, env: &mut Env) {
        if let Question::Page { epoch, .. } = question
            && epoch > self.replica.layout().epoch
        {
            env.count(Kind::Behind);
            self.early.push((from, ask_id, question));
            return self.fetch(from, epoch, env);
        }
        let answer = self.replica.answer(&question).expect("no engine fails here");
        env.counts.add(Kind::Stale, matches!(answer, Answer::Stale(_)).into());
        self.answer(from, ask_id, answer, env);
    }

    fn answer(&mut self, to: Index, ask_id: u64, answer: Answer, env: &mut Env) {
        env.note(|| format!("{} answers {to} #{ask_id}: {answer:?}", self.index));
        if to == self.index {
            self.requests.answered(ask_id, answer);
        } else {
            env.send(self.index, to, Packet::Answer { ask_id, answer });
        }
    }

    /// Raises the clock's durable mark before the clock reaches it.
    fn keep_mark(&mut self, env: &Env) {
        let mut clock = self.replica.clock();
        if let Some(mark) = clock.mark_soon().filter(|_| env.now >= self.hangs_until) {
            self.disk.mark = mark;
            clock.marked(mark);
        }
    }

    pub(crate) fn sync_soon(&mut self, env: &mut Env) {
        if !self.sync_due {
            self.sync_due = true;
            let mut delay = env.rng.range(env.plan.sync_delay / 8, env.plan.sync_delay * 2);
            if env.now < self.slow.1 {
                env.count(Kind::SlowSync);
                delay *= self.slow.0;
            }
            self.wake_after(delay + self.hangs_until.saturating_sub(env.now), Timer::Sync, env);
        }
    }

    /// Makes all writes durable.
    pub(crate) fn sync(&mut self) {
        if self.disk_fails() {
            return;
        }
        self.replica.sync().expect("no engine fails here");
        if let Some(executor) = &mut self.executor {
            executor.synced(&self.replica, &mut self.disk);
        }
    }

    /// Kills the process. Chance decides how many of the unsynced operations reached the disk.
    pub(crate) fn crash(mut self, env: &mut Env) -> Disk {
        self.executor.take().into_iter().for_each(|executor| executor.crash(&mut self.disk, env));
        let unsynced = self.disk.engine.unsynced() as u64;
        let keep = env.rng.below(unsynced + 1);
        env.counts.add(Kind::OperationsLost, unsynced - keep);
        self.disk.engine.crash(keep as usize).expect("no engine fails here");
        self.disk
    }
}
