//! A transaction for which a node has had no memory waits without locks, and without room in a [pool](super::pools).
//!
//! That node answers the abort of the attempt only when the memory is free, and says so with [`HAS_WAITED`].

use super::attempt::KEEP;
use super::plan::{Next, Part, Plan, Times};
use crate::coordinator::{Excess, Failure, Request};
use crate::ring::node::{Moment, NodeId};
use crate::transaction::HAS_WAITED;
use std::time::Duration;

/// The wait if the abort fails, or if the node has forgotten the attempt. Each attempt reads large values.
const PAUSE: Duration = Duration::from_secs(2);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct MemoryWait {
    abort: Option<Next>,
    is_answered: bool,
    not_before: Moment,
}

impl MemoryWait {
    /// It ends after `time` at the latest.
    pub(super) fn start(node: NodeId, abort: Request, now: Moment, time: Duration) -> Self {
        let abort = Next::Ask { number: KEEP, request: abort, to: Some(node), deadline: now + time };
        MemoryWait { abort: Some(abort), is_answered: false, not_before: now + time.min(PAUSE) }
    }
}

impl Plan for MemoryWait {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        out.extend(self.abort.take());
        if self.is_answered && times.now >= self.not_before {
            out.extend([Next::Again(Failure::TooLarge(Excess::Held)), Next::End]);
        }
    }

    fn ended(&mut self, part: Part) {
        self.is_answered = true;
        if part.result.is_ok_and(|reply| reply.value == HAS_WAITED) {
            self.not_before = Moment::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::{Operation, Reply, RequestKind};
    use crate::record::Version;
    use crate::record::wall::Time;
    use crate::request::quorum::Consistency;

    #[test]
    fn transaction_pauses_only_if_the_node_has_not_waited_for_it() {
        let reply = Reply::new(RequestKind::Step, Version::ABSENT, Consistency::Quorum, 1);
        let waited = Reply { value: HAS_WAITED.into(), ..reply.clone() };
        for (result, pause) in
            [(Ok(waited), Duration::ZERO), (Ok(reply), PAUSE), (Err(Failure::Unsent), PAUSE)]
        {
            let abort = Request::new("k".into(), Operation::Get, Consistency::Quorum);
            let mut wait = MemoryWait::start(NodeId(1), abort, Moment::ZERO, 10 * PAUSE);
            wait.ended(Part {
                number: KEEP,
                key: "k".into(),
                is_lock: false,
                from: NodeId(1),
                is_silent: false,
                result,
            });
            let ends = |now: &Moment| {
                let mut out = Vec::new();
                let times = Times {
                    now: *now,
                    ring: Time::default(),
                    deadline: Moment::MAX,
                    grace: Duration::ZERO,
                    max_in_flight: 0,
                    round_trip: Duration::ZERO,
                };
                wait.advance(times, &mut out);
                matches!(out.last(), Some(Next::End))
            };
            assert_eq!((0..10).map(Duration::from_secs).find(ends), Some(pause));
        }
    }
}
