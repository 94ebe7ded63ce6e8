//! A node as coordinator: it routes requests, drives the core's write, read and scan machines, and replies.
//!
//! Each request to a replica gets exactly one outcome: the reply, or `Silence` after the timeout, whichever comes
//! first. A request to the coordinator's own replica is a direct call.

use crate::client::{Command, Reply, Wish};
use crate::counts::Kind;
use crate::env::{Env, Event, Index, MS, Micros, Packet, index_of};
use crate::node::Process;
use crate::scans::{Advance, Scanning};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::clock::wall_ms;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::machine::{Action, Machine, Outcome, Terms};
use thrifty_core::request::question::{Answer, Ask, Question};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::request::read::Read;
use thrifty_core::request::update::{Update, Updated};
use thrifty_core::request::write::Write;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Epoch;

/// How often a request is routed in total, if nodes refuse it because they don't own its key. A refused request did
/// nothing, so a retry is safe.
const TRIES: u32 = 3;

/// How long a node tries to unlock a key for the collector.
const UNLOCKED_WITHIN: Micros = 500 * MS;

/// More than any clock that nodes follow can be off, in milliseconds.
const DAY_MS: u64 = 86_400_000;

enum Running {
    Write(Box<Write>, Version),
    Read(Box<Read>),
    Scan(Box<Scanning>),
    /// A conditional write, or a read that has to unlock its key.
    Update(Box<Update>),
}

impl Running {
    /// The record that a read has returned, also after it has unlocked its key.
    fn found(&self) -> Option<Option<Record>> {
        let outcome = match self {
            Running::Read(read) => read.outcome()?.clone(),
            Running::Update(update) => update.outcome()?.clone().map(|updated| updated.record),
            Running::Write(..) | Running::Scan(_) => return None,
        };
        if let Outcome::Done(record, _) = outcome { Some(record) } else { None }
    }

    fn machine(&mut self) -> &mut dyn Machine {
        match self {
            Running::Write(write, _) => &mut **write,
            Running::Read(read) => &mut **read,
            Running::Scan(scanning) => &mut scanning.scan,
            Running::Update(update) => &mut **update,
        }
    }
}

/// One running request.
struct Operation {
    command: Command,
    /// The node that forwarded it, or this one.
    from: Index,
    running: Running,
    /// The checker's account of the key in this node's ring when the request began, and the newest version in it that
    /// had been acknowledged or returned by then.
    account: usize,
    floor: Version,
    /// When it began, on the checker's clock.
    begun: u64,
    /// The last version under which an update has written a record, as the checker knows it.
    noted: Version,
    deadline: Moment,
    /// The ring's time when the request last read it.
    clock: Reading,
}

/// The time by which values have expired according to a node, and how far that is ahead of the right time.
#[derive(Clone, Copy)]
struct Reading {
    now_ms: u64,
    ahead_ms: i64,
}

impl Reading {
    fn of(Time { now_ms, .. }: Time, env: &Env) -> Self {
        Reading { now_ms, ahead_ms: now_ms.cast_signed() - env.wall_ms(0).cast_signed() }
    }
}

struct Asked {
    operation: u64,
    to: NodeId,
    epoch: Epoch,
    until: Micros,
}

/// All requests that a node coordinates or has forwarded.
#[derive(Default)]
pub(crate) struct Requests {
    operations: BTreeMap<u64, Operation>,
    asked: BTreeMap<u64, Asked>,
    answers: VecDeque<(u64, Answer)>,
    /// Keys with a running request, and the requests that wait for it to end.
    turns: BTreeMap<usize, VecDeque<(Index, Command)>>,
    forwarded: BTreeMap<u64, (Command, u32)>,
}

impl Requests {
    pub(crate) fn is_idle(&self) -> bool {
        self.operations.is_empty() && self.asked.is_empty()
    }

    /// Whether a write of this key is running.
    pub(crate) fn writes(&self, key: usize) -> bool {
        let writes = |op: &Operation| matches!(op.running, Running::Write(..) | Running::Update(_));
        self.operations.values().any(|op| op.command.key == key && writes(op))
    }

    /// Queues a reply. It is handled at the end of the current event.
    pub(crate) fn answered(&mut self, ask_id: u64, answer: Answer) {
        self.answers.push_back((ask_id, answer));
    }
}

