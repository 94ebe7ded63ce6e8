//! One coordinator, and a real executor on each node. A test decides which messages arrive, and plays the other
//! coordinators.

use super::context::{MAX_WAITS, MOST_REQUESTS};
use super::router::{MOST_EXTRA, RESERVED};
use super::*;
use crate::executor::{self, Executor};
use crate::log::Health;
use crate::mutants::{Mutant, plant};
use crate::record::clock::{Clock, at_ms};
use crate::record::ttl::Ttl;
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::replica::Replica;
use crate::replica::engine::memory::MemoryEngine;
use crate::replica::store::ReplicaStore;
use crate::request::change::{Change, Condition, Edit, Unmet};
use crate::request::judge::{Judging, MOST_SENT, Ran};
use crate::request::question::{Direction, Question, Stretch};
use crate::request::quorum::Consistency;
use crate::ring::node::Liveness;
use crate::ring::token::{Epoch, Segment, Token};
use crate::sets::{self, Config, FreeSpace, Message, Placement, Recovered, Store, SyncId, founding};
use crate::testing::{renewed, ring_of};
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::mem::take;
use std::rc::Rc;

/// The owners of all keys in their order, and a member that owns nothing. The first one leads.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const OUTSIDER: usize = 3;
const NODES: usize = 4;

/// The ring's time when a test begins.
const START_MS: u64 = 1_000_000;
const TIMEOUT_MS: u64 = 2_000;
const TICK_MS: u64 = TICK.as_millis() as u64;

/// A node is stalled while a sync has taken longer than this.
const STALL_MS: u64 = 250;

/// A client loses its permission while it waits to put this value. It may not use the key of this name either.
const REVOKED: &str = "revoked";

/// The number of a request, whether all clients have gone away, its client if it passes the queue, and the calls of its
/// connection if they keep it alive.
struct Caller(usize, Rc<Cell<bool>>, Option<Client>, Option<Rc<Cell<usize>>>);

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        self.1.get()
    }

    fn client(&self) -> Option<Client> {
        self.2
    }

    fn calls_begun(&self) -> Option<usize> {
        self.3.as_deref().map(Cell::get)
    }

    fn check(&self, request: &Request) -> Result<(), Failure> {
        let is_revoked = match &request.operation {
            Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) => value == REVOKED,
            _ => false,
        };
        if is_revoked || request.keys().any(|(key, ..)| key == REVOKED) { Err(Failure::Late) } else { Ok(()) }
    }
}

/// What each node has, also the ones without a coordinator.
struct Host {
    replica: Arc<Replica<MemoryEngine>>,
    executor: Executor<ReplicaStore<MemoryEngine>>,
    /// The inputs for the next step of the executor.
    inputs: Vec<executor::Input>,
    /// The last sync that it has asked for, and since when it waits for one.
    sync: Option<(SyncId, u64)>,
}

impl Host {
    /// A founder of the ring, with the limits of a server.
    fn new(me: NodeId, layout: &Arc<Layout>) -> Self {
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
        let replica =
            Arc::new(Replica::new(me, MemoryEngine::new(), layout.clone(), Clock::resume(0)).unwrap());
        let placement = Arc::new(Placement::new(layout.clone()));
        let mut store = ReplicaStore::open(replica.clone()).unwrap();
        store.write(founding(me, &placement)).unwrap();
        let recovered =
            Recovered { placement, stored: store.stored().clone(), promises: Vec::new(), damage: None };
        let executor = Executor::open(config, store, recovered, me.low()).unwrap();
        Host { replica, executor, inputs: Vec::new(), sync: None }
    }
}

