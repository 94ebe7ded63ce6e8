//! The inputs of a [`Worker`] as values, so that those of a run can be kept and given to another worker.

use thrifty_core::group::{Assignment, Order, Shard, WorkError, Worker};
use thrifty_core::ring::node::Moment;

#[derive(Clone)]
pub(crate) enum Call {
    Connected,
    Assigned(Assignment),
    Finished(Shard),
    GiveBack(Shard),
    Leave,
    Wait,
}

impl Call {
    /// Makes this call, and lets the worker advance. Returns the orders of both, and when to advance again.
    pub(crate) fn make(&self, worker: &mut Worker, now: Moment) -> (Vec<Order>, Moment) {
        let mut orders = Vec::new();
        match self {
            Call::Connected => worker.connected(now),
            Call::Assigned(assignment) => worker.assigned(assignment, now, &mut orders),
            Call::Finished(shard) => worker.finished(*shard),
            Call::GiveBack(shard) => worker.give_back(WorkError::new(*shard, "broken")),
            Call::Leave => worker.leave(&mut orders),
            Call::Wait => {}
        }
        let next = worker.advance(now, &mut orders);
        (orders, next)
    }
}
