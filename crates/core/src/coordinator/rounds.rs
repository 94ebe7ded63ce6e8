//! Rounds: what a coordinator asks of the owners when it is the turn of some requests.
//!
//! A round drives one of the [machines](crate::request::machine). A read is a round by itself, and so is a plain write
//! that nothing waits with. Otherwise all writes at QUORUM that wait for a key become one conditional write, in which
//! they are [judged](crate::request::judge) in order. So a popular key costs two round trips for all that wait, and
//! none of them fails because of the others.

use super::stall::STALL;
use super::turns::Turn;
use super::{
    Asker, Coordinator, Declined, Event, Failure, Need, Now, Operation, Place, Reply, Request, RequestId,
    RoundId, Scanning, Ticket, TraceId, Traced, Waiter,
};
use crate::record::Version;
use crate::record::clock::Stamp;
use crate::record::intent::is_decision;
use crate::repeat::label::Label;
use crate::request::judge::{Effect, Judged, Judging};
use crate::request::machine::{Action, Machine, Terms};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::Consistency;
use crate::request::read::Read;
use crate::request::scan::Scan;
use crate::request::update::{Update, Windows, Writing};
use crate::request::write::Write;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Token;
use bytes::Bytes;
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;
use std::time::Duration;

/// How often a waiting round checks the time, so that it can retry or give up. The interval doubles while no answer
/// comes, up to [`MAX_PAUSE`]. Under load many rounds wait, and their ticks must not add to it.
const PAUSE: Duration = Duration::from_millis(10);

/// See [`PAUSE`].
const MAX_PAUSE: Duration = Duration::from_millis(80);

/// A round in progress.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) key: Bytes,
    pub(super) token: Token,
    /// Its requests, in order. Some may have ended.
    pub(super) requests: SmallVec<[RequestId; 1]>,
    pub(super) traces: Vec<TraceId>,
    pub(super) task: Task,
    /// `None` if it reads only this node's own copy, glances, scans, or writes a key that is held.
    pub(super) turn: Option<Turn>,
    pub(super) terms: Terms,
    pub(super) since: Moment,
    /// Whether it waits for stamps that the clock's mark covers.
    pub(super) lacks_stamps: bool,
    /// The stamp that the windows of its writes have to exceed, and the highest that they allow.
    stamps: (Stamp, Stamp),
    tick_at: Moment,
    pause: Duration,
}

/// What a round does. The machines are large, and boxes keep them from being copied.
#[derive(Debug)]
pub(super) enum Task {
    /// A read, with the ring's time before it asked if the node knew that. A later time could call a value expired
    /// that was renewed in time, after the owners had answered.
    Read(Box<Read>, Option<u64>),
    /// See [`glances`](super::glances).
    Glance(Box<Read>),
    /// A plain write that has no version yet.
    Unstamped,
    Write(Box<Write>, Version),
    Update(Box<Update>),
    Scan(Box<Scan>),
    /// It has locked its key for a transaction, and ends. The turn goes on as a [hold](super::holds).
    Locked(Box<Judging>),
    /// A write of a key that is held.
    Held(Box<Write>),
}

impl Task {
    pub(super) fn machine(&mut self) -> Option<&mut dyn Machine> {
        match self {
            Task::Read(read, _) | Task::Glance(read) => Some(&mut **read),
            Task::Unstamped | Task::Locked(_) => None,
            Task::Write(write, _) | Task::Held(write) => Some(&mut **write),
            Task::Update(update) => Some(&mut **update),
            Task::Scan(scan) => Some(&mut **scan),
        }
    }
}

