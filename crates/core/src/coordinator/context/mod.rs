//! The context: the state that the router, the orchestrator and the scanner share.
//!
//! | module | what it has |
//! | --- | --- |
//! | `pending` | a request in progress, and the place at which it waits |
//! | `events` | what a role leaves for another one, or for later in the step |
//! | `failure_detector` | which other nodes answer this one |
//! | `stall` | whether this node waits for its disk or for a layout |
//! | `grace` | how much longer a silent node keeps its leases on a slow ring |
//! | `leaders` | which owner leads each replica set |
//! | `memory` | the limits for the values of requests and transactions |
//! | `wait_shares` | how many puts of each client wait for their turn |
//! | `prefetching` | which memory the next inputs of a batch will need |

mod events;
mod failure_detector;
mod grace;
mod leaders;
mod memory;
mod pending;
mod prefetching;
mod stall;
mod wait_shares;

pub(crate) use events::{Due, Event, PutOff, Written};
pub(crate) use failure_detector::{LONGEST_SILENCE, PING_AFTER};
pub(crate) use grace::GracePeriod;
pub use memory::{LEAST_ALLOWANCE, MemoryLimits};
pub(crate) use pending::{Pending, Place, ReplyTo};
#[cfg(test)]
pub(crate) use wait_shares::MAX_WAITS;

use super::{Failure, Frame, Limit, Now, Operation, Outputs, Reply, Request, RequestId, Waiter, WorkflowId};
use crate::record::clock::at_ms;
use crate::repeat::{Window, WriteId};
use crate::request::quorum::Owners;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Token;
use failure_detector::FailureDetector;
use leaders::Leaders;
use slotmap::{SecondaryMap, SlotMap};
use stall::Stall;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use wait_shares::WaitShares;

/// The most requests that a node accepts, apart from those that wait under backpressure.
pub(crate) const MOST_REQUESTS: usize = 8192;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Context<W> {
    pub(crate) me: NodeId,
    pub(crate) layout: Arc<Layout>,
    /// The requests in progress. Each tick looks at all slots, and these never become fewer. Boxes keep that cheap after
    /// an overload.
    pub(crate) requests: SlotMap<RequestId, Box<Pending<W>>>,
    /// How many of them are waits for a turn. These have a limit of their own.
    pub(crate) waits: WaitShares,
    /// The writes that other nodes have cancelled, with their deadlines.
    pub(crate) cancelled: BTreeMap<WriteId, Moment>,
    pub(crate) detector: FailureDetector,
    pub(crate) leaders: Leaders,
    pub(crate) stall: Stall,
    pub(crate) grace: GracePeriod,
    pub(crate) memory: MemoryLimits,
    /// The bytes of the values that all workflows have.
    pub(crate) workflow_bytes: usize,
    /// The part of each workflow in these.
    pub(crate) bytes_by_workflow: SecondaryMap<WorkflowId, usize>,
    pub(crate) due: VecDeque<Due>,
    pub(crate) out: Outputs<W>,
    events: VecDeque<Event>,
    last_write_id: WriteId,
}

impl<W> Context<W> {
    pub(crate) fn new(me: NodeId, layout: Arc<Layout>, secret: u64) -> Self {
        Context {
            me,
            leaders: Leaders::new(&layout),
            layout,
            requests: SlotMap::with_key(),
            waits: WaitShares::default(),
            cancelled: BTreeMap::new(),
            detector: FailureDetector::default(),
            stall: Stall::default(),
            grace: GracePeriod::default(),
            memory: MemoryLimits::default(),
            workflow_bytes: 0,
            bytes_by_workflow: SecondaryMap::new(),
            due: VecDeque::new(),
            out: Outputs::default(),
            events: VecDeque::new(),
            // The hash keeps the secret out of the ids.
            last_write_id: Token::of(&(me.0 ^ u128::from(secret) << 64).to_le_bytes()).0 as u64,
        }
    }

    pub(crate) fn install(&mut self, layout: Arc<Layout>) {
        self.detector.retain(|id| layout.is_member(id));
        self.stall.installed(layout.epoch);
        self.leaders.install(&layout);
        self.layout = layout;
    }

    /// Lets the times that wait for another node follow the ring's topology.
    pub(crate) fn begin_step(&mut self, now: &Now<'_>) {
        let round_trip = now.round_trip();
        (self.grace.round_trip, self.stall.round_trip) = (round_trip, round_trip);
    }

