//! The real core and replica as automata. Their states are numbered. The real code computes the effect of each input on
//! a state once, and the result is cached.
//!
//! [`Write`], [`Read`] and [`Replica`] can't be copied. So a state remembers the inputs that led to it, and is rebuilt
//! from them when it gets a new input. Two histories that end in the same visible state get the same number.

use crate::rank::{DELETE, Held, KEY, Put, Rank, Said, node_id, node_of, rank, record, version};
use crate::scenario::Request;
use bytes::Bytes;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::clock::Clock;
use thrifty_core::record::wall::Time;
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::engine::memory::MemoryEngine;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::{Handled, Replica, SnapshotPage};
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::request::judge::Mutation;
use thrifty_core::request::machine::{Action, Machine as _, Outcome, Terms};
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::request::read::{HEDGE, Read};
use thrifty_core::request::update::Update;
use thrifty_core::request::write::Write;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::{Epoch, Segment, Slot};

/// The index of a node: A is 0.
pub(crate) type Node = u8;

/// The number of a state.
pub(crate) type Id = u32;

/// The number of a layout in [`Layouts`].
pub(crate) type LayoutId = u8;

pub(crate) const SEGMENT: Segment = Segment(0);
const UP: &dyn Fn(NodeId) -> Liveness = &|_| Liveness::Up;
const SOUND: &str = "no engine fails here";

/// All layouts so far, each once.
#[derive(Default)]
pub(crate) struct Layouts(Vec<Arc<Layout>>);

impl Layouts {
    pub(crate) fn id(&mut self, layout: Layout) -> LayoutId {
        let known = self.0.iter().position(|known| **known == layout);
        let id = known.unwrap_or_else(|| {
            layout.validate().expect("the core makes valid layouts");
            self.0.push(Arc::new(layout));
            self.0.len() - 1
        });
        LayoutId::try_from(id).expect("few layouts")
    }

    pub(crate) fn of(&self, id: LayoutId) -> &Arc<Layout> {
        &self.0[usize::from(id)]
    }
}

/// An input of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Stimulus {
    Install(LayoutId),
    Handle(Epoch, Put),
    Absorb(Epoch, Slot, Found),
    Sync,
    /// It is asked whether it holds the tombstone and could collect it.
    Confirm(Epoch),
    /// It is told to collect the tombstone.
    Forget(Epoch),
    /// It crashes, loses its unsynced writes, and restarts.
    Crash,
}

/// The contents of a page, and the sender's clock, if clocks matter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Found {
    pub(crate) held: Held,
    pub(crate) clock: Rank,
}

/// The reply of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Nothing,
    Now(Said),
    /// A reply that waits for a sync.
    Held(Said),
    Behind,
    Stale,
}

/// A state of one node's replica.
pub(crate) struct ReplicaState {
    node: Node,
    layout: LayoutId,
    before: Option<(Id, Stimulus)>,
    /// What it holds.
    pub(crate) holds: Vec<(Slot, Held)>,
    /// What it would still hold after a crash.
    pub(crate) durable: Vec<(Slot, Held)>,
    /// Whether there are unsynced writes.
    pub(crate) dirty: bool,
    /// The highest version that its clock has seen, if clocks matter.
    pub(crate) clock: Rank,
}

impl ReplicaState {
    /// What it durably holds of the key in a slot.
    pub(crate) fn durable_in(&self, slot: Slot) -> Held {
        self.durable.iter().find(|(of, _)| *of == slot).map_or(Held::default(), |(_, held)| *held)
    }
}

struct Running {
    replica: Replica<Arc<dyn Engine>>,
    disk: Option<Arc<SimulatedEngine>>,
}

impl Running {
    fn start(node: Node, layout: &Arc<Layout>, disks: bool) -> Self {
        let disk = disks.then(|| Arc::new(SimulatedEngine::new()));
        let engine: Arc<dyn Engine> = match &disk {
            Some(disk) => disk.clone(),
            None => Arc::new(MemoryEngine::new()),
        };
        let replica = Replica::new(node_id(node), engine, layout.clone(), Clock::resume(0));
        Running { replica: replica.expect(SOUND), disk }
    }