struct Rig {
    coordinator: Coordinator<Caller>,
    me: usize,
    nodes: Vec<NodeId>,
    hosts: Vec<Host>,
    layout: Arc<Layout>,
    ms: u64,
    knows_time: bool,
    saved_ms: u64,
    /// Gossip calls these nodes down.
    down: Vec<usize>,
    /// These nodes get no ticks, and all that is sent to them stays on its way.
    slow: Vec<usize>,
    /// The syncs of these nodes don't end.
    hanging_disks: Vec<usize>,
    full_disks: Vec<usize>,
    /// Whether the executors of the other nodes get the forwarded requests. Otherwise the test replies to these.
    serves_forwards: bool,
    are_gone: Rc<Cell<bool>>,
    /// The messages of the sets on their way, each with its sender and its receiver.
    messages: Vec<(usize, usize, Message)>,
    questions: Vec<(usize, Ticket, Question)>,
    forwards: Vec<(usize, RequestId, Request)>,
    needs: Vec<Need>,
    judgings: Vec<Judging>,
    drafts: Vec<(WorkflowId, Box<Draft>)>,
    fetch: Option<(NodeId, Epoch)>,
    /// For each call that this node's executor has got so far, the number of its request or its transaction.
    begun: Vec<usize>,
    /// The calls that this node's executor has not ended.
    running: Vec<(RequestId, Arc<Request>)>,
    /// The results of the test's [own calls](Rig::call_all).
    called: Vec<Result<Reply, Failure>>,
    results: Vec<Option<Result<Reply, Failure>>>,
    waits: Vec<Option<Box<Waits>>>,
}

impl Rig {
    fn at(me: usize) -> Self {
        let layout = Arc::new(ring_of(NODES as u128, 3, 1));
        let mut nodes = Placement::new(layout.clone()).home(Segment(0)).set.nodes().to_vec();
        nodes.extend(layout.ids().find(|id| !nodes.contains(id)));
        let mut rig = Rig {
            coordinator: Coordinator::new(nodes[me], layout.clone(), 0),
            me,
            hosts: nodes.iter().map(|id| Host::new(*id, &layout)).collect(),
            nodes,
            layout,
            ms: 0,
            knows_time: true,
            saved_ms: u64::MAX,
            down: Vec::new(),
            slow: Vec::new(),
            hanging_disks: Vec::new(),
            full_disks: Vec::new(),
            serves_forwards: false,
            are_gone: Rc::default(),
            messages: Vec::new(),
            questions: Vec::new(),
            forwards: Vec::new(),
            needs: Vec::new(),
            judgings: Vec::new(),
            drafts: Vec::new(),
            fetch: None,
            begun: Vec::new(),
            running: Vec::new(),
            called: Vec::new(),
            results: Vec::new(),
            waits: Vec::new(),
        };
        rig.call(A, change(None, Edit::Nothing)).unwrap();
        assert_eq!(rig.ms, 0, "the first takeover needs no timeout");
        rig
    }

    fn index(&self, id: NodeId) -> usize {
        self.nodes.iter().position(|node| *node == id).unwrap()
    }

    fn liveness(&self, id: NodeId) -> Liveness {
        if self.down.contains(&self.index(id)) { Liveness::Down } else { Liveness::Up }
    }

    /// One step of the coordinator. What it has for an executor waits for the next [round trip](Rig::deliver).
    fn step(&mut self, input: Input<Caller>) {
        let now_ms = START_MS + self.ms;
        let down = Vec::from_iter(self.down.iter().map(|node| self.nodes[*node]));
        let now = Now {
            layout: &self.layout,
            moment: Duration::from_millis(self.ms),
            wall_ms: now_ms,
            node_ms: now_ms,
            time: Time::new(now_ms, now_ms),
            knows_time: self.knows_time,
            must_save: &|at_ms| at_ms > self.saved_ms,
            liveness: &|id| if down.contains(&id) { Liveness::Down } else { Liveness::Up },
            topology: None,
            received_at: &|_| None,
            newest_stamp: &|| self.hosts[self.me].replica.clock().last(),
        };
        let out = take(self.coordinator.step([input], &now));
        assert_eq!(self.coordinator.check(), Ok(()));
        for frame in out.frames {
            self.send(frame);
        }
        for (id, call) in out.calls {
            self.begun.extend(call.request.trace.map(|trace| trace.get() as usize - 1));
            self.running.push((id, call.request.clone()));
            self.hosts[self.me].inputs.push(executor::Input::Call(id, call));
        }
        for (AskId(number), result) in out.answers {
            let answered = executor::Input::Answered(AskId(number / NODES as u64), result);
            self.hosts[number as usize % NODES].inputs.push(answered);
        }
        for Ended { waiter, result, waits, .. } in out.ended {
            self.waits[waiter.0] = waits;
            let result = result.map(|reply| *reply);
            assert_eq!(self.results[waiter.0].replace(result), None, "a request ends once");
        }
        self.needs.extend(out.needs);
        self.drafts.extend(out.drafts);
        self.fetch = out.fetch.or(self.fetch);
    }

