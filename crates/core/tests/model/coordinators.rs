//! The real [`Coordinator`] of each node as an automaton, like the replicas in `parts`. Two of its states are the same
//! if they print the same. One without requests counts as new.
//!
//! The driver here carries messages, and sets the clocks:
//!
//! - No time passes. All inputs come at the same moment, and each is followed by a tick that makes reads ask all
//!   owners. A late message has the same effect as one that is sent late. Nothing times out.
//! - The node's hybrid logical clock is set so that each write gets the version that the scenario names. Its mark
//!   covers no other stamps, and is never saved. So a conditional write that has to begin again waits for ever.

use crate::explore::print;
use crate::parts::{Id, LayoutId, Layouts, Node};
use crate::rank::{KEY, OTHER_KEY, Put, Rank, Said, node_id, node_of, rank, record};
use crate::scenario::{Request, Scenario};
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Mutex;
use thrifty_core::coordinator::{
    self, Coordinator, Ended, Failure, Forwarded, Frame, Input, Limit, Now, Operation, Outputs, Reply,
    RequestId, Submitted, Ticket, TraceId, Traced, Waiter,
};
use thrifty_core::record::clock::Clock;
use thrifty_core::record::wall::Time;
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::request::read::HEDGE;
use thrifty_core::ring::node::{Liveness, Moment};
use thrifty_core::ring::token::Epoch;

/// Long enough that no request ends by itself.
const DEADLINE: Moment = Moment::from_secs(1 << 20);

/// The index of a request in the scenario.
pub(crate) type OpId = u8;

/// The number of an [`Asker`].
pub(crate) type AskerId = u16;

/// The number of a [`Letter`].
pub(crate) type LetterId = u16;

/// An input of a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Event {
    /// A client submits the batch that begins with this request.
    Submitted(OpId),
    Answered(AskerId, Node, Said),
    Received(LetterId),
    Installed(LayoutId),
    /// The node crashes and restarts.
    Crashed,
}

/// What a coordinator does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    Asks(AskerId, Node, Epoch, Put),
    Sends(LetterId),
    /// A round with the stamps from `first` to `last` sends its record, which replaces that of version `base`.
    Replaces {
        base: Rank,
        first: Rank,
        last: Rank,
    },
    /// A client hears the version that was written or read; `None` if its request has failed.
    Ends(OpId, Option<Rank>),
}

/// The next state, and what the coordinator does on the way to it.
type Outcome = (Id, Rc<[Effect]>);

/// A round at one epoch, to which answers go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asker {
    pub(crate) node: Node,
    /// The first request of the round.
    pub(crate) op: OpId,
    ticket: Ticket,
}

/// A message between two coordinators: a forwarded request, or its result.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Letter {
    pub(crate) op: OpId,
    pub(crate) from: Node,
    pub(crate) to: Node,
    id: RequestId,
    pub(crate) result: Option<Result<Reply, Failure>>,
}

/// The client of a request, or the node that has forwarded it under this id.
#[derive(Debug)]
struct Caller(OpId, Option<(Node, RequestId)>);

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        false
    }

    /// The few requests of a scenario would never wait, and the queue's accounts would only multiply the states.
    fn client(&self) -> Option<thrifty_core::coordinator::Client> {
        None
    }
}

/// A state of one node's coordinator.
pub(crate) struct CoordinatorState {
    node: Node,
    layout: LayoutId,
    before: Option<(Id, Event)>,
    /// The first request of each round, and whether the round has all the locks that it needs.
    pub(crate) rounds: BTreeMap<OpId, bool>,
    /// See [`Coordinator::is_written`].
    pub(crate) is_written: bool,
}

#[derive(Debug)]
struct Running {
    node: Node,
    layout: LayoutId,
    coordinator: Coordinator<Caller>,
    /// The stamps for the writes that have arrived and have none yet.
    stamps: Range<u64>,
    rounds: BTreeMap<OpId, bool>,
}

/// All states of coordinators so far, and the messages that they have sent.
pub(crate) struct Coordinators {
    scenario: Scenario,
    states: Vec<CoordinatorState>,
    numbers: HashMap<u128, Id, FixedState>,
    known: HashMap<(Id, Event), Outcome, FixedState>,
    askers: Vec<Asker>,
    letters: Vec<Letter>,
}

impl Coordinators {
    pub(crate) fn new(scenario: Scenario) -> Self {
        let (states, numbers, known, askers, letters) = Default::default();
        Coordinators { scenario, states, numbers, known, askers, letters }
    }

    pub(crate) fn of(&self, id: Id) -> &CoordinatorState {
        &self.states[id as usize]
    }

    pub(crate) fn asker(&self, id: AskerId) -> Asker {
        self.askers[usize::from(id)]
    }

    pub(crate) fn letter(&self, id: LetterId) -> &Letter {
        &self.letters[usize::from(id)]
    }