impl Scanning {
    /// Starts the machine for this step, on the node `me`.
    pub fn start(
        &self,
        me: NodeId,
        layout: Arc<Layout>,
        terms: Terms,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Scan {
        let liveness = |id| match liveness(id) {
            Liveness::Up if self.silent.contains(&id) => Liveness::Suspect,
            liveness => liveness,
        };
        let (stretch, mut asks) = (self.stretch.clone(), Vec::new());
        let mut scan = match self.is_local {
            true => Scan::local(me, layout, stretch, terms, now, &mut asks),
            false => Scan::start(me, layout, stretch, terms, now, &liveness, &mut asks),
        };
        for ask in asks {
            let is_asked = |node, epoch| matches!(ask, Action::Ask(to, at, _) if (to, at) == (node, epoch));
            match self.pages.iter().find(|(node, epoch, _)| is_asked(*node, *epoch)) {
                Some((node, epoch, page)) => {
                    scan.answered(*node, *epoch, Answer::Page(page.clone()), now, out)
                }
                None => out.push(ask),
            }
        }
        scan
    }
}

impl<W: Waiter> Coordinator<W> {
    /// The time for a read that begins now. A read doesn't wait for it at first, because most records never expire.
    fn time_of_read(&self, id: RequestId, now: &Now<'_>) -> Option<u64> {
        (now.knows_time || self.requests[id].has_asked_time).then_some(now.time.now_ms)
    }

    pub(super) fn begin_read(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &self.requests[id];
        let (layout, terms) = (self.layout.clone(), pending.terms(now.moment));
        let segment = layout.segments.segment(pending.request.token);
        let read = Read::start(
            self.me,
            layout,
            segment,
            terms,
            now.moment,
            &self.contacts.liveness(now),
            &mut self.actions,
        );
        self.begin(smallvec![id], Task::Read(read, self.time_of_read(id, now)), Some(Turn::Read), terms, now);
    }

    /// Begins a request that any node carries out itself: a scan, or a read of the own copy.
    pub(super) fn begin_local(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &self.requests[id];
        let (layout, terms) = (self.layout.clone(), pending.terms(now.moment));
        let task = match &pending.request.operation {
            Operation::Scan(scanning) => {
                let scan =
                    scanning.start(self.me, layout, terms, now.moment, now.liveness, &mut self.actions);
                Task::Scan(Box::new(scan))
            }
            _ => {
                let segment = layout.segments.segment(pending.request.token);
                let read = Read::local(self.me, layout, segment, terms, now.moment, &mut self.actions);
                Task::Read(read, self.time_of_read(id, now))
            }
        };
        self.begin(smallvec![id], task, None, terms, now);
    }

    pub(super) fn begin_writes(&mut self, writes: SmallVec<[RequestId; 1]>, now: &Now<'_>) {
        let first = &self.requests[writes[0]];
        if writes.len() == 1 && !first.needs_lock() && !self.stands_in(first, now) {
            self.actions.push(Action::Stamp);
            return self.begin(writes, Task::Unstamped, Some(Turn::Write), first.terms(now.moment), now);
        }
        let all = || writes.iter().map(|id| &self.requests[*id]);
        let (judge_by, deadline) = all()
            .fold((Moment::MAX, Moment::ZERO), |(min, max), it| (min.min(it.deadline), max.max(it.deadline)));
        let terms = Terms { judge_by, ..Terms::new(Consistency::Quorum, false, now.moment, deadline) };
        // Other keys wait for a decision, and its read has waited for its lock already.
        let terms =
            if is_decision(&first.request.key) { Terms { patience: now.moment, ..terms } } else { terms };
        let mutations = all().map(|pending| pending.request.mutation(pending.is_routed)).collect();
        let (layout, segment) = (self.layout.clone(), self.layout.segments.segment(first.request.token));
        let windows = Windows::new(all().map(|pending| pending.window).collect(), &self.history);
        let losses = all().map(|pending| pending.losses).max().unwrap_or(0);
        let update = Update::start(
            self.me,
            layout,
            segment,
            mutations,
            terms,
            &self.contacts.liveness(now),
            &mut self.actions,
        )
        .with_windows(windows, losses);
        self.begin(writes, Task::Update(Box::new(update)), Some(Turn::Write), terms, now);
    }

