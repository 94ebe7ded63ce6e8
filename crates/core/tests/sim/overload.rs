//! Scenes of overload: three nodes whose disks have a limited speed, greedy clients, and modest ones beside them.
//!
//! The coordinators, the accounts and the executors are the real ones. No node restarts here and no layout changes, so
//! that a scene can have many thousands of requests. Each scene must keep four rules:
//!
//! - The greedy clients get most of the work done that the disks can do.
//! - Hardly any of their writes has an unknown outcome.
//! - A modest client gets no error, and is served quickly.
//! - The values of requests and answers take a limited amount of memory.

mod disk;
mod memory;

use crate::env::{MS, Micros};
use crate::setting;
use bytes::Bytes;
use check::rng::Rng;
use disk::{Disk, RECORD_BYTES};
use memory::Memory;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::accounts;
use thrifty_core::coordinator::{
    Call, Client, Coordinator, Ended, Failure, Frame, Input, Limit, MemoryLimits, Now, Operation, Reply,
    Request, RequestId, Submitted, Waiter,
};
use thrifty_core::executor::{self, Executor};
use thrifty_core::log::Health;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::clock::at_ms;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::engine::{Engine, Entry, Sender};
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::question::Answer;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Token;
use thrifty_core::sets::{self, Config, FreeSpace, Placement, Recovered, Store, Stored, SyncId, founding};
use thrifty_core::testing::ring_of;
use thrifty_core::transaction::{Item, Transaction};

const SECOND: Micros = 1_000 * MS;
const NODES: usize = 3;
const TICK: Micros = 5 * MS;

/// The nodes know of a disk that hangs after this time.
const STALL: Micros = 250 * MS;

/// The rules hold for this last part of a scene.
const JUDGED: Micros = 10 * SECOND;

/// What happens to the writes of some callers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Greedy,
    Modest,
    /// They are greedy, too, but no rule is about them.
    Rival,
    /// Their writes are never committed, as in a set without a majority.
    Hanging,
    /// The owners of their keys are full.
    Failing,
}

/// What callers ask for. Each has a key of its own, which is its number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Put,
    /// The key has no value until the [judged](JUDGED) part begins.
    Get,
    /// A transaction with such a get.
    GetInTransaction,
    /// A conditional put of an empty value. The key gets a value of its size when the judged part begins.
    Replace,
    Transaction,
    /// It writes the key of the first caller instead.
    ContendedTransaction,
}

/// Callers that each send a request, wait for the result, and pause.
#[derive(Clone, Copy)]
struct Callers {
    role: Role,
    work: Work,
    /// If set, they wait for no result, but abandon each request after this time, and send the next.
    patience: Option<Micros>,
    count: u64,
    bytes: usize,
    timeout: Micros,
    /// The pause after a success, and after a failure.
    pauses: (Micros, Micros),
    /// Over so many clients they are spread, and over so many connections of each.
    clients: u64,
    connections: u64,
}

const GREEDY: Callers = Callers {
    role: Role::Greedy,
    work: Work::Put,
    patience: None,
    count: 80,
    bytes: 250_000,
    timeout: 2 * SECOND,
    pauses: (0, 10 * MS),
    clients: 1,
    connections: 1,
};

const MODEST: Callers =
    Callers { role: Role::Modest, count: 2, bytes: 100, pauses: (200 * MS, 200 * MS), clients: 2, ..GREEDY };

#[derive(Clone, Copy)]
struct Scene {
    name: &'static str,
    /// The bytes that a disk writes in a second. A node also sends so many bytes of values to readers.
    speed: u64,
    /// A sync takes this long, and the time for its bytes.
    sync: Micros,
    /// The time of a message between two nodes.
    distance: Micros,
    /// For how long all disks hang, after the first second.
    hang: Micros,
    /// If set, the last disk has only this speed. From that time on it is needed, because the first one hangs.
    straggler: Option<(u64, Micros)>,
    /// In each period of the second time, others take nearly all memory of each node for the first time.
    crowded: (Micros, Micros),
    length: Micros,
    callers: &'static [Callers],
    /// The bytes in a second that the greedy callers must get written, and the longest time of a modest write.
    least_rate: u64,
    slowest: Micros,
    /// The most bytes of values in the requests that have not ended, and in the answers that one node has yet to send.
    memory: u64,
}

