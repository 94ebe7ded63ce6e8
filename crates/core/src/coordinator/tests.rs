//! One coordinator with real replicas. A test decides which questions arrive, and plays the other coordinators.

use super::context::{MAX_WAITS, MOST_REQUESTS};
use super::router::{MOST_EXTRA, RESERVED};
use super::*;
use crate::mutants::Mutant;
use crate::record::clock::{Clock, at_ms};
use crate::record::ttl::Ttl;
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::replica::Replica;
use crate::replica::batch::{Batch, Kind};
use crate::replica::engine::memory::MemoryEngine;
use crate::request::change::{Change, Condition, Edit, Unmet};
use crate::request::judge::{Judging, MOST_SENT};
use crate::request::machine::{Action, Outcome};
use crate::request::question::{Ask, Question};
use crate::request::quorum::Consistency;
use crate::ring::census::Topology;
use crate::ring::node::Liveness;
use crate::ring::token::{Epoch, Segment};
use crate::testing::ring_of;
use bytes::Bytes;
use std::cell::Cell;
use std::mem::take;
use std::rc::Rc;

/// The owners of all keys in their order, and a member that owns nothing.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const OUTSIDER: usize = 3;

/// The ring's time when a test begins.
const START_MS: u64 = 1_000_000;
const TIMEOUT_MS: u64 = 2_000;
const TIMED_OUT: Failure = Failure::Owners(Outcome::TimedOut, Vec::new());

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
        let is_revoked = matches!(&request.operation, Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) if value == REVOKED);
        if is_revoked || request.keys().any(|(key, ..)| key == REVOKED) { Err(Failure::Late) } else { Ok(()) }
    }
}

struct Rig {
    coordinator: Coordinator<Caller>,
    me: usize,
    nodes: Vec<NodeId>,
    replicas: Vec<Replica<MemoryEngine>>,
    layout: Arc<Layout>,
    ms: u64,
    knows_time: bool,
    saved_ms: u64,
    down: Vec<usize>,
    topology: Option<Topology>,
    /// Questions for these nodes stay on their way.
    slow: Vec<usize>,
    are_gone: Rc<Cell<bool>>,
    /// The batches on their way, each for one node.
    batches: Vec<(usize, Batch, Vec<Ticket>)>,
    forwards: Vec<(usize, RequestId, Request)>,
    needs: Vec<Need>,
    judgings: Vec<(RoundId, Judging)>,
    drafts: Vec<(WorkflowId, Box<Draft>)>,
    fetch: Option<(NodeId, Epoch)>,
    /// The numbers of the requests of each round so far.
    rounds: Vec<Vec<usize>>,
    results: Vec<Option<Result<Reply, Failure>>>,
    waits: Vec<Option<Box<Waits>>>,
}

impl Rig {
    fn at(me: usize) -> Self {
        let layout = Arc::new(ring_of(4, 3, 1));
        let mut nodes = layout.coordinators(Segment(0)).to_vec();
        nodes.extend((1..=4).map(NodeId).find(|id| !nodes.contains(id)));
        let replica = |id: &NodeId| {
            let replica = Replica::new(*id, MemoryEngine::new(), layout.clone(), Clock::resume(0)).unwrap();
            replica.clock().marked(at_ms(2 * START_MS));
            replica
        };
        Rig {
            coordinator: Coordinator::new(nodes[me], layout.clone(), 0),
            me,
            replicas: nodes.iter().map(replica).collect(),
            nodes,
            layout,
            ms: 0,
            knows_time: true,
            saved_ms: u64::MAX,
            down: Vec::new(),
            topology: None,
            slow: Vec::new(),
            are_gone: Rc::default(),
            batches: Vec::new(),
            forwards: Vec::new(),
            needs: Vec::new(),
            judgings: Vec::new(),
            drafts: Vec::new(),
            fetch: None,
            rounds: Vec::new(),
            results: Vec::new(),
            waits: Vec::new(),
        }
    }