    fn send(&mut self, Frame { to, questions, forwards }: Frame) {
        let to = self.index(to);
        self.questions.extend(questions.into_iter().map(|(ticket, question)| (to, ticket, question)));
        for forwarded in forwards {
            if self.serves_forwards {
                self.give(to, forwarded.id, forwarded.arrived(), forwarded.left);
            } else {
                self.forwards.push((to, forwarded.id, forwarded.arrived()));
            }
        }
    }

    /// Queues a call for an executor, as its coordinator would for a request of another node.
    fn give(&mut self, node: usize, id: RequestId, request: Request, timeout: Duration) {
        let call = Call {
            window: request.window,
            allowance: request.allowance,
            request: request.into(),
            is_routed: true,
            deadline: Duration::from_millis(self.ms) + timeout,
            workflow_bytes: 0,
        };
        self.hosts[node].inputs.push(executor::Input::Call(id, call));
    }

    /// The health of each node, as this one sees it.
    fn healths(&self, viewer: usize) -> Vec<Health> {
        let health = |node: usize| {
            let is_silent = viewer == self.me && self.coordinator.silent().any(|id| id == self.nodes[node]);
            if node != viewer && (is_silent || self.down.contains(&node)) {
                Health::Unreachable
            } else if self.hosts[node].sync.is_some_and(|(_, since)| self.ms > since + STALL_MS) {
                Health::Stalled
            } else {
                Health::Healthy
            }
        };
        (0..NODES).map(health).collect()
    }

    fn step_executor(&mut self, node: usize) -> executor::Outputs {
        let now_ms = START_MS + self.ms;
        let healths = self.healths(node);
        let livenesses = Vec::from_iter(self.nodes.iter().map(|id| self.liveness(*id)));
        let index = |id| self.nodes.iter().position(|node| *node == id).unwrap();
        let free_space =
            |id| if self.full_disks.contains(&index(id)) { FreeSpace::Reserve } else { FreeSpace::Plenty };
        let mut memory = self.coordinator.context.memory;
        if node == self.me {
            memory.total = memory.total.saturating_sub(self.coordinator.bytes());
        }
        let now = executor::Now {
            sets: sets::Now {
                round_trip: Duration::ZERO,
                moment: Duration::from_millis(self.ms),
                time: Time::new(now_ms, now_ms),
                knows_time: self.knows_time,
                health: &|id| healths[index(id)],
                free_space: &free_space,
            },
            liveness: &|id| livenesses[index(id)],
            memory,
            pauses_writes: false,
        };
        let Host { executor, inputs, .. } = &mut self.hosts[node];
        executor.step(take(inputs), &now).unwrap()
    }

    /// Gives an executor its inputs, and ends its syncs. Returns whether it had any.
    fn work(&mut self, node: usize) -> bool {
        let mut inputs = Vec::new();
        let mut has_worked = false;
        while !self.slow.contains(&node) {
            let host = &mut self.hosts[node];
            let synced = host.sync.take_if(|_| !self.hanging_disks.contains(&node));
            host.inputs.extend(synced.map(|(sync, _)| executor::Input::Synced(sync)));
            if host.inputs.is_empty() {
                break;
            }
            has_worked = true;
            let out = self.step_executor(node);
            inputs.extend(self.carry_out(node, out));
        }
        for input in inputs {
            self.step(input);
        }
        has_worked
    }

