//! Rounds: what a coordinator asks of the owners once some requests have the latch of their key.
//!
//! A round drives one of the [machines](crate::request::machine). A read is a round by itself, and so is a plain write
//! that nothing waits with. Otherwise all writes at QUORUM that wait for a key become one conditional write, in which
//! they are [judged](crate::request::judge) in order. So a popular key costs two round trips for all that wait, and
//! none of them fails because of the others.

use super::latches::LatchMode;
use super::repeats::StampRange;
use super::witness::{self, TimeReading, Witness};
use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Decision, Event, Place, ReplyTo, STALL};
use crate::coordinator::{
    Cause, Declined, Failure, Need, Now, Operation, Request, RequestId, RoundId, Scanning, Ticket, TraceId,
    Traced, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::prefetch::{boxed, prefetch};
use crate::record::Version;
use crate::record::intent::{AttemptId, is_decision};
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
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// How often a waiting round checks the time, so that it can retry or give up. The interval doubles while no answer
/// comes. Under load many rounds wait, and their ticks must not add to it.
const PAUSE: Duration = Duration::from_millis(10);

/// How often it doubles at most.
const MOST_DOUBLINGS: u8 = 3;

/// A round in progress.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) key: Bytes,
    pub(super) token: Token,
    /// Its requests, in order. Some may have ended. Only the write of a key that is held may have none.
    pub(super) requests: SmallVec<RequestId, 1>,
    /// The trace of each of its requests, or nothing if none has one.
    pub(super) traces: Box<[Option<TraceId>]>,
    pub(super) task: Task,
    /// The latch that it has. A local or optimistic read and a scan have none, and that of a held key is the hold's.
    pub(super) latch: Option<LatchMode>,
    pub(super) terms: Terms,
    pub(super) since: Moment,
    /// The upper bound of the ring's time when it began.
    latest_ms: u64,
    pub(super) witness: Witness,
    /// Whether it waits for stamps that the clock's mark covers.
    pub(super) lacks_stamps: bool,
    /// The allowance of a read, as its questions have it.
    allowance: Option<[u8; 4]>,
    stamps: StampRange,
    tick_at: Moment,
    /// How often its [pause](PAUSE) has doubled.
    doublings: u8,
    /// What shows its reads of decisions that it has not ended. Few rounds need that.
    alive: Option<Arc<()>>,
}

/// What a round does. The machines are large, and boxes keep them from being copied.
#[derive(Debug)]
pub(super) enum Task {
    Read {
        read: Box<Read>,
        /// The ring's time before it asked, if the node knew that. A later time could call a value expired that was
        /// renewed in time, after the owners had answered.
        time_ms: Option<u64>,
    },
    /// See [`optimistic_reads`](super::optimistic_reads).
    OptimisticRead(Box<Read>),
    /// A plain write that has no version yet.
    Unstamped,
    Write {
        write: Box<Write>,
        version: Version,
    },
    Update(Box<Update>),
    Scan(Box<Scan>),
    /// It has locked its key for a transaction, and ends. Its latch goes to a [hold](super::holds).
    Locked(Box<Judging>),
    /// A write of a key that is held.
    Held(Box<Write>),
}

impl Task {
    fn machine(&mut self) -> Option<&mut dyn Machine> {
        match self {
            Task::Read { read, .. } | Task::OptimisticRead(read) => Some(&mut **read),
            Task::Unstamped | Task::Locked(_) => None,
            Task::Write { write, .. } | Task::Held(write) => Some(&mut **write),
            Task::Update(update) => Some(&mut **update),
            Task::Scan(scan) => Some(&mut **scan),
        }
    }
}

impl Round {
    /// A round without requests and without a latch.
    #[inline]
    pub(super) fn new(key: Bytes, token: Token, task: Task, terms: Terms, now: Moment) -> Box<Self> {
        boxed(Round {
            key,
            token,
            requests: SmallVec::new(),
            traces: Box::default(),
            task,
            latch: None,
            terms,
            since: now,
            latest_ms: u64::MAX,
            witness: Witness::Needless,
            lacks_stamps: false,
            allowance: None,
            stamps: StampRange::ALL,
            tick_at: terms.judge_by.min(now + PAUSE),
            doublings: 0,
            alive: None,
        })
    }