    pub(super) fn begin(
        &mut self,
        requests: SmallVec<[RequestId; 1]>,
        task: Task,
        turn: Option<Turn>,
        terms: Terms,
        now: &Now<'_>,
    ) {
        let first = &self.requests[requests[0]].request;
        self.begin_for((first.key.clone(), first.token), requests, task, turn, terms, now);
    }

    /// Begins a round for a key. Only a write of a key that is held may have no request.
    pub(super) fn begin_for(
        &mut self,
        (key, token): (Bytes, Token),
        requests: SmallVec<[RequestId; 1]>,
        task: Task,
        turn: Option<Turn>,
        terms: Terms,
        now: &Now<'_>,
    ) {
        let (mut traces, mut stamps) = (Vec::new(), (0, Stamp::MAX));
        for id in &requests {
            let pending = &mut self.requests[*id];
            let (above, at_most) = pending.stamps();
            (pending.place, stamps) = (Place::Round, (above.max(stamps.0), at_most.min(stamps.1)));
            traces.extend(pending.request.trace);
        }
        self.out
            .trace(&traces, || if matches!(task, Task::Glance(_)) { Traced::Glances } else { Traced::Began });
        let id = self.rounds.insert(Box::new(Round {
            key,
            token,
            requests,
            traces,
            task,
            turn,
            terms,
            since: now.moment,
            lacks_stamps: false,
            stamps,
            tick_at: terms.judge_by.min(now.moment + PAUSE),
            pause: PAUSE,
        }));
        self.perform(id, now);
    }

    /// Tells the machine of a round something, unless the round has ended.
    fn tell(&mut self, id: RoundId, now: &Now<'_>, tell: impl FnOnce(&mut dyn Machine, &mut Vec<Action>)) {
        let Some(round) = self.rounds.get_mut(id) else { return };
        if let Some(machine) = round.task.machine() {
            tell(machine, &mut self.actions);
        }
        self.perform(id, now);
    }

    /// Carries out what the machine of a round has asked for, and reports it if the round has an outcome.
    fn perform(&mut self, id: RoundId, now: &Now<'_>) {
        while !self.actions.is_empty() {
            let (round, mut follows) = (&mut self.rounds[id], None);
            for action in &self.actions {
                match *action {
                    Action::Ask(to, epoch, ref ask) => {
                        if matches!(ask, Ask::Prepare(_) | Ask::Write(_) | Ask::WriteBack(_)) {
                            self.cleanup.hurry();
                        }
                        let (ticket, trace) = (Ticket { round: id, epoch }, round.traces.first().copied());
                        let annex = round.task.machine().map_or(&[][..], |machine| machine.annex(ask));
                        let key = (&round.key[..], round.token);
                        self.out.frame(to).questions.push(ticket, epoch, key, (ask, annex), trace);
                    }
                    Action::Fetch(from, epoch) => self.out.fetch(from, epoch),
                    Action::Stamp | Action::Judge | Action::Decide(..) => follows = Some(action.clone()),
                }
            }
            self.actions.clear();
            match follows {
                Some(Action::Judge) => self.judge(id, now),
                Some(Action::Decide(version, attempt)) => {
                    let request = Request::new(attempt.decision(), Operation::Get, Consistency::Quorum);
                    self.ask(request, Asker::Round(id, version), None, self.rounds[id].terms.judge_by);
                }
                Some(_) => {
                    if let Err(failure) = self.stamp(id, now) {
                        return self.abandon(id, &failure, now);
                    }
                }
                None => {}
            }
        }
        let task = &mut self.rounds[id].task;
        if matches!(task, Task::Locked(_)) || task.machine().is_some_and(|machine| machine.has_ended()) {
            self.events.push_back(Event::RoundEnded(id));
        }
    }

