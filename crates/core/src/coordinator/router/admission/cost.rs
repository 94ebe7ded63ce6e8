//! The cost of a request: 1 KiB for each key, and the bytes that it makes the owners read or write.
//!
//! For a read, an `APPEND` or a script, those bytes are known only at the end. Until then, the request counts with an
//! [`Estimate`] from the recent requests of its flow.

use super::MOST_RUNNING;
use crate::coordinator::{MemoryLimits, Operation, Reply, Request};
use crate::mutants::{Mutant, planted};
use std::ops::{Index, IndexMut};

/// The cost of a key beside its bytes. A node needs about as long for a request as for 1 KiB of values.
pub(super) const PER_KEY: usize = 1 << 10;

/// The most that a request costs. A large transaction has only a part of its values on their way at a time.
const MOST: usize = 2 << 20;

/// The number of [classes](Class).
pub(super) const CLASSES: usize = 4;

/// Requests that take about equally long on an idle ring. If all had one limit, quick reads would raise it for the writes
/// to a slow disk. And transactions between distant nodes would count as overload beside puts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Class {
    Read,
    PlainWrite,
    /// It locks and reads its key before it writes.
    ConditionalWrite,
    /// A transaction that writes.
    Transaction,
}

impl Class {
    pub(super) fn of(request: &Request) -> Self {
        match request.operation {
            _ if request.reads() => Class::Read,
            Operation::Transact(_) | Operation::Step(..) => Class::Transaction,
            _ if request.is_conditional() => Class::ConditionalWrite,
            _ => Class::PlainWrite,
        }
    }
}

impl<T> Index<Class> for [T; CLASSES] {
    type Output = T;

    fn index(&self, class: Class) -> &T {
        &self[class as usize]
    }
}

impl<T> IndexMut<Class> for [T; CLASSES] {
    fn index_mut(&mut self, class: Class) -> &mut T {
        &mut self[class as usize]
    }
}

/// How many requests of each class fit into memory even if their estimates are wrong. A conditional write has an old and
/// a new value. A plain write reads no value, a get has an allowance, and the orchestrator limits the reads of
/// transactions.
pub(super) fn most_running(memory: &MemoryLimits) -> [usize; CLASSES] {
    let mut most = [MOST_RUNNING; CLASSES];
    most[Class::ConditionalWrite] = memory.reads.div_ceil(2).min(MOST_RUNNING);
    most
}

/// The cost of a key with a value of this size.
pub(super) fn of_value(bytes: usize) -> u32 {
    bounded(PER_KEY.saturating_add(bytes))
}

pub(super) fn bounded(bytes: usize) -> u32 {
    let mut cost = bytes.min(MOST);
    if planted(Mutant::CostIgnoresBytes) {
        cost = cost.min(PER_KEY);
    }
    cost as u32
}

/// The part of a request's cost that is known before it begins.
pub(super) fn known(request: &Request) -> u32 {
    let keys = if let Operation::Transact(it) = &request.operation { it.keys().len().max(1) } else { 1 };
    bounded(keys * PER_KEY + request.expected_bytes())
}

/// The whole cost of a request that has ended, and whose steps have read and written `stepped` bytes.
pub(super) fn actual(known: u32, stepped: u32, reply: Option<&Reply>) -> u32 {
    let of_record = |reply: &Reply| reply.record.as_ref().map_or(0, |record| record.value_bytes());
    let found = reply.map_or(0, |reply| reply.value_bytes.max(reply.value.len()).max(of_record(reply)));
    known.max(of_value(found.max(stepped as usize)))
}

/// The average cost of recent requests. It includes their known part: a program that has just sent large values is likely
/// to change them next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate(u32);

impl Estimate {
    /// For a new client. Only a few of its writes under a lock begin at once, because each may rewrite a large value.
    pub(super) const FIRST: [Estimate; CLASSES] =
        [Estimate(0), Estimate(0), Estimate(5 << 10), Estimate(5 << 10)];

    /// The number of recent requests that the average reflects.
    const WEIGHT: u32 = 4;

    pub(super) fn bytes(self) -> u32 {
        self.0
    }

    /// The size of a value, without the cost of its key.
    pub(super) fn value_bytes(self) -> u32 {
        self.0.saturating_sub(PER_KEY as u32)
    }

    /// Returns whether the estimate has changed.
    pub(super) fn observe(&mut self, bytes: u32) -> bool {
        let before = self.0;
        self.0 = (before * (Self::WEIGHT - 1) + bytes) / Self::WEIGHT;
        self.0 != before
    }
}
