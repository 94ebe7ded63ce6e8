//! The scenarios.

use crate::rank::DELETE;
use crate::scenario::{Request, Scenario, join, leave, remove, replace, replicas};
use thrifty_core::request::quorum::Consistency;

const A: u8 = 0;
const B: u8 = 1;
const C: u8 = 2;
const D: u8 = 3;

/// A write with the lower version.
const fn low(at: u8) -> Request {
    Request {
        at,
        writes: Some(1),
        follows: false,
        consistency: Consistency::Quorum,
        is_routed: false,
        is_batched: false,
        is_for_other_key: false,
    }
}

/// A write with the higher version.
const fn high(at: u8) -> Request {
    Request { writes: Some(2), ..low(at) }
}

/// The same write under a condition.
const fn conditional(write: Request) -> Request {
    Request { follows: true, ..write }
}

/// A delete with a version above both.
const fn delete(at: u8) -> Request {
    Request { writes: Some(DELETE), ..low(at) }
}

const fn read(at: u8) -> Request {
    Request { writes: None, ..low(at) }
}

const fn read_one(at: u8) -> Request {
    Request { consistency: Consistency::One, ..read(at) }
}

/// The same request, for which its node chooses the coordinator.
const fn routed(request: Request) -> Request {
    Request { is_routed: true, ..request }
}

/// The same request, in one batch with the one before it.
const fn batched(request: Request) -> Request {
    Request { is_batched: true, ..request }
}

impl Scenario {
    fn with(&self, name: &'static str, requests: &[Request]) -> Self {
        Scenario { name, requests: requests.to_vec(), ..self.clone() }
    }

    fn again(&self, name: &'static str) -> Self {
        Scenario { name, aborts: 1, ..self.clone() }
    }

    fn crash(&self, name: &'static str, requests: &[Request]) -> Self {
        Scenario { disks: true, ..self.with(name, requests) }
    }

    fn held(self, held: &[u8]) -> Self {
        Scenario { held: held.to_vec(), ..self }
    }
}

fn plain() -> Scenario {
    Scenario {
        name: "",
        nodes: 3,
        members: 3,
        held: Vec::new(),
        heavy: None,
        changes: Vec::new(),
        requests: Vec::new(),
        aborts: 0,
        disks: false,
        collects: 0,
        copies: 0,
        own_late: false,
    }
}

fn grow_one() -> Scenario {
    Scenario {
        name: "{A} to {A,B}, aborted once",
        nodes: 2,
        members: 1,
        changes: vec![join(B)],
        requests: vec![low(A), high(B), read(A)],
        aborts: 1,
        ..plain()
    }
}

fn grow_two() -> Scenario {
    Scenario {
        members: 2,
        changes: vec![join(C)],
        ..plain().with("{A,B} to {A,B,C}", &[low(A), high(B), read(B)])
    }
}

fn shrink() -> Scenario {
    Scenario {
        changes: vec![remove(C)],
        ..plain().with("{A,B,C} to {A,B}, C slow or dead", &[low(A), high(B), read(B)])
    }
}

fn swap() -> Scenario {
    Scenario {
        nodes: 4,
        changes: vec![replace(C, D)],
        ..plain().with("{A,B,C} to {A,B,D}, two writes", &[low(A), high(B)])
    }
}

/// D takes the segment over from A and leaves again. The owners are the same as before, but not their copies.
fn regained() -> Scenario {
    Scenario { changes: vec![join(D), leave(D)], heavy: Some(D), ..swap() }
}

fn collected() -> Scenario {
    Scenario { collects: 1, ..plain() }
}

fn goes_on() -> Scenario {
    Scenario { nodes: 4, changes: vec![replace(B, D)], ..collected() }
}

fn transitions() -> Vec<Scenario> {
    let retried = Scenario { aborts: 1, ..swap() };
    let twice = Scenario { members: 1, changes: vec![join(B), join(C)], ..grow_two() };
    vec![
        grow_one(),
        grow_one().with("{A} to {A,B}, aborted once, the newcomer reads", &[low(A), high(A), read(B)]),
        grow_two().again("{A,B} to {A,B,C}, aborted once"),
        grow_two().with("{A,B} to {A,B,C}, the newcomer reads", &[low(A), high(B), read(C)]),
        shrink(),
        shrink().with("{A,B,C} to {A,B}, C writes", &[low(A), high(C), read(B)]),
        swap(),
        swap().with("{A,B,C} to {A,B,D}, C writes, the newcomer reads", &[high(C), read(D)]),
        swap().with("{A,B,C} to {A,B,D}, a write and a read", &[low(C), read(A)]),
        swap().with("{A,B,C} to {A,B,D}, B writes, A reads", &[high(B), read(A)]),
        retried
            .with("{A,B,C} to {A,B,D}, aborted once, reads at ONE", &[read_one(A), read_one(D)])
            .held(&[A, B, C]),
        twice.with("{A} to {A,B} to {A,B,C}", &[low(A), high(B), read(A)]),
        regained().with("a segment is lost and regained, a write", &[high(B)]),
        regained().with("a segment is lost and regained, a read", &[read(B)]).held(&[A]),
        grow_one().crash("{A} to {A,B}, a crash", &[low(A), high(A), read(A)]),
        grow_two().crash("{A,B} to {A,B,C}, a crash", &[high(B), read(A)]),
        swap().crash("{A,B,C} to {A,B,D}, a write, a crash", &[high(A)]),
    ]
}