    /// The state of a coordinator without requests.
    pub(crate) fn idle(&mut self, node: Node, layout: LayoutId, layouts: &Layouts) -> Id {
        self.number(None, &Running::new(node, layout, layouts))
    }

    /// The effects of an input on a state.
    pub(crate) fn give(&mut self, id: Id, event: Event, layouts: &Layouts) -> Outcome {
        if let Some(known) = self.known.get(&(id, event)) {
            return known.clone();
        }
        let mut running = self.build(id, layouts);
        let effects: Rc<[Effect]> = self.apply(&mut running, event, layouts).into();
        let next = match running.coordinator.in_flight() {
            0 => self.idle(running.node, running.layout, layouts),
            _ => self.number(Some((id, event)), &running),
        };
        self.known.insert((id, event), (next, effects.clone()));
        (next, effects)
    }

    fn number(&mut self, before: Option<(Id, Event)>, running: &Running) -> Id {
        let next = self.states.len() as Id;
        let id = *self.numbers.entry(print(&format!("{running:?}"))).or_insert(next);
        if id == next {
            let (node, layout, rounds) = (running.node, running.layout, running.rounds.clone());
            let is_written = running.coordinator.is_written(KEY);
            self.states.push(CoordinatorState { node, layout, before, rounds, is_written });
        }
        id
    }

    fn build(&mut self, id: Id, layouts: &Layouts) -> Running {
        let CoordinatorState { node, layout, before, .. } = *self.of(id);
        let Some((before, event)) = before else { return Running::new(node, layout, layouts) };
        let mut running = self.build(before, layouts);
        self.apply(&mut running, event, layouts);
        running
    }

    fn apply(&mut self, running: &mut Running, event: Event, layouts: &Layouts) -> Vec<Effect> {
        let mut inputs: Vec<_> = self.input(running, event, layouts).into_iter().collect();
        let mut effects = Vec::new();
        loop {
            let out = running.step(inputs, Moment::ZERO, layouts);
            inputs = self.carry_out(running, out, &mut effects);
            if inputs.is_empty() {
                break;
            }
        }
        // All nodes have just answered something. So it makes no difference which ones had before, and no read is
        // forwarded to two of them.
        let unknown = || vec![(RequestId::default(), Err(Failure::NotFound))];
        let heard = (0..self.scenario.nodes).map(|node| Input::Results(node_id(node), unknown()));
        let out = running.step(heard.chain([Input::Tick]).collect(), HEDGE, layouts);
        assert!(self.carry_out(running, out, &mut effects).is_empty(), "only an answer completes a lock");
        effects
    }

    fn input(&self, running: &mut Running, event: Event, layouts: &Layouts) -> Option<Input<Caller>> {
        let mut submit = |op: OpId, from| running.submit(self.scenario.request(op), Caller(op, from));
        Some(match event {
            Event::Submitted(op) => {
                Input::Requests(self.scenario.batch(op).map(|op| submit(op, None)).collect())
            }
            Event::Answered(asker, from, said) => {
                Input::Answers(node_id(from), vec![(self.asker(asker).ticket, said.answer())])
            }
            Event::Received(letter) => match self.letter(letter).clone() {
                Letter { op, from, id, result: None, .. } => {
                    Input::Requests(vec![submit(op, Some((from, id)))])
                }
                Letter { from, id, result: Some(result), .. } => {
                    Input::Results(node_id(from), vec![(id, result.map(Box::new))])
                }
            },
            Event::Installed(layout) => {
                running.layout = layout;
                return None;
            }
            Event::Crashed => {
                *running = Running::new(running.node, running.layout, layouts);
                return None;
            }
        })
    }

    /// Turns outputs into effects, and returns the results of programs. Requests to fetch a layout are left out,
    /// because nodes may install any decided layout at any time.
    fn carry_out(
        &mut self,
        running: &mut Running,
        out: Outputs<Caller>,
        effects: &mut Vec<Effect>,
    ) -> Vec<Input<Caller>> {
        for (traces, step) in out.traced {
            let op = op_of(traces.first().copied());
            match step {
                Traced::Began | Traced::OptimisticRead => _ = running.rounds.insert(op, false),
                Traced::Ended { .. } | Traced::OptimisticReadFailed => _ = running.rounds.remove(&op),
                Traced::Sent { record, base: Some(base), .. } => {
                    running.rounds.insert(op, true);
                    let (first, last) = (self.scenario.request(op).writes, rank(record.version));
                    effects.extend(first.map(|first| Effect::Replaces { base: rank(base), first, last }));
                }
                Traced::Sent { .. } | Traced::Forwarded(_) => {}
            }
        }
        out.frames.into_iter().for_each(|frame| self.carry(running.node, frame, effects));
        for Ended { waiter: Caller(op, forwarder), result, .. } in out.ended {
            let result = result.map(|reply| *reply);
            effects.push(match forwarder {
                Some((to, id)) => self.sends(Letter { op, from: running.node, to, id, result: Some(result) }),
                None => Effect::Ends(op, heard(result)),
            });
        }
        let run = |program: &bytes::Bytes, _: Option<&_>| Some((Default::default(), Some(edit(program[0]))));
        out.judgings.into_iter().map(|(round, judging)| Input::Judged(round, judging.judge(run))).collect()
    }