impl Process {
    /// Takes a client's request and forwards it to the key's first coordinator that is up.
    pub(crate) fn submit(&mut self, command: Command, env: &mut Env) {
        match command.wish {
            // The node that gets a scan runs it itself.
            Wish::Scan => self.begin(self.index, command, env),
            _ => self.route(command, TRIES, env),
        }
        self.drain(env);
    }

    fn route(&mut self, command: Command, tries: u32, env: &mut Env) {
        let layout = self.layout();
        let segment = layout.segment(&env.plan.keys[command.key]);
        let view = env.gossip.view(self.index, env.now);
        let coordinators = layout.coordinators(segment);
        let first_up = coordinators.iter().copied().find(|id| view.of(*id) == Liveness::Up);
        let mut to = first_up.unwrap_or(coordinators[0]);
        if !env.healed && env.rng.chance(env.plan.raced) {
            // Nodes disagree about liveness, so two owners may coordinate the same key at once.
            to = env.rng.pick(&coordinators);
            env.count(Kind::Raced);
        }
        if to == self.id {
            self.coordinate(self.index, command, env);
        } else {
            self.requests.forwarded.insert(command.number, (command, tries));
            env.send(self.index, index_of(to), Packet::Forward(command));
        }
    }

    /// Handles a request that another node forwarded.
    pub(crate) fn forwarded(&mut self, from: Index, command: Command, env: &mut Env) {
        let layout = self.layout();
        if !layout.may_coordinate(self.id, layout.segment(&env.plan.keys[command.key])) {
            let reply = Reply::NotOwner(layout.epoch);
            return env.send(self.index, from, Packet::Done { command: command.number, reply });
        }
        self.coordinate(from, command, env);
    }

    /// Handles the outcome of a request that this node forwarded.
    pub(crate) fn forward_ended(&mut self, number: u64, reply: Reply, env: &mut Env) {
        let Some((command, tries)) = self.requests.forwarded.remove(&number) else { return };
        match reply {
            Reply::NotOwner(_) => {
                env.count(Kind::NotOwner);
                if tries > 1 {
                    self.route(command, tries - 1, env);
                } else {
                    env.after(0, Event::Replied { command: number, reply: Reply::Refused });
                }
            }
            reply => env.after(0, Event::Replied { command: number, reply }),
        }
    }

    fn coordinate(&mut self, from: Index, command: Command, env: &mut Env) {
        if env.plan.in_turn {
            if let Some(queue) = self.requests.turns.get_mut(&command.key) {
                return queue.push_back((from, command));
            }
            self.requests.turns.insert(command.key, VecDeque::new());
        }
        self.begin(from, command, env);
    }

    fn begin(&mut self, from: Index, command: Command, env: &mut Env) {
        let layout = self.layout();
        let key = env.plan.keys[command.key].clone();
        let segment = layout.segment(&key);
        let now = env.moment();
        let deadline = now + Duration::from_micros(command.patience);
        let terms = Terms::new(command.consistency, command.fallback, now, deadline);
        let view = env.gossip.view(self.index, env.now);
        let liveness = |id| view.of(id);
        let account = env.checker.account(layout.ring, command.key);
        let (floor, begun) = (env.checker.floor(account), env.checker.time());
        let mut actions = Vec::new();
        let running = if command.wish == Wish::Scan {
            let (scanning, asks) = self.begin_scan(command, env);
            actions = asks;
            Running::Scan(Box::new(scanning))
        } else if command.wish == Wish::Get {
            Running::Read(Box::new(Read::start(
                self.id,
                layout,
                segment,
                terms,
                now,
                &liveness,
                &mut actions,
            )))
        } else if let Some(change) = change(&command, env.checker.newest_of(account)) {
            // Without turns, coordinators don't wait for each other's locks either.
            let terms = if env.plan.in_turn { terms } else { Terms { patience: now, ..terms } };
            let update = Update::start(self.id, layout, segment, change, terms, &liveness, &mut actions);
            Running::Update(Box::new(update))
        } else {
            let (version, time) = (self.new_version(env), self.time(env));
            let record = match command.wish {
                Wish::Delete => Record::tombstone(version),
                _ => Record {
                    expires_at_ms: command.ttl.map(|ttl| ttl.expires_at_ms(time)),
                    ..Record::value(version, command.number.to_string())
                },
            };
            env.checker.begins(account, &record, begun);
            let write = Write::start(self.id, layout, segment, record, terms, &liveness, &mut actions);
            Running::Write(Box::new(write), version)
        };
        env.note(|| format!("{} begins {command:?} floor {floor:?} {}", self.index, describe(&running)));
        let (noted, clock) = (Version::ABSENT, Reading::of(self.time(env), env));
        let operation = Operation { command, from, running, account, floor, begun, noted, deadline, clock };
        self.requests.operations.insert(command.number, operation);
        self.perform(command.number, actions, env);
        self.conclude(command.number, env);
    }