fn other_replicas() -> Vec<Scenario> {
    let to = |counts: &[u16]| Scenario { changes: counts.iter().copied().map(replicas).collect(), ..plain() };
    vec![
        to(&[2]).with("three replicas to two", &[low(A), high(C), read(B)]),
        to(&[1])
            .with("three replicas to one", &[high(C), read(A)])
            .again("three replicas to one, aborted once"),
        to(&[1]).crash("three replicas to one, a crash", &[high(B)]),
        to(&[1, 3]).with("three replicas to one and back", &[high(B), read(C)]),
    ]
}

fn collections() -> Vec<Scenario> {
    let given_up = Scenario { nodes: 2, members: 1, changes: vec![join(B)], aborts: 1, ..collected() };
    let catches_up = Scenario { copies: 1, ..collected() };
    vec![
        catches_up.with("{A,B,C}, a late write and a delete, collected", &[low(A), delete(B)]),
        collected().crash("{A,B,C}, a delete, a crash, collected", &[delete(B)]).held(&[A, B, C]),
        collected().crash("{A,B,C}, a late write, a delete, a crash, collected", &[low(A), delete(B)]),
        collected().with("{A,B,C}, a late write, a delete, a read, collected", &[low(A), delete(B), read(C)]),
        given_up.with("{A} to {A,B}, aborted, a delete, collected", &[delete(A)]).held(&[A]),
        goes_on().with("{A,B,C} to {A,C,D}, a delete, collected, D writes", &[delete(A), low(D)]),
    ]
}

fn conditional_writes() -> Vec<Scenario> {
    let (lower, higher) = (conditional(low(A)), conditional(high(B)));
    // These two have higher versions than the delete.
    let (write, newest) = (Request { writes: Some(4), ..low(C) }, Request { writes: Some(5), ..higher });
    vec![
        plain().with("{A,B,C}, a write and a conditional one", &[low(A), higher]),
        plain().with("{A,B,C}, two conditional writes and a read", &[lower, higher, read(C)]),
        plain()
            .with("{A,B,C}, a write and a conditional delete", &[high(A), conditional(delete(B))])
            .held(&[A, B, C]),
        plain().crash("{A,B,C}, a write and a conditional one, a crash", &[low(A), higher]),
        grow_one()
            .with("{A} to {A,B}, aborted once, two conditional writes and a read", &[lower, higher, read(A)]),
        grow_two().with("{A,B} to {A,B,C}, a write and a conditional one", &[low(A), higher]),
        collected().with("{A,B,C}, a delete, collected, a conditional write", &[delete(A), write, newest]),
    ]
}

/// Latches, shared rounds, routing and batches.
fn coordination() -> Vec<Scenario> {
    // The first request of a batch takes the latch, and these two wait for it.
    let [second, third] = [5, 6].map(|rank| batched(Request { writes: Some(rank), ..low(A) }));
    let first = Request { writes: Some(4), ..low(A) };
    let other_key = batched(Request { is_for_other_key: true, ..read(A) });
    let first_leaves = Scenario { changes: vec![leave(A)], ..plain() };
    vec![
        plain().with("{A,B,C}, a write and a shared round", &[read(A), second, third, low(B)]),
        grow_two().with("{A,B} to {A,B,C}, a shared round and a read", &[first, second, third, read(B)]),
        first_leaves.with("{A,B,C} to {B,C}, a forwarded write", &[routed(low(C)), read(B)]),
        first_leaves.with("{A,B,C} to {B,C}, a forwarded read", &[high(B), routed(read(C))]),
        grow_two().with("{A,B} to {A,B,C}, a batch of two keys", &[high(B), read(A), other_key]),
    ]
}

/// Scenarios that take minutes.
fn long() -> Vec<Scenario> {
    let own_late = Scenario { own_late: true, ..grow_one() };
    vec![
        own_late.with("{A} to {A,B}, A asks itself late", &[low(A), high(A), read(A)]),
        shrink().again("{A,B,C} to {A,B}, C slow or dead, aborted once"),
        swap().with("{A,B,C} to {A,B,D}, two writes and a read", &[low(A), high(B), read(B)]),
        swap().again("{A,B,C} to {A,B,D}, aborted once"),
        grow_two().crash("{A,B} to {A,B,C}, two writes, a crash", &[low(A), high(B)]),
        plain()
            .crash("{A,B,C}, two conditional writes, a crash", &[conditional(low(A)), conditional(high(B))]),
        swap()
            .with("{A,B,C} to {A,B,D}, two conditional writes", &[conditional(low(A)), conditional(high(B))]),
        regained().with("a segment is lost and regained, a write and a read", &[low(B), read(C)]),
        collected().crash(
            "{A,B,C}, a late write, a delete, a read, a crash, collected",
            &[low(A), delete(B), read(C)],
        ),
        goes_on().with("{A,B,C} to {A,C,D}, a late write and a delete, collected", &[low(A), delete(C)]),
    ]
}

pub(crate) fn scenarios(depth: usize) -> Vec<Scenario> {
    let mut all =
        [transitions(), other_replicas(), collections(), conditional_writes(), coordination()].concat();
    if depth > 1 {
        all.extend(long());
    }
    all
}