const BULK: Scene = Scene {
    name: "a bulk writer",
    speed: 5_000_000,
    sync: 2 * MS,
    distance: 100,
    hang: 0,
    straggler: None,
    crowded: (0, SECOND),
    length: 15 * SECOND,
    callers: &[GREEDY],
    least_rate: 4_000_000,
    slowest: 500 * MS,
    memory: 64_000_000,
};

const SMALL: Callers = Callers { count: 3_000, bytes: 100, pauses: (0, 50 * MS), ..GREEDY };

const FLOOD: Scene =
    Scene { name: "a flood of small puts", speed: 1_000_000, callers: &[SMALL], least_rate: 800_000, ..BULK };

const SCENES: [Scene; 22] = [
    Scene { slowest: 200 * MS, ..BULK },
    Scene {
        name: "large writes and slow syncs",
        speed: 50_000_000,
        sync: 80 * MS,
        least_rate: 8_000_000,
        ..BULK
    },
    Scene {
        name: "retries with little time left",
        callers: &[Callers { count: 40, ..GREEDY }, Callers { timeout: 100 * MS, ..GREEDY }],
        ..BULK
    },
    FLOOD,
    Scene {
        name: "retries after a pause",
        speed: 4_000_000,
        hang: 10 * SECOND,
        length: 31 * SECOND,
        callers: &[Callers {
            count: 160,
            bytes: 100_000,
            pauses: (10 * SECOND, 200 * MS),
            clients: 160,
            ..GREEDY
        }],
        least_rate: 1_440_000,
        ..BULK
    },
    Scene {
        name: "a flood from many connections",
        callers: &[Callers { connections: 3_000, ..SMALL }],
        ..FLOOD
    },
    Scene {
        name: "a rival with many connections",
        callers: &[GREEDY, Callers { role: Role::Rival, connections: 80, ..GREEDY }],
        least_rate: 2_000_000,
        ..BULK
    },
    Scene {
        name: "large writes whose turn comes after their refusal",
        callers: &[
            Callers { count: 150, connections: 150, ..GREEDY },
            Callers { role: Role::Rival, ..GREEDY },
        ],
        least_rate: 1_500_000,
        ..BULK
    },
    Scene {
        name: "keys without a quorum",
        speed: 2_000_000,
        callers: &[
            Callers { role: Role::Hanging, count: 900, ..SMALL },
            Callers { count: 20, pauses: (50 * MS, 50 * MS), ..SMALL },
        ],
        least_rate: 320_000,
        ..BULK
    },
    Scene {
        name: "writes that fail at once",
        callers: &[
            GREEDY,
            Callers { role: Role::Failing, count: 10, bytes: 10_000, pauses: (0, MS), ..GREEDY },
        ],
        ..BULK
    },
    Scene {
        name: "nodes 100 ms apart",
        speed: 8_000_000,
        distance: 50 * MS,
        callers: &[Callers { count: 60, bytes: 100_000, ..GREEDY }],
        least_rate: 6_400_000,
        ..BULK
    },
    Scene {
        name: "a burst on distant nodes that are idle",
        speed: 100_000_000,
        distance: 50 * MS,
        length: 11 * SECOND,
        callers: &[Callers { count: 1_500, ..SMALL }],
        // Without a limit, they would get 9.9 MB a second written.
        least_rate: 9_500_000,
        ..BULK
    },
    Scene {
        name: "a slow owner that is needed at last",
        speed: 20_000_000,
        straggler: Some((5_000_000, 8 * SECOND)),
        length: 28 * SECOND,
        least_rate: 3_000_000,
        ..BULK
    },
    Scene {
        name: "keys without a quorum, of 200 clients",
        speed: 2_000_000,
        callers: &[Callers { role: Role::Hanging, count: 200, clients: 200, ..SMALL }],
        least_rate: 0,
        ..BULK
    },
    Scene {
        name: "requests that are abandoned",
        callers: &[GREEDY, Callers { role: Role::Rival, patience: Some(50 * MS), ..GREEDY }],
        least_rate: 2_000_000,
        ..BULK
    },
    Scene {
        name: "reads whose values become large",
        speed: 50_000_000,
        distance: 15 * MS,
        length: 11 * SECOND,
        callers: &[Callers { work: Work::Get, count: 1_500, bytes: 250_000, timeout: 10 * SECOND, ..GREEDY }],
        least_rate: 25_000_000,
        ..BULK
    },
    Scene {
        name: "locks whose values become large",
        speed: 50_000_000,
        length: 11 * SECOND,
        callers: &[
            Callers { role: Role::Rival, work: Work::Replace, count: 100, bytes: 1_000_000, ..GREEDY },
            Callers { bytes: 100_000, ..MODEST },
        ],
        least_rate: 0,
        ..BULK
    },
    Scene {
        name: "transactions of 200 clients for one key",
        length: 11 * SECOND,
        callers: &[
            Callers { work: Work::ContendedTransaction, count: 600, clients: 200, ..SMALL },
            Callers { work: Work::Transaction, count: 8, clients: 1, ..MODEST },
        ],
        least_rate: 50_000,
        slowest: 100 * MS,
        ..BULK
    },
    Scene {
        name: "more large writes than fit into memory",
        callers: &[
            Callers { count: 3_000, connections: 1_000, ..GREEDY },
            Callers { bytes: 100_000, ..MODEST },
        ],
        least_rate: 3_000_000,
        // A sixth of each node's memory.
        memory: 340_000_000,
        ..BULK
    },
    Scene {
        name: "transactions that wait for memory",
        speed: 100_000_000,
        crowded: (3 * SECOND, 4 * SECOND),
        length: 24 * SECOND,
        callers: &[
            Callers { work: Work::Transaction, count: 4, timeout: 20 * SECOND, ..GREEDY },
            Callers { work: Work::Transaction, bytes: 250_000, timeout: 20 * SECOND, ..MODEST },
        ],
        least_rate: 4_000_000,
        slowest: 3_300 * MS,
        ..BULK
    },
    Scene {
        name: "transactions whose values become large",
        speed: 50_000_000,
        distance: 15 * MS,
        length: 11 * SECOND,
        callers: &[Callers { work: Work::GetInTransaction, count: 1_500, timeout: 10 * SECOND, ..GREEDY }],
        least_rate: 25_000_000,
        // Each of the three nodes reads 256 values at once.
        memory: 192_000_000,
        ..BULK
    },
    Scene {
        name: "minutes of overload",
        speed: 2_000_000,
        length: 240 * SECOND,
        least_rate: 1_400_000,
        callers: &[Callers { bytes: 20_000, count: 400, ..GREEDY }],
        ..BULK
    },
];