    /// A version above every version that this node has seen.
    fn new_version(&mut self, env: &mut Env) -> Version {
        let now_ms = self.time_ms(env);
        let Some(hlc) = self.replica.clock().tick(now_ms) else {
            unreachable!("clocks stay far from the end of time")
        };
        if wall_ms(hlc) > env.wall_ms(0) + DAY_MS {
            env.checker
                .fail(format!("{} gives the stamp {hlc:x}, which is far ahead of the time", self.index));
        }
        self.keep_mark();
        Version { hlc, node: self.id.low() }
    }

    /// The time by which values have expired. It is durable before this node shows that one has.
    pub(crate) fn expired_ms(&mut self, env: &mut Env) -> u64 {
        let now_ms = self.time(env).now_ms;
        if self.wall.must_save(now_ms) && !planted(Mutant::ExpiryNotDurable) {
            self.disk.expired_ms = now_ms;
        }
        self.wall.saved(now_ms);
        env.checker.shows(self.index, now_ms);
        now_ms
    }

    fn perform(&mut self, operation: u64, actions: Vec<Action>, env: &mut Env) {
        for action in actions {
            if self.has_failed() {
                return;
            }
            match action {
                Action::Fetch(from, epoch) => self.fetch(index_of(from), epoch, env),
                Action::Stamp => {
                    let (version, time) = (self.new_version(env), self.time(env));
                    let Some(op) = self.requests.operations.get_mut(&operation) else { return };
                    let mut more = Vec::new();
                    op.clock = Reading::of(time, env);
                    op.running.machine().stamped(version, time, &mut more);
                    self.perform(operation, more, env);
                }
                Action::Time => {
                    let time = self.time(env);
                    let Some(op) = self.requests.operations.get_mut(&operation) else { return };
                    let mut more = Vec::new();
                    op.clock = Reading::of(time, env);
                    op.running.machine().timed(time, env.moment(), &mut more);
                    self.perform(operation, more, env);
                }
                Action::Ask(to, epoch, ask) => {
                    let Some(op) = self.requests.operations.get(&operation) else { return };
                    if matches!((&op.running, &ask), (Running::Read(_), Ask::WriteBack(_))) {
                        env.count(Kind::WriteBack);
                    }
                    let key: Bytes = env.plan.keys[op.command.key].clone();
                    let ask_id = env.fresh();
                    let until = env.now + env.plan.ask_timeout;
                    self.requests.asked.insert(ask_id, Asked { operation, to, epoch, until });
                    env.note(|| {
                        format!("{} asks {} #{ask_id} at {epoch}: {ask:?}", self.index, index_of(to))
                    });
                    if to == self.id {
                        self.serve(self.index, ask_id, Question { epoch, key, ask }, env);
                    } else {
                        env.send(self.index, index_of(to), Packet::Ask { ask_id, epoch, key, ask });
                    }
                }
            }
        }
    }

    /// Handles all queued replies and their consequences, until none is left.
    pub(crate) fn drain(&mut self, env: &mut Env) {
        while let Some((ask_id, answer)) = self.requests.answers.pop_front().filter(|_| !self.has_failed()) {
            let Some(asked) = self.requests.asked.remove(&ask_id) else { continue };
            match &answer {
                Answer::Accepted(version)
                | Answer::Superseded(version)
                | Answer::Promised(version)
                | Answer::Version(version) => self.replica.clock().observe(version.hlc),
                Answer::Record(Some(record)) => self.replica.clock().observe(record.version.hlc),
                _ => {}
            }
            self.keep_mark();
            let Some(operation) = self.requests.operations.get_mut(&asked.operation) else { continue };
            let mut actions = Vec::new();
            let now = env.moment();
            operation.running.machine().answered(asked.to, asked.epoch, answer, now, &mut actions);
            self.perform(asked.operation, actions, env);
            self.conclude(asked.operation, env);
        }
        self.release_polls(env);
        self.schedule_deadline_check(env);
    }

