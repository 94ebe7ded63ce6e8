//! When a write is [repeated](crate::repeat), and which result counts then.
//!
//! The origin repeats a write at the next owner if the link to its coordinator breaks, or if that node is
//! [silent](super::contacts) or can't finish it. A coordinator whose record has lost a race repeats the write itself.
//!
//! From then on several attempts may run, and only a result with a receipt counts. An attempt that did nothing says
//! nothing about the others, so the write never ends with "nothing was done". If a repeat can't find out what has
//! happened, the origin still waits for the earlier attempts.

use super::{
    Asker, Coordinator, Declined, Failure, Now, Operation, Pending, Place, Reply, RequestId, Waiter,
};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::{Stamp, at_ms};
use crate::repeat::Window;
use crate::request::judge::MOST_SENT;
use crate::request::quorum::Consistency;
use crate::ring::node::{Liveness, NodeId};
use crate::ring::token::{Epoch, Token};
use std::time::Duration;

/// A window reaches this far beyond the node's time, in milliseconds. So with right clocks, a write may wait for half
/// of the usual timeout. A repeat puts the ring's stamps this far ahead of the time.
const REACH_MS: u64 = 1_000;

/// If the stamps are ahead of the time, a window has this width, in milliseconds. It is small, because each repeat
/// puts them further ahead. It doubles each time that a coordinator finds it too narrow.
const WIDTH_MS: u64 = 100;

/// How often it doubles at most.
const MOST_WIDENINGS: u8 = 5;

/// A client's window may put this node's clock so far ahead of its time, in milliseconds. A few restarts do the same.
const CLIENTS_AHEAD_MS: u64 = 60_000;

/// If the clock is further ahead, clients may move it by so many milliseconds once in this time. Their windows need two
/// seconds, and without a limit a client could use up all stamps.
const CLIENTS_STEP: (u64, Duration) = (3_000, Duration::from_secs(1));

impl<W> Pending<W> {
    pub(super) fn is_repeat(&self) -> bool {
        self.window.is_some_and(|window| window.is_repeat)
    }

    /// Whether its window begins after this epoch.
    pub(super) fn is_early(&self, epoch: Epoch) -> bool {
        self.window.is_some_and(|window| window.epoch > epoch) && !planted(Mutant::WindowsEpochIgnored)
    }

    /// Whether it is a write of one key that a lock can fence. A larger program doesn't run on its coordinator.
    fn is_repeatable(&self) -> bool {
        let changes = match &self.request.operation {
            Operation::Run(program) => program.len() <= MOST_SENT,
            operation => matches!(operation, Operation::Change(_)),
        };
        changes && self.request.consistency == Consistency::Quorum && !self.request.fallback_to_one
    }