/// The client or node that waits for a request.
enum Caller {
    /// The caller with this number, since that time, and whether it has gone.
    Own(Client, usize, Micros, Rc<Cell<bool>>),
    Node(usize, RequestId),
}

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        matches!(self, Caller::Own(.., is_gone) if is_gone.get())
    }

    fn client(&self) -> Option<Client> {
        if let Caller::Own(client, ..) = self { Some(*client) } else { None }
    }
}

enum Event {
    Call(usize),
    Abandon(usize, Rc<Cell<bool>>),
    /// A request of this caller has waited for memory for half of its timeout.
    Refuse(usize, accounts::Ticket, usize),
    /// The keys that are read or replaced get their values.
    Fill,
    Input(usize, Input<Caller>),
    Executor(usize, Box<executor::Input>),
}

struct Node {
    coordinator: Coordinator<Caller>,
    executor: Executor<Disk>,
    memory: Memory<(usize, Input<Caller>)>,
    limits: MemoryLimits,
    disk: Disk,
    speed: u64,
    is_syncing: bool,
    /// The last sync that the executor has asked for, if that has not begun.
    next_sync: Option<SyncId>,
    /// When it will have sent the values that it has read.
    sends_until: Micros,
}

/// What has happened in the [judged](JUDGED) part of a scene.
#[derive(Debug, Default)]
struct Tally {
    greedy_bytes: u64,
    greedy_begun: u64,
    greedy_unknown: u64,
    modest_served: u64,
    modest_failed: u64,
    modest_slowest: Micros,
    /// See [`Scene::memory`]. This covers the whole scene.
    memory: u64,
}

struct World {
    scene: Scene,
    layout: Arc<Layout>,
    nodes: Vec<Node>,
    callers: Vec<(Callers, Client, Bytes)>,
    rng: Rng,
    /// The ring's time when the scene begins.
    start_ms: u64,
    now: Micros,
    events: BTreeMap<(Micros, u64), Event>,
    next_event: u64,
    /// The bytes of the values in the requests that have not ended.
    requested: u64,
    tally: Tally,
}

fn key_of(caller: usize) -> Bytes {
    caller.to_be_bytes().to_vec().into()
}

