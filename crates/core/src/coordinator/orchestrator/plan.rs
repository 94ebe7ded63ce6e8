//! What the state machines of workflows have in common.

use super::draft::Draft;
use crate::coordinator::context::{PutOff, Written};
use crate::coordinator::{Failure, Operation, Reply, Request, RequestId};
use crate::record::wall::Time;
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use crate::transaction::Transaction;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// The most requests of one workflow that run at the same time.
pub(super) const MOST_IN_FLIGHT: usize = 512;

/// About the most bytes of values that these requests read or write.
const BYTES_IN_FLIGHT: usize = 8 << 20;

/// So many requests run before the first results show how large the values are, and how fast the ring is.
pub(super) const FIRST_IN_FLIGHT: usize = 32;

/// The size that values are expected to have until then.
pub(super) const FIRST_EXPECTED: usize = BYTES_IN_FLIGHT / FIRST_IN_FLIGHT;

/// Beyond the first requests, about as many run at a time as have ended within this time. So on a slow ring each still
/// takes only a small part of its timeout. Between distant nodes, more run in proportion to the time that they travel.
const PACE: Duration = Duration::from_millis(100);

/// The state machine of a workflow.
pub(super) trait Plan: Debug + Send {
    /// Does what has become possible.
    fn advance(&mut self, times: Times, out: &mut Vec<Next>);

    /// Takes the result of one of its requests.
    fn ended(&mut self, ended: Part);

    /// Notes that one of its requests was given to this node.
    fn sent(&mut self, _to: NodeId) {}

    /// Takes back the draft whose programs it has asked to run.
    fn ran(&mut self, _draft: Box<Draft>) {}

    /// The deadline of a member has passed, while others still have time.
    fn time_out_member(&mut self, _id: RequestId) {}

    /// The node was interrupted, and the client of a member has gone. It must not commit, unless it has begun to.
    fn interrupt(&mut self) {}

    /// The number of its keys, if that may grow.
    fn keys(&self) -> usize {
        0
    }

    /// The bytes of the values that it has.
    fn bytes(&self) -> usize {
        0
    }

    /// Ends without a reply, unless it has begun to write or is about to end. Returns whether it does.
    fn cancel(&mut self, _out: &mut Vec<Next>) -> bool {
        false
    }
}

/// What a [`Plan`] asks for.
#[derive(Debug)]
pub(super) enum Next {
    /// Make this request, under this number. With `to`, only that node may get it.
    Ask {
        number: usize,
        request: Request,
        to: Option<NodeId>,
        deadline: Moment,
    },
    /// Send a request to this node. Its result doesn't matter.
    Tell(NodeId, Request),
    Run(Box<Draft>),
    /// Remember that a key is written.
    Wrote(Written),
    /// Reply to all requests that still wait for this plan.
    Reply(Result<Reply, Failure>),
    /// One of them no longer does.
    Leave(RequestId, Exit),
    /// One of them is about to write as this transaction, which has further keys.
    Extended(RequestId, Arc<Transaction>),
    /// Nothing was done, for this reason. Begin the batch again.
    Again(Failure),
    /// Nothing was done, because this node lacks memory. Send it this abort, and begin again after its reply.
    AwaitMemory(NodeId, Request),
    /// The plan has ended.
    End,
}

/// How a member leaves its batch.
#[derive(Clone, Debug)]
pub(super) enum Exit {
    /// The result may show that a value has expired at this time.
    Result { result: Result<Reply, Failure>, expired_at_ms: Option<u64> },
    /// Its time is over, and nothing was done. Under backpressure, it gets another attempt.
    Late(Failure),
    /// Nothing was done, and this attempt doesn't count.
    PutOff(PutOff),
}

impl Exit {
    pub(super) fn failed(why: Failure) -> Self {
        Exit::Result { result: Err(why), expired_at_ms: None }
    }
}

/// A request of a workflow that has ended.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) number: usize,
    pub(super) key: Bytes,
    /// Whether it has asked for a lock. Its attempt may have gone on without that.
    pub(super) is_lock: bool,
    /// The node that had it last, or the one for which it was meant.
    pub(super) from: NodeId,
    /// Whether that node is silent, by the failure detector.
    pub(super) is_silent: bool,
    pub(super) result: Result<Reply, Failure>,
}

