//! Rounds: what a coordinator asks of the owners when it is the turn of some requests.
//!
//! A round drives one of the [machines](crate::request::machine). A read is a round by itself, and so is a plain write
//! that nothing waits with. Otherwise all writes at QUORUM that wait for a key become one conditional write, in which
//! they are [judged](crate::request::judge) in order. So a popular key costs two round trips for all that wait, and
//! none of them fails because of the others.

use super::stall::STALL;
use super::turns::Turn;
use super::{
    Asker, Coordinator, Declined, Due, Failure, Need, Note, Now, Operation, Pending, Place, Reply, Request,
    RequestId, RoundId, Scanning, Ticket, TraceId, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
use crate::record::database::is_internal;
use crate::record::intent::is_decision;
use crate::repeat::label::Label;
use crate::request::change::Edit;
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
use std::collections::{BTreeSet, VecDeque};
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
    fn machine(&mut self) -> Option<&mut dyn Machine> {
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

impl<W> Pending<W> {
    fn turn(&self) -> Turn {
        let reads = self.request.reads() && !self.unlocks && self.request.operation != Operation::Unlock;
        if reads { Turn::Read } else { Turn::Write }
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.unlocks
            || self.request.is_conditional()
            || (self.is_repeat() && !planted(Mutant::PutRepeatedWithoutLock))
    }

    /// When a write or its transaction began. One without an age keeps its place among those that wait.
    fn age(&self) -> Option<Version> {
        let of_write = || self.window.map(|window| Version { hlc: window.floor, node: 0 });
        self.request.lock().map(|(_, lock)| lock.age).or_else(of_write)
    }

    fn may_share_a_round(&self) -> bool {
        let is_at_quorum = self.request.consistency == Consistency::Quorum && !self.request.fallback_to_one;
        !self.is_alone && self.request.lock().is_none() && (is_at_quorum || self.needs_lock())
    }

    /// Whether it is a write whose result depends on the ring's time.
    fn needs_time(&self) -> bool {
        let expires = |edit: &Edit| matches!(edit, Edit::Put { ttl: Some(_), .. });
        self.needs_lock()
            || matches!(&self.request.operation, Operation::Change(change) if expires(&change.edit))
    }

    fn terms(&self, now: Moment) -> Terms {
        Terms::new(self.request.consistency, self.request.fallback_to_one, now, self.deadline)
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Takes on a request as the coordinator of its key.
    pub(super) fn coordinate(&mut self, id: RequestId, now: &Now<'_>) {
        if matches!(self.requests[id].request.operation, Operation::GetLocal) {
            return self.begin_local(id, now);
        }
        if self.defers(id, now) {
            return;
        }
        if self.requests[id].request.continues() {
            return self.continue_hold(id, now);
        }
        if !self.keeps(id, now) {
            return;
        }
        self.open_window(id, now);
        let pending = &mut self.requests[id];
        if !now.knows_time && !pending.has_asked_time && pending.needs_time() {
            pending.place = Place::Time;
            return self.out.need(Need::Time);
        }
        // A request that waits for its key takes no permit, so it doesn't hold up those for other keys.
        let is_free = self.turns.is_free_for(pending.request.token, pending.turn());
        // Rounds that have permits may wait for a decision. And leases must be renewed on a busy ring, too.
        if is_free && !is_internal(&pending.request.key) && !self.admission.permits(id, self.rounds.len()) {
            pending.place = Place::Permit(now.moment + pending.deadline.saturating_sub(now.moment) / 2);
            return;
        }
        self.take_turn(id, is_free, now);
    }

    /// Moves a write that has begun to wait before those that are younger.
    fn wait_by_age(&mut self, id: RequestId) {
        let pending = &self.requests[id];
        if let Some(age) = pending.age() {
            let is_younger = |other| self.requests[other].age().is_some_and(|other| other > age);
            self.turns.overtake(pending.request.token, is_younger);
        }
    }

    /// A request that has waited for a permit gets it.
    pub(super) fn permitted(&mut self, id: RequestId, now: &Now<'_>) {
        if self.requests.get(id).is_some_and(|it| matches!(it.place, Place::Permit(_)))
            && self.may_begin(id, now)
        {
            let pending = &self.requests[id];
            self.take_turn(id, self.turns.is_free_for(pending.request.token, pending.turn()), now);
        }
    }

    fn take_turn(&mut self, id: RequestId, is_free: bool, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        let (token, turn) = (pending.request.token, pending.turn());
        if is_free {
            self.turns.begin(token, turn);
            match turn {
                Turn::Read => self.begin_read(id, now),
                Turn::Write => self.begin_writes(smallvec![id], now),
            }
        } else if self.turns.wait(token, turn, id) {
            pending.place = Place::Turn;
            self.wait_by_age(id);
            self.waits_for_hold(id);
        } else {
            self.end(id, Err(Failure::Crowded), now);
        }
    }

    /// Whether a request that has waited should still begin here. If not, it ends or goes elsewhere.
    fn may_begin(&mut self, id: RequestId, now: &Now<'_>) -> bool {
        self.requests[id].place = Place::Round;
        let failure = match self.is_given_up(id) {
            true => Failure::Late,
            false if now.moment >= self.requests[id].deadline => self.waited_in_vain(id),
            false if self.is_lease_over(id, now) => Failure::NotHeld,
            false => return self.keeps(id, now),
        };
        self.end(id, Err(failure), now);
        false
    }

    /// Begins the requests whose turn it is.
    pub(super) fn next_turn(&mut self, token: Token, now: &Now<'_>) {
        let Some((turn, mut waiting)) = self.turns.next(token) else { return };
        if turn == Turn::Read {
            for id in waiting {
                match self.may_begin(id, now) {
                    true => self.begin_read(id, now),
                    false => self.end_turn(token, turn),
                }
            }
            return;
        }
        let writes = self.next_writes(&mut waiting, now);
        self.turns.wait_again(token, waiting);
        match writes.is_empty() {
            true => self.end_turn(token, turn),
            false => self.begin_writes(writes, now),
        }
    }

    /// Takes the first writes, as far as they can share a round.
    fn next_writes(&mut self, waiting: &mut VecDeque<RequestId>, now: &Now<'_>) -> SmallVec<[RequestId; 1]> {
        let (mut writes, mut repeats) = (SmallVec::new(), BTreeSet::new());
        while let Some(&id) = waiting.front() {
            // Two repeats of one write would both find that it was never done. A first attempt is above its ceiling.
            let repeat = self.requests[id].window.filter(|window| window.is_repeat);
            if repeat.is_some_and(|window| !repeats.insert(window.id)) && !planted(Mutant::TwiceInOneRound) {
                break;
            }
            if let Some(first) = writes.first().map(|first| &self.requests[*first]) {
                let next = &self.requests[id];
                let shares = first.may_share_a_round() && next.may_share_a_round();
                if !(self.can_lock && shares && first.request.key == next.request.key) {
                    break;
                }
            }
            waiting.pop_front();
            writes.extend(self.may_begin(id, now).then_some(id));
        }
        writes
    }

    pub(super) fn end_turn(&mut self, token: Token, turn: Turn) {
        if self.turns.end(token, turn) {
            self.due.push_back(Due::Key(token));
        }
    }

    /// The time for a read that begins now. A read doesn't wait for it at first, because most records never expire.
    fn time_of_read(&self, id: RequestId, now: &Now<'_>) -> Option<u64> {
        (now.knows_time || self.requests[id].has_asked_time).then_some(now.time.now_ms)
    }

    fn begin_read(&mut self, id: RequestId, now: &Now<'_>) {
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

    fn begin_writes(&mut self, writes: SmallVec<[RequestId; 1]>, now: &Now<'_>) {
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
        self.out.note(&traces, || if matches!(task, Task::Glance(_)) { Note::Glances } else { Note::Began });
        let id = self.rounds.insert(Round {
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
        });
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

    /// Carries out what the machine of a round has asked for, and ends the round if it has an outcome.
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
            self.conclude(id, now);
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
        let Some(Round { task: Task::Update(update), .. }) = self.rounds.get_mut(id) else { return };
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
        let count = if let Task::Update(update) = &round.task { update.stamps() } else { 1 };
        let mut clock = (now.clock)();
        clock.observe(round.stamps.0);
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
        self.out.note(&round.traces, || Note::Sent {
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
        let Round { key, task: Task::Update(update), requests, .. } = &mut self.rounds[id] else { return };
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
        let Round { traces, task: Task::Update(update), .. } = &mut self.rounds[id] else { return };
        let was_judging = update.is_judging();
        update.judged(judged, now.moment, &mut self.actions);
        if let Some(Writing { record, base, renews, now_ms }) = update.writing().filter(|_| was_judging) {
            let earlier =
                update.effects().iter().enumerate().filter(|(_, it)| matches!(it, Effect::Earlier(_)));
            self.out.note(traces, || {
                let earlier = earlier.map(|(at, _)| at).collect();
                Note::Sent { record: record.clone(), base: Some(base), renews, earlier, now_ms }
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
        self.admission.forget(|id| !self.requests.contains_key(id));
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