    /// Handles timeouts, retries and deadlines.
    pub(crate) fn check_request_deadlines(&mut self, env: &mut Env) {
        let silent = self.requests.asked.iter().filter(|(_, asked)| asked.until <= env.now);
        let silent: Vec<u64> = silent.map(|(ask_id, _)| *ask_id).collect();
        silent.into_iter().for_each(|ask_id| self.requests.answered(ask_id, Answer::Silence));
        self.drain(env);
        let now = env.moment();
        for number in self.requests.operations.keys().copied().collect::<Vec<_>>() {
            let Some(operation) = self.requests.operations.get_mut(&number) else { continue };
            let mut actions = Vec::new();
            operation.running.machine().tick(now, &mut actions);
            self.perform(number, actions, env);
            self.conclude(number, env);
        }
    }

    /// Continues all running requests at a newer layout.
    pub(crate) fn requests_installed(&mut self, layout: &Arc<Layout>, env: &mut Env) {
        let view = env.gossip.view(self.index, env.now);
        let now = env.moment();
        for number in self.requests.operations.keys().copied().collect::<Vec<_>>() {
            let Some(operation) = self.requests.operations.get_mut(&number) else { continue };
            let mut actions = Vec::new();
            operation.running.machine().installed(layout.clone(), now, &|id| view.of(id), &mut actions);
            self.perform(number, actions, env);
            self.conclude(number, env);
        }
    }

    /// Tells the checker about the record that an update has begun to write.
    fn note_update(&mut self, number: u64, env: &mut Env) {
        let Some(operation) = self.requests.operations.get_mut(&number) else { return };
        let Running::Update(update) = &operation.running else { return };
        if let Some(writing) = update.writing().filter(|writing| writing.record.version != operation.noted) {
            operation.noted = writing.record.version;
            env.count(if writing.renews { Kind::Renewed } else { Kind::UpdateWritten });
            env.checker.updates(
                operation.account,
                number,
                writing,
                operation.begun,
                operation.clock.ahead_ms,
            );
            if env.moment() >= operation.deadline {
                env.checker.fail(format!("request {number} was judged after its deadline"));
            }
        }
    }

    /// Continues a read that was kept out by locks as an update that changes nothing. Returns whether it does.
    fn unlocks(&mut self, number: u64, env: &mut Env) -> bool {
        let Some(operation) = self.requests.operations.get_mut(&number) else { return false };
        let Running::Read(read) = &operation.running else { return false };
        if read.outcome() != Some(&Outcome::Locked) {
            return false;
        }
        env.count(Kind::Unlocked);
        let patience = Duration::from_micros(operation.command.patience);
        let key = operation.command.key;
        let (layout, now) = (self.layout(), env.moment());
        let terms = Terms::new(Consistency::Quorum, false, now, now + patience);
        let view = env.gossip.view(self.index, env.now);
        let change = Change { condition: None, edit: Edit::Nothing };
        let (segment, mut actions) = (layout.segment(&env.plan.keys[key]), Vec::new());
        let update = Update::start(self.id, layout, segment, change, terms, &|id| view.of(id), &mut actions);
        if let Some(operation) = self.requests.operations.get_mut(&number) {
            (operation.running, operation.deadline) = (Running::Update(Box::new(update)), terms.deadline);
        }
        self.requests.asked.retain(|_, asked| asked.operation != number);
        self.perform(number, actions, env);
        self.conclude(number, env);
        true
    }

    /// Unlocks a key that the collector has found locked.
    pub(crate) fn unlock(&mut self, key: usize, env: &mut Env) {
        let (consistency, patience) = (Consistency::Quorum, UNLOCKED_WITHIN);
        let (number, wish) = (env.fresh(), Wish::Unlock);
        let command = Command { number, key, wish, ttl: None, consistency, fallback: false, patience };
        if self.layout().may_coordinate(self.id, self.layout().segment(&env.plan.keys[key])) {
            self.coordinate(self.index, command, env);
        }
    }

    fn is_scan(&self, number: u64) -> bool {
        self.requests.operations.get(&number).is_some_and(|op| matches!(op.running, Running::Scan(_)))
    }

