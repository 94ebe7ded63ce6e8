//! The context: the state that the router, the executor and the orchestrator share.
//!
//! | module | what it has |
//! | --- | --- |
//! | `pending` | a request in progress, and the place at which it waits |
//! | `events` | what a role leaves for another one, or for later in the step |
//! | `failure_detector` | which other nodes answer this one |
//! | `stall` | whether this node waits for its disk or for a layout |
//! | `grace` | how much longer a silent node keeps its leases on a slow ring |
//! | `leaders` | which owner leads each replica set |
//! | `rankings` | which coordinators are quick, while some link is slow |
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
mod rankings;
mod stall;
mod wait_shares;

pub(crate) use events::{Decision, Due, Event, PutOff, Written};
pub(crate) use failure_detector::{LONGEST_SILENCE, PING_AFTER};
pub(crate) use grace::GracePeriod;
pub use memory::{LEAST_ALLOWANCE, MemoryLimits};
pub(crate) use pending::{Pending, Place, ReplyTo};
pub(crate) use stall::STALL;
#[cfg(test)]
pub(crate) use wait_shares::MAX_WAITS;

use super::{
    Failure, Frame, Limit, Now, Operation, Outputs, Reply, Request, RequestId, RoundId, Waiter, WorkflowId,
};
use crate::USES_LOG;
use crate::mutants::{Mutant, planted};
use crate::record::clock::at_ms;
use crate::repeat::{Window, WriteId, after_upload};
use crate::request::machine::Terms;
use crate::request::quorum::{Owners, everyone};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::probes::is_far_longer;
use crate::ring::token::{Segment, Token};
use failure_detector::FailureDetector;
use leaders::Leaders;
use rankings::Rankings;
use slotmap::{SecondaryMap, SlotMap};
use stall::Stall;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use wait_shares::WaitShares;

/// The most requests that a node accepts, apart from those that wait under backpressure.
pub(crate) const MOST_REQUESTS: usize = 8192;

/// A [window](Window) reaches this far beyond the node's time, in milliseconds. So with right clocks, a write may wait
/// for half of the usual timeout. A repeat puts the ring's stamps this far ahead of the time.
pub(crate) const REACH_MS: u64 = 1_000;

/// The width of a window if the stamps are ahead of the time, in milliseconds. It is small, because each repeat puts
/// them further ahead. It doubles each time that a coordinator finds it too narrow.
const WIDTH_MS: u64 = 100;