impl Next {
    /// A request at QUORUM that is routed like any other.
    pub(super) fn ask(number: usize, key: Bytes, operation: Operation, deadline: Moment) -> Self {
        Next::Ask { number, request: Request::new(key, operation, Consistency::Quorum), to: None, deadline }
    }
}

/// The clocks for [`Plan::advance`]. They were read after the last result had arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) now: Moment,
    pub(super) ring: Time,
    /// When the last of its clients needs its reply.
    pub(super) deadline: Moment,
    /// The [grace period](crate::coordinator::context) of leases.
    pub(super) grace: Duration,
    /// For how many requests its pool has room.
    pub(super) max_in_flight: usize,
    /// The round trip for which timeouts have to allow.
    pub(super) round_trip: Duration,
}

/// The requests of a plan, by their numbers, and the limit of those in flight. Fewer run at a time if values are large,
/// or the ring is slow.
#[derive(Debug)]
pub(super) struct InFlight {
    waiting: BTreeSet<usize>,
    /// The requests that run before the others that wait.
    urgent: Vec<usize>,
    running: usize,
    most: usize,
    /// The size that the next values are expected to have.
    expected: usize,
    /// When the present interval of [`PACE`] began.
    since: Moment,
    /// How many requests have ended in the interval before it, and in this one.
    ended: [usize; 2],
}

impl InFlight {
    /// At most `most` of them run at a time.
    pub(super) fn of(numbers: impl IntoIterator<Item = usize>, most: usize) -> Self {
        let (waiting, urgent, expected) = (numbers.into_iter().collect(), Vec::new(), FIRST_EXPECTED);
        InFlight { waiting, urgent, running: 0, most, expected, since: Moment::ZERO, ended: [0; 2] }
    }

    /// Begins again with other requests for the same keys.
    pub(super) fn restart(&mut self, numbers: impl IntoIterator<Item = usize>) {
        *self = InFlight { expected: self.expected, ..InFlight::of(numbers, self.most) };
    }

    /// From now on, at most so many run at a time.
    pub(super) fn limit(&mut self, most: usize) {
        self.most = most;
    }

    /// Drops a request that has not been made.
    pub(super) fn remove(&mut self, number: usize) {
        self.waiting.remove(&number);
        self.urgent.retain(|other| *other != number);
    }

    /// Stops waiting for a request that runs. Its result must not be [counted](InFlight::end).
    pub(super) fn abandon(&mut self) {
        self.running -= 1;
    }

    /// Adds a request, which runs before the others that wait.
    pub(super) fn add(&mut self, number: usize) {
        self.urgent.push(number);
    }

    /// Lets a request run before the others, if it still waits.
    pub(super) fn hurry(&mut self, number: usize) {
        self.urgent.extend(self.waiting.take(&number));
    }

    /// The next request to make.
    pub(super) fn next(&mut self, Times { now, round_trip, .. }: Times) -> Option<usize> {
        if now >= self.since + PACE {
            (self.since, self.ended) = (now, [self.ended[1], 0]);
        }
        // A request travels to its leader, and from there to a quorum.
        let intervals = 1 + (2 * round_trip.as_millis() / PACE.as_millis()) as usize;
        let most = self.most.min(intervals * (FIRST_IN_FLIGHT + self.ended[0].max(self.ended[1])));
        let has_room = self.running < most && self.running * self.expected < BYTES_IN_FLIGHT;
        let number = has_room.then(|| self.urgent.pop().or_else(|| self.waiting.pop_first()))??;
        self.running += 1;
        Some(number)
    }

    /// Notes the size of a request's values. A large one counts for a while, because others like it may follow.
    pub(super) fn expect(&mut self, bytes: usize) {
        self.expected = self.expected.max(bytes.min(BYTES_IN_FLIGHT));
    }

    /// Counts a request that has ended.
    pub(super) fn end(&mut self, result: &Result<Reply, Failure>) {
        self.ended[1] += usize::from(result.is_ok());
        (self.running, self.expected) = (self.running - 1, self.expected - self.expected / 16);
        self.expect(result.as_ref().map_or(0, |reply| reply.value_bytes));
    }

    pub(super) fn is_done(&self) -> bool {
        self.running == 0 && self.waiting.is_empty() && self.urgent.is_empty()
    }
}
