//! A real coordinator with its real replica, as an automaton. Two states are the same if they print the same. A state
//! is rebuilt by replaying its events, and the effect of each event on each state is computed once.

use super::{Ours, Rival, Scenario};
use crate::explore::print;
use crate::parts::{Id, Node};
use bytes::Bytes;
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::coordinator::{
    Coordinator, Ended, Failure, Forwarded, Frame, Input, Limit, Now, Operation, Outputs, Reply, Request,
    RequestId, Submitted, Ticket, Waiter,
};
use thrifty_core::record::clock::Clock;
use thrifty_core::record::wall::Time;
use thrifty_core::replica::collection::{DeadKeys, unless_written};
use thrifty_core::replica::engine::memory::MemoryEngine;
use thrifty_core::replica::{Replica, SnapshotPage};
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::{Cell, Kind, Layout, Member, Phase, Replicas, Standing, Table};
use thrifty_core::ring::node::{Liveness, Moment, NodeId, RingId};
use thrifty_core::ring::protocol::Protocols;
use thrifty_core::ring::token::{Epoch, Segment, SegmentCount, Token};
use thrifty_core::transaction::{Item, Transaction};

pub(super) const ORCHESTRATOR: Node = 0;

/// They lie in the segments 1 and 0.
const KEYS: [&str; 2] = ["x", "y"];

/// A step of time. It ends a contested lease and a wait for a lock, but doesn't count as a suspension.
const TICK: Duration = Duration::from_millis(160);

/// After this many steps of time, each further one is as long as these together. So timeouts need few steps.
const SHORT_TICKS: u32 = 5;

/// The final reads have stamps above this, which makes the earlier clocks irrelevant.
const LATE_STAMP: u64 = 1 << 40;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Client {
    Transaction,
    Rival,
    ReadX,
    ReadY,
}

/// What a client has heard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Heard {
    /// The numbers of its one or two keys. A key without a value has 0.
    Done(i64, Option<i64>),
    Undone,
    /// It has heard nothing, or that the outcome is unknown.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Event {
    Submit(Client),
    /// The message with this number arrives.
    Receive(Id),
    Install(Epoch),
    Tick,
    OrchestratorIsDown,
    /// The node sends a segment to a new owner.
    Give(Segment, Node),
    /// The node lists the tombstones of a segment that it confirms.
    Confirm(Segment),
    Restart,
}

#[derive(Clone, Debug)]
pub(super) enum Body {
    Questions(Vec<(Ticket, Question)>),
    Answers(Vec<(Ticket, Answer)>),
    Forwards(Vec<Forwarded>),
    Results(Vec<(RequestId, Result<Box<Reply>, Failure>)>),
    Page(Segment, SnapshotPage),
    /// Tombstones that the sender confirms, or that the receiver has to forget.
    Dead(Segment, DeadKeys),
    /// A result for a client of the sender.
    Ended(Client, Heard),
}

#[derive(Debug)]
pub(super) struct Message {
    pub(super) from: Node,
    pub(super) to: Node,
    pub(super) body: Body,
}

#[derive(Clone, Copy)]
pub(super) struct State {
    node: Node,
    before: Option<(Id, Event)>,
    pub(super) epoch: Epoch,
    pub(super) is_idle: bool,
}

/// The state after an event, and the messages that the node sends.
type Effect = (Id, Rc<[Id]>);

/// All states and messages so far.
pub(super) struct Nodes {
    pub(super) scenario: Scenario,
    /// Stable, Dual, ReadNew, Stable and a collecting layout, with the epochs 1 to 5.
    layouts: Vec<Arc<Layout>>,
    pub(super) states: Vec<State>,
    pub(super) messages: Vec<Message>,
    /// The numbers of states and of messages, by their prints.
    numbers: HashMap<u128, Id, FixedState>,
    known: HashMap<(Id, Event), Effect, FixedState>,
    /// The last state that was computed for each node. It needs no replay.
    last: BTreeMap<Node, (Id, Running)>,
}

impl Nodes {
    pub(super) fn new(scenario: Scenario) -> Self {
        let (states, messages, numbers, known, last) = Default::default();
        Nodes { scenario, layouts: layouts(&scenario), states, messages, numbers, known, last }
    }

    pub(super) fn layout(&self, epoch: Epoch) -> Arc<Layout> {
        self.layouts[epoch as usize - 1].clone()
    }

    pub(super) fn first(&mut self, node: Node) -> Id {
        self.number(None, Running::new(node, self.layout(1)))
    }