    /// Returns what an executor has for the coordinator, which also makes the requests that other executors need.
    fn carry_out(&mut self, node: usize, out: executor::Outputs) -> Vec<Input<Caller>> {
        let host = &mut self.hosts[node];
        if let Some(sync) = out.sync {
            host.sync = Some((sync, host.sync.map_or(self.ms, |(_, since)| since)));
        }
        for (to, message) in out.messages {
            self.messages.push((node, self.index(to), message));
        }
        self.judgings.extend(out.judgings);
        let (called, results): (Vec<_>, Vec<_>) =
            out.results.into_iter().partition(|(id, _)| *id == RequestId::default());
        self.called.extend(called.into_iter().map(|(_, result)| result.map(|reply| *reply)));
        if node == self.me {
            let ended = BTreeSet::from_iter(results.iter().map(|(id, _)| *id));
            self.running.retain(|(id, _)| !ended.contains(id));
        }
        let mut inputs = Vec::from_iter(out.causes.filter(|_| node == self.me).map(Input::Causes));
        if node == self.me && !out.awaited.is_empty() {
            inputs.push(Input::Awaited(out.awaited));
        }
        if !results.is_empty() {
            inputs.push(Input::Results(self.nodes[node], results));
        }
        for (AskId(number), request, deadline) in out.asks {
            inputs.push(Input::Ask(AskId(number * NODES as u64 + node as u64), Box::new(request), deadline));
        }
        inputs
    }

    /// Lets each executor work that has inputs. Returns whether there was one.
    fn work_everywhere(&mut self) -> bool {
        (0..NODES).filter(|node| self.work(*node)).count() > 0
    }

    fn carry_messages(&mut self) -> bool {
        for (from, to, message) in self.messages.extract_if(.., |(_, to, _)| !self.slow.contains(to)) {
            self.hosts[to].inputs.push(executor::Input::Message(self.nodes[from], message));
        }
        self.work_everywhere()
    }

    fn answer_questions(&mut self) -> bool {
        let due = Vec::from_iter(self.questions.extract_if(.., |(to, ..)| !self.slow.contains(to)));
        for (node, ticket, question) in &due {
            let answer = self.hosts[*node].replica.answer(question).unwrap();
            self.step(Input::Answers(self.nodes[*node], vec![(*ticket, answer)]));
        }
        !due.is_empty()
    }

    /// One round trip: the executors take their calls, and their messages are delivered and answered. The calls that
    /// follow from its results wait for the next one. Returns whether anything has happened.
    fn deliver(&mut self) -> bool {
        let has_worked = self.work_everywhere();
        let is_call = |input: &mut executor::Input| matches!(input, executor::Input::Call(..));
        let later = Vec::from_iter(self.hosts[self.me].inputs.extract_if(.., is_call));
        let has_carried = self.carry_messages() | self.carry_messages();
        self.hosts[self.me].inputs.splice(..0, later);
        has_worked | has_carried | self.answer_questions()
    }

    fn settle(&mut self) {
        let mut trips = 0;
        while self.deliver() {
            trips += 1;
            assert!(trips < 10_000, "the nodes never stop sending");
        }
    }

    fn tick(&mut self) {
        for node in 0..NODES {
            if !self.slow.contains(&node) {
                self.hosts[node].inputs.push(executor::Input::Tick);
                self.work(node);
            }
        }
        if !self.slow.contains(&self.me) {
            self.step(Input::Tick);
        }
    }

    fn pass(&mut self, ms: u64) {
        self.settle();
        for _ in 0..ms / TICK_MS {
            self.ms += TICK_MS;
            self.tick();
            self.settle();
        }
    }

    /// Lets the nodes that were slow go on.
    fn recover(&mut self) {
        self.slow.clear();
        self.settle();
    }

    /// Submits a batch. Requests are numbered from 0 on.
    fn submit_as(&mut self, all: impl IntoIterator<Item = Request>, adjust: impl Fn(&mut Submitted<Caller>)) {
        let batch = all.into_iter().map(|request| {
            self.results.push(None);
            self.waits.push(None);
            let mut submitted = Submitted {
                request: Request { trace: TraceId::new(self.results.len() as u128), ..request }.into(),
                waiter: Caller(self.results.len() - 1, self.are_gone.clone(), None, None),
                is_routed: false,
                sequence: None,
                limit: until(self.ms + TIMEOUT_MS),
            };
            adjust(&mut submitted);
            submitted
        });
        let batch = batch.collect();
        self.step(Input::Requests(batch));
    }