    /// Once a segment is scanned, continues with the next one, or replies when the scan has ended.
    fn conclude_scan(&mut self, number: u64, env: &mut Env) {
        let Some(mut operation) = self.requests.operations.remove(&number) else { return };
        let Running::Scan(scanning) = &mut operation.running else { return };
        match self.advance_scan(scanning, env) {
            Advance::Waits => drop(self.requests.operations.insert(number, operation)),
            Advance::Asks(actions) => {
                self.requests.operations.insert(number, operation);
                self.perform(number, actions, env);
                self.conclude_scan(number, env);
            }
            Advance::Ended(reply) => {
                self.requests.asked.retain(|_, asked| asked.operation != number);
                env.after(0, Event::Replied { command: number, reply });
            }
        }
    }

    /// If the request has ended, replies and starts the next request for its key.
    fn conclude(&mut self, number: u64, env: &mut Env) {
        if self.has_failed() {
            return;
        }
        if self.is_scan(number) {
            return self.conclude_scan(number, env);
        }
        self.note_update(number, env);
        if self.unlocks(number, env) {
            return;
        }
        let now_ms = self.expired_ms(env);
        let Some(operation) = self.requests.operations.get(&number) else { return };
        let (key, begun, mut clock) = (operation.command.key, operation.begun, operation.clock);
        if planted(Mutant::ReadByLateTime) {
            clock.now_ms = now_ms;
        }
        let account = env.checker.account(self.layout().ring, key);
        // What the key held in the old ring when the request began says nothing about a new ring.
        let floor = if account == operation.account { operation.floor } else { Version::ABSENT };
        let reply = match &operation.running {
            Running::Write(write, version) => match write.outcome() {
                None => return,
                Some(outcome) => {
                    env.note(|| format!("{} ends {number}: write {version:?} {outcome:?}", self.index));
                    conclude_write(outcome, *version, account, floor, env)
                }
            },
            Running::Scan(_) => return,
            Running::Update(update) => match update.outcome() {
                None => return,
                Some(outcome) => {
                    env.note(|| format!("{} ends {number}: update {outcome:?}", self.index));
                    let sent = update.writing().filter(|writing| !writing.renews);
                    let sent = sent.map(|writing| writing.record.version);
                    conclude_update(outcome, sent, (account, floor, begun), clock, env)
                }
            },
            Running::Read(read) => match read.outcome() {
                None => return,
                Some(outcome) => {
                    env.note(|| format!("{} ends {number}: read {outcome:?}", self.index));
                    conclude_read(outcome, account, floor, begun, clock, env)
                }
            },
        };
        let Some(operation) = self.requests.operations.remove(&number) else { return };
        self.requests.asked.retain(|_, asked| asked.operation != number);
        if let Some(found) = env.watched.get_mut(&number) {
            *found = operation.running.found().map(|record| Record::as_read(record, clock.now_ms));
        }
        if operation.from == self.index {
            env.after(0, Event::Replied { command: number, reply });
        } else {
            env.send(self.index, operation.from, Packet::Done { command: number, reply });
        }
        let layout = self.layout();
        let owns = layout.may_coordinate(self.id, layout.segment(&env.plan.keys[key]));
        while let Some(queue) = self.requests.turns.get_mut(&key) {
            match queue.pop_front() {
                Some((from, command)) if owns => return self.begin(from, command, env),
                // This node's clock may be behind tombstones that the owners have collected by now.
                Some((from, command)) if from != self.index => {
                    let reply = Reply::NotOwner(layout.epoch);
                    env.send(self.index, from, Packet::Done { command: command.number, reply });
                }
                Some((_, command)) => {
                    env.after(0, Event::Replied { command: command.number, reply: Reply::Refused });
                }
                None => drop(self.requests.turns.remove(&key)),
            }
        }
    }
}

/// The change that a request asks for; `None` if it is not conditional. `newest` is the newest version that the key is
/// known to have.
fn change(command: &Command, newest: Option<Version>) -> Option<Change> {
    let edit = match command.wish {
        Wish::PutIf | Wish::Lock => {
            let value = command.number.to_string().into();
            Edit::Put { value, content_type: String::new(), ttl: command.ttl }
        }
        Wish::DeleteIf => Edit::Delete,
        // No sum is equal to another or to a value that was put.
        Wish::Increment => {
            let by = command.number.cast_signed() << 24;
            return Some(Change { condition: None, edit: Edit::Increment { by, ttl: command.ttl } });
        }
        Wish::Unlock => return Some(Change { condition: None, edit: Edit::Nothing }),
        Wish::Put | Wish::Delete | Wish::Get | Wish::Scan => return None,
    };
    let condition = match (command.number % 4, newest) {
        _ if command.wish == Wish::Lock => Condition::Absent,
        (0, _) => Condition::Present,
        (1, _) if command.wish == Wish::PutIf => Condition::Absent,
        (_, Some(version)) => Condition::Version(version),
        (_, None) if command.wish == Wish::PutIf => Condition::Absent,
        (_, None) => Condition::Present,
    };
    Some(Change { condition: Some(condition), edit })
}

