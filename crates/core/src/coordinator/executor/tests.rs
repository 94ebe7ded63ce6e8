//! An executor with three real replicas, and no router. A test gives it requests, and looks at its events.

use super::*;
use crate::coordinator::context::{Event, ReplyTo};
use crate::coordinator::{Client, Frame, Limit, Operation, Reply, Request};
use crate::record::Version;
use crate::record::clock::{Clock, at_ms};
use crate::record::intent::AttemptId;
use crate::record::wall::Time;
use crate::repeat::Window;
use crate::replica::Replica;
use crate::replica::engine::memory::MemoryEngine;
use crate::request::change::{Change, Edit};
use crate::request::question::{Answer, Ask, Question};
use crate::request::quorum::Consistency;
use crate::ring::node::{Liveness, NodeId};
use crate::ring::token::Segment;
use crate::testing::ring_of;
use crate::transaction::{LEASE, LockStep, Step};
use std::mem::take;
use std::time::Duration;

const START_MS: u64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT: AttemptId = AttemptId(7);

struct Caller;

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        false
    }

    fn client(&self) -> Option<Client> {
        None
    }
}

/// The first owner of all keys.
struct Rig {
    executor: Executor,
    cx: Context<Caller>,
    replicas: Vec<(NodeId, Replica<MemoryEngine>)>,
    moment: Moment,
    /// The events that a router would get.
    events: Vec<Event>,
}

impl Rig {
    fn new() -> Self {
        let layout = Arc::new(ring_of(4, 3, 1));
        let owners = layout.coordinators(Segment(0));
        let replica = |id: &NodeId| {
            let replica = Replica::new(*id, MemoryEngine::new(), layout.clone(), Clock::resume(0)).unwrap();
            replica.clock().marked(at_ms(2 * START_MS));
            (*id, replica)
        };
        Rig {
            executor: Executor::new(layout.clone(), FixedState::default()),
            cx: Context::new(owners[0], layout.clone(), 0),
            replicas: owners.iter().map(replica).collect(),
            moment: Moment::ZERO,
            events: Vec::new(),
        }
    }