    fn give(&mut self, node: Node, stimulus: Stimulus, layouts: &Layouts) -> Reply {
        match stimulus {
            Stimulus::Install(layout) => {
                self.replica.install(layouts.of(layout).clone());
                self.replica.tidy(&self.replica.layout()).expect(SOUND);
                Reply::Nothing
            }
            Stimulus::Handle(epoch, put) => self.ask(epoch, put),
            Stimulus::Absorb(epoch, slot, Found { held, clock }) => {
                let records = held.record().map(|record| (KEY.into(), record)).into_iter().collect();
                let page = SnapshotPage { records, next: None, clock: clock.into() };
                let _stale = self.replica.absorb(epoch, slot, page);
                Reply::Nothing
            }
            Stimulus::Confirm(epoch) => match self.replica.confirm(epoch, SEGMENT, &dead(), 0) {
                Ok(held) if held == [true] => Reply::Now(Said::Version(DELETE)),
                _ => Reply::Nothing,
            },
            Stimulus::Forget(epoch) => {
                let _refused = self.replica.forget(epoch, SEGMENT, &dead());
                Reply::Nothing
            }
            Stimulus::Sync => {
                self.replica.sync().expect(SOUND);
                Reply::Nothing
            }
            Stimulus::Crash => {
                self.lose_unsynced();
                let (engine, layout) = (self.replica.engine().clone(), self.replica.layout());
                // Its durable mark is above everything that it has seen.
                let clock = Clock::resume(self.clock().into());
                self.replica = Replica::new(node_id(node), engine, layout, clock).expect(SOUND);
                Reply::Nothing
            }
        }
    }

    fn clock(&self) -> Rank {
        self.replica.clock().last() as Rank
    }

    fn lose_unsynced(&self) {
        self.disk.iter().for_each(|disk| disk.crash(0).expect(SOUND));
    }

    fn ask(&self, epoch: Epoch, put: Put) -> Reply {
        let request = Question { epoch, key: KEY.into(), ask: put.ask() };
        let handled = self.replica.handle(&[request]).expect(SOUND).remove(0);
        let said = |answer| Said::of(&answer);
        match handled {
            Handled::Behind => Reply::Behind,
            Handled::Now(Answer::Stale(_)) => Reply::Stale,
            Handled::Now(answer) => said(answer).map_or(Reply::Nothing, Reply::Now),
            Handled::AfterSync(answer) => said(answer).map_or(Reply::Nothing, Reply::Held),
        }
    }

    fn holds(&self) -> Vec<(Slot, Held)> {
        let engine = self.replica.engine();
        let held = |(slot, _)| (slot, Held::of(engine.head(slot, KEY).expect(SOUND)));
        engine.slots().into_iter().map(held).collect()
    }

    fn dirty(&self) -> bool {
        matches!(self.ask(self.replica.layout().epoch, Put::Version), Reply::Held(_))
    }
}

fn dead() -> [(Bytes, Version); 1] {
    [(KEY.into(), version(DELETE))]
}

type ReplicaKey = (Node, LayoutId, Vec<(Slot, Held)>, Vec<(Slot, Held)>, bool, Rank);

/// All states of replicas so far.
pub(crate) struct Replicas {
    disks: bool,
    clocks: bool,
    states: Vec<ReplicaState>,
    numbers: HashMap<ReplicaKey, Id>,
    known: HashMap<(Id, Stimulus), (Id, Reply)>,
    snapshots: HashMap<(Id, Epoch), Option<Found>>,
}

impl Replicas {
    /// With `disks`, a crash loses unsynced writes. With `clocks`, states with different clocks are different.
    pub(crate) fn new(disks: bool, clocks: bool) -> Self {
        let (states, numbers) = (Vec::new(), HashMap::new());
        Replicas { disks, clocks, states, numbers, known: HashMap::new(), snapshots: HashMap::new() }
    }

    pub(crate) fn of(&self, id: Id) -> &ReplicaState {
        &self.states[id as usize]
    }

    /// The first state of a node.
    pub(crate) fn first(&mut self, node: Node, layout: LayoutId, layouts: &Layouts) -> Id {
        let running = Running::start(node, layouts.of(layout), self.disks);
        self.number(node, layout, None, &running, layouts)
    }

    fn build(&self, id: Id, layouts: &Layouts) -> Running {
        let state = self.of(id);
        match state.before {
            None => Running::start(state.node, layouts.of(state.layout), self.disks),
            Some((before, stimulus)) => {
                let mut running = self.build(before, layouts);
                running.give(state.node, stimulus, layouts);
                running
            }
        }
    }

    fn number(
        &mut self,
        node: Node,
        layout: LayoutId,
        before: Option<(Id, Stimulus)>,
        running: &Running,
        layouts: &Layouts,
    ) -> Id {
        let (holds, dirty) = (running.holds(), running.dirty());
        let durable = match before {
            Some((id, stimulus)) if self.disks => {
                let mut twin = self.build(id, layouts);
                twin.give(node, stimulus, layouts);
                twin.lose_unsynced();
                twin.holds()
            }
            _ => holds.clone(),
        };
        let clock = if self.clocks { running.clock() } else { 0 };
        let key = (node, layout, holds.clone(), durable.clone(), dirty, clock);
        let next = self.states.len() as Id;
        let id = *self.numbers.entry(key).or_insert(next);
        if id == next {
            self.states.push(ReplicaState { node, layout, before, holds, durable, dirty, clock });
        }
        id
    }