    /// Whether the ring's time has turned out to be far later than the node thought when it began.
    pub(super) fn began_behind(&self, now: &Now<'_>) -> bool {
        self.began_at().was_behind(now)
    }

    pub(super) fn began_at(&self) -> TimeReading {
        TimeReading { at: self.since, latest_ms: self.latest_ms }
    }

    /// What it waits for.
    pub(super) fn cause(&mut self) -> Cause {
        if self.lacks_stamps {
            return Cause::Disk;
        }
        if matches!(&self.task, Task::Update(update) if update.is_judging()) {
            return Cause::Program;
        }
        // A round that has asked no owner waits for the lock of another coordinator.
        let awaited = self.task.machine().map(|machine| machine.awaited());
        awaited.filter(|owners| !owners.is_empty()).map_or(Cause::Key, Cause::Owners)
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

/// The time for a read that begins now. A read doesn't wait for it at first, because most records never expire.
fn time_of_read<W>(id: RequestId, cx: &Context<W>, now: &Now<'_>) -> Option<u64> {
    (now.knows_time || cx.requests[id].has_asked_time).then_some(now.time.now_ms)
}

impl Executor {
    pub(super) fn start_read<W>(
        &mut self,
        token: Token,
        terms: Terms,
        cx: &Context<W>,
        now: &Now<'_>,
    ) -> Box<Read> {
        let (segment, liveness) = (cx.layout.segments.segment(token), cx.owners(terms, now));
        Read::start(cx.me, cx.layout.clone(), segment, terms, now.moment, &liveness, &mut self.actions)
    }

    pub(super) fn begin_read(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let pending = &cx.requests[id];
        let terms = pending.terms(cx, now);
        let read = self.start_read(pending.request.token, terms, cx, now);
        let task = Task::Read { read, time_ms: time_of_read(id, cx, now) };
        self.begin([id].into(), task, Some(LatchMode::Read), terms, cx, now);
    }

    /// Begins a request that any node carries out itself: a scan, or a read of the own copy.
    pub(super) fn begin_local(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let pending = &cx.requests[id];
        let (layout, terms) = (cx.layout.clone(), pending.terms(cx, now));
        let task = match &pending.request.operation {
            Operation::Scan(scanning) => {
                let scan = scanning.start(cx.me, layout, terms, now.moment, now.liveness, &mut self.actions);
                Task::Scan(Box::new(scan))
            }
            _ => {
                let segment = layout.segments.segment(pending.request.token);
                let read = Read::local(cx.me, layout, segment, terms, now.moment, &mut self.actions);
                Task::Read { read, time_ms: time_of_read(id, cx, now) }
            }
        };
        self.begin([id].into(), task, None, terms, cx, now);
    }

    pub(super) fn begin_writes(
        &mut self,
        writes: SmallVec<RequestId, 1>,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        let first = &cx.requests[writes[0]];
        if writes.len() == 1 && !first.needs_lock() && !first.stands_in(cx, now) && !first.is_ahead(cx, now) {
            self.actions.push(Action::Stamp);
            return self.begin(
                writes,
                Task::Unstamped,
                Some(LatchMode::Write),
                first.terms(cx, now),
                cx,
                now,
            );
        }
        let all = || writes.iter().map(|id| &cx.requests[*id]);
        let (judge_by, deadline) = all()
            .fold((Moment::MAX, Moment::ZERO), |(min, max), it| (min.min(it.deadline), max.max(it.deadline)));
        let terms = Terms { judge_by, ..Terms::new(Consistency::Quorum, false, now.moment, deadline) };
        let expires_early = first.window.filter(|_| first.executor.expires_early);
        let windows = Windows::new(all().map(|pending| pending.window).collect(), &self.history)
            .rewriting(expires_early.map(|it| Version { hlc: it.ceiling, node: cx.me.low() }));
        let terms = cx.measure(terms, first.request.token, now);
        let terms =
            if windows.has_repeats() { cx.measure_all(terms, first.request.token, now) } else { terms };
        // Other keys wait for a decision, and its read has waited for its lock already.
        let terms =
            if is_decision(&first.request.key) { Terms { patience: now.moment, ..terms } } else { terms };
        let mutations = all().map(|pending| pending.request.mutation(pending.is_routed)).collect();
        let (layout, segment) = (cx.layout.clone(), cx.layout.segments.segment(first.request.token));
        let losses = all().map(|pending| pending.executor.losses).max().unwrap_or(0);
        let mut update = Update::start(
            cx.me,
            layout,
            segment,
            mutations,
            terms,
            &cx.owners(terms, now),
            &mut self.actions,
        );
        if let Some((_, lock)) = first.request.lock() {
            update = update.with_stamps(lock.stamps.into());
        }
        if planted(Mutant::BatchStampsUnreserved) {
            update = update.with_stamps(writes.len());
        }
        let task = Task::Update(Box::new(update.with_windows(windows, losses)));
        self.begin(writes, task, Some(LatchMode::Write), terms, cx, now);
    }

    /// Begins a round for the key of these requests.
    pub(super) fn begin(
        &mut self,
        requests: SmallVec<RequestId, 1>,
        task: Task,
        latch: Option<LatchMode>,
        terms: Terms,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        let first = &cx.requests[requests[0]];
        let mut round = Round::new(first.request.key.clone(), first.request.token, task, terms, now.moment);
        // A read that unlocks its key first needs the whole record for that.
        round.allowance = first.allowance.filter(|_| latch != Some(LatchMode::Write)).map(u32::to_be_bytes);
        (round.requests, round.latch) = (requests, latch);
        self.run(round, cx, now);
    }

    /// Adds a round to those in progress, and sends its first questions.
    pub(super) fn run(
        &mut self,
        mut round: Box<Round>,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) -> RoundId {
        round.latest_ms = now.time.latest_ms;
        let mut is_traced = false;
        for id in &round.requests {
            let pending = &mut cx.requests[*id];
            pending.place = Place::Executor(ExecutorPlace::Round);
            round.stamps = round.stamps.intersect(pending.stamps());
            is_traced |= pending.request.trace.is_some();
        }
        if is_traced {
            round.traces = round.requests.iter().map(|id| cx.requests[*id].request.trace).collect();
        }
        cx.out.trace(&round.traces, || match round.task {
            Task::OptimisticRead(_) => Traced::OptimisticRead,
            _ => Traced::Began,
        });
        let id = self.rounds.insert(round);
        self.perform(id, cx, now);
        id
    }

    /// Raises the clock, because the next version of this node has to be newer than those in the answers of other owners.
    pub(crate) fn observe_versions<W>(
        &self,
        from: NodeId,
        answers: &[(Ticket, Answer)],
        cx: &Context<W>,
        now: &Now<'_>,
    ) {
        let awaited =
            answers.iter().filter(|(ticket, _)| from != cx.me && self.rounds.contains_key(ticket.round));
        let stamps = awaited.filter_map(|(_, answer)| match answer {
            Answer::Superseded(version) | Answer::Promised(version) | Answer::Version(version) => {
                Some(version.hlc)
            }
            Answer::Record(Some(record)) => Some(record.version.hlc),
            _ => None,
        });
        if let Some(newest) = stamps.max() {
            (now.clock)().observe(newest);
        }
    }

    /// Prefetches for the next three answers: the round of the third, the machine of the second, the record of the first.
    #[inline]
    pub(crate) fn prefetch_rounds<W>(&self, next: &[(Ticket, Answer)], cx: &Context<W>) {
        let round = |at: usize| self.rounds.get(next.get(at)?.0.round);
        if let Some(third) = round(2) {
            prefetch(&**third);
        }
        if let Some(second) = round(1) {
            second.requests.first().into_iter().for_each(|id| cx.prefetch_pending(*id));
            match &second.task {
                Task::Read { read, .. } | Task::OptimisticRead(read) => prefetch(&**read),
                Task::Write { write, .. } => prefetch(&**write),
                _ => {}
            }
        }
        if let Some(first) = round(0) {
            first.requests.first().into_iter().for_each(|id| cx.prefetch_request(*id));
            match &first.task {
                Task::Read { read, .. } | Task::OptimisticRead(read) => {
                    read.record().into_iter().for_each(prefetch)
                }
                Task::Write { write, .. } => prefetch(write.record()),
                _ => {}
            }
        }
    }

    /// Takes an answer whose version was [observed](Executor::observe_versions).
    pub(crate) fn answered(
        &mut self,
        from: NodeId,
        ticket: Ticket,
        mut answer: Answer,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        let Some(round) = self.rounds.get_mut(ticket.round) else { return };
        if ticket.epoch == witness::EPOCH {
            if matches!((round.witness, &answer), (Witness::Awaited(_), Answer::Stale(_))) {
                round.witness = Witness::Confirmed;
                self.perform(ticket.round, cx, now);
            }
            return;
        }
        if let Answer::OverAllowance(size) = answer
            && round.allowance.is_none_or(|allowance| size <= u32::from_be_bytes(allowance))
        {
            answer = Answer::Silence;
        }
        (round.doublings, round.tick_at) = (0, round.tick_at.min(now.moment + PAUSE));
        self.tell(ticket.round, cx, now, |machine, out| {
            machine.answered(from, ticket.epoch, answer, now.moment, out);
        });
    }

    pub(crate) fn tick_rounds(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        for id in self.select_rounds(|round| now.moment >= round.tick_at) {
            let round = &mut self.rounds[id];
            let is_stuck = (round.latch.is_some() || matches!(round.task, Task::Held(_)))
                && now.moment >= round.since + STALL
                && cx.gives_way(round.token, now);
            // A node that gives way lets its rounds time out at once.
            let moment = if is_stuck { now.moment.max(round.terms.deadline) } else { now.moment };
            if matches!(round.task, Task::Unstamped) && moment >= round.terms.deadline {
                self.abandon(id, &Failure::SlowDisk, cx, now);
                continue;
            }
            round.ask_witness(id, cx, now);
            round.doublings = MOST_DOUBLINGS.min(round.doublings + 1);
            let limits =
                [round.terms.judge_by, round.terms.deadline].into_iter().filter(|at| *at > now.moment);
            round.tick_at = limits.fold(now.moment + PAUSE * (1 << round.doublings), Moment::min);
            self.tell(id, cx, now, |machine, out| machine.tick(moment, out));
        }
    }

    /// Lets the rounds time out that may still take a version for a client that has gone.
    pub(crate) fn time_out_abandoned(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let is_gone = |id: &RequestId| cx.requests.get(*id).is_some_and(|pending| pending.is_waiter_gone());
        let writes = |round: &Round| round.latch == Some(LatchMode::Write);
        for id in self.select_rounds(|round| writes(round) && round.requests.iter().any(is_gone)) {
            let round = &self.rounds[id];
            let deadline = now.moment.max(round.terms.deadline);
            match round.task {
                Task::Unstamped => self.abandon(id, &Failure::Late, cx, now),
                Task::Update(_) => self.tell(id, cx, now, |machine, out| machine.tick(deadline, out)),
                // A plain write gets another version only in a new round.
                _ => {}
            }
        }
    }

    /// The ids of the rounds that meet a condition.
    pub(super) fn select_rounds(&self, is_it: impl Fn(&Round) -> bool) -> Vec<RoundId> {
        self.rounds.iter().filter(|(_, round)| is_it(round)).map(|(id, _)| id).collect()
    }

    /// Tells the machine of a round something.
    pub(super) fn tell(
        &mut self,
        id: RoundId,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
        tell: impl FnOnce(&mut dyn Machine, &mut Vec<Action>),
    ) {
        if let Some(machine) = self.rounds[id].task.machine() {
            tell(machine, &mut self.actions);
        }
        self.perform(id, cx, now);
    }

    /// Carries out what the machine of a round has asked for, and emits the end of the round if it has an outcome.
    fn perform(&mut self, id: RoundId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        while !self.actions.is_empty() {
            let (round, mut follows) = (&mut self.rounds[id], None);
            for action in &self.actions {
                match *action {
                    Action::Ask(to, epoch, ref ask) => {
                        if matches!(ask, Ask::Prepare(_) | Ask::Write(_) | Ask::WriteBack(_)) {
                            self.cleanup.hurry();
                        }
                        let (ticket, trace) =
                            (Ticket { round: id, epoch }, round.traces.iter().find_map(|trace| *trace));
                        let annex = match &round.allowance {
                            Some(allowance) if !ask.writes() => &allowance[..],
                            _ => round.task.machine().map_or(&[][..], |machine| machine.annex(ask)),
                        };
                        let key = (&round.key[..], round.token);
                        cx.out.frame(to).questions.push(ticket, epoch, key, (ask, annex), trace);
                    }
                    Action::Fetch(from, epoch) => cx.out.fetch(from, epoch),
                    Action::Stamp | Action::Judge | Action::Decide(..) => follows = Some(action.clone()),
                }
            }
            self.actions.clear();
            match follows {
                Some(Action::Judge) => self.judge(id, cx, now),
                Some(Action::Decide(lock, attempt)) => self.read_decision(id, lock, attempt, cx),
                Some(_) => {
                    if let Err(failure) = self.stamp(id, cx, now) {
                        return self.abandon(id, &failure, cx, now);
                    }
                }
                None => {}
            }
        }
        let Round { task, witness, .. } = &mut *self.rounds[id];
        if matches!(witness, Witness::Awaited(_)) {
            return;
        }
        if matches!(task, Task::Locked(_)) || task.machine().is_some_and(|machine| machine.has_ended()) {
            cx.emit(Event::RoundEnded(id));
        }
    }

    /// Reads the decision for the intent that a round has found under the lock of this version.
    fn read_decision<W>(&mut self, id: RoundId, lock: Version, attempt: AttemptId, cx: &mut Context<W>) {
        let round = &mut self.rounds[id];
        let alive = Arc::downgrade(round.alive.get_or_insert_default());
        let request = Request::new(attempt.decision(), Operation::Get, Consistency::Quorum);
        cx.ask(request, ReplyTo::Round { round: id, lock, alive }, None, round.terms.judge_by);
    }

    /// Gives a round the decision that it has asked for.
    pub(crate) fn decided(&mut self, decision: Decision, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Decision { round: id, lock, key, result } = decision;
        let Some(Round { task: Task::Update(update), .. }) = self.rounds.get_mut(id).map(Box::as_mut) else {
            return;
        };
        if !update.awaits_decision(lock) {
            return;
        }
        let has_committed = match result {
            // Only a commit gives a decision a value, so it needn't be readable.
            Ok(_) | Err(Failure::ValueLost) => true,
            Err(Failure::NotFound) => false,
            Err(failure) => return self.abandon(id, &Failure::Undone(key, Box::new(failure)), cx, now),
        };
        update.decided(has_committed, now.moment, &mut self.actions);
        self.perform(id, cx, now);
    }

    /// Gives their stamps to the rounds that have waited for the clock's mark.
    pub(crate) fn stamp_waiting(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        for id in self.select_rounds(|round| round.lacks_stamps) {
            self.actions.push(Action::Stamp);
            self.perform(id, cx, now);
        }
    }

    /// Gives a round its stamps. They are above all that this node has seen, and none is repeated after a restart.
    fn stamp<W>(&mut self, id: RoundId, cx: &mut Context<W>, now: &Now<'_>) -> Result<(), Failure> {
        let round = &mut self.rounds[id];
        let (count, above) =
            if let Task::Update(it) = &round.task { (it.stamps(), it.above()) } else { (1, 0) };
        let mut clock = (now.clock)();
        clock.observe(round.stamps.above.max(above));
        // With a slow clock, this write would lose to an earlier one that has failed at another node.
        let mut time_ms = now.node_ms.max(now.time.clock_ms());
        if planted(Mutant::StampsFromSlowClock) {
            time_ms = now.node_ms;
        }
        let hlc = clock.tick(time_ms).and_then(|first| first.checked_add(count as u64 - 1));
        let version = Version { hlc: hlc.ok_or(Failure::NoStamps)?, node: cx.me.low() };
        clock.observe(version.hlc);
        if version.hlc > round.stamps.at_most {
            return Err(Failure::Declined(Declined::AboveCeiling(version.hlc)));
        }
        round.lacks_stamps = clock.mark_due().is_some();
        drop(clock);
        if round.lacks_stamps {
            cx.out.need(Need::Mark);
            return Ok(());
        }
        if let Task::Update(update) = &mut round.task {
            update.stamped(version, now.time, &mut self.actions);
            return Ok(());
        }
        let segment = cx.layout.segments.segment(round.token);
        if !cx.layout.may_coordinate(cx.me, segment) {
            return Err(Failure::PassedBack(cx.layout.epoch));
        }
        // The client of a late write may have written something else meanwhile.
        let pending = cx.requests.get(round.requests[0]).filter(|pending| now.moment < pending.deadline);
        let Some(Operation::Change(change)) = pending.map(|it| &it.request.operation) else {
            return Err(Failure::Late);
        };
        // The expiry is computed once, like the version, so that all copies of the record expire at the same time.
        let record = change.apply(None, version, now.time).map_err(|why| Failure::Unmet(why, None))?;
        let (earlier, now_ms) = (Vec::new(), now.time.now_ms);
        cx.out.trace(&round.traces, || Traced::Sent {
            record: record.clone(),
            base: None,
            renews: false,
            earlier,
            now_ms,
        });
        let (layout, terms) = (cx.layout.clone(), round.terms);
        let write =
            Write::start(cx.me, layout, segment, record, terms, &cx.owners(terms, now), &mut self.actions);
        let starts_ttl = change.started_ttl().is_some() && round.terms.consistency != Consistency::One;
        let ids = pending.and_then(|pending| pending.window).map(|window| window.id).into_iter();
        let write = write.labelled(ids.fold(Label::after(Version::ABSENT), Label::with_change));
        round.task = Task::Write { write, version };
        if starts_ttl {
            round.call_witness(id, cx, now);
        }
        Ok(())
    }

    /// Judges the mutations of a round whose key is locked. The node runs their programs.
    fn judge<W>(&mut self, id: RoundId, cx: &mut Context<W>, now: &Now<'_>) {
        let Round { key, task: Task::Update(update), requests, .. } = &mut *self.rounds[id] else { return };
        let Some(judging) = update.judging(key.clone(), now.time, now.moment) else { return };
        if cx.requests.get(requests[0]).is_some_and(|pending| pending.request.lock().is_some()) {
            self.rounds[id].task = Task::Locked(Box::new(judging));
        } else if judging.programs().next().is_some() {
            cx.out.judgings.push((id, judging));
        } else {
            self.write_judged(id, judging.judge(|_, _| None), cx, now);
        }
    }

    /// Goes on with a round whose programs the node has run.
    pub(crate) fn judged(
        &mut self,
        id: RoundId,
        judged: Judged,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        if self.rounds.contains_key(id) {
            self.write_judged(id, judged, cx, now);
            self.perform(id, cx, now);
        }
    }

    fn write_judged<W>(&mut self, id: RoundId, judged: Judged, cx: &mut Context<W>, now: &Now<'_>) {
        let Round { traces, task: Task::Update(update), .. } = &mut *self.rounds[id] else {
            return;
        };
        let was_judging = update.is_judging();
        update.judged(judged, now.moment, &mut self.actions);
        if let Some(Writing { record, base, renews, now_ms }) = update.writing().filter(|_| was_judging) {
            cx.out.trace(traces, || {
                let effects = traces.iter().zip(update.effects()).filter(|(trace, _)| trace.is_some());
                let earlier =
                    effects.enumerate().filter(|(_, (_, effect))| matches!(effect, Effect::Earlier(_)));
                let earlier = earlier.map(|(at, _)| at).collect();
                Traced::Sent { record: record.clone(), base: Some(base), renews, earlier, now_ms }
            });
        }
        if was_judging && update.starts_ttl() {
            self.rounds[id].call_witness(id, cx, now);
        }
    }
}
