//! What goes into a [`Coordinator`](super::Coordinator), and what comes out of it.

use super::orchestrator::Draft;
use super::request::{Failure, Reply, Request};
use super::waits::{Cause, Waits};
use crate::record::clock::Stamp;
use crate::record::wall::Time;
use crate::repeat::Window;
use crate::request::question::{Answer, Question, TraceId};
use crate::ring::census::Topology;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;
use std::sync::Arc;
use std::time::Duration;

slotmap::new_key_type! {
    /// A request in progress. A later one never has the same id.
    pub struct RequestId;

    /// Work on several keys that this node orchestrates.
    pub struct WorkflowId;
}

/// Names a request that the [executor](crate::executor) has made.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AskId(pub(crate) u64);

/// The client or node that waits for the result of a request.
pub trait Waiter {
    /// Whether it has stopped waiting. Its request then doesn't begin any more.
    fn is_gone(&self) -> bool;

    /// In whose name its request waits in the queue. `None` if it is upkeep, or another node has admitted it.
    fn client(&self) -> Option<Client>;

    /// How many calls its connection has begun, if it [keeps its wait alive](super::Wait::is_kept_alive) with these.
    fn calls_begun(&self) -> Option<usize> {
        None
    }

    /// Checks that it may still make a request that has waited, or one that has got further keys.
    fn check(&self, _: &Request) -> Result<(), Failure> {
        Ok(())
    }
}

/// Where a request comes from.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Client {
    /// Stands for a user at an address, or for a node.
    pub id: u64,
    /// Tells the connections of one client apart.
    pub connection: u16,
}

/// What the node knows at one step. The clocks are read after the inputs of the step have arrived, `moment` last.
pub struct Now<'a> {
    /// The installed layout.
    pub layout: &'a Arc<Layout>,
    /// The steady clock.
    pub moment: Moment,
    /// The machine's wall clock, in milliseconds since 1970. It shows that the machine has slept.
    pub wall_ms: u64,
    /// The node's own time, in milliseconds since 1970.
    pub node_ms: u64,
    /// The ring's time.
    pub time: Time,
    /// Whether the node has heard enough other clocks to know `time`.
    pub knows_time: bool,
    /// Whether a value that expires at this time could return after a restart, because the saved time is earlier.
    pub must_save: &'a dyn Fn(u64) -> bool,
    /// What gossip says about a node.
    pub liveness: &'a dyn Fn(NodeId) -> Liveness,
    /// The ring's topology, while some link is slow or broken.
    pub topology: Option<&'a Topology>,
    /// When the links to a node last brought any bytes, be it only a part of an answer.
    pub received_at: &'a dyn Fn(NodeId) -> Option<Moment>,
    /// The newest stamp that the node has stored.
    pub newest_stamp: &'a dyn Fn() -> Stamp,
}

impl Now<'_> {
    /// The round trip for which timeouts have to allow.
    pub(super) fn round_trip(&self) -> Duration {
        self.topology.map_or(Duration::ZERO, Topology::round_trip)
    }

    /// The round trip between two members, if it is slow; otherwise zero.
    pub(super) fn distance(&self, one: NodeId, other: NodeId) -> Duration {
        self.topology.map_or(Duration::ZERO, |it| it.distance(one, other))
    }
}

/// Something that has happened.
#[derive(Debug)]
pub enum Input<W> {
    /// Requests have arrived.
    Requests(Vec<Submitted<W>>),
    /// The replica of this node has answered questions. Each question gets at most one answer.
    Answers(NodeId, Vec<(Ticket, Answer)>),
    /// This node has ended requests that were forwarded to it. Each of them gets at most one result.
    Results(NodeId, Vec<(RequestId, Result<Box<Reply>, Failure>)>),
    /// The executor needs this request, which has this deadline. Its result is in [`Outputs::answers`].
    Ask(AskId, Box<Request>, Moment),
    /// The sets expect messages from these nodes, and have got none.
    Awaited(Vec<NodeId>),
    /// What calls [wait for](crate::executor::Outputs::causes) in this node's executor.
    Causes(Vec<(RequestId, Cause)>),
    /// What [`Outputs::drafts`] asked for.
    Ran(WorkflowId, Box<Draft>),
    /// The node has tried to get what [`Outputs::needs`] asked for.
    Provided(Need),
    /// The node stops. From now on, no put waits here.
    Stopping,
    /// The node was [interrupted](crate::interruption). The transactions whose clients have gone time out now: they
    /// could still commit, and replace what these clients have written since.
    Interrupted,
    /// Time has passed, see [`Coordinator::tick_every`](super::Coordinator::tick_every).
    Tick,
}

/// A request, as it arrives at a node.
#[derive(Debug)]
pub struct Submitted<W> {
    /// The request. It is stored once, and all queues refer to it.
    pub request: Arc<Request>,
    /// The waiter for its result.
    pub waiter: W,
    /// Whether another node has forwarded it. It then goes on only if it [may be relayed](Request::may_relay).
    pub is_routed: bool,
    /// Requests for one key with the same number here are carried out in the order of their arrival.
    pub sequence: Option<u64>,
    /// How long it may take.
    pub limit: Limit,
}