    pub(super) fn give(&mut self, id: Id, event: Event) -> Effect {
        if let Some(known) = self.known.get(&(id, event)) {
            return known.clone();
        }
        let last = self.last.remove(&self.states[id as usize].node).filter(|(last, _)| *last == id);
        let mut running = last.map_or_else(|| self.replay(id), |(_, running)| running);
        let sent = running.apply(event, self).into_iter().map(|message| self.post(message)).collect();
        let effect = (self.number(Some((id, event)), running), sent);
        self.known.entry((id, event)).or_insert(effect).clone()
    }

    /// The number of a message.
    pub(super) fn post(&mut self, message: Message) -> Id {
        let next = self.messages.len() as Id;
        let id = *self.numbers.entry(print(&format!("{message:?}"))).or_insert(next);
        self.messages.extend((id == next).then_some(message));
        id
    }

    fn number(&mut self, before: Option<(Id, Event)>, running: Running) -> Id {
        let Running { node, coordinator, replica, moment, is_orchestrator_down } = &running;
        let pages = [Segment(0), Segment(1)].map(|segment| running.page(segment));
        let has_notes = self.scenario.ours != Ours::Both;
        let notes = has_notes
            .then(|| replica.notes().excerpt((KEYS[1].as_bytes(), Token::of(KEYS[1].as_bytes()).0), 0));
        let text = format!(
            "{:?}",
            (coordinator, pages, notes, replica.clock().last(), moment, is_orchestrator_down)
        );
        let next = self.states.len() as Id;
        let id = *self.numbers.entry(print(&text)).or_insert(next);
        let state =
            State { node: *node, before, epoch: replica.layout().epoch, is_idle: coordinator.is_idle() };
        self.states.extend((id == next).then_some(state));
        self.last.insert(state.node, (id, running));
        id
    }

    fn replay(&self, id: Id) -> Running {
        let State { node, before, .. } = self.states[id as usize];
        let Some((before, event)) = before else { return Running::new(node, self.layout(1)) };
        let mut running = self.replay(before);
        running.apply(event, self);
        running
    }
}

#[derive(Debug)]
enum Caller {
    Client(Client),
    Node(Node, RequestId),
}

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        false
    }

    /// The few requests of a scenario would never wait, and the queue's accounts would only multiply the states.
    fn client(&self) -> Option<thrifty_core::coordinator::Client> {
        None
    }
}

struct Running {
    node: Node,
    coordinator: Coordinator<Caller>,
    replica: Replica<MemoryEngine>,
    moment: Moment,
    is_orchestrator_down: bool,
}

impl Running {
    fn new(node: Node, layout: Arc<Layout>) -> Self {
        let coordinator = Coordinator::new(node_id(node), layout.clone(), 0);
        let replica =
            Replica::new(node_id(node), MemoryEngine::new(), layout, Clock::resume(0)).expect("memory");
        replica.clock().marked(u64::MAX);
        Running { node, coordinator, replica, moment: Moment::ZERO, is_orchestrator_down: false }
    }

    fn page(&self, segment: Segment) -> Option<SnapshotPage> {
        self.replica.snapshot(self.replica.layout().epoch, segment, None, usize::MAX).ok()
    }

    fn answer(&self, questions: Vec<(Ticket, Question)>) -> Vec<(Ticket, Answer)> {
        let (tickets, questions): (Vec<_>, Vec<_>) = questions.into_iter().unzip();
        let answers = self.replica.handle(&questions).expect("memory");
        tickets.into_iter().zip(answers.into_iter().map(Answer::from)).collect()
    }

    fn submitted(
        &self,
        request: impl Into<Arc<Request>>,
        waiter: Caller,
        timeout: Duration,
    ) -> Submitted<Caller> {
        let (is_routed, limit) = (matches!(waiter, Caller::Node(..)), Limit::Deadline(self.moment + timeout));
        Submitted { request: request.into(), waiter, is_routed, sequence: None, limit }
    }

