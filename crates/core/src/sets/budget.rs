//! The memory that the logs of a node share. A node is in up to 100 sets, and any of them may get all the load.
//!
//! The tails of its followers need no limit here. They are those of leaders, which have the same budget.

use super::SetId;
use super::replica::Replica;
use crate::mutants::{Mutant, planted};
use std::collections::BTreeMap;

/// How many full tails the leaders of a node may have together. So one set that can't commit slows no other.
const FULL_TAILS: usize = 4;

/// The uncommitted bytes of the sets that a node leads. Beyond the budget, each set still appends one entry at a time.
pub(super) struct Tails {
    max_bytes_of_set: usize,
    bytes: usize,
}

impl Tails {
    pub(super) fn of(replicas: &BTreeMap<SetId, Replica>, max_bytes_of_set: usize) -> Self {
        Tails { max_bytes_of_set, bytes: replicas.values().map(led_bytes).sum() }
    }

    /// Gives a replica what the others leave, until it is [counted](Tails::count) again.
    pub(super) fn lend(&mut self, replica: &mut Replica) {
        self.bytes -= led_bytes(replica);
        if planted(Mutant::BudgetUnshared) {
            return;
        }
        let free = (FULL_TAILS * self.max_bytes_of_set).saturating_sub(self.bytes);
        replica.log.limit_tail(free.min(self.max_bytes_of_set));
    }

    pub(super) fn count(&mut self, replica: &Replica) {
        self.bytes += led_bytes(replica);
    }
}

fn led_bytes(replica: &Replica) -> usize {
    if replica.log.is_serving() { replica.log.tail_bytes() } else { 0 }
}

/// Shrinks the largest buffers to one size, so that all together have at most `max_bytes`.
pub(super) fn limit_buffers(replicas: &mut BTreeMap<SetId, Replica>, max_bytes: usize) {
    let sizes = replicas.values().map(|replica| replica.log.buffer_bytes());
    if sizes.sum::<usize>() <= max_bytes || planted(Mutant::BudgetUnshared) {
        return;
    }
    let mut logs = Vec::from_iter(replicas.values_mut().map(|replica| &mut replica.log));
    logs.sort_by_key(|log| log.buffer_bytes());
    let mut free = max_bytes;
    for (left, log) in (1..=logs.len()).rev().zip(logs) {
        log.shrink_buffer(free / left);
        free -= log.buffer_bytes();
    }
}
