//! The two queues of a step.
//!
//! An [`Event`] takes the place of a call that would go back to the router, or that would be recursive. It is handled
//! before the next answer or request, so no input finds a request between two roles.
//!
//! What is [`Due`] waits for the end of the step, or for a tick. So the requests of one step share batches and frames.

use crate::coordinator::{Failure, Reply, RequestId, WorkflowId};
use crate::record::Version;
use crate::ring::token::Token;

/// Something that a role has found, and doesn't act on itself.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// A request has its result.
    Ended {
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        /// The expiry that the result shows. The node saves the ring's time first, if the saved one is earlier.
        expired_at_ms: Option<u64>,
    },
    /// A scan has read its page, which may still have intents. Has the positions of the records that no quorum has.
    Scanned(RequestId, Box<Reply>, Vec<usize>),
    /// A request is to be routed again.
    Route(RequestId),
    /// A transaction has left its batch, which has done nothing for it. It waits for another one.
    PutOff(RequestId, PutOff),
    /// An attempt of this transaction has failed. It has no locks, so others need not wait for its next attempt.
    Unlocked(RequestId),
    /// The program of this transaction runs for long, so the transaction should keep no other one out.
    MovedAside(RequestId),
    /// A transaction has written a key.
    Wrote(Written),
}

/// Which batch a transaction gets after it has left one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PutOff {
    /// The next one for its keys.
    Next,
    /// One of its own.
    Alone,
    /// One of those that need this key, whose lock has taken long or has failed.
    SlowKey(Token),
}

/// A write that was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Written {
    pub(crate) token: Token,
    pub(crate) version: Version,
    /// Whether the key may be absent now, because it was deleted or has expired.
    pub(crate) may_be_absent: bool,
}

/// Work that has become possible.
#[derive(Debug)]
pub(crate) enum Due {
    /// No earlier request keeps this one from beginning.
    Start(RequestId),
    /// This workflow has got results.
    Workflow(WorkflowId),
}