/// How long a request may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// Until this moment. An overloaded node refuses the request.
    Deadline(Moment),
    /// For this long, once it may begin. A busy node begins it later, which slows its client down.
    Backpressure(Duration),
}

/// Says where the answer to a question belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The id of a ping names no request.
    pub(super) scan: RequestId,
    pub(super) epoch: Epoch,
}

/// Something that requests wait for, and that takes the node a while.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// Ask other members for their clocks.
    Time,
    /// Save the ring's time.
    SavedTime,
}

/// What the node has to do after a step. It empties the lists.
#[derive(Debug)]
pub struct Outputs<W> {
    /// What to send, with one frame for each node. Questions for this node go to its own replica.
    pub frames: Vec<Frame>,
    /// The calls for this node's [executor](crate::executor). Its results come as [`Input::Results`] of this node.
    pub calls: Vec<(RequestId, Call)>,
    /// The results of the executor's [own requests](Input::Ask).
    pub answers: Vec<(AskId, Result<Box<Reply>, Failure>)>,
    /// The requests that have ended.
    pub ended: Vec<Ended<W>>,
    /// Transactions with programs to run. The result is [`Input::Ran`].
    pub drafts: Vec<(WorkflowId, Box<Draft>)>,
    /// What requests wait for. Each is followed by [`Input::Provided`].
    pub needs: Vec<Need>,
    /// A node from which to fetch a layout of at least this epoch.
    pub fetch: Option<(NodeId, Epoch)>,
    /// The requests that are followed through the logs, each with the node to which it is forwarded.
    pub traced: Vec<(TraceId, NodeId)>,
}

/// All that one step sends to one node.
#[derive(Debug)]
pub struct Frame {
    /// The node.
    pub to: NodeId,
    /// Questions for its replica.
    pub questions: Vec<(Ticket, Question)>,
    /// Requests for its executor.
    pub forwards: Vec<Forwarded>,
}

/// A request for another node.
#[derive(Clone, Debug)]
pub struct Forwarded {
    /// Its id for [`Input::Results`].
    pub id: RequestId,
    /// The request.
    pub request: Arc<Request>,
    /// The [window](Request::window) with which it arrives.
    pub window: Option<Window>,
    /// The [allowance](Request::allowance) with which it arrives.
    pub allowance: Option<u32>,
    /// The time that it has left.
    pub left: Duration,
}

impl Forwarded {
    /// The request as it arrives.
    pub fn arrived(&self) -> Request {
        Request { window: self.window, allowance: self.allowance, ..Request::clone(&self.request) }
    }
}

/// A request for this node's [executor](crate::executor).
#[derive(Clone, Debug)]
pub struct Call {
    /// The request.
    pub request: Arc<Request>,
    /// The window that counts instead of the request's own.
    pub window: Option<Window>,
    /// The same for the allowance.
    pub allowance: Option<u32>,
    /// See [`Submitted::is_routed`].
    pub is_routed: bool,
    /// When it has to end.
    pub deadline: Moment,
    /// The memory that its transaction has, if this node orchestrates that.
    pub workflow_bytes: usize,
}

/// A request that has ended.
#[derive(Debug)]
pub struct Ended<W> {
    /// The request.
    pub request: Arc<Request>,
    /// The waiter for its result.
    pub waiter: W,
    /// Its result.
    pub result: Result<Box<Reply>, Failure>,
    /// How long it took, if this node has decided the result. So only one node counts each request.
    pub took: Option<Duration>,
    /// Where its time has gone; `None` if it was quick.
    pub waits: Option<Box<Waits>>,
    /// Whether it has waited in this node's queue for more than a moment.
    pub has_waited: bool,
}

impl<W> Default for Outputs<W> {
    fn default() -> Self {
        let (frames, calls, answers, ended, drafts, needs, traced) = Default::default();
        Outputs { frames, calls, answers, ended, drafts, needs, fetch: None, traced }
    }
}

impl<W> Outputs<W> {
    pub(super) fn frame(&mut self, to: NodeId) -> &mut Frame {
        let at = self.frames.iter().position(|frame| frame.to == to).unwrap_or_else(|| {
            self.frames.push(Frame { to, questions: Vec::new(), forwards: Vec::new() });
            self.frames.len() - 1
        });
        &mut self.frames[at]
    }

    pub(super) fn need(&mut self, need: Need) {
        if !self.needs.contains(&need) {
            self.needs.push(need);
        }
    }

    pub(super) fn fetch(&mut self, from: NodeId, epoch: Epoch) {
        if self.fetch.is_none_or(|(_, known)| known < epoch) {
            self.fetch = Some((from, epoch));
        }
    }
}