    fn apply(&mut self, event: Event, nodes: &Nodes) -> Vec<Message> {
        let (me, layout) = (self.node, self.replica.layout());
        let (mut inputs, mut sent) = (Vec::new(), Vec::new());
        match event {
            Event::Submit(client) => {
                let (request, timeout) = request(client, nodes.scenario);
                inputs.push(Input::Requests(vec![self.submitted(request, Caller::Client(client), timeout)]));
            }
            Event::Receive(id) => inputs.extend(self.receive(&nodes.messages[id as usize], &mut sent)),
            Event::Install(epoch) => self.replica.install(nodes.layout(epoch)),
            Event::Tick => {
                let ticks = if self.moment < TICK * SHORT_TICKS { 1 } else { SHORT_TICKS };
                for _ in 0..ticks {
                    // A step without inputs is a heartbeat.
                    self.run(Vec::new(), nodes, &mut sent);
                    self.moment += TICK;
                }
                inputs.push(Input::Tick);
            }
            Event::OrchestratorIsDown => self.is_orchestrator_down = true,
            Event::Give(segment, to) => {
                sent.push((to, Body::Page(segment, self.page(segment).expect("an owner"))))
            }
            Event::Confirm(segment) => {
                let records = self.page(segment).expect("an owner").records;
                let all: DeadKeys = records.into_iter().map(|(key, record)| (key, record.version)).collect();
                let held = self.replica.confirm(layout.epoch, segment, &all, 0).expect("an owner");
                let held = unless_written(&all, held, |key| self.coordinator.is_written(key));
                let dead = all.into_iter().zip(held).filter_map(|(dead, is_held)| is_held.then_some(dead));
                sent.push((me, Body::Dead(segment, dead.collect())));
            }
            Event::Restart => {
                (self.coordinator, self.moment) = (Coordinator::new(node_id(me), layout, 0), Moment::ZERO);
                self.replica.clock().observe(LATE_STAMP);
            }
        }
        self.run(inputs, nodes, &mut sent);
        sent.into_iter().map(|(to, body)| Message { from: me, to, body }).collect()
    }

    fn receive(
        &self,
        Message { from, body, .. }: &Message,
        sent: &mut Vec<(Node, Body)>,
    ) -> Option<Input<Caller>> {
        let layout = self.replica.layout();
        match body.clone() {
            Body::Answers(answers) => return Some(Input::Answers(node_id(*from), answers)),
            Body::Results(results) => return Some(Input::Results(node_id(*from), results)),
            Body::Forwards(all) => {
                let submitted =
                    |it: Forwarded| self.submitted(it.arrived(), Caller::Node(*from, it.id), it.left);
                return Some(Input::Requests(all.into_iter().map(submitted).collect()));
            }
            Body::Questions(questions) => sent.push((*from, Body::Answers(self.answer(questions)))),
            Body::Page(segment, page) => {
                let slot = layout.slot(node_id(self.node), segment).expect("a new owner");
                self.replica.absorb(layout.epoch, slot, page).expect("the same epoch");
            }
            Body::Dead(segment, dead) => self.replica.forget(layout.epoch, segment, &dead).expect("an owner"),
            Body::Ended(..) => unreachable!("it is for a client"),
        }
        None
    }

    /// Steps the coordinator until it waits for other nodes. It gets the layouts that it asks for at once.
    fn run(&mut self, mut inputs: Vec<Input<Caller>>, nodes: &Nodes, sent: &mut Vec<(Node, Body)>) {
        loop {
            let Outputs { frames, ended, fetch, .. } = self.step(std::mem::take(&mut inputs));
            for Frame { to, questions, forwards } in frames {
                let (to, batches) = (node_of(to), questions.into_batches());
                let items = batches.iter().flat_map(|(batch, tickets)| tickets.iter().zip(batch.items()));
                let questions: Vec<_> =
                    items.map(|(to, item)| (*to, item.question().expect("valid"))).collect();
                let (pings, questions): (Vec<_>, Vec<_>) =
                    questions.into_iter().partition(|(_, it)| it.epoch == 0);
                inputs.extend((!pings.is_empty()).then(|| Input::Answers(node_id(to), self.answer(pings))));
                if to == self.node {
                    inputs.push(Input::Answers(node_id(to), self.answer(questions)));
                } else if !questions.is_empty() {
                    sent.push((to, Body::Questions(questions)));
                }
                sent.extend((!forwards.is_empty()).then_some((to, Body::Forwards(forwards))));
            }
            let mut results = BTreeMap::<Node, Vec<_>>::new();
            for Ended { waiter, result, .. } in ended {
                match waiter {
                    Caller::Client(client) => {
                        sent.push((self.node, Body::Ended(client, heard(result.map(|reply| *reply)))))
                    }
                    Caller::Node(to, id) => results.entry(to).or_default().push((id, result)),
                }
            }
            sent.extend(results.into_iter().map(|(to, results)| (to, Body::Results(results))));
            match fetch {
                Some((_, epoch)) => self.replica.install(nodes.layout(epoch)),
                None if inputs.is_empty() => return,
                None => {}
            }
        }
    }