    fn submit(&mut self, all: impl IntoIterator<Item = Request>) {
        self.submit_as(all, |_| {});
    }

    fn run(&mut self, request: Request) -> Result<Reply, Failure> {
        self.submit([request]);
        self.settle();
        self.results.last().cloned().flatten().unwrap()
    }

    /// Lets an executor carry out requests of which the coordinator knows nothing. They get no numbers.
    fn call_all(&mut self, node: usize, all: Vec<Request>) -> Vec<Result<Reply, Failure>> {
        let count = all.len();
        for request in all {
            self.give(node, RequestId::default(), request, Duration::from_millis(TIMEOUT_MS));
        }
        self.settle();
        while self.called.len() < count {
            self.pass(TICK_MS);
        }
        take(&mut self.called)
    }

    fn call(&mut self, node: usize, request: Request) -> Result<Reply, Failure> {
        self.call_all(node, vec![request]).remove(0)
    }

    /// Lets the second owner take over. The last messages of the first one are lost, and it has yet to hear of the new
    /// term. The executors serve what is forwarded from now on.
    fn depose(&mut self) {
        self.messages.clear();
        self.slow = vec![A];
        self.down = vec![A];
        self.call(B, Request { operation: change(None, Edit::Nothing).operation, ..get("other") }).unwrap();
        self.slow.clear();
        self.down.clear();
        self.serves_forwards = true;
    }

    /// Runs the programs of the batch that has waited for that the longest.
    fn judge(&mut self, run: impl FnMut(&Bytes, Option<&Record>) -> Option<Ran>) {
        let judging = self.judgings.remove(0);
        let judged = judging.judge(run);
        self.hosts[self.me].inputs.push(executor::Input::Judged(judging.key, judged));
    }

    /// The number of entries with requests that this node has committed as a leader.
    fn commits(&self) -> u64 {
        self.hosts[self.me].executor.sets().signals().counts.commits.iter().sum()
    }

    /// The records that an owner has applied.
    fn records(&self, node: usize) -> Vec<(Bytes, Record)> {
        self.hosts[node].replica.snapshot(self.layout.epoch, Segment(0), None, usize::MAX).unwrap().records
    }

    /// The nodes that have got a request and have not ended it.
    fn away(&self) -> Vec<usize> {
        self.forwards.iter().map(|(to, ..)| *to).collect()
    }

    /// This node ends the first request that it has got.
    fn reply(&mut self, from: usize, result: Result<Reply, Failure>) {
        let (_, id, _) = self.forwards.remove(self.away().iter().position(|to| *to == from).unwrap());
        self.step(Input::Results(self.nodes[from], vec![(id, result.map(Box::new))]));
    }

    fn provide(&mut self, need: Need) {
        assert_eq!(take(&mut self.needs), [need]);
        self.step(Input::Provided(need));
        self.settle();
    }

    fn install_next(&mut self) {
        self.layout = Arc::new(renewed(&self.layout));
        let placement = Arc::new(Placement::new(self.layout.clone()));
        for host in &mut self.hosts {
            host.replica.install(self.layout.clone());
            host.inputs.push(executor::Input::Install(placement.clone()));
        }
        self.tick();
    }

    #[track_caller]
    fn ok(&self, number: usize) -> Reply {
        self.results[number].clone().unwrap().unwrap()
    }

    #[track_caller]
    fn failure(&self, number: usize) -> Failure {
        self.results[number].clone().unwrap().unwrap_err()
    }

    fn text(&mut self, key: &str) -> Option<Bytes> {
        self.run(get(key)).ok().map(|reply| reply.value)
    }

    fn is_at_rest(&self) -> bool {
        let is_idle = |host: &Host| host.executor.is_idle() && host.executor.held_bytes() == 0;
        self.coordinator.is_at_rest() && self.hosts.iter().all(is_idle)
    }
}

