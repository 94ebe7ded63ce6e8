//! When the origin [repeats](crate::repeat) a write, and which result counts then.
//!
//! The origin repeats a write at the next owner if the link to its leader breaks, or if that node is silent or
//! can't finish it.
//!
//! From then on several attempts may run, and only a result with a receipt counts. An attempt that did nothing says
//! nothing about the others, so the write never ends with "nothing was done". If a repeat can't find out what has
//! happened, the origin still waits for the earlier attempts.

use super::ending::Decided;
use super::{Local, Router, RouterPlace};
use crate::coordinator::context::{Pending, Place, ReplyTo};
use crate::coordinator::{Declined, Failure, Limit, Now, Reply, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::{Stamp, at_ms};
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use std::time::Duration;

/// A client's window may put a set's clock so far ahead of this node's time, in milliseconds. A few restarts do the same.
const CLIENTS_AHEAD_MS: u64 = 60_000;

/// If the clock is further ahead, clients may move it by so many milliseconds once in [`CLIENTS_STEP_EVERY`]. Their
/// usual windows need two seconds, and without a limit a client could use up all stamps.
const CLIENTS_STEP_MS: u64 = 3_000;

/// See [`CLIENTS_STEP_MS`].
const CLIENTS_STEP_EVERY: Duration = Duration::from_secs(1);

/// How far the windows of clients may move the clocks of the sets.
#[derive(Debug, Default)]
pub(super) struct ClockAllowance {
    up_to: Stamp,
    renew_at: Moment,
}

impl ClockAllowance {
    /// Whether a client's request has no window, or one that the sets can heed.
    pub(super) fn accepts_window<W>(&mut self, pending: &Pending<W>, now: &Now<'_>) -> bool {
        let is_of_client = matches!(pending.reply_to, ReplyTo::Waiter(_)) && !pending.is_routed;
        let Some(window) = pending.window.filter(|_| is_of_client) else { return true };
        let last = (now.newest_stamp)();
        if now.moment >= self.renew_at {
            self.up_to = last.saturating_add(at_ms(CLIENTS_STEP_MS));
            self.renew_at = now.moment + CLIENTS_STEP_EVERY;
        }
        let most = last.max(self.up_to).max(at_ms(now.node_ms.saturating_add(CLIENTS_AHEAD_MS)));
        window.floor <= most && pending.is_repeatable()
    }
}

impl<W: Waiter> Router<W> {
    /// Sends a write to another owner, although its leader may have carried it out.
    pub(super) fn repeat(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        if let Some(window) = &mut local.cx.requests[id].window {
            window.is_repeat = true;
            if planted(Mutant::LostWriteForwardedAgain) {
                window.is_repeat = false;
            }
        }
        self.route(id, local, now);
    }

    /// Takes a node's result for a write that was repeated. That node may have had the first attempt.
    pub(super) fn attempt_ended(
        &mut self,
        id: RequestId,
        from: NodeId,
        was_first: bool,
        result: Result<Box<Reply>, Failure>,
        local: &mut Local<'_, W>,
        now: &Now<'_>,
    ) {
        let pending = &mut local.cx.requests[id];
        let mut has_receipt = match &result {
            // A write that one owner has taken alone has no receipt, so its repeat could still take effect.
            Ok(reply) if was_first => {
                reply.version != Version::ABSENT && reply.consistency != Consistency::One
            }
            Ok(_) => true,
            Err(why) => !was_first && matches!(why, Failure::Unmet(..) | Failure::NotYet { .. }),
        };
        if planted(Mutant::FirstAttemptBelieved) {
            has_receipt = matches!(result, Ok(_) | Err(Failure::Unmet(..)));
        }
        let result = match result {
            _ if has_receipt => result,
            _ if pending.place == Place::Router(RouterPlace::Doubt) && pending.router.route.away == 0 => {
                pending.router.held.take().map_or(Err(Failure::InDoubt(None)), |held| *held)
            }
            _ if pending.away_at() != Some(from) => return,
            Err(why) if why.is_unknown() && !why.asks_for_repeat() => Err(why),
            // It begins again with a new deadline.
            Err(why) if why.is_of_load() && matches!(pending.limit, Limit::Backpressure(_)) => Err(why),
            _ => return self.try_next(id, local, now),
        };
        let decided = if from == local.cx.me { Decided::of(&result) } else { Decided::Elsewhere };
        self.end_as(id, result, decided, local, now);
    }
}

/// The result with which a request ends; `None` if it is a write that waits for its earlier attempts.
pub(super) fn unless_in_doubt<W>(
    pending: &mut Pending<W>,
    result: Result<Box<Reply>, Failure>,
    now: Moment,
) -> Option<Result<Box<Reply>, Failure>> {
    let is_repeat_of_origin =
        pending.is_routed && pending.request.window.is_some_and(|window| window.is_repeat);
    let unknown = match result {
        Ok(_) | Err(Failure::Unmet(..) | Failure::UnmetAt(..) | Failure::NotYet { .. }) => {
            return Some(result);
        }
        _ if !pending.is_repeat() => return Some(result),
        // Its origin knows that it is a repeat.
        Err(Failure::Declined(Declined::Redirect(_) | Declined::Moved(_))) if is_repeat_of_origin => {
            return Some(result);
        }
        Err(why) if why.is_of_load() && is_repeat_of_origin => return Some(Err(why)),
        _ if planted(Mutant::RepeatSaysNothingDone) => return Some(result),
        Err(Failure::PassedBack(_) | Failure::Declined(_)) => Failure::Declined(Declined::Unfinished),
        Err(why) if why.is_unknown() => why,
        Err(why) => Failure::InDoubt(Some(Box::new(why))),
    };
    if pending.router.route.away == 0 || now >= pending.deadline {
        return Some(Err(unknown));
    }
    (pending.place, pending.router.held) = (Place::Router(RouterPlace::Doubt), Some(Box::new(Err(unknown))));
    None
}