    /// The stamp that its round has to exceed, and the highest that the round may get. A window that this node has
    /// opened has no ceiling here, because no other node has it.
    pub(super) fn stamps(&self) -> (Stamp, Stamp) {
        let at_most =
            |window: Window| if self.request.window.is_some() { window.at_most() } else { Stamp::MAX };
        self.window.map_or((0, Stamp::MAX), |window| (window.above(), at_most(window)))
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Opens the window for the first attempt of a write, unless it has come with one. If earlier attempts did
    /// nothing, the write keeps their floor, which is its age.
    pub(super) fn open_window(&mut self, id: RequestId, now: &Now<'_>) {
        let pending = &mut self.requests[id];
        if pending.request.window.is_some()
            || pending.is_repeat()
            || !(self.can_lock && pending.is_repeatable())
        {
            return;
        }
        let stamp = (now.clock)().last().max(at_ms(now.node_ms).saturating_sub(1));
        let width = at_ms(WIDTH_MS << pending.route.widenings.min(MOST_WIDENINGS));
        self.last_write_id = self.last_write_id.wrapping_add(1);
        pending.window = Some(Window {
            id: self.last_write_id,
            epoch: self.layout.epoch,
            floor: pending.window.map_or(stamp, |earlier| earlier.floor),
            ceiling: stamp.saturating_add(width).max(at_ms(now.node_ms.saturating_add(REACH_MS))),
            is_repeat: false,
        });
    }

    /// Whether a client's request has no window, or one that this node can heed. Its ceiling may get lower: this
    /// node's own repeat would raise the clock to it.
    pub(super) fn accepts_window(&mut self, id: RequestId, now: &Now<'_>) -> bool {
        let pending = &mut self.requests[id];
        let is_of_client = matches!(pending.asker, Asker::Waiter(_)) && !pending.is_routed;
        let is_repeatable = self.can_lock && pending.is_repeatable();
        let Some(window) = pending.window.as_mut().filter(|_| is_of_client) else { return true };
        let (last, (step, until)) = ((now.clock)().last(), &mut self.clients_step);
        if now.moment >= *until {
            (*step, *until) = (last.saturating_add(at_ms(CLIENTS_STEP.0)), now.moment + CLIENTS_STEP.1);
        }
        let most = last.max(*step).max(at_ms(now.node_ms.saturating_add(CLIENTS_AHEAD_MS)));
        if !window.is_repeat {
            window.ceiling = window.ceiling.min(most);
        }
        is_repeatable && window.floor.max(window.ceiling) <= most
    }

    /// Sends a write to another owner, although its coordinator may have carried it out.
    pub(super) fn repeat(&mut self, id: RequestId, now: &Now<'_>) {
        let is_repeat = !planted(Mutant::LostWriteForwardedAgain);
        self.requests[id].window.iter_mut().for_each(|window| window.is_repeat = is_repeat);
        self.route(id, now);
    }

    /// The round that has sent a write's change under this version has failed. Returns whether the write waits for
    /// another round, as a repeat.
    pub(super) fn repeats_here(
        &mut self,
        id: RequestId,
        sent: Version,
        failure: &Failure,
        now: &Now<'_>,
    ) -> bool {
        let pending = &mut self.requests[id];
        // Owners that are full would refuse it again.
        let may_succeed = matches!(failure, Failure::Owners(_, full) if full.is_empty());
        let Some(window) = pending.window.as_mut().filter(|_| may_succeed && failure.is_unknown()) else {
            return false;
        };
        if !window.is_repeat {
            (window.ceiling, window.is_repeat) = (sent.hlc, !planted(Mutant::SentChangeRepeated));
        }
        pending.losses = pending.losses.saturating_add(1);
        now.moment < pending.deadline
    }

    /// Whether a plain write takes the lock, because an earlier owner may have writes of its key under way. A record
    /// without a base would hide what came of those.
    pub(super) fn stands_in(&self, pending: &Pending<W>, now: &Now<'_>) -> bool {
        let earlier = |token: Token| {
            let coordinators = self.layout.coordinators(self.layout.segments.segment(token));
            coordinators
                .into_iter()
                .take_while(|id| *id != self.me)
                .any(|id| (now.liveness)(id) != Liveness::Down)
        };
        let may_lock = pending.window.is_some() && !pending.is_alone && !pending.request.coordinate_here;
        may_lock && earlier(pending.request.token)
    }

    /// A node has a result for a write that was repeated. That node may have had the first attempt.
    pub(super) fn attempt_ended(
        &mut self,
        id: RequestId,
        (from, was_first): (NodeId, bool),
        result: Result<Box<Reply>, Failure>,
        now: &Now<'_>,
    ) {
        let Pending { place, route, held, .. } = &mut *self.requests[id];
        let is_repeat = !was_first || planted(Mutant::FirstAttemptBelieved);
        match result {
            Ok(ref reply) if is_repeat || reply.version != Version::ABSENT => {
                self.end_as(id, result, false, now)
            }
            Err(Failure::Unmet(..)) if is_repeat => self.end_as(id, result, false, now),
            _ if *place == Place::Doubt && route.away == 0 => {
                let unknown = held.take().map_or(Err(Failure::InDoubt(None)), |held| *held);
                self.end_as(id, unknown, false, now);
            }
            _ if *place != Place::Away(from) => {}
            Err(ref why) if why.is_unknown() && !why.asks_for_repeat() => self.end_as(id, result, false, now),
            _ => self.try_next(id, now),
        }
    }

    /// The result with which a request ends; `None` if it is a write that waits for its earlier attempts.
    pub(super) fn unless_in_doubt(
        &mut self,
        id: RequestId,
        result: Result<Box<Reply>, Failure>,
        now: &Now<'_>,
    ) -> Option<Result<Box<Reply>, Failure>> {
        let pending = &mut self.requests[id];
        let unknown = match result {
            Ok(_) | Err(Failure::Unmet(..) | Failure::UnmetAt(..)) => return Some(result),
            _ if !pending.is_repeat() || planted(Mutant::RepeatSaysNothingDone) => return Some(result),
            Err(Failure::PassedBack(_) | Failure::Declined(_)) => Failure::Declined(Declined::Unfinished),
            Err(why) if why.is_unknown() => why,
            Err(why) => Failure::InDoubt(Some(Box::new(why))),
        };
        if pending.route.away == 0 || now.moment >= pending.deadline {
            return Some(Err(unknown));
        }
        (pending.place, pending.held) = (Place::Doubt, Some(Box::new(Err(unknown))));
        None
    }
}