fn id_of(node: usize) -> NodeId {
    NodeId(node as u128 + 1)
}

/// The executor of a node that founds the ring, with the limits of a server.
fn open_executor(me: NodeId, layout: &Arc<Layout>, disk: Disk, secret: u64) -> Executor<Disk> {
    let config = Config {
        me,
        generation: 1,
        resend_interval: Duration::from_millis(50),
        max_tail_bytes: 8 << 20,
        max_in_flight_bytes: 8 << 20,
        max_buffer_bytes: 16 << 20,
        page_bytes: 1 << 20,
        max_receipt_age: Duration::from_secs(60),
        max_receipt_bytes: 8 << 20,
    };
    let placement = Arc::new(Placement::new(layout.clone()));
    let mut stored = Stored::default();
    for change in founding(me, &placement) {
        stored.apply(&change);
    }
    let recovered = Recovered { placement, stored, promises: Vec::new(), damage: None };
    Executor::open(config, disk, recovered, secret).expect("memory doesn't fail")
}

impl World {
    fn new(scene: Scene, seed: u64) -> Self {
        let layout = Arc::new(ring_of(NODES as u128, 3, 64));
        let mut rng = Rng::new(seed);
        let start_ms = rng.range(1_000_000, 2_000_000);
        let node = |at| {
            let disk = Disk::new();
            let slower = scene.straggler.filter(|_| at == NODES - 1).map(|(speed, _)| speed);
            Node {
                coordinator: Coordinator::new(id_of(at), layout.clone(), seed),
                executor: open_executor(id_of(at), &layout, disk.clone(), rng.next()),
                memory: Memory::new(),
                limits: MemoryLimits::default(),
                disk,
                speed: slower.unwrap_or(scene.speed) * rng.range(95, 111) / 100,
                is_syncing: false,
                next_sync: None,
                sends_until: 0,
            }
        };
        let nodes = (0..NODES).map(node).collect();
        let mut callers = Vec::new();
        for (all, kind) in scene.callers.iter().chain([&MODEST]).zip(0..) {
            let value = Bytes::from(vec![0; all.bytes]);
            let client = |at| Client {
                id: kind << 32 | (at % all.clients),
                connection: (at % all.connections) as u16,
            };
            callers.extend((0..all.count).map(|at| (*all, client(at), value.clone())));
        }
        let (now, events, next_event, requested, tally) = Default::default();
        World { scene, layout, nodes, callers, rng, start_ms, now, events, next_event, requested, tally }
    }

    fn run(mut self) -> Tally {
        for caller in 0..self.callers.len() {
            let delay = self.rng.below(self.callers[caller].0.pauses.0.max(10 * MS));
            self.after(delay, Event::Call(caller));
        }
        (0..NODES).for_each(|node| self.after(0, Event::Input(node, Input::Tick)));
        self.after(self.scene.length - JUDGED, Event::Fill);
        while let Some(((now, _), event)) =
            self.events.pop_first().filter(|((at, _), _)| *at < self.scene.length)
        {
            self.now = now;
            match event {
                Event::Call(caller) => self.call(caller),
                Event::Abandon(caller, is_gone) => {
                    is_gone.set(true);
                    self.call(caller);
                }
                Event::Refuse(node, ticket, caller) => {
                    if self.nodes[node].memory.accounts.cancel(ticket) {
                        self.answered(caller, Micros::MAX, Err(&Failure::Overloaded));
                        self.begin_served(node);
                    }
                }
                Event::Fill => self.fill(),
                Event::Input(node, input) => self.step(node, input),
                Event::Executor(node, input) => self.execute(node, vec![*input]),
            }
        }
        self.nodes.iter().for_each(|node| assert_eq!(node.coordinator.check(), Ok(())));
        self.tally
    }

    fn after(&mut self, delay: Micros, event: Event) {
        self.next_event += 1;
        self.events.insert((self.now + delay, self.next_event), event);
    }

    fn send(&mut self, from: usize, to: usize, event: Event) {
        self.after(if from == to { 0 } else { self.scene.distance }, event);
    }

    fn submit(request: Request, waiter: Caller, deadline: Moment) -> Input<Caller> {
        let (is_routed, limit) = (waiter.client().is_none(), Limit::Deadline(deadline));
        Input::Requests(vec![Submitted { request: request.into(), waiter, is_routed, sequence: None, limit }])
    }