    /// Notes what this node waits for from now on, and returns the outputs of the step.
    pub(crate) fn end_step(&mut self, now: Moment) -> &mut Outputs<W> {
        // The answer to a wait is meant to be late.
        let is_answered_soon = |frame: &Frame| {
            !frame.questions.is_empty()
                || frame.forwards.iter().any(|it| it.request.operation != Operation::Wait)
        };
        for frame in self.out.frames.iter().filter(|frame| frame.to != self.me && is_answered_soon(frame)) {
            self.detector.awaits(frame.to, now);
        }
        self.stall.stepped(&self.out, now);
        &mut self.out
    }

    /// Emits an event. If that is about a request, the caller leaves the request alone from now on.
    #[inline]
    pub(crate) fn emit(&mut self, event: Event) {
        match event {
            Event::Ended { id, .. } | Event::Scanned(id, ..) | Event::Route(id) | Event::PutOff(id, _) => {
                self.requests[id].place = Place::Event
            }
            Event::Unlocked(_) | Event::MovedAside(_) | Event::Wrote(_) => {}
        }
        self.events.push_back(event);
    }

    /// Emits the end of a request whose result shows no expiry.
    #[inline]
    pub(crate) fn end(&mut self, id: RequestId, result: Result<Box<Reply>, Failure>) {
        self.emit(Event::Ended { id, result, expired_at_ms: None });
    }

    #[inline]
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Makes a request of this node itself, which begins later in this step. With `to`, no other node may get it.
    pub(crate) fn ask(
        &mut self,
        request: impl Into<Arc<Request>>,
        reply_to: ReplyTo<W>,
        to: Option<NodeId>,
        deadline: Moment,
    ) {
        let pending = Pending::new(request.into(), reply_to, Limit::Deadline(deadline), Moment::ZERO);
        let id = self.requests.insert(Box::new(Pending { pinned_to: to.map(Box::new), ..pending }));
        self.due.push_back(Due::Start(id));
    }

    /// How many requests count towards [`MOST_REQUESTS`].
    pub(crate) fn in_progress(&self) -> usize {
        self.requests.len() - self.waits.total()
    }

    /// The ids of the requests that meet a condition.
    pub(crate) fn select(&self, is_it: impl Fn(&Pending<W>) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, pending)| is_it(pending)).map(|(id, _)| id).collect()
    }

    /// The [candidates](Leaders::candidates) for a key, by gossip and this node's own failure detector.
    pub(crate) fn candidates(&self, token: Token, now: &Now<'_>) -> Owners {
        let set = self.leaders.home(self.layout.segments.segment(token));
        self.leaders.candidates(set, &self.detector.liveness(now))
    }

    /// Whether the key has an owner besides `node` that seems to work.
    pub(crate) fn has_stand_in(&self, node: NodeId, token: Token, now: &Now<'_>) -> bool {
        let liveness = self.detector.liveness(now);
        let set = self.leaders.home(self.layout.segments.segment(token));
        set.nodes().iter().any(|id| *id != node && liveness(*id) == Liveness::Up)
    }

    /// Opens the window for the first attempt of a write, unless it has come with one. The write keeps the floor of an
    /// earlier window, which is its age.
    pub(crate) fn open_window(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        if pending.request.window.is_some() || pending.is_repeat() || !pending.is_repeatable() {
            return;
        }
        // A set's clock passes each floor, so one node's wrong clock must not count.
        let floor =
            pending.window.map_or(at_ms(now.time.clock_ms()).saturating_sub(1), |earlier| earlier.floor);
        self.last_write_id = self.last_write_id.wrapping_add(1);
        let (id, epoch) = (self.last_write_id, self.layout.epoch);
        pending.window = Some(Window { id, epoch, floor, ceiling: floor, is_repeat: false });
    }
}

impl<W: Waiter> Context<W> {
    /// Whether the client or workflow that has made a request is gone.
    pub(crate) fn is_given_up(&self, id: RequestId) -> bool {
        let Pending { reply_to, window, .. } = &*self.requests[id];
        let is_cancelled = |window: Window| !window.is_repeat && self.cancelled.contains_key(&window.id);
        match reply_to {
            ReplyTo::Waiter(waiter) => waiter.is_gone() || window.is_some_and(is_cancelled),
            ReplyTo::Workflow { alive, .. } => alive.strong_count() == 0,
            ReplyTo::Executor(_) | ReplyTo::Nobody => false,
        }
    }
}