    /// The effect of an input on a state.
    pub(crate) fn give(&mut self, id: Id, stimulus: Stimulus, layouts: &Layouts) -> (Id, Reply) {
        if let Some(known) = self.known.get(&(id, stimulus)) {
            return *known;
        }
        let node = self.of(id).node;
        let mut running = self.build(id, layouts);
        let reply = running.give(node, stimulus, layouts);
        let layout = match stimulus {
            Stimulus::Install(layout) => layout,
            _ => self.of(id).layout,
        };
        let next = self.number(node, layout, Some((id, stimulus)), &running, layouts);
        self.known.insert((id, stimulus), (next, reply));
        (next, reply)
    }

    /// The page that a puller at `epoch` gets from a source; `None` if it is refused.
    pub(crate) fn snapshot(&mut self, id: Id, epoch: Epoch, layouts: &Layouts) -> Option<Found> {
        if let Some(known) = self.snapshots.get(&(id, epoch)) {
            return *known;
        }
        let page = self.build(id, layouts).replica.snapshot(epoch, SEGMENT, None, usize::MAX);
        let found = |page: SnapshotPage| Found {
            held: Held::of(page.records.first().map(|(_, record)| record)),
            clock: if self.clocks { page.clock as Rank } else { 0 },
        };
        let found = page.ok().map(found);
        self.snapshots.insert((id, epoch), found);
        found
    }
}

/// An event for a running request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Event {
    Answered(Node, Epoch, Said),
    Installed(LayoutId),
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ended {
    Acknowledged,
    Returned(Rank),
    Failed,
}

/// A message to a replica.
pub(crate) type NodeQuestion = (Node, Epoch, Put);