    fn step(&mut self, input: Input<Caller>) {
        let node = |id| self.nodes.iter().position(|node| *node == id).unwrap();
        let now_ms = START_MS + self.ms;
        let now = Now {
            layout: &self.layout,
            moment: Duration::from_millis(self.ms),
            wall_ms: now_ms,
            node_ms: now_ms,
            time: Time::new(now_ms, now_ms),
            knows_time: self.knows_time,
            must_save: &|at_ms| at_ms > self.saved_ms,
            liveness: &|id| if self.down.contains(&node(id)) { Liveness::Down } else { Liveness::Up },
            topology: self.topology.as_ref(),
            received_at: &|_| None,
            clock: &|| self.replicas[self.me].clock(),
        };
        let out = take(self.coordinator.step([input], &now));
        assert_eq!(self.coordinator.check(), Ok(()));
        for Frame { to, questions, forwards } in out.frames {
            self.forwards
                .extend(forwards.iter().map(|forwarded| (node(to), forwarded.id, forwarded.arrived())));
            self.batches.extend(
                questions.into_batches().into_iter().map(|(batch, tickets)| (node(to), batch, tickets)),
            );
        }
        for (traces, _) in out.traced.iter().filter(|(_, step)| *step == Traced::Began) {
            self.rounds.push(traces.iter().map(|trace| trace.get() as usize - 1).collect());
        }
        for Ended { waiter, result, waits, .. } in out.ended {
            self.waits[waiter.0] = waits;
            let result = result.map(|reply| *reply);
            assert_eq!(self.results[waiter.0].replace(result), None, "a request ends once");
        }
        self.needs.extend(out.needs);
        self.judgings.extend(out.judgings);
        self.drafts.extend(out.drafts);
        self.fetch = out.fetch.or(self.fetch);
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

    fn ask(&self, node: usize, batch: &Batch) -> Vec<Answer> {
        // This computes the tokens again, because a test may have faked one.
        let questions: Vec<_> = batch.items().filter_map(|item| item.question()).collect();
        self.replicas[node].handle(&questions).unwrap().into_iter().map(Answer::from).collect()
    }

    /// Asks the owners something about the key "k", as another coordinator would.
    fn ask_owners(&self, ask: &Ask) {
        for node in [A, B, C] {
            self.ask(node, &Batch::from(&Question::new(self.layout.epoch, "k", ask.clone())));
        }
    }

    /// One round trip. Returns whether there was a batch to deliver.
    fn deliver(&mut self) -> bool {
        let due: Vec<_> = self.batches.extract_if(.., |(node, ..)| !self.slow.contains(node)).collect();
        for (node, batch, tickets) in &due {
            let answers = self.ask(*node, batch);
            self.step(Input::Answers(self.nodes[*node], tickets.iter().copied().zip(answers).collect()));
        }
        !due.is_empty()
    }

    fn settle(&mut self) {
        while self.deliver() {}
    }

    /// Delivers questions until more than `before` rounds have begun, and one is about to send its record.
    fn until_judged(&mut self, before: usize) {
        let has_record =
            |batch: &Batch| batch.items().any(|item| matches!(item.kind, Kind::Write | Kind::WriteBack));
        let sends = |rig: &Rig| rig.batches.iter().any(|(_, batch, _)| has_record(batch));
        while self.rounds.len() <= before || !sends(self) {
            assert!(self.deliver());
        }
    }

    fn pass(&mut self, ms: u64) {
        self.settle();
        for _ in 0..ms / 5 {
            self.ms += 5;
            self.step(Input::Tick);
            self.settle();
        }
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
        self.layout = Arc::new(Layout { epoch: self.layout.epoch + 1, ..(*self.layout).clone() });
        self.replicas.iter().for_each(|replica| replica.install(self.layout.clone()));
        self.step(Input::Tick);
    }

    #[track_caller]
    fn ok(&self, number: usize) -> Reply {
        self.results[number].clone().unwrap().unwrap()
    }

    #[track_caller]
    fn failure(&self, number: usize) -> Failure {
        self.results[number].clone().unwrap().unwrap_err()
    }

    fn run(&mut self, request: Request) -> Result<Reply, Failure> {
        self.submit([request]);
        self.settle();
        self.results.last().cloned().flatten().unwrap()
    }
}

/// Every test ends all its requests, and nothing of them may be left.
impl Drop for Rig {
    fn drop(&mut self) {
        let it = &self.coordinator;
        let is_idle = it.in_flight() == 0 && it.is_idle();
        assert!(std::thread::panicking() || is_idle);
    }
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
    use crate::request::{read::Read, write::Write};
    type Waiter = (usize, Rc<()>);
    let sizes = [
        ("a submitted request", size_of::<Submitted<Waiter>>(), 72),
        ("one in progress", size_of::<Pending<Waiter>>(), 464),
        ("one that has ended", size_of::<Ended<Waiter>>(), 112),
        ("a read", size_of::<Read>(), 352),
        ("a write", size_of::<Write>(), 384),
        ("an action", size_of::<Action>(), 112),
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
mod optimistic_reads;
mod repeats;
mod routing;
mod time;
mod transactions;
mod waiting;
mod waits;