    /// The decision was read for the intent that a round has found under the lock of this version.
    pub(super) fn decided(
        &mut self,
        id: RoundId,
        version: Version,
        read: &Request,
        result: Result<Box<Reply>, Failure>,
        now: &Now<'_>,
    ) {
        let Some(Round { task: Task::Update(update), .. }) = self.rounds.get_mut(id).map(Box::as_mut) else {
            return;
        };
        if !update.awaits_decision(version) {
            return;
        }
        let has_committed = match result {
            // Only a commit gives a decision a value, so it needn't be readable.
            Ok(_) | Err(Failure::ValueLost) => true,
            Err(Failure::NotFound) => false,
            Err(failure) => {
                return self.abandon(id, &Failure::Undone(read.key.clone(), Box::new(failure)), now);
            }
        };
        update.decided(has_committed, now.moment, &mut self.actions);
        self.perform(id, now);
    }

    /// Gives a round its stamps. They are above all that this node has seen, and none is repeated after a restart.
    fn stamp(&mut self, id: RoundId, now: &Now<'_>) -> Result<(), Failure> {
        let round = &mut self.rounds[id];
        let (count, above) =
            if let Task::Update(it) = &round.task { (it.stamps(), it.above()) } else { (1, 0) };
        let mut clock = (now.clock)();
        clock.observe(round.stamps.0.max(above));
        let hlc = clock.tick(now.node_ms).and_then(|first| first.checked_add(count as u64 - 1));
        let version = Version { hlc: hlc.ok_or(Failure::NoStamps)?, node: self.me.low() };
        clock.observe(version.hlc);
        if version.hlc > round.stamps.1 {
            return Err(Failure::Declined(Declined::AboveCeiling(version.hlc)));
        }
        round.lacks_stamps = clock.mark_due().is_some();
        drop(clock);
        if round.lacks_stamps {
            self.out.need(Need::Mark);
            return Ok(());
        }
        if let Task::Update(update) = &mut round.task {
            update.stamped(version, now.time, &mut self.actions);
            return Ok(());
        }
        let segment = self.layout.segments.segment(round.token);
        if !self.layout.may_coordinate(self.me, segment) {
            return Err(Failure::PassedBack(self.layout.epoch));
        }
        // The client of a late write may have written something else meanwhile.
        let pending = self.requests.get(round.requests[0]).filter(|pending| now.moment < pending.deadline);
        let Some(Operation::Change(change)) = pending.map(|it| &it.request.operation) else {
            return Err(Failure::Late);
        };
        // The expiry is computed once, like the version, so that all copies of the record expire at the same time.
        let record = change.apply(None, version, now.time).map_err(|why| Failure::Unmet(why, None))?;
        let (earlier, now_ms) = (Vec::new(), now.time.now_ms);
        self.out.trace(&round.traces, || Traced::Sent {
            record: record.clone(),
            base: None,
            renews: false,
            earlier,
            now_ms,
        });
        let (layout, liveness) = (self.layout.clone(), self.contacts.liveness(now));
        let write = Write::start(self.me, layout, segment, record, round.terms, &liveness, &mut self.actions);
        let ids = pending.and_then(|pending| pending.window).map(|window| window.id).into_iter();
        round.task =
            Task::Write(write.labelled(ids.fold(Label::after(Version::ABSENT), Label::with_change)), version);
        Ok(())
    }

    /// Gives their stamps to the rounds that have waited for the clock's mark.
    pub(super) fn stamp_waiting(&mut self, now: &Now<'_>) {
        for id in self.rounds_that(|round| round.lacks_stamps) {
            self.actions.push(Action::Stamp);
            self.perform(id, now);
        }
    }