    /// Sends a request to any node.
    fn call(&mut self, caller: usize) {
        let (callers @ Callers { work, timeout, patience, .. }, client, value) = self.callers[caller].clone();
        let put = |value| Edit::Put { value, content_type: String::new(), ttl: None };
        let change = Change { condition: None, edit: put(value) };
        let key = key_of(if work == Work::ContendedTransaction { 0 } else { caller });
        let operation = match work {
            Work::Put => Operation::Change(change),
            Work::Replace => {
                Operation::Change(Change { condition: Some(Condition::Present), edit: put(Bytes::new()) })
            }
            Work::Get => Operation::Get,
            Work::GetInTransaction => {
                Operation::Transact(Arc::new(Transaction::of(vec![(key.clone(), Item::Get)])))
            }
            Work::Transaction | Work::ContendedTransaction => {
                Operation::Transact(Arc::new(Transaction::of(vec![(key.clone(), Item::Change(change))])))
            }
        };
        let is_gone = Rc::new(Cell::new(false));
        if let Some(patience) = patience {
            self.after(patience, Event::Abandon(caller, is_gone.clone()));
        }
        let (request, waiter) = (
            Request::new(key, operation, Consistency::Quorum),
            Caller::Own(client, caller, self.now, is_gone),
        );
        let node = self.rng.below(NODES as u64) as usize;
        let input = World::submit(request, waiter, Moment::from_micros(self.now + timeout));
        let ticket = self.nodes[node].memory.wait(client, callers.sent_bytes(), (caller, input));
        self.after(timeout / 2, Event::Refuse(node, ticket, caller));
        self.begin_served(node);
    }

    /// Gives a coordinator the requests that have got their memory.
    fn begin_served(&mut self, node: usize) {
        for (caller, input) in self.nodes[node].memory.accounts.take_served() {
            self.requested += self.callers[caller].0.sent_bytes();
            self.tally.memory = self.tally.memory.max(self.requested);
            self.step(node, input);
        }
    }

    fn fill(&mut self) {
        for (caller, (.., value)) in self.callers.iter().enumerate().filter(|(_, it)| it.0.finds_value()) {
            let key = key_of(caller);
            let record = Record::value(Version { hlc: 1, node: 1 }, value.clone());
            for (at, node) in self.nodes.iter().enumerate() {
                let slot = self.layout.slot(id_of(at), self.layout.segment(&key)).expect("all nodes own it");
                let entry = Entry {
                    slot,
                    token: Token::of(&key),
                    key: key.clone(),
                    record: record.clone(),
                    sender: Sender::Owner,
                };
                node.disk.engine().merge(&[entry]).expect("memory doesn't fail");
            }
        }
    }

    fn now_ms(&self) -> u64 {
        self.start_ms + self.now / MS
    }

    /// Whether a node's disk has hung for this long, and will do so for good.
    fn has_hung(&self, node: usize, time: Micros) -> bool {
        node == 0 && self.scene.straggler.is_some_and(|(_, needed)| self.now >= needed + time)
    }

    fn step(&mut self, node: usize, input: Input<Caller>) {
        if matches!(input, Input::Tick) {
            self.after(TICK, Event::Input(node, Input::Tick));
            self.after(0, Event::Executor(node, executor::Input::Tick.into()));
            let (crowded, period) = self.scene.crowded;
            let Node { coordinator, executor, memory, limits, .. } = &mut self.nodes[node];
            *limits = memory.count(coordinator.bytes() + executor.held_bytes(), self.now % period < crowded);
            coordinator.limit_memory(*limits);
        }
        let now_ms = self.now_ms();
        let moment = Moment::from_micros(self.now);
        let now = Now {
            layout: &self.layout,
            moment,
            wall_ms: now_ms,
            node_ms: now_ms,
            time: Time::new(now_ms, now_ms),
            knows_time: true,
            must_save: &|_| false,
            liveness: &|_| Liveness::Up,
            topology: None,
            received_at: &|_| None,
            newest_stamp: &|| at_ms(now_ms),
        };
        let out = std::mem::take(self.nodes[node].coordinator.step([input], &now));
        for Frame { to, questions, forwards } in out.frames {
            let to = to.0 as usize - 1;
            // No scene scans, so all questions are pings.
            for (ticket, _) in questions {
                let pong = Input::Answers(id_of(to), vec![(ticket, Answer::Pong)]);
                self.after(2 * self.scene.distance, Event::Input(node, pong));
            }
            for it in forwards {
                let input = World::submit(it.arrived(), Caller::Node(node, it.id), moment + it.left);
                self.send(node, to, Event::Input(to, input));
            }
        }
        let mut inputs =
            Vec::from_iter(out.answers.into_iter().map(|(id, it)| executor::Input::Answered(id, it)));
        inputs.extend(out.calls.into_iter().filter_map(|(id, call)| self.unless_in_trouble(node, id, call)));
        if !inputs.is_empty() {
            self.execute(node, inputs);
        }
        out.ended.into_iter().for_each(|ended| self.ended(node, ended));
        self.begin_served(node);
    }

