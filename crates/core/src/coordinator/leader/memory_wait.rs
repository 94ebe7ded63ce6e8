//! A transaction for which a node has had no memory waits without locks, and without room in a [pool](super::pools).
//!
//! That node answers the abort of the attempt only when the memory is free. A node up to version 0.6.0 answers at once.

use super::attempt::KEEP;
use super::plan::{Next, Part, Plan, Times};
use crate::coordinator::{Excess, Failure, Request};
use crate::ring::node::{Moment, NodeId};

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct MemoryWait {
    abort: Option<Next>,
    is_answered: bool,
}

impl MemoryWait {
    pub(super) fn start(node: NodeId, abort: Request, deadline: Moment) -> Self {
        let abort = Next::Ask { number: KEEP, request: abort, to: Some(node), deadline };
        MemoryWait { abort: Some(abort), is_answered: false }
    }
}

impl Plan for MemoryWait {
    fn advance(&mut self, _: Times, out: &mut Vec<Next>) {
        out.extend(self.abort.take());
        if self.is_answered {
            out.extend([Next::Again(Failure::TooLarge(Excess::Held)), Next::End]);
        }
    }

    fn ended(&mut self, _: Part) {
        self.is_answered = true;
    }
}
