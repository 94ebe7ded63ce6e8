//! The real replica as an automaton. Its states are numbered. The real code computes the effect of each input on a
//! state once, and the result is cached.
//!
//! A [`Replica`] can't be copied. So a state remembers the inputs that led to it, and is rebuilt from them when it gets
//! a new input. Two histories that end in the same visible state get the same number.

use crate::rank::{DELETE, Held, KEY, Put, Rank, Said, node_id, version};
use bytes::Bytes;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::sync::Arc;
use thrifty_core::record::Version;
use thrifty_core::record::clock::Clock;
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::engine::memory::MemoryEngine;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::{Handled, Replica, SnapshotPage};
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::token::{Epoch, Segment, Slot};

/// The index of a node: A is 0.
pub(crate) type Node = u8;

/// The number of a state.
pub(crate) type Id = u32;

/// The number of a layout in [`Layouts`].
pub(crate) type LayoutId = u8;

pub(crate) const SEGMENT: Segment = Segment(0);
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
        let request = Question::new(epoch, put.key(), put.ask());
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
    known: HashMap<(Id, Stimulus), (Id, Reply), FixedState>,
    snapshots: HashMap<(Id, Epoch), Option<Found>, FixedState>,
}

impl Replicas {
    /// With `disks`, a crash loses unsynced writes. With `clocks`, states with different clocks are different.
    pub(crate) fn new(disks: bool, clocks: bool) -> Self {
        let (states, numbers, known, snapshots) = Default::default();
        Replicas { disks, clocks, states, numbers, known, snapshots }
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