    fn step(&mut self, inputs: Vec<Input<Caller>>) -> Outputs<Caller> {
        let is_down = |id| self.is_orchestrator_down && id == node_id(ORCHESTRATOR);
        let now = Now {
            layout: &self.replica.layout(),
            moment: self.moment,
            wall_ms: 0,
            node_ms: 0,
            time: Time::default(),
            knows_time: true,
            must_save: &|_| false,
            liveness: &|id| if is_down(id) { Liveness::Down } else { Liveness::Up },
            topology: None,
            received_at: &|_| None,
            clock: &|| self.replica.clock(),
        };
        std::mem::take(self.coordinator.step(inputs, &now))
    }
}

/// The ids are not adjacent, like random ones. The version just after that of one node must not be that of another.
pub(super) fn node_id(node: Node) -> NodeId {
    NodeId((u128::from(node) + 1) << 8)
}

pub(super) fn node_of(id: NodeId) -> Node {
    (id.0 >> 8) as Node - 1
}

/// The request of a client, and its timeout.
fn request(client: Client, Scenario { ours, rival, .. }: Scenario) -> (Request, Duration) {
    let add = |by| Change { condition: None, edit: Edit::Increment { by, ttl: None } };
    let both = |item: Item| {
        Operation::Transact(Arc::new(Transaction::of(
            KEYS.map(|key| (Bytes::from(key), item.clone())).to_vec(),
        )))
    };
    let (key, operation, seconds) = match (client, rival) {
        (Client::Transaction, _) if ours == Ours::Increment => (KEYS[1], Operation::Change(add(1)), 2),
        (Client::Transaction, _) if ours == Ours::Commit => {
            let items = vec![(KEYS[1].into(), Item::Change(add(1)))];
            ("", Operation::Transact(Arc::new(Transaction::of(items).as_if_internal(true))), 2)
        }
        (Client::Transaction, _) => ("", both(Item::Change(add(1))), 2),
        (Client::Rival, Rival::Reader) => ("", both(Item::Get), 3),
        (Client::Rival, Rival::Writer) => (KEYS[1], Operation::Change(add(10)), 3),
        (Client::ReadX, _) => (KEYS[0], Operation::Get, 60),
        (Client::ReadY, _) => (KEYS[1], Operation::Get, 60),
    };
    let request = Request::new(Bytes::from(key), operation, Consistency::Quorum);
    (Request { coordinate_here: client == Client::Rival, ..request }, Duration::from_secs(seconds))
}

fn heard(result: Result<Reply, Failure>) -> Heard {
    let number = |reply: &Reply| String::from_utf8_lossy(&reply.value).parse().unwrap_or(reply.sum);
    match result {
        Ok(reply) => match &reply.replies[..] {
            [x, y] => Heard::Done(x.as_ref().map_or(0, number), Some(y.as_ref().map_or(0, number))),
            [y] => Heard::Done(y.as_ref().map_or(0, number), None),
            _ => Heard::Done(number(&reply), None),
        },
        Err(Failure::NotFound) => Heard::Done(0, None),
        Err(failure) if failure.is_unknown() => Heard::Unknown,
        Err(_) => Heard::Undone,
    }
}

/// The tables are written by hand, so that a scenario can name its owners. All nodes stay members.
fn layouts(Scenario { before, after, .. }: &Scenario) -> Vec<Arc<Layout>> {
    let table = |owners: &[&str; 2]| {
        let cell = |name: u8, old: &str| Cell {
            member: (name - b'A').into(),
            acquired: if old.contains(char::from(name)) { 1 } else { 2 },
        };
        Table::new(
            owners
                .iter()
                .zip(before)
                .rev()
                .map(|(row, old)| row.bytes().map(|it| cell(it, old)).collect())
                .collect(),
        )
    };
    let member = |node: Node| Member {
        id: node_id(node),
        address: format!("127.0.0.1:{}", node + 1).parse().expect("an address"),
        zone: String::new(),
        weight: 1,
        durable: true,
        protocols: Protocols::OWN,
        standing: Standing::Staying,
    };
    let last = after.concat().bytes().max().expect("an owner") - b'A';
    let (replicas, segments) =
        (Replicas::Count(before[0].len() as u16), SegmentCount::new(2).expect("a power of two"));
    let first = Layout::first(RingId(1), "model".into(), Kind::Store, replicas, segments, member(0));
    let first = Layout { members: (0..=last).map(member).collect(), current: table(before), ..first };
    assert_eq!(KEYS.map(|key| first.segment(key.as_bytes())), [Segment(1), Segment(0)]);
    let dual = Layout { epoch: 2, phase: Phase::Dual, next: Some(table(after)), ..first.clone() };
    let (read_new, stable) = (dual.read_new(), dual.read_new().settled());
    let collecting = stable.collecting();
    [first, dual, read_new, stable, collecting].map(Arc::new).into()
}
