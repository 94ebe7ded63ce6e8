//! The flows of one class that wait, in the order of their turns.

use super::queue::FlowId;
use std::collections::BTreeSet;
use std::mem::replace;

/// The virtual finish time of a flow's first request, and that flow.
type Turn = (u64, FlowId);

/// An ordered set. Its first turn is kept apart, because there is no other one while no request has to wait.
#[derive(Debug, Default)]
pub(super) struct Heads {
    first: Option<Turn>,
    others: BTreeSet<Turn>,
}

impl Heads {
    #[inline]
    pub(super) fn first(&self) -> Option<Turn> {
        self.first
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Turn> {
        self.first.iter().chain(&self.others).copied()
    }

    #[inline]
    pub(super) fn insert(&mut self, turn: Turn) {
        match &mut self.first {
            None => self.first = Some(turn),
            Some(first) => _ = self.others.insert(if turn < *first { replace(first, turn) } else { turn }),
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, turn: Turn) {
        if self.first != Some(turn) {
            self.others.remove(&turn);
        } else if self.others.is_empty() {
            self.first = None;
        } else {
            self.first = self.others.pop_first();
        }
    }
}
