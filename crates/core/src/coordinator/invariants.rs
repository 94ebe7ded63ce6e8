//! What holds in a coordinator after each step. The simulator and the tests check it.

use super::context::Place;
use super::{Coordinator, Waiter};
use crate::testing::ensure;

impl<W> Coordinator<W> {
    /// Returns the first invariant that doesn't hold. It looks at all requests, so servers don't call it.
    pub fn check(&self) -> Result<(), &'static str> {
        let cx = &self.context;
        ensure(!cx.has_events() && cx.due.is_empty(), "a step leaves nothing to do")?;
        ensure(cx.requests.values().all(|it| it.place != Place::Event), "each request waits in a role")?;
        let waits = cx.requests.values().filter(|it| it.is_wait);
        ensure(waits.count() == cx.waits.total(), "the waits are counted")?;
        self.router.check(cx)?;
        self.orchestrator.check(cx)?;
        self.scanner.check(cx)
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Whether it has no requests and no workflows. It may still ping the nodes to which the sets have sent messages.
    pub fn is_at_rest(&self) -> bool {
        self.in_flight() == 0 && self.orchestrator.is_idle()
    }
}