/// How often it doubles at most.
const MOST_WIDENINGS: u8 = 5;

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
    rankings: Rankings,
    events: VecDeque<Event>,
    ended_rounds: VecDeque<RoundId>,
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
            rankings: Rankings::default(),
            events: VecDeque::new(),
            ended_rounds: VecDeque::new(),
            // The hash keeps the secret out of the ids.
            last_write_id: Token::of(&(me.0 ^ u128::from(secret) << 64).to_le_bytes()).0 as u64,
        }
    }

    pub(crate) fn install(&mut self, layout: Arc<Layout>) {
        self.detector.retain(|id| layout.is_member(id));
        self.stall.installed(layout.epoch);
        self.rankings.clear();
        self.leaders.install(&layout);
        self.layout = layout;
    }

    /// Lets the rankings, and the times that wait for another node, follow the ring's topology.
    pub(crate) fn begin_step(&mut self, now: &Now<'_>) {
        self.rankings.follow(now.topology);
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

    /// Emits an event. If that is about a request, the caller has taken the request out of its latch's queue, and leaves
    /// it alone from now on.
    #[inline]
    pub(crate) fn emit(&mut self, event: Event) {
        match event {
            Event::RoundEnded(id) => return self.ended_rounds.push_back(id),
            Event::Ended { id, .. }
            | Event::Scanned(id, ..)
            | Event::Route(id)
            | Event::GiveBack(id, _)
            | Event::AwaitLayout(id)
            | Event::PutOff(id, _)
            | Event::Unlock(id) => self.requests[id].place = Place::Event,
            Event::Unlocked(_) | Event::MovedAside(_) | Event::Wrote(_) => {}
        }
        self.events.push_back(event);
    }

    /// Emits the end of a request whose result shows no expiry.
    #[inline]
    pub(crate) fn end(&mut self, id: RequestId, result: Result<Box<Reply>, Failure>) {
        self.emit(Event::Ended { id, result, expired_at_ms: None });
    }

    /// The next event. All that follows from the end of one round comes before the end of the next. So if several reads
    /// find a key locked, the first waits for the latch, and they unlock it together.
    #[inline]
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front().or_else(|| self.ended_rounds.pop_front().map(Event::RoundEnded))
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn has_events(&self) -> bool {
        !(self.events.is_empty() && self.ended_rounds.is_empty())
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

    /// The [candidates](Layout::candidates) for a key, by gossip, the census and this node's own failure detector.
    pub(crate) fn candidates(&self, token: Token, now: &Now<'_>) -> Owners {
        let segment = self.layout.segments.segment(token);
        if USES_LOG {
            return self.leaders.candidates(self.leaders.home(segment), &self.detector.liveness(now));
        }
        let mut candidates = self.layout.candidates(segment, &self.detector.liveness(now));
        self.rank(&mut candidates, token, now);
        candidates
    }

    /// Puts those candidates first that reach a quorum, and do so soon.
    pub(crate) fn rank(&self, candidates: &mut [NodeId], token: Token, now: &Now<'_>) {
        if let Some(topology) = now.topology.filter(|_| !planted(Mutant::PartialPartitionIgnored)) {
            let (segment, liveness) = (self.layout.segments.segment(token), self.detector.liveness(now));
            let ranking = self.rankings.get(segment, || topology.ranking(&self.layout, segment));
            ranking.sort(candidates, |id| liveness(id) == Liveness::Up);
        }
    }

    /// Adds to the terms of a round how long this node needs to hear from a quorum of the key's owners.
    #[inline]
    pub(crate) fn measure(&self, terms: Terms, token: Token, now: &Now<'_>) -> Terms {
        let Some(topology) = now.topology.filter(|_| !planted(Mutant::TimesAreFixed)) else { return terms };
        let segment = self.layout.segments.segment(token);
        let ranked =
            self.rankings.get(segment, || topology.ranking(&self.layout, segment)).time_to_quorum(self.me);
        let time = ranked.unwrap_or_else(|| topology.time_to_quorum(self.me, &self.layout, segment));
        Terms { round_trip_ms: time.map_or(0, |it| it.as_millis() as u16), ..terms }
    }

    /// The same for a round that may need every owner, as a repeat does for their notes. It leaves out those that are
    /// farther away than timeouts allow for.
    pub(crate) fn measure_all(&self, terms: Terms, token: Token, now: &Now<'_>) -> Terms {
        let Some(topology) = now.topology.filter(|_| !planted(Mutant::FarNotesForgone)) else { return terms };
        let owners = everyone(&self.layout.owner_sets(self.layout.segments.segment(token)));
        let liveness = self.detector.liveness(now);
        let up = owners.into_iter().filter(|id| liveness(*id) == Liveness::Up);
        let times = up.map(|id| now.distance(self.me, id)).filter(|it| *it <= topology.round_trip());
        Terms { round_trip_ms: times.fold(terms.round_trip(), Ord::max).as_millis() as u16, ..terms }
    }

    /// The liveness of the owners for a round with these terms. Those that are farther away than its quorum count as
    /// suspect, so that the round asks them last and doesn't wait for them.
    pub(crate) fn owners<'a>(&'a self, terms: Terms, now: &'a Now<'_>) -> impl Fn(NodeId) -> Liveness + 'a {
        let (liveness, round_trip) = (self.detector.liveness(now), terms.round_trip());
        move |id| match liveness(id) {
            liveness if now.topology.is_none() || planted(Mutant::FarOwnerAskedFirst) => liveness,
            Liveness::Up if is_far_longer(now.distance(self.me, id), round_trip) => Liveness::Suspect,
            liveness => liveness,
        }
    }

    /// Whether the key has a coordinator besides `node` that seems to work.
    pub(crate) fn has_stand_in(&self, node: NodeId, token: Token, now: &Now<'_>) -> bool {
        let liveness = self.detector.liveness(now);
        let coordinators = self.layout.coordinators(self.layout.segments.segment(token));
        coordinators.into_iter().any(|id| id != node && liveness(id) == Liveness::Up)
    }

    /// Whether this node is [stalled](stall), and another one can coordinate the key.
    pub(crate) fn gives_way(&self, token: Token, now: &Now<'_>) -> bool {
        self.stall.is_stalled(now.moment) && self.has_stand_in(self.me, token, now)
    }

    /// Opens the window for the first attempt of a write, unless it has come with one. Coordinators have found its
    /// earlier windows too narrow `widenings` times. The write keeps their floor, which is its age.
    pub(crate) fn open_window(&mut self, id: RequestId, widenings: u8, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        if pending.request.window.is_some() || pending.is_repeat() || !pending.is_repeatable() {
            return;
        }
        let stamp = match USES_LOG {
            // A set's clock passes each floor, so one node's wrong clock must not count.
            true => at_ms(now.time.clock_ms()).saturating_sub(1),
            false => (now.clock)().last().max(at_ms(now.node_ms).saturating_sub(1)),
        };
        let width = at_ms(WIDTH_MS << widenings.min(MOST_WIDENINGS));
        let ceiling = stamp.saturating_add(width).max(at_ms(now.node_ms.saturating_add(REACH_MS)));
        let left = pending.deadline.saturating_sub(now.moment);
        self.last_write_id = self.last_write_id.wrapping_add(1);
        pending.window = Some(Window {
            id: self.last_write_id,
            epoch: self.layout.epoch,
            floor: pending.window.map_or(stamp, |earlier| earlier.floor),
            ceiling: after_upload(ceiling, pending.request.bytes(), left),
            is_repeat: false,
        });
    }
}

impl<W: Waiter> Context<W> {
    /// Whether the client, workflow or round that has made a request is gone.
    pub(crate) fn is_given_up(&self, id: RequestId) -> bool {
        let Pending { reply_to, window, .. } = &*self.requests[id];
        let is_cancelled = |window: Window| !window.is_repeat && self.cancelled.contains_key(&window.id);
        match reply_to {
            ReplyTo::Waiter(waiter) => waiter.is_gone() || window.is_some_and(is_cancelled),
            ReplyTo::Workflow { alive, .. } | ReplyTo::Round { alive, .. } => alive.strong_count() == 0,
            ReplyTo::Queue | ReplyTo::Executor(_) | ReplyTo::Nobody => false,
        }
    }
}

impl Layout {
    /// The nodes that may coordinate requests for a segment: first those that are up, then those that are suspect.
    /// Those that are down are left out.
    pub fn candidates(&self, segment: Segment, liveness: &dyn Fn(NodeId) -> Liveness) -> Owners {
        let mut candidates = self.coordinators(segment);
        if candidates.iter().any(|id| liveness(*id) != Liveness::Up) {
            candidates.retain(|id| liveness(*id) != Liveness::Down);
            candidates.sort_by_key(|id| liveness(*id) != Liveness::Up);
        }
        candidates
    }
}