    /// Judges the mutations of a round whose key is locked. The node runs their programs.
    fn judge(&mut self, id: RoundId, now: &Now<'_>) {
        let Round { key, task: Task::Update(update), requests, .. } = &mut *self.rounds[id] else { return };
        let Some(judging) = update.judging(key.clone(), now.time, now.moment) else { return };
        if self.requests.get(requests[0]).is_some_and(|pending| pending.request.lock().is_some()) {
            self.rounds[id].task = Task::Locked(Box::new(judging));
        } else if judging.programs().next().is_some() {
            self.out.judgings.push((id, judging));
        } else {
            self.write_judged(id, judging.judge(|_, _| None), now);
        }
    }

    pub(super) fn judged(&mut self, id: RoundId, judged: Judged, now: &Now<'_>) {
        if self.rounds.contains_key(id) {
            self.write_judged(id, judged, now);
            self.perform(id, now);
        }
    }

    fn write_judged(&mut self, id: RoundId, judged: Judged, now: &Now<'_>) {
        let Round { traces, task: Task::Update(update), .. } = &mut *self.rounds[id] else { return };
        let was_judging = update.is_judging();
        update.judged(judged, now.moment, &mut self.actions);
        if let Some(Writing { record, base, renews, now_ms }) = update.writing().filter(|_| was_judging) {
            let earlier =
                update.effects().iter().enumerate().filter(|(_, it)| matches!(it, Effect::Earlier(_)));
            self.out.trace(traces, || {
                let earlier = earlier.map(|(at, _)| at).collect();
                Traced::Sent { record: record.clone(), base: Some(base), renews, earlier, now_ms }
            });
        }
    }

    pub(super) fn answered(&mut self, from: NodeId, ticket: Ticket, answer: Answer, now: &Now<'_>) {
        let Some(round) = self.rounds.get_mut(ticket.round) else { return };
        (round.pause, round.tick_at) = (PAUSE, round.tick_at.min(now.moment + PAUSE));
        // The next version of this node has to be newer than those of other owners.
        match &answer {
            _ if from == self.me => {}
            Answer::Superseded(version) | Answer::Promised(version) | Answer::Version(version) => {
                (now.clock)().observe(version.hlc);
            }
            Answer::Record(Some(record)) => (now.clock)().observe(record.version.hlc),
            _ => {}
        }
        self.tell(ticket.round, now, |machine, out| {
            machine.answered(from, ticket.epoch, answer, now.moment, out)
        });
    }

    pub(super) fn install_in_rounds(&mut self, now: &Now<'_>) {
        for id in self.rounds_that(|_| true) {
            self.tell(id, now, |machine, out| {
                machine.installed(now.layout.clone(), now.moment, now.liveness, out)
            });
        }
    }

    pub(super) fn tick_rounds(&mut self, now: &Now<'_>) {
        let is_stuck = |this: &Self, round: &Round| {
            (round.turn.is_some() || matches!(round.task, Task::Held(_)))
                && now.moment >= round.since + STALL
                && this.gives_way(round.token, now)
        };
        for id in self.rounds_that(|round| now.moment >= round.tick_at) {
            // A node that gives way lets its rounds time out at once.
            let moment = match is_stuck(self, &self.rounds[id]) {
                true => now.moment.max(self.rounds[id].terms.deadline),
                false => now.moment,
            };
            let round = &mut self.rounds[id];
            if matches!(round.task, Task::Unstamped) && moment >= round.terms.deadline {
                self.abandon(id, &Failure::SlowDisk, now);
                continue;
            }
            round.pause = (round.pause * 2).min(MAX_PAUSE);
            let limits =
                [round.terms.judge_by, round.terms.deadline].into_iter().filter(|at| *at > now.moment);
            round.tick_at = limits.fold(now.moment + round.pause, Moment::min);
            self.tell(id, now, |machine, out| machine.tick(moment, out));
        }
    }

    fn rounds_that(&self, is_it: impl Fn(&Round) -> bool) -> Vec<RoundId> {
        self.rounds.iter().filter(|(_, round)| is_it(round)).map(|(id, _)| id).collect()
    }
}