    /// The parts of a frame travel on their own, so they may arrive in more orders than on a real link.
    fn carry(&mut self, from: Node, frame: Frame, effects: &mut Vec<Effect>) {
        let to = node_of(frame.to);
        let batches = frame.questions.into_batches();
        for (item, &ticket) in batches.iter().flat_map(|(batch, tickets)| batch.items().zip(tickets)) {
            let question = item.question().expect("a valid question");
            let asker = number(&mut self.askers, Asker { node: from, op: op_of(item.trace), ticket });
            effects.push(Effect::Asks(asker, to, question.epoch, Put::of(&question.key, &question.ask)));
        }
        for Forwarded { id, request, .. } in frame.forwards {
            let op = op_of(request.trace);
            assert!(self.scenario.request(op).is_routed, "`settle` relies on knowing who may coordinate");
            effects.push(self.sends(Letter { op, from, to, id, result: None }));
        }
    }

    fn sends(&mut self, letter: Letter) -> Effect {
        Effect::Sends(number(&mut self.letters, letter))
    }
}

impl Running {
    fn new(node: Node, layout: LayoutId, layouts: &Layouts) -> Self {
        let coordinator = Coordinator::new(node_id(node), layouts.of(layout).clone(), 0);
        Running { node, layout, coordinator, stamps: 0..0, rounds: BTreeMap::new() }
    }

    /// A conditional write is a program, because that needs the lock and has no condition that could fail.
    fn submit(&mut self, request: Request, waiter: Caller) -> Submitted<Caller> {
        let operation = match request.writes {
            Some(rank) if request.follows => Operation::Run(vec![rank].into()),
            Some(rank) => Operation::Change(Change { condition: None, edit: edit(rank) }),
            None => Operation::GetRecord { optimistic: false },
        };
        if let Some(stamp) = request.writes.map(u64::from) {
            let first = if self.stamps.is_empty() { stamp } else { self.stamps.start };
            self.stamps = first..stamp + 1;
        }
        let key = if request.is_for_other_key { OTHER_KEY } else { KEY };
        let request = coordinator::Request {
            coordinate_here: !request.is_routed,
            trace: TraceId::new(u128::from(waiter.0) + 1),
            ..coordinator::Request::new(key.into(), operation, request.consistency)
        };
        let (is_routed, limit) = (waiter.1.is_some(), Limit::Deadline(DEADLINE));
        Submitted { request: request.into(), waiter, is_routed, sequence: None, limit }
    }

    fn step(&mut self, inputs: Vec<Input<Caller>>, moment: Moment, layouts: &Layouts) -> Outputs<Caller> {
        let mut clock = Clock::resume(self.stamps.start.saturating_sub(1));
        clock.marked(self.stamps.end.saturating_sub(1));
        let clock = Mutex::new(clock);
        let lock = || clock.lock().expect("one thread");
        let now = Now {
            layout: layouts.of(self.layout),
            moment,
            wall_ms: 0,
            node_ms: 0,
            time: Time::default(),
            knows_time: true,
            must_save: &|_| false,
            liveness: &|_| Liveness::Up,
            topology: None,
            received_at: &|_| None,
            clock: &lock,
        };
        let out = std::mem::take(self.coordinator.step(inputs, &now));
        let left = lock().last() + 1..self.stamps.end;
        self.stamps = if left.is_empty() { 0..0 } else { left };
        out
    }
}

/// The position of an item in a list, to which it is added if it is new.
fn number<T: PartialEq>(all: &mut Vec<T>, item: T) -> u16 {
    let at = all.iter().position(|known| *known == item).unwrap_or_else(|| {
        all.push(item);
        all.len() - 1
    });
    u16::try_from(at).expect("few messages")
}

fn op_of(trace: Option<TraceId>) -> OpId {
    (trace.expect("every request has one").get() - 1) as OpId
}

/// The edit that gives the key the content of this version.
fn edit(rank: Rank) -> Edit {
    match record(rank).value {
        Some(value) => Edit::Put { value, content_type: String::new(), ttl: None },
        None => Edit::Delete,
    }
}

/// The version that a result names; `None` for a failure.
fn heard(result: Result<Reply, Failure>) -> Option<Rank> {
    match result {
        Ok(Reply { version, record: found, .. }) => {
            assert!(found.is_none_or(|found| *found == record(rank(version))), "as written");
            Some(rank(version))
        }
        Err(Failure::NotFound) => Some(0),
        Err(_) => None,
    }
}