    /// The input for the executor. A ring of three has one set, so the trouble of other sets is only played.
    fn unless_in_trouble(&mut self, node: usize, id: RequestId, call: Call) -> Option<executor::Input> {
        // Other keys are those of decisions.
        let caller = call.request.key[..].try_into().ok().map(usize::from_be_bytes);
        let (failure, delay) = match caller.map(|caller| self.callers[caller].0.role) {
            Some(Role::Hanging) => {
                (Failure::TimedOut, (call.deadline.as_micros() as Micros).saturating_sub(self.now))
            }
            Some(Role::Failing) => (Failure::NoSpace(vec![id_of(node)]), 0),
            _ => return Some(executor::Input::Call(id, call)),
        };
        self.after(delay, Event::Input(node, Input::Results(id_of(node), vec![(id, Err(failure))])));
        None
    }

    fn execute(&mut self, node: usize, inputs: Vec<executor::Input>) {
        if matches!(inputs[0], executor::Input::Synced(_)) {
            self.nodes[node].is_syncing = false;
        }
        let stalled = self.has_hung(0, STALL).then_some(id_of(0));
        let now = executor::Now {
            sets: sets::Now {
                round_trip: Duration::ZERO,
                moment: Moment::from_micros(self.now),
                time: Time::new(self.now_ms(), self.now_ms()),
                knows_time: true,
                health: &|id| if stalled == Some(id) { Health::Stalled } else { Health::Healthy },
                free_space: &|_| FreeSpace::Plenty,
            },
            liveness: &|_| Liveness::Up,
            memory: self.nodes[node].limits,
            pauses_writes: false,
        };
        let out = self.nodes[node].executor.step(inputs, &now).expect("memory doesn't fail");
        for (to, message) in out.messages {
            let to = to.0 as usize - 1;
            self.send(node, to, Event::Executor(to, executor::Input::Message(id_of(node), message).into()));
        }
        for (id, request, deadline) in out.asks {
            self.after(0, Event::Input(node, Input::Ask(id, Box::new(request), deadline)));
        }
        for (id, result) in out.results {
            let delay = result.as_ref().map_or(0, |reply| self.time_to_send(node, reply));
            self.after(delay, Event::Input(node, Input::Results(id_of(node), vec![(id, result)])));
        }
        self.nodes[node].next_sync = out.sync.or(self.nodes[node].next_sync);
        self.sync(node);
    }

    /// Begins the next sync, if one is due and the disk is free.
    fn sync(&mut self, node: usize) {
        if self.nodes[node].is_syncing || self.has_hung(node, 0) {
            return;
        }
        let Node { disk, speed, is_syncing, next_sync, .. } = &mut self.nodes[node];
        let Some(sync) = next_sync.take() else { return };
        *is_syncing = true;
        let hangs = if self.now >= SECOND { (SECOND + self.scene.hang).saturating_sub(self.now) } else { 0 };
        let delay = hangs + self.scene.sync + disk.take_unsynced() * SECOND / *speed;
        self.after(delay, Event::Executor(node, executor::Input::Synced(sync).into()));
    }

    /// How long a node takes to send the value of a reply, after those that it has read before.
    fn time_to_send(&mut self, node: usize, reply: &Reply) -> Micros {
        let of_record = reply.record.as_ref().and_then(|record| record.value.as_ref()).map_or(0, Bytes::len);
        let bytes = reply.value.len().max(of_record) as u64;
        if bytes == 0 {
            return 0;
        }
        let Node { sends_until, speed, .. } = &mut self.nodes[node];
        *sends_until = self.now.max(*sends_until) + bytes * SECOND / *speed;
        let delay = *sends_until - self.now;
        self.tally.memory = self.tally.memory.max(self.requested + delay * *speed / SECOND);
        delay
    }

