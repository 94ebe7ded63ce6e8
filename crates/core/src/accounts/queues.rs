//! The waiters of each payer. With these, a waiter can come or go without a look at all others.

use super::{Payer, Ticket};
use crate::quick::QuickMap;
use std::collections::BTreeSet;

/// Where a waiter is listed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Position {
    pub(super) payer: Payer,
    /// Whether its share holds nothing. It then holds up the later large waiters of its payer.
    pub(super) is_in_order: bool,
}

/// A queue for each payer that has waiters.
#[derive(Debug, Default)]
pub(super) struct Queues(QuickMap<Payer, Queue>);

#[derive(Debug, Default)]
struct Queue {
    all: BTreeSet<Ticket>,
    in_order: BTreeSet<Ticket>,
}

impl Queues {
    /// Adds, moves or removes a waiter.
    pub(super) fn update(&mut self, ticket: Ticket, from: Option<Position>, to: Option<Position>) {
        if from == to {
            return;
        }
        if let Some(Position { payer, .. }) = from
            && let Some(queue) = self.0.get_mut(&payer)
        {
            queue.all.remove(&ticket);
            queue.in_order.remove(&ticket);
            if queue.all.is_empty() {
                self.0.remove(&payer);
            }
        }
        if let Some(Position { payer, is_in_order }) = to {
            let queue = self.0.entry(payer).or_default();
            queue.all.insert(ticket);
            if is_in_order {
                queue.in_order.insert(ticket);
            }
        }
    }

    pub(super) fn has_waiters(&self, payer: Payer) -> bool {
        self.0.contains_key(&payer)
    }

    /// The waiter that holds up the later large ones of this payer.
    pub(super) fn first_in_order(&self, payer: Payer) -> Option<Ticket> {
        self.0.get(&payer)?.in_order.first().copied()
    }

    /// Whether any payer has an earlier waiter.
    pub(super) fn has_any_before(&self, ticket: Ticket) -> bool {
        self.0.values().any(|queue| queue.all.first().is_some_and(|first| *first < ticket))
    }
}