/// Every test ends all its requests. Nothing of them may be left when the leases and the cleanups have ended.
impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        assert_eq!(self.results.iter().position(Option::is_none), None, "a request has not ended");
        self.slow.clear();
        let deadline_ms = self.ms + 5 * TIMEOUT_MS;
        while !self.is_at_rest() {
            assert!(self.ms < deadline_ms, "something is left");
            self.pass(TICK_MS);
        }
    }
}

/// Checks that a schedule ends well, and that it doesn't with the bug.
fn needs(mutant: Mutant, ends_well: impl Fn() -> bool) {
    assert!(ends_well());
    plant(Some(mutant));
    assert!(!ends_well(), "this test would not notice the mistake");
    plant(None);
}

fn routed(submitted: &mut Submitted<Caller>) {
    submitted.is_routed = true;
}

fn until(ms: u64) -> Limit {
    Limit::Deadline(Duration::from_millis(ms))
}

fn get(key: &str) -> Request {
    Request::new(key.to_owned().into(), Operation::Get, Consistency::Quorum)
}

fn change(condition: Option<Condition>, edit: Edit) -> Request {
    Request { operation: Operation::Change(Change { condition, edit }), ..get("k") }
}

fn value(value: &'static str, ttl_ms: Option<u64>) -> Edit {
    let ttl = ttl_ms.map(|ms| Ttl::from_ms(ms).unwrap());
    Edit::Put { value: value.into(), content_type: String::new(), ttl }
}

fn put(text: &'static str) -> Request {
    change(None, value(text, None))
}

fn add(by: i64) -> Request {
    change(None, Edit::Increment { by, ttl: None })
}

/// A program for the key "k". The test [runs](Rig::judge) it.
fn program(text: &'static str) -> Request {
    Request { operation: Operation::Run(text.into()), ..get("k") }
}

/// Runs a program that appends its text to the value, and returns the result.
#[expect(clippy::unnecessary_wraps, reason = "a judging may stop before a program")]
fn append(text: &Bytes, record: Option<&Record>) -> Option<Ran> {
    let old = record.and_then(|record| record.value.as_deref()).unwrap_or_default();
    let value = Bytes::from([old, text].concat());
    Some((value.clone(), Some(Edit::Put { value, content_type: String::new(), ttl: None })))
}

fn put_of(key: &str, bytes: usize) -> Request {
    let edit = Edit::Put { value: vec![b'v'; bytes].into(), content_type: String::new(), ttl: None };
    Request { operation: Operation::Change(Change { condition: None, edit }), ..get(key) }
}

fn scan(keys_only: bool) -> Request {
    let stretch = Stretch {
        segment: Segment(0),
        prefix: Bytes::new(),
        after: Bytes::new(),
        direction: Direction::Forward,
        keys_only,
        max_bytes: 1 << 20,
    };
    Request { operation: Operation::Scan(Box::new(Scanning::of(stretch))), ..get("") }
}

fn gets(count: usize) -> impl Iterator<Item = Request> {
    (0..count).map(|number| get(&number.to_string()))
}

/// A version of another coordinator.
fn version(ms: u64) -> Version {
    Version { hlc: at_ms(ms), node: 99 }
}

fn found(at: Version) -> Result<Reply, Failure> {
    Ok(Reply::new(RequestKind::Get, at, Consistency::Quorum, 1))
}

/// These are moved from queue to queue, or made for each request. docs/internals/costs.md says why that matters.
#[test]
#[cfg(target_pointer_width = "64")]
fn what_each_request_needs_stays_small() {
    type Waiter = (usize, Rc<()>);
    let sizes = [
        ("a submitted request", size_of::<Submitted<Waiter>>(), 72),
        ("one in progress", size_of::<Pending<Waiter>>(), 464),
        ("one that has ended", size_of::<Ended<Waiter>>(), 112),
        ("an answer", size_of::<Answer>(), 32),
    ];
    let grown = Vec::from_iter(sizes.iter().filter(|(_, size, most)| size > most));
    assert!(grown.is_empty(), "box what is seldom needed: {grown:?}");
}

mod admission;
mod batches;
mod keys;
mod load;
mod lost;
mod memory;
mod redirects;
mod repeats;
mod routing;
mod time;
mod transactions;
mod waiting;
mod waits;