    fn ended(&mut self, node: usize, Ended { waiter, result, .. }: Ended<Caller>) {
        let (caller, since) = match waiter {
            Caller::Own(_, caller, since, _) => (caller, since),
            Caller::Node(from, id) => {
                return self.send(
                    node,
                    from,
                    Event::Input(from, Input::Results(id_of(node), vec![(id, result)])),
                );
            }
        };
        let (callers, client, _) = self.callers[caller];
        self.requested -= callers.sent_bytes();
        self.nodes[node].memory.release(client, callers.sent_bytes());
        self.answered(caller, self.now - since, result.as_ref().map(drop));
    }

    fn answered(&mut self, caller: usize, took: Micros, result: Result<(), &Failure>) {
        let Callers { role, bytes, pauses, patience, .. } = self.callers[caller].0;
        if patience.is_none() {
            let is_answered = matches!(result, Ok(()) | Err(Failure::NotFound));
            self.after(if is_answered { pauses.0 } else { pauses.1 }, Event::Call(caller));
        }
        let (tally, is_unknown) = (&mut self.tally, result.is_err_and(Failure::is_unknown));
        match role {
            _ if self.now + JUDGED < self.scene.length => {}
            Role::Greedy => {
                tally.greedy_bytes += u64::from(result.is_ok()) * (RECORD_BYTES + bytes as u64);
                tally.greedy_begun += u64::from(result.is_ok() || is_unknown);
                tally.greedy_unknown += u64::from(is_unknown);
            }
            Role::Modest => {
                *(if result.is_ok() { &mut tally.modest_served } else { &mut tally.modest_failed }) += 1;
                tally.modest_slowest = tally.modest_slowest.max(took);
            }
            Role::Rival | Role::Hanging | Role::Failing => {}
        }
    }
}

impl Callers {
    fn finds_value(&self) -> bool {
        matches!(self.work, Work::Get | Work::GetInTransaction | Work::Replace)
    }

    fn sent_bytes(&self) -> u64 {
        if self.finds_value() { 0 } else { self.bytes as u64 }
    }
}

impl Scene {
    /// Runs the scene, and returns the rule that it has broken.
    fn run(self, seed: u64) -> Result<(), String> {
        let tally = World::new(self, seed).run();
        eprintln!("{}, seed {seed}: {tally:?}", self.name);
        let broken = match () {
            () if tally.greedy_bytes * SECOND / JUDGED < self.least_rate => "too little work was done",
            () if tally.greedy_unknown * 100 > tally.greedy_begun => "too many outcomes are unknown",
            () if tally.modest_failed > 0 || tally.modest_served == 0 => "a modest client has failed",
            () if tally.modest_slowest > self.slowest => "a modest client has waited for too long",
            () if tally.memory > self.memory => "values have taken too much memory",
            () => return Ok(()),
        };
        Err(format!("{}, seed {seed}: {broken}: {tally:?}", self.name))
    }
}

/// `THRIFTY_SIM_SCENE` may have a part of the names of some.
#[test]
#[ignore = "long"]
fn work_gets_done_and_modest_clients_are_served() {
    let first = setting("THRIFTY_SIM_FIRST_SEED", 0);
    let seeds = first..first + setting("THRIFTY_SIM_OVERLOAD_SEEDS", 2);
    let part = std::env::var("THRIFTY_SIM_SCENE").unwrap_or_default();
    let scenes = SCENES.iter().filter(|scene| scene.name.contains(&part));
    let broken =
        Vec::from_iter(seeds.flat_map(|seed| scenes.clone().filter_map(move |it| it.run(seed).err())));
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
#[ignore = "long"]
fn each_rule_of_the_queue_is_needed_by_a_scene() {
    // A scene that fails without a planted bug would find every one.
    let scenes = Vec::from_iter(SCENES.into_iter().filter(|scene| scene.run(0).is_ok()));
    let missed =
        Vec::from_iter(Mutant::OVERLOAD.into_iter().filter(|it| crate::is_chosen(*it)).filter(|mutant| {
            plant(Some(*mutant));
            let broken = scenes.iter().find_map(|scene| scene.run(0).err());
            plant(None);
            eprintln!("{mutant:?}: {broken:?}");
            broken.is_none()
        }));
    assert_eq!(missed, []);
}