/// Ends a conditional write, or a read that has unlocked its key. `sent` is the version of the changed record, if one
/// was sent. `since` has the key's account, and its floor and the time when the request began.
fn conclude_update(
    outcome: &Outcome<Updated>,
    sent: Option<Version>,
    since: (usize, Version, u64),
    clock: Reading,
    env: &mut Env,
) -> Reply {
    let (account, floor, begun) = since;
    match outcome {
        Outcome::Done(Updated { record, made, .. }, consistency) => {
            if let Some(version) = sent {
                env.count(Kind::Updated);
                env.checker.acknowledged(account, version, floor);
                return Reply::Done;
            }
            let read = Outcome::Done(record.clone(), *consistency);
            let reply = conclude_read(&read, account, floor, begun, clock, env);
            if made.is_ok() {
                return reply;
            }
            env.count(Kind::Unmet);
            Reply::Unmet
        }
        Outcome::Unavailable | Outcome::NoSpace | Outcome::Locked => {
            env.count(Kind::NothingDone);
            sent.into_iter().for_each(|version| env.checker.refused(account, version));
            Reply::Refused
        }
        Outcome::Aborted | Outcome::Collected | Outcome::TimedOut => {
            env.count(Kind::UpdateUnknown);
            Reply::Unknown
        }
    }
}

fn describe(running: &Running) -> String {
    match running {
        Running::Write(write, version) => format!("as write {version:?} at {}", write.epoch()),
        Running::Read(read) => format!("as read at {}", read.epoch()),
        Running::Scan(scanning) => format!("as scan at {}", scanning.scan.epoch()),
        Running::Update(update) => format!("as update at {}", update.epoch()),
    }
}

fn conclude_write(
    outcome: &Outcome<()>,
    version: Version,
    key: usize,
    floor: Version,
    env: &mut Env,
) -> Reply {
    match outcome {
        Outcome::Done((), Consistency::One) => {
            env.count(Kind::AckedOne);
            env.one_has.insert(version);
            Reply::Done
        }
        Outcome::Done((), _) => {
            env.count(Kind::Acked);
            if env.checker.acknowledged(key, version, floor) {
                env.count(Kind::Deleted);
            }
            Reply::Done
        }
        Outcome::Unavailable | Outcome::NoSpace | Outcome::Locked => {
            env.count(Kind::NothingDone);
            env.checker.refused(key, version);
            Reply::Refused
        }
        Outcome::Aborted | Outcome::Collected | Outcome::TimedOut => {
            env.count(Kind::Unknown);
            Reply::Unknown
        }
    }
}

fn conclude_read(
    outcome: &Outcome<Option<Record>>,
    key: usize,
    floor: Version,
    begun: u64,
    clock: Reading,
    env: &mut Env,
) -> Reply {
    match outcome {
        Outcome::Done(record, consistency) => {
            let linear = *consistency != Consistency::One;
            env.count(if linear { Kind::Read } else { Kind::ReadOne });
            if let Some(record) = record {
                match record.visible(clock.now_ms) {
                    None if record.value.is_none() => env.count(Kind::FoundDeleted),
                    None => {
                        env.count(Kind::FoundExpired);
                        if linear {
                            env.checker.found_expired(key, record.version, clock.ahead_ms);
                        }
                    }
                    Some(_) => {}
                }
            }
            if env.checker.returned(key, record.as_ref(), floor, linear.then_some(begun)) {
                env.count(Kind::FoundForgotten);
            }
            Reply::Done
        }
        Outcome::Unavailable | Outcome::NoSpace | Outcome::Locked => {
            env.count(Kind::NothingDone);
            Reply::Refused
        }
        Outcome::Aborted | Outcome::Collected | Outcome::TimedOut => {
            env.count(Kind::ReadFailed);
            Reply::Refused
        }
    }
}