    /// Calls the executor, and then lets it do what it has left for itself.
    fn call(&mut self, call: impl FnOnce(&mut Executor, &mut Context<Caller>, &Now<'_>)) {
        let (layout, now_ms) = (self.cx.layout.clone(), START_MS + self.moment.as_millis() as u64);
        let now = Now {
            layout: &layout,
            moment: self.moment,
            wall_ms: now_ms,
            node_ms: now_ms,
            time: Time::new(now_ms, now_ms),
            knows_time: true,
            must_save: &|_| false,
            liveness: &|_| Liveness::Up,
            topology: None,
            received_at: &|_| None,
            clock: &|| self.replicas[0].1.clock(),
        };
        let (executor, cx) = (&mut self.executor, &mut self.cx);
        call(executor, cx, &now);
        loop {
            match cx.next_event() {
                Some(Event::RoundEnded(round)) => executor.conclude(round, cx, &now),
                Some(event) => self.events.push(event),
                None => match cx.due.pop_front() {
                    Some(Due::Latch(token)) => executor.grant_latch(token, cx, &now),
                    other => break assert!(other.is_none(), "{other:?}"),
                },
            }
        }
        assert_eq!(executor.check(cx), Ok(()));
    }

    fn execute(&mut self, request: Request) -> RequestId {
        let deadline = self.moment + TIMEOUT;
        let pending =
            Pending::new(request.into(), ReplyTo::Waiter(Caller), Limit::Deadline(deadline), self.moment);
        let id = self.cx.requests.insert(Box::new(Pending {
            deadline,
            routed_at: self.cx.layout.epoch,
            ..pending
        }));
        self.call(|executor, cx, now| executor.execute(id, cx, now));
        id
    }

    /// Lets the replicas answer until no question is left. Returns the number of round trips.
    fn settle(&mut self) -> usize {
        let frames = take(&mut self.cx.out.frames);
        if frames.is_empty() {
            return 0;
        }
        for Frame { to, questions, .. } in frames {
            for (batch, tickets) in questions.into_batches() {
                let (_, replica) = self.replicas.iter().find(|(id, _)| *id == to).unwrap();
                for (ticket, handled) in tickets.into_iter().zip(replica.answer(&[batch]).unwrap()) {
                    self.call(|executor, cx, now| {
                        executor.answered(to, ticket, Answer::from(handled), cx, now)
                    });
                }
            }
        }
        1 + self.settle()
    }

    fn pass(&mut self, time: Duration) {
        let until = self.moment + time;
        while self.moment < until {
            self.moment += Duration::from_millis(5);
            self.call(|executor, cx, now| executor.tick_rounds(cx, now));
            self.call(|executor, cx, now| executor.tick_holds(cx, now));
            self.settle();
        }
    }

    /// The requests that have succeeded since the last call, in order. There must be no other events.
    fn replies(&mut self) -> Vec<(RequestId, Reply)> {
        let reply = |event| match event {
            Event::Ended { id, result: Ok(reply), expired_at_ms: None } => (id, *reply),
            other => panic!("{other:?}"),
        };
        self.events.drain(..).map(reply).collect()
    }

    fn succeeded(&mut self) -> Vec<RequestId> {
        self.replies().into_iter().map(|(id, _)| id).collect()
    }

    /// Locks and holds the key. Returns the version of the lock.
    fn hold(&mut self) -> Version {
        let age = Version { hlc: 1, node: 1 };
        self.execute(step(Step::Lock(LockStep {
            age,
            position: 0,
            needs_value: false,
            condition: None,
            stamps: 1,
        })));
        self.settle();
        self.replies()[0].1.version
    }
}

fn request(operation: Operation) -> Request {
    Request::new("k".into(), operation, Consistency::Quorum)
}

fn put(value: &'static str) -> Request {
    let edit = Edit::Put { value: value.into(), content_type: String::new(), ttl: None };
    request(Operation::Change(Change { condition: None, edit }))
}

fn add(by: i64) -> Request {
    request(Operation::Change(Change { condition: None, edit: Edit::Increment { by, ttl: None } }))
}

fn step(step: Step) -> Request {
    request(Operation::Step(ATTEMPT, Box::new(step)))
}

#[test]
fn a_plain_write_takes_one_round_trip_and_ends_once() {
    let mut rig = Rig::new();
    let write = rig.execute(put("v"));
    assert!(rig.executor.is_written(Token::of(b"k")));
    assert_eq!(rig.settle(), 1);
    assert_eq!(rig.succeeded(), [write], "the third answer finds no round");
    assert!(rig.executor.is_idle() && !rig.executor.is_written(Token::of(b"k")));
}

#[test]
fn writes_that_wait_share_a_round_after_the_reads_that_wait() {
    let mut rig = Rig::new();
    let [first, one, two, read] =
        [put("10"), add(1), add(2), request(Operation::Get)].map(|it| rig.execute(it));
    assert_eq!(rig.settle(), 5, "a write, a read, and a conditional write with its look at the own copy");
    let replies = rig.replies();
    let results: Vec<_> = replies.iter().map(|(id, reply)| (*id, &reply.value[..], reply.sum)).collect();
    assert_eq!(results, [(first, &b""[..], 0), (read, b"10", 0), (one, b"", 11), (two, b"", 13)]);
}

#[test]
fn a_node_that_does_not_own_the_key_gives_the_request_back() {
    let mut rig = Rig::new();
    rig.cx.me = (1..=4).map(NodeId).find(|id| rig.replicas.iter().all(|(owner, _)| owner != id)).unwrap();
    let write = rig.execute(put("v"));
    assert_eq!(rig.events, [Event::GiveBack(write, Failure::PassedBack(rig.cx.layout.epoch))]);
    assert_eq!(rig.settle(), 0);
}

#[test]
fn a_write_whose_window_begins_at_a_later_epoch_waits_for_that_layout() {
    let mut rig = Rig::new();
    let window =
        Window { id: 1, epoch: rig.cx.layout.epoch + 1, floor: 0, ceiling: u64::MAX, is_repeat: false };
    let write = rig.execute(Request { window: Some(window), ..put("v") });
    assert_eq!(rig.events, [Event::AwaitLayout(write)]);
    assert_eq!(rig.settle(), 0);
}

#[test]
fn a_read_that_finds_a_lock_which_stays_asks_who_unlocks_the_key() {
    let mut rig = Rig::new();
    let lock =
        Question::new(rig.cx.layout.epoch, "k", Ask::Prepare(Version { hlc: at_ms(START_MS), node: 99 }));
    rig.replicas.iter().for_each(|(_, replica)| _ = replica.handle(std::slice::from_ref(&lock)).unwrap());
    let read = rig.execute(request(Operation::Get));
    rig.pass(TIMEOUT * 3 / 4);
    assert_eq!(take(&mut rig.events), [Event::Unlock(read)]);
    rig.call(|executor, cx, now| executor.unlock_and_read(read, cx, now));
    rig.pass(TIMEOUT / 8);
    assert_eq!(rig.events, [Event::Ended { id: read, result: Err(Failure::NotFound), expired_at_ms: None }]);
}

#[test]
fn a_write_waits_for_a_held_key_until_the_transaction_releases_it() {
    let mut rig = Rig::new();
    let version = rig.hold();
    let write = rig.execute(put("v"));
    assert_eq!(rig.settle(), 0);
    let release = rig.execute(step(Step::Release(version)));
    rig.settle();
    assert_eq!(rig.succeeded(), [release, write]);
}

#[test]
fn a_silent_orchestrator_loses_a_key_for_which_a_write_waits() {
    let mut rig = Rig::new();
    let version = rig.hold();
    let write = rig.execute(put("v"));
    rig.pass(LEASE / 2);
    assert_eq!(rig.succeeded(), []);
    rig.pass(LEASE);
    assert_eq!(rig.succeeded(), [write]);
    let release = rig.execute(step(Step::Release(version)));
    assert_eq!(
        rig.events,
        [Event::Ended { id: release, result: Err(Failure::NotHeld), expired_at_ms: None }]
    );
}

#[test]
fn a_write_that_times_out_leaves_the_queue_of_its_latch() {
    let mut rig = Rig::new();
    let [first, second] = [put("a"), put("b")].map(|it| rig.execute(it));
    rig.call(|executor, cx, now| executor.time_out(second, ExecutorPlace::Latch, cx, now));
    assert_eq!(
        take(&mut rig.events),
        [Event::Ended { id: second, result: Err(Failure::KeyBusy), expired_at_ms: None }]
    );
    rig.settle();
    assert_eq!(rig.succeeded(), [first]);
}

/// docs/internals/costs.md says why that matters.
#[test]
#[cfg(target_pointer_width = "64")]
fn a_round_stays_small() {
    assert!(size_of::<Round>() <= 256, "box what is seldom needed: {}", size_of::<Round>());
}