/// A state, and the messages that are sent on the way to it.
type Asked = (Id, Arc<[NodeQuestion]>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Origin {
    request: Request,
    layout: LayoutId,
}

enum Machine {
    Write(Box<Write>),
    Update(Box<Update>),
    Read(Box<Read>),
}

impl Machine {
    fn start(origin: Origin, layouts: &Layouts) -> (Self, Vec<Action>) {
        let mut out = Vec::new();
        let layout = layouts.of(origin.layout).clone();
        let forever = Duration::from_secs(1 << 20);
        let terms = Terms::new(origin.request.consistency, false, Moment::ZERO, forever);
        // No time passes here, so waiting for another request's lock would last for ever.
        let terms = Terms { patience: Moment::ZERO, ..terms };
        let me = node_id(origin.request.at);
        let machine = match origin.request.writes {
            Some(rank) if origin.request.follows => {
                let mutations = vec![Mutation::Change(change(rank))];
                let mut update = Update::start(me, layout, SEGMENT, mutations, terms, UP, &mut out);
                update.stamped(version(rank), Time::default(), &mut out);
                Machine::Update(Box::new(update))
            }
            Some(rank) => {
                Machine::Write(Box::new(Write::start(me, layout, SEGMENT, record(rank), terms, UP, &mut out)))
            }
            None => {
                let mut read = Read::start(me, layout, SEGMENT, terms, Moment::ZERO, UP, &mut out);
                // All owners are asked at once: a late message has the same effect as one that is sent late.
                read.tick(HEDGE, &mut out);
                Machine::Read(Box::new(read))
            }
        };
        (machine, out)
    }

    fn give(&mut self, event: Event, layouts: &Layouts) -> Vec<Action> {
        let mut out = Vec::new();
        match (self, event) {
            (Machine::Write(write), Event::Answered(from, epoch, said)) => {
                write.answered(node_id(from), epoch, said.answer(), Moment::ZERO, &mut out);
            }
            (Machine::Write(write), Event::Installed(id)) => {
                write.installed(layouts.of(id).clone(), Moment::ZERO, UP, &mut out);
            }
            (Machine::Update(update), Event::Answered(from, epoch, said)) => {
                update.answered(node_id(from), epoch, said.answer(), Moment::ZERO, &mut out);
                if out.contains(&Action::Judge)
                    && let Some(judging) = update.judging(KEY.into(), Time::default(), Moment::ZERO)
                {
                    update.judged(judging.judge(|_, _| None), Moment::ZERO, &mut out);
                }
            }
            (Machine::Update(update), Event::Installed(id)) => {
                update.installed(layouts.of(id).clone(), Moment::ZERO, UP, &mut out);
            }
            (Machine::Read(read), Event::Answered(from, epoch, said)) => {
                read.answered(node_id(from), epoch, said.answer(), HEDGE, &mut out);
            }
            (Machine::Read(read), Event::Installed(id)) => {
                read.installed(layouts.of(id).clone(), Moment::ZERO, UP, &mut out);
                read.tick(HEDGE, &mut out);
            }
        }
        out
    }

    fn ended(&self) -> Option<Ended> {
        match self {
            Machine::Write(write) => write.outcome().map(|outcome| match outcome {
                Outcome::Done((), _) => Ended::Acknowledged,
                _ => Ended::Failed,
            }),
            Machine::Update(update) => update.outcome().map(|outcome| match outcome {
                Outcome::Done(..) => Ended::Acknowledged,
                _ => Ended::Failed,
            }),
            Machine::Read(read) => read.outcome().map(|outcome| match outcome {
                Outcome::Done(found, _) => {
                    let version = found.as_ref().map_or(version(0), |found| found.version);
                    assert_eq!(*found, (rank(version) > 0).then(|| record(rank(version))), "as written");
                    Ended::Returned(rank(version))
                }
                _ => Ended::Failed,
            }),
        }
    }

    /// The version of the record that a conditional write replaces, once it sends the new one.
    fn base(&self) -> Option<Rank> {
        match self {
            Machine::Update(update) => update.writing().map(|writing| rank(writing.base)),
            Machine::Write(_) | Machine::Read(_) => None,
        }
    }

    fn describe(&self) -> String {
        match self {
            Machine::Write(write) => format!("{write:?}"),
            Machine::Update(update) => format!("{update:?}"),
            Machine::Read(read) => format!("{read:?}"),
        }
    }
}

struct MachineState {
    origin: Origin,
    before: Option<(Id, Event)>,
    ended: Option<Ended>,
    base: Option<Rank>,
}

/// All states of requests so far.
#[derive(Default)]
pub(crate) struct Machines {
    states: Vec<MachineState>,
    numbers: HashMap<(Origin, String), Id>,
    begun: HashMap<Origin, Asked>,
    known: HashMap<(Id, Event), Asked>,
}

impl Machines {
    pub(crate) fn ended(&self, id: Id) -> Option<Ended> {
        self.states[id as usize].ended
    }

    /// The version of the record that a conditional write replaces, once it sends the new one.
    pub(crate) fn base(&self, id: Id) -> Option<Rank> {
        self.states[id as usize].base
    }

    fn number(&mut self, origin: Origin, before: Option<(Id, Event)>, machine: &Machine) -> Id {
        let next = self.states.len() as Id;
        let id = *self.numbers.entry((origin, machine.describe())).or_insert(next);
        if id == next {
            let (ended, base) = (machine.ended(), machine.base());
            self.states.push(MachineState { origin, before, ended, base });
        }
        id
    }

    /// Begins a request at a node.
    pub(crate) fn begin(&mut self, request: Request, layout: LayoutId, layouts: &Layouts) -> Asked {
        let origin = Origin { request, layout };
        if let Some(known) = self.begun.get(&origin) {
            return known.clone();
        }
        let (machine, out) = Machine::start(origin, layouts);
        let begun = (self.number(origin, None, &machine), questions(out));
        self.begun.insert(origin, begun.clone());
        begun
    }

    fn build(&self, id: Id, layouts: &Layouts) -> Machine {
        let state = &self.states[id as usize];
        match state.before {
            None => Machine::start(state.origin, layouts).0,
            Some((before, event)) => {
                let mut machine = self.build(before, layouts);
                machine.give(event, layouts);
                machine
            }
        }
    }

    /// The effect of an event on a state.
    pub(crate) fn give(&mut self, id: Id, event: Event, layouts: &Layouts) -> Asked {
        if let Some(known) = self.known.get(&(id, event)) {
            return known.clone();
        }
        let mut machine = self.build(id, layouts);
        let out = machine.give(event, layouts);
        let origin = self.states[id as usize].origin;
        let next = (self.number(origin, Some((id, event)), &machine), questions(out));
        self.known.insert((id, event), next.clone());
        next
    }
}

/// A change that can always be made. Its record is the same as that of a plain write.
fn change(rank: Rank) -> Change {
    let edit = match record(rank).value {
        Some(value) => Edit::Put { value, content_type: String::new(), ttl: None },
        None => Edit::Delete,
    };
    Change { condition: None, edit }
}

/// Requests to fetch a layout are left out, because nodes may install any decided layout at any time. A conditional
/// write that has to begin again gets no second version, so it ends there.
fn questions(actions: Vec<Action>) -> Arc<[NodeQuestion]> {
    let question = |action| match action {
        Action::Ask(to, epoch, ask) => Some((node_of(to), epoch, Put::of(&ask))),
        Action::Fetch(..) | Action::Stamp | Action::Judge => None,
    };
    actions.into_iter().filter_map(question).collect()
}
